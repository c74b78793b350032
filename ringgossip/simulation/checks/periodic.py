"""Promises that are checked now and then: who is there, tables and rates, and what rules allow.

What a step touched is checked after every step, in `invariants`; a look at everything is too dear there.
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

# --- every table of a peer ------------------------------------------------------------------------
#
# Found by inspection, so that a new one cannot be forgotten: every dict, list, deque or set that can be
# reached from the core by attributes. Tables in the entries of a table, or in the objects that are its
# entries, have the path of that table with `[]` behind it.

_CONTAINERS = (dict, list, deque, set)
_DEEPEST = 4
_NOT_OURS = ("_notary",)  # belongs to the simulation: it holds every certificate of a cluster


@cache
def _slots_of(kind: type) -> tuple[str, ...]:
    names: dict[str, None] = {}
    for each in kind.__mro__:
        slots = each.__dict__.get("__slots__", ())
        names |= dict.fromkeys((slots,) if isinstance(slots, str) else slots)
    return tuple(sorted(names))


def names_of(thing: object) -> Sequence[str]:
    """Return the attributes of an object, in one order everywhere."""
    slots = _slots_of(type(thing))  # type: ignore[arg-type]  # a type has a hash
    others = getattr(thing, "__dict__", None)
    return sorted({**others, **dict.fromkeys(slots)}) if others else slots


def find_tables(core: object) -> list[str]:
    """Return where the tables of a core are: `serving._askers`, one path for each, the shortest there is."""
    found: list[str] = []
    seen: dict[int, None] = {id(core): None}
    level: list[tuple[str, object]] = [("", core)]
    for _ in range(_DEEPEST + 1):  # machines know each other: what is nearest to the core comes first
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


_ENTRIES = 100  # of one table that are looked into: bugs do not choose theirs
_inner_names: dict[type, tuple[str, ...] | None] = dict.fromkeys(_CONTAINERS)  # see `_names_inside`


def _names_inside(kind: type) -> tuple[str, ...] | None:
    """Return the attributes in which an entry may have tables, none of what is frozen; None: it is one."""
    if issubclass(kind, _CONTAINERS):
        return None
    ours = kind.__module__.startswith("ringgossip.") and not issubclass(kind, tuple)
    params = getattr(kind, "__dataclass_params__", None)
    frozen = hasattr(kind, "__frozen__") or (params is not None and params.frozen)
    slots = [name for each in kind.__mro__ for name in each.__dict__.get("__slots__", ())]
    return tuple(sorted(slots)) if ours and not frozen else ()


def _largest_inside(table: Any, path: str, found: dict[str, int]) -> None:
    """Note the largest tables in the entries of a table, by path."""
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
    """Looks at all tables of many cores; where they are is found once for each core."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[object, list[str], Callable[[], list[int]]]] = {}

    def _found(self, owner: int, core: object) -> tuple[list[str], list[int]]:
        known = self._known.get(owner)
        if known is not None and known[0] is core:
            try:
                return known[1], known[2]()
            except (AttributeError, TypeError):
                pass  # What held a table is gone, a walk that has ended: look for all of them again.
        paths = find_tables(core)
        get = attrgetter(*paths)  # all of them in one call

        def sizes() -> list[int]:
            return list(map(len, get(core)))

        self._known[owner] = (core, paths, sizes)
        return paths, sizes()

    def sizes(self, owner: int, core: object) -> list[tuple[str, int]]:
        """Return the path and the size of every table of the core that runs at `owner` now."""
        return list(zip(*self._found(owner, core), strict=True))

    def inside(self, owner: int, core: object) -> dict[str, int]:
        """Return the size of the largest table of each kind that lies in the entries of another."""
        found: dict[str, int] = {}
        for path, size in zip(*self._found(owner, core), strict=True):
            if size:
                _largest_inside(attrgetter(path)(core), path, found)
        return found

    def largest(self, owner: int, core: object) -> int:
        """Return the size of the largest of them."""
        return max(self._found(owner, core)[1])


# --- memory and rates stay within their limits (S5) -----------------------------------------------
#
# Grants and requests are checked in every step that makes one; tables and rates from time to time. Tables
# that may hold more entries than there are peers and versions are listed here with their limit; no other may.

_LARGEST_CHUNK = 16 * 2**20

# Datagrams of one peer in a second. An idle peer sends 2. A busy one sends news to three others at most
# every 20 ms, and answers every probe.
MOST_PACKETS = 60
PACKETS_EACH_MEMBER = 25

Size = Callable[[Any], int]
Limit = Callable[[PeerCore], float]


def _links(core: PeerCore) -> float:
    return core.dialing._settings.most_links


# What is bounded, how to read it, and how large it may be.
_TABLES: tuple[tuple[str, str, Limit], ...] = (
    ("members", "membership._table", lambda core: core._settings.membership.most_members),
    ("links", "dialing._links", lambda core: 2 * _links(core)),
    ("rumors", "rumors._hot", lambda core: core._settings.rumors.hot),
    ("records being checked", "admission._checked", lambda core: 20_000),
    ("askers", "serving._askers", lambda core: 2 * _links(core)),
    ("books of holders", "replica_map._books", lambda core: 8192),
    ("holders that told through others", "relaying._told", lambda core: 1024),
    ("numbers of words that were passed on", "relaying._heard", lambda core: 1024),
    ("senders whose words we pass on", "relaying._budget", lambda core: 2 * _links(core)),
    ("wanted certificates", "_asked_certificates", lambda core: 4096),
    ("troubles told", "_troubles._told", lambda core: 256),
    ("hosts of strangers", "_strangers._hosts", lambda core: 1000),
    ("comparisons", "anti_entropy._linked", lambda core: 2 * _links(core)),
)
# The same, of what must be counted.
_COUNTED: tuple[tuple[str, Size, Limit], ...] = (
    ("records awaiting a certificate", lambda core: core.admission._awaiting_count, lambda core: 4096),
    (
        "chunks waiting to be given",
        lambda core: sum([len(asker.queue) for asker in core.serving._waiting.values()]),
        lambda core: core._settings.upload.total_queue,
    ),
    (
        "places in the queues of what waits to be pulled",
        lambda core: sum(map(len, core.transfer._queued._heaps.values())),
        lambda core: 3 * (65 + 4 * len(core.transfer._queued)),
    ),
)
_tables_of = attrgetter(*[path for _, path, _ in _TABLES])


def _sizes_of(core: Any) -> list[int]:
    return [*map(len, _tables_of(core)), *[size(core) for _, size, _ in _COUNTED]]


# Tables that what others say may fill, and how far. Paths as above.
MOST = {
    "offers._early": 10_000, "offers._offerers": 10_000, "offers._listed": 4096, "_asked_certificates": 4096,
    "_troubles._told": 256, "limits_hit._hits": 256,
    "_strangers._hosts": 1000, "admission._checked": 20_000, "transfer._hopeless": 10_000,
    "transfer.scheduler._strikes": 4096, "retention._pledges": 100_000,
}  # fmt: skip
# The same of tables in the entries of others: chunks that are asked for or waited for, by number.
MOST_INSIDE = {
    "transfer._pulls[].asked": 4096, "transfer._keys[].asked": 4096,
    "transfer.scheduler.sources[].asks": 1024, "transfer.scheduler.sources[].cancelled": 64,
    "serving._askers[].queue": 8192, "serving._askers[].granted": 1024,
    "serving._waiting[].queue": 8192, "serving._waiting[].granted": 1024,
    "transfer.scheduler.engaged[].asks": 1024, "transfer.scheduler.engaged[].cancelled": 64,
    "serving._referrals._spreads[].given": 4096,
}  # fmt: skip
# What follows from who is there and what exists: so much for each, and a few besides.
_FOR_EACH = 4
_BESIDES = 64
_SELDOM = 16  # looks between two at everything


class BoundChecks:
    """Checks everything that must stay within limits."""

    def __init__(self, world: World, checks: Checks) -> None:
        self._world = world
        self._checks = checks
        self._packets: list[int] = []
        self._looked_at = 0.0
        self._looks = 0
        self._tables = Tables()
        # A core and its limits: settings stay while a peer runs.
        self._limits: dict[int, tuple[PeerCore, list[float]]] = {}
        checks.watch(SendChunk, self.granted)
        checks.watch(GetChunks, self._asked)

    def granted(self, node: Node, effect: SendChunk) -> None:
        """At most two chunks, or what the settings allow ahead, wait at a link."""
        core = node.core
        if core is None:
            return
        settings = core._settings.upload
        waiting = node.bodies.granted_to(effect.peer)
        if len(waiting) > settings.ahead_least and sum(waiting) > settings.ahead_most + _LARGEST_CHUNK:
            self._checks.fail("S5", node, f"granted {len(waiting)} chunks to one link, {sum(waiting)} bytes")

    def _asked(self, node: Node, effect: Send) -> None:
        if node.core is not None:
            self.in_flight(node, node.core.transfer.scheduler.outstanding())

    def in_flight(self, node: Node, outstanding: int) -> None:
        """What is asked for and not yet stored stays within its budget."""
        assert node.core is not None
        most = node.core._settings.download.in_flight + _LARGEST_CHUNK
        if outstanding > most:
            self._checks.fail("S5", node, f"has {outstanding} bytes in flight, at most {most} are allowed")

    def look_at_everything(self) -> None:
        """Look at every table there is."""
        world = self._world
        usual = _BESIDES + _FOR_EACH * (len(world.nodes) + len(world.publications))
        for node in world.nodes:
            if node.core is None:
                continue
            if self._tables.largest(node.index, node.core) <= usual:
                continue
            for path, size in self._tables.sizes(node.index, node.core):
                if size > usual and size > MOST.get(path, 0):
                    most = max(usual, MOST.get(path, 0))
                    self._checks.fail("S5", node, f"has {size} entries in {path}, at most {most} are allowed")

        # This is slow, so one peer at a time.
        node = world.nodes[self._looks // _SELDOM % len(world.nodes)]
        if node.core is not None:
            self.look_inside(node, node.core, usual)

    def look_inside(self, node: Node, core: PeerCore, usual: int) -> None:
        """Look at the tables that lie in the entries of others."""
        for path, size in self._tables.inside(node.index, core).items():
            most = max(usual, MOST_INSIDE.get(path, 0))
            if size > most:
                self._checks.fail("S5", node, f"has {size} entries in {path}, at most {most} are allowed")

    def _limits_of(self, owner: int, core: PeerCore) -> list[float]:
        known = self._limits.get(owner)
        if known is None or known[0] is not core:
            limits = [limit(core) for _, _, limit in (*_TABLES, *_COUNTED)]
            known = self._limits[owner] = (core, limits)
        return known[1]

    def look(self) -> None:
        """Look at the tables, and at the rates since the last look."""
        self._looks += 1
        if self._looks % _SELDOM == 0:
            self.look_at_everything()
        network, now = self._world.network, self._world.now
        seconds = now - self._looked_at
        most = (MOST_PACKETS + PACKETS_EACH_MEMBER * len(self._world.nodes)) * (seconds + 1.0)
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


# --- what members believe of each other -----------------------------------------------------------
#
# Nobody is revived, set back, invented or wrongly declared dead. A belief is checked when an event says that
# it changed, and all of them from time to time. `tests/simulation/test_checks_members.py` has wrong ones.

# Words about strangers that a peer may say: two, and one for each member whose certificate has ended.
_TOLD_A_MINUTE = 100


class MemberChecks:
    """Checks what peers believe of each other."""

    def __init__(self, world: World, checks: Checks, *, no_false_death: bool = False) -> None:
        self._world = world
        self._checks = checks
        self._no_false_death = no_false_death
        # (observer, its boot, member) -> the life and incarnation in which it was when it fell
        self._fallen: dict[tuple[int, int, str], tuple[int, int]] = {}
        # (observer, its boot) -> what it believes of each: a million beliefs, of a thousand members.
        self._seen: dict[tuple[int, int], dict[str, tuple[int, int]]] = {}
        self._beliefs: dict[tuple[int, int], tuple[int, int]] = {}  # each pair of numbers once
        self._looked_at: dict[int, tuple[Member, ...]] = {}
        self._complaints: dict[tuple[int, int], int] = {}  # (observer, minute) -> words about strangers
        # Suspicions that began while a wall stood between the two: what becomes of them is the wall's doing.
        self._behind_walls: dict[tuple[int, int, str], None] = {}
        self.suspicions = self.false_suspicions = self.false_deaths = self.deaths_across_walls = 0
        self.false_alarms: dict[tuple[float, int, str], None] = {}  # when, observer, member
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

    # --- falling and rising -----------------------------------------------------------------

    def fell(self, node: Node, event: Any) -> None:
        """This peer believes that a member is gone."""
        belief = self._belief(node, event.name)
        if belief is not None:
            self._fallen[self._key(node, event.name)] = belief
        walled = self._behind_walls.pop(self._key(node, event.name), self) is None
        if not isinstance(event, PeerLost) or not self._runs(event.name):
            return
        if walled or not self._lives_near(node, event.name):
            self.deaths_across_walls += 1
        else:
            self.false_deaths += 1
            self.false_alarms[node.kernel.now, node.index, event.name] = None
            if self._no_false_death:
                self._checks.fail("no_false_death", node, f"declares {event.name} dead, which runs")

    def rose(self, node: Node, event: Any) -> None:
        """This peer believes that a member is back: it must have restarted, or refuted its death."""
        subject = self._checks.node_named(event.name)
        if subject.stranger != node.stranger:
            self._checks.fail("S7", node, f"counts the stranger {event.name} among its members")
        self._behind_walls.pop(self._key(node, event.name), None)
        fallen = self._fallen.pop(self._key(node, event.name), None)
        belief = self._belief(node, event.name)
        if fallen is not None and belief is not None and belief <= fallen:
            text = f"{event.name} fell with boot and incarnation {fallen} and is back with {belief}"
            self._checks.fail("no_resurrection", node, text)

    def suspected(self, node: Node, event: PeerSuspected) -> None:
        """This peer suspects a member."""
        self.suspicions += 1
        if self._lives_near(node, event.name):
            self.false_suspicions += 1
            self.false_alarms[node.kernel.now, node.index, event.name] = None
        elif self._runs(event.name):
            self._behind_walls[self._key(node, event.name)] = None

    def _runs(self, name: str) -> bool:
        other = self._checks.node_named(name)
        return other.running and not other.paused

    def _lives_near(self, node: Node, name: str) -> bool:
        """Tell whether a question and its answer pass between the two."""
        other = self._checks.node_named(name).index
        return node.shared.network.reachable(node.index, other) and self._runs(name)

    # --- strangers ------------------------------------------------------------------------------

    def announced(self, node: Node, event: ArtifactAnnounced) -> None:
        """S7: strangers hear no name of ours, and we hear none of theirs."""
        origin = event.artifact.split("/")[1]
        if self._checks.node_named(origin).stranger != node.stranger:
            self._checks.fail("S7", node, f"has heard of {event.artifact}")

    def complained(self, node: Node, event: StrangerRefused) -> None:
        """S7: strangers cannot make a peer report them without limit."""
        key = (node.index, int(node.kernel.now // 60))
        self._complaints[key] = self._complaints.get(key, 0) + 1
        if self._complaints[key] > _TOLD_A_MINUTE:
            self._checks.fail("S7", node, f"told of strangers {self._complaints[key]} times in a minute")

    # --- once in a while --------------------------------------------------------------------------

    def look(self) -> None:
        """Look at every belief of everybody who runs."""
        for node in self._world.nodes:
            if node.core is None:
                continue
            boot, members = node.kernel.boot(node.index), node.core.membership.members()
            if self._looked_at.get(node.index) is members:
                continue  # unchanged since last time
            self._looked_at[node.index] = members
            for member in members:
                self.believes(node, boot, member.name, (member.boot, member.incarnation))
                if self._checks.node_named(member.name).stranger != node.stranger:
                    self._checks.fail("S7", node, f"counts the stranger {member.name} among its members")

    def believes(self, node: Node, boot: int, name: str, belief: tuple[int, int]) -> None:
        """What is believed of a member never goes back while its observer runs."""
        seen = self._seen.setdefault((node.index, boot), {})
        before = seen.get(name)
        if before is not None and belief < before:
            text = f"believed {name} to be at boot and incarnation {before}, now at {belief}"
            self._checks.fail("monotone_incarnations", node, text)
        if before != belief:
            seen[name] = self._beliefs.setdefault(belief, belief)


# --- who receives what (S4) -----------------------------------------------------------------------
#
# The rules are written down here a second time, from the reference and the field notes, without a line of
# `strategy`. This catches a peer that sets space aside for something that a rule refuses it, and one that
# sends or receives more than its configuration allows.

WINDOW = 10.0  # seconds over which a rate is looked at
_LEEWAY = 1.05
# A debt is allowed: what was granted at once before the bucket was empty.
_BURST = 3 * 2**20
# A peer may be busy when its user changes something.
_NOTICED = 2.0


def refusal_of(spec: PeerSpec, kind: str) -> str:
    """Return which rule, the disk aside, forbids a peer to receive this kind; empty: none does."""
    rules = spec.rules
    if spec.role == "coordinator" and kind not in (rules.receive or rules.want or ()):
        return "it is a coordinator"
    if rules.receive is not None and kind not in rules.receive:
        return "its `receive:` does not name them"
    if any(node == spec.name and kind in kinds for node, kinds in rules.exclude):
        return "it is excluded from them"
    return "" if rules.state == "ready" else f"it is {rules.state}"


def target_problems(world: World) -> list[str]:
    """Everything has its copies, at so many places as may hold one at all. Full disks count as roomy."""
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
    """Looks at what a peer is about to receive, and at how much it sends and receives."""

    def __init__(self, world: World, checks: Checks) -> None:
        self._world = world
        self._checks = checks
        self._stopped: dict[int, bool] = {}  # peers that take no games and npz; a restart changes nothing
        self._seen: dict[int, tuple[Any, float]] = {}  # what was last seen of a peer's rules, and since when
        self._moved: dict[tuple[int, str], deque[tuple[float, int]]] = {}
        self._sent: dict[tuple[int, int], int] = {}  # peer and day -> bytes
        checks.watch(Reserve, self._reserves)
        checks.watch(SendChunk, self._sends)
        checks.watch(AcceptBody, self._accepts)

    def refusal(self, index: int, kind: str) -> str:
        """Return which rule forbids a peer to receive this kind; empty: none does."""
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
        """Note which rules hold for everybody, and since when."""
        for index, spec in enumerate(self._world.specs):
            said = (spec.role, spec.rules, self._world.disk_uses.get(index))
            if index not in self._seen or self._seen[index][0] != said:
                self._seen[index] = (said, self._world.now)
                for what in ("sends", "receives"):
                    self._moved.pop((index, what), None)
                self._disk_refusal(index, "games")

    def _is_settled(self, node: Node) -> bool:
        self.look()
        return self._world.now >= self._seen[node.index][1] + _NOTICED or not self._seen[node.index][1]

    def _reserves(self, node: Node, effect: Reserve) -> None:
        why = self.refusal(node.index, effect.record.kind)
        # A paused process cannot know better; what it decided before still comes out of it.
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
