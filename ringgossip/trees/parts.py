"""Get the parts of a tree onto this node. The core downloads them like any artifact."""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.tree_names import INDEX, PACK, PAGE
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import OperationFailed, RinggossipError
from ringgossip.protocol.requests.answers import Arrived, WaitRequest
from ringgossip.runtime.engine import Engine
from ringgossip.trees.rules.format import Index, Part

_WAIT_SECONDS: Final = 5.0  # for one request, after which the catalog is checked again
_RETRY: Final = 0.5


class PartLost(OperationFailed):
    """No living node has a part, or its author has ended it."""


def page_key(index: ArtifactKey, part: Part) -> ArtifactKey:
    return index._replace(name=f"{index.name.removesuffix(INDEX)}{PAGE}{part.slot}")


def pack_key(index: ArtifactKey, part: Part) -> ArtifactKey:
    return index._replace(name=f"{index.name.removesuffix(INDEX)}{PACK}{part.slot}")


def parts_of(key: ArtifactKey, index: Index) -> Iterator[tuple[ArtifactKey, Part]]:
    """Yield the pages and packs of the index with this key."""
    yield from ((page_key(key, page.part), page.part) for page in index.pages)
    yield from ((pack_key(key, pack.part), pack.part) for pack in index.packs.values())


class Parts:
    """Finds and downloads parts. It has no state."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query

    def listed(self, key: ArtifactKey, part: Part) -> Record | None:
        """Return a part's record while it is listed. A pin gives it a later sequence."""
        record = self._query.record(key)
        if record is None or record.root.hex() != part.root or self._query.unlisted(record):
            return None
        return record

    def is_lost(self, key: ArtifactKey, part: Part) -> bool:
        record = self.listed(key, part)
        return record is None or self._query.is_lost(record)

    def path_of(self, record: Record) -> Path | None:
        """Return where a version can be read on this node."""
        shown = self._query.shared_copy(record.key)
        if shown is not None and shown.record == record:
            return Path(shown.path)
        return self._engine.store.path_of(record) if self._query.holds(record) else None

    async def request(self, key: ArtifactKey, version: int | None) -> tuple[Record, Path] | None:
        """Wait a few seconds for a version. That also starts its download, whatever the rules here select."""
        began = trio.current_time()
        request = WaitRequest(key.kind, key.name, key.origin, version=version, timeout=_WAIT_SECONDS)
        self._engine.require_open()
        with suppress(RinggossipError):
            arrived: Arrived = await self._engine.request(request)
            if (path := self.path_of(arrived.record)) is not None:
                return arrived.record, path
        await trio.sleep_until(began + _RETRY)
        return None

    async def fetch(self, key: ArtifactKey, part: Part) -> tuple[Record, Path]:
        """Wait for a part while it may still come, also from a holder's history. Raises `PartLost`."""
        while True:
            record = self.listed(key, part)
            if record is not None and (path := self.path_of(record)) is not None:
                return record, path
            arrived = await self.request(key, part.sequence if record is None else record.sequence)
            if arrived is not None and arrived[0].root.hex() == part.root:
                return arrived
            if not self._may_come(key, part):
                raise PartLost(f"no living node has all files of {key.origin}")

    def _may_come(self, key: ArtifactKey, part: Part) -> bool:
        record = self._query.record(key)
        is_living = key.origin != self._query.name and self._query.is_living(key.origin, trio.current_time())
        if record is None or record.sequence < part.sequence:
            return is_living or self._query.is_learning_catalog()  # The index has overtaken this record.
        if self.listed(key, part) is None:
            return any(pull.record.root.hex() == part.root for pull in self._query.pulls())
        return is_living or not self._query.is_lost(record)


async def for_each[T](items: Iterable[T], work: Callable[[T], Awaitable[None]], at_once: int = 32) -> None:
    """Work on several items at once, beginning them in order. The first error ends all, and is raised."""
    remaining = iter(items)
    errors: list[Exception] = []

    async def worker() -> None:
        try:
            for item in remaining:
                await work(item)
        except (OSError, RinggossipError) as error:  # The nursery would wrap it in a group.
            errors.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(at_once):
            nursery.start_soon(worker)
    if errors:
        raise errors[0]
