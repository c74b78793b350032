"""`versions` and `rollback` agree, and the commands that `rollback` advises do what it says."""

import re
import shlex

import pytest
import trio

from ringgossip.cli.app import app
from ringgossip.errors import OperationFailed, UsageError
from tests.helpers.mirrors.committing import PLAYER, SHARE, TRAINER, commit, delete, pair, shown
from tests.helpers.virtual.scenarios import on

pytestmark = pytest.mark.linux


async def follow(machine, advice):
    """Run the rollback that a message gives."""
    [line] = re.findall(r"`ringgossip rollback (.*?)`", str(advice))
    given = app.get_command(None, "rollback").make_context("rollback", shlex.split(line)).params
    await machine.peer.rollback(given["kind"], given["name"], given["to"], origin=given["origin"])
    await trio.sleep(3)


async def refusal(machine, name, to):
    with pytest.raises(OperationFailed) as raised:
        await machine.peer.rollback("models", name, to)
    return str(raised.value)


@pytest.mark.slow
@on(a=TRAINER, b=PLAYER, heir=TRAINER)
async def test_versions_of_two_trainers_have_the_latest_first(start, a, b, heir):
    for trainer in (a, a, a, heir, heir):
        await commit(trainer, "best", rest=40)
    assert [version.sequence for version in await heir.peer.versions("models", "best")] == [5, 4, 3, 2, 1]


@pytest.mark.slow
@on(a=TRAINER, b=PLAYER, heir=TRAINER, new={"role": "coordinator"})
async def test_new_node_can_roll_back_to_each_listed_version(start, a, b, heir, new):
    await new.stop()
    for step, trainer in enumerate((a, a, a, heir, heir)):
        delete(trainer, *(path.name for path in trainer.work.glob("models/step-*")))
        await commit(trainer, "best", f"step-{step % 2}/model", rest=20)
    await a.stop()
    await start(new)
    await trio.sleep(60)
    listed = await new.peer.versions("models")
    assert len(listed) >= 6
    for version in (*listed, *new.peer.artifacts("models")):
        await new.peer.rollback("models", version.name, version.sequence, origin=version.origin)


@on(a={"share": [SHARE | {"folders": ["whole"]}]}, b=PLAYER)
async def test_name_or_number_from_artifacts_leads_to_the_right_command(start, a, b):
    await commit(a, "best", "whole/model", "gone", "single/model")
    first = shown(a)
    delete(a, "gone")
    await commit(a, "best", "whole/model", rest=30)
    [end] = [found for found in a.peer.artifacts("models", unlisted=True) if found.name == "gone"]
    for name, number in (("models/a/best", 1), ("whole/model", 1), ("gone", end.sequence)):
        await follow(a, await refusal(a, name, number))
    assert shown(b) == first
    assert "`ringgossip versions models single/model`" in await refusal(a, "single", 1)


@on(a=TRAINER)
async def test_unknown_name_of_files_is_a_usage_error(start, a):
    with pytest.raises(UsageError, match="no node has published it"):
        await a.peer.rollback("files", "train.log", 1)


@pytest.mark.slow
@pair
async def test_refusal_counts_the_history_as_available(start, a, b):
    for _ in range(4):
        await commit(a, "best", rest=40)
    assert "(available: 1, 2, 3, 4)" in await refusal(a, "best", 9)
