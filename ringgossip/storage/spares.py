"""Files in `partial/` that nobody fills now, with one of which a new version begins.

They are transfers that were broken off, and the versions before the visible ones. A
new version of a database differs little from its predecessors: the file of one of them is
brought up to date in place, so that the disk takes what changed and not the whole file. Where
files can share blocks (reflinks), a clone of the visible version does as well, and no spare is kept.

Readers must not notice. A file that was visible is reused only if no process has it open or mapped,
which the kernel reports, and if it has no second name. Otherwise a new file is written.

A chunk of a spare counts only if this process hashed it and the file's signature has not changed since.
All other chunks are compared with the verified ones, and written where they differ.

A crash at any instant leaves either what was there or a partial file of the new version: the
index names the chunks that both have, and only others are written.

The version before one that came as patches stays too: with it we make the same patches for others.

Spares take room that nobody misses: they go as soon as something else needs it.
"""

import contextlib
import os
import sqlite3
import stat
from collections.abc import Container
from dataclasses import dataclass, replace
from functools import partial as bound
from pathlib import Path
from threading import Lock, RLock
from typing import Final

from ringgossip.content.chunks import chunk_count, hash_bytes
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.storage import manifests, tables
from ringgossip.storage.disk import (
    Signature,
    clone,
    is_open_here_alone,
    remove,
    sync_folder,
)
from ringgossip.storage.folders import early_of, remove_all
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.layout import Space
from ringgossip.storage.places import BitSet, Place, PlaceKind, bit_set

# Guesses. A smaller file is written anew in no time; with less in common little is saved.
SPARE_FROM: Final = 4 * 2**20
_LEAST_COMMON: Final = 0.5


@dataclass(frozen=True, slots=True)
class Basis:
    """An open file that has verified chunks of a new version already."""

    fd: int
    have: BitSet
    synced: bool  # what it has is surely on the disk...
    whole: Manifest | None  # ... and so is all the rest of this version, which lies there


@dataclass(frozen=True, slots=True)
class IdleFile:
    """A file that nobody fills: what the index knows of it, and which chunks this process hashed."""

    row: tables.PartialRow
    hashed: int = 0
    signature: Signature | None = None  # of the file when they were

    def is_unchanged(self, found: Signature | None) -> bool:
        """Return whether `hashed` still holds for a file with this signature."""
        return found is not None and self.signature is not None and found.same_file(self.signature)


class Spares:
    """The files that nobody fills, by their roots. Thread-safe."""

    def __init__(self, holdings: Holdings, space: Space, in_place: bool) -> None:
        """`in_place`: nobody reads our files but processes of this machine."""
        self._holdings = holdings
        self._layout = holdings.layout
        self._index = holdings.index
        self._space = space
        self._in_place = in_place
        self._clones = True  # until the file system says that it cannot
        self._lock = RLock()
        self._idle: dict[bytes, IdleFile] = {}
        self._reading = Lock()  # our own descriptor must not be taken for a user's

    # --- what is there ----------------------------------------------------------------------

    def put(self, row: tables.PartialRow, hashed: int = 0, signature: Signature | None = None) -> None:
        """Register a file that no download fills; `signature` defaults to its current one."""
        if row.record.is_folder:
            hashed = 0  # The signature of a folder says nothing about its files.
        idle = IdleFile(row, hashed, signature or self._signature(row.record.root))
        with self._lock:
            self._idle[row.record.root] = idle

    def pop(self, root: bytes) -> IdleFile | None:
        """Return what is known of a file that is filled from now on."""
        with self._lock:
            idle = self._idle.pop(root, None)
        if idle is None or idle.row.record.is_folder or idle.is_unchanged(self._signature(root)):
            return idle
        return IdleFile(replace(idle.row, inode=0))  # Like a moved file, it is verified in place.

    def _signature(self, root: bytes) -> Signature | None:
        try:
            return Signature.of(self._layout.part(root).lstat())
        except OSError:
            return None

    def of_artifact(self, record: Record) -> list[tables.PartialRow]:
        """Return what lies here of versions of the same artifact."""
        with self._lock:
            return [idle.row for idle in self._idle.values() if idle.row.record.key == record.key]

    def find_chunk(self, keys: Container[ArtifactKey], index: int, hash_: bytes) -> memoryview | None:
        """Return the chunk with this hash, if it is at this place of a spare of one of these artifacts."""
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
        """Bytes of whole files that are only kept to save work."""
        with self._lock:
            return sum(idle.row.record.size for idle in self._idle.values() if _is_whole(idle.row))

    # --- keeping --------------------------------------------------------------------------------

    def keep(self, record: Record, place: Place) -> bool:
        """Make the copy of a superseded version, which nobody finds any more, a spare; False: delete it."""
        path = self._layout.part(record.root)
        try:
            if not self._is_worth_keeping(record, place) or path.exists():
                return False
            count = chunk_count(place.size, place.chunk_size)
            whole = (1 << count) - 1
            row = tables.PartialRow(record, place.signature.inode, bit_set(whole, count).packed())
            # Before the file moves: after a crash between the two it is the old version still.
            self._index.ask(lambda database: tables.put_partial(database, row))
            place.path.rename(path)
            # It must not be found where it was when it is written again, not even after a power cut.
            sync_folder(place.path.parent)
            sync_folder(path.parent)
        except (OSError, StoreError):
            self._index.call(bound(tables.drop_partial, root=record.root))
            return False
        self.put(row, place.hashed, place.signature)
        return True

    def _is_worth_keeping(self, record: Record, place: Place) -> bool:
        if not self._in_place or place.size < SPARE_FROM or place.own is not None:
            return False
        if place.listing is not None:
            return False  # Somebody may be about to open another file of this folder.
        versions = self._holdings.versions(record.key)
        if place.kind is not PlaceKind.KEPT or not versions or not self._space.is_plenty():
            return False
        found = os.lstat(place.path)
        if found.st_nlink != 1 or (found.st_size, found.st_ino) != (
            place.size,
            place.signature.inode % 2**64,
        ):
            return False  # A hard link is the user's copy.
        if versions[0].patched or self._clones:
            return versions[0].patched
        ours, theirs = (self._holdings.manifests.get(root) for root in (versions[0].root, place.root))
        return ours is not None and theirs is not None and _has_much(same_chunks(ours, theirs))

    # --- beginning with one ---------------------------------------------------------------------

    def path_for(self, record: Record) -> Path:
        """Return the file that is likely to become this version's partial file: it has its room already."""
        path = self._layout.part(record.root)
        for row in self.of_artifact(record):
            if row.record.chunk_size == record.chunk_size and not path.exists():
                return self._layout.part(row.record.root)
        return path

    def begin(self, record: Record, manifest: Manifest) -> Basis | None:
        """Return a file at this version's partial path that has much of it, or None: begin with nothing."""
        if record.is_folder:
            return None
        basis = self._clone(record, manifest) if self._clones and record.size >= SPARE_FROM else None
        if basis is not None:
            return basis
        found = []
        for row in self.of_artifact(record) if self._in_place else ():
            theirs = self._holdings.manifests.get(row.record.root)
            if theirs is not None and theirs.chunk_size == manifest.chunk_size and row.inode:
                same = same_chunks(manifest, theirs).as_int() & int.from_bytes(row.have, "little")
                found.append((same.bit_count(), same, row, theirs))
        for _, same, row, theirs in sorted(found, key=lambda one: one[0], reverse=True):
            if same and (basis := self._take(record, manifest, row, theirs, same)) is not None:
                return basis
        return None

    def _take(
        self, record: Record, manifest: Manifest, before: tables.PartialRow, theirs: Manifest, same: int
    ) -> Basis | None:
        """Make this file the partial file of a newer version."""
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
            # Only a whole one was ever visible.
            with self._reading:
                in_use = _is_whole(before) and not is_open_here_alone(fd)
            if not ours or found.st_nlink != 1 or in_use:
                raise StoreError(f"{path} is in use")
            trusted = idle.hashed if idle.is_unchanged(Signature.of(found)) else 0
            if not _is_whole(before) and same & ~trusted:
                raise StoreError(f"{path} is not verified")  # Its chunks are copied, which hashes them.
            have = bit_set(same & trusted, manifest.chunk_count)
            row = tables.PartialRow(record, before.inode, have.packed())

            def work(database: sqlite3.Connection) -> None:
                tables.drop_partial(database, before.record.root)
                tables.put_partial(database, row)
                manifests.drop(database, before.record.root)

            self._index.ask(work)
            path.rename(self._layout.part(record.root))
            sync_folder(path.parent)
        except (OSError, StoreError):
            if fd is not None:
                os.close(fd)
            with self._lock:
                self._idle[before.record.root] = idle
            return None
        return Basis(fd, have, True, theirs if _is_whole(before) else None)

    def _clone(self, record: Record, manifest: Manifest) -> Basis | None:
        """Return a file that shares the blocks of the newest version here, where the file system can."""
        for place in self._holdings.versions(record.key):
            if place.kind not in (PlaceKind.REPLICA, PlaceKind.KEPT) or place.chunk_size != record.chunk_size:
                continue
            theirs = self._holdings.manifests.get(place.root)
            if theirs is None or not _has_much(have := same_chunks(manifest, theirs)):
                continue
            path = self._layout.part(record.root)
            remove(path)
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
            try:
                with self._holdings.files.get(place) as source:
                    assert isinstance(source, int)
                    self._clones = clone(source, fd)
                self._holdings.inspect(place)
                if self._clones:
                    return Basis(fd, bit_set(have.as_int() & place.hashed, have.length), False, theirs)
            except (OSError, StoreError):
                pass  # What is wrong with it, its readers will tell.
            os.close(fd)
            remove(path)
            return None
        return None

    # --- making room ------------------------------------------------------------------------------

    def evict(self, fetched: Record | None = None) -> bool:
        """Delete a file, whole ones first: what is fetched needs the room more. False: none is left."""

        def order(root: bytes) -> tuple[bool, bool]:
            row = self._idle[root].row
            # What the new version may begin with makes no room for it, unless it is of no use.
            return (fetched is not None and row.record.key == fetched.key, not _is_whole(row))

        with self._lock:
            roots = [root for root in self._idle if fetched is None or root != fetched.root]
            root = min(roots, key=order, default=None)
        if root is None:
            return False
        self.forget(root)
        return True

    def tidy(self) -> None:
        """Let spares go when the disk fills up."""
        while self.length and not self._space.is_plenty():
            self.evict()

    def forget_older(self, record: Record) -> None:
        """Delete what lies here of this version and those before it."""
        for row in self.of_artifact(record):
            if row.record.sequence <= record.sequence:
                self.forget(row.record.root)

    def forget(self, root: bytes) -> None:
        """Delete the file of a root, and what the index knows of it."""
        with self._lock:
            self._idle.pop(root, None)
        self._space.release(root)

        def work(database: sqlite3.Connection) -> None:
            tables.drop_partial(database, root)
            manifests.drop(database, root)

        self._index.ask(work)
        with contextlib.suppress(OSError):
            remove_all(self._layout.part(root))
            remove(early_of(self._layout.part(root)))


def same_chunks(manifest: Manifest, other: Manifest) -> BitSet:
    """Return which chunks are the same at the same position; equal pages of hashes cost next to nothing."""
    count = manifest.chunk_count
    changed = BitSet(count)
    for index in changed_chunks(manifest.hashes, other.hashes):
        changed.add(index)
    return bit_set(((1 << count) - 1) ^ changed.as_int(), count)


def _has_much(common: BitSet) -> bool:
    return common.count >= _LEAST_COMMON * common.length


def _is_whole(row: tables.PartialRow) -> bool:
    count = chunk_count(row.record.size, row.record.chunk_size)
    return int.from_bytes(row.have, "little").bit_count() == count
