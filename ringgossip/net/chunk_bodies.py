"""Buffering of the chunk bodies that a link receives (`Inbox`) and sends (`Outbox`).

Each body occupies a pooled buffer: an incoming one until it is verified and stored, an outgoing one until it
is sent.

On a TLS link, the core decides at a body's first byte whether it is wanted, and worker threads write it. On a
bulk connection, the receiving thread verifies and writes any body that answers a request of ours, and the
core is consulted afterwards. A correct chunk that is no longer wanted is then stored anyway, which is
harmless.

The core grants few chunks at a time, so the outgoing queue is short. The next chunks are read while earlier
ones are sent; reading further ahead would only use memory. A bulk connection reads in its own thread and does
not use this queue.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from threading import Event, Lock
from typing import Protocol

import trio

from ringgossip._base.cores import usable_cores
from ringgossip.content import planes
from ringgossip.content.chunks import MIN_GAIN, compress, looks_compressed
from ringgossip.content.runs import RunDamaged
from ringgossip.identity import PeerId
from ringgossip.net.core_host import CoreHost
from ringgossip.net.reverse_deltas import ReverseDeltas
from ringgossip.net.segments import Head
from ringgossip.net.thread_pools import Mailbox, Workers
from ringgossip.protocol.core import AcceptBody, DiscardBody, Effect, SendChunk
from ringgossip.wire.messages import GetChunks

# --- buffers ----------------------------------------------------------------------------------
# Reusable buffers for chunk bodies, within a byte budget.
#
# Allocating memory for every chunk costs as much in page faults as hashing the chunk, and unaccounted memory
# can grow without bound. A pool hands out buffers up to its limit; further callers wait in FIFO order.

_SMALLEST = 64 * 1024
# Room for the authentication tag, so that an encrypted power-of-two chunk fits the same buffer.
SPARE_BYTES = 16
_MIN_CORES, _MAX_CORES = 2, 16  # An estimate: more threads would only wait for the GIL.
_POLL_SECONDS = 0.5  # seconds between a waiting thread's checks of `closed`


class BufferPool:
    """A pool of chunk buffers, each a power of two plus `SPARE_BYTES` long. Thread-safe."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used = 0
        self._lock = Lock()
        self._taken = False
        self._idle: dict[int, list[memoryview]] = {}
        self._idle_bytes = 0
        self._line: deque[tuple[int, Callable[[memoryview], bool]]] = deque()

    @staticmethod
    def per_core(bodies: int) -> "BufferPool":
        """Return a pool with this many bodies of a MiB for each core: few, so that they stay in its cache."""
        cores = min(max(usable_cores(), _MIN_CORES), _MAX_CORES)
        return BufferPool(bodies * cores * (2**20 + SPARE_BYTES))

    def try_take(self, size: int) -> memoryview | None:
        """Return a buffer, or None if the budget is used up or other callers are waiting."""
        with self._lock:
            return None if self._line else self._take(size)

    def _take(self, size: int) -> memoryview | None:
        room = max(_SMALLEST, 1 << (size - 1).bit_length()) + SPARE_BYTES
        # Always allow one buffer, or a chunk larger than the budget would block forever.
        if self.used and self.used + room > self.limit:
            return None
        self.used += room
        self._taken = True
        idle = self._idle.get(room)
        if idle:
            self._idle_bytes -= room
            return idle.pop()
        if self._idle_bytes + self.used > self.limit:
            self._forget_idle()
        return memoryview(bytearray(room))

    def take_later(self, size: int, taken: Callable[[memoryview], bool]) -> None:
        """Call `taken` with a buffer once one is free; it returns False if it no longer wants one.

        The callback runs in this thread, or in the thread that releases a buffer.
        """
        with self._lock:
            self._line.append((size, taken))
        self._serve()

    async def take(self, size: int) -> memoryview:
        """Wait for a buffer and return it; for trio's thread."""
        buffer = self.try_take(size)
        if buffer is not None:
            return buffer
        token, ready = trio.lowlevel.current_trio_token(), trio.Event()
        order = _Order(lambda: token.run_sync_soon(ready.set))
        self.take_later(size, order.taken)
        try:
            await ready.wait()
        except trio.Cancelled:
            self._give_up(order)
            raise
        assert order.buffer is not None
        return order.buffer

    def take_blocking(self, size: int, closed: Callable[[], bool]) -> memoryview | None:
        """Block until a buffer is free and return it, or return None once `closed()` is true."""
        buffer = self.try_take(size)
        if buffer is not None:
            return buffer
        ready = Event()
        order = _Order(ready.set)
        self.take_later(size, order.taken)
        while not ready.wait(_POLL_SECONDS):
            if closed():
                self._give_up(order)
                return None
        return order.buffer

    def _give_up(self, order: "_Order") -> None:
        buffer = order.refuse()
        if buffer is not None:
            self.give(buffer)

    def give(self, buffer: memoryview) -> None:
        """Release a buffer; pass the whole buffer that was taken, not a slice."""
        self._put_back(buffer)
        self._serve()

    def _put_back(self, buffer: memoryview) -> None:
        room = len(buffer)
        with self._lock:
            self.used -= room
            self._idle.setdefault(room, []).append(buffer)
            self._idle_bytes += room

    def rest(self) -> bool:
        """Free the idle buffers if none was taken since the last call.

        Returns whether the pool now holds no memory.
        """
        with self._lock:
            if not self._taken and not self.used:
                self._forget_idle()
            self._taken = False
            return not self._idle and not self.used

    def _forget_idle(self) -> None:
        self._idle.clear()
        self._idle_bytes = 0

    def _serve(self) -> None:
        while True:
            with self._lock:
                buffer = self._take(self._line[0][0]) if self._line else None
                if buffer is None:
                    return
                _, taken = self._line.popleft()
            # Call without the lock, because the callback may request another buffer.
            if not taken(buffer):
                self._put_back(buffer)


class _Order:
    """A pending request for a buffer; handles cancellation racing with delivery."""

    def __init__(self, served: Callable[[], object]) -> None:
        self.buffer: memoryview | None = None
        self._served = served
        self._refused = False
        self._lock = Lock()

    def taken(self, buffer: memoryview) -> bool:
        with self._lock:
            if self._refused:
                return False
            self.buffer = buffer
        self._served()
        return True

    def refuse(self) -> memoryview | None:
        """Cancel the request; return the buffer if one was already delivered."""
        with self._lock:
            self._refused = True
            return self.buffer


# --- compressed chunks ------------------------------------------------------------------------
# Several peers often want the same delta against the same old version. A peer that received a chunk
# compressed can pass it on unchanged, even if it no longer has the old version.

_MAX_BYTES = 16 * 2**20

_Key = tuple[bytes, int, bytes, bool]  # root, index, hash of the delta base, whether it is byte planes


class OlderChunks(Protocol):
    """The part of the store that delta coding needs; its calls block."""

    def find_chunk(
        self, hash_: bytes, root: bytes = b"", index: int = 0, related_only: bool = False
    ) -> memoryview | None:
        """Return the chunk with this hash, or None if it is not stored.

        `root` and `index` are a hint: it is probably at that position in another version of `root`. With
        `related_only`, it is sought nowhere else.
        """


def _encode(
    chunk: SendChunk, content: memoryview, base: memoryview | None, frame: bytes | None
) -> bytes | None:
    """Return the smallest encoding that saves enough; `frame` is the cached zstd frame, if any."""
    if not chunk.try_planes:
        return frame or compress(content, base, chunk.least_gain)
    limit = len(content) * (1 - max(chunk.least_gain, MIN_GAIN))
    if frame is None and base is not None and planes.is_dense(content, base):
        return planes.encode(content, base, limit) or compress(content, base, chunk.least_gain)
    # A zstd frame finds sparse changes and moved data.
    frame = frame or compress(content, base, chunk.least_gain)
    return planes.encode(content, base, limit if frame is None else len(frame)) or frame


class CompressedChunks:
    """An LRU cache of 16 MiB of compressed chunks. Thread-safe."""

    def __init__(self) -> None:
        self._known: OrderedDict[_Key, bytes] = OrderedDict()
        self._overwritten = ReverseDeltas()
        self._bytes = 0
        self._used = False
        self._lock = Lock()

    def get(self, chunk: SendChunk) -> bytes | None:
        """Return the cached compressed form of a chunk, unless the requester needs or may get another."""
        found = self._find(chunk, as_planes=True) if chunk.accepts_planes else None
        if found is not None or chunk.try_planes:
            return found
        return self._find(chunk, as_planes=False)

    def _find(self, chunk: SendChunk, as_planes: bool) -> bytes | None:
        key = (chunk.root, chunk.index, chunk.base, as_planes)
        with self._lock:
            found = self._known.get(key)
            if found is not None:
                self._known.move_to_end(key)
                self._used = True
        # A received run is cached too if it only looks encoded, like the start of a .zst file.
        return found if found is not None and len(found) <= chunk.length else None

    def make(self, chunk: SendChunk, content: memoryview, older: OlderChunks) -> bytes | None:
        """Compress a chunk, as a delta if we have its base; return None if that saves too little."""
        base = older.find_chunk(chunk.base, chunk.root, chunk.index, True) if chunk.base else None
        if base is not None and chunk.keep_base:
            self._overwritten.keep(chunk.base, base, content)
        unrelated = False
        if base is None and chunk.base and not chunk.related_only:

            def find(hash_: bytes) -> memoryview | None:
                return older.find_chunk(hash_, chunk.root, chunk.index)

            base = self._overwritten.rebuild(chunk.base, content, find) or find(chunk.base)
            unrelated = base is not None
        made = _encode(chunk, content, base, self._find(chunk, as_planes=False))
        if made is not None and not unrelated:  # The next requester may have no right to an unrelated base.
            self.keep(chunk.root, chunk.index, chunk.base, made)
        return made

    def keep(self, root: bytes, index: int, base: bytes, compressed: bytes) -> None:
        """Cache a verified compressed chunk for other requesters with the same delta `base`."""
        key = (root, index, base, planes.is_planes(compressed))
        with self._lock:
            self._bytes += len(compressed) - len(self._known.pop(key, b""))
            self._known[key] = compressed
            self._used = True
            while self._bytes > _MAX_BYTES:
                self._bytes -= len(self._known.popitem(last=False)[1])

    def rest(self) -> bool:
        """Clear the cache if it was unused since the last call; return whether it is empty."""
        with self._lock:
            if not self._used:
                self._known.clear()
                self._bytes = 0
            self._used = False
            return not self._known


# --- receiving -----------------------------------------------------------------------------


class ChunkWriter(Protocol):
    """The part of the store that inboxes use; blocks."""

    def verify_and_write(self, root: bytes, index: int, data: memoryview, hash_: bytes | None) -> bool | None:
        """Verify a chunk against the manifest, and against `hash_` if given, then write it.

        Data shorter than the chunk is compressed or a delta. Returns True if the chunk was written, False if
        it is wrong, and None if its delta base can no longer be read.

        Longer data is a run. Raises `RunDamaged` if chunks of it are wrong, and `StoreError` on a disk error.
        """


# How many of our chunk requests are remembered: far more than are ever in flight. When idle, only
# `_ASKED_AT_REST` are kept, for late responses.
_MAX_ASKED = 16384
_ASKED_AT_REST = 64


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of verifying and writing a body.

    `good` is what `ChunkWriter.verify_and_write` returned. `problem` describes a local error, if any.
    """

    good: bool | None
    problem: str | None = None
    wrong: tuple[int, ...] = ()  # The wrong chunks of a run, whose others were written.

    @staticmethod
    def of(error: Exception) -> "Verdict":
        """Return the verdict on a body whose writer raised `error`."""
        if isinstance(error, RunDamaged):
            return Verdict(False, wrong=error.wrong)
        return Verdict(False, _describe(error))


@dataclass(frozen=True, slots=True)
class Arriving:
    """A body that is to be received into `buffer`."""

    accepted: AcceptBody
    buffer: memoryview
    pool: BufferPool

    @property
    def data(self) -> memoryview:
        """The part of the buffer that receives the body."""
        return self.buffer[: self.accepted.length]


class Inbox:
    """Receives bodies from all links: consults the core, lends buffers, and hands bodies to workers."""

    def __init__(
        self, host: CoreHost, writer: ChunkWriter, workers: Workers, pool: BufferPool, fast: BufferPool
    ) -> None:
        """`fast` is a small pool for bodies that arrive whole and quickly; `pool` is for all others."""
        self._host = host
        self._writer = writer
        self._workers = workers
        self._pool = pool
        self._fast = fast
        self._asked: dict[int, GetChunks] = {}  # our latest requests, by request number
        self.compressed = CompressedChunks()  # shared by receiving and sending

    @property
    def mailbox(self) -> Mailbox:
        """The mailbox through which bulk connection threads call into trio's thread."""
        return self._workers.mailbox

    async def begin(self, peer: PeerId, request: int, index: int, length: int) -> Arriving | None:
        """Consult the core about an incoming body; return None if it should be discarded.

        Waits for a free buffer, so that TCP backpressure slows a peer that sends faster than our disk writes.
        """
        accepted = self._ask(peer, request, index, length, trio.current_time())
        return None if accepted is None else Arriving(accepted, await self._pool.take(length), self._pool)

    def _ask(self, peer: PeerId, request: int, index: int, length: int, now: float) -> AcceptBody | None:
        effects = self._host.core.body_arrives(peer, request, index, length, now)
        accepted = None
        others: list[Effect] = []
        for effect in effects:
            if isinstance(effect, AcceptBody):
                accepted = effect
            elif not isinstance(effect, DiscardBody):
                others.append(effect)
        if others:
            self._host.perform(others)
        return accepted

    # --- bodies on bulk connections ---------------------------------------------------------------

    def expect(self, question: GetChunks) -> None:
        """Remember a request that we sent, so that its bodies can be verified without the core."""
        self._asked[question.request] = question
        if len(self._asked) > _MAX_ASKED:
            del self._asked[next(iter(self._asked))]

    def borrow(self, length: int, closed: Callable[[], bool]) -> memoryview | None:
        """Lend a buffer for a body whose header has arrived; return None once `closed()` is true.

        Called in a bulk connection's thread; blocks until a buffer is free. Release it through `arrived` or
        `give_back`.
        """
        return self._fast.take_blocking(length, closed)

    def give_back(self, buffer: memoryview) -> None:
        """Release a borrowed buffer; may be called from any thread."""
        self._fast.give(buffer)

    def verify(self, head: Head, body: memoryview) -> Verdict | None:
        """Verify and write a body, in a bulk connection's thread; None if it answers no request of ours."""
        question = self._asked.get(head.request)
        if question is None:
            return None
        try:
            return Verdict(self._write(question.request, question.root, head.chunk, body, None))
        except Exception as error:
            return Verdict.of(error)

    def arrived(self, peer: PeerId, head: Head, began: float, came: memoryview | Verdict) -> None:
        """Report a received body to the core; `came` is its verdict, or a borrowed buffer."""
        accepted = self._ask(peer, head.request, head.chunk, head.total, began)
        if isinstance(came, Verdict):
            if accepted is not None:
                self._report(accepted, came)
        elif accepted is None:
            self._fast.give(came)
        else:
            self.complete(Arriving(accepted, came, self._fast))

    def kept(self, peer: PeerId, head: Head, verdict: Verdict) -> None:
        """Report a body that was stored after its link ended, so that it is not requested again."""
        question = self._asked.get(head.request)
        if verdict.good and question is not None:
            body = AcceptBody(peer, head.request, question.root, head.chunk, head.total, b"")
            self._tell(body, True, None)

    # --- common -------------------------------------------------------------------------------

    def rest(self) -> bool:
        """Release memory that was unused since the last call; return whether the inbox is idle."""
        resting = self._pool.rest() & self._fast.rest() & self.compressed.rest()
        while resting and len(self._asked) > _ASKED_AT_REST:
            del self._asked[next(iter(self._asked))]
        return resting

    def abandon(self, arriving: Arriving) -> None:
        """Release the buffer of a body that will not be completed."""
        arriving.pool.give(arriving.buffer)

    def complete(self, arriving: Arriving) -> None:
        """Have a worker verify and write a complete body."""
        body, view = arriving.accepted, arriving.data

        def settled(verdict: Verdict) -> None:
            arriving.pool.give(arriving.buffer)
            self._report(body, verdict)

        self._workers.submit(
            lambda: self._write(body.request, body.root, body.index, view, body.hash),
            lambda good: settled(Verdict(good)),
            lambda error: settled(Verdict.of(error)),
        )

    def _write(
        self, request: int, root: bytes, index: int, data: memoryview, hash_: bytes | None
    ) -> bool | None:
        """Verify and write a body, in a thread; cache it if it arrived compressed."""
        good = self._writer.verify_and_write(root, index, data, hash_)
        question = self._asked.get(request)
        if good and question is not None and (looks_compressed(data) or planes.is_planes(data)):
            self.compressed.keep(root, index, question.base_of(index), bytes(data))
        return good

    def _report(self, body: AcceptBody, verdict: Verdict) -> None:
        """Report a stored body as a whole, and any other chunk by chunk."""
        for part in [body] if verdict.good else body.split():
            good = part.index not in verdict.wrong if verdict.wrong else verdict.good
            self._tell(part, good, verdict.problem)

    def _tell(self, body: AcceptBody, good: bool | None, problem: str | None) -> None:
        core, now = self._host.core, trio.current_time()
        if good:
            effects = core.chunk_stored(body.peer, body.request, body.root, body.index, body.length, now)
        elif good is None:
            effects = core.base_lost(body.peer, body.request, body.root, body.index, now)
        elif problem is None:
            reason = "its hash does not match the manifest"
            effects = core.chunk_bad(body.peer, body.request, body.root, body.index, reason, now)
        else:
            effects = core.chunk_unstored(body.peer, body.request, body.root, body.index, problem, now)
        self._host.perform(effects)


# --- sending -------------------------------------------------------------------------------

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

    def read_run(self, root: bytes, first: int, into: memoryview) -> None:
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
    ) -> None:
        """`changed` is called when the next body for the TLS connection is ready."""
        self._reader = reader
        self._workers = workers
        self._pool = pool
        self._changed = changed
        self._compressed = compressed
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
            body.problem = _describe(error)
            return into[:0]

    def _load(self, body: Body, into: memoryview) -> memoryview:
        """Read a chunk, and compress it if that is wanted; in a thread."""
        chunk = body.chunk
        # A compressed chunk is cached, so it must be verified.
        if not chunk.compress and self._reader.read_fresh(chunk.root, chunk.index, into):
            return into
        if chunk.count > 1:
            self._reader.read_run(chunk.root, chunk.index, into)
            return into
        compressed = self._compressed.get(chunk) if chunk.compress else None
        if compressed is None:
            content = self._reader.read_chunk(chunk.root, chunk.index, into)
            if len(content) != chunk.length:
                body.problem = f"has {len(content)} bytes, not {chunk.length}"
                return content
            if chunk.compress:
                compressed = self._compressed.make(chunk, content, self._reader)
            if compressed is None:
                return content
        body.length = len(compressed)
        return memoryview(compressed)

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


def _describe(error: Exception) -> str:
    return str(error) or type(error).__name__
