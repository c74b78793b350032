"""On-disk storage: complete files, partial downloads, and the index.

All code here blocks and runs in worker threads; it does not depend on trio or the protocol.
`runtime/store.py` puts these parts together, and is the entry point. The snapshot helper process imports
this package too, so keep this module free of imports.
"""
