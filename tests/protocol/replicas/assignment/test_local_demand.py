"""What a node's own users request, and how urgent its downloads are."""

from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.download_order import SizeClass, rank_of
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import ask
from tests.protocol.placement_worlds import core, placed, published, together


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


def test_backup_copies_are_requested_after_all_that_is_wanted() -> None:
    world = together(PeerSpec("player", role="selfplay"), PeerSpec("other", role="selfplay"))
    key = published(world, 0, "games")
    machines = core(world, "other").machines
    demand, backup = machines.demand, machines.catalog.get(key)
    assert backup is not None and demand.is_backup_copy(backup)
    assert demand.priority_of(backup) == "background"
    assert demand.rank(backup) > max(rank_of(kind, "background") for kind in KINDS)
    demand.request(key, 2, "critical")  # as a drain does
    assert (demand.priority_of(backup), demand.rank(backup, SizeClass.BULK)) == (
        "critical",
        rank_of("games", "critical"),
    )
