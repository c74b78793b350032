"""Files that are overwritten together reach the readers as one save."""

from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.checkpoints.rules.delivery import saves as delivering_saves
from ringgossip.protocol.catalog.admission import Admission
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from tests.helpers.mirrors.companion_files import LARGE, SLOW, always, write
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MIRROR as SPOT
from tests.helpers.virtual.scenarios import MODELS, Start, on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
FILES = MODEL, OPTIMIZER = ("last/model", "last/optimizer")
PLAYER = {"deliver": [MODELS]}
IMPATIENT = {"repair_after_seconds": 30}  # Until then, `wait` expects a lost trainer back.
STUCK = 5000  # A file that is saved with this size is never downloaded.


@pytest.fixture(autouse=True)
def stuck_downloads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow link would not do: it sends the files of a save in any order."""
    may_receive = LocalDemand.may_receive
    monkeypatch.setattr(
        LocalDemand,
        "may_receive",
        lambda rules, record: record.size != STUCK + 1 and may_receive(rules, record),
    )


async def save(trainer: Machine, step: int, size: int = 100, names: tuple[str, str] = FILES) -> None:
    """The second file has `size` bytes. The config is the same in every save."""
    await write(trainer.work / "models", "last/config", b"same")
    for name, length in zip(names, (100, size), strict=True):
        await write(trainer.work / "models", name, bytes([step]) + Random(f"{name}{step}").randbytes(length))
        await trio.sleep(1)


def steps(reader: Machine, names: tuple[str, str] = FILES) -> list[int]:
    paths = (reader.inbox / "models" / name for name in names)
    return [path.read_bytes()[0] for path in paths if path.exists()]


async def lose_in_save(trainer: Machine, last: int, *, reader: Machine) -> None:
    """Stop the trainer when the reader has the model of the last step, but not its optimizer."""
    for step in range(1, last):
        await save(trainer, step)
        await trio.sleep(8)
    await save(trainer, last, STUCK)
    await reader.peer.wait_for("models", MODEL, newer_than=last - 1, timeout=60)
    await trainer.stop()


def is_incomplete(reader: Machine) -> bool:
    return any(problem["code"] == "delivery_incomplete" for problem in reader.peer.status()["problems"])


async def warnings(reader: Machine) -> str:
    return " ".join(found.warning for found in await reader.peer.wait_for_all("models", timeout=300))


@on_peers(bandwidth=SLOW)
async def test_files_change_together_and_keep_their_own_names(run: Run) -> None:
    await save(run.a, 1)
    await until_quiet(REST)
    await save(run.a, 2, LARGE)
    found = await run.b.peer.wait_for("models", MODEL, newer_than=1, timeout=60)
    assert Path(found.path).read_bytes()[0] == 2
    await always(lambda: steps(run.b) in ([1, 1], [2, 2]))
    assert steps(run.b) == [2, 2] and not is_incomplete(run.b)
    await run.a.peer.rollback("models", MODEL, to=1)
    await trio.sleep(5)
    assert steps(run.b) == [1, 2]


@on(a=SPOT, b=PLAYER | IMPATIENT, c=SPOT | IMPATIENT, d={"deliver": [MODELS | {"match": MODEL}]})
async def test_lost_trainer_leaves_the_last_whole_save(start: Start, a, b, c, d) -> None:
    await c.stop()
    await lose_in_save(a, 3, reader=b)
    await start(c)
    for reader in (c, b):
        assert "other files of its newest save" in await warnings(reader)
        assert steps(reader) == [2, 2]
    await d.peer.wait_for("models", MODEL, newer_than=2, timeout=120, delivered=True)
    assert steps(d) == [3]
    await save(c, 4)
    await until_quiet()
    assert steps(b) == [4, 4] and not is_incomplete(b)


@on(a=SPOT | {"retention": [MODELS | {"versions": 1}]}, b=PLAYER, c=PLAYER | IMPATIENT)
async def test_without_any_whole_save_a_new_reader_gets_the_rest_and_a_warning(start: Start, a, b, c) -> None:
    await c.stop()
    await lose_in_save(a, 2, reader=b)
    await start(c)
    assert "of a later save" in await warnings(c)
    assert (steps(b), steps(c)) == ([1, 1], [2, 1])


@on_peers()
async def test_last_whole_save_stays_if_a_killed_one_overwrites_an_unsent_file(run: Run) -> None:
    await save(run.a, 1)
    await until_quiet(REST)
    await save(run.a, 2, STUCK)
    await trio.sleep(8)
    await write(run.folder, OPTIMIZER, b"")
    await run.a.stop()
    await run.nursery.start(run.a.run)  # It finds that its copy is gone.
    await trio.sleep(200)
    assert steps(run.b) == [1, 1] and "no living node has" in str(run.b.peer.status()["problems"])


@on_peers()
async def test_file_whose_record_is_on_its_way_is_not_reported_as_lost(run: Run) -> None:
    """The records of a save of thousands of files arrive for half a minute."""
    offer = Admission.offer

    def without_optimizer(admission, records, sender):
        return offer(admission, [record for record in records if OPTIMIZER not in repr(record)], sender)

    await save(run.a, 1)
    await until_quiet(REST)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Admission, "offer", without_optimizer)
        await save(run.a, 2)
        await trio.sleep(30)
    assert steps(run.b) == [1, 1] and "still to arrive" in str(run.b.peer.status()["problems"])


@on_peers()
async def test_unrelated_models_do_not_wait_for_each_other(run: Run) -> None:
    names = ("best/square", "best/hex")
    for step, size in ((1, 100), (2, STUCK)):
        for name, length in zip(names[::-1], (size, 100), strict=True):
            await write(run.folder, name, bytes([step]) + Random(name).randbytes(length))
            await trio.sleep(10)
    assert steps(run.b, names) == [2, 1]


@on_peers()
async def test_weights_go_ahead_of_an_optimizer_that_never_keeps_up(run: Run) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(delivering_saves, "_MAX_LAG", 40.0)
        for step, expected in ((1, [1, 1]), (2, [1, 1]), (3, [3, 1])):
            await save(run.a, step, 100 if step == 1 else STUCK)
            await trio.sleep(30)
            assert steps(run.b) == expected
        assert is_incomplete(run.b)


@on(a=SPOT, b={"share": SPOT["share"]}, c=PLAYER)
async def test_first_save_of_another_trainer_is_not_far_behind(start: Start, a, b, c) -> None:
    await save(a, 1)
    await trio.sleep(30)
    await write(a.work / "models", MODEL, bytes([2]) + Random(2).randbytes(STUCK))
    await write(a.work / "models", OPTIMIZER, bytes([2]) + Random(3).randbytes(STUCK))
    await trio.sleep(30)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(delivering_saves, "_MAX_LAG", 40.0)
        await save(b, 3, STUCK)
        await trio.sleep(100)
        assert steps(c) == [1, 1]
        await save(b, 4, STUCK)
        await trio.sleep(60)
        assert steps(c)[0] == 4
