"""Hashing a file on several cores."""

import errno
import io
import random
import threading

import pytest

from ringgossip.content.chunks import hash_stream
from ringgossip.errors import ArtifactRefused
from ringgossip.storage.files import hashing
from ringgossip.storage.files.hashing import Hashing, hash_file

CHUNK = 4096
DATA = random.Random(0).randbytes(50 * CHUNK + 7)
HASHES = hash_stream(io.BytesIO(DATA), len(DATA), CHUNK)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hashing, "usable_cores", lambda: 3)
    monkeypatch.setattr(hashing, "_PIECE_BYTES", 2 * CHUNK)
    monkeypatch.setattr(hashing, "_BYTES_PER_THREAD", CHUNK)


def read(view: memoryview, offset: int) -> int:
    return io.BytesIO(DATA[offset:]).readinto(view)


@pytest.mark.parametrize("chunk_size", [CHUNK, 4 * CHUNK])
@pytest.mark.parametrize("size", [0, 1, 8 * CHUNK, 40 * CHUNK + 1])
def test_hashes_equal_those_of_one_thread(size: int, chunk_size: int) -> None:
    with Hashing(read, size, chunk_size, start=CHUNK) as work:
        assert work.result() == hash_stream(io.BytesIO(DATA[CHUNK:]), size, chunk_size)


def test_each_core_reads_at_the_same_time() -> None:
    together, readers = threading.Barrier(3), set()

    def read_together(view: memoryview, offset: int) -> int:
        if threading.get_ident() not in readers:
            readers.add(threading.get_ident())
            together.wait(60)
        return read(view, offset)

    assert hash_file(read_together, len(DATA), CHUNK) == HASHES and len(readers) == 3


def test_progress_rises_to_the_size() -> None:
    offsets: list[int] = []
    with Hashing(read, len(DATA), CHUNK) as work:
        work.result(offsets.append)
    assert offsets == sorted(set(offsets)) and offsets[-1] == len(DATA)


def test_read_error_in_another_thread_reaches_the_caller() -> None:
    failed = threading.Event()

    def fail_first_piece(view: memoryview, offset: int) -> int:
        if offset == 0:
            failed.set()
            raise OSError(errno.EIO, "bad sector")
        return read(view, offset)

    with Hashing(fail_first_piece, len(DATA), CHUNK) as work:
        assert failed.wait(60)
        with pytest.raises(OSError, match="bad sector"):
            work.result()


def test_truncated_file_is_refused() -> None:
    with pytest.raises(ArtifactRefused, match="ended 5 bytes early"):
        hash_file(read, len(DATA) + 5, CHUNK)


def test_caller_hashes_alone_if_no_thread_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    class Refused(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    monkeypatch.setattr(hashing, "Thread", Refused)
    assert hash_file(read, len(DATA), CHUNK) == HASHES
