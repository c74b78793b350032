"""`until_quiet` ends early only when the peers have dealt with a step."""

import pytest
import trio

from tests.helpers.virtual.quiet import SILENCE, until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, on, save, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]

PAIR = {"a": {"share": [MODELS | {"mirror": True}]}, "b": {"deliver": [MODELS]}}
LIMIT = 30


async def uses_all_its_time() -> bool:
    deadline = trio.current_time() + LIMIT
    await until_quiet(LIMIT)
    return trio.current_time() >= deadline


@on(a={"share": [MODELS | {"settle_seconds": 2 * SILENCE}]}, b=PAIR["b"])
async def test_wait_ends_after_the_delivery_of_a_file_that_settles_slowly(start: Start, a, b) -> None:
    (a.work / "models/step-1").write_text("weights")
    assert not await uses_all_its_time()
    assert tree(b) == ["models/step-1"]


@on(**PAIR)
async def test_step_that_the_peers_ignore_gets_all_the_time(start: Start, a, b) -> None:
    await save(a, "models/step-1")
    (a.work / "models/step-2.tmp").write_text("unfinished")
    assert await uses_all_its_time()


@on(**PAIR)
async def test_deletion_that_is_held_back_gets_all_the_time_beside_a_delivery(start: Start, a, b) -> None:
    await save(a, "models/step-9")
    (a.work / "models/step-9").unlink()
    (a.work / "models/notes").write_text("no successor")
    assert await uses_all_its_time()
    assert tree(b) == ["models/notes", "models/step-9"]
