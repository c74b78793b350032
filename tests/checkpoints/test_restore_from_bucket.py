"""Whatever a bucket has when all machines are lost, a restored one gets whole saves. In virtual time."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.bucket.backend import BucketError
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.rules.fetches import Fetches
from ringgossip.bucket.rules.jobs import Failed, FailureSource, Upload
from ringgossip.bucket.rules.uploads import Uploads
from ringgossip.errors import TimedOut
from ringgossip.protocol.core import UseBucket
from tests.helpers.mirrors.joint_job import READER, models
from tests.helpers.mirrors.rank_files import listed, write
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.bucket_restores import add_bucket, restore
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.scenarios import MIRROR, Start, on, problems

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SHARES = (["model", "state_0"], ["state_1"])


def step(number: int) -> list[str]:
    return [f"step-{number}/{name}" for share in SHARES for name in share]


async def save(number: int, *machines: Machine, latest: bool = False, keeps: int = 1) -> None:
    """`machines` has that of each rank."""
    for machine, share in zip(machines, SHARES, strict=True):
        for name in share:
            write(machine, f"step-{number}/{name}")
    if latest:
        write(machines[0], "latest", f"step-{number}".encode())
    for machine in machines:
        shutil.rmtree(machine.work / f"models/step-{number - keeps}", ignore_errors=True)
    await trio.sleep(9)


class Line:
    """Holds up the uploads that `is_slow` selects. They keep their slots, as on a slow link."""

    def __init__(self, writer: Machine, is_slow: Callable[[Upload], bool]) -> None:
        self._writer = writer
        self.is_slow = is_slow
        self.stuck: list[UseBucket] = []

    @contextmanager
    def installed(self) -> Iterator[Line]:
        run = Uploads._run

        def run_unless_slow(uploads: Uploads, job, now: float) -> list:
            out = run(uploads, job, now)
            if not (isinstance(job, Upload) and self.is_slow(job)):
                return out
            self.stuck += out
            return []

        with patch.object(Uploads, "_run", run_unless_slow):
            yield self

    async def finish(self) -> None:
        """Complete the uploads that have begun."""
        begun, self.stuck = self.stuck, []
        self._writer.peer._engine.perform(begun)
        await trio.sleep(2)

    def fail(self) -> None:
        engine = self._writer.peer._engine
        begun, self.stuck = self.stuck, []
        for effect in begun:
            failure = Failed(FailureSource.BUCKET, "it is down")
            engine.perform(engine.core.bucket_done(effect.ticket, failure, trio.current_time()))


async def begin(start: Start, writer: Machine, prune: bool = False) -> None:
    await add_bucket(start, writer, prune)
    await trio.sleep(15)  # A peer that is alone does not publish at once.


def slow(writer: Machine, *names: str):
    def is_slow(job: Upload) -> bool:
        return job.record.name.endswith(names) and not job.record.withdrawn

    return Line(writer, is_slow).installed()


async def lose_and_restore(start: Start, first: Machine, *others: Machine, timeout: float = 200) -> list[str]:
    """Return the files that `wait --all --delivered` names on an empty machine with the keys of `first`."""
    for machine in (first, *others):
        await machine.stop()
    restore(first)
    shutil.rmtree(folder := first.work / "models")
    folder.mkdir()
    await start(first)
    found = await first.peer.wait_for_all("models", timeout=timeout)
    return sorted(str(Path(artifact.path).relative_to(folder)) for artifact in found)


# --- one machine ----------------------------------------------------------------------------------


@on(a=MIRROR, b=READER)
async def test_step_that_the_bucket_has_in_part_is_not_delivered(start: Start, a, b) -> None:
    await b.stop()
    await begin(start, a)
    await save(1, a, a)
    with slow(a, "state_1"):
        await save(2, a, a)
        assert await lose_and_restore(start, a) == step(1)
    await start(b)
    await trio.sleep(100)
    assert models(a) == models(b) == step(1)
    assert "step-2" in problems(a)["delivery_incomplete"]
    await save(2, a, a)
    await trio.sleep(15)
    assert set(step(2)) <= set(models(b))


@on(a=MIRROR)
async def test_part_of_a_step_does_not_overtake_a_whole_one_that_is_slow_to_fetch(start: Start, a) -> None:
    await begin(start, a)
    await save(1, a, a)
    decide = Fetches._decide
    with slow(a, "state_1"):
        await save(2, a, a)
        arrives_at = trio.current_time() + 120

        def decide_late(fetches: Fetches, key_hash: bytes, now: float) -> list:
            if now < arrives_at and fetches._catalog.with_key_hash(key_hash).name.startswith("step-1"):
                fetches._deadlines.set(("", key_hash), arrives_at)
                return []
            return decide(fetches, key_hash, now)

        with patch.object(Fetches, "_decide", decide_late):
            await lose_and_restore(start, a)
    assert models(a) == step(1)


@on(a=MIRROR)
async def test_restored_weights_do_not_go_ahead_of_their_optimizer_later(start: Start, a) -> None:
    async def overwrite(text: str) -> None:
        for name in ("model", "optimizer"):
            write(a, name, f"{text} {name}".encode())
        await trio.sleep(9)

    await begin(start, a)
    await overwrite("old")
    with slow(a, "optimizer"):
        await overwrite("new")
        await lose_and_restore(start, a)
    await trio.sleep(100)
    assert (a.work / "models/model").read_text() == "old model"


@on(a=MIRROR)
async def test_any_step_that_a_slow_bucket_completes_has_its_latest(start: Start, a) -> None:
    await begin(start, a)
    await save(1, a, a, latest=True)
    with slow(a, "state_1") as line:
        for number in range(2, 7):
            await save(number, a, a, latest=True, keeps=9)
        line.stuck = [upload for upload in line.stuck if upload.job.record.name == "step-4/state_1"]
        await line.finish()
        assert await lose_and_restore(start, a) == ["latest", *step(1), *step(4)]
    assert (a.work / "models/latest").read_text() == "step-4"


@on(a=MIRROR)
async def test_drain_waits_for_the_tombstones_of_the_replaced_step(start: Start, a) -> None:
    await begin(start, a)
    await save(1, a, a)
    await save(2, a, a)
    with Line(a, lambda job: True).installed() as line:
        await save(3, a, a)
        async with trio.open_nursery() as nursery:

            async def carry() -> None:
                while True:
                    await trio.sleep(1)
                    await line.finish()

            nursery.start_soon(carry)
            assert (await a.peer.drain(60)).complete
            nursery.cancel_scope.cancel()
        assert await lose_and_restore(start, a) == step(3)


@on(a=READER, b=MIRROR)
async def test_drained_trainer_without_keys_has_sent_all_tombstones(start: Start, a, b) -> None:
    await begin(start, a)
    await save(1, b, b)
    await save(2, b, b)
    for name in step(3):
        write(b, name)
    shutil.rmtree(b.work / "models/step-2")
    await trio.sleep(0.01)  # Virtual time stands still in a scan, so one from before the save would count.
    assert (await b.peer.drain(60)).complete
    await b.stop()
    await trio.sleep(10)
    assert listed(a) == step(3)


@on(a=MIRROR)
async def test_what_a_failing_bucket_has_is_not_called_lost(start: Start, a) -> None:
    await begin(start, a)
    await save(1, a, a)
    with patch.object(Fetches, "_start", return_value=[]):
        with pytest.raises(TimedOut):
            await lose_and_restore(start, a, timeout=5)
        with patch.object(FolderBackend, "list", side_effect=BucketError("it is down")):
            await trio.sleep(60)
            assert "bucket" in problems(a)["artifacts_lost"]


# --- a job on several machines --------------------------------------------------------------------


async def begin_job(start: Start, a: Machine, b: Machine, **options) -> None:
    await begin(start, a, prune=True)
    for number in (1, 2):
        await save(number, a, b, **options)
    await trio.sleep(10)


def highest_step(machine: Machine) -> list[str]:
    folder = max(name.partition("/")[0] for name in models(machine))
    return [name for name in models(machine) if name.startswith(folder)]


@pytest.mark.parametrize("keeps", [1, *at_release(9)])
def test_slow_bucket_gets_whole_steps_of_a_job_and_their_latest(tmp_path: Path, keeps: int) -> None:
    @on(a=MIRROR, b=MIRROR)
    async def story(start: Start, a, b) -> None:
        await begin_job(start, a, b, latest=True, keeps=keeps)
        with slow(a, "state_1") as line:
            for number in range(3, 9):
                await save(number, a, b, latest=True, keeps=keeps)
                if number in (4, 6):
                    await line.finish()
            await lose_and_restore(start, a, b)
        await trio.sleep(70)
        assert highest_step(a) == step(4)
        assert (a.work / "models/latest").read_text() == "step-4"

    story(tmp_path)


@on(a=MIRROR, b=MIRROR)
async def test_late_end_of_an_old_step_does_not_wait_for_a_slow_upload(start: Start, a, b) -> None:
    await begin_job(start, a, b, keeps=9)
    shutil.rmtree(a.work / "models/step-1")
    await trio.sleep(15)
    with slow(a, "state_1"):
        await save(3, a, b, keeps=2)
        assert await lose_and_restore(start, a, b) == step(2)


@pytest.mark.parametrize("interruption", ["outage", "restart"])
def test_interrupted_step_and_the_next_do_not_look_like_a_smaller_job(tmp_path: Path, interruption) -> None:
    @on(a=MIRROR, b=MIRROR)
    async def story(start: Start, a, b) -> None:
        await begin_job(start, a, b)
        with slow(a, "state_1") as line:
            for number in (3, 4):
                await save(number, a, b)
            if interruption == "outage":
                line.fail()
            else:
                await a.stop()
                await start(a)
            await trio.sleep(60)
            assert line.stuck[-1].job.record.name == f"step-{3 if interruption == 'outage' else 4}/state_1"
            assert await lose_and_restore(start, a, b) == models(a) == step(2)

    story(tmp_path)


@pytest.mark.parametrize("is_drained", [True, False])
def test_part_of_a_step_that_stays_partial_is_uploaded_in_the_end(tmp_path: Path, is_drained: bool) -> None:
    @on(a=MIRROR, b=MIRROR)
    async def story(start: Start, a, b) -> None:
        await begin_job(start, a, b)
        await b.stop()
        await save(3, a, b)
        with patch("ringgossip.bucket.rules.uploads.LONGEST_WAIT", 600.0 if is_drained else 30.0):
            if is_drained:
                assert (await a.peer.drain(30)).complete
            else:
                await trio.sleep(50)
        assert any(a.disk.with_name("bucket").glob("files/models/a/step-3/model@*"))
        assert await lose_and_restore(start, a) == step(2)

    story(tmp_path)
