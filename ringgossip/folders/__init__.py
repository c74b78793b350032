"""Users' folders: publish the finished files of a shared one, and put versions into a delivered one.

| a file's way | decides | acts |
|---|---|---|
| an event or a poll updates the listing | | `sharing/tree.py`, `sharing/scanner.py` |
| it is finished | `rules/sharing/settling.py` | `sharing/attempts.py` |
| it waits for the earlier files of its share | `rules/sharing/saves.py` | `sharing/backlog.py` |
| it stays here if it has a token | `storage/files/secret_scopes.py` | `publishing/secret_check.py` |
| it is hashed and signed, with its save | `rules/save_manifests.py` | `publishing/publisher.py` |
| a reader chooses the version for a path | `rules/delivery/planner.py` | `delivery/orders.py` |
| it waits for the rest of its save | `rules/delivery/saves.py`, `rules/delivery/order.py` | |
| it is put into the folder | | `writing/delivery.py` |

The tasks that run these steps also use the parts of `checkpoints/` and `games/`, so they are above all
three: `node/sharing/watcher.py` and `node/delivery/destination.py`.
"""

# The modules that `runtime/` and the other capabilities may import.
INTERFACE = (
    "delivery.orders",
    "publishing.publisher",
    "publishing.secret_check",
    "publishing.truncated_models",
    "rules.delivery.heirs",
    "rules.delivery.planner",
    "rules.delivery.replaced",
    "rules.sharing.advice",
    "rules.sharing.early",
    "rules.sharing.records",
    "rules.sharing.saves",
    "rules.sharing.settling",
    "rules.tombstones",
    "sharing.attempts",
    "sharing.folder_events",
    "sharing.interfaces",
    "sharing.listing",
    "sharing.open_handles",
    "sharing.renamed",
    "sharing.scanning",
    "sharing.selection",
    "sharing.skipped",
    "sharing.stray_wals",
    "writing.contents",
    "writing.equal_files",
    "writing.folder",
    "writing.order",
)
