"""Snapshots of live databases: taken by a helper process, and kept in the store."""
