"""Queues: each item of an outbox reaches every inbox once, and is then deleted.

Three rules hold throughout:

- No two machines' clocks are compared. An author numbers its items, an inbox acknowledges numbers, and the
  author signs which are done.
- While its file is in the outbox, a batch is only a cache. A damaged or lost one is packed again.
- An item is what the writer made: a file, a folder that is renamed in, or the next lines of a text.

| an item's way | decides | acts |
|---|---|---|
| a file is finished | `rules/finishing.py`, `rules/writers.py` | `scanning.py` |
| it is read, and gets a number | `rules/items.py`, `rules/sent.py` | `reading.py`, `outbox.py` |
| it is published in a batch | `rules/batching.py` | `batch_files.py`, `own_batches.py` |
| an inbox skips what it has had | `rules/repeats.py`, `rules/inheritance.py` | `opening.py` |
| it puts the item into its folder | `rules/received.py`, `rules/planning.py` | `inbox.py`, `placing.py` |
| it is taken, and acknowledged | `rules/statements.py` | `inbox_folder.py`, `acknowledging.py` |
| it is done, and its file is deleted | `rules/catalog.py` | `deleting.py`, `outbox.py` |

`rules/numbers.py` and `rules/items.py` have the formats, `ledgers.py` what each side stores, and
`rules/first_format.py` reads what 0.13.0 has left. `host.py` lists what a queue needs from its peer.
"""

from ringgossip.queues.host import FolderWatch, Host
from ringgossip.queues.inbox import Inbox
from ringgossip.queues.outbox import Outbox
from ringgossip.queues.own_batches import NO_ROOM
from ringgossip.queues.rules.catalog import QueueCatalog
from ringgossip.queues.rules.overview import queues_to_json

__all__ = ["NO_ROOM", "FolderWatch", "Host", "Inbox", "Outbox", "QueueCatalog", "queues_to_json"]
