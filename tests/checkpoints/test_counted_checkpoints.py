"""`keep:` and `newest` in `retention:` count checkpoints whose files travel singly."""

import pytest
import trio

from tests.helpers.mirrors.committing import PLAYER, delete, shown, write
from tests.helpers.virtual.scenarios import MODELS, on

pytestmark = [pytest.mark.linux, pytest.mark.slow]

TRAINER = {"share": [MODELS | {"mirror": True}], "copies": 1}
HOLDER = PLAYER | {"copies": 1}
FOLDERS = ["step-{}/model.pkl", "step-{}/state"]
PAIRS = ["actor-{}.pkl", "critic-{}.pkl"]


def files(patterns, *steps):
    return {pattern.format(step) for pattern in patterns for step in steps}


async def train(trainer, patterns):
    write(trainer, "config.yaml")
    for step in 1, 2, 3, 4:
        write(trainer, *sorted(files(patterns, step)), size=1000)
        write(trainer, "latest", content=f"{step}".encode())
        await trio.sleep(30)


async def check_late_worker(start, trainer, worker, patterns):
    await worker.stop()
    await train(trainer, patterns)
    worker.settings |= PLAYER
    await start(worker)
    await trio.sleep(60)
    assert shown(worker).keys() == {*files(patterns, 3, 4), "config.yaml", "latest"}


@on(a=TRAINER, b=HOLDER, c={"copies": 1, "keep": [MODELS | {"newest": 2}]})
async def test_late_worker_gets_the_newest_folders(start, a, b, c):
    await check_late_worker(start, a, c, FOLDERS)


@on(a=TRAINER, b=HOLDER, c={"copies": 1, "keep": [MODELS | {"bytes": 5500}]})
async def test_late_worker_gets_no_part_of_a_pair_that_does_not_fit(start, a, b, c):
    await check_late_worker(start, a, c, PAIRS)


@on(a=TRAINER | {"retention": [MODELS | {"newest": 2}]}, b=HOLDER)
async def test_retention_keeps_the_newest_pairs_and_their_config(start, a, b):
    await train(a, PAIRS)
    assert shown(b).keys() == {*files(PAIRS, 3, 4), "config.yaml", "latest"}


@on(a=TRAINER | {"retention": [MODELS | {"newest": 2}]}, b=HOLDER)
async def test_retention_keeps_the_newest_folders(start, a, b):
    await train(a, FOLDERS)
    assert shown(b).keys() == {*files(FOLDERS, 3, 4), "config.yaml", "latest"}


@on(a=TRAINER, b=HOLDER | {"keep": [MODELS | {"newest": 4}]})
async def test_history_gets_the_checkpoints_that_keep_leaves(start, a, b):
    for step in range(1, 7):
        write(a, *sorted(files(PAIRS, step)), size=1000)
        delete(a, *(files(PAIRS, step - 1) if step > 1 else ()))
        await trio.sleep(40)
    trashed = {record.name for record in b.peer._engine.core.machines.trash.records()}
    assert trashed in (files(PAIRS, 4), files(PAIRS, 3, 4), files(PAIRS, 2, 4))  # beside steps 5 and 6
