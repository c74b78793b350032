"""On-disk storage: complete files, partial downloads, and the index.

| package | subject | start at |
|---|---|---|
| `holdings/` | the files that hold each version | `holdings/table.py` |
| `incoming/` | downloads | `incoming/receiving.py` |
| `published/` | the files that a user publishes | `published/publishing.py` |
| `index/` | index.db | `index/tables.py` |
| `upkeep/` | recovery, scrubbing, and the history as deltas | `upkeep/recovery.py` |
| `files/` | file system calls, and the search for secrets | `files/disk.py` |

All code here blocks and runs in worker threads; it does not depend on trio.
`runtime/store.py` puts these parts together, and is the entry point. The snapshot helper process imports
this package too, so keep this module free of imports.
"""
