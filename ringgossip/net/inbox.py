"""Verify and store the chunk bodies that a link receives.

On a TLS link, the core decides at a body's first byte whether it is wanted, and worker threads write it. On a
bulk connection, the receiving thread verifies and writes any body that answers a request of ours, and the
core is consulted afterwards. A correct chunk that is no longer wanted is then stored anyway, which is
harmless.
"""

from collections.abc import Callable
from dataclasses import dataclass
from threading import Semaphore
from typing import Protocol

import trio

from ringgossip.content.chunk_spans import SpanDamaged
from ringgossip.identity import PeerId
from ringgossip.net.buffers import BufferPool
from ringgossip.net.compressed_chunks import CompressedChunks
from ringgossip.net.core_host import CoreHost
from ringgossip.net.segments import Head
from ringgossip.net.thread_pools import Mailbox, Workers
from ringgossip.protocol.core import AcceptBody, DiscardBody, Effect
from ringgossip.weights import floats, frames
from ringgossip.weights.codec_threads import CodecThreads
from ringgossip.weights.encodings import looks_encoded
from ringgossip.wire.messages import GetChunks


class ChunkWriter(Protocol):
    """The part of the store that inboxes use; blocks."""

    def verify_and_write(self, root: bytes, index: int, data: memoryview, hash_: bytes | None) -> bool | None:
        """Verify a chunk against the manifest, and against `hash_` if given, then write it.

        Data shorter than the chunk is compressed or a delta. Returns True if the chunk was written, False if
        it is wrong, and None if its delta base can no longer be read.

        Longer data is a span. Raises `SpanDamaged` if it has wrong chunks, and `StoreError` on a disk error.
        """


# How many of our chunk requests are remembered: far more than are ever in flight. When idle, only
# `_ASKED_AT_REST` are kept, for late responses.
_MAX_ASKED = 16384
_ASKED_AT_REST = 64
_FRAMES_PER_THREAD = 2


@dataclass(frozen=True, slots=True)
class BodyResult:
    """The result of verifying and writing a body.

    `good` is what `ChunkWriter.verify_and_write` returned. `problem` describes a local error, if any.
    """

    good: bool | None
    problem: str | None = None
    wrong: tuple[int, ...] = ()  # The wrong chunks of a span, whose others were written.

    @staticmethod
    def of(error: Exception) -> BodyResult:
        """Return the verdict on a body whose writer raised `error`."""
        if isinstance(error, SpanDamaged):
            return BodyResult(False, wrong=error.wrong)
        return BodyResult(False, describe_failure(error))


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
        self.codec = CodecThreads()  # likewise
        self._decoding = Semaphore(_FRAMES_PER_THREAD * self.codec.size)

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

    def verify(self, head: Head, body: memoryview) -> BodyResult | None:
        """Verify and write a body, in a bulk connection's thread; None if it answers no request of ours."""
        question = self._asked.get(head.request)
        return None if question is None else self._verdict(question, head, body)

    def verify_later(self, head: Head, body: memoryview, done: Callable[[BodyResult], None]) -> bool:
        """Like `verify`, on another core if the body is a frame of weights; return False if it is not.

        Blocks while many frames wait, so that TCP slows a peer that sends faster than we decode.
        """
        question = self._asked.get(head.request)
        if question is None or not floats.is_frame(body):
            return False
        frame = memoryview(bytes(body))

        def work() -> None:
            try:
                done(self._verdict(question, head, frame))
            finally:
                self._decoding.release()

        self._decoding.acquire()
        if self.codec.submit(work) is None:
            work()
        return True

    def _verdict(self, question: GetChunks, head: Head, body: memoryview) -> BodyResult:
        try:
            return BodyResult(self._write(question.request, question.root, head.chunk, body, None))
        except Exception as error:
            return BodyResult.of(error)

    def arrived(self, peer: PeerId, head: Head, began: float, came: memoryview | BodyResult) -> None:
        """Report a received body to the core; `came` is its verdict, or a borrowed buffer."""
        accepted = self._ask(peer, head.request, head.chunk, head.total, began)
        if isinstance(came, BodyResult):
            if accepted is not None:
                self._report(accepted, came)
        elif accepted is None:
            self._fast.give(came)
        else:
            self.complete(Arriving(accepted, came, self._fast))

    def kept(self, peer: PeerId, head: Head, verdict: BodyResult) -> None:
        """Report a body that was stored after its link ended, so that it is not requested again."""
        question = self._asked.get(head.request)
        if verdict.good and question is not None:
            body = AcceptBody(peer, head.request, question.root, head.chunk, head.total, b"")
            self._report_chunk(body, True, None)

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

        def settled(verdict: BodyResult) -> None:
            arriving.pool.give(arriving.buffer)
            self._report(body, verdict)

        self._workers.submit(
            lambda: self._write(body.request, body.root, body.index, view, body.hash),
            lambda good: settled(BodyResult(good)),
            lambda error: settled(BodyResult.of(error)),
        )

    def _write(
        self, request: int, root: bytes, index: int, data: memoryview, hash_: bytes | None
    ) -> bool | None:
        """Verify and write a body, in a thread; cache it if it is compressed, and the store does not."""
        good = self._writer.verify_and_write(root, index, data, hash_)
        question = self._asked.get(request)
        if good and question is not None and looks_encoded(data) and not frames.is_delta(data):
            self.compressed.keep(root, index, question.base_of(index), bytes(data))
        return good

    def _report(self, body: AcceptBody, verdict: BodyResult) -> None:
        """Report a stored body as a whole, and any other chunk by chunk."""
        for part in [body] if verdict.good else body.split():
            good = part.index not in verdict.wrong if verdict.wrong else verdict.good
            self._report_chunk(part, good, verdict.problem)

    def _report_chunk(self, body: AcceptBody, good: bool | None, problem: str | None) -> None:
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


def describe_failure(error: Exception) -> str:
    """Return why a chunk could not be stored or read."""
    return str(error) or type(error).__name__
