"""Placement rules on full peers: artifacts end up where the rules say, and explanations agree."""

from dataclasses import replace
from random import Random

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.content.record import ArtifactKey
from ringgossip.events import ReceivingChanged
from ringgossip.identity.member import Member, MemberState
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.membership.node_metadata import MemberFacts
from ringgossip.protocol.peer import PeerCore
from ringgossip.protocol.policy.rescan_queue import RescanQueue
from ringgossip.protocol.policy.spreading import Spreading
from ringgossip.protocol.policy.weights import Lane, rank_of
from ringgossip.protocol.settings import ReplicaSettings, RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import ask, rules_of, wanting_of

MB = 1_000_000
GB = 10**9


def core(world: World, name: str) -> PeerCore:
    running = world.checks.node_named(name).core
    assert running is not None
    return running


def together(*specs: PeerSpec, seed: int = 1) -> World:
    world = World(specs, seed=seed)
    world.start()
    assert world.run_until(lambda: not world.problems(), 20.0) is not None
    world.run(5.0)
    return world


def placed(world: World, key: ArtifactKey, sequence: int = 1) -> list[str]:
    return [node.name for node in world.nodes if node.disk.holds(key, sequence)]


def published(world: World, index: int, kind: str, name: str = "a", size: int = MB) -> ArtifactKey:
    ticket = world.publish(index, kind, name, size=size)
    assert world.settle(30.0) is not None, world.problems()
    world.run(3.0)
    assert not world.problems()
    return world.publications[ticket].key


def chosen(world: World, key: ArtifactKey) -> list[str]:
    """Return the holders that the first peer's rules choose, including the origin."""
    peer = core(world, world.nodes[0].name)
    record = peer.machines.catalog.get(key)
    assert record is not None
    holders = peer.machines.rules.census(key.kind).holders(key.hash, key.origin)
    return sorted({key.origin, *(candidate.name for candidate in holders)})


def test_want_and_receive_give_a_coordinator_the_same_plan() -> None:
    world = together(
        PeerSpec("says-want", role="coordinator", rules=RuleSettings(want=("games",))),
        PeerSpec("says-receive", role="coordinator", rules=RuleSettings(receive=("games",))),
        PeerSpec("says-nothing", role="coordinator"),
    )
    names = ("says-want", "says-receive", "says-nothing")
    plans = [
        [core(world, name).machines.rules.plan(kind).name for kind in ("games", "npz")] for name in names
    ]
    assert plans == [["hybrid", "skip"], ["hybrid", "skip"], ["skip", "skip"]]


def test_models_go_to_selfplay_and_training_nodes_not_coordinators() -> None:
    world = together(
        PeerSpec("head", role="coordinator"),
        PeerSpec("train", role="training"),
        PeerSpec("play-1"),
        PeerSpec("play-2"),
    )
    key = published(world, 1, "models")
    assert placed(world, key) == ["train", "play-1", "play-2"]
    verdict = wanting_of(core(world, "head"), key, "head")
    assert (bool(verdict), getattr(verdict, "code", "")) == (False, "coordinator")


def test_games_reach_the_configured_number_of_holders() -> None:
    world = together(*(PeerSpec(f"play-{i}") for i in range(8)))
    for name in ("a", "b", "c", "d"):
        key = published(world, 0, "games", name)
        assert len(placed(world, key)) == 1 + 3
        assert sorted(placed(world, key)) == chosen(world, key)


def test_every_peer_names_the_same_holders() -> None:
    world = together(*(PeerSpec(f"play-{i}") for i in range(8)))
    key = published(world, 3, "games")
    views = set()
    for node in world.nodes:
        assert node.core is not None
        holders = node.core.machines.rules.census("games").holders(key.hash, key.origin)
        views.add(tuple(sorted(candidate.name for candidate in holders)))
    assert len(views) == 1


def test_lost_holder_is_replaced_after_a_delay() -> None:
    world = together(*(PeerSpec(f"play-{i}", rules=RuleSettings(repair_after_seconds=0)) for i in range(8)))
    key = published(world, 0, "games")
    lost = next(name for name in placed(world, key) if name != "play-0")
    world.crash(world.checks.node_named(lost).index, machine=True)
    world.run(20.0)
    assert len(placed(world, key)) == 4, "a machine that reboots keeps its copies: nobody hurries"
    world.run(80.0)
    assert len([name for name in placed(world, key) if name != lost]) == 4


def test_late_joiner_downloads_only_what_it_wants() -> None:
    specs = [PeerSpec("train", role="training"), *(PeerSpec(f"play-{i}") for i in range(3))]
    world = World(specs, seed=2)
    world.start(0, 1, 2)
    world.run(8.0)
    model, games = published(world, 0, "models"), published(world, 0, "games")
    world.start(3)
    world.run(15.0)
    assert "play-2" in placed(world, model)
    # Three copies are wanted, and there are exactly three other nodes.
    assert placed(world, games) == ["train", "play-0", "play-1", "play-2"]


def test_full_disk_stops_games_but_not_models_until_space_is_free() -> None:
    world = together(PeerSpec("train-1", role="training"), PeerSpec("train-2", role="training"))
    full, free = DiskUse(900 * GB, 50 * GB), DiskUse(300 * GB, 650 * GB)
    node = world.nodes[1]
    node.give(3, 0, core(world, "train-2").disk_changed, full)
    world.run(2.0)
    told = [event for _, event in node.events if isinstance(event, ReceivingChanged)]
    assert [(event.kind, event.code) for event in told] == [
        (kind, "disk") for kind in KINDS if kind != "models"
    ]
    games, model = published(world, 0, "games"), published(world, 0, "models")
    assert (placed(world, games), placed(world, model)) == (["train-1"], ["train-1", "train-2"])
    verdict = wanting_of(core(world, "train-1"), games, "train-2")
    assert getattr(verdict, "code", "") == "disk", "the others know it from its card"
    # Between the resume and stop thresholds the disk stays stopped.
    between = DiskUse(110 * GB, 60 * GB)
    world.disk_uses[1] = between
    node.give(3, 0, core(world, "train-2").disk_changed, between)
    world.run(12.0)
    assert placed(world, games) == ["train-1"]
    node.give(3, 0, core(world, "train-2").disk_changed, free)
    world.run(10.0)
    assert placed(world, games) == ["train-1", "train-2"]


@pytest.mark.parametrize("restarts", [True, False])
def test_raised_disk_limit_ends_the_stop(restarts: bool) -> None:
    world = together(PeerSpec("train-1", role="training"), PeerSpec("train-2", role="training"))
    node, spec = world.nodes[1], world.specs[1]
    world.disk_uses[1] = DiskUse(22 * GB, 8 * GB)
    node.give(3, 0, core(world, "train-2").disk_changed, world.disk_uses[1])
    world.run(2.0)
    games = published(world, 0, "games")
    assert placed(world, games) == ["train-1"]
    rules = replace(spec.rules, disk=replace(spec.rules.disk, min_free_bytes=5 * GB))
    world.specs[1] = replace(spec, rules=rules)
    if restarts:
        world.crash(1)
        world.restart(1)
    else:
        node.give(3, 0, core(world, "train-2").change_rules, rules)
    world.run(20.0)
    assert placed(world, games) == ["train-1", "train-2"]


def test_role_change_at_run_time_changes_what_is_wanted() -> None:
    world = together(
        *(PeerSpec(f"play-{i}", role="proxy") for i in range(2)), PeerSpec("train", role="training")
    )
    key = published(world, 2, "models", size=MB)
    world.run(10.0)
    peer = core(world, "play-0")
    facts = peer.machines.membership.member(peer.me)
    assert facts is not None
    assert peer.machines.rules.plan("games").name == "hybrid"
    world.nodes[0].give(3, 0, peer.change_facts, replace(facts.facts, role="selfplay", ephemeral=True))
    world.run(5.0)
    assert (peer.machines.rules.plan("games").name, peer.machines.rules.plan("games").persistent_first) == (
        "ephemeral",
        True,
    )
    assert "play-0" in placed(world, key)
    wanted = core(world, "train").machines.membership.member(peer.me)
    assert wanted is not None
    assert wanted.facts.wants == ("models",)


def test_request_overrides_role_for_one_version_only() -> None:
    world = together(*(PeerSpec(f"play-{i}") for i in range(6)))
    key = published(world, 0, "games")
    outside = next(node for node in world.nodes if node.name not in placed(world, key))
    record = core(world, outside.name).machines.catalog.get(key)
    ask(world, outside.index, record, "high")
    world.run(5.0)
    assert outside.name in placed(world, key)
    second = world.publish(0, "games", "a", changed=0.5)
    world.run(10.0)
    assert outside.name not in placed(world, world.publications[second].key, 2)


def test_explanation_prefers_role_over_request() -> None:
    world = together(PeerSpec("train", role="training"), PeerSpec("play", role="selfplay"))
    key = published(world, 1, "models")
    peer = core(world, "train")
    peer.machines.demand.request(key, 1)
    assert getattr(wanting_of(peer, key, "train"), "why", "") == "asked"
    assert peer.query.explain(key, "train", world.now).code == "role"


def test_in_a_storage_group_one_member_pulls() -> None:
    world = together(
        PeerSpec("train", role="training"),
        PeerSpec("nfs-1", role="training", storage_group="nfs"),
        PeerSpec("nfs-2", role="training", storage_group="nfs"),
    )
    key = published(world, 0, "npz")
    assert len(placed(world, key)) == 2
    other = next(name for name in ("nfs-1", "nfs-2") if name not in placed(world, key))
    assert getattr(wanting_of(core(world, "train"), key, other), "code", "") == "storage_group"


def test_peer_starting_alone_does_not_choose_itself_as_holder() -> None:
    world = together(*(PeerSpec(f"play-{i}") for i in range(7)))
    key = published(world, 0, "games")
    outside = next(node for node in world.nodes if node.name not in placed(world, key))
    world.crash(outside.index)
    world.run(2.0)
    world.restart(outside.index)
    reserved = []
    for _ in range(60):
        world.run(0.1)
        reserved += list(outside.disk.reserved)
    assert not reserved
    assert outside.name not in placed(world, key)


def test_kind_outranks_priority() -> None:
    order = [("models", "critical"), ("models", "background"), ("games", "critical"), ("npz", "normal")]
    assert sorted(order, key=lambda entry: rank_of(*entry)) == order


def test_partners_are_drawn_by_weight() -> None:
    members = {
        bytes([i]) * 16: Member(bytes([i]) * 16, f"p{i}", MemberState.ALIVE, 1, 0, MemberFacts((), role=role))  # type: ignore[arg-type]
        for i, role in enumerate(["selfplay", "training", "selfplay", "selfplay"])
    }
    me = next(iter(members))
    rules = rules_of(me, members)
    spreading = Spreading(
        rules,
        holders=lambda record: [],
        member=members.get,
        alive=lambda: tuple(members),
        rng=Random(1),
        choose=None,
    )
    drawn = [spreading.partners(1)[0] for _ in range(4000)]
    share = sum(peer == bytes([1]) * 16 for peer in drawn) / 4000
    heavy, light = (rules.weights.partner_weight(bytes([i]) * 16) for i in (1, 2))  # type: ignore[arg-type]
    assert abs(share - heavy / (heavy + 2 * light)) < 0.03
    assert rules.rescans.due < NEVER


def test_membership_churn_does_not_starve_the_catalog_scan() -> None:
    key_hashes = [bytes([number]) for number in range(30)]
    rescans = RescanQueue(ReplicaSettings(scan_batch=4), now=0.0)
    judged = set()
    for _ in range(20):
        now = rescans.due
        judged.update(rescans.take_batch(key_hashes, now))
        rescans.on_members_changed(now)
    assert judged == set(key_hashes)


def test_small_disk_changes_are_advertised_only_with_a_refusal() -> None:
    world = together(PeerSpec("train-1", role="training"), PeerSpec("train-2", role="training"))
    one = core(world, "train-2")

    def said(used: int) -> float | None:
        one.disk_changed(DiskUse(used * GB, (100 - used) * GB), world.now)
        return one.machines.rules.facts().disk_used

    assert [said(used) for used in (20, 23, 30, 68, 71)] == [0.2, 0.2, 0.3, 0.68, 0.71]
    assert one.machines.rules.facts().refuses


def test_backup_copies_are_requested_after_all_that_is_wanted() -> None:
    world = together(PeerSpec("player", role="selfplay"), PeerSpec("other", role="selfplay"))
    key = published(world, 0, "games")
    machines = core(world, "other").machines
    demand, backup = machines.demand, machines.catalog.get(key)
    assert backup is not None and demand.is_backup_copy(backup)
    assert demand.priority_of(backup) == "background"
    assert demand.rank(backup) > max(rank_of(kind, "background") for kind in KINDS)
    demand.request(key, 2, "critical")  # as a drain does
    assert (demand.priority_of(backup), demand.rank(backup, Lane.BULK)) == (
        "critical",
        rank_of("games", "critical"),
    )
