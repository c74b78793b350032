"""Promises that are checked periodically: membership, table sizes, rates, and the receive rules.

Full scans are too expensive to run after every step; `invariants` checks only what each step touched.
"""

from collections import deque
from typing import Any

from ringgossip import events
from ringgossip.content.record import Record
from ringgossip.identity.certificate import allows
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import AcceptBody, Reserve, Send, SendChunk
from ringgossip.protocol.membership.membership import Member
from ringgossip.protocol.peer.bounds import Excess
from ringgossip.simulation.checks.invariants import Checks, queries_of
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.messages import GetChunks

# --- memory and rates stay within their limits (S5) -----------------------------------------------
# Grants and requests are checked in every step that makes one; tables and rates periodically. The limits
# of the tables are in `protocol/peer/bounds.py`.

_MAX_CHUNK = 16 * 2**20

# Max datagrams per peer and second. An idle peer sends 2. A busy one gossips to three others at most every 20
# ms, and answers every probe.
MAX_PACKETS = 60
PACKETS_EACH_MEMBER = 25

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
        self._checked_at = 0.0
        self._rounds = 0
        checks.watch(SendChunk, self.granted)
        checks.watch(GetChunks, self._asked)

    def granted(self, node: Node, effect: SendChunk) -> None:
        """Check that the chunks queued on one link stay within the upload settings."""
        core = node.core
        if core is None:
            return
        settings = core.query.settings.upload
        waiting = node.bodies.granted_to(effect.peer)
        if len(waiting) > settings.ahead_least and sum(waiting) > settings.ahead_most + _MAX_CHUNK:
            self._checks.fail("S5", node, f"granted {len(waiting)} chunks to one link, {sum(waiting)} bytes")

    def _asked(self, node: Node, effect: Send) -> None:
        if node.core is not None:
            self.in_flight(node, node.core.query.bytes_in_flight())

    def in_flight(self, node: Node, outstanding: int) -> None:
        """Check that the bytes requested but not yet stored stay within the in-flight budget."""
        assert node.core is not None
        most = node.core.query.settings.download.in_flight + _MAX_CHUNK
        if outstanding > most:
            self._checks.fail("S5", node, f"has {outstanding} bytes in flight, at most {most} are allowed")

    def check_all_tables(self) -> None:
        """Check the size of every table of every peer."""
        world = self._world
        usual = _BASE_ENTRIES + _ENTRIES_PER_ITEM * (len(world.nodes) + len(world.publications))
        for node in world.nodes:
            if node.core is not None:
                self._report(node, node.core.query.bounds.check_all(usual))
        # Nested tables are slow to scan, so check only one peer each time.
        self.check_nested_tables(world.nodes[self._rounds // _FULL_SCAN_EVERY % len(world.nodes)], usual)

    def check_nested_tables(self, node: Node, usual: int) -> None:
        """Check the sizes of a peer's nested tables."""
        if node.core is not None:
            self._report(node, node.core.query.bounds.check_nested(usual))

    def _report(self, node: Node, found: list[Excess]) -> None:
        for what, size, limit in found:
            self._checks.fail("S5", node, f"has {size} {what}, at most {limit:g} are allowed")

    def check(self) -> None:
        """Check table sizes, and the packet rates since the last call."""
        self._rounds += 1
        if self._rounds % _FULL_SCAN_EVERY == 0:
            self.check_all_tables()
        network, now = self._world.network, self._world.now
        seconds = now - self._checked_at
        most = (MAX_PACKETS + PACKETS_EACH_MEMBER * len(self._world.nodes)) * (seconds + 1.0)
        for node in self._world.nodes:
            if node.core is None:
                continue
            self._report(node, node.core.query.bounds.check_named())
            sent = network.packets_sent[node.index]
            before = self._packets[node.index] if self._packets else 0
            if sent - before > most and node.name not in self._checks.liars:
                text = f"sent {sent - before} datagrams in {seconds:g} s"
                self._checks.fail("S5", node, text)
        self._packets = list(network.packets_sent)
        self._checked_at = now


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
        self._last_members: dict[int, tuple[Member, ...]] = {}
        self._complaints: dict[tuple[int, int], int] = {}  # (observer, minute) -> `StrangerRefused` events
        # Suspicions that began while a partition separated observer and member. A death that follows such a
        # suspicion does not count as false.
        self._behind_walls: dict[tuple[int, int, str], None] = {}
        self.suspicions = self.false_suspicions = self.false_deaths = self.deaths_across_walls = 0
        # Each false alarm as (time, observer, member).
        self.false_alarms: dict[tuple[float, int, str], None] = {}
        for kind in (events.PeerLost, events.PeerLeft):
            checks.watch_event(kind, self.fell)
        for kind_of_rise in (events.PeerJoined, events.PeerRecovered, events.PeerRestarted):
            checks.watch_event(kind_of_rise, self.rose)
        checks.watch_event(events.PeerSuspected, self.suspected)
        checks.watch_event(events.StrangerRefused, self.complained)
        checks.watch_event(events.ArtifactAnnounced, self.announced)

    def _belief(self, node: Node, name: str) -> tuple[int, int] | None:
        core = node.core
        peer = core.query.peer_named(name) if core is not None else None
        member = core.query.member(peer) if core is not None and peer is not None else None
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
        if not isinstance(event, events.PeerLost) or not self._runs(event.name):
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

    def suspected(self, node: Node, event: events.PeerSuspected) -> None:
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

    def announced(self, node: Node, event: events.ArtifactAnnounced) -> None:
        """Check S7: artifact names never pass between members and unauthenticated peers."""
        origin = event.artifact.split("/")[1]
        if self._checks.node_named(origin).stranger != node.stranger:
            self._checks.fail("S7", node, f"has heard of {event.artifact}")

    def complained(self, node: Node, event: events.StrangerRefused) -> None:
        """Check S7: events about unauthenticated peers are rate-limited."""
        key = (node.index, int(node.kernel.now // 60))
        self._complaints[key] = self._complaints.get(key, 0) + 1
        if self._complaints[key] > _MAX_REFUSALS_PER_MINUTE:
            self._checks.fail("S7", node, f"emitted {self._complaints[key]} StrangerRefused in a minute")

    # --- periodic scan ----------------------------------------------------------------------------

    def check(self) -> None:
        """Check the full membership view of every running peer."""
        for node in self._world.nodes:
            if node.core is None:
                continue
            boot, members = node.kernel.boot(node.index), node.core.query.members()
            if self._last_members.get(node.index) is members:
                continue  # This peer's member list has not changed since the last check.
            self._last_members[node.index] = members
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
    parts = [each.kind for each in rules.want_filters]
    if spec.role == "coordinator" and kind not in (rules.receive or (*(rules.want or ()), *parts)):
        return "it is a coordinator"
    if rules.receive is not None and kind not in rules.receive:
        return "its `receive:` does not name them"
    if any(node == spec.name and kind in kinds for node, kinds in rules.exclude):
        return "it is excluded from them"
    return "" if rules.state == "ready" else f"it is {rules.state}"


def may_read(spec: PeerSpec, record: Record) -> bool:
    """Return whether a peer's certificate allows it to read a version."""
    return record.origin == spec.name or allows(spec.reads, record.kind, record.name)


def may_hold(spec: PeerSpec, record: Record) -> bool:
    """Return whether a peer's rules and read rights allow it a copy of a version."""
    return may_read(spec, record) and not refusal_of(spec, record.kind)


def domain_of(world: World, node: Node) -> object:
    """Return a node's failure domain: its storage group, or else the node itself."""
    group = world.specs[node.index].storage_group
    return node.index if group is None else group


def target_problems(world: World) -> list[str]:
    """Return the artifacts with fewer copies than their target, counting one per failure domain.

    The target is capped by the number of eligible failure domains. Disk space is ignored.
    """
    specs, found = world.specs, []
    there = [node for node in world.nodes if node.core is not None and not node.stranger]
    for node, query in queries_of(there).items():
        for record in query.listed():
            if record.origin != node.name or not node.disk.holds(record.key, record.sequence):
                continue
            elsewhere = [other for other in there if domain_of(world, other) != domain_of(world, node)]
            may = {domain_of(world, one) for one in elsewhere if may_hold(specs[one.index], record)}
            have = {domain_of(world, one) for one in elsewhere if one.disk.holds(record.key, record.sequence)}
            wanted = min(specs[node.index].rules.copies_of(record.kind), len(may))
            if len(have) < wanted:
                found.append(f"target: {record.key.text} is at {len(have)} other places, not at {wanted}")
    return found


class RuleChecks:
    """Checks what a peer is about to receive, and its send and receive rates."""

    def __init__(self, world: World, checks: Checks) -> None:
        self._world = world
        self._checks = checks
        # Per peer, whether its disk is too full to receive games and npz files.
        self._stopped: dict[int, bool] = {}
        self._stopped_by: dict[int, tuple[Any, Any]] = {}  # That lasts for one run, and one set of limits.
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
        if self._stopped_by.get(index) != (run := (self._world.nodes[index].core, rules)):
            self._stopped_by[index], self._stopped[index] = run, False
        if used > rules.stop_percent / 100 and use.free < rules.min_free_bytes:
            self._stopped[index] = True
        elif used <= rules.resume_percent / 100 or use.free >= 2 * rules.min_free_bytes:
            self._stopped[index] = False
        if use.free < rules.floor_bytes or (not KINDS[kind].essential and self._stopped.get(index)):
            return "its disk is too full"
        return ""

    def check(self) -> None:
        """Record each peer's current rules and when they changed."""
        for index, spec in enumerate(self._world.specs):
            said = (spec.role, spec.rules, self._world.disk_uses.get(index))
            if index not in self._seen or self._seen[index][0] != said:
                self._seen[index] = (said, self._world.now)
                for what in ("sends", "receives"):
                    self._moved.pop((index, what), None)
            self._disk_refusal(index, "games")

    def _is_settled(self, node: Node) -> bool:
        self.check()
        return self._world.now >= self._seen[node.index][1] + _GRACE_SECONDS or not self._seen[node.index][1]

    def _reserves(self, node: Node, effect: Reserve) -> None:
        if not may_read(self._world.specs[node.index], effect.record):
            self._checks.fail(
                "S4", node, f"is about to receive {effect.record.key.text} without a read right"
            )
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
