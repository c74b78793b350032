"""Artifact search: pagination, and filters by name and by holder."""

import pytest

from ringgossip.kinds import KINDS
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.status.views import PAGE, SearchQuery, SearchResults
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.cores import core, world_of

COUNT = PAGE + 10


@pytest.fixture(scope="module")
def world() -> World:
    everything, nothing = RuleSettings(want=tuple(KINDS), copies=0), RuleSettings(want=(), copies=0)
    made = world_of(
        PeerSpec("alice", rules=nothing), PeerSpec("bob", rules=everything), PeerSpec("carol", rules=nothing)
    )
    for number in reversed(range(COUNT)):
        made.publish(0, "npz", f"Part-{number:03}.npz", size=1000)
    made.publish(2, "models", "best.pth", size=500_000)
    assert made.run_until(lambda: find(made, node="bob").count == COUNT + 1, 60.0) is not None
    return made


def find(world: World, asked: int = 0, /, **wanted: object) -> SearchResults:
    steps = core(world, asked).query.find(SearchQuery(**wanted))  # type: ignore[arg-type]
    while True:
        try:
            next(steps)
        except StopIteration as done:
            found: SearchResults = done.value
            return found


def names(found: SearchResults) -> list[str]:
    return [view.record.key.text for view in found.artifacts]


def test_pages_are_ordered_by_name(world: World) -> None:
    first = find(world)
    second = find(world, after=names(first)[-1])
    assert (len(first.artifacts), first.more) == (PAGE, True)
    assert (len(second.artifacts), second.more) == (COUNT + 1 - PAGE, False)
    expected = ["models/carol/best.pth", *[f"npz/alice/Part-{number:03}.npz" for number in range(COUNT)]]
    assert names(first) + names(second) == expected
    assert first.count == second.count == COUNT + 1 and first.bytes == COUNT * 1000 + 500_000


def test_text_filter_is_a_case_insensitive_substring_match(world: World) -> None:
    assert names(find(world, text="ALICE/part-00")) == [
        f"npz/alice/Part-00{number}.npz" for number in range(10)
    ]
    assert find(world, text="Part", kind="models").count == 0


@pytest.mark.parametrize("asked", [0, 1, 2])
def test_node_filter_works_from_any_peer(world: World, asked: int) -> None:
    assert names(find(world, asked, node="carol")) == ["models/carol/best.pth"]
    assert find(world, asked, node="carol", lacking=True).count == COUNT
    assert find(world, asked, node="bob", lacking=True).count == 0
    assert find(world, asked, node="nobody").count == 0


def test_stopped_node_shows_what_it_held_and_what_only_it_holds() -> None:
    rules = RuleSettings(want=("models",), copies=0)
    made = world_of(PeerSpec("alice", rules=rules), PeerSpec("bob", rules=rules))
    made.publish(0, "models", "best.pth", size=1000)
    made.publish(1, "npz", "part.npz", size=1000)
    assert made.run_until(lambda: find(made, node="bob").count == 2, 60.0) is not None
    made.crash(1)
    assert made.run_until(lambda: not core(made, 0).query.is_living("bob", made.now), 120.0) is not None
    assert find(made, node="bob").count == 2
    assert [view.record.name for view in find(made, node="bob", only=True, text=" .npz ").artifacts] == [
        "part.npz"
    ]
    assert find(made, node="bob", only=True).count == 1
