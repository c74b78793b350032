"""Turn the whole files of earlier saves into entries of the history (`holdings/history.py`), and back.

Packing a version changes nothing in the index. After a crash, its row leads to the whole file if that is
still there, and else to the entry. So the order is:

    1. write the entry, from verified chunks, and sync it
    2. read it back through its chain, and compare every chunk with the manifest. A frame that is the
       reverse of one that we have received and verified is only compared with that
    3. give it the version's name, and sync that
    4. delete the whole file, or a folder after the delay of `holdings/old_folders.py`

Unpacking records the whole file in the row first, then renames it into place, and then deletes the entry.
"""

import contextlib
import math
import os
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache, partial
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip.content.chunks import chunk_length
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import (
    AnyFile,
    ChunkChanged,
    ChunkMissing,
    NoRoom,
    Signature,
    remove,
    rename_into,
    set_mtime,
    store_errors,
    sync_folder,
    write_at,
)
from ringgossip.storage.files.folders import (
    create_folder,
    folder_signature,
    remove_all,
    rename_folder,
    set_mtimes,
)
from ringgossip.storage.files.history_entries import Entry, EntryDamaged, write_entry
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind, packed_file
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.history import MAX_CHAIN, SHIFTED_LINKS
from ringgossip.storage.holdings.table import may_have_weights
from ringgossip.storage.holdings.version_links import count_version_links
from ringgossip.storage.index import tables
from ringgossip.storage.layout import Space
from ringgossip.weights import encodings, frames
from ringgossip.weights.floats import ShiftSearch

_EFFORT: Final = encodings.Effort(tries_floats=True)
_PROBES: Final = 8  # chunks that are encoded to estimate the size of an entry
_MAX_SHARE: Final = 0.75  # of its size. A version that would keep more is not worth the work.
_MAX_SENT_SHARE: Final = 0.5  # Without a base, bf16 takes two thirds.
_STEP_SECONDS: Final = 2.0  # Then the core is asked again.
# Packing gives way to transfers for these seconds, plus the time of its bytes at this rate. It cannot wait
# for ever: a trainer has to pack each save before the next but one, and a slow link is never idle.
_DEFER_SECONDS: Final = 10.0
_DEFER_RATE: Final = 50e6
_RETRY_SECONDS: Final = 60.0
_REPAIR_SECONDS: Final = 600.0  # How long a version waits for its lost base to be downloaded again.
_MAX_WAITING: Final = 4096
_NEW_FILE: Final = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class _Abandoned(StoreError):
    """The store is closing, or the version is needed as it is."""


class Packing:
    """Does the work on the history. Methods block. One thread calls `step`, and any calls `make_whole`."""

    def __init__(self, *, holdings: Holdings, space: Space, is_private: bool) -> None:
        """Unless `is_private`, other machines open our files by their paths, so all stay whole."""
        self._holdings = holdings
        self._table = holdings.table
        self._history = holdings.history
        self._space = space
        self._is_private = is_private
        self._is_open = True
        self._unpacking = Lock()
        self._requested: set[Record] = set()  # needed as whole files since `begin`
        self._swapping: Record | None = None
        self._replaced: dict[Record, Record] = {}  # our earlier saves, with their successors
        self._waiting_since = math.inf
        self._retry_at: dict[Record, float] = {}
        self._baseless_since: dict[StoredFile, float] = {}

    def close(self) -> None:
        """Let a running job end without changing anything."""
        with self._history.lock:
            self._is_open = False

    # --- choosing the work ------------------------------------------------------------------------

    def published(self, record: Record) -> None:
        """Note a new model of ours. The save before it becomes an entry, for workers that miss this one."""
        if (earlier := self._table.neighbour(record, later=False)) is not None:
            put_newest(self._replaced, earlier, record, _MAX_WAITING)

    def begin(self) -> None:
        """Call this before asking the core what the next `step` may pack. Never blocks."""
        self._requested = set()

    def has_work(self, packable: Iterable[Record]) -> bool:
        """Return whether `step` may find something to pack. Never blocks."""
        return bool(self._replaced or self._holdings.frames) or any(map(self._is_worth_trying, packable))

    def step(self, packable: Iterable[Record], needed: Iterable[Record], *, is_busy: bool) -> bool:
        """Work for a few seconds; return whether jobs may be left. While the peer `is_busy`, packing waits.

        The core allows the `packable` versions to be entries, and needs whole files of the `needed` ones.
        """
        self._check_chains()
        until = monotonic() + _STEP_SECONDS
        is_late = False
        for record, job in self._jobs(packable, needed, is_busy):
            if record not in self._retry_at or monotonic() >= self._retry_at[record]:
                self._try(record, job)
            if is_late := monotonic() >= until:
                break
        self._history.prune()
        self._holdings.frames.expire(self._is_whole)
        return is_late

    def _is_whole(self, root: bytes) -> bool:
        return any(stored.entry is None for stored in self._table.stored_files(root))

    def _try(self, record: Record, job: Callable[[], None]) -> None:
        try:
            job()
        except (OSError, StoreError) as problem:
            log.debug("the history of %s stays as it is: %s", record.key.text, problem)
            put_newest(self._retry_at, record, monotonic() + _RETRY_SECONDS, _MAX_WAITING)
            stored = self._table.version(record)
            if isinstance(problem, EntryDamaged) and stored is not None and stored.entry is not None:
                self._history.suspects[stored] = problem.chunk

    def _jobs(
        self, packable: Iterable[Record], needed: Iterable[Record], is_busy: bool
    ) -> Iterator[tuple[Record, Callable[[], None]]]:
        for record in needed:
            yield record, partial(self.make_whole, record)
        for stored in self._history.on_dropped_bases():
            for record in stored.records[:1]:
                yield record, partial(self._pack, record, stored)
        replaced = list(self._replaced)
        # The oldest first, so that each base is still a whole file.
        earlier = sorted(filter(self._is_worth_trying, packable), key=lambda one: one.attrs.published_at)
        if is_busy and self._may_wait([*replaced, *earlier]):
            return
        for record in replaced:
            yield record, partial(self._keep_sent, record)
        for record in earlier:
            if (whole := self._table.version(record)) is not None and whole.entry is None:
                yield record, partial(self._pack, record, whole)
        self._waiting_since = math.inf

    def _may_wait(self, records: list[Record]) -> bool:
        if not records:
            return False
        self._waiting_since = min(self._waiting_since, monotonic())
        timeout = _DEFER_SECONDS + sum(record.size for record in records) / _DEFER_RATE
        return monotonic() < self._waiting_since + timeout

    def _is_worth_trying(self, record: Record) -> bool:
        stored = self._table.version(record)
        if stored is None or not stored.kind.is_received or stored.stays_whole or not self._is_private:
            return False
        if stored.records != [record] or stored.predecessors or stored.gaps is not None:
            return False
        base = self._base_for(record) if may_have_weights(record) else None
        return base is not None and base.root not in self._holdings.on_loan

    def _base_for(self, record: Record) -> StoredFile | None:
        """Return the file of the next save, if we have received it."""
        successor = self._table.neighbour(record, later=True)
        base = None if successor is None else self._table.version(successor)
        if base is None or base.gaps is not None or base.chunk_size != record.chunk_size:
            return None
        return base if base.kind.is_received or base.entry is not None else None

    # --- packing ----------------------------------------------------------------------------------

    def _pack(self, record: Record, old: StoredFile) -> None:
        """Replace the whole file or the entry of a version by a new entry."""
        base = self._base_for(record)
        if base is not None and not self._is_safe_base(record, base):
            if old.entry is None and self._history.may_depend(record.root, base.root):
                raise _Abandoned("its successor is not ours alone, or has changed")
            base = None
        if old.entry is None and not self._holdings.reader.is_unchanged(old):
            raise _Abandoned("it has yet to be verified")
        manifest = self._manifest(record.root)
        later = None if base is None else self._manifest(base.root)
        reversed_frame = partial(self._reversed_frame, manifest, later, only_verified=True)
        frame_of = self._encoder(manifest, later, reversed_frame)
        share = _probe(manifest, frame_of)
        if old.entry is None and share > _MAX_SHARE:
            old.stays_whole = True
            return
        if self._space.room() < share * record.size:
            raise NoRoom("the disk has no room for its delta")
        with self._new_entry(manifest, b"" if base is None else base.root, frame_of) as entry:
            with open_fd(entry.path, os.O_RDWR | os.O_CLOEXEC) as fd:
                sync_file(fd)
            for index in self._indices(manifest):
                # A frame that has made the successor's chunk from this one needs no trial.
                known = reversed_frame(index)
                if known is None or known != entry.frames([index])[index]:
                    self._history.read(entry, manifest, index)
            try:
                self._swapping = record
                self._swap_in(record, old, entry, base)
            finally:
                self._swapping = None
        if base is not None:
            self._holdings.frames.stored_in_history(base.root)

    def _is_safe_base(self, record: Record, base: StoredFile) -> bool:
        if not self._history.may_depend(record.root, base.root):
            return False  # The entry then begins a new chain.
        if base.path.lstat().st_dev != self._holdings.layout.data.stat().st_dev:
            return False  # A dropped base is renamed into the history's folder.
        links = count_version_links(self._holdings.layout.data)
        if any(found.st_nlink > 1 + links[found.st_ino] for found in map(Path.lstat, _files_of(base))):
            return False  # A hard link may be the user's file.
        return self._holdings.reader.is_unchanged(base)

    def _swap_in(self, record: Record, old: StoredFile, entry: Entry, base: StoredFile | None) -> None:
        history = self._history
        with self._holdings.renaming, history.lock:
            is_gone = self._table.version(record) is not old or old.records != [record]
            if not self._is_open or is_gone or (old.entry is None and record in self._requested):
                raise _Abandoned("it is in use")
            if entry.base and base not in self._table.stored_files(entry.base):
                raise _Abandoned("its successor has gone")
            if entry.base in self._holdings.on_loan:
                raise _Abandoned("its successor has just been lent")
            entry.path = entry.path.rename(history.version_path(record))  # over the earlier entry, if any
            new = packed_file(entry, Signature.of(entry.path.lstat()))
            if old.entry is None:
                sync_folder(history.folder)
            if not self._holdings.copies.replace(old, new):
                raise _Abandoned("it is the base of a snapshot")
            history.add_version(new)
            if old.entry is not None:
                history.forget(old.entry)
                sync_folder(history.folder)  # Only now may its former base go.
            elif old.listing is not None:
                self._holdings.old_folders.add(old)
            else:
                remove(old.path)
        self._holdings.layout.remove_empty(old.path.parent)

    def _keep_sent(self, earlier: Record) -> None:
        """Make an entry of an earlier save of ours, and release that save's file."""
        later = self._replaced.pop(earlier)
        if earlier.chunk_size != later.chunk_size:
            return
        manifest = self._manifest(earlier.root)
        base = self._manifest(later.root)
        frame_of = self._encoder(
            manifest, base, partial(self._reversed_frame, manifest, base, only_verified=False)
        )
        share = _probe(manifest, frame_of)
        if share > _MAX_SENT_SHARE or not self._space.allows_reserve(int(share * earlier.size)):
            return
        with self._new_entry(manifest, later.root, frame_of) as entry, self._history.lock:
            if not self._is_open or not self._history.make_way_for_sent(earlier.root, later.root):
                return
            self._history.add_sent(entry, manifest, later)
        self._holdings.frames.stored_in_history(later.root)
        if self._table.is_previous(earlier):
            self._holdings.copies.forget_previous(earlier.key)

    def _reversed_frame(
        self, manifest: Manifest, base: Manifest | None, index: int, *, only_verified: bool
    ) -> bytes | None:
        """Return the frame of a chunk, if we have sent or received the one that made its successor."""
        length = chunk_length(index, manifest.size, manifest.chunk_size)
        if (
            base is None
            or index >= base.chunk_count
            or chunk_length(index, base.size, base.chunk_size) != length
        ):
            return None
        old = manifest.chunk_hash(index)
        frame = self._holdings.frames.get(base.root, index, old, only_verified=only_verified)
        return frames.reverse(frame) if frame is not None and frames.is_reversible(frame, length) else None

    def _encoder(
        self, manifest: Manifest, base: Manifest | None, known: Callable[[int], bytes | None]
    ) -> Callable[[int], bytes | memoryview]:
        """Return a function that makes the frame of a chunk from verified bytes, unless it is `known`."""
        search = ShiftSearch()

        @lru_cache(maxsize=3)
        def base_chunk(index: int) -> bytes | memoryview:
            assert base is not None
            return self._history.read(base.root, base, index) if 0 <= index < base.chunk_count else b""

        def frame_of(index: int) -> bytes | memoryview:
            has_base = base is not None and index < base.chunk_count
            if base is not None and has_base and base.chunk_hash(index) == manifest.chunk_hash(index):
                return b""
            if (frame := known(index)) is not None:
                return frame
            chunk = self._history.read(manifest.root, manifest, index)
            older = (lambda distance: base_chunk(index + distance)) if has_base else None
            return encodings.encode(chunk, older, _EFFORT, search) or chunk

        return frame_of

    @contextlib.contextmanager
    def _new_entry(
        self, manifest: Manifest, base: bytes, frame_of: Callable[[int], bytes | memoryview]
    ) -> Iterator[Entry]:
        """Write an entry under a temporary name, which is deleted afterwards."""
        temporary = self._history.temporary_path()
        entry = Entry(temporary, manifest.root, base, manifest.size, manifest.chunk_size, False, 0)
        try:
            with open_fd(temporary, _NEW_FILE, 0o600) as fd:
                write_entry(fd, entry, map(frame_of, self._indices(manifest)))
            yield entry
        finally:
            remove(temporary)

    def _indices(self, manifest: Manifest) -> Iterator[int]:
        for index in range(manifest.chunk_count):
            if not self._is_open:
                raise _Abandoned("the peer is stopping")
            yield index

    def _manifest(self, root: bytes) -> Manifest:
        manifest = self._holdings.manifests.get(root)
        if manifest is None:
            raise ChunkMissing("its manifest is gone")
        return manifest

    # --- unpacking --------------------------------------------------------------------------------

    def request(self, record: Record) -> bool:
        """Keep a running job from packing a version; return whether it needs `make_whole`. Never blocks."""
        if not may_have_weights(record):
            return False
        self._requested.add(record)
        # `_swap_in` announces itself before it looks at the requests, so one of the two sees the other.
        return self._swapping == record or self.is_packed(record)

    def make_whole(self, record: Record) -> None:
        """Give a version its whole file again, if it is an entry. Raises `StoreError`.

        That is `ChunkMissing` or `ChunkChanged` if its chain is damaged. Then either the version or its base
        has been reported as lost, so that it can be downloaded.
        """
        if not self.request(record):
            return
        with self._history.lock:  # A swap ends first.
            if not self.is_packed(record):
                return
        with store_errors(f"{record.key.text} cannot be restored from the history"), self._unpacking:
            try:
                self._unpack(record)
            except ChunkMissing:
                self._check_suspects()
                raise

    def is_packed(self, record: Record) -> bool:
        """Return whether a version is stored as an entry. Never blocks."""
        stored = self._table.version(record)
        return stored is not None and stored.entry is not None

    def _unpack(self, record: Record) -> None:
        if not self.is_packed(record):
            return
        if self._space.room() < record.size:
            self._space.request(record.size)
            raise NoRoom(f"no room to restore {record.key.text} from the history: free {record.size} bytes")
        temporary = self._history.temporary_path()
        try:
            restore = self._restore_folder if record.is_folder else self._restore_file
            self._swap_out(record, restore(record, temporary))
        finally:
            remove_all(temporary)

    def _restore_file(self, record: Record, path: Path) -> StoredFile:
        with open_fd(path, _NEW_FILE, 0o666) as fd:
            self._write_chunks(record, fd)
            set_mtime(fd, record.attrs.modified_ns)
            sync_file(fd)
        return StoredFile(
            StoredFileKind.KEPT, path, Signature.of(path.lstat()), record.root, record.chunk_size
        )

    def _restore_folder(self, record: Record, path: Path) -> StoredFile:
        listing = self._holdings.copies.listing(record)
        if listing is None:
            raise ChunkMissing("the list of its files is gone")
        with contextlib.closing(create_folder(path, listing)) as files:
            self._write_chunks(record, files)
            set_mtimes(path, listing, record.attrs.modified_ns)
            files.sync(names=True)
        signature = folder_signature(path, listing)
        if signature is None:
            raise StoreError(f"{path} was changed by another program")
        # The folder that was packed may still wait for its deletion.
        self._holdings.old_folders.delete(
            self._holdings.layout.replica_path(*record.key, kept=record.sequence)
        )
        return StoredFile(
            StoredFileKind.KEPT, path, signature, record.root, record.chunk_size, listing=listing
        )

    def _write_chunks(self, record: Record, target: AnyFile) -> None:
        buffer = memoryview(bytearray(record.chunk_size))
        for index in self._indices(self._manifest(record.root)):
            chunk = buffer[: record.size - index * record.chunk_size]
            self._holdings.reader.read(record.root, index, chunk)
            write_at(target, chunk, index * record.chunk_size)

    def _swap_out(self, record: Record, whole: StoredFile) -> None:
        """Give a restored file or folder its name, in place of the version's entry."""
        temporary = whole.path
        holdings = self._holdings
        layout = holdings.layout
        with holdings.renaming, self._history.lock:
            old = self._table.version(record)
            if not self._is_open or old is None or old.entry is None:
                raise _Abandoned(f"{record.key.text} has gone meanwhile")
            key = self._key_for_path(record)
            path = whole.path = layout.replica_path(*key, kept=record.sequence)
            whole.predecessors = old.predecessors
            holdings.index.ask(partial(tables.put_holding, row=holdings.copies.row(record, whole)))
            with layout.replica_folder(*key, create=True) as (folder, _):
                if os.path.lexists(path):
                    layout.set_aside(path)
                if record.is_folder:
                    rename_folder(temporary, path)
                else:
                    rename_into(folder, path.name, temporary)
                sync_folder(folder)
            holdings.copies.replace(old, whole)
            self._history.take(old)

    def _key_for_path(self, record: Record) -> ArtifactKey:
        """Return the version's key, or that of its `displaced_path` if a later artifact has taken its own."""
        layout = self._holdings.layout
        path = layout.replica_path(*record.key, kept=record.sequence)
        folders = path.parents[: record.name.count("/")]
        if os.path.lexists(path) or any(folder.is_symlink() or folder.is_file() for folder in folders):
            return record.key._replace(name=layout.displaced_path(record).name.rpartition("@")[0])
        return record.key

    # --- broken chains ----------------------------------------------------------------------------

    def _check_chains(self) -> None:
        """Give up the versions that cannot be read, unless a repair of their base may bring them back."""
        self._check_suspects()
        now = monotonic()
        baseless = [
            one for one in self._history.versions() if one.entry and not self._history.has_base(one.entry)
        ]
        self._baseless_since = {stored: self._baseless_since.get(stored, now) for stored in baseless}
        for stored, since in self._baseless_since.items():
            if now >= since + _REPAIR_SECONDS:
                with contextlib.suppress(ChunkChanged):
                    self._holdings.damage.lose(stored, f"{stored.path} depends on a version that was lost")

    def _check_suspects(self) -> None:
        for stored in list(self._history.suspects):
            if (index := self._history.suspects.pop(stored, None)) is not None:
                with contextlib.suppress(StoreError):
                    self.check_entry(stored, index)

    def check_entry(self, stored: StoredFile, index: int) -> None:
        """Find out why a chunk of an entry could not be read.

        Raises `ChunkChanged` if that loses its version or the whole file below it, and another `StoreError`
        if the fault may pass.
        """
        assert stored.entry is not None
        if (foundation := self._history.foundation(stored.entry)) is not None:
            self._rehash(foundation, index)
        try:
            self._history.read(stored.entry, self._manifest(stored.root), index)
        except EntryDamaged as problem:
            self._holdings.damage.lose(stored, f"{stored.path} cannot be restored: {problem}")

    def _rehash(self, whole: StoredFile, index: int) -> None:
        """Hash the chunks that a chain may need for chunk `index`. Damage starts a repair, and raises."""
        manifest = self._manifest(whole.root)
        reach = MAX_CHAIN // SHIFTED_LINKS
        buffer = memoryview(bytearray(whole.chunk_size))
        whole.unverified()
        for at in range(max(0, index - reach), min(manifest.chunk_count, index + reach + 1)):
            self._holdings.reader.read_stored(whole, at, buffer[: whole.size - at * whole.chunk_size])


def _files_of(stored: StoredFile) -> list[Path]:
    if stored.listing is None:
        return [stored.path]
    return [stored.path / entry.path for entry in stored.listing.entries if entry.is_file]


def _probe(manifest: Manifest, frame_of: Callable[[int], bytes | memoryview]) -> float:
    """Estimate the share of its size that a content keeps as an entry."""
    count = manifest.chunk_count
    indices = {(2 * probe + 1) * count // (2 * _PROBES) for probe in range(_PROBES)}
    whole = sum(min(manifest.chunk_size, manifest.size - index * manifest.chunk_size) for index in indices)
    return sum(len(frame_of(index)) for index in sorted(indices)) / whole
