"""End the old name of a file of games, once another node holds its verified successor."""

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip.content.descent import descent
from ringgossip.content.record import Record
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.sharing.renamed import withdraw_renamed
from ringgossip.games.rules.successors import has_earlier_files
from ringgossip.protocol.replicas.holdings.required_copies import Purpose
from ringgossip.runtime.engine import Engine

_POLL_INTERVAL: Final = 0.5
_POLLED_PER_SECOND: Final = 2000  # With no other node running, a renamed run may wait for hours.
_PASSING_SECONDS: Final = 10.0  # A holder also keeps a superseded version while a peer downloads it.
_BATCH: Final = 64  # withdrawals at a time


class Rename(NamedTuple):
    """The last version of an old name, and the version of its successor that it was compared with."""

    before: Record
    after: Record
    inode: int | None  # of the successor's file
    may_withdraw: bool
    verified_at: float


class OldNames:
    """The verified renames of one kind whose old names have yet to end."""

    def __init__(self, engine: Engine, publisher: Publisher, search_again: Callable[[str], None]) -> None:
        """`search_again` gets an old name whose comparison is outdated, as after a second rotation.

        It must take that name out of `pending`.
        """
        self._engine = engine
        self._query = engine.core.query
        self._publisher = publisher
        self._search_again = search_again
        self._added = trio.Event()
        self.pending: dict[str, Rename] = {}  # by the old name
        self.stopping_until = -math.inf  # Until then, no name waits for a chance to be withdrawn.

    def add(self, rename: Rename) -> None:
        self.pending[rename.before.name] = rename
        self._added.set()

    async def run(self) -> None:
        """End names until cancelled."""
        while True:
            if not self.pending:
                self._added = trio.Event()
                await self._added.wait()
            names = list(self.pending)
            for start in range(0, len(names), _BATCH):
                async with trio.open_nursery() as nursery:
                    for name in names[start : start + _BATCH]:
                        nursery.start_soon(self._end_if_safe, name)
            await trio.sleep(max(_POLL_INTERVAL, len(self.pending) / _POLLED_PER_SECOND))

    async def _end_if_safe(self, name: str) -> None:
        if (rename := self.pending.get(name)) is None:
            return
        query, before, after, now = self._query, rename.before, rename.after, trio.current_time()
        if not query.is_current_name(before.key):
            del self.pending[name]
            log.info("%s is no longer delivered: its games are in %s", before.key.text, after.name)
            return
        if self._is_outdated(rename):
            self._search_again(name)
            return
        is_safe = query.is_safe(after, Purpose.DELETED_FILE)
        may_withdraw = rename.may_withdraw and not has_earlier_files(
            before, query.claimed_versions(before.key)
        )
        # What a holder keeps beside the last version may be an earlier file that we have forgotten.
        if is_safe and may_withdraw and not query.has_kept_versions(before.key.hash):
            await withdraw_renamed(self._publisher, before.key, after.name)
            self.pending.pop(name, None)
            return
        # The mark removes no copy, so a holder that is leaving will do. It may be the trainer.
        is_held = is_safe or bool(query.holders_of_this_or_later(after))
        is_overdue = now >= rename.verified_at + _PASSING_SECONDS or now < self.stopping_until
        if is_held and (is_overdue or not may_withdraw):
            self._engine.perform(self._engine.core.mark_renamed(before, now))

    def _is_outdated(self, rename: Rename) -> bool:
        query = self._query
        newest = query.record(rename.after.key)
        if newest is None or not query.is_current_name(newest.key):
            return True
        return query.record(rename.before.key) != rename.before or descent(rename.after, newest).may_lack_data
