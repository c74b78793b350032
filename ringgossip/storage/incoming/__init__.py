"""Receiving a version: its partial file, the local chunks that it reuses, and making it visible."""
