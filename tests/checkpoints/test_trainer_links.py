"""A trainer's own link to its last checkpoint, after another trainer has moved on. Virtual time."""

import pytest

from tests.helpers.virtual.scenarios import MIRROR, Start, on, save

pytestmark = [pytest.mark.slow, pytest.mark.linux]


async def save_step(trainer, step: int, rank: int = 0) -> None:
    folder = f"checkpoint-{step}"
    for name, target in (("last", folder), ("last.ckpt", f"step-{step}.ckpt")):
        (trainer.work / "models" / name).unlink(missing_ok=True)
        (trainer.work / "models" / name).symlink_to(target)
    names = (f"step-{step}.ckpt", f"{folder}/rng_state_{rank}.pth", f"{folder}/trainer_state.json")
    await save(trainer, *(f"models/{name}" for name in names), text=str(step))


@on(a=MIRROR, b=MIRROR)
async def test_links_follow_whichever_trainer_saved_last(start: Start, a, b) -> None:
    for step, (trainer, other) in enumerate(((a, b), (b, a), (a, b))):
        await save_step(trainer, step)
        assert (other.work / "models/last/trainer_state.json").read_text() == str(step)
        assert (other.work / "models/last.ckpt").read_text() == str(step)
    assert (a.work / "models/checkpoint-0/trainer_state.json").read_text() == "0"
    assert (a.work / "models/step-0.ckpt").read_text() == "0"


@on(a=MIRROR, b=MIRROR)
async def test_link_to_the_files_of_another_rank_stays(start: Start, a, b) -> None:
    await save_step(a, 0)
    await save_step(b, 1, rank=1)
    assert (a.work / "models/last/rng_state_0.pth").exists()
