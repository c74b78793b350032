"""Update the replica of a database in place, if it may have no spare or until its first spare is built.

The download borrows the replica's unchanged chunks. Its partial file, the redo file, gets the others:

    1. sync the redo file, and copy the chunks that it replaces to an undo file
    2. take a write lease: no process has the replica open, and those that open it now wait
    3. overwrite SQLite's magic with a mark that names the new version, and sync
    4. write the changes, and sync
    5. restore the magic, and sync
    6. record the new version instead of the old one in the index, and release the lease

SQLite refuses a marked file, also after a crash or if the lease expires. `redo_updates` finishes the update
at the next start. The undo file is never synced: it reverts an update that fails, and keeps the old version
readable for peers and the bucket until it is dropped. Both files are sparse, or dense where holes cost room.
"""

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from functools import partial as bound
from pathlib import Path
from secrets import token_hex
from typing import Final

from ringgossip._base.bit_set import BitSet, bits_of, full_set, without
from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_data, sync_file
from ringgossip._base.paths import exists
from ringgossip._base.text import bytes_text
from ringgossip.content.chunks import chunk_count, chunk_length, hash_bytes
from ringgossip.content.descent import Descent, descent
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.storage.files.dense import DENSE_SUFFIX, DenseFile, has_redo_header
from ringgossip.storage.files.disk import (
    AnyFile,
    Handle,
    Signature,
    copy_range,
    expose_next_write,
    read_bytes,
    remove,
    set_mtime,
    store_error,
    store_errors,
    sync_folder,
    write_at,
    write_changed,
)
from ringgossip.storage.files.openers import has_leases, may_become_private, write_lease
from ringgossip.storage.files.private_folders import ADVICE
from ringgossip.storage.files.sqlite_files import (
    HEADER_BYTES,
    MAGIC,
    provide_wal_files,
    remove_journals,
    set_wal_mode,
)
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.incoming.live_updates import NEEDED, KeptOpen, NotInPlace
from ringgossip.storage.incoming.partial import ChunkDonor, Partial
from ringgossip.storage.incoming.spares import same_chunks
from ringgossip.storage.index import tables

_READER_SECONDS: Final = 0.5  # How long to wait for a reader to close the replica.
_FLAGS: Final = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC
_READERS_UNKNOWN: Final = "its readers cannot be detected here; free some space, or use a local disk"


class InPlace:
    """The updates in place of one store."""

    def __init__(self, *, holdings: Holdings, is_private: bool) -> None:
        """`is_private`: no other machine reads our files."""
        self._holdings = holdings
        self._is_private = is_private
        self.kept_open: set[ArtifactKey] = set()  # A reader has prevented their last update.

    def replica(self, record: Record) -> StoredFile:
        """Return the replica that this version may overwrite. Raises `NotInPlace`."""
        table = self._holdings.table
        before = table.before(record)
        stored = None if before is None else table.version(before)
        if not self._is_private:
            raise NotInPlace("other machines read it on shared storage; free some space")
        if before is None or stored is None:
            raise NotInPlace(NEEDED)
        if stored.kind is not StoredFileKind.REPLICA or stored.predecessors:
            raise NotInPlace(NEEDED)
        if descent(before, record) is Descent.FEWER_GAMES:
            raise NotInPlace(
                "it has games that its author has deleted; "
                f"make room for a second copy ({bytes_text(record.size)}), "
                "or new games wait until the author has as many as before, and the deleted ones are dropped"
            )
        if descent(before, record).may_lack_data or stored.chunk_size != record.chunk_size:
            raise NotInPlace("the new version does not continue it; free some space")
        if record.attrs.versions > 1 or table.deltas_of(stored.root):
            raise NotInPlace(NEEDED)
        with contextlib.suppress(OSError):  # Opening it reports the error.
            link_count = stored.path.lstat().st_nlink
            if link_count != 1 + len(self._holdings.links.names_of(record.key, stored.path)):
                raise NotInPlace("it has a hard link; remove that link, or free some space")
        return stored

    def borrow(self, record: Record, manifest: Manifest, reserve: Callable[[int], None]) -> ChunkDonor:
        """Open the replica, and `reserve` the bytes for the update. Raises `NotInPlace` and `NoRoom`."""
        stored = self.replica(record)
        theirs = self._holdings.manifests.get(stored.root)
        same = 0 if theirs is None else _unchanged(manifest, theirs)
        changed = max(record.size, stored.size) - same.bit_count() * record.chunk_size
        if 2 * changed > record.size:
            raise NotInPlace("most of it has changed; free some space")
        # Each changed chunk is in the redo file, and either in the undo file or added to the replica.
        reserve(2 * changed)
        try:
            fd = os.open(stored.path, _FLAGS)
        except OSError as problem:
            raise NotInPlace(str(store_error(problem, "it cannot be written"))) from None
        if not self._sees_all_readers(record, fd):
            os.close(fd)
            advice = f"; {ADVICE}" if may_become_private(stored.path.parent) else ""
            raise NotInPlace(_READERS_UNKNOWN + advice)
        return ChunkDonor(Handle(fd), same, stored)

    def _sees_all_readers(self, record: Record, fd: int) -> bool:
        if has_leases(fd):
            return True
        # `replicas/` may be another mount than the one that has passed the probe.
        with contextlib.suppress(OSError):
            is_probed = os.fstat(fd).st_dev == self._holdings.layout.partial.stat().st_dev
            return is_probed and record.key in self._holdings.undisclosed
        return False

    def update(self, partial: Partial) -> StoredFile:
        """Apply a complete, synced download to its replica. Raises `NotInPlace` or another `StoreError`."""
        assert partial.donor is not None and partial.donor.replica is not None
        record, holdings, old = partial.record, self._holdings, partial.donor.replica
        suffix = DENSE_SUFFIX if holdings.stores_densely else ""
        path = holdings.layout.partial / f"{token_hex(8)}.undo{suffix}"
        with partial.donor.file as fd, contextlib.ExitStack() as stack:
            assert isinstance(fd, int)
            with store_errors(f"{old.path} cannot be updated"):
                with self._leased(record, old, fd):  # Fail before the work below.
                    stack.callback(remove, path)
                self._verify(old, partial.borrowed)
                sync_folder(path.parent)
                undo = self._save_old_chunks(partial, old, fd, path)
                with self._leased(record, old, fd):
                    if not old.has_own_ctime() or not Signature.of(os.fstat(fd)).same_file(old.signature):
                        raise NotInPlace("another program changes it; open it read-only, or free some space")
                    new = self._overwrite(partial, old, undo, fd)
                    holdings.table.link(record, new)
                    if holdings.copies.replace(old, undo):
                        stack.pop_all()
                    old.kind = StoredFileKind.UNDO  # for the threads that are waiting to inspect it
        return new

    def take_closed(self, records: Iterable[Record]) -> list[ArtifactKey]:
        """Return the artifacts of these updates that no reader keeps waiting any more, each only once."""
        closed = [record.key for record in records if not self._has_reader(record)]
        self.kept_open.difference_update(closed)
        return closed

    def _has_reader(self, record: Record) -> bool:
        with contextlib.suppress(NotInPlace, OSError):  # The retry reports it.
            stored = self.replica(record)
            close_ours = bound(self._holdings.files.reopen, stored)
            with (
                stored.rewriting,
                stored.path.open("rb", buffering=0) as file,
                write_lease(file.fileno(), 0.0, close_ours) as is_alone,
            ):
                return is_alone is False
        return False

    @contextlib.contextmanager
    def _leased(self, record: Record, old: StoredFile, fd: int) -> Iterator[None]:
        """Keep our own threads and all other processes from opening the replica."""
        with old.rewriting, write_lease(fd, _READER_SECONDS, bound(self._holdings.files.reopen, old)) as got:
            # The path may have been handed out during the download.
            if got is None or not self._sees_all_readers(record, fd):
                raise NotInPlace(_READERS_UNKNOWN)
            self.kept_open.discard(record.key)
            if not got:
                self.kept_open.add(record.key)
                raise KeptOpen("a program keeps it open; close it between reads, or free some space")
            if self.replica(record) is not old:
                raise NotInPlace(NEEDED)
            yield

    def _verify(self, old: StoredFile, chunks: int) -> None:
        """Hash those of the borrowed chunks that may have changed since they were last hashed."""
        if not old.has_own_ctime():
            old.unverified().note_own_ctime()
        self._holdings.reader.verify(old)
        buffer = memoryview(bytearray(old.chunk_size))
        for index in bits_of(without(chunks, old.hashed)):
            self._holdings.reader.read_stored(old, index, buffer[: old.size - index * old.chunk_size])

    def _save_old_chunks(self, partial: Partial, old: StoredFile, fd: int, path: Path) -> StoredFile:
        """Add the chunks that will change to a new undo file, and to those of versions still in use."""
        self._holdings.copies.forget_previous(partial.record.key)
        undo = StoredFile(StoredFileKind.UNDO, path, old.signature, old.root, old.chunk_size)
        undo.own = BitSet(chunk_count(old.size, old.chunk_size))
        path.touch()
        for one in (undo, *self._holdings.table.versions(partial.record.key)):
            if one.kind is StoredFileKind.UNDO and one.own is not None:
                # An earlier version may be dropped meanwhile, or have missed a version that was renamed.
                ours, theirs = map(self._holdings.manifests.get, (one.root, old.root))
                same = same_chunks(ours, theirs).as_int() if ours and theirs else 0
                with contextlib.suppress(FileNotFoundError), one.path.open("r+b", buffering=0) as file:
                    target = one.chunks_in(file.fileno())
                    for index in bits_of(without(same, partial.borrowed | one.own.as_int())):
                        at = index * old.chunk_size
                        copy_range(fd, at, old.chunk_size, target, at)
                        one.own.add(index)
        return undo

    def _overwrite(self, partial: Partial, old: StoredFile, undo: StoredFile, fd: int) -> StoredFile:
        record = partial.record
        copies = self._holdings.copies
        in_wal_mode = copies.links.stays_in_wal_mode(record.key, record.size, os.pread(fd, HEADER_BYTES, 0))
        remove_journals(copies.journals(record, old.path) + copies.links.journals(record.key, old.path))
        try:
            changed = without(partial.have, partial.borrowed)
            with partial.handle() as redo:
                _apply(fd, record, redo, changed, record.size, record.attrs.modified_ns)
            expose_next_write(fd)
            found = Signature.of(os.fstat(fd))
            new = StoredFile(old.kind, old.path, found, record.root, record.chunk_size, own_ctime=found.ctime)
            self._holdings.index.ask(bound(_replace_rows, copies.row(record, new), list(old.records)))
        except OSError, StoreError:
            # If this fails too, the mark stays, and the replica is repaired like any damaged one.
            replaced = without(full_set(chunk_count(old.size, old.chunk_size)), partial.borrowed)
            with contextlib.closing(undo.open()) as handle, handle as saved:
                _apply(fd, record, saved, replaced, old.size, old.signature.mtime)
            old.note_own_ctime()
            raise
        if in_wal_mode:
            self._restore_wal_mode(record, new, fd)
        return new

    def _restore_wal_mode(self, record: Record, new: StoredFile, fd: int) -> None:
        with contextlib.suppress(OSError):  # The next reader then switches it, which costs a pass.
            set_wal_mode(fd)
        new.with_changed_header().note_own_ctime()
        for name in (new.path, *self._holdings.links.names_of(record.key, new.path)):
            provide_wal_files(name)


def _unchanged(manifest: Manifest, older: Manifest) -> int:
    """Return the chunks that an update leaves alone; never the first, whose header a reader may change."""
    return without(same_chunks(manifest, older).as_int(), 1)


def _mark(record: Record) -> bytes:
    return (b"updating" + record.root)[: len(MAGIC)]


def _apply(fd: int, record: Record, source: AnyFile, chunks: int, size: int, modified_ns: int) -> None:
    """Copy chunks of `source` into the replica, which has the mark of `record` meanwhile (steps 3 to 5)."""
    write_at(fd, memoryview(_mark(record)), 0)
    sync_data(fd)
    os.ftruncate(fd, size)
    for index in bits_of(chunks):
        start, end = index * record.chunk_size or len(MAGIC), min(size, (index + 1) * record.chunk_size)
        if len(data := read_bytes(source, end - start, start)) < end - start:
            raise StoreError(f"the file with the changes of {record.key.text} was truncated")
        write_changed(fd, memoryview(data), start)
    sync_data(fd)
    write_at(fd, memoryview(MAGIC), 0)
    set_mtime(fd, modified_ns)
    sync_file(fd)


def _replace_rows(row: tables.HoldingRow, replaced: list[Record], database: sqlite3.Connection) -> None:
    tables.drop_partial(database, row.record.root)
    tables.put_holding(database, row)
    for record in replaced:
        tables.drop_holding(database, record)


# --- after a crash --------------------------------------------------------------------------------


def redo_updates(holdings: Holdings) -> None:
    """Finish the interrupted updates. A replica for which that fails stays marked, and counts as damaged."""
    ask = holdings.index.ask
    coming = [row.record for row in ask(tables.partials) if is_database(row.record)]
    rows = ask(lambda database: list(tables.holdings(database))) if coming else []
    replicas = [row for row in rows if row.stored_as == StoredFileKind.REPLICA]
    for record in coming:
        held = [row for row in replicas if row.record.key == record.key]
        if held and held[-1].record.sequence < record.sequence and not record.is_jsonl:
            with contextlib.suppress(OSError):
                if _redo(holdings, record, held[-1]):
                    # No file has this signature, so the whole replica is hashed before it counts as intact.
                    unsure = Signature(record.size, 0, 0, 0)
                    row = tables.HoldingRow(record, held[-1].stored_as, held[-1].path, unsure, False)
                    holdings.copies.tidy(bound(_replace_rows, row, [one.record for one in held]))


def _redo(holdings: Holdings, record: Record, old: tables.HoldingRow) -> bool:
    """Apply the redo file if the replica has its mark; return whether the replica is now that version."""
    manifest, older = map(holdings.manifests.get, (record.root, old.record.root))
    path, redo = holdings.layout.found(old.path), holdings.layout.part(record.root)
    if manifest is None or older is None or not exists(redo):
        return False
    changed, step = without(full_set(manifest.chunk_count), _unchanged(manifest, older)), record.chunk_size

    def has_changes(file: AnyFile) -> bool:
        return all(
            hash_bytes(read_bytes(file, chunk_length(index, record.size, step), index * step))
            == manifest.chunk_hash(index)
            for index in bits_of(changed)
        )

    with open_fd(path, _FLAGS) as replica, open_fd(redo, os.O_RDONLY | os.O_CLOEXEC) as fd:
        source: AnyFile = DenseFile(fd, step) if has_redo_header(fd, record.root) else fd
        if os.pread(replica, len(MAGIC), 0) == _mark(record) and has_changes(source):
            _apply(replica, record, source, changed, record.size, record.attrs.modified_ns)
        elif Signature.of(os.fstat(replica)).inode != old.signature.inode:
            return False  # The version came as a file of its own.
        sync_file(replica)
        return os.fstat(replica).st_size == record.size and has_changes(replica)
