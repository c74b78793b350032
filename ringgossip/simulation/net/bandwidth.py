"""Bandwidth models (carriers): unlimited, queues of 16 KiB pieces, or fluid flows.

Every peer has an uplink and a downlink, each with an optional rate in bytes per second. Datagrams and
messages have priority over chunk bodies, which are served round-robin, piece by piece. As in TCP, a stream
has at most one window of pieces in flight; that alone brings the shares close to max-min fairness. No body is
sent faster than congestion control allows (`tcp.py`).

The fluid model gives each body a fair-share rate instead. It is a third cheaper in transfer-heavy runs.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import fsum
from typing import Any, Protocol

from ringgossip.simulation.kernel import ANY_BOOT, Action, Kernel

PIECE = 16 * 1024
INFINITE = float("inf")
WINDOW = 32 * PIECE  # An estimate of TCP's steady-state window on a long path with a few Mbit/s.
# A piece may leave this many seconds before its paced time, which saves a timer event for most pieces.
_BURST = 0.002


class Stream(Protocol):
    """One direction of a link, as a carrier sees it."""

    source: int
    target: int
    closed: bool

    def clear_at(self, departure: float) -> float:
        """Return when a message that leaves at `departure` arrives; never before an earlier one."""

    def body_clear_at(self, departure: float, size: int) -> float:
        """Return when `size` bytes of a body that leave at `departure` arrive; bodies stay in order."""

    def is_lossy(self) -> bool:
        """Return whether packets are being lost."""

    def begin_body(self, size: int, now: float) -> float:
        """Start sending a body. Return the rate that congestion control allows (bytes/s), or infinity."""

    def window(self, rate: float) -> float:
        """Return how many bytes TCP keeps in flight over a bottleneck of `rate`."""

    def arrive(self, item: Any, size: int, first: bool, last: bool) -> None:
        """Receive one piece of an item, and call `Carrier.delivered` once it is accepted."""

    def departed(self, item: Any) -> None:
        """Handle the last byte of an item leaving the sender."""


class Carrier(Protocol):
    """Moves datagrams and streams, as fast as uplinks and downlinks allow."""

    def add(self, up: float | None, down: float | None) -> None:
        """Add the next peer, with its rates in bytes per second; None: no limit."""

    def datagram(
        self, source: int, target: int, size: int, delay: float, action: Action, a: tuple[Any, ...] = ()
    ) -> None:
        """Call `action(*a)` when a datagram has arrived."""

    def message(self, stream: Stream, item: Any, size: int) -> None:
        """Send a control message, in order with the other traffic on this stream."""

    def body(self, stream: Stream, item: Any, size: int) -> None:
        """Send a chunk body after those already queued on this stream."""

    def delivered(self, stream: Stream, size: int) -> None:
        """Acknowledge a piece, which frees room in the stream's window."""

    def close(self, stream: Stream) -> None:
        """Discard a stream's unsent data."""

    def sent(self, owner: int) -> float:
        """Return the total bytes sent on a peer's uplink so far."""


class _FreeMessages:
    """The base of the carriers on which only chunk bodies use bandwidth."""

    _kernel: Kernel
    _sent: list[float]

    def datagram(
        self, source: int, target: int, size: int, delay: float, action: Action, a: tuple[Any, ...] = ()
    ) -> None:
        kernel = self._kernel
        self._sent[source] += size
        kernel.queue(kernel.now + delay, target, ANY_BOOT, action, a)

    def message(self, stream: Stream, item: Any, size: int) -> None:
        kernel = self._kernel
        self._sent[stream.source] += size
        arrival = stream.clear_at(kernel.now)
        kernel.queue(arrival, stream.target, ANY_BOOT, stream.arrive, (item, size, True, True))

    def delivered(self, stream: Stream, size: int) -> None:
        pass


class Unlimited(_FreeMessages):
    """The cheapest carrier: models only latency, and congestion control under loss."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._sent = []
        # For each stream with packet loss, the time at which its next chunk body may start.
        self._free_at: dict[Stream, float] = {}

    def add(self, up: float | None, down: float | None) -> None:
        self._sent.append(0)

    def sent(self, owner: int) -> float:
        return self._sent[owner]

    def body(self, stream: Stream, item: Any, size: int) -> None:
        kernel = self._kernel
        if stream not in self._free_at and not stream.is_lossy():
            self.message(stream, item, size)
            kernel.at(kernel.now, stream.source, ANY_BOOT, stream.departed, item)
            return
        # Queue a body only when its last byte would leave, so that messages do not wait behind it.
        begins = max(kernel.now, self._free_at.get(stream, 0.0))
        rate = stream.begin_body(size, begins)
        leaves = self._free_at[stream] = begins + size / rate
        announced = size > PIECE and leaves > begins
        if announced:
            kernel.queue(
                begins + PIECE / rate, stream.source, ANY_BOOT, self._leave, (stream, item, 0, True, False)
            )
        kernel.queue(leaves, stream.source, ANY_BOOT, self._leave, (stream, item, size, not announced, True))

    def _leave(self, stream: Stream, item: Any, size: int, first: bool, last: bool) -> None:
        """Send either the first piece of a body, which announces it, or the rest."""
        if stream.closed:
            return
        kernel = self._kernel
        self._sent[stream.source] += size
        arrives = stream.body_clear_at(kernel.now, size or PIECE)
        kernel.queue(arrives, stream.target, ANY_BOOT, stream.arrive, (item, size, first, last))
        if last:
            kernel.at(kernel.now, stream.source, ANY_BOOT, stream.departed, item)

    def close(self, stream: Stream) -> None:
        self._free_at.pop(stream, None)


class _Line:
    """An uplink or downlink queue, served at `rate`, with control traffic first."""

    __slots__ = ("busy", "control", "free_at", "own", "owner", "rate", "rest")

    def __init__(self, owner: int, rate: float | None) -> None:
        self.owner = owner
        self.rate = rate
        self.busy = False  # A transmission is in progress, and an event is scheduled for its end.
        # Uplinks only: the time at which the last transmission ends. If nothing else is queued, no event is
        # scheduled for that time.
        self.free_at = 0.0
        self.control: deque[tuple[Any, ...]] = deque()
        # The queue of chunk traffic. An uplink holds streams in round-robin order; a downlink holds the
        # pieces that have arrived.
        self.rest: deque[Any] = deque()
        self.own = (self,)  # The argument tuple for this queue's kernel events, built only once.


@dataclass(slots=True)
class _Waiting:
    """The send queue and window of one stream. The first body may be partly sent."""

    window: float = WINDOW
    bodies: deque[tuple[Any, int]] = field(default_factory=deque)
    offset: int = 0
    in_network: int = 0
    in_turn: bool = False
    rate: float = INFINITE  # congestion-control rate for the first body
    ready_at: float = 0.0  # when congestion control lets the next piece go


class Pieces:
    """Models uplinks and downlinks as queues of pieces: control traffic first, bodies round-robin.

    This is the hot path of transfer-heavy runs, with up to three events per piece (leaving the uplink,
    reaching the downlink, leaving the downlink), so the code is inlined more than usual.
    """

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._up: list[_Line] = []
        self._down: list[_Line] = []
        self._sent: list[int] = []
        self._waiting: dict[Stream, _Waiting] = {}
        self._served, self._landed = self._serve_up, self._land  # bind the methods once, for speed

    def add(self, up: float | None, down: float | None) -> None:
        owner = len(self._up)
        self._sent.append(0)
        self._up.append(_Line(owner, up))
        self._down.append(_Line(owner, down))

    def set_rates(self, owner: int, up: float | None, down: float | None) -> None:
        """Change a peer's rates. A transmission in progress finishes at the old rate."""
        self._up[owner].rate = up
        self._down[owner].rate = down

    # --- sending ----------------------------------------------------------------------------------

    def datagram(
        self, source: int, target: int, size: int, delay: float, action: Action, a: tuple[Any, ...] = ()
    ) -> None:
        line = self._up[source]
        line.control.append((target, size, delay, action, a))
        if not line.busy:
            self._serve_up(line)

    def message(self, stream: Stream, item: Any, size: int) -> None:
        line = self._up[stream.source]
        line.control.append((stream.target, size, None, stream, item))
        if not line.busy:
            self._serve_up(line)

    def body(self, stream: Stream, item: Any, size: int) -> None:
        waiting = self._waiting.get(stream)
        if waiting is None:
            waiting = self._waiting[stream] = _Waiting()
        waiting.bodies.append((item, size))
        self._take_turns(stream, waiting)

    def _window_of(self, stream: Stream) -> float:
        """Return how many bytes the stream may have in flight."""
        up, down = self._up[stream.source].rate, self._down[stream.target].rate
        rate = min(INFINITE if up is None else up, INFINITE if down is None else down)
        return max(WINDOW, stream.window(rate))

    def _take_turns(self, stream: Stream, waiting: _Waiting) -> None:
        if not waiting.in_turn and waiting.bodies and waiting.in_network < waiting.window:
            waiting.in_turn = True
            if waiting.ready_at > self._kernel.now:
                self._kernel.queue(waiting.ready_at, stream.source, ANY_BOOT, self._ready, (stream,))
            else:
                self._ready(stream)

    def _ready(self, stream: Stream) -> None:
        line = self._up[stream.source]
        line.rest.append(stream)
        if not line.busy:
            self._serve_up(line)

    def _serve_up(self, line: _Line) -> None:
        """Send the next queued item and schedule the one after it; without a rate limit, send all."""
        kernel, control, turns, rate = self._kernel, line.control, line.rest, line.rate
        line.busy = False
        now = kernel.now
        while control or turns:
            if now < line.free_at:
                line.busy = True
                kernel.queue(line.free_at, line.owner, ANY_BOOT, self._served, line.own)
                return
            if control:
                target, size, delay, action, item = control.popleft()
                self._sent[line.owner] += size
                leaves = now if rate is None else now + size / rate
                if delay is not None:
                    self._fly(leaves + delay, target, size, True, action, item)
                elif not action.closed:
                    arrives = action.clear_at(leaves)
                    self._fly(arrives, target, size, True, action.arrive, (item, size, True, True))
            else:
                stream = turns.popleft()
                waiting = self._waiting.get(stream)
                if waiting is None:
                    continue
                waiting.in_turn = False
                if not waiting.bodies:
                    continue
                leaves = self._send_piece(line, stream, waiting, now)
            line.free_at = leaves

    def _send_piece(self, line: _Line, stream: Stream, waiting: _Waiting, now: float) -> float:
        """Send the next piece of a stream, and return when its transmission ends."""
        item, total = waiting.bodies[0]
        at, rate = waiting.offset, line.rate
        if not at:
            waiting.rate, waiting.ready_at = stream.begin_body(total, now), now
            waiting.window = self._window_of(stream)
        size = total - at
        last = size <= PIECE
        if not last:
            size = PIECE
        self._sent[line.owner] += size
        leaves = now if rate is None else now + size / rate
        if last:
            waiting.bodies.popleft()
            waiting.offset = 0
            self._kernel.queue(leaves, line.owner, ANY_BOOT, stream.departed, (item,))
        else:
            waiting.offset = at + size
        waiting.in_network += size
        arrives = stream.body_clear_at(leaves, size)
        self._fly(arrives, stream.target, size, False, stream.arrive, (item, size, at == 0, last))
        waiting.ready_at += size / waiting.rate
        if waiting.bodies and waiting.in_network < waiting.window:
            waiting.in_turn = True
            if waiting.ready_at > leaves + _BURST:
                self._kernel.queue(waiting.ready_at, stream.source, ANY_BOOT, self._ready, (stream,))
            else:
                line.rest.append(stream)
        return leaves

    # --- receiving --------------------------------------------------------------------------------

    def _fly(self, when: float, target: int, size: int, control: bool, action: Action, a: Any) -> None:
        line = self._down[target]
        if line.rate is None:
            self._kernel.queue(when, target, ANY_BOOT, action, a)
        else:
            self._kernel.queue(when, target, ANY_BOOT, self._landed, (line, size, control, action, a))

    def _land(self, line: _Line, size: int, control: bool, action: Action, a: Any) -> None:
        (line.control if control else line.rest).append((size, action, a))
        if not line.busy:
            self._serve_down(line)

    def _serve_down(self, line: _Line) -> None:
        """Deliver the next queued item; if the rate limit was removed, deliver all."""
        kernel, rate = self._kernel, line.rate
        while line.control or line.rest:
            size, action, a = (line.control or line.rest).popleft()
            if rate is not None:
                line.busy = True
                kernel.queue(kernel.now + size / rate, line.owner, ANY_BOOT, self._through, (line, action, a))
                return
            kernel.queue(kernel.now, line.owner, ANY_BOOT, action, a)

    def _through(self, line: _Line, action: Action, a: Any) -> None:
        action(*a)
        line.busy = False
        self._serve_down(line)

    def delivered(self, stream: Stream, size: int) -> None:
        waiting = self._waiting.get(stream)
        if waiting is not None:
            waiting.in_network -= size
            if waiting.bodies and not waiting.in_turn:
                self._take_turns(stream, waiting)

    def close(self, stream: Stream) -> None:
        self._waiting.pop(stream, None)

    def sent(self, owner: int) -> float:
        return self._sent[owner]


# --- fluid model ----------------------------------------------------------------------------------


class _Flow:
    """One body in transfer, at a variable rate."""

    __slots__ = ("item", "left", "max_rate", "rate", "since", "size", "stream", "version")

    def __init__(self, stream: Stream, item: Any, size: int, now: float) -> None:
        self.stream = stream
        self.item = item
        self.size = size
        self.left = float(size)
        self.rate = 0.0
        self.max_rate = INFINITE  # limit set by congestion control
        self.since = now
        self.version = 0


class Fluid(_FreeMessages):
    """Bodies flow at a local fair-share rate, one per stream at a time. Control traffic never queues."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._up: list[float | None] = []
        self._down: list[float | None] = []
        self._out: list[dict[_Flow, None]] = []
        self._in: list[dict[_Flow, None]] = []
        self._queues: dict[Stream, deque[_Flow]] = {}
        self._sent: list[float] = []  # Bytes sent per peer, without active flows; `sent` adds those.

    def add(self, up: float | None, down: float | None) -> None:
        self._up.append(up)
        self._down.append(down)
        self._out.append({})
        self._sent.append(0.0)
        self._in.append({})

    def body(self, stream: Stream, item: Any, size: int) -> None:
        flow = _Flow(stream, item, size, self._kernel.now)
        queue = self._queues.setdefault(stream, deque())
        queue.append(flow)
        if len(queue) == 1:
            self._start(flow)

    def _start(self, flow: _Flow) -> None:
        stream = flow.stream
        flow.since = self._kernel.now
        flow.max_rate = stream.begin_body(flow.size, flow.since)
        self._out[stream.source][flow] = None
        self._in[stream.target][flow] = None
        self._share(stream)
        if flow.size > PIECE and flow.rate != INFINITE:
            first = stream.body_clear_at(self._kernel.now + PIECE / flow.rate, PIECE)
            self._kernel.at(first, stream.target, ANY_BOOT, stream.arrive, flow.item, 0, True, False)

    def _share(self, stream: Stream) -> None:
        """Compute new rates for all flows that leave the source or reach the target."""
        now = self._kernel.now
        touched = dict(self._out[stream.source])
        touched.update(self._in[stream.target])
        for flow in touched:
            if now > flow.since:
                flow.left = max(0.0, flow.left - flow.rate * (now - flow.since))
            flow.since = now
            source, target = flow.stream.source, flow.stream.target
            up, down = self._up[source], self._down[target]
            rate = min(
                INFINITE if up is None else up / len(self._out[source]),
                INFINITE if down is None else down / len(self._in[target]),
                flow.max_rate,
            )
            if rate != flow.rate or flow.version == 0:
                flow.rate = rate
                flow.version += 1
                done = now + (flow.left / rate if rate != INFINITE else 0.0)
                self._kernel.at(done, source, ANY_BOOT, self._finish, flow, flow.version)

    def _finish(self, flow: _Flow, version: int) -> None:
        if version != flow.version or flow.stream.closed:
            return
        stream = flow.stream
        flow.version += 1
        whole = flow.size <= PIECE or flow.rate == INFINITE
        arrives = stream.body_clear_at(self._kernel.now, flow.size)
        self._kernel.at(arrives, stream.target, ANY_BOOT, stream.arrive, flow.item, flow.size, whole, True)
        self._end(flow)
        stream.departed(flow.item)

    def _end(self, flow: _Flow) -> None:
        stream = flow.stream
        self._sent[stream.source] += self._through(flow)
        self._out[stream.source].pop(flow, None)
        self._in[stream.target].pop(flow, None)
        queue = self._queues.get(stream)
        if queue and queue[0] is flow:
            queue.popleft()
            if queue:
                self._start(queue[0])
                return
            del self._queues[stream]
        self._share(stream)

    def _through(self, flow: _Flow) -> float:
        """Return how many bytes of a body have been sent so far."""
        if flow.rate == INFINITE:
            return flow.size
        return min(float(flow.size), flow.size - flow.left + flow.rate * (self._kernel.now - flow.since))

    def sent(self, owner: int) -> float:
        # `sum` of floats may round differently in each Python; `fsum` does not.
        return fsum([self._sent[owner], *(self._through(flow) for flow in self._out[owner])])

    def close(self, stream: Stream) -> None:
        queue = self._queues.pop(stream, None)
        if queue:
            queue[0].version += 1
            self._end(queue[0])


def carrier_of(word: str | None, kernel: Kernel, *, limited: bool) -> Carrier:
    """Return the named carrier. The default is `pieces` if any rate is limited, otherwise `unlimited`."""
    known: dict[str, Callable[[Kernel], Carrier]] = {"unlimited": Unlimited, "pieces": Pieces, "fluid": Fluid}
    return known[word or ("pieces" if limited else "unlimited")](kernel)
