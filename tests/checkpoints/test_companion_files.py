"""A mirror keeps checksum files, pointers and shards in step with their models."""

from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.folders.writing import delivery
from tests.helpers.mirrors.companion_files import (
    INDEX,
    LARGE,
    SHARDS,
    SLOW,
    always,
    checksum,
    loaded,
    read,
    save_shards,
    save_with_checksum,
    write,
)
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, everything, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@on_peers(bandwidth=SLOW)
async def test_checksum_changes_with_its_model_and_keeps_its_own_name(run: Run) -> None:
    await save_with_checksum(run, "best", 100)
    await until_quiet(REST)
    digest = await save_with_checksum(run, "best", LARGE)
    await always(lambda: read(run, "best.sha256") in (b"", checksum(read(run, "best"))))
    assert read(run, "best.sha256") == digest
    for delivered in (False, True):
        found = await run.b.peer.wait_for("models", "best.sha256", timeout=5, delivered=delivered)
        assert Path(found.path).read_bytes() == digest
    assert not run.b.peer.status()["delivered"]["files"]


@on_peers()
async def test_rollback_brings_back_the_checksum_too(run: Run) -> None:
    first = await save_with_checksum(run, "best", 100)
    await until_quiet(REST)
    await save_with_checksum(run, "best", 200)
    await until_quiet(REST)
    await run.a.peer.rollback("models", "best", to=1)
    await until_quiet(REST)
    assert read(run, "best.sha256") == checksum(read(run, "best")) == first


@on_peers(has_trash=False)
async def test_checksums_rotate_with_their_checkpoints(run: Run) -> None:
    for step in (1, 2, 3):
        await save_with_checksum(run, f"step-{step}", 100)
        await run.save(delete=f"step-{step - 1} step-{step - 1}.sha256" if step > 1 else "")
    assert run.delivered() == {"step-3", "step-3.sha256"}
    assert not list(run.b.disk.rglob("step-1*"))


@on_peers(share=[{"kind": "models", "mirror": True, "exclude": ["*.sha256"]}])
async def test_excluded_checksum_stays_on_its_machine(run: Run) -> None:
    await save_with_checksum(run, "best", 100)
    await until_quiet(REST)
    assert run.delivered() == {"best"}


@on_peers(bandwidth=SLOW)
async def test_latest_waits_for_the_checkpoint_that_it_names(run: Run) -> None:
    for step, size in ((1, 100), (2, LARGE)):
        await run.save(f"iter_000000{step}/weights", size=size, rest=0.1)
        await write(run.folder, "latest_checkpointed_iteration.txt", b"%d\n" % step)
        await write(run.folder, "latest", b"iter_000000%d" % step)
        await always(lambda: read(run, "latest").decode() in {"", *run.delivered()})
    assert read(run, "latest") == b"iter_0000002"


@on_peers()
async def test_checkpoint_that_latest_names_can_still_change(run: Run) -> None:
    await run.save("global_step1/weights", rest=0.1)
    await write(run.folder, "latest", b"global_step1")
    await write(run.folder, "latest_loss", b"0.25")
    await until_quiet(REST)
    await run.save("global_step1/results")
    assert read(run, "global_step1/results") and read(run, "latest_loss")


@on_peers(bandwidth=SLOW)
async def test_shards_change_together_under_their_own_names(run: Run) -> None:
    await save_shards(run, 100, 100)
    await until_quiet(REST)
    await save_shards(run, 200, LARGE)
    await always(lambda: loaded(run) == (100, 100), 15)
    await always(lambda: loaded(run) in ((100, 100), None, (200, LARGE)), 30)
    assert loaded(run) == (200, LARGE)
    assert run.listed() == {*SHARDS, INDEX} and not run.b.peer.status()["delivered"]["files"]


@on_peers()
async def test_interrupted_save_changes_no_shard_until_the_index_is_touched(run: Run) -> None:
    await save_shards(run, 100, 100)
    await until_quiet(REST)
    await save_shards(run, 200, index=False)
    for machine in (run.a, run.b):
        await machine.stop(cleanly=True)
        await run.nursery.start(machine.run)
        await until_quiet(REST)
    assert loaded(run) == (100, 100)
    assert f"touch {INDEX}" in run.problem("not_published")
    await save_shards(run)
    await until_quiet(REST)
    assert loaded(run) == (200, 100)


@on_peers()
async def test_all_shards_may_be_replaced_without_their_index(run: Run) -> None:
    for size in (100, 200):
        await save_shards(run, size, size, index=size == 100)
        await until_quiet(REST)
    assert loaded(run) == (200, 200)


@on_peers()
async def test_index_is_away_while_a_shard_cannot_be_replaced(run: Run) -> None:
    await save_shards(run, 100, 100)
    await until_quiet(REST)
    await write(run.b.inbox / "models", SHARDS[1], b"modified")
    await save_shards(run, 200, 200)
    await until_quiet(REST)
    assert loaded(run) is None
    (run.b.inbox / "models" / SHARDS[1]).unlink()
    await trio.sleep(60)
    assert loaded(run) == (200, 200)


def test_old_save_loads_while_the_new_shards_are_copied(tmp_path, monkeypatch):
    @on_peers()
    async def story(run: Run) -> None:
        def copy_file(source: Path, *more):
            if not source.name.endswith(".json"):
                meanwhile.append(loaded(run))
            return copy(source, *more)

        await save_shards(run, 100, 100)
        await until_quiet(REST)
        meanwhile, copy = [], delivery.copy_file
        monkeypatch.setattr(delivery, "copy_file", copy_file)
        await save_shards(run, LARGE, LARGE)
        await until_quiet(REST)
        assert meanwhile == [(100, 100), (100, 100)] and loaded(run) == (LARGE, LARGE)

    story(tmp_path)


async def save_pretrained(folder: Path, number: int, *sizes: int) -> None:
    """Save new files, each of which begins with the number of the save."""
    for old in folder.glob("best/*-of-*"):
        old.unlink()
    for shard, size in enumerate(sizes, 1):
        name = f"best/model-{shard:05}-of-{len(sizes):05}.bin"
        await write(folder, name, bytes([number]) + Random(f"{name}{number}").randbytes(size))
    await write(folder, INDEX, b"%05d" % len(sizes))


def saves_in(folder: Path) -> list[int]:
    shards = sorted(folder.glob(f"best/*-of-{(folder / INDEX).read_text()}.bin"))
    return [shard.read_bytes()[0] for shard in shards]


@on_peers(bandwidth={"send_bytes_per_second": 40_000})
async def test_shards_advance_although_saves_outrun_the_link(run: Run) -> None:
    for number in range(1, 30):
        await save_pretrained(run.folder, number, *[150_000] * 6)
        await trio.sleep(7)
        saves = saves_in(run.b.inbox / "models") if read(run, INDEX) else [0]
        if saves[0] > 1:
            break
    assert saves == [saves[0]] * 6 and saves[0] > 1


@on(a={"share": [MODELS | {"mirror": True}], "bandwidth": SLOW}, b={}, c={"deliver": [MODELS]})
async def test_new_node_gets_the_last_whole_save_after_a_lost_upload(start: Start, a, b, c) -> None:
    await c.stop(cleanly=True)
    c.settings["repair_after_seconds"] = 30  # Until then, `wait` expects the trainer back.
    for number, size in ((1, 100), (2, 2 * LARGE)):
        await save_pretrained(a.work / "models", number, 100, size)
        await until_quiet()
    await a.stop()
    await trio.sleep(60)
    await start(c)
    await everything(c)
    assert saves_in(c.work / "models") == [1, 1]


@on(
    a={"share": [MODELS | {"mirror": True}]},
    b={},
    c={"deliver": [MODELS], "bandwidth": {"receive_bytes_per_second": 100_000}},
)
async def test_old_shards_stay_until_a_save_with_more_of_them_is_whole(start: Start, a, b, c) -> None:
    for number, sizes in ((1, (100, 100)), (2, (100, 100, 2 * LARGE))):
        await save_pretrained(a.work / "models", number, *sizes)
        await until_quiet()
    assert saves_in(c.work / "models") == [1, 1]
    await trio.sleep(90)
    assert saves_in(c.work / "models") == [2, 2, 2]


@on_peers()
async def test_rollback_of_the_index_brings_back_its_shards_until_the_next_save(run: Run) -> None:
    for size in (100, 200):
        await save_shards(run, size, size)
        await until_quiet(REST)
    await run.a.peer.rollback("models", INDEX, to=1)
    await until_quiet(REST)
    assert loaded(run) == (100, 100)
    await run.a.stop(cleanly=True)
    await run.nursery.start(run.a.run)
    await until_quiet(REST)
    assert loaded(run) == (100, 100)
    await save_shards(run, 300, 300)
    await until_quiet(REST)
    assert loaded(run) == (300, 300)


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS]})
async def test_earlier_pointers_and_indexes_do_not_fail_a_drain(start: Start, a, b) -> None:
    for step in (1, 2):
        await save_pretrained(a.work / "models", step, 100, 100)
        await write(a.work / "models", f"step-{step}", b"weights %d" % step)
        await write(a.work / "models", "latest", b"step-%d" % step)
        await until_quiet()
    assert (await b.peer.drain(30)).complete
