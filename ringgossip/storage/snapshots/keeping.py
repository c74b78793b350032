"""Take snapshots of live databases into the store, and keep of each only what is needed.

The first snapshot of a large database is kept whole; of those that follow only
the chunks that differ from it, until these are half of it. Kept that way a
version costs the disk 10 to 160 MB a GiB, and is published when those are
synced. It is no file that could be opened, so snapshots are kept whole where they are read
(on a shared disk, on a node that collects games) and where they are small. Of a whole
one that has a successor only what differs from that stays, as long as somebody
still pulls it: a database of 1 GiB of which 1 % changed is then kept twice for 10
to 160 MB more.

The version before the newest is kept for a while, for patches. When the next snapshot begins and nobody
pulls the newest, its file is recycled: only what changed since is written into it. A whole one must be
unchanged, have no second name and be open nowhere, as the spares of a receiver (`storage/spares.py`).

Source: design section 4 (Supersession), section 7.
"""

import contextlib
import os
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex
from threading import get_ident
from time import time
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.errors import StoreError
from ringgossip.storage.disk import (
    Signature,
    is_known_who_reads,
    is_open_here_alone,
    read_at,
    remove,
    sync_folder,
    trouble,
    write_at,
)
from ringgossip.storage.holdings import PREVIOUS_SECONDS, Holdings
from ringgossip.storage.layout import Space
from ringgossip.storage.places import BitSet, Place, PlaceKind
from ringgossip.storage.snapshots.helper import SnapshotHelper, SnapshotTaken

# A guess: what is smaller is written in a second, and its owner may like to have it as a file.
CHANGES_FROM: Final = 256 * 2**20
_MOST_SPARES: Final = 4  # A guess: few nodes write more large databases at a time.


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot in a file that has no name yet; of `own` chunks only, if it leans on `base`."""

    taken: SnapshotTaken
    manifest: Manifest
    path: Path
    base: Place | None
    own: BitSet | None
    fresh: BitSet | None  # the chunks that were hashed just now, if others lay in the file before


@dataclass(frozen=True, slots=True)
class _Spare:
    """The file of a snapshot that nobody needs."""

    base: bytes  # the root on which it leant; of a whole one a mark of who waits for it
    hashes: bytes  # of that snapshot; empty if the file may have other bytes
    signature: Signature


@dataclass(slots=True)
class LiveDatabases:
    """Takes snapshots and keeps them. Thread-safe."""

    holdings: Holdings
    space: Space
    helper: SnapshotHelper
    changes_from: int | None = CHANGES_FROM  # bytes; None: every snapshot is kept whole
    in_place: bool = True  # old snapshots may be written over: no other machine reads them
    _leaning: dict[Place, Place] = field(default_factory=dict)  # what is no version's copy yet, and its base
    _spares: OrderedDict[Path, _Spare] = field(default_factory=OrderedDict)
    # Threads that want a whole spare, and its mark.
    _recycling: dict[int, bytes] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.holdings.reuse = self._keep_spare

    def take(
        self,
        path: Path,
        size: int,
        chunk_size: int,
        before: bytes | None,
        still: Callable[[], None],
        recycle: bool = False,
    ) -> Snapshot:
        """Take a snapshot of about `size` bytes of what was `before` last; `still` may refuse it."""
        temporary = self.holdings.layout.snapshots / f"{token_hex(8)}.tmp"
        promised = str(temporary).encode()
        recycle = recycle and self._can_recycle()  # before the promise, of which little is used then
        self.space.reserve(promised, size, temporary)
        base = None
        try:
            hashes, there, often = b"", None, False
            if recycle and before is not None:
                often = any(
                    place.signature.mtime > (time() - PREVIOUS_SECONDS) * 1e9
                    for place in self.holdings.places(before)
                )
                self._recycle(before, promised)
                there = self._take_spare(promised, temporary)
                self._drop_spares(promised)
            if there is None:
                base, hashes = self._base(before, size, chunk_size)
                there = None if base is None else self._take_spare(base.root, temporary)
            taken = self.helper.snapshot(
                path,
                temporary,
                chunk_size=chunk_size,
                base=hashes,
                renewed=there is not None,
                there=there or b"",
                often=often,
            )
            still()
            manifest = Manifest(taken.size, chunk_size, taken.hashes)
            if base is not None and not taken.only_changes:
                self.holdings.base_taken(base)
                base = None
            if base is not None and (older := self.holdings.manifests.cached(before or b"")) is not None:
                self.holdings.prefetch(older.root, changed_chunks(manifest.hashes, older.hashes))
            own = None if base is None else _differing(manifest, hashes)
            fresh = _differing(manifest, there) if there else None
            return Snapshot(taken, manifest, temporary, base, own, fresh)
        except BaseException:
            with contextlib.suppress(OSError):
                remove(temporary)
            if base is not None:
                self.holdings.base_taken(base)
            raise
        finally:
            self.space.release(promised)

    def _can_recycle(self) -> bool:
        """Tell whether there is room for two versions, and the kernel knows all who read them."""
        if not self.in_place or not self.space.is_plenty():
            return False
        folder = os.open(self.holdings.layout.snapshots, os.O_RDONLY | os.O_CLOEXEC)
        try:
            return is_known_who_reads(folder)
        finally:
            os.close(folder)

    def _recycle(self, newest: bytes, mark: bytes) -> None:
        """Let the version before the newest go; a whole file of it becomes a spare with this mark."""
        self._recycling[get_ident()] = mark
        try:
            for key in self.holdings.keys_of(newest):
                self.holdings.forget_previous(key)
        finally:
            del self._recycling[get_ident()]

    def _base(self, before: bytes | None, size: int, chunk_size: int) -> tuple[Place | None, bytes]:
        """Return the snapshot on which the next one may lean, and the hashes of its chunks."""
        if before is None or self.changes_from is None or size < self.changes_from:
            return None, b""
        for place in self.holdings.places(before):
            root = place.base if place.kind is PlaceKind.CHANGES else before
            base = None if root is None else self.holdings.await_base(root)
            if base is None:
                continue
            manifest = self.holdings.manifests.get(base.root)
            if manifest is not None and manifest.chunk_size == chunk_size:
                return base, manifest.hashes
            self.holdings.base_taken(base)
        return None, b""

    def keep(self, snapshot: Snapshot) -> Place:
        """Give a snapshot its name on the disk; return its place, of which no version is known yet."""
        manifest, base = snapshot.manifest, snapshot.base
        try:
            place = _named(snapshot.path, manifest.root, manifest.chunk_size)
        except StoreError:
            self._release(base)
            raise
        if base is not None:
            place.kind, place.base, place.own = PlaceKind.CHANGES, base.root, snapshot.own
            self._leaning[place] = base
        # What a disk spoils would be inherited for ever: it is hashed before it is sent.
        place.proven = snapshot.fresh
        return place

    def whole_copy(self, place: Place, wanted: Callable[[], bool]) -> Place | None:
        """Write all chunks of a snapshot into a new file; None if it is no longer `wanted` on the way."""
        temporary = self.holdings.layout.snapshots / f"{token_hex(8)}.tmp"
        promised = str(temporary).encode()
        self.space.reserve(promised, place.size, temporary)
        try:
            with temporary.open("xb", buffering=0) as file:
                buffer = memoryview(bytearray(place.chunk_size))
                for index, offset in enumerate(range(0, place.size, place.chunk_size)):
                    if not wanted():
                        return None
                    view = buffer[: place.size - offset]
                    self.holdings.read(place.root, index, view)
                    write_at(file.fileno(), view, offset)
                os.fsync(file.fileno())
            return _named(temporary, place.root, place.chunk_size)
        except OSError as problem:
            raise trouble(problem, f"{temporary} cannot be written") from None
        finally:
            with contextlib.suppress(OSError):
                remove(temporary)
            self.space.release(promised)

    def keep_base(self, place: Place) -> None:
        """Keep what these changes lean on until they are `settled`, also if no version has them."""
        if place.base is not None and place not in self._leaning:
            base = self.holdings.await_base(place.base)
            if base is not None:
                self._leaning[place] = base

    def forget(self, snapshot: Snapshot) -> None:
        """Delete a snapshot that was not kept."""
        self._release(snapshot.base)
        remove(snapshot.path)

    def _release(self, base: Place | None) -> None:
        if base is not None:
            self.holdings.base_taken(base)
            if not self.holdings.is_base(base.root):
                self._drop_spares(base.root)

    def _keep_spare(self, place: Place) -> bool:
        """Keep the file of changes that nobody serves any more for those of a later version.

        They lie at much the same places. To delete a file of thousands of pieces can keep a disk busy for
        seconds where it is told of free blocks (`discard`): measured, 9 to 18 for 150 MB.
        """
        if place.kind is PlaceKind.CHANGES and place.base is not None:
            base = place.base
            if not self.holdings.is_base(base) or not self.space.is_plenty():
                self._drop_spares(base)
                return False
        elif place.kind is PlaceKind.SNAPSHOT and place.own is None and get_ident() in self._recycling:
            base = self._recycling[get_ident()]
        else:
            return False
        path = place.path.with_name(f"{token_hex(8)}.tmp")
        try:
            manifest = None if place.unsure else self.holdings.manifests.get(place.root)
            if manifest is not None and place.own is None and not _has_first_chunk(place.path, manifest):
                manifest = None  # A reader switched it to WAL mode.
            place.path.rename(path)
        except (OSError, StoreError):
            return False
        self._spares[path] = _Spare(base, b"" if manifest is None else manifest.hashes, place.signature)
        while len(self._spares) > _MOST_SPARES:
            with contextlib.suppress(OSError):
                remove(self._spares.popitem(last=False)[0])
        return True

    def _drop_spares(self, base: bytes) -> None:
        for path in [path for path, spare in list(self._spares.items()) if spare.base == base]:
            self._spares.pop(path, None)
            with contextlib.suppress(OSError):
                remove(path)

    def _take_spare(self, base: bytes, path: Path) -> bytes | None:
        """Put a spare at `path` and return its hashes; None unless there is one that surely nobody reads."""
        newest_first = reversed(list(self._spares.items()))
        lies = next((lies for lies, spare in newest_first if spare.base == base), None)
        if lies is None or (spare := self._spares.pop(lies, None)) is None:
            return None
        with contextlib.suppress(OSError):
            with lies.open("r+b") as file:
                alone = is_open_here_alone(file.fileno())
                found = os.fstat(file.fileno())
            if alone and found.st_nlink == 1 and Signature.of(found).same_file(spare.signature):
                lies.rename(path)
                return spare.hashes
        with contextlib.suppress(OSError):
            remove(lies)
        return None

    def settled(self, place: Place) -> None:
        """A version has its copy there now, or never will: it keeps its base itself, or needs none."""
        self._release(self._leaning.pop(place, None))


def _named(temporary: Path, root: bytes, chunk_size: int) -> Place:
    """Give the synced file of a snapshot its name, or delete it and raise `StoreError`."""
    path = temporary.with_name(f"{root.hex()}.{temporary.stem}.db")
    try:
        temporary.rename(path)
        sync_folder(path.parent)
        return Place(PlaceKind.SNAPSHOT, path, Signature.of(path.lstat()), root, chunk_size)
    except OSError as problem:
        for left in (temporary, path):
            with contextlib.suppress(OSError):
                remove(left)
        raise trouble(problem, f"{path} cannot be kept") from None


def _has_first_chunk(path: Path, manifest: Manifest) -> bool:
    with path.open("rb") as file:
        return hash_bytes(file.read(manifest.chunk_size)) == manifest.chunk_hash(0)


def _differing(manifest: Manifest, base: bytes) -> BitSet:
    own = BitSet(manifest.chunk_count)
    for index in changed_chunks(manifest.hashes, base):
        own.add(index)
    return own


# Above this share the file stays whole: thinning would write much to save little.
_LARGEST_SHARE: Final = 0.5


def thin_superseded(holdings: Holdings) -> int:
    """Make every whole snapshot that has a successor sparse, as far as that saves much; return how many."""
    thinned = 0
    for place in holdings.all_places():
        if place.kind is not PlaceKind.SNAPSHOT or place.own is not None or place.pinned:
            continue
        successor = _successor(holdings, place)
        if successor is not None and _thin(holdings, place, successor):
            thinned += 1
    return thinned


def _successor(holdings: Holdings, place: Place) -> Place | None:
    """Return the next newer snapshot of the artifact, if every version at this place has one."""
    found: Place | None = None
    for record in list(place.records):
        versions = holdings.versions(record.key)
        newer = versions[: versions.index(place)] if place in versions else []
        if not newer or newer[-1].kind is not PlaceKind.SNAPSHOT or newer[-1].chunk_size != place.chunk_size:
            return None
        found = newer[-1]
    return found


def _thin(holdings: Holdings, place: Place, successor: Place) -> bool:
    old, new = holdings.manifests.get(place.root), holdings.manifests.get(successor.root)
    if old is None or new is None or place.root == successor.root:
        return False
    differing = changed_chunks(old.hashes, new.hashes)
    if len(differing) > _LARGEST_SHARE * old.chunk_count:
        return False
    path = place.path.with_name(f"{place.path.stem}.thin.db")
    try:
        _copy(holdings, place, path, differing)
        own = BitSet(old.chunk_count)
        for index in differing:
            own.add(index)
        signature = Signature.of(path.lstat())
        thin = Place(
            PlaceKind.SNAPSHOT, path, signature, place.root, place.chunk_size, own=own, base=successor.root
        )
        if not holdings.replace(place, thin):
            remove(path)
            return False
        remove(place.path)
    except (OSError, StoreError) as problem:
        with contextlib.suppress(OSError):
            remove(path)
        if isinstance(problem, OSError):
            raise trouble(problem, f"{place.path} cannot be made smaller") from None
        raise
    return True


def _copy(holdings: Holdings, place: Place, path: Path, indices: list[int]) -> None:
    target = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)
    try:
        os.ftruncate(target, place.size)
        buffer = memoryview(bytearray(place.chunk_size))
        with holdings.files.get(place) as source:
            for index in indices:
                offset = index * place.chunk_size
                view = buffer[: min(place.chunk_size, place.size - offset)]
                if read_at(source, view, offset) < len(view) or not holdings.matches(place.root, index, view):
                    raise StoreError(f"{place.path} was changed")
                write_at(target, view, offset)
    finally:
        os.close(target)
