"""Store some chunks of a large content without holes, for file systems that charge a hole as data.

Delta, redo and undo files are normally sparse, with each chunk at its own offset. On MooseFS each of them
would count as a whole database. A dense file is read and written at the same offsets, but puts each chunk
into the next free slot:

    header | table | 1,024 slots | table | 1,024 slots | ...

The header and each table take 4 KiB. A table has one entry for each slot: the chunk's index plus one, or 0.
A chunk never moves, so a crash cannot harm what was synced before. As with a sparse file, the index says
which chunks count. A file without chunks may be empty, so that it fits on a full disk.
"""

import errno
import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.storage.files.disk import AnyFile, read_at, sync_data, write_at

DENSE_SUFFIX: Final = ".dense"  # of delta and undo files; a redo file is recognised by `is_dense_redo`

_MAGIC: Final = b"ringgossip dense 1\n"
_BLOCK_BYTES: Final = 4096
_ENTRY: Final = struct.Struct("<I")
_SLOTS: Final = _BLOCK_BYTES // _ENTRY.size


class DenseFile:
    """The chunks in the open dense file `fd`. Thread-safe, and others may read while one instance writes.

    Methods raise `OSError`. Only `close` closes `fd`.
    """

    def __init__(self, fd: int, chunk_size: int) -> None:
        self._fd = fd
        self._chunk_size = chunk_size
        self._slots: dict[int, int] = {}  # by the chunk's index
        self._next_slot = 0
        self._last_table = b""  # the one with the last entry
        self._is_loaded = False
        self._lock = Lock()

    @classmethod
    def create(cls, fd: int, chunk_size: int, root: bytes = b"") -> DenseFile:
        """Make an open file an empty dense one. A redo file names the `root` of its version."""
        if os.fstat(fd).st_size:
            os.ftruncate(fd, 0)
        if root:
            write_at(fd, memoryview(_MAGIC + root), 0)
        file = cls(fd, chunk_size)
        file._is_loaded = True
        return file

    def read_at(self, view: memoryview, offset: int, /) -> int:
        """Fill `view` from this offset of the content; return the bytes read before the first missing one."""
        filled = 0
        for index, within, piece in self._pieces(view, offset):
            with self._lock:
                if index not in self._slots:
                    self._load()  # An undo file gains chunks while peers read it.
                slot = self._slots.get(index)
            got = 0 if slot is None else read_at(self._fd, piece, self._slot_offset(slot) + within)
            filled += got
            if got < len(piece):
                break
        return filled

    def write_at(self, view: memoryview, offset: int, /) -> None:
        """Write `view` at this offset of the content."""
        for index, within, piece in self._pieces(view, offset):
            write_at(self._fd, piece, self._slot_offset(self._allocate(index)) + within)

    def sync(self, *, names: bool) -> None:
        sync_data(self._fd)

    def close(self) -> None:
        os.close(self._fd)

    def _pieces(self, view: memoryview, offset: int) -> Iterator[tuple[int, int, memoryview]]:
        """Split `view` by chunk; yield each chunk's index, the offset within it, and its part."""
        while view:
            index, within = divmod(offset, self._chunk_size)
            piece = view[: self._chunk_size - within]
            yield index, within, piece
            view, offset = view[len(piece) :], offset + len(piece)

    def _allocate(self, index: int) -> int:
        """Return a chunk's slot, which is the next free one if it has none yet."""
        with self._lock:
            if not self._is_loaded:
                self._load()
            if not self._slots:
                write_at(self._fd, memoryview(_MAGIC), 0)
            if index not in self._slots:
                # Whole blocks, because part of one may race with a read-ahead (see `disk.bypass_cache`).
                entries = self._last_table[: self._next_slot % _SLOTS * _ENTRY.size] + _ENTRY.pack(index + 1)
                self._last_table = entries.ljust(_BLOCK_BYTES, b"\0")
                write_at(self._fd, memoryview(self._last_table), self._table_offset(self._next_slot))
                self._slots[index] = self._next_slot
                self._next_slot += 1
            return self._slots[index]

    def _load(self) -> None:
        """Read the entries that were added since the last call."""
        if not self._is_loaded and os.pread(self._fd, len(_MAGIC), 0) not in (_MAGIC, b""):
            raise OSError(errno.EBADMSG, "its header is damaged")
        first = self._next_slot // _SLOTS * _SLOTS
        while table := os.pread(self._fd, _BLOCK_BYTES, self._table_offset(first)):
            table = table.ljust(_BLOCK_BYTES, b"\0")
            for slot, (entry,) in enumerate(_ENTRY.iter_unpack(table), first):
                if entry:
                    self._slots[entry - 1] = slot
                    self._next_slot = slot + 1
                    self._last_table = table
            first += _SLOTS
        self._is_loaded = True

    def _table_offset(self, slot: int) -> int:
        return _BLOCK_BYTES + slot // _SLOTS * (_BLOCK_BYTES + _SLOTS * self._chunk_size)

    def _slot_offset(self, slot: int) -> int:
        return self._table_offset(slot) + _BLOCK_BYTES + slot % _SLOTS * self._chunk_size


def prepare_target(fd: int, size: int, chunk_size: int, *, is_dense: bool, keeps_chunks: bool) -> AnyFile:
    """Return an open file, ready for chunks of a content of `size` bytes. Raises `OSError`.

    `keeps_chunks`: the file is in this format already, and the caller relies on what it has.
    """
    if not is_dense:
        os.ftruncate(fd, size)
        return fd
    return DenseFile(fd, chunk_size) if keeps_chunks else DenseFile.create(fd, chunk_size)


def has_redo_header(fd: int, root: bytes) -> bool:
    """Return whether the open partial file of `root` is dense. No content can contain its own root."""
    return os.pread(fd, len(_MAGIC + root), 0) == _MAGIC + root


def is_dense_redo(path: Path, root: bytes) -> bool:
    """Like `has_redo_header`; False if the file cannot be read."""
    with suppress(OSError), open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        return has_redo_header(fd, root)
    return False
