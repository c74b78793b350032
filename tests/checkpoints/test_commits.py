"""A mirror with `commits: true`, on real peers in virtual time."""

import gzip
import json
import os
import shutil
import sqlite3
from contextlib import closing
from random import Random
from unittest.mock import patch

import pytest
import trio

from ringgossip.checkpoints.commits import folder as commits_folder
from ringgossip.checkpoints.rules.delivery.saves import SaveDeliveries
from ringgossip.errors import ArtifactRefused, StoreError, TimedOut, UsageError
from ringgossip.folders.writing import delivery
from ringgossip.storage.published.private_copies import PrivateCopies
from tests.helpers.mirrors.committing import PLAYER, SHARE, TRAINER, commit, delete, pair, shown, write
from tests.helpers.virtual.programs import archive
from tests.helpers.virtual.scenarios import MODELS, on, problems

pytestmark = pytest.mark.linux
SLOW = {"bandwidth": {"send_bytes_per_second": 100_000}}


def copies(machine):
    return list(machine.data.glob("commits/*/*"))


def uncommitted(machine):
    [mirror] = machine.peer.status()["saves"]
    return mirror["uncommitted"] and mirror["uncommitted"]["names"]


@pair
async def test_only_a_commit_sends_or_ends_anything_also_across_a_restart(start, a, b):
    await commit(a, "s1/w", "s1/o", "latest")
    committed = shown(a)
    write(a, "s2/w", "latest")
    delete(a, "s1/o")
    await trio.sleep(70)
    assert uncommitted(a) == ["latest", "s2/w", "s1/o"]
    await a.stop(cleanly=True)
    await start(a)
    await trio.sleep(70)
    assert shown(b) == committed and uncommitted(a) == ["latest", "s2/w"]


@pair
async def test_commit_outlasts_its_files_and_a_crash(start, a, b):
    await b.stop(cleanly=True)
    await commit(a, "w", "o", rest=0)
    committed = shown(a)
    write(a, "w")
    delete(a, "o")
    await a.stop()
    await start(a)
    await start(b)
    await trio.sleep(20)
    assert shown(b) == committed


@pytest.mark.slow
@pair
async def test_deletion_waits_for_a_copy_of_its_commit_and_can_be_undone(start, a, b):
    await commit(a, "first.pt")
    await b.stop(cleanly=True)
    delete(a, "first.pt")
    await commit(a, "second.pt", rest=70)
    assert "first.pt" in problems(a)["mirror_holds_back"]
    await a.stop()
    await start(a)
    await start(b)
    await trio.sleep(25)
    assert shown(b) == shown(a)
    await a.peer.rollback("models", "first.pt", 1)
    await commit(a, "second.pt")
    assert shown(b).keys() == {"first.pt", "second.pt"}


@pair
async def test_commit_may_only_delete(start, a, b):
    await commit(a, "s1/w")
    await commit(a, "s2/w")
    delete(a, "s2")
    assert (await commit(a)).deleted == ("s2/w",)
    assert shown(b).keys() == {"s1/w"}


@pair
async def test_pinned_name_stays(start, a, b):
    await commit(a, "s1.pt")
    await a.peer.pin("models/a/s1.pt")
    delete(a, "s1.pt")
    await commit(a, "s2.pt")
    assert shown(b).keys() == {"s1.pt", "s2.pt"} and not uncommitted(a)


@pair
async def test_empty_folder_and_what_vanished_while_down_need_expire(start, a, b):
    await commit(a, "x/w", "y/w", "z/w")
    await a.stop(cleanly=True)
    delete(a, "x")
    await start(a)
    await commit(a, "z/w", rest=15)
    delete(a, "y/w")
    assert "is empty" in (await commit(a, below="y")).warnings[0]
    assert len(shown(b)) == 3 and "x/w" in problems(a)["left_behind"]
    assert (await a.peer.expire(a.work / "models"))["expired"] == ["models/a/x/w", "models/a/y/w"]


@pair
async def test_truncated_file_stops_only_the_commits_of_its_folder(start, a, b):
    write(a, "x/o.pt", content=archive("cut", 1000, "")[:900])
    with pytest.raises(ArtifactRefused, match=f"committed: {a.work}/models/x/o.pt is a truncated"):
        await commit(a, "x/w")
    await commit(a, "y/w", "y/next.tmp", below="y")
    assert shown(b).keys() == {"y/w"} and not copies(a)


@pair
async def test_other_folders_are_usage_errors(start, a, b):
    for machine, below in (a, ".."), (a, "missing"), (b, ""):
        with pytest.raises(UsageError):
            await commit(machine, below=below)


@pair
async def test_copies_count_whole_saves(start, a, b):
    receipt = await commit(a, "w", "o", copies=1, rest=0)
    assert receipt.holders == ("b",) and all(file.complete for file in b.peer.artifacts())
    again = await commit(a, copies=2, timeout=1)
    assert again.unchanged and again.copies == 1 and not again.fulfilled


@pair
async def test_drain_fails_for_all_but_a_grown_tail(start, a, b):
    await commit(a, "log.txt", "w")
    write(a, "log.txt", content=shown(a)["log.txt"] + b"more")
    write(a, "w", size=200)
    assert (await a.peer.drain(5)).unpublished == (str(a.work / "models/w"),)


@pytest.mark.slow
@on(a=TRAINER | SLOW, b=PLAYER)
async def test_slow_link_gets_whole_commits_from_three_copies(start, a, b):
    """One commit is under way, one is signed, and the latest waits."""
    states, arrived, counts, has_waited = [{}], set(), [], False
    for _ in range(15):
        await commit(a, "w", "o", size=400_000, rest=2)
        states.append(shown(a))
        arrived.add(states.index(shown(b)))
        counts.append(len(copies(a)) // 2)
        has_waited |= bool(a.peer.status()["saves"][0]["waiting"])
    assert max(counts) <= 4  # One that has just arrived goes within seconds.
    assert max(map(min, counts, counts[1:], counts[2:])) <= 3, counts
    assert has_waited
    await a.stop()
    await start(a)
    await trio.sleep(60)
    assert shown(b) == states[-1] and 3 <= len(arrived) < 10 and not copies(a)


@pair
async def test_trainer_that_is_alone_keeps_only_its_newest_commit(start, a, b):
    await b.stop(cleanly=True)
    await commit(a, "s0/w", "latest")
    for step in range(1, 5):
        delete(a, f"s{step - 1}")
        await commit(a, f"s{step}/w", "latest")
    assert len(copies(a)) == 2


@on(a=TRAINER | SLOW, b=PLAYER)
async def test_reader_never_takes_a_part_of_a_commit(start, a, b):
    write(a, "small")
    await commit(a, "large", size=20_000_000)
    await b.peer.wait_for("models", "small", timeout=100)  # It may queue behind chunks of the large file.
    await a.stop()
    await trio.sleep(150)
    assert [file.name for file in b.peer.artifacts(complete=True)] == ["small"] and not shown(b)


@pair
async def test_reader_without_room_for_one_file_keeps_the_last_commit(start, a, b):
    def copy_file(source, *arguments, real=delivery.copy_file):
        if source.name == "o":
            raise OSError(28, "No space left on device")
        return real(source, *arguments)

    await commit(a, "w", "o")
    before = shown(b)
    with patch.object(delivery, "copy_file", copy_file):
        await commit(a, "w", "o")
    assert shown(b) == before
    await trio.sleep(30)
    assert shown(b) == shown(a)


@pair
async def test_without_room_it_waits_for_one_copy_or_fails(start, a, b):
    await trio.sleep(2)
    a.peer._engine.store.room = lambda: 0
    with patch("ringgossip.checkpoints.commits.copies.clone", return_value=False):
        assert (await commit(a, "w", rest=0)).holders == ("b",)
        await b.stop(cleanly=True)
        with pytest.raises(TimedOut, match=r"no room.*nothing is committed"):
            await commit(a, "w")


@pytest.mark.slow
@pytest.mark.parametrize("rotates", [True, False], ids=["deleted steps", "kept steps"])
def test_copies_for_a_slow_inbox_leave_room_for_the_next_commit(tmp_path, rotates):
    @on(a=TRAINER | {"bandwidth": {"send_bytes_per_second": 5_000}}, b={"deliver": [MODELS | {"once": True}]})
    async def story(start, a, b):
        await trio.sleep(2)
        a.peer._engine.store.room = lambda: (8 - len(copies(a))) * 300_000
        with patch("ringgossip.checkpoints.commits.copies.clone", return_value=False):
            for step in range(1, 16):
                if rotates and step > 1:
                    delete(a, f"step-{step - 1}.bin")
                await commit(a, f"step-{step}.bin", size=300_000, rest=5, timeout=3)

    story(tmp_path)


@on(a=TRAINER | SLOW, b=PLAYER)
async def test_commit_that_had_no_room_and_was_overwritten_holds_up_no_later_one(start, a, b):
    await trio.sleep(2)
    a.peer._engine.store.room = lambda: 0
    a.peer._engine.store._space.allows_reserve = lambda *_: False  # Nor can the store copy it later.
    with patch("ringgossip.checkpoints.commits.copies.clone", return_value=False):
        with pytest.raises(TimedOut, match="the commit is lost"):
            await commit(a, "w", size=8_000_000, timeout=2)
        await commit(a, "w")
    assert shown(b) == shown(a)


@pytest.mark.slow
@on(a=TRAINER | SLOW, b=PLAYER)
async def test_commits_of_a_subfolder_do_not_starve_those_of_its_parent(start, a, b):
    for _ in range(15):
        await commit(a, "job/w", below="job", size=800_000, rest=0)
        await commit(a, "latest", rest=2)
    assert "latest" in shown(b)


@pair
async def test_symlink_stays_one_and_a_path_may_change_its_type(start, a, b):
    (a.work / "models/latest").symlink_to(a.work / "models/s1")
    await commit(a, "s1/w", "best")
    assert str((b.work / "models/latest").readlink()) == "s1"
    delete(a, "latest", "best", "s1")
    await commit(a, "latest/w", "best/w", "s1", rest=10)
    assert shown(b) == shown(a)


@on(a={"share": [SHARE | {"folders": ["best"]}]}, b=PLAYER)
async def test_file_becomes_a_whole_folder_and_a_file_again(start, a, b):
    for step, best in enumerate(["best", "best/w", "best"]):
        delete(a, *a.work.glob("models/*"))
        await commit(a, f"s{step}/w", best, rest=20)
        assert shown(b) == shown(a)


@on(a={"share": [MODELS | {"mirror": True}]}, b=PLAYER)
async def test_first_commit_does_not_undo_a_rollback(start, a, b):
    for content in b"good", b"bad":
        write(a, "w", content=content)
        await trio.sleep(15)
    await a.peer.rollback("models", "w", to=1)
    await a.stop()
    a.settings["share"] = [SHARE]
    await start(a)
    await commit(a, "other", rest=10)
    assert shown(b)["w"] == b"good" and "other" in shown(b)


@pair
async def test_open_log_and_open_database_go_along(start, a, b):
    top = a.work / "models"
    with gzip.open(top / "log.gz", "wb") as log, closing(sqlite3.connect(top / "sweep.db")) as database:
        log.write(os.urandom(100))
        log.flush()
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t(x); INSERT INTO t VALUES (7)")
        await commit(a, "w")
        (top / "sweep.db-wal").chmod(0o644)  # SQLite does the like when root reads.
        assert (await commit(a)).unchanged
        assert shown(b)["log.gz"] == (top / "log.gz").read_bytes()
    with closing(sqlite3.connect(b.work / "models/sweep.db")) as copy:
        assert copy.execute("SELECT x FROM t").fetchall() == [(7,)]


@pair
async def test_commit_may_have_over_a_thousand_files(start, a, b):
    await commit(a, *map(str, range(1001)))
    await b.peer.wait_for_all("models")
    assert len(shown(b)) == 1001


@on(a={"share": [SHARE | {"folders": True}]}, b=PLAYER)
async def test_whole_folders_are_one_version_each(start, a, b):
    await commit(a, "s1/w", "s1/inner/o")
    delete(a, "s1")
    assert (await commit(a, "s2/w", "s2/inner/o")).files == ("s2/",)
    assert shown(b) == shown(a) and not copies(a)


@on(a={"share": [SHARE | {"kind": "files"}]}, b={"deliver": [{"kind": "files"}]})
async def test_file_counts_up_to_its_length_at_the_commit(start, a, b):
    for text in b"one\n", b"one\ntwo\n", b"new\n":
        write(a, "log", content=text, kind="files")
        await a.peer.commit(a.work / "files")
        write(a, "log", content=text + b"later\n", kind="files")
        await trio.sleep(10)
        assert shown(b, "files") == {"log": text}


@pytest.mark.slow
@on(a={"share": [MODELS | {"mirror": True}]}, b=PLAYER)
async def test_mirror_can_switch_to_commits_and_back(start, a, b):
    async def restart(commits):
        await trio.sleep(20)
        await a.stop(cleanly=True)
        a.settings["share"] = [SHARE | {"commits": commits}]
        await start(a)
        await trio.sleep(15)

    write(a, "checkpoint-1/w", "checkpoint-1/trainer_state.json", "best.pt", "best.pt.sha256")
    await restart(True)
    assert not uncommitted(a)
    delete(a, "checkpoint-1")
    await commit(a, "checkpoint-2/w", "checkpoint-2/trainer_state.json", "best.pt", "best.pt.sha256", rest=10)
    assert shown(b) == shown(a)
    await restart(False)
    write(a, "best.pt", "best.pt.sha256")
    await trio.sleep(70)
    assert shown(b) == shown(a)


@on(a=TRAINER | PLAYER, b=TRAINER | PLAYER, c=PLAYER)
async def test_step_of_two_machines_waits_for_both_commits(start, a, b, c):
    await commit(a, "s1/rank0")
    assert (await commit(b, "s1/rank1")).files == ("s1/rank1",)
    delete(a, "s1")
    await commit(a, "s2/rank0", rest=20)
    assert shown(c).keys() == {"s1/rank0", "s1/rank1"}
    delete(b, "s1")
    await commit(b, "s2/rank1", rest=10)
    assert shown(a) == shown(b) == shown(c) and shown(c).keys() == {"s2/rank0", "s2/rank1"}


@pytest.mark.slow
@pytest.mark.parametrize("keeps_name", [True, False])
def test_lost_data_folder_makes_no_committed_file_new(tmp_path, keeps_name):
    @on(a=TRAINER, b=PLAYER, other=TRAINER, heir=TRAINER)
    async def story(start, a, b, other, heir):
        await heir.stop()
        (a.work / "models/last").symlink_to("../models/step-1")
        await commit(a, "rolled_back", "replaced", "step-1/plain")
        await commit(a, "rolled_back")
        await a.peer.rollback("models", "rolled_back", to=1)
        await commit(other, "replaced", rest=10)
        before = shown(b)
        await a.stop()
        successor = a if keeps_name else heir
        shutil.rmtree(successor.data)
        (a.work / "models").rename(successor.work / "models")
        await start(successor)
        await trio.sleep(20)
        assert not uncommitted(successor)
        assert keeps_name or "has a later version" in str(successor.peer.status())
        await commit(successor, "next", rest=10)
        assert shown(b) == before | {"next": shown(successor)["next"]}
        await commit(successor, "rolled_back", "replaced", rest=10)
        assert shown(b) == shown(successor)

    story(tmp_path)


@on(a=TRAINER, b=PLAYER)
async def test_commit_at_the_start_of_a_new_data_folder_keeps_a_rollback(start, a, b):
    await commit(a, "best")
    await commit(a, "best")
    await a.peer.rollback("models", "best", to=1)
    await trio.sleep(10)
    before = shown(b)
    await a.stop()
    await b.stop()
    shutil.rmtree(a.data)
    await start(a)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(commit, a, "next")
        await trio.sleep(1)
        await start(b)
    await trio.sleep(20)
    assert shown(b) == before | {"next": shown(a)["next"]}


@on(a=TRAINER, b=PLAYER, heir=TRAINER | PLAYER)
async def test_empty_commit_under_a_new_name_counts_the_copies_of_the_old_one(start, a, b, heir):
    await commit(a, "best", rest=10)
    await a.stop(cleanly=True)
    receipt = await commit(heir, copies=1)
    assert receipt.unchanged and "b" in receipt.holders


@on(a=TRAINER | SLOW, b=PLAYER)
async def test_commit_that_cannot_be_stored_leaves_the_waiting_one_as_it_was(start, a, b):
    (a.work / "models/large").write_bytes(os.urandom(3_000_000))
    await commit(a, rest=2)
    await commit(a, "w", "o", rest=0)
    committed = shown(a)
    delete(a, "o")
    failing = patch(
        "ringgossip.checkpoints.commits.copies.CommitCopies.write_journal", side_effect=OSError(28, "full")
    )
    with failing, pytest.raises(StoreError):
        await commit(a, "w", "new", rest=0)
    await trio.sleep(100)
    assert shown(b) == committed and sorted(uncommitted(a)) == ["new", "o", "w"]
    await commit(a)
    assert shown(b) == shown(a)


@pair
async def test_symlink_that_is_listed_as_a_folder_stays_a_copy(start, a, b):
    list_scope = commits_folder.list_scope

    def without_links(*arguments, **keywords):
        return list_scope(*arguments, **keywords | {"is_sent_as_link": lambda name: False})

    for step, lister in ("s1", without_links), ("s2", list_scope):
        delete(a, *a.work.glob("models/*"))
        (a.work / "models/last").symlink_to(step)
        with patch.object(commits_folder, "list_scope", lister):
            await commit(a, f"{step}/w", rest=20)
        assert shown(b)["last/w"] == shown(a)[f"{step}/w"]
        assert not (b.work / "models/last").is_symlink()


@pytest.mark.slow
@pair
async def test_copy_of_an_overwritten_model_stays_as_the_base_of_the_next_delta(start, a, b):
    weights = bytearray(b"weights" + Random(1).randbytes(3_000_000))
    with patch.object(PrivateCopies, "make_queued"):  # The next save comes before any background copy.
        for step in range(3):
            weights[100::10_000] = bytes([step]) * len(weights[100::10_000])
            write(a, "w.bin", content=weights)
            before = b.peer.status()["counters"].get("chunk_bytes_received", 0)
            await commit(a, rest=5)
    assert shown(b) == shown(a)
    assert b.peer.status()["counters"]["chunk_bytes_received"] - before < 100_000


@pytest.mark.slow
@pair
async def test_old_shards_stay_until_their_index_is_replaced(start, a, b):
    def save(count):
        shards = [f"model-{number + 1:05}-of-{count:05}.bin" for number in range(count)]
        write(a, *shards)
        write(a, "model.bin.index.json", content=json.dumps({"weight_map": dict(enumerate(shards))}).encode())
        return shards

    old = save(4)
    await commit(a)
    delete(a, *old)
    save(3)
    with patch.object(
        SaveDeliveries, "_awaits_shards", lambda self, record, _: record.name.endswith(".json")
    ):
        await commit(a, rest=10)  # The new index is late.
        assert set(old) <= shown(b).keys()
    await trio.sleep(20)
    assert shown(b) == shown(a)
