"""The sums in a status report: artifacts and bytes by kind, and the traffic of the last day."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ringgossip.content.record import Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.kind_names import all_kinds
from ringgossip.protocol.core import NEVER

# Totals are recomputed at no more than this many versions per second, to limit CPU use.
_COUNTED_EACH_SECOND = 20_000

Sums = tuple[tuple[str, int, int], ...]  # totals per kind, as (kind, artifact count, bytes)

HOURS = 24
_HOUR = 3600.0


class LastDay:
    """Bytes received and sent in each of the last 24 hours, counted from the start; newest last."""

    def __init__(self, now: float) -> None:
        self._hour_ends = now + _HOUR
        self._hours: deque[tuple[int, int]] = deque([(0, 0)], maxlen=HOURS)
        self._seen = (0, 0)

    def note(self, received: int, sent: int, now: float) -> None:
        """Update the current hour from the total bytes received and sent since the start."""
        while now >= self._hour_ends:
            self._hours.append((0, 0))
            self._hour_ends += _HOUR
        before, (came, left) = self._seen, self._hours[-1]
        self._hours[-1] = (came + received - before[0], left + sent - before[1])
        self._seen = (received, sent)

    def hours(self) -> list[tuple[int, int]]:
        """Return bytes received and sent, hour by hour."""
        return list(self._hours)


class Total[R, T]:
    """Cached totals of some records. The more there are, the less often the totals are recomputed."""

    def __init__(self, records: Callable[[], Iterable[R]], add: Callable[[Sequence[R]], T]) -> None:
        self._records = records
        self._add = add
        self._good_until = -NEVER
        self._totals = add(())

    def at(self, now: float) -> T:
        """Return the totals."""
        if now >= self._good_until:
            records = list(self._records())
            self._totals, self._good_until = self._add(records), now + len(records) / _COUNTED_EACH_SECOND
        return self._totals


@dataclass(slots=True)
class Listed:
    """The listed artifacts of one kind. Bundles count only in `sidecars` and `sidecar_bytes`."""

    kind: str
    count: int = 0
    bytes: int = 0
    sidecars: int = 0
    sidecar_bytes: int = 0
    expiring: int = 0  # how many have a lifetime
    next_expiry: int | None = None  # Unix seconds
    pinned: int = 0  # by their authors
    versioned: int = 0  # how many keep older versions


def listed_by_kind(records: Sequence[Record]) -> list[Listed]:
    """Return the totals of each kind that has any of these records."""
    found = {kind: Listed(kind) for kind in all_kinds(sorted({record.kind for record in records}))}
    for record in records:
        total = found[record.kind]
        if is_bundle(record):
            total.sidecars += 1
            total.sidecar_bytes += record.size
            continue
        attrs = record.attrs
        total.count += 1
        total.bytes += record.size
        total.pinned += attrs.pinned
        total.versioned += attrs.versions > 1
        if record.expires_at:
            total.expiring += 1
            total.next_expiry = min(total.next_expiry or record.expires_at, record.expires_at)
    return [total for total in found.values() if total.count or total.sidecars]


def sizes_by_kind(records: Sequence[Record]) -> Sums:
    """Return the count and the bytes of these versions, by kind."""
    return sums_by_kind((record.kind, record.size) for record in records)


def sums_by_kind(sizes: Iterable[tuple[str, int]]) -> Sums:
    """Sum (kind, size) pairs into (kind, count, bytes), in the order of `all_kinds`."""
    found: dict[str, tuple[int, int]] = {}
    for kind, size in sizes:
        count, total = found.get(kind, (0, 0))
        found[kind] = (count + 1, total + size)
    return tuple((kind, *found[kind]) for kind in all_kinds(sorted(found)) if kind in found)
