"""Snapshots of databases that are being written: taken in a helper process, and kept in the store."""
