"""The content of a shared file decides how it is read. Real peers with default settings, in virtual time."""

import mmap
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
import trio

from ringgossip.storage.files.openers import has_writer
from tests.helpers.mirrors.mirror_run import REST, Run, on_peers
from tests.helpers.virtual.quiet import until_quiet

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def delivered(run: Run, name: str) -> Path:
    return run.b.inbox / run.folder.name / name


def rows(path: Path) -> int:
    with closing(sqlite3.connect(path)) as database:
        return database.execute("SELECT count(*) FROM trials").fetchone()[0]


def study(path: Path, mode: str) -> closing[sqlite3.Connection]:
    database = sqlite3.connect(path, isolation_level=None)
    database.executescript(f"PRAGMA journal_mode={mode}; CREATE TABLE trials(value)")
    return closing(database)


async def append(path: Path, seconds: int) -> None:
    for _ in range(seconds):
        with path.open("ab") as file:
            file.write(b"x" * 1000)
        await trio.sleep(1)


async def restart(run: Run) -> None:
    await run.a.stop()
    await run.nursery.start(run.a.run)
    await until_quiet(REST)


@on_peers("files")
async def test_busy_databases_among_files_arrive_and_can_be_offloaded(run: Run) -> None:
    with study(run.folder / "wal", "wal") as one, study(run.folder / "journal", "delete") as other:
        for _ in range(REST):
            for database in (one, other):
                database.execute("INSERT INTO trials VALUES (1)")
            await trio.sleep(1)
        assert rows(delivered(run, "wal")) and rows(delivered(run, "journal"))
        await until_quiet(REST)
        assert rows(delivered(run, "wal")) == rows(delivered(run, "journal")) == REST
    await run.a.peer.offload("files", run.folder / "wal", copies=1, force=True)
    assert [path.name for path in run.folder.iterdir()] == ["journal"]


@on_peers()
async def test_database_among_models_arrives_with_its_wal_and_when_closed(run: Run) -> None:
    with study(path := run.folder / "study.db", "wal") as database:
        for count in (1, 2):
            database.execute("INSERT INTO trials VALUES (1)")
            await until_quiet(REST)
            assert rows(delivered(run, "study.db")) == count
    await until_quiet(REST)
    assert delivered(run, "study.db").read_bytes() == path.read_bytes()


@on_peers("files")
async def test_rewritten_file_waits_a_minute_even_if_no_scan_saw_it_shrink(run: Run) -> None:
    await run.save("table")
    whole = (path := run.folder / "table").read_bytes()
    path.write_bytes(b"y" * 1000)
    await append(path, 55)
    assert delivered(run, "table").read_bytes() == whole
    await append(path, REST)
    assert delivered(run, "table").stat().st_size > 65_000  # From then on it is a log.


@on_peers("files")
async def test_first_save_of_an_archive_is_no_log(run: Run) -> None:
    (path := run.folder / "report").write_bytes(b"PK\3\4")
    await append(path, REST)
    assert not run.listed()
    await until_quiet(REST)
    assert delivered(run, "report").read_bytes() == path.read_bytes()


async def fill_a_mapping(run: Run) -> None:
    (path := run.folder / "array").write_bytes(b"x" * (1 << 20))  # Zeros would look like a truncated save.
    if has_writer(path) is None:
        pytest.skip("this file system does not know who writes a file")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as array:
        for value, seconds in ((1, REST), (2, 60), (3, 0)):
            array[70_000] = value  # in a chunk that is no sample
            await (trio.sleep(seconds) if seconds else run.a.peer.drain())
            await trio.sleep(2)
            assert delivered(run, "array").read_bytes()[70_000] == value
        array[70_000] = 4
    await until_quiet(REST)
    assert delivered(run, "array").read_bytes()[70_000] == 4


test_mapped_file_is_hashed_again_at_rest_for_a_drain_and_when_closed = on_peers("files")(fill_a_mapping)
test_mapped_model_is_hashed_again_too = on_peers()(fill_a_mapping)


async def edit_between_the_samples(run: Run) -> bytes:
    run.a.peer._engine.store._live.changes_from = 1  # as for a large file, which is not copied
    (path := run.folder / "log").write_bytes(Random(0).randbytes(1 << 20))
    await append(path, REST)
    with path.open("r+b", buffering=0) as file:
        file.seek(70_000)
        file.write(b"edit")
        await append(path, 1)
        await trio.sleep(5)
    return path.read_bytes()


@on_peers("files")
async def test_edit_that_the_samples_missed_arrives_even_after_a_crash(run: Run) -> None:
    edited = await edit_between_the_samples(run)
    await restart(run)
    assert delivered(run, "log").read_bytes() == edited


@on_peers("files")
async def test_offload_trusts_no_samples(run: Run) -> None:
    edited = await edit_between_the_samples(run)
    await run.a.peer.offload("files", run.folder / "log", copies=1, force=True)
    await trio.sleep(5)
    assert delivered(run, "log").read_bytes() == edited


@on_peers(share=[{"kind": "models", "settle_seconds": 600}])
async def test_rename_to_a_new_name_skips_settling_whatever_the_file_times(run: Run) -> None:
    (run.folder / "written").write_bytes(b"half")
    (path := run.folder / "renamed.tmp").write_bytes(b"whole")
    if has_writer(path) is None:
        pytest.skip("this file system does not know who writes a file")
    path.rename(run.folder / "renamed").touch()  # as if within the clock tick of the last write
    await until_quiet(REST)
    assert run.listed() == {"renamed"}


@on_peers(share=[{"kind": "models", "as": "policy"}])
async def test_withdrawn_series_returns_only_with_a_new_file(run: Run) -> None:
    for name in ("step-1", "step-2", "step-3"):
        await run.save(name, rest=8)
    await run.a.peer.withdraw("models/a/policy")
    await run.save(delete="step-3", rest=1)
    await restart(run)
    assert not run.listed()
    await run.save("step-4", rest=0)
    await restart(run)
    assert run.listed() == {"policy"}
