"""Data structures and pure functions for shared content: chunks, manifests, records, catalogs, digests.

Nothing here depends on peers, time or sockets. Import the modules directly: `chunks`, `manifest`, `record`,
`digest`, `catalog` and `kinds`.
"""
