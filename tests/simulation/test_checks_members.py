"""Checks of membership, authentication and resource bounds: they flag bad histories and pass good ones."""

from collections.abc import Callable
from typing import Any

import pytest

from ringgossip.events import ArtifactAnnounced, PeerLost, PeerRecovered, PeerSuspected, StrangerRefused
from ringgossip.protocol.catalog.anti_entropy import _Walking
from ringgossip.protocol.core import SendChunk
from ringgossip.protocol.peer.bounds import MAX_SIZES
from ringgossip.simulation.checks.invariants import PromiseBroken, Quiet
from ringgossip.simulation.checks.periodic import BoundChecks, MemberChecks
from ringgossip.simulation.faults.builtin import Partition
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World


@pytest.fixture
def world() -> World:
    made = World(3, seed=1)
    made.start()
    made.run(5.0)
    return made


def broken(promise: str, deed: Callable[[], object]) -> None:
    with pytest.raises(PromiseBroken) as caught:
        deed()
    assert caught.value.promise == promise


def test_recovery_without_higher_incarnation_is_a_resurrection(world: World) -> None:
    checks, node = MemberChecks(world, world.checks), world.nodes[0]
    checks.fell(node, PeerLost("peer-1"))
    broken("no_resurrection", lambda: checks.rose(node, PeerRecovered("peer-1")))
    checks.rose(node, PeerRecovered("peer-1"))  # the death is no longer on record


def test_incarnation_going_back_is_detected(world: World) -> None:
    checks, node = MemberChecks(world, world.checks), world.nodes[0]
    checks.believes(node, 1, "peer-1", (7, 3))
    checks.believes(node, 1, "peer-1", (8, 0))
    checks.believes(node, 2, "peer-1", (7, 0))  # a restarted observer starts with no state
    broken("monotone_incarnations", lambda: checks.believes(node, 1, "peer-1", (7, 9)))


def test_death_of_running_member_is_false_unless_partitioned(world: World) -> None:
    checks = MemberChecks(world, world.checks, no_false_death=True)
    node = world.nodes[0]
    broken("no_false_death", lambda: checks.fell(node, PeerLost("peer-1")))
    world.plan([Partition(world.now, (0,))])
    world.run(0.1)
    checks.fell(node, PeerLost("peer-1"))
    assert (checks.false_deaths, checks.deaths_across_walls) == (1, 1)


def test_death_suspected_during_partition_is_not_false_after_healing(world: World) -> None:
    checks, node = MemberChecks(world, world.checks), world.nodes[0]
    world.plan([Partition(world.now, (0,), one_way=True)])
    world.run(0.1)
    for name in ("peer-1", "peer-2"):
        checks.suspected(node, PeerSuspected(name))
    world.network.drop_all_walls()
    checks.rose(node, PeerRecovered("peer-2"))
    for name in ("peer-1", "peer-2"):
        checks.fell(node, PeerLost(name))
    assert (checks.false_deaths, checks.deaths_across_walls, checks.false_suspicions) == (1, 1, 0)


def test_s7_detects_unauthenticated_member() -> None:
    world = World([PeerSpec("a"), PeerSpec("b"), PeerSpec("foreign", stranger=True)], seed=1)
    checks = MemberChecks(world, world.checks)
    world.start()
    world.run(10.0)
    checks.check()
    assert world.counter("strangers_refused") > 0
    broken("S7", lambda: checks.rose(world.nodes[0], PeerRecovered("foreign")))
    told = ArtifactAnnounced("models/foreign/x.pth", 1, 100)
    broken("S7", lambda: checks.announced(world.nodes[0], told))
    checks.announced(world.nodes[2], told)
    world.nodes[1].stranger = True  # an accepted member now belongs to another cluster
    checks._last_members.clear()
    broken("S7", checks.check)


def test_s7_detects_unbounded_refusal_events(world: World) -> None:
    checks, node = MemberChecks(world, world.checks), world.nodes[0]
    for _ in range(100):
        checks.complained(node, StrangerRefused("10.0.0.9:1", "why"))
    broken("S7", lambda: checks.complained(node, StrangerRefused("10.0.0.9:1", "why")))


def test_s5_detects_too_many_queued_chunks(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    checks, node = BoundChecks(world, world.checks), world.nodes[0]
    assert node.core is not None
    chunk = SendChunk(node.core.me, 1, bytes(32), 0, 2**20)
    waiting = [2**20, 2**20]
    monkeypatch.setattr(type(node.bodies), "granted_to", lambda bodies, peer: waiting)
    checks.granted(node, chunk)
    waiting += [2**20] * 60
    broken("S5", lambda: checks.granted(node, chunk))


def test_s5_detects_excess_bytes_in_flight_and_datagrams(world: World) -> None:
    checks = BoundChecks(world, world.checks)
    checks.check()
    checks.in_flight(world.nodes[0], 64 * 2**20)
    broken("S5", lambda: checks.in_flight(world.nodes[0], 200 * 2**20))
    world.network.packets_sent[1] += 100_000
    broken("S5", checks.check)


def test_s5_detects_table_over_its_limit(world: World) -> None:
    checks, core = BoundChecks(world, world.checks), world.nodes[0].core
    assert core is not None
    table: dict[Any, Any] = core.machines.event_throttle._emitted_at
    table.update({(str(number), "x"): 0.0 for number in range(300)})
    broken("S5", checks.check)


def test_quiet_detects_chunks_and_excess_datagrams(world: World) -> None:
    quiet = Quiet(world)
    world.run(5.0)
    assert quiet.problems() == []
    world.publish(0, "models", "best.pth", size=3_000_000)
    world.run(5.0)
    assert any("chunks" in line for line in quiet.problems())
    world.network.packets_sent[0] += 1000
    world.run(1.0)
    assert any("datagrams" in line for line in quiet.problems())


def test_s5_detects_growth_of_unlisted_table(world: World) -> None:
    checks, core = BoundChecks(world, world.checks), world.nodes[0].core
    assert core is not None
    world.publish(0, "models", "best.pth", size=1_000_000)
    world.run(5.0)
    core.machines.repair.strangers_seen = dict.fromkeys(range(64))  # type: ignore[attr-defined]
    world.crash(1)  # tables of a crashed core are no longer checked
    checks.check_all_tables()
    core.machines.repair.strangers_seen |= dict.fromkeys(range(1000))  # type: ignore[attr-defined]
    broken("S5", checks.check_all_tables)


def test_every_table_with_an_explicit_limit_is_found(world: World) -> None:
    assert world.nodes[0].core is not None
    found = world.nodes[0].core.query.bounds.sizes()
    assert len(found) > 60 and set(MAX_SIZES) <= set(found)
    some = {"dialing._links", "serving._requesters", "rumors._hot", "replica_map._books", "overlay._seen"}
    assert some <= set(found)


def test_table_disappears_with_its_owner(world: World) -> None:
    core, path = world.nodes[0].core, "anti_entropy._walking.open_steps"
    assert core is not None
    core.machines.anti_entropy._walking = _Walking(core.me, 1, [], 9.0)
    assert path in core.query.bounds.sizes()
    core.machines.anti_entropy._walking = None
    assert path not in core.query.bounds.sizes()


def test_s5_detects_growth_of_nested_table(world: World) -> None:
    checks, node = BoundChecks(world, world.checks), world.nodes[0]
    assert node.core is not None
    [one, *_] = node.core.machines.serving._requesters.values()
    one.interests |= dict.fromkeys((bytes([number]) for number in range(100)), None)
    broken("S5", lambda: checks.check_nested_tables(node, 64))
    checks.check_nested_tables(node, 128)
    node.core.machines.flags._tables["asked"] |= dict.fromkeys(range(1000), 1)  # type: ignore[arg-type]
    broken("S5", lambda: checks.check_nested_tables(node, 128))
