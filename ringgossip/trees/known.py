"""The trees of one kind that this node has loaded: for each author's mirror, its latest whole version."""

import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.tree_names import is_tree_index, is_tree_part
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import ArtifactRefused, OperationFailed
from ringgossip.identity.certificate import allows
from ringgossip.net.thread_pools import Workers
from ringgossip.runtime.engine import Engine
from ringgossip.trees.parts import PartLost, Parts, for_each, page_key, parts_of
from ringgossip.trees.rules.format import (
    MAX_INFLATED_BYTES,
    Index,
    PageRef,
    check_page,
    decode_index,
    inflate,
)
from ringgossip.trees.rules.offers import Offers, Source
from ringgossip.trees.rules.tree import Page, Tree

_POLL: Final = 5.0
_OFFERS_SECONDS: Final = 1.0  # A single also ends by its age, which changes no record.


class Loader:
    """Downloads and checks versions of trees. Methods raise `OperationFailed`."""

    def __init__(self, engine: Engine, thread: Workers) -> None:
        self._engine = engine
        self._thread = thread
        self.parts = Parts(engine)

    async def index(self, key: ArtifactKey) -> tuple[Record, Index]:
        """Return the newest index that a living node has."""
        query = self._engine.core.query
        while (listed := query.record(key)) is not None and not query.unlisted(listed):
            path = self.parts.path_of(listed)
            is_lost = path is None and query.is_lost(listed)
            arrived = (
                (listed, path)
                if path
                else await self.parts.request(key, None if is_lost else listed.sequence)
            )
            if arrived is not None:
                return arrived[0], await self.read(*arrived, decode_index)
            if is_lost and (key.origin == query.name or not query.is_living(key.origin, trio.current_time())):
                break
        raise PartLost(f"no living node has the list of the files of {key.origin}")

    async def read[T](self, record: Record, path: Path, parse: Callable[[bytes], T]) -> T:
        """Parse an index or a page. If that fails, our copy may be damaged, and is then repaired."""
        if record.size > MAX_INFLATED_BYTES:
            raise ArtifactRefused("a part of its tree is too large")
        try:
            return await self._thread.call(lambda: parse(path.read_bytes()))
        except (OSError, ArtifactRefused) as error:
            with suppress(OperationFailed):
                await self._engine.copies.verify(record, math.inf)
            raise OperationFailed(getattr(error, "strerror", None) or str(error)) from None

    async def page(self, key: ArtifactKey, ref: PageRef, index: Index, end: str | None) -> Page:
        """Return a page of an index. `end` is the first path of the next one."""

        def check(data: bytes) -> Page:
            last, packs = check_page(data, ref)
            if (end is not None and last >= end) or not packs <= index.packs.keys():
                raise ArtifactRefused("a page of its tree does not fit its index")
            return Page(ref.first, ref.entries, data, ref.part)

        def trust(data: bytes) -> Page:
            inflate(data)  # Its checksum shows damage.
            return Page(ref.first, ref.entries, data, ref.part)

        is_ours = key.origin == self._engine.core.name
        return await self.read(
            *await self.parts.fetch(page_key(key, ref.part), ref.part), trust if is_ours else check
        )

    async def tree(self, key: ArtifactKey, index: Index, before: Tree) -> Tree:
        """Return the entries of an index. The pages that it shares with `before` are not read again."""
        pages = {(page.part, page.first, page.entries): page for page in before.pages}
        ends = [*(ref.first for ref in index.pages[1:]), None]

        async def load(missing: tuple[PageRef, str | None]) -> None:
            pages[missing[0]] = await self.page(key, missing[0], index, missing[1])

        await for_each([(ref, end) for ref, end in zip(index.pages, ends) if ref not in pages], load)
        return Tree(pages[ref] for ref in index.pages)

    def is_whole(self, key: ArtifactKey, index: Index) -> bool:
        """Return whether living nodes have all parts."""
        return not any(self.parts.is_lost(*part) for part in parts_of(key, index))

    async def source(self, key: ArtifactKey, before: Tree) -> Source:
        """Return the newest version; the one before, if a lost author has not sent all of the newest."""
        record, index = await self.index(key)
        query = self._engine.core.query
        may_send = key.origin != query.name and query.is_living(key.origin, trio.current_time())
        if (
            not may_send
            and index.earlier
            and not self.is_whole(key, index)
            and self.is_whole(key, index.earlier)
        ):
            return Source(record, index.earlier, await self.tree(key, index.earlier, before), is_earlier=True)
        return Source(record, index, await self.tree(key, index, before))


class KnownTrees:
    """Follows the catalog. Each tree is loaded by a task of its own, so a slow author delays no other."""

    def __init__(self, kind: str, engine: Engine) -> None:
        self.kind = kind
        self._engine = engine
        self._query = engine.core.query
        self.loader = Loader(engine, engine.pools.for_folder()[0])
        self.sources: dict[ArtifactKey, Source] = {}
        self.problems: dict[ArtifactKey, str] = {}  # why a listed version is not loaded
        self.listeners: list[Callable[[], None]] = []
        self._tried: dict[ArtifactKey, tuple[Record, bool]] = {}  # with whether its author was living
        self._offers: Offers | None = None
        self._offers_of: object = None
        self._offers_at = -math.inf
        self._loading: set[ArtifactKey] = set()
        self._wake = trio.Event()
        self._loaded = trio.Event()

    def wake(self) -> None:
        """Note that an index has changed."""
        self._wake.set()

    def reconsider(self, source: Source) -> None:
        """Note that a pack is lost, so that an earlier version may be better."""
        self._tried.pop(source.record.key, None)

    def listed(self) -> list[Record]:
        """Return the indexes that we may read."""
        indexes = (record for record in self._query.listed(self.kind) if is_tree_index(record.name))
        return [record for record in indexes if self._may_read(record)]

    def _may_read(self, record: Record) -> bool:
        return record.origin == self._query.name or allows(
            self._engine.certificate.reads, self.kind, record.name
        )

    def offers(self) -> Offers:
        """Return all that authors offer now."""
        state = self._query.added_root(self.kind), list(self.sources.values())
        now = trio.current_time()
        if self._offers is None or self._offers_of != state or now > self._offers_at + _OFFERS_SECONDS:
            self._offers, self._offers_of, self._offers_at = self._list_offers(), state, now
        return self._offers

    def _list_offers(self) -> Offers:
        singles = [record for record in self._query.listed(self.kind) if not is_tree_part(record.name)]
        return Offers(self.sources.values(), list(filter(self._may_read, singles)))

    async def current(self) -> None:
        """Wait until each tree that is listed now is loaded, or is known to have a problem."""
        for record in self.listed():
            while self._is_awaited(record):
                self.wake()
                await self._loaded.wait()

    async def changed(self) -> None:
        """Wait until another version of any tree has been loaded."""
        await self._loaded.wait()

    def _is_awaited(self, record: Record) -> bool:
        tried = self._tried.get(record.key)
        return (tried is None or tried[0].sequence < record.sequence) and not self._query.is_unlisted(
            record.key
        )

    async def run(self) -> None:
        """Load trees until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._wake = trio.Event()
                listed = {record.key: record for record in self.listed()}
                for key in self._tried.keys() - listed.keys():
                    del self._tried[key]
                    self.problems.pop(key, None)
                    self.sources.pop(key, None)
                    self._notify()
                for key, record in listed.items():
                    state = record, self._query.is_living(key.origin, trio.current_time())
                    if key not in self._loading and (
                        self._tried.get(key) != state or self._is_behind(record)
                    ):
                        self._loading.add(key)
                        nursery.start_soon(self._load, state)
                with trio.move_on_after(_POLL if listed else math.inf):
                    await self._wake.wait()

    def _is_behind(self, record: Record) -> bool:
        source = self.sources.get(record.key)
        return source is None or source.record != record

    async def _load(self, state: tuple[Record, bool]) -> None:
        key = state[0].key
        before = self.sources.get(key)
        try:
            source = await self.loader.source(key, Tree() if before is None else before.tree)
        except OperationFailed as error:
            self.problems[key] = str(error)
        else:
            self.problems.pop(key, None)
            if before is None or (before.record, before.index) != (source.record, source.index):
                self.sources[key] = source
        finally:
            self._loading.remove(key)
        self._tried[key] = state
        self._notify()
        if self._query.record(key) != state[0]:
            self.wake()

    def _notify(self) -> None:
        self._loaded.set()
        self._loaded = trio.Event()
        for listener in self.listeners:
            listener()
