"""`wait_for_items` blocks until an inbox has enough items. Real peers in virtual time."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import trio

from ringgossip.errors import TimedOut, UsageError
from tests.helpers.virtual.queues import TRAINER, WORKER, folder, put, take
from tests.helpers.virtual.scenarios import on

pytestmark = [pytest.mark.slow, pytest.mark.linux]
pair = on(w=WORKER, t=TRAINER)
APART = 15  # seconds between items whose order is certain


async def names(trainer, count: int, timeout: float = 60) -> list[str]:
    items = await trainer.peer.wait_for_items("rollouts", count, timeout=timeout)
    return [str(Path(item.path).relative_to(folder(trainer))) for item in items]


async def put_in_turn(*items) -> None:
    for worker, name in items:
        put(worker, name)
        await trio.sleep(APART)


@on(w=WORKER, v=WORKER, t=TRAINER)
async def test_only_the_oldest_items_of_all_workers_are_returned(start, w, v, t):
    await put_in_turn((w, "z.bin"), (v, "y.bin"), (w, "x.bin"), (v, "a.bin"))
    assert await names(t, 3) == ["w/z.bin", "v/y.bin", "w/x.bin"]


@pair
async def test_call_blocks_until_the_last_item_has_arrived(start, w, t):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(put_in_turn, (w, "a.bin"), (w, "b.bin"))
        assert await names(t, 2) == ["w/a.bin", "w/b.bin"]


@pair
async def test_item_that_was_just_taken_is_not_returned_again(start, w, t):
    await put_in_turn((w, "a.bin"), (w, "b.bin"))
    take(t, *await names(t, 1))
    assert await names(t, 1, timeout=0) == ["w/b.bin"]


@pair
async def test_item_has_its_node_and_the_time_of_its_writing(start, w, t):
    put(w, "a.bin")
    written_at = (folder(w) / "a.bin").stat().st_mtime
    [item] = await t.peer.wait_for_items("rollouts", 1)
    assert (item.node, item.written_at) == ("w", pytest.approx(written_at, abs=0.001))


@pair
async def test_timeout_says_how_many_items_are_there(start, w, t):
    await put_in_turn((w, "a.bin"), (w, "b.bin"))
    with pytest.raises(TimedOut, match="the inbox of rollouts has 2 of 64 items"):
        await names(t, 64, timeout=3)


@pair
async def test_item_is_found_although_its_wakeup_was_missed(start, w, t):
    with patch.object(t.peer._deliveries.inboxes["rollouts"], "changed", trio.sleep_forever):
        put(w, "a.bin")
        with trio.fail_after(60):
            assert await names(t, 1, timeout=600) == ["w/a.bin"]


@on(t=TRAINER)
async def test_folder_that_hangs_does_not_block_the_call_for_ever(start, t):
    inbox = t.peer._deliveries.inboxes["rollouts"]
    with (
        patch.object(inbox, "oldest", lambda count: trio.sleep_forever()),
        pytest.raises(TimedOut, match="could not be listed"),
    ):
        await names(t, 1, timeout=10)


@on(t=TRAINER)
async def test_count_below_one_is_refused(start, t):
    with pytest.raises(UsageError, match="a number from 1"):
        await names(t, 0)


@pair
async def test_kind_without_an_inbox_is_refused_with_the_remedy(start, w, t):
    with pytest.raises(UsageError, match="no inbox for items of rollouts: start its peer with --inbox"):
        await w.peer.wait_for_items("rollouts", 1)
    with pytest.raises(UsageError, match="no inbox for items of rolouts: it has one for rollouts"):
        await t.peer.wait_for_items("rolouts", 1)
    with pytest.raises(UsageError, match="models have no items"):
        await t.peer.wait_for_items("models", 1)


@on(t=TRAINER)
async def test_wait_ends_when_a_reload_removes_the_inbox(start, t):
    async def remove_inbox() -> None:
        await trio.sleep(APART)
        t.peer.reload(replace(t.peer.config, deliver=()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove_inbox)
        with pytest.raises(UsageError, match="no inbox"):
            await names(t, 1)
