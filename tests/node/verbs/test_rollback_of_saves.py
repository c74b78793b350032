"""`rollback --save` gives a checkpoint's folder or series as it was at that save, and other models stay."""

import pytest
import trio

from tests.helpers.mirrors.committing import PLAYER, SHARE, commit, delete, pair, shown, write
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.linux, pytest.mark.slow]

observed = on(a={"share": [SHARE | {"commits": False}]}, b=PLAYER)


async def observe(machine, *names):
    write(machine, *names)
    await trio.sleep(30)


async def go_back(machine, name, to):
    receipt = await machine.peer.rollback("models", name, to, save=True)
    await trio.sleep(20)
    return receipt.warnings


@pair
async def test_folder_is_as_it_was_at_that_commit(start, a, b):
    await commit(a, "best/model", "best/my config", "best/vocabulary", "best/dropped")
    delete(a, "best/dropped")
    await commit(a, "best/model")
    await commit(a, "other/model")
    good = shown(a)
    for _ in range(6):
        await commit(a, "best/model", "best/my config", "best/tokens")
    delete(a, "best/vocabulary")
    await commit(a, "best/model", rest=100)
    bad = shown(a)

    [note] = await go_back(a, "best/model", 2)
    assert note.startswith("best/tokens")
    assert shown(b) == good
    assert await go_back(a, "best/model", 2) == ()
    assert shown(b) == good

    await go_back(a, "best/model", 9)
    assert {name: shown(b)[name] for name in bad} == bad


@pair
async def test_other_models_stay(start, a, b):
    await commit(a, "boards/hex.pkl", "top.pkl", "critic/model")
    await commit(a, "boards/hex.pkl")
    first = shown(a)
    await commit(a, "boards/hex.pkl", "critic/model")
    await commit(a, "boards/square.pkl", "boards/square.json")
    await commit(a, "top.pkl")
    assert await go_back(b, "boards/hex.pkl", 2) == ()
    assert shown(b) == shown(a) | {"boards/hex.pkl": first["boards/hex.pkl"]}


async def check_later_steps_end(start, a, b, save, patterns):
    def files(step):
        return [pattern.format(step) for pattern in patterns]

    await save(a, *files(1))
    await save(a, *files(2))
    good = shown(a)
    await save(a, *files(3))
    await save(a, "other-7")
    await save(a, *files(4))
    good["other-7"] = shown(a)["other-7"]
    await go_back(a, files(2)[0], 1)
    assert shown(b) == good

    await a.stop()
    await start(a)
    await trio.sleep(60)
    assert shown(b) == good

    await go_back(a, files(3)[0], 1)
    assert shown(b).keys() == {*good, *files(3)}


@observed
async def test_later_step_folders_end(start, a, b):
    await check_later_steps_end(start, a, b, observe, ["step-{}/model", "step-{}/optimizer"])


@observed
async def test_later_pairs_of_files_end(start, a, b):
    await check_later_steps_end(start, a, b, observe, ["actor-{}", "critic-{}", "latest"])


@pair
async def test_later_committed_steps_end(start, a, b):
    await check_later_steps_end(start, a, b, commit, ["step-{}/model", "step-{}/optimizer"])


@pair
async def test_next_commit_brings_no_ended_step_back(start, a, b):
    for step in 1, 2:
        await commit(a, f"step-{step}")
    await go_back(a, "step-1", 1)
    await commit(a, "other", rest=20)
    assert shown(b).keys() == {"step-1", "other"}


@pytest.mark.parametrize("is_living", [True, False], ids=["living", "lost"])
@pytest.mark.parametrize("save", [commit, observe])
def test_later_steps_of_another_trainer_end(tmp_path, save, is_living):
    trainer = {"share": [SHARE | {"commits": save is commit}]}

    @on(a=trainer, b=trainer, c=PLAYER)
    async def story(start, a, b, c):
        await save(a, "step-1")
        good = shown(c)
        for machine, name in (a, "step-2"), (b, "step-2"), (b, "step-3"), (a, "step-3"), (b, "step-4"):
            await save(machine, name)
        await trio.sleep(20)
        own = shown(b)
        if not is_living:
            await b.stop()
            await trio.sleep(120)
        [note] = await go_back(a, "step-1", 1)
        assert "now in the history" in note and shown(c) == good

        for machine in a, b:
            await machine.stop()
            await start(machine)
            await save(machine, "other")
        await trio.sleep(60)
        assert shown(c).keys() == {"step-1", "other"} and shown(b).items() > own.items()

        await a.peer.rollback("models", "step-4", 1)
        await trio.sleep(20)
        assert shown(c)["step-4"] == own["step-4"]

    story(tmp_path)
