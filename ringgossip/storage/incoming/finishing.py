"""Make a complete download the replica, atomically.

Crash safety depends on the order of the final steps:

    1. all chunks are written and verified
    2. fsync the file
    3. validate its structure for its kind
    4. link the previous version to `<name>@<sequence>`
    5. rename the file over the replica's path
    6. fsync the folder
    7. record the copy in the index

After a crash between 5 and 7, the replica has the inode that the index recorded for the partial file. Nothing
is renamed before steps 1 and 2, so recovery accepts that file as complete and downloads nothing.

A longer version of a log is appended to its replica instead (`growing.py`). A database without a spare is
updated in place (`in_place.py`).
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from ringgossip._base.durable import sync_file
from ringgossip.content.descent import is_overtaken
from ringgossip.content.kinds import check_arrival, games, jsonl
from ringgossip.content.kinds.folders import check_arrived_folder
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.kinds import KINDS
from ringgossip.storage.files.disk import (
    ChunkChanged,
    Steps,
    expose_next_write,
    in_step,
    remove,
    set_mtime,
    store_errors,
)
from ringgossip.storage.files.folders import set_mtimes
from ringgossip.storage.files.group_sync import GroupSync
from ringgossip.storage.files.openers import why_readers_are_unknown
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.displacing import make_way
from ringgossip.storage.incoming.live_updates import NEEDED, ChangedFiles, KeptOpen, NotInPlace
from ringgossip.storage.incoming.naming import ReplicaNames, is_newest, point_symlink
from ringgossip.storage.incoming.partial import Partial
from ringgossip.storage.incoming.receiving import Receiving
from ringgossip.storage.incoming.spares import Spares
from ringgossip.storage.index import tables
from ringgossip.storage.layout import ReplicaFolders, Space


class Arrival(NamedTuple):
    """A complete download; see `Store.finalise`."""

    record: Record
    keep_predecessor: bool = False
    as_predecessor: bool = False
    keep_file: str = ""


class Finishing:
    """Finishes the downloads of one store. Thread-safe, but the calls for one root must be sequential."""

    def __init__(
        self,
        *,
        holdings: Holdings,
        receiving: Receiving,
        space: Space,
        spares: Spares,
        changed: ChangedFiles,
        make_whole: Callable[[Record], None],
        on_problem: Callable[[str], None],
    ) -> None:
        self._make_whole = make_whole
        self._holdings = holdings
        self._layout = holdings.layout
        self._index = holdings.index
        self._receiving = receiving
        self._space = space
        self._spares = spares
        self._names = ReplicaNames(
            holdings=holdings,
            changed=changed,
            downloads=receiving.partials,
            discard=lambda root: receiving.abandon(root, keep=False),
            on_problem=on_problem,
        )

    def finalise(self, versions: Iterable[Arrival]) -> list[Path | Exception]:
        """Make complete downloads of different artifacts visible.

        Returns for each its path, `ArtifactRefused` if the content is invalid, or `StoreError`.
        """
        arrivals = list(versions)
        group = GroupSync(self._layout.partial, len(arrivals))
        with ReplicaFolders(self._layout) as folders:
            return in_step(self._finalise(arrival, folders, group) for arrival in arrivals)

    def _finalise(self, arrival: Arrival, folders: ReplicaFolders, group: GroupSync) -> Steps[Path]:
        """Use the cheapest method that applies."""
        record = arrival.record
        with _renaming(record):
            make_way(self._holdings, record)
        if (held := self._same_content(record)) is not None:
            if arrival.as_predecessor:
                return self._add_predecessor(record, held)
            return self._rename_version(record, held, arrival.keep_predecessor)
        partial = self._receiving.complete(record)
        replica_stays = arrival.keep_predecessor or arrival.as_predecessor or self._follows_history(record)
        met_reader = False
        if partial.donor is not None and partial.donor.replica is not None:
            partial.verify()
            try:
                return self._update(partial, NEEDED if replica_stays else arrival.keep_file)
            except NotInPlace as problem:
                met_reader = isinstance(problem, KeptOpen)
                partial = self._receiving.start_over(partial, str(problem))
        if self._receiving.in_place and not replica_stays:
            grown = self._receiving.live.extend(record, partial)
            if grown is not None:
                self._receiving.abandon(record.root, keep=False)
                self._spares.forget_older(record)
                return grown.path
        if partial.is_dense:
            partial = self._receiving.start_over(partial, "it cannot be extended; free some space")
        yield from self._make_durable(record, partial, group)
        if met_reader:
            self._spares.note_reader(record.key)  # Only now, because the copy may have taken minutes.
        return (yield from self._replace(arrival, partial, folders))

    def _follows_history(self, record: Record) -> bool:
        """Return whether the replica is the last state of a log that a mirror had ended before this one."""
        before = self._holdings.table.before(record) if record.attrs.since else None
        return before is not None and 0 < record.attrs.history_from <= before.sequence <= record.attrs.since

    # --- a new content ----------------------------------------------------------------------------

    def _make_durable(self, record: Record, partial: Partial, group: GroupSync) -> Steps[None]:
        """Take steps 1 to 3."""
        partial.copy_borrowed()
        # Older versions of a folder share hard links with this one, so setting its mtimes changes theirs.
        older = self._holdings.table.versions(record.key) if record.is_folder else []
        with self._holdings.reader.touching(older) if older else contextlib.nullcontext():
            partial.seal()
        partial.verify()
        partial.begin_flush(group.begin)
        yield
        partial.flush(group.sync)
        yield
        self._check(record, partial)

    def _replace(self, arrival: Arrival, partial: Partial, folders: ReplicaFolders) -> Steps[Path]:
        """Take steps 4 to 7."""
        record = arrival.record
        is_late = arrival.as_predecessor or self._is_overtaken(record)
        if arrival.keep_predecessor and not is_late:
            self._keep_visible(record)
        self._holdings.reader.keep_header(record, partial.path)
        thin = self._thin_copy(record)
        in_thin_copy = [] if thin is None else list(thin.records)
        with _renaming(record):
            stored, previous = yield from self._names.make_visible(record, partial, folders, is_late)
        stored.patched = partial.patched
        if is_late:
            stored.predecessors.add(record)
        yield from self._commit(record, stored, previous)
        for twin in in_thin_copy:  # A later version with the same content has shared the replaced folder.
            if self._holdings.table.version(twin) is None:
                yield from self._commit(twin, stored, None)
        for other in [] if previous is None else list(previous.records):
            if other.sequence == record.sequence:
                # The origin signed two contents for one sequence; all peers pick the same one.
                self._holdings.copies.drop(other)
        return self._finish(record, partial, stored)

    def _is_overtaken(self, record: Record) -> bool:
        """Return whether a later epoch has become visible since the core's decision."""
        stored_files = self._holdings.table.versions(record.key)
        return any(is_overtaken(record, held) for stored in stored_files for held in stored.records)

    def _update(self, partial: Partial, obstacle: str) -> Path:
        """Apply a redo file to its replica. Raises `NotInPlace`."""
        record = partial.record
        before = self._holdings.table.before(record)
        if obstacle or before is None:
            raise NotInPlace(obstacle or NEEDED)
        partial.flush(sync_file)
        self._check(record, partial)
        self._holdings.reader.put_header(record, _header_of(partial))
        self._index.ask(lambda database: self._holdings.manifests.ensure(database, record.root))
        stored = self._receiving.live.databases.update(partial)
        with contextlib.suppress(OSError):
            remove(partial.path)
        self._spares.hold(record)  # A peer may have finished downloading one during this update.
        self._spares.wanted[record.key] = before
        return self._finish(record, partial, stored)

    def _check(self, record: Record, partial: Partial) -> None:
        """Validate a download for its kind, and wait until the index has its row."""
        if record.is_jsonl:
            reason = jsonl.check_arrival(partial.path)
        elif partial.is_dense:
            has_games = KINDS[record.kind].has_games
            reason = games.check_header(_header_of(partial), record.size) if has_games else None
        elif partial.folder is None:
            reason = check_arrival(record.kind, partial.path)
        elif partial.folder.files is None:
            reason = partial.folder.refusal
        else:
            reason = check_arrived_folder(record.kind, partial.path, partial.folder.files.listing)
        if reason is not None:
            raise ArtifactRefused(f"{record.key.text} is not valid for its kind: {reason}")
        assert partial.row_committed is not None
        try:
            partial.row_committed.result()
        except StoreError:
            # The disk was full earlier. Without this row, a crash would leave an unindexed file.
            row = partial.row()
            self._holdings.manifests.store(partial.manifest)
            self._index.ask(lambda database: tables.put_partial(database, row))

    def _keep_visible(self, record: Record) -> None:
        """Index the visible version as a predecessor before it is replaced, so that a crash keeps it."""
        before = self._holdings.table.before(record)
        stored = None if before is None else self._holdings.table.version(before)
        users_kinds = (StoredFileKind.USER, StoredFileKind.CLONE)
        if before is not None and stored is not None and stored.kind not in users_kinds:
            self._index.ask(lambda database: tables.pin_holding(database, before))
            self._holdings.table.keep_as_predecessor(before)

    def _commit(self, record: Record, stored: StoredFile, before: StoredFile | None) -> Steps[None]:
        rows = [self._holdings.copies.row(record, stored)]
        if before is not None:
            rows += [self._holdings.copies.row(held, before) for held in before.records]

        def work(database: sqlite3.Connection) -> None:
            self._holdings.manifests.ensure(database, record.root)
            tables.drop_partial(database, record.root)
            _put_holdings(database, rows)

        committed = self._index.call(work)
        yield
        committed.result()
        self._holdings.table.link(record, stored)

    def _finish(self, record: Record, partial: Partial, stored: StoredFile) -> Path:
        self._receiving.release(partial)
        self._spares.forget_older(record, keep_held=True)
        self._became_visible(record, stored)
        self._receiving.note_hashed(record)
        return stored.path

    def _became_visible(self, record: Record, stored: StoredFile) -> None:
        if stored.kind is StoredFileKind.REPLICA:
            if stored.listing is not None:
                point_symlink(self._layout, record, stored)
            self._holdings.damage.repaired(record)

    # --- a content that we hold already -----------------------------------------------------------

    def _same_content(self, record: Record) -> StoredFile | None:
        """Return the file of another version with the same content, in which case only the record is new."""
        if self._thin_copy(record) is not None:
            return None  # This download has the files that it lacks.
        self._unpack_twins(record)
        for stored in self._holdings.table.versions(record.key):
            if stored.root == record.root and stored.own is None and stored.kind is not StoredFileKind.PREFIX:
                with contextlib.suppress(ChunkChanged):
                    self._holdings.reader.verify(stored)
                    return stored
        return None

    def _unpack_twins(self, record: Record) -> None:
        """A rollback brings back a content of the history. Unless it was downloaded, that needs its file."""
        for stored in self._holdings.table.versions(record.key):
            is_replaced = stored.entry is not None and self._receiving.is_complete(record)
            if stored.root == record.root and not is_replaced:
                for twin in list(stored.records):
                    self._make_whole(twin)

    def _thin_copy(self, record: Record) -> StoredFile | None:
        stored = self._holdings.table.version(record)
        return None if stored is None or stored.gaps is None else stored

    def _add_predecessor(self, record: Record, stored: StoredFile) -> Path:
        """Hold a kept predecessor in the file of another version that has the same content."""
        row = replace(self._holdings.copies.row(record, stored), is_predecessor=True)
        self._index.ask(lambda database: tables.put_holding(database, row))
        stored.predecessors.add(record)
        self._holdings.table.link(record, stored)
        self._receiving.abandon(record.root, keep=False)
        return stored.path

    def _rename_version(self, record: Record, stored: StoredFile, keep_predecessor: bool) -> Path:
        """Make the file of another version the copy of this one."""
        if keep_predecessor:
            self._keep_visible(record)
        previous = None
        was_history = stored.kind is StoredFileKind.KEPT
        if was_history and is_newest(self._holdings, record):
            with _renaming(record):
                previous = self._names.make_visible_again(record, stored)
        if stored.kind is StoredFileKind.REPLICA and record.attrs.modified_ns:
            with self._holdings.reader.touching(self._holdings.table.versions(record.key)):
                if stored.listing is None:
                    set_mtime(stored.path, record.attrs.modified_ns)
                    if stored.is_database and not why_readers_are_unknown(self._layout.data):
                        expose_next_write(stored.path)
                else:
                    set_mtimes(stored.path, stored.listing, record.attrs.modified_ns)
        self._commit_renamed(record, stored, previous, keeps_twins=was_history or record.attrs.versions > 1)
        self._became_visible(record, stored)
        self._receiving.abandon(record.root, keep=False)
        return stored.path

    def _commit_renamed(
        self, record: Record, stored: StoredFile, previous: StoredFile | None, *, keeps_twins: bool
    ) -> None:
        copies = self._holdings.copies
        rows = [copies.row(record, stored)]
        if previous is not None:
            rows += [copies.row(held, previous) for held in previous.records]
        replaced = []
        for held in list(stored.records):
            if held.key != record.key or held.sequence >= record.sequence or held in stored.predecessors:
                continue
            if keeps_twins:  # It stays as history, sharing this file, until the core drops it.
                rows.append(copies.row(held, stored))
            else:
                replaced.append(held)

        def work(database: sqlite3.Connection) -> None:
            _put_holdings(database, rows)
            for held in replaced:
                tables.drop_holding(database, held)

        self._index.ask(work)
        self._holdings.table.link(record, stored)
        for held in replaced:
            self._holdings.table.unlink(held)


def _header_of(redo: Partial) -> bytes:
    header = memoryview(bytearray(games.HEADER_BYTES))
    return bytes(header[: redo.read_back(0, header)])


def _renaming(record: Record) -> contextlib.AbstractContextManager[None]:
    return store_errors(f"{record.key.text} cannot be made visible")


def _put_holdings(database: sqlite3.Connection, rows: list[tables.HoldingRow]) -> None:
    for row in rows:
        tables.put_holding(database, row)
