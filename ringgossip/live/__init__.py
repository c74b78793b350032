"""Live files: databases and logs that are published while their programs write to them.

| a game's way from a player's database | where |
|---|---|
| a helper process reads from the WAL which pages have changed | `snapshots/wal_follower.py` |
| a scan finds the database changed, and its next version is due | `folders/rules/sharing/pacing.py` |
| the helper takes a snapshot of one committed state | `databases.py`, `snapshots/methods.py` |
| if possible, it reads and stores only the changed pages | `snapshots/delta_writer.py` |
| for JSON Lines or a log, it takes the new lines | `growing.py`, `snapshots/jsonl.py` |
| it counts the games, and checks whether any were deleted | `snapshots/counting.py`, `snapshots/roster.py` |
| the record goes at once to the nodes that want it | `rules/announcing.py` |
| the others get it in a batch | `rules/batches.py` |
| a reader starts from a copy that it has | `storage/incoming/methods.py`, `storage/incoming/spares.py` |
| that copy becomes the replica, or the replica is updated in place | `storage/incoming/in_place.py` |

The store publishes through `sources.py`, and the core sees `rules/` through `protocol/interfaces/live.py`.
The helper process imports this package too, so keep this module free of imports.
"""

# The modules that `runtime/` and the other capabilities may import.
INTERFACE = (
    "expanding",
    "snapshots.file_events",
    "snapshots.helper",
    "snapshots.overlays",
    "snapshots.samples",
    "snapshots.snapshot_store",
    "sources",
)
