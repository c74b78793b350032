"""Read and queue the chunk bodies that a link sends.

The core grants few chunks at a time, so the outgoing queue is short. The next chunks are read while earlier
ones are sent; reading further ahead would only use memory. A bulk connection reads in its own thread and does
not use this queue.
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from ringgossip.net.buffers import BufferPool
from ringgossip.net.compressed_chunks import CompressedChunks, OlderChunks
from ringgossip.net.inbox import describe_failure
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.core import SendChunk
from ringgossip.weights import floats
from ringgossip.weights.codec_threads import MIN_CODEC_BYTES, CodecThreads
from ringgossip.weights.scratch import scratch

# Chunks read ahead while others are sent, since each read waits for a worker thread.
_AHEAD = 4
# Read more than `_AHEAD` chunks ahead while they total less than this: small reads complete in batches.
_AHEAD_BYTES = 8 * 2**20


class ChunkReader(OlderChunks, Protocol):
    """The part of the store that outboxes use; blocks."""

    def read_chunk(self, root: bytes, index: int, into: memoryview) -> memoryview:
        """Fill `into` and return the part that was filled; raises `StoreError`."""

    def read_fresh(self, root: bytes, first: int, into: memoryview) -> bool:
        """Fill `into` without hashing, for a peer; return False unless the file was just published."""

    def has_delta(self, root: bytes, index: int, base: bytes) -> bool:
        """Return whether a delta of weights is stored as it is sent. This one never blocks."""

    def find_delta(self, root: bytes, index: int, base: bytes) -> bytes | None:
        """Return a stored delta of weights, unverified."""

    def read_pair(self, root: bytes, index: int, base: bytes, into: memoryview) -> memoryview | None:
        """Fill `into` and return the delta base, both without hashing; None if that is not safe.

        The result is valid until this thread calls again.
        """

    def read_span(self, root: bytes, first: int, into: memoryview) -> None:
        """Fill all of `into` with adjacent chunks; raises `StoreError`."""


@dataclass(slots=True)
class Body:
    """An outgoing chunk; `data` is the part of `buffer` that is sent."""

    chunk: SendChunk
    length: int  # size on the wire; less than the chunk's length if it is compressed
    buffer: memoryview | None = None
    ready: bool = False
    problem: str | None = None

    @property
    def data(self) -> memoryview:
        """The bytes to send."""
        assert self.buffer is not None
        return self.buffer[: self.length]


class Outbox:
    """The bodies of one link, in the order in which they were granted."""

    def __init__(
        self,
        reader: ChunkReader,
        workers: Workers,
        pool: BufferPool,
        changed: Callable[[], None],
        compressed: CompressedChunks,
        codec: CodecThreads | None = None,
    ) -> None:
        """`changed` is called when the next body for the TLS connection is ready."""
        self._reader = reader
        self._workers = workers
        self._pool = pool
        self._changed = changed
        self._compressed = compressed
        self._codec = codec
        self._encoding: dict[SendChunk, Future[tuple[bytes, str | None]]] = {}  # each with its problem
        self._waiting: deque[SendChunk] = deque()
        self._ahead: deque[Body] = deque()  # bodies for the TLS connection
        self._under_way = self._bytes_under_way = 0
        self._closed = False

    def __bool__(self) -> bool:
        return bool(self._under_way or self._waiting)

    def add(self, chunk: SendChunk) -> None:
        """Queue a granted chunk for the TLS connection."""
        self._waiting.append(chunk)
        self._read_ahead()

    def encode_ahead(self, chunk: SendChunk) -> None:
        """Have another core encode a chunk of weights that a bulk connection is going to `read`."""
        is_weights = chunk.compress and chunk.tries_floats and chunk.length >= MIN_CODEC_BYTES
        if self._codec is None or not is_weights:
            return
        if chunk.small_above >= 1 and self._reader.has_delta(chunk.root, chunk.index, chunk.base):
            return  # Reading it costs less than the handover.
        if (future := self._codec.submit(partial(self._encode, chunk))) is not None:
            self._encoding[chunk] = future

    def _encode(self, chunk: SendChunk) -> tuple[bytes, str | None]:
        body = Body(chunk, chunk.length)
        if self._closed:
            return b"", "its link has ended"
        data = self._load_compressed(body, scratch("chunk", chunk.length))
        return bytes(data), body.problem

    def take(self) -> Body | None:
        """Return the next body if its read has completed or failed; `finished` must follow."""
        if not self._ahead or not self._ahead[0].ready:
            return None
        return self._ahead.popleft()

    def finished(self, body: Body) -> None:
        """Release a body's buffer, and continue reading ahead."""
        if body.buffer is None:
            return
        self._pool.give(body.buffer)
        body.buffer = None
        self._under_way -= 1
        self._bytes_under_way -= body.chunk.length
        self._read_ahead()

    def close(self) -> None:
        """Drop all queued bodies; reads in progress release their buffers when they end."""
        self._closed = True
        self._waiting.clear()
        self._encoding.clear()
        for body in self._ahead:
            if body.ready:
                self.finished(body)
        self._ahead.clear()

    # --- in the thread of a bulk connection -----------------------------------------------

    def borrow(self, chunk: SendChunk, closed: Callable[[], bool]) -> Body | None:
        """Return a body with a buffer, waiting for one; None once `closed`. `give_back` must follow."""
        buffer = self._pool.take_blocking(chunk.length, closed)
        return None if buffer is None else Body(chunk, chunk.length, buffer)

    def read(self, body: Body, into: memoryview) -> memoryview:
        """Read a body into `into` and return the bytes to send; on failure set `body.problem`."""
        try:
            return self._load(body, into)
        except Exception as error:
            body.problem = describe_failure(error)
            return into[:0]

    def _load(self, body: Body, into: memoryview) -> memoryview:
        """Read a chunk, and compress it if that is wanted; in a thread."""
        chunk = body.chunk
        if (encoding := self._encoding.pop(chunk, None)) is not None:
            data, body.problem = encoding.result()
            body.length = len(data)
            return memoryview(data)
        if chunk.compress:
            return self._load_compressed(body, into)
        if self._reader.read_fresh(chunk.root, chunk.index, into):
            return into
        if chunk.count > 1:
            self._reader.read_span(chunk.root, chunk.index, into)
            return into
        return self._load_verified(body, into)

    def _load_verified(self, body: Body, into: memoryview) -> memoryview:
        chunk = body.chunk
        content = self._reader.read_chunk(chunk.root, chunk.index, into)
        if len(content) != chunk.length:
            body.problem = f"has {len(content)} bytes, not {chunk.length}"
        return content

    def _load_compressed(self, body: Body, into: memoryview) -> memoryview:
        chunk = body.chunk
        with self._compressed.turn(chunk):
            compressed = self._without_hashing(chunk, into)
            if compressed is None:
                content = self._load_verified(body, into)
                if body.problem is not None:
                    return content
                compressed = self._compressed.make(chunk, content, self._reader) or content
        body.length = len(compressed)
        return memoryview(compressed)

    def _without_hashing(self, chunk: SendChunk, into: memoryview) -> bytes | memoryview | None:
        """Return the bytes to send if they are cached, or are a delta that the receiver's hash will check.

        A peer that has rejected a delta requests it again. It then gets one from verified chunks.
        """
        is_delta_of_finished_file = bool(chunk.base) and chunk.tries_floats and not chunk.keep_base
        is_trusted = is_delta_of_finished_file and self._compressed.is_first_request(chunk)
        if (cached := self._compressed.get(chunk)) is not None or not is_trusted:
            return cached
        stored = self._reader.find_delta(chunk.root, chunk.index, chunk.base)
        if stored is not None and len(stored) >= chunk.length:
            return None
        if stored is not None and not floats.has_smaller_mode(stored, chunk.length, chunk.small_above):
            return stored
        base = self._reader.read_pair(chunk.root, chunk.index, chunk.base, into)
        if base is None:
            return stored
        return self._compressed.make_unverified(chunk, into, base, self._reader) or into

    def give_back(self, body: Body) -> None:
        """Release the buffer of a body that `borrow` returned."""
        assert body.buffer is not None
        self._pool.give(body.buffer)
        body.buffer = None

    # --- in trio's thread -----------------------------------------------------------------

    def _read_ahead(self) -> None:
        while (
            self._waiting
            and (self._under_way < _AHEAD or self._bytes_under_way < _AHEAD_BYTES)
            and not self._closed
        ):
            chunk = self._waiting.popleft()
            body = Body(chunk, chunk.length)
            self._under_way += 1
            self._bytes_under_way += chunk.length
            self._ahead.append(body)
            self._pool.take_later(chunk.length, lambda buffer, body=body: self._read(body, buffer))  # type: ignore[misc]

    def _read(self, body: Body, buffer: memoryview) -> bool:
        if self._closed:
            return False
        body.buffer = buffer
        view = body.data

        def read() -> None:
            ready = self.read(body, view)
            if ready.obj is not view.obj:  # A cached body can have the full length, if it only looks encoded.
                view[: len(ready)] = ready

        self._workers.submit(read, lambda _: self._was_read(body), lambda error: self._was_read(body))
        return True

    def _was_read(self, body: Body) -> None:
        body.ready = True
        if self._closed:
            self.finished(body)
        elif self._ahead and self._ahead[0] is body:
            self._changed()
