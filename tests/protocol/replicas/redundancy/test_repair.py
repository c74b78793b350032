"""Repair: write-through, re-replication, alarms for missing copies, and draining."""

from dataclasses import replace

import pytest

from ringgossip.content.record import Record
from ringgossip.events import CopiesComplete, CopiesMissing, CopyConfirmed, DrainCompleted, PushRefused
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import LINK, Send
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import OfferAnswered
from tests.helpers.cores import (
    KB,
    act,
    core,
    drain,
    give_input,
    holders,
    long_world_of,
    publish_with,
    quiet,
    rows,
    sync,
    told,
)

NONE = RuleSettings(copies=0)


def ephemeral(*others: PeerSpec, seed: int = 1, carrier: str = "unlimited") -> World:
    """Return a cluster of one ephemeral node, whose rules ask for no copies, and `others`."""
    vast = PeerSpec("vast-1", ephemeral=True, rules=NONE)
    return long_world_of(vast, *others, seed=seed, carrier=carrier)


def test_ephemeral_node_writes_through_to_two_persistent_nodes() -> None:
    others = [PeerSpec(f"vast-{n}", ephemeral=True, rules=NONE) for n in (2, 3, 4)]
    world = ephemeral(*others, PeerSpec("n1", rules=NONE), PeerSpec("n2", rules=NONE))
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(2.0)
    assert holders(world, "games", "vast-1", "games.db") == {"vast-1", "n1", "n2"}


def test_a_persistent_node_writes_nothing_through() -> None:
    world = long_world_of(*quiet(3))
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(200.0)
    assert holders(world, "games", "n0", "games.db") == {"n0"}


def test_write_through_uses_one_node_per_storage_group() -> None:
    shared = [PeerSpec(f"nfs-{n}", storage_group="nfs", rules=NONE) for n in (1, 2)]
    world = ephemeral(*shared, PeerSpec("n1", rules=NONE))
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(2.0)
    assert len(holders(world, "games", "vast-1", "games.db") & {"nfs-1", "nfs-2"}) == 1
    assert core(world, 0).machines.repair.under_replicated(world.nodes[0].clock()) == []


def test_missing_copies_are_reported_with_their_age() -> None:
    world = long_world_of(*quiet(3, copies=2))
    world.crash(2)
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(200.0)
    (alarm,) = told(world, 0, CopiesMissing)
    assert (alarm.kind, alarm.artifacts) == ("games", 1)
    assert alarm.oldest >= 100.0
    (short,) = core(world, 0).machines.repair.under_replicated(world.nodes[0].clock())
    assert (short.copies, short.wanted) == (1, 2)
    assert short.age > 190.0
    assert core(world, 0).machines.repair.shortage_ages(world.nodes[0].clock()) == [short.age]
    assert not told(world, 0, CopiesComplete)


def test_no_alarm_when_cluster_is_too_small_for_the_copy_target() -> None:
    world = long_world_of(*quiet(2, copies=3))
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(200.0)
    assert holders(world, "games", "n0", "games.db") == {"n0", "n1"}
    assert not told(world, 0, CopiesMissing)
    (short,) = core(world, 0).machines.repair.under_replicated(world.nodes[0].clock())
    assert (short.copies, short.wanted) == (1, 3)
    assert core(world, 0).machines.repair.shortage_ages(world.nodes[0].clock()) == []


def test_cluster_of_one_node_has_a_note_and_no_alarm() -> None:
    world = long_world_of(*quiet(1, copies=3))
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(900.0)
    assert not told(world, 0, CopiesMissing)
    assert [one.code for one in core(world, 0).query.problems(world.now)] == ["cluster_too_small"]


def test_departed_ephemeral_node_is_not_expected_to_hold_a_copy() -> None:
    world = long_world_of(*quiet(2, copies=2), PeerSpec("spot", ephemeral=True))
    world.crash(2)
    world.publish(0, "models", "best.pth", size=300 * KB)
    world.run(200.0)
    assert core(world, 0).machines.repair.under_replicated(world.nodes[0].clock())
    assert core(world, 0).machines.repair.shortage_ages(world.nodes[0].clock()) == []


def test_repair_intervals_are_jittered() -> None:
    world = long_world_of(*quiet(2))
    lengths = []
    for _ in range(4):
        begins = core(world, 0).machines.repair.next_wakeup()
        world.run(begins - world.nodes[0].clock() + 1.0)
        lengths.append(core(world, 0).machines.repair.next_wakeup() - begins)
    assert len({round(length, 3) for length in lengths}) == 4
    assert all(53.9 < length <= 60.0 for length in lengths)


def test_the_alarm_ends_when_the_copies_are_there() -> None:
    world = long_world_of(*quiet(3, copies=2))
    world.crash(2)
    world.run(30.0)
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(200.0)
    assert told(world, 0, CopiesMissing)
    world.restart(2)
    world.run(30.0)
    assert [event.kind for event in told(world, 0, CopiesComplete)] == ["games"]
    assert core(world, 0).machines.repair.under_replicated(world.nodes[0].clock()) == []


def test_drain_sends_most_endangered_first_over_slow_uplink() -> None:
    world = ephemeral(PeerSpec("n1", rules=NONE), carrier="pieces")
    world.limit(0, up=200.0 * KB, down=None)
    for quality in (0.1, 0.9, 0.5, 0.3):
        world.publish(0, "games", f"{quality}", size=3000 * KB, metadata={"quality": quality})
    world.run(0.5)
    report = drain(world, 0, seconds=40.0)
    assert holders(world, "games", "vast-1", "0.9") == {"vast-1", "n1"}
    copies = {short.artifact.split("/")[-1]: short.copies for short in report.below}
    assert copies["0.9"] == 1, "two are wanted, but only one other node is there"
    assert copies["0.3"] == 0
    assert list(copies.values()) == sorted(copies.values()), "the most endangered first"


def test_drain_completes_when_all_attainable_copies_exist() -> None:
    world = long_world_of(*quiet(3))
    for number in range(20):
        world.publish(0, "npz", f"{number}.npz", size=100 * KB)
    world.run(1.0)
    core(world, 0).machines.rules.settings = RuleSettings(copies=1)
    report = drain(world, 0, seconds=30.0)
    assert report.below == () and report.copied == 20
    assert report.duration < 5.0
    assert told(world, 0, DrainCompleted) == [DrainCompleted(20, ())]
    assert all(len(holders(world, "npz", "n0", f"{number}.npz")) >= 2 for number in range(20))


def test_drain_without_peers_reports_missing_copies_immediately() -> None:
    world = long_world_of(*quiet(1, copies=1))
    world.publish(0, "games", "games.db")
    world.run(20.0)
    report = drain(world, 0, seconds=30.0)
    assert report.duration < 0.1
    assert [short.artifact for short in report.below] == ["games/n0/games.db"]


def test_overlapping_drains_each_run_until_their_own_deadline() -> None:
    """A termination notice often arrives during the drain that SIGTERM began."""
    world = ephemeral(PeerSpec("n1", rules=NONE), carrier="pieces")
    world.limit(0, up=100.0 * KB, down=None)
    world.publish(0, "games", "own.db", size=1000 * KB)
    world.run(0.5)
    give_input(world.nodes[0], core(world, 0).drain, ticket=1000, seconds=60.0)
    assert [short.copies for short in drain(world, 0, seconds=2.0).below] == [0]
    assert core(world, 0).machines.placement.draining and not told(world, 0, DrainCompleted)
    world.run(20.0)
    assert [event.copied for event in told(world, 0, DrainCompleted)] == [1]


def test_draining_node_goes_on_receiving() -> None:
    world = ephemeral(PeerSpec("n1", rules=NONE), carrier="pieces")
    world.limit(0, up=10.0 * KB, down=None)
    world.publish(0, "games", "own.db", size=1000 * KB)
    world.publish(1, "games", "other.db", size=10 * KB)
    world.run(1.0)
    node = world.nodes[0]
    give_input(node, core(world, 0).drain, ticket=1, seconds=20.0)
    report = sync(world, 1, data_type="games", targets=("vast-1",))
    assert rows(report)["other.db", "vast-1"] == "moved"


def test_crash_without_notice_loses_at_most_the_last_cycle() -> None:
    world = ephemeral(PeerSpec("n1", rules=NONE), PeerSpec("n2", rules=NONE))
    lost = []
    for number in range(10):
        world.publish(0, "games", f"{number}.db", size=300 * KB)
        world.run(10.0)
    world.publish(0, "games", "last.db", size=300 * KB)
    world.crash(0, machine=True)
    world.run(60.0)
    lost = [n for n in range(10) if not holders(world, "games", "vast-1", f"{n}.db") - {"vast-1"}]
    assert lost == []


def test_holder_replicates_artifacts_of_a_dead_origin() -> None:
    world = long_world_of(*quiet(4, copies=2))
    world.publish(0, "games", "games.db", size=300 * KB)
    world.run(10.0)
    first = holders(world, "games", "n0", "games.db") - {"n0"}
    assert len(first) == 2
    gone = int(min(first)[1])
    world.crash(0, machine=True)
    world.crash(gone, machine=True)
    world.run(200.0)
    alive = holders(world, "games", "n0", "games.db") - {"n0", f"n{gone}"}
    assert len(alive) == 2


@pytest.mark.slow
def test_undialable_holders_get_copies_via_a_reachable_peer() -> None:
    specs = [replace(spec, accepts=spec.name == "n0") for spec in quiet(6, copies=2)]
    world = World(specs, seed=1)
    world.start()
    world.run(10.0)
    for number in range(8):
        world.publish(1, "games", f"{number}.db", size=100 * KB)
    world.run(20.0)
    short = core(world, 1).machines.repair.under_replicated(world.nodes[1].clock())
    # For some artifacts, neither chosen holder can be dialled from n1. Only n0 accepts connections.
    assert [each.copies for each in short].count(0) > 1
    world.run(180.0)
    assert all(len(holders(world, "games", "n1", f"{number}.db")) >= 3 for number in range(8))
    assert not world.problems()


@pytest.mark.slow
def test_no_extra_holders_are_asked_while_chosen_ones_download() -> None:
    world = long_world_of(*quiet(6, copies=2), carrier="pieces")
    world.limit(0, up=20.0 * KB, down=None)
    world.publish(0, "games", "games.db", size=2500 * KB)
    world.run(110.0)  # the first copy takes 125 seconds
    asked = sum(len(other.machines.demand.requests()) for other in (core(world, index) for index in range(6)))
    assert asked == 0 and holders(world, "games", "n0", "games.db") == {"n0"}
    world.run(100.0)
    assert len(holders(world, "games", "n0", "games.db")) == 3


def test_refusal_not_visible_in_metadata_is_reported_once() -> None:
    world = ephemeral(PeerSpec("n1", rules=NONE), PeerSpec("n2", rules=NONE))
    refuser = core(world, 1)
    assert refuser.machines.rules.settings is not None
    out = core(world, 0).machines.target_selection.on_refusal(refuser.me, "games", "disk")
    assert [effect.event for effect in out if hasattr(effect, "event")] == [
        PushRefused("n1", "games", "disk", "n1: its disk is too full")
    ]
    assert core(world, 0).machines.target_selection.on_refusal(refuser.me, "games", "disk") == []


def test_copy_is_confirmed_even_if_content_exists_under_another_name() -> None:
    world = long_world_of(
        *(PeerSpec(f"n{index}", rules=RuleSettings(want=tuple(KINDS))) for index in range(3))
    )
    world.publish(1, "models", "best.pth", size=3000 * KB)
    world.run(3.0)
    moved = world.counter("chunk_bytes_received")
    world.publish(0, "models", "mine.pth", same_as="best.pth")  # a copy of a replica
    world.run(3.0)
    world.publish(0, "models", "mine.pth", same_as="best.pth", metadata={"board_type": "hex8"})
    world.run(3.0)
    copies = sorted((event.artifact, event.sequence, event.holder) for event in told(world, 0, CopyConfirmed))
    assert copies == [("models/n0/mine.pth", version, name) for version in (1, 2) for name in ("n1", "n2")]
    # the content was already there under the other name
    assert world.counter("chunk_bytes_received") == moved


def refuse_offers(world: World, index: int) -> list[Record]:
    """Make a peer decline every offer although it advertises room; return the list of what it declined."""
    declined: list[Record] = []
    core(world, index).machines.fetching.refusal = lambda peer, record: declined.append(record) or "quota"
    return declined


def test_drain_asks_each_refuser_once_per_round_and_ignores_unsolicited_refusals() -> None:
    world = ephemeral(*quiet(3))
    declined = [refuse_offers(world, index) for index in (1, 2, 3)]
    entry = entry_of(publish_with(world, 0, "games", "games.db"))
    world.run(1.0)
    before, refusal = (
        sum(map(len, declined)),
        Send(core(world, 0).machines.me, OfferAnswered(entry, "quota"), LINK),
    )
    give_input(world.nodes[0], core(world, 0).drain, ticket=1, seconds=9.0)
    for _ in range(89):
        for index in (1, 2, 3):
            act(world, index, lambda m, now: [refusal])
        world.run(0.1)
    assert all(declined)
    assert 9 <= sum(map(len, declined)) - before <= 15, "rounds of three, some two seconds apart"


def test_unattainable_second_copies_do_not_block_first_copies_in_drain(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("ringgossip.protocol.replicas.redundancy.drain_offers._WINDOW_ITEMS", 8)
    world = ephemeral(*quiet(2))
    refuse_offers(world, 1), refuse_offers(world, 2)
    for number in range(30):
        world.publish(0, "games", f"{number}.db", size=KB)
    world.run(1.0)
    del core(world, 1).machines.fetching.refusal
    assert [short.copies for short in drain(world, 0, seconds=5.0).below] == [1] * 30


def test_open_drain_copies_versions_that_are_published_during_it() -> None:
    world = ephemeral(PeerSpec("n1", rules=NONE), carrier="pieces")
    world.limit(0, up=100.0 * KB, down=None)
    node = world.nodes[0]
    give_input(node, core(world, 0).drain, ticket=1000, seconds=60.0, awaits_more=True)
    world.run(1.0)
    assert core(world, 0).machines.placement.draining
    world.publish(0, "games", "own.db", size=300 * KB)
    world.run(0.5)
    world.publish(0, "games", "own.db", size=400 * KB)
    world.run(0.5)
    machines = core(world, 0).machines
    assert list(machines.serving._draining) == [one.root for one in machines.versions.all_visible()]
    give_input(node, core(world, 0).drain, ticket=1000, seconds=58.0)
    assert world.run_until(lambda: 1000 in node.answers, 20.0, 0.05) is not None
    assert [record.size for record in core(world, 1).machines.versions.all_visible()] == [400 * KB]


def only_holder_outside(zone: str, ephemeral: bool = False) -> World:
    """Return a cluster in which `far` has the only copy outside `eu`, and `late`, in `zone`, has none."""
    takes, idle = RuleSettings(want=("models",), copies=1), RuleSettings(want=(), copies=1)
    world = long_world_of(
        PeerSpec("author", zone="eu", rules=idle),
        PeerSpec("near", zone="eu", rules=takes),
        PeerSpec("far", zone="us", rules=takes),
        PeerSpec("late", zone=zone, rules=idle, ephemeral=ephemeral),
    )
    world.publish(0, "models", "m", size=100 * KB)
    world.run(10.0)
    assert holders(world, "models", "author", "m") == {"author", "near", "far"}
    return world


@pytest.mark.parametrize(
    ("zone", "ephemeral", "copied"), [("us", False, 1), ("us", True, 0), ("eu", False, 0), ("", False, 0)]
)
def test_drain_hands_over_the_last_copy_outside_the_zone(zone: str, ephemeral: bool, copied: int) -> None:
    world = only_holder_outside(zone, ephemeral)
    assert drain(world, 1, seconds=30.0).copied == 0
    report = drain(world, 2, seconds=30.0)
    assert (report.copied, report.below) == (copied, ())
    assert report.duration <= 0.1 + 3.0 * copied
    assert ("late" in holders(world, "models", "author", "m")) == bool(copied)


def test_drain_does_not_wait_for_a_node_outside_that_declines() -> None:
    world = only_holder_outside("us")
    refuse_offers(world, 3)
    report = drain(world, 2, seconds=30.0)
    assert (report.copied, report.below) == (0, ())
    assert report.duration <= 1.0
