"""Liveness checks: L1, L2, L3 and quiet each get a world that violates them."""

from pathlib import Path

import pytest

from ringgossip.events import ArtifactCompleted
from ringgossip.simulation.checks.invariants import Quiet, copy_problems, data_problems, view_problems
from ringgossip.simulation.faults.builtin import Partition
from ringgossip.simulation.stories.running import run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.world import World
from ringgossip.wire.messages import CatalogRoot
from tests.helpers.facts import Saying

NAME = "models/peer-0/best.pth"


@pytest.fixture
def world() -> World:
    """Return a converged world of three peers that all hold one file."""
    made = World(3, seed=1)
    made.start()
    made.run(3.0)
    made.publish(0, "models", "best.pth", size=1_000_000)
    made.run(5.0)
    assert not data_problems(made) and not view_problems(made) and not copy_problems(made)
    return made


def test_l1_detects_differing_catalogs(world: World) -> None:
    world.plan([Partition(world.now, (0,), seconds=None)])
    world.run(0.1)
    world.publish(0, "npz", "data.npz", size=100_000)
    world.run(2.0)
    assert data_problems(world)[0] == ("L1: catalogs differ: peer-1 does not know npz/peer-0/data.npz 1")
    assert world.settle(60.0) is not None


def test_l1_detects_missing_wanted_copy(world: World) -> None:
    [held] = world.nodes[1].disk.holdings.values()
    world.nodes[1].disk.lose(held.record)
    assert data_problems(world) == [f"L1: peer-1 lacks {NAME} 1"]
    for node in world.nodes:
        node.disk.lose(held.record)
    assert data_problems(world) == [], "nobody has it: nothing can be asked for"


def test_l1_detects_unfinished_publication(world: World) -> None:
    world.nodes[2].pause()
    world.publish(2, "npz", "data.npz", size=100_000)
    world.run(1.0)
    assert data_problems(world) == ["L1: peer-2 has not published npz/peer-2/data.npz"]


def test_l2_detects_wrong_member_views(world: World) -> None:
    world.crash(2)
    assert view_problems(world)[0] == "L2: peer-0 does not see [], wrongly sees ['peer-2']"


def test_l3_detects_missing_copies_and_open_breakers(world: World) -> None:
    [held] = world.nodes[1].disk.holdings.values()
    world.nodes[1].disk.lose(held.record)
    assert copy_problems(world) == [f"L3: {NAME} has 1 of 2 copies"]
    core, other = world.nodes[2].core, world.nodes[0].certificate.peer_id
    assert core is not None
    for _ in range(5):
        core.machines.breakers.failed(other, "link", "timed out", world.now)
    assert copy_problems(world)[1:] == [Saying("L3: peer-2 ... breaker for peer-0 ... link: timed out")]


def test_quiet_detects_traffic_on_links(world: World) -> None:
    world.run(10.0)
    quiet, node = Quiet(world), world.nodes[0]
    world.run(3.0)
    assert quiet.problems() == []
    [end, *_] = world.links.ends[0].values()
    assert node.core is not None
    said, _ = node.shared.wire.frame(CatalogRoot(node.core.machines.catalog.root))
    for _ in range(100):
        node.shared.links.send(end, said, 50)
    world.run(3.0)
    [line] = quiet.problems()
    assert line.startswith("quiet: 5") and line.endswith(" bytes/s per peer on links, 400 at most")


@pytest.mark.slow
def test_liveness_heals_only_the_core_subset(tmp_path: Path) -> None:
    path = tmp_path / "story.yaml"
    path.write_text("peers: 8\nsafety: 5\nliveness: {within: 60, core: 0.25}\n")
    runs = [run_story(read_story(path), seed) for seed in range(4)]
    left = [8 - len(run.outcome.gone) for run in runs if run.outcome is not None]
    assert all(run.passed for run in runs) and min(left) >= 2 and len(set(left)) > 1


@pytest.mark.parametrize("step", [0.25, 3.0])
def test_settle_time_is_independent_of_poll_interval(step: float) -> None:
    world = World(5, seed=1)
    world.start()
    world.run(4.0)
    world.crash(3)
    world.publish(0, "models", "m.pth", size=1_000_000)
    world.run(0.01)
    began = world.now
    world.restart(3)
    took = world.settle(60.0, step)
    told = [entry for node in world.nodes for entry in node.events]
    completed = [at for at, event in told if isinstance(event, ArtifactCompleted)]
    assert took == pytest.approx(max(completed) - began) and 0.01 < took < 0.25  # before the first poll
