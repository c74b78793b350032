"""A `publish` of unchanged checkpoints does not change their order."""

import os

import pytest
import trio

from ringgossip._base.clock import wall_time
from ringgossip.content.order import position
from tests.helpers.virtual.scenarios import MODELS, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on(a={"share": [MODELS]}, b={})
async def test_copied_checkpoints_keep_their_order(start, a, b):
    await a.stop()
    names = [pattern.format(step) for pattern in ("step-{}", "run/step-{}") for step in (1000, 800, 900)]
    for number, name in enumerate(names):
        (path := a.work / "models" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
        os.utime(path, (wall_time() - 600 + number,) * 2)
    await start(a)
    await trio.sleep(30)
    listed = a.peer._engine.core.query.listed
    before = [record.name for record in sorted(listed("models"), key=position)]
    assert before.index("step-900") < before.index("step-1000")
    for name in names:
        await a.peer.publish("models", a.work / "models" / name, name=name)
    after = sorted(listed("models"), key=position)
    assert [record.name for record in after] == before and {record.sequence for record in after} == {2}
