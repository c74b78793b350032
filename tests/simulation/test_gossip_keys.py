"""The gossip key is required on links as well as for datagrams, and can be rotated."""

import pytest

from ringgossip.events import GossipKeysRefused, PeerLost, StrangerRefused
from ringgossip.simulation import World
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.facts import says


def test_valid_certificate_without_gossip_key_is_refused() -> None:
    keyless_one = PeerSpec("keyless", stranger=True, certified=True)
    world = World([*[PeerSpec(f"peer-{i}") for i in range(4)], keyless_one])
    world.start()
    world.publish(0, "models", "secret.pth")
    world.run(60)
    keyless = world.nodes[4].core
    assert keyless is not None
    assert [member.name for member in keyless.machines.membership.members()] == ["keyless"]
    assert len(keyless.machines.catalog) == 0
    told = [event for _, event in world.nodes[4].events if isinstance(event, GossipKeysRefused)]
    assert {event.name for event in told} == {"peer-0", "peer-1"}
    assert "accepts none of our gossip keys" in told[0].reason
    for node in world.nodes[:4]:
        assert node.core is not None
        assert [
            member.name for member in node.core.machines.membership.members() if member.name == "keyless"
        ] == []
    refusals = [event for _, event in world.nodes[0].events if isinstance(event, StrangerRefused)]
    assert any(says(event.reason, "'keyless' ... gossip keys") for event in refusals)
    # At most one event per reason every 30 seconds, however often the peer connects.
    assert len(refusals) <= 6


@pytest.mark.slow
def test_three_step_key_rotation_causes_no_disruption() -> None:
    world = World(5)
    world.start()
    world.run(10)
    old, new = world.nodes[0].keys[0], "the new key"

    def step(keys: list[str]) -> None:
        """Give each node `keys` in a rolling restart."""
        for index, node in enumerate(world.nodes):
            world.leave(index)
            world.run(1)
            node.keys = keys
            world.restart(index)
            world.run(4)
            # The cluster stays converged while only some nodes have the new keys.
            assert world.problems() == []

    for keys in ([old, new], [new, old], [new]):
        step(keys)
    assert not [event for node in world.nodes for _, event in node.events if isinstance(event, PeerLost)]
    assert not [
        event for node in world.nodes for _, event in node.events if isinstance(event, StrangerRefused)
    ]
