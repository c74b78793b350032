"""A small change goes before bulk, and bulk goes on in order."""

import pytest

from ringgossip.events import ArtifactCompleted, DataSyncCompleted, DataSyncFailed, TransferStalled
from ringgossip.protocol.policy.download_order import SizeClass, lane_of
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.cores import KB, core, give_input, holders, told, world_of

pytestmark = pytest.mark.slow

TRAINER, PLAYER = 0, 1
MB = 1000 * KB


def slow_link(rate: float = MB) -> World:
    """Return a trainer that has a player's live database."""
    world = world_of(PeerSpec("trainer", role="training"), PeerSpec("player"), carrier="pieces")
    world.publish(PLAYER, "games", "live.db", size=20 * MB)
    world.run(5.0)
    world.limit(PLAYER, rate, None)
    return world


def play(world: World) -> None:
    world.publish(PLAYER, "games", "live.db", size=20 * MB, changed=0.01)


def arrives(world: World, kind: str, name: str, sequence: int, within: float) -> bool:
    return (
        world.run_until(lambda: "trainer" in holders(world, kind, "player", name, sequence), within)
        is not None
    )


@pytest.mark.parametrize(
    ("size", "missing", "is_held", "lane"),
    [
        (10_000, 3, True, SizeClass.UPDATE),
        (10_000, 500, True, SizeClass.SMALL),
        (10_000, 9000, True, SizeClass.BULK),
        (3, 3, False, SizeClass.SMALL),
        (10_000, 500, False, SizeClass.BULK),
    ],
)
def test_lane_follows_what_is_left_to_send(size, missing, is_held, lane) -> None:
    assert lane_of(size * MB, missing * MB, has_earlier_version=is_held) is lane


@pytest.mark.parametrize(
    ("kind", "count", "size"),
    [("games", 1, 100 * MB), ("games", 30, 50 * MB), ("models", 1, 100 * MB), ("npz", 1000, 200 * KB)],
)
def test_game_overtakes_bulk(kind, count, size) -> None:
    world = slow_link()
    for number in range(count):
        world.publish(PLAYER, kind, f"bulk-{number}", size=size)
    world.run(15.0)
    for sequence in (2, 3, 4):
        play(world)
        assert arrives(world, "games", "live.db", sequence, within=6.0)


def test_small_new_file_overtakes_databases_in_all_slots() -> None:
    world = slow_link()
    for number in range(30):
        world.publish(PLAYER, "games", f"bulk-{number}", size=50 * MB)
    world.run(10.0)
    for number in range(12):
        world.publish(PLAYER, "games", f"new-{number}", size=100 * KB)
        assert arrives(world, "games", f"new-{number}", 1, within=3.0)


def test_bulk_arrives_in_order_and_is_not_called_stalled() -> None:
    world = slow_link()
    for name in "abc":
        world.publish(PLAYER, "games", name, size=40 * MB)
        world.run(1.0)
    for name in "abc":
        assert arrives(world, "games", name, 1, within=45.0)
    assert not told(world, TRAINER, TransferStalled)


def test_bulk_keeps_a_share_beside_small_files() -> None:
    world = slow_link()
    world.publish(PLAYER, "games", "bulk", size=10 * MB)
    world.run(0.5)
    for number in range(150):
        world.publish(PLAYER, "games", f"small-{number}", size=MB)
    assert arrives(world, "games", "bulk", 1, within=80.0)
    assert len(told(world, TRAINER, ArtifactCompleted)) > 10


def test_stop_hands_over_the_last_game_before_an_unsent_database() -> None:
    world = slow_link()
    world.publish(PLAYER, "games", "yesterday.db", size=100 * MB)
    world.run(10.0)
    player = core(world, PLAYER)
    give_input(world.nodes[PLAYER], player.drain, ticket=1, seconds=8.0, is_stop=True, is_brief=True)
    world.run(0.5)
    play(world)
    assert arrives(world, "games", "live.db", 2, within=3.0)


def test_first_copy_that_outlasts_the_sync_timeout_has_not_failed() -> None:
    world = slow_link(50 * KB)
    world.publish(PLAYER, "games", "large.db", size=20 * MB)
    assert arrives(world, "games", "large.db", 1, within=500.0)
    world.run(2.0)
    assert len(told(world, PLAYER, DataSyncCompleted)) == 2 and not told(world, PLAYER, DataSyncFailed)
