"""When the items of a queue appeared, for people. No decision depends on it."""

import math
from collections import deque
from collections.abc import Container
from typing import Final

from ringgossip.queues.rules.numbers import Block, Numbers

_RATE_SECONDS: Final = 60.0  # over which a worker's rate is averaged
_MIN_RATE_SECONDS: Final = 5.0


class Traffic:
    """The times of one kind's items, by our own monotonic clock."""

    def __init__(self) -> None:
        self._arrivals: dict[Block, list[tuple[float, int]]] = {}  # a time, and the numbers new at that time
        self._recent: dict[str, deque[tuple[float, int]]] = {}  # by author: a time, and a count
        self._began: dict[str, float] = {}

    def add(self, numbers: Numbers, at: float) -> None:
        """Note a batch. Items that were packed again keep their time, and count once."""
        block, bits, _ = numbers
        arrivals = self._arrivals.setdefault(block, [])
        for _, earlier in arrivals:
            bits &= ~earlier
        if bits:
            arrivals.append((at, bits))
        self._began[block.author] = min(self._began.get(block.author, at), at)
        recent = self._recent.setdefault(block.author, deque())
        recent.append((at, bits.bit_count()))
        while recent[0][0] < at - _RATE_SECONDS:
            recent.popleft()

    @property
    def block_count(self) -> int:
        return len(self._arrivals)

    def keep_only(self, blocks: Container[Block]) -> None:
        self._arrivals = {block: times for block, times in self._arrivals.items() if block in blocks}

    def authors(self) -> list[str]:
        return sorted(self._recent)

    def oldest(self, block: Block, bits: int) -> float:
        """Return when the first of these numbers appeared."""
        return min((at for at, numbers in self._arrivals.get(block, ()) if numbers & bits), default=math.inf)

    def items_per_second(self, author: str, now: float) -> float:
        seconds = min(_RATE_SECONDS, max(_MIN_RATE_SECONDS, now - self._began[author]))
        items = sum(count for at, count in self._recent[author] if at >= now - _RATE_SECONDS)
        return round(items / seconds, 3)
