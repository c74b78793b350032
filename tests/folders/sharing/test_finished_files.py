"""Under a name of the user's own, only finished files are sent, and the author keeps no copy of them."""

import gzip
import os
import sqlite3
from contextlib import closing

import pytest
import trio

from ringgossip._base.tree_names import is_tree_part
from tests.helpers.mirrors.mirror_run import Run, on_peers, write
from tests.helpers.virtual import virtual_time

pytestmark = [pytest.mark.linux, pytest.mark.slow]

shared = on_peers("dataset", share=[{"kind": "dataset"}])
mirrored = on_peers("dataset")


def delivered(run: Run, name: str) -> bytes | None:
    path = run.b.inbox / "dataset" / name
    return path.read_bytes() if path.exists() else None


def copies(run: Run) -> list[str]:
    return [path.name for folder in ("snapshots", "published") for path in (run.a.data / folder).iterdir()]


async def keep_a_file_open(run: Run) -> None:
    run.folder.mkdir(exist_ok=True)
    await write(run, "part-0.bin", whole := os.urandom(5000))
    with (run.folder / "part-0.bin").open("wb", buffering=0) as file:
        file.write(later := os.urandom(9000))
        await write(run, "part-1.bin", other := os.urandom(5000))
        await trio.sleep(150)
        assert (delivered(run, "part-0.bin"), delivered(run, "part-1.bin")) == (whole, other)
    await trio.sleep(15)
    assert delivered(run, "part-0.bin") == later
    parts = [
        record for record in run.a.peer._engine.core.query.listed("dataset") if is_tree_part(record.name)
    ]
    assert len(copies(run)) == len(parts)  # none in a share


test_open_file_waits_for_its_writer_and_delays_no_other = shared(keep_a_file_open)
test_open_file_of_a_mirror_too = mirrored(keep_a_file_open)


@shared
async def test_file_that_is_closed_and_changed_again_and_again_arrives(run: Run) -> None:
    run.folder.mkdir(exist_ok=True)
    path = run.folder / "rollouts.jsonl.gz"
    for line in range(45):
        with gzip.open(path, "at") as file:
            print(line, file=file)
        virtual_time.touch(path)
        await trio.sleep(2)
        assert line > 25 or delivered(run, path.name) is None
    assert gzip.decompress(delivered(run, path.name)).startswith(b"0\n1\n")
    await trio.sleep(700)
    assert delivered(run, path.name) == path.read_bytes() and not copies(run)


@shared
async def test_text_travels_while_it_grows_and_has_no_copy_once_it_is_closed(run: Run) -> None:
    run.folder.mkdir(exist_ok=True)
    lines = b""
    for _ in range(2):
        with (run.folder / "rows.csv").open("ab", buffering=0) as file:
            for _ in range(2):
                lines += (more := b"1,2\n" * 40_000)
                file.write(more)
                await trio.sleep(15)
                assert delivered(run, "rows.csv") == lines
        await trio.sleep(30)
    await trio.sleep(700)
    assert delivered(run, "rows.csv") == lines and not copies(run)
    assert run.a.peer.status()["status"] == "healthy"


@shared
async def test_closed_database_arrives_byte_for_byte(run: Run) -> None:
    run.folder.mkdir(exist_ok=True)
    for rows in (1, 2):
        with closing(sqlite3.connect(run.folder / "rows.db", isolation_level=None)) as database:
            database.execute("PRAGMA journal_mode=WAL")
            database.execute("CREATE TABLE IF NOT EXISTS rows(value)")
            database.execute("INSERT INTO rows VALUES (1)")
            await trio.sleep(15)
            with closing(sqlite3.connect(run.b.inbox / "dataset/rows.db")) as copy:
                assert copy.execute("SELECT count(*) FROM rows").fetchone() == (rows,)
        await trio.sleep(90)
        assert delivered(run, "rows.db") == (run.folder / "rows.db").read_bytes()
