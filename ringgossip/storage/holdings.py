"""Track which versions we hold and where their bytes lie, and verify chunks as they are read.

Whatever leaves this room was hashed by this process: what it wrote or checked
itself is trusted until it ends, a replica of an earlier process is hashed when
it is first read, a user's file at every read. A file of ours that fails is
moved to the damaged ones; a user's file is only no longer served.

A place may lean on another, its base, for chunks that are equal. A base is kept
while a place leans on it, or is about to, whether or not it is a version's own
copy still; when it is lost, so is all that leans on it.

A folder that was visible is deleted later: who began to read it may not have opened all files.

Locks are held for looking and linking, never while a disk works.
"""

import contextlib
import errno
import os
import resource
import sqlite3
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from pathlib import Path
from threading import Lock, RLock
from time import monotonic
from typing import Final
from weakref import WeakValueDictionary

from ringgossip.content.chunks import HASH_BYTES, chunk_count, chunk_length, hash_bytes
from ringgossip.content.folders import Listing, read_listing
from ringgossip.content.manifest import HASHES_PER_PAGE, Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.storage import manifests, tables
from ringgossip.storage.disk import (
    PASSING,
    AnyFile,
    ChunkChanged,
    ChunkMissing,
    Handle,
    NoRoom,
    Signature,
    prefetch,
    read_at,
    remove,
    trouble,
)
from ringgossip.storage.folders import FolderFiles, look, remove_all
from ringgossip.storage.index import Index, IndexBroken
from ringgossip.storage.layout import Layout

MAX_OPEN: Final = 256  # Design, section 7.
_SHARE: Final = 4  # of the descriptors that this process may have: it needs others for links and databases


class PlaceKind(StrEnum):
    """Whose file it is, and what may be done with it."""

    USER = "user"  # Used where it lies; never changed, moved or deleted.
    CLONE = "clone"  # Shares the bytes of a user's file; ours.
    SNAPSHOT = "snapshot"  # Of a live database; ours.
    CHANGES = "changes"  # What of a snapshot differs from an older one, its base; ours.
    REPLICA = "replica"  # Received, visible.
    KEPT = "kept"  # A version that was visible, at `<name>@<sequence>`.


class BitSet:
    """A fixed number of bits; setting one costs the same however many there are."""

    __slots__ = ("_bytes", "count", "length")

    def __init__(self, length: int, packed: bytes = b"") -> None:
        self.length = length
        self._bytes = bytearray((length + 7) // 8)
        if len(packed) == len(self._bytes):
            self._bytes[:] = packed
            if length % 8:
                self._bytes[-1] &= (1 << length % 8) - 1
        self.count = int.from_bytes(self._bytes, "little").bit_count()

    def __contains__(self, index: int) -> bool:
        return bool(self._bytes[index >> 3] >> (index & 7) & 1)

    def add(self, index: int) -> bool:
        """Set a bit; return whether it was clear."""
        if index in self:
            return False
        self._bytes[index >> 3] |= 1 << (index & 7)
        self.count += 1
        return True

    @property
    def full(self) -> bool:
        return self.count == self.length

    def packed(self) -> bytes:
        return bytes(self._bytes)

    def as_int(self) -> int:
        """The machines' form: bit i is chunk i."""
        return int.from_bytes(self._bytes, "little")


def bit_set(chunks: int, length: int) -> BitSet:
    """Return a set from the machines' form."""
    return BitSet(length, chunks.to_bytes((length + 7) // 8, "little"))


@dataclass(slots=True, eq=False)
class Place:
    """A file that has the bytes of a root, and the versions of which it is the copy.

    `proven` are chunks that need not be hashed again before they are sent; None:
    all, since this process wrote or read and hashed them. A user's file is
    hashed at every read. A place with `base` holds only its `own` chunks; the
    others are equal to those of the content `base`.

    `unsure`: a file of the right size lies where the index says, but it is not the very file that
    it remembers. So is every file of a folder that was moved or restored. The scrubber reads it soon.
    """

    kind: PlaceKind
    path: Path
    signature: Signature
    root: bytes
    chunk_size: int
    pinned: bool = False
    records: list[Record] = field(default_factory=list)
    proven: BitSet | None = None
    own: BitSet | None = None
    base: bytes | None = None
    unsure: bool = False
    complained: bool = False  # that it cannot be read was told
    forgotten: bool = False  # whoever opens it from now on must not keep it open
    listing: Listing | None = None  # of a folder: what is in it
    patched: bool = False  # it came as patches of the version before

    @property
    def size(self) -> int:
        return self.signature.size

    def unproven(self) -> "Place":
        """Forget what was proven; done for files of an earlier process."""
        self.proven = BitSet(chunk_count(self.size, self.chunk_size))
        return self

    def is_proven(self, index: int) -> bool:
        return self.kind is not PlaceKind.USER and (self.proven is None or index in self.proven)

    def is_written_over(self, older: "Place") -> bool:
        """Tell whether this is a user's file into which this version was written over an older one."""
        users = self.kind is PlaceKind.USER is older.kind and self.path == older.path
        if self.listing is not None:
            return False  # Who publishes folders looks at each of their files.
        return users and self.signature.inode == older.signature.inode and self.root != older.root

    def open(self) -> Handle[AnyFile]:
        """Open the file; raise `ChunkChanged` when a user's file is no longer the one that was published."""
        if self.listing is not None:
            if self.kind is PlaceKind.USER:
                there = look(self.path, self.listing)
                if there is None or not there.same_file(self.signature):
                    raise ChunkChanged(f"{self.path} was changed or replaced")
            return Handle(FolderFiles(self.path, self.listing))
        flags = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK
        fd = os.open(self.path, flags if self.kind is PlaceKind.USER else flags | os.O_NOFOLLOW)
        found = Signature.of(os.fstat(fd))
        if self.kind is PlaceKind.USER and not found.same_file(self.signature):
            os.close(fd)
            raise ChunkChanged(f"{self.path} was changed or replaced")
        return Handle(fd)


class OpenFiles:
    """The descriptors of the places read lately: 256, or fewer where few are allowed. Thread-safe."""

    def __init__(self) -> None:
        allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._limit = MAX_OPEN if allowed < 0 else min(MAX_OPEN, allowed // _SHARE)  # below 0: no limit
        self._handles: OrderedDict[Place, Handle[AnyFile]] = OrderedDict()
        self._lock = Lock()

    def get(self, place: Place) -> Handle[AnyFile]:
        """Return a handle on the place, opened if need be. Raises what `Place.open` raises."""
        with self._lock:
            handle = self._handles.get(place)
            if handle is not None:
                self._handles.move_to_end(place)
                return handle
        return self.put(place, place.open())

    def put(self, place: Place, handle: Handle[AnyFile]) -> Handle[AnyFile]:
        """Keep an open handle; of two that were opened at once the first stays."""
        evicted = []
        with self._lock:
            known = self._handles.get(place)
            if place.forgotten:
                # Opened while it went: what is deleted must not keep its room on the disk.
                evicted.append(handle)
            elif known is None:
                self._handles[place] = handle
                while len(self._handles) > self._limit:
                    evicted.append(self._handles.popitem(last=False)[1])
            else:
                evicted.append(handle)
        for old in evicted:
            old.close()
        return known or handle

    def reopen(self, place: Place) -> None:
        """Have the next reader open what lies there now."""
        with self._lock:
            handle = self._handles.pop(place, None)
        if handle is not None:
            handle.close()

    def forget(self, place: Place) -> None:
        """Close the place's file when its last reader is done."""
        with self._lock:
            place.forgotten = True
        self.reopen(place)

    def close(self) -> None:
        with self._lock:
            handles, self._handles = self._handles, OrderedDict()
        for handle in handles.values():
            handle.close()

    def __len__(self) -> int:
        return len(self._handles)


# Seconds for which a folder stays that was superseded: guesses. The last one may be a large model that
# somebody loads; where new versions follow each other quickly, they are loaded quickly.
LINGER: Final = 20.0
LINGER_LAST: Final = 600.0
LINGER_READ: Final = 3600.0  # at most, while one of its files is open

PREVIOUS_SECONDS: Final = 600.0  # A guess; who takes longer for a change gets it without the version before.

_CACHE_BYTES: Final = 32 * 2**20
_MANIFEST_BYTES: Final = 512  # of memory for each, besides its hashes: small files have one hash
_AT_ONCE: Final = 4096  # chunks

Told = Callable[[str], None]
Lost = Callable[[Record, str], None]


class ManifestCache:
    """The manifests used lately, in 32 MiB, or one manifest. Thread-safe."""

    def __init__(self, index: Index, path: Path) -> None:
        self._index = index
        self._path = path
        self._known: OrderedDict[bytes, Manifest] = OrderedDict()
        self._in_use: WeakValueDictionary[bytes, Manifest] = WeakValueDictionary()  # of those that had to go
        self._bytes = 0
        self._lock = RLock()

    def cached(self, root: bytes) -> Manifest | None:
        """Return a manifest that is in memory; never waits for a disk."""
        with self._lock:
            manifest = self._known.get(root)
            if manifest is not None:
                self._known.move_to_end(root)
            return manifest or self._in_use.get(root)

    def has_chunk(self, root: bytes, index: int, hash_: bytes) -> bool:
        """Tell whether a content has this chunk at this place; of a large manifest one page is read.

        Two manifests of 50 GB do not fit here, and would push each other out at every chunk.
        """
        page, place = divmod(index, HASHES_PER_PAGE)
        manifest = self.cached(root)
        if manifest is None and self._index.read(partial(manifests.length, root=root)) <= _CACHE_BYTES // 4:
            manifest = self.get(root)
        if manifest is not None:
            return manifest.hashes.startswith(hash_, index * HASH_BYTES)
        hashes = self._index.read(lambda database: manifests.page_of(database, root, 0, page))
        return hashes is not None and hashes.startswith(hash_, place * HASH_BYTES)

    def get(self, root: bytes, *, stale: bool = False) -> Manifest | None:
        """Return a manifest. `stale`: it does no harm to miss one that was stored a moment ago."""
        if (manifest := self.cached(root)) is not None:
            return manifest
        manifest = self._index.read(lambda database: manifests.get(database, root), stale=stale)
        if manifest is not None:
            if manifest.root != root:
                # Good files would be taken for damaged ones.
                raise IndexBroken(
                    f"{self._path} is damaged: the manifest of {root.hex()[:16]} is not what was signed; "
                    "stop the peer, move that file away and start it again: replicas/ is used as it is"
                )
            self.put(manifest)
        return manifest

    def put(self, manifest: Manifest) -> None:
        with self._lock:
            if manifest.root in self._known:
                return
            self._known[manifest.root] = manifest
            self._bytes += len(manifest.hashes) + _MANIFEST_BYTES
            while self._bytes > _CACHE_BYTES and len(self._known) > 1:
                root, oldest = self._known.popitem(last=False)
                self._in_use[root] = oldest
                self._bytes -= len(oldest.hashes) + _MANIFEST_BYTES

    def store(self, manifest: Manifest, like: bytes = b"") -> None:
        """Write a manifest to the index; what is asked of the index later finds it there.

        `like` is the root of a version before it.
        """
        older = self.cached(like)
        self.put(manifest)
        index = self._index
        if manifest.chunk_count <= _AT_ONCE:
            index.call(lambda database: _store_small(database, manifest))
            return
        # A page at a time: others wait for the index too.
        for page in index.ask(lambda database: manifests.put(database, manifest, older)):
            index.call(partial(manifests.put_chunks, page=page))

    def ensure(self, database: sqlite3.Connection, root: bytes) -> None:
        """In the index: write a manifest again whose `store`, for which nobody waits, met a full disk."""
        if not manifests.has(database, root) and (manifest := self.cached(root)) is not None:
            _store_small(database, manifest)


def _is_lost(place: Place, problem: OSError) -> bool:
    """Tell whether a file that cannot be read is better pulled again than waited for."""
    if place.kind is PlaceKind.USER:
        # It stays published: it may be read again later, and we have no better copy to get.
        return problem.errno in (errno.ENOTDIR, errno.ELOOP, errno.EISDIR)
    if isinstance(problem, PermissionError):
        # Where its folder is not ours either, another copy could not lie there.
        return os.access(place.path.parent, os.W_OK)
    return problem.errno not in PASSING


def _remembered(place: Place) -> Signature:
    """Return the signature to keep: none that a file has, while it is not known what this one holds."""
    return place.signature._replace(ctime=0, inode=0) if place.unsure else place.signature


def _store_small(database: sqlite3.Connection, manifest: Manifest) -> None:
    for page in manifests.put(database, manifest):
        if not manifest.is_tiny:  # which is found by its root
            manifests.put_chunks(database, page)


class Holdings:
    """The table of places, and the only one who reads them. Thread-safe."""

    def __init__(self, layout: Layout, index: Index, on_trouble: Told, on_lost: Lost) -> None:
        self.layout = layout
        self.index = index
        self.files = OpenFiles()
        self.manifests = ManifestCache(index, layout.index)
        # Takes the file of a place that goes for another use, or leaves it to be deleted.
        self.reuse: Callable[[Place], bool] = lambda _: False
        self._on_trouble = on_trouble
        self._on_lost = on_lost
        self._lock = RLock()
        self._contents: dict[bytes, list[Place]] = {}
        self._versions: dict[ArtifactKey, dict[Record, Place]] = {}
        self._awaited: list[Place] = []  # bases on which something is about to lean
        self._leaving: dict[Path, tuple[float, Place]] = {}  # folders, and since when they are not needed
        self._leaners: list[Place] = []  # few of very many places; some may have gone meanwhile
        # What newer versions are sent as changes of: its root, and since when it is only kept for that.
        self._previous: dict[ArtifactKey, tuple[bytes, float]] = {}

    # --- looking --------------------------------------------------------------------------

    def places(self, root: bytes) -> list[Place]:
        """Return the places of a root, those of ours first."""
        with self._lock:
            return list(self._contents.get(root, ()))

    def version(self, record: Record) -> Place | None:
        """Return the place of this very version."""
        with self._lock:
            return self._versions.get(record.key, {}).get(record)

    def versions(self, key: ArtifactKey) -> list[Place]:
        """Return the places of all versions of an artifact, the newest first."""
        with self._lock:
            known = self._versions.get(key)
            if not known:
                return []
            newest_first = sorted(known, key=lambda record: record.sequence, reverse=True)
            return list(dict.fromkeys(known[record] for record in newest_first))

    def all_places(self) -> list[Place]:
        with self._lock:
            return [place for places in self._contents.values() for place in places]

    def listing(self, record: Record) -> Listing | None:
        """Return what is in a folder, if it is known here; None for a file."""
        if not record.is_folder:
            return None
        row = self.index.read(partial(tables.folder, root=record.root))
        return None if row is None else read_listing(row[0], record.size, record.chunk_size)

    # --- changing ---------------------------------------------------------------------------

    def row(self, record: Record, place: Place) -> tables.HoldingRow:
        """Return what the index must know of a copy."""
        shown = self.layout.shown(place.path)
        return tables.HoldingRow(record, place.kind.value, shown, _remembered(place), place.pinned)

    def link(self, record: Record, place: Place) -> None:
        """In memory: this version's bytes are at this place."""
        with self._lock:
            known = self._contents.setdefault(place.root, [])
            if place not in known:
                # A user's file is hashed at every read, so it is asked last.
                known.append(place)
                known.sort(key=lambda candidate: candidate.kind is PlaceKind.USER)
                self._note_leaner(place)
            if record not in place.records:
                place.records.append(record)
            versions = self._versions.setdefault(record.key, {})
            before = versions.get(record)
            versions[record] = place
            if before is not None and before is not place:
                self._unlink(record, before)

    def unlink(self, record: Record) -> Place | None:
        """In memory: this version is gone; return its place if nothing else is there."""
        with self._lock:
            versions = self._versions.get(record.key, {})
            place = versions.pop(record, None)
            if place is None:
                return None
            if not versions:
                self._versions.pop(record.key, None)
            return place if self._unlink(record, place) else None

    def _unlink(self, record: Record, place: Place) -> bool:
        if record in place.records:
            place.records.remove(record)
        if place.records or self._is_base(place.root):
            return False
        known = self._contents.get(place.root, [])
        if place in known:
            known.remove(place)
        if not known:
            self._contents.pop(place.root, None)
        return True

    def is_base(self, root: bytes) -> bool:
        """Tell whether anything leans on this content, or is about to."""
        with self._lock:
            return self._is_base(root)

    def _is_base(self, root: bytes) -> bool:
        kept = (*(base.root for base in self._awaited), *(base for base, _ in self._previous.values()))
        return root in kept or bool(self._leaning(root))

    def _leaning(self, root: bytes) -> list[Place]:
        self._leaners = [place for place in self._leaners if place in self._contents.get(place.root, ())]
        return [place for place in self._leaners if place.base == root]

    def _note_leaner(self, place: Place) -> None:
        if place.base is not None and place not in self._leaners:
            self._leaners.append(place)

    def replace(self, old: Place, new: Place, close: bool = True) -> bool:
        """In memory: the same bytes are now elsewhere; False if `old` went or must stay as it is.

        With `close` nobody can read `old` afterwards.
        """
        with self._lock:
            known = self._contents.get(old.root, [])
            if old not in known or old in self._awaited:
                return False
            # The index says where the base of changes lies, and as a whole file.
            if any(place.kind is PlaceKind.CHANGES for place in self._leaning(old.root)):
                return False
            known[known.index(old)] = new
            self._note_leaner(new)
            new.records = list(old.records)
            for record in new.records:
                self._versions[record.key][record] = new
        if close:
            self.files.forget(old)
        return True

    def drop(
        self, record: Record, keep: Callable[[Record, Place], bool] = lambda *_: False, pinned: bool = False
    ) -> bool:
        """Delete our copy of a version; a user's file only stops being served.

        What `keep` takes is not deleted. One that is pinned stays, unless `pinned` says otherwise.
        """
        place = self.version(record)
        if place is None or (place.pinned and not pinned):
            return False
        gone = self.unlink(record)
        if gone is not None:
            self.files.forget(gone)
            if not keep(record, gone):
                self._delete(gone)
        self._clear_base(record.root)  # It may have had another copy.
        self._forget(record)
        if place.base is not None:
            self._clear_base(place.base)
        return True

    # --- versions before the newest ---------------------------------------------------------------

    def keep_previous(self, record: Record, is_room: bool) -> None:
        """Keep the bytes of this version when it is dropped, in place of those of older ones."""
        place = self.version(record)
        if place is None or any(held.sequence > record.sequence for held in place.records):
            return
        self.forget_previous(record.key)
        if is_room:
            with self._lock:
                self._previous[record.key] = place.root, monotonic()

    def keys_of(self, root: bytes) -> dict[ArtifactKey, None]:
        """Return the artifacts of which a version has this content."""
        with self._lock:
            return {record.key: None for place in self._contents.get(root, ()) for record in place.records}

    def other_versions(self, root: bytes) -> list[bytes]:
        """Return the roots of the other versions of the artifacts that have this content."""
        with self._lock:
            keys = self.keys_of(root)
            found = [place.root for key in keys for place in self._versions.get(key, {}).values()]
            found += [self._previous[key][0] for key in keys if key in self._previous]
        return [other for other in dict.fromkeys(found) if other != root]

    def add_copy(self, record: Record, copy: Place) -> bool:
        """In memory: there is another file with the bytes of a version; False if that is gone."""
        with self._lock:
            known = self._contents.get(copy.root, [])
            if self.version(record) in known:
                known.insert(0, copy)
                return True
        return False

    def forget_previous(self, key: ArtifactKey) -> None:
        """Nothing is sent as changes of what came before the newest version."""
        with self._lock:
            before = self._previous.pop(key, None)
        if before is not None:
            self._clear_base(before[0])

    def forget_all_previous(self, seconds: float) -> None:
        """Let go of what was kept for so long: most have the newer version by then."""
        with self._lock:
            old = [key for key, (_, since) in self._previous.items() if monotonic() >= since + seconds]
        for key in old:
            self.forget_previous(key)

    # --- bases -------------------------------------------------------------------------------

    def await_base(self, root: bytes) -> Place | None:
        """Return a whole snapshot on which something will lean, if there is one; kept until `base_taken`."""
        with self._lock:
            for place in self._contents.get(root, ()):
                if place.kind is PlaceKind.SNAPSHOT and place.own is None:
                    self._awaited.append(place)
                    return place
        return None

    def base_taken(self, base: Place) -> None:
        """What was awaited leans on it now, or never will."""
        with self._lock:
            self._awaited.remove(base)
        self._clear_base(base.root)

    def restore_base(self, base: Place) -> Place:
        """Return the place of this whole file, which is `base` if no version has it as its copy."""
        with self._lock:
            known = self._contents.setdefault(base.root, [])
            for place in known:
                if place.path == base.path:
                    return place
            known.append(base)
        return base

    def _clear_base(self, root: bytes) -> None:
        """Delete a base on which nothing leans any more, and which is no version's copy."""
        with self._lock:
            known = self._contents.get(root, [])
            idle = [] if self._is_base(root) else [place for place in known if not place.records]
            for place in idle:
                known.remove(place)
            if not known:
                self._contents.pop(root, None)
        for place in idle:
            self._delete(place)
        if idle:
            self.index.call(partial(manifests.drop, root=root))
            for place in idle:
                if place.base is not None:
                    self._clear_base(place.base)

    def changes_row(self, place: Place) -> tables.ChangesRow | None:
        """Return what the index must know of a place that has only changes."""
        if place.kind is not PlaceKind.CHANGES or place.own is None or place.base is None:
            return None
        base = next((under for under in self.places(place.base) if under.own is None), None)
        if base is None:
            raise StoreError(f"{place.path} has lost the snapshot that it leans on: publish it again")
        return tables.ChangesRow(
            place.root, place.own.packed(), place.base, self.layout.shown(base.path), _remembered(base)
        )

    def recognise(self, place: Place) -> None:
        """All of a place was read and is what was signed: remember the file that lies there."""
        place.unsure = False
        rows = [self.row(record, place) for record in list(place.records)]
        with self._lock:
            leaning = [other for other in self._leaning(place.root) if other.kind is PlaceKind.CHANGES]
        changes = [row for other in leaning if (row := self.changes_row(other)) is not None]

        def work(database: sqlite3.Connection) -> None:
            for row in rows:
                tables.put_holding(database, row)
            for change in changes:
                tables.put_changes(database, change)

        self.index.ask(work)

    def _delete(self, place: Place) -> None:
        self.files.forget(place)
        if place.kind is not PlaceKind.USER and not self.reuse(place):
            try:
                if place.listing is None:
                    remove(place.path)
                elif place.kind is PlaceKind.CLONE:  # nobody else reads there
                    remove_all(place.path)
                else:
                    with self._lock:
                        self._leaving[place.path] = monotonic(), place
            except OSError as problem:
                self._on_trouble(str(trouble(problem, f"{place.path} cannot be deleted")))

    def delete_folders(self, *, is_room: bool = True, at_once: bool = False) -> bool:
        """Delete folders that hardly anybody reads any more, or `at_once` all; return whether any went."""
        with self._lock:
            leaving = list(self._leaving.values())
        last = {str(place.path).rpartition("@")[0]: place for _, place in leaving}
        gone = False
        for since, place in leaving:
            age = monotonic() - since
            is_last = last[str(place.path).rpartition("@")[0]] is place
            if not at_once and age < (LINGER_LAST if is_last and is_room else LINGER):
                continue
            assert place.listing is not None
            if not at_once and age < LINGER_READ and FolderFiles(place.path, place.listing).is_read():
                continue
            self.delete_folder(place.path)
            gone = True
        return gone

    def delete_folder(self, path: Path) -> None:
        """Delete a folder that is not needed any more, if it is one."""
        with self._lock:
            if self._leaving.pop(path, None) is None:
                return
        try:
            # Out of sight in one step, whatever happens then.
            gone = self.layout.partial / f"{os.urandom(8).hex()}.gone"
            try:
                path.rename(gone)
            except OSError:
                gone = path  # another file system
            remove_all(gone)
            link = path.with_name(path.name.rpartition("@")[0])
            if link.is_symlink() and not link.exists():
                link.unlink()
        except OSError as problem:
            self._on_trouble(str(trouble(problem, f"{path} cannot be deleted")))

    def _forget(self, record: Record) -> None:
        """In the index, after the file: a crash between the two leaves nothing lying about."""
        needed = bool(self.places(record.root))

        def work(database: sqlite3.Connection) -> None:
            tables.drop_holding(database, record)
            if not needed:
                manifests.drop(database, record.root)

        self.tidy(work)

    # --- reading ------------------------------------------------------------------------------

    def read(self, root: bytes, index: int, view: memoryview) -> None:
        """Fill `view` with a chunk of a complete content, proven to be what was signed.

        Raises `ChunkMissing` when no place has it, `ChunkChanged` when the last one was lost just now.
        """
        problem: StoreError = ChunkMissing("not here")
        for _ in range(3):
            places = self.places(root)
            for place in places:
                try:
                    return self._read_place(place, index, view)
                except StoreError as failure:
                    problem = failure
            if places == self.places(root):
                break
        raise problem

    def length(self, root: bytes, index: int) -> int | None:
        """Return how long a chunk is, None if the root is not here."""
        places = self.places(root)
        if not places:
            return None
        try:
            return chunk_length(index, places[0].size, places[0].chunk_size)
        except IndexError as problem:
            raise ChunkMissing(str(problem)) from None

    def _read_place(self, place: Place, index: int, view: memoryview) -> None:
        if place.own is not None and index not in place.own:
            assert place.base is not None
            if not self.places(place.base):
                return self.lose(place, f"{place.path} has lost the snapshot that it leans on")
            self.read(place.base, index, view)
            return self._prove(place, index, view)
        self.read_file(place, index, view)
        return self._prove(place, index, view)

    def read_file(self, place: Place, index: int, view: memoryview) -> None:
        """Fill `view` with a chunk of this very file, unproven. One that cannot be read any more is lost."""
        try:
            try:
                with self.files.get(place) as fd:
                    got = read_at(fd, view, index * place.chunk_size)
            except OSError as problem:
                if problem.errno != errno.ESTALE:
                    raise
                self.files.reopen(place)  # A file server was restarted, or gave the file another number.
                with self.files.get(place) as fd:
                    got = read_at(fd, view, index * place.chunk_size)
        except ChunkChanged as problem:
            return self.lose(place, str(problem))
        except FileNotFoundError:
            return self.lose(place, f"{place.path} is gone")
        except OSError as problem:
            reason = trouble(problem, f"{place.path} cannot be read")
            if _is_lost(place, problem):
                return self.lose(place, str(reason))
            if not place.complained:
                place.complained = True  # once: whoever asks for it again and again fills no log
                self._on_trouble(str(reason))
            raise reason from None
        return None if got == len(view) else self.lose(place, f"{place.path} was cut short")

    def _prove(self, place: Place, index: int, view: memoryview) -> None:
        if not place.is_proven(index):
            if not self.matches(place.root, index, view):
                return self.lose(place, f"{place.path} was changed: chunk {index} is not what was signed")
            if place.proven is not None:
                place.proven.add(index)
        return None

    def matches(self, root: bytes, index: int, view: memoryview) -> bool:
        """Tell whether these are the bytes of a chunk."""
        hash_ = hash_bytes(view)
        if self.manifests.has_chunk(root, index, hash_):
            return True
        manifest = self.manifests.get(root)  # which raises if it is the index that is damaged
        return manifest is not None and hash_ == manifest.chunk_hash(index)

    def prefetch(self, root: bytes, indices: Sequence[int]) -> None:
        """Have the disk begin to read these chunks of a content: patches will need them one by one."""
        for place in self.places(root)[:1]:
            inside = [index for index in indices if index * place.chunk_size < place.size]
            if place.own is not None and place.base is not None:
                self.prefetch(place.base, [index for index in inside if index not in place.own])
                inside = [index for index in inside if index in place.own]
            with contextlib.suppress(OSError, StoreError), self.files.get(place) as fd:
                prefetch(fd, inside, place.chunk_size)

    def lose(self, place: Place, reason: str) -> None:
        """Stop serving a place, move a damaged file of ours aside, tell; always raises `ChunkChanged`.

        What leans on it, and cannot be read elsewhere, is lost with it.
        """
        lost = self._take_out(place)
        self.files.forget(place)
        if lost:
            if place.kind is not PlaceKind.USER and os.path.lexists(place.path):
                try:
                    moved = self.layout.set_aside(place.path)
                    reason = f"{reason}; moved to {moved}, and pulled again from whoever has it"
                except OSError as problem:
                    reason = f"{reason}; {trouble(problem, 'it could not be moved aside')}"
            elif place.kind is not PlaceKind.USER:
                reason = f"{reason}; it is pulled again from whoever has it"
            if place.kind is not PlaceKind.USER:
                # What a user did to a file of theirs is no trouble of the disk; `_on_lost` tells of it.
                self._on_trouble(reason)
            for gone, records in lost:
                if gone is not place:
                    self._delete(gone)
                for record in records:
                    self._forget(record)
                    self._on_lost(record, reason)
            self.index.call(partial(manifests.drop, root=place.root))
            if place.base is not None:
                self._clear_base(place.base)
        raise ChunkChanged(reason)

    def _take_out(self, place: Place) -> list[tuple[Place, list[Record]]]:
        """In memory: nothing can be read here, nor where it leant on it; return places and versions."""
        with self._lock:
            known = self._contents.get(place.root, [])
            if place not in known:
                return []
            records = list(place.records)
            for record in records:
                self.unlink(record)
            if place in known:
                known.remove(place)
            found = [(place, records)]
            if not known:
                self._contents.pop(place.root, None)
                for other in self._leaning(place.root):
                    found += self._take_out(other)
            return found

    def forget_rows(self, records: Iterable[Record]) -> None:
        """Drop several versions from the index alone, in one transaction."""
        gone = list(records)

        def work(database: sqlite3.Connection) -> None:
            for record in gone:
                tables.drop_holding(database, record)
                manifests.drop(database, record.root)

        if gone:
            self.tidy(work)

    def tidy(self, work: Callable[[sqlite3.Connection], object]) -> None:
        """Have the index follow the disk; if that is full, a later start does it: it looks at all files."""
        with contextlib.suppress(NoRoom):
            self.index.ask(work)

    def close(self) -> None:
        self.files.close()
