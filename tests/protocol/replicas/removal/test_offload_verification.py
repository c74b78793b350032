"""`offload` gets its verified copies although a member loses an offer, or does not answer."""

from unittest.mock import patch

import pytest

from ringgossip.protocol.requests.answers import OffloadRequest
from tests.helpers.cores import ask, core, publish_with, quiet, request, start, world_of


def test_lost_offer_is_repeated_although_another_member_holds_the_file() -> None:
    world = world_of(*quiet(3))
    ask(world, 1, record := publish_with(world, 0, "games", "job.db"))
    world.run(5.0)
    with patch.object(core(world, 0).machines.offering, "offer_to", return_value=[]):
        ticket = start(world, 0, OffloadRequest(record, record.root, copies=2, timeout=60))
        world.run(2.0)
    world.run(30.0)
    assert world.nodes[0].answers.get(ticket) == ["n1", "n2"]


@pytest.mark.parametrize(("holders", "silent"), [([1], 1), ([1, 2], 1), ([1, 2], 2)])
def test_silent_holder_is_passed_over(holders: list[int], silent: int) -> None:
    world = world_of(*quiet(3))
    record = publish_with(world, 0, "games", "job.db")
    for holder in holders:
        ask(world, holder, record)
    world.run(5.0)
    core(world, silent).machines.verification.receive = lambda *_: []
    assert request(world, 0, OffloadRequest(record, record.root, copies=1, timeout=60)) == [f"n{3 - silent}"]
