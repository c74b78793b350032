"""An origin learns of copies on peers that it can never link to, through a relay."""

import pytest

from ringgossip.content.record import Record
from ringgossip.kinds import KINDS
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation import World
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.cores import give_input

ALL = RuleSettings(want=tuple(KINDS))


def a_world(closed: int = 4, opened: int = 1) -> World:
    """Return `opened` peers that accept connections, followed by `closed` peers that do not."""
    specs = [PeerSpec(f"open-{i}", rules=ALL) for i in range(opened)]
    specs += [PeerSpec(f"closed-{i}", accepts=False, rules=ALL) for i in range(closed)]
    world = World(specs, seed=5, seeds=range(opened), wire="real")
    world.start()
    world.run(10)
    return world


def holders(world: World, origin: int, ticket: int) -> list[str]:
    """Return the holders listed in the origin's receipt."""
    core, record = world.nodes[origin].core, world.publications[ticket].record
    if core is None or record is None:
        return []
    return list(core.query.receipt(record).holders)


def record_of(world: World, ticket: int) -> Record:
    record = world.publications[ticket].record
    assert record is not None
    return record


def test_receipt_counts_unlinkable_holders_promptly() -> None:
    world = a_world()
    ticket = world.publish(1, "models", "best.pth", size=3_000_000)
    others = ["closed-1", "closed-2", "closed-3", "open-0"]
    assert world.run_until(lambda: holders(world, 1, ticket) == others, within=15) is not None
    core = world.nodes[1].core
    assert core is not None
    assert [
        peer
        for peer in core.machines.dialing.peers()
        if core.machines.membership.name_of(peer).startswith("closed")
    ] == []
    assert world.settle(within=60) is not None


def test_dropped_report_is_repaired_by_digest_comparison() -> None:
    world = a_world()
    # The relay drops every report for now; later digests and lists get through.
    relay = world.nodes[0].core
    assert relay is not None
    passing, relay.machines.relayed_receipts._try_charge = (
        relay.machines.relayed_receipts._try_charge,
        lambda *word: False,
    )  # type: ignore[method-assign]
    ticket = world.publish(1, "models", "best.pth", size=3_000_000)
    world.run(20)
    assert holders(world, 1, ticket) == ["open-0"]
    relay.machines.relayed_receipts._try_charge = passing  # type: ignore[method-assign]
    assert world.run_until(lambda: len(holders(world, 1, ticket)) == 4, within=90) is not None


def test_lost_copy_and_origin_restart_are_handled_through_the_relay() -> None:
    world = a_world()
    ticket = world.publish(1, "games", "games.db", size=1_000_000)
    assert world.run_until(lambda: len(holders(world, 1, ticket)) == 4, within=15) is not None
    world.run(2)
    record, node = record_of(world, ticket), world.nodes[2]
    assert node.core is not None
    give_input(node, node.core.copy_lost, record, "damaged by the test")
    gone = world.run_until(lambda: "closed-1" not in holders(world, 1, ticket), within=1, step=0.05)
    assert gone is not None
    # The copy is downloaded and reported again.
    assert world.run_until(lambda: "closed-1" in holders(world, 1, ticket), within=30) is not None
    world.crash(1)
    world.run(3)
    world.restart(1)
    # The restarted origin has forgotten the holders, and relearns them by digest comparison.
    assert world.run_until(lambda: len(holders(world, 1, ticket)) == 4, within=90) is not None


@pytest.mark.slow
@pytest.mark.parametrize("opened", [1, 3])
def test_idle_relay_traffic_is_low(opened: int) -> None:
    world = a_world(closed=6, opened=opened)
    for number in range(20):
        world.publish(opened, "models", f"{number}.pth", size=100_000)
    world.run(30)
    assert world.settle(within=90) is not None
    before = sum(world.network.bytes_sent)
    world.run(60)
    idle = (sum(world.network.bytes_sent) - before) / 60 / len(world.nodes)
    assert idle < 2000, f"{idle:.0f} bytes a second and peer, at rest"


def test_unlinked_author_is_counted_as_holder_of_newest_version_only() -> None:
    world = a_world(closed=2)
    author, reader = world.nodes[1].core, world.nodes[2].core
    assert author is not None and reader is not None and not reader.machines.dialing.linked(author.me)
    held = []
    for _ in range(3):
        ticket = world.publish(1, "games", "games.db", size=100_000)
        world.run(3)
        records = [record_of(world, one) for one in range(1, ticket + 1)]
        held.append([author.me in reader.machines.replica_map.holders(record) for record in records])
    assert held == [[True], [False, True], [False, False, True]], "no book may grow with every publication"
