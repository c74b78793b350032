"""Simulated chunk transfers when a link closes."""

from ringgossip.simulation import PeerSpec, World


def test_closing_a_duplicate_link_keeps_transfers_on_the_active_one():
    world = World([PeerSpec(name, up=1e6) for name in "ab"], seed=1, seeds=())
    world.start()
    winner, loser = sorted(world.nodes, key=lambda node: node.certificate.peer_id)
    links = winner.shared.links
    links.dial(winner, loser.home, None)
    world.run(1.5)
    world.publish(winner.index, "models", "best.pth", size=2_000_000)
    world.run(0.5)
    assert winner.bodies.granted_to(loser.certificate.peer_id)
    links.dial(loser, winner.home, None)
    assert world.settle(30.0) < 3.0
