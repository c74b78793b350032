"""Folders that rsync has filled get peers: `dedupe`, old copies and stale models, in virtual time."""

import os
import sqlite3
from collections import Counter
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from random import Random
from unittest import mock

import pytest
import trio

from ringgossip._base.clock import wall_time
from ringgossip.errors import TimedOut
from ringgossip.folders.publishing.publisher import Publisher
from ringgossip.folders.writing import old_copies
from ringgossip.games.dedupe import equal_files
from ringgossip.games.rules.copies import CopyDetector
from tests.helpers.release_cases import seed_cases
from tests.helpers.virtual.bucket_restores import add_bucket
from tests.helpers.virtual.game_folders import (
    GAMES,
    PLAIN_PLAYER,
    PLAYER,
    TRAINER,
    files,
    games,
    listed,
    play,
    rsync,
)
from tests.helpers.virtual.quiet import until_quiet
from tests.helpers.virtual.scenarios import MODELS, on, problems
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.release]
DAY = 86400


def backups(machine):
    return [path.read_text() for path in machine.work.rglob(".ringgossip-backup*")]


async def copied(author, holder, name="job.db"):
    original = play(author, name, 1, 2)
    await until_async(lambda: listed(holder))
    copy = rsync(original, holder)
    await until_quiet()
    return copy


# --- a copy is not published ----------------------------------------------------------------------


@on(a=PLAYER, b=PLAYER)
async def test_copy_stays_unpublished_until_it_diverges(start, a, b):
    copy = await copied(a, b)
    play(a, "job.db", 3)
    await until_quiet()
    await a.peer.withdraw("games/a/job.db")
    await a.stop(cleanly=True)
    await b.stop(cleanly=True)
    copy.touch()
    await start(b)
    await trio.sleep(90)
    assert listed(b) == [] and b.peer.status()["sync"]["unpublished"] == 0
    play(b, "job.db", 4)
    await until_async(lambda: listed(b) == ["b/job.db"])


@on(a=PLAYER, b=PLAYER)
async def test_neither_a_restart_nor_a_reader_has_a_copy_read_again(start, a, b):
    copy = await copied(a, b)
    await b.stop(cleanly=True)
    with mock.patch.object(Publisher, "_read") as read:
        await start(b)
        await until_quiet()
        Path(f"{copy}-wal").touch()
        await until_quiet()
    assert not read.called


@on(a=PLAYER, b=PLAYER)
async def test_old_files_are_judged_after_the_catalogs_are_compared(start, a, b):
    await b.stop()
    os.utime(rsync(play(a, "job.jsonl", 1), b), (DAY, DAY))
    await until_async(lambda: listed(a))
    await a.stop()
    await start(b)
    play(b, "new.jsonl", 2)
    await trio.sleep(3)
    await start(a)
    await trio.sleep(70)
    assert listed(b) == ["a/job.jsonl", "b/new.jsonl"]


@on(a=PLAYER, b=PLAYER, c=TRAINER)
async def test_drain_publishes_only_the_copies_that_would_be_lost(start, a, b, c):
    await copied(a, b, "safe.jsonl")
    ended = play(a, "ended.jsonl", 3)
    await until_quiet()
    rsync(ended, b)
    await until_quiet()
    play(a, "safe.jsonl", 4)
    await a.peer.withdraw("games/a/ended.jsonl")
    await trio.sleep(120)  # Players hear late of each other's versions, and publish when in doubt.
    assert listed(c) == ["a/safe.jsonl"]
    assert "ended.jsonl" in problems(b)["original_withdrawn"]
    assert (await b.peer.drain(30)).complete
    assert listed(c) == ["a/safe.jsonl", "b/ended.jsonl"]


@pytest.mark.parametrize("sequel", ["expiry", "same author", "other author"])
def test_status_names_a_copy_whose_version_has_ended(sequel, tmp_path):
    retention = [{"kind": "games", "seconds": 200}] if sequel == "expiry" else []

    @on(a=PLAYER | {"retention": retention}, b=TRAINER, c=PLAYER)
    async def story(start, a, b, c):
        await copied(a, b)
        play(a, "job.db", 3)
        await trio.sleep(30)
        await b.stop(cleanly=True)  # Its catalog forgets the version that the copy equals.
        await start(b)
        await trio.sleep(30)
        assert "original_withdrawn" not in problems(b)
        if sequel != "expiry":
            await a.peer.withdraw("games/a/job.db")
            for path in a.work.glob("games/job.db*"):
                path.unlink()
            play(a if sequel == "same author" else c, "job.db", 7)
        await trio.sleep(300)
        assert "b/job.db" not in listed(b) and "job.db" in problems(b)["original_withdrawn"]

    story(tmp_path)


async def copied_but_unsent(author, holder, name="job.db"):
    """The author announces its version, and sends no chunk of it until it restarts."""
    author.peer._engine.core.machines.serving.receive = lambda *_: []
    original = play(author, name, 1, 2)
    await trio.sleep(120)
    copy = rsync(original, holder)
    await trio.sleep(10)
    assert listed(holder) == [f"{author.name}/{name}"]
    return copy


@on(a=PLAYER, b=PLAYER, c=TRAINER)
async def test_drain_does_not_rely_on_the_word_of_an_author(start, a, b, c):
    await copied_but_unsent(a, b)
    assert (await b.peer.drain(90)).complete
    await until_async(lambda: games(c) == Counter("12"))


@on(a=PLAYER, b=PLAYER, c=TRAINER)
async def test_drain_publishes_a_copy_whose_holders_do_not_pledge(start, a, b, c):
    await copied(a, b)
    await trio.sleep(120)
    for holder in a, c:
        holder.peer._engine.core.machines.eviction.receive = lambda *_: []
    assert not (await b.peer.drain(30)).complete
    assert "b/job.db" in listed(c)


@on(a=PLAYER, b=PLAYER, c=TRAINER, d=PLAYER, e=PLAYER)
async def test_drain_publishes_no_old_copy_of_a_running_job(start, a, b, c, *others):
    jobs = [play(a, f"job-{job}.db", job) for job in range(4)]
    await trio.sleep(120)
    for job in jobs:
        rsync(job, b)
    for game in range(20):
        await trio.sleep(7)
        for job in jobs:
            play(a, job.name, f"later-{game}")
    assert (await b.peer.drain(30)).complete
    assert listed(c) == [f"a/{job.name}" for job in jobs]


@on(a=PLAYER, b=PLAYER)
async def test_audited_bucket_is_enough_for_a_copy(start, a, b):
    await add_bucket(start, b)
    await copied(a, b)
    await trio.sleep(120)
    await a.stop(cleanly=True)
    assert (await b.peer.drain(30)).complete
    assert listed(b) == ["a/job.db"]


@on(a=TRAINER, b=PLAYER)
async def test_pledge_of_the_only_trainer_is_enough_for_a_copy(start, a, b):
    await copied(a, b)
    assert (await b.peer.drain(30)).complete
    assert listed(a) == ["a/job.db"]


@on(a=PLAYER, b=PLAYER, c=TRAINER)
async def test_copy_that_a_drain_finds_needs_pledges_too(start, a, b, c):
    copy = await copied_but_unsent(a, b)
    copy.unlink()
    await trio.sleep(10)
    rsync(a.work / "games/job.db", b, "late.db")
    assert (await b.peer.drain(90)).complete
    assert "b/late.db" in listed(c)


losing_the_author = on(a=PLAYER, b=PLAYER | {"repair_after_seconds": 200}, c=TRAINER)


@losing_the_author
async def test_copy_of_a_lost_version_is_published_and_counts_once_when_its_author_returns(start, a, b, c):
    copy = await copied_but_unsent(a, b)
    await a.stop()
    await trio.sleep(40)
    assert str(copy) in problems(b)["original_lost"] and listed(c) == ["a/job.db"]
    await trio.sleep(240)
    assert games(c) == Counter("12") and "original_lost" not in problems(b)
    await start(a)
    await trio.sleep(60)
    assert games(c) == Counter("12")


@losing_the_author
async def test_copy_stays_unpublished_if_its_author_returns_in_time(start, a, b, c):
    await copied_but_unsent(a, b)
    await a.stop()
    await trio.sleep(100)
    await start(a)
    await trio.sleep(200)
    assert listed(c) == ["a/job.db"] and games(c) == Counter("12") and "original_lost" not in problems(b)


@losing_the_author
async def test_copy_is_published_if_only_an_earlier_version_survives_also_after_a_restart(start, a, b, c):
    play(a, "job.db", 0)
    await until_quiet()
    await copied_but_unsent(a, b)
    play(a, "job.db", 3)
    await trio.sleep(120)
    await a.stop()
    await b.stop(cleanly=True)
    await start(b)
    await trio.sleep(300)
    assert games(c).keys() == set("012")


@losing_the_author
async def test_node_that_is_cut_off_publishes_no_copy(start, a, b, c):
    await copied_but_unsent(a, b)
    await a.stop()
    await c.stop()
    await trio.sleep(300)
    assert listed(b) == ["a/job.db"]


@on(a=PLAYER, b=PLAYER)
async def test_publish_makes_a_copy_ours(start, a, b):
    await b.peer.publish("games", await copied(a, b))
    assert listed(b) == ["a/job.db", "b/job.db"]


@on(a=TRAINER, b=PLAYER)
async def test_author_that_deleted_its_file_has_a_way_back(start, a, b):
    original = await copied(a, b)
    (a.work / "games/job.db").unlink()
    with pytest.raises(TimedOut, match="if that is gone, wait without --delivered"):
        await a.peer.wait_for("games", "job.db", delivered=True, timeout=30)
    assert Path((await a.peer.wait_for("games", "job.db")).path).is_file()
    await b.peer.publish("games", original)
    await until_async(lambda: games(a) == Counter("12"))


# --- delivery skips files that are already here ---------------------------------------------------


@on(a=PLAIN_PLAYER, b=TRAINER)
async def test_own_equal_file_stands_in_until_it_goes(start, a, b):
    own = play(b, "mine.db", 1)
    await until_quiet()
    rsync(own, a, "job.db")
    assert Path((await b.peer.wait_for("games", "job.db", delivered=True)).path) == own
    assert files(b) == ["mine.db"]
    own.unlink()
    await until_async(lambda: files(b) == ["a/job.db"])


@on(a=PLAIN_PLAYER, b=PLAIN_PLAYER, c=TRAINER)
async def test_equal_versions_of_two_authors_are_delivered_once_until_they_differ(start, a, b, c):
    rsync(play(a, "job.db", 1), b)
    await until_quiet()
    [delivered] = files(c)
    play(a if delivered == "a/job.db" else b, "job.db", 2)
    await until_async(lambda: files(c) == ["a/job.db", "b/job.db"])


@on(a=PLAYER, b={"deliver": [GAMES]})
async def test_users_file_in_a_delivery_folder_stands_in_and_is_hashed_once(start, a, b):
    copy = rsync(play(a, "job.db", 1), b, "old/copy.db")
    await until_quiet()
    await b.stop(cleanly=True)
    with mock.patch.object(equal_files, "has_content") as hashed:
        await start(b)
        await until_quiet()
    assert files(b) == ["old/copy.db"] and not hashed.called
    copy.unlink()
    await until_async(lambda: files(b) == ["a/job.db"])


@on(a=PLAYER, b=TRAINER)
async def test_copies_stand_in_before_they_are_judged_also_with_a_wal(start, a, b):
    await until_quiet()
    await b.stop()
    os.utime(rsync(play(a, "closed.db", 1), b), (DAY, DAY))
    with closing(sqlite3.connect(killed := a.work / "killed.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games AS SELECT '2' AS game_id")
        for machine in a, b:
            for file in Path(f"{killed}-wal"), killed:
                os.utime(rsync(file, machine), (DAY, DAY))
    with mock.patch.object(CopyDetector, "poll_catalog", return_value=False):
        await start(b)
        await b.peer.wait_for("games", "closed.db", delivered=True)
        await b.peer.wait_for("games", "killed.db")
        await trio.sleep(5)
    await b.peer.wait_for("games", "killed.db", delivered=True)
    assert files(b) == ["closed.db", "killed.db"]


@on(a=PLAYER, b=TRAINER)
async def test_later_copy_removes_no_delivery(start, a, b):
    original = play(a, "job.db", 1)
    await until_quiet()
    rsync(original, b)
    await b.stop(cleanly=True)
    await start(b)
    await until_quiet()
    assert files(b) == ["a/job.db", "job.db"]


@on(a=PLAYER, b=TRAINER)
async def test_renamed_file_is_delivered_under_its_new_name(start, a, b):
    original = play(a, "job.db", 1)
    await until_quiet()
    original.rename(original.with_name("done.db"))
    await until_async(lambda: files(b) == ["a/done.db"])


# --- old copies of JSON Lines ---------------------------------------------------------------------


@on(a=PLAYER, b=TRAINER, c=TRAINER)
async def test_published_prefixes_give_way_and_stay_listed(start, a, b, c):
    play(b, "job.jsonl", 1)
    play(c, "job.jsonl", 1, 2)
    await until_quiet()
    play(a, "job.jsonl", 1, 2, 3)
    await trio.sleep(30)
    assert listed(b) == ["a/job.jsonl", "b/job.jsonl", "c/job.jsonl"]
    assert games(b) == games(c) == Counter("123")
    assert backups(b) == ['{"id": "1"}\n'] and {*problems(b), *problems(c)} == {"cluster_too_small"}


@on(a=PLAYER, b=PLAYER, c=TRAINER)
async def test_prefix_that_stays_listed_does_not_keep_the_path(start, a, b, c):
    play(b, "job.jsonl", 1)
    await until_quiet()
    play(a, "job.jsonl", 1, 2)
    await until_quiet()
    assert games(c) == Counter("12") and problems(c) == {}


@on(a=PLAYER, b=TRAINER)
async def test_loop_of_rsync_leaves_one_backup(start, a, b):
    original = play(a, "job.jsonl", 0)
    for game in 1, 2, 3:
        await until_quiet()
        copy = rsync(original, b)
        play(a, "job.jsonl", game)
        await until_async(copy.is_symlink)
    assert [text.count("\n") for text in backups(b)] == [3] and listed(b) == ["a/job.jsonl"]


@pytest.mark.parametrize(("lines", "has_writer"), [("1", True), ("1", None), ("9", False), ("", False)])
def test_file_that_may_be_no_old_copy_stays_and_the_advice_works(lines, has_writer, tmp_path, monkeypatch):
    monkeypatch.setattr(old_copies, "has_writer", lambda _: has_writer)

    @on(a=PLAYER, b=TRAINER)
    async def story(start, a, b):
        own = play(b, "job.jsonl", *lines)
        play(a, "job.jsonl", 1, 2)
        await trio.sleep(150)
        assert games(b) == Counter(lines) and "move it away" in problems(b)["not_delivered"]
        own.rename(b.work / "away")
        await until_async(lambda: games(b) == Counter("12"))

    story(tmp_path)


@pytest.mark.parametrize("seed", seed_cases(40, in_gate=1))
def test_trainers_find_each_game_once_in_any_order_of_hosts(seed, tmp_path):
    random = Random(seed)

    @on(a=PLAYER, b=PLAYER, c=TRAINER, d=TRAINER)
    async def story(start, *machines):
        for machine in machines:
            await machine.stop()
        names = [f"job-{job}/games.{random.choice(['db', 'jsonl', 'jsonl'])}" for job in range(6)]
        authors, played = {name: random.choice(machines) for name in names}, Counter()

        def one_more(name):
            played[game := str(len(played))] = 1
            return play(authors[name], name, game)

        for name in names:
            for _ in range(1 if name.endswith(".db") else 3):
                original = one_more(name)
                os.utime(original, (DAY, DAY))
                for other in machines:
                    if other is not authors[name] and random.random() < 0.4:
                        rsync(original, other, name)
        for machine in random.sample(machines, 4):
            await start(machine)
            await trio.sleep(random.choice([0, 0, 2, 20]))
            for name in names:
                if name.endswith(".jsonl") and random.random() < 0.2:
                    one_more(name)
            if random.random() < 0.3:
                await machine.stop(cleanly=random.random() < 0.5)
                await start(machine)
        await trio.sleep(90)
        for trainer in machines[2:]:
            assert games(trainer) == played
            assert not {"not_delivered", "delivery_incomplete", "not_published"} & problems(trainer).keys()

    story(tmp_path)


# --- models ---------------------------------------------------------------------------------------

stale_trainer = on(a={"share": [MODELS]}, b={"deliver": [MODELS | {"replace": True}]})


def model(machine, text, days_ago=None, name="model.bin"):
    (path := machine.work / "models" / name).write_text(text)
    if days_ago is not None:
        os.utime(path, (wall_time() - days_ago * DAY,) * 2)
    return path


async def move_over(start, a, b, days_ago=1):
    await a.stop()
    paths = model(a, "stale", 30), model(b, "promoted", days_ago)
    await start(a)
    await trio.sleep(30)
    return paths


@stale_trainer
async def test_model_found_at_the_start_does_not_replace_a_newer_file(start, a, b):
    _, ours = await move_over(start, a, b)
    assert ours.read_text() == "promoted"
    assert f"`ringgossip publish models {ours} --name model.bin`" in problems(b)["not_delivered"]
    with pytest.raises(TimedOut, match="it is newer than the file that a found at its start"):
        await b.peer.wait_for("models", "model.bin", delivered=True, timeout=5)
    await b.peer.publish("models", ours)
    await until_async(lambda: "not_delivered" not in problems(b))
    assert ours.read_text() == "promoted"


@stale_trainer
async def test_publish_of_the_older_model_replaces_the_newer_file(start, a, b):
    theirs, ours = await move_over(start, a, b)
    await a.peer.publish("models", theirs)
    await until_async(lambda: ours.read_text() == "stale")


@stale_trainer
async def test_save_replaces_the_newer_file(start, a, b):
    _, ours = await move_over(start, a, b)
    model(a, "saved", 20)
    await until_async(lambda: ours.read_text() == "saved")


@stale_trainer
async def test_time_in_the_future_does_not_keep_a_file(start, a, b):
    _, ours = await move_over(start, a, b, days_ago=-1)
    assert ours.read_text() == "stale"


@stale_trainer
async def test_users_symlink_stays_while_it_leads_to_the_right_model(start, a, b):
    theirs, ours = (machine.work / "models/best.bin" for machine in (a, b))
    for link in theirs, ours:
        link.symlink_to("model.bin")
    for text in "first", "second":
        model(a, text)
        await trio.sleep(40)
        assert ours.is_symlink() and ours.read_text() == text and problems(b) == {}
    theirs.unlink()
    model(a, "second", name="best.bin")
    model(a, "third")
    await until_async(lambda: not ours.is_symlink())
    assert ours.read_text() == "second"


@on(a={"share": [MODELS | {"mirror": True}]}, b={"deliver": [MODELS | {"replace": True}]})
async def test_target_of_a_kept_symlink_stays_until_the_symlink_is_replaced(start, a, b):
    (link := b.work / "models/best.bin").symlink_to("v1.bin")
    model(a, "first", name="v1.bin")
    model(a, "first", name="best.bin")
    await trio.sleep(40)
    model(a, "second", name="v2.bin")
    (a.work / "models/v1.bin").unlink()
    for second in range(400):
        assert link.exists()
        if second == 300:
            assert link.is_symlink() and problems(b) == {}
            model(a, "second", name="best.bin")
        await trio.sleep(1)
    assert link.read_text() == "second" and not (b.work / "models/v1.bin").exists()


@stale_trainer
async def test_node_that_may_not_publish_is_only_advised_to_move_its_file(start, a, b):
    b.peer._engine.core.query.may_publish = lambda *_: False
    await move_over(start, a, b)
    advice = problems(b)["not_delivered"]
    assert "move it away" in advice and "ringgossip publish" not in advice


@stale_trainer
async def test_checksum_of_a_users_model_is_set_aside_with_it(start, a, b):
    ours, checksum = model(b, "old"), model(b, "of the old", name="model.bin.sha256")
    model(a, "saved")
    await until_async(lambda: ours.read_text() == "saved")
    assert not checksum.exists() and sorted(backups(b)) == ["of the old", "old"]


@stale_trainer
async def test_users_symlink_gives_way_with_a_checksum_that_the_author_lacks(start, a, b):
    for machine in a, b:
        (machine.work / "models/best.bin").symlink_to("model.bin")
    checksum = model(b, "of the old", name="best.bin.sha256")
    model(a, "saved")
    await trio.sleep(40)
    assert (b.work / "models/best.bin").read_text() == "saved" and not checksum.exists()


@stale_trainer
async def test_rollback_takes_the_symlink_along_and_names_a_copy_with_another_past(start, a, b):
    for machine in a, b:
        (machine.work / "models/best.bin").symlink_to("model.bin")
    for text in "good", "bad":
        model(a, text)
        model(a, text, name=f"archived-{text}.bin")
        model(a, text.replace("good", "other"), name="champion.bin")
        await trio.sleep(40)
    [warning] = (await a.peer.rollback("models", "model.bin", to=1)).warnings
    assert "champion.bin" in warning and "best" not in warning and "archived" not in warning
    await trio.sleep(40)
    assert (b.work / "models/best.bin").read_text() == "good"
    assert (b.work / "models/champion.bin").read_text() == "bad"
    assert (await a.peer.rollback("models", "best.bin", to=1)).unchanged


with_checksums = on(
    a={"share": [MODELS | {"sidecars": [".sha256"]}]}, b={"deliver": [MODELS | {"replace": True}]}
)


async def keeps_link(a, b, text):
    """Promote a model with its checksums. Check the reader's, and return whether it still has its symlink."""
    model(a, text)
    digest = sha256(text.encode()).hexdigest()
    for name in "model.bin.sha256", "best.bin.sha256":
        model(a, digest, name=name)
    await trio.sleep(40)
    best = b.work / "models/best.bin"
    assert (best.read_text(), Path(f"{best}.sha256").read_text(), problems(b)) == (text, digest, {})
    return best.is_symlink()


@with_checksums
async def test_users_symlink_gives_way_once_its_checksum_is_outdated(start, a, b):
    for machine in a, b:
        (machine.work / "models/best.bin").symlink_to("model.bin")
    model(b, sha256(b"first").hexdigest(), name="best.bin.sha256")
    assert await keeps_link(a, b, "first")
    assert not await keeps_link(a, b, "second")


@with_checksums
async def test_users_symlink_stays_if_its_checksum_is_a_symlink_too(start, a, b):
    for machine in a, b:
        (machine.work / "models/best.bin").symlink_to("model.bin")
    (b.work / "models/best.bin.sha256").symlink_to("model.bin.sha256")
    assert await keeps_link(a, b, "first")
    assert await keeps_link(a, b, "second")


@stale_trainer
async def test_symlink_to_a_delivered_model_does_not_go_back(start, a, b):
    model(a, "promoted")
    (link := b.work / "models/best.bin").symlink_to("model.bin")
    await until_async(link.exists)
    await a.stop(cleanly=True)
    model(a, "stale", 30, name="best.bin")
    await start(a)
    await trio.sleep(60)
    assert link.read_text() == "promoted" and "it is newer" in problems(b)["not_delivered"]


READER = {"deliver": [MODELS | {"replace": True}]}
two_trainers = on(a=READER | {"share": [MODELS]}, b={"share": [MODELS]}, c=READER)


async def start_with(start, machine, text, days_ago, *, link=True):
    await machine.stop()
    model(machine, text, days_ago)
    if link:
        (machine.work / "models/best.bin").symlink_to("model.bin")
    await start(machine)
    await trio.sleep(40)


@two_trainers
async def test_published_symlink_follows_its_target_when_that_becomes_a_delivery(start, a, b, c):
    await start_with(start, a, "stale", 30)
    for text in "promoted", "promoted again":
        model(b, text)
        await trio.sleep(40)
        assert (c.work / "models/best.bin").read_text() == text
    assert (a.work / "models/best.bin").is_symlink() and problems(a).keys() <= {"cluster_too_small"}


@two_trainers
async def test_symlink_that_follows_a_delivery_does_not_replace_a_newer_file(start, a, b, c):
    newest = model(c, "newest", 1, name="best.bin")
    await start_with(start, a, "stale", 30)
    await start_with(start, b, "less stale", 10, link=False)
    assert Path((await c.peer.wait_for("models", "best.bin")).path).read_text() == "less stale"
    assert newest.read_text() == "newest"


@two_trainers
async def test_symlink_to_a_delivery_does_not_take_its_name_back(start, a, b, c):
    await start_with(start, a, "stale", 30)
    model(b, "promoted", name="best.bin")
    model(b, "promoted")
    await trio.sleep(40)
    model(b, "not promoted")
    await trio.sleep(40)
    assert (c.work / "models/best.bin").read_text() == "promoted"


# --- seeing that it is done -----------------------------------------------------------------------


@on(a={"share": [MODELS | {"settle_seconds": 100}]}, b={"deliver": [MODELS]})
async def test_cluster_does_not_hold_everything_while_a_file_is_unpublished(start, a, b):
    model(a, "new")
    await trio.sleep(30)
    assert (await b.peer.cluster())["verdict"] == "2 nodes; 1 file is unpublished on a"
    assert a.peer.health_check().message.endswith("2 members alive, 1 file is unpublished")
    await trio.sleep(120)
    assert (await b.peer.cluster())["verdict"] == "2 nodes, all hold everything"
