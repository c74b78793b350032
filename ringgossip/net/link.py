"""One TLS connection to one peer, on which control messages take priority over chunk bodies.

One task receives and one sends. A body is cut into pieces of about 10 ms of the link's throughput, and all
queued control messages are sent before each piece. At most one body is in progress in each direction. Large
transfers use bulk connections instead (`streams.py`).
"""

import math
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

import trio

from ringgossip._base.rate_meter import RateMeter
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import Address
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.credentials import why_refused
from ringgossip.net.core_host import CoreHost
from ringgossip.net.inbox import Arriving, BodyResult, Inbox
from ringgossip.net.outbox import Body, Outbox
from ringgossip.net.path import BlackHoles, RoundTripTime, is_black_hole, is_stalled, peer_host
from ringgossip.net.routes import Route
from ringgossip.net.segments import Head
from ringgossip.net.streams import LinkStreams, StreamBudget
from ringgossip.net.tcp import KEEPALIVE_IDLE, limit_unsent, set_keepalive, tcp_info, unread_for
from ringgossip.net.tls import TlsStream
from ringgossip.protocol.core import Dial, LinkId, SendChunk
from ringgossip.wire.codec import FrameReader, UnknownMessage, decode, encode, pack_frame
from ringgossip.wire.messages import (
    BodyLane,
    ChunkPiece,
    Hello,
    Interest,
    Message,
    RelayOffered,
    RelayWanted,
    RoundTrip,
    SegmentsReceived,
    StreamsWanted,
)

# A peer is disconnected at once if this many control bytes are queued for it.
MAX_CONTROL_BYTES = 64 * 2**20
# If it reads nothing, we disconnect after `STALL_TIMEOUT`, or `SHORT_STALL_TIMEOUT` above this backlog.
MUCH_CONTROL_BYTES = 8 * 2**20
SHORT_STALL_TIMEOUT = 5.0
STALL_TIMEOUT = 30.0

_BATCH = 64 * 1024  # control bytes joined into one OpenSSL write
_MAX_UNSENT = 256 * 1024
_FLUSH = 1.0  # seconds that a closed link has to send what is queued
# Bytes of bodies over TLS after which a bulk connection is opened, if no transfer was announced before.
BULK_AFTER = 2**20
_KEEPALIVE_WHILE_WAITING = 2  # seconds
_ENOUGH_PACKETS = 2000  # minimum sample for a loss estimate
_TURN = 0.010  # seconds after which the receive loop yields to other tasks


@dataclass(frozen=True, slots=True)
class DialedRoute:
    """The route by which we dialled a link."""

    route: Route
    dial: Dial
    failed: Mapping[str, str] = field(default_factory=dict)  # route -> why it recently failed


class Link:
    """An authenticated connection. Call `run`; the other methods never block."""

    def __init__(
        self,
        number: LinkId,
        stream: TlsStream,
        reader: FrameReader,
        certificate: NodeCertificate,
        address: Address,
        way: DialedRoute | None,
        host: CoreHost,
        inbox: Inbox,
        make_outbox: Callable[[Callable[[], None]], Outbox],
        budget: StreamBudget,
        black_holes: BlackHoles,
    ) -> None:
        self.number = number
        self.peer = certificate.peer_id
        self.certificate = certificate
        self.address = address
        self.way = way  # The route that we dialled; None if the peer dialled us.
        self.dialled = way is not None
        self.is_relayed = way is not None and way.route.name == "relay"
        # The member's IP address; behind a proxy or a tunnel, the host that we asked for.
        is_direct = way is not None and way.route.name in ("direct", "https")
        self.remote_host = peer_host(stream.socket) if is_direct else address.host
        self.sending = Pace()
        self.receiving = Pace()
        self.outbox = make_outbox(self.wake_sender)
        self.socket = stream.socket
        self.rtt = RoundTripTime(stream.socket)
        # Why BBR congestion control could not be enabled; "" if it is in use, None if it is not wanted.
        self.bbr_problem = budget.choose_congestion_control(stream.socket)
        self.streams = LinkStreams(self, host, inbox, budget)
        self.unlisted_reason: str | None = None
        self.requested_at = -math.inf  # When we last requested chunks; reset to -inf after `STALL_TIMEOUT`.
        self._host = host
        self._stream = stream
        self._reader = reader
        self._inbox = inbox
        self._control: deque[bytes] = deque()
        self._control_bytes = 0
        self._body: Body | None = None
        self._offset = 0
        self._busy = 0.0  # seconds spent sending the current body
        self._arriving: Arriving | None = None
        self._header: ChunkPiece | None = None  # The header of the latest piece of the body being received.
        self._bell = trio.Event()
        self._resting = False  # The sending task is idle and waiting for `_bell`.
        self._closing = False
        self._sent_at = trio.current_time()
        self._body_at = trio.current_time()
        self._scope = trio.CancelScope()
        self._unsent = 0
        self._bodies_over_tls = 0  # bytes
        self._black_holes = black_holes
        self._examining = False  # A stall is being checked for an MTU black hole.
        self._nursery: trio.Nursery | None = None
        self.on_relay_message: Callable[[Link, Message], None] | None = None

    # --- interface --------------------------------------------------------------------------------

    @property
    def ended(self) -> bool:
        """Whether the link is closed, broken or closing."""
        return self._closing or self.unlisted_reason is not None

    @property
    def has_control(self) -> bool:
        """Whether control messages wait to be sent."""
        return self._control_bytes > 0

    def send(self, frame: bytes) -> None:
        """Queue a control message and wake the sending task."""
        self.queue(frame)
        self._bell.set()

    def say(self, message: Message) -> None:
        """Send a message that concerns only the link itself."""
        self.queue(pack_frame(encode(message)))
        self.flush()

    def spawn(self, work: Callable[..., Awaitable[None]], *arguments: object) -> bool:
        """Start a task that ends with the link; return False if the link is not running."""
        if self._nursery is not None:
            self._nursery.start_soon(work, *arguments)
        return self._nursery is not None

    def queue(self, frame: bytes) -> None:
        """Queue a control message; `flush` must follow."""
        if self.ended:
            return
        if not self._control and self._body is None:
            self._sent_at = trio.current_time()
        self._control.append(frame)
        self._control_bytes += len(frame)
        if self._control_bytes > MAX_CONTROL_BYTES:
            self.abort("it does not read what we send")

    def flush(self) -> None:
        """Send queued messages inline if possible, which is cheaper than waking the sending task."""
        if self._control and self._resting and not self._bell.is_set() and self._control_bytes <= _BATCH:
            batch = b"".join(self._control)
            sent = self._stream.send_some(batch)
            self._control.clear()
            if sent < len(batch):
                # Keep it in one piece: a retried OpenSSL write must include all the unwritten data.
                self._control.append(batch[sent:])
            self._control_bytes -= sent
            self._sent_at = trio.current_time()
        if self._control:
            self._bell.set()

    def send_chunk(self, chunk: SendChunk) -> None:
        """Queue a body."""
        if not self.ended:
            self.streams.send_chunk(chunk)

    def wake_sender(self) -> None:
        """Wake the sending task."""
        self._bell.set()

    def close(self, reason: str) -> None:
        """Close the link once its queue is sent, or after one second."""
        if not self.ended:
            self.unlisted_reason = reason
            self._closing = True
            self._scope.deadline = trio.current_time() + _FLUSH
            self._bell.set()

    def abort(self, reason: str) -> None:
        """Abort the link immediately."""
        if self.unlisted_reason is None:
            self.unlisted_reason = reason
        self._scope.cancel()

    def watch(self, now: float) -> bool:
        """Abort if the peer stops reading, or stalls within a body; return whether the link is active."""
        if self._control or self._body is not None:
            waited = now - self._sent_at
            if waited > STALL_TIMEOUT or (
                waited > SHORT_STALL_TIMEOUT and self._control_bytes > MUCH_CONTROL_BYTES
            ):
                self.abort("it does not read what we send")
        if self._arriving is not None and now - self._body_at > STALL_TIMEOUT:
            self.abort("it stopped in the middle of a chunk")
        if -math.inf < self.requested_at < now - STALL_TIMEOUT:
            self.requested_at = -math.inf
            set_keepalive(self.socket, KEEPALIVE_IDLE)
        self._probe(now)
        if not self._examining and (stalled := next(filter(is_stalled, self.sockets()), None)) is not None:
            self._examining = self.spawn(self._examine, stalled)
        moving = bool(self._control) or self._body is not None or self._arriving is not None
        return self.streams.watch(now) or moving

    def sockets(self) -> list[socket.socket]:
        """Return its own socket, and those of its bulk connections."""
        return [self.socket, *(connection.socket for connection in self.streams.connections)]

    # --- the path ------------------------------------------------------------------------

    @property
    def loss(self) -> float | None:
        """The share of the packets sent that were retransmissions; None while too few were sent."""
        own, (packets, retransmitted) = tcp_info(self.socket), self.streams.packets()
        packets, retransmitted = packets + own.packets_out, retransmitted + own.retransmitted
        return retransmitted / packets if packets >= _ENOUGH_PACKETS else None

    @property
    def behind_black_hole(self) -> bool:
        """Whether it uses small packets because large ones vanished."""
        return bool(self._black_holes.mss(peer_host(self.socket), trio.current_time()))

    def _probe(self, now: float) -> None:
        if self.rtt.begin_probe(now):
            self.say(RoundTrip(False))

    def _round_trip(self, message: RoundTrip) -> None:
        unread = min(unread_for(self.socket), STALL_TIMEOUT)
        now = trio.current_time()
        if not message.reply:
            self.say(RoundTrip(True, int(1000 * unread)))
            return
        self.rtt.answered(now, unread + message.unread_milliseconds / 1000)
        self._host.core.link_measured(self.peer, self.rtt.seconds, trio.current_time())
        if self.rtt.probes_at_once:
            self._probe(now)

    async def _examine(self, stalled: socket.socket) -> None:
        # If bulk connections have carried full-size packets, a firewall may have cut only the stalled one.
        # Then require evidence of a black hole from that socket itself.
        worked = any(tcp_info(sock).bytes_acked > MIN_PIECE for sock in self.sockets()[1:])
        if await is_black_hole(stalled, stalled if worked else self.socket):
            self._host.count("mtu_black_holes")
            self._black_holes.found(peer_host(stalled), trio.current_time())
            self.abort("large packets vanish on the way (path MTU black hole); trying smaller ones")
        self._examining = False

    # --- lifecycle --------------------------------------------------------------------------------

    async def run(self) -> str:
        """Send and receive until the link ends; return the reason."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self._guarded, self._send)
                    nursery.start_soon(self._guarded, self._receive)
                    try:
                        await trio.sleep_forever()  # until `abort`
                    finally:
                        # Refuse late `spawn` calls from bulk connection events. A nursery accepts no task
                        # once its last one has ended, which can happen before `run` resumes.
                        self._nursery = None
        finally:
            self.unlisted_reason = self.unlisted_reason or "this peer stops"
            if self._arriving is not None:
                self._inbox.abandon(self._arriving)
                self._arriving = None
            if self._body is not None:
                self.outbox.finished(self._body)
            self.outbox.close()
            self._body = None
            self._control.clear()
            self.streams.close()
            self._stream.send_close_notify()
            self._stream.close()
        return self.unlisted_reason

    async def _guarded(self, work: Callable[[], Awaitable[str]]) -> None:
        try:
            reason = await work()
        except (PeerMisbehaved, OSError) as error:
            reason = self.explain(error)
        except Exception as error:
            self._host.contain(f"the link to {self.certificate.name}", error)
            reason = "a bug in ringgossip ended it"
        self.abort(reason)

    def explain(self, error: PeerMisbehaved | OSError) -> str:
        """Return why a connection ended; a peer that misbehaved is reported to the core."""
        if isinstance(error, ssl.SSLError):
            return f"TLS failed: {why_refused(error)}"
        if isinstance(error, OSError):
            return error.strerror or str(error)
        self._host.perform(self._host.core.misbehaved(self.peer, str(error), trio.current_time()))
        return str(error)

    # --- bulk connections -----------------------------------------------------------------

    def expect_bodies(self) -> None:
        """Open a bulk connection ahead of a large transfer, so that its chunks avoid TLS."""
        self.streams.open(1)

    def requested(self, now: float) -> None:
        """Record a chunk request. Frequent keepalives let the sender tell a black hole from an outage."""
        if self.requested_at == -math.inf:
            set_keepalive(self.socket, _KEEPALIVE_WHILE_WAITING)
        self.requested_at = now

    def _moved_over_tls(self, length: int) -> None:
        self._bodies_over_tls += length
        if self._bodies_over_tls >= BULK_AFTER:
            self._bodies_over_tls = 0
            self.streams.open(1)

    async def open_parallel(self) -> socket.socket | None:
        """Open another connection over the same route; return None if that would gain nothing."""
        return (
            None
            if self.way is None
            else await self.way.route.open_parallel(self.way.dial, self._stream.socket)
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
        body = self.outbox.take()
        if body is None:
            return False
        now = trio.current_time()
        if body.problem is None:
            self._body, self._offset, self._busy = body, 0, 0.0
            self._sent_at = now
            self.sending.begin(now)
            self.sending.line = tcp_info(self.socket).delivery_rate
            return True
        self._unreadable(body)
        return True

    def _unreadable(self, body: Body) -> None:
        """Release a body that could not be read, and notify the core."""
        self.outbox.finished(body)
        if self.unlisted_reason is not None:
            return
        chunk, now = body.chunk, trio.current_time()
        self._host.perform(
            self._host.core.chunk_unreadable(
                self.peer, chunk.request, chunk.root, chunk.index, now, chunk.count
            )
        )

    def body_left(self, body: Body, began: float, ended: float) -> None:
        """Handle a body that the bulk connections have sent, or could not read."""
        if body.problem is not None:
            self._unreadable(body)
        if body.problem is not None or self.unlisted_reason is not None:
            return
        self.sending.begin(began)
        self.sending.moved(body.length, ended)
        self._report_sent(body, trio.current_time(), ended - began)

    def _report_sent(self, body: Body, now: float, seconds: float) -> None:
        """Notify the core that a body was sent, and how long that took."""
        chunk, core = body.chunk, self._host.core
        self._host.perform(core.chunk_sent(self.peer, chunk.request, chunk.index, body.length, now, seconds))

    def body_arrived(self, head: Head, began: float, ended: float, came: memoryview | BodyResult) -> None:
        """Handle a body from the bulk connections; `came` is its verdict, or a borrowed buffer."""
        if self.unlisted_reason is not None:
            if isinstance(came, BodyResult):
                self._inbox.kept(self.peer, head, came)
            else:
                self._inbox.give_back(came)
            return
        self.receiving.begin(began)
        self.receiving.moved(head.total, ended)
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
        self._moved_over_tls(size)
        if self._offset < body.length:
            return
        self._body = None
        self.outbox.finished(body)
        self._report_sent(body, now, self._busy)

    def _limit_unsent(self) -> None:
        wanted = min(_MAX_UNSENT, self.sending.piece())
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
                # A megabyte of small messages takes seconds, during which probes would go unanswered.
                await trio.lowlevel.checkpoint()
                turn = trio.current_time()
            frame = reader.next_frame()
            if frame is None:
                count = await self._stream.receive_into(reader.writable())
                if not count:
                    return "the other side closed it" if reader.between_frames else "it ended in mid-message"
                reader.received(count)
                if self._stream.rested:
                    turn = trio.current_time()  # other tasks ran while we waited
                continue
            with self._host.together():
                piece = self._handle_frames(frame, turn + _TURN)
            if piece is not None and not await self._receive_piece(piece):
                return "it ended in the middle of a chunk"
        if self._closing:
            # Ignore what the other side still sends, but let our last messages get out.
            await trio.sleep_forever()
        return "broken"

    def _handle_frames(self, frame: memoryview | None, until: float) -> ChunkPiece | None:
        """Handle this message and those buffered after it; stop at a `ChunkPiece` and return it."""
        host = self._host
        while frame is not None:
            message, now = decode(frame), trio.current_time()
            if isinstance(message, ChunkPiece):
                return message
            if isinstance(message, UnknownMessage):
                host.count("unknown_messages")
            elif isinstance(message, (SegmentsReceived, StreamsWanted, BodyLane)):
                self.streams.hear(message, now)
            elif isinstance(message, RoundTrip):
                self._round_trip(message)
            elif isinstance(message, (RelayWanted, RelayOffered)):
                if self.on_relay_message is not None:
                    self.on_relay_message(self, message)
            else:
                if isinstance(message, Interest) and message.wanted:
                    self.expect_bodies()
                host.perform(host.core.receive(message, self.peer, self.number, now))
                if isinstance(message, Hello):  # Its node metadata says whether it answers probes.
                    self._probe(now)
            frame = None if self.ended or now > until else self._reader.next_frame()
        return None

    async def _receive_piece(self, piece: ChunkPiece) -> bool:
        """Receive one piece, or skip it if it is not wanted; return False if the stream ended."""
        before = self._header
        if piece.offset == 0:
            if before is not None:
                raise PeerMisbehaved("began a chunk before the previous one was complete")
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
        self._moved_over_tls(piece.length)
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
            scrap = memoryview(bytearray(min(piece.length, MIN_PIECE)))
            while reader.body_left:
                count = await self._stream.receive_into(scrap[: reader.body_left])
                if not count:
                    return False
                reader.body_received(count)
            return True
        view = self._arriving.data[piece.offset : piece.offset + piece.length]
        view[: len(early)] = early
        rest = view[len(early) :]
        count = await self._stream.receive_all_into(rest)
        if count:
            reader.body_received(count)
        return count == len(rest)


# --- link throughput ------------------------------------------------------------------------------

_SAMPLE = 0.05  # Shorter samples measure the scheduler, not the link.
_PAUSE = 0.25  # A gap of this many seconds counts as idle time, not slowness.

MIN_PIECE = 16 * 1024
MAX_PIECE = 1 << 20
PIECE_SECONDS = 0.010
_LARGE_PIECE = 256 * 1024  # Larger pieces save little more CPU.
_FIRST_PIECE = 64 * 1024  # Piece size in bytes until a rate is measured: 50 ms of data at 10 Mbit/s.


class Pace:
    """The speed of one direction of a link; idle time does not count."""

    __slots__ = ("_last", "_meter", "line")

    def __init__(self) -> None:
        self._meter = RateMeter(_SAMPLE)
        self._last: float | None = None  # when bytes last moved; None while idle
        self.line = 0.0  # The kernel's estimate of the delivery rate, in bytes per second.

    @property
    def rate(self) -> float:
        """Bytes per second; 0 while unknown."""
        return self._meter.rate

    def begin(self, now: float) -> None:
        """Mark the start of a transfer; after a pause, this starts a new sample."""
        if self._last is None or now - self._last > _PAUSE:
            self._meter.restart(now)
            self._last = now

    def pause(self) -> None:
        """Discard the current sample when idle, so that waiting does not count as slowness."""
        self._last = None

    def moved(self, amount: int, now: float) -> None:
        """Count bytes that have passed since `begin`."""
        if self._last is not None:
            self._last = now
            self._meter.add(amount, now)

    def piece(self) -> int:
        """Return how many bytes of a body to send at once: about 10 ms worth.

        On a slow uplink, sending whole chunks would delay most probes queued behind them.
        """
        # If the CPU rather than the link limits `rate`, small pieces would only cost more CPU.
        large = min(_LARGE_PIECE, int(self.line * PIECE_SECONDS))
        if not self.rate:
            return max(_FIRST_PIECE, large)
        return min(MAX_PIECE, max(MIN_PIECE, large, int(self.rate * PIECE_SECONDS)))
