"""A large save is planned in several turns of the event loop. Real peers in virtual time."""

from unittest.mock import patch

import pytest
import trio

from ringgossip.folders.delivery.destination import Destination
from tests.helpers.mirrors.committing import PLAYER, shown, write
from tests.helpers.virtual.scenarios import MODELS, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
FILES = ["actor.pkl", "critic.pkl", "optimizer.pkl", "scheduler.pkl"]


async def save(trainer, content):
    write(trainer, *FILES, content=content)
    await trio.sleep(30)


@on(a={"share": [MODELS | {"mirror": True}]}, b=PLAYER)
async def test_save_that_arrives_while_a_batch_is_planned_is_not_mixed_into_it(start, a, b):
    await save(a, b"first")
    begin, carry_out = Destination._begin, Destination._carry_out
    planned, states = [], []

    async def begin_slowly(destination, files, slot):
        turn = await begin(destination, files, slot)
        if turn.swap:
            planned.append(slot)
            if len(planned) == 2:
                await save(a, b"third")
        return turn

    def carry_out_and_note(destination, files, jobs):
        outcomes = carry_out(destination, files, jobs)
        states.append(set(shown(b).values()))
        return outcomes

    with patch.multiple(Destination, _begin=begin_slowly, _carry_out=carry_out_and_note):
        await save(a, b"second")
        await trio.sleep(60)
    assert [contents for contents in states if len(contents) > 1] == []
    assert states[-1] == {b"third"} and len(planned) > len(FILES)
