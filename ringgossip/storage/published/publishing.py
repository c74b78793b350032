"""Prepare a user's file for publication, without modifying it, and persist its record once that is signed.

Each form of source has a reader, which validates and hashes it: `files.py`, `folders.py`,
`named_files.py`, and those of `live_sources.py`. `unsigned.py` retains the content until its record is
persisted.
"""

import contextlib
import os
import sqlite3
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.tree_names import is_tree_part
from ringgossip.content.batches import CHUNK_BYTES, is_batch
from ringgossip.content.descent import descent
from ringgossip.content.kinds.games import count_games, inspection_of, open_reading, size_with_wal
from ringgossip.content.names import is_folder_name, require_artifact_name
from ringgossip.content.record import (
    EXECUTABLE,
    GROWING,
    ArtifactKey,
    Record,
    Scalar,
    is_jsonl_metadata,
    is_jsonl_name,
    without_epoch,
)
from ringgossip.content.user_metadata import with_facts
from ringgossip.kind_names import is_named_kind
from ringgossip.kinds import KINDS, Kind
from ringgossip.storage.files.disk import Signature, Steps, rename_into, store_error, sync_folder
from ringgossip.storage.files.secret_scopes import area_of
from ringgossip.storage.files.sqlite_files import is_database_file
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.weight_deltas import WeightDeltas
from ringgossip.storage.index import tables
from ringgossip.storage.index.tables import SourceRow
from ringgossip.storage.layout import Space
from ringgossip.storage.published.files import FileReader
from ringgossip.storage.published.folders import FolderReader
from ringgossip.storage.published.live_sources import LiveSources
from ringgossip.storage.published.named_files import NamedFileReader
from ringgossip.storage.published.opening import require_inode, require_plain_path
from ringgossip.storage.published.prepared import Prepared, ProgressCallback, SourceRead
from ringgossip.storage.published.private_copies import PrivateCopies
from ringgossip.storage.published.reading import AS_IT_IS, Evidence, Reading
from ringgossip.storage.published.searching import PreparedSearch
from ringgossip.storage.published.source_rows import SourceRows
from ringgossip.storage.published.unsigned import Unsigned


class Publishing:
    """Chooses the reader of a source, and stores the resulting version. Thread-safe."""

    def __init__(
        self,
        *,
        holdings: Holdings,
        space: Space,
        rows: SourceRows,
        live: LiveSources,
        unsigned: Unsigned,
        deltas: WeightDeltas,
    ) -> None:
        self._deltas = deltas
        self._holdings = holdings
        self._live = live
        self._unsigned = unsigned
        self._rows = rows
        self._files = FileReader(holdings=holdings, space=space, rows=rows, unsigned=unsigned)
        self._folders = FolderReader(holdings=holdings, rows=rows, unsigned=unsigned)
        self._named = NamedFileReader(holdings=holdings, files=self._files, rows=rows, unsigned=unsigned)
        self.secret_in = PreparedSearch(holdings=holdings, unsigned=unsigned).secret_in
        self.temporary_path = self._files.temporary_path
        self.private_copies = PrivateCopies(
            holdings=holdings, space=space, temporary_path=self.temporary_path
        )

    def prepare(
        self,
        kind: str,
        path: Path,
        name: str,
        metadata: Mapping[str, Scalar],
        progress: ProgressCallback | None = None,
        inside: Path | None = None,
        recycle: bool = False,
        reading: Reading = AS_IT_IS,
    ) -> Prepared:
        """Validate, hash and retain a source. Calls `progress("snapshot" or "hash", bytes done, total)`.

        If `inside` is given, `path` must resolve to a location below it.

        Raises `UsageError` for an invalid name, `ArtifactRefused` for a torn, growing or damaged file,
        `SnapshotPostponed` for a database that cannot be copied now, and `StoreError` for a disk error.
        """
        require_artifact_name(name)
        rules = KINDS[kind]
        # Not resolved: a retargeted symlink counts as the same source with new content.
        path = path.absolute()
        require_plain_path(path)
        readable = Path(reading.moved_to or path)
        is_named = reading.finished_only
        is_growing = is_named and not (reading.link_to or marked_folder(name) or is_folder_name(name))
        try:
            require_inode(path, reading.inode)
            if is_folder_name(name):
                area = area_of(kind, name, path)
                encoder = self._deltas.encoder(rules, name)
                taken = self._folders.read(rules, readable, area, progress, inside, reading.excluded, encoder)
            elif reading.link_to:
                taken = self._files.read_link(rules, path, reading.link_to)
            elif marked_folder(name):
                taken = self._files.read_marker(rules, path)
            elif is_named and (finished := self._named.read(rules, path, name, progress, inside, reading)):
                taken = finished
                is_growing = False
            elif self._needs_snapshot(rules, readable, name):
                taken = self._live.read_database(rules, path, name, progress, inside, recycle, reading)
            elif rules.live:
                taken = self._live.read_growing(rules, path, name, progress, inside, recycle, reading)
            elif reading.as_far_as_written:
                taken = self._files.read_log(rules, path, inside)
            else:
                encoder = self._deltas.encoder(rules, name)
                taken = self._files.read(rules, readable, progress, inside, reading, encoder)
            copies = self.private_copies
            is_overwritten = copies.is_overwritten(taken.stored, has_changed_in_place=taken.overwritten)
            taken = taken._replace(overwritten=is_overwritten)
            early_copy = copies.copy_early(taken.stored) if is_overwritten else None
            displaced = self._unsigned.retain(kind, name, str(path), taken, early_copy)
        except OSError as problem:
            raise store_error(problem, f"{path} cannot be prepared") from None
        finally:
            self._unsigned.end_reading()
        if displaced:
            self._unsigned.release(displaced)
        stored = taken.stored
        # A caller may pass on the metadata of JSON Lines, whose epoch would make a database look like them.
        stated = without_epoch(metadata) if is_jsonl_metadata(kind, metadata) else metadata
        if is_growing:
            stated = {**stated, GROWING: True}
        if is_named_kind(kind) and not (reading.link_to or is_folder_name(name)) and _is_executable(readable):
            stated = {**stated, EXECUTABLE: True}
        files = tuple(_times_and_sizes(path, reading, stored, taken.evidence is Evidence.SNAPSHOT))
        return Prepared(
            kind=kind,
            name=name,
            size=stored.size,
            chunk_size=stored.chunk_size,
            root=stored.root,
            metadata=with_facts(stated, taken.row.facts),
            warnings=(*taken.row.warnings, *_stall_note(taken.writer_stall)),
            read=not taken.known,
            snapshot_seconds=taken.seconds,
            snapshot_cost=taken.cost,
            full_pass=taken.full_pass,
            modified_ns=min(max([0, *(mtime for mtime, _ in files)]), 2**63 - 1),
            recreated=taken.recreated,
            begins_anew=taken.begins_anew,
            deletion=taken.deletion,
            files=() if stored.listing is None else files,
            evidence=taken.evidence,
        )

    def sync(self, batch: Iterable[Prepared]) -> None:
        """Sync the snapshots that were prepared with `Reading.in_batch`. Raises `StoreError`."""
        self._live.sync(waiting.stored for waiting in filter(None, map(self._unsigned.waiting_for, batch)))

    def take_over(
        self, kind: str, path: Path, name: str, metadata: Mapping[str, Scalar], node: str = ""
    ) -> Prepared:
        """Like `prepare`, for a file that this peer has written, such as a batch. The file becomes our copy.

        The version has no source, so it takes its space once, and is never released as a deleted file.
        Given this `node`'s name, it is stored like a replica, so that programs can read it through a link.
        """
        chunk_size = CHUNK_BYTES
        facts: dict[str, Any] = {}
        if is_jsonl_metadata(kind, metadata):
            chunk_size = KINDS[kind].chunk_size
            with path.open("rb") as lines:
                facts = {"games_total": sum(1 for line in lines if line.strip())}
        elif is_named_kind(kind):  # A batch, a part of a tree, or one of its files that is rolled back.
            chunk_size = CHUNK_BYTES if is_batch(name) or is_tree_part(name) else KINDS[kind].chunk_size
        else:
            chunk_size = KINDS[kind].chunk_size
            with contextlib.closing(open_reading(path)) as database:
                facts = dict(inspection_of(count_games(database)).facts)
        with path.open("r+b", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            stored = self._files.adopt(path, file.fileno(), size, chunk_size)
        if node:
            self._make_replica(stored, ArtifactKey(kind, node, name))
        taken = SourceRead(stored, SourceRow(b"", stored.root, facts, ()))
        if displaced := self._unsigned.retain(kind, name, "", taken):
            self._unsigned.release(displaced)
        return Prepared(kind, name, size, chunk_size, stored.root, with_facts(metadata, facts))

    def _make_replica(self, stored: StoredFile, key: ArtifactKey) -> None:
        layout = self._holdings.layout
        with layout.replica_folder(*key, create=True) as (folder, base):
            rename_into(folder, base, stored.path)
            sync_folder(folder)
        stored.path = layout.replica_path(*key)
        stored.kind = StoredFileKind.REPLICA
        stored.signature = Signature.of(stored.path.stat())

    def _needs_snapshot(self, rules: Kind, path: Path, name: str) -> bool:
        """Return whether a file is read as an SQLite database, instead of byte by byte."""
        if rules.has_games:
            return not self._is_lines(rules, path, name)
        if not is_database_file(path):
            return False
        found = Signature.of(path.stat())
        if size_with_wal(path) > found.size:
            return True
        # Without a WAL, the bytes of a finished file are whole, and may have been published or checksummed.
        return rules.live and not self._rows.known(rules, path, found.pack())

    def _is_lines(self, rules: Kind, path: Path, name: str) -> bool:
        """The content decides. The name only chooses who reads it, and the message if it is neither."""
        if is_jsonl_name(rules.name, name):  # A player without databases needs no helper process.
            return not is_database_file(path)
        return rules.rescues_games and self._live.is_lines(path)

    def persist(self, record: Record, keep_predecessor: bool) -> Steps[Path | None]:
        """Durably write our own record, and its holding if we have a copy; return the copy's path."""
        waiting = self._unsigned.waiting_for(record)
        stored = waiting.stored if waiting is not None else None
        if stored is None:
            # Only the metadata changed, or the version is republished after its history was lost.
            same = (held for held in self._holdings.table.versions(record.key) if held.root == record.root)
            stored = next((held for held in same if held.entry is None), None)
        if stored is None:
            committed = self._holdings.index.call(lambda database: tables.put_record(database, record))
            yield
            committed.result()
            return None

        self._live.sync([stored])  # It may have the content of a file whose batch is still being read.
        changes = self._holdings.copies.changes_row(stored)
        kept = self._predecessor_to_keep(record, keep_predecessor)

        def work(database: sqlite3.Connection) -> None:
            if kept is not None:
                tables.pin_holding(database, kept)
            tables.put_holding(database, self._holdings.copies.row(record, stored))
            self._holdings.copies.put_overlay(database, stored)
            if changes is not None:
                tables.put_changes(database, changes)
            if waiting is not None:
                self._holdings.manifests.ensure(database, record.root)
                if waiting.source:
                    tables.set_publication(database, record.kind, record.name, waiting.source)
                if waiting.sample:
                    tables.put_sample(database, record, waiting.sample)

        if waiting is not None and stored.own is None:
            self._holdings.reader.keep_header(record, stored.path)
        committed = self._holdings.index.call(work)
        yield
        committed.result()
        if kept is not None:
            self._holdings.table.keep_as_predecessor(kept)
        is_first = not self._holdings.table.versions(record.key)
        self._holdings.table.link(record, stored)
        if waiting is not None:
            early_copy, waiting.early_copy = waiting.early_copy, None
            self.private_copies.published(
                record, stored, is_overwritten=waiting.overwritten, is_first=is_first, early_copy=early_copy
            )
        self._live.settled(stored)
        self._unsigned.persisted(record)
        return stored.path if stored.own is None else None

    def _predecessor_to_keep(self, record: Record, is_requested: bool) -> Record | None:
        """Return the version before `record`, if our copy of it may have data that `record` lacks."""
        before = self._holdings.table.before(record)
        if before is None:
            return None
        held = self._holdings.table.version(before)
        if held is None or held.kind is StoredFileKind.USER:
            return None  # We have no file of our own.
        return before if is_requested or descent(before, record).may_lack_data else None

    def release_unread_copies(self) -> None:
        """Delete the private copies that have served their purpose."""
        for copy in self.private_copies.unread():
            self._unsigned.delete_private_copy(copy)

    def release_precaution(self) -> bool:
        """Delete one copy that is only a future delta base, to make room; return whether there was one."""
        for copy in self.private_copies.precautions():
            self._unsigned.delete_private_copy(copy)
            if copy.forgotten:
                return True
        return False


def _is_executable(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return bool(path.stat().st_mode & stat.S_IXUSR)
    return False


def _stall_note(seconds: float) -> tuple[str, ...]:
    """Return a warning for the user if the snapshot blocked the database's writer."""
    if not seconds:
        return ()
    return (
        f"its writer could not commit for {1000 * seconds:.0f} ms while it was copied: without a busy "
        "timeout a commit fails then; PRAGMA journal_mode=WAL avoids it, with an open connection or `hold`",
    )


def _times_and_sizes(path: Path, reading: Reading, stored: StoredFile, live: bool) -> list[tuple[int, int]]:
    """Return (mtime, size) of a source: of each file of a folder, or of a database and its WAL."""
    path = Path(reading.moved_to or path)
    if stored.listing is not None:
        files = [f"{path}/{entry.path}" for entry in stored.listing.entries if entry.is_file]
    elif stored.kind is StoredFileKind.USER:
        return [(stored.signature.mtime, stored.size)]
    else:
        files = [str(path), reading.stray_wal or f"{path.resolve()}-wal"] if live else [str(path)]
    states = []
    for file in files:
        with contextlib.suppress(OSError):
            # A folder may have 100,000 files.
            states.append(os.stat(file, follow_symlinks=not reading.link_to))  # noqa: PTH116
    return [(state.st_mtime_ns, state.st_size) for state in states]
