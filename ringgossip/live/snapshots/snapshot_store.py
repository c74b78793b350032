"""Take snapshots of live databases into the store, using as little disk space and I/O as possible.

The first snapshot of a large database is stored in full. Later ones are deltas that store only the chunks
that differ from it, until those make up half of the database. Such a version costs 10 to 160 MB per GiB, and
is published once that is synced. A delta cannot be opened as a database, so snapshots are stored in full
where programs read them (on a shared disk, or on a node that collects games), and when they are small.

The previous version is kept for a while as a delta base for transfers. If no peer is downloading the newest
version when the next snapshot starts, the previous version's file is recycled: only the changes are written
into it. Like a receiver's spare (`storage/incoming/spares.py`), a recycled file must be unchanged, have no
other hard link and not be open anywhere.

Where a full snapshot does not fit, a delta may take half of the room. Failing that, the version is an overlay
on the user's file (`overlays.py`).
"""

import contextlib
import math
import os
from collections import OrderedDict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from secrets import token_hex
from threading import get_ident
from time import time
from typing import Final

from ringgossip._base.bit_set import BitSet
from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip._base.disks import threshold
from ringgossip._base.durable import sync_file
from ringgossip.content.chunks import HASH_BYTES, chunk_count, hash_bytes
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import StoreError
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken
from ringgossip.live.snapshots.methods import SnapshotFormat, choose_forms
from ringgossip.storage.files.dense import DENSE_SUFFIX, prepare_target
from ringgossip.storage.files.disk import (
    NoRoom,
    Signature,
    free_bytes,
    remove,
    store_error,
    sync_folder,
    write_at,
)
from ringgossip.storage.files.group_sync import GroupSync
from ringgossip.storage.files.openers import is_in_use, why_readers_are_unknown
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind, live_source
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.copies import PREVIOUS_SECONDS
from ringgossip.storage.holdings.whole_copies import why_whole
from ringgossip.storage.incoming.spares import IDLE_SECONDS, SPARE_FROM
from ringgossip.storage.layout import Space

# An estimate: smaller databases are written in a second, and users may want them as regular files.
CHANGES_FROM: Final = 256 * 2**20
_ALLOWED_SECONDS: Final = 600.0  # How long `allow_overlays` lasts; a holder may restart meanwhile.
# Overlays end only if this many snapshots would not make the disk tight, or the next would soon be given up.
_RETURN_FACTOR: Final = 2
_TWIN: Final = b"twin of "  # with a root, the token of a full file that equals the snapshot with that root
_MAX_ALLOWED: Final = 1 << 16
_MAX_SPARES: Final = 4  # An estimate: few nodes write more large databases than this at a time.


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot in a temporary file. With `base`, it is a delta that stores only its `own` chunks."""

    taken: SnapshotTaken
    manifest: Manifest
    path: Path
    base: StoredFile | None = None
    own: BitSet | None = None
    fresh: BitSet | None = None  # for a recycled file, the chunks that were hashed just now
    source: Path | None = None  # for an overlay, the user's file


@dataclass(frozen=True, slots=True)
class _Spare:
    """An obsolete snapshot file that can be recycled."""

    # For a delta file, the root of its base. For a full file, a token naming the snapshot that will reuse it.
    base: bytes
    hashes: bytes  # its chunk hashes; empty if the file may have been modified
    signature: Signature
    until: float
    is_delta: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class _Target:
    """What a snapshot is written over, and compared with."""

    base: StoredFile | None = None  # is held until `base_taken`
    base_hashes: bytes = b""
    recycled: bytes | None = None  # the chunk hashes of a recycled file; None for a new one


class _NoEarlierFile(Exception):
    """There is no file to recycle, or no delta base."""


class LiveDatabases:
    """Takes and stores snapshots. Thread-safe."""

    def __init__(
        self,
        *,
        holdings: Holdings,
        space: Space,
        helper: SnapshotHelper,
        changes_from: int | None,
        in_place: bool,
    ) -> None:
        self.holdings = holdings
        self.space = space
        self.helper = helper
        self.changes_from = changes_from  # bytes; None stores every snapshot in full
        self.in_place = in_place  # Old snapshots may be overwritten, because no other machine reads them.
        self._held_bases: dict[StoredFile, StoredFile] = {}  # unpublished delta -> its base
        self._unsynced: set[StoredFile] = set()  # unpublished snapshots that still need `sync`
        self._spares: OrderedDict[Path, _Spare] = OrderedDict()
        # For each thread that waits to recycle a full snapshot file, the token that marks that file.
        self._recycling: dict[int, bytes] = {}
        self._allowed: dict[tuple[str, str], float] = {}  # (kind, name) -> end of `allow_overlays`
        holdings.copies.reuse = self._keep_spare

    def allow_overlays(self, key: ArtifactKey) -> None:
        """Let an artifact's next versions be overlays on a tight disk, because a lasting node keeps up."""
        put_newest(self._allowed, (key.kind, key.name), monotonic() + _ALLOWED_SECONDS, _MAX_ALLOWED)

    def take(
        self,
        artifact: tuple[str, str],
        source: Path | None,
        write: Callable[..., SnapshotTaken],
        size: int,
        chunk_size: int,
        before: bytes | None,
        still: Callable[[], None],
        recycle: bool = False,
    ) -> Snapshot:
        """Take a snapshot of `source`, which has about `size` bytes, for our `artifact` (kind, name).

        `write` is `SnapshotHelper.snapshot` with its source bound, or works like it. `before` is the root of
        the previous snapshot. `still` is called after the copy and may raise to reject it.
        `source` is None if the file will not stay, so that no overlay can depend on it.
        """
        previous = before or b""
        *preferred, last_resort = choose_forms(
            is_large=self.changes_from is not None and size >= self.changes_from,
            copy_fits=size <= self.space.room(),
            can_recycle=recycle and self._can_recycle(),
            is_tight=self._is_tight(previous, size),
            is_held_elsewhere=source is not None and monotonic() <= self._allowed.get(artifact, -math.inf),
        )
        if source is None:
            last_resort = SnapshotFormat.FULL_COPY
        write = partial(write, often=SnapshotFormat.RECYCLED_FILE in preferred and self._is_recent(previous))
        for form in preferred:
            with contextlib.suppress(NoRoom, _NoEarlierFile):
                return self._take(form, source, write, size, chunk_size, previous, still)
        self.space.request(size)  # An overlay may fail, and is no copy. The next attempt should have room.
        return self._take(last_resort, source, write, size, chunk_size, previous, still)

    def _is_tight(self, before: bytes, size: int) -> bool:
        has_snapshot = any(stored.source is None for stored in self.holdings.table.stored_files(before))
        return self.space.is_tight(0 if has_snapshot else _RETURN_FACTOR * size)

    def _is_recent(self, root: bytes) -> bool:
        recently = (time() - PREVIOUS_SECONDS) * 1e9
        return any(stored.signature.mtime > recently for stored in self.holdings.table.stored_files(root))

    def _take(
        self,
        form: SnapshotFormat,
        source: Path | None,
        write: Callable[..., SnapshotTaken],
        size: int,
        chunk_size: int,
        before: bytes,
        still: Callable[[], None],
    ) -> Snapshot:
        """Like `take`, in one form; `write` may still make a full copy that fits."""
        temporary = self.holdings.layout.snapshots / f"{token_hex(8)}.tmp"
        promised = str(temporary).encode()
        room = self._reserve(form, promised, temporary, size)
        target = _Target()
        try:
            target = self._target(form, temporary, before, chunk_size)
            taken = write(
                temporary,
                chunk_size=chunk_size,
                base=target.base_hashes,
                renewed=target.recycled is not None,
                there=target.recycled or b"",
                room=room,
                overlay=form is SnapshotFormat.OVERLAY,
                dense=self.holdings.stores_densely,
            )
            still()
            self._note_method(source, taken, is_recycled=bool(target.recycled))
            snapshot = _describe(taken, temporary, chunk_size, target, source)
            if snapshot.base is not None:
                self._prefetch_replaced(snapshot.manifest, before)
        except BaseException:
            with contextlib.suppress(OSError):
                remove(temporary)
            if target.base is not None:
                self.holdings.copies.base_taken(target.base)
            raise
        finally:
            self.space.release(promised)
        if target.base is not None and snapshot.base is None:
            self.holdings.copies.base_taken(target.base)
        return snapshot

    def _note_method(self, source: Path | None, taken: SnapshotTaken, *, is_recycled: bool) -> None:
        if source is None or taken.size < threshold(SPARE_FROM):
            return
        reason = None
        if not (is_recycled or taken.only_changes or taken.overlay is not None):
            folder = self.holdings.layout.snapshots
            reason = why_whole(folder, is_private=self.in_place, has_room=self.space.is_plenty())
        self.holdings.whole_copies.note(str(source), reason)

    def _reserve(self, form: SnapshotFormat, promised: bytes, temporary: Path, size: int) -> int | None:
        """Reserve space; return the bytes that may be written, or None if a full file fits."""
        available = self.space.room()
        if form is SnapshotFormat.OVERLAY:
            # It may use the space that must stay free, or `offload` could not relieve a full disk.
            return None if size <= available else free_bytes(temporary.parent) // 2
        if size <= available or form is not SnapshotFormat.DELTA:
            self.space.reserve(promised, size, temporary)
            return None
        self.space.reserve(promised, available // 2, temporary)
        return available // 2

    def _target(self, form: SnapshotFormat, temporary: Path, before: bytes, chunk_size: int) -> _Target:
        """Find what this form starts from, and move a file to recycle to `temporary`."""
        match form:
            case SnapshotFormat.RECYCLED_FILE:
                mark = str(temporary).encode()
                self._recycle(before, mark)
                recycled = self._take_spare(mark, temporary)
                if recycled is None:
                    recycled = self._take_spare(_TWIN + before, temporary)
                self._drop_spares(mark)
                if recycled is None:
                    raise _NoEarlierFile
                return _Target(recycled=recycled)
            case SnapshotFormat.DELTA:
                base, hashes = self._base(before, chunk_size)
                return _Target(base=base, base_hashes=hashes, recycled=self._take_spare(base.root, temporary))
            case SnapshotFormat.FULL_COPY:
                return _Target()
            case SnapshotFormat.OVERLAY:
                return _Target(base_hashes=self._common_hashes(before, chunk_size))

    def _prefetch_replaced(self, manifest: Manifest, before: bytes) -> None:
        """Read ahead the old chunks against which the new ones will be sent as deltas."""
        older = self.holdings.manifests.cached(before)
        if older is not None:
            self.holdings.reader.prefetch(older.root, changed_chunks(manifest.hashes, older.hashes))

    def _common_hashes(self, before: bytes, chunk_size: int) -> bytes:
        """Return the chunk hashes of `before`, spoiled where a version that peers still pull differs."""
        table = self.holdings.table
        manifests = self.holdings.manifests
        if (last := manifests.get(before)) is None or last.chunk_size != chunk_size:
            return b""
        hashes = bytearray(last.hashes)
        for stored in (stored for key in table.keys_of(before) for stored in table.versions(key)):
            if not stored.predecessors and (older := manifests.get(stored.root)) is not None:
                for index in changed_chunks(last.hashes, older.hashes):
                    hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES] = b"\1" * HASH_BYTES
        return bytes(hashes)

    def open_source(self, stored: StoredFile) -> None:
        """Hold an overlay's source open, which was just found to have this content."""
        if stored.source is not None:
            stored.overwritten_at = math.inf
            self.holdings.files.reopen(stored.source)
            with contextlib.suppress(OSError):  # The next read reports it.
                self.holdings.files.get(stored.source)

    def _can_recycle(self) -> bool:
        """Return whether there is space for two versions, and the kernel can detect their readers."""
        if not self.in_place or not self.space.is_plenty():
            return False
        return not why_readers_are_unknown(self.holdings.layout.snapshots)

    def _recycle(self, newest: bytes, mark: bytes) -> None:
        """Release the previous version; if it is a full file, it becomes a spare with the token `mark`."""
        self._recycling[get_ident()] = mark
        try:
            for key in self.holdings.table.keys_of(newest):
                self.holdings.copies.forget_previous(key)
        finally:
            del self._recycling[get_ident()]

    def _base(self, before: bytes, chunk_size: int) -> tuple[StoredFile, bytes]:
        """Return the delta base for the next snapshot, and its chunk hashes."""
        for stored in self.holdings.table.stored_files(before):
            root = stored.base if stored.kind is StoredFileKind.CHANGES else before
            base = None if root is None else self.holdings.reader.await_base(root)
            if base is None:
                continue
            manifest = self.holdings.manifests.get(base.root)
            if manifest is not None and manifest.chunk_size == chunk_size:
                return base, manifest.hashes
            self.holdings.copies.base_taken(base)
        raise _NoEarlierFile

    def keep(self, snapshot: Snapshot) -> StoredFile:
        """Rename a snapshot to its final name; return its file, which has no versions yet."""
        manifest = snapshot.manifest
        base = snapshot.base
        is_dense = self.holdings.stores_densely and snapshot.own is not None
        try:
            stored = _named(snapshot.path, manifest, is_dense=is_dense, is_synced=snapshot.taken.is_synced)
        except StoreError:
            self._release(base)
            raise
        if not snapshot.taken.is_synced:
            self._unsynced.add(stored)
        if snapshot.own is not None:
            stored.kind = StoredFileKind.CHANGES
            stored.own = snapshot.own
        if base is not None:
            stored.base = base.root
            self._held_bases[stored] = base
        if snapshot.source is not None:
            stored.source = live_source(snapshot.source)
            self.open_source(stored)
        # Recycled chunks are hashed before they are sent, or disk corruption would persist across versions.
        stored.verified = snapshot.fresh
        return stored

    def sync(self, stored_files: Iterable[StoredFile]) -> None:
        """Make those of these snapshots durable that were written in a batch. Raises `StoreError`."""
        unsynced = [stored for stored in stored_files if stored in self._unsynced]
        if not unsynced:
            return
        folder = self.holdings.layout.snapshots
        group = GroupSync(folder, len(unsynced))
        try:
            for stored in unsynced:
                with open_fd(stored.path, os.O_RDONLY | os.O_CLOEXEC) as fd:
                    group.sync(fd)
            sync_folder(folder)
        except OSError as problem:
            raise store_error(problem, f"the snapshots in {folder} cannot be synced") from None
        self._unsynced.difference_update(unsynced)

    def copy(
        self,
        stored: StoredFile,
        wanted: Callable[[], bool],
        source: Path | None = None,
        own: Iterable[int] = (),
    ) -> StoredFile | None:
        """Write a snapshot to a new file; return None once `wanted()` is False.

        The file is full or, with `source`, an overlay of the chunks `own`.
        """
        count = chunk_count(stored.size, stored.chunk_size)
        temporary = self.holdings.layout.snapshots / f"{token_hex(8)}.tmp"
        promised = str(temporary).encode()
        is_dense = self.holdings.stores_densely and source is not None
        if source is None:
            self.space.reserve(promised, stored.size, temporary)
        try:
            with temporary.open("xb", buffering=0) as file:
                buffer = memoryview(bytearray(stored.chunk_size))
                output = prepare_target(
                    file.fileno(), stored.size, stored.chunk_size, is_dense=is_dense, keeps_chunks=False
                )
                for index in range(count) if source is None else own:
                    if not wanted():
                        return None
                    offset = index * stored.chunk_size
                    view = buffer[: stored.size - offset]
                    self.holdings.reader.read(stored.root, index, view)
                    write_at(output, view, offset)
                sync_file(file.fileno())
            new = _named(temporary, stored, is_dense=is_dense)
            if source is not None:
                new.kind = StoredFileKind.CHANGES
                new.source = live_source(source)
                new.own = _bits(count, own)
            return new
        except OSError as problem:
            raise store_error(problem, f"{temporary} cannot be written") from None
        finally:
            with contextlib.suppress(OSError):
                remove(temporary)
            self.space.release(promised)

    def keep_base(self, stored: StoredFile) -> None:
        """Keep this delta's base until `settled` is called, even if no version uses the delta."""
        if stored.base is not None and stored not in self._held_bases:
            base = self.holdings.reader.await_base(stored.base)
            if base is not None:
                self._held_bases[stored] = base

    def forget(self, snapshot: Snapshot) -> None:
        """Give up a snapshot whose content we hold already.

        A checkpoint after a published commit causes that. Without the recycled file, the next game would cost
        a full copy, or all changes since the delta base. So the file stays for the next snapshot.
        """
        self._release(snapshot.base)
        manifest = snapshot.manifest
        if snapshot.base is not None and self._may_keep_delta(snapshot.base.root):
            token, seconds = snapshot.base.root, IDLE_SECONDS
        elif snapshot.fresh is not None and snapshot.own is None:
            token, seconds = _TWIN + manifest.root, PREVIOUS_SECONDS
        else:
            remove(snapshot.path)
            return
        found = Signature.of(snapshot.path.lstat())
        spare = _Spare(
            token, manifest.hashes, found, monotonic() + seconds, is_delta=snapshot.own is not None
        )
        self._add_spare(snapshot.path, spare)

    def _may_keep_delta(self, base: bytes) -> bool:
        return self.holdings.table.is_base(base) and self.space.is_plenty()

    def _release(self, base: StoredFile | None) -> None:
        if base is not None:
            self.holdings.copies.base_taken(base)
            if not self.holdings.table.is_base(base.root):
                self._drop_spares(base.root)

    def _keep_spare(self, stored: StoredFile) -> bool:
        """Keep an obsolete snapshot file for recycling; return False if it should be deleted.

        Successive deltas change much the same chunks. Also, deleting a file with thousands of extents can
        keep a disk mounted with `discard` busy: measured, 9 to 18 s for 150 MB.
        """
        if stored.kind is StoredFileKind.CHANGES and stored.base is not None:
            base = stored.base
            if not self._may_keep_delta(base):
                self._drop_spares(base)
                return False
            if stored.is_dense != self.holdings.stores_densely:
                return False  # It is from an earlier release, or from another disk.
        elif stored.kind is StoredFileKind.SNAPSHOT and get_ident() in self._recycling:
            base = self._recycling[get_ident()]
        else:
            return False
        path = stored.path.with_name(f"{token_hex(8)}.tmp")
        try:
            hashes = self._trusted_hashes(stored)
            size = stored.path.lstat().st_size if stored.is_dense else stored.size
            stored.path.rename(path)
        except OSError, StoreError:
            return False
        signature, until = stored.signature._replace(size=size), monotonic() + IDLE_SECONDS
        self._add_spare(path, _Spare(base, hashes, signature, until, is_delta=stored.own is not None))
        return True

    def _add_spare(self, path: Path, spare: _Spare) -> None:
        self._spares[path] = spare
        while len(self._spares) > _MAX_SPARES:
            with contextlib.suppress(OSError):
                remove(self._spares.popitem(last=False)[0])

    def _trusted_hashes(self, stored: StoredFile) -> bytes:
        """Return a file's chunk hashes; empty if it may have been modified."""
        manifest = None if stored.unsure else self.holdings.manifests.get(stored.root)
        if manifest is None:
            return b""
        if stored.own is None and not _has_first_chunk(stored.path, manifest):
            return b""  # A reader switched the file to WAL mode.
        return manifest.hashes

    def expire_spares(self) -> None:
        """Delete the files that no snapshot has recycled in time, or whose room is needed."""
        for spare in list(self._spares.values()):
            if monotonic() >= spare.until or not self.space.allows_reserve():
                self._drop_spares(spare.base)

    def _drop_spares(self, base: bytes) -> None:
        for path in [path for path, spare in list(self._spares.items()) if spare.base == base]:
            self._spares.pop(path, None)
            with contextlib.suppress(OSError):
                remove(path)

    def _take_spare(self, base: bytes, path: Path) -> bytes | None:
        """Move a spare to `path` and return its hashes; None unless one is unchanged and has no readers."""
        newest_first = reversed(list(self._spares.items()))
        old_path = next((old_path for old_path, spare in newest_first if spare.base == base), None)
        if old_path is None:
            return None
        spare = self._spares.pop(old_path, None)
        if spare is None:
            return None  # Another thread took it.
        with contextlib.suppress(OSError):
            with old_path.open("r+b") as file:
                in_use = is_in_use(file.fileno())
                found = os.fstat(file.fileno())
            # No program is given a delta, and our own readers discard what they read after its rename.
            alone = spare.is_delta if in_use is None else not in_use
            if alone and found.st_nlink == 1 and Signature.of(found).same_file(spare.signature):
                old_path.rename(path)
                return spare.hashes
        with contextlib.suppress(OSError):
            remove(old_path)
        return None

    def settled(self, stored: StoredFile) -> None:
        """Release the temporary hold on a delta's base, after the delta was published or abandoned."""
        self._unsynced.discard(stored)
        self._release(self._held_bases.pop(stored, None))


def _describe(
    taken: SnapshotTaken, path: Path, chunk_size: int, target: _Target, source: Path | None
) -> Snapshot:
    """Return the snapshot in the form that it has got: an overlay, a delta or a full file."""
    manifest = Manifest(taken.size, chunk_size, taken.hashes)
    if taken.overlay is not None:
        return Snapshot(taken, manifest, path, own=_bits(manifest.chunk_count, taken.overlay), source=source)
    fresh = _differing(manifest, target.recycled) if target.recycled else None
    if target.base is not None and taken.only_changes:
        own = _differing(manifest, target.base_hashes)
        return Snapshot(taken, manifest, path, base=target.base, own=own, fresh=fresh)
    return Snapshot(taken, manifest, path, fresh=fresh)


def _named(
    temporary: Path, content: Manifest | StoredFile, *, is_dense: bool, is_synced: bool = True
) -> StoredFile:
    """Rename a snapshot to its final name; on failure, delete it and raise `StoreError`."""
    path = temporary.with_name(f"{content.root.hex()}.{temporary.stem}{DENSE_SUFFIX if is_dense else '.db'}")
    try:
        temporary.rename(path)
        if is_synced:
            sync_folder(path.parent)
        found = Signature.of(path.lstat())
        signature = found._replace(size=content.size) if is_dense else found
        return StoredFile(StoredFileKind.SNAPSHOT, path, signature, content.root, content.chunk_size)
    except OSError as problem:
        for left in (temporary, path):
            with contextlib.suppress(OSError):
                remove(left)
        raise store_error(problem, f"{path} cannot be kept") from None


def _has_first_chunk(path: Path, manifest: Manifest) -> bool:
    with path.open("rb") as file:
        return bool(manifest.size) and hash_bytes(file.read(manifest.chunk_size)) == manifest.chunk_hash(0)


def _differing(manifest: Manifest, base: bytes) -> BitSet:
    return _bits(manifest.chunk_count, changed_chunks(manifest.hashes, base))


def _bits(count: int, indices: Iterable[int]) -> BitSet:
    own = BitSet(count)
    for index in indices:
        own.add(index)
    return own
