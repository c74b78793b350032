"""A restart leaves unchanged links alone, and still repairs what happened while the peer was off."""

from unittest.mock import patch

import pytest
import trio

from ringgossip.folders.delivery.orders import Orders
from tests.helpers.virtual.game_folders import PLAIN_PLAYER, play
from tests.helpers.virtual.replacing import GAMES, READER, finds
from tests.helpers.virtual.scenarios import on
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_sweeps(monkeypatch):
    """The periodic sweep would repair a path too."""
    monkeypatch.setattr("ringgossip.folders.delivery.destination.SWEEP_SECONDS", 1e6)


async def deliver_and_stop(a, b):
    """Return the link to the first of two delivered files."""
    play(b, "one.jsonl", "first")
    play(b, "two.jsonl", "second")
    await finds(a, "first", "second")
    await a.stop()
    (link,) = a.work.rglob("one.jsonl")
    assert link.is_symlink()
    return link


def recording_orders():
    return patch.object(Orders, "job", autospec=True, side_effect=Orders.job)


def ordered(job):
    return {call.args[3].name for call in job.call_args_list}


@on(a=READER, b=PLAIN_PLAYER)
async def test_only_the_deleted_link_is_delivered_again(start, a, b):
    link = await deliver_and_stop(a, b)
    link.unlink()
    with recording_orders() as job:
        await start(a)
        await finds(a, "first", "second")
    assert ordered(job) == {"one.jsonl"}


@on(a=READER, b=PLAIN_PLAYER)
async def test_wait_finds_a_link_that_was_left_alone(start, a, b):
    link = await deliver_and_stop(a, b)
    await start(a)
    await trio.sleep(5)
    assert (await a.peer.wait_for("games", "one.jsonl", delivered=True, timeout=5)).path == str(link)


@on(a=READER, b=PLAIN_PLAYER)
async def test_deleted_replica_is_fetched_again(start, a, b):
    link = await deliver_and_stop(a, b)
    link.resolve().unlink()
    await start(a)
    await finds(a, "first", "second")


@on(a=READER, b=PLAIN_PLAYER)
async def test_changes_of_the_author_arrive(start, a, b):
    await deliver_and_stop(a, b)
    (renamed,) = b.work.rglob("one.jsonl")
    renamed.rename(renamed.with_stem("done"))
    play(b, "two.jsonl", "third")
    await start(a)
    await finds(a, "first", "second", "third")


@on(a=READER, b=PLAIN_PLAYER)
async def test_changed_rule_replaces_the_links(start, a, b):
    link = await deliver_and_stop(a, b)
    a.settings["deliver"] = [GAMES | {"link": False}]
    await start(a)
    await until_async(lambda: link.is_file() and not link.is_symlink())


@on(a=READER, b=PLAIN_PLAYER)
async def test_changed_layout_moves_the_links(start, a, b):
    link = await deliver_and_stop(a, b)
    a.settings["deliver"] = [GAMES | {"by_node": False}]
    await start(a)
    await until_async((link.parent.parent / link.name).is_symlink)
    await finds(a, "first", "second")


@on(a=READER | {"deliver": [GAMES | {"by_node": False}]}, b=PLAIN_PLAYER, c=PLAIN_PLAYER)
async def test_warning_about_another_author_returns(start, a, b, c):
    play(c, "one.jsonl", "first")
    await trio.sleep(10)
    play(c, "one.jsonl", "other")
    play(b, "one.jsonl", "other")

    def is_warned():
        return "by_node: true" in str(a.peer.status())

    for _ in range(2):
        with trio.fail_after(60):
            while not is_warned():
                await trio.sleep(1)
        await a.stop()
        await start(a)
