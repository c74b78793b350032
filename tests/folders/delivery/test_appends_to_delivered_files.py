"""A program writes to delivered JSON Lines. Real peers, in virtual time."""

import errno
import json
import os
import time
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
import trio

from ringgossip.folders.writing import delivery
from tests.helpers.virtual.game_folders import PLAYER, TRAINER, games, play
from tests.helpers.virtual.game_pairs import GAMES, PAIR, warnings
from tests.helpers.virtual.scenarios import on
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.linux]
COPIES = {"deliver": [GAMES | {"link": False}]}
READER = {"role": "training", "deliver": [GAMES]}


def ids_in(*paths):
    return [json.loads(line)["id"] for path in paths for line in Path(path).read_text().splitlines()]


def rescued(machine):
    return sorted(machine.data.glob("rescued/lines/*"))


def rewrite(path, *new_games):
    """Reverse a file's lines in place, and add some."""
    lines = reversed(path.read_text().splitlines(keepends=True))
    time.sleep(0.03)  # until the file gets another time
    path.write_text("".join(lines) + "".join(f'{{"id": "{game}"}}\n' for game in new_games))


async def delivered(player, trainer, path):
    play(player, "g.jsonl", "p0")
    await trio.sleep(5)
    return trainer.work / "games" / path


@on(a=PLAYER, b=TRAINER, c=READER)
async def test_link_at_a_shared_path_becomes_a_published_file(start, a, b, c):
    link = await delivered(a, b, "g.jsonl")
    assert link.is_symlink()
    for game in range(1, 20):
        play(b, "g.jsonl", f"t{game}")
        play(a, "g.jsonl", f"p{game}")
        await trio.sleep(0.3)
    await trio.sleep(15)
    assert [games(c)[f"t{game}"] for game in range(1, 20)] == [1] * 19
    assert not link.is_symlink() and not rescued(b) and not list(b.data.glob("written/*"))


@on(a=PLAYER, b=TRAINER, c=READER)
async def test_open_writer_loses_nothing_through_an_update_and_a_restart(start, a, b, c):
    link = await delivered(a, b, "g.jsonl")
    with link.open("ab", buffering=0) as file:
        play(a, "g.jsonl", "p1")
        await trio.sleep(10)
        file.write(b'{"id": "t1"}\n{"id": ')
        await trio.sleep(10)
        await b.stop()
        file.write(b'"t2"}\n')
        await start(b)
        await trio.sleep(10)
        file.write(b'{"id": "t3"}')
    await trio.sleep(10)
    assert ids_in(c.work / "games/b/g.jsonl") == ["p0", "t1", "t2", "t3"]


@on(a=PLAYER, b=TRAINER, c=READER)
async def test_drain_publishes_what_was_just_written_over_a_link(start, a, b, c):
    link = await delivered(a, b, "g.jsonl")
    link.write_text('{"id": "t1"}\n')
    assert not (await b.peer.drain(20)).unpublished
    assert ids_in(c.data / "replicas/games/b/g.jsonl") == ["t1"]


@on(**PAIR)
async def test_lines_at_another_path_are_kept_and_named_until_they_are_moved(start, a, b):
    await delivered(a, b, "a/g.jsonl")
    for game in 1, 2, 3:
        play(b, "a/g.jsonl", f"t{game}")
        play(a, "g.jsonl", f"p{game}")
        await trio.sleep(8)
    await b.stop(cleanly=True)
    play(b, "a/g.jsonl", "t4")
    await start(b)
    await trio.sleep(15)
    [kept] = rescued(b)
    assert ids_in(kept) == ["t1", "t2", "t3", "t4"] and games(b) == games(a)
    assert str(kept) in warnings(b, "replica_written")
    assert list((await b.peer.drain(5)).unpublished) == [str(kept)]
    kept.rename(b.work / "mine")
    assert not warnings(b, "replica_written")


@on(**PAIR)
async def test_writer_outlasts_the_removal_of_its_replica(start, a, b):
    link = await delivered(a, b, "a/g.jsonl")
    with link.open("a") as file:
        await a.peer.withdraw("games/a/g.jsonl")
        await trio.sleep(5)
        await b.peer.gc(force=True)
        await trio.sleep(10)
        assert not link.exists()
        file.write('{"id": "t1"}\n')
    await trio.sleep(5)
    assert ids_in(*rescued(b)) == ["t1"]


@on(**PAIR)
async def test_reader_that_may_write_and_does_not_leaves_nothing(start, a, b):
    link = await delivered(a, b, "a/g.jsonl")
    with link.open("r+"):
        link.touch()
        play(a, "g.jsonl", "p1")
        await trio.sleep(10)
    await trio.sleep(5)
    assert games(b) == games(a) and not rescued(b) and not list(b.data.glob("written/*"))


@on(**PAIR)
async def test_shuffles_leave_nothing_and_fail_no_drain(start, a, b):
    link = await delivered(a, b, "a/g.jsonl")
    for epoch in range(3):
        play(a, "g.jsonl", f"p{epoch}", "twice")
        await trio.sleep(8)
        rewrite(link)
    assert (await b.peer.drain(20)).complete
    await trio.sleep(5)
    assert games(b) == games(a) and not rescued(b) and not list(b.data.glob("written/*"))


@pytest.mark.parametrize("has_author", [True, False])
def test_rewritten_file_gives_the_lines_that_its_version_lacks_or_all_in_doubt(has_author, tmp_path):
    @on(**PAIR)
    async def story(start, a, b):
        play(a, "g.jsonl", "p1")
        link = await delivered(a, b, "a/g.jsonl")
        if not has_author:
            await a.stop()
        rewrite(link, "t1", "p1")
        unpublished = (await b.peer.drain(8)).unpublished
        [kept] = rescued(b)
        assert str(kept) in unpublished
        assert ids_in(kept) == (["t1", "p1"] if has_author else ["p0", "p1", "t1", "p1"])

    story(tmp_path)


@on(**PAIR)
async def test_shuffle_waits_for_an_author_that_restarts(start, a, b):
    play(a, "g.jsonl", "p1")
    link = await delivered(a, b, "a/g.jsonl")
    await a.stop(cleanly=True)
    rewrite(link)
    await trio.sleep(30)
    await start(a)
    await trio.sleep(20)
    assert games(b) == games(a) and not rescued(b)


@on(**PAIR)
async def test_line_that_only_a_later_version_has_is_rescued(start, a, b):
    play(a, "g.jsonl", "p1")
    rewrite(await delivered(a, b, "a/g.jsonl"), "same")
    play(a, "g.jsonl", "same")
    await trio.sleep(15)
    assert ids_in(*rescued(b)) == ["same"]


@on(**PAIR)
async def test_shuffle_before_a_stop_is_compared_after_the_start(start, a, b):
    play(a, "g.jsonl", "p1")
    rewrite(await delivered(a, b, "a/g.jsonl"))
    await b.stop(cleanly=True)
    await start(b)
    await trio.sleep(15)
    assert games(b) == games(a) and not rescued(b) and not list(b.data.glob("written/*"))


@on(**PAIR)
async def test_slow_rewrite_is_compared_to_its_end(start, a, b):
    play(a, "g.jsonl", "p1")
    link = await delivered(a, b, "a/g.jsonl")
    with link.open("wb", buffering=0) as file:
        file.write(b'{"id": "p0"}\n{"id": "t1"}\n')
        play(a, "g.jsonl", "p2")
        await trio.sleep(80)
        assert ids_in(*rescued(b)) == ["t1"]
        file.write(b'{"id": "p1"}\n{"id": "p0"}\n')
    await trio.sleep(5)
    assert ids_in(*rescued(b)) == ["t1", "p0"]


@on(a=PAIR["a"], b=COPIES)
async def test_lines_reach_a_copy_that_is_open_for_writing_until_it_is_recreated(start, a, b):
    copy = await delivered(a, b, "a/g.jsonl")
    with copy.open("r+b") as file:
        for count in 1, 20_000:
            original = play(a, "g.jsonl", *range(count))
            await trio.sleep(10)
            file.seek(0)
            assert file.read() == copy.read_bytes() == original.read_bytes()
        original.unlink()
        play(a, "g.jsonl", *range(30_000))
        await trio.sleep(10)
        assert games(b)["p0"] and "open for writing" in warnings(b, "not_delivered")
    await trio.sleep(40)
    assert games(b) == games(a)


@on(a=PAIR["a"], b=COPIES)
async def test_interrupted_append_is_finished_after_its_reader_has_gone(start, a, b):
    def fail_halfway(fd, chunks, size, *, is_lines):
        os.write(fd, next(chunks.after(size))[:5])
        raise OSError(errno.EIO, "Input/output error")

    copy = await delivered(a, b, "a/g.jsonl")
    size = copy.stat().st_size
    with copy.open("r+b"), mock.patch.object(delivery, "append", fail_halfway):
        play(a, "g.jsonl", "p1")
        await until_async(lambda: copy.stat().st_size > size)
        await b.stop()
    await start(b)
    await trio.sleep(10)
    assert games(b) == games(a) and not warnings(b, "not_delivered")


@on(a=PAIR["a"], b=COPIES)
async def test_copy_is_not_replaced_under_its_writer(start, a, b):
    copy = await delivered(a, b, "a/g.jsonl")
    with copy.open("a") as file:
        play(a, "g.jsonl", "p1")
        await trio.sleep(10)
        file.write('{"id": "t1"}\n')
    await trio.sleep(10)
    assert games(b) == Counter(["p0", "p1", "t1"]) and warnings(b, "not_delivered")


@on(a=PAIR["a"], b=COPIES)
async def test_writer_at_the_old_end_of_a_copy_keeps_its_line_and_the_lines_under_it_return(start, a, b):
    copy = await delivered(a, b, "a/g.jsonl")
    with copy.open("r+") as file:
        file.seek(0, os.SEEK_END)
        play(a, "g.jsonl", "a-longer-game")
        await trio.sleep(10)
        time.sleep(0.03)  # until the file gets another time
        file.write('{"id": "t1"}\n')
    play(a, "g.jsonl", "p2")
    await trio.sleep(40)
    assert '{"id": "t1"}' in copy.read_text().splitlines() and warnings(b, "not_delivered")
    copy.rename(b.work / "mine.jsonl")
    await trio.sleep(70)
    assert games(b) == games(a) and not warnings(b, "not_delivered")
