"""Rule 7: a job whose ranks save to their own disks. Real peers with default settings, in virtual time.

Variants of which folder is a whole step are rows in `tests/content/test_steps.py`.
"""

import shutil
from random import Random

import pytest
import trio

from tests.helpers.mirrors.distributed_checkpoints import METADATA, SHARDS
from tests.helpers.mirrors.joint_job import READER, Job, models, warnings
from tests.helpers.mirrors.rank_files import listed, write
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, MODELS, Start, on, problems

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.release]
COMMITTER = MIRROR | {"share": [MODELS | {"mirror": True, "commits": True}]}


@pytest.mark.parametrize("folder", ["step-{}", *at_release("global_step{}")])
def test_step_appears_and_replaces_the_last_only_with_all_machines(tmp_path, folder):
    @on(a=MIRROR, b=MIRROR, c=READER)
    async def story(start: Start, a, b, c) -> None:
        job = Job(folder)
        await job.save(1, a, b)
        assert models(a) == models(b) == models(c) == job.files(1, 0, 1)
        await b.stop()
        await job.save(2, a, b, rest=90)
        assert models(c) == job.files(1, 0, 1)
        for machine in (a, c):
            assert f"{folder.format(2)}/ lacks the files of b" in problems(machine)["delivery_incomplete"]
        await start(b)
        await until_quiet(25)
        assert models(c) == job.files(2, 0, 1) and "delivery_incomplete" not in problems(c)
        await job.save(3, a, b)
        assert models(a) == models(c) == listed(c) == job.files(3, 0, 1)

    story(tmp_path)


@pytest.mark.essential
@on(a=MIRROR, b=MIRROR, c=MIRROR)
async def test_job_resumes_on_a_replacement_from_the_last_whole_step(start: Start, a, b, c) -> None:
    job = Job("checkpoint-{}")
    await c.stop()
    for step in (1, 2):
        await job.save(step, a, b)
    await b.stop()
    await job.save(3, a, None, rest=1)
    assert "checkpoint-3/ lacks the files of b" in (text := await warnings(a)) and "--set-aside" in text
    assert models(a) == job.files(2, 0, 1) + job.files(3, 0)
    await start(c)
    assert "--set-aside" not in await warnings(c)
    assert ".ringgossip-backup" in await warnings(a, set_aside=True)
    assert models(a) == models(c) == job.files(2, 0, 1)
    assert len(list(a.work.glob("models/.ringgossip-backup.*/model"))) == 1
    await job.save(3, None, c, rest=30)  # The files of the first attempt must not complete this one.
    assert models(a) == job.files(2, 0, 1)
    await job.save(3, a, None)
    await job.save(4, a, c)
    assert models(a) == models(c) == listed(a) == job.files(4, 0, 1)


@on(a=MIRROR, b=MIRROR, c=READER)
async def test_part_of_the_lost_machine_completes_no_repeated_step(start: Start, a, b, c) -> None:
    job = Job()
    await job.save(1, a, b)
    await job.save(2, a, None)
    await a.stop()
    (b.work / "models/step-2").mkdir()
    await b.peer.wait_for_all("models", set_aside=True)
    assert not (b.work / "models/step-2").exists()
    await job.save(2, None, b)
    assert models(c) == job.files(1, 0, 1)


@on(a=MIRROR, b=MIRROR | {"bandwidth": {"send_bytes_per_second": 100_000}}, c=READER)
async def test_step_whose_upload_was_cut_off_is_no_resume_point(start: Start, a, b, c) -> None:
    job = Job()
    await job.save(1, a, b)
    write(b, "step-2/state_1", Random(0).randbytes(9_000_000))
    await job.save(2, a, None, rest=10)
    await b.stop()
    # The others have yet to notice that it is gone.
    assert "no living node has the files of b in step-2/" in await warnings(a, set_aside=True, timeout=200)
    assert models(a) == models(c) == job.files(1, 0, 1)


@pytest.mark.parametrize("loses_its_author", [False, True])
def test_pointer_waits_for_its_step_and_is_taken_back_with_it(tmp_path, loses_its_author):
    @on(a=MIRROR, b=MIRROR, c=READER)
    async def story(start: Start, a, b, c) -> None:
        job = Job()
        for step, second in ((1, b), (2, b), (3, None)):
            await job.save(step, a, second, rest=0)
            write(a, "latest", b"step-%d" % step)
            await trio.sleep(70 if second is None else 20)
        assert (c.work / "models/latest").read_text() == "step-2"
        lost, survivor = (a, b) if loses_its_author else (b, a)
        await lost.stop()
        await survivor.peer.wait_for_all("models", set_aside=True)
        await trio.sleep(10)
        assert [(node.work / "models/latest").read_text() for node in (survivor, c)] == ["step-2"] * 2

    story(tmp_path)


@on(a=MIRROR, b=MIRROR, c=READER, d=READER)
async def test_smaller_job_is_held_up_for_one_step_and_ends_no_full_one(start: Start, a, b, c, d) -> None:
    job = Job()
    await d.stop()
    await job.save(1, a, b)
    await b.stop()
    await job.save(2, a)
    assert models(c) == job.files(1, 0, 1)
    for step in (3, 4, 5):
        await job.save(step, a)
    await start(d)
    assert "step-5/ has fewer files than step-1/" in await warnings(d)
    assert models(c) == models(d) == job.files(1, 0, 1) + job.files(2, 0) + job.files(5, 0)
    await a.peer.expire(a.work / "models")
    await until_quiet(25)
    assert listed(c) == job.files(5, 0)


@on(a=MIRROR, b=MIRROR, c=READER)
async def test_job_moves_to_one_machine_and_to_more_ranks_without_a_wait(start: Start, a, b, c) -> None:
    job = Job()
    await job.save(1, a, b)
    await b.stop()
    await job.save(2, a, a)
    assert models(c) == job.files(2, 0, 1)
    await start(b)
    await job.save(3, a, a, b)
    await job.save(4, a, a, b)
    assert models(c) == job.files(4, 0, 1, 2)


@on(a=MIRROR, b=MIRROR, c=READER)
async def test_trainers_with_like_names_wait_for_nobody(start: Start, a, b, c) -> None:
    job = Job("global_step{}")
    for machine in (a, b):
        await job.save(1, machine, rest=0)
    await until_quiet(25)
    await job.save(2, a)
    assert {*job.files(2, 0)} <= {*models(c)} and "global_step2/" in listed(c)


@on(a=MIRROR, b=MIRROR, c=READER)
async def test_trainer_that_takes_over_a_run_rotates_its_files(start: Start, a, b, c) -> None:
    write(a, "run-1/step-1")
    await until_quiet()
    await a.stop()
    for step in (2, 3):
        write(b, f"run-1/step-{step}")
        (b.work / f"models/run-1/step-{step - 1}").unlink()
        await until_quiet(25)
    assert models(c) == ["run-1/step-3"]


@on(a=MIRROR, b=MIRROR)
async def test_last_machine_gets_its_own_share_back_after_a_restart(start: Start, a, b) -> None:
    job = Job()
    await job.save(1, a, b)
    await job.save(2, a, None, rest=50)  # The other machine is still saving.
    await b.stop()
    await trio.sleep(30)
    await a.stop()
    await start(a)
    await a.peer.wait_for_all("models", set_aside=True)
    assert models(a) == job.files(1, 0, 1)


@on(a=MIRROR, b=MIRROR)
async def test_distributed_checkpoint_without_its_metadata_is_set_aside(start: Start, a, b) -> None:
    write(a, f"step-1/{SHARDS[0]}")
    write(b, f"step-1/{SHARDS[1]}")
    write(a, "step-1/.metadata", METADATA)
    await until_quiet(40)
    await b.stop()
    write(a, f"step-2/{SHARDS[0]}")
    await a.peer.wait_for_all("models", set_aside=True)
    assert models(a) == [f"step-1/{file}" for file in (".metadata", *SHARDS)]


@on(a=MIRROR, b=MIRROR, c=READER | {"bandwidth": {"receive_bytes_per_second": 100_000}})
async def test_slow_reader_always_has_one_whole_step(start: Start, a, b, c) -> None:
    job = Job()
    await job.save(1, a, b)
    for step in range(2, 9):
        await job.save(step, a, None, rest=0)
        write(b, f"step-{step}/state_1", Random(step).randbytes(2_000_000))
        shutil.rmtree(b.work / f"models/step-{step - 1}")
        for _ in range(10):
            await trio.sleep(1)
            assert any({*job.files(whole, 0, 1)} <= {*models(c)} for whole in range(1, 9))
    await trio.sleep(90)
    assert models(c) == job.files(8, 0, 1)


@on(a={"share": [{"kind": "models"}]}, b={"share": [{"kind": "models"}]}, c=READER)
async def test_folders_of_a_plain_share_merge_too(start: Start, a, b, c) -> None:
    job = Job("checkpoint_{}")
    await job.save(1, a, b, rest=40)
    assert models(c) == job.files(1, 0, 1)


@on(a=MIRROR, b=MIRROR, c=MIRROR)
async def test_steps_that_follow_each_other_quickly_leave_at_once(start: Start, a, b, c) -> None:
    job = Job()
    await c.stop()
    for step in range(1, 11):
        await job.save(step, a, b, rest=2)
    assert any({*job.files(step, 0, 1)} <= {*models(b)} for step in (8, 9, 10))  # not only after a minute
    await trio.sleep(30)
    # Depending on a race, the deletions of early steps that never became whole are held back.
    await a.peer.expire(a.work / "models")
    await b.stop()
    await start(c)
    await c.peer.wait_for_all("models")
    await job.save(11, a, c, rest=4.5)  # less than the settle time
    assert {*job.files(11, 0, 1)} <= {*models(a)}


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("has_link", [True, *at_release(False)])
def test_last_of_two_machines_gets_the_whole_step_and_its_link_back(tmp_path, commits, has_link):
    trainer = COMMITTER if commits else MIRROR

    @on(a=trainer, b=trainer)
    async def story(start: Start, a, b) -> None:
        job, link = Job(), a.work / "models/LATEST"
        for step, machines in (1, (a, b)), (2, (a, b)), (3, (a,)):
            if b not in machines:
                await b.stop()
            await job.save(step, *machines, rest=0)
            if has_link:
                link.unlink(missing_ok=True)
                link.symlink_to(f"step-{step}")
            for machine in machines if commits else ():
                await machine.peer.commit(machine.work / "models")
            await trio.sleep(25)
        await a.stop()
        await start(a)
        await a.peer.wait_for_all("models", set_aside=True)
        assert [name for name in models(a) if "LATEST" not in name] == job.files(2, 0, 1)
        if has_link:
            assert str(link.readlink()) == "step-2"

    story(tmp_path)


@on(a=COMMITTER, b=COMMITTER)
async def test_only_the_last_two_steps_keep_the_copies_of_their_commits(start: Start, a, b) -> None:
    for step in range(1, 6):
        for rank, machine in enumerate((a, b)):
            write(machine, f"step-{step}/state_{rank}", f"step {step} of {machine.name}".encode())
        for machine in a, b:
            await machine.peer.commit(machine.work / "models")
        await trio.sleep(25)
    stored = {path.read_bytes() for path in (a.data / "commits").rglob("*") if path.is_file()}
    own = {step: (a.work / f"models/step-{step}/state_0").read_bytes() for step in range(1, 6)}
    assert [step for step, content in own.items() if content in stored] == [4, 5]
