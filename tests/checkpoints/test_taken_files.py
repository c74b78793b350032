"""A reader downloads only what its `deliver:` rules take, on real peers."""

import shutil
from pathlib import Path
from random import Random

import pytest
import trio

from tests.helpers.virtual.bucket_restores import add_bucket
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, on, problems, tree

pytestmark = [pytest.mark.slow, pytest.mark.release]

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


def write(trainer: Machine, folder: str, sizes: dict[str, int]) -> Path:
    top = trainer.work / "models" / folder
    for name, size in sizes.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(b"w" + Random(folder + name).randbytes(size))
    return top


async def save(trainer: Machine, folder: str, sizes: dict[str, int] = SIZES) -> Path:
    await until_quiet(20)  # The members have met.
    top = write(trainer, folder, sizes)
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


# --- files inside a folder ------------------------------------------------------------------------

WORKER = reader(exclude=["checkpoint-*/optimizer.pt"])
THIN_BYTES = 4 * MIB  # The weights, and the chunk that they share with the end of the optimizer state.


async def restart(start, machine: Machine, **settings: object) -> None:
    await machine.stop()
    machine.settings |= settings
    await start(machine)
    await until_quiet(30)


def has_same_files(folder: Path | str, original: Path) -> bool:
    copies = {path.name: path.read_bytes() for path in Path(folder).iterdir()}
    return copies == {path.name: path.read_bytes() for path in original.iterdir()}


@pytest.mark.essential
@on(a=TRAINER, b=WORKER, c=reader())
async def test_worker_neither_downloads_nor_shows_the_optimizer(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    assert tree(b) == paths("checkpoint-1")
    assert tree(c) == paths("checkpoint-1", SIZES)
    assert received(b) < THIN_BYTES
    assert not list(b.data.rglob("optimizer.pt"))
    assert holders(a) == holders(b) == {"checkpoint-1/": ("a", "c")}
    found = await b.peer.wait_for("models", "checkpoint-1", delivered=True)
    assert sorted(path.name for path in Path(found.path).iterdir()) == WEIGHTS
    assert len(await b.peer.wait_for_all("models")) == 1
    assert received(b) < THIN_BYTES
    assert not problems(b)


@on(a=TRAINER, b=WORKER, c=reader())
async def test_thin_copy_survives_a_restart_without_a_download(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    shutil.rmtree(b.work / "models/checkpoint-1")
    await restart(start, b)
    assert tree(b) == paths("checkpoint-1")
    assert received(b) == 0
    assert holders(a) == {"checkpoint-1/": ("a", "c")}
    assert not problems(b)


@on(a=TRAINER, b=WORKER, c=reader())
async def test_thin_copy_rotates_and_leaves_nothing_behind(start, a, b, c) -> None:
    for step in (1, 2, 3):
        await save(a, f"checkpoint-{step}")
        shutil.rmtree(a.work / f"models/checkpoint-{step - 1}", ignore_errors=True)
    await trio.sleep(900)
    assert tree(b) == paths("checkpoint-3")
    assert not list(b.data.glob("replicas/models/a/checkpoint-1*"))
    assert not list(b.data.glob("rescued/*"))


@on(a=TRAINER, b=WORKER, c=reader())
async def test_next_checkpoint_reuses_the_chunks_of_a_thin_copy(start, a, b, c) -> None:
    first = await save(a, "checkpoint-1", SIZES | {"model.bin": 16 * MIB})
    before = received(b)
    second = shutil.copytree(first, first.with_name("checkpoint-2"), copy_function=shutil.copyfile)
    with (second / "model.bin").open("r+b") as file:
        for chunk in range(16):
            file.seek(chunk * MIB + 100)
            file.write(b"changed")
    await until_quiet(30)
    assert (b.work / "models/checkpoint-2/model.bin").read_bytes() == (second / "model.bin").read_bytes()
    assert received(b) - before < 2 * MIB


@on(a=TRAINER, b=WORKER, c=reader())
async def test_wait_without_delivered_completes_a_thin_copy(start, a, b, c) -> None:
    original = await save(a, "checkpoint-1")
    found = await b.peer.wait_for("models", "checkpoint-1")
    assert has_same_files(found.path, original)
    assert received(b) < sum(SIZES.values()) + MIB
    await restart(start, b)
    assert received(b) == 0
    assert tree(b) == paths("checkpoint-1")
    assert holders(a) == {"checkpoint-1/": ("a", "b", "c")}


@on(a=TRAINER, b=WORKER, c=reader())
async def test_wait_for_a_version_completes_a_thin_copy(start, a, b, c) -> None:
    original = await save(a, "checkpoint-1")
    await a.peer.pin("models/a/checkpoint-1/")  # The next version has the same content.
    await until_quiet(20)
    assert has_same_files((await b.peer.wait_for("models", "checkpoint-1", version=2)).path, original)
    assert tree(b) == paths("checkpoint-1")


@on(a=TRAINER, b=WORKER, c=reader())
async def test_pin_completes_a_thin_copy(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await b.peer.pin("models/a/checkpoint-1/")
    await until_quiet(30)
    assert holders(a) == {"checkpoint-1/": ("a", "b", "c")}


@on(a=TRAINER, b=WORKER, c=reader())
async def test_removed_pattern_completes_the_delivery(start, a, b, c) -> None:
    original = await save(a, "checkpoint-1")
    await restart(start, b, **reader())
    assert has_same_files(b.work / "models/checkpoint-1", original)
    assert received(b) <= 8 * MIB


@on(a=TRAINER, b=reader(), c=reader())
async def test_added_pattern_takes_the_file_out_of_the_delivery(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await restart(start, b, **WORKER)
    assert tree(b) == paths("checkpoint-1")


@on(a=TRAINER, b=WORKER)
async def test_file_that_all_readers_skip_gets_its_backup_copy(start, a, b) -> None:
    await save(a, "checkpoint-1")
    await until_quiet(30)
    assert tree(b) == paths("checkpoint-1")
    assert holders(a) == {"checkpoint-1/": ("a", "b")}


@on(a=TRAINER, b=WORKER, c=reader())
async def test_drain_of_the_only_holder_completes_a_thin_copy(start, a, b, c) -> None:
    original = await save(a, "checkpoint-1")
    await a.stop()
    assert (await c.peer.drain()).complete
    await c.stop()
    assert has_same_files((await b.peer.wait_for("models", "checkpoint-1")).path, original)


@on(a=TRAINER, b=WORKER, c=reader())
async def test_thin_copy_does_not_hold_up_a_drain(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await a.stop()
    await c.stop()
    assert (await b.peer.drain()).complete


@on(a=TRAINER, b=reader(exclude=["global_step*", "*.log"], link=True), c=reader())
async def test_link_rule_gets_a_copy_without_the_excluded_subfolder(start, a, b, c) -> None:
    small_files = {f"vocabulary/{number}.txt": 300_000 for number in range(8)}
    sizes = {"global_step1/states.pt": 4 * MIB, "model.bin": MIB, "train.log": 3 * MIB} | small_files
    await save(a, "checkpoint-1", sizes)
    assert tree(b) == paths("checkpoint-1", ["model.bin", *small_files])
    assert received(b) < 5 * MIB
    assert not problems(b)


@on(a=TRAINER, b=reader(exclude=["/*/*"]), c=reader())
async def test_folder_whose_files_are_all_excluded_does_not_arrive(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await restart(start, b)
    assert not (b.work / "models/checkpoint-1").exists() and received(b) == 0
    assert not problems(b)


@on(a=TRAINER, b=WORKER, c=reader())
async def test_part_is_recognised_after_the_data_folder_is_lost(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await b.stop()
    shutil.rmtree(b.data)
    await start(b)
    await save(a, "checkpoint-1", SIZES | {"model.bin": 1000})
    assert (b.work / "models/checkpoint-1/model.bin").stat().st_size == 1001
    assert not problems(b)


@on(a=TRAINER, b=WORKER | {"copies": 0})
async def test_thin_copy_comes_from_the_bucket(start, a, b) -> None:
    await add_bucket(start, a)
    await b.stop()
    b.settings["bucket"] = a.settings["bucket"]
    await save(a, "checkpoint-1")
    await trio.sleep(120)
    await a.stop()
    await start(b)
    await b.peer.wait_for("models", "checkpoint-1", delivered=True, timeout=300)
    assert tree(b) == paths("checkpoint-1")
    assert not list(b.data.rglob("optimizer.pt"))


@on(a=TRAINER, b=WORKER, c=reader())
async def test_only_writer_of_the_bucket_completes_its_thin_copy(start, a, b, c) -> None:
    await add_bucket(start, b)
    await save(a, "checkpoint-1")
    await trio.sleep(200)
    assert holders(b) == {"checkpoint-1/": ("(bucket)", "a", "b", "c")}
    assert not problems(b)


@on(a=TRAINER, b=WORKER | {"bandwidth": {"receive_bytes_per_second": MIB // 2}})
async def test_backup_copies_do_not_hold_up_the_weights(start, a, b) -> None:
    """The link carries the weights of each save, but not its optimizer state."""
    await until_quiet(20)
    lags = []
    for step in range(1, 13):
        write(a, f"checkpoint-{step}", SIZES | {"optimizer.pt": 24 * MIB})
        shutil.rmtree(a.work / f"models/checkpoint-{step - 3}", ignore_errors=True)
        await trio.sleep(15)
        steps = (int(folder.name.partition("-")[2]) for folder in b.work.glob("models/checkpoint-*"))
        lags.append(step - max(steps, default=0))
    assert max(lags) <= 1, str(lags)


@on(a=TRAINER, b=WORKER, c=reader())
async def test_damaged_thin_copy_is_repaired_without_the_skipped_file(start, a, b, c) -> None:
    original = await save(a, "checkpoint-1")
    await b.stop()
    shutil.rmtree(b.work / "models/checkpoint-1")
    [weights] = b.data.glob("replicas/models/a/checkpoint-1@*/model.bin")
    weights.write_bytes(bytes(weights.stat().st_size))
    await start(b)
    await b.peer.wait_for("models", "checkpoint-1", delivered=True, timeout=300)
    assert (b.work / "models/checkpoint-1/model.bin").read_bytes() == (original / "model.bin").read_bytes()
    assert received(b) < THIN_BYTES
    assert not list(b.data.glob("rescued/*"))


@on(a=TRAINER, b=WORKER | {"bandwidth": {"receive_bytes_per_second": MIB // 4}}, c=reader())
async def test_interrupted_download_resumes_without_the_skipped_file(start, a, b, c) -> None:
    await until_quiet(20)
    write(a, "checkpoint-1", SIZES | {"model.bin": 12 * MIB})
    while received(b) < 8 * MIB:
        await trio.sleep(1)
    await restart(start, b)
    await b.peer.wait_for("models", "checkpoint-1", delivered=True)
    assert tree(b) == paths("checkpoint-1")
    assert received(b) < 7 * MIB


@on(a=TRAINER, b=WORKER, c=reader())
async def test_worker_can_roll_back_a_folder_that_it_holds_thin(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await save(a, "checkpoint-1", SIZES | {"model.bin": 3 * MIB})
    await b.peer.rollback("models", "checkpoint-1/", to=1)
    await until_quiet(30)
    assert tree(b) == paths("checkpoint-1")
    assert tree(c) == paths("checkpoint-1", SIZES)
    for machine in (b, c):
        assert (machine.work / "models/checkpoint-1/model.bin").stat().st_size == SIZES["model.bin"] + 1


@on(a=TRAINER, b=WORKER | {"keep": [MODELS | {"newest": 1}]}, c=reader())
async def test_keep_evicts_a_thin_copy(start, a, b, c) -> None:
    for step in (1, 2):
        await save(a, f"checkpoint-{step}")
    await trio.sleep(900)
    assert not list(b.data.glob("replicas/models/a/checkpoint-1*"))
    assert received(b) < 2 * THIN_BYTES


@on(a=TRAINER, b=WORKER, c=reader())
async def test_version_is_lost_if_only_a_thin_copy_is_left(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await a.stop()
    await c.stop()
    await trio.sleep(900)
    assert [artifact.lost for artifact in b.peer.artifacts()] == [True]
    assert (await b.peer.wait_for("models", "checkpoint-1", delivered=True)).path
    assert len(await b.peer.wait_for_all("models")) == 1


@on(a=TRAINER, b=WORKER | {"storage_group": "nfs"}, c=WORKER | {"storage_group": "nfs"})
async def test_workers_on_one_disk_share_a_whole_download_and_show_their_part(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await until_quiet(30)
    assert tree(b) == tree(c) == paths("checkpoint-1")
    assert min(received(b), received(c)) == 0


# --- trainers that exclude a file -----------------------------------------------------------------

SENDS_WEIGHTS = TRAINER | {"share": [MODELS | {"mirror": True, "exclude": ["optimizer*"]}]}


@on(a=SENDS_WEIGHTS, b=SENDS_WEIGHTS)
async def test_later_save_of_another_trainer_sets_our_folder_aside_with_its_excluded_file(
    start, a, b
) -> None:
    await b.stop()
    write(b, "checkpoint-1", {"model.bin": 10, "optimizer_0.pt": 10})
    await start(b)
    await until_quiet(30)
    assert len(await b.peer.wait_for_all("models")) == 1
    shutil.rmtree(a.work / "models/checkpoint-1")
    await save(a, "checkpoint-1", {"model.bin": 20, "optimizer_0.pt": 20})
    await trio.sleep(200)
    assert (b.work / "models/checkpoint-1/model.bin").stat().st_size == 21
    assert [path.stat().st_size for path in b.work.rglob("optimizer_0.pt")] == [11]


@on(a=TRAINER | WORKER, b=TRAINER | WORKER, c=reader())
async def test_trainer_that_skips_keeps_its_own_files_and_publishes_no_delivery(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    await restart(start, b)
    assert tree(a) == paths("checkpoint-1", SIZES)
    assert tree(b) == paths("checkpoint-1")
    assert [artifact.origin for artifact in c.peer.artifacts()] == ["a"]
    assert len(await a.peer.wait_for_all("models")) == 1


@on(a=TRAINER, b=TRAINER | reader(exclude=["optimizer.pt"]), c=reader())
async def test_edit_of_a_checkpoint_without_its_optimizer_is_not_published(start, a, b, c) -> None:
    await save(a, "checkpoint-1")
    write(b, "checkpoint-1", {"config.json": 21})
    await trio.sleep(120)
    assert tree(c) == paths("checkpoint-1", SIZES)
    assert "this node skips" in str(problems(b))
    saved = write(b, "checkpoint-1", dict.fromkeys(SIZES, 50))
    await trio.sleep(120)
    assert (c.work / "models/checkpoint-1/optimizer.pt").read_bytes() == (saved / "optimizer.pt").read_bytes()
