"""The names of a queue's records, by which the core recognises them. `queues/` has their formats.

A worker sends millions of rollouts, and the catalog never forgets a name. So an outbox packs its items into
*batches*, and publishes each under the lowest *slot* number that is free.

A *statement* says which items were taken, or are done, or that a node has an inbox. It is a tombstone, so
nothing is downloaded, and it needs no right to publish.
"""

import re
from typing import Final

from ringgossip.content.record import Record

CHUNK_BYTES: Final = 1 << 20
STATEMENTS: Final = "inbox.ringgossip"
PRESENCE_NAME: Final = f"{STATEMENTS}/heartbeat"  # By it, a worker that starts knows of an absent inbox.
_BATCH: Final = re.compile(r"outbox\.ringgossip/[^/]+/([0-9]{1,9})", re.ASCII)


def batch_name(author: str, slot: int) -> str:
    """Return the name of a slot. It includes the author, because a cutoff ends a name of all authors."""
    return f"outbox.ringgossip/{author}/{slot}"


def is_batch(name: str) -> bool:
    return name.startswith("outbox.") and _BATCH.fullmatch(name) is not None


def is_statement(record: Record) -> bool:
    return record.withdrawn and record.name.startswith(f"{STATEMENTS}/")


def states_items(record: Record) -> bool:
    """Return whether a record says that items were taken, or are done."""
    return is_statement(record) and record.name != PRESENCE_NAME and bool(record.attrs.receipts)
