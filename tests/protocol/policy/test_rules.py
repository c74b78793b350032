"""The inputs of the replication policy: roles, settings, disks and members, and what changes with them."""

from dataclasses import replace
from random import Random

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.events import ReceivingChanged
from ringgossip.identity.member import Member, MemberState
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.membership.node_metadata import MemberMetadata
from ringgossip.protocol.policy.download_order import rank_of
from ringgossip.protocol.policy.target_selection import TargetSelection
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import give_input, rules_of, wanting_of
from tests.protocol.placement_worlds import MB, core, placed, published, together

GB = 10**9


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


def test_full_disk_stops_games_but_not_models_until_space_is_free() -> None:
    world = together(PeerSpec("train-1", role="training"), PeerSpec("train-2", role="training"))
    full, free = DiskUse(900 * GB, 50 * GB), DiskUse(300 * GB, 650 * GB)
    node = world.nodes[1]
    give_input(node, core(world, "train-2").disk_changed, full)
    world.run(2.0)
    told = [event for _, event in node.events if isinstance(event, ReceivingChanged)]
    assert [(event.kind, event.code) for event in told] == [
        (kind, "disk") for kind in KINDS if kind != "models"
    ]
    games, model = published(world, 0, "games"), published(world, 0, "models")
    assert (placed(world, games), placed(world, model)) == (["train-1"], ["train-1", "train-2"])
    verdict = wanting_of(core(world, "train-1"), games, "train-2")
    assert getattr(verdict, "code", "") == "disk", "the others know it from its metadata"
    # Between the resume and stop thresholds the disk stays stopped.
    between = DiskUse(110 * GB, 60 * GB)
    world.disk_uses[1] = between
    give_input(node, core(world, "train-2").disk_changed, between)
    world.run(12.0)
    assert placed(world, games) == ["train-1"]
    give_input(node, core(world, "train-2").disk_changed, free)
    world.run(10.0)
    assert placed(world, games) == ["train-1", "train-2"]


@pytest.mark.parametrize("restarts", [True, False])
def test_raised_disk_limit_ends_the_stop(restarts: bool) -> None:
    world = together(PeerSpec("train-1", role="training"), PeerSpec("train-2", role="training"))
    node, spec = world.nodes[1], world.specs[1]
    world.disk_uses[1] = DiskUse(22 * GB, 8 * GB)
    give_input(node, core(world, "train-2").disk_changed, world.disk_uses[1])
    world.run(2.0)
    games = published(world, 0, "games")
    assert placed(world, games) == ["train-1"]
    rules = replace(spec.rules, disk=replace(spec.rules.disk, min_free_bytes=5 * GB))
    world.specs[1] = replace(spec, rules=rules)
    if restarts:
        world.crash(1)
        world.restart(1)
    else:
        give_input(node, core(world, "train-2").change_rules, rules)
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
    give_input(world.nodes[0], peer.change_metadata, replace(facts.facts, role="selfplay", ephemeral=True))
    world.run(5.0)
    assert (peer.machines.rules.plan("games").name, peer.machines.rules.plan("games").persistent_first) == (
        "ephemeral",
        True,
    )
    assert "play-0" in placed(world, key)
    wanted = core(world, "train").machines.membership.member(peer.me)
    assert wanted is not None
    assert wanted.facts.wants == ("models",)


def test_kind_outranks_priority() -> None:
    order = [("models", "critical"), ("models", "background"), ("games", "critical"), ("npz", "normal")]
    assert sorted(order, key=lambda entry: rank_of(*entry)) == order


def test_partners_are_drawn_by_weight() -> None:
    members = {
        bytes([i]) * 16: Member(
            bytes([i]) * 16, f"p{i}", MemberState.ALIVE, 1, 0, MemberMetadata((), role=role)
        )  # type: ignore[arg-type]
        for i, role in enumerate(["selfplay", "training", "selfplay", "selfplay"])
    }
    me = next(iter(members))
    rules = rules_of(me, members)
    target_selection = TargetSelection(
        rules,
        holders=lambda record: [],
        member=members.get,
        alive=lambda: tuple(members),
        rng=Random(1),
        choose=None,
    )
    drawn = [target_selection.partners(1)[0] for _ in range(4000)]
    share = sum(peer == bytes([1]) * 16 for peer in drawn) / 4000
    heavy, light = (rules.weights.partner_weight(bytes([i]) * 16) for i in (1, 2))  # type: ignore[arg-type]
    assert abs(share - heavy / (heavy + 2 * light)) < 0.03
    assert rules.rescans.due < NEVER


def test_small_disk_changes_are_advertised_only_with_a_refusal() -> None:
    world = together(PeerSpec("train-1", role="training"), PeerSpec("train-2", role="training"))
    one = core(world, "train-2")

    def said(used: int) -> float | None:
        one.disk_changed(DiskUse(used * GB, (100 - used) * GB), world.now)
        return one.machines.rules.facts().disk_used

    assert [said(used) for used in (20, 23, 30, 68, 71)] == [0.2, 0.2, 0.3, 0.68, 0.71]
    assert one.machines.rules.facts().refuses
