"""The five verbs that a bucket must support, their errors, and request counting.

A backend needs no conditional writes, no copy and no rename. Its methods may be called from several threads.
"""

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Final, NamedTuple, Protocol

from ringgossip.errors import OperationFailed

Bytes = bytes | memoryview

PAGE: Final = 1000  # keys per listing, which is S3's limit
PART_BYTES: Final = 8 * 2**20  # per request, in both directions
_MAX_PARTS: Final = 9000  # S3 allows 10,000


class BucketError(OperationFailed):
    """The bucket is unreachable or refuses a request. The message never contains a credential."""


class Refused(OperationFailed):
    """The bucket works, but does not take this object, for example because of its name or size."""


class Missing(OperationFailed):
    """The bucket works, but has no object with this key."""


class Listed(NamedTuple):
    """An object in a listing. `modified` is in Unix seconds, by the bucket's clock."""

    key: str
    size: int
    modified: float


class Backend(Protocol):
    """An object store. Keys are relative and '/'-separated. Any method may raise `BucketError`."""

    def put(self, key: str, data: Iterable[Bytes], size: int) -> None:
        """Write an object of `size` bytes atomically and durably. An exception from `data` propagates."""

    def get(self, key: str, start: int, length: int) -> Bytes:
        """Return a range of an object; fewer bytes if it ends earlier. Raises `Missing`."""

    def size(self, key: str) -> int | None:
        """Return the size of an object, or None if it does not exist."""

    def list(self, folder: str, after: str = "") -> list[Listed]:
        """Return the first `PAGE` objects below `folder` whose keys sort after `after`, in order."""

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""


def part_bytes(size: int) -> int:
    """Return the part size for uploading an object of `size` bytes."""
    return max(PART_BYTES, -(-size // _MAX_PARTS))


class Counted:
    """A backend that counts requests and bytes. Retries inside the client are not seen."""

    def __init__(
        self, backend: Callable[[], Backend], pace: Callable[[int], int] = lambda all_: all_
    ) -> None:
        """`backend` opens the backend: at first use, and again after an error, since keys may have changed.

        `pace(length)` is called before bytes are uploaded. It returns how many of them may go now; it may
        block, or raise to end the upload.
        """
        self._open = backend
        self._backend: Backend | None = None
        self._pace = pace
        self._lock = threading.Lock()
        self.requests = dict.fromkeys(("put", "get", "head", "list", "delete"), 0)
        self.bytes_uploaded = self.bytes_downloaded = 0

    def _call[T](self, verb: str, call: Callable[[Backend], T], requests: int = 1) -> T:
        with self._lock:
            backend = self._backend = self._backend or self._open()
            self.requests[verb] += requests
        try:
            return call(backend)
        except BucketError:
            self._backend = None
            raise

    def put(self, key: str, data: Iterable[Bytes], size: int) -> None:
        def paced() -> Iterator[Bytes]:
            for piece in data:
                while piece:
                    length = self._pace(len(piece))
                    with self._lock:
                        self.bytes_uploaded += length
                    yield piece if length == len(piece) else piece[:length]
                    piece = memoryview(piece)[length:]

        parts = -(-size // part_bytes(size))
        self._call("put", lambda backend: backend.put(key, paced(), size), 1 if parts <= 1 else parts + 2)

    def get(self, key: str, start: int, length: int) -> Bytes:
        data = self._call("get", lambda backend: backend.get(key, start, length))
        with self._lock:
            self.bytes_downloaded += len(data)
        return data

    def size(self, key: str) -> int | None:
        return self._call("head", lambda backend: backend.size(key))

    def list(self, folder: str, after: str = "") -> list[Listed]:
        return self._call("list", lambda backend: backend.list(folder, after))

    def delete(self, key: str) -> None:
        self._call("delete", lambda backend: backend.delete(key))


def listing(backend: Backend, folder: str, after: str = "") -> Iterator[Listed]:
    """Yield the objects below `folder` in order, requesting each page only when it is needed."""
    while True:
        page = backend.list(folder, after)
        yield from page
        if len(page) < PAGE or page[-1].key <= after:
            return
        after = page[-1].key


def prefetched[A, T](work: Callable[[A], T], items: Iterable[A], threads: int) -> Iterator[T]:
    """Like `map`, but work on up to `threads` items ahead of the consumer, to hide the latency of requests.

    The threads are daemons, unlike those of `ThreadPoolExecutor`: a hung request must not delay an exit.
    """
    if threads <= 1:
        yield from map(work, items)
        return
    todo: queue.SimpleQueue[tuple[A, Future[T]] | None] = queue.SimpleQueue()

    def serve() -> None:
        while (job := todo.get()) is not None:
            try:
                job[1].set_result(work(job[0]))
            except Exception as error:
                job[1].set_exception(error)
            del job  # An idle thread must not keep its last result in memory.

    pending: deque[Future[T]] = deque()
    started = 0
    try:
        for item in items:
            if started < threads:
                threading.Thread(target=serve, name="ringgossip-bucket-request", daemon=True).start()
                started += 1
            pending.append(Future())
            todo.put((item, pending[-1]))
            if len(pending) > threads:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
    finally:
        for _ in range(started):
            todo.put(None)
