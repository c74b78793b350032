"""The first wait and the last drain of a rented machine. Real peers in virtual time."""

from functools import partial

import pytest

from ringgossip.errors import OperationFailed
from tests.helpers.mirrors.training import MIRROR, PLAYER, last, train
from tests.helpers.virtual import machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import Start, on, save

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def test_wait_for_all_leaves_out_what_the_node_may_not_read(tmp_path, monkeypatch):
    @on(a=MIRROR, b=PLAYER)
    async def story(start: Start, a, b) -> None:
        await save(a, "models/square")
        with pytest.raises(OperationFailed, match="may read none"):
            await b.peer.wait_for_all("models")
        await save(a, "models/hex")
        assert [model.name for model in await b.peer.wait_for_all("models")] == ["hex"]

    monkeypatch.setattr(machine, "enroll", partial(machine.enroll, reads=("models:hex*",)))
    story(tmp_path)


@on(a=MIRROR | PLAYER, b=MIRROR | PLAYER, c=PLAYER | {"ephemeral": True})
async def test_drain_needs_one_copy_of_a_model_that_another_trainer_replaced(start: Start, a, b, c) -> None:
    await train(a, "first")
    await train(b, "second")
    assert (await b.peer.drain(30)).complete
    assert not (await c.peer.drain(30)).complete
    await a.peer.withdraw("models/a/last")
    await until_quiet()
    assert (await c.peer.drain(30)).complete
    assert last(a).read_text() == last(c).read_text() == "second"
