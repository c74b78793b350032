"""Whatever a program does in an outbox, its data leaves, and nothing unsent is deleted. Virtual time."""

import gzip
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.storage.files import openers
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.queues import TRAINER, WORKER, folder, paths, put, take
from tests.helpers.virtual.scenarios import on, problems

pytestmark = [pytest.mark.slow, pytest.mark.linux]
pair = on(w=WORKER, t=TRAINER)
SOON = 15  # seconds, which include the first contact


def without_leases():
    """As for another user's files in a container."""
    return patch.object(openers, "has_leases", lambda fd: False)


async def begin(worker) -> None:
    folder(worker).mkdir()
    await trio.sleep(SOON)


def append(worker, name: str, text: str) -> None:
    with (folder(worker) / name).open("a") as file:
        file.write(text)


# --- text that grows ------------------------------------------------------------------------------


@pair
async def test_whole_lines_of_an_open_file_leave_and_half_a_line_is_named(start, w, t):
    await begin(w)
    with (folder(w) / "r.jsonl").open("w") as file:
        print('{"a": 1}\n{"a"', end="", file=file, flush=True)
        await trio.sleep(7)
        assert take(t) == ['{"a": 1}\n']
        await trio.sleep(70)
        assert "r.jsonl is not published: its last line is incomplete" in problems(w)["not_published"]
        assert (await w.peer.drain(3)).unpublished == (str(folder(w) / "r.jsonl"),)
        print(": 2}", file=file, flush=True)
        await trio.sleep(7)
        assert take(t) == ['{"a": 2}\n']
        await trio.sleep(5)
        assert paths(w) == ["r.jsonl"]
    await trio.sleep(5)
    assert paths(w) == paths(t) == [] and "not_published" not in problems(w)


@pytest.mark.parametrize("name", ["r.jsonl", "r.csv"])
def test_lines_that_pile_up_arrive_as_one_file(tmp_path, name):
    @pair
    async def story(start, w, t):
        await begin(w)
        for number in range(25):
            append(w, name, f"{number}\n")
            await trio.sleep(1)
        assert paths(t) == [f"w/{name}"]
        await trio.sleep(7)
        texts = take(t)
        await trio.sleep(3)
        assert "".join(texts + take(t)) == "".join(f"{number}\n" for number in range(25))

    story(tmp_path)


@pair
async def test_lines_leave_while_other_files_keep_settling(start, w, t):
    await begin(w)
    with (folder(w) / "r.jsonl").open("w", buffering=1) as file:
        for number in range(8):
            (folder(w) / f"{number}.bin").write_bytes(b"\0")
            for _ in range(2):
                await virtual_time.next_tick()
                file.write("1\n")
                await trio.sleep(0.5)
    assert "w/r.jsonl" in paths(t)


@pair
async def test_members_that_are_appended_to_a_gzip_file_come_once(start, w, t):
    await begin(w)
    for line in ("1\n", "2\n"):
        with gzip.open(folder(w) / "r.jsonl.gz", "at") as file:
            file.write(line)
        await trio.sleep(7)
    for line in (b"1\n", b"2\n"):
        assert gzip.decompress((folder(t) / "w/r.jsonl.gz").read_bytes()) == line
        take(t)
        await trio.sleep(2)


@pair
async def test_last_line_of_a_closed_file_needs_no_line_break(start, w, t):
    await begin(w)
    append(w, "r.jsonl", '{"a": 1}')
    await trio.sleep(7)
    append(w, "r.jsonl", '\n{"a": 2}')
    await trio.sleep(7)
    assert take(t) == ['{"a": 1}']
    await trio.sleep(3)
    assert take(t) == ['{"a": 2}']


@pair
async def test_rotated_lines_are_not_sent_again(start, w, t):
    await begin(w)
    append(w, "r.jsonl", "1\n")
    await trio.sleep(7)
    append(w, "r.jsonl", "2\n")
    (folder(w) / "r.jsonl").rename(folder(w) / "old.jsonl")
    await trio.sleep(7)
    assert paths(t) == ["w/old.jsonl", "w/r.jsonl"] and take(t) == ["2\n", "1\n"]
    await trio.sleep(3)
    assert paths(w) == []


@pair
async def test_lines_come_once_after_a_lost_data_folder(start, w, t):
    await begin(w)
    with (folder(w) / "r.jsonl").open("w", buffering=1) as file:
        file.write("1\n")
        await trio.sleep(7)
        lines = take(t)
        await trio.sleep(60)  # Its batch has ended long ago.
        await t.stop()
        file.write("2\n")
        await trio.sleep(7)
        await w.stop()
        shutil.rmtree(w.data)
        file.write("3\n")
        await start(t)
        await start(w)
        await trio.sleep(2 * SOON)
    assert "".join(lines + take(t)) == "1\n2\n3\n"


@on(w=WORKER, new=WORKER, t=TRAINER)
async def test_worker_with_a_new_name_sends_no_line_or_file_twice(start, w, new, t):
    await new.stop()
    await begin(w)
    put(w, "a.bin")
    append(w, "r.jsonl", "1\n")
    await trio.sleep(7)
    await w.stop()
    append(w, "r.jsonl", "2\n")
    folder(w).rename(folder(new))
    await start(new)
    await trio.sleep(3 * SOON)
    assert paths(t) == ["new/r.jsonl", "w/a.bin", "w/r.jsonl"] and take(t) == ["2\n", "a.bin", "1\n"]
    await trio.sleep(5)
    assert paths(t) == paths(new) == []


@on(w=WORKER, twin=WORKER, t=TRAINER)
async def test_living_worker_from_the_same_image_keeps_its_equal_first_lines(start, w, twin, t):
    await begin(w)
    append(w, "r.jsonl", "1\n")
    await trio.sleep(7)
    folder(twin).mkdir()
    (folder(w) / "r.jsonl").rename(folder(twin) / "r.jsonl")  # That gives it the same inode.
    append(twin, "r.jsonl", "2\n")
    await trio.sleep(3 * SOON)
    assert take(t) == ["1\n2\n", "1\n"]


# --- files that change ----------------------------------------------------------------------------


@pair
async def test_states_of_a_name_that_is_rewritten_all_the_time_leave(start, w, t):
    await begin(w)
    written = [Random(number).randbytes(3000).hex() for number in range(10)]
    texts = []
    for text in written:
        (folder(w) / "r.bin").write_text(text)
        await trio.sleep(2)
        texts += take(t)
    assert texts == written[-len(texts) :] and len(texts) >= 7


@pair
async def test_name_that_was_replaced_unsent_no_longer_waits_for_company(start, w, t):
    await begin(w)
    with patch("ringgossip.queues.rules.batching._MIN_PAUSE", 30):
        for name, text in ("first", ""), ("r", "missed"), ("r", "sent"):
            put(w, name, text)
            await trio.sleep(2)
        assert take(t) == ["first", "sent"]


@pair
async def test_binary_file_that_is_extended_leaves_once_and_is_named_meanwhile(start, w, t):
    await begin(w)
    for _ in range(35):
        append(w, "r.bin", "\0" * 100)
        await trio.sleep(2)
    assert paths(t) == []
    assert "r.bin is not published: a program keeps changing it" in problems(w)["not_published"]
    await trio.sleep(7)
    assert take(t) == ["\0" * 3500]


KILLED = """
import os, sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.executescript(f"PRAGMA journal_mode={sys.argv[2]}; PRAGMA cache_size=1; CREATE TABLE games (moves)")
database.executemany("INSERT INTO games VALUES (zeroblob(?))", [[5000]] * 20)
database.execute("BEGIN")
database.executemany("INSERT INTO games VALUES (zeroblob(?))", [[5000]] * 200)
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("mode", ["wal", "delete"])
def test_database_of_a_killed_writer_leaves_with_what_was_committed(tmp_path, mode):
    @pair
    async def story(start, w, t):
        await begin(w)
        subprocess.run([sys.executable, "-c", KILLED, folder(w) / "r.db", mode], check=False)
        assert len(paths(w)) > 1
        await trio.sleep(SOON)
        assert paths(t) == ["w/r.db"]
        with closing(sqlite3.connect(folder(t) / "w/r.db")) as database:
            assert database.execute("SELECT count(*) FROM games").fetchone() == (20,)
        take(t)
        await trio.sleep(5)
        assert paths(w) == []

    story(tmp_path)


# --- without leases -------------------------------------------------------------------------------


@pair
async def test_file_is_deleted_only_after_its_close_event(start, w, t):
    with without_leases():
        await begin(w)
        put(w, "renamed")
        with (folder(w) / "r.jsonl").open("w", buffering=1) as file:
            file.write("1\n")
            await trio.sleep(8)
            assert take(t) == ["1\n", "renamed"]
            await trio.sleep(30)
            assert paths(w) == ["r.jsonl"]
        await trio.sleep(3)
        assert list(folder(w).iterdir()) == []


@pair
async def test_file_that_is_renamed_while_it_is_written_waits_for_its_close(start, w, t):
    with without_leases():
        await begin(w)
        with (folder(w) / "r.tmp").open("wb", buffering=0) as file:
            file.write(b"\0")
            (folder(w) / "r.tmp").rename(folder(w) / "r.bin")
            await trio.sleep(20)
            file.write(b"\1")
        await trio.sleep(8)
        assert take(t) == ["\0\1"]


@pair
async def test_file_that_is_opened_again_stays_although_nothing_is_written_yet(start, w, t):
    with without_leases():
        await begin(w)
        put(w, "r.jsonl", "1\n")
        await trio.sleep(3)
        with (folder(w) / "r.jsonl").open("a") as file:
            take(t)
            await trio.sleep(30)
            file.write("2\n")
        await trio.sleep(8)
        assert take(t) == ["2\n"]


@pair
async def test_file_of_which_no_event_is_known_stays_until_it_is_quiet(start, w, t):
    with without_leases(), patch("ringgossip.queues.outbox.QUIET_SECONDS", 100):
        await w.stop()
        folder(w).mkdir()
        append(w, "r.txt", "1\n")
        await start(w)
        await trio.sleep(2 * SOON)
        assert take(t) == ["1\n"]
        await trio.sleep(50)
        assert paths(w) == ["r.txt"]
        await trio.sleep(70)
        assert list(folder(w).iterdir()) == []


# --- folders --------------------------------------------------------------------------------------


def put_folder(worker, name: str, count: int) -> None:
    temporary = folder(worker) / f"{name}.tmp"
    (temporary / "frames").mkdir(parents=True)
    for number in range(count):
        (temporary / "frames" / str(number)).write_text(f"{name} {number}")
    temporary.rename(folder(worker) / name)


@pair
async def test_folder_appears_whole_and_leaves_nothing_behind(start, w, t):
    await begin(w)
    with patch("ringgossip.queues.own_batches.FULL_BYTES", 100):
        put_folder(w, "episode", 60)
        while not (folder(t) / "w/episode").exists():
            await trio.sleep(0.01)
    assert len(paths(t)) == 60
    [item] = await t.peer.wait_for_items("rollouts", 1)
    assert (item.path, item.node) == (str(folder(t) / "w/episode"), "w")
    take(t)
    await trio.sleep(8)
    assert list(folder(w).iterdir()) == list((folder(t) / "w").iterdir()) == []


@pair
async def test_folder_waits_for_the_earlier_one_with_its_name(start, w, t):
    await begin(w)
    put_folder(w, "episode", 1)
    await trio.sleep(3)
    shutil.rmtree(folder(w) / "episode")
    put_folder(w, "episode", 3)
    await trio.sleep(70)
    assert len(paths(t)) == 1
    assert "until your program has taken the earlier item" in problems(t)["items_wait"]
    shutil.rmtree(folder(t) / "w/episode")
    await trio.sleep(3)
    assert len(paths(t)) == 3


@pair
async def test_folder_waits_for_its_truncated_file(start, w, t):
    await begin(w)
    put(w, "episode.tmp/half.parquet", "PAR1" + "x" * 100)
    put_folder(w, "episode", 2)
    await trio.sleep(SOON)
    assert paths(t) == [] and "the rest of its folder waits" in problems(w)["not_published"]
    (folder(w) / "episode/half.parquet").unlink()
    await trio.sleep(3)
    assert len(paths(t)) == 2


@pair
async def test_folder_that_a_program_writes_to_is_never_removed(start, w, t):
    await w.stop()
    put(w, "step/a")
    await start(w)
    await trio.sleep(2 * SOON)
    assert [item.path for item in await t.peer.wait_for_items("rollouts", 1)] == [str(folder(t) / "w/step/a")]
    take(t)
    await trio.sleep(SOON)
    assert paths(w) == [] and (folder(w) / "step").is_dir()


@pair
async def test_folder_that_is_renamed_in_during_a_restart_is_an_item_like_the_earlier_ones(start, w, t):
    await begin(w)
    put_folder(w, "first", 1)
    await trio.sleep(3)
    await w.stop()
    put_folder(w, "second", 2)
    await start(w)
    await trio.sleep(2 * SOON)
    items = await t.peer.wait_for_items("rollouts", 2)
    assert [item.path for item in items] == [str(folder(t) / "w" / name) for name in ("first", "second")]
