"""Give the user what a program has written through a delivered symlink to JSON Lines.

A trainer that also plays appends to `games.jsonl`, which is our symlink to a player's replica. If that path
is shared, the link becomes a plain file of the user's, which is then published. Otherwise the lines are only
kept and reported. `storage/holdings/appended_lines.py` finds and moves them.
"""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

import trio

from ringgossip._base.log import log
from ringgossip._base.polling import next_tick
from ringgossip._base.text import names_text
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed
from ringgossip.folders.delivery.destination import Destination
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine
from ringgossip.storage.holdings.appended_lines import WaitFor

_POLL_INTERVAL: Final = 2.0
_FLUSH_POLL: Final = 0.1


class WrittenLinks:
    """Passes on the lines of the store's watched files."""

    def __init__(self, engine: Engine, destinations: Callable[[], Iterable[Destination]]) -> None:
        self._engine = engine
        self._thread = engine.pools.for_folder()[0]
        self._written = engine.store.written_replicas
        self._destinations = destinations
        self._lock = trio.Lock()
        self._failed: set[ArtifactKey] = set()

    async def run(self) -> None:
        """Pass new lines on until cancelled."""
        while True:
            await next_tick(_POLL_INTERVAL)
            if self._written.artifacts():
                await self._pass_on()

    async def flush(self, deadline: float) -> bool:
        """Check all replicas now, and pass their lines on; return whether any file was watched.

        In a drain, a rewritten file gets half of the time for its repair. After a stop, it stays watched.
        """
        await self._thread.call(self._written.check_all)
        has_any = bool(self._written.artifacts())
        await self._pass_on()
        if self._engine.core.query.is_drained():
            give_up_at = (trio.current_time() + deadline) / 2
            while any(map(self._written.is_waiting, self._written.artifacts())):
                is_late = trio.current_time() >= give_up_at
                await self._pass_on(may_wait=not is_late)
                if is_late:
                    break
                await trio.sleep(_FLUSH_POLL)
        return has_any

    def _wait_for(self, key: ArtifactKey) -> WaitFor:
        query = self._engine.core.query
        record = query.record(key)
        if record is None or query.unlisted(record):
            return WaitFor.WRITER
        return WaitFor.REPAIR

    async def _start_repair(self, key: ArtifactKey) -> None:
        """Have the store notice that a replica was rewritten, which it may not check for hours."""
        if (record := self._engine.core.query.visible(key)) is not None:
            await self._engine.copies.verify(record, math.inf)

    async def _pass_on(self, *, may_wait: bool = True) -> None:
        async with self._lock:
            for key in self._written.artifacts():
                try:
                    links = [await destination.hand_over(key) for destination in self._destinations()]
                    wait_for = self._wait_for(key) if may_wait else WaitFor.NOTHING
                    await self._thread.call(
                        partial(self._written.pass_on, key, wait_for, awaits_heir=any(links))
                    )
                    if self._written.is_waiting(key):
                        await self._start_repair(key)
                except (OSError, OperationFailed) as error:
                    if key not in self._failed:
                        log.warning("what a program wrote to %s cannot be passed on yet: %s", key.text, error)
                    self._failed.add(key)
                else:
                    self._failed.discard(key)

    def unpublished(self) -> list[str]:
        """Return the files that may have a program's lines, which would be lost with this machine."""
        waiting = filter(self._written.is_waiting, self._written.artifacts())
        uncompared = (str(path) for key in waiting for path in self._written.paths(key))
        return sorted({*self._kept(), *uncompared})

    def _kept(self) -> list[str]:
        stuck = (path for key in self._failed for path in self._written.paths(key))
        return sorted(map(str, (*self._written.rescued(), *stuck)))

    def problems(self) -> list[Problem]:
        """Return a warning while there are such files."""
        if not (paths := self._kept()):
            return []
        text = f"a program wrote to delivered JSON Lines, and those lines are only in {names_text(paths)}"
        remedy = "let it write to a path of its own; move these files into a shared folder, or delete them"
        return [problem("replica_written", text, remedy)]
