"""A file leaves its folder with games that cannot be sent: `drain` fails until the user dismisses it."""

from contextlib import contextmanager
from unittest import mock

import pytest
import trio

from ringgossip.errors import StoreError
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.games.leaving import followed_files
from tests.helpers.virtual.game_folders import games, listed, play
from tests.helpers.virtual.game_pairs import PAIR, warnings
from tests.helpers.virtual.scenarios import on
from tests.helpers.virtual.virtual_time import next_tick, touch

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@contextmanager
def few_descriptors():
    """Let the peer hold only the two files that changed last."""
    with (
        mock.patch.object(followed_files, "has_spare_descriptors", return_value=False),
        mock.patch.object(followed_files, "_MIN_FILES", 2),
    ):
        yield


async def write(machine, names, game):
    await next_tick()
    paths = [play(machine, name, f"{name} {game}") for name in names]
    for path in paths:
        touch(path)
    return paths


async def unpublished(machine):
    return sorted(path.rpartition("/")[2] for path in (await machine.peer.drain(60)).unpublished)


@pytest.mark.release
@on(**PAIR)
async def test_last_games_of_six_hundred_writers_arrive(start, a, b):
    names = [f"{number}.jsonl" for number in range(600)]
    await write(a, names, "first")
    await trio.sleep(60)
    for path in await write(a, names, "last"):
        path.unlink()
    assert (await a.peer.drain(600)).complete
    await b.peer.wait_for_all("games", timeout=600)
    assert games(b).total() == 1200


@on(**PAIR)
async def test_file_that_is_deleted_during_a_scan_is_sent_and_not_named(start, a, b):
    await write(a, ["s.db"], "first")
    await trio.sleep(10)
    scanned = followed_files.FollowedFiles.scanned

    def delete_after_listing(files, found, *arguments):
        if "s.db" in found and found["s.db"] != files.found["s.db"]:
            (a.work / "games/s.db").unlink()
        scanned(files, found, *arguments)

    with mock.patch.object(followed_files.FollowedFiles, "scanned", delete_after_listing):
        await write(a, ["s.db"], "last")
        await trio.sleep(10)
    assert await unpublished(a) == []
    assert "s.db last" in games(b)


@on(**PAIR)
async def test_file_that_is_deleted_during_a_scan_of_another_is_not_named(start, a, b):
    await write(a, ["s.db", "other.db"], "first")
    await trio.sleep(10)
    scanned = followed_files.FollowedFiles.scanned
    played = []

    def play_after_listing(files, found, *arguments):
        if list(found) == ["other.db"] and not played:
            played.append(play(a, "s.db", "last").unlink())
        scanned(files, found, *arguments)

    with mock.patch.object(followed_files.FollowedFiles, "scanned", play_after_listing):
        await write(a, ["other.db"], "next")
        await trio.sleep(10)
    assert await unpublished(a) == []
    assert "last" in games(b)


@on(**PAIR)
async def test_files_that_are_deleted_one_by_one_during_a_scan_are_not_taken_for_renamed(start, a, b):
    names = ["1.db", "2.db"]
    await write(a, names, "first")
    await trio.sleep(10)
    fate = followed_files.FollowedFiles._fate

    def delete_before_judging(files, name, *arguments):
        (a.work / "games" / name).unlink(missing_ok=True)
        return fate(files, name, *arguments)

    await next_tick()
    with mock.patch.object(followed_files.FollowedFiles, "_fate", delete_before_judging):
        for name in names:
            touch(play(a, name, f"{name} last"))
        await trio.sleep(10)
    assert games(b).total() == 4


@pytest.mark.parametrize("suffix", ["jsonl", "db"])
@pytest.mark.parametrize("is_replaced", [False, True])
def test_files_beyond_the_descriptors_are_named_if_they_had_a_last_write(tmp_path, suffix, is_replaced):
    @on(**PAIR)
    async def story(start, a, b):
        names = [f"{number}.{suffix}" for number in range(6)]
        with few_descriptors():
            for name in names:
                await write(a, [name], "first")
                await trio.sleep(3)
            await write(a, [names[0], names[1], names[5]], "last")
            for name in names:
                (a.work / "games" / name).unlink()
                if is_replaced:
                    play(a, name, f"{name} of the next job")
            await trio.sleep(10)
            assert await unpublished(a) == names[:2]
        assert f"{names[5]} last" in games(b) or (is_replaced and suffix == "jsonl")

    story(tmp_path)


@on(**PAIR)
async def test_file_that_is_renamed_within_the_folder_is_not_named(start, a, b):
    with few_descriptors():
        for name in "abcd":
            await write(a, [f"{name}.db"], "first")
            await trio.sleep(3)
        [path] = await write(a, ["a.db"], "last")
        path.rename(path.with_name("done.db"))
        assert await unpublished(a) == []


@on(**PAIR)
async def test_named_file_outlasts_restarts_until_it_is_dismissed(start, a, b):
    await write(a, ["s.db", "other.db"], "first")
    await trio.sleep(10)
    with mock.patch.object(Attempts, "publish_departed", return_value=StoreError("the disk is full")):
        for path in await write(a, ["s.db", "other.db"], "last"):
            path.unlink()
        assert await unpublished(a) == ["other.db", "s.db"]
    for cleanly in True, False:
        await a.stop(cleanly=cleanly)
        await start(a)
        assert await unpublished(a) == ["other.db", "s.db"]
    assert "the disk is full" in warnings(a) and f"--dismiss {a.work / 'games'}" in warnings(a)

    assert await a.peer.dismiss(a.work / "games/s.db") == [str(a.work / "games/s.db")]
    assert await unpublished(a) == ["other.db"]
    await a.peer.dismiss(a.work)
    await a.stop()
    await start(a)
    assert (await a.peer.drain(60)).complete and not warnings(a)
    assert listed(b) == ["a/other.db", "a/s.db"]


@on(**PAIR)
async def test_named_file_that_is_put_back_needs_no_dismissal(start, a, b):
    await write(a, ["s.db"], "first")
    await trio.sleep(10)
    with mock.patch.object(Attempts, "publish_departed", return_value=StoreError("the disk is full")):
        [path] = await write(a, ["s.db"], "last")
        path.rename(away := a.work / "s.db")
        assert list((await a.peer.drain(60)).unpublished) == [str(away)]
    away.rename(path)
    assert (await a.peer.drain(60)).complete and not warnings(a)


@on(**PAIR)
async def test_file_that_was_waiting_at_a_crash_is_named(start, a, b):
    async def never(*_):
        await trio.sleep_forever()

    await write(a, ["s.db"], "first")
    await trio.sleep(10)
    with mock.patch.object(Attempts, "publish_departed", never):
        [path] = await write(a, ["s.db"], "last")
        path.unlink()
        await trio.sleep(5)
        assert not warnings(a)
        await a.stop()
    await start(a)
    assert await unpublished(a) == ["s.db"]


@pytest.mark.parametrize(
    ("is_crash", "idle_seconds", "named"), [(True, 10, ["gone.db"]), (False, 10, []), (True, 700, [])]
)
def test_file_that_goes_while_the_peer_is_off_is_in_doubt_only_if_it_was_active(
    tmp_path, is_crash, idle_seconds, named
):
    @on(**PAIR)
    async def story(start, a, b):
        with mock.patch.object(followed_files, "_ACTIVE_SECONDS", 600):
            gone, renamed, _ = await write(a, ["gone.db", "renamed.db", "stays.db"], "first")
            await trio.sleep(idle_seconds)
            if not is_crash:
                await a.peer.hand_over()
            await a.stop()
            renamed.rename(renamed.with_name("done.db"))
            await write(a, ["stays.db"], "last")
            gone.unlink()
            await start(a)
            assert await unpublished(a) == named

    story(tmp_path)


@on(**PAIR)
async def test_other_file_that_comes_and_goes_is_not_named(start, a, b):
    (path := a.work / "games/notes.txt").write_text("no games")
    await trio.sleep(3)
    await next_tick()
    path.write_text("still no games")
    path.unlink()
    assert await unpublished(a) == []
