"""A file that a second trainer adds to a delivered checkpoint folder is sent."""

import pytest
import trio

from tests.helpers.virtual.scenarios import MIRROR, MODELS, on, problems, save, tree

pytestmark = pytest.mark.slow

CHECKPOINT = ("models/checkpoint-1/model.bin", "models/checkpoint-1/trainer_state.json")
RESULTS = "models/checkpoint-1/eval_results.txt"


async def add_results(author, evaluator):
    (author.work / "models").mkdir(exist_ok=True)
    await save(author, *CHECKPOINT, text="{}")
    await evaluator.peer.wait_for("models", "checkpoint-1", delivered=True)
    await save(evaluator, "models/checkpoint-1/__pycache__/model.pyc")
    await trio.sleep(20)
    assert {artifact.origin for artifact in evaluator.peer.artifacts()} == {author.name}
    assert "not_published" not in problems(evaluator)
    await save(evaluator, RESULTS)
    await trio.sleep(20)


@on(a=MIRROR, t=MIRROR, b={"deliver": [MODELS]})
async def test_addition_travels_with_a_new_version_of_its_folder(start, a, t, b):
    await add_results(a, t)
    for machine in a, t, b:
        assert {*CHECKPOINT, RESULTS} <= set(tree(machine))
    assert not list(t.work.rglob(".ringgossip-backup*")) and "not_delivered" not in problems(t)
    assert (await t.peer.drain()).complete


@on(a=MIRROR, t={"share": [MODELS], "deliver": [MODELS]})
async def test_addition_that_would_travel_singly_fails_a_drain(start, a, t):
    await add_results(a, t)
    assert "was added to checkpoint-1/" in problems(t)["not_published"]
    assert not (await t.peer.drain()).complete
