"""Peers on network volumes, in virtual time. `tests/cli/test_moosefs.py` has a real one."""

import errno
import os
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import trio

from ringgossip._base import disks
from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactCompleted
from ringgossip.folders.rules.sharing.settling import Seen
from ringgossip.games.leaving import open_handles
from ringgossip.storage.files.openers import why_readers_are_unknown
from tests.helpers.virtual.disks import SmallDisks
from tests.helpers.virtual.files import labels_in
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, Start, on, problems, save, tree
from tests.helpers.virtual.virtual_time import next_tick, touch

pytestmark = pytest.mark.slow

GAMES = {"kind": "games"}
PLAYER_ON_VOLUME = {"a": {"share": [GAMES], "volume": True}, "b": {"deliver": [GAMES]}}


def play(machine: Machine) -> Path:
    machine.programs.recorders.record(path := machine.work / "games/one.db", {"games": 2, "wal": True})
    return path


@on(a={"share": [MODELS]}, b={"deliver": [MODELS], "volume": True})
async def test_volume_warns_and_has_no_history_until_its_size_is_stated(start: Start, a: Machine, b: Machine):
    with disks.use(SmallDisks(a.disk.parent, [b.disk])):
        for disk in {}, {"size_bytes": 10**11}:
            await b.stop(cleanly=True)
            b.settings["disk"] = disk
            await start(b)
            for number in range(5):
                await save(a, "models/net.bin", text=f"{disk} {number}")
            assert ("disk_size_unknown" in problems(b)) == (not disk)
            assert bool(b.trash()) == bool(disk)


@on(**PLAYER_ON_VOLUME)
async def test_last_games_of_a_moved_database_arrive(start: Start, a: Machine, b: Machine):
    play(a)
    await trio.sleep(15)
    await next_tick()
    moved = play(a).rename(a.work / "one.db")
    assert (await a.peer.drain(30)).complete
    assert labels_in(b.data / "replicas") == labels_in(moved)


@on(**PLAYER_ON_VOLUME)
async def test_drain_fails_until_a_file_that_cannot_be_followed_is_back(start: Start, a: Machine, b: Machine):
    with mock.patch.object(open_handles, "is_nfs", return_value=True):
        path = play(a)
        await trio.sleep(15)
        await next_tick()
        moved = play(a).rename(a.work / "one.db")
        assert not (await a.peer.drain(30)).complete
        assert "before the last changes were published" in problems(a)["not_published"]

        moved.rename(path)
        assert (await a.peer.drain(30)).complete
        assert labels_in(b.data / "replicas") == labels_in(path)


@on(**PLAYER_ON_VOLUME)
async def test_new_file_stands_in_for_an_unfollowed_one_only_if_it_continues_it(
    start: Start, a: Machine, b: Machine
):
    with mock.patch.object(open_handles, "is_nfs", return_value=True):
        path = play(a)
        await trio.sleep(15)
        shutil.copy(play(a), a.work / "copy").rename(path)
        await trio.sleep(15)
        assert not {"not_published", "games_in_doubt"} & problems(a).keys()

        play(a).rename(a.work / "one.db")
        for _ in range(5):
            play(a)
        assert not (await a.peer.drain(30)).complete


@on(a={"share": [MODELS], "volume": True}, b={"deliver": [MODELS]})
async def test_files_with_equal_times_keep_the_order_in_which_they_appeared(
    start: Start, a: Machine, b: Machine
):
    first, second = a.work / "models/z.bin", a.work / "models/a.bin"
    first.write_text("first")
    touch(first)
    await trio.sleep(2)
    second.write_text("second")
    os.utime(second, (first.stat().st_mtime,) * 2)
    await until_quiet()
    assert [found.name for found in await b.peer.wait_for_all("models")] == ["z.bin", "a.bin"]


@on(a={"share": [GAMES]}, b={"deliver": [GAMES], "volume": True})
async def test_folder_without_symlinks_gets_a_copy_of_each_version(start: Start, a: Machine, b: Machine):
    with mock.patch.object(Path, "symlink_to", side_effect=OSError(errno.EPERM, "not permitted")):
        for _ in range(2):
            games = labels_in(play(a))
            await until_quiet()
            assert tree(b) == ["games/a/one.db"]
            assert not (b.work / "games/a/one.db").is_symlink()
            assert labels_in(b.work) == games


@pytest.mark.parametrize("naming", ["artifacts", "listen"])
def test_backup_copy_is_disclosed_when_a_program_gets_its_path(tmp_path, naming):
    @on(a={"share": [GAMES]}, b={"want": [], "volume": True})
    async def scenario(start: Start, a: Machine, b: Machine):
        key, undisclosed = ArtifactKey("games", "a", "one.db"), b.peer._engine.store._holdings.undisclosed
        async with b.peer.listen() as events:
            play(a)
            await trio.sleep(30)
            b.peer.status()
            assert key in undisclosed
            if naming == "artifacts":
                assert b.peer.artifacts()[0].path
            else:
                while not isinstance(await anext(events), ArtifactCompleted):
                    assert key in undisclosed
        assert key not in undisclosed

    scenario(tmp_path)


@on(a={"volume": True, "disk": {"private": True}})
async def test_reload_takes_back_that_a_volume_is_private(start: Start, a: Machine):
    assert not why_readers_are_unknown(a.data)
    config = a.peer.config
    a.peer.reload(replace(config, disk=replace(config.disk, private=False)))
    assert why_readers_are_unknown(a.data)


@on(**PLAYER_ON_VOLUME)
async def test_stop_right_after_a_game_leaves_nothing_behind(start: Start, a: Machine, b: Machine):
    play(a)
    await trio.sleep(15)
    with mock.patch.object(Seen, "may_hide_a_write", return_value=True):
        play(a)
        assert await a.peer.hand_over() == []
