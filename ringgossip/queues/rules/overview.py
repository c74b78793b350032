"""The state of each queue, for `status`, `top` and the metrics."""

import math
from collections import Counter
from typing import Any

from ringgossip.queues.rules.catalog import QueueCatalog
from ringgossip.queues.rules.items import numbers_of
from ringgossip.queues.rules.numbers import Block


def queues_to_json(catalog: QueueCatalog, now: float) -> list[dict[str, Any]]:
    """Return the `queues` of `status`: for each kind, the items that are not done, and who adds them."""
    return [_queue_to_json(catalog, kind, now) for kind in catalog.kinds()]


def _queue_to_json(catalog: QueueCatalog, kind: str, now: float) -> dict[str, Any]:
    inboxes = catalog.inboxes(kind, now)
    traffic = catalog.traffic(kind)
    not_done: dict[Block, int] = {}
    for batch in catalog.batches(kind):
        block = numbers_of(batch).block
        not_done[block] = not_done.get(block, 0) | catalog.not_done(batch, inboxes)
    waiting = Counter[str]()
    oldest = math.inf
    for block, bits in not_done.items():
        waiting[block.author] += bits.bit_count()
        oldest = min(oldest, traffic.oldest(block, bits))
    living = {member.name for member in catalog.query.members() if member.is_live}
    workers = []
    for name in traffic.authors():
        rate = traffic.items_per_second(name, now)
        # A living worker that has stopped producing stays, with a rate of 0.
        if waiting[name] or rate or name in living:
            workers.append({"node": name, "waiting": waiting[name], "items_per_second": rate})
    return {
        "kind": kind,
        "waiting": waiting.total(),
        "oldest_seconds": round(max(0.0, now - oldest), 1) if waiting.total() else None,
        "inboxes": inboxes,
        "workers": workers,
    }
