"""Spares: idle files in `partial/` that serve as the starting point for a new version.

A spare is an interrupted download, or the version before the visible one. A new version of a database differs
little from its predecessors, so a spare is updated in place and only the changes are written to disk. On a
file system with reflinks, a clone of the visible version serves that purpose instead.

Readers must not be affected. A file that was visible is reused only if the kernel reports that no process has
it open or mapped, and if it has no other hard link. Otherwise a new file is written, and the one in use stays
as a second spare for a while: a reader that moves from version to version then costs only that one file.

A chunk of a spare counts only if we hashed it and the file's signature has not changed since (`hashed.py`
covers restarts). All other chunks are compared with the verified ones, and written where they differ.

A crash leaves either the spare or a partial file of the new version: the index lists the chunks that the two
have in common, and only other chunks are overwritten.

The predecessor of a version that arrived as deltas is kept too, so that we can serve the same deltas.

A large database gets its first spare in the background, while `in_place.py` applies its versions.

Spares use only surplus disk space (`reserve.py`). A backup copy has none, and neither has a database that has
not changed for an hour. While readers keep versions open, a spare needs no surplus: each of them would
otherwise cost a full copy, which takes the same room.
"""

import contextlib
import math
import os
import sqlite3
import stat
from collections.abc import Callable, Container
from dataclasses import dataclass, field, replace
from functools import partial as bound
from pathlib import Path
from secrets import token_hex
from threading import Lock, RLock
from typing import Final

from ringgossip._base.bit_set import BitSet, full_set, set_of
from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.disks import threshold
from ringgossip._base.log import log
from ringgossip.content.chunks import chunk_count, hash_bytes
from ringgossip.content.descent import Descent, descent
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.storage.files.dense import has_redo_header
from ringgossip.storage.files.disk import (
    Signature,
    clone,
    read_at,
    remove,
    rename_if_free,
    set_room_aside,
    sync_data,
    sync_folder,
    write_at,
)
from ringgossip.storage.files.folders import remove_all, staging_path
from ringgossip.storage.files.openers import is_in_use
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.incoming.methods import Destination
from ringgossip.storage.index import manifests, tables
from ringgossip.storage.layout import Space, allocated

# A spare is used only for a file of at least this many bytes that shares at least `_MIN_COMMON` of its
# chunks. Both are estimates: a smaller file is quick to write in full, and less overlap saves little.
SPARE_FROM: Final = 4 * 2**20
_MIN_COMMON: Final = 0.5
_PIECE: Final = 4 * 2**20  # A new spare is synced in such pieces, so that other syncs never wait long for it.
_HELD_SECONDS: Final = 600.0  # How long a spare that a reader had open is kept beside another; an estimate.
_READER_SECONDS: Final = 60.0  # How long a disk without surplus awaits the next reader; an estimate.
_MAX_READ: Final = 1024  # artifacts whose readers are remembered
IDLE_SECONDS: Final = 3600.0  # How long the spare of a database awaits the next version.


@dataclass(frozen=True, slots=True)
class Basis:
    """An open file that already has verified chunks of a new version."""

    fd: int
    have: BitSet
    synced: bool  # The chunks in `have` are durable.
    whole: Manifest | None  # the complete older version in the file, if it holds one


@dataclass(frozen=True, slots=True)
class IdleFile:
    """A partial file with no active download: its index row, and the chunks that this process hashed."""

    row: tables.PartialRow
    hashed: int = 0
    signature: Signature | None = None  # the file's signature when `hashed` was recorded
    held_at: float | None = None  # when a reader last prevented its reuse, on the monotonic clock
    since: float = field(default_factory=monotonic)

    def is_unchanged(self, found: Signature | None) -> bool:
        """Return whether `hashed` still holds for a file with this signature."""
        return found is not None and self.signature is not None and found.same_file(self.signature)


class Spares:
    """The idle partial files, by root. Thread-safe."""

    def __init__(self, *, holdings: Holdings, space: Space, in_place: bool) -> None:
        """`in_place` allows overwriting spares; safe only if no other machine reads our files."""
        self._holdings = holdings
        self._layout = holdings.layout
        self._index = holdings.index
        self._space = space
        self._in_place = in_place
        self._clones = True  # Whether to try reflinks; cleared when one fails.
        self._lock = RLock()
        self._idle: dict[bytes, IdleFile] = {}
        self._read_at: dict[ArtifactKey, float] = {}  # when a reader last prevented the reuse of a file
        self._building = Lock()
        self.wanted: dict[ArtifactKey, Record] = {}  # superseded versions, for `build`
        self.backups: set[ArtifactKey] = set()  # what we hold only for other nodes
        self.on_ctime_changed: Callable[[], None] = lambda: None
        self._reading = Lock()  # Keeps our own read from being mistaken for a user's open file.

    # --- lookups ----------------------------------------------------------------------------------

    def put(self, row: tables.PartialRow, hashed: int = 0, signature: Signature | None = None) -> None:
        """Register a file that no download fills; `signature` defaults to its current one."""
        if row.record.is_folder:
            hashed = 0  # The signature of a folder says nothing about its files.
        idle = IdleFile(row, hashed, signature or self._signature(row.record.root))
        with self._lock:
            self._idle[row.record.root] = idle

    def pop(self, root: bytes) -> IdleFile | None:
        """Remove and return the entry for a file whose download is resuming."""
        with self._lock:
            idle = self._idle.pop(root, None)
        if idle is None or idle.row.record.is_folder or idle.is_unchanged(self._signature(root)):
            return idle
        # The file changed while idle. Inode 0 makes the download verify its chunks again, as for a moved
        # file.
        return IdleFile(replace(idle.row, inode=0))

    def _signature(self, root: bytes) -> Signature | None:
        try:
            return Signature.of(self._layout.part(root).lstat())
        except OSError:
            return None

    def has(self, root: bytes) -> bool:
        """Return whether an idle file has this root."""
        return root in self._idle

    def idle(self) -> list[IdleFile]:
        """Return all idle files."""
        with self._lock:
            return list(self._idle.values())

    def of_artifact(self, record: Record, held: bool = True) -> list[tables.PartialRow]:
        """Return the rows of this artifact's idle files; with `held`, also those that a reader had open."""
        idle = (one for one in self.idle() if one.row.record.key == record.key)
        return [one.row for one in idle if held or one.held_at is None]

    def find_chunk(self, keys: Container[ArtifactKey], index: int, hash_: bytes) -> memoryview | None:
        """Return chunk `index` of a spare of one of these artifacts, if it has this hash."""
        with self._lock:
            records = [idle.row.record for idle in self._idle.values() if idle.row.record.key in keys]
        for record in records:
            path = self._layout.part(record.root)
            with contextlib.suppress(OSError), self._reading, path.open("rb", buffering=0) as file:
                chunk = os.pread(file.fileno(), record.chunk_size, index * record.chunk_size)
                if hash_bytes(chunk) == hash_:
                    return memoryview(chunk)
        return None

    @property
    def length(self) -> int:
        """The total size in bytes of the complete spares."""
        with self._lock:
            return sum(idle.row.record.size for idle in self._idle.values() if _is_whole(idle.row))

    def interrupted_bytes(self) -> int:
        """Return the bytes on disk of the idle files that `length` leaves out."""
        roots = (idle.row.record.root for idle in self.idle() if not _is_whole(idle.row))
        return sum(allocated(self._layout.part(root)) for root in roots)

    # --- keeping --------------------------------------------------------------------------------

    def may_have(self, record: Record, size: int = 0) -> bool:
        """Return whether this artifact may have a spare, for which `size` more bytes must be written."""
        return record.key not in self.backups and self._space.allows_reserve(size)

    def is_lent(self, record: Record) -> bool:
        """Return whether an earlier version's file stays only for a peer's download, and is the spare later.

        A repair takes the version that it began with, for minutes. Another spare would be a third copy.
        """
        stored_files = self._holdings.table.versions(record.key) if record.attrs.versions <= 1 else ()
        return any(stored.kind is StoredFileKind.KEPT and not stored.predecessors for stored in stored_files)

    def note_reader(self, key: ArtifactKey) -> None:
        """Note that a reader kept a file of this artifact from being updated."""
        with self._lock:
            put_newest(self._read_at, key, monotonic(), _MAX_READ)

    def _serves_readers(self, key: ArtifactKey) -> bool:
        """Return whether a spare stays although the disk has no surplus."""
        is_read = monotonic() < self._read_at.get(key, -math.inf) + _READER_SECONDS
        return is_read and key not in self.backups and self._space.is_above_floor()

    def keep(self, record: Record, stored: StoredFile) -> bool:
        """Turn the copy of a dropped version into a spare; return False if it should be deleted."""
        path = self._layout.part(record.root)
        try:
            if not self._is_worth_keeping(record, stored) or path.exists():
                return False
            count = chunk_count(stored.size, stored.chunk_size)
            whole = (1 << count) - 1
            row = tables.PartialRow(record, stored.signature.inode, BitSet.of(count, whole).packed())
            # Write the index row before the rename: after a crash in between, the file is still the old
            # version.
            self._index.ask(lambda database: tables.put_partial(database, row))
            untouched = stored.has_own_ctime()
            stored.path.rename(path)
            ctime = Signature.of(path.lstat()).ctime if untouched else 0
            # Make the rename durable, so that overwritten data can never appear at the old path.
            sync_folder(stored.path.parent)
            sync_folder(path.parent)
        except OSError, StoreError:
            self._index.call(bound(tables.drop_partial, root=record.root))
            return False
        self.put(row, stored.hashed, stored.signature._replace(ctime=ctime))
        return True

    def _is_worth_keeping(self, record: Record, stored: StoredFile) -> bool:
        is_kept = stored.kind is StoredFileKind.KEPT
        if not self._in_place or not is_kept or stored.size < threshold(SPARE_FROM):
            return False
        if stored.listing is not None:
            return False  # A reader may be about to open another file of this folder.
        if not self.may_have(record) and not self._serves_readers(record.key):
            return False
        found = os.lstat(stored.path)
        if found.st_nlink > 1 + len(self._holdings.links.names_of(record.key, stored.path)):
            return False  # Any other hard link is the user's copy.
        if found.st_size != stored.size or Signature.of(found).inode != stored.signature.inode:
            return False
        return self._serves_successor(record, stored)

    def _serves_successor(self, record: Record, stored: StoredFile) -> bool:
        versions = self._holdings.table.versions(record.key)
        if not versions:
            return False
        if versions[0].patched:
            return True  # It lets us serve the same deltas.
        if self._clones:
            return False  # The next version starts from a reflink.
        ours = self._holdings.manifests.get(versions[0].root)
        theirs = self._holdings.manifests.get(stored.root)
        return ours is not None and theirs is not None and _has_much(same_chunks(ours, theirs))

    def build(self, goes_on: Callable[[], bool]) -> None:
        """Write the `wanted` spares that fit, while `goes_on()`; return at once if another thread does."""
        while self.wanted and self._building.acquire(blocking=False):
            path = self._layout.partial / f"{token_hex(8)}.spare"
            try:
                for key in list(self.wanted)[:1]:
                    self._build(self.wanted.pop(key), path, goes_on)
            except (OSError, StoreError) as problem:
                log.info("a replica is still updated in place, because its spare failed: %s", problem)
            finally:
                self._building.release()
                remove(path)

    def _build(self, record: Record, path: Path, goes_on: Callable[[], bool]) -> None:
        """Copy the replica while it changes. Only the chunks that match `record` count as hashed."""

        def is_wanted(size: int = 0) -> bool:
            has_spare = self.is_lent(record) or any(map(_is_whole, self.of_artifact(record)))
            is_held = bool(self._holdings.table.versions(record.key))
            return goes_on() and is_held and not has_spare and self.may_have(record, size)

        if not is_wanted(record.size) or (manifest := self._holdings.manifests.get(record.root)) is None:
            return
        step, hashed = record.chunk_size, BitSet(manifest.chunk_count)
        buffer = memoryview(bytearray(max(_PIECE, step)))
        with path.open("xb", buffering=0) as file:
            set_room_aside(file.fileno(), record.size)
            for start in range(0, record.size, len(buffer)):
                piece = buffer[: record.size - start]
                for stored in self._holdings.table.versions(record.key)[:1]:
                    with contextlib.suppress(StoreError), self._holdings.files.get(stored) as source:
                        read_at(source, piece, start)
                for index, at in enumerate(range(0, len(piece), step), start // step):
                    if hash_bytes(piece[at : at + step]) == manifest.chunk_hash(index):
                        hashed.add(index)
                write_at(file.fileno(), piece, start)
                sync_data(file.fileno())
                if not is_wanted():
                    return
        whole = BitSet.of(hashed.length, full_set(hashed.length)).packed()
        row = tables.PartialRow(record, Signature.of(path.lstat()).inode, whole)
        if rename_if_free(path, self._layout.part(record.root)):
            self._index.call(bound(tables.put_partial, row=row))
            self._holdings.manifests.store(manifest)
            with self._lock:  # As a held spare, it outlasts an update that is under way.
                signature = self._signature(record.root)
                self._idle[record.root] = IdleFile(row, hashed.as_int(), signature, monotonic())

    # --- starting from a spare --------------------------------------------------------------------

    def release_names(self, key: ArtifactKey, *, at_once: bool) -> bool:
        """Free old files from the names that readers used (`holdings/links.py`); return whether any was."""
        idle = {file.row.record.root: file for file in self.idle() if file.row.record.key == key}
        untouched = [root for root, file in idle.items() if file.signature == self._signature(root)]
        released = self._holdings.links.release(key, at_once=at_once)
        if released and idle:
            with self._lock:
                for root in untouched:  # Losing a name changes the ctime, on which `hashed.py` relies.
                    found = self._signature(root)
                    if self._idle.get(root) is idle[root] and idle[root].is_unchanged(found):
                        self._idle[root] = replace(idle[root], signature=found)
            for name in released:  # Overwritten data must never appear under that name.
                with contextlib.suppress(OSError):
                    sync_folder(name.parent)
            self.on_ctime_changed()
        return bool(released)

    def path_for(self, record: Record) -> Path:
        """Return the file that will probably become this version's partial file, for space accounting."""
        path = self._layout.part(record.root)
        for row in self.of_artifact(record):
            if row.record.chunk_size == record.chunk_size and not path.exists():
                return self._layout.part(row.record.root)
        return path

    def begin(self, record: Record, manifest: Manifest, allowed: Container[Destination]) -> Basis | None:
        """Put a similar file at this version's partial path and return it; None to start from scratch."""
        if is_database(record) and record.size >= threshold(SPARE_FROM):
            self.release_names(record.key, at_once=True)
        basis = None
        if Destination.REFLINK in allowed and self._clones:
            basis = self._clone(record, manifest)
        if basis is None and Destination.SPARE in allowed and self._in_place:
            basis = self._take_most_similar(record, manifest)
        self._discard_earlier_attempts(record)
        return basis

    def _discard_earlier_attempts(self, record: Record) -> None:
        """Delete the interrupted downloads of earlier versions, except the one with the most chunks.

        Behind a slow link, each version of a database may be superseded before any of it arrives. Each
        attempt has allocated the whole size, so they would fill the disk.
        """
        earlier = (row for row in self.of_artifact(record) if row.record.sequence < record.sequence)
        attempts = sorted((row for row in earlier if not _is_whole(row)), key=_chunks_in)
        if attempts and _chunks_in(attempts[-1]):
            attempts.pop()  # The new download copies what it can from that one.
        for row in attempts:
            self.discard(row.record.root)

    def _take_most_similar(self, record: Record, manifest: Manifest) -> Basis | None:
        found = []
        for row in self.of_artifact(record):
            theirs = self._holdings.manifests.get(row.record.root)
            if theirs is not None and theirs.chunk_size == manifest.chunk_size and row.inode:
                same = same_chunks(manifest, theirs).as_int() & int.from_bytes(row.have, "little")
                found.append((same.bit_count(), same, row, theirs))
        for _, same, row, theirs in sorted(found, key=lambda candidate: candidate[0], reverse=True):
            basis = self._take(record, manifest, row, theirs, same) if same else None
            if basis is not None:
                return basis
        return None

    def _take(
        self, record: Record, manifest: Manifest, before: tables.PartialRow, theirs: Manifest, same: int
    ) -> Basis | None:
        """Turn a spare into the partial file of a newer version; return None if it cannot be used."""
        with self._lock:
            idle = self._idle.pop(before.record.root, None)
        if idle is None:
            return None
        path = self._layout.part(before.record.root)
        fd = None
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
            found = os.fstat(fd)
            ours = stat.S_ISREG(found.st_mode) and Signature.of(found).inode == before.inode
            if ours and has_redo_header(fd, before.record.root):
                raise StoreError(f"{path} is dense")  # The fallback copies its chunks.
            # Only a complete file can have been visible to readers.
            with self._reading:
                in_use = _is_whole(before) and is_in_use(fd)
            if in_use:
                idle = replace(idle, held_at=monotonic())
                self.note_reader(record.key)
            if not ours or found.st_nlink != 1 or in_use is not False:
                raise StoreError(f"{path} is in use")
            trusted = idle.hashed if idle.is_unchanged(Signature.of(found)) else 0
            if not _is_whole(before) and same & ~trusted:
                raise StoreError(f"{path} is not verified")  # The fallback copies and hashes its chunks.
            have = BitSet.of(manifest.chunk_count, same & trusted)
            row = tables.PartialRow(record, before.inode, have.packed())

            def work(database: sqlite3.Connection) -> None:
                tables.drop_partial(database, before.record.root)
                tables.put_partial(database, row)
                manifests.drop(database, before.record.root)

            self._index.ask(work)
            path.rename(self._layout.part(record.root))
            sync_folder(path.parent)
        except OSError, StoreError:
            if fd is not None:
                os.close(fd)
            with self._lock:
                self._idle[before.record.root] = idle
            return None
        return Basis(fd, have, True, theirs if _is_whole(before) else None)

    def _clone(self, record: Record, manifest: Manifest) -> Basis | None:
        """Reflink a similar local version to the partial path, where the file system can."""
        for stored in self._holdings.table.versions(record.key):
            if not stored.kind.is_received or stored.chunk_size != record.chunk_size:
                continue
            theirs = self._holdings.manifests.get(stored.root)
            if theirs is None or not _has_much(have := same_chunks(manifest, theirs)):
                continue
            path = self._layout.part(record.root)
            remove(path)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
            try:
                with self._holdings.files.get(stored) as source:
                    assert isinstance(source, int)
                    self._clones = clone(source, fd)
                self._holdings.reader.inspect(stored)
                if self._clones:
                    return Basis(fd, BitSet.of(have.length, have.as_int() & stored.hashed), False, theirs)
            except OSError, StoreError:
                pass  # The next read of that copy reports the error.
            os.close(fd)
            remove(path)
            return None
        return None

    # --- eviction ---------------------------------------------------------------------------------

    def evict(self, fetched: Record) -> bool:
        """Delete one spare to make room for `fetched`, complete ones first; False if none is left."""

        def order(root: bytes) -> tuple[bool, bool]:
            row = self._idle[root].row
            # Spares of the same artifact go last, because the download may reuse them.
            return (row.record.key == fetched.key, not _is_whole(row))

        with self._lock:
            roots = [root for root in self._idle if root != fetched.root]
            root = min(roots, key=order, default=None)
        if root is None:
            return False
        self.discard(root)
        return True

    def evict_beyond_surplus(self) -> None:
        """Delete complete spares until the disk has room for the rest; below its floor, also updates."""
        for idle in self.idle():
            is_optional = _is_whole(idle.row) and not self._serves_readers(idle.row.record.key)
            if (is_optional and not self._space.allows_reserve()) or (
                self._is_update(idle.row.record) and not self._space.is_above_floor()
            ):
                self.discard(idle.row.record.root)

    def expire(self) -> None:
        """Delete the spares that were not needed in time."""
        for idle in self.idle():
            if self._is_expired(idle):
                self.discard(idle.row.record.root)

    def give_up(self, key: ArtifactKey) -> None:
        """Delete the spares of an artifact that stands still, and keep none until its next download."""
        self.backups.add(key)
        self.expire()

    def _is_expired(self, idle: IdleFile) -> bool:
        record = idle.row.record
        is_second = len(self.of_artifact(record)) > 1
        if is_second and idle.held_at is not None and monotonic() - idle.held_at >= _HELD_SECONDS:
            return True
        if not self._is_superseded(record):
            return False  # It is an unfinished download, and may have data that no other node has.
        is_old = monotonic() - idle.since >= IDLE_SECONDS
        return record.key in self.backups or (is_database(record) and is_old)

    def _is_update(self, record: Record) -> bool:
        """Return whether a download only continues a database that we have.

        If its author is lost meanwhile, it is a second copy that can never be completed.
        """
        before = self._holdings.table.before(record)
        return is_database(record) and before is not None and descent(before, record) is Descent.CONTINUES

    def _is_superseded(self, record: Record) -> bool:
        table = self._holdings.table
        return bool(table.versions(record.key)) and table.before(record) is None

    def unfinished(self) -> dict[Record, int]:
        """Return the downloads that were interrupted, with their bytes on disk."""
        records = (idle.row.record for idle in self.idle() if not self._is_superseded(idle.row.record))
        return {record: allocated(self._layout.part(record.root)) for record in records}

    def discard(self, root: bytes) -> bool:
        """Delete an idle file; return False if a download has taken it meanwhile."""
        with self._lock:
            idle = self._idle.pop(root, None)
        if idle is not None:
            self.forget(root)
        return idle is not None

    def hold(self, record: Record) -> None:
        """Let an artifact's complete spares outlast `forget_older`, because no file takes their place."""
        with self._lock:
            for row in filter(_is_whole, self.of_artifact(record, held=False)):
                self._idle[row.record.root] = replace(self._idle[row.record.root], held_at=monotonic())

    def forget_older(self, record: Record, keep_held: bool = False) -> None:
        """Delete the idle files of this version and of earlier ones.

        With `keep_held`, the newest one that a reader had open stays.
        """
        held = [
            one.row for one in self.idle() if one.row.record.key == record.key and one.held_at is not None
        ]
        kept = max(held, key=lambda row: row.record.sequence) if held and keep_held else None
        for row in self.of_artifact(record):
            if row.record.sequence <= record.sequence and row is not kept:
                self.forget(row.record.root)

    def forget(self, root: bytes) -> None:
        """Delete a root's partial file and its index rows."""
        with self._lock:
            self._idle.pop(root, None)
        self._space.release(root)

        def work(database: sqlite3.Connection) -> None:
            tables.drop_partial(database, root)
            manifests.drop(database, root)

        self._index.ask(work)
        with contextlib.suppress(OSError):
            remove_all(self._layout.part(root))
            remove(staging_path(self._layout.part(root)))


def same_chunks(manifest: Manifest, other: Manifest) -> BitSet:
    """Return the chunks that are equal at the same position; equal pages of hashes are skipped quickly."""
    count = manifest.chunk_count
    return BitSet.of(count, full_set(count) ^ set_of(changed_chunks(manifest.hashes, other.hashes)))


def _has_much(common: BitSet) -> bool:
    return common.count >= _MIN_COMMON * common.length


def _chunks_in(row: tables.PartialRow) -> int:
    return int.from_bytes(row.have, "little").bit_count()


def _is_whole(row: tables.PartialRow) -> bool:
    return _chunks_in(row) == chunk_count(row.record.size, row.record.chunk_size)
