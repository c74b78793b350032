"""The limits of a peer's tables, and the search for tables that exceed them.

A table may grow beyond the number of peers and versions only if it is listed here with a limit of its own.
The simulator checks this throughout every run (promise S5).
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import islice
from operator import attrgetter, gt
from typing import Any, NamedTuple

from ringgossip.protocol.peer.machines import Machines

# --- the limits -----------------------------------------------------------------------------------


class _Table(NamedTuple):
    """A bounded table whose size is its length."""

    what: str
    path: str  # of attributes, from `Machines`
    limit: Callable[[Machines], float]


class _CountedTable(NamedTuple):
    """A bounded table whose size must be computed."""

    what: str
    size: Callable[[Any], int]  # takes `Machines`
    limit: Callable[[Machines], float]


def _twice_max_links(m: Machines) -> float:
    return 2 * m.settings.links.most_links


_TABLES = (
    _Table("members", "membership._table", lambda m: m.settings.membership.most_members),
    _Table("links", "dialing._links", _twice_max_links),
    _Table("rumors", "rumors._hot", lambda m: m.settings.rumors.hot),
    _Table("records being checked", "admission._checked", lambda m: 20_000),
    _Table("requesters", "serving._requesters", _twice_max_links),
    _Table("holder sets", "replica_map._books", lambda m: 8192),
    _Table("relayed holders", "relayed_receipts._reported", lambda m: 1024),
    _Table("relayed message numbers", "relayed_receipts._heard", lambda m: 1024),
    _Table("senders with a relay budget", "relayed_receipts._budget", _twice_max_links),
    _Table("wanted certificates", "asked_certificates", lambda m: 4096),
    _Table("reported errors", "event_throttle._emitted_at", lambda m: 256),
    _Table("unauthenticated hosts", "refusal_summary._hosts", lambda m: 1000),
    _Table("previews", "transfer._slots.previews", lambda m: m.previews.limit),
    _Table("comparisons", "anti_entropy._linked", _twice_max_links),
)
_COUNTED_TABLES = (
    _CountedTable(
        "records awaiting a certificate",
        size=lambda m: m.admission._awaiting_count,
        limit=lambda m: 4096,
    ),
    _CountedTable(
        "chunks queued for upload",
        size=lambda m: sum([len(requester.queue) for requester in m.serving._waiting.values()]),
        limit=lambda m: m.settings.upload.total_queue,
    ),
    _CountedTable(
        "entries in the download queues",
        size=lambda m: sum(map(len, m.transfer.backlog.queue._heaps.values())),
        limit=lambda m: 3 * (65 + 4 * len(m.transfer.backlog.queue)),
    ),
)
_NAMED_TABLES: tuple[_Table | _CountedTable, ...] = (*_TABLES, *_COUNTED_TABLES)
_tables_of = attrgetter(*[table.path for table in _TABLES])

# Limits of the tables that remote peers can fill, by path.
MAX_SIZES = {
    "offers._early": 10_000, "offers._offerers": 10_000, "offers._listed": 4096, "asked_certificates": 4096,
    "event_throttle._emitted_at": 256, "limits_hit._hits": 256,
    "refusal_summary._hosts": 1000, "admission._checked": 20_000, "transfer.backlog.invalid": 10_000,
    "transfer.scheduler._strikes": 4096, "guard._pledges": 100_000,
}  # fmt: skip
# Limits of nested tables, which hold requested or queued chunks.
MAX_NESTED_SIZES = {
    "transfer._slots.by_root[].asked": 4096, "transfer._slots.by_key[].asked": 4096,
    "transfer.scheduler.sources[].requests": 1024, "transfer.scheduler.sources[].cancelled": 64,
    "serving._requesters[].queue": 8192, "serving._requesters[].granted": 1024,
    "serving._waiting[].queue": 8192, "serving._waiting[].granted": 1024,
    "transfer.scheduler.engaged[].requests": 1024, "transfer.scheduler.engaged[].cancelled": 64,
    "serving._referrals._spreads[].given": 4096,
}  # fmt: skip


class Excess(NamedTuple):
    """A table that is larger than its limit."""

    what: str
    size: int
    limit: float


class Bounds:
    """Finds the tables of one peer that exceed their limits."""

    def __init__(self, machines: Machines) -> None:
        self._m = machines
        self._limits: list[float] = []  # cached; these settings do not change while a peer runs
        self._paths: list[str] = []
        self._get_tables: Callable[[Machines], Any] | None = None  # fetches all `_paths` in one call

    def check_named(self) -> list[Excess]:
        """Return which of the `_NAMED_TABLES` are too large. Cheap."""
        m = self._m
        if not self._limits:
            self._limits = [table.limit(m) for table in _NAMED_TABLES]
        sizes = list(map(len, _tables_of(m)))
        sizes += [table.size(m) for table in _COUNTED_TABLES]
        is_any_too_large = any(map(gt, sizes, self._limits))  # faster than the loop below
        if not is_any_too_large:
            return []
        return [
            Excess(table.what, size, limit)
            for table, size, limit in zip(_NAMED_TABLES, sizes, self._limits)
            if size > limit
        ]

    def check_all(self, default_limit: int) -> list[Excess]:
        """Return which of the tables that are reachable through attributes are too large."""
        return _excesses(self.sizes(), MAX_SIZES, default_limit)

    def check_nested(self, default_limit: int) -> list[Excess]:
        """Return which of the tables inside the entries of other tables are too large. Slow."""
        largest: dict[str, int] = {}
        for path, size in self.sizes().items():
            if size:
                table = attrgetter(path)(self._m)
                _measure_nested(table, path, largest)
        return _excesses(largest, MAX_NESTED_SIZES, default_limit)

    def sizes(self) -> dict[str, int]:
        """Return the size of every table, by path."""
        if self._get_tables is not None:
            try:
                tables = self._get_tables(self._m)
                return dict(zip(self._paths, map(len, tables), strict=True))
            except AttributeError, TypeError:
                pass  # A table's owner is gone (for example a finished digest walk), so search again.
        self._paths = find_tables(self._m)
        self._get_tables = attrgetter(*self._paths)
        return self.sizes()


def _excesses(sizes: dict[str, int], limits: dict[str, int], default_limit: int) -> list[Excess]:
    """Return the tables that exceed both the default limit and their own, if they have one."""
    return [
        Excess(f"entries in {path}", size, max(default_limit, limits.get(path, 0)))
        for path, size in sizes.items()
        if size > default_limit and size > limits.get(path, 0)
    ]


# --- finding a peer's tables ----------------------------------------------------------------------
# Tables are found by introspection, so that a new one cannot be overlooked: every dict, list, deque or set
# reachable from `Machines` through attributes. A table nested in another table's entries has the outer
# table's path followed by `[]`.

_CONTAINERS = (dict, list, deque, set)
_MAX_DEPTH = 4
# The simulated signer holds every certificate of the cluster, and the archive's store is the simulated disk.
_NOT_OURS = ("signer", "_signer", "_store")


@cache
def _slots_of(kind: type) -> tuple[str, ...]:
    """Return the sorted `__slots__` of a class and its bases."""
    names: list[str] = []
    for base in kind.__mro__:
        slots = base.__dict__.get("__slots__", ())
        if isinstance(slots, str):
            names.append(slots)
        else:
            names.extend(slots)
    return tuple(sorted(set(names)))


def _attribute_names(owner: object) -> Sequence[str]:
    """Return an object's attribute names in a deterministic order."""
    slots = _slots_of(type(owner))  # type: ignore[arg-type]  # a type has a hash
    attributes = getattr(owner, "__dict__", None)
    if not attributes:
        return slots
    return sorted({*attributes, *slots})


def find_tables(root: object) -> list[str]:
    """Return the shortest attribute path, such as `serving._requesters`, to each table under `root`."""
    paths: list[str] = []
    seen_ids = {id(root)}
    level: list[tuple[str, object]] = [("", root)]
    for _ in range(_MAX_DEPTH + 1):  # breadth first, because the state machines refer to each other
        next_level: list[tuple[str, object]] = []
        for prefix, owner in level:
            for name in _attribute_names(owner):
                value: Any = getattr(owner, name, None)
                if name in _NOT_OURS or id(value) in seen_ids:
                    continue
                if isinstance(value, _CONTAINERS):
                    seen_ids.add(id(value))
                    paths.append(prefix + name)
                elif type(value).__module__.startswith("ringgossip."):
                    seen_ids.add(id(value))
                    next_level.append((f"{prefix}{name}.", value))
        level = next_level
    return paths


_SAMPLED_ENTRIES = 100  # per table; a leak is assumed to affect all entries alike


@cache
def _attributes_to_measure(kind: type) -> tuple[str, ...] | None:
    """Return the attributes of a type that may hold growing tables; None if it is itself a table."""
    if issubclass(kind, _CONTAINERS):
        return None
    if not kind.__module__.startswith("ringgossip.") or _is_immutable(kind):
        return ()
    return _slots_of(kind)  # type: ignore[arg-type]  # a type has a hash


def _is_immutable(kind: type) -> bool:
    if issubclass(kind, tuple) or hasattr(kind, "__frozen__"):
        return True
    dataclass_params = getattr(kind, "__dataclass_params__", None)
    return dataclass_params is not None and bool(dataclass_params.frozen)


def _measure_nested(table: Any, path: str, largest: dict[str, int]) -> None:
    """Record in `largest`, by path, the largest size of the tables nested in a table's entries."""
    entries: Iterable[Any] = table.values() if isinstance(table, dict) else table
    for entry in islice(entries, _SAMPLED_ENTRIES):
        attributes = _attributes_to_measure(type(entry))  # type: ignore[arg-type]  # a type has a hash
        if attributes is None:  # The entry is itself a table.
            nested_path = f"{path}[]"
            largest[nested_path] = max(largest.get(nested_path, 0), len(entry))
            if entry:
                _measure_nested(entry, nested_path, largest)
            continue
        for name in attributes:
            value = getattr(entry, name, None)
            if isinstance(value, _CONTAINERS):
                nested_path = f"{path}[].{name}"
                largest[nested_path] = max(largest.get(nested_path, 0), len(value))
