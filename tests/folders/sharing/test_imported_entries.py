"""Hosts with the entries of `config import --folders` find each game once. Real peers, in virtual time."""

import os
import shutil
from collections import Counter
from itertools import permutations
from pathlib import Path

import pytest
import trio
import yaml

from tests.helpers.release_cases import at_release
from tests.helpers.virtual.game_folders import listed
from tests.helpers.virtual.scenarios import on, problems
from tests.search.hosts import COMMON, MERGED, PLAYER, TRAINER, add_games, count_games

pytestmark = [pytest.mark.slow, pytest.mark.linux]
EARLIER = yaml.safe_load(Path(__file__).with_name("imported_entries.yaml").read_text())


@pytest.mark.parametrize("version", EARLIER)
def test_second_import_doubles_no_game(version, tmp_path):
    entries = EARLIER[version]
    paths = [
        "selfplay/top.db",
        "selfplay/job/g.db",
        "selfplay/job/g.jsonl",
        COMMON,
        "selfplay/canonical_x.db",
    ]

    @on(a=PLAYER | {"share": entries["share"]}, b=TRAINER | entries)
    async def story(start, a, b):
        for path in paths:
            add_games(a.games / path, path)
        await trio.sleep(15)
        assert count_games(b) == Counter(paths)
        add_games(a.games / "games/canonical_x.db", "its name was taken in 0.8.0")
        for machine in a, b:
            await machine.stop(cleanly=True)
            machine.import_again()
        for path in paths[::2]:
            add_games(a.games / path, f"{path} again")
        for machine in a, b:
            await start(machine)
        await trio.sleep(30)
        assert count_games(b) == count_games(a) and not (b.games / COMMON).is_symlink()

    story(tmp_path)


@pytest.mark.parametrize("grows", [True, *at_release(False)])
@pytest.mark.parametrize("version", ["0.9.0", *at_release(*sorted(EARLIER.keys() - {"0.9.0"}))])
def test_second_import_keeps_a_merged_database_from_other_trainers_but_backs_it_up(version, grows, tmp_path):
    trainer, path = TRAINER | EARLIER[version] | {"copies": 1}, "games/canonical_x.db"

    @on(a=PLAYER | {"copies": 1}, b=trainer, c=trainer, d=trainer)
    async def story(start, a, b, c, d):
        add_games(a.games / path, "played")
        add_games(b.games / path, "played", "old")
        await trio.sleep(15)
        assert count_games(c) == Counter(played=2, old=1)
        for machine in d, b, c:
            await machine.stop(cleanly=True)
            machine.import_again()
            if grows and machine is b:
                add_games(b.games / path, "merged later")
            await start(machine)
            await trio.sleep(30)
        await trio.sleep(60)
        for machine in c, d:
            assert count_games(machine) == Counter(["played"])
            assert not list(machine.games.glob("games/synced/b/**/*.db"))
            assert len(await machine.peer.wait_for_all("games", timeout=5)) == 1
        assert sum((machine.data / "replicas/games/b" / path).exists() for machine in (a, c, d)) == 1

    story(tmp_path)


@on(a=TRAINER, b=TRAINER, c=TRAINER, p=PLAYER)
async def test_hosts_that_start_together_publish_each_old_file_once(start, a, b, c, p):
    hosts = a, b, c, p
    for host in hosts:
        await host.stop()
        shutil.rmtree(host.data)
    for job in range(20):
        owners = hosts if job < 10 else hosts[:-1]
        for host in owners:
            os.utime(add_games(host.games / f"selfplay/{job}/g.jsonl", str(job)), (1e9, 1e9))
    for host in hosts:
        await start(host)
    await trio.sleep(60)
    assert Counter(name.partition("/")[0] for name in listed(c)) == {"p": 10, "a": 10}


@on(a=PLAYER, b=TRAINER, c=TRAINER)
async def test_trainer_that_plays_gets_and_sends_each_game(start, a, b, c):
    await b.stop()
    shutil.copy2(add_games(a.games / COMMON, "old"), b.games / COMMON)
    await trio.sleep(5)
    await start(b)
    for game in range(3):
        await trio.sleep(15)
        add_games(a.games / COMMON, f"a{game}")
        await trio.sleep(15)
        add_games(b.games / COMMON, f"b{game}")
    await trio.sleep(5)
    assert count_games(b) == count_games(c) == Counter(["old", "a0", "a1", "a2", "b0", "b1", "b2"])
    assert list(problems(b)) == ["cluster_too_small"]


@pytest.mark.parametrize("path", [COMMON, *at_release("selfplay/job/g.jsonl")])
def test_prefix_stays_listed_and_returns_when_the_longer_file_is_withdrawn(path, tmp_path):
    name = path.removeprefix("selfplay/")

    @on(a=PLAYER, b=TRAINER, c=TRAINER)
    async def story(start, a, b, c):
        add_games(b.games / path, "1")
        await trio.sleep(5)
        add_games(a.games / path, "1", "2")
        await trio.sleep(60)
        assert count_games(b) == count_games(c) == Counter("12") and f"b/{name}" in listed(c)
        await c.peer.wait_for("games", name, origin="b", delivered=True, timeout=5)
        await a.peer.withdraw(f"games/a/{name}")
        await trio.sleep(5)
        for trainer in b, c:
            await trainer.peer.gc(force=True)
        await trio.sleep(15)
        assert count_games(b) == count_games(c) == Counter("1")

    story(tmp_path)


@on(a=PLAYER, b=TRAINER, c=TRAINER)
async def test_players_games_arrive_although_a_trainer_has_published_them_as_merged(start, a, b, c):
    await a.stop()
    played = add_games(a.games / MERGED, "played")
    shutil.copy2(played, b.games / MERGED)
    await trio.sleep(15)
    await start(a)
    await trio.sleep(30)
    assert count_games(b) == count_games(c) == Counter(["played"])


@pytest.mark.parametrize("grows", [False, True])
@pytest.mark.parametrize(("old", "new"), list(permutations([COMMON, "selfplay/job/g.jsonl"])))
def test_rename_into_another_delivery_folder_doubles_no_game(old, new, grows, tmp_path):
    @on(a=PLAYER, b=TRAINER)
    async def story(start, a, b):
        file = add_games(a.games / old, "1")
        await trio.sleep(15)
        (a.games / new).parent.mkdir(exist_ok=True)
        file.rename(a.games / new)
        if grows:
            add_games(a.games / new, "2")
        await trio.sleep(30)
        assert count_games(b) == Counter("12" if grows else "1")

    story(tmp_path)
