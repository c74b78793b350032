"""Versions in an object store or a folder. Every call blocks; `protocol/bucket/` decides what is done."""
