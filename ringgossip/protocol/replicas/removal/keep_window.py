"""The versions of one kind that fit within the limits of `keep:`, updated as versions come and go.

A trainer knows 200,000 files of games, and gets a new one every second. Each pushes about one out of the
window, which takes a binary search, and no new sort.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Sequence
from dataclasses import dataclass

from ringgossip._base.text import bytes_text, seconds_text
from ringgossip.config.settings import Keep
from ringgossip.content.extracts import is_extract
from ringgossip.content.markers import is_marker
from ringgossip.content.order import Position, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle


def counts_toward_newest(record: Record) -> bool:
    """Return whether a version counts toward the N of `keep: {newest: N}`.

    Files that only accompany other data do not: a model's sidecar files, an empty marker such as `DONE`, or
    an extract of a database's deleted rows.
    """
    return not (is_bundle(record) or is_marker(record) or is_extract(record.key))


@dataclass(slots=True, eq=False)
class Dated:
    """A version in the order of eviction, the oldest first. Times are Unix milliseconds."""

    record: Record
    born: int  # It ages from then.
    time: int  # by which its author orders its checkpoints, but no later than `born`
    counts: bool

    @classmethod
    def of(cls, record: Record, born: int) -> "Dated":
        author_time = position(record)[0]  # 0 if unknown; later than `born` if the author's clock is ahead
        return cls(record, born, min(born, author_time or born), counts_toward_newest(record))

    def _tie_breaker(self) -> tuple[Position, int, str, bytes]:
        return position(self.record), self.record.sequence, self.record.origin, self.record.hash

    def __lt__(self, other: "Dated") -> bool:
        if self.time != other.time or self is other:
            return self.time < other.time
        return self._tie_breaker() < other._tie_breaker()


def _birth(version: Dated) -> tuple[int, bytes]:
    return version.born, version.record.hash


class Window:
    """Divides versions into those that the rules of one kind keep, and those that are `beyond` them.

    A version that is too old takes up none of `newest` or `bytes`. Age runs from the publication, while the
    order is the author's, so the versions that sort before it may still be young enough to keep.
    """

    def __init__(self, rules: Sequence[Keep], time: int) -> None:
        self._kind = rules[0].kind
        self._max_count = min((rule.newest for rule in rules if rule.newest is not None), default=math.inf)
        self._max_bytes = min((rule.bytes for rule in rules if rule.bytes is not None), default=math.inf)
        self._seconds = min((rule.seconds for rule in rules if rule.seconds is not None), default=math.inf)
        self._too_old_until = time - 1000 * self._seconds
        self._by_key: dict[ArtifactKey, Sequence[Dated]] = {}
        self._young: list[Dated] = []  # sorted
        self._by_birth: list[Dated] = []  # the same versions, if there is a limit of age
        self._start = 0  # The versions of `_young` from this index on are kept.
        self._count = self._bytes = 0  # of those
        self.beyond: dict[Record, Dated] = {}

    def put(self, key: ArtifactKey, versions: Sequence[Dated]) -> list[Record]:
        """Replace the versions of an artifact. Return all that have crossed the limit, either way."""
        for version in self._by_key.pop(key, ()):
            self._remove(version)
        if versions:
            self._by_key[key] = versions
        for version in versions:
            self._add(version)
        outside = [version.record for version in versions if version.record in self.beyond]
        return outside + self._balance()

    def advance(self, time: int) -> list[Record]:
        """Let the versions age until `time`; return those that have crossed the limit."""
        until = max(self._too_old_until, time - 1000 * self._seconds)
        aged = self._by_birth[: bisect_left(self._by_birth, True, key=lambda version: version.born > until)]
        for version in aged:
            self._remove(version)
            self.beyond[version.record] = version
        self._too_old_until = until
        return [version.record for version in aged] + self._balance()

    def excludes(self, version: Dated) -> bool:
        """Return whether a version is too old, or no newer than one that does not fit. It may be unknown."""
        return self._is_too_old(version) or (self._start > 0 and not self._young[self._start - 1] < version)

    def reason(self, record: Record) -> str:
        """Return why a version is `beyond`, for people."""
        if self._is_too_old(self.beyond[record]):
            return f"this node keeps {self._kind} for {seconds_text(self._seconds)}"
        if self._count >= self._max_count:
            return f"this node keeps only the newest {self._max_count} {self._kind}"
        return f"this node gives {bytes_text(int(self._max_bytes))} to {self._kind}"

    def _is_too_old(self, version: Dated) -> bool:
        return version.born <= self._too_old_until

    def _add(self, version: Dated) -> None:
        if self._is_too_old(version):
            self.beyond[version.record] = version
            return
        if self._seconds < math.inf:
            insort(self._by_birth, version, key=_birth)
        index = bisect_left(self._young, version)
        self._young.insert(index, version)
        if index < self._start:
            self._start += 1
            self.beyond[version.record] = version
        else:
            self._account(version, 1)

    def _remove(self, version: Dated) -> None:
        self.beyond.pop(version.record, None)
        if self._is_too_old(version):
            return
        if self._by_birth:
            del self._by_birth[bisect_left(self._by_birth, _birth(version), key=_birth)]
        index = bisect_left(self._young, version)
        del self._young[index]
        if index < self._start:
            self._start -= 1
        else:
            self._account(version, -1)

    def _account(self, version: Dated, sign: int) -> None:
        self._count += sign * version.counts
        self._bytes += sign * version.record.size

    def _balance(self) -> list[Record]:
        """Move the start of the window until it has as many of the newest versions as fit."""
        crossed = []
        while self._start < len(self._young):
            oldest = self._young[self._start]
            if self._count - oldest.counts < self._max_count and self._bytes <= self._max_bytes:
                break
            self._start += 1
            self._account(oldest, -1)
            self.beyond[oldest.record] = oldest
            crossed.append(oldest.record)
        while self._start > 0:
            previous = self._young[self._start - 1]
            if self._count >= self._max_count or self._bytes + previous.record.size > self._max_bytes:
                break
            self._start -= 1
            self._account(previous, 1)
            del self.beyond[previous.record]
            crossed.append(previous.record)
        return crossed
