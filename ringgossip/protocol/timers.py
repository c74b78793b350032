"""Named deadlines."""

from heapq import heapify, heappop, heappush

from ringgossip.protocol.core import NEVER

# --- named deadlines --------------------------------------------------------------------------
# Setting a name again moves its deadline. Moved and cancelled entries stay in the heap and are skipped when
# popped (lazy deletion), which keeps every operation cheap.

Name = tuple[str, bytes | int]


class Deadlines:
    """A priority queue of named deadlines."""

    __slots__ = ("_order", "_when", "heap")

    def __init__(self) -> None:
        self._when: dict[Name, tuple[float, int]] = {}
        self.heap: list[tuple[float, int, Name]] = []  # empty means that no deadline is set
        self._order = 0

    def set(self, name: Name, when: float) -> None:
        """Set or move the deadline of `name`; `NEVER` cancels it."""
        if when == NEVER:
            self._when.pop(name, None)
            return
        self._order += 1
        self._when[name] = (when, self._order)
        if len(self.heap) > 64 + 4 * len(self._when):
            self.heap = [(when, order, name) for name, (when, order) in self._when.items()]
            heapify(self.heap)
        else:
            heappush(self.heap, (when, self._order, name))

    def cancel(self, name: Name) -> None:
        """Forget `name`; nothing happens if it is not set."""
        self._when.pop(name, None)

    def get(self, name: Name) -> float:
        """Return when `name` is due; `NEVER` if it is not set."""
        entry = self._when.get(name)
        return entry[0] if entry is not None else NEVER

    def pop_due(self, now: float) -> Name | None:
        """Take out and return the earliest name that is due, or None."""
        while self.heap and self.heap[0][0] <= now:
            when, order, name = heappop(self.heap)
            if self._when.get(name) == (when, order):
                del self._when[name]
                return name
        return None

    def next(self) -> float:
        """Return the nearest deadline."""
        heap, set_to = self.heap, self._when
        while heap:
            when, order, name = heap[0]
            now_set = set_to.get(name)
            if now_set is not None and now_set[1] == order:
                return when
            heappop(heap)
        return NEVER
