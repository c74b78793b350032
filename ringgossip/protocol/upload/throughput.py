"""Measure how many bytes a second a peer gets from us, pauses included, for people to look at."""

from dataclasses import dataclass

_SAMPLE = 0.5  # seconds at least
_SLOW = 1.0  # seconds after which a sample that has not ended says something too


@dataclass(slots=True)
class Throughput:
    """What passes, smoothed over the last samples."""

    _rate: float = 0.0
    _since: float = 0.0
    _bytes: int = 0

    def begin(self, now: float) -> None:
        """Something is to pass after nothing was: forget how fast it went before."""
        self._rate, self._since, self._bytes = 0.0, now, 0

    def moved(self, length: int, now: float) -> None:
        """So many bytes have passed."""
        self._bytes += length
        seconds = now - self._since
        if seconds >= _SAMPLE:
            sample = self._bytes / seconds
            self._rate = 0.5 * (self._rate + sample) if self._rate else sample
            self._since, self._bytes = now, 0

    def rate(self, under_way: int, now: float) -> float:
        """Return bytes a second; less and less while what is `under_way` does not pass."""
        seconds = now - self._since
        return min(self._rate, (self._bytes + under_way) / seconds) if seconds > _SLOW else self._rate
