"""Read verified chunks of our copies, and detect changes by other programs.

`inspect` compares a file's size, modification time and inode with what we recorded. If they differ, the file
becomes `unsure`: every chunk is hashed again before it is used, and `verify` hashes the rest. Otherwise a
chunk that this process wrote or hashed, or that `incoming/hashed.py` restored, is trusted. A user's own file
is hashed at every read; `recently_hashed.py` has the one way around that.
"""

import contextlib
import errno
import math
import os
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from ringgossip._base.bit_set import BitSet
from ringgossip._base.clock import monotonic
from ringgossip._base.text import bytes_text
from ringgossip.content.chunk_spans import split_span
from ringgossip.content.chunks import chunk_length, hash_bytes
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import PASSING, ChunkChanged, ChunkMissing, prefetch, read_at, store_error
from ringgossip.storage.files.history_entries import Entry, EntryDamaged
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings.copies import LocalCopies
from ringgossip.storage.holdings.damage import Damage
from ringgossip.storage.holdings.table import StoredFiles, is_database
from ringgossip.storage.index import tables


def _is_lost(stored: StoredFile, problem: OSError) -> bool:
    """Return whether a read error is permanent, so that the file counts as lost."""
    if stored.kind in (StoredFileKind.USER, StoredFileKind.LIVE):
        # A user's file stays published: it may become readable again, and there is no better copy.
        return problem.errno in (errno.ENOTDIR, errno.ELOOP, errno.EISDIR)
    if isinstance(problem, PermissionError):
        # An unreadable file counts as lost only if we can write to its folder to download it again.
        return os.access(stored.path.parent, os.W_OK)
    return problem.errno not in PASSING


class Reader:
    """All verified reads of stored copies go through this class. Thread-safe."""

    def __init__(self, *, table: StoredFiles, copies: LocalCopies, damage: Damage) -> None:
        self._table = table
        self._copies = copies
        self._damage = damage

    def await_base(self, root: bytes) -> StoredFile | None:
        """Return a full snapshot of `root` for use as a delta base, if any; it is kept until `base_taken`."""
        for stored in self._table.stored_files(root):
            self.is_unchanged(stored)
        return self._table.hold_base(root)

    def read(self, root: bytes, index: int, view: memoryview) -> None:
        """Fill `view` with a verified chunk of a complete content.

        Raises `ChunkMissing` if no file has it, and `ChunkChanged` if this read found the last copy damaged.
        """
        problem: StoreError = ChunkMissing("not here")
        for _ in range(3):
            stored_files = self._table.stored_files(root)
            for stored in stored_files:
                try:
                    return self.read_stored(stored, index, view)
                except StoreError as failure:
                    problem = failure
            if stored_files == self._table.stored_files(root):
                break
        raise problem

    def read_span(self, root: bytes, first: int, view: memoryview) -> bool:
        """Fill `view` with verified adjacent chunks in one read; False if each needs its own `read`."""
        for stored in self._table.stored_files(root):
            if stored.own is None and stored.listing is None:  # One file holds all chunks.
                with contextlib.suppress(StoreError):
                    verified = stored.verified
                    self.read_file(stored, first, view)
                    self.inspect(stored)
                    for index, chunk in split_span(first, view, stored.chunk_size):
                        self._verify(stored, verified, index, chunk)
                    return True
        return False

    def length(self, root: bytes, index: int) -> int | None:
        """Return the length of a chunk, or None if the root is not stored here."""
        stored_files = self._table.stored_files(root)
        if not stored_files:
            return None
        try:
            return chunk_length(index, stored_files[0].size, stored_files[0].chunk_size)
        except IndexError as problem:
            raise ChunkMissing(str(problem)) from None

    def read_stored(self, stored: StoredFile, index: int, view: memoryview) -> None:
        """Like `read`, from one stored file."""
        if stored.lacks(index):
            raise ChunkMissing("its file is skipped here")
        if stored.entry is not None:
            return self._read_packed(stored, stored.entry, index, view)
        if stored.kind is StoredFileKind.UNDO and stored.own is not None and index not in stored.own:
            return self._read_successor(stored, index, view)
        verified = stored.verified  # `inspect` replaces the set when the file changes.
        if stored.own is not None and index not in stored.own:
            if stored.source is not None:
                return self._read_source(stored, stored.source, index, view)
            assert stored.base is not None
            if not self._table.stored_files(stored.base):
                return self._damage.lose(stored, f"{stored.path} is a delta whose base snapshot is gone")
            self.read(stored.base, index, view)
        else:
            self.read_file(stored, index, view)
            # Check for modification after the read, so that a write during the read is noticed.
            self.inspect(stored, index)
        return self._verify(stored, verified, index, view)

    def _verify(self, stored: StoredFile, verified: BitSet | None, index: int, view: memoryview) -> None:
        """Hash a chunk unless it is trusted; `verified` is the file's set from before the read."""
        if stored.verified is not verified or not stored.is_verified(index):
            if not self.matches(stored.root, index, view):
                return self._damage.lose(
                    stored, f"{stored.path} was changed: chunk {index} is not what was signed"
                )
            if verified is not None:
                verified.add(index)
        return None

    def _read_packed(self, stored: StoredFile, entry: Entry, index: int, view: memoryview) -> None:
        manifest = self._copies.manifests.get(stored.root)
        if manifest is None:
            raise ChunkMissing("not here")
        try:
            view[:] = self._copies.history.read(entry, manifest, index)
        except EntryDamaged as problem:
            # The fault may be that of a later version, which a repair can fix.
            self._copies.history.suspects[stored] = index
            raise ChunkMissing(str(problem)) from None

    def _read_source(self, overlay: StoredFile, source: StoredFile, index: int, view: memoryview) -> None:
        """Fill `view` with a verified chunk from the user's file below an overlay."""
        try:
            with self._copies.files.get(source) as fd:
                got = read_at(fd, view, index * overlay.chunk_size)
        except FileNotFoundError, NotADirectoryError:
            return self._damage.lose(overlay, f"{source.path} is gone", by_user=True)
        except OSError as problem:
            self._copies.files.reopen(source)
            return self._unreadable(source, problem)
        if got == len(view) and self._has_hash(overlay.root, index, hash_bytes(view)):
            return None
        reason = f"{source.path} has changed, and this disk has no room for a snapshot of it"
        if overlay.predecessors:
            self._damage.lose(overlay, reason, by_user=True)
        # The version stays: its other chunks are most of what a receiver needs for the next one.
        overlay.overwritten_at = min(overlay.overwritten_at, monotonic())
        raise ChunkMissing(f"{reason}: free {bytes_text(overlay.size)}")

    def _read_successor(self, undo: StoredFile, index: int, view: memoryview) -> None:
        """Read a chunk that an undo file lacks from a later version of its replica."""
        for _ in range(2):  # An update in place may finish meanwhile.
            versions = (one for key in self._table.keys_of(undo.root) for one in self._table.versions(key))
            for stored in versions:
                if stored.own is None or index in stored.own:
                    with contextlib.suppress(OSError, StoreError), self._copies.files.get(stored) as fd:
                        read_at(fd, view, index * undo.chunk_size)
                        if self.matches(undo.root, index, view):
                            return
        raise ChunkMissing("a later version has replaced it")

    def read_file(self, stored: StoredFile, index: int, view: memoryview) -> None:
        """Fill `view` with an unverified chunk of exactly this file; a permanent error loses the file."""
        try:
            try:
                with self._copies.files.get(stored) as fd:
                    got = read_at(fd, view, index * stored.chunk_size)
            except OSError as problem:
                if problem.errno != errno.ESTALE:
                    raise
                self._copies.files.reopen(stored)  # The file server restarted, or the file handle changed.
                with self._copies.files.get(stored) as fd:
                    got = read_at(fd, view, index * stored.chunk_size)
        except ChunkChanged as problem:
            return self._damage.lose(stored, str(problem))
        except OSError as problem:
            return self._unreadable(stored, problem)
        return None if got == len(view) else self._damage.lose(stored, f"{stored.path} was truncated")

    def _unreadable(self, stored: StoredFile, problem: OSError) -> None:
        """Raise `ChunkChanged` if this error loses the file, otherwise `StoreError`."""
        if isinstance(problem, FileNotFoundError):
            self._damage.lose(stored, f"{stored.path} is gone")
        reason = store_error(problem, f"{stored.path} cannot be read")
        if _is_lost(stored, problem):
            self._damage.lose(stored, str(reason))
        if not stored.complained:
            stored.complained = True  # Report once, so that repeated requests do not flood the log.
            self._copies.on_problem(str(reason))
        raise reason from None

    def matches(self, root: bytes, index: int, view: memoryview) -> bool:
        """Return whether `view` is this chunk. First undoes, in `view`, a reader's switch to WAL mode."""
        if self._has_hash(root, index, hash_bytes(view)):
            return True
        if index or not sqlite_files.is_database(view):
            return False
        header = self._copies.index.read(partial(tables.header, root=root))
        if header is None:
            return False
        sqlite_files.undo_mode_switch(view, header)
        return self._has_hash(root, index, hash_bytes(view))

    def _has_hash(self, root: bytes, index: int, hash_: bytes) -> bool:
        if self._copies.manifests.has_chunk(root, index, hash_):
            return True
        manifest = self._copies.manifests.get(root)  # raises if the index, not the file, is damaged
        return manifest is not None and hash_ == manifest.chunk_hash(index)

    def keep_header(self, record: Record, path: Path) -> None:
        """Store the header of a database for `matches`; call this before a reader can find `path`."""
        if is_database(record):
            with contextlib.suppress(OSError), path.open("rb", buffering=0) as file:
                self.put_header(record, file.read(sqlite_files.HEADER_BYTES))

    def put_header(self, record: Record, header: bytes) -> None:
        """Like `keep_header`, for a header that the caller has read."""
        if sqlite_files.is_database(memoryview(header)):
            self._copies.index.call(partial(tables.put_header, root=record.root, header=header))

    def prefetch(self, root: bytes, indices: Sequence[int]) -> None:
        """Start read-ahead of these chunks of a content, which delta coding will read one by one."""
        for stored in self._table.stored_files(root)[:1]:
            inside = [index for index in indices if index * stored.chunk_size < stored.size]
            if stored.own is not None and stored.base is not None:
                self.prefetch(stored.base, [index for index in inside if index not in stored.own])
                inside = [index for index in inside if index in stored.own]
            with contextlib.suppress(OSError, StoreError), self._copies.files.get(stored) as fd:
                prefetch(fd, inside, stored.chunk_size)

    def inspect(self, stored: StoredFile, chunk: int | None = None) -> None:
        """Compare our file with its signature, without reading it; of a folder only `chunk`'s files.

        A changed file becomes `unsure`. Raises `ChunkChanged` if it is missing or has another size,
        and `StoreError` if the disk fails for now.
        """
        with contextlib.suppress(OSError):
            if stored.kind is StoredFileKind.USER or stored.is_unmodified(chunk):
                return None
        with self._copies.renaming, stored.rewriting:
            if stored.kind in (StoredFileKind.PREFIX, StoredFileKind.UNDO):
                return None  # Its file grows, so each read is hashed instead.
            try:
                found, entries = stored.inspect()
            except OSError as problem:
                return self._unreadable(stored, problem)
            if found is None or found.size != stored.size:
                what = "size or type" if stored.listing is None else "files"
                return self._damage.lose(stored, f"{stored.path} was changed by another program (its {what})")
            if not found.same_file(stored.signature):
                self._copies.files.reopen(stored)
                stored.unverified().unsure, stored.signature = True, found
                self._table.add_unsure(stored)
            stored.entry_signatures = entries
        return None

    def is_unchanged(self, stored: StoredFile) -> bool:
        """Return whether a stored file is known to be intact, without reading it."""
        try:
            self.inspect(stored)
            unchanged = stored.kind is not StoredFileKind.USER or stored.is_unmodified(None)
        except OSError, StoreError:
            return False
        if stored.base is not None and not any(map(self.is_unchanged, self._table.stored_files(stored.base))):
            return False
        if stored.entry is not None and not self._copies.history.has_base(stored.entry):
            return False
        is_undo = stored.kind is StoredFileKind.UNDO
        return unchanged and not stored.unsure and not stored.forgotten and not is_undo

    def verify(self, stored: StoredFile, budget: float = math.inf) -> int:
        """Inspect a stored file and, if it is `unsure`, hash about `budget` bytes of it; return how many.

        It stops being `unsure` when all chunks are verified. Raises as `inspect`.
        """
        self.inspect(stored)
        if not stored.unsure:
            return 0
        verified = stored.verified or stored.unverified().verified
        assert verified is not None
        buffer, length = memoryview(bytearray(min(stored.chunk_size, stored.size))), 0
        for index in verified.missing():
            if stored.forgotten or stored.verified is not verified or length >= max(1, budget):
                return length
            if stored.stores(index):
                view = buffer[: chunk_length(index, stored.size, stored.chunk_size)]
                self.read_stored(stored, index, view)
                length += len(view)
        with self._copies.renaming:
            self.inspect(stored)
            if stored.verified is verified and not stored.forgotten:
                stored.unsure = False
                self._copies.recognise(stored)
        return length

    @contextlib.contextmanager
    def touching(self, stored_files: Sequence[StoredFile]) -> Iterator[None]:
        """Let the caller set the times of these files without making them `unsure`."""
        with self._copies.renaming:
            unchanged = [stored for stored in stored_files if self.is_unchanged(stored)]
            yield
            for stored in unchanged:
                with contextlib.suppress(OSError):
                    found, entries = stored.inspect()
                    if (
                        found is not None
                        and found.size == stored.size
                        and not found.same_file(stored.signature)
                    ):
                        stored.signature, stored.entry_signatures = found, entries
                        for record in list(stored.records):
                            self._copies.index.call(
                                partial(tables.put_holding, row=self._copies.row(record, stored))
                            )
