"""One TLS connection to one peer: control messages ahead of chunk bodies, both ways.

Two tasks: one receives, one sends. A body is cut into pieces worth about 10 ms
of what the link moves, and before every piece all control messages go first.
At most one body is under way in each direction.
"""

import math
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import trio

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.credentials import why_refused
from ringgossip.net.bulk_connection import LEAST_RATE, BulkConnection
from ringgossip.net.chunk_bodies import Arriving, Body, Head, Inbox, Outbox, Verdict
from ringgossip.net.core_host import CoreHost
from ringgossip.net.routes import Route
from ringgossip.net.tls import TlsStream, is_near, limit_unsent, line_rate
from ringgossip.protocol.core import Dial, LinkId, SendChunk
from ringgossip.wire.codec import FrameReader, UnknownMessage, decode, encode, pack_frame
from ringgossip.wire.messages import BodyLane, BridgeOffered, BridgeWanted, ChunkPiece, Interest, Message

# A peer that reads nothing while so much waits for it is cut off at once, ...
MOST_CONTROL_BYTES = 64 * 2**20
# ... with so much after a short pause, with anything after a long one.
MUCH_CONTROL_BYTES = 8 * 2**20
SHORT_PATIENCE = 5.0
PATIENCE = 30.0

_BATCH = 64 * 1024  # control bytes joined for one call of OpenSSL
_MOST_UNSENT = 256 * 1024
_FLUSH = 1.0  # seconds that a closed link has to send what is queued
_BULK_GRACE = 0.2  # seconds between the ends of two connections to a process that ended
_BULK_PROVEN = 1.0  # a bulk connection that moved bodies for so long works
_TURN = 0.010  # seconds after which what came in one go waits for everybody else's turn


@dataclass(frozen=True, slots=True)
class Way:
    """How a link that we dialled was opened."""

    route: Route
    dial: Dial
    failed: Mapping[str, str] = field(default_factory=dict)  # ways that failed before it, now or lately; why


class Link:
    """A verified connection. `run` it; the other methods never wait."""

    def __init__(
        self,
        number: LinkId,
        stream: TlsStream,
        reader: FrameReader,
        certificate: NodeCertificate,
        address: Address,
        way: Way | None,
        host: CoreHost,
        inbox: Inbox,
    ) -> None:
        self.number = number
        self.peer = certificate.peer_id
        self.certificate = certificate
        self.address = address
        self.way = way  # None: the other side dialled
        self.dialled = way is not None
        self.bridged = way is not None and way.route.name == "relay"  # a third member joins its two ends
        self.sending = Meter()
        self.receiving = Meter()
        self.outbox: Outbox | None = None
        self.end_reason: str | None = None
        self.pages_asked = 0
        self._host = host
        self._stream = stream
        self._reader = reader
        self._inbox = inbox
        self._control: deque[bytes] = deque()
        self._control_bytes = 0
        self._body: Body | None = None
        self._offset = 0
        self._busy = 0.0  # seconds that the line took for the body under way
        self._arriving: Arriving | None = None
        self._header: ChunkPiece | None = None  # the last piece of the body under way
        self._bell = trio.Event()
        self._resting = False  # nothing is being sent, and the bell has not rung
        self._closing = False
        self._sent_at = trio.current_time()
        self._body_at = trio.current_time()
        self._scope = trio.CancelScope()
        self._unsent = 0
        self._bulk: BulkConnection | None = None
        self._bulk_since = math.inf  # since when it moves bodies; -inf: it is known to work
        self._bulk_over = False
        self._bulk_wanted = False
        self._nursery: trio.Nursery | None = None
        self.offered: tuple[bytes, bytes] | None = None  # token and keys that the other side told
        self.open_bulk: Callable[[Link], Awaitable[None]] | None = None
        self.hear_of_bridge: Callable[[Link, Message], None] | None = None

    # --- what others ask of it --------------------------------------------------------

    @property
    def ended(self) -> bool:
        """Whether it is closed, broken, or about to be."""
        return self._closing or self.end_reason is not None

    @property
    def has_control(self) -> bool:
        """Whether control messages wait to be sent."""
        return self._control_bytes > 0

    def send(self, frame: bytes) -> None:
        """Queue a control message, and wake who sends."""
        self.queue(frame)
        self._bell.set()

    def queue(self, frame: bytes) -> None:
        """Queue a control message; `flush` must follow."""
        if self.ended:
            return
        if not self._control and self._body is None:
            self._sent_at = trio.current_time()
        self._control.append(frame)
        self._control_bytes += len(frame)
        if self._control_bytes > MOST_CONTROL_BYTES:
            self.break_off("it does not read what we send")

    def flush(self) -> None:
        """Send what is queued at once if possible, since waking the sending task costs more than that."""
        if self._control and self._resting and not self._bell.is_set() and self._control_bytes <= _BATCH:
            batch = b"".join(self._control)
            sent = self._stream.send_some(batch)
            self._control.clear()
            if sent < len(batch):
                # In one piece: OpenSSL wants to be given again at least what it did not take.
                self._control.append(batch[sent:])
            self._control_bytes -= sent
            self._sent_at = trio.current_time()
        if self._control:
            self._bell.set()

    def send_chunk(self, chunk: SendChunk) -> None:
        """Queue a body."""
        if not self.ended and self.outbox is not None:
            self.outbox.add(chunk)

    def wake_sender(self) -> None:
        """There may be something to send."""
        self._bell.set()

    def close(self, reason: str) -> None:
        """End it after what is queued was sent, or after a second."""
        if not self.ended:
            self.end_reason = reason
            self._closing = True
            self._scope.deadline = trio.current_time() + _FLUSH
            self._bell.set()

    def break_off(self, reason: str) -> None:
        """End it now."""
        if self.end_reason is None:
            self.end_reason = reason
        self._scope.cancel()

    def watch(self, now: float) -> bool:
        """Break off if the other side takes nothing, or stops within a body; tell whether anything moves."""
        if self._control or self._body is not None:
            waited = now - self._sent_at
            if waited > PATIENCE or (waited > SHORT_PATIENCE and self._control_bytes > MUCH_CONTROL_BYTES):
                self.break_off("it does not read what we send")
        if self._bulk is not None and self._bulk.stalled(now, PATIENCE):
            self.break_off("its connection for chunks does not move")
        if now > self._bulk_since + _BULK_PROVEN and not self._bulk_over:
            self._bulk_since = math.inf
            self._host.perform(self._host.core.bulk_opened(self.peer, now))
        if self._arriving is not None and now - self._body_at > PATIENCE:
            self.break_off("it stopped in the middle of a chunk")
        return bool(self._control) or self._body is not None or self._arriving is not None

    # --- life ----------------------------------------------------------------------------

    async def run(self) -> str:
        """Move messages until the end; return the reason."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self._guarded, self._send)
                    nursery.start_soon(self._guarded, self._receive)
                    try:
                        await trio.sleep_forever()  # until `break_off`
                    finally:
                        # What a thread of the bulk connection tells from now on is too late. A nursery
                        # takes no task once its last one has ended, which may be before `run` goes on.
                        self._nursery = None
        finally:
            if self._arriving is not None:
                self._inbox.abandon(self._arriving)
                self._arriving = None
            if self.outbox is not None:
                if self._body is not None:
                    self.outbox.finished(self._body)
                self.outbox.close()
            self._body = None
            self._control.clear()
            if self._bulk is not None:
                self._bulk.close()
            self._stream.say_goodbye()
            self._stream.close()
        return self.end_reason or "this peer stops"

    async def _guarded(self, work: Callable[[], Awaitable[str]]) -> None:
        try:
            reason = await work()
        except (PeerMisbehaved, OSError) as error:
            reason = self._explain(error)
        except Exception as error:
            self._host.contain(f"the link to {self.certificate.name}", error)
            reason = "a bug of ringgossip ended it"
        self.break_off(reason)

    def _explain(self, error: PeerMisbehaved | OSError) -> str:
        if isinstance(error, ssl.SSLError):
            return f"TLS failed: {why_refused(error)}"
        if isinstance(error, OSError):
            return error.strerror or str(error)
        self._host.perform(self._host.core.misbehaved(self.peer, str(error), trio.current_time()))
        return str(error)

    # --- the bulk connection --------------------------------------------------------------

    def expect_bodies(self) -> None:
        """Many chunks will follow. A near peer's line is taken to be fast, so that none goes over TLS."""
        if self.dialled and not self._bulk_wanted and is_near(self._stream.socket):
            self._consider_bulk(near=True)

    def _consider_bulk(self, near: bool = False) -> None:
        """Open a bulk connection once the link has proven to be fast; the side that dialled does."""
        if self._bulk_wanted or not self.dialled or self.open_bulk is None or self._nursery is None:
            return
        # What we measure is less than the line could do where processors are what is short.
        rate = max(self.sending.rate, self.receiving.rate) or line_rate(self._stream.socket)
        if near or max(rate, self.sending.line) >= LEAST_RATE:
            self._bulk_wanted = True
            self._nursery.start_soon(self.open_bulk, self)

    def attach(self, bulk: BulkConnection) -> bool:
        """Move bodies over a bulk connection from now on; False if the link has ended or has one.

        Raises `OSError` if it cannot be started.
        """
        if self.ended or self._bulk is not None or self._nursery is None or self.outbox is None:
            return False
        self._bulk = self.outbox.bulk = bulk
        try:
            bulk.start(
                self.outbox,
                sent=self._sent_in_bulk,
                unreadable=self._unreadable,
                received=self._received_in_bulk,
                ended=self._bulk_ended,
            )
        except OSError:
            self._bulk = self.outbox.bulk = None
            bulk.close()
            raise
        return True

    def _bulk_ended(self, ending: str | PeerMisbehaved | OSError) -> None:
        """Its bulk connection has ended: end the link too, with all that was asked on it."""
        if self.end_reason is None and not self._bulk_over and self._nursery is not None:
            self._bulk_over = True
            self._nursery.start_soon(self._end_after_bulk, ending)

    async def _end_after_bulk(self, ending: str | PeerMisbehaved | OSError) -> None:
        # If the other side has stopped, the link ends by itself now, and bulk connections are not to blame.
        await trio.sleep(_BULK_GRACE)
        reason = ending if isinstance(ending, str) else self._explain(ending)
        self._host.count("lanes_broken")
        self._host.perform(self._host.core.bulk_failed(self.peer, reason, True, trio.current_time()))
        self.break_off(reason)

    async def open_beside(self) -> socket.socket | None:
        """Open another connection the same way; None: it would gain nothing."""
        return (
            None if self.way is None else await self.way.route.open_beside(self.way.dial, self._stream.socket)
        )

    # --- sending ---------------------------------------------------------------------------

    async def _send(self) -> str:
        while True:
            if self._control:
                await self._send_control()
            elif self._closing:
                return "closed"
            elif self._body is not None:
                await self._send_piece(self._body)
            elif not self._next_body():
                self.sending.pause()
                self._bell = trio.Event()
                self._resting = True
                await self._bell.wait()
                self._resting = False

    async def _send_control(self) -> None:
        batch = [self._control.popleft()]
        size = len(batch[0])
        while self._control and size + len(self._control[0]) <= _BATCH:
            size += len(self._control[0])
            batch.append(self._control.popleft())
        await self._stream.send_all(batch[0] if len(batch) == 1 else b"".join(batch))
        self._control_bytes -= size
        self._sent_at = trio.current_time()

    def _next_body(self) -> bool:
        body = self.outbox.take() if self.outbox is not None else None
        if body is None:
            return False
        now = trio.current_time()
        if body.problem is None:
            self._body, self._offset, self._busy = body, 0, 0.0
            self._sent_at = now
            self.sending.begin(now)
            self.sending.line = line_rate(self._stream.socket)
            return True
        self._unreadable(body)
        return True

    def _unreadable(self, body: Body) -> None:
        """A body could not be read."""
        assert self.outbox is not None
        self.outbox.finished(body)
        if self.end_reason is not None:
            return
        chunk, now = body.chunk, trio.current_time()
        self._host.perform(
            self._host.core.chunk_unreadable(self.peer, chunk.request, chunk.root, chunk.index, now)
        )

    def _sent_in_bulk(self, body: Body, began: float, ended: float) -> None:
        """A body has left on the bulk connection."""
        if self.end_reason is not None:
            return
        self._bulk_since = min(self._bulk_since, ended)
        self.sending.begin(began)
        self.sending.moved(body.length, ended)
        self._tell_sent(body, trio.current_time(), ended - began)

    def _tell_sent(self, body: Body, now: float, seconds: float) -> None:
        """Tell the core that a body has left, and how long the line took for it."""
        chunk, core = body.chunk, self._host.core
        self._host.perform(core.chunk_sent(self.peer, chunk.request, chunk.index, body.length, now, seconds))

    def _received_in_bulk(self, head: Head, began: float, ended: float, came: memoryview | Verdict) -> None:
        """A body came on the bulk connection: it is verified, or lies in a borrowed buffer."""
        if self.end_reason is not None:
            if isinstance(came, Verdict):
                self._inbox.kept(self.peer, head, came)
            else:
                self._inbox.give_back(came)
            return
        self._bulk_since = min(self._bulk_since, ended)
        self.receiving.begin(began)
        self.receiving.moved(head.length, ended)
        self._inbox.arrived(self.peer, head, began, came)

    async def _send_piece(self, body: Body) -> None:
        size = min(self.sending.piece(), body.length - self._offset)
        self._limit_unsent()
        began, chunk = trio.current_time(), body.chunk
        header = ChunkPiece(chunk.request, chunk.index, body.length, self._offset, size)
        await self._stream.send_all(pack_frame(encode(header)))
        await self._stream.send_all(body.data[self._offset : self._offset + size])
        self._offset += size
        now = self._sent_at = trio.current_time()
        self._busy += now - began
        self.sending.moved(size, now)
        self._consider_bulk()
        if self._offset < body.length:
            return
        self._body = None
        assert self.outbox is not None
        self.outbox.finished(body)
        self._tell_sent(body, now, self._busy)

    def _limit_unsent(self) -> None:
        wanted = min(_MOST_UNSENT, self.sending.piece())
        if not self._unsent / 2 <= wanted <= self._unsent * 2:
            self._unsent = wanted
            limit_unsent(self._stream.socket, wanted)

    # --- receiving ---------------------------------------------------------------------------

    async def _receive(self) -> str:
        reader = self._reader
        turn = trio.current_time()
        while not self.ended:
            now = trio.current_time()
            if now - turn > _TURN:
                # A megabyte of short messages takes seconds, in which no probe would be answered.
                await trio.lowlevel.checkpoint()
                turn = trio.current_time()
            frame = reader.next_frame()
            if frame is None:
                count = await self._stream.receive_into(reader.writable())
                if not count:
                    return "the other side closed it" if reader.between_frames else "it ended in mid-sentence"
                reader.received(count)
                if self._stream.rested:
                    turn = trio.current_time()  # other tasks ran while we waited
                continue
            with self._host.together():
                piece = self._hear(frame, turn + _TURN)
            if piece is not None and not await self._receive_piece(piece):
                return "it ended in the middle of a chunk"
        if self._closing:
            # Ignore what the other side still sends, but let our last messages get out.
            await trio.sleep_forever()
        return "broken"

    def _hear(self, frame: memoryview | None, until: float) -> ChunkPiece | None:
        """Handle this message and those that came with it, up to the head of a piece, which is returned."""
        host = self._host
        while frame is not None:
            message, now = decode(frame), trio.current_time()
            if isinstance(message, ChunkPiece):
                return message
            if isinstance(message, UnknownMessage):
                host.count("unknown_messages")
            elif isinstance(message, BodyLane):
                self.offered = (message.token, message.dialler_key + message.acceptor_key)
            elif isinstance(message, (BridgeWanted, BridgeOffered)):
                if self.hear_of_bridge is not None:
                    self.hear_of_bridge(self, message)
            else:
                if isinstance(message, Interest) and message.wanted:
                    self.expect_bodies()
                host.perform(host.core.receive(message, self.peer, self.number, now))
            frame = None if self.ended or now > until else self._reader.next_frame()
        return None

    async def _receive_piece(self, piece: ChunkPiece) -> bool:
        """Receive one piece, or skip it if it is not wanted; return False if the stream ended."""
        before = self._header
        if piece.offset == 0:
            if before is not None:
                raise PeerMisbehaved("began a chunk before the last was whole")
            if not piece.total:
                raise PeerMisbehaved("sent a chunk of no bytes")
            self._arriving = await self._inbox.begin(self.peer, piece.request, piece.index, piece.total)
        elif before is None or (
            (before.request, before.index, before.total, before.offset + before.length)
            != (piece.request, piece.index, piece.total, piece.offset)
        ):
            raise PeerMisbehaved("sent a piece that does not follow the one before")
        if piece.offset + piece.length > piece.total:
            raise PeerMisbehaved("sent more of a chunk than it announced")
        self._body_at = trio.current_time()
        self.receiving.begin(self._body_at)
        self._reader.expect_body(piece.length)
        if not await self._receive_bytes(piece):
            return False
        self._body_at = trio.current_time()
        self.receiving.moved(piece.length, self._body_at)
        self._consider_bulk()
        if piece.offset + piece.length < piece.total:
            self._header = piece
            return True
        self._header = None
        if self._arriving is not None:
            arriving, self._arriving = self._arriving, None
            self._inbox.complete(arriving)
        return True

    async def _receive_bytes(self, piece: ChunkPiece) -> bool:
        reader = self._reader
        early = reader.take_body()
        if self._arriving is None:
            scrap = memoryview(bytearray(min(piece.length, SMALLEST_PIECE)))
            while reader.body_left:
                count = await self._stream.receive_into(scrap[: reader.body_left])
                if not count:
                    return False
                reader.body_received(count)
            return True
        place = self._arriving.data[piece.offset : piece.offset + piece.length]
        place[: len(early)] = early
        rest = place[len(early) :]
        count = await self._stream.receive_all_into(rest)
        if count:
            reader.body_received(count)
        return count == len(rest)


# --- how fast a link is --------------------------------------------------------------------

_SAMPLE = 0.05  # Shorter samples measure the scheduler, not the link.
_PAUSE = 0.25  # A direction in which nothing moved for so long was idle, not slow.

SMALLEST_PIECE = 16 * 1024
LARGEST_PIECE = 1 << 20
PIECE_SECONDS = 0.010
_LARGE_PIECE = 256 * 1024  # from which on larger ones cost hardly less
_FIRST_PIECE = 64 * 1024  # While nothing was measured: 50 ms on 10 Mbit/s, for one sample.


class Meter:
    """Measures one direction of a link; idle time does not count."""

    __slots__ = ("_amount", "_last", "_start", "line", "rate")

    def __init__(self) -> None:
        self.rate = 0.0  # bytes a second, 0 while unknown
        self.line = 0.0  # the same as the kernel sees it
        self._start = self._last = -1.0
        self._amount = 0

    def begin(self, now: float) -> None:
        """Something begins to move, perhaps after a pause."""
        if self._start < 0 or now - self._last > _PAUSE:
            self._start, self._last, self._amount = now, now, 0

    def pause(self) -> None:
        """Nothing is left to move: the sample under way would count waiting as slowness."""
        self._start = -1.0

    def moved(self, amount: int, now: float) -> None:
        """Count bytes that have passed since `begin`."""
        self._amount += amount
        self._last = now
        seconds = now - self._start
        if self._start >= 0 and seconds >= _SAMPLE:
            sample = self._amount / seconds
            self.rate = sample if not self.rate else 0.5 * (self.rate + sample)
            self._start, self._amount = now, 0

    def piece(self) -> int:
        """Return how many bytes of a body to send at once: about 10 ms worth.

        Whole chunks in one queue delay most probes on a slow uplink (design, section 5).
        """
        # Where processors are what is short, small pieces would cost more of them.
        large = min(_LARGE_PIECE, int(self.line * PIECE_SECONDS))
        if not self.rate:
            return max(_FIRST_PIECE, large)
        return min(LARGEST_PIECE, max(SMALLEST_PIECE, large, int(self.rate * PIECE_SECONDS)))
