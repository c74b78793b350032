"""Keep periodic work over all artifacts cheap, however many there are.

Up to `MAX_PER_PASS` artifacts, a periodic check simply visits all. Beyond that it does one of three things:

- it rests in proportion to their number (`rest_after`);
- it gives the same answer for that long (`Survey`), if a late answer does no harm;
- it visits a few at a time, the large ones more often (`Rounds`).

Work that follows a change visits only what has changed, in batches (`Worklist`).
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

MAX_PER_PASS = 1000
_REST: Final = 0.005  # seconds for each artifact. A visit of 5 microseconds thus takes 0.1 % of a core.
SMALL_BYTES: Final = 1 << 20


def rest_after(count: int) -> float:
    """Return for how many seconds a pass over this many artifacts should not be repeated."""
    return _REST * count if count > MAX_PER_PASS else 0.0


class Survey[T]:
    """The result of a pass over many artifacts, which is reused during the rest after it."""

    def __init__(self) -> None:
        self._last: tuple[object, T] | None = None
        self._made_at = -math.inf

    def get(self, make: Callable[[], T], *, count: int, now: float, situation: object = None) -> T:
        """Return the last result, or `make` one over `count` artifacts. A new `situation` voids it."""
        if self._last is None or self._last[0] != situation or now >= self._made_at + rest_after(count):
            self._last, self._made_at = (situation, make()), now
        return self._last[1]


class Worklist[T]:
    """A queue without duplicates. An item keeps its position, so that frequent additions starve none."""

    def __init__(self, items: Iterable[T] = ()) -> None:
        self._items = OrderedDict.fromkeys(items)  # A dict gets slow when its first items are deleted.

    def __len__(self) -> int:
        return len(self._items)

    def add(self, item: T) -> None:
        self._items[item] = None

    def extend(self, items: Iterable[T]) -> None:
        self._items |= dict.fromkeys(items)

    def take(self, count: int) -> list[T]:
        """Remove and return up to `count` items, the oldest first."""
        taken = list(islice(self._items, count))
        for item in taken:
            del self._items[item]
        if not self._items:
            self._items.clear()  # Deleting its items does not shrink a dict.
        return taken


class Rounds[T]:
    """Cycles through items. Each turn has all large ones, and only `small_per_turn` of the small ones.

    A trainer has forty databases beside 200,000 small files. A check of a database must not wait for those.
    """

    def __init__(
        self, items: Callable[[], Iterable[T]], is_small: Callable[[T], bool], small_per_turn: int
    ) -> None:
        self._items = items
        self._is_small = is_small
        self._small_per_turn = small_per_turn
        self._all_large: list[T] = []
        self._ahead: list[T] = []  # that remain in this round
        self._small: list[T] = []
        self._turns_until_listing = 0

    def turn(self) -> Iterator[T]:
        """Yield the next items, which may be gone. If the caller stops early, the next turn resumes."""
        self._turns_until_listing -= 1
        if not self._ahead:
            if self._turns_until_listing <= 0:
                self._list()
            self._ahead = self._all_large + self._small[-self._small_per_turn :]
            del self._small[-self._small_per_turn :]
        while self._ahead:
            yield self._ahead.pop()

    def _list(self) -> None:
        small: list[T] = []
        self._all_large = []
        for item in self._items():
            (small if self._is_small(item) else self._all_large).append(item)
        self._small = self._small or small
        self._turns_until_listing = len(small) // MAX_PER_PASS
