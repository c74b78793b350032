"""Find the copies of batches that a disk has silently damaged.

A peer trusts a copy whose file looks unchanged, and an inbox that gets a bad chunk only tries again. So each
holder hashes a batch that a living inbox is slow to fetch. The store drops a damaged copy, and the author
then packs its items again.
"""

from collections.abc import Iterable
from functools import partial
from typing import Final

from ringgossip.content.record import Record
from ringgossip.net.thread_pools import Workers
from ringgossip.queues.batch_files import is_intact
from ringgossip.queues.host import Host

_FIRST_SECONDS: Final = 5.0
_AGAIN_SECONDS: Final = 30.0


class StuckBatches:
    """Checks this node's copies of one kind."""

    def __init__(self, kind: str, host: Host, thread: Workers) -> None:
        self._kind = kind
        self._host = host
        self._thread = thread
        self._check_at: dict[Record, float] = {}

    async def check_one(self, batches: Iterable[Record], now: float) -> None:
        """Hash the batch that is most overdue, if one is."""
        query = self._host.core.query
        held = list(filter(query.holds, batches))
        self._check_at = {batch: self._check_at.get(batch, now + _FIRST_SECONDS) for batch in held}
        due = [batch for batch, at in self._check_at.items() if now >= at]
        if not due:
            return
        inboxes = self._host.queues.inboxes(self._kind, now)
        living = {inbox for inbox in inboxes if inbox != query.name and query.is_living(inbox, now)}
        for batch in sorted(due, key=self._check_at.__getitem__):
            self._check_at[batch] = now + _AGAIN_SECONDS
            if living.difference(map(query.name_of, query.living_holders(batch))):
                await self._thread.call(partial(is_intact, self._host.store, batch))
                return
