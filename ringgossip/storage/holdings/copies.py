"""Keep the files and index rows of our copies in step with the table: recording, dropping and deleting."""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip.content.folders import Listing, read_listing
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import NoRoom, Signature, remove, rename_if_free, store_error
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.stored_files import OpenFiles, StoredFile, StoredFileKind
from ringgossip.storage.holdings.appended_lines import WrittenReplicas, is_received_lines
from ringgossip.storage.holdings.changed_predecessors import ChangedPredecessors
from ringgossip.storage.holdings.history import History
from ringgossip.storage.holdings.links import Links
from ringgossip.storage.holdings.old_folders import OldFolders
from ringgossip.storage.holdings.table import StoredFiles, is_database, may_have_weights
from ringgossip.storage.index import manifests, tables
from ringgossip.storage.index.connection import Index
from ringgossip.storage.index.manifest_cache import ManifestCache
from ringgossip.storage.layout import Layout

PREVIOUS_SECONDS: Final = 600.0  # How long a superseded version is kept as a delta base; an estimate.


def _remembered(stored: StoredFile) -> Signature:
    """Return the signature to store in the index; for an `unsure` file, one that matches no file."""
    return stored.signature._replace(ctime=0, inode=0) if stored.unsure else stored.signature


class LocalCopies:
    """The files and index rows behind a `StoredFiles`. Thread-safe."""

    def __init__(
        self, *, table: StoredFiles, layout: Layout, index: Index, on_problem: Callable[[str], None]
    ) -> None:
        self._table = table
        self.layout = layout
        self.index = index
        self.files = OpenFiles()
        self.manifests = ManifestCache(index, layout.index)
        self.old_folders = OldFolders(layout, index, on_problem)
        self.history = History(layout.history, table, self.files, self.old_folders)
        self.links = Links(table=table, layout=layout)
        self.changed_predecessors = ChangedPredecessors()
        self.written = WrittenReplicas(table=table, layout=layout, changed=self.changed_predecessors)
        self.renaming = RLock()  # Held while we rename a stored file, so that `inspect` does not report it.
        # Called before a stored file is deleted; returns True if it took the file for reuse instead.
        self.reuse: Callable[[StoredFile], bool] = lambda _: False
        self.on_problem = on_problem

    def listing(self, record: Record) -> Listing | None:
        """Return a folder's listing if the index has it; None for a file."""
        if not record.is_folder:
            return None
        row = self.index.read(partial(tables.folder, root=record.root))
        return None if row is None else read_listing(row[0], record.size, record.chunk_size)

    def row(self, record: Record, stored: StoredFile) -> tables.HoldingRow:
        """Return the index row for a copy."""
        shown = self.layout.shown(stored.path)
        return tables.HoldingRow(
            record, stored.kind.value, shown, _remembered(stored), record in stored.predecessors
        )

    def replace(self, old: StoredFile, new: StoredFile, close: bool = True) -> bool:
        """Replace a stored file by one with the same bytes, in memory only; False if `old` is gone or needed.

        With `close`, `old` can no longer be read.
        """
        if not self._table.replace(old, new):
            return False
        if close:
            self.files.forget(old)
        return True

    def drop(
        self,
        record: Record,
        keep: Callable[[Record, StoredFile], bool] = lambda *_: False,
        force: bool = False,
    ) -> bool:
        """Delete our copy of a version; a user's file only stops being served.

        The file is not deleted if `keep` returns True. A predecessor is dropped only with `force`.
        """
        stored = self._table.version(record)
        if stored is None or (record in stored.predecessors and not force):
            return False
        stored.predecessors.discard(record)
        with self.history.lock if may_have_weights(record) else contextlib.nullcontext():
            gone = self._table.unlink(record)
            is_taken = gone is not None and may_have_weights(record) and self.history.take(gone)
        if gone is not None:
            self.files.forget(gone)
        if gone is not None and not is_taken:
            if gone.kind is not StoredFileKind.USER:
                with contextlib.suppress(OSError):
                    sqlite_files.remove_journals(self.journals(record, gone.path))
            if not self._is_left_to_writer(record, gone) and not keep(record, gone):
                self.delete(gone)
        # The same content may also be stored in a second file, kept as a delta base.
        self.clear_base(record.root)
        self.forget(record)
        if stored.base is not None:
            self.clear_base(stored.base)
        return True

    def _is_left_to_writer(self, record: Record, stored: StoredFile) -> bool:
        """Move a dropped file to `written/` if it has a program's lines, or may get some."""
        if not is_received_lines(record, stored):
            return False
        if stored.kind is StoredFileKind.REPLICA:
            with contextlib.suppress(OSError):  # From here on, no program can open it through a link.
                numbered = self.layout.replica_path(*record.key, kept=record.sequence)
                stored.path = numbered if rename_if_free(stored.path, numbered) else stored.path
        try:
            if not self.written.watch_if_written(record, stored):
                return False
            remove(stored.path)
        except OSError as problem:
            self.on_problem(str(store_error(problem, f"{stored.path} was written to, and cannot be moved")))
        return True

    def keep_previous(self, record: Record, is_room: bool) -> None:
        """Keep this version as the artifact's delta base after it is dropped, replacing the earlier base."""
        stored = self._table.version(record)
        if stored is None or any(held.sequence > record.sequence for held in stored.records):
            return
        self.forget_previous(record.key)
        if is_room:
            self._table.put_previous(record.key, stored.root)

    def forget_previous(self, key: ArtifactKey) -> None:
        """Stop keeping the artifact's previous version as a delta base."""
        if (root := self._table.pop_previous(key)) is not None:
            self.clear_base(root)

    def forget_all_previous(self, seconds: float) -> None:
        """Release previous versions kept for `seconds` or longer; most peers have updated by then."""
        for key in self._table.previous_older_than(seconds):
            self.forget_previous(key)

    def base_taken(self, base: StoredFile) -> None:
        """Release the hold from `await_base`, after the delta was created or abandoned."""
        self._table.release_base(base)
        self.clear_base(base.root)

    def clear_base(self, root: bytes) -> None:
        """Delete a base that no delta needs and that is not the copy of any version."""
        idle = self._table.take_idle(root)
        for stored in idle:
            self.delete(stored)
        if idle:
            self.index.call(partial(manifests.drop, root=root))
            for stored in idle:
                if stored.base is not None:
                    self.clear_base(stored.base)

    def changes_row(self, stored: StoredFile) -> tables.ChangesRow | None:
        """Return the index row for a delta file; None for other files."""
        if stored.kind is not StoredFileKind.CHANGES or stored.own is None or stored.base is None:
            return None
        base = next((under for under in self._table.stored_files(stored.base) if under.own is None), None)
        if base is None:
            raise StoreError(f"{stored.path} is a delta whose base snapshot is gone: publish it again")
        return tables.ChangesRow(
            stored.root, stored.own.packed(), stored.base, self.layout.shown(base.path), _remembered(base)
        )

    def put_overlay(self, database: sqlite3.Connection, stored: StoredFile) -> None:
        """Write the index row of an overlay; do nothing for other files."""
        if stored.source is not None and stored.own is not None:
            shown = self.layout.shown(stored.path)
            tables.put_overlay(database, stored.root, shown, stored.own.packed(), str(stored.source.path))

    def recognise(self, stored: StoredFile) -> None:
        """Record the signature of a stored file in the index."""
        rows = [self.row(record, stored) for record in list(stored.records)]
        deltas = self._table.deltas_of(stored.root)
        changes = [row for other in deltas if (row := self.changes_row(other)) is not None]

        def work(database: sqlite3.Connection) -> None:
            for row in rows:
                tables.put_holding(database, row)
            for change in changes:
                tables.put_changes(database, change)
            self.put_overlay(database, stored)

        self.index.ask(work)

    def delete(self, stored: StoredFile) -> None:
        self.files.forget(stored)
        if stored.kind is not StoredFileKind.USER and not self.reuse(stored):
            try:
                if stored.listing is None:
                    remove(stored.path)
                elif stored.kind is StoredFileKind.CLONE:  # private, so it has no readers to wait for
                    remove_all(stored.path)
                else:
                    self.old_folders.add(stored)
            except OSError as problem:
                self.on_problem(str(store_error(problem, f"{stored.path} cannot be deleted")))

    def forget(self, record: Record) -> None:
        """Delete a version's index rows. Call this after deleting the file, so a crash leaves no orphan."""
        self.links.forget_if_gone(record.key)
        needed = bool(self._table.stored_files(record.root))
        with contextlib.suppress(StoreError):
            self.layout.remove_empty(self.layout.replica_path(*record.key).parent)

        def work(database: sqlite3.Connection) -> None:
            tables.drop_holding(database, record)
            if not needed:
                manifests.drop(database, record.root)

        self.tidy(work)

    def journals(self, record: Record, path: Path) -> list[Path]:
        """Return the paths at which a reader's SQLite puts files beside this copy."""
        return [
            Path(f"{path}{suffix}")
            for suffix in (sqlite_files.JOURNAL_SUFFIXES if is_database(record) else ())
            # Skip a journal name that is the name of another artifact.
            if not self._table.versions(record.key._replace(name=record.name + suffix))
        ]

    def keep_readable(self, stored: StoredFile) -> None:
        """Give a replica in WAL mode the journals without which other accounts cannot open it.

        A reader creates them only for the name that it opens, and the last one deletes them.
        """
        if not stored.is_database or stored.kind is not StoredFileKind.REPLICA:
            return
        if any(record.is_jsonl for record in stored.records[:1]):
            return
        with stored.rewriting:  # An update in place would take us for a reader.
            header = sqlite_files.read_header(stored.path)
        if sqlite_files.is_in_wal_mode(header):
            for record in stored.records[:1]:
                for name in (stored.path, *self.links.names_of(record.key, stored.path)):
                    sqlite_files.provide_wal_files(name)

    def forget_rows(self, records: Iterable[Record]) -> None:
        """Delete the index rows of several versions in one transaction, without touching their files."""
        gone = list(records)

        def work(database: sqlite3.Connection) -> None:
            for record in gone:
                tables.drop_holding(database, record)
                manifests.drop(database, record.root)

        if gone:
            self.tidy(work)

    def tidy(self, work: Callable[[sqlite3.Connection], object]) -> None:
        """Update the index to match the disk. If the disk is full, the scan at the next start does it."""
        with contextlib.suppress(NoRoom):
            self.index.ask(work)
