"""Hash the chunks of a file on several cores.

Threads take the pieces in order, so the disk sees nearly sequential reads. Reading and hashing release the
GIL. The caller's thread takes part, and does all the work if the file is small or no thread can be started.
"""

from collections.abc import Callable, Iterator
from threading import Lock, Thread
from typing import Final, Self

from ringgossip._base.cores import usable_cores
from ringgossip.content.chunk_spans import split_span
from ringgossip.content.chunks import HASH_BYTES, check_chunk_size, chunk_count, hash_chunks, truncated
from ringgossip.storage.files.disk import WRITE_BEHIND_BYTES, begin_to_write, write_at

_PIECE_BYTES: Final = 1 << 20  # Stays in a core's cache between the read and the hash.
_BYTES_PER_THREAD: Final = 4 << 20  # An estimate: less does not repay a thread and its buffer.
_MAX_THREADS: Final = 8  # An estimate: together they are faster than a disk.

ReadAt = Callable[[memoryview, int], int]  # like `disk.read_at`; called from several threads
OnChunk = Callable[[int, memoryview, bytes], None]  # gets a chunk's index, bytes and hash; likewise


class Hashing:
    """Hashes `size` bytes from `start` on, while the `with` block does other work.

    No read outlasts the block, so the caller may then close the file.
    """

    def __init__(
        self, read: ReadAt, size: int, chunk_size: int, start: int = 0, on_chunk: OnChunk | None = None
    ) -> None:
        self._on_chunk = on_chunk
        self._read = read
        self._size = size
        self._chunk_size = check_chunk_size(chunk_size)
        self._start = start
        self._piece_bytes = max(chunk_size, _PIECE_BYTES)
        self._hashes = bytearray(HASH_BYTES * chunk_count(size, chunk_size))
        self._offsets = iter(range(0, size, self._piece_bytes))
        self._lock = Lock()
        self._threads: list[Thread] = []
        self._errors: list[BaseException] = []
        self._is_stopped = False

    def __enter__(self) -> Self:
        for _ in range(min(usable_cores(), _MAX_THREADS, self._size // _BYTES_PER_THREAD) - 1):
            # A daemon thread, so that a hung disk cannot keep the program from exiting.
            thread = Thread(target=self._assist, name="ringgossip-hash", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # Containers may limit threads.
                break
            self._threads.append(thread)
        return self

    def __exit__(self, *_: object) -> None:
        self._is_stopped = True
        self._join()

    def result(self, progress: Callable[[int], None] = lambda _: None) -> bytes:
        """Hash what is left, and return the concatenated hashes. `progress` gets offsets, in this thread.

        Raises what a read raised, or `ArtifactRefused` if the file ends early.
        """
        end = 0
        for end in self._hash_pieces():
            progress(self._start + end)
        self._join()
        if self._errors:
            raise self._errors[0]
        if end < self._size:  # Another thread had the last piece.
            progress(self._start + self._size)
        return bytes(self._hashes)

    def _join(self) -> None:
        for thread in self._threads:
            thread.join()

    def _assist(self) -> None:
        try:
            for _ in self._hash_pieces():
                pass
        except BaseException as error:
            self._errors.append(error)
            self._is_stopped = True

    def _take_piece(self) -> int | None:
        with self._lock:
            return None if self._is_stopped else next(self._offsets, None)

    def _hash_pieces(self) -> Iterator[int]:
        """Hash pieces until none is left; yield the end of each."""
        buffer = memoryview(bytearray(min(self._piece_bytes, self._size)))
        for offset in iter(self._take_piece, None):
            piece = buffer[: self._size - offset]
            count = self._read(piece, self._start + offset)
            if count < len(piece):
                raise truncated(self._size - offset - count)
            hashes = hash_chunks(piece, self._chunk_size)
            at = offset // self._chunk_size * HASH_BYTES
            self._hashes[at : at + len(hashes)] = hashes
            if self._on_chunk is not None:
                self._report_chunks(self._on_chunk, offset, piece, hashes)
            yield offset + count

    def _report_chunks(self, on_chunk: OnChunk, offset: int, piece: memoryview, hashes: bytes) -> None:
        first = (self._start + offset) // self._chunk_size
        for index, chunk in split_span(first, piece, self._chunk_size):
            at = (index - first) * HASH_BYTES
            on_chunk(index, chunk, hashes[at : at + HASH_BYTES])


def also_writing(read: ReadAt, copy: int) -> ReadAt:
    """Return a reader that writes what it reads to the same position in the file `copy`."""
    writing = Lock()  # Concurrent writes to one file spin in the kernel. Other threads hash meanwhile.

    def read_and_write(view: memoryview, offset: int) -> int:
        count = read(view, offset)
        with writing:
            write_at(copy, view[:count], offset)
        if (offset + count) // WRITE_BEHIND_BYTES > offset // WRITE_BEHIND_BYTES:
            begin_to_write(copy)
        return count

    return read_and_write


def hash_file(read: ReadAt, size: int, chunk_size: int) -> bytes:
    """Return the concatenated hashes of the first `size` bytes; raises like `Hashing.result`."""
    with Hashing(read, size, chunk_size) as hashing:
        return hashing.result()
