"""Write and publish the extracts that `games/rules/deleted_games/extraction.py` asks for."""

import math
import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import trio

from ringgossip._base.disks import threshold
from ringgossip._base.passes import rest_after
from ringgossip._base.polling import next_tick
from ringgossip._base.signature import Signature
from ringgossip.content.extracts import SOURCE_ORIGIN, extract_name
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, RinggossipError
from ringgossip.folders.publishing.publisher import Publication, Publisher
from ringgossip.games.collecting.extracting import Unextractable, open_versions, write_extract
from ringgossip.games.collecting.extracting_lines import write_line_extract
from ringgossip.games.collecting.faults import describe, is_transient
from ringgossip.protocol.interfaces.games import ExtractJob
from ringgossip.runtime.engine import Engine
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import free_bytes, only
from ringgossip.storage.layout import MIN_FREE_BYTES

INTERVAL: Final = 5.0
_ROUNDS_PER_SWEEP: Final = 12
_MAX_ATTEMPTS: Final = 3  # A new version may take the successor's path just as we open it.


class _Changed(OperationFailed):
    """A version's file was replaced or modified while we needed it."""

    def __init__(self, record: Record) -> None:
        super().__init__(f"the file of version {record.sequence} changed while it was compared")


class OpenVersion(NamedTuple):
    """A file that is `watched`."""

    record: Record
    path: Path
    verified: Signature
    opened: BinaryIO

    def require(self, found: os.stat_result) -> None:
        """Raise unless this is the state that was verified."""
        if not Signature.of(found).same_file(self.verified):
            raise _Changed(self.record)


@contextmanager
def watched(store: Store, record: Record, changed: Path | None = None) -> Iterator[OpenVersion]:
    """Keep a version's file open, and check at the end that no program has written to it.

    `changed` is a file that takes its place, because a program has written to it before.
    """
    path = changed or store.path_of(record)
    verified = Signature.of(changed.stat()) if changed else store.signature_of(record)
    if path is None or verified is None:
        raise _Changed(record)
    with path.open("rb") as opened:
        file = OpenVersion(record, path, verified, opened)
        try:
            yield file
        finally:
            file.require(os.fstat(opened.fileno()))  # A change also explains any error of SQLite.


async def read_verified[T](
    engine: Engine, records: Sequence[Record], read: Callable[[], T], attempts: int = _MAX_ATTEMPTS
) -> T:
    """Verify our copies, and call a blocking function that has them `watched`; again if one changes."""
    for record in records:
        if not await engine.copies.verify(record, math.inf):
            raise _Changed(record)
    try:
        return await engine.pools.copiers.call(read)
    except _Changed:
        if attempts == 1:
            raise
    await trio.sleep(1.0)
    return await read_verified(engine, records, read, attempts - 1)


class Extractor:
    """The driver of `Extraction`."""

    def __init__(self, engine: Engine, publisher: Publisher) -> None:
        self._engine = engine
        self._core = engine.core
        self._store = engine.store
        self._publisher = publisher

    async def run(self) -> None:
        """Extract until cancelled."""
        sweep_at = trio.current_time()
        for round_ in count(1):
            await next_tick(INTERVAL)
            if round_ % _ROUNDS_PER_SWEEP == 0 and trio.current_time() >= sweep_at:
                sweep_at = trio.current_time() + rest_after(self._core.query.inventory_count())
                self._engine.perform(self._core.end_outdated_extracts(trio.current_time()))
            with suppress(OperationFailed):  # Housekeeping reports a disk that fails.
                if self._core.query.extraction_candidates():
                    await self._measure_disk()
                while (job := self._begin()) is not None:
                    await self._carry_out(job)
                    await trio.sleep(1.0)  # The predecessor is deleted in the background.
                    await self._measure_disk()

    async def _measure_disk(self) -> None:
        """Take a fresh reading, which also resumes the downloads that have waited for room."""
        use = await self._engine.pools.chores.call(self._store.disk_use)
        self._engine.perform(self._core.disk_changed(use, trio.current_time()))

    def _begin(self) -> ExtractJob | None:
        def has_file(record: Record) -> bool:
            return self._store.path_of(record) is not None

        return self._core.begin_extraction(has_file, threshold(MIN_FREE_BYTES), trio.current_time())

    async def _carry_out(self, job: ExtractJob) -> None:
        target = self._store.temporary_path()
        try:
            lacking = await self._write(job, target)
            extract = await self._publish(job.predecessor, target) if lacking else None
        except (sqlite3.Error, OSError, RinggossipError, UnicodeError) as error:
            is_final = isinstance(error, Unextractable) or not is_transient(error)
            self._core.extraction_failed(job, describe(error), trio.current_time(), is_final=is_final)
        else:
            self._engine.perform(self._core.extracted(job, extract, trio.current_time()))
        with suppress(OSError):
            await self._engine.pools.chores.call(target.unlink)

    async def _write(self, job: ExtractJob, target: Path) -> int:
        records = job.predecessor, job.successor
        return await read_verified(self._engine, records, partial(self._compare, job, target))

    def _compare(self, job: ExtractJob, target: Path) -> int:
        """Write the extract; raise `_Changed` unless both files kept their verified bytes. Blocks."""
        target.unlink(missing_ok=True)
        room = free_bytes(self._store.data) // 2  # It may use the reserve, because it frees more.
        stop = self._engine.copies.stop.is_set
        with watched(self._store, job.predecessor) as earlier, watched(self._store, job.successor) as later:
            if job.predecessor.is_jsonl:
                return write_line_extract(
                    earlier.opened, later.opened, target, max_bytes=job.max_bytes, room=room, stop=stop
                )
            with open_versions(earlier.path, later.path, stop) as database:
                for file in (earlier, later):
                    file.require(file.path.stat())  # So SQLite has opened the files that we watch.
                return write_extract(database, target, max_bytes=job.max_bytes, room=room)

    async def _publish(self, predecessor: Record, file: Path) -> Record:
        metadata = {SOURCE_ORIGIN: predecessor.origin}
        what = Publication(predecessor.kind, file, extract_name(predecessor), metadata, is_temporary=True)
        published, _ = only(await self._publisher.publish([what], self._engine.pools.publishers, math.inf))
        return published.record
