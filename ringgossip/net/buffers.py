"""Reusable buffers for chunk bodies, within a byte budget.

Allocating memory for every chunk costs as much in page faults as hashing the chunk, and unaccounted memory
can grow without bound. A pool hands out buffers up to its limit; further callers wait in FIFO order.

Each body occupies a pooled buffer: an incoming one until it is verified and stored, an outgoing one until it
is sent.
"""

from collections import deque
from collections.abc import Callable
from threading import Event, Lock

import trio

from ringgossip._base.cores import usable_cores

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
    def per_core(bodies: int) -> BufferPool:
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

    def _give_up(self, order: _Order) -> None:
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
