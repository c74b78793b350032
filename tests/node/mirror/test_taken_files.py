"""A reader downloads only what its `deliver:` rules take, on real peers."""

from pathlib import Path
from random import Random

import pytest

from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, on, tree

pytestmark = pytest.mark.slow

MIB = 1 << 20
SIZES = {
    "config.json": 20,
    "model.bin": 2 * MIB + 100,
    "optimizer.pt": 8 * MIB + 100,
    "trainer_state.json": 30,
}
WEIGHTS = [name for name in SIZES if name != "optimizer.pt"]
TRAINER = MIRROR | {"copies": 1}


def reader(**rule: object) -> dict:
    return {"deliver": [MODELS | rule], "copies": 1}


async def save(trainer: Machine, folder: str, sizes: dict[str, int] = SIZES) -> Path:
    await until_quiet(20)  # The members have met.
    top = trainer.work / "models" / folder
    for name, size in sizes.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(b"w" + Random(folder + name).randbytes(size))
    await until_quiet(20)
    return top


def received(machine: Machine) -> int:
    return machine.peer.status()["counters"].get("chunk_bytes_received", 0)


def paths(folder: str, names=WEIGHTS) -> list[str]:
    return [f"models/{folder}/{name}" for name in names]


def holders(machine: Machine) -> dict[str, tuple[str, ...]]:
    return {artifact.name: tuple(artifact.holders) for artifact in machine.peer.artifacts()}


# --- whole artifacts ------------------------------------------------------------------------------


@pytest.mark.essential
@on(a=TRAINER, b=reader(match="checkpoint-*00"), c=reader())
async def test_evaluator_downloads_only_what_it_matches(start, a, b, c) -> None:
    for step in (50, 100):
        await save(a, f"checkpoint-{step}", {"model.bin": 1000})
    assert holders(a) == {"checkpoint-50/": ("a", "c"), "checkpoint-100/": ("a", "b", "c")}
    assert tree(b) == ["models/checkpoint-100/model.bin"]


@on(a=TRAINER, b=reader(match="checkpoint-*00") | {"want": ["models"]}, c=reader())
async def test_want_still_downloads_the_whole_kind(start, a, b, c) -> None:
    await save(a, "checkpoint-50", {"model.bin": 1000})
    assert holders(a) == {"checkpoint-50/": ("a", "b", "c")}


@on(a=TRAINER, b=reader(match="*.pt"), c=reader())
async def test_match_still_selects_a_scored_folder_by_its_file(start, a, b, c) -> None:
    await save(a, "best-0.9", {"model.pt": 1000})
    assert tree(b) == ["models/best-0.9/model.pt"]


@on(a=TRAINER, b=reader(exclude=["optimizer.pt"]), c=reader())
async def test_single_file_is_skipped_and_its_save_does_not_wait_for_it(start, a, b, c) -> None:
    await save(a, "step-5")
    assert tree(b) == paths("step-5")
    assert holders(a)["step-5/optimizer.pt"] == ("a", "c")


@on(a=TRAINER, b=reader(exclude=["optimizer.pt"]))
async def test_single_file_that_all_readers_skip_gets_its_backup_copy(start, a, b) -> None:
    await save(a, "step-5")
    assert tree(b) == paths("step-5")
    assert holders(a)["step-5/optimizer.pt"] == ("a", "b")
