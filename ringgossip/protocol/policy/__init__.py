"""Replication policy: which node gets what, based on local settings and members' metadata."""
