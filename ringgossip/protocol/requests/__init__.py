"""Requests from users and other nodes: syncs, offers of artifacts, and signals."""
