"""Mirrors with `commits: true`: the driver of `folders/commits.py`. It imports nothing that observes."""
