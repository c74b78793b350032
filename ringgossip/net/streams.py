"""Open and close the bulk connections of a link, within the limits of `streams:` in node.yaml.

Control messages stay on the TLS link, so they never wait behind a body. The sender of chunks decides how many
connections it wants (`protocol/upload/stream_count.py`); the side that dialled the link opens them, and
either side closes those that are idle. While there is none, bodies go over the link itself.

A broken connection loses no data: its unacknowledged segments are sent again.
"""

import math
import resource
import socket
from collections.abc import Awaitable, Callable
from typing import Protocol

import trio

from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import MAX_STREAMS_PER_PEER, Streams
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import PeerId
from ringgossip.net.body_cipher import CIPHERS, KEY_BYTES, quickest_cipher
from ringgossip.net.buffers import BufferPool
from ringgossip.net.bulk_channel import BulkChannel, Ending
from ringgossip.net.bulk_connection import MAGIC, BulkConnection, new_token_and_keys
from ringgossip.net.core_host import CoreHost
from ringgossip.net.inbox import BodyResult, Inbox
from ringgossip.net.outbox import Body, Outbox
from ringgossip.net.path import RoundTripTime
from ringgossip.net.segments import Head
from ringgossip.net.tcp import tcp_info, use_bbr
from ringgossip.net.tls import HANDSHAKE_TIMEOUT
from ringgossip.protocol.core import SendChunk
from ringgossip.protocol.upload.stream_count import BACKLOG, IDLE_TIMEOUT, LOCAL_RTT, StreamCount
from ringgossip.wire.messages import BodyLane, Message, SegmentsReceived, StreamsWanted

STALL_TIMEOUT = 30.0  # seconds in which a connection must deliver something
# Idle timeout in seconds for a link's last bulk connection. It stays open longer, so that the next transfer
# can reuse its congestion window.
LAST_IDLE_TIMEOUT = 300.0
RETRY_PAUSE = 10.0  # seconds after a connection could not be opened

# Timeout for opening a bulk connection. It exceeds the peer's handshake timeout, so that we do not give up
# on a connection that the peer is attaching.
_OPEN_TIMEOUT = 4 * HANDSHAKE_TIMEOUT
# Seconds to wait before reporting a broken bulk connection: if the peer exited, the link ends meanwhile.
_GRACE = 0.2
# Bulk connections count as working if they are still open this many seconds after their first body.
_WORKING_AFTER = 1.0
_REQUEST_INTERVAL = 1.0  # seconds between two requests for the same number of connections
# Round trips for which a large transfer waits for a bulk connection before it uses the TLS link.
_HOLD_ROUNDS = 4
_MAX_ACK_INTERVAL = 0.05  # seconds
_QUEUEING = 0.03  # Extra delay, in seconds, that counts as queueing on the path; less is scheduling noise.
_MAX_ACKS = 1024  # in one message


class StreamBudget:
    """The limits and resources that the bulk connections of all links share."""

    def __init__(self, settings: Streams, *, has_threads: bool = True) -> None:
        self.has_threads = has_threads  # Bulk connections need threads; without them, chunks use the link.
        self.settings = settings
        self.plaintext = BufferPool.per_core(2)  # shared by the channels of all links
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.total = settings.total if files < 0 else min(settings.total, files // 4)
        self.open = 0  # Number of bulk connections on all links, including those being opened.
        self.senders: set[LinkStreams] = set()  # links that want more than one connection

    def share(self) -> int:
        """Return how many connections one sender may want."""
        return max(1, self.total // max(1, len(self.senders)))

    def choose_congestion_control(self, sock: socket.socket) -> str | None:
        """Use BBR on a socket that is not local; return "" if it does, why it cannot, or None if unwanted."""
        if self.settings.congestion != "bbr" or tcp_info(sock).min_rtt < LOCAL_RTT:
            return None
        return use_bbr(sock)


class StreamsLink(Protocol):
    """What `LinkStreams` needs of its link."""

    peer: PeerId
    dialled: bool
    rtt: RoundTripTime
    outbox: Outbox
    bbr_problem: str | None
    requested_at: float

    @property
    def ended(self) -> bool: ...

    def say(self, message: Message) -> None: ...

    def spawn(self, work: Callable[..., Awaitable[None]], *arguments: object) -> bool: ...

    def abort(self, reason: str) -> None: ...

    def explain(self, error: PeerMisbehaved | OSError) -> str: ...

    async def open_parallel(self) -> socket.socket | None: ...

    def body_left(self, body: Body, began: float, ended: float) -> None: ...

    def body_arrived(self, head: Head, began: float, ended: float, came: memoryview | BodyResult) -> None: ...


class LinkStreams:
    """The bulk connections of one link. Everything here runs in trio's thread."""

    def __init__(self, link: StreamsLink, host: CoreHost, inbox: Inbox, budget: StreamBudget) -> None:
        self._link, self._host, self._inbox, self._budget = link, host, inbox, budget
        self.channel: BulkChannel | None = None
        # Token -> encryption keys, for each connection that the dialler has announced and not yet opened.
        self.offers: dict[bytes, bytes] = {}
        self._packets = self._retransmitted = 0  # Packet counts of the connections already closed.
        self._count = StreamCount(self.packets)
        self._opening = 0
        self._open_at = -math.inf  # no connection is opened before then
        self._asked = (0, -math.inf)  # how many connections we last asked for, and when
        self._held: list[SendChunk] | None = None
        # When the bulk connections moved their first body; inf before that, -inf once they are known to work.
        self._first_body_at = math.inf
        self._backlog_at = -math.inf

    @property
    def connections(self) -> tuple[BulkConnection, ...]:
        """The open connections."""
        return () if self.channel is None else self.channel.connections

    def packets(self) -> tuple[int, int]:
        """Return how many packets all connections have sent so far, and how many were retransmitted."""
        infos = [tcp_info(connection.socket) for connection in self.connections]
        sent, again = sum(info.packets_out for info in infos), sum(info.retransmitted for info in infos)
        return self._packets + sent, self._retransmitted + again

    def _pair_limit(self) -> int:
        return min(self._budget.settings.per_peer, self._host.core.query.max_streams(self._link.peer))

    def _has_room(self) -> bool:
        count = len(self.connections) + self._opening
        return not count or (count < self._pair_limit() and self._budget.open < self._budget.total)

    # --- sending ---------------------------------------------------------------------------------

    def send_chunk(self, chunk: SendChunk) -> None:
        """Send a granted chunk over the bulk connections, or else over the link."""
        link = self._link
        if not link.rtt.local:
            self._check_backlog(trio.current_time())
        if self.channel is not None and self.channel.connections:
            self.channel.stripes = 0 if link.rtt.local else self._count.wanted
            self.channel.post(chunk)
        elif self._held is not None:
            self._held.append(chunk)
        else:
            link.outbox.add(chunk)

    def _check_backlog(self, now: float) -> None:
        link, senders = self._link, self._budget.senders
        if self in senders and now < self._backlog_at + _REQUEST_INTERVAL:
            return
        if self._pair_limit() == 1 or self._host.core.query.backlog(link.peer) <= BACKLOG:
            return
        begins, self._backlog_at = self not in senders, now
        senders.add(self)
        self._count.backlog(now, link.rtt.seconds, self._limit(), link.bbr_problem == "", len(senders))
        self._ask(now)
        # Hold chunks until a bulk connection opens. A chunk sent on the TLS link would take several round
        # trips, and the next chunk is granted only after it.
        if begins and not self.connections and self._held is None and (self._opening or not link.dialled):
            self._held = []
            link.spawn(self._release_later)

    def _limit(self) -> int:
        return min(self._pair_limit(), self._budget.share())

    async def _release_later(self) -> None:
        await trio.sleep(_HOLD_ROUNDS * self._link.rtt.seconds)
        self._release()

    def _release(self) -> None:
        held, self._held = self._held or [], None
        self.returned(held)

    def _ask(self, now: float) -> None:
        """Have more connections opened, if fewer are open than we want."""
        wanted, (asked, asked_at) = self._count.wanted, self._asked
        if len(self.connections) < wanted and (wanted > asked or now >= asked_at + _REQUEST_INTERVAL):
            self._asked = wanted, now
            if self._link.dialled:
                self.open(wanted)
            else:
                self._link.say(StreamsWanted(wanted))

    def hear(self, message: BodyLane | StreamsWanted | SegmentsReceived, now: float) -> None:
        """Handle a message about bulk connections."""
        if isinstance(message, StreamsWanted):
            self.open(message.count)
        elif isinstance(message, BodyLane):
            put_newest(
                self.offers, message.token, message.dialler_key + message.acceptor_key, MAX_STREAMS_PER_PEER
            )
        elif (channel := self.channel) is not None:
            length, delay = channel.acknowledged(message.numbers, now)
            if channel.stripes and self in self._budget.senders:
                rtt = self._link.rtt.seconds
                # Also treat a long delay as a limit: behind a proxy with large buffers, no socket ever fills.
                limited = now < channel.blocked_at + rtt + _QUEUEING or delay > 2 * rtt + _QUEUEING
                self._count.delivered(length, limited, now, rtt, self._limit())
                channel.stripes = self._count.wanted
                self._ask(now)

    # --- opening ---------------------------------------------------------------------------------

    def open(self, count: int) -> None:
        """Open connections until there are `count`, if we dialled the link and the limits allow it."""
        link, now = self._link, trio.current_time()
        if not link.dialled or link.ended or now < self._open_at or not self._budget.has_threads:
            return
        if not (self.connections or self._opening or self._host.core.may_open_bulk(link.peer, now)):
            self._open_at = now + RETRY_PAUSE
            return
        while len(self.connections) + self._opening < count and self._has_room() and link.spawn(self._dial):
            self._reserve(1)

    def _reserve(self, count: int) -> None:
        self._opening += count
        self._budget.open += count

    async def _dial(self) -> None:
        link, sock = self._link, None
        token, keys = new_token_and_keys()
        try:
            with trio.fail_after(_OPEN_TIMEOUT):
                sock = await link.open_parallel()
                if sock is None:
                    self._open_at = math.inf
                    return
                link.say(BodyLane(token, keys[:KEY_BYTES], keys[KEY_BYTES:]))
                cipher = quickest_cipher()
                connection = BulkConnection(sock, keys, CIPHERS[cipher], True)
                sock.send(MAGIC + cipher + token)
                await connection.run_handshake()
            if self._attach(connection):
                sock = None
        except Exception as error:
            if not isinstance(error, (OSError, trio.TooSlowError, PeerMisbehaved)):
                self._host.contain("a bulk connection", error)
            self._not_opened("connection timed out" if isinstance(error, trio.TooSlowError) else str(error))
        finally:
            self._reserve(-1)
            if sock is not None:
                sock.close()

    def _not_opened(self, reason: str) -> None:
        now = trio.current_time()
        self._host.count("lanes_not_opened")
        self._open_at = now + RETRY_PAUSE
        if not self.connections and self._opening == 1:
            self._host.perform(self._host.core.bulk_failed(self._link.peer, reason, False, now))
            self._release()

    async def accept(self, sock: socket.socket, letter: bytes, token: bytes) -> bool:
        """Take a connection that the dialler announced with `token`; False if it is over a limit.

        Raises `OSError` or `PeerMisbehaved` if it lacks the keys.
        """
        keys = self.offers.pop(token)
        if not self._has_room():
            return False
        self._reserve(1)
        try:
            connection = BulkConnection(sock, keys, CIPHERS[letter], False)
            await connection.run_handshake()
            return self._attach(connection)
        finally:
            self._reserve(-1)

    def _attach(self, connection: BulkConnection) -> bool:
        """Move bodies over this connection too; raises `OSError` if the threads cannot be started."""
        link = self._link
        if link.ended:
            return False
        if self.channel is None:
            self.channel = BulkChannel(self._inbox, link.outbox, self._budget.plaintext, self)
        self._budget.choose_congestion_control(connection.socket)
        self.channel.ack_interval = min(_MAX_ACK_INTERVAL, link.rtt.seconds / 2)
        self.channel.add(connection)
        self._budget.open += 1
        self._release()
        return True

    # --- closing ---------------------------------------------------------------------------------

    def watch(self, now: float) -> bool:
        """Close connections that stall or are idle; return whether to watch again soon."""
        if now > self._backlog_at + IDLE_TIMEOUT and self in self._budget.senders:
            self._budget.senders.discard(self)
            self._count, self._asked = StreamCount(self.packets), (0, -math.inf)
        channel = self.channel
        if channel is None:
            return False
        self.send_acks()
        if now > self._first_body_at + _WORKING_AFTER > -math.inf and channel.connections:
            self._first_body_at = -math.inf
            self._host.perform(self._host.core.bulk_opened(self._link.peer, now))
        # A connection's `name` is a hash of its keys, so both sides choose the same one to keep.
        last = min(channel.connections, key=lambda connection: connection.name, default=None)
        # Keep connections longer while requested chunks are missing: the sender may be diagnosing a stall.
        waiting = all(connection.used_at < self._link.requested_at for connection in channel.connections)
        for connection in channel.connections:
            timeout = LAST_IDLE_TIMEOUT if connection is last or waiting else IDLE_TIMEOUT
            if channel.stalled_for(connection, now) > STALL_TIMEOUT:
                self.failed(connection, "its connection for chunks has stalled")
            elif now > connection.used_at + timeout and not channel.in_flight(connection):
                self._remove(connection)
        return len(channel.connections) > 1

    def _remove(self, connection: BulkConnection) -> bool:
        assert self.channel is not None
        info = tcp_info(connection.socket)
        self._packets += info.packets_out
        self._retransmitted += info.retransmitted
        self._budget.open -= 1
        return self.channel.remove(connection)

    def close(self) -> None:
        """Close all connections, because the link has ended."""
        self._budget.senders.discard(self)
        for connection in self.connections:
            self._remove(connection)
        if self.channel is not None:
            self.channel.close()

    # --- what the channel reports ------------------------------------------------------------------

    def failed(self, connection: BulkConnection | None, ending: Ending) -> None:
        """Handle the end of a connection, or with None, of the whole channel."""
        if self._link.ended or (connection is not None and connection not in self.connections):
            return
        lost = connection is not None and self._remove(connection)
        fatal = connection is None or isinstance(ending, PeerMisbehaved)
        # Report only a fatal error or lost data. In other cases the peer has closed an idle connection, or
        # reports the loss itself.
        if fatal or lost:
            self._open_at = math.inf if fatal else self._open_at
            self._link.spawn(self._report, ending, fatal, not self.connections)

    async def _report(self, ending: Ending, fatal: bool, was_last: bool) -> None:
        # Wait briefly: if the peer has stopped, the link ends too, and no bulk failure should be reported.
        await trio.sleep(_GRACE)
        link = self._link
        reason = ending if isinstance(ending, str) else link.explain(ending)
        self._host.count("lanes_broken")
        if fatal or was_last:
            self._first_body_at = math.inf
            self._host.perform(self._host.core.bulk_failed(link.peer, reason, fatal, trio.current_time()))
        if fatal:
            link.abort(reason)

    def sent(self, body: Body, began: float, ended: float) -> None:
        """Handle a body that was fully handed to the kernel, or that has a `problem`."""
        self._first_body_at = min(self._first_body_at, trio.current_time())
        self._link.body_left(body, began, ended)

    def received(self, head: Head, began: float, ended: float, came: memoryview | BodyResult) -> None:
        """Handle a received body."""
        self._first_body_at = min(self._first_body_at, ended)
        self._link.body_arrived(head, began, ended, came)

    def resent(self, length: int) -> None:
        """Charge retransmitted bytes to the rate limits and the budget."""
        self._host.count("bytes_resent", length)
        self._host.perform(self._host.core.sent(length, trio.current_time()))

    def returned(self, chunks: list[SendChunk]) -> None:
        """Send these chunks over whichever connection remains."""
        for chunk in () if self._link.ended else chunks:
            self.send_chunk(chunk)

    def send_acks(self) -> None:
        """Acknowledge the segments that have arrived."""
        numbers = [] if self.channel is None else self.channel.take_acks()
        for start in range(0, len(numbers), _MAX_ACKS):
            self._link.say(SegmentsReceived(tuple(numbers[start : start + _MAX_ACKS])))
