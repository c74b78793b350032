"""Live files: databases and logs that are published while their programs write to them.

| a game's way from a player's database | where |
|---|---|
| a helper process reads from the WAL which pages have changed | `snapshots/wal_follower.py` |
| a scan finds the database changed, and its next version is due | `rules/pacing.py` |
| the helper takes a snapshot of one committed state | `databases.py`, `snapshots/methods.py` |
| if possible, it reads and stores only the changed pages | `snapshots/delta_writer.py` |
| for JSON Lines or a log, it takes the new lines | `growing.py`, `snapshots/jsonl.py` |
| it counts the games, and checks whether any were deleted | `snapshots/counting.py`, `snapshots/roster.py` |
| the record goes at once to the nodes that want it | `rules/announcing.py` |
| the others get it in a batch | `rules/batches.py` |
| a reader's download starts from an earlier copy, like that of any file | `storage/incoming/spares.py` |
| without one, it changes the replica itself | `updates/in_place.py`, `updates/appending.py` |
| `keep:` spares a file that still grows | `rules/growing_files.py` |
| on a tight disk, the author keeps no snapshot | `snapshots/overlays.py`, `overlay_watch.py` |

The store uses this package through `sources.py`, and the core sees `rules/` through
`protocol/interfaces/live.py`. The helper process imports this package too, so keep this module free of
imports.
"""

# The modules that `runtime/` and the other capabilities may import.
INTERFACE = (
    "expanding",
    "rules.pacing",
    "snapshots.file_events", "snapshots.helper", "snapshots.overlays", "snapshots.samples",
    "snapshots.snapshot_store",
    "sources",
    "updates.changed_replicas", "updates.in_place",
)  # fmt: skip
