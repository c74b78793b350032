"""A mirror under a custom kind sends one tree. Real peers in virtual time."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio

from ringgossip.bucket import restore
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.identity.authority import enroll
from ringgossip.trees.delivery.placing import Placing
from ringgossip.trees.known import Loader
from ringgossip.trees.parts import PartLost
from ringgossip.trees.rules import packs as pack_rules
from ringgossip.trees.rules import tree as tree_rules
from ringgossip.trees.rules.format import SMALL_BYTES
from ringgossip.trees.sending.rounds import Round
from tests.helpers.virtual import virtual_time
from tests.helpers.virtual.scenarios import on, problems
from tests.trees.folders import (
    AUTHOR,
    DATA,
    READER,
    are_equal,
    files,
    has_files,
    held_packs,
    listed,
    packs,
    reader,
    singles,
    top,
    tree,
    until_is,
    write,
)

pytestmark = [pytest.mark.linux, pytest.mark.slow]

LARGE = bytes(SMALL_BYTES + 1)
ONE_COPY = {"copies": 1}
WORKER = AUTHOR | {"command": "join"}
pair = on(a=AUTHOR, b=READER)


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    monkeypatch.setattr(pack_rules, "PACK_FILES", 8)
    monkeypatch.setattr(pack_rules, "MAX_SMALL_PACKS", 4)
    monkeypatch.setattr(tree_rules, "PAGE_ENTRIES", 16)


def fill(machine, count=80):
    return [write(machine, f"class-{number % 10}/{number}.jpg") for number in range(count)]


async def lose_data_folder(start, machine):
    await machine.stop()
    shutil.rmtree(machine.data)
    await start(machine)


# --- what travels ---------------------------------------------------------------------------------


@pair
async def test_small_files_have_no_records_and_a_change_writes_only_its_file(start, a, b):
    fill(a)
    assert len(await b.peer.wait_for_all("dataset")) == 80
    assert tree(b) == tree(a) and not singles(b) and len(b.peer.artifacts("dataset")) == 1
    before, inodes = set(listed(b)), {file: file.stat().st_ino for file in top(b).rglob("*.jpg")}
    write(a, "class-3/3.jpg", b"\0changed")
    await are_equal(a, b)
    assert len(set(listed(b)) - before) == 3  # a pack, a page and the index
    assert [file.name for file in inodes if file.stat().st_ino != inodes[file]] == ["3.jpg"]


@pair
async def test_restart_of_both_publishes_and_writes_nothing(start, a, b):
    fill(a)
    await are_equal(a, b)
    await trio.sleep(10)
    before = set(listed(b)), {file: file.stat().st_ctime_ns for file in top(b).rglob("*")}
    for machine in (a, b):
        await machine.stop()
        await start(machine)
    await b.peer.wait_for_all("dataset")
    assert (set(listed(b)), {file: file.stat().st_ctime_ns for file in top(b).rglob("*")}) == before


@pair
async def test_dead_packs_do_not_pile_up(start, a, b):
    fill(a, 40)
    for number in range(40):
        write(a, f"class-{number % 10}/{number}.jpg", b"\0again %d" % number)
        await trio.sleep(7)
    await are_equal(a, b)
    await trio.sleep(10)
    assert sum(pack.size for pack in packs(a)) <= 2 * sum(map(len, files(a).values()))
    assert len(packs(a)) <= 20 + 4


@pair
async def test_logs_databases_and_large_files_go_singly(start, a, b):
    write(a, "log.txt", b"first line\n")
    write(a, "plain")
    await are_equal(a, b)
    inode = (top(b) / "plain").stat().st_ino
    with (top(a) / "log.txt").open("ab") as log:
        log.write(b"second line\n")
    with closing(sqlite3.connect(top(a) / "labels")) as database:
        database.execute("CREATE TABLE labels (name)")
    await until_is(
        lambda: (files(b).get("log.txt"), "labels" in files(b)), lambda: (b"first line\nsecond line\n", True)
    )
    write(a, "large", LARGE)
    await until_is(lambda: singles(b), lambda: {"log.txt", "labels", "large"})
    for name in ("log.txt", "labels", "large"):
        (top(a) / name).unlink()
    await has_files(b, files(a))
    assert (top(b) / "plain").stat().st_ino == inode and not problems(b).keys() & {"not_delivered"}


@pair
async def test_worker_follows_small_checkpoints(start, a, b):
    write(a, "step-1/policy.bin")
    assert (await b.peer.wait_for_checkpoint("dataset")).step == 1


@pair
async def test_success_marker_follows_large_and_small_parts(start, a, b):
    fill(a, 100)
    write(a, "large", LARGE)
    (top(a) / "_SUCCESS").touch()
    virtual_time.touch(top(a) / "_SUCCESS")
    while not (top(b) / "_SUCCESS").exists():
        await trio.sleep(0.01)
    assert "_SUCCESS" not in singles(b) and tree(b) == tree(a)


@pair
async def test_secrets_and_truncated_files_stay_and_keep_their_last_entry(start, a, b):
    write(a, "meta.json", b'{"rows": 1}')
    await are_equal(a, b)
    write(a, "meta.json", b'{"rows": [1, ')
    write(a, ".env", b"PASSWORD=1")
    write(
        a,
        "key",
        b"-----BEGIN OPENSSH PRIVATE KEY-----\n"
        + b"b3BlbnNzaC1rZXktdjEAAAAABG5vbmUAAAAEbm9uZQAAAAAAAAABAAAAMwAAAAtz\n" * 5,
    )
    write(a, "plain")
    await has_files(b, {"meta.json": b'{"rows": 1}', "plain": b"\0plain"})
    await trio.sleep(70)
    assert files(b) == {"meta.json": b'{"rows": 1}', "plain": b"\0plain"}
    assert "meta.json" in problems(a)["not_published"]
    write(a, "meta.json", b'{"rows": [1, 2]}')
    await has_files(b, {"meta.json": b'{"rows": [1, 2]}', "plain": b"\0plain"})


@on(a=AUTHOR | ONE_COPY, full=READER | ONE_COPY, b=reader(match="class-3/*") | ONE_COPY)
async def test_reader_that_selects_a_tenth_downloads_a_tenth(start, a, full, b):
    fill(a, 160)
    await b.peer.wait_for_all("dataset")
    await trio.sleep(30)
    assert files(b) == {name: content for name, content in files(a).items() if name.startswith("class-3/")}
    assert len(packs(b)) == 20 and len(held_packs(b)) == 2


@on(a=AUTHOR, b=READER, limited=READER)
async def test_member_that_may_read_some_names_gets_those_and_no_pack(start, a, b, limited):
    await limited.stop()
    write(a, "public/a")
    write(a, "private/b")
    await are_equal(a, b)
    limited.name = "guest"
    limited._credentials = enroll(a.disk.with_name("authority"), "guest", reads=("dataset:public/*",))
    shutil.rmtree(limited.data)
    await start(limited)
    await limited.peer.wait_for_all("dataset")
    assert files(limited) == {"public/a": b"\0public/a"} and packs(b)
    query = limited.peer._engine.core.query
    assert [record.name for record in listed(limited) if query.holds(record)] == ["public/a"]


@on(a=AUTHOR | {"retention": [DATA | {"match": "short/*", "seconds": 60}]}, b=READER)
async def test_retention_ends_only_the_files_that_it_matches(start, a, b):
    write(a, "short/a")
    write(a, "long/b")
    await are_equal(a, b)
    await trio.sleep(120)
    await has_files(b, {"long/b": b"\0long/b"})


@on(a=AUTHOR, b=READER | {"keep": [DATA | {"newest": 2}]})
async def test_keep_withholds_no_small_file(start, a, b):
    fill(a)
    await are_equal(a, b)
    await trio.sleep(700)
    write(a, "class-1/1.jpg", b"\0changed")
    await are_equal(a, b)


@pair
async def test_too_many_files_are_refused(start, a, b):
    with mock.patch("ringgossip.trees.sending.mirror.MAX_ENTRIES", 30):
        fill(a)
        with pytest.raises(OperationFailed, match="small files: split it"):
            await b.peer.wait_for_all("dataset")
    assert not listed(b) and "not_published" in problems(a)


# --- deletions ------------------------------------------------------------------------------------


@pair
async def test_deletion_spreads_and_the_version_before_comes_back(start, a, b):
    fill(a)
    write(a, "class-1/large", LARGE)
    await are_equal(a, b)
    await trio.sleep(10)
    whole = tree(b)
    for number in range(1, 10):
        shutil.rmtree(top(a) / f"class-{number}")
    await are_equal(a, b)
    await trio.sleep(30)
    assert len(packs(a)) < 3
    await a.peer.rollback("dataset", "class-1", to=1)
    await until_is(lambda: len(files(b)), lambda: 17)
    await a.peer.rollback("dataset", "class-2/2.jpg", to=1, save=True)
    await until_is(lambda: tree(b), lambda: whole)
    await a.stop()
    await start(a)
    await trio.sleep(20)
    assert tree(b) == whole and "left_behind" in problems(a)
    assert len((await a.peer.expire(top(a)))["expired"]) == 72
    await has_files(b, files(a) | {"class-1/large": LARGE})


@pair
async def test_missing_folder_and_changed_match_delete_nothing(start, a, b):
    fill(a, 20)
    await are_equal(a, b)
    whole = tree(b)
    top(a).rename(a.work / "away")
    await trio.sleep(80)
    (a.work / "away").rename(top(a))
    await a.stop()
    a.settings["share"] = [DATA | {"mirror": True, "match": "class-1/*"}]
    (top(a) / "class-2/2.jpg").unlink()
    await start(a)
    await trio.sleep(80)
    assert tree(b) == whole


@pair
async def test_other_folder_at_the_start_deletes_nothing(start, a, b):
    fill(a, 20)
    write(a, "large", LARGE)
    await are_equal(a, b)
    whole = files(b)
    await a.stop()
    top(a).rename(a.work / "unmounted")
    write(a, "notes")
    await start(a)
    await has_files(b, whole | {"notes": b"\0notes"})
    await trio.sleep(20)
    await a.stop()
    await start(a)
    await trio.sleep(80)
    assert files(b) == whole | {"notes": b"\0notes"}
    await a.peer.expire(top(a))
    await are_equal(a, b)


@pair
async def test_slow_removal_of_all_deletes_nothing(start, a, b):
    written = fill(a, 50)
    await are_equal(a, b)
    for file in written:
        file.unlink()
        await trio.sleep(2)
    await trio.sleep(80)
    assert len(files(b)) == 50


@pair
async def test_rebuild_that_is_killed_after_a_minute_keeps_the_old_shards(start, a, b):
    old = write(a, "old/part.json", b"{}")
    await are_equal(a, b)
    old.unlink()
    for number in range(28):
        write(a, f"new/{number}.json", b"{}")
        await trio.sleep(2)
    write(a, "new/last.json", b'{"rows": [1, ')
    await trio.sleep(150)
    assert len(files(b)) == 29 and "old/part.json" in files(b)


@on(a={"share": [DATA | {"mirror": True, "match": "*.jpg"}]}, b=READER)
async def test_unselected_file_in_the_place_of_a_folder_stays_here(start, a, b):
    write(a, "notes/1.jpg")
    write(a, "2.jpg")
    await are_equal(a, b)
    await a.stop()
    shutil.rmtree(top(a) / "notes")
    write(a, "notes")
    await start(a)
    await until_is(lambda: set(tree(b)), lambda: {"2.jpg"})


@pair
async def test_killed_rebuild_keeps_the_old_shards(start, a, b):
    old = write(a, "part-1.json", b'{"rows": 1}')
    write(a, "README")
    await are_equal(a, b)
    whole = tree(b)
    old.unlink()
    write(a, "all.json", b'{"rows": [1, ')
    await trio.sleep(150)
    assert tree(b) == whole
    write(a, "all.json", b'{"rows": [1, 2]}')
    await are_equal(a, b)


# --- losses ---------------------------------------------------------------------------------------


@pair
async def test_author_that_has_lost_all_deletes_nothing(start, a, b):
    fill(a, 20)
    await are_equal(a, b)
    await trio.sleep(10)
    whole = files(b)
    await a.stop()
    shutil.rmtree(top(a))
    write(a, "new")
    await lose_data_folder(start, a)
    await has_files(b, whole | {"new": b"\0new"})


@on(a=AUTHOR, b=READER, late=READER)
async def test_replaced_author_ends_nothing_while_the_only_holder_is_away(start, a, b, late):
    await late.stop()
    fill(a, 20)
    await are_equal(a, b)
    await trio.sleep(10)
    await b.stop()
    await a.stop()
    shutil.rmtree(top(a))
    top(a).mkdir()
    await start(b)
    with mock.patch.object(Loader, "source", side_effect=PartLost("its holder is away")):
        await lose_data_folder(start, a)
        await trio.sleep(150)
    await start(late)
    await are_equal(b, late)


@pair
async def test_file_that_is_deleted_after_a_kill_right_after_signing_goes(start, a, b):
    write(a, "stays")
    await are_equal(a, b)
    with mock.patch.object(Round, "_store_states"):
        deleted = write(a, "deleted")
        await has_files(b, files(a))
        await a.stop()
    deleted.unlink()
    await start(a)
    await are_equal(a, b)


@pair
async def test_old_backup_replaces_no_newer_file(start, a, b):
    write(a, "file", b"\0new")
    await are_equal(a, b)
    await trio.sleep(10)
    await a.stop()
    os.utime(write(a, "file", b"\0old"), (1, 1))
    await lose_data_folder(start, a)
    await trio.sleep(80)
    assert files(b) == {"file": b"\0new"} and "touch" in str(a.peer.status()["problems"])
    virtual_time.touch(top(a) / "file")
    await are_equal(a, b)


@on(a=AUTHOR | READER, b=READER)
async def test_restored_author_gets_its_files_back_and_its_deletions_stay(start, a, b):
    fill(a, 20)
    await are_equal(a, b)
    await trio.sleep(10)
    await a.stop()
    shutil.rmtree(top(a))
    await lose_data_folder(start, a)
    await until_is(lambda: tree(a), lambda: tree(b))
    await trio.sleep(20)
    (top(a) / "class-1/1.jpg").unlink()
    await trio.sleep(30)
    assert len(files(b)) == 19 and tree(a) == tree(b)


@pair
async def test_reader_that_has_lost_its_data_folder_goes_on(start, a, b):
    fill(a, 20)
    await are_equal(a, b)
    await lose_data_folder(start, b)
    await b.peer.wait_for_all("dataset")
    write(a, "class-1/1.jpg", b"\0changed")
    (top(a) / "class-2/2.jpg").unlink()
    await are_equal(a, b)


@on(a=AUTHOR, b=READER, late=READER)
async def test_files_of_a_lost_author_reach_a_new_reader(start, a, b, late):
    await late.stop()
    fill(a)
    await b.peer.wait_for_all("dataset")
    await a.stop()
    await start(late)
    await late.peer.wait_for_all("dataset", timeout=120)
    assert tree(late) == tree(a)


@on(a=AUTHOR | {"bucket": {"interval_seconds": 1}}, b=READER | {"bucket": {}})
async def test_bucket_has_the_tree_for_readers_and_for_its_script(start, a, b):
    await b.stop()
    (bucket := a.disk.with_name("bucket")).mkdir(exist_ok=True)
    fill(a, 20)[0].chmod(0o755)
    (top(a) / "empty").mkdir()
    (top(a) / "link").symlink_to("class-1/1.jpg")
    await trio.sleep(20)
    write(a, "class-1/1.jpg", b"\0changed")
    assert (await a.peer.drain()).complete
    await a.stop()
    assert restore.main([str(bucket), "dataset/a/class-1/1.jpg", str(a.disk / "one")]) is None
    assert (a.disk / "one").read_bytes() == b"\0changed"
    assert restore.main([str(bucket), "dataset/a", str(top(b))]) is None
    assert tree(b) == tree(a)
    shutil.rmtree(top(b))
    await start(b)
    await are_equal(a, b)


# --- the reader's folder --------------------------------------------------------------------------


@pair
async def test_users_file_is_neither_overwritten_nor_deleted(start, a, b):
    for name in ("changed", "deleted", "kept"):
        write(a, name)
    await are_equal(a, b)
    for name in ("changed", "deleted", "new"):
        write(b, name, b"the user's")
    write(a, "changed", b"\0again")
    write(a, "new")
    (top(a) / "deleted").unlink()
    with pytest.raises(TimedOut, match="move it away"):
        await b.peer.wait_for_all("dataset", timeout=30)
    assert files(b) == dict.fromkeys(("changed", "deleted", "new"), b"the user's") | {"kept": b"\0kept"}
    assert "not_delivered" in problems(b)
    for name in ("changed", "deleted", "new"):
        (top(b) / name).unlink()
    await are_equal(a, b)
    assert "not_delivered" not in problems(b)


@on(a=AUTHOR, b=reader(replace=True))
async def test_replace_keeps_a_backup(start, a, b):
    write(b, "file", b"the user's")
    write(a, "file")
    await b.peer.wait_for_all("dataset")
    assert sorted(files(b).values()) == [b"\0file", b"the user's"] and files(b)["file"] == b"\0file"


@pair
async def test_nothing_is_written_through_a_symlink(start, a, b):
    (outside := b.work / "outside").mkdir()
    top(b).mkdir(exist_ok=True)
    (top(b) / "folder").symlink_to(outside)
    write(a, "folder/inner/file")
    with pytest.raises(TimedOut, match="symlink"):
        await b.peer.wait_for_all("dataset", timeout=30)
    assert not list(outside.iterdir())


@on(a=AUTHOR, b=reader(once=True))
async def test_inbox_that_joins_later_gets_each_entry_once(start, a, b):
    await b.stop()
    await trio.sleep(60)
    write(a, "taken")
    write(a, "log", b"line 1\n")
    await until_is(lambda: len(packs(a)), lambda: 1)
    await start(b)
    await are_equal(a, b)
    shutil.rmtree(top(b))
    await b.stop()
    await start(b)
    write(a, "log", b"line 1\nline 2\n")
    await has_files(b, {"log": b"line 1\nline 2\n"})
    await trio.sleep(30)
    assert files(b).keys() == {"log"}


@pair
async def test_command_runs_for_each_file(start, a, b):
    await b.stop()
    b.settings["deliver"] = [DATA | {"run": ["true"]}]
    with mock.patch("ringgossip.folders.delivery.commands.Commands.add") as add:
        await start(b)
        fill(a, 3)
        await are_equal(a, b)
    assert sorted(call.args[0].path for call in add.call_args_list) == sorted(top(b).rglob("*.jpg"))


@on(t={"command": "start", "may": "dataset"} | READER, x=WORKER, y=WORKER, z=WORKER)
async def test_workers_trees_never_hide_each_others_files(start, t, x, y, z):
    write(x, "part", b"\0x")
    await t.peer.wait_for_all("dataset")
    await x.stop(cleanly=True)
    write(y, "part", b"\0y")
    write(z, "part", b"\0x")
    await t.peer.wait_for_all("dataset")
    expected = {"part": b"\0x", f"{y.peer.name}/part": b"\0y"}
    assert files(t) == expected
    await t.stop()
    await start(t)
    await trio.sleep(30)
    assert files(t) == expected


@on(old=AUTHOR, new=AUTHOR | READER, b=READER)
async def test_second_trainer_takes_over_a_lost_ones_data_set(start, old, new, b):
    for name in ("changed", "deleted", "kept"):
        write(old, name)
    await are_equal(old, new)
    await trio.sleep(20)
    assert not [record for record in listed(b) if record.origin == "new"]
    await old.stop()
    await trio.sleep(60)
    write(new, "changed", b"\0new")
    (top(new) / "deleted").unlink()
    await has_files(b, {"changed": b"\0new", "kept": b"\0kept"})
    assert files(new) == files(b)


@on(a=AUTHOR | READER, t=AUTHOR | READER)
async def test_deleted_correction_does_not_bring_back_the_original(start, a, t):
    write(a, "stays")
    write(a, "file", b"\0wrong")
    await are_equal(a, t)
    await trio.sleep(20)
    write(t, "file", b"\0right")
    await until_is(lambda: files(a)["file"], lambda: b"\0right")
    await trio.sleep(20)
    (top(t) / "file").unlink()
    await trio.sleep(60)
    assert "file" not in files(a).keys() | files(t).keys()


@pair
async def test_copy_with_the_same_times_is_taken_over(start, a, b):
    await b.stop()
    fill(a, 20)
    await trio.sleep(20)
    before = packs(a)
    fill(a, 20)
    await trio.sleep(20)
    assert packs(a) == before
    shutil.copytree(top(a), top(b), dirs_exist_ok=True)
    await start(b)
    await b.peer.wait_for_all("dataset")
    write(a, "class-1/1.jpg", b"\0changed")
    (top(a) / "class-2/2.jpg").unlink()
    await are_equal(a, b)


# --- one file -------------------------------------------------------------------------------------


@pair
async def test_one_file_can_be_awaited_listed_and_rolled_back(start, a, b):
    write(a, "other")
    write(a, "prompts/system", b"\0good")
    good = await b.peer.wait_for("dataset", "prompts/system")
    assert Path(good.path).read_bytes() == b"\0good"
    write(a, "prompts/system", b"\0bad")
    bad = await b.peer.wait_for("dataset", "prompts/system", newer_than=good.sequence, delivered=True)
    assert bad.path == str(top(b) / "prompts/system") and files(b)["prompts/system"] == b"\0bad"
    await trio.sleep(20)
    versions = await a.peer.versions("dataset", "prompts/system")
    assert [version.sequence for version in versions] == [bad.sequence, good.sequence]
    with pytest.raises(UsageError, match="in a tree"):
        await a.peer.pin("dataset/a/prompts/system")
    with pytest.raises(OperationFailed, match="only a can"):
        await b.peer.rollback("dataset", "prompts/system", to=good.sequence)
    await a.peer.rollback("dataset", "prompts/system", to=good.sequence)
    await until_is(lambda: files(b)["prompts/system"], lambda: b"\0good")
    await a.stop()
    await start(a)
    await trio.sleep(30)
    assert files(b)["prompts/system"] == b"\0good"
    (top(a) / "prompts/system").unlink()
    await has_files(b, files(a))
    write(a, "prompts/system", b"\0better")
    await are_equal(a, b)


async def link_gives_its_targets_bytes(start, a, b):
    for content in (b"\0small", LARGE):
        write(a, name := f"part-{len(content)}", content)
        (top(a) / "current").unlink(missing_ok=True)
        (top(a) / "current").symlink_to(name)
        await b.peer.wait_for_all("dataset")
        assert tree(b) == {"current": (content, False)}
        for delivered in (True, False):
            found = await b.peer.wait_for("dataset", "current", delivered=delivered)
            assert Path(found.path).read_bytes() == content


test_link_of_a_mirror_arrives_as_a_copy = on(a=AUTHOR, b=reader(match="current"))(
    link_gives_its_targets_bytes
)
test_link_of_a_share_too = on(a={"share": [DATA]}, b=reader(match="current"))(link_gives_its_targets_bytes)


@on(a=AUTHOR, b=reader(match="best"))
async def test_copy_follows_its_link_to_an_earlier_file(start, a, b):
    write(a, "first")
    await trio.sleep(20)
    write(a, "second")
    for target in ("second", "first"):
        (top(a) / "best").unlink(missing_ok=True)
        (top(a) / "best").symlink_to(target)
        await has_files(b, {"best": b"\0" + target.encode()})


@on(a={"share": [DATA | {"folders": True}]}, b=READER)
async def test_share_sends_whole_folders(start, a, b):
    for name in ("episode-1/a", "episode-1/inner/b", "episode-2/a"):
        write(a, name)
    await b.peer.wait_for_all("dataset")
    assert tree(b) == tree(a) and singles(b) == {"episode-1/", "episode-2/"}
    write(a, "episode-1/a", b"\0changed, and longer")
    (top(a) / "episode-1/inner/b").unlink()
    await are_equal(a, b)
    for machine in (a, b):
        await machine.stop()
        await start(machine)
    write(a, "episode-2/b")
    await are_equal(a, b)
    found = await b.peer.wait_for("dataset", "episode-1/a")
    assert Path(found.path).read_bytes() == b"\0changed, and longer"
    assert (await b.peer.wait_for("dataset", "episode-2", delivered=True)).path == str(top(b) / "episode-2")
    assert Path((await b.peer.wait_for("dataset", "episode-1", version=1)).path, "inner/b").exists()
    assert (await a.peer.drain()).complete and not problems(b).keys() & {"not_delivered", "internal_error"}


# --- random edits and kills -----------------------------------------------------------------------


def edit(random: Random, machine) -> None:
    path = top(machine).joinpath(*random.choices("abc", k=random.randint(1, 3)))
    for above in reversed(path.relative_to(top(machine)).parents[:-1]):
        if (folder := top(machine) / above).is_symlink() or folder.is_file():
            folder.unlink()
    path.parent.mkdir(parents=True, exist_ok=True)
    step = random.choice(
        ["write"] * 4 + ["many", "large", "append", "chmod", "delete", "folder", "link", "rename"]
    )
    is_file = path.is_file() and not path.is_symlink()
    if step == "append" and is_file:
        with path.open("ab") as file:
            file.write(random.randbytes(9))
    elif step == "chmod" and is_file:
        path.chmod(path.stat().st_mode ^ 0o111)
    elif step == "rename" and os.path.lexists(path):
        path.rename(path.with_name(f"moved-{random.randrange(10**6)}"))
    else:
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink(missing_ok=True)
        name = str(path.relative_to(top(machine)))
        if step == "folder":
            path.mkdir()
        elif step == "link":
            path.symlink_to(os.path.relpath(top(machine) / "stays", path.parent))
        elif step == "many":
            for number in range(random.randrange(70)):
                write(machine, f"{name}/{number}", b"\0" + random.randbytes(20))
        elif step != "delete":
            write(machine, name, b"\0" + random.randbytes(20) + LARGE * (step == "large"))


class Killed(OSError):
    """Ends a round between two of its renames, as a power failure would."""


@pytest.mark.parametrize("seed", range(int(os.environ.get("RINGGOSSIP_TREE_SEEDS", "4"))))
def test_reader_equals_the_author_after_random_edits_and_kills(tmp_path, seed):
    random, faults = Random(seed), Random(seed)
    attempt = Placing._attempt

    def attempt_or_die(*arguments):
        if faults.random() < 0.05:
            raise Killed
        return attempt(*arguments)

    @pair
    async def story(start, a, b):
        write(a, "stays")
        await are_equal(a, b)
        with mock.patch.object(Placing, "_attempt", attempt_or_die):
            for _ in range(20):
                victim = random.choice([a, b, None, None])
                if victim is not None:
                    await victim.stop()
                for _ in range(random.randint(1, 4)):
                    edit(random, a)
                if victim is not None:
                    await start(victim)
                await trio.sleep(random.choice([0.1, 5.1, 5.3, 6, 12]))
        await until_is(lambda: tree(b), lambda: tree(a), seconds=200)
        assert not problems(a).keys() & {"not_published", "left_behind"}

    story(tmp_path)
