"""The versions of one kind that fit within the limits of `keep:`, updated as versions come and go.

A trainer knows 200,000 files of games, and gets a new one every second. Each pushes about one out of the
window, which takes a binary search, and no new sort.
"""

import math
from bisect import bisect_left, bisect_right, insort
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from ringgossip._base.text import bytes_text, seconds_text
from ringgossip.config.settings import Keep
from ringgossip.content.extracts import is_extract
from ringgossip.content.markers import is_marker
from ringgossip.content.order import Position, position
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle


def counts_toward_newest(record: Record) -> bool:
    """Return whether a version counts toward `keep: {newest: N}`. Sidecars, markers and extracts do not."""
    return not (is_bundle(record) or is_marker(record) or is_extract(record.key))


@dataclass(slots=True, eq=False)
class Dated:
    """A version in the order of eviction, the oldest first. Times are Unix milliseconds."""

    record: Record
    born: int  # It ages from then.
    time: int  # by which its author orders its checkpoints, but no later than `born`
    counts: bool  # toward the N of `newest: N`
    size: int  # of the version, or of the checkpoint that it stands for

    @classmethod
    def of(cls, record: Record, born: int) -> Dated:
        """Place a version in the order of eviction, given the time from which it ages."""
        author_time = position(record)[0]  # 0 if unknown
        if author_time:
            time = min(born, author_time)  # The author's clock may be ahead.
        else:
            time = born
        return cls(record, born, time, counts_toward_newest(record), record.size)

    def _tie_breaker(self) -> tuple[Position, int, str, bytes]:
        return position(self.record), self.record.sequence, self.record.origin, self.record.hash

    def __lt__(self, other: Dated) -> bool:
        if self.time != other.time:
            return self.time < other.time
        if self is other:
            return False  # A binary search meets the version itself, which needs no tie breaker.
        return self._tie_breaker() < other._tie_breaker()


def _birth_order(version: Dated) -> tuple[int, bytes]:
    return version.born, version.record.hash


def _strictest(limits: Iterable[float | None]) -> float:
    """Return the lowest of the limits that are set; infinity if none is."""
    return min((limit for limit in limits if limit is not None), default=math.inf)


class AnyWindow(Protocol):
    """A `Window`, or the one of `checkpoints/`, which keeps the files of a checkpoint together."""

    beyond: dict[Record, Dated]

    def __init__(self, rules: Sequence[Keep], time: int) -> None: ...
    def advance(self, time: int) -> list[Record]: ...
    def put(self, key: ArtifactKey, versions: Sequence[Dated]) -> list[Record]: ...
    def reason(self, record: Record) -> str: ...
    def excludes(self, version: Dated) -> bool: ...


class Window:
    """Divides versions into those that the rules of one kind keep, and those that are `beyond` them.

    A version that is too old takes up none of `newest` or `bytes`. Age runs from the publication, while the
    order is the author's, so the versions that sort before it may still be young enough to keep.
    """

    def __init__(self, rules: Sequence[Keep], time: int) -> None:
        self._kind = rules[0].kind
        self._max_count = _strictest(rule.newest for rule in rules)
        self._max_bytes = _strictest(rule.bytes for rule in rules)
        self._max_seconds = _strictest(rule.seconds for rule in rules)
        self._age_cutoff = time - 1000 * self._max_seconds  # Versions born until then are too old.
        self._by_key: dict[Hashable, Sequence[Dated]] = {}
        self._young: list[Dated] = []  # the versions that are not too old, in the order of eviction
        self._by_birth: list[Dated] = []  # the same versions, if there is a limit of age
        self._first_kept = 0  # The versions of `_young` from this index on are kept.
        self._kept_count = 0  # only of those that count toward `newest`
        self._kept_bytes = 0
        self.beyond: dict[Record, Dated] = {}

    def put(self, key: ArtifactKey, versions: Sequence[Dated]) -> list[Record]:
        """Replace the versions of an artifact. Return all that have crossed the limit, either way."""
        return self.put_all({key: versions})

    def put_all(self, changes: Mapping[Hashable, Sequence[Dated]]) -> list[Record]:
        """Like `put`, for several keys in one step, so that a version may move between them."""
        for key in changes:
            for version in self._by_key.pop(key, ()):
                self._remove(version)
        outside = []
        for key, versions in changes.items():
            if versions:
                self._by_key[key] = versions
            for version in versions:
                self._add(version)
                if version.record in self.beyond:
                    outside.append(version.record)
        return outside + self._balance()

    def advance(self, time: int) -> list[Record]:
        """Let the versions age until `time`; return those that have crossed the limit."""
        cutoff = max(self._age_cutoff, time - 1000 * self._max_seconds)
        first_young = bisect_right(self._by_birth, cutoff, key=lambda version: version.born)
        aged_out = self._by_birth[:first_young]
        for version in aged_out:
            self._remove(version)
            self.beyond[version.record] = version
        self._age_cutoff = cutoff  # Only now, because `_remove` skips the versions that are too old.
        return [version.record for version in aged_out] + self._balance()

    def excludes(self, version: Dated) -> bool:
        """Return whether a version is too old, or no newer than one that does not fit.

        The version need not have been `put` into this window.
        """
        if self._is_too_old(version):
            return True
        if self._first_kept == 0:
            return False  # All young versions fit.
        newest_excluded = self._young[self._first_kept - 1]
        is_newer = newest_excluded < version
        return not is_newer

    def reason(self, record: Record) -> str:
        """Return why a version is `beyond`, for people."""
        if self._is_too_old(self.beyond[record]):
            return f"this node keeps {self._kind} for {seconds_text(self._max_seconds)}"
        if self._kept_count >= self._max_count:
            return f"this node keeps only the newest {self._max_count} {self._kind}"
        return f"this node gives {bytes_text(int(self._max_bytes))} to {self._kind}"

    def _is_too_old(self, version: Dated) -> bool:
        return version.born <= self._age_cutoff

    def _add(self, version: Dated) -> None:
        if self._is_too_old(version):
            self.beyond[version.record] = version
            return
        if self._max_seconds < math.inf:
            insort(self._by_birth, version, key=_birth_order)
        index = bisect_left(self._young, version)
        self._young.insert(index, version)
        if index < self._first_kept:
            self._first_kept += 1
            self.beyond[version.record] = version
        else:
            self._add_to_totals(version)

    def _remove(self, version: Dated) -> None:
        self.beyond.pop(version.record, None)
        if self._is_too_old(version):
            return
        if self._by_birth:
            del self._by_birth[bisect_left(self._by_birth, _birth_order(version), key=_birth_order)]
        index = bisect_left(self._young, version)
        del self._young[index]
        if index < self._first_kept:
            self._first_kept -= 1
        else:
            self._subtract_from_totals(version)

    def _add_to_totals(self, version: Dated) -> None:
        self._kept_bytes += version.size
        if version.counts:
            self._kept_count += 1

    def _subtract_from_totals(self, version: Dated) -> None:
        self._kept_bytes -= version.size
        if version.counts:
            self._kept_count -= 1

    def _balance(self) -> list[Record]:
        """Keep as many of the newest versions as fit; return those that have left or entered the window."""
        crossed = []
        # Shrink the window while it has too much.
        while self._first_kept < len(self._young):
            oldest = self._young[self._first_kept]
            newer_count = self._kept_count
            if oldest.counts:
                newer_count -= 1
            if newer_count < self._max_count and self._kept_bytes <= self._max_bytes:
                break
            self._first_kept += 1
            self._subtract_from_totals(oldest)
            self.beyond[oldest.record] = oldest
            crossed.append(oldest.record)
        # Extend it while the next older version fits.
        while self._first_kept > 0:
            next_older = self._young[self._first_kept - 1]
            if self._kept_count >= self._max_count:
                break
            if self._kept_bytes + next_older.size > self._max_bytes:
                break
            self._first_kept -= 1
            self._add_to_totals(next_older)
            del self.beyond[next_older.record]
            crossed.append(next_older.record)
        return crossed
