"""Orders that extend a token reach every member that supports them, and are stored."""

from ringgossip.events import PeerProtocolError
from ringgossip.protocol import token_extensions
from ringgossip.protocol.peer import on_certificates
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from ringgossip.wire.messages import Extensions
from tests.helpers.cores import give_input

DAY = 86_400
SPOT = 3


def formed() -> World:
    specs = [PeerSpec(f"node-{number}") for number in range(3)]
    world = World([*specs, PeerSpec("spot", joined=True, certificate_life=100.0)], seed=2)
    world.start()
    world.run(10)
    return world


def extend(world: World, days: int, token: str = "token-simulated") -> bytes:
    node = world.nodes[0]
    order = world.authority.extend(node.clock.wall() + days * DAY, token).packed
    give_input(node, lambda now: node.core.extend(order, now)[1])
    return order


def counts_spot(world: World, index: int) -> bool:
    return world.nodes[SPOT].certificate.peer_id in world.nodes[index].core.query.alive()


def orders(world: World, index: int) -> list[bytes]:
    return world.nodes[index].core.query.extension_orders()


def test_offline_member_learns_the_order_and_all_keep_it_across_a_power_cut() -> None:
    world = formed()
    world.crash(1)
    first, latest = extend(world, 10), extend(world, 30)
    world.run(200)
    world.restart(1)
    world.run(20)
    assert all(counts_spot(world, index) for index in range(4))
    for index in range(4):
        world.crash(index, machine=True)
    for index in range(4):
        world.restart(index)
        assert orders(world, index) == [latest]
        assert first.hex() not in str(world.nodes[index].disk.flags)
    world.run(60)
    assert all(counts_spot(world, index) for index in range(4))


def test_table_is_bounded_and_keeps_the_orders_that_end_last(monkeypatch) -> None:
    monkeypatch.setattr(token_extensions, "MAX_EXTENSIONS", 2)
    world = formed()
    made = {days: extend(world, days, f"token-{days}") for days in (20, 10, 30, 5)}
    world.run(5)
    for index in range(4):
        assert set(orders(world, index)) == {made[20], made[30]}
        assert sum(flag == "extension" for _, flag in world.nodes[index].disk.flags) == 2


def test_forged_order_is_reported_and_does_not_discard_the_valid_one() -> None:
    world = formed()
    good, bad = (world.authority.extend(2**32, token).packed for token in ("token-a", "token-b"))
    machines, sender = world.nodes[0].core.machines, world.nodes[1].certificate.peer_id
    message = Extensions((good, bad[:-1] + bytes([bad[-1] ^ 1])))
    out = on_certificates.on_extensions_received(machines, message, sender, 1, world.now)
    assert orders(world, 0) == [good]
    assert isinstance(out[-1].event, PeerProtocolError)
