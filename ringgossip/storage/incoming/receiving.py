"""Receive a version: reserve space, fill a partial file, and make it visible atomically.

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
import os
import sqlite3
import stat
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from threading import RLock
from typing import NamedTuple

from ringgossip._base.bit_set import BitSet, bits_of, without
from ringgossip._base.disks import threshold
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content import planes
from ringgossip.content.chunks import chunk_length, decompress, hash_bytes
from ringgossip.content.descent import is_overtaken
from ringgossip.content.kinds import check_arrival, jsonl
from ringgossip.content.kinds.folders import check_arrived_folder
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, PeerMisbehaved, StoreError
from ringgossip.storage.files.disk import (
    ChunkChanged,
    ChunkMissing,
    NoRoom,
    Signature,
    Steps,
    exchange,
    in_step,
    read_at,
    remove,
    rename_into,
    set_mtime,
    store_error,
    sync_folder,
)
from ringgossip.storage.files.folders import OlderFolder, folder_signature, rename_folder, set_mtimes
from ringgossip.storage.files.group_sync import GroupSync
from ringgossip.storage.files.places import Place, PlaceKind
from ringgossip.storage.files.sqlite_files import remove_journals
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.copies import PREVIOUS_SECONDS
from ringgossip.storage.holdings.damage import damaged_slot
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.incoming.displacing import make_way
from ringgossip.storage.incoming.growing import extend, find_prefix
from ringgossip.storage.incoming.hashed import save_hashed
from ringgossip.storage.incoming.in_place import NEEDED, InPlace, NotInPlace
from ringgossip.storage.incoming.partial import Keeper, Lender, Partial
from ringgossip.storage.incoming.reuse import Reuse, twin
from ringgossip.storage.incoming.spares import SPARE_FROM, Basis, IdleFile, Spares
from ringgossip.storage.index import tables
from ringgossip.storage.layout import ReplicaFolders, Space
from ringgossip.storage.snapshots.keeping import thin_superseded

_MIN_DELTA_RATIO = 4  # An estimate: deltas this many times smaller justify keeping the previous version.


class Arrival(NamedTuple):
    """A complete download; see `Store.finalise`."""

    record: Record
    keep_predecessor: bool = False
    as_predecessor: bool = False
    keep_file: str = ""


class Receiving:
    """All partial downloads. Thread-safe, but the calls for one root must be sequential."""

    def __init__(
        self,
        holdings: Holdings,
        space: Space,
        spares: Spares,
        on_problem: Callable[[str], None],
        on_tidy: Callable[[], None],
        in_place: bool,
    ) -> None:
        """`on_tidy` is called with the periodic cleanup, in its thread.

        `in_place` allows writing to replicas; safe only if no other machine reads our files.
        """
        self._holdings = holdings
        self._layout = holdings.layout
        self._index = holdings.index
        self._space = space
        self._on_problem = on_problem
        self._lock = RLock()
        self._open: dict[bytes, Partial] = {}
        self._plans: dict[bytes, Reuse] = {}
        self._spares = spares
        self._in_place = in_place
        self._updates = InPlace(holdings, space, in_place)

        def tidy() -> None:
            holdings.copies.forget_all_previous(PREVIOUS_SECONDS if space.is_plenty() else 0.0)
            holdings.old_folders.delete_due(is_room=space.is_plenty())
            thin_superseded(holdings)
            spares.tidy()
            on_tidy()

        self._keeper = Keeper(
            self._partials, self._index, tidy, lambda: save_hashed(holdings, spares), on_problem
        )

    def _partials(self) -> list[Partial]:
        with self._lock:
            return list(self._open.values())

    # --- starting ---------------------------------------------------------------------------------

    def restore(self, rows: list[tables.PartialRow]) -> None:
        """Register the partial files of an earlier process and reserve their space again."""
        for row in rows:
            self._spares.put(row)
            with contextlib.suppress(StoreError):
                self._space.reserve(row.record.root, row.record.size, self._layout.part(row.record.root))

    def reserve(self, record: Record) -> Manifest | None:
        """Reserve space for a version; return its manifest if it is stored. Raises `NoRoom`."""
        self._layout.replica_path(*record.key)  # Rejects an unsafe name up front.
        size, obstacle = record.size, ""
        try:
            if self._updates.suits(record):  # `begin` reserves the rest, once the changes are known.
                size = max(0, size - self._updates.replica(record).size)
        except NotInPlace as problem:
            obstacle = str(problem)
        self._reserve(record, size, self._spares.path_for(record), obstacle)
        return self._holdings.manifests.get(record.root, stale=True)

    def _reserve(self, record: Record, size: int, path: Path, obstacle: str = "") -> None:
        """Reserve space, deleting spares if need be. `obstacle` is what prevents an update in place."""
        try:
            self._space.reserve(
                *(record.root, size, path),
                lambda _: self._spares.evict(record) or self._holdings.old_folders.delete_due(at_once=True),
            )
        except OSError as problem:
            raise store_error(problem, f"{self._layout.data} cannot be checked for free space") from None
        except NoRoom:
            if not obstacle:
                raise
            raise NoRoom(
                f"no room for {size} bytes below {self._layout.data}, "
                f"and the replica cannot be updated in place: {obstacle}"
            ) from None

    def older(self, record: Record) -> Manifest | None:
        """Return the manifest of the delta base: the artifact's newest version here, else a relative."""
        for place in (*self._holdings.table.versions(record.key), *self._holdings.table.relatives(record)):
            if place.chunk_size == record.chunk_size and place.root != record.root:
                self._holdings.reader.is_unchanged(place)  # marks the place as lost if its file is missing
                if not place.forgotten:
                    return self._holdings.manifests.get(place.root)
        return None

    def begin(self, record: Record, manifest: Manifest, base: bytes, obstacle: str = "") -> tuple[int, int]:
        """Create or resume the partial file; return the chunks it has, and those that `copy` will try.

        `base` is the root of the delta base, or empty if chunks will not arrive as deltas.
        """
        root = record.root
        if manifest.root != root:
            raise StoreError(f"the manifest of {record.key.text} does not match its record")
        self._holdings.manifests.store(manifest, base)
        with self._lock:
            if root in self._open:
                raise StoreError(f"{record.key.text} is already being received")
        known = self._spares.pop(root)
        partial = lender = None
        try:
            basis = self._spares.begin(record, manifest) if known is None else None
            path = self._layout.part(root)
            lender = self._lender(record, manifest, basis, obstacle)
            older = self._older_folder(record) if record.is_folder else None
            nudge = self._keeper.nudge
            partial = Partial(record, manifest, path, known, nudge, basis, self._index, older, lender)
            partial.base = base
            row = partial.row()
            partial.row_committed = self._index.call(lambda database: tables.put_partial(database, row))
            plan = Reuse(self._holdings, partial, self._orphan(record), self._siblings(record))
        except BaseException:
            # Keep the file's state for the retry.
            if partial is not None:
                partial.close()
            elif lender is not None:
                lender.file.close()
            if known is not None:
                self._spares.put(known.row, known.hashed, known.signature)
            raise
        with self._lock:
            self._open[root] = partial
            if plan.planned.count:
                self._plans[root] = plan
            else:
                plan.close()
            first = len(self._open) == 1
        if first:
            self._keeper.nudge()
        return partial.have, plan.planned.as_int()

    def _lender(
        self, record: Record, manifest: Manifest, basis: Basis | None, obstacle: str
    ) -> Lender | None:
        """Open the replica whose chunks a download can borrow, if any, and reserve the space for the rest."""
        path = self._layout.part(record.root)
        if not is_database(record) or record.is_jsonl:
            self._space.move(record.root, path, lambda _: self._spares.evict(record))
            return find_prefix(self._holdings, record, manifest) if self._in_place else None
        try:
            try:
                if not obstacle and (basis is None or basis.whole is None) and self._updates.suits(record):
                    return self._updates.borrow(
                        record, manifest, lambda size: self._reserve(record, size, path)
                    )
            except NotInPlace as problem:
                obstacle = str(problem)
            self._reserve(record, record.size, path, obstacle)
        except StoreError:
            if basis is not None:
                os.close(basis.fd)
                self._spares.forget(record.root)
            raise
        return None

    def _older_folder(self, record: Record) -> OlderFolder | None:
        """Return the newest intact version of a folder that the store owns, for reusing its files."""
        if not self._is_newest(record):
            return None  # Hard links would give the newest version the file times of an older one.
        for place in self._holdings.table.versions(record.key):
            manifest = self._holdings.manifests.get(place.root)
            ours = place.kind is not PlaceKind.USER and place.chunk_size == record.chunk_size
            if ours and place.listing is not None and manifest is not None:
                signature, hashed = place.signature, place.hashed
                if self._holdings.reader.is_unchanged(place):
                    return OlderFolder(place.path, signature, place.listing, manifest, hashed)
        return None

    def _siblings(self, record: Record) -> list[Partial]:
        """Open and return the idle partial files of other versions of the same artifact."""
        opened = []
        for row in self._spares.of_artifact(record, held=False):
            manifest = self._holdings.manifests.get(row.record.root)
            path = self._layout.part(row.record.root)
            if manifest is not None and manifest.chunk_size == record.chunk_size and path.exists():
                with contextlib.suppress(StoreError):
                    idle = IdleFile(row)
                    opened.append(
                        Partial(row.record, manifest, path, idle, self._keeper.nudge, index=self._index)
                    )
        return opened

    def _orphan(self, record: Record) -> Path | None:
        """Return the replica's path if it holds a file unknown to the index, as after the index was lost."""
        path = self._layout.replica_path(*record.key)
        if any(place.path == path for place in self._holdings.table.versions(record.key)):
            return None
        if self._holdings.damage.damaged(record.key) is not None:
            return None
        return path if path.is_file() and not path.is_symlink() else None

    # --- filling -----------------------------------------------------------------------------

    def copy(self, root: bytes) -> Iterator[tuple[int, int]]:
        """Copy the chunks that are available locally; yield (copied, failed) bit sets."""
        with self._lock:
            plan = self._plans.pop(root, None)
        if plan is None:
            return
        try:
            yield from plan.copy()
        except ChunkMissing:
            return  # The download was cancelled; this is not a disk error.
        partial = self._open.get(root)
        if partial is not None:
            partial.orphan_inode = plan.orphan_inode
            if partial.claimed.count:
                partial.claimed = BitSet(0)
                row = partial.row()
                self._index.call(lambda database: tables.put_partial(database, row))

    def write(self, root: bytes, index: int, data: memoryview, hash_: bytes | None) -> bool | None:
        """Verify a chunk against the manifest, and against `hash_` if given, then write it.

        Data shorter than the chunk is compressed or a delta. Returns True if the chunk was written, False if
        it is wrong, and None if its delta base can no longer be read.

        Raises `ChunkMissing` if the download has ended, and `StoreError` on a disk error.
        """
        partial = self._open.get(root)
        if partial is None:
            raise ChunkMissing("it is no longer received")
        if index >= partial.manifest.chunk_count or len(data) > partial.length(index):
            return False
        if hash_ not in (None, partial.manifest.chunk_hash(index)):
            return False
        if len(data) == partial.length(index):
            return _write_valid(partial, index, data)
        # In an in-place update the file usually holds the base chunk, so one read serves both purposes.
        base = self._holdings.manifests.cached(partial.base)
        if base is not None and partial.began_with(base, index):
            old = partial.old_chunk(index)
            right = _write_valid(partial, index, _unpack(partial, index, data, memoryview(old)), old)
            if right or hash_bytes(old) == base.chunk_hash(index):
                return right
        try:
            older = self._older_chunk(partial.base, index)
        except StoreError:
            return None
        return _write_valid(partial, index, _unpack(partial, index, data, older))

    def _older_chunk(self, base: bytes, index: int) -> memoryview | None:
        """Return the delta base for chunk `index`; None if there is no base or it has no such chunk."""
        if not base:
            return None
        manifest = self._holdings.manifests.get(base)
        if manifest is None:
            raise ChunkMissing("the older version is gone")
        if index >= manifest.chunk_count:
            return None
        older = memoryview(bytearray(chunk_length(index, manifest.size, manifest.chunk_size)))
        self._holdings.reader.read(base, index, older)
        return older

    def read(self, root: bytes, index: int, view: memoryview) -> None:
        """Fill `view` with a chunk of a partial download; raises `ChunkMissing`."""
        partial = self._open.get(root)
        if partial is None:
            raise ChunkMissing("not here")
        partial.read(index, view)

    def length(self, root: bytes, index: int) -> int | None:
        partial = self._open.get(root)
        if partial is None:
            return None
        try:
            return partial.length(index)
        except IndexError as problem:
            raise ChunkMissing(str(problem)) from None

    # --- finishing --------------------------------------------------------------------------------

    def finalise(self, versions: Iterable[Arrival]) -> list[Path | Exception]:
        """Make complete downloads of different artifacts visible.

        Returns for each its path, `ArtifactRefused` if the content is invalid, or `StoreError`.
        """
        arrivals = list(versions)
        group = GroupSync(self._layout.partial, len(arrivals))
        with ReplicaFolders(self._layout) as folders:
            return in_step(self._finalise(arrival, folders, group) for arrival in arrivals)

    def _finalise(self, arrival: Arrival, folders: ReplicaFolders, group: GroupSync) -> Steps[Path]:
        record, keep_predecessor, as_predecessor, keep_file = arrival
        try:
            make_way(self._holdings, record)
        except OSError as problem:
            raise store_error(problem, f"{record.key.text} cannot be made visible") from None
        held = self._same_content(record)
        if held is not None and as_predecessor:
            return self._add_predecessor(record, held)
        if held is not None:
            return self._rename_version(record, held, keep_predecessor)
        partial = self._complete(record)
        if partial.lender is not None and partial.lender.replica is not None:
            partial.verify()
            try:
                return self._update(partial, NEEDED if keep_predecessor or as_predecessor else keep_file)
            except NotInPlace as problem:
                partial = self._begin_again(partial, str(problem))
        if partial.borrowed and not keep_predecessor and not as_predecessor:
            partial.verify()
            if (grown := extend(self._holdings, record, partial)) is not None:
                self.abandon(record.root, keep=False)
                self._spares.forget_older(record)
                return grown.path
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
        # A later epoch may have become visible since the core's decision.
        versions = (one for place in self._holdings.table.versions(record.key) for one in place.records)
        as_predecessor |= any(is_overtaken(record, one) for one in versions)
        if keep_predecessor and not as_predecessor:
            self._keep_visible(record)
        self._holdings.reader.keep_header(record, partial.path)
        try:
            place, before = yield from self._make_visible(record, partial, folders, as_predecessor)
        except OSError as problem:
            raise store_error(problem, f"{record.key.text} cannot be made visible") from None
        place.patched = partial.patched
        if as_predecessor:
            place.predecessors.add(record)
        yield from self._commit(record, place, before)
        for other in [] if before is None else list(before.records):
            if other.sequence == record.sequence:
                # The origin signed two contents for one sequence; all peers pick the same one.
                self._holdings.copies.drop(other)
        return self._finish(record, partial, place)

    def _finish(self, record: Record, partial: Partial, place: Place) -> Path:
        with self._lock:
            self._open.pop(record.root, None)
            self._plans.pop(record.root, None)
        partial.close()
        self._space.release(record.root)
        self._spares.forget_older(record, keep_held=True)
        self._became_visible(record, place)
        self.note_hashed(record)
        return place.path

    def note_hashed(self, record: Record) -> None:
        """Schedule `save_hashed`, because this version's file has arrived or become a spare."""
        if record.size >= threshold(SPARE_FROM):
            self._keeper.settle_soon()

    def _check(self, record: Record, partial: Partial) -> None:
        """Validate a download for its kind, and wait until the index has its row."""
        if record.is_jsonl:
            reason = jsonl.check_arrival(partial.path)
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

    def _update(self, partial: Partial, obstacle: str) -> Path:
        """Apply a redo file to its replica. Raises `NotInPlace`."""
        record, before = partial.record, self._holdings.table.before(partial.record)
        if obstacle or before is None:
            raise NotInPlace(obstacle or NEEDED)
        partial.flush(sync_file)
        self._check(record, partial)
        self._holdings.reader.keep_header(record, partial.path)
        self._index.ask(lambda database: self._holdings.manifests.ensure(database, record.root))
        place = self._updates.update(partial)
        with contextlib.suppress(OSError):
            remove(partial.path)
        self._spares.wanted[record.key] = before
        return self._finish(record, partial, place)

    def _begin_again(self, redo: Partial, obstacle: str) -> Partial:
        """Fill a spare or a new file from the redo file and the replica. Raises `NoRoom`."""
        record, root = redo.record, redo.record.root
        self._reserve(record, record.size, redo.path, obstacle)
        log.info("%s is not updated in place: %s", record.key.text, obstacle.partition(";")[0])
        with redo.handle() as fd:
            self.abandon(root, keep=False)
            self.begin(record, redo.manifest, redo.base, obstacle)
            for index in bits_of(without(redo.have, redo.borrowed)):
                view = memoryview(bytearray(redo.length(index)))
                with contextlib.suppress(OSError):  # The retry downloads it.
                    read_at(fd, view, index * record.chunk_size)
                self.write(root, index, view, None)
        for _ in self.copy(root):
            pass
        partial = self._complete(record)
        partial.patched = redo.patched
        return partial

    def _complete(self, record: Record) -> Partial:
        partial = self._open.get(record.root)
        if partial is None or not partial.written.full:
            raise StoreError(f"{record.key.text} is not complete")
        return partial

    def _became_visible(self, record: Record, place: Place) -> None:
        if place.kind is PlaceKind.REPLICA:
            if place.listing is not None:
                self.point_symlink(record, place)
            self._holdings.damage.repaired(record)

    def _keep_visible(self, record: Record) -> None:
        """Index the visible version as a predecessor before it is replaced, so that a crash keeps it."""
        before = self._holdings.table.before(record)
        place = None if before is None else self._holdings.table.version(before)
        if before is not None and place is not None and place.kind not in (PlaceKind.USER, PlaceKind.CLONE):
            self._index.ask(lambda database: tables.pin_holding(database, before))
            self._holdings.table.keep_as_predecessor(before)

    def _add_predecessor(self, record: Record, place: Place) -> Path:
        """Hold a kept predecessor in the file of another version that has the same content."""
        row = replace(self._holdings.copies.row(record, place), is_predecessor=True)
        self._index.ask(lambda database: tables.put_holding(database, row))
        place.predecessors.add(record)
        self._holdings.table.link(record, place)
        self.abandon(record.root, keep=False)
        return place.path

    def _make_visible(
        self, record: Record, partial: Partial, folders: ReplicaFolders, is_late: bool
    ) -> Steps[tuple[Place, Place | None]]:
        """Rename the file to its final path; return its place and that of the previous version."""
        if partial.folder is not None:
            return self._make_folder_visible(record, partial, is_late)
        path = self._layout.replica_path(*record.key)

        # An unindexed file at the path may be identical even if the chunks were copied from elsewhere.
        def orphan() -> int | None:
            return partial.orphan_inode or twin(self._orphan(record), partial)

        folder, before = folders.of(*record.key), None
        visible = (one for one in self._holdings.table.versions(record.key) if one.path == path)
        untouched = [one for one in visible if one.has_own_ctime()]
        if not is_late and self._is_newest(record):
            kind = PlaceKind.REPLICA
            before = self._retire_visible(record, orphan, path, folder, path.name)
        else:
            # The visible sequence never decreases, so a late older version goes to `<name>@<sequence>`.
            kind = PlaceKind.KEPT
            path = self._layout.replica_path(*record.key, kept=record.sequence)
        signature = partial.signature  # A reader may write to the file as soon as it is visible.
        assert signature is not None
        journals = self._holdings.copies.journals(record, path)
        remove_journals(journals)
        rename_into(folder, path.name, partial.path)
        remove_journals(journals)  # A reader of the old file may have created new ones meanwhile.
        found = Signature.of(os.stat(path.name, dir_fd=folder, follow_symlinks=False))
        if before is not None and before in untouched:
            before.note_own_ctime()
        yield
        folders.sync(folder)
        if found.inode != partial.inode:  # It was copied to another file system.
            return Place(kind, path, found, record.root, record.chunk_size).unverified(), before
        return Place(kind, path, signature, record.root, record.chunk_size, own_ctime=found.ctime), before

    def _make_folder_visible(
        self, record: Record, partial: Partial, is_late: bool
    ) -> tuple[Place, Place | None]:
        """Atomically rename a folder to `<name>@<sequence>`; return the same as `_make_visible`.

        The folder keeps that name, so a reader that opens its files one by one sees a single version.
        `<name>` is a symlink to the newest version (`point_symlink`).
        """
        assert partial.folder is not None and partial.folder.files is not None
        path = self._layout.replica_path(*record.key, kept=record.sequence)
        for other in self._holdings.table.versions(record.key):
            if other.path == path:
                # The origin signed two contents for one sequence; all peers pick the same one.
                for held in list(other.records):
                    self._holdings.copies.drop(held, force=True)
        with self._layout.replica_folder(*record.key, create=True) as (folder, _):
            self._holdings.old_folders.delete(path)  # An earlier copy of this version may await deletion.
            listing = partial.folder.files.listing
            signature = folder_signature(partial.path, listing)
            if signature is None:
                self.abandon(record.root, keep=False)
            if signature is None or partial.signature is None or not signature.same_file(partial.signature):
                raise StoreError(f"{partial.path} was changed by another program")
            if not self._exchange_folder(record, path, partial):
                rename_folder(partial.path, path)
            sync_folder(folder)
        place = Place(PlaceKind.KEPT, path, signature, record.root, record.chunk_size)
        if Signature.of(path.lstat()).inode != signature.inode:  # It was copied to another file system.
            place.unverified().signature = folder_signature(path, listing) or signature
        place.listing = listing
        return place, self._make_newest(record, place) if not is_late and self._is_newest(record) else None

    def _exchange_folder(self, record: Record, path: Path, partial: Partial) -> bool:
        """Move what is at `path` to damaged/; return whether the new folder took its place atomically."""
        assert partial.folder is not None and partial.folder.files is not None
        if not os.path.lexists(path):
            return False
        self._holdings.old_folders.rescue(path, partial.folder.files.listing)
        damaged = self._holdings.damage.damaged(record.key)
        slot = damaged_slot(damaged[0], record) if damaged and damaged[1].path == path else None
        exchanged = exchange(partial.path, path)
        moved = self._layout.set_aside(partial.path if exchanged else path, slot)
        if slot is None:
            self._on_problem(f"{path} was unknown to the index: moved to {moved}")
        return exchanged

    def _make_newest(self, record: Record, place: Place) -> Place | None:
        """Mark this folder as the newest version; return the place of the previous newest."""
        others = self._holdings.table.versions(record.key)
        before = next((other for other in others if other.kind is PlaceKind.REPLICA), None)
        if before is not None:
            before.kind = PlaceKind.KEPT
        place.kind = PlaceKind.REPLICA
        return before

    def point_symlink(self, record: Record, place: Place) -> None:
        """Atomically point the symlink `<name>` at this version of a folder.

        No symlink is created if the file system does not support it, or another artifact uses that path.
        """
        path = self._layout.replica_path(*record.key)
        link = path.with_name(f".{path.name}.link")
        try:
            if path.is_symlink() or not os.path.lexists(path):
                remove(link)
                path.parent.mkdir(parents=True, exist_ok=True)  # It is gone if the version was displaced.
                link.symlink_to(os.path.relpath(place.path, path.parent))
                link.rename(path)
        except OSError:
            return  # The symlink is optional: the API returns the real path.

    def _is_newest(self, record: Record) -> bool:
        return not any(
            place.kind is not PlaceKind.KEPT and held.key == record.key and held.sequence > record.sequence
            for place in self._holdings.table.versions(record.key)
            for held in place.records
        )

    def _same_content(self, record: Record) -> Place | None:
        """Return the place of another version with the same content, in which case only the record is new."""
        for place in self._holdings.table.versions(record.key):
            if place.root == record.root and place.own is None and place.kind is not PlaceKind.PREFIX:
                with contextlib.suppress(ChunkChanged):
                    self._holdings.reader.verify(place)
                    return place
        return None

    def _rename_version(self, record: Record, place: Place, keep_predecessor: bool) -> Path:
        shown = None
        if keep_predecessor:
            self._keep_visible(record)
        if place.kind is PlaceKind.KEPT and self._is_newest(record):
            try:
                shown = self._make_visible_again(record, place)
            except OSError as problem:
                raise store_error(problem, f"{record.key.text} cannot be made visible") from None
        if place.kind is PlaceKind.REPLICA and record.life.modified_ns:
            with self._holdings.reader.touching(self._holdings.table.versions(record.key)):
                if place.listing is None:
                    set_mtime(place.path, record.life.modified_ns)
                else:
                    set_mtimes(place.path, place.listing, record.life.modified_ns)
        moved = [] if shown is None else [self._holdings.copies.row(held, shown) for held in shown.records]
        before = [
            held
            for held in place.records
            if held.key == record.key and held.sequence < record.sequence and held not in place.predecessors
        ]
        # Earlier versions stay as history and share this file, until the core drops them.
        if record.life.versions > 1:
            moved += [self._holdings.copies.row(held, place) for held in before]
            before = []

        def work(database: sqlite3.Connection) -> None:
            tables.put_holding(database, self._holdings.copies.row(record, place))
            for row in moved:
                tables.put_holding(database, row)
            for held in before:
                tables.drop_holding(database, held)

        self._index.ask(work)
        self._holdings.table.link(record, place)
        for held in before:
            self._holdings.table.unlink(held)
        self._became_visible(record, place)
        self.abandon(record.root, keep=False)
        return place.path

    def _make_visible_again(self, record: Record, place: Place) -> Place | None:
        """Make a kept version visible again, because the newest version has the same content.

        Returns the same as `_retire_visible`. After a crash before the index is updated, the file is found at
        the replica's path, verified and reused.
        """
        if place.listing is not None:
            return self._make_newest(record, place)
        path = self._layout.replica_path(*record.key)
        with self._layout.replica_folder(*record.key, create=True) as (folder, base):
            before = self._retire_visible(record, lambda: None, path, folder, base)
            remove_journals(
                self._holdings.copies.journals(record, path)
                + self._holdings.copies.journals(record, place.path)
            )
            with self._holdings.renaming:
                os.rename(place.path, base, dst_dir_fd=folder)
                place.path, place.kind = path, PlaceKind.REPLICA
            sync_folder(folder)
        return before

    def _retire_visible(
        self, record: Record, orphan: Callable[[], int | None], path: Path, folder: int, base: str
    ) -> Place | None:
        """Link the visible version to `<name>@<sequence>` and return its place; move unknown files aside."""
        try:
            found = os.stat(base, dir_fd=folder, follow_symlinks=False)
        except FileNotFoundError:
            for place in self._holdings.table.versions(record.key):
                # Mark the missing copy as lost, or dropping it later would delete the new file at its path.
                self._holdings.reader.is_unchanged(place)
            return None
        if stat.S_ISDIR(found.st_mode) and self._has_replicas_in(path):
            raise StoreError(f"{path} is a folder: another artifact's name begins with {record.name!r}")
        for place in self._holdings.table.versions(record.key):
            if place.path != path:
                continue
            with self._holdings.renaming:
                try:
                    self._holdings.reader.inspect(place)
                except ChunkChanged:
                    break
                older = max(held.sequence for held in place.records if held.key == record.key)
                self._give_name(path, folder, base, f"{base}@{older}", found.st_ino)
                place.path, place.kind = path.with_name(f"{base}@{older}"), PlaceKind.KEPT
            return place
        if stat.S_ISREG(found.st_mode) and not found.st_size:
            return None  # SQLite creates an empty file when a reader opens a deleted replica.
        damaged = self._holdings.damage.damaged(record.key)
        if damaged is not None:
            # A folder at the replica's path belongs to the user, so it is never overwritten in damaged/.
            slot = None if stat.S_ISDIR(found.st_mode) else damaged_slot(damaged[0], record)
            self._layout.set_aside(path, slot, in_place=True)
        elif found.st_ino != orphan():
            moved = self._layout.set_aside(path, in_place=True)
            self._on_problem(f"{path} was unknown to the index: moved to {moved}")
        return None

    def _has_replicas_in(self, folder: Path) -> bool:
        """Return whether any stored or incoming replica has its path below `folder`."""
        coming = [self._layout.replica_path(*partial.record.key) for partial in self._partials()]
        held = [place.path for place in self._holdings.table.all_places()]
        return any(path.is_relative_to(folder) for path in held) or any(
            folder in path.parents for path in coming
        )

    def _give_name(self, path: Path, folder: int, base: str, kept: str, inode: int) -> None:
        with contextlib.suppress(FileNotFoundError):
            if os.stat(kept, dir_fd=folder, follow_symlinks=False).st_ino == inode:
                os.unlink(kept, dir_fd=folder)  # a hard link left by a crash
            else:
                self._layout.set_aside(path.with_name(kept))
        try:
            os.link(base, kept, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False)
        except OSError:
            # Without hard links, the path is briefly missing.
            os.rename(base, kept, src_dir_fd=folder, dst_dir_fd=folder)

    def _commit(self, record: Record, place: Place, before: Place | None) -> Steps[None]:
        rows = [self._holdings.copies.row(record, place)]
        if before is not None:
            rows += [self._holdings.copies.row(held, before) for held in before.records]

        def work(database: sqlite3.Connection) -> None:
            self._holdings.manifests.ensure(database, record.root)
            tables.drop_partial(database, record.root)
            _put_holdings(database, rows)

        committed = self._index.call(work)
        yield
        committed.result()
        self._holdings.table.link(record, place)

    def abandon(self, root: bytes, keep: bool) -> None:
        """Stop a download and release its reservation; with `keep`, retain verified chunks for resuming."""
        self._space.release(root)
        with self._lock:
            partial = self._open.pop(root, None)
            plan = self._plans.pop(root, None)
        if plan is not None:
            plan.close()
        if partial is None:
            if not keep:
                self._spares.forget(root)
            return
        if keep:
            try:
                partial.sync(self._index)
            except StoreError as problem:
                self._on_problem(str(problem))
            self._spares.put(partial.row(), partial.hashed)
        partial.close()
        if not keep:
            self._spares.forget(root)

    def close(self) -> None:
        """Sync and close all partial files."""
        self._keeper.close()
        for root in [partial.record.root for partial in self._partials()]:
            self.abandon(root, keep=True)


def _unpack(partial: Partial, index: int, frame: memoryview, older: memoryview | None) -> memoryview | None:
    """Decompress a chunk, with `older` as its delta base; return None if the frame is invalid."""
    length = partial.length(index)
    # A sender uses XOR only where it beats the other encodings, so its base is worth keeping at any ratio.
    partial.patched |= older is not None and (_MIN_DELTA_RATIO * len(frame) < length or planes.is_xor(frame))
    decode = planes.decode if planes.is_planes(frame) else decompress
    try:
        return memoryview(decode(frame, length, older))
    except PeerMisbehaved:
        return None


def _write_valid(partial: Partial, index: int, chunk: memoryview | None, old: bytes | None = None) -> bool:
    if chunk is None or hash_bytes(chunk) != partial.manifest.chunk_hash(index):
        return False
    partial.write(index, chunk, old)
    return True


def _put_holdings(database: sqlite3.Connection, rows: list[tables.HoldingRow]) -> None:
    for row in rows:
        tables.put_holding(database, row)
