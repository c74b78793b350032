"""Promises that are checked periodically: membership, table sizes, rates, and the receive rules.

Full scans are too expensive to run after every step; `invariants` checks only what each step touched.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import islice
from operator import attrgetter, gt
from typing import Any

from ringgossip.events import (
    ArtifactAnnounced,
    PeerJoined,
    PeerLeft,
    PeerLost,
    PeerRecovered,
    PeerRestarted,
    PeerSuspected,
    StrangerRefused,
)
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import AcceptBody, Reserve, Send, SendChunk
from ringgossip.protocol.membership.membership import Member
from ringgossip.protocol.peer import PeerCore
from ringgossip.simulation.checks.invariants import Checks
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.messages import GetChunks

# --- finding a peer's tables ----------------------------------------------------------------------
# Tables are found by introspection, so that a new one cannot be overlooked: every dict, list, deque or set
# reachable from the core through attributes. A table nested in another table's entries has the outer table's
# path followed by `[]`.

_CONTAINERS = (dict, list, deque, set)
_MAX_DEPTH = 4
_NOT_OURS = ("_signer",)  # the simulated signer holds every certificate of the cluster


@cache
def _slots_of(kind: type) -> tuple[str, ...]:
    names: dict[str, None] = {}
    for each in kind.__mro__:
        slots = each.__dict__.get("__slots__", ())
        names |= dict.fromkeys((slots,) if isinstance(slots, str) else slots)
    return tuple(sorted(names))


def names_of(thing: object) -> Sequence[str]:
    """Return an object's attribute names in a deterministic order."""
    slots = _slots_of(type(thing))  # type: ignore[arg-type]  # a type has a hash
    others = getattr(thing, "__dict__", None)
    return sorted({**others, **dict.fromkeys(slots)}) if others else slots


def find_tables(core: object) -> list[str]:
    """Return the shortest attribute path, such as `serving._requesters`, to each table of a core."""
    found: list[str] = []
    seen: dict[int, None] = {id(core): None}
    level: list[tuple[str, object]] = [("", core)]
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
    slots = [name for each in kind.__mro__ for name in each.__dict__.get("__slots__", ())]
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


class Tables:
    """Measures the tables of many cores, caching each core's table paths."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[object, list[str], Callable[[], list[int]]]] = {}

    def _found(self, owner: int, core: object) -> tuple[list[str], list[int]]:
        known = self._known.get(owner)
        if known is not None and known[0] is core:
            try:
                return known[1], known[2]()
            except (AttributeError, TypeError):
                pass  # A table's owner is gone (for example a finished digest walk), so search again.
        paths = find_tables(core)
        get = attrgetter(*paths)  # fetches all tables in one call

        def sizes() -> list[int]:
            return list(map(len, get(core)))

        self._known[owner] = (core, paths, sizes)
        return paths, sizes()

    def sizes(self, owner: int, core: object) -> list[tuple[str, int]]:
        """Return the path and the size of every table of the core that runs at `owner` now."""
        return list(zip(*self._found(owner, core), strict=True))

    def inside(self, owner: int, core: object) -> dict[str, int]:
        """Return the largest size of each kind of nested table, by path."""
        found: dict[str, int] = {}
        for path, size in zip(*self._found(owner, core), strict=True):
            if size:
                _largest_inside(attrgetter(path)(core), path, found)
        return found

    def largest(self, owner: int, core: object) -> int:
        """Return the size of a core's largest table."""
        return max(self._found(owner, core)[1])


# --- memory and rates stay within their limits (S5) -----------------------------------------------
# Grants and requests are checked in every step that makes one; tables and rates periodically. A table may
# grow beyond the number of peers and versions only if it is listed here with its own limit.

_MAX_CHUNK = 16 * 2**20

# Max datagrams per peer and second. An idle peer sends 2. A busy one gossips to three others at most every 20
# ms, and answers every probe.
MAX_PACKETS = 60
PACKETS_EACH_MEMBER = 25

Size = Callable[[Any], int]
Limit = Callable[[PeerCore], float]


def _links(core: PeerCore) -> float:
    return core.dialing._settings.most_links


# Bounded tables: description, attribute path, limit.
_TABLES: tuple[tuple[str, str, Limit], ...] = (
    ("members", "membership._table", lambda core: core._settings.membership.most_members),
    ("links", "dialing._links", lambda core: 2 * _links(core)),
    ("rumors", "rumors._hot", lambda core: core._settings.rumors.hot),
    ("records being checked", "admission._checked", lambda core: 20_000),
    ("requesters", "serving._requesters", lambda core: 2 * _links(core)),
    ("holder sets", "replica_map._books", lambda core: 8192),
    ("relayed holders", "relaying._told", lambda core: 1024),
    ("relayed message numbers", "relaying._heard", lambda core: 1024),
    ("senders with a relay budget", "relaying._budget", lambda core: 2 * _links(core)),
    ("wanted certificates", "_asked_certificates", lambda core: 4096),
    ("reported errors", "_event_throttle._told", lambda core: 256),
    ("unauthenticated hosts", "_refusal_summary._hosts", lambda core: 1000),
    ("comparisons", "anti_entropy._linked", lambda core: 2 * _links(core)),
)
# Bounded tables whose size must be computed.
_COUNTED: tuple[tuple[str, Size, Limit], ...] = (
    ("records awaiting a certificate", lambda core: core.admission._awaiting_count, lambda core: 4096),
    (
        "chunks queued for upload",
        lambda core: sum([len(requester.queue) for requester in core.serving._waiting.values()]),
        lambda core: core._settings.upload.total_queue,
    ),
    (
        "entries in the download queues",
        lambda core: sum(map(len, core.transfer._queued._heaps.values())),
        lambda core: 3 * (65 + 4 * len(core.transfer._queued)),
    ),
)
_tables_of = attrgetter(*[path for _, path, _ in _TABLES])


def _sizes_of(core: Any) -> list[int]:
    return [*map(len, _tables_of(core)), *[size(core) for _, size, _ in _COUNTED]]


# Limits of the tables that remote peers can fill, by path.
MAX_SIZES = {
    "offers._early": 10_000, "offers._offerers": 10_000, "offers._listed": 4096, "_asked_certificates": 4096,
    "_event_throttle._told": 256, "limits_hit._hits": 256,
    "_refusal_summary._hosts": 1000, "admission._checked": 20_000, "transfer._hopeless": 10_000,
    "transfer.scheduler._strikes": 4096, "retention._pledges": 100_000,
}  # fmt: skip
# Limits of nested tables, which hold requested or queued chunks.
MAX_NESTED_SIZES = {
    "transfer._pulls[].asked": 4096, "transfer._keys[].asked": 4096,
    "transfer.scheduler.sources[].asks": 1024, "transfer.scheduler.sources[].cancelled": 64,
    "serving._requesters[].queue": 8192, "serving._requesters[].granted": 1024,
    "serving._waiting[].queue": 8192, "serving._waiting[].granted": 1024,
    "transfer.scheduler.engaged[].asks": 1024, "transfer.scheduler.engaged[].cancelled": 64,
    "serving._referrals._spreads[].given": 4096,
}  # fmt: skip
# The default limit: a constant, plus a few entries per peer and per published version.
_ENTRIES_PER_ITEM = 4
_BASE_ENTRIES = 64
_FULL_SCAN_EVERY = 16  # Every 16th periodic check scans all tables.


class BoundChecks:
    """Checks that table sizes and rates stay within their limits (S5)."""

    def __init__(self, world: World, checks: Checks) -> None:
        self._world = world
        self._checks = checks
        self._packets: list[int] = []
        self._looked_at = 0.0
        self._looks = 0
        self._tables = Tables()
        # Cached limits of each core; settings do not change while a peer runs.
        self._limits: dict[int, tuple[PeerCore, list[float]]] = {}
        checks.watch(SendChunk, self.granted)
        checks.watch(GetChunks, self._asked)

    def granted(self, node: Node, effect: SendChunk) -> None:
        """Check that the chunks queued on one link stay within the upload settings."""
        core = node.core
        if core is None:
            return
        settings = core._settings.upload
        waiting = node.bodies.granted_to(effect.peer)
        if len(waiting) > settings.ahead_least and sum(waiting) > settings.ahead_most + _MAX_CHUNK:
            self._checks.fail("S5", node, f"granted {len(waiting)} chunks to one link, {sum(waiting)} bytes")

    def _asked(self, node: Node, effect: Send) -> None:
        if node.core is not None:
            self.in_flight(node, node.core.transfer.scheduler.outstanding())

    def in_flight(self, node: Node, outstanding: int) -> None:
        """Check that the bytes requested but not yet stored stay within the in-flight budget."""
        assert node.core is not None
        most = node.core._settings.download.in_flight + _MAX_CHUNK
        if outstanding > most:
            self._checks.fail("S5", node, f"has {outstanding} bytes in flight, at most {most} are allowed")

    def check_all_tables(self) -> None:
        """Check the size of every table of every peer."""
        world = self._world
        usual = _BASE_ENTRIES + _ENTRIES_PER_ITEM * (len(world.nodes) + len(world.publications))
        for node in world.nodes:
            if node.core is None:
                continue
            if self._tables.largest(node.index, node.core) <= usual:
                continue
            for path, size in self._tables.sizes(node.index, node.core):
                if size > usual and size > MAX_SIZES.get(path, 0):
                    most = max(usual, MAX_SIZES.get(path, 0))
                    self._checks.fail("S5", node, f"has {size} entries in {path}, at most {most} are allowed")

        # Nested tables are slow to scan, so check only one peer each time.
        node = world.nodes[self._looks // _FULL_SCAN_EVERY % len(world.nodes)]
        if node.core is not None:
            self.check_nested_tables(node, node.core, usual)

    def check_nested_tables(self, node: Node, core: PeerCore, usual: int) -> None:
        """Check the sizes of a core's nested tables."""
        for path, size in self._tables.inside(node.index, core).items():
            most = max(usual, MAX_NESTED_SIZES.get(path, 0))
            if size > most:
                self._checks.fail("S5", node, f"has {size} entries in {path}, at most {most} are allowed")

    def _limits_of(self, owner: int, core: PeerCore) -> list[float]:
        known = self._limits.get(owner)
        if known is None or known[0] is not core:
            limits = [limit(core) for _, _, limit in (*_TABLES, *_COUNTED)]
            known = self._limits[owner] = (core, limits)
        return known[1]

    def look(self) -> None:
        """Check table sizes, and the packet rates since the last call."""
        self._looks += 1
        if self._looks % _FULL_SCAN_EVERY == 0:
            self.check_all_tables()
        network, now = self._world.network, self._world.now
        seconds = now - self._looked_at
        most = (MAX_PACKETS + PACKETS_EACH_MEMBER * len(self._world.nodes)) * (seconds + 1.0)
        for node in self._world.nodes:
            if node.core is None:
                continue
            limits = self._limits_of(node.index, node.core)
            sizes = _sizes_of(node.core)
            if any(map(gt, sizes, limits)):
                for (name, *_), found, limit in zip((*_TABLES, *_COUNTED), sizes, limits, strict=True):
                    if found > limit:
                        self._checks.fail("S5", node, f"has {found} {name}, at most {limit:g} are allowed")
            sent = network.packets_sent[node.index]
            before = self._packets[node.index] if self._packets else 0
            if sent - before > most and node.name not in self._checks.liars:
                text = f"sent {sent - before} datagrams in {seconds:g} s"
                self._checks.fail("S5", node, text)
        self._packets = list(network.packets_sent)
        self._looked_at = now


# --- membership views -----------------------------------------------------------------------------
# No member may be resurrected, regress to an older incarnation, be invented, or be wrongly declared dead. A
# view is checked when an event reports a change, and all views periodically.
# `tests/simulation/test_checks_members.py` has examples of violations.

# Max `StrangerRefused` events per peer and minute. Expected: two, plus one per member whose certificate has
# ended.
_MAX_REFUSALS_PER_MINUTE = 100


class MemberChecks:
    """Checks each peer's view of the other members."""

    def __init__(self, world: World, checks: Checks, *, no_false_death: bool = False) -> None:
        self._world = world
        self._checks = checks
        self._no_false_death = no_false_death
        # (observer, its boot, member) -> the member's (boot, incarnation) when it was declared dead or left
        self._fallen: dict[tuple[int, int, str], tuple[int, int]] = {}
        # (observer, its boot) -> each member's (boot, incarnation); a million entries for 1,000 members.
        self._seen: dict[tuple[int, int], dict[str, tuple[int, int]]] = {}
        # One shared tuple per distinct (boot, incarnation) pair, to save memory.
        self._beliefs: dict[tuple[int, int], tuple[int, int]] = {}
        self._looked_at: dict[int, tuple[Member, ...]] = {}
        self._complaints: dict[tuple[int, int], int] = {}  # (observer, minute) -> `StrangerRefused` events
        # Suspicions that began while a partition separated observer and member. A death that follows such a
        # suspicion does not count as false.
        self._behind_walls: dict[tuple[int, int, str], None] = {}
        self.suspicions = self.false_suspicions = self.false_deaths = self.deaths_across_walls = 0
        # Each false alarm as (time, observer, member).
        self.false_alarms: dict[tuple[float, int, str], None] = {}
        for kind in (PeerLost, PeerLeft):
            checks.watch_event(kind, self.fell)
        for kind_of_rise in (PeerJoined, PeerRecovered, PeerRestarted):
            checks.watch_event(kind_of_rise, self.rose)
        checks.watch_event(PeerSuspected, self.suspected)
        checks.watch_event(StrangerRefused, self.complained)
        checks.watch_event(ArtifactAnnounced, self.announced)

    def _belief(self, node: Node, name: str) -> tuple[int, int] | None:
        core = node.core
        peer = core.membership.peer_named(name) if core is not None else None
        member = core.membership.member(peer) if core is not None and peer is not None else None
        return None if member is None else (member.boot, member.incarnation)

    def _key(self, node: Node, name: str) -> tuple[int, int, str]:
        return (node.index, node.kernel.boot(node.index), name)

    # --- members going down and coming back -------------------------------------------------------

    def fell(self, node: Node, event: Any) -> None:
        """Handle a peer's report that a member died or left, and count false deaths."""
        belief = self._belief(node, event.name)
        if belief is not None:
            self._fallen[self._key(node, event.name)] = belief
        walled = self._behind_walls.pop(self._key(node, event.name), self) is None
        if not isinstance(event, PeerLost) or not self._runs(event.name):
            return
        if walled or not self._is_reachable(node, event.name):
            self.deaths_across_walls += 1
        else:
            self.false_deaths += 1
            self.false_alarms[node.kernel.now, node.index, event.name] = None
            if self._no_false_death:
                self._checks.fail("no_false_death", node, f"declares {event.name} dead, but it is running")

    def rose(self, node: Node, event: Any) -> None:
        """Check that a member that is reported back has restarted or refuted its death."""
        subject = self._checks.node_named(event.name)
        if subject.stranger != node.stranger:
            self._checks.fail("S7", node, f"lists unauthenticated peer {event.name} as a member")
        self._behind_walls.pop(self._key(node, event.name), None)
        fallen = self._fallen.pop(self._key(node, event.name), None)
        belief = self._belief(node, event.name)
        if fallen is not None and belief is not None and belief <= fallen:
            text = f"{event.name} went down with boot and incarnation {fallen} and is back with {belief}"
            self._checks.fail("no_resurrection", node, text)

    def suspected(self, node: Node, event: PeerSuspected) -> None:
        """Count a suspicion, and whether it is false."""
        self.suspicions += 1
        if self._is_reachable(node, event.name):
            self.false_suspicions += 1
            self.false_alarms[node.kernel.now, node.index, event.name] = None
        elif self._runs(event.name):
            self._behind_walls[self._key(node, event.name)] = None

    def _runs(self, name: str) -> bool:
        other = self._checks.node_named(name)
        return other.running and not other.paused

    def _is_reachable(self, node: Node, name: str) -> bool:
        """Return whether the member is running and reachable from `node` in both directions."""
        other = self._checks.node_named(name).index
        return node.shared.network.reachable(node.index, other) and self._runs(name)

    # --- unauthenticated peers --------------------------------------------------------------------

    def announced(self, node: Node, event: ArtifactAnnounced) -> None:
        """Check S7: artifact names never pass between members and unauthenticated peers."""
        origin = event.artifact.split("/")[1]
        if self._checks.node_named(origin).stranger != node.stranger:
            self._checks.fail("S7", node, f"has heard of {event.artifact}")

    def complained(self, node: Node, event: StrangerRefused) -> None:
        """Check S7: events about unauthenticated peers are rate-limited."""
        key = (node.index, int(node.kernel.now // 60))
        self._complaints[key] = self._complaints.get(key, 0) + 1
        if self._complaints[key] > _MAX_REFUSALS_PER_MINUTE:
            self._checks.fail("S7", node, f"emitted {self._complaints[key]} StrangerRefused in a minute")

    # --- periodic scan ----------------------------------------------------------------------------

    def look(self) -> None:
        """Check the full membership view of every running peer."""
        for node in self._world.nodes:
            if node.core is None:
                continue
            boot, members = node.kernel.boot(node.index), node.core.membership.members()
            if self._looked_at.get(node.index) is members:
                continue  # This peer's member list has not changed since the last check.
            self._looked_at[node.index] = members
            for member in members:
                self.believes(node, boot, member.name, (member.boot, member.incarnation))
                if self._checks.node_named(member.name).stranger != node.stranger:
                    self._checks.fail("S7", node, f"lists unauthenticated peer {member.name} as a member")

    def believes(self, node: Node, boot: int, name: str, belief: tuple[int, int]) -> None:
        """Check that a member's (boot, incarnation) never decreases while its observer runs."""
        seen = self._seen.setdefault((node.index, boot), {})
        before = seen.get(name)
        if before is not None and belief < before:
            text = f"believed {name} to be at boot and incarnation {before}, now at {belief}"
            self._checks.fail("monotone_incarnations", node, text)
        if before != belief:
            seen[name] = self._beliefs.setdefault(belief, belief)


# --- receive rules (S4) ---------------------------------------------------------------------------
# The rules are deliberately reimplemented here, sharing no code with production. This catches a peer that
# reserves space for an artifact that a rule forbids, or that sends or receives more than its configuration
# allows.

WINDOW = 10.0  # seconds over which a rate is measured
_LEEWAY = 1.05
# Bytes by which a peer may exceed a limit: transfers granted just before its token bucket emptied still run.
_BURST = 3 * 2**20
# Seconds of grace after a settings change, because the peer may be busy.
_GRACE_SECONDS = 2.0


def refusal_of(spec: PeerSpec, kind: str) -> str:
    """Return the rule (other than disk space) that forbids a peer to receive this kind, or ""."""
    rules = spec.rules
    if spec.role == "coordinator" and kind not in (rules.receive or rules.want or ()):
        return "it is a coordinator"
    if rules.receive is not None and kind not in rules.receive:
        return "its `receive:` does not name them"
    if any(node == spec.name and kind in kinds for node, kinds in rules.exclude):
        return "it is excluded from them"
    return "" if rules.state == "ready" else f"it is {rules.state}"


def target_problems(world: World) -> list[str]:
    """Return the artifacts with fewer copies than their target, counting one per failure domain.

    The target is capped by the number of eligible failure domains. Disk space is ignored.
    """
    specs, found = world.specs, []

    def place(index: int) -> object:
        group = specs[index].storage_group
        return index if group is None else group

    there = [node for node in world.nodes if node.core is not None and not node.stranger]
    for node in there:
        core = node.core
        assert core is not None
        for record in core.catalog.listed():
            if record.origin != node.name or not node.disk.holds(record.key, record.sequence):
                continue
            elsewhere = [other for other in there if place(other.index) != place(node.index)]
            may = {place(one.index) for one in elsewhere if not refusal_of(specs[one.index], record.kind)}
            have = {place(one.index) for one in elsewhere if one.disk.holds(record.key, record.sequence)}
            wanted = min(specs[node.index].rules.copies_of(record.kind), len(may))
            if len(have) < wanted:
                found.append(f"target: {record.key.text} is at {len(have)} other places, not at {wanted}")
    return found


class RuleChecks:
    """Checks what a peer is about to receive, and its send and receive rates."""

    def __init__(self, world: World, checks: Checks) -> None:
        self._world = world
        self._checks = checks
        # Per peer, whether its disk is too full to receive games and npz files. Kept across restarts.
        self._stopped: dict[int, bool] = {}
        self._seen: dict[int, tuple[Any, float]] = {}  # each peer's current rules, and since when
        self._moved: dict[tuple[int, str], deque[tuple[float, int]]] = {}
        self._sent: dict[tuple[int, int], int] = {}  # Maps (peer, day) to the bytes sent on that day.
        checks.watch(Reserve, self._reserves)
        checks.watch(SendChunk, self._sends)
        checks.watch(AcceptBody, self._accepts)

    def refusal(self, index: int, kind: str) -> str:
        """Return the rule that forbids a peer to receive this kind, or ""."""
        return refusal_of(self._world.specs[index], kind) or self._disk_refusal(index, kind)

    def _disk_refusal(self, index: int, kind: str) -> str:
        use, rules = self._world.disk_uses.get(index), self._world.specs[index].rules.disk
        if use is None:
            return ""
        used = use.used / (use.used + use.free)
        if used > rules.stop_percent / 100 and use.free < rules.min_free_bytes:
            self._stopped[index] = True
        elif used <= rules.resume_percent / 100 or use.free >= 2 * rules.min_free_bytes:
            self._stopped[index] = False
        if use.free < rules.floor_bytes or (not KINDS[kind].essential and self._stopped.get(index)):
            return "its disk is too full"
        return ""

    def look(self) -> None:
        """Record each peer's current rules and when they changed."""
        for index, spec in enumerate(self._world.specs):
            said = (spec.role, spec.rules, self._world.disk_uses.get(index))
            if index not in self._seen or self._seen[index][0] != said:
                self._seen[index] = (said, self._world.now)
                for what in ("sends", "receives"):
                    self._moved.pop((index, what), None)
                self._disk_refusal(index, "games")

    def _is_settled(self, node: Node) -> bool:
        self.look()
        return self._world.now >= self._seen[node.index][1] + _GRACE_SECONDS or not self._seen[node.index][1]

    def _reserves(self, node: Node, effect: Reserve) -> None:
        why = self.refusal(node.index, effect.record.kind)
        # Skip slowed peers: they may still be acting on decisions made under the old rules.
        if why and self._is_settled(node) and not node.service:
            self._checks.fail("S4", node, f"is about to receive {effect.record.key.text}, though {why}")

    def _sends(self, node: Node, effect: SendChunk) -> None:
        rules = self._world.specs[node.index].rules
        length = node.bodies.length_of(effect)
        self._count(node, "sends", rules.bandwidth.send_bytes_per_second, length)
        most = rules.budget.send_bytes_per_day
        if most is not None:
            day = (node.index, self._world.day)
            spent = self._sent[day] = self._sent.get(day, 0) + length
            if spent > most + _BURST:
                self._checks.fail("S5", node, f"sends {spent} bytes in a day, {most} are its budget")

    def _accepts(self, node: Node, effect: AcceptBody) -> None:
        rules = self._world.specs[node.index].rules
        self._count(node, "receives", rules.bandwidth.receive_bytes_per_second, effect.length)

    def _count(self, node: Node, what: str, limit: float | None, length: int) -> None:
        if limit is None:
            return
        now, moved = self._world.now, self._moved.setdefault((node.index, what), deque())
        moved.append((now, length))
        while moved[0][0] < now - WINDOW:
            moved.popleft()
        total = sum(amount for _, amount in moved)
        if total > limit * WINDOW * _LEEWAY + _BURST and self._is_settled(node):
            rate = total / WINDOW
            self._checks.fail("S5", node, f"{what} {rate:.0f} bytes a second, {limit:.0f} is its limit")
