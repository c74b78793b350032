"""Have the store keep the history as deltas, in the background."""

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from ringgossip._base.disks import threshold
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip._base.polling import next_tick
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.folders.rules.delivery.links import may_link
from ringgossip.runtime.engine import Engine

_INTERVAL: Final = 2.0


class HistoryPacker:
    """Asks the core what may be packed, and reports what that has saved."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._history = engine.store.history
        self._packing = engine.store.packing
        self._reported = self._history.changes
        self._visited = 0  # versions in the last step

    async def run(self) -> None:
        """Work until cancelled."""
        moved = self._engine.chunk_bytes_moved
        while True:
            await next_tick(_INTERVAL)
            await trio.sleep(rest_after(self._visited))
            before = moved
            moved = self._engine.chunk_bytes_moved
            with suppress(StoreError, OperationFailed):  # Disk errors are reported elsewhere.
                while await self._step(is_busy=moved != before):
                    pass

    async def _step(self, *, is_busy: bool) -> bool:
        engine = self._engine
        query = engine.core.query
        now = trio.current_time()
        self._packing.begin()
        undo_copies = query.undo_copies()
        packable = query.packable_versions(undo_copies, threshold(SMALL_BYTES), now)
        # A program can write to a replica through a delivered symlink, so that is no safe base.
        linked = {rule.kind for rule in engine.config.deliver if may_link(rule)}
        packable = [record for record in packable if record.kind not in linked]
        self._visited = len(undo_copies) + len(packable)
        is_reported = self._reported == self._history.changes
        if is_reported and not self._history and not self._packing.has_work(packable):
            return False
        needed = [record for record in self._history.records() if query.needs_whole_file(record, now)]
        has_more = await engine.pools.history.call(
            partial(self._packing.step, packable, needed, is_busy=is_busy)
        )
        if self._reported != (changes := self._history.changes):
            sizes = await engine.pools.history.call(self._history.sizes)
            engine.perform(engine.core.history_packed(sizes, trio.current_time()))
            self._reported = changes
        return has_more


async def end_loans(engine: Engine) -> None:
    """Copy the replicas that deliveries have borrowed, until cancelled. Packing must not delay that."""
    loans = engine.store.loans
    while True:
        await next_tick(_INTERVAL)
        if loans.has_work():
            with suppress(OperationFailed):  # No thread can be started.
                await engine.pools.loans.call(loans.end_all)
