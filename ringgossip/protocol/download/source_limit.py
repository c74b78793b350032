"""Limit how many of those who pull the same are asked at once: a few, and more while that brings more.

If everybody asks everybody, every queue is as long as there are peers. Then most chunks are asked of a
second holder before the first begins, many come twice, and no link moves enough to become fast. A few
bring as much if all have similar lines. Where they are slower than ours more must be asked, and only
trying tells: twice as many are for a while, and if hardly more comes, it was enough before.

Whole holders are not counted: they are few, or nobody pulls and all of them are needed.
"""

from ringgossip.protocol.core import NEVER

FEW = 8
_ENOUGH = 1.4  # times as much must come, or twice as many were not worth it
_SAMPLE = 1.0  # seconds
_FIRST = 2.0  # seconds until the first try: at the beginning more comes all the time
_REST = 8.0  # seconds until the next; doubles while tries bring nothing
_LONGEST_REST = 240.0


class SourceLimit:
    """The limit of one pull."""

    __slots__ = ("_amount", "_before", "_count", "_held", "_rest", "_start", "_try_at", "places")

    def __init__(self) -> None:
        self.places = FEW
        self._before = 0.0  # bytes a second with half as many places, while we try; else 0
        self._rest = _REST
        self._try_at = NEVER
        self._start = -NEVER
        self._amount = self._count = 0
        self._held = False  # one more would have been asked if there were a place

    def allows(self, at_work: int) -> bool:
        """Tell whether one more may be asked while so many are."""
        if at_work < self.places:
            return True
        self._held = True
        return False

    def stored(self, amount: int, now: float) -> None:
        """A chunk is here: measure, and perhaps try more places or fewer."""
        if self._try_at == NEVER:
            self._start, self._try_at = now, now + _FIRST
        self._amount += amount
        self._count += 1
        seconds = now - self._start
        if seconds < _SAMPLE or self._count < 4 * self.places:
            return
        rate = self._amount / seconds
        self._start, self._amount, self._count = now, 0, 0
        held, self._held = self._held, False
        if self._before and rate < _ENOUGH * self._before:
            self.places, self._before = self.places // 2, 0.0
            self._try_at, self._rest = now + self._rest, min(_LONGEST_REST, 2 * self._rest)
        elif self._before or (held and now >= self._try_at):
            self._rest = _REST if self._before else self._rest
            self.places, self._before = 2 * self.places, rate
