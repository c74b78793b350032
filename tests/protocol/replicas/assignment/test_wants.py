"""Which members download a version, by their roles, the copy target and storage groups."""

from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import wanting_of
from tests.protocol.placement_worlds import core, placed, published, together


def chosen(world: World, key: ArtifactKey) -> list[str]:
    """Return the holders that the first peer's rules choose, including the origin."""
    peer = core(world, world.nodes[0].name)
    record = peer.machines.catalog.get(key)
    assert record is not None
    holders = peer.machines.rules.census(key.kind).holders(key.hash, key.origin)
    return sorted({key.origin, *(candidate.name for candidate in holders)})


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
