"""Users' folders: publish the finished files of a shared one, and put versions into a delivered one.

| a file's way | decides | acts |
|---|---|---|
| `fetch:` copies it from a machine without a peer | | `sharing/fetching.py`, `sharing/rsync.py` |
| an event or a poll starts a scan | | `sharing/watcher.py`, `sharing/scans.py` |
| the file is finished | `rules/sharing/settling.py` | `sharing/attempts.py` |
| it waits for the earlier files of its share | `rules/sharing/saves.py` | `sharing/backlog.py` |
| a pointer (`after:`) gets its target | `rules/sharing/targets.py` | |
| it stays here if it has a token | `storage/files/secret_scopes.py` | `publishing/secret_check.py` |
| it is hashed and signed, with its sidecars | | `publishing/publisher.py`, `sharing/sidecars.py` |
| a reader chooses the version for a path | `rules/delivery/planner.py` | `delivery/destination.py` |
| it waits for its sidecars or target | `rules/delivery/sidecars.py`, `rules/delivery/pointers.py` | |
| it is put into the folder | `delivery/orders.py` | `writing/delivery.py` |
| `run:` starts the user's command | | `delivery/commands.py` |

`checkpoints/` and `games/` add their rules through `sharing/interfaces.py`, `publishing/save_checks.py`,
`rules/delivery/parts.py` and `delivery/interfaces.py`.
"""

# The modules that `runtime/` and the other capabilities may import.
INTERFACE = (
    "delivery.commands", "delivery.destination", "delivery.orders",
    "publishing.publisher", "publishing.save_checks", "publishing.secret_check",
    "rules.delivery.folder", "rules.delivery.parts", "rules.delivery.planner",
    "rules.sharing.advice", "rules.sharing.early", "rules.sharing.records", "rules.sharing.saves",
    "rules.sharing.settling",
    "sharing.attempts", "sharing.backlog", "sharing.file_formats", "sharing.folder_events",
    "sharing.interfaces", "sharing.listing",
    "sharing.names", "sharing.renamed", "sharing.scanning", "sharing.scans", "sharing.selection",
    "sharing.skipped", "sharing.watcher",
    "writing.contents", "writing.folder", "writing.order", "writing.swapping",
)  # fmt: skip
