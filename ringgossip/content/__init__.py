"""What is shared: chunks, manifests, records, catalogs and digests. Data and pure functions.

Nothing here knows peers, time or sockets. Import the modules directly:
`chunks`, `manifest`, `record`, `digest`, `catalog`, and `kinds`.
"""
