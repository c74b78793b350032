"""`explain` is accurate for every artifact and node, whichever peer answers.

The tests run full peers in the simulator. After each change, every peer's explanation of every
(artifact, node) pair is compared with that node's disk.
"""

import re
from dataclasses import replace

import pytest

from ringgossip.config.settings import Budget, DiskRules
from ringgossip.content.record import ArtifactKey
from ringgossip.errors import OperationFailed
from ringgossip.events import BudgetSpent
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.explaining import Explanation
from ringgossip.simulation.stories import workload
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import core, give_input, told
from tests.helpers.facts import says

GB = 10**9
KINDS = ("games", "models", "npz")
RULES = RuleSettings(copies=1, disk=DiskRules(floor_bytes=GB))
TRAIN, OTHER, PLAY, HEAD, LATER = range(5)


def together() -> World:
    world = World(
        [
            PeerSpec("train", role="training", rules=RULES),
            PeerSpec("other", role="training", rules=replace(RULES, copies=0)),
            PeerSpec("play", rules=RULES),
            PeerSpec("head", role="coordinator", rules=RULES),
            PeerSpec("later", rules=RULES),
        ],
        seed=3,
        carrier="pieces",
    )
    world.start()
    assert world.run_until(lambda: not world.problems(), 20.0) is not None
    world.run(5.0)
    return world


def publish(world: World, *peers: int, name: str = "a", size: int = 1_000_000) -> None:
    for peer in peers:
        for kind in KINDS:
            world.publish(peer, kind, f"{name}-{kind}", size=size)


def running(world: World) -> list[int]:
    return [node.index for node in world.nodes if node.core is not None]


def answers(world: World) -> list[tuple[str, int, Explanation]]:
    """Return (answering peer, node index, explanation) for every running peer, artifact and node."""
    found = []
    for asked in running(world):
        for record in core(world, asked).machines.catalog.records():
            for node in world.nodes:
                answer = core(world, asked).query.explain(record.key, node.name, world.now)
                found.append((world.nodes[asked].name, node.index, answer))
    return found


def trainers_problems(world: World) -> list[str]:
    return [problem.code for problem in core(world, TRAIN).query.problems(world.now)]


def agree(world: World, arrived: bool = True) -> list[Explanation]:
    """Assert that the explanations match the disks; with `arrived`, also that no wanted copy is pending."""
    found = []
    for requester, index, answer in answers(world):
        node = world.nodes[index]
        key = ArtifactKey.parse(answer.artifact)
        record = core(world, running(world)[0]).machines.catalog.get(key)
        assert record is not None
        about = f"{requester} of {answer.artifact}: {answer.sentence}"
        assert answer.held == node.disk.holds(key, record.sequence), about
        if arrived and answer.wanted and not answer.hindrance and node.core is not None:
            assert answer.held, about
        said = "has it" if answer.held else "will get it" if answer.wanted else "does not get it"
        if answer.code == "origin":
            said = "published it"
        elif answer.wanted and answer.hindrance == "absent":
            said = "wants it"
        assert answer.code in ("withdrawn", "retired") or answer.sentence.startswith(f"{node.name} {said}")
        found.append(answer)
    return found


def about(found: list[Explanation], node: str, kind: str) -> set[str]:
    return {one.code for one in found if one.node == node and one.artifact.startswith(kind)}


def test_explanations_stay_accurate_with_full_disks_and_suspended_nodes() -> None:
    world = together()
    publish(world, TRAIN, PLAY)
    assert world.settle(30.0) is not None
    world.run(3.0)
    agree(world)
    workload.fill(world, OTHER, 0.99, GB // 2)  # below the disk floor, so it accepts no kind
    give_input(world.nodes[LATER], core(world, LATER).change_rules, replace(RULES, state="suspended"))
    world.run(5.0)
    publish(world, TRAIN, PLAY, name="b")
    world.run(20.0)
    found = [one for one in agree(world) if one.artifact.split("/")[-1].startswith("b")]
    for kind in KINDS:
        assert about(found, "other", kind) == {"disk"}
        assert about(found, "later", kind) == {"status"}
        assert about(found, "head", kind) == {"coordinator"}
    workload.fill(world, OTHER, 0.1, 900 * GB)
    give_input(world.nodes[LATER], core(world, LATER).change_rules, RULES)
    assert world.settle(60.0) is not None
    world.run(5.0)
    found = [one for one in agree(world) if one.node in ("other", "later")]
    assert not {"disk", "status"} & {one.code for one in found}


def test_spent_budget_is_explained_with_its_reset_time() -> None:
    world = together()
    spends = replace(RULES, budget=Budget(send_bytes_per_day=1_500_000))
    give_input(world.nodes[PLAY], core(world, PLAY).change_rules, spends)
    world.run(2.0)
    publish(world, PLAY, size=1_200_000)
    assert world.run_until(lambda: bool(told(world, PLAY, BudgetSpent)), 30.0) is not None
    world.run(3.0)
    found = agree(world, arrived=False)
    assert any(one.hindrance == "budget" for one in found)
    for one in found:
        assert one.hindrance != "budget" or "byte budget spent until" in one.sentence


def test_departed_holder_is_explained_and_its_sole_copies_are_unavailable() -> None:
    world = together()
    world.limit(PLAY, up=200e3, down=None)
    publish(world, PLAY, size=2_000_000)
    world.run(1.0)
    world.leave(PLAY)
    world.run(60.0)
    found = agree(world)
    alone = [one for one in found if not one.holders]
    assert alone and {one.hindrance for one in alone if one.node != "play"} == {"absent"}
    for one in found:
        assert ("play is gone (left)" in one.sentence) == (one.node == "play")
        assert "play" not in one.holders
        assert one.node == "play" or "play (left)" in one.sentence
    assert all("lost until" in one.sentence for one in alone)
    assert "holders_unreachable" not in trainers_problems(world), "a loss is no standing alarm"
    world.restart(PLAY)
    assert world.settle(120.0) is not None
    world.run(3.0)  # holder reports arrive over links shortly afterwards
    assert "holders_unreachable" not in trainers_problems(world)
    assert not any(one.hindrance for one in agree(world))


def test_unknown_node_or_artifact_is_an_error() -> None:
    world = together()
    publish(world, TRAIN)
    world.run(5.0)
    with pytest.raises(OperationFailed, match="there is no member nobody: see"):
        core(world, HEAD).query.explain(ArtifactKey("games", "train", "a-games"), "nobody", world.now)
    with pytest.raises(OperationFailed, match="nobody has published games/train/b: see"):
        core(world, HEAD).query.explain(ArtifactKey("games", "train", "b"), "train", world.now)
    world.withdraw(TRAIN, "games", "a-games")
    world.run(5.0)
    assert about(agree(world), "other", "games") == {"withdrawn"}


def test_explanation_gives_queue_position_and_eta() -> None:
    world = World(
        [PeerSpec("play", up=1e6), PeerSpec("train", role="training", max_concurrent=1)],
        seed=1,
        carrier="pieces",
    )
    world.start()
    world.run(3.0)
    for name in ("a", "b", "c"):
        world.publish(0, "models", name, size=20_000_000)
    world.run(12.0)
    train = core(world, 1)
    said = {
        name: train.query.explain(ArtifactKey("models", "play", name), "train", world.now).sentence
        for name in "abc"
    }
    coming = [text for text in said.values() if "It is coming from play, in about " in text]
    waiting = sorted(text for text in said.values() if "It comes after " in text)
    assert len(coming) == 1 and len(waiting) == 2
    assert "It comes after 1 checkpoint, in about " in waiting[0]
    assert "It comes after 2 checkpoints, in about " in waiting[1]
    [pull] = train.query.transfers()
    assert pull.seconds_left == pytest.approx((pull.total - pull.done) / 1e6, rel=0.2)
    [upload] = core(world, 0).query.uploads(world.now)
    assert (upload.to, upload.artifacts) == ("train", (pull.artifact,))
    assert upload.bytes_per_second == pytest.approx(1e6, rel=0.2)


def test_why_not_here_gives_a_short_reason() -> None:
    world = together()
    workload.fill(world, OTHER, 0.99, GB // 2)
    world.limit(TRAIN, up=200e3, down=None)
    world.run(5.0)
    world.publish(TRAIN, "models", "a", size=4_000_000)
    world.run(15.0)

    def said(peer: int) -> str:
        record = core(world, peer).machines.catalog.latest("models", "a")
        assert record is not None
        return core(world, peer).machines.explainer.why_not_here(record, world.now)

    assert said(OTHER).startswith("other does not take it: only ")
    assert says(said(HEAD), "head does not take ... coordinator ... `receive:`")
    assert re.fullmatch(r"It is coming from .*: .* of 3\.8 MiB \([1-9]\d? %\) are here", said(PLAY))
    world.leave(TRAIN)
    world.run(60.0)
    assert says(said(PLAY), "All nodes ... gone")
