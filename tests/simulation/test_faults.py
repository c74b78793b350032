"""Every fault that a story can name has its documented effect and is fully undone when it ends."""

from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest

from ringgossip.config.bucket import Bucket
from ringgossip.content.record import MAX_SEQUENCE
from ringgossip.events import (
    ArtifactCompleted,
    ArtifactNotPermitted,
    BadChunk,
    BucketTrouble,
    Event,
    PeerLeft,
    PeerLost,
    PeerProtocolError,
)
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.disk import Disk, DiskTimes
from ringgossip.simulation.faults import Fault
from ringgossip.simulation.faults.builtin import Swizzle
from ringgossip.simulation.faults.byzantine import LIES
from ringgossip.simulation.faults.plans import FAULTS, build
from ringgossip.simulation.net.links import Presence, ends_of
from ringgossip.simulation.net.network import Constant, Weather
from ringgossip.simulation.node import Node
from ringgossip.simulation.world import EPOCH, PeerSpec, World
from ringgossip.wire.messages import TAGS, Gossip

MB = 1_000_000


def fault(word: str, **keys: Any) -> Fault:
    """Build a fault from its story syntax."""
    return build(word, {"at": 0.0, **keys}, [f"peer-{number}" for number in range(6)])


def running(peers: int = 5, **more: Any) -> World:
    """Return a world whose membership has converged."""
    world = World(peers, seed=1, **more)
    world.start()
    world.run(3.0)
    assert not world.problems()
    return world


def begin(world: World, word: str, **keys: Any) -> None:
    """Start a fault now. It ends on its own."""
    keys.setdefault("at", world.now)
    world.plan([fault(word, **keys)])
    world.run(0.0)


def told(world: World, peer: int, kind: type[Event]) -> list[Event]:
    return [event for _, event in world.nodes[peer].events if isinstance(event, kind)]


def passes(world: World) -> set[tuple[int, int]]:
    """Return the (source, target) pairs that no partition blocks."""
    peers, network = range(len(world.nodes)), world.network
    return {(i, j) for i in peers for j in peers if i != j and network.wall_between(i, j) is None}


def test_every_fault_has_a_test_here() -> None:
    source = Path(__file__).read_text()
    assert [word for word in FAULTS if f'"{word}"' not in source] == []


# --- partitions -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("word", "keys", "cut"),
    [
        ("partition", {"group": [0, 1]}, {(i, j) for i in (0, 1) for j in (2, 3, 4)}),
        ("partition", {"group": [3]}, {(3, j) for j in (0, 1, 2, 4)}),
        ("partition", {"group": [0, 1], "others": [4]}, {(0, 4), (1, 4)}),
        ("ring_cut", {"reach": 1}, {(0, 2), (0, 3), (1, 3), (1, 4), (2, 4)}),
        ("bridge", {"peer": 4}, {(0, 2), (0, 3), (1, 2), (1, 3)}),
        ("bridge", {"peer": 0}, {(1, 2), (1, 3), (1, 4)}),
    ],
)
def test_partition_blocks_both_directions_and_heals(
    word: str, keys: dict[str, Any], cut: set[tuple[int, int]]
) -> None:
    world = World(5, seed=1)
    everything = passes(world)
    begin(world, word, seconds=10.0, **keys)
    assert everything - passes(world) == cut | {(j, i) for i, j in cut}
    world.run(10.1)
    assert passes(world) == everything


@pytest.mark.parametrize(
    ("word", "keys", "cut"),
    [
        ("partition", {"group": [0, 1]}, {(i, j) for i in (0, 1) for j in (2, 3, 4)}),
        ("ring_cut", {"reach": 2}, {(i, (i + step) % 5) for i in range(5) for step in (3, 4)}),
        ("bridge", {"peer": 4}, {(0, 2), (0, 3), (1, 2), (1, 3)}),
    ],
)
def test_one_way_partition_passes_the_other_direction(
    word: str, keys: dict[str, Any], cut: set[tuple[int, int]]
) -> None:
    world = World(5, seed=1)
    begin(world, word, seconds=10.0, one_way=True, **keys)
    assert passes(World(5)) - passes(world) == cut


@pytest.mark.parametrize(
    ("word", "keys"),
    [("partition", {"group": [0]}), ("ring_cut", {"reach": 1}), ("bridge", {"peer": 4})],
)
@pytest.mark.parametrize("one_way", [False, True])
def test_partition_drops_packets_in_flight(word: str, keys: dict[str, Any], one_way: bool) -> None:
    world = World(5, seed=1, weather=Weather(latency=Constant(1.0)))
    got: list[str] = []
    world.network.listen(2, lambda payload, source, damaged: got.append(payload))
    world.network.send(0, world.network.addresses[2], "in flight", 100)
    world.run(0.5)
    begin(world, word, seconds=5.0, one_way=one_way, **keys)
    world.run(9.0)
    assert got == [] and world.network.fate == {"wall": 1}


def test_stream_stalls_during_partition_and_resumes() -> None:
    world = running(2, carrier="pieces")
    world.limit(0, up=1.0 * MB, down=None)
    world.publish(0, "models", "best.pth", size=5 * MB)
    world.run(1.0)
    before = world.counter("chunk_bytes_received")
    begin(world, "partition", group=[0], seconds=8.0)
    world.run(7.9)
    # bytes that were already past the partition
    assert world.counter("chunk_bytes_received") - before < 1.1 * MB
    world.run(10.0)
    assert told(world, 1, ArtifactCompleted)


def test_partition_can_hold_packets_until_it_heals() -> None:
    world = World(3, seed=1)
    got: list[str] = []
    world.network.listen(2, lambda payload, source, damaged: got.append(payload))
    begin(world, "partition", group=[0], hold=True, seconds=5.0)
    world.network.send(0, world.network.addresses[2], "late", 100)
    world.run(4.9)
    assert got == []
    world.run(1.0)
    assert got == ["late"]


def test_clog_delays_one_direction() -> None:
    world = World(3, seed=1)
    got: list[str] = []
    for index in range(3):
        world.network.listen(index, lambda payload, source, damaged: got.append(payload))
    begin(world, "clog", one=0, other="peer-1", seconds=5.0)
    for source, target in ((0, 1), (1, 0), (0, 2)):
        world.network.send(source, world.network.addresses[target], f"{source} to {target}", 100)
    world.run(4.0)
    assert sorted(got) == ["0 to 2", "1 to 0"]
    world.run(2.0)
    assert "0 to 1" in got


def test_swizzle_clogs_and_frees_peers_in_random_order() -> None:
    def course(seed: int) -> tuple[list[int], list[int]]:
        """Return the order in which peers were clogged and the order in which they were freed."""
        world = World(4, seed=seed)
        begin(world, "swizzle", peers=[0, 1, 2, 3], step=1.0, seconds=6.0)
        clogged: list[int] = []
        freed: list[int] = []
        while world.now < 11.0:
            world.run(0.5)
            names = {wall.name: wall for wall in world.network.walls if len(wall.sources) == 1}
            now = {next(iter(wall.sources)) for wall in world.network.walls if len(wall.targets) == 3}
            assert all(wall.hold for wall in names.values())
            clogged += sorted(now - set(clogged))
            freed += sorted(set(clogged) - now - set(freed)) if world.now > 5.0 else []
        return clogged, freed

    courses = [course(seed) for seed in range(6)]
    assert any(freed != sorted(freed) for _, freed in courses), "not all at one instant"
    assert all(sorted(one) == sorted(other) == [0, 1, 2, 3] for one, other in courses)
    assert len({tuple(one) for one, _ in courses}) > 2 and any(one != other for one, other in courses)
    # Without `peers`, about half of the peers are chosen at random.
    world = World(40, seed=1)
    world.plan([Swizzle(0.0, step=0.1, seconds=10.0)])
    world.run(9.0)
    assert 10 <= len({wall.name for wall in world.network.walls}) <= 30


def test_a_flapping_peer_comes_and_goes() -> None:
    world = World(3, seed=1)
    begin(world, "flap", peer=1, up=2.0, down=1.0, seconds=8.0)
    seen = []
    for _ in range(10):
        world.run(0.5)
        seen.append(world.network.reachable(0, 1))
        world.run(0.5)
    assert seen == [False, True, True, False, True, True, False, True, True, True]
    assert world.network.reachable(0, 2)


# --- links, firewalls, addresses ------------------------------------------------------------------


def test_reset_closes_both_ends_and_half_open_only_one() -> None:
    world = running(3)
    assert ends_of(world.links, 0, 1) and ends_of(world.links, 1, 0)
    begin(world, "half_open", one=0, other=1)
    assert not ends_of(world.links, 0, 1) and ends_of(world.links, 1, 0)
    world.run(30.0)
    assert not world.problems()
    begin(world, "reset_links", one=1, other=2)
    assert not ends_of(world.links, 1, 2) and not ends_of(world.links, 2, 1)


def test_detour_routes_links_around_a_partition() -> None:
    world = running(3)
    begin(world, "partition", group=[0], others=[1], seconds=200.0)
    world.run(40.0)
    assert not ends_of(world.links, 0, 1)
    begin(world, "detour", group=[0], others=[1], delay=0.05, seconds=60.0)
    assert world.run_until(lambda: bool(ends_of(world.links, 0, 1)), 59.0) is not None
    world.run(60.0)
    assert world.run_until(lambda: not ends_of(world.links, 0, 1), 60.0) is not None


def test_close_door_blocks_only_new_links_and_may_overlap(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = running(3)
    begin(world, "close_door", peer=1, seconds=10.0)
    links = len(ends_of(world.links, 0, 1))
    world.run(3.0)
    begin(world, "close_door", peer=1, seconds=10.0)
    failed: list[str] = []
    monkeypatch.setattr(Node, "on_dial_failed", lambda node, address, expected, reason: failed.append(reason))
    world.links.dial(world.nodes[0], world.network.addresses[1], None)
    world.run(6.0)
    assert failed == ["timed out"] and len(ends_of(world.links, 0, 1)) == links
    world.run(2.0)
    assert not world.network.accepts[1], "the second lasts longer than the first"
    world.run(4.0)
    assert world.network.accepts[1]


def test_overlapping_faults_keep_their_own_durations() -> None:
    world = World([PeerSpec("peer-0", up=4e6), PeerSpec("peer-1")], seed=1, carrier="pieces")
    world.start()
    node, network = world.nodes[0], world.network

    def seen() -> list[object]:
        disk = node.disk
        weather = (network.weather.loss, network.weather.duplication)
        line = world.carrier._up[0].rate  # type: ignore[attr-defined]
        state = [node.paused, node.service, disk.write_error is not None, disk.unreadable, disk.times.sync]
        return [*state, network.udp_blocked[0], weather, line, round(node.clock._drift, 3)]

    usual = seen()
    for seconds, much in ((10.0, 1.0), (5.0, 0.5)):
        for word, keys in {
            "slow": {"service": much / 1000}, "disk_trouble": {"reads": much == 1.0}, "pause": {},
            "slow_disk": {"sync": much}, "block_udp": {}, "thin_line": {"up": 1e6 * much},
            "bad_weather": {"loss": much / 4} if much == 1.0 else {"duplication": 0.5},
            "clock_drift": {"share": much / 10},
        }.items():  # fmt: skip
            begin(world, word, seconds=seconds, **(keys if word == "bad_weather" else {"peer": 0, **keys}))
    assert seen() == [True, 0.001, True, True, 1.0, True, (0.25, 0.5), 5e5, 0.05]
    world.run(6.0)
    assert seen() == [True, 0.001, True, True, 1.0, True, (0.25, 0.0), 1e6, 0.1]
    world.run(5.0)
    assert seen() == usual


def test_block_udp_restores_the_previous_state() -> None:
    world = World([PeerSpec("peer-0"), PeerSpec("peer-1", udp_blocked=True), PeerSpec("peer-2")], seed=1)
    for peer in (0, 1):
        begin(world, "block_udp", peer=peer, seconds=5.0)
    assert world.network.udp_blocked == [True, True, False]
    world.run(6.0)
    assert world.network.udp_blocked == [False, True, False]


def test_moved_peer_is_found_at_its_new_address() -> None:
    world = running(4)
    old = world.network.addresses[3]
    begin(world, "move", peer=3)
    assert world.network.addresses[3] != old and world.network.owner_at.get(old) is None
    assert world.run_until(lambda: not world.problems(), 10.0) is not None
    core = world.nodes[0].core
    assert core is not None
    [member] = [member for member in core.machines.membership.members() if member.name == "peer-3"]
    assert member.facts.addresses[0] == world.network.addresses[3]


def test_peer_moved_without_restart_is_found() -> None:
    world = running(5)
    old, boot = world.network.addresses[3], world.kernel.boot(3)
    begin(world, "move", peer=3, restart=False)
    assert world.network.owner_at.get(old) is None and world.kernel.boot(3) == boot
    assert not ends_of(world.links, 3, 0), "its own ends are gone at once"
    world.publish(3, "models", "best.pth", size=1_000_000)
    assert world.run_until(lambda: all(node.disk.holdings for node in world.nodes), 20.0) is not None
    world.run(20.0)
    assert not world.problems()
    assert not [event for node in world.nodes for _, event in node.events if isinstance(event, PeerLost)]
    world.crash(1)
    world.restart(1)
    assert world.run_until(lambda: not world.problems(), 20.0) is not None


def test_bad_weather_adds_to_base_conditions_and_ends() -> None:
    world = World(2, seed=1, weather=Weather(loss=0.2, corruption=0.1))
    begin(world, "bad_weather", loss=0.1, duplication=0.3, reordering=0.4, burst=True, seconds=5.0)
    weather = world.network.weather
    assert (weather.loss, weather.corruption, weather.duplication, weather.reordering) == (0.2, 0.1, 0.3, 0.4)
    assert weather.burst is not None
    world.run(6.0)
    assert world.network.weather == world.fair_weather


def test_thin_line_limits_bandwidth_temporarily() -> None:
    specs = [PeerSpec("peer-0", up=4.0 * MB), PeerSpec("peer-1")]
    world = World(specs, seed=1, carrier="pieces")

    def seconds() -> float:
        done: list[float] = []
        world.carrier.datagram(0, 1, 2 * MB, 0.0, lambda: done.append(world.now))
        start = world.now
        assert world.run_until(lambda: bool(done), 60.0) is not None
        return done[0] - start

    assert seconds() == pytest.approx(0.5, abs=0.1)
    begin(world, "thin_line", peer=0, up=100_000, seconds=30.0)
    assert seconds() == pytest.approx(20.0, rel=0.05)
    world.run(20.0)
    assert seconds() == pytest.approx(0.5, abs=0.1)


# --- processes, machines, clocks ------------------------------------------------------------------


def test_crash_affects_process_machine_or_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    world = running(4)
    world.publish(0, "games", "games.db", size=300_000)
    world.run(5.0)
    lost: list[tuple[int, bool]] = []
    crash = Disk.crash
    for peer, more in ((1, {}), (2, {"machine": True}), (3, {"wipe": True})):

        def note(disk: Disk, generator: Random, *, lose_unsynced: bool, peer: int = peer) -> None:
            lost.append((peer, lose_unsynced))
            crash(disk, generator, lose_unsynced=lose_unsynced)

        monkeypatch.setattr(Disk, "crash", note)
        begin(world, "crash", peer=peer, seconds=4.0, **more)
    assert [node.running for node in world.nodes] == [True, False, False, False]
    presences = [node.presence for node in world.nodes[1:]]
    assert presences == [Presence.REFUSING, Presence.SILENT, Presence.REFUSING]
    assert [bool(node.disk.holdings) for node in world.nodes] == [True, True, True, False]
    assert lost == [(1, False), (2, True), (3, False)], "only a machine loses what it had not synced"
    world.run(4.1)
    assert all(node.running for node in world.nodes)


def test_leaving_peer_is_not_declared_dead() -> None:
    world = running(3)
    begin(world, "leave", peer=2, seconds=5.0)
    world.run(2.0)
    assert told(world, 0, PeerLeft) and not world.nodes[2].running
    world.run(4.0)
    assert world.nodes[2].running and not world.problems()


def test_paused_process_handles_its_backlog_on_resume() -> None:
    world = running(3)
    node = world.nodes[1]
    begin(world, "pause", peer=1, seconds=5.0)
    sent, heard = world.network.packets_sent[1], len(node.events)
    world.run(4.9)
    assert world.network.packets_sent[1] == sent and len(node.events) == heard and len(node._inbox) > 3
    world.run(0.2)
    assert not node._inbox and world.network.packets_sent[1] > sent


def test_slow_process_delays_every_input() -> None:
    world = running(3)
    steps: list[float] = []
    core = world.nodes[1].core
    assert core is not None
    receive = core.receive
    core.receive = lambda *given: steps.append(world.now) or receive(*given)  # type: ignore[method-assign, func-returns-value]
    begin(world, "slow", peer=1, service=0.05, seconds=20.0)
    world.run(0.2)
    steps.clear()
    sender, home = world.nodes[0], world.network.addresses[1]
    words, size = sender.shared.wire.datagram(Gossip(b"", (), ()))
    for _ in range(10):  # all at once
        packet = sender.sealed(words, TAGS[Gossip], sender.certificate.peer_id)
        world.network.send(0, home, packet, size)
    world.run(15.0)
    assert len(steps) > 10 and min(b - a for a, b in pairwise(steps)) > 0.0499
    world.run(10.0)
    assert world.nodes[1].service == 0.0


def test_clocks_jump_drift_and_step() -> None:
    world = running(4)
    shown = [node.clock() for node in world.nodes]
    begin(world, "clock_jump", peer=1, by=100.0)
    begin(world, "clock_drift", peer=2, share=0.2, seconds=10.0)
    begin(world, "wall_clock", peer=3, by=-1000.0)
    world.run(20.0)
    gone = [node.clock() - before for node, before in zip(world.nodes, shown, strict=True)]
    assert gone == pytest.approx([20.0, 120.0, 22.0, 20.0])
    world.crash(3)
    world.restart(3)
    core = world.nodes[3].core
    assert core is not None
    # The boot number increases although the wall clock is 1000 seconds behind.
    assert core.machines.boot == EPOCH + 1
    assert world.run_until(lambda: not world.problems(), 10.0) is not None


def test_power_cut_stops_peers_and_boots_them_together() -> None:
    world = running(5)
    begin(world, "power_cut", peers=[1, 2, 3, 4], seconds=5.0, within=1.0)
    assert [node.running for node in world.nodes] == [True, False, False, False, False]
    world.run(5.05)
    booted = []
    while world.now < 9.3:
        booted.append(sum(node.running for node in world.nodes))
        world.run(0.05)
    assert booted[-1] == 5 and len(set(booted)) > 2  # together, and not at one instant
    begin(world, "power_cut", seconds=1.0)
    assert not any(node.running for node in world.nodes)


def test_churn_keeps_at_least_two_peers_running() -> None:
    world = running(4)
    begin(world, "churn", every=1.0, away=4.0, seconds=20.0)
    down = []
    for _ in range(100):
        world.run(0.2)
        down.append(sum(not node.running for node in world.nodes))
    assert max(down) == 2 and min(down[20:]) < 2
    world.run(1.0)
    assert all(node.running for node in world.nodes)


# --- disks ----------------------------------------------------------------------------------------


def test_disk_trouble_fails_writes_and_optionally_reads() -> None:
    world = running(3)
    begin(world, "disk_trouble", peer=1, reason="input/output error", seconds=6.0)
    begin(world, "disk_trouble", peer=0, reads=True, seconds=3.0)
    disks = [node.disk for node in world.nodes]
    assert [disk.write_error is not None for disk in disks] == [True, True, False]
    assert [disk.unreadable for disk in disks] == [True, False, False]
    world.run(3.5)
    assert disks[0].write_error is None and not disks[0].unreadable
    begin(world, "disk_trouble", peer=0, reads=True, seconds=4.0)
    world.publish(2, "models", "best.pth", size=2 * MB)
    world.run(1.0)
    assert not told(world, 0, ArtifactCompleted) and not told(world, 1, ArtifactCompleted)
    assert world.settle(60.0) is not None


def test_unreadable_copy_is_fetched_from_another_holder() -> None:
    world = running(4)
    world.crash(3)
    world.publish(0, "models", "best.pth", size=4 * MB)
    assert world.run_until(lambda: bool(told(world, 2, ArtifactCompleted)), 10.0) is not None
    begin(world, "disk_trouble", peer=0, reads=True, seconds=60.0)
    world.restart(3)
    assert world.run_until(lambda: bool(told(world, 3, ArtifactCompleted)), 30.0) is not None


def test_a_slow_disk_makes_every_sync_wait() -> None:
    world = running(2)
    begin(world, "slow_disk", peer=0, sync=0.5, seconds=5.0)
    ticket = world.publish(0, "models", "best.pth", size=MB)
    assert world.run_until(lambda: world.publications[ticket].answered_at is not None, 9.0) is not None
    publication = world.publications[ticket]
    assert publication.answered_at is not None and publication.answered_at - publication.asked_at > 0.5
    # A concurrent fault may change the read time: each fault restores only its own field.
    world.nodes[0].disk.times = replace(world.nodes[0].disk.times, read=0.1)
    world.run(6.0)
    assert world.nodes[0].disk.times == DiskTimes(read=0.1)


def test_rot_damages_one_chunk_of_one_copy() -> None:
    world = running(3)
    world.publish(0, "games", "games.db", size=MB)
    world.run(5.0)
    begin(world, "bit_rot", peer=1, chance=0.5)
    [(root, index)] = world.nodes[1].disk.damaged
    manifest = world.nodes[1].disk.manifests[root]
    assert world.nodes[1].disk.read(root, index) != manifest.chunk_hash(index)


@pytest.mark.parametrize("word", ["torn_writes", "lost_writes"])
def test_torn_or_lost_writes_are_detected_and_refetched(word: str) -> None:
    world = running(3, carrier="pieces")
    world.limit(0, up=2.0 * MB, down=None)
    world.publish(0, "npz", "data.npz", size=20 * MB)
    world.run(4.0)
    [partial] = world.nodes[1].disk.partials.values()
    begin(world, word, peer=1, seconds=5.0, **({"lying": 2.0} if word == "lost_writes" else {}))
    if word == "lost_writes":
        world.run(1.9)
        assert world.nodes[1].running and partial.synced != partial.have
        world.run(0.2)
    assert not world.nodes[1].running
    kept = partial.have.bit_count()
    assert 0 < kept < 20 and not world.nodes[1].disk.damaged  # torn chunks are discarded
    assert world.settle(60.0) is not None
    assert told(world, 1, ArtifactCompleted)


# --- Byzantine peers ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("way", LIES)
def test_liar_is_detected_and_honest_peers_converge(way: str) -> None:
    world = running(5, carrier="pieces")
    for index in range(5):
        world.limit(index, up=3.0 * MB, down=None)
    world.publish(0, "models", "best.pth", size=12 * MB)
    core = world.nodes[1].core
    assert core is not None
    records = core.machines.catalog.records
    before = list(world.network.packets_sent)
    begin(world, "liar", peer=2, ways=[way], rate=20.0, seconds=12.0)
    world.run(13.0)
    assert world.settle(90.0) is not None, world.problems()
    seen = {
        "chunks": any(told(world, peer, BadChunk) for peer in range(5)),
        # A replay looks like a delayed message, so it is not detected, only harmless.
        "replay": len(world.nodes[2].caught) > 5 and world.network.packets_sent[2] > 200 + before[2],
        "digests": any(told(world, peer, PeerProtocolError) for peer in range(5)),
        "records": world.counter("protocol_errors") > 0,
        "slander": True,  # refuted, see `test_false_accusation_is_refuted`
    }
    assert seen[way]
    assert [(record.name, record.sequence) for record in records()] == [("best.pth", 1)]
    assert not world.nodes[2].catching and not world.nodes[2].disk.false_chunks


def test_false_accusation_is_refuted() -> None:
    world = running(4)
    core = world.nodes[0].core
    assert core is not None

    def incarnations() -> int:
        return sum(member.incarnation for member in core.machines.membership.members())

    before = incarnations()
    begin(world, "liar", peer=2, ways=["slander"], rate=10.0, seconds=10.0)
    world.run(15.0)
    assert incarnations() > before and not world.problems()


@pytest.mark.parametrize("stolen", [False, True])
def test_false_authors_records_are_unlisted_without_its_rights(stolen: bool) -> None:
    world = World([PeerSpec(f"peer-{i}", may=("games",) if i == 2 else None) for i in range(4)], seed=1)
    world.start()
    world.run(3.0)
    world.publish(0, "models", "best.pth", size=MB)
    world.run(5.0)
    begin(world, "false_author", peer=2, **({"other": 0} if stolen else {}), seconds=10.0)
    world.run(5.0)
    core = world.nodes[1].core
    assert core is not None
    catalog = core.machines.catalog
    [false] = [record for record in catalog.with_archived() if record.sequence == MAX_SEQUENCE]
    expected = ("peer-0", "") if stolen else ("peer-2", "not_permitted")
    assert (false.origin, catalog.unlisted(false)) == expected
    assert bool(told(world, 1, ArtifactNotPermitted)) is not stolen
    if stolen:
        world.enroll(0)
        world.retire("peer-0", by=1)
        world.run(10.0)
        assert not list(catalog.listed())
        world.publish(0, "models", "best.pth", size=MB)
        world.run(5.0)
    [true] = catalog.listed()
    assert true.origin == "peer-0" and world.nodes[1].disk.holds(true.key, true.sequence)
    assert world.settle(60.0) is not None, world.problems()


def test_unauthenticated_traffic_is_refused_and_counted() -> None:
    world = running(3)
    begin(world, "knocking", peer=1, rate=20.0, seconds=5.0)
    world.run(6.0)
    core = world.nodes[1].core
    assert core is not None and 50 < core.counters["strangers_refused"] < 200
    assert not world.problems()


# --- the bucket -----------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["bucket_outage", "bucket_unmounted"])
def test_bucket_outage_delays_uploads_until_it_ends(fault: str) -> None:
    rules = RuleSettings(bucket=Bucket(url="s3://bucket"))
    world = World([PeerSpec("writer", rules=rules), PeerSpec("other")], seed=1)
    world.start()
    world.run(15.0)
    begin(world, fault, seconds=20.0)
    world.publish(0, "models", "net.pt")
    world.run(19.0)
    bucket = world.nodes[0].shared.bucket
    assert not bucket.uploads and told(world, 0, BucketTrouble)
    world.run(120.0)
    assert [record.name for _, record in bucket.uploads] == ["net.pt"]
