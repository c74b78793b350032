"""Redial delay after a link closes depends on whether the link was ever used."""

from functools import partial
from typing import Any

import pytest

from ringgossip.protocol.peer.dispatch import finish
from ringgossip.protocol.settings import LinkSettings, ProtocolSettings
from ringgossip.simulation.members import MembersWorld
from ringgossip.simulation.net.links import ends_of
from ringgossip.simulation.node import Node
from ringgossip.simulation.world import World
from tests.helpers.cores import give_input


@pytest.mark.parametrize("kind", [World, MembersWorld])
def test_needed_link_is_redialled_immediately_after_each_break(kind: type[World]) -> None:
    world = kind(2, seed=3)
    world.start()
    world.run(5.0)
    [node, other] = world.nodes
    core = node.core
    assert core is not None
    dialing = (core if kind is MembersWorld else core.machines).dialing
    finish_input = core._settle if kind is MembersWorld else partial(finish, core.machines)
    for number in range(6):
        for end in ends_of(world.links, 0, 1):
            world.links.reset(end)
        give_input(node, lambda now: finish_input(dialing.need(other.certificate.peer_id, now), now))
        world.run(0.9)
        assert dialing.peers() == [other.certificate.peer_id], f"not after break {number + 1}"


def test_peer_at_its_link_limit_is_redialled_with_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    opened, usual = 0, Node.on_link_opened

    def counted(node: Node, *link: Any) -> None:
        nonlocal opened
        opened += 1
        usual(node, *link)

    monkeypatch.setattr(Node, "on_link_opened", counted)
    world = World(8, seed=3, settings=ProtocolSettings(links=LinkSettings(most_links=3)))
    world.start()
    world.run(60.0)
    # Twelve links use up all slots; each of the other sixteen pairs retries a few times a minute.
    assert 24 <= opened < 600
