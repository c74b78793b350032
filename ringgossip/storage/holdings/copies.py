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
from ringgossip.storage.files.places import OpenFiles, Place, PlaceKind
from ringgossip.storage.holdings.changed_predecessors import ChangedPredecessors
from ringgossip.storage.holdings.links import Links
from ringgossip.storage.holdings.old_folders import OldFolders
from ringgossip.storage.holdings.table import PlaceTable, is_database
from ringgossip.storage.holdings.written import WrittenReplicas, is_received_lines
from ringgossip.storage.index import manifests, tables
from ringgossip.storage.index.connection import Index
from ringgossip.storage.index.manifest_cache import ManifestCache
from ringgossip.storage.layout import Layout

PREVIOUS_SECONDS: Final = 600.0  # How long a superseded version is kept as a delta base; an estimate.


def _remembered(place: Place) -> Signature:
    """Return the signature to store in the index; for an `unsure` place, one that matches no file."""
    return place.signature._replace(ctime=0, inode=0) if place.unsure else place.signature


class Copies:
    """The files and index rows behind a `PlaceTable`. Thread-safe."""

    def __init__(
        self, *, table: PlaceTable, layout: Layout, index: Index, on_problem: Callable[[str], None]
    ) -> None:
        self._table = table
        self.layout = layout
        self.index = index
        self.files = OpenFiles()
        self.manifests = ManifestCache(index, layout.index)
        self.old_folders = OldFolders(layout, index, on_problem)
        self.links = Links(table=table, layout=layout)
        self.changed_predecessors = ChangedPredecessors()
        self.written = WrittenReplicas(table=table, layout=layout, changed=self.changed_predecessors)
        self.renaming = RLock()  # Held while we rename a place, so that `inspect` does not report it.
        # Called before a place's file is deleted; returns True if it took the file for reuse instead.
        self.reuse: Callable[[Place], bool] = lambda _: False
        self.on_problem = on_problem

    def listing(self, record: Record) -> Listing | None:
        """Return a folder's listing if the index has it; None for a file."""
        if not record.is_folder:
            return None
        row = self.index.read(partial(tables.folder, root=record.root))
        return None if row is None else read_listing(row[0], record.size, record.chunk_size)

    def row(self, record: Record, place: Place) -> tables.HoldingRow:
        """Return the index row for a copy."""
        shown = self.layout.shown(place.path)
        return tables.HoldingRow(
            record, place.kind.value, shown, _remembered(place), record in place.predecessors
        )

    def replace(self, old: Place, new: Place, close: bool = True) -> bool:
        """Replace a place by one with the same bytes, in memory only; False if `old` is gone or needed.

        With `close`, `old` can no longer be read.
        """
        if not self._table.replace(old, new):
            return False
        if close:
            self.files.forget(old)
        return True

    def drop(
        self, record: Record, keep: Callable[[Record, Place], bool] = lambda *_: False, force: bool = False
    ) -> bool:
        """Delete our copy of a version; a user's file only stops being served.

        The file is not deleted if `keep` returns True. A predecessor is dropped only with `force`.
        """
        place = self._table.version(record)
        if place is None or (record in place.predecessors and not force):
            return False
        place.predecessors.discard(record)
        gone = self._table.unlink(record)
        if gone is not None:
            self.files.forget(gone)
            if gone.kind is not PlaceKind.USER:
                with contextlib.suppress(OSError):
                    sqlite_files.remove_journals(self.journals(record, gone.path))
            if not self._is_left_to_writer(record, gone) and not keep(record, gone):
                self.delete(gone)
        # The same content may also be stored in a second file, kept as a delta base.
        self.clear_base(record.root)
        self.forget(record)
        if place.base is not None:
            self.clear_base(place.base)
        return True

    def _is_left_to_writer(self, record: Record, place: Place) -> bool:
        """Move a dropped file to `written/` if it has a program's lines, or may get some."""
        if not is_received_lines(record, place):
            return False
        if place.kind is PlaceKind.REPLICA:
            with contextlib.suppress(OSError):  # From here on, no program can open it through a link.
                numbered = self.layout.replica_path(*record.key, kept=record.sequence)
                place.path = numbered if rename_if_free(place.path, numbered) else place.path
        try:
            if not self.written.watch_if_written(record, place):
                return False
            remove(place.path)
        except OSError as problem:
            self.on_problem(str(store_error(problem, f"{place.path} was written to, and cannot be moved")))
        return True

    def keep_previous(self, record: Record, is_room: bool) -> None:
        """Keep this version as the artifact's delta base after it is dropped, replacing the earlier base."""
        place = self._table.version(record)
        if place is None or any(held.sequence > record.sequence for held in place.records):
            return
        self.forget_previous(record.key)
        if is_room:
            self._table.put_previous(record.key, place.root)

    def forget_previous(self, key: ArtifactKey) -> None:
        """Stop keeping the artifact's previous version as a delta base."""
        if (root := self._table.pop_previous(key)) is not None:
            self.clear_base(root)

    def forget_all_previous(self, seconds: float) -> None:
        """Release previous versions kept for `seconds` or longer; most peers have updated by then."""
        for key in self._table.previous_older_than(seconds):
            self.forget_previous(key)

    def base_taken(self, base: Place) -> None:
        """Release the hold from `await_base`, after the delta was created or abandoned."""
        self._table.release_base(base)
        self.clear_base(base.root)

    def clear_base(self, root: bytes) -> None:
        """Delete a base that no delta needs and that is not the copy of any version."""
        idle = self._table.take_idle(root)
        for place in idle:
            self.delete(place)
        if idle:
            self.index.call(partial(manifests.drop, root=root))
            for place in idle:
                if place.base is not None:
                    self.clear_base(place.base)

    def changes_row(self, place: Place) -> tables.ChangesRow | None:
        """Return the index row for a delta file; None for other places."""
        if place.kind is not PlaceKind.CHANGES or place.own is None or place.base is None:
            return None
        base = next((under for under in self._table.places(place.base) if under.own is None), None)
        if base is None:
            raise StoreError(f"{place.path} is a delta whose base snapshot is gone: publish it again")
        return tables.ChangesRow(
            place.root, place.own.packed(), place.base, self.layout.shown(base.path), _remembered(base)
        )

    def put_overlay(self, database: sqlite3.Connection, place: Place) -> None:
        """Write the index row of an overlay; do nothing for other places."""
        if place.source is not None and place.own is not None:
            shown = self.layout.shown(place.path)
            tables.put_overlay(database, place.root, shown, place.own.packed(), str(place.source.path))

    def recognise(self, place: Place) -> None:
        """Record the signature of a place in the index."""
        rows = [self.row(record, place) for record in list(place.records)]
        deltas = self._table.deltas_of(place.root)
        changes = [row for other in deltas if (row := self.changes_row(other)) is not None]

        def work(database: sqlite3.Connection) -> None:
            for row in rows:
                tables.put_holding(database, row)
            for change in changes:
                tables.put_changes(database, change)
            self.put_overlay(database, place)

        self.index.ask(work)

    def delete(self, place: Place) -> None:
        self.files.forget(place)
        if place.kind is not PlaceKind.USER and not self.reuse(place):
            try:
                if place.listing is None:
                    remove(place.path)
                elif place.kind is PlaceKind.CLONE:  # private, so it has no readers to wait for
                    remove_all(place.path)
                else:
                    self.old_folders.add(place)
            except OSError as problem:
                self.on_problem(str(store_error(problem, f"{place.path} cannot be deleted")))

    def forget(self, record: Record) -> None:
        """Delete a version's index rows. Call this after deleting the file, so a crash leaves no orphan."""
        self.links.forget_if_gone(record.key)
        needed = bool(self._table.places(record.root))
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

    def keep_readable(self, place: Place) -> None:
        """Give a replica in WAL mode the journals without which other accounts cannot open it.

        A reader creates them only for the name that it opens, and the last one deletes them.
        """
        if not place.is_database or place.kind is not PlaceKind.REPLICA:
            return
        if any(record.is_jsonl for record in place.records[:1]):
            return
        with place.rewriting:  # An update in place would take us for a reader.
            header = sqlite_files.read_header(place.path)
        if sqlite_files.is_in_wal_mode(header):
            for record in place.records[:1]:
                for name in (place.path, *self.links.names_of(record.key, place.path)):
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
