"""Check whether a cluster has converged: promises L1, L2 and L3, and quiet, once faults have stopped.

All running members must hold the same catalog, each must hold what it wants,
everybody's view of the members must be the set of those that run, whoever
published something must know of its copies, and no breaker may stay open where
the way is free.
"""

from typing import Protocol

from ringgossip.content.catalog import JOINED, folders_of
from ringgossip.content.record import ArtifactKey
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactEvicted,
    ArtifactShown,
    BreakerClosed,
    CopyConfirmed,
    Event,
    PeerJoined,
    PeerLeft,
    PeerLost,
    PeerRecovered,
    PeerRestarted,
    PeerSuspected,
)
from ringgossip.kinds import FIRST_KINDS
from ringgossip.protocol.core import Persist, Tell
from ringgossip.simulation.checks.invariants import Checks
from ringgossip.simulation.kernel import Kernel
from ringgossip.simulation.net.bandwidth import Carrier
from ringgossip.simulation.net.network import Network
from ringgossip.simulation.node import Node
from ringgossip.simulation.peer_spec import PeerSpec
from ringgossip.simulation.publication import Publication

# Datagrams that an idle peer sends in a second: one probe, and one answer to a probe.
IDLE_PACKETS = 2.0
QUIET_PACKETS = 3 * IDLE_PACKETS
# Bytes of messages that an idle peer may send on its links in a second, for comparisons of catalogs.
QUIET_LINK_BYTES = 400.0


class Cluster(Protocol):
    """The parts of a `World` that are looked at here."""

    nodes: list[Node]
    specs: list[PeerSpec]
    publications: dict[int, Publication]
    network: Network
    carrier: Carrier

    @property
    def now(self) -> float: ...

    def counter(self, name: str) -> int: ...


# What makes promises come true, apart from a message more in a catalog.
MAKES_TRUE: dict[type[Event], tuple[str, ...]] = {
    ArtifactCompleted: ("L1", "L3", "target"),
    ArtifactShown: ("L1",),
    CopyConfirmed: ("L3",),
    BreakerClosed: ("L3",),
    ArtifactEvicted: ("placed",),
    **dict.fromkeys((PeerJoined, PeerSuspected, PeerRecovered, PeerRestarted, PeerLost, PeerLeft), ("L2",)),
}


class Changes:
    """Notes when something last changed that a promise is about.

    Looking at everything is dear, so it is done now and then. A promise came true with
    the last change before that look, and not when somebody looked.
    """

    def __init__(self, checks: Checks, kernel: Kernel) -> None:
        self._kernel = kernel
        self._last: dict[str, float] = {}
        checks.watch(Persist, self._persists)
        checks.watch(Tell, self._told)

    def _persists(self, node: Node, effect: Persist) -> None:
        self._last["L1"] = self._kernel.now

    def _told(self, node: Node, effect: Tell) -> None:
        for promise in MAKES_TRUE.get(type(effect.event), ()):
            self._last[promise] = self._kernel.now

    def came_true(self, promise: str, looked_at: float, anything: bool = False) -> float:
        """Return when a promise came true that holds now, and did not at the last look.

        `anything`: it is a user's, and we do not know which changes it is about.
        """
        last = max(self._last.values(), default=0.0) if anything else self._last.get(promise, 0.0)
        return last if last > looked_at else self._kernel.now


def running(world: Cluster) -> list[Node]:
    """Return the members that run; strangers are none, nor is who was retired."""
    return [n for n in world.nodes if n.core is not None and not n.stranger and not n.retired]


def problems(world: Cluster) -> list[str]:
    """Return one line for everything that L1 and L2 do not allow; empty when all is well."""
    return [*data_problems(world), *view_problems(world)]


def data_problems(world: Cluster) -> list[str]:
    """Return what promise L1 does not allow."""
    nodes = running(world)
    return [*_publications(world), *_catalogs(nodes), *_copies(nodes), *_shown(world, nodes)]


def _publications(world: Cluster) -> list[str]:
    """What was asked to be published is, or was refused; unless its peer died first."""
    return [
        f"L1: {node.name} has not published {publication.key.text}"
        for publication in world.publications.values()
        if publication.answered_at is None
        and (node := world.nodes[publication.peer]).running
        and node.kernel.boot(node.index) == publication.boot
    ]


def _catalogs(nodes: list[Node]) -> list[str]:
    """The same catalog everywhere."""
    sets: dict[str, dict[bytes, list[Node]]] = {}
    for node in nodes:
        assert node.core is not None
        catalog = node.core.catalog
        sets.setdefault("", {}).setdefault(catalog.root, []).append(node)
        folders = [folders_of(kind) for kind in catalog.kinds] if node.notary.knows_tokens else []
        for kind in (*catalog.kinds[len(FIRST_KINDS) :], *folders):  # those who know it agree about it
            sets.setdefault(kind, {}).setdefault(catalog.added_root(kind), []).append(node)
        for set_ in JOINED.values() if node.notary.knows_tokens else ():
            sets.setdefault(set_, {}).setdefault(catalog.added_root(set_), []).append(node)
    differing = [list(roots.values()) for roots in sets.values() if len(roots) > 1]
    return [f"L1: catalogs differ: {_missing(alike)}" for alike in differing]


def _missing(alike: list[list[Node]]) -> str:
    """Say what one of the smallest group lacks that one of the largest knows, or else who agrees."""
    few, many = min(alike, key=len)[0], max(reversed(alike), key=len)[0]
    for one, other in ((few, many), (many, few)):
        assert one.core is not None and other.core is not None
        known = {record.key: record.sequence for record in one.core.catalog.records()}
        for record in other.core.catalog.records():
            if known.get(record.key, 0) < record.sequence:
                return f"{one.name} does not know {record.key.text} {record.sequence}"
    return " | ".join(",".join(node.name for node in group[:5]) for group in alike)


def _copies(nodes: list[Node]) -> list[str]:
    """Everybody holds what it wants, if anybody who runs has it."""
    found = []
    held: dict[tuple[ArtifactKey, int], bool] = {}
    for node in nodes:
        core = node.core
        assert core is not None
        for record in core.catalog.records():
            version = (record.key, record.sequence)
            if node.disk.holds(*version):
                continue
            if version not in held:
                held[version] = any(other.disk.holds(*version) for other in nodes)
            if held[version] and core.rules.wanting(record):
                found.append(f"L1: {node.name} lacks {record.key.text} {record.sequence}")
    return found


def _shown(world: Cluster, nodes: list[Node]) -> list[str]:
    """Peers that share a disk show the files that another of them has there."""
    found = []
    accepts = world.network.accepts
    for node in nodes:
        core, group = node.core, world.specs[node.index].storage_group
        assert core is not None
        mates = [
            other
            for other in nodes
            if group is not None and other is not node and world.specs[other.index].storage_group == group
            if accepts[node.index] or accepts[other.index]
        ]
        for record in core.catalog.listed() if mates else ():
            version = (record.key, record.sequence)
            code = getattr(core.rules.wanting(record), "code", "")
            if node.disk.holds(*version) or code != "storage_group":
                continue
            if any(version in mate.disk.holdings for mate in mates) and not core.shared_storage.shows(record):
                found.append(f"L1: {node.name} does not show {record.key.text} {record.sequence}")
    return found


def place_problems(world: Cluster) -> list[str]:
    """Everything is where the rules say, and nowhere else; in stories in which nobody goes or changes."""
    nodes = running(world)
    found = [line for line in data_problems(world) if "lacks" in line]
    for node in nodes:
        core = node.core
        assert core is not None
        for record in core.catalog.listed():
            held = node.disk.holds(record.key, record.sequence)
            if held and record.origin != node.name and not core.rules.wanting(record):
                found.append(f"placed: {node.name} holds {record.key.text}, which is not for it")
    return found


def view_problems(world: Cluster) -> list[str]:
    """Promise L2: the members somebody sees are those that run, as far as its version knows of them."""
    nodes = running(world)
    everybody = sorted(node.name for node in nodes)
    enrolled = sorted(node.name for node in nodes if node.certificate.grant is None)
    found = []
    judged: dict[bytes, bool] = {}
    for node in nodes:
        assert node.core is not None
        # Equal digests of who is alive or suspect are equal views but for suspects: one look for all.
        digest = node.core.membership.state_digest
        if judged.get(digest):
            continue
        names = everybody if node.notary.knows_tokens else enrolled
        seen = sorted(member.name for member in node.core.membership.members() if member.state == "alive")
        judged[digest] = seen == names
        if seen != names:
            more = sorted(set(seen) - set(names))
            less = sorted(set(names) - set(seen))
            found.append(f"L2: {node.name} misses {less[:5]}, sees {more[:5]} too much")
    return found


def copy_problems(world: Cluster) -> list[str]:
    """Promise L3: everything has its copies, or all that can be had, and its origin knows of them."""
    nodes = running(world)
    found = []
    for node in nodes:
        core = node.core
        assert core is not None
        for record in core.catalog.records():
            if record.origin != node.name or not node.disk.holds(record.key, record.sequence):
                continue
            others = [other for other in nodes if other is not node]
            cores = [other.core for other in others if other.core is not None]
            wanting = sum(bool(each.rules.wanting(record)) for each in cores)
            holders = {other.name for other in others if other.disk.holds(record.key, record.sequence)}
            wanted = min(core.rules.settings.copies_of(record.kind), wanting)
            if len(holders) < wanted:
                found.append(f"L3: {record.key.text} has {len(holders)} of {wanted} copies")
            unknown = holders - set(core.views.receipt(record.key, record).holders)
            # The origin must know of as many copies as it wants, not of every one.
            if unknown and len(holders) - len(unknown) < wanted:
                names = ", ".join(sorted(unknown)[:3])
                found.append(f"L3: {node.name} does not know that {names} hold {record.key.text}")
    return found + breaker_problems(world)


def breaker_problems(world: Cluster) -> list[str]:
    """The rest of promise L3: breakers close, except between two peers that both accept no connections."""
    nodes = running(world)
    accepts = world.network.accepts
    by_peer = {node.certificate.peer_id: node for node in nodes}
    found = []
    for node in nodes:
        assert node.core is not None
        for view in node.core.breakers.views(node.clock()):
            other = by_peer.get(view.peer)
            if view.state == "open" and other and (accepts[node.index] or accepts[other.index]):
                found.append(f"L3: {node.name} does not try {other.name} by {view.route}: {view.reason}")
    return found


class Quiet:
    """Tells whether traffic is back to idle, by what was sent between two looks."""

    def __init__(self, world: Cluster) -> None:
        self._world = world
        self._before = self._now()

    def _now(self) -> tuple[float, int, int, float]:
        world = self._world
        network, left = world.network, sum(world.carrier.sent(node.index) for node in world.nodes)
        on_links = left - sum(network.bytes_sent)
        return world.now, sum(network.packets_sent), world.counter("chunk_bytes_sent"), on_links

    def problems(self) -> list[str]:
        """Return where there was too much traffic since the last look."""
        before, self._before = self._before, self._now()
        seconds = self._before[0] - before[0]
        peers = len(running(self._world))
        if seconds <= 0 or not peers:
            return []
        packets = (self._before[1] - before[1]) / seconds / peers
        found = []
        if packets > QUIET_PACKETS:
            found.append(f"quiet: {packets:.1f} datagrams a second and peer, {IDLE_PACKETS:g} are idle")
        if self._before[2] > before[2]:
            found.append(f"quiet: {self._before[2] - before[2]} bytes of chunks were sent")
        said = (self._before[3] - before[3]) / seconds / peers
        if said > QUIET_LINK_BYTES:
            found.append(f"quiet: {said:.0f} bytes a second and peer on links, {QUIET_LINK_BYTES:g} at most")
        return found
