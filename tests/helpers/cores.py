"""Helpers to run full peers in the simulator and call their cores."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member
from ringgossip.protocol.core import Out
from ringgossip.protocol.membership.node_metadata import MemberMetadata
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.peer.dispatch import finish
from ringgossip.protocol.peer.machines import Machines
from ringgossip.protocol.policy.outranked_versions import Ranking
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.holdings.fallback_table import Fallbacks
from ringgossip.protocol.requests.answers import DrainReport, Request, SyncReport, SyncRequest
from ringgossip.protocol.settings import ProtocolSettings, ReplicaSettings, RuleSettings
from ringgossip.simulation.kernel import VERB
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.artifacts import CLUSTER

KB = 1000
# Probes are most of an idle cluster's work. A suspicion still lasts about as long as by default, so a crash
# is noticed some ten seconds later. No other timer changes.
RARE_PROBES = ProtocolSettings().with_values(
    {"membership.probe_interval": 5, "membership.suspicion_alpha": 1}
)
_tickets = count(1_000_000)


def world_of(*specs: PeerSpec, seed: int = 1, **more: Any) -> World:
    """Start these peers and wait until all are linked."""
    world = World(specs, seed=seed, wire="real", **more)
    world.start()
    assert world.run_until(lambda: linked(world), 20.0) is not None
    world.run(4.0)
    return world


def long_world_of(*specs: PeerSpec, **more: Any) -> World:
    """Like `world_of`, but with rare probes: for tests that run for minutes, and time no failure."""
    return world_of(*specs, settings=RARE_PROBES, **more)


def rules_of(
    me: PeerId,
    members: Mapping[PeerId, Member] | None = None,
    settings: RuleSettings | None = None,
) -> Rules:
    """Return one peer's `Rules` in isolation."""
    known = members or {}
    catalog = Catalog("c")
    return Rules(
        settings=settings or RuleSettings(),
        timing=ReplicaSettings(),
        facts=MemberMetadata(()),
        me=me,
        name="p0",
        catalog=catalog,
        ranking=Ranking(catalog, Fallbacks().current_version),
        member=known.get,
        alive=lambda: tuple(known),
        now=0.0,
    )


def linked(world: World) -> bool:
    return all(
        len(core(world, i).machines.dialing.peers()) == len(world.nodes) - 1 for i in range(len(world.nodes))
    )


def core(world: World, index: int) -> PeerCore:
    running = world.nodes[index].core
    assert running is not None
    return running


def give_input(node: Node, method: Callable[..., Any], *arguments: Any, **keywords: Any) -> None:
    """Have a node call an input of its core, such as `core.pin`, and perform the effects.

    The node supplies the argument `now`. While it is paused or busy, the input waits in its queue.
    """
    if keywords:
        give_input(node, lambda now: method(*arguments, **keywords, now=now))
    else:
        node.give(VERB, 0, method, *arguments)  # The first two only label the input in the run's trace.


def wanting_of(peer: PeerCore, key: ArtifactKey, node: str) -> Any:
    """Return why, in the view of `peer`, a node wants the newest version of an artifact, or why not."""
    record, other = peer.query.record(key), peer.query.peer_named(node)
    assert record is not None and other is not None
    return peer.query.our_verdict(record) if other == peer.me else peer.query.verdict_for(other, record)


def quiet(count: int, **rules: Any) -> list[PeerSpec]:
    """Return specs of peers that replicate no games on their own; `copies` defaults to 0."""
    settings = RuleSettings(**{"copies": 0, **rules})
    return [PeerSpec(f"n{index}", rules=settings) for index in range(count)]


def sync(world: World, index: int, within: float = 60.0, **asked: Any) -> SyncReport:
    """Let peer `index` sync, and wait for its report."""
    node, ticket = world.nodes[index], next(_tickets)
    give_input(node, core(world, index).sync, ticket, SyncRequest(**asked))
    assert world.run_until(lambda: ticket in node.answers, within, 0.05) is not None
    report: SyncReport = node.answers[ticket]
    return report


def drain(world: World, index: int, seconds: float) -> DrainReport:
    """Let peer `index` drain, and wait for its report."""
    node, ticket = world.nodes[index], next(_tickets)
    give_input(node, core(world, index).drain, ticket, seconds)
    assert world.run_until(lambda: ticket in node.answers, seconds + 1.0, 0.05) is not None
    report: DrainReport = node.answers[ticket]
    return report


def start(world: World, index: int, asked: Request) -> int:
    """Give peer `index` a request, and return its ticket."""
    ticket = next(_tickets)
    give_input(world.nodes[index], core(world, index).request, ticket, asked)
    return ticket


def request(world: World, index: int, asked: Request, within: float = 120.0) -> Any:
    """Return the answer of peer `index` to a request, or raise its error."""
    node, ticket = world.nodes[index], start(world, index, asked)
    assert world.run_until(lambda: ticket in node.answers, within, 0.05) is not None
    if isinstance(node.answers[ticket], Exception):
        raise node.answers[ticket]
    return node.answers[ticket]


def act(world: World, index: int, step: Callable[[Machines, float], Out]) -> None:
    """Run one step of a state machine of peer `index` as an input."""
    m = core(world, index).machines
    give_input(world.nodes[index], lambda now: finish(m, step(m, now), now))


def ask(world: World, index: int, record: Record, priority: str = "normal") -> None:
    """Have peer `index` request this version or a later one, as `wait` does."""
    act(world, index, lambda m, now: m.fetching.fetch(record, PRIORITIES.index(priority), None, now)[1])


def rows(report: SyncReport) -> dict[tuple[str, str], str]:
    """Return the outcome for each (name, target)."""
    return {(row.artifact.split("/")[-1], row.target): row.text for row in report.rows}


def told(world: World, index: int, kind: type) -> list[Any]:
    """Return the events of this type that peer `index` emitted, in order."""
    return [event for _, event in world.nodes[index].events if isinstance(event, kind)]


def holders(world: World, kind: str, origin: str, name: str, sequence: int = 1) -> set[str]:
    """Which nodes hold this version on disk."""
    key = ArtifactKey(kind, origin, name)
    return {node.name for node in world.nodes if node.disk.holds(key, sequence)}


def publish_with(world: World, index: int, kind: str, name: str, games: int = 0, **fields: Any) -> Record:
    """Publish a new content with these fields of its `Draft`; return the artifact's newest record."""
    peer = core(world, index)
    publish = peer.publish
    peer.publish = lambda draft, now: publish(replace(draft, **fields), now)  # type: ignore[method-assign]
    world.publish(index, kind, name, size=100 * KB, metadata={"games_total": games} if games else None)
    del peer.publish
    world.run(4.0)
    record = peer.query.record(ArtifactKey(kind, peer.name, name))
    assert record is not None
    return record


def context_of(**fields):
    """Return a stand-in for a `Context` with these fields, for a machine that is tested alone."""
    usual = {"cluster": CLUSTER, "started_at": 0.0, "settings": ProtocolSettings(), "rng": Random(1)}
    clock = SimpleNamespace(wall=lambda now: 0.0)
    return SimpleNamespace(**usual | {"flags": PersistedFlags(), "clock": clock} | fields)
