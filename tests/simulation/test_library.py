"""The simulator as a library in a user's tests: promise checks, generated fault plans and custom faults."""

import pickle
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mean

import pytest
from hypothesis import find, given, settings

from ringgossip.events import PeerLost, PeerRecovered
from ringgossip.protocol.core import Emit
from ringgossip.protocol.policy.receiving_rules import YES
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.replicas.assignment.wants import Wants
from ringgossip.simulation import PeerSpec, World, fault_plans, read_story, run_story
from ringgossip.simulation import world as plain
from ringgossip.simulation.checks.invariants import PromiseBroken
from ringgossip.simulation.checks.periodic import BoundChecks, MemberChecks, RuleChecks
from ringgossip.simulation.debugging import story_text
from ringgossip.simulation.faults import FAULTS, Fault
from ringgossip.simulation.faults.builtin import Crash
from ringgossip.simulation.stories.schema import suppose


def running(**more: bool) -> World:
    world = World(4, seed=1, **more)
    world.start()
    world.run(3.0)
    return world


def test_unbounded_table_is_detected_during_run() -> None:
    world = running()
    core = world.nodes[1].core
    assert core is not None
    core.machines.event_throttle._emitted_at.update({(str(number), "x"): 0.0 for number in range(300)})  # type: ignore[misc]
    with pytest.raises(PromiseBroken, match=r"S5 is broken at .* peer-1: has 300 reported errors"):
        world.run(1.0)


def test_resurrection_and_false_death_are_detected() -> None:
    world = running()
    node = world.nodes[0]
    world.checks.after_step(node, [Emit(PeerLost("peer-1"))])
    with pytest.raises(PromiseBroken, match="no_resurrection"):
        world.checks.after_step(node, [Emit(PeerRecovered("peer-1"))])
    world = running(no_false_death=True)
    with pytest.raises(PromiseBroken, match="no_false_death"):
        world.checks.after_step(world.nodes[0], [Emit(PeerLost("peer-1"))])


def test_ignored_rule_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalDemand, "may_receive", lambda *_: YES)
    monkeypatch.setattr(Wants, "our_verdict", lambda *_: YES)
    world = World([PeerSpec("a"), PeerSpec("b"), PeerSpec("chief", role="coordinator")], seed=1)
    world.start()
    world.run(3.0)
    world.publish(0, "models", "best.pth", size=1_000_000)
    with pytest.raises(PromiseBroken, match=r"S4 is broken at .* chief"):
        world.run(5.0)


def test_checks_do_not_change_the_run() -> None:
    worlds = [kind(4, seed=3) for kind in (World, plain.World)]
    for world in worlds:
        world.start()
        world.run(4.3)
        world.publish(0, "models", "best.pth", size=3_000_000)
        world.plan([Crash(world.now, 3, 2.0)])
        world.run(0.0)
        assert not world.nodes[3].running, "what is due now happens"
        world.run(7.7)
    assert worlds[0].run_hash == worlds[1].run_hash and worlds[0].now == worlds[1].now == 12.0


@pytest.mark.parametrize("checks", [MemberChecks, BoundChecks, RuleChecks])
def test_story_repeats_checks(checks: type, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    looks: list[float] = []
    check = checks.check  # type: ignore[attr-defined]
    monkeypatch.setattr(checks, "check", lambda one: looks.append(one._world.now) or check(one))  # type: ignore[func-returns-value]
    (tmp_path / "story.yaml").write_text("peers: 3\nsafety: 6\n")
    assert run_story(read_story(tmp_path / "story.yaml"), 1).passed
    assert len(looks) >= 12 and max(b - a for a, b in pairwise(looks)) <= 0.5


@pytest.mark.release
def test_generated_plans_vary_in_length_and_shrink() -> None:
    lengths: list[int] = []

    @settings(max_examples=100, derandomize=True, database=None, deadline=None)
    @given(plan=fault_plans(peers=4, most=20))
    def draw(plan: list[Fault]) -> None:
        assert [fault.at for fault in plan] == sorted(fault.at for fault in plan)
        lengths.append(len(plan))

    draw()
    assert min(lengths) == 1 and max(lengths) >= 15 and mean(lengths) > 7
    least = find(fault_plans(peers=4), lambda plan: any(isinstance(fault, Crash) for fault in plan))
    assert least == [Crash(2.0, least[0].peer, least[0].seconds)]  # type: ignore[attr-defined]


# --- custom faults --------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ForgetName(Fault):
    """A fault that ringgossip does not have."""

    peer: int
    seconds: float | None = 2.0

    def begin(self, world: World) -> None:
        world.nodes[self.peer].pause()
        world.kernel.after(1.0, world.nodes[self.peer].resume)


del FAULTS["forget_name"]  # other tests iterate over all built-in faults


def test_custom_fault_works_like_a_built_in_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(FAULTS, "forget_name", ForgetName)
    path = tmp_path / "story.yaml"
    path.write_text(
        "peers: 3\nfaults: [{forget_name: {at: 4, peer: 1}}]\n"
        "safety: 8\npromises: {sometimes: [forget_name]}\n"
    )
    story = read_story(path)
    run = run_story(story, seed=1, timeline=True)
    assert run.passed and run.as_dict()["faults"] == [{"forget_name": {"at": 4.0, "peer": 1}}]
    assert run.as_dict()["seen"]["forget_name"] == 1 and all(each.passed for each in run.promises)
    # It also works in a plan, a what-if question, a shrunk story and after pickling.
    planned = run_story(story, 1, plan=[ForgetName(3.0, 2)])
    assert planned.as_dict()["seen"]["forget_name"] == 1
    assert suppose(story, "forget_name: {peer: 2}").plan()[-1] == ForgetName(3.0, 2)
    path.write_text(story_text(path, planned.plan, story, 1, "L1"))
    assert read_story(path).plan() == planned.plan
    assert pickle.loads(pickle.dumps(story)).plan() == story.plan()


def test_a_fault_may_be_defined_inside_a_function() -> None:
    @dataclass(frozen=True, slots=True)
    class Drowsy(Fault):
        peer: int

    assert FAULTS.pop("drowsy") is Drowsy


def test_two_faults_cannot_have_one_name() -> None:
    with pytest.raises(TypeError, match=r"'crash' already.*Crash"):
        type("Crash", (Fault,), {})
