"""Deliver events to listeners, so that a slow listener cannot block the peer.

Every listener has its own bounded queue. When the queue is full, the oldest event is dropped,
and the next read returns an `EventsMissed` with the number of lost events.
"""

from collections import deque
from collections.abc import Callable

import trio

from ringgossip.events import Event, EventsMissed

MAX_WAITING = 1000
_CHECKPOINT_EVERY = 64

Selects = Callable[[Event], bool]


class EventQueue:
    """An async iterator of events. It ends when the peer stops."""

    def __init__(self, most: int = MAX_WAITING, selects: Selects | None = None) -> None:
        """Events that `selects` rejects take no room in the queue, so a flood of them displaces nothing."""
        self._selects = selects
        self.capacity = most
        self.on_taken: Callable[[Event], None] = lambda _: None  # is called before each event is yielded
        self._events: deque[Event] = deque()
        self._missed = self._taken = 0
        self._closed = False
        self._ready = trio.Event()

    def put(self, event: Event) -> None:
        """Queue an event without blocking."""
        if self._selects is not None and not self._selects(event):
            return
        if len(self._events) >= self.capacity:
            self._events.popleft()
            self._missed += 1
        if not self._events:
            self._ready.set()
        self._events.append(event)

    def close(self) -> None:
        """End the iteration after the queued events."""
        self._closed = True
        self._ready.set()

    def __aiter__(self) -> EventQueue:
        return self

    async def __anext__(self) -> Event:
        # Yielding to the event loop for every event would cost more than handling the events.
        self._taken += 1
        if self._taken % _CHECKPOINT_EVERY == 0:
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
        while not self._events and not self._missed:
            if self._closed:
                raise StopAsyncIteration
            self._ready = trio.Event()
            await self._ready.wait()
        if self._missed:
            missed, self._missed = self._missed, 0
            return EventsMissed(missed)
        self.on_taken(self._events[0])
        return self._events.popleft()


class EventBus:
    """Broadcasts one peer's events to its listeners, and wakes the tasks that wait for any change."""

    def __init__(self) -> None:
        self._subscribers: list[Callable[[Event], None]] = []
        self._listeners: list[EventQueue] = []
        self._opening: list[Event] = []  # the first events emitted during startup
        self._is_open = False
        self._changed: trio.Event | None = None  # created on demand by `changed`

    def subscribe(self, subscriber: Callable[[Event], None]) -> None:
        """Call `subscriber`, a part of the peer, with every event before any listener gets it."""
        self._subscribers.append(subscriber)

    def emit(self, event: Event) -> None:
        """Deliver an event to all listeners, and wake the tasks that wait in `changed`."""
        for subscriber in self._subscribers:
            subscriber(event)
        if not self._is_open and len(self._opening) < MAX_WAITING:
            self._opening.append(event)
        for listener in self._listeners:
            listener.put(event)
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    def add(self, opening: bool = False, selects: Selects | None = None) -> EventQueue:
        """Return a new listener; `remove` it when done. With `opening`, it also gets the startup events."""
        listener = EventQueue(selects=selects)
        for event in self._opening if opening else ():
            listener.put(event)
        self._listeners.append(listener)
        return listener

    def opened(self) -> None:
        """End the startup phase, and discard the startup events that were kept for late listeners."""
        self._is_open = True
        self._opening.clear()

    def remove(self, listener: EventQueue) -> None:
        """Close and unregister a listener."""
        listener.close()
        self._listeners.remove(listener)

    def close(self) -> None:
        """Close all listeners."""
        for listener in self._listeners:
            listener.close()

    async def changed(self, at_most: float) -> None:
        """Wait for the next event, for up to `at_most` seconds."""
        event = self._changed = trio.Event() if self._changed is None else self._changed
        with trio.move_on_after(at_most):
            await event.wait()
