"""Files of games get other names, while their peer runs or is off. Real peers, in virtual time."""

import shutil
from collections import Counter
from unittest import mock

import pytest
import trio

from ringgossip.games.leaving.renamed_games import RenamedGames
from tests.helpers.release_cases import at_release
from tests.helpers.virtual.game_folders import files, games, listed, play
from tests.helpers.virtual.game_pairs import PAIR
from tests.helpers.virtual.scenarios import on
from tests.helpers.virtual.virtual_time import next_tick

pytestmark = [pytest.mark.slow, pytest.mark.linux]
SETTLED = 25  # seconds after which no file is new, and no search is open


def move_to_another_disk(old, new):
    shutil.copytree(old, new, copy_function=shutil.copyfile)
    shutil.rmtree(old)


@pytest.mark.parametrize(
    ("move", "is_off"),
    [
        (shutil.move, True),
        (move_to_another_disk, False),
        *at_release((shutil.move, False), (move_to_another_disk, True)),
    ],
)
def test_moved_run_counts_once_and_only_the_same_files_withdraw(tmp_path, move, is_off):
    jobs = [f"{number}.{suffix}" for number in range(20) for suffix in ("db", "jsonl")]

    @on(**PAIR)
    async def story(start, a, b):
        for job in jobs:
            play(a, f"run/{job}", job)
        await trio.sleep(SETTLED)
        if is_off:
            await a.stop(cleanly=True)
        move(a.work / "games/run", a.work / "games/moved")
        for job in jobs[::3]:
            play(a, f"moved/{job}", f"{job} again")
        with mock.patch.object(
            RenamedGames, "_verify", autospec=True, side_effect=RenamedGames._verify
        ) as spy:
            if is_off:
                await start(a)
            await trio.sleep(SETTLED)
        assert games(b) == games(a)
        assert len(listed(b)) == len(jobs) * (1 if move is shutil.move else 2)
        assert spy.call_count == len(jobs)

    story(tmp_path)


@on(**PAIR)
async def test_renamed_file_that_is_published_between_two_passes_is_no_copy(start, a, b):
    old = play(a, "old.db", "won")
    await trio.sleep(SETTLED)
    with mock.patch.object(RenamedGames, "_try_same_file"):  # This pass comes just too early to find it.
        old.rename(old.with_name("new.db"))
        await trio.sleep(SETTLED)
    assert listed(b) == ["a/new.db"]


@on(**PAIR)
async def test_equal_file_that_has_long_been_published_stands_for_nothing(start, a, b):
    results = [play(a, f"{job}.jsonl", "won") for job in range(3)]
    await trio.sleep(SETTLED)
    results[0].unlink()
    await trio.sleep(SETTLED)
    await a.stop(cleanly=True)
    results[1].unlink()
    await start(a)
    await trio.sleep(SETTLED)
    assert games(b) == {"won": 3}


@on(**PAIR)
async def test_rename_does_not_make_an_equal_file_new(start, a, b):
    renamed, deleted = (play(a, f"{job}.jsonl", "won") for job in range(2))
    await trio.sleep(SETTLED)
    renamed.rename(renamed.with_name("done.jsonl"))
    deleted.unlink()
    await trio.sleep(SETTLED)
    assert games(b) == {"won": 2}


@on(**PAIR)
async def test_new_file_stands_for_one_name(start, a, b):
    results = [play(a, f"{job}.jsonl", "won") for job in range(3)]
    await trio.sleep(SETTLED)
    await next_tick()
    for path in results:
        path.unlink()
    play(a, "new.jsonl", "won")  # It probably gets one of their inodes.
    await trio.sleep(SETTLED)
    assert games(b) == {"won": 3} and len(listed(b)) == 4


@on(**PAIR)
async def test_file_that_is_new_at_a_start_does_not_stand_for_one_deleted_earlier(start, a, b):
    old = play(a, "old.jsonl", "won")
    await trio.sleep(SETTLED)
    old.unlink()
    await trio.sleep(SETTLED)
    await a.stop(cleanly=True)
    play(a, "new.jsonl", "won", "lost")
    await start(a)
    await trio.sleep(SETTLED)
    assert games(b) == {"won": 2, "lost": 1}


@on(**PAIR)
async def test_job_that_leaves_and_returns_under_another_name_counts_once(start, a, b):
    for seconds in 4, 60:
        for suffix in "db", "jsonl":
            job = play(a, f"job/{seconds}.{suffix}", f"{seconds} {suffix}").parent
        await trio.sleep(SETTLED)
        away = job.rename(a.work / "away")
        await trio.sleep(seconds)
        away.rename(job.with_name(f"back-{seconds}"))
        await trio.sleep(SETTLED)
        assert games(b) == games(a), seconds


@on(**PAIR)
async def test_names_end_after_a_restart_if_no_node_had_their_successors(start, a, b):
    renamed, copied = play(a, "x/1.jsonl", 1).parent, play(a, "y/2.jsonl", 2).parent
    await trio.sleep(SETTLED)
    await b.stop(cleanly=True)
    renamed.rename(renamed.with_name("renamed"))
    move_to_another_disk(copied, copied.with_name("copied"))
    await trio.sleep(SETTLED)
    assert len(listed(a)) == 4
    await a.stop(cleanly=True)
    await start(a)
    await start(b)
    await trio.sleep(SETTLED)
    assert files(b) == ["a/copied/2.jsonl", "a/renamed/1.jsonl"]


@on(**PAIR)
async def test_copy_that_gets_the_name_of_its_original_counts_once(start, a, b):
    path = play(a, "s.jsonl", "won")
    await trio.sleep(SETTLED)
    await b.stop()
    await next_tick()
    copy = shutil.copyfile(path, path.with_name("t.jsonl"))
    path.unlink()
    await trio.sleep(SETTLED)
    copy.rename(path)
    await trio.sleep(SETTLED)
    await start(b)
    await trio.sleep(SETTLED)
    assert files(b) == ["a/s.jsonl"] and games(b) == {"won": 1}


@on(**PAIR)
async def test_name_is_not_its_own_successor(start, a, b):
    path = play(a, "s.jsonl", "won")
    await trio.sleep(SETTLED)
    await b.stop()  # The old name cannot end until another node has the new one.
    moved = path.rename(path.with_name("t.jsonl"))
    await trio.sleep(SETTLED)
    moved.rename(path).write_text("{")
    await trio.sleep(SETTLED)
    await start(b)
    await trio.sleep(SETTLED)
    assert files(b) == ["a/s.jsonl"] and games(b) == {"won": 1}


@on(**PAIR)
async def test_file_that_gets_its_name_back_is_delivered_under_it(start, a, b):
    path = play(a, "first.db", 1)
    for name in "second.db", "first.db":
        await trio.sleep(SETTLED)
        path = path.rename(path.with_name(name))
    await trio.sleep(SETTLED)
    assert files(b) == ["a/first.db"] and games(b) == Counter("1")
