"""Bookkeeping for striping chunk bodies over several connections, without I/O.

The sender cuts a body into segments and gives each to whichever connection has room, so bodies are still sent
one after the other, and a slow connection carries little. The receiver acknowledges every segment on the
link. A segment is sent again on another connection if its own broke or is far behind the others, like
reinjection in Multipath TCP (RFC 8684, section 3.3.6); the receiver ignores duplicates.
"""

import math
from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from ringgossip.errors import PeerMisbehaved
from ringgossip.protocol.core import SendChunk

# Limits on bodies that are not fully acknowledged. Request windows keep honest peers below both.
MAX_OPEN_BYTES = 64 * 2**20
MAX_OPEN_BODIES = 2**14

MIN_SEGMENT, MAX_SEGMENT = 16 * 1024, 256 * 1024
# Segments are normally at least 64 KiB, because each costs system calls. Smaller ones are used only where
# acknowledgements take `_SLOW` seconds.
_USUAL_SEGMENT, _SLOW = 64 * 1024, 2.0
_SEGMENTS_PER_WINDOW = 4
# A segment counts as late only this many seconds past the usual delay; less is scheduling noise.
_MIN_LATE = 0.05
# Until a delay has been measured, a segment counts as late after this many seconds (as in RFC 6298).
_FIRST_LATE = 1.0


class Head(NamedTuple):
    """The header that precedes `length` bytes at `offset` of a body of `total` bytes."""

    request: int
    chunk: int  # the chunk's index
    total: int
    length: int = 0
    offset: int = 0
    number: int = 0  # The serial number of this transmission, which the receiver acknowledges.
    body: int = 0  # the body's serial number on this link
    floor: int = 0  # The sender has finished or abandoned all bodies with a lower serial number.
    # The sender uses one connection and whole bodies: the receiver may block on it, and acknowledge late.
    whole: bool = True


# --- sending ----------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class OpenBody:
    """A body that is not fully acknowledged. Its bytes are read again if needed, unless `compressed`."""

    serial: int
    chunk: SendChunk
    total: int
    compressed: bytes | None
    acked: set[int] = field(default_factory=set)  # Offsets of the acknowledged segments.
    acked_bytes: int = 0


@dataclass(slots=True, eq=False)
class Segment:
    """One transmission of a part of a body."""

    body: OpenBody
    offset: int
    length: int
    connection: Hashable
    sent_at: float
    whole: bool
    resent: bool = False


@dataclass(slots=True)
class _Flight:
    """What one connection has sent that is not acknowledged, the oldest first."""

    moved_at: float
    segments: dict[int, Segment] = field(default_factory=dict)
    size: int = 0


class SendLedger:
    """The sender's side of one link. Not thread-safe."""

    def __init__(self) -> None:
        self._bodies: dict[int, OpenBody] = {}
        self._open_bytes = 0
        self._segments: dict[int, Segment] = {}  # Unacknowledged segments by number, the oldest first.
        self._flights: dict[Hashable, _Flight] = {}
        self._lost: list[Segment] = []
        self._serial = self._number = 0
        self._newest_acked = -math.inf  # send time of the newest acknowledged segment
        self.delay = 0.0  # seconds from sending to the acknowledgement, smoothed as in RFC 6298
        self._deviation = 0.0

    @property
    def waiting(self) -> bool:
        """Whether a segment may have to be sent again as time passes."""
        return bool(self._lost) or (len(self._flights) > 0 and not self._newest().whole)

    def _newest(self) -> Segment:
        return next(reversed(self._segments.values()))

    @property
    def full(self) -> bool:
        """Whether the next body must wait for acknowledgements."""
        return self._open_bytes >= MAX_OPEN_BYTES or self._serial - self._floor() >= MAX_OPEN_BODIES

    def _floor(self) -> int:
        return next(iter(self._bodies), self._serial)

    def begin(self, chunk: SendChunk, total: int, compressed: bytes | None) -> OpenBody:
        """Register a body that is about to be sent."""
        body = self._bodies[self._serial] = OpenBody(self._serial, chunk, total, compressed)
        self._serial += 1
        self._open_bytes += total
        return body

    def forget(self, body: OpenBody) -> None:
        """Send nothing more of this body."""
        if self._bodies.pop(body.serial, None) is not None:
            self._open_bytes -= body.total

    def send(
        self, body: OpenBody, offset: int, length: int, connection: Hashable, now: float, whole: bool = False
    ) -> Head:
        """Register a transmission, and return its head."""
        self._number += 1
        segment = self._segments[self._number] = Segment(body, offset, length, connection, now, whole)
        flight = self._flights.setdefault(connection, _Flight(now))
        flight.segments[self._number] = segment
        flight.size += length
        position = body.chunk.request, body.chunk.index, body.total, length, offset
        return Head(*position, self._number, body.serial, self._floor(), whole)

    def acknowledged(self, numbers: Iterable[int], now: float) -> int:
        """Take acknowledgements; return how many bytes are new to the receiver. Ignores unknown numbers."""
        delivered = 0
        for number in numbers:
            segment = self._segments.pop(number, None)
            if segment is None:
                continue
            flight, body = self._flights[segment.connection], segment.body
            del flight.segments[number]
            flight.size, flight.moved_at = flight.size - segment.length, now
            if not flight.segments:
                del self._flights[segment.connection]
            if not segment.whole and not segment.resent:
                self._measure(now - segment.sent_at)
            self._newest_acked = max(self._newest_acked, segment.sent_at)
            if self._is_needed(segment):
                body.acked.add(segment.offset)
                body.acked_bytes += segment.length
                delivered += segment.length
                if body.acked_bytes == body.total:
                    self.forget(body)
        return delivered

    def _measure(self, delay: float) -> None:
        if not self.delay:
            self.delay, self._deviation = delay, delay / 2
        self._deviation += (abs(delay - self.delay) - self._deviation) / 16
        self.delay += (delay - self.delay) / 16

    def _is_needed(self, segment: Segment) -> bool:
        return segment.body.serial in self._bodies and segment.offset not in segment.body.acked

    # --- connections

    def in_flight(self, connection: Hashable) -> int:
        """Return the bytes that a connection has sent and the receiver has not acknowledged."""
        flight = self._flights.get(connection)
        return 0 if flight is None else flight.size

    def segment_size(self, connection: Hashable) -> int:
        """Return the size of a connection's next segment: a power of two that scales with its window."""
        share = self.in_flight(connection) // _SEGMENTS_PER_WINDOW
        least = MIN_SEGMENT if self.delay >= _SLOW else _USUAL_SEGMENT
        return 1 << min(MAX_SEGMENT, max(least, share)).bit_length() - 1

    def silent_for(self, connection: Hashable, now: float) -> float:
        """Return for how many seconds a connection has waited for any acknowledgement."""
        flight = self._flights.get(connection)
        return 0.0 if flight is None else now - flight.moved_at

    def is_behind(self, connection: Hashable, now: float) -> bool:
        """Return whether a connection has a segment that is late."""
        flight = self._flights.get(connection)
        return flight is not None and next(iter(flight.segments.values())).sent_at < self._late_before(now)

    def _late_before(self, now: float) -> float:
        if not self.delay:
            return now - _FIRST_LATE
        return now - self.delay - max(_MIN_LATE, self.delay, 4 * self._deviation)

    def broken(self, connection: Hashable) -> bool:
        """Mark an ended connection's unacknowledged segments for resending; return whether it had any."""
        flight = self._flights.pop(connection, None)
        for number in flight.segments if flight else ():
            segment = self._segments.pop(number)
            if not segment.resent:
                self._lost.append(segment)
        return flight is not None

    # --- sending again

    def due(self, now: float, connection: Hashable) -> Segment | None:
        """Return a segment for `connection` to send again; the caller sets its `resent`.

        A late segment is due only on evidence that this connection is faster: it is idle, or a segment
        that was sent later has arrived. Otherwise the whole path is slow, and duplicates make it slower.
        """
        while self._lost:
            if not self._lost[-1].resent and self._is_needed(self._lost[-1]):
                return self._lost[-1]
            self._lost.pop()
        if self.is_behind(connection, now):
            return None
        before = self._late_before(now)
        if connection in self._flights:
            before = min(before, self._newest_acked - self.delay)
        for segment in self._segments.values():
            if segment.sent_at >= before:
                break
            if not (segment.resent or segment.whole) and self._is_needed(segment):
                return segment
        return None

    def abandon(self) -> list[OpenBody]:
        """Drop and return all unacknowledged bodies, because no connection is left."""
        bodies = list(self._bodies.values())
        self._bodies, self._open_bytes, self._lost = {}, 0, []
        return bodies


# --- receiving --------------------------------------------------------------------------------


@dataclass(slots=True)
class _Parts:
    began: float
    segments: dict[int, memoryview] = field(default_factory=dict)  # by offset
    size: int = 0


class Reassembly:
    """The receiver's side of one link. Memory is taken only for bytes that have arrived."""

    def __init__(self) -> None:
        self._parts: dict[int, _Parts] = {}
        self._done: set[int] = set()
        self._floor = 0
        self.size = 0

    def add(self, head: Head, data: memoryview, began: float) -> tuple[memoryview, float] | None:
        """Keep a segment; if it completes its body, return the body and when it began to arrive.

        Raises `PeerMisbehaved` if the sender exceeds its limits.
        """
        self._raise_floor(head.floor)
        if head.body < self._floor or head.body in self._done:
            return None
        parts = self._parts.setdefault(head.body, _Parts(began))
        if head.offset not in parts.segments:
            if head.length < MIN_SEGMENT and head.offset + head.length < head.total:
                raise PeerMisbehaved(f"sent a segment of only {head.length} bytes")
            parts.segments[head.offset] = data
            parts.size += head.length
            self.size += head.length
        if self.size > 2 * MAX_OPEN_BYTES or head.body - self._floor > MAX_OPEN_BODIES:
            raise PeerMisbehaved("exceeded the limit on partly sent chunks")
        if parts.size < head.total:
            return None
        if parts.size > head.total:
            raise PeerMisbehaved("sent segments that overlap")
        self._drop(head.body)
        self._done.add(head.body)
        if len(parts.segments) > 1:
            data = memoryview(b"".join(parts.segments[offset] for offset in sorted(parts.segments)))
        return data, parts.began

    def _raise_floor(self, floor: int) -> None:
        if floor > self._floor:
            for serial in range(self._floor, min(floor, self._floor + MAX_OPEN_BODIES + 1)):
                self._done.discard(serial)
                self._drop(serial)
            self._floor = floor

    def _drop(self, serial: int) -> None:
        if (parts := self._parts.pop(serial, None)) is not None:
            self.size -= parts.size

    def clear(self) -> None:
        """Free unfinished bodies, which the sender has given up by now."""
        self._parts, self.size = {}, 0
