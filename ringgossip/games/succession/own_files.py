"""Choose which files of an earlier machine of our name this one gets delivered.

It gets those that it would share, except any that its programs would then find twice: one that is in a
shared folder and is about to be published again, and one that was merged from games that are delivered here.
A token node has another name after such a loss, so another node's file may be an earlier one of ours too.
"""

import heapq
import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.passes import rest_after
from ringgossip._base.remainder_names import source_name
from ringgossip.config import ShareFolder
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.successions import author_of, decision_in, is_written_after
from ringgossip.folders.rules.sharing.settling import Settling
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.games.rules.delivery.heirs import are_by_token, has_games, is_gone
from ringgossip.games.rules.delivery.replaced import Verdict
from ringgossip.games.succession.overlaps import UNREADABLE, Samples
from ringgossip.runtime.engine import Engine

_MAX_WAIT: Final = 120.0  # seconds for the downloads of the other nodes' files. Growing files never end them.
_POLL: Final = 0.5
_PUBLISHING: Final = 30.0  # seconds to publish a file that we have found, and the time to read it at:
_BYTES_PER_SECOND: Final = 10e6
_MAX_SOURCES: Final = 2000  # the largest files of other nodes, whose samples are compared
_MAX_SEARCHED: Final = 20  # the largest files on both sides, which are also searched for each other's samples


def _largest(records: Iterable[Record], count: int) -> list[Record]:
    return heapq.nlargest(count, records, key=lambda record: record.size)


class OwnFiles:
    """Judges each such version once."""

    def __init__(self, engine: Engine, samples: Samples, mark: Callable[[ArtifactKey], None]) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._samples = samples
        self._mark = mark
        self._verdicts: dict[Record, Verdict] = {}
        self._asked: dict[Record, None] = {}
        self._wake = trio.Event()
        self._started_at = trio.current_time()
        self.shared: dict[ShareFolder, Settling] = {}  # `Shares` adds each entry as it starts.

    def may_have_unpublished_heir(self, record: Record) -> bool:
        """Return whether a shared file that we have yet to publish may continue another node's file."""
        query = self._query
        if trio.current_time() > self._started_at + _PUBLISHING + record.size / _BYTES_PER_SECOND:
            return False
        if record.origin == query.name or is_written_after(record, int(query.wall(self._started_at) * 1000)):
            return False
        if not (is_gone(query, record.origin) or are_by_token(query, record.signer, self._engine.core.me)):
            return False
        scanned = (share for share in self._shares_of(record) if not (share.outbox or share.commits))
        return any(self._is_unpublished(share, record.name) for share in scanned)

    def _is_unpublished(self, share: ShareFolder, name: str) -> bool:
        settling = self.shared.get(share)
        if settling is None or settling.scanned_at == -math.inf:
            return True
        return name in settling.seen and settling.seen[name].done is None

    def verdict(self, record: Record) -> Verdict:
        """Return whether to deliver a version. After `WAIT`, its artifact is marked once that is known."""
        if self._engine.store.hides_own_games or record.attrs.has_offloaded_games:
            return Verdict.SKIP
        if not self._shared_paths(record) or not has_games(record):
            return Verdict.SKIP
        if record not in self._verdicts and self._query.holds(record):
            self._asked[record] = None
            self._wake.set()
        return self._verdicts.get(record, Verdict.WAIT)

    def _shares_of(self, record: Record) -> list[ShareFolder]:
        shares = (share for share in self._engine.config.share if share.kind == record.kind)
        return [share for share in shares if selection_of(share).selects(source_name(record.name))]

    def _shared_paths(self, record: Record) -> list[Path]:
        return [share.folder / source_name(record.name) for share in self._shares_of(record)]

    async def run(self) -> None:
        """Judge until cancelled."""
        query = self._query
        while True:
            await self._wake.wait()
            with trio.move_on_after(_MAX_WAIT):
                await trio.sleep(_POLL)
                while query.is_learning_catalog() or any(map(self._is_coming, query.listed("games"))):
                    await trio.sleep(_POLL + rest_after(query.catalog_size()) / 100)
            self._wake = trio.Event()
            asked, self._asked = list(self._asked), {}
            held = (record for record in query.all_visible() if has_games(record))
            sources = _largest(filter(self._is_delivered, held), _MAX_SOURCES)
            largest = _largest(asked, _MAX_SEARCHED)
            for record in asked:
                is_double = await self._is_double(record, sources, is_searched=record in largest)
                self._verdicts[record] = Verdict.SKIP if is_double else Verdict.DELIVER
                self._mark(record.key)

    def _is_delivered(self, record: Record) -> bool:
        if author_of(record) == self._query.name or self._query.is_replaced(record):
            return False
        rules = self._engine.config.deliver
        return self._query.is_current_name(record.key) and any(
            rule.matches(record.kind, record.name) for rule in rules
        )

    def _is_coming(self, record: Record) -> bool:
        query = self._query
        if query.visible(record.key) is not None or not self._is_delivered(record):
            return False
        return bool(query.our_verdict(record)) and not query.is_lost(record)

    async def _is_double(self, record: Record, sources: list[Record], *, is_searched: bool) -> bool:
        paths = [] if decision_in(record) else self._shared_paths(record)
        if await self._engine.pools.folders.call(partial(any, map(os.path.isfile, paths))):
            return True
        for rank, source in enumerate(sources):
            if source.is_jsonl and source.name == record.name:
                continue  # It may be an old copy of only the first lines.
            with suppress(*UNREADABLE):
                if await self._samples.overlap(record, source, searches=is_searched and rank < _MAX_SEARCHED):
                    return True
        return False
