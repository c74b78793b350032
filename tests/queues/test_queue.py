"""An outbox and an inbox make a queue: each item is taken once, and then ends. Real peers in virtual time."""

import os
import shutil
import sqlite3
from contextlib import closing
from unittest.mock import patch

import pytest
import trio

from ringgossip.errors import TimedOut
from ringgossip.queues.inbox_folder import InboxFolder
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.bucket_restores import add_bucket
from tests.helpers.virtual.queues import INBOX, TRAINER, WORKER, folder, paths, put, stored_bytes, take
from tests.helpers.virtual.scenarios import on, problems

pytestmark = [pytest.mark.slow, pytest.mark.linux]
pair = on(w=WORKER, t=TRAINER)
SOON = 15  # seconds, which include the first contact
PATIENT = {"repair_after_seconds": 120}


def listed(machine) -> list[str]:
    return [artifact.name for artifact in machine.peer.artifacts()]


@on(w=WORKER, other=WORKER, t=TRAINER)
async def test_file_stays_until_it_is_taken_and_then_ends_everywhere(start, w, other, t):
    folder(other).mkdir()
    put(w, "a.bin")
    put(w, "run/b.bin")
    await trio.sleep(90)
    assert paths(t) == ["w/a.bin", "w/run/b.bin"] and paths(w) == ["a.bin", "run/b.bin"]
    assert stored_bytes(other) == 0 and not problems(w) and not problems(t)
    assert [(row["waiting"], row["inboxes"]) for row in other.peer.status()["queues"]] == [(2, ["t"])]
    assert take(t, "w/a.bin") == ["a.bin"]
    await trio.sleep(3)
    assert paths(w) == ["run/b.bin"]
    take(t)
    await trio.sleep(SOON)
    assert paths(w) == paths(t) == listed(w) == listed(t) == []
    assert stored_bytes(w) == stored_bytes(t) == 0
    assert t.peer._engine.queues.own_statements("rollouts", of_done=False) == {}


@pair
async def test_name_that_is_written_again_replaces_none_that_waits(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    for text in ("first", "second", "third"):
        put(w, "r.bin", text)
        await trio.sleep(1)
    for text in ("first", "second", "third"):
        assert paths(w) == ["r.bin"] and take(t) == [text]
        await trio.sleep(3)
    assert paths(w) == paths(t) == []


@pair
async def test_open_text_and_databases_are_named_until_they_are_closed(start, w, t):
    folder(w).mkdir()
    with (folder(w) / "r.csv").open("w") as lines, closing(sqlite3.connect(folder(w) / "r.db")) as database:
        print("a,b", file=lines, flush=True)
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE moves (x)")
        await trio.sleep(50)
        assert not problems(w)
        await trio.sleep(40)
        assert paths(t) == []
        assert "(and 1 more) is not published: a program has it open" in problems(w)["not_published"]
    await trio.sleep(SOON)
    assert paths(t) == ["w/r.csv", "w/r.db"] and not problems(w)


@pair
async def test_open_or_changed_file_is_not_deleted(start, w, t):
    for name in ("open", "changed", "disguised"):
        put(w, name)
    await trio.sleep(SOON)
    await w.stop()
    (folder(w) / "changed").write_text("anew")
    before = (folder(w) / "disguised").stat()
    (folder(w) / "disguised").write_text("DISGUISED")
    os.utime(folder(w) / "disguised", ns=(before.st_atime_ns, before.st_mtime_ns))
    with (folder(w) / "open").open("a"):
        take(t)
        await start(w)
        await trio.sleep(2 * SOON)
        assert paths(w) == ["changed", "disguised", "open"]
        assert take(t) == ["anew", "DISGUISED"]
    await trio.sleep(SOON)
    assert paths(w) == paths(t) == []


@pair
async def test_odd_names_arrive_and_broken_files_are_named(start, w, t):
    names = [
        "A.png.txt",
        "a.png.txt",
        "aux.json",
        "back\\slash",
        "line\nbreak",
        "pass@1/x",
        os.fsdecode(b"\xff"),
    ]
    for name in names:
        put(w, name)
    put(w, "half.parquet", "PAR1" + "x" * 100)
    (folder(w) / "aux.json").chmod(0o755)
    await trio.sleep(SOON)
    assert paths(t) == [f"w/{name}" for name in names]
    assert os.access(folder(t) / "w/aux.json", os.X_OK)
    assert "half.parquet is not published: it is a truncated" in problems(w)["not_published"]
    assert (await w.peer.drain(5)).unpublished == (str(folder(w) / "half.parquet"),)


@on(w=WORKER | PATIENT, t=TRAINER, e=TRAINER)
async def test_absent_inbox_counts_for_a_while_also_across_a_restart(start, w, t, e):
    put(w, "a")
    await trio.sleep(SOON)
    take(t)
    await trio.sleep(200)
    assert paths(w) == ["a"]
    await e.stop()
    await w.stop()
    await start(w)
    await trio.sleep(50)
    assert paths(w) == ["a"]
    await trio.sleep(150)
    assert paths(w) == []


@on(w=WORKER, t=TRAINER, e=TRAINER)
async def test_drained_inbox_does_not_count(start, w, t, e):
    put(w, "a")
    await trio.sleep(SOON)
    assert (await e.peer.drain(10)).complete
    await e.stop(cleanly=True)
    take(t)
    await trio.sleep(SOON)
    assert paths(w) == []


@on(
    w=WORKER | {"retention": [{"kind": "rollouts", "seconds": 30}]},
    t={"deliver": [INBOX | {"match": "*.pt"}]},
)
async def test_file_that_no_inbox_has_had_taken_never_ends(start, w, t):
    put(w, "a.txt")
    put(w, "b.pt")
    await trio.sleep(SOON)
    assert take(t) == ["b.pt"]
    await trio.sleep(200)
    assert paths(w) == ["a.txt"] and len(listed(w)) == 1
    assert "a.txt is not published: the `match` of no inbox selects it" in problems(w)["not_published"]


@pytest.mark.parametrize("loses", ["the machine", "the data folder", "the inbox"])
def test_replaced_trainer_gets_exactly_what_was_not_taken(tmp_path, loses):
    @on(w=WORKER, t=TRAINER, new=TRAINER)
    async def story(start, w, t, new):
        await new.stop()
        shutil.rmtree(new.disk / "data")
        await w.stop()
        for name in "abcd":
            put(w, name)
        await start(w)
        await trio.sleep(SOON)
        take(t, "w/a", "w/c")
        await trio.sleep(2)
        await t.stop()
        if loses == "the inbox":
            shutil.rmtree(folder(t))  # ext4 uses its inode again.
            folder(t).mkdir()
        elif loses == "the data folder":
            shutil.rmtree(t.data)
        await start(successor := new if loses == "the machine" else t)
        await trio.sleep(3 * SOON)
        assert paths(successor) == ["w/b", "w/d"] and not problems(successor).get("not_delivered")

    story(tmp_path)


@pair
async def test_items_of_a_gone_worker_end_and_it_deletes_them_on_its_return(start, w, t):
    put(w, "a")
    await trio.sleep(SOON)
    assert (await w.peer.drain(10)).complete
    await w.stop(cleanly=True)
    take(t)
    await trio.sleep(90)
    assert listed(t) == [] and stored_bytes(t) == 0
    await start(w)
    await trio.sleep(SOON)
    assert paths(w) == paths(t) == []
    put(w, "b")
    await trio.sleep(SOON)
    assert take(t) == ["b"]


@on(w=WORKER, other=WORKER, t=TRAINER)
async def test_drain_fails_without_an_inbox(start, w, other, t):
    await t.stop()
    put(w, "a")
    await trio.sleep(SOON)
    assert not (await w.peer.drain(10)).complete


@pair
async def test_worker_that_lost_its_data_folder_sends_nothing_twice(start, w, t):
    for name in "ab":
        put(w, name)
    await trio.sleep(SOON)
    await w.stop()
    shutil.rmtree(w.data)
    assert take(t, "w/a") == ["a"]
    await start(w)
    await trio.sleep(2 * SOON)
    assert paths(w) == ["b"] and take(t) == ["b"]
    await trio.sleep(SOON)
    assert paths(w) == paths(t) == listed(t) == []


@pytest.mark.release
@on(w=WORKER, t=TRAINER, other=WORKER)
async def test_bucket_keeps_items_for_an_absent_trainer_until_they_are_taken(start, w, t, other):
    bucket = await add_bucket(start, w, prune=True)
    await t.stop()
    t.settings["bucket"] = w.settings["bucket"]
    put(w, "a", "rollout" + os.urandom(50_000).hex())
    await trio.sleep(2 * SOON)
    assert (await w.peer.drain(30)).complete
    await w.stop(cleanly=True)
    await start(t)
    await trio.sleep(60)
    assert [text[:7] for text in take(t)] == ["rollout"]
    await trio.sleep(1200)
    objects = (path for path in bucket.rglob("*") if path.is_file())
    assert sum(path.stat().st_size for path in objects) < 30_000


@pytest.mark.parametrize("step", ["sync_staged", "place", "sync_placed"])
def test_inbox_that_is_killed_while_it_places_delivers_once(tmp_path, step):
    class Killed(Exception):
        pass

    @pair
    async def story(start, w, t):
        with patch.object(InboxFolder, step, side_effect=Killed), patch.object(t.peer._engine.faults, "note"):
            put(w, "a")
            while not t.peer._deliveries.inboxes or not getattr(InboxFolder, step).called:
                await trio.sleep(0.05)
            await t.stop()
        taken = take(t)
        await start(t)
        await trio.sleep(SOON)
        assert taken + take(t) == ["a"]
        await trio.sleep(SOON)
        assert paths(w) == paths(t) == []

    story(tmp_path)


@pytest.mark.release
@pair
async def test_names_are_used_again(start, w, t):
    for step in range(150):
        put(w, f"r-{step}")
        await trio.sleep(0.5)
        take(t)
    assert t.peer._engine.core.query.catalog_size() < 30


@pytest.mark.release
@on(t=TRAINER, **{f"w{number}": WORKER for number in range(8)})
async def test_busy_workers_send_few_batches_and_items_hardly_wait(start, t, *workers):
    for worker in workers:
        folder(worker).mkdir()
    await trio.sleep(SOON)
    written, delays = {}, []
    for tick in range(80):
        for name, worker in enumerate(workers if tick < 60 else (), 8 * tick):
            put(worker, str(name))
            written[str(name)] = trio.current_time()
        await trio.sleep(0.1)
        delays += [trio.current_time() - written[name] for name in take(t)]
    assert len(delays) == 480 and max(delays) < 2
    assert t.peer.status()["counters"]["artifacts_completed"] < 25 * 6


@pair
async def test_wait_for_all_waits_for_what_the_outboxes_hold(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    with pytest.raises(TimedOut, match="no node has published any"):
        await t.peer.wait_for_all("rollouts", timeout=3)
    put(w, "a")
    (folder(w) / "key.pem").write_text(
        f"-----BEGIN PRIVATE KEY-----\n{'A' * 64}\n-----END PRIVATE KEY-----\n"
    )
    with (folder(w) / "b").open("w"), pytest.raises(TimedOut, match="b is not finished"):
        await t.peer.wait_for_all("rollouts", timeout=10)
    await t.peer.wait_for_all("rollouts", timeout=10)
    assert paths(t) == ["w/a", "w/b"]
    put(w, "a", "again")
    with pytest.raises(TimedOut, match="earlier ones with their names"):
        await t.peer.wait_for_all("rollouts", timeout=10)


@pair
async def test_appended_lines_are_sent_once(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    lines = []
    for number in range(6):
        with (folder(w) / "r.jsonl").open("a") as file:
            print(number, file=file)
        if number % 3 == 2:  # The earlier items are done before this state has settled.
            for _ in range(2):
                lines += take(t)
                await trio.sleep(1)
        await trio.sleep(7)
    for _ in range(3):
        lines += take(t)
        await trio.sleep(3)
    assert "".join(lines) == "0\n1\n2\n3\n4\n5\n" and paths(w) == []


@pair
async def test_temporary_file_with_a_new_mode_is_not_sent(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    (temporary := folder(w) / "r.inprogress").write_text("r")
    os.utime(temporary, (1, 1))
    await trio.sleep(2)
    temporary.rename(folder(w) / "r")
    await trio.sleep(SOON)
    assert paths(t) == ["w/r"]


@pair
async def test_name_that_is_used_again_does_not_wait_for_company(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    with patch("ringgossip.queues.rules.batching._MIN_PAUSE", 5):
        for number in range(4):
            put(w, "r", str(number))
            await trio.sleep(1)
    for number in range(4):
        assert take(t) == [str(number)]
        await trio.sleep(3)


@on(w=WORKER, t=TRAINER, new={})
async def test_trainer_that_starts_beside_the_old_one_gets_no_item_that_is_done(start, w, t, new):
    await new.stop()
    new.settings |= TRAINER
    await w.stop()
    for name in "ab":
        put(w, name)
    await start(w)
    await trio.sleep(2 * SOON)
    take(t, "w/a")
    await trio.sleep(SOON)
    await start(new)
    await trio.sleep(3 * SOON)
    assert paths(new) == ["w/b"]


@on(w=WORKER, t=TRAINER, new={})
async def test_end_of_another_batch_brings_no_done_item_to_a_new_trainer(start, w, t, new):
    await new.stop()
    for batch in ("a", "bc"):
        await w.stop()
        for name in batch:
            put(w, name)
        await start(w)
        await trio.sleep(2 * SOON)
    assert len(listed(t)) == 2
    take(t, "w/a", "w/b")
    await trio.sleep(6)
    assert len(listed(t)) == 1
    new.settings |= TRAINER
    await start(new)
    await trio.sleep(3 * SOON)
    assert paths(new) == ["w/c"]


@on(w=WORKER, t=TRAINER, new={})
async def test_later_take_brings_no_done_item_to_a_new_trainer(start, w, t, new):
    await new.stop()
    await w.stop()
    for name in "abc":
        put(w, name)
    await start(w)
    await trio.sleep(2 * SOON)
    take(t, "w/a")
    await trio.sleep(3)
    new.settings |= TRAINER
    await start(new)
    await trio.sleep(5)
    take(t, "w/b")
    await trio.sleep(3 * SOON)
    assert paths(new) == ["w/b", "w/c"]


@pytest.mark.parametrize("is_renamed", [False, True])
def test_replaced_trainer_gets_what_only_the_evaluator_has_taken(tmp_path, is_renamed):
    @on(w=WORKER, t=TRAINER, e=TRAINER, new=TRAINER)
    async def story(start, w, t, e, new):
        await new.stop()
        shutil.rmtree(new.data)
        put(w, "a")
        put(w, "b")
        await trio.sleep(SOON)
        take(e)
        take(t, "w/a")
        await trio.sleep(2)
        await t.stop()
        shutil.rmtree(t.data)
        shutil.rmtree(folder(t))
        await trio.sleep(60)
        await start(successor := new if is_renamed else t)
        await trio.sleep(3 * SOON)
        assert paths(successor) == ["w/b"]

    story(tmp_path)


@pair
async def test_renamed_manifest_follows_the_data_that_was_written_before_it(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    (folder(w) / "data").write_text("data")
    await virtual_time.next_tick()
    put(w, "manifest")
    while not paths(t):
        await trio.sleep(0.1)
    assert "w/data" in paths(t)


@on(w=WORKER, t=TRAINER, new=TRAINER)
async def test_trainer_that_starts_from_the_bucket_gets_only_what_was_not_taken(start, w, t, new):
    await new.stop()
    shutil.rmtree(new.data)
    await add_bucket(start, t)
    new.settings["bucket"] = t.settings["bucket"]
    await w.stop()
    for name in "ab":
        put(w, name)
    await start(w)
    await trio.sleep(2 * SOON)
    await w.stop(cleanly=True)
    take(t, "w/a")
    await trio.sleep(SOON)
    await t.stop()
    await start(new)
    await trio.sleep(180)
    assert paths(new) == ["w/b"]


@pair
async def test_file_that_is_put_back_holds_up_no_later_one(start, w, t):
    put(w, "a.bin")
    await trio.sleep(SOON)
    sent = (folder(w) / "a.bin").stat()
    (folder(w) / "a.bin").touch()
    await trio.sleep(1)
    os.utime(folder(w) / "a.bin", ns=(sent.st_atime_ns, sent.st_mtime_ns))
    put(w, "b.bin")
    await trio.sleep(SOON)
    assert paths(t) == ["w/a.bin", "w/b.bin"]


@on(w=WORKER, t=TRAINER, e=TRAINER)
async def test_inbox_that_is_lost_before_the_first_item_counts_after_the_others_restart(start, w, t, e):
    await trio.sleep(2 * SOON)
    await e.stop()
    await w.stop()
    await t.stop()
    put(w, "a")
    await start(w)
    await start(t)
    await trio.sleep(2 * SOON)
    assert take(t) == ["a"]
    await trio.sleep(SOON)
    await start(e)
    await trio.sleep(2 * SOON)
    assert take(e) == ["a"]
