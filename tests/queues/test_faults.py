"""Wrong clocks, damage and full disks lose no item, and stop none. Real peers in virtual time."""

import os
import shutil
from unittest.mock import patch

import pytest
import trio

from tests.helpers.virtual.queues import TRAINER, WORKER, folder, paths, put, stored_bytes, take
from tests.helpers.virtual.scenarios import on, problems

pytestmark = [pytest.mark.slow, pytest.mark.linux]
pair = on(w=WORKER, t=TRAINER)
SOON = 15  # seconds, which include the first contact


def damage_batches(worker, how: str) -> None:
    batches = list((worker.data / "published").iterdir())
    assert batches
    for batch in batches:
        before = batch.stat()
        batch.chmod(0o600)
        if how == "deleted":
            batch.unlink()
            continue
        with batch.open("r+b") as file:
            file.truncate(1) if how == "cut" else file.write(b"?")
        os.utime(batch, ns=(before.st_atime_ns, before.st_mtime_ns))


# --- clocks ---------------------------------------------------------------------------------------


@on(w=WORKER, t=TRAINER, e=TRAINER | {"clock": 300})
async def test_inbox_with_a_fast_clock_gets_what_another_took_in_its_absence(start, w, t, e):
    await trio.sleep(SOON)
    await e.stop()
    put(w, "a")
    await trio.sleep(SOON)
    assert take(t) == ["a"]
    await trio.sleep(3)
    await start(e)
    await trio.sleep(SOON)
    assert take(e) == ["a"]


@on(w=WORKER | {"clock": 300}, t=TRAINER)
async def test_end_of_an_absent_workers_batch_does_not_end_its_next_one(start, w, t):
    put(w, "a")
    await trio.sleep(SOON)
    await w.stop(cleanly=True)
    take(t)
    await trio.sleep(45)
    assert t.peer.artifacts() == []
    w.clock.error = -300
    await start(w)
    for name in "bc":
        await trio.sleep(SOON)
        put(w, name)
        await trio.sleep(5)
        assert take(t) == [name]


@on(w=WORKER | {"repair_after_seconds": 60}, t=TRAINER | {"repair_after_seconds": 60}, e=TRAINER)
async def test_worker_that_starts_does_not_wait_for_an_inbox_that_is_long_gone(start, w, t, e):
    await trio.sleep(SOON)
    await e.stop()
    await trio.sleep(150)
    await w.stop()
    await t.stop()
    await start(t)
    await start(w)
    put(w, "a")
    await trio.sleep(SOON)
    take(t)
    await trio.sleep(5)
    assert paths(w) == []


# --- damage ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["changed", "cut", "deleted"])
def test_damaged_batch_is_packed_again(tmp_path, how):
    @pair
    async def story(start, w, t):
        await t.stop()
        put(w, "a")
        put(w, "b")
        await trio.sleep(2 * SOON)
        damage_batches(w, how)
        await start(t)
        await trio.sleep(3 * SOON)
        assert take(t) == ["a", "b"]
        await trio.sleep(SOON)
        assert paths(w) == w.peer.artifacts() == []

    story(tmp_path)


@pair
async def test_drain_relies_on_no_damaged_batch(start, w, t):
    await t.stop()
    put(w, "a")
    await trio.sleep(2 * SOON)
    damage_batches(w, "cut")
    await start(t)
    is_complete = (await w.peer.drain(30)).complete
    await w.stop()
    await trio.sleep(SOON)
    assert is_complete and take(t) == ["a"]


@pair
async def test_item_whose_only_copy_is_damaged_fails_a_drain_and_holds_up_no_other(start, w, t):
    await t.stop()
    put(w, "a")
    await trio.sleep(2 * SOON)
    (folder(w) / "a").unlink()
    damage_batches(w, "cut")
    put(w, "b")
    await start(t)
    await trio.sleep(SOON)
    assert "a is not published: its file was deleted" in problems(w)["not_published"]
    assert (await w.peer.drain(5)).unpublished == (str(folder(w) / "a"),)
    await trio.sleep(90)
    assert take(t) == ["b"]


@pair
async def test_restored_data_folder_uses_no_number_twice(start, w, t):
    put(w, "a")
    await trio.sleep(SOON)
    await w.stop()
    shutil.copytree(w.data, w.disk / "backup")
    await start(w)
    put(w, "b")
    await trio.sleep(SOON)
    await w.stop()
    shutil.rmtree(w.data)
    (w.disk / "backup").rename(w.data)
    put(w, "c")
    await start(w)
    await trio.sleep(2 * SOON)
    assert take(t) == ["a", "b", "c"]
    await trio.sleep(SOON)
    assert paths(t) == paths(w) == [] and stored_bytes(t) == 0


# --- disks ----------------------------------------------------------------------------------------


@pair
async def test_untaken_item_keeps_only_itself(start, w, t):
    await w.stop()
    put(w, "large", os.urandom(200_000).hex())
    put(w, "large.lock")
    await start(w)
    await trio.sleep(2 * SOON)
    take(t, "w/large")
    await trio.sleep(2 * SOON)
    assert 0 < stored_bytes(w) == stored_bytes(t) < 1000
    assert take(t) == ["large.lock"]
    await trio.sleep(SOON)
    assert paths(t) == paths(w) == []


@pair
async def test_full_outbox_sends_more_than_it_has_room_for(start, w, t):
    await w.stop()
    for number in range(20):
        put(w, str(number), os.urandom(25_000).hex())
    await start(w)
    with (
        patch("ringgossip.queues.own_batches.free_bytes", lambda _: 200_000 - stored_bytes(w)),
        patch.object(w.peer._engine.store, "room", lambda: 0),
    ):
        for _ in range(90):
            await trio.sleep(1)
            assert stored_bytes(w) < 200_000
    assert len(paths(t)) == 20


@pair
async def test_outbox_whose_disk_has_no_byte_left_sends_from_its_reserve(start, w, t):
    folder(w).mkdir()
    await trio.sleep(SOON)
    reserve = w.data / "queues/rollouts.reserve"
    size = reserve.stat().st_size
    with (
        patch("ringgossip.queues.own_batches.free_bytes", lambda _: 0 if reserve.exists() else size),
        patch.object(w.peer._engine.store, "room", lambda: 0),
    ):
        put(w, "a")
        await trio.sleep(5)
    assert take(t) == ["a"]


@pair
async def test_inbox_stops_at_the_floor_and_goes_on_after_a_take(start, w, t):
    def room(self, floor_bytes):
        return 250 - 100 * len(paths(t)), 10**6

    with patch("ringgossip.queues.inbox_folder.InboxFolder.room", room):
        for name in "abcde":
            put(w, name, name * 100)
        await trio.sleep(SOON)
        assert paths(t) == ["w/a", "w/b"] and "floor_bytes" in problems(t)["not_delivered"]
        take(t)
        await trio.sleep(3)
        assert paths(t) == ["w/c", "w/d"]


# --- leaving --------------------------------------------------------------------------------------


@pair
async def test_drain_of_a_trainer_lists_only_what_is_not_taken(start, w, t):
    put(w, "a")
    await trio.sleep(SOON)
    put(w, "b")
    put(w, "c")
    await trio.sleep(5)
    await w.stop(cleanly=True)
    take(t, "w/a", "w/b")
    assert [short["artifact"] for short in (await t.peer.drain(3)).below] == [str(folder(t) / "w/c")]
    take(t)
    assert (await t.peer.drain(3)).complete
