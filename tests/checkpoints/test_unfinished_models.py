"""A step reaches a reader only when its model is whole. Real peers with default settings, in virtual time.

Variants of which names are unfinished are rows in `tests/checkpoints/rules/test_unfinished_models.py`.
"""

import os

import pytest
import trio

from tests.helpers.mirrors.companion_files import always
from tests.helpers.mirrors.mirror_run import Run, files, on_peers, write
from tests.helpers.mirrors.rank_files import write as write_on
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, Start, on, problems, tree

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SHARDS = [f"model-0000{number}-of-00002.bin" for number in (1, 2)]
INDEX = "model.bin.index.json"
LONG = 70  # seconds, after which a save no longer waits for a usual file


def paths(folder: str, *names: str) -> list[str]:
    return [f"{folder}/{name}" for name in names]


async def write_index(run: Run, folder: str) -> None:
    await write(run, f"{folder}/{INDEX}", b"{}")


@pytest.mark.parametrize("folder", ["step-{}", "global_step{}"])
def test_step_appears_only_with_all_its_shards_and_their_index(tmp_path, folder):
    @on_peers()
    async def story(run: Run) -> None:
        whole: set[str] = set()
        for step in map(folder.format, (1, 2)):
            await run.save(*paths(step, "config", SHARDS[0]), rest=LONG if whole else 8)
            assert files(run) == whole
            assert not whole or f"lacks {step}/{SHARDS[1]}" in run.problem("not_published")
            await run.save(*paths(step, SHARDS[1]), rest=8)
            assert files(run) == whole
            await write_index(run, step)
            whole |= {*paths(step, "config", *SHARDS, INDEX)}
            assert files(run) == whole

    story(tmp_path)


@on_peers()
async def test_killed_save_delays_no_later_step(run: Run) -> None:
    await run.save(*paths("step-1", "config", SHARDS[0]), rest=8)
    await run.save(*paths("step-2", "config", *SHARDS), rest=0)
    await write_index(run, "step-2")
    assert files(run) == {*paths("step-2", "config", *SHARDS, INDEX)}


@on_peers()
async def test_first_save_of_over_a_minute_is_one_save(run: Run) -> None:
    await run.save("step-1/config", rest=0)
    for number in range(1, 19):
        await run.save(f"step-1/model-{number:05}-of-00018.bin", rest=4)
    assert not files(run) and not run.problem("not_published")
    write_on(run.a, f"step-1/{INDEX}", b"{}")
    await always(lambda: len(files(run)) in (0, 20), 15)
    assert len(files(run)) == 20


@pytest.mark.parametrize(("working_name", "first_judged"), [("tmp-rank{}.bin", 1), ("gathered{}.bin", 2)])
def test_step_does_not_appear_while_its_ranks_are_to_be_renamed(tmp_path, working_name, first_judged):
    @on_peers()
    async def story(run: Run) -> None:
        for number in (1, 2):
            step = f"step_{number}"
            await run.save(f"{step}/config", rest=0)
            for rank in (0, 1):
                await run.save(f"{step}/{working_name.format(rank)}", size=100 + rank, rest=8)
            assert number < first_judged or step not in run.delivered()
            for rank, shard in enumerate(SHARDS):
                (run.folder / step / working_name.format(rank)).rename(run.folder / step / shard)
            await write_index(run, step)
        assert {path for path in files(run) if "step_2" in path} == {*paths(step, "config", *SHARDS, INDEX)}

    story(tmp_path)


@on(a=MIRROR, b=MIRROR, c={"deliver": [MODELS]})
async def test_machines_that_each_write_one_shard_do_not_wait_for_each_other(start: Start, a, b, c) -> None:
    for step in ("step-1", "step-2"):
        write_on(a, f"{step}/{SHARDS[0]}")
        write_on(a, f"{step}/{INDEX}", b"{}")
        await trio.sleep(8)
        assert not (c.work / "models" / step).exists()
        write_on(b, f"{step}/{SHARDS[1]}")
        await until_quiet()
        assert {*paths(f"models/{step}", *SHARDS, INDEX)} <= {*tree(c)}


@pytest.mark.parametrize("written", [None, [], ["config.json"], ["config.json", "optimizer.bin"]])
def test_link_that_moves_to_a_save_under_way_keeps_its_earlier_copy(tmp_path, written):
    @on_peers()
    async def story(run: Run) -> None:
        link = run.folder / "last"
        link.symlink_to("step_1")
        await run.save("step_1/model.bin", "step_1/optimizer.bin", rest=0)
        await write(run, "step_1/config.json", b"{}")
        if written is not None:
            (run.folder / "step_2").mkdir()
        for name in written or ():
            write_on(run.a, f"step_2/{name}", b"{}")
        link.unlink()
        link.symlink_to("step_2")
        moved_at = max([link.lstat().st_mtime, *(file.stat().st_mtime for file in link.glob("*"))]) + 1
        os.utime(link, (moved_at, moved_at), follow_symlinks=False)
        await always(lambda: "last/model.bin" in files(run), 30)
        await run.save("step_2/model.bin", "step_2/optimizer.bin", rest=0)
        await write(run, "step_2/config.json", b"{}")
        assert (run.b.inbox / "models/last/model.bin").read_bytes() == (link / "model.bin").read_bytes()

    story(tmp_path)


@on_peers()
async def test_save_in_fewer_shards_is_sent_at_once_and_without_a_warning(run: Run) -> None:
    for step, count in enumerate((4, 4, 4, 4, 3)):
        shards = [f"model-{number + 1:05}-of-{count:05}.bin" for number in range(count)]
        await run.save(*paths(f"step-{step}", "config", *shards), rest=0)
        write_on(run.a, f"step-{step}/{INDEX}", b"{}")
        await trio.sleep(3 if count == 3 else 10)
    assert {*paths("step-4", *shards, INDEX)} <= files(run)
    assert problems(run.a).keys() == {"cluster_too_small"}


@on_peers()
async def test_killed_save_in_fewer_shards_names_the_missing_one(run: Run) -> None:
    await run.save(*paths("policy", *SHARDS), rest=0)
    await write_index(run, "policy")
    await run.save(*(f"policy/model-0000{number}-of-00003.bin" for number in (1, 2)), rest=LONG)
    assert "lacks policy/model-00003-of-00003.bin" in run.problem("not_published")
