"""Check the protocol's promises: safety after every step, and convergence once faults have stopped."""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from ringgossip import events
from ringgossip._base.text import BUCKET_NAME
from ringgossip.content.catalog import Unlisted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sets import JOINED, folders_of
from ringgossip.identity import Address, PeerId
from ringgossip.identity.member import MemberState
from ringgossip.kinds import FIRST_KINDS, KINDS
from ringgossip.protocol.core import (
    Drop,
    Effect,
    Emit,
    Evict,
    Finalise,
    Persist,
    Published,
    Reserve,
    Send,
    SendChunk,
)
from ringgossip.protocol.peer.queries import Queries
from ringgossip.simulation.disk_effects import Change
from ringgossip.simulation.kernel import Kernel
from ringgossip.simulation.net.bandwidth import Carrier
from ringgossip.simulation.net.network import Network
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec, Publication
from ringgossip.wire.messages import GetChunks

# --- after every step -------------------------------------------------------------------------
# Only the state that a step touched is checked. Unlike any peer, the checks see the whole cluster, including
# every disk. `tests/simulation/test_checks.py` feeds them histories that break the promises.

Check = Callable[[Node, Any], None]


class PromiseBroken(AssertionError):
    """A promise, such as S1 or L2, was violated. `promise` is its name."""

    def __init__(self, promise: str, when: float, text: str) -> None:
        super().__init__(f"{promise} is broken at {when:.6f} s: {text}")
        self.promise = promise
        self.when = when


class Checks:
    """Checks every step of every node."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._by_name: dict[str, Node] = {}
        # Each request's root, and for each chunk that may still be sent, whether it was part of a run.
        self._asked: dict[tuple[PeerId, PeerId, int], tuple[bytes, dict[int, bool]]] = {}
        self._bodies: dict[tuple[ArtifactKey, int], bytes] = {}
        self._announced: dict[tuple[int, int, str], int] = {}
        self._evicted: dict[tuple[int, ArtifactKey], int] = {}  # the highest sequence that each peer evicted
        self._user_files: dict[int, dict[str, bytes]] = {}
        # Origins that may sign two records with one sequence: Byzantine ones, and those that lost data.
        self.forgetful: dict[str, None] = {}
        # Byzantine members, whose claims about their own copies are not checked.
        self.liars: dict[str, None] = {}
        # Users delete sources and call `gc`, or databases have games: only the oracle can judge a removal.
        self.removals_are_judged = False
        self._checks: dict[type, list[Check]] = {}
        self._checks_before: dict[type, list[Check]] = {}
        self.watch_before(Finalise, lambda node, effect: self.before_visible(node, effect.record))
        self.watch_before(Drop, lambda node, effect: self.before_drop(node, effect.record))
        self.watch_before(Evict, lambda node, effect: self.before_evict(node, effect.record))
        self.watch(GetChunks, self._sent)
        self.watch(SendChunk, self._chunk_given)
        self.watch(Persist, self._persists)
        self.watch(Published, lambda node, effect: self._record_admitted(node, effect.record))
        self.watch(Reserve, lambda node, effect: self._receives(node, effect.record))
        self.watch_event(events.CopyConfirmed, self._copy_confirmed)
        self.watch_event(events.ArtifactCompleted, self._visible_here)
        self.watch_event(events.ArtifactAnnounced, self._announced_here)
        self.watch_event(events.ArtifactWithdrawn, self._announced_here)

    def watch(self, kind: type, check: Check) -> None:
        """Call `look(node, effect)` for every effect of this type, after the step that produced it.

        To watch sent messages, pass the message type; `check` then receives the `Send`.
        """
        self._checks.setdefault(kind, []).append(check)

    def watch_before(self, kind: type, check: Check) -> None:
        """Call `look(node, effect)` before a `Change` of this type takes effect; the latest watcher first."""
        self._checks_before.setdefault(kind, []).insert(0, check)

    def watch_event(self, kind: type, check: Check) -> None:
        """Call `look(node, event)` for every emitted event of this type."""
        if Emit not in self._checks:
            self.watch(Emit, self._on_event)
        # Event types and effect types never overlap, so one table holds the callbacks for both.
        self._checks.setdefault(kind, []).append(check)

    def _on_event(self, node: Node, effect: Emit) -> None:
        for check in self._checks.get(type(effect.event), ()):
            check(node, effect.event)

    def fail(self, promise: str, node: Node, text: str) -> None:
        """Raise `PromiseBroken`."""
        raise PromiseBroken(promise, node.kernel.now, f"{node.name}: {text}")

    def node_named(self, name: str) -> Node:
        """Return a node by its name."""
        if len(self._by_name) != len(self._nodes):
            self._by_name = {node.name: node for node in self._nodes}
        return self._by_name[name]

    # --- after a step ----------------------------------------------------------------------

    def after_step(self, node: Node, effects: Iterable[Effect]) -> None:
        """Check the effects of one input."""
        checks = self._checks
        for effect in effects:
            kind: type = type(effect)
            if kind is Send:
                kind = type(effect.message)  # type: ignore[union-attr]
            if kind in checks:
                for check in checks[kind]:
                    check(node, effect)

    def _sent(self, node: Node, effect: Send) -> None:
        assert isinstance(effect.message, GetChunks)
        if not isinstance(effect.to, Address):
            key = (node.certificate.peer_id, effect.to, effect.message.request)
            self._asked[key] = (effect.message.root, dict.fromkeys(effect.message.indices, False))

    def _persists(self, node: Node, effect: Persist) -> None:
        # A peer's own record counts as admitted only once it is on disk, which `Published` signals.
        if effect.record.signer != node.certificate.peer_id:
            self._record_admitted(node, effect.record)

    def _chunk_given(self, node: Node, effect: SendChunk) -> None:
        """Check S4: a peer is sent only chunks that it requested."""
        root, indices = self._asked.get((effect.peer, node.certificate.peer_id, effect.request), (b"", {}))
        is_run = effect.count > 1
        for index in range(effect.index, effect.index + effect.count):
            if root != effect.root or index not in indices or (is_run and indices[index]):
                self.fail("S4", node, f"gives chunk {index} that request {effect.request} did not ask for")
            if is_run:
                indices[index] = True  # It is granted once more, alone, if the run cannot be read.
            else:
                del indices[index]

    def _receives(self, node: Node, record: Record) -> None:
        """Check S4: a peer receives only what its settings make it eligible for."""
        core = node.core
        if core is None:
            return
        settings, role = core.query.rule_settings(), core.query.facts().role
        takes = settings.receive
        if takes is None and role == "coordinator":
            takes = (*(settings.want or ()), *(each.kind for each in settings.want_filters))
        if takes is not None and record.kind not in takes:
            kinds = ", ".join(takes) or "nothing"
            self.fail("S4", node, f"receives {record.key.text}; as a {role} it takes {kinds}")
        if record.kind in settings.excluded(node.name):
            self.fail("S4", node, f"receives {record.key.text}, though it is excluded from {record.kind}")
        if settings.state != "ready":
            self.fail("S4", node, f"receives {record.key.text}, though it is {settings.state}")

    def _record_admitted(self, node: Node, record: Record) -> None:
        """Check S3: all peers admit the same record for a given artifact and sequence."""
        version = (record.key, record.sequence)
        known = self._bodies.setdefault(version, record.hash)
        if known != record.hash and record.origin not in self.forgetful:
            self.fail("S3", node, f"admits {record.key.text} {record.sequence}, but others admitted another")

    def _announced_here(self, node: Node, event: events.ArtifactAnnounced | events.ArtifactWithdrawn) -> None:
        """Check S3: an artifact's announced sequence only increases at each peer."""
        key = (node.index, node.kernel.boot(node.index), event.artifact)
        before = self._announced.get(key, 0)
        origin = event.artifact.split("/")[1]
        if event.sequence <= before and origin not in self.forgetful:
            self.fail("S3", node, f"{event.artifact} went from sequence {before} to {event.sequence}")
        self._announced[key] = event.sequence

    def _visible_here(self, node: Node, event: events.ArtifactCompleted) -> None:
        """Check S3: the visible version of an artifact never goes back."""
        key = ArtifactKey.of_text(event.artifact)
        newest = node.disk.newest(key)
        if newest > event.sequence:
            self.fail("S3", node, f"shows {key.text} {event.sequence}, though it has {newest}")

    def _copy_confirmed(self, node: Node, event: events.CopyConfirmed) -> None:
        """Check S6: a confirmed copy is verified, synced and visible at its holder."""
        if event.holder == BUCKET_NAME:
            stored = [(record.key.text, record.sequence) for _, record in node.shared.bucket.uploads]
            if (event.artifact, event.sequence) not in stored:
                self.fail("S6", node, f"counts a copy of {event.artifact} that the bucket never had")
            return
        holder = self.node_named(event.holder)
        key, disk = ArtifactKey.of_text(event.artifact), holder.disk
        # Skip Byzantine holders, and copies that were destroyed or evicted while the news was on its way.
        exempt = event.holder in self.liars or (key, event.sequence) in disk.lost
        if exempt or self._evicted.get((holder.index, key), 0) >= event.sequence:
            return
        if not disk.holds(key, event.sequence):
            self.fail("S6", node, f"counts a copy of {event.artifact} at {event.holder}, which has none")
        if not disk.holds_synced(key, event.sequence) and not disk.ignores_sync:
            self.fail("S6", node, f"counts a copy of {event.artifact} at {event.holder} that is not synced")

    # --- before the disk acts -----------------------------------------------------------------

    def before(self, node: Node, effect: Change) -> None:
        """Check an effect that is about to add or remove a copy."""
        for check in self._checks_before.get(type(effect), ()):
            check(node, effect)

    def before_visible(self, node: Node, record: Record) -> None:
        """Check S1: a file becomes visible only if it is complete and matches its signed record."""
        partial = node.disk.partials.get(record.root)
        if partial is not None:
            manifest = partial.manifest
            if (manifest.root, manifest.size) != (record.root, record.size):
                self.fail("S1", node, f"{record.key.text} is not what its record says")
            missing = manifest.chunk_count - partial.have.bit_count()
            indices = range(manifest.chunk_count)
            missing += sum((record.root, index) in node.disk.damaged for index in indices)
            if missing:
                self.fail("S1", node, f"{record.key.text} becomes visible without {missing} chunks")
        elif not node.disk.has(record.root) and not self.removals_are_judged:
            # Otherwise the version with the same content may just have gone, and the disk refuses.
            self.fail("S1", node, f"{record.key.text} becomes visible without any content")

    def before_drop(self, node: Node, record: Record) -> None:
        """Check S2: only superseded versions are dropped, never a predecessor or the newest."""
        holding = node.disk.holdings.get((record.key, record.sequence))
        if holding is None or self.removals_are_judged:
            return
        if holding.is_predecessor:
            self.fail("S2", node, f"drops {holding.path}, a kept predecessor")
        if node.disk.newest(record.key) <= record.sequence:
            self.fail("S2", node, f"drops {holding.path}, the newest it has")

    def before_evict(self, node: Node, record: Record) -> None:
        """Check S2: a user's files are never evicted, and other copies only while another peer has one."""
        holding = node.disk.holdings.get((record.key, record.sequence))
        if holding is None:
            return
        copy = node.index, record.key
        self._evicted[copy] = max(record.sequence, self._evicted.get(copy, 0))
        if self.removals_are_judged:
            return
        query = None if node.core is None else node.core.query
        if query is not None and query.unlisted(query.record(record.key) or record) is Unlisted.EXPIRED:
            return  # Any peer may evict an expired version. The origin only stops serving the user's file.
        if holding.of_user:
            self.fail("S2", node, f"evicts {holding.path}, which its user owns")
        others = [other for other in self._nodes if other is not node]
        # No copies are needed of withdrawn artifacts, or of those from a retired node.
        if node.core is not None and node.core.query.is_unlisted(record.key):
            return
        # For a predecessor or an author's snapshot, a later version elsewhere is no substitute.
        if not any(
            (record.key, record.sequence) in other.disk.holdings
            if holding.is_predecessor or record.origin == node.name
            else other.disk.holds(record.key, record.sequence)
            for other in others
        ):
            self.fail("S2", node, f"evicts {holding.path}, the last copy there is")

    def user_wrote(self, node: Node, path: str, root: bytes | None) -> None:
        """Record a file that the user wrote, which the peer must never change; None if it was deleted."""
        files = self._user_files.setdefault(node.index, {})
        files.pop(path, None)
        if root is not None:
            files[path] = root

    def user_files_untouched(self) -> None:
        """Check S2: no user file was changed, moved or deleted."""
        for node in self._nodes:
            if node.disk.user_files != self._user_files.get(node.index, {}):
                self.fail("S2", node, "its user's files were changed, moved or deleted")


# --- at the end -------------------------------------------------------------------------------
# Convergence checks (L1, L2, L3 and `quiet`), which apply once faults have stopped.
#
# All running members must have the same catalog and hold what they want. Each member's view must equal the
# set of running members. Each origin must know of its artifacts' copies, and no circuit breaker may stay open
# on a working route.

# Datagrams per second from an idle peer: one probe and one ack.
IDLE_PACKETS = 2.0
QUIET_PACKETS = 3 * IDLE_PACKETS
# Max bytes per second that an idle peer sends on its links, to compare catalogs.
QUIET_LINK_BYTES = 400.0


class Cluster(Protocol):
    """The parts of a `World` that the convergence checks use."""

    nodes: list[Node]
    specs: list[PeerSpec]
    publications: dict[int, Publication]
    network: Network
    carrier: Carrier

    @property
    def now(self) -> float: ...

    def counter(self, name: str) -> int: ...


# The events that can make each promise true. A new catalog record can also make L1 true.
MAKES_TRUE: dict[type[events.Event], tuple[str, ...]] = {
    events.ArtifactCompleted: ("L1", "L3", "target"),
    events.ArtifactShown: ("L1",),
    events.CopyConfirmed: ("L3",),
    events.BreakerClosed: ("L3",),
    events.ArtifactEvicted: ("placed",),
    **dict.fromkeys(
        (
            events.PeerJoined,
            events.PeerSuspected,
            events.PeerRecovered,
            events.PeerRestarted,
            events.PeerLost,
            events.PeerLeft,
        ),
        ("L2",),
    ),
}


class Changes:
    """Records the time of the last change that is relevant to each promise.

    Full scans are expensive, so they run only periodically. These times date a promise to the last change
    before the scan, not to the scan itself.
    """

    def __init__(self, checks: Checks, kernel: Kernel) -> None:
        self._kernel = kernel
        self._last: dict[str, float] = {}
        checks.watch(Persist, self._persists)
        checks.watch(Emit, self._on_event)

    def _persists(self, node: Node, effect: Persist) -> None:
        self._last["L1"] = self._kernel.now

    def _on_event(self, node: Node, effect: Emit) -> None:
        for promise in MAKES_TRUE.get(type(effect.event), ()):
            self._last[promise] = self._kernel.now

    def came_true(self, promise: str, checked_at: float, anything: bool = False) -> float:
        """Return the time at which a promise became true. It holds now, but did not at `checked_at`.

        With `anything`, any change counts. That is for user-defined promises, whose inputs are unknown.
        """
        last = max(self._last.values(), default=0.0) if anything else self._last.get(promise, 0.0)
        return last if last > checked_at else self._kernel.now


def running(world: Cluster) -> list[Node]:
    """Return the running members, excluding unauthenticated and retired nodes."""
    return [n for n in world.nodes if n.core is not None and not n.stranger and not n.retired]


def queries_of(nodes: Iterable[Node]) -> dict[Node, Queries]:
    """Return the read-only view of each node that runs."""
    return {node: node.core.query for node in nodes if node.core is not None}


def data_problems(world: Cluster) -> list[str]:
    """Return the violations of L1: members have the same catalog, and each holds what it wants."""
    nodes = running(world)
    return [*_publications(world), *_catalogs(nodes), *_copies(nodes), *_shown(world, nodes), *_stored(nodes)]


def _publications(world: Cluster) -> list[str]:
    """Check that every publish request was answered, unless its peer died first."""
    return [
        f"L1: {node.name} has not published {publication.key.text}"
        for publication in world.publications.values()
        if publication.answered_at is None
        and (node := world.nodes[publication.peer]).running
        and node.kernel.boot(node.index) == publication.boot
    ]


def _catalogs(nodes: list[Node]) -> list[str]:
    """Check that all peers have the same catalog."""
    sets: dict[str, dict[bytes, list[Node]]] = {}
    for node, query in queries_of(nodes).items():
        sets.setdefault("", {}).setdefault(query.catalog_root(), []).append(node)
        folders = [folders_of(kind) for kind in query.kinds]
        # Added kinds and folder kinds are compared only among the peers that know them.
        for kind in (*query.kinds[len(FIRST_KINDS) :], *folders):
            sets.setdefault(kind, {}).setdefault(query.added_root(kind), []).append(node)
        for set_ in JOINED.values():
            sets.setdefault(set_, {}).setdefault(query.added_root(set_), []).append(node)
    differing = [list(roots.values()) for roots in sets.values() if len(roots) > 1]
    return [f"L1: catalogs differ: {_missing(alike)}" for alike in differing]


def _missing(alike: list[list[Node]]) -> str:
    """Name a record on which the smallest and the largest group differ, or else list the groups."""
    few, many = min(alike, key=len)[0], max(reversed(alike), key=len)[0]
    for one, other in ((few, many), (many, few)):
        assert one.core is not None and other.core is not None
        known = {record.key: record.sequence for record in one.core.query.with_archived()}
        for record in other.core.query.with_archived():
            if known.get(record.key, 0) < record.sequence:
                return f"{one.name} does not know {record.key.text} {record.sequence}"
    return " | ".join(",".join(node.name for node in group[:5]) for group in alike)


def _copies(nodes: list[Node]) -> list[str]:
    """Check that every peer holds what it wants, if any running peer has it."""
    found = []
    held: dict[tuple[ArtifactKey, int], bool] = {}
    for node, query in queries_of(nodes).items():
        for record in query.records():
            version = (record.key, record.sequence)
            if node.disk.holds(*version):
                continue
            if version not in held:
                held[version] = any(other.disk.holds(*version) for other in nodes)
            if held[version] and query.our_verdict(record):
                found.append(f"L1: {node.name} lacks {record.key.text} {record.sequence}")
    return found


def _stored(nodes: list[Node]) -> list[str]:
    """Check that the bucket has what a running writer could upload, and that what it has is obtainable."""
    found = []
    queries = queries_of(nodes)
    for node, query in queries.items():
        settings, bucket = query.rule_settings().bucket, node.shared.bucket
        usual = [kind for kind in query.kinds if not KINDS[kind].appends]
        for record in () if settings is None else query.listed():
            if settings is None or record.kind not in (settings.kinds or usual):
                continue
            if record.expires_at and any(other.unlisted(record) for other in queries.values()):
                continue  # Only a node with a wrong clock still lists it, and its `status` says so.
            version, text = (record.key, record.sequence), f"{record.key.text} {record.sequence}"
            if not (node.disk.holds(*version) or query.verdict_for(node.certificate.peer_id, record, True)):
                continue
            if bucket.has(record):
                lacking = [
                    one for one in nodes if not one.disk.holds(*version) and queries[one].our_verdict(record)
                ]
                found += [f"L1: {one.name} lacks {text}, which the bucket has" for one in lacking]
            elif settings.write and any(one.disk.holds(*version) for one in nodes):
                found.append(f"L1: the bucket lacks {text}")
    return list(dict.fromkeys(found))


def _shown(world: Cluster, nodes: list[Node]) -> list[str]:
    """Check that peers on shared storage expose the files that others in their group hold."""
    found = []
    accepts = world.network.accepts
    for node, query in queries_of(nodes).items():
        group = world.specs[node.index].storage_group
        same_disk = [
            other
            for other in nodes
            if group is not None and other is not node and world.specs[other.index].storage_group == group
            if accepts[node.index] or accepts[other.index]
        ]
        for record in query.listed() if same_disk else ():
            version = (record.key, record.sequence)
            code = getattr(query.our_verdict(record), "code", "")
            if node.disk.holds(*version) or code != "storage_group":
                continue
            if any(version in one.disk.holdings for one in same_disk) and not query.has_shared_copy(record):
                found.append(f"L1: {node.name} does not show {record.key.text} {record.sequence}")
    return found


def placement_problems(world: Cluster) -> list[str]:
    """Check that each artifact is exactly where the rules place it. Only for clusters that do not change."""
    nodes = running(world)
    found = [*_copies(nodes), *_stored(nodes)]
    for node, query in queries_of(nodes).items():
        for record in query.listed():
            held = node.disk.holds(record.key, record.sequence)
            if held and record.origin != node.name and not query.our_verdict(record):
                found.append(f"placed: {node.name} holds {record.key.text}, which it does not want")
    return found


def view_problems(world: Cluster) -> list[str]:
    """Check L2: each peer sees exactly the running members."""
    nodes = running(world)
    names = sorted(node.name for node in nodes)
    found = []
    judged: dict[bytes, bool] = {}
    for node, query in queries_of(nodes).items():
        # Equal digests mean equal views, apart from suspicions, so check each digest only once.
        digest = query.member_digest()
        if judged.get(digest):
            continue
        seen = sorted(member.name for member in query.members() if member.state is MemberState.ALIVE)
        judged[digest] = seen == names
        if seen != names:
            more = sorted(set(seen) - set(names))
            less = sorted(set(names) - set(seen))
            found.append(f"L2: {node.name} does not see {less[:5]}, wrongly sees {more[:5]}")
    return found


def copy_problems(world: Cluster) -> list[str]:
    """Check L3: each artifact has its target number of copies, or all possible, and its origin knows."""
    nodes = running(world)
    found = []
    for node, query in queries_of(nodes).items():
        for record in query.records():
            if record.origin != node.name or not node.disk.holds(record.key, record.sequence):
                continue
            others = [other for other in nodes if other is not node]
            wanting = sum(bool(each.our_verdict(record)) for each in queries_of(others).values())
            holders = {other.name for other in others if other.disk.holds(record.key, record.sequence)}
            wanted = min(query.rule_settings().copies_of(record.kind), wanting)
            if len(holders) < wanted:
                found.append(f"L3: {record.key.text} has {len(holders)} of {wanted} copies")
            unknown = holders - set(query.receipt(record).holders)
            # The origin need not know every holder, only as many as the target number of copies.
            if unknown and len(holders) - len(unknown) < wanted:
                names = ", ".join(sorted(unknown)[:3])
                found.append(f"L3: {node.name} does not know that {names} hold {record.key.text}")
    return found + breaker_problems(world)


def breaker_problems(world: Cluster) -> list[str]:
    """Check that circuit breakers close (L3), except between two peers that both accept no connections."""
    nodes = running(world)
    accepts = world.network.accepts
    by_peer = {node.certificate.peer_id: node for node in nodes}
    found = []
    for node, query in queries_of(nodes).items():
        for _, view in query.breaker_views(node.clock()):
            other = by_peer.get(view.peer)
            if view.state == "open" and other and (accepts[node.index] or accepts[other.index]):
                text = f"has an open breaker for {other.name} by {view.route}: {view.reason}"
                found.append(f"L3: {node.name} {text}")
    return found


class Quiet:
    """Checks that traffic has returned to idle levels between two calls."""

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._before = self._now()

    def _now(self) -> tuple[float, int, int, float]:
        world = self._world
        network, left = world.network, sum(world.carrier.sent(node.index) for node in world.nodes)
        on_links = left - sum(network.bytes_sent)
        return world.now, sum(network.packets_sent), world.counter("chunk_bytes_sent"), on_links

    def problems(self) -> list[str]:
        """Return the kinds of traffic that exceeded idle levels since the last call."""
        before, self._before = self._before, self._now()
        seconds = self._before[0] - before[0]
        peers = len(running(self._world))
        if seconds <= 0 or not peers:
            return []
        packets = (self._before[1] - before[1]) / seconds / peers
        found = []
        if packets > QUIET_PACKETS:
            found.append(f"quiet: {packets:.1f} datagrams per peer and second, {IDLE_PACKETS:g} when idle")
        if self._before[2] > before[2]:
            found.append(f"quiet: {self._before[2] - before[2]} bytes of chunks were sent")
        said = (self._before[3] - before[3]) / seconds / peers
        if said > QUIET_LINK_BYTES:
            found.append(f"quiet: {said:.0f} bytes/s per peer on links, {QUIET_LINK_BYTES:g} at most")
        return found
