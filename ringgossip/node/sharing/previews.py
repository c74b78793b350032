"""Hash the finished files of a save that still waits, and offer them as previews (`protocol/previews.py`).

The store retains what it has prepared, so the publication of an unchanged file does not hash it again.
A file gets one preview in a save: a program that keeps reopening it must not have it sent again and again.
"""

from contextlib import suppress
from functools import partial

import trio

from ringgossip._base.signature import Signature
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.folders.mirror.saves import Saves
from ringgossip.net.thread_pools import Workers
from ringgossip.node.engine import Engine
from ringgossip.node.publisher import Publisher
from ringgossip.node.sharing.attempts import Attempts
from ringgossip.protocol.core import Draft
from ringgossip.protocol.previews import MAX_PREVIEWS
from ringgossip.storage.published.prepared import Prepared


class FolderPreviews:
    """The previews of one mirrored folder. Its files are read one at a time, in `readers`."""

    def __init__(self, engine: Engine, publisher: Publisher, readers: Workers) -> None:
        self._engine = engine
        self._publisher = publisher
        self._readers = readers
        self._reading = trio.StrictFIFOLock()
        self._tried: dict[str, Signature] = {}
        self._offered: dict[str, Record] = {}

    def scanned(self, saves: Saves, attempts: Attempts, nursery: trio.Nursery, now: float) -> None:
        """End the previews of files that were published, changed or held back, and begin new ones."""
        seen = attempts.settling.seen
        for name, signature in list(self._tried.items()):
            is_pending = saves.is_pending(name)
            if not is_pending or seen[name].signature != signature:
                self._end(name)
            if not is_pending:
                del self._tried[name]
        for name in saves.worth_a_preview(now):
            if name not in self._tried and len(self._tried) < MAX_PREVIEWS and _is_newer(name, attempts):
                self._tried[name] = seen[name].signature
                nursery.start_soon(self._prepare, name, seen[name].signature, attempts)

    async def _prepare(self, name: str, signature: Signature, attempts: Attempts) -> None:
        def is_current() -> bool:
            seen = attempts.settling.seen.get(name)
            return seen is not None and seen.signature == signature == self._tried.get(name)

        async with self._reading:
            if not is_current() or attempts.settling.seen[name].busy or name in self._offered:
                return
            # The publication of this file will meet the same error, and report it.
            with suppress(OperationFailed, UsageError):
                what = attempts.as_part_of_save(name, signature)
                [prepared] = await self._publisher.check([what], self._readers, ending=())
                if isinstance(prepared, Prepared) and not (is_current() and self._offer(name, prepared)):
                    self._publisher.discard([prepared])

    def _offer(self, name: str, file: Prepared) -> bool:
        """Offer a prepared file; return False if it does not fit into a record."""
        engine, now = self._engine, trio.current_time()
        attrs = VersionAttributes(modified_ns=file.modified_ns)
        draft = Draft(
            0, file.kind, file.name, file.size, file.chunk_size, file.root, file.metadata, attrs=attrs
        )
        try:
            preview = self._offered[name] = engine.core.preview_of(draft, now)
        except UsageError:
            return False
        engine.store.serve_preview(preview)
        engine.perform(engine.core.offer_preview(preview, now))
        return True

    def _end(self, name: str) -> None:
        engine = self._engine
        if (preview := self._offered.pop(name, None)) is not None:
            engine.perform(engine.core.end_preview(preview, trio.current_time()))
            job = partial(engine.store.end_preview, preview)
            engine.pools.publishers.submit(job, lambda _: None, lambda _: None)


def _is_newer(name: str, attempts: Attempts) -> bool:
    """Return whether a file was modified after the last publication of its name.

    After a restart, an older file that was hashed and never signed would look like one that was rolled back.
    """
    listed = attempts.records.listed(name)
    modified_ns = attempts.scanner.modified(name, attempts.settling.seen[name].signature)
    return listed is None or listed.attrs.published_at <= modified_ns // 10**6
