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

Size = Callable[[Any], int]
Limit = Callable[[Machines], float]


def _links(m: Machines) -> float:
    return m.settings.links.most_links


# Bounded tables: description, attribute path, limit.
_TABLES: tuple[tuple[str, str, Limit], ...] = (
    ("members", "membership._table", lambda m: m.settings.membership.most_members),
    ("links", "dialing._links", lambda m: 2 * _links(m)),
    ("rumors", "rumors._hot", lambda m: m.settings.rumors.hot),
    ("records being checked", "admission._checked", lambda m: 20_000),
    ("requesters", "serving._requesters", lambda m: 2 * _links(m)),
    ("holder sets", "replica_map._books", lambda m: 8192),
    ("relayed holders", "relaying._reported", lambda m: 1024),
    ("relayed message numbers", "relaying._heard", lambda m: 1024),
    ("senders with a relay budget", "relaying._budget", lambda m: 2 * _links(m)),
    ("wanted certificates", "asked_certificates", lambda m: 4096),
    ("reported errors", "event_throttle._emitted_at", lambda m: 256),
    ("unauthenticated hosts", "refusal_summary._hosts", lambda m: 1000),
    ("comparisons", "anti_entropy._linked", lambda m: 2 * _links(m)),
)
# Bounded tables whose size must be computed.
_COUNTED: tuple[tuple[str, Size, Limit], ...] = (
    ("records awaiting a certificate", lambda m: m.admission._awaiting_count, lambda m: 4096),
    (
        "chunks queued for upload",
        lambda m: sum([len(requester.queue) for requester in m.serving._waiting.values()]),
        lambda m: m.settings.upload.total_queue,
    ),
    (
        "entries in the download queues",
        lambda m: sum(map(len, m.transfer.backlog.queue._heaps.values())),
        lambda m: 3 * (65 + 4 * len(m.transfer.backlog.queue)),
    ),
)
_tables_of = attrgetter(*[path for _, path, _ in _TABLES])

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
    "transfer.scheduler.sources[].asks": 1024, "transfer.scheduler.sources[].cancelled": 64,
    "serving._requesters[].queue": 8192, "serving._requesters[].granted": 1024,
    "serving._waiting[].queue": 8192, "serving._waiting[].granted": 1024,
    "transfer.scheduler.engaged[].asks": 1024, "transfer.scheduler.engaged[].cancelled": 64,
    "serving._referrals._spreads[].given": 4096,
}  # fmt: skip


class Excess(NamedTuple):
    """A table that is larger than its limit."""

    what: str
    size: int
    limit: float


class Bounds:
    """Finds the tables of one peer that exceed their limits. `usual` is the limit of unlisted tables."""

    def __init__(self, machines: Machines) -> None:
        self._m = machines
        self._limits: list[float] = []  # cached; these settings do not change while a peer runs
        self._paths: list[str] = []
        self._get: Callable[[Machines], Any] | None = None  # fetches the tables of all `_paths` in one call

    def check_named(self) -> list[Excess]:
        """Check the tables with a description. Cheap."""
        m, rows = self._m, (*_TABLES, *_COUNTED)
        limits = self._limits = self._limits or [limit(m) for _, _, limit in rows]
        sizes = [*map(len, _tables_of(m)), *[size(m) for _, size, _ in _COUNTED]]
        if not any(map(gt, sizes, limits)):
            return []
        found = map(Excess, [row[0] for row in rows], sizes, limits)
        return [table for table in found if table.size > table.limit]

    def check_all(self, usual: int) -> list[Excess]:
        """Check every table that is reachable through attributes."""
        return _over(self.sizes(), MAX_SIZES, usual)

    def check_nested(self, usual: int) -> list[Excess]:
        """Check the tables inside the entries of other tables. Slow."""
        found: dict[str, int] = {}
        for path, size in self.sizes().items():
            if size:
                _largest_inside(attrgetter(path)(self._m), path, found)
        return _over(found, MAX_NESTED_SIZES, usual)

    def sizes(self) -> dict[str, int]:
        """Return the size of every table, by path."""
        if self._get is not None:
            try:
                return dict(zip(self._paths, map(len, self._get(self._m)), strict=True))
            except (AttributeError, TypeError):
                pass  # A table's owner is gone (for example a finished digest walk), so search again.
        self._paths = find_tables(self._m)
        self._get = attrgetter(*self._paths)
        return self.sizes()


def _over(sizes: dict[str, int], limits: dict[str, int], usual: int) -> list[Excess]:
    return [
        Excess(f"entries in {path}", size, max(usual, limits.get(path, 0)))
        for path, size in sizes.items()
        if size > usual and size > limits.get(path, 0)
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
    names: dict[str, None] = {}
    for base in kind.__mro__:
        slots = base.__dict__.get("__slots__", ())
        names |= dict.fromkeys((slots,) if isinstance(slots, str) else slots)
    return tuple(sorted(names))


def names_of(thing: object) -> Sequence[str]:
    """Return an object's attribute names in a deterministic order."""
    slots = _slots_of(type(thing))  # type: ignore[arg-type]  # a type has a hash
    others = getattr(thing, "__dict__", None)
    return sorted({**others, **dict.fromkeys(slots)}) if others else slots


def find_tables(root: object) -> list[str]:
    """Return the shortest attribute path, such as `serving._requesters`, to each table under `root`."""
    found: list[str] = []
    seen: dict[int, None] = {id(root): None}
    level: list[tuple[str, object]] = [("", root)]
    for _ in range(_MAX_DEPTH + 1):  # breadth first, because the state machines refer to each other
        inside: list[tuple[str, object]] = []
        for path, thing in level:
            for name in names_of(thing):
                value: Any = getattr(thing, name, None)
                if name in _NOT_OURS or id(value) in seen:
                    continue
                if isinstance(value, _CONTAINERS):
                    seen[id(value)] = None
                    found.append(path + name)
                elif type(value).__module__.startswith("ringgossip."):
                    seen[id(value)] = None
                    inside.append((f"{path}{name}.", value))
        level = inside
    return found


_ENTRIES = 100  # entries sampled per table; a leak is assumed to affect all entries alike
# Caches the result of `_names_inside` for each type.
_inner_names: dict[type, tuple[str, ...] | None] = dict.fromkeys(_CONTAINERS)


def _names_inside(kind: type) -> tuple[str, ...] | None:
    """Return the attributes of a type that may hold tables (none if frozen); None if it is a table."""
    if issubclass(kind, _CONTAINERS):
        return None
    ours = kind.__module__.startswith("ringgossip.") and not issubclass(kind, tuple)
    params = getattr(kind, "__dataclass_params__", None)
    frozen = hasattr(kind, "__frozen__") or (params is not None and params.frozen)
    slots = [name for base in kind.__mro__ for name in base.__dict__.get("__slots__", ())]
    return tuple(sorted(slots)) if ours and not frozen else ()


def _largest_inside(table: Any, path: str, found: dict[str, int]) -> None:
    """Record in `found`, by path, the largest size of the tables nested in a table's entries."""
    known = _inner_names
    entries: Iterable[Any] = table.values() if isinstance(table, dict) else table
    for entry in islice(entries, _ENTRIES):
        kind = type(entry)
        if kind not in known:
            known[kind] = _names_inside(kind)
        names = known[kind]
        if names is None:
            inside = f"{path}[]"
            found[inside] = max(found.get(inside, 0), len(entry))
            if entry:
                _largest_inside(entry, inside, found)
            continue
        for name in names:
            value = getattr(entry, name, None)
            if isinstance(value, _CONTAINERS):
                inside = f"{path}[].{name}"
                found[inside] = max(found.get(inside, 0), len(value))
