"""A member whose release is too old is refused, and joins once it is upgraded.

The old peer here only states an old version. `tests/cluster/upgrades/test_upgrade.py` has real ones.
"""

from dataclasses import replace

import pytest

from ringgossip import events
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.membership.member_states import REFUSED_DIAL_INTERVAL, REFUSED_SILENCE
from ringgossip.protocol.membership.releases import is_too_old
from ringgossip.protocol.peer import on_links
from ringgossip.simulation.faults.builtin import Partition
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.cores import KB, RARE_PROBES, core, drain, holders, linked, long_world_of, told, world_of

OLD = "ringgossip 0.13.0"


@pytest.fixture
def software(monkeypatch: pytest.MonkeyPatch) -> dict[int, str]:
    """What each peer states from its next start on, by index."""
    stated: dict[int, str] = {}
    metadata_of = World.metadata_of
    monkeypatch.setattr(
        World,
        "metadata_of",
        lambda world, index: replace(metadata_of(world, index), software=stated.get(index, "")),
    )
    return stated


def started(*specs: PeerSpec) -> World:
    world = World(specs, seed=1, wire="real")
    world.start()
    world.run(30.0)
    return world


def restart(world: World, index: int) -> None:
    world.crash(index)
    world.restart(index)
    world.run(30.0)


def refusals(world: World, index: int) -> list[str]:
    found = core(world, index).query.problems(world.now)
    return [problem.text for problem in found if problem.code == "peer_too_old"]


@pytest.mark.parametrize(
    ("stated", "expected"),
    [
        ("ringgossip 0.1.0", True),
        ("ringgossip 0.9.0", True),
        ("ringgossip 0.13.12", True),
        ("ringgossip 0.14.0", False),
        ("ringgossip 0.100.0", False),
        ("ringgossip 1.0.0rc1", False),
        ("", False),
    ],
)
def test_releases_before_0_14_are_too_old(stated: str, expected: bool) -> None:
    assert is_too_old(stated) == expected


@pytest.mark.parametrize(
    ("old", "joined"), [(0, False), (1, False), (1, True)], ids=["the seed", "enrolled", "a token node"]
)
def test_old_peer_is_named_once_and_joins_when_upgraded(
    software: dict[int, str], old: int, joined: bool
) -> None:
    software[old], new = OLD, 1 - old
    world = started(PeerSpec("seed"), PeerSpec("other", joined=joined))
    for index in (old, new):
        world.publish(index, "models", f"{index}.pth", size=100 * KB)
    world.run(300.0)
    name = world.nodes[old].name
    assert [(event.name, event.software) for event in told(world, new, events.PeerTooOld)] == [(name, OLD)]
    assert [name in text for text in refusals(world, new)] == [True]
    assert not told(world, new, events.PeerJoined) and not told(world, new, events.StrangerRefused)
    assert [len(node.disk.holdings) for node in world.nodes] == [1, 1]

    del software[old]
    restart(world, old)
    assert linked(world) and not refusals(world, new)
    assert [len(node.disk.holdings) for node in world.nodes] == [2, 2]


@pytest.mark.parametrize("old", [0, 1], ids=["the seed", "not the seed"])
def test_refusal_causes_few_handshakes(
    software: dict[int, str], monkeypatch: pytest.MonkeyPatch, old: int
) -> None:
    software[old] = OLD
    world = started(PeerSpec("seed"), PeerSpec("other"))
    restart(world, old)
    links, opened = [], on_links.on_link_opened
    monkeypatch.setattr(
        on_links, "on_link_opened", lambda m, link, *rest: links.append(link) or opened(m, link, *rest)
    )
    world.run(300.0)
    assert 0 < len(links) / 2 < 200  # Both ends count each link.


def test_copy_of_a_refused_peer_does_not_count(software: dict[int, str]) -> None:
    world = world_of(PeerSpec("author"), PeerSpec("holder"))
    world.publish(0, "models", "best.pth", size=100 * KB)
    world.run(10.0)
    assert holders(world, "models", "author", "best.pth") == {"author", "holder"}
    software[1] = OLD
    restart(world, 1)
    query = core(world, 0).query
    assert not query.is_held_elsewhere(query.record(ArtifactKey("models", "author", "best.pth")))
    assert drain(world, 0, seconds=10.0).below


@pytest.mark.slow
def test_artifacts_of_a_refused_author_are_lost_only_once_it_is_gone(software: dict[int, str]) -> None:
    world = long_world_of(PeerSpec("new"), PeerSpec("author"), carrier="pieces")
    world.limit(1, up=10 * KB, down=None)
    world.publish(1, "models", "best.pth", size=10_000 * KB)
    world.run(3.0)
    software[1] = OLD
    restart(world, 1)
    world.run(REFUSED_SILENCE + 100)
    query = core(world, 0).query
    assert query.is_living("author", world.now) and [view.lost for view in query.artifacts()] == [False]
    assert not query.lost_count() and not told(world, 0, events.ArtifactLost)

    world.crash(1)
    world.run(REFUSED_SILENCE + REFUSED_DIAL_INTERVAL + 100)
    assert not refusals(world, 0) and query.lost_count() == 1


def test_retired_old_peer_is_no_longer_named(software: dict[int, str]) -> None:
    software[1] = OLD
    world = started(PeerSpec("new"), PeerSpec("old"))
    assert refusals(world, 0)
    world.retire("old", by=0)
    world.run(30.0)
    assert not refusals(world, 0)


def test_peers_that_know_each_other_only_as_old_link_after_their_upgrades(software: dict[int, str]) -> None:
    software |= {1: OLD, 2: OLD}
    world = started(PeerSpec("seed"), PeerSpec("one"), PeerSpec("two"))
    software.clear()
    restart(world, 1)
    restart(world, 2)
    assert linked(world) and not any(refusals(world, index) for index in range(3))


@pytest.mark.slow
def test_refused_member_is_not_gone_although_it_has_forgotten_us(software: dict[int, str]) -> None:
    """The old peer then dials only its seed."""
    settings = RARE_PROBES.with_values({"membership.tombstone_life": 600})
    world = world_of(PeerSpec("seed"), PeerSpec("new"), PeerSpec("old"), settings=settings)
    software[2] = OLD
    restart(world, 2)
    world.run(2 * REFUSED_SILENCE)
    assert refusals(world, 1) and len(told(world, 1, events.PeerTooOld)) == 1
    # Each time that the old peer meets us anew, its count for `retire --gone-for` begins again.
    assert len([event for event in told(world, 2, events.PeerJoined) if event.name == "new"]) > 4


@pytest.mark.slow
def test_member_that_cannot_reach_a_refused_one_makes_no_other_forget_it(software: dict[int, str]) -> None:
    settings = RARE_PROBES.with_values({"membership.tombstone_life": 600})
    world = world_of(PeerSpec("seed"), PeerSpec("far"), PeerSpec("old"), settings=settings)
    software[2] = OLD
    restart(world, 2)
    world.plan([Partition(at=world.now, group=(1,), others=(2,), seconds=None)])
    world.run(2 * REFUSED_SILENCE)
    assert not refusals(world, 1)
    assert refusals(world, 0) and len(told(world, 0, events.PeerTooOld)) == 1
