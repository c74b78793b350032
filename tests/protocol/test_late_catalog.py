"""What is published before the catalog is known is judged again once it is."""

import pytest
from cores import core, publish_with, world_of

from ringgossip.content.record import Life
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec

TAKES = RuleSettings(want=("models",), copies=1)


@pytest.mark.parametrize("is_leftover", [False, True])
@pytest.mark.parametrize("versions", [1, 3])
@pytest.mark.parametrize("late", ["a", "z"])  # The smaller name wins a tie of stamps.
def test_last_deliberate_publication_counts(is_leftover, versions, late):
    world = world_of(PeerSpec("m", rules=TAKES), PeerSpec(late, rules=TAKES))
    world.crash(1)
    for _ in range(versions):
        publish_with(world, 0, "models", "best")
    world.crash(0)
    world.restart(1)
    world.run(20.0)
    life = Life(modified_ns=1, preexisting=is_leftover)
    world.run(20.0)
    publish_with(world, 1, "models", "best", life=life)
    world.restart(0)
    world.run(120.0)
    assert {core(world, i).query.latest("models", "best").origin for i in (0, 1)} == {
        "m" if is_leftover else late
    }


@pytest.mark.parametrize("seed", [1, 2, 3])  # Either record may win the tie of sequences.
def test_leftover_of_a_new_data_folder_gives_way_to_the_earlier_version(seed):
    world = world_of(PeerSpec("n0", rules=TAKES), PeerSpec("n1", rules=TAKES), seed=seed)
    trained = publish_with(world, 0, "models", "best", life=Life(modified_ns=2 * 10**9))
    world.crash(0), world.crash(1)
    world.wipe(0)
    world.restart(0)
    world.run(20.0)
    publish_with(world, 0, "models", "best", life=Life(modified_ns=1, preexisting=True), revive=False)
    world.restart(1)
    world.run(120.0)
    query = core(world, 1).query
    assert query.latest("models", "best").root == query.visible(trained.key).root == trained.root


def test_leftover_gives_way_also_if_the_first_exchange_was_with_another_newcomer():
    world = world_of(*(PeerSpec(name, rules=TAKES) for name in ("new", "other", "trainer")))
    world.crash(0), world.crash(1)
    world.run(90.0)
    publish_with(world, 2, "models", "best")
    world.crash(2)
    world.restart(0), world.restart(1)
    world.run(30.0)
    publish_with(world, 0, "models", "best", life=Life(modified_ns=1, preexisting=True))
    world.restart(2)
    world.run(120.0)
    assert {core(world, i).query.latest("models", "best").origin for i in range(3)} == {"trainer"}
