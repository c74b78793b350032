"""Old files cost nothing, on real peers in virtual time. Work is counted in calls, at two sizes."""

import cProfile
import os
import pstats
import sqlite3
from contextlib import closing, contextmanager
from unittest import mock

import pytest
import trio

from ringgossip._base import passes
from ringgossip.folders.sharing import backlog, tree
from ringgossip.folders.sharing.scanner import Scanner
from ringgossip.node.monitoring import artifact_counts
from ringgossip.protocol.replicas.redundancy import repair
from ringgossip.protocol.replicas.redundancy.drain import Drain
from ringgossip.protocol.replicas.redundancy.drain_coverage import DrainCoverage
from ringgossip.runtime.store import Store
from tests.helpers.virtual.scenarios import on, problems
from tests.helpers.virtual.virtual_time import real_sleep
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.linux]
GAMES = {"kind": "games"}
pair = on(a={"share": [GAMES]}, b={"deliver": [GAMES]})


@pytest.fixture(autouse=True)
def _hundreds_are_many(monkeypatch):
    monkeypatch.setattr(passes, "MAX_PER_PASS", 20)
    monkeypatch.setattr(passes, "_REST", 10.0)
    monkeypatch.setattr(repair, "_SLICE", 20)
    monkeypatch.setattr(tree, "_SLICE", 20)
    monkeypatch.setattr(tree, "_HURRIED_SLICE", 50)


def play(machine, job):
    (path := machine.work / f"games/{job}/games.jsonl").parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        print(f'["{job}"]', file=file)
    return path


def lines(machine, job):
    path = machine.work / f"games/a/{job}/games.jsonl"
    return path.read_text().count("\n") if path.exists() else 0


async def fill(a, b, jobs):
    for job in jobs:
        play(a, job)
    await until_async(lambda: all(lines(b, job) for job in jobs))


@contextmanager
def counting(calls, name):
    with cProfile.Profile() as profile:
        yield
    calls[name] = pstats.Stats(profile).total_calls


@pytest.mark.release
@on(a={"share": [GAMES], "retention": [GAMES | {"seconds": 86400}]}, b={"deliver": [GAMES]})
async def test_frequent_work_does_not_grow_with_the_old_files(start, a, b):
    def look():
        for machine in a, b:
            machine.peer.status()
            machine.peer.monitor.gauges()

    async def work_beside(jobs):
        await fill(a, b, jobs)
        await trio.sleep(90)
        look()
        calls = {}
        with counting(calls, "status"):
            look()
        with counting(calls, "a minute with three games"):
            for _ in range(3):
                play(a, "running")
                await trio.sleep(20)
        return calls

    few, many = await work_beside(range(110)), await work_beside(range(110, 550))
    assert {name: many[name] / few[name] for name in few if many[name] > 1.2 * few[name]} == {}
    assert a.peer.listed_here == b.peer.listed_here == (551, 551)


@pair
async def test_old_file_that_is_written_overtakes_the_backlog(start, a, b):
    await a.stop()
    for job in range(200):
        os.utime(play(a, job), (job + 1, job + 1))
    with mock.patch.object(backlog, "_TINY_BATCH", 1):
        await start(a)
        await until_async(lambda: a.peer.listed_here[0] > 10)
        play(a, 50)  # Its turn would be about the last.
        await until_async(lambda: lines(b, 50) == 2)
        assert a.peer.listed_here[0] < 150
        await until_async(lambda: b.peer.listed_here == (200, 200))


@pair
async def test_restart_reads_only_what_has_changed(start, a, b):
    def connect(name):
        database = sqlite3.connect(a.work / "games" / name, isolation_level=None)
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(id); INSERT INTO games VALUES(1)")
        return database

    await a.stop()
    connect("closed.db").close()
    with closing(connect("idle.db")), closing(connect("live.db")) as live:
        _, edited = play(a, "same"), play(a, "edit")
        await real_sleep(0.05)
        await start(a)
        await until_async(lambda: b.peer.listed_here == (5, 5))
        await a.stop()
        live.execute("INSERT INTO games VALUES(2)")
        before = edited.stat()
        edited.write_text('["tide"]\n')
        os.utime(edited, ns=(before.st_atime_ns, before.st_mtime_ns))
        with mock.patch.object(Store, "prepare", autospec=True, side_effect=Store.prepare) as prepare:
            await start(a)
            await trio.sleep(20)
    assert {call.args[3] for call in prepare.call_args_list} == {"live.db", "edit/games.jsonl"}


@pair
async def test_stop_sends_the_last_game_and_covers_a_sample_of_the_rest(start, a, b):
    await fill(a, b, range(100))
    await trio.sleep(10)
    play(a, "last")
    with mock.patch.object(DrainCoverage, "cover", autospec=True, side_effect=DrainCoverage.cover) as cover:
        assert await a.peer.hand_over() == []
    assert cover.call_count < 50
    await until_async(lambda: lines(b, "last"))


@pair
async def test_stop_does_not_trust_the_announcements_of_a_dead_holder(start, a, b):
    await fill(a, b, range(40))
    await b.stop(cleanly=False)
    assert await a.peer.hand_over()


@pair
async def test_drain_finds_writes_that_had_no_event(start, a, b):
    await fill(a, b, range(150))
    for job in range(0, 150, 10):
        os.link(a.work / f"games/{job}/games.jsonl", link := a.work / f"link-{job}")
        with link.open("a") as file:
            print("[2]", file=file)
    assert not (await a.peer.drain(60)).unpublished
    assert sum(artifact.metadata["games_total"] for artifact in b.peer.artifacts("games")) == 165


@pair
async def test_counts_follow_a_withdrawal_and_warn_before_the_limit(start, a, b):
    await fill(a, b, range(32))
    with mock.patch.object(artifact_counts, "MAX_PER_PEER", 40):
        assert "many_artifacts" in problems(b)
        await a.peer.withdraw("games/a/0/games.jsonl")
        await trio.sleep(5)
        assert a.peer.listed_here == b.peer.listed_here == (31, 31)
        assert "many_artifacts" not in problems(b)


@pair
async def test_holder_covers_only_a_sample_when_it_stops(start, a, b):
    await fill(a, b, range(100))
    await trio.sleep(10)
    with mock.patch.object(DrainCoverage, "cover", autospec=True, side_effect=DrainCoverage.cover) as cover:
        assert await b.peer.hand_over() == []
    assert cover.call_count < 50


@on(
    a={"share": [GAMES], "copies": 1, "drain_seconds": 60},
    b={"deliver": [GAMES], "copies": 1},
    c={"want": [], "copies": 1},
)
async def test_stop_hands_over_everything_if_the_holder_does_not_confirm_the_sample(start, a, b, c):
    await c.stop()
    await fill(a, b, range(60))
    await start(c)
    await trio.sleep(20)
    assert c.peer.listed_here == (60, 0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(b.peer.hand_over)  # Neither has heard that the other is leaving.
        assert await a.peer.hand_over() == []
    assert c.peer.listed_here == (60, 60)


@pair
async def test_withdrawn_files_are_no_sample(start, a, b):
    await fill(a, b, range(5))
    await fill(a, b, range(5, 40))
    for job in range(5, 40):
        await a.peer.withdraw(f"games/a/{job}/games.jsonl")
    await trio.sleep(10)
    with mock.patch.object(Drain, "on_pledge_answered"):  # The holder has frozen.
        assert len(await a.peer.hand_over()) == 5


@pair
async def test_file_whose_folder_is_away_for_a_moment_is_not_forgotten(start, a, b):
    examine, job, away = Scanner.examine, a.work / "games/job", a.work / "away"

    def examine_while_away(*arguments):
        job.rename(away)
        try:
            return examine(*arguments)
        finally:
            away.rename(job)

    await trio.sleep(5)
    play(a, "job")
    with mock.patch.object(Scanner, "examine", examine_while_away):
        await trio.sleep(2)
    assert not (await a.peer.drain(60)).unpublished
    assert b.peer.listed_here == (1, 1)


@on(
    a={"share": [GAMES], "copies": 1, "retention": [GAMES | {"match": "brief*/*", "seconds": 60}]},
    b={"deliver": [GAMES], "copies": 1},
    c={"want": [], "copies": 1},
)
async def test_counts_follow_new_renamed_and_expired_files_on_every_node(start, a, b, c):
    async def assert_true_after(seconds):
        await trio.sleep(seconds)
        peers = [machine.peer for machine in (a, b, c)]
        assert [peer.listed_here for peer in peers] == [
            artifact_counts.ArtifactCounts(peer.monitor._engine).listed_here() for peer in peers
        ]

    with mock.patch.object(passes, "_REST", 1000.0):
        await fill(a, b, range(25))
        await assert_true_after(10)
        await fill(a, b, ["brief"])
        await assert_true_after(10)
        (a.work / "games/0").rename(a.work / "games/done")
        await assert_true_after(20)
        await assert_true_after(200)
    assert len(c.peer.artifacts("games", name="brief/games.jsonl")) == 0
