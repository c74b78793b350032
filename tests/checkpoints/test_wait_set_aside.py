"""`wait --set-aside` ends nothing in doubt, and `wait` names what is not whole. Real peers, virtual time."""

import shutil
from unittest.mock import patch

import pytest
import trio

from ringgossip.bucket.backend import BucketError
from ringgossip.bucket.folder import FolderBackend
from ringgossip.errors import OperationFailed, TimedOut
from tests.helpers.mirrors.distributed_checkpoints import METADATA, SHARDS
from tests.helpers.mirrors.joint_job import READER, Job, models, warnings
from tests.helpers.mirrors.rank_files import listed, write
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.bucket_restores import add_bucket, restore
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR, Start, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
JOB = Job()


async def save(step: int, *machines: Machine | None, latest: bytes = b"") -> None:
    """Keep the earlier steps. The first machine writes `latest`."""
    for rank, machine in enumerate(machines):
        for name in JOB.files(step, rank) if machine else ():
            write(machine, name, f"{name} {trio.current_time()}".encode())
    if latest:
        write(machines[0], "latest", latest)
    await until_quiet(25)


async def lose_all(first: Machine, *others: Machine) -> None:
    for machine in (first, *others):
        await machine.stop()
    restore(first)
    shutil.rmtree(first.work / "models")
    (first.work / "models").mkdir()


def outage(prefix: str = ""):
    """Make the bucket fail from the first read of a key with this prefix on."""
    failed = []

    def failing(method):
        def call(backend, key, *arguments, **options):
            if failed or key.startswith(prefix):
                failed.append(key)
                raise BucketError("it is down")
            return method(backend, key, *arguments, **options)

        return call

    return patch.multiple(
        FolderBackend,
        **{name: failing(getattr(FolderBackend, name)) for name in ("get", "list", "size", "put")},
    )


@pytest.mark.essential
@on(a=MIRROR, b=MIRROR)
async def test_steps_in_a_bucket_that_fails_are_not_ended(start: Start, a, b) -> None:
    await add_bucket(start, a)
    for step in (1, 2):
        await save(step, a, b)
    await lose_all(a, b)
    a.settings["seeds"] = []  # A node that has yet to reach its seeds takes nothing for lost.
    with outage("files/"):
        await start(a)
        await trio.sleep(90)
        with pytest.raises(OperationFailed, match="only the bucket has"):
            await warnings(a, set_aside=True)
    assert listed(a) == JOB.files(1, 0, 1) + JOB.files(2, 0, 1)


@on(a=MIRROR, b=MIRROR)
async def test_partial_step_stays_until_the_bucket_is_read(start: Start, a, b) -> None:
    await add_bucket(start, a)
    await save(1, a, b)
    await b.stop()
    await save(2, a, None)
    await a.stop()
    with outage():
        await start(a)
        with pytest.raises(OperationFailed, match="nothing is set aside"):
            await warnings(a, set_aside=True)
    assert models(a) == listed(a) == JOB.files(1, 0, 1) + JOB.files(2, 0)


@on(a=MIRROR, b=MIRROR, c=MIRROR, d={"receive": ["files"]})
async def test_steps_whose_holders_are_all_down_are_not_ended(start: Start, a, b, c, d) -> None:
    await c.stop()
    for step in (1, 2):
        await save(step, a, b)
    await a.stop()
    await b.stop()
    await start(c)
    await trio.sleep(90)
    with pytest.raises((OperationFailed, TimedOut)):
        await warnings(c, set_aside=True)
    assert listed(c) == JOB.files(1, 0, 1) + JOB.files(2, 0, 1)


@on(a=MIRROR, b=MIRROR)
async def test_restored_machine_ends_the_share_of_one_that_it_never_met(start: Start, a, b) -> None:
    await add_bucket(start, a)
    await save(1, a, b)
    await save(2, None, b)
    await lose_all(a, b)
    for set_aside in (True, False):
        await start(a)
        await warnings(a, set_aside=set_aside)
        assert listed(a) == JOB.files(1, 0, 1)
        await a.peer.hand_over()
        await lose_all(a)


@on(a=MIRROR, b=MIRROR)
async def test_part_of_a_machine_that_has_just_died_is_ended(start: Start, a, b) -> None:
    await save(1, a, b)
    write(a, "step-2/model")
    await save(2, None, b)
    await trio.sleep(60)
    await b.stop()
    await warnings(a, set_aside=True, timeout=200)
    assert listed(a) == JOB.files(1, 0, 1)


@pytest.mark.parametrize("has_reader", [False, *at_release(True)])
def test_pointer_goes_back_and_follows_the_repeated_step(tmp_path, has_reader):
    @on(a=MIRROR, b=MIRROR, c=MIRROR, d=READER)
    async def story(start: Start, a, b, c, d) -> None:
        for absent in [c] if has_reader else [c, d]:
            await absent.stop()
        for step in (8, 9):
            await save(step, a, b, latest=b"step-%d" % step)
        await b.stop()
        await save(10, a, None, latest=b"step-10")
        await start(c)
        assert "latest is back" in await warnings(a, set_aside=True)
        await until_quiet()  # The new record travels.
        assert not await warnings(c, set_aside=True)
        assert [(node.work / "models/latest").read_text() for node in (a, c)] == ["step-9"] * 2
        await save(10, a, c, latest=b"step-10")
        assert (c.work / "models/latest").read_text() == "step-10"

    story(tmp_path)


@on(a=MIRROR, b=MIRROR, c=MIRROR)
async def test_every_machine_warns_of_a_file_that_cannot_go_back(start: Start, a, b, c) -> None:
    await c.stop()
    await save(1, a, b, latest=b"first")
    await b.stop()
    await save(2, a, None, latest=b"second")
    await start(c)
    for machine in (a, c):
        assert "latest was saved with step-2/" in await warnings(machine, set_aside=True)


@on(a=MIRROR, b=MIRROR)
async def test_pointer_that_has_left_with_a_whole_and_a_broken_step_is_reported(start: Start, a, b) -> None:
    await save(1, a, b, latest=b"step-1")
    await save(2, None, b)
    await b.stop()
    for name in (*JOB.files(2, 0), *JOB.files(3, 0)):
        write(a, name)
    await save(3, a, None, latest=b"step-3")
    assert "latest was saved with step-3/" in await warnings(a, set_aside=True)


@on(a=MIRROR, b=MIRROR)
async def test_smaller_step_is_reported_however_many_follow_the_last_full_one(start: Start, a, b) -> None:
    await save(1, a, b)
    for step in (2, 3, 4):
        await save(step, a, None)
    assert "step-4/ has fewer files than step-1/" in await warnings(a)


@on(a=MIRROR, b=MIRROR)
async def test_step_without_a_file_of_the_last_one_names_it(start: Start, a, b) -> None:
    write(a, "step-1/scores")
    await save(1, a, b)
    await save(2, a, b)
    assert "lacks files like step-1/scores" in await warnings(a)


@on(a=MIRROR, b=MIRROR)
async def test_deleted_step_comes_back_with_a_warning_until_it_is_expired(start: Start, a, b) -> None:
    for step in (1, 2):
        await save(step, a, b)
    await trio.sleep(70)
    for is_expired in (False, True):
        for machine in (a, b):
            shutil.rmtree(machine.work / "models/step-2")
        await until_quiet()
        for machine in (a, b) if is_expired else ():
            await machine.peer.expire(machine.work / "models")
        await until_quiet()
        for machine in (a, b):
            assert ("step-2/ was deleted here" in await warnings(machine)) != is_expired
    assert models(a) == models(b) == JOB.files(1, 0, 1)


@pytest.mark.parametrize(
    ("folder", "remains"),
    [
        ("checkpoint-{}", {"model": b"x"}),
        ("step-{}", {"model": b"x", "trainer_state.json": b'{"step": 1'}),
        ("s{}", {}),
    ],
)
def test_killed_save_of_one_machine_is_named_but_never_moved(tmp_path, folder, remains):
    @on(a=MIRROR)
    async def story(start: Start, a) -> None:
        for step in (8, 9):
            write(a, f"{folder.format(step)}/model")
            write(a, f"{folder.format(step)}/trainer_state.json", b"{}")
            await until_quiet()
        (killed := a.work / "models" / folder.format(10)).mkdir()
        for name, content in remains.items():
            write(a, f"{killed.name}/{name}", content)
        for set_aside in (False, True):
            assert f"move {killed} away" in await warnings(a, set_aside=set_aside)
        assert killed.exists()

    story(tmp_path)


@on(a=MIRROR, b=MIRROR)
async def test_link_to_a_joint_step_travels_with_it(start: Start, a, b) -> None:
    for step in (1, 2):
        write(a, f"step-{step}/{SHARDS[0]}")
        write(b, f"step-{step}/{SHARDS[1]}")
        write(a, f"step-{step}/.metadata", METADATA)
        (a.work / "models/last").unlink(missing_ok=True)
        (a.work / "models/last").symlink_to(f"step-{step}")
        await until_quiet(40)
        assert {f"step-{step}/{file}" for file in (".metadata", *SHARDS)} <= {*models(b)}
    assert (b.work / "models/last").readlink().name == "step-2" and not await warnings(a)
