"""Move chunk bodies over the bulk connections of one link, with one thread for each direction.

The two threads do all the work on a body, however many connections there are: read, verify, encrypt and send;
or receive, decrypt, verify and write. Trio's thread is notified afterwards. This keeps the bytes in the cache
of one core: a GiB takes 4.0 to 6.1 CPU seconds, against 5.7 to 7.9 when it is handed from thread to thread.
Only weights are encoded and decoded on other cores, because that takes longer than all the rest.

Bodies are striped over the connections in segments (`segments.py`). On a local link there is one
connection and a segment is the whole body, for which the threads block in the kernel.
"""

import contextlib
import errno
import math
import os
import queue
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

import trio

from ringgossip._base.log import log
from ringgossip.errors import PeerMisbehaved
from ringgossip.net.body_cipher import TAG_BYTES
from ringgossip.net.buffers import BufferPool
from ringgossip.net.bulk_connection import BulkConnection
from ringgossip.net.inbox import BodyResult, Inbox
from ringgossip.net.outbox import Body, Outbox
from ringgossip.net.segments import MAX_OPEN_BYTES, Head, OpenBody, Reassembly, Segment, SendLedger
from ringgossip.net.thread_pools import PAUSE
from ringgossip.protocol.core import SendChunk

Ending = str | PeerMisbehaved | OSError

_MAX_UNSENT_WHOLE = 1 << 20
# Number of unsent segments that the kernel may buffer per connection. It wakes the sender at half of that.
_UNSENT_SEGMENTS = 2
_SMALL_BODY = 2**19  # bytes
_TICK = 0.02  # seconds between checks for late segments and new connections
# Unsegmented bodies are acknowledged in batches of this many, unless that would make the sender wait.
_LAZY_ACKS = 16
_ABANDONED = 120.0  # seconds without a segment after which incomplete bodies are dropped


class ChannelEvents(Protocol):
    """What a channel reports, in trio's thread."""

    def sent(self, body: Body, began: float, ended: float) -> None:
        """Handle a body that was fully handed to the kernel, or that has a `problem`."""

    def resent(self, length: int) -> None:
        """Account for `length` bytes that are sent a second time."""

    def returned(self, chunks: list[SendChunk]) -> None:
        """Take back chunks that cannot be sent because no connection is left."""

    def received(self, head: Head, began: float, ended: float, came: memoryview | BodyResult) -> None:
        """Handle a received body: `came` is its verdict, or a borrowed buffer with unverified data."""

    def send_acks(self) -> None:
        """Send the pending acknowledgements (see `take_acks`) now."""

    def failed(self, connection: BulkConnection | None, ending: Ending) -> None:
        """Handle the end of a connection, and pass it to the channel's `remove`.

        The connection is None if a thread of the channel crashed, which ends the whole channel.
        """


@dataclass(slots=True)
class _Cutting:
    """The body that is being cut into segments."""

    body: Body
    data: memoryview
    entry: OpenBody
    began: float
    offset: int = 0


class BulkChannel:
    """`add` connections, and `close` in the end; all public methods are for trio's thread.

    The threads run only while there is a connection. The numbering of segments outlasts them.
    """

    def __init__(self, inbox: Inbox, outbox: Outbox, plaintext: BufferPool, events: ChannelEvents) -> None:
        self.connections: tuple[BulkConnection, ...] = ()
        # Number of connections that segments are spread over; 0 sends whole bodies on the first connection.
        self.stripes = 0
        # The last time at which all connections were too full to take a segment; inf while they still are.
        self.blocked_at = -math.inf
        self._inbox, self._outbox, self._plaintext, self._events = inbox, outbox, plaintext, events
        self._mailbox = inbox.mailbox
        # Lets the threads compute trio's time, which they cannot query.
        self._clock_offset = trio.current_time() - time.perf_counter()
        self._closed = False
        self._chunks: queue.SimpleQueue[SendChunk | None] = queue.SimpleQueue()  # None only wakes the thread
        self._ledger, self._lock = SendLedger(), threading.Lock()
        self._cutting: _Cutting | None = None
        self._reread: tuple[OpenBody, memoryview] | None = None
        self._reassembly = Reassembly()
        self._acks: deque[int] = deque()
        self._acks_due, self._acked_at = math.inf, -math.inf
        self.ack_interval = 0.0  # seconds between two batches of acknowledgements for segments
        self._bell = -1  # a pipe that wakes the receiving thread
        self._threads: dict[str, threading.Thread] = {}  # the latest of each direction
        self._stop = threading.Event()  # ends those threads

    # --- in trio's thread ------------------------------------------------------------------------

    def add(self, connection: BulkConnection) -> None:
        """Use one more connection. Raises `OSError` if the threads cannot be started."""
        self.connections += (connection,)
        if len(self.connections) == 1:
            try:
                self._start_threads()
            except OSError:
                self.remove(connection)
                raise
        self._wake()

    def _start_threads(self) -> None:
        stop = self._stop = threading.Event()
        wakeups, self._bell = os.pipe()
        os.set_blocking(self._bell, False)
        directions = {"send": partial(self._send, stop), "receive": partial(self._receive, stop, wakeups)}
        try:
            for name, work in directions.items():
                arguments = work, self._threads.get(name)
                thread = threading.Thread(
                    target=self._run, args=arguments, name=f"ringgossip-bulk-{name}", daemon=True
                )
                thread.start()
                self._threads[name] = thread
        except RuntimeError as error:
            os.close(wakeups)
            raise OSError(errno.EAGAIN, "the process cannot start more threads") from error

    def _stop_threads(self) -> None:
        self._stop.set()
        if self._bell != -1:
            os.close(self._bell)  # The end of the pipe wakes the receiving thread.
            self._bell = -1

    def remove(self, connection: BulkConnection) -> bool:
        """Close a connection; return whether it had unacknowledged data, which is sent again."""
        self.connections = tuple(other for other in self.connections if other is not connection)
        connection.close()
        with self._lock:
            lost = self._ledger.broken(connection)
        if not self.connections:
            self._stop_threads()
        self._wake()
        return lost

    def close(self) -> None:
        """Stop both threads and close all connections, dropping unsent data."""
        self._closed = True
        for connection in self.connections:
            self.remove(connection)

    def _wake(self) -> None:
        self._chunks.put(None)
        with contextlib.suppress(OSError):
            os.write(self._bell, b"!")

    def post(self, chunk: SendChunk) -> None:
        """Queue a chunk to be read and sent, in order; a read error is reported through `sent`."""
        self._outbox.encode_ahead(chunk)
        self._chunks.put(chunk)

    def acknowledged(self, numbers: Sequence[int], now: float) -> tuple[int, float]:
        """Take the peer's acknowledgements; return the bytes delivered, and the usual delay in seconds."""
        with self._lock:
            return self._ledger.acknowledged(numbers, now), self._ledger.delay

    def take_acks(self) -> list[int]:
        """Return the numbers of the segments that have arrived since the last call."""
        return [self._acks.popleft() for _ in range(len(self._acks))]

    def stalled_for(self, connection: BulkConnection, now: float) -> float:
        """Return for how long a connection has delivered nothing, or has been receiving one payload.

        All links share a few buffers, so one body that trickles in would hold up every other.
        """
        blocked, arriving = connection.blocked_since, connection.arriving_since
        with self._lock:
            silent = self._ledger.silent_for(connection, now) if blocked is None else now - blocked
        return max(silent, 0.0 if arriving is None else now - arriving)

    def in_flight(self, connection: BulkConnection) -> int:
        """Return the bytes that a connection has sent and the peer has not acknowledged."""
        with self._lock:
            return self._ledger.in_flight(connection)

    # --- in both threads -------------------------------------------------------------------------

    def _run(self, work: Callable[[], None], predecessor: threading.Thread | None) -> None:
        if predecessor is not None:
            predecessor.join()
        try:
            work()
        except Exception as error:
            log.exception("a bug in ringgossip ended a bulk connection")
            ending = f"a bug in ringgossip: {error!r}; the log has the traceback"
            self._mailbox.post(partial(self._events.failed, None, ending))

    def _fail(self, connection: BulkConnection, error: Ending) -> None:
        connection.closed = True
        self._mailbox.post(partial(self._events.failed, connection, error))

    def _now(self) -> float:
        return time.perf_counter() + self._clock_offset

    def _plaintext_buffer(self, length: int) -> memoryview:
        """Wait for a buffer of at least this length; the caller gives it back to `_plaintext`."""
        buffer = self._plaintext.take_blocking(length, lambda: self._closed)
        if buffer is None:
            raise OSError("closed")
        return buffer

    # --- sending ---------------------------------------------------------------------------------

    def _send(self, stop: threading.Event) -> None:
        try:
            while not stop.is_set():
                self._send_next()
            if not self._closed:
                self._return_all()
        finally:
            if self._cutting is not None:
                self._outbox.give_back(self._cutting.body)
                self._cutting = None

    def _send_next(self) -> None:
        """Send one segment or whole body, or wait briefly until that is possible."""
        connections = self.connections
        if not connections:
            time.sleep(_TICK)  # `remove` is about to stop this thread.
            return
        with self._lock:
            waiting, full = self._ledger.waiting, self._ledger.full
        if self._cutting is not None or waiting:
            connection = self._with_room(connections)
            if connection is None or self._send_segment(connection):
                return
        if full:
            time.sleep(_TICK)
            return
        self._reread = None
        timeout = None
        if waiting:
            timeout = _TICK if any(each.unsent for each in connections) else self._tick()
        try:
            chunk = self._chunks.get(timeout=timeout)
        except queue.Empty:
            return
        if chunk is None or self._closed:
            return
        connections = self.connections
        if not connections:
            self._mailbox.post(partial(self._events.returned, [chunk]))
        elif self.stripes or len(connections) > 1 or connections[0].unsent:
            self._begin_cutting(chunk)
        else:
            self._send_whole(chunk, connections[0])

    def _tick(self) -> float:
        return max(_TICK, self._ledger.delay / 2)

    def _return_all(self) -> None:
        """Return all unsent chunks, because the last connection has ended."""
        with self._lock:
            bodies = self._ledger.abandon()
        cutting, self._cutting = self._cutting, None
        if cutting is not None:
            self._outbox.give_back(cutting.body)
        if bodies:
            self._mailbox.post(partial(self._events.returned, [body.chunk for body in bodies]))
            # These bodies were already reported as sent, so charge their second transmission to the budget
            # here.
            again = sum(body.total for body in bodies if cutting is None or body is not cutting.entry)
            self._mailbox.post(partial(self._events.resent, again))
        queued = [self._chunks.get() for _ in range(self._chunks.qsize())]
        if chunks := [chunk for chunk in queued if chunk is not None]:
            self._mailbox.post(partial(self._events.returned, chunks))

    def _register(self, body: Body, data: memoryview) -> OpenBody:
        with self._lock:
            compressed = bytes(data) if body.length < body.chunk.length else None
            return self._ledger.begin(body.chunk, body.length, compressed)

    def _finished(self, body: Body, began: float) -> None:
        ended = self._now()
        self._outbox.give_back(body)
        is_urgent = body.problem is not None or self._is_starved(body)
        post = self._mailbox.post if is_urgent else self._mailbox.post_later
        post(partial(self._events.sent, body, began, ended))

    def _is_starved(self, body: Body) -> bool:
        """Return whether a local link would idle until this small body is reported.

        Grants follow the measured throughput, which would then be that of the mailbox's pauses.
        """
        is_lagging = self._mailbox.pause > PAUSE
        return (
            body.chunk.length < _SMALL_BODY and self._chunks.empty() and not self.stripes and not is_lagging
        )

    # Sending a chunk in one piece, without splitting it into segments.

    def _send_whole(self, chunk: SendChunk, connection: BulkConnection) -> None:
        body, began = None, self._now()
        connection.limit_unsent(_MAX_UNSENT_WHOLE)
        try:
            body = self._outbox.borrow(chunk, lambda: self._closed)
            if body is None:
                return
            self._seal_whole(body, connection)
            if connection.unsent:
                connection.push(wait=False)  # This copy measures our CPU. Only the rest waits for the link.
            began = connection.used_at = connection.blocked_since = self._now()
            while connection.unsent:
                if connection.push(wait=True):
                    connection.blocked_since = self._now()
        except OSError as error:
            self._fail(connection, error)  # The body is still in the send ledger, so it will be sent again.
        finally:
            connection.blocked_since, connection.unsent = None, []
            if body is not None:
                self._finished(body, began)

    def _seal_whole(self, body: Body, connection: BulkConnection) -> None:
        plaintext = self._plaintext_buffer(body.length)
        try:
            data = self._outbox.read(body, plaintext[: body.length])
            if body.problem is not None:
                return
            head = self._note_sent(self._register(body, data), 0, body.length, connection, whole=True)
            assert body.buffer is not None
            connection.seal(head, data, body.buffer)
        finally:
            self._plaintext.give(plaintext)

    def _note_sent(
        self, entry: OpenBody, offset: int, length: int, connection: BulkConnection, whole: bool = False
    ) -> Head:
        with self._lock:
            head = self._ledger.send(entry, offset, length, connection, self._now(), whole)
            if connection not in self.connections:  # removed since it was chosen
                self._ledger.broken(connection)
        return head

    # Segments.

    def _begin_cutting(self, chunk: SendChunk) -> None:
        body = self._outbox.borrow(chunk, lambda: self._closed)
        if body is None:
            return
        data = self._outbox.read(body, body.data)
        if body.problem is None:
            self._cutting = _Cutting(body, data, self._register(body, data), self._now())
        else:
            self._finished(body, self._now())

    def _with_room(self, connections: Sequence[BulkConnection]) -> BulkConnection | None:
        """Return the connection that takes the next segment; None if none has room within a tick."""
        now, ledger = self._now(), self._ledger
        alive = [connection for connection in connections if not connection.closed]
        with self._lock:
            usable = [connection for connection in alive if not ledger.is_behind(connection, now)] or alive
        usable = usable[: self.stripes or 1]
        polled = {each.fileno: each for each in alive if each.unsent or each in usable}
        poll = select.poll()
        for fileno in polled:
            poll.register(fileno, select.POLLOUT)
        ready = poll.poll(0)
        if not ready:
            self.blocked_at = math.inf
            ready = poll.poll(1000 * self._tick())
            self.blocked_at = self._now()
        found = []
        for connection in (polled[fileno] for fileno, _ in ready):
            if connection.unsent:
                self._push(connection)
            else:
                found.append(connection)
        with self._lock:
            return min(found, key=ledger.in_flight, default=None)

    def _send_segment(self, connection: BulkConnection) -> bool:
        """Send a segment that is due again, or else the next one; return False if there is neither."""
        with self._lock:
            late = self._ledger.due(self._now(), connection)
            size = self._ledger.segment_size(connection)
        connection.limit_unsent(_UNSENT_SEGMENTS * size)
        if late is not None:
            self._resend(late, connection)
            return True
        cutting = self._cutting
        if cutting is None:
            return False
        data = cutting.data[cutting.offset : cutting.offset + size]
        self._transmit(cutting.entry, cutting.offset, data, connection)
        cutting.offset += len(data)
        if cutting.offset == len(cutting.data):
            self._cutting = None
            self._finished(cutting.body, cutting.began)
        return True

    def _resend(self, segment: Segment, connection: BulkConnection) -> None:
        entry, segment.resent = segment.body, True
        if entry.compressed is not None:
            self._reread = entry, memoryview(entry.compressed)
        elif self._reread is None or self._reread[0] is not entry:
            # Not from the pool: the body that is being cut holds a buffer, and waiting could deadlock.
            body = Body(replace(entry.chunk, compress=False), entry.total)
            data = self._outbox.read(body, memoryview(bytearray(entry.total)))
            if body.problem is not None:
                with self._lock:
                    self._ledger.forget(entry)
                self._mailbox.post(partial(self._events.sent, body, 0.0, 0.0))
                return
            self._reread = entry, data
        data = self._reread[1][segment.offset : segment.offset + segment.length]
        self._transmit(entry, segment.offset, data, connection)
        self._mailbox.post_later(partial(self._events.resent, segment.length))

    def _transmit(self, entry: OpenBody, offset: int, data: memoryview, connection: BulkConnection) -> None:
        head = self._note_sent(entry, offset, len(data), connection)
        connection.seal(head, data, memoryview(bytearray(len(data) + TAG_BYTES)))
        connection.used_at = self._now()
        self._push(connection)

    def _push(self, connection: BulkConnection) -> None:
        try:
            connection.push(wait=False)
        except OSError as error:
            self._fail(connection, error)

    # --- receiving -------------------------------------------------------------------------------

    def _receive(self, stop: threading.Event, wakeups: int) -> None:
        try:
            while not stop.is_set():
                self._receive_until_changed(wakeups)
        finally:
            os.close(wakeups)

    def _receive_until_changed(self, wakeups: int) -> None:
        """Read from the current connections in turn, until the set of connections changes."""
        polled = {each.fileno: each for each in self.connections if not each.closed}
        poll = select.poll()
        for fileno in (wakeups, *polled):
            poll.register(fileno, select.POLLIN)
        while True:
            timeout = self._post_acks()
            ready = poll.poll(1000 * min(timeout, _ABANDONED))
            if not ready and timeout > _ABANDONED:
                self._reassembly.clear()
            for fileno, _ in ready:
                if fileno == wakeups:
                    os.read(wakeups, 4096)
                    return
                try:
                    self._receive_from(polled[fileno])
                except (OSError, PeerMisbehaved) as error:
                    self._fail(polled[fileno], error)
                    return

    def _receive_from(self, connection: BulkConnection) -> None:
        head = connection.read_head()
        if head is None:
            return
        now = connection.used_at = self._now()
        if head.whole:
            self._receive_whole(connection, head, now)
            return
        began = connection.arriving_since = connection.arriving_since or now
        data = connection.read_segment()
        if data is None:
            return
        connection.arriving_since = None
        self._acknowledge(head)
        if (done := self._reassembly.add(head, data, began)) is None:
            return
        if self._inbox.verify_later(head, done[0], partial(self._report, head, done[1], now)):
            return
        came: memoryview | BodyResult | None = self._inbox.verify(head, done[0])
        if came is None and (came := self._inbox.borrow(head.total, lambda: self._closed)) is not None:
            came[: head.total] = done[0]
        if came is not None:
            self._report(head, done[1], now, came)

    def _report(self, head: Head, began: float, ended: float, came: memoryview | BodyResult) -> None:
        self._mailbox.post_later(partial(self._events.received, head, began, ended, came))

    def _acknowledge(self, head: Head) -> None:
        self._acks.append(head.number)
        if not head.whole or head.number % _LAZY_ACKS == 0 or 2 * _LAZY_ACKS * head.total > MAX_OPEN_BYTES:
            self._acks_due = self._acked_at + self.ack_interval

    def _post_acks(self) -> float:
        """Trigger sending of acknowledgements if they are due; return the seconds until the next batch."""
        now = self._now()
        if now >= self._acks_due:
            self._acks_due, self._acked_at = math.inf, now
            self._mailbox.post_later(self._events.send_acks)
        return self._acks_due - now

    def _receive_whole(self, connection: BulkConnection, head: Head, began: float) -> None:
        waited = self._now() - began
        buffer = self._inbox.borrow(head.total, lambda: self._closed)
        if buffer is None:
            return
        began = connection.arriving_since = self._now() - waited
        kept = False
        try:
            sealed = buffer[: head.total + TAG_BYTES]
            connection.read_whole(sealed)
            connection.arriving_since, ended = None, self._now()
            plaintext = self._plaintext_buffer(head.total)
            try:
                body = connection.open(sealed, plaintext[: head.total])
                if self._inbox.verify_later(head, body, partial(self._report, head, began, ended)):
                    self._acknowledge(head)
                    return
                verdict = self._inbox.verify(head, body)
                # The body matches no request that this thread knows, so pass it to trio's thread to decide.
                if verdict is None:
                    buffer[: head.total], kept = plaintext[: head.total], True
            finally:
                self._plaintext.give(plaintext)
        finally:
            if not kept:
                self._inbox.give_back(buffer)
        self._acknowledge(head)
        self._report(head, began, ended, verdict or buffer)
