"""On-disk storage: complete files, partial downloads, the index, and snapshots of live databases.

All code here blocks and runs in worker threads; it does not depend on trio or the protocol. `store.Store` is
the entry point. The snapshot helper process imports this package too, so keep this module free of imports.
"""
