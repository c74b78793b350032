"""Simulated links: a reliable, ordered stream in each direction, until the link breaks.

Chunk bodies share the stream with messages until they are striped over several connections (`tcp.py`). From
then on neither waits for the other's retransmissions.

Opening a link costs the TCP and TLS round trips. A partition (`Wall`) or a dead machine stalls a stream, and
a stall longer than `break_after` breaks the link at both ends. A process that dies resets its links at once.
A machine that dies sends nothing, so its peers notice only when their data is not acknowledged.
"""

from collections import deque
from enum import Enum
from itertools import count
from typing import Any, Protocol

import msgpack

from ringgossip._base.frozen import frozen
from ringgossip.config.settings import Streams
from ringgossip.identity import Address, PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.simulation.kernel import Kernel
from ringgossip.simulation.net.bandwidth import INFINITE, Carrier
from ringgossip.simulation.net.network import Detour, Network
from ringgossip.simulation.net.tcp import MAX_WINDOW, MSS, Connections, Sender
from ringgossip.wire.codec import HEADER_BYTES, encode
from ringgossip.wire.messages import MAX_DATAGRAM_PLAINTEXT, Message
from ringgossip.wire.seal import OVERHEAD_BYTES

# --- what the network carries ---------------------------------------------------------------------

# Size of the IPv4 and UDP headers.
UDP_BYTES = 28
_DATAGRAM_BYTES = OVERHEAD_BYTES + UDP_BYTES

# Whether each software version appends fields to its messages. Every older release that may join has ours.
ADDS_FIELDS = {"current": False, "older": False, "newer": True}


class BrokenLimit(AssertionError):
    """A state machine produced a message that violates the limits of the wire format."""


Packet = tuple[PeerId, str, Any, int]
"""A sealed datagram: sender, gossip key, payload, and the payload's message tag."""


class Wire:
    """Converts messages to simulated network payloads and sizes.

    The `real` wire carries the encoded bytes, so the production codec catches messages that exceed their own
    limits. The `sized` wire only takes their length, and carries the message itself.
    """

    def __init__(self, real: bool) -> None:
        self.real = real

    def datagram(self, message: Message, adds_fields: bool = False) -> tuple[Any, int]:
        """Return a datagram's payload and its size on the wire, including encryption and headers."""
        carried, size = self._encode(message, adds_fields)
        if size > MAX_DATAGRAM_PLAINTEXT:
            name = type(message).__name__
            raise BrokenLimit(f"{name} of {size} bytes: a datagram holds {MAX_DATAGRAM_PLAINTEXT}")
        return carried, size + _DATAGRAM_BYTES

    def frame(self, message: Message, adds_fields: bool = False) -> tuple[Any, int]:
        """Return a link message's payload and its size, including the frame header."""
        carried, size = self._encode(message, adds_fields)
        return carried, size + HEADER_BYTES

    def _encode(self, message: Message, adds_fields: bool) -> tuple[Any, int]:
        packed = encode(message)
        if adds_fields:  # The receiver must decode them, even on the `sized` wire.
            packed = msgpack.packb([*msgpack.unpackb(packed), 7, b"new"])
        elif not self.real:
            return message, len(packed)
        return packed, len(packed)


# --- links ------------------------------------------------------------------------------------

_OPEN, _FIN = object(), object()
_HANDSHAKE_POLL = 0.25  # Seconds between checks whether a stalled handshake can continue.


class Presence(Enum):
    """What answers at a peer's address."""

    RUNNING = "running"
    REFUSING = "refusing"  # The machine is up but the process is not: connections are refused or reset.
    SILENT = "silent"  # The machine is off.


@frozen
class Body:
    """A chunk body in transit: the request that it answers, and the actual hash of each of its chunks."""

    request: int
    root: bytes
    index: int
    length: int
    hash: bytes


class Side(Protocol):
    """The interface that links need from the node at each end."""

    index: int
    paused: bool

    @property
    def presence(self) -> Presence: ...

    @property
    def certificate(self) -> NodeCertificate: ...

    def judge(self, certificate: NodeCertificate) -> str | None:
        """Return why the handshake rejects a certificate, or None if it is valid."""

    @property
    def keys(self) -> list[str]: ...

    @property
    def ended_keys(self) -> list[str]: ...

    def backlog(self, end: LinkEnd) -> int:
        """Return how many bytes the remote peer has requested that are not sent yet."""

    def link_refused(self, address: Address, reason: str) -> None: ...

    def keys_refused(self, address: Address, name: str) -> None: ...

    def on_dial_failed(self, address: Address, expected: Any, reason: str) -> None: ...

    def on_link_opened(self, end: LinkEnd, address: Address, dialled: bool) -> None: ...

    def on_link_message(self, end: LinkEnd, message: Any, size: int) -> None: ...

    def on_body_first(self, end: LinkEnd, body: Body) -> None: ...

    def on_body_last(self, end: LinkEnd, body: Body) -> None: ...

    def on_body_sent(self, end: LinkEnd, body: Body) -> None: ...

    def on_link_broken(self, end: LinkEnd, reason: str) -> None: ...


class LinkEnd:
    """One peer's end of a link, and its outgoing stream."""

    __slots__ = ("boot", "number", "open", "other", "out", "peer", "side")

    def __init__(self, side: Side, boot: int, number: int, links: Links, target: int) -> None:
        self.side = side
        self.boot = boot
        self.number = number
        self.open = False
        self.peer: NodeCertificate | None = None
        self.out = Direction(links, side.index, target)
        self.other: LinkEnd = self

    def __repr__(self) -> str:
        # Omit the memory address, so that the traces of two identical runs are equal.
        return f"LinkEnd({self.number})"


class Direction:
    """The stream from one end to the other."""

    __slots__ = (
        "_body_clear", "_clear", "_delay", "_links", "_rtt", "_stalled", "_stalls", "closed", "connections",
        "detour", "receiver", "source", "target",
    )  # fmt: skip

    receiver: LinkEnd

    def __init__(self, links: Links, source: int, target: int) -> None:
        self._links = links
        self._delay = links.network.stream_delay
        self._clear = self._body_clear = 0.0
        self._rtt = 0.0  # The round-trip time in seconds when the latest chunk body started.
        self._stalled: deque[tuple[Any, int, bool, bool]] = deque()
        self._stalls = 0
        self.source = source
        self.target = target
        self.closed = False
        self.detour: Detour | None = None
        # The TCP model; created when the first chunk body is sent.
        self.connections: Connections | None = None

    def clear_at(self, departure: float) -> float:
        when = departure + self._delay(self.source, self.target)
        if self.detour is not None:
            when += self.detour.delay
        if when <= self._clear:
            when = self._clear + 1e-9
        self._clear = when
        return when

    def body_clear_at(self, departure: float, size: int) -> float:
        if self.connections is None or self.connections.count == 1:
            when = self.clear_at(departure)
        else:
            # More bulk data follows a lost segment, so fast retransmit repairs the loss in one round trip.
            network = self._links.network
            when = departure + network.packet_delay(self.source, self.target)
            if network.stream_loss:
                when += self._rtt * network.repairs(self.source, size / MSS)
        if when <= self._body_clear:
            when = self._body_clear + 1e-9
        self._body_clear = when
        return when

    def rtt(self) -> float:
        """Return the mean round-trip time without queueing, in seconds."""
        network, detour = self._links.network, self.detour
        direct = network.mean_delay(self.source, self.target) + network.mean_delay(self.target, self.source)
        return direct if detour is None else direct + 2 * detour.delay

    def is_lossy(self) -> bool:
        return self._links.network.stream_loss > 0

    def begin_body(self, size: int, now: float) -> float:
        links, end = self._links, self.receiver.other
        if self.connections is None:
            # A detour models an SSH tunnel or a relay, and those carry only one connection.
            allowed = links.senders[self.target].streams.per_peer if self.detour is None else 1
            self.connections = Connections(links.senders[self.source], allowed)
        self._rtt = self.rtt()
        seconds = self.connections.send(
            size, end.side.backlog(end), now, self._rtt, links.network.stream_loss
        )
        return size / seconds if seconds else INFINITE

    def window(self, rate: float) -> float:
        assert self.connections is not None, "no body has begun"
        # The bandwidth-delay product. Under loss, data also waits at the receiver for retransmissions, so
        # allow three times as much.
        seconds = self._rtt * (3 if self.is_lossy() else 1)
        return min(self.connections.count * MAX_WINDOW, rate * seconds) if seconds else 0.0

    def departed(self, item: Any) -> None:
        end = self.receiver.other
        if end.open and not self.closed and self._links.lives(end):
            end.side.on_body_sent(end, item)

    def arrive(self, item: Any, size: int, first: bool, last: bool) -> None:
        if self.closed:
            return
        if self._stalled or not self._links.passes(self):
            if not self._stalled:
                self._links.stall(self)
            self._stalled.append((item, size, first, last))
            return
        self._take(item, size, first, last)

    def resume(self) -> None:
        """Deliver stalled data if the route is open again."""
        while self._stalled and not self.closed and self._links.passes(self):
            self._take(*self._stalled.popleft())
        if self._stalled and not self.closed:
            self._links.stalled[self] = None

    def still_stalled(self, stall: int) -> bool:
        return bool(self._stalled) and self._stalls == stall and not self.closed

    def begin_stall(self) -> int:
        self._stalls += 1
        return self._stalls

    def _take(self, item: Any, size: int, first: bool, last: bool) -> None:
        links, end = self._links, self.receiver
        if size:
            links.carrier.delivered(self, size)
        if type(item) is Body and not first and not last and end.open:
            return  # A middle piece needs no action; a crash would have closed this end.
        if not links.lives(end):
            # The process that owned this connection is gone.
            links.break_end(end.other, "connection reset")
            self.closed = True
        elif item is _OPEN:
            links.register(end)
            end.side.on_link_opened(end, links.network.addresses[self.source], False)
        elif item is _FIN:
            links.break_end(end, "closed by the other side")
        elif not end.open:
            # The link was half-open: the side without the connection answers with a reset.
            links.break_end(end.other, "connection reset")
            self.closed = True
        elif isinstance(item, Body):
            if first:
                end.side.on_body_first(end, item)
            if last and end.open:
                end.side.on_body_last(end, item)
        else:
            end.side.on_link_message(end, item, size)


class Links:
    """All links of a world."""

    def __init__(self, kernel: Kernel, network: Network, carrier: Carrier) -> None:
        self.kernel = kernel
        self.network = network
        self.carrier = carrier
        # Seconds that a stream may stall before its link breaks, like TCP_USER_TIMEOUT.
        self.break_after = 20.0
        self.dial_timeout = 5.0
        self.stalled: dict[Direction, None] = {}
        self.ends: dict[int, dict[int, LinkEnd]] = {}  # Each peer's open ends, by number.
        self.senders: dict[int, Sender] = {}
        self._sides: dict[int, Side] = {}
        self._numbers = count(1)
        self.message_bytes = 0  # Total bytes sent on all links, excluding chunk bodies.
        network.on_change.append(self.wake_stalled)

    def add(self, side: Side, streams: Streams) -> None:
        """Register a peer, whether or not it is running."""
        self.senders[side.index] = Sender(streams)
        self._sides[side.index] = side
        self.ends[side.index] = {}

    def lives(self, end: LinkEnd) -> bool:
        """Return whether the process that opened this end is still running."""
        return end.side.presence is Presence.RUNNING and self.kernel.boot(end.side.index) == end.boot

    # --- opening -------------------------------------------------------------------------

    def dial(self, source: Side, address: Address, expected: Any) -> None:
        """Start opening a link. The result arrives through `on_link_opened` or `on_dial_failed`."""
        kernel, network = self.kernel, self.network
        target = network.owner_at.get(address, -1)
        boot = kernel.boot(source.index)
        if target == source.index:
            return self._fail_later(source, boot, 0.0, address, expected, "that is ourselves")
        if target < 0 or not network.way(source.index, target)[0]:
            return self._fail_later(source, boot, self.dial_timeout, address, expected, "timed out")
        presence = self._sides[target].presence
        if presence is Presence.SILENT:
            return self._fail_later(source, boot, self.dial_timeout, address, expected, "timed out")
        trip = network.stream_delay(source.index, target) + network.stream_delay(target, source.index)
        if presence is Presence.REFUSING:
            return self._fail_later(source, boot, trip, address, expected, "connection refused")
        # One round trip for TCP, one for TLS 1.3.
        shake = (self._handshake, source, address, expected, target, kernel.now)
        kernel.at(kernel.now + 2 * trip, source.index, boot, *shake)
        return None

    def _fail_later(
        self, source: Side, boot: int, delay: float, address: Address, expected: Any, reason: str
    ) -> None:
        when = self.kernel.now + delay
        self.kernel.at(when, source.index, boot, source.on_dial_failed, address, expected, reason)

    def _handshake(self, source: Side, address: Address, expected: Any, target: int, started: float) -> None:
        kernel, network = self.kernel, self.network
        boot, accepting = kernel.boot(source.index), self._sides[target]
        late = kernel.now - started >= self.dial_timeout
        route_open, detour = network.way(source.index, target)
        blocked = not route_open or network.owner_at.get(address) != target
        if accepting.presence is Presence.REFUSING:
            return source.on_dial_failed(address, expected, "connection reset")
        if accepting.presence is Presence.SILENT or blocked or accepting.paused:
            if late:
                return source.on_dial_failed(address, expected, "timed out")
            shake = (self._handshake, source, address, expected, target, started)
            kernel.at(kernel.now + _HANDSHAKE_POLL, source.index, boot, *shake)
            return None
        refused = accepting.judge(source.certificate)
        if refused is not None:
            accepting.link_refused(network.addresses[source.index], refused)
            return source.on_dial_failed(address, expected, f"refused: {refused}")
        refused = source.judge(accepting.certificate)
        if refused is not None:
            return source.on_dial_failed(address, expected, f"refused: {refused}")
        known = (*accepting.keys, *accepting.ended_keys)
        if not any(key in known for key in (*source.keys, *source.ended_keys)):
            name = source.certificate.name
            accepting.link_refused(network.addresses[source.index], f"{name!r} has none of our gossip keys")
            source.keys_refused(address, accepting.certificate.name)
            return source.on_dial_failed(address, expected, "we share no gossip key")
        self._open(source, accepting, address, detour)
        return None

    def _open(self, source: Side, accepting: Side, address: Address, detour: Detour | None) -> None:
        kernel = self.kernel
        here, there = source.index, accepting.index
        dialler = LinkEnd(source, kernel.boot(here), next(self._numbers), self, there)
        acceptor = LinkEnd(accepting, kernel.boot(there), next(self._numbers), self, here)
        dialler.other, acceptor.other = acceptor, dialler
        dialler.out.receiver, acceptor.out.receiver = acceptor, dialler
        dialler.out.detour = acceptor.out.detour = detour
        dialler.peer, acceptor.peer = accepting.certificate, source.certificate
        # The acceptor sees the link open half a round trip later, before any data on the stream.
        self.carrier.message(dialler.out, _OPEN, 0)
        self.register(dialler)
        source.on_link_opened(dialler, address, True)

    def register(self, end: LinkEnd) -> None:
        """Mark an end as open."""
        end.open = True
        self.ends[end.side.index][end.number] = end

    # --- sending ----------------------------------------------------------------------------------

    def send(self, end: LinkEnd, message: Any, size: int) -> None:
        """Send a message in order with the other messages of this end."""
        if end.open:
            self.message_bytes += size
            self.carrier.message(end.out, message, size)

    def send_body(self, end: LinkEnd, body: Body) -> None:
        """Send a chunk body. `on_body_sent` is called when its last byte has left."""
        if end.open:
            self.carrier.body(end.out, body, body.length)

    # --- closing ----------------------------------------------------------------------------------

    def close(self, end: LinkEnd) -> None:
        """Close a link from this end. The other end sees the close after the messages already sent."""
        if end.open:
            self._forget(end)
            end.other.out.closed = True
            self.carrier.close(end.out)
            self.carrier.message(end.out, _FIN, 0)

    def break_end(self, end: LinkEnd, reason: str) -> None:
        """Break one end of a link, and notify its peer."""
        if end.open:
            self._forget(end)
            end.out.closed = True
            self.carrier.close(end.out)
            if self.lives(end):
                end.side.on_link_broken(end, reason)

    def reset(self, end: LinkEnd) -> None:
        """Break a link at both ends, like a firewall that has lost its connection table."""
        self.break_end(end, "connection reset")
        self.break_end(end.other, "connection reset")
        end.other.out.closed = True

    def drop_all(self, side: Side, *, silently: bool) -> None:
        """Drop the links of a dead process. Its peers get a reset, unless `silently` (machine off)."""
        for end in list(self.ends[side.index].values()):
            self._forget(end)
            end.out.closed = True
            self.carrier.close(end.out)
            if not silently and self.network.reachable(side.index, end.other.side.index):
                when = self.kernel.now + self.network.stream_delay(side.index, end.other.side.index)
                other = end.other
                self.kernel.at(when, other.side.index, other.boot, self.break_end, other, "connection reset")

    def _forget(self, end: LinkEnd) -> None:
        end.open = False
        self.ends[end.side.index].pop(end.number, None)

    # --- stalling ------------------------------------------------------------------------------

    def passes(self, direction: Direction) -> bool:
        """Return whether data on this stream can currently be delivered and acknowledged."""
        if direction.receiver.side.presence is Presence.SILENT:
            return False
        network = self.network
        if direction.detour is not None:
            return direction.detour in network.detours
        return not network.walls or network.reachable(direction.source, direction.target)

    def stall(self, direction: Direction) -> None:
        """Mark a stream as stalled. Its link breaks unless it resumes within `break_after`."""
        self.stalled[direction] = None
        self.kernel.after(self.break_after, self._give_up, direction, direction.begin_stall())

    def _give_up(self, direction: Direction, stall: int) -> None:
        if direction.still_stalled(stall):
            self.stalled.pop(direction, None)
            self.break_end(direction.receiver.other, "timed out")
            self.break_end(direction.receiver, "timed out")
            direction.closed = True

    def wake_stalled(self) -> None:
        """Retry stalled streams after a route has changed, or after a restart, which resets their senders.

        Each stream resumes at its next retransmission.
        """
        stalled, self.stalled = self.stalled, {}
        for direction in stalled:
            wait = self.network.stream_delay(direction.source, direction.target)
            self.kernel.after(wait + self.network.weather.retransmit_after, direction.resume)


def ends_of(links: Links, one: int, other: int) -> list[LinkEnd]:
    """Return the open ends at peer `one` of its links with peer `other`."""
    return [end for end in links.ends[one].values() if end.other.side.index == other]
