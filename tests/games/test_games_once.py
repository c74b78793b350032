"""Games do not count twice unnoticed after a rename."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.config import DeliverRule, ShareFolder
from ringgossip.folders.sharing import watcher
from ringgossip.games.leaving import same_games
from ringgossip.games.leaving.renamed_games import RenamedGames
from ringgossip.games.rules.successors import Comparison
from ringgossip.node.opening import open_runtime_peer
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]


@pytest.fixture(params=["a.jsonl", "a.db"])
def file(request, tmp_path, monkeypatch) -> Path:
    monkeypatch.setattr(watcher, "POLL_INTERVAL", 0.02)
    (tmp_path / "games").mkdir()
    play(tmp_path / "games" / request.param, range(20))
    return tmp_path / "games" / request.param


def play(file: Path, games: range) -> None:
    if file.suffix == ".jsonl":
        with file.open("a") as lines:
            lines.write("".join(f'{{"moves": {game}}}\n' for game in games))
        return
    with closing(sqlite3.connect(file)) as database, database:
        database.execute("pragma journal_mode=wal")
        database.execute("create table if not exists games(id integer primary key, moves)")
        database.executemany("insert into games(moves) values(?)", [(game,) for game in games])


def other_games(file: Path) -> Path:
    """Return a file outside the shared folder, with more games than `file` and the same ids."""
    play(file.parent.parent / file.name, range(100, 130))
    return file.parent.parent / file.name


@pytest.fixture
def trainer(config, tmp_path):
    return open_runtime_peer(config("alice", deliver=(DeliverRule(kind="games", folder=tmp_path / "out"),)))


@pytest.fixture
def player(config, file):
    share = (ShareFolder(kind="games", folder=file.parent),)
    return lambda name, seed: open_runtime_peer(
        config(name, seed.address, share=share, min_interval_seconds=0)
    )


@pytest.fixture
def delivered(tmp_path):
    return lambda: sorted(f"{path.parent.name}/{path.stem}" for path in tmp_path.glob("out/*/*"))


def games_at(peer) -> list[int]:
    return sorted(artifact.metadata["games_total"] for artifact in peer.artifacts("games", complete=True))


@pytest.fixture
def verdicts(monkeypatch) -> list[Comparison]:
    found, verify = [], RenamedGames._verify

    async def noting(*arguments) -> Comparison:
        found.append(await verify(*arguments))
        return found[-1]

    monkeypatch.setattr(RenamedGames, "_verify", noting)
    return found


@pytest.mark.parametrize("total", [20, 25])
async def test_renamed_file_is_delivered_once(trainer, player, file, delivered, total):
    async with trainer as alice, player("bob", alice):
        await until_async(delivered)
        play(file, range(20, total))
        file.rename(file.with_stem("b"))
        await until_async(lambda: delivered() == ["bob/b"])
        assert games_at(alice) == [total]


@pytest.mark.parametrize("total", [20, 25])
async def test_rename_while_no_peer_runs_is_noticed(trainer, player, file, delivered, total):
    async with trainer as alice:
        async with player("bob", alice):
            await until_async(delivered)
        play(file, range(20, total))
        file.rename(file.with_stem("b"))
        async with player("bob", alice):
            await until_async(lambda: delivered() == ["bob/b"])


async def test_other_games_with_the_same_inode_withdraw_nothing(trainer, player, file, delivered, verdicts):
    async with trainer as alice, player("bob", alice):
        await until_async(delivered)
        aside = file.rename(file.with_suffix(".tmp"))
        aside.write_bytes(other_games(file).read_bytes())
        aside.rename(file.with_stem("b"))
        await until_async(lambda: verdicts and games_at(alice) == [20, 30])
        assert verdicts == [Comparison.OTHER_FILE]


@pytest.mark.parametrize("file", ["a.jsonl"], indirect=True)  # The old games of a database stay delivered.
async def test_name_with_an_earlier_epoch_stays_listed_but_is_not_delivered(trainer, player, file, delivered):
    async with trainer as alice, player("bob", alice):
        await until_async(delivered)
        other_games(file).rename(file)
        await until_async(lambda: games_at(alice) == [30])
        file.rename(file.with_stem("b"))
        await until_async(lambda: delivered() == ["bob/b"] and games_at(alice) == [30, 30])
        assert len(alice.status()["kept"]["versions"]) == 1
        play(file, range(200, 205))
        await until_async(lambda: delivered() == ["bob/a", "bob/b"] and games_at(alice) == [5, 30])


async def test_old_name_is_not_delivered_while_its_next_file_is_empty(trainer, player, file, delivered):
    async with trainer as alice, player("bob", alice):
        await until_async(delivered)
        file.rename(file.with_stem("b"))
        file.touch()
        await until_async(lambda: delivered() == ["bob/b"])


async def test_rename_that_cannot_be_verified_is_reported(trainer, player, file, delivered, monkeypatch):
    def fail(*_) -> None:
        raise OSError

    monkeypatch.setattr(same_games, "begins_with", fail)
    monkeypatch.setattr(same_games, "_whole_file", fail)
    async with trainer as alice:
        async with player("bob", alice):
            await until_async(delivered)
        play(file, range(20, 25))
        file.rename(file.with_stem("b"))
        async with player("bob", alice) as bob:
            await until_async(
                lambda: "games_continued" in [found["code"] for found in bob.status()["problems"]]
            )
            await until_async(lambda: delivered() == ["bob/a", "bob/b"])


@pytest.mark.parametrize("file", ["a.jsonl"], indirect=True)
async def test_renamed_file_with_a_banner_is_delivered_once(trainer, player, file, delivered):
    file.write_text(f"pygame 2.5\n{file.read_text()}")
    async with trainer as alice, player("bob", alice):
        await until_async(delivered)
        play(file.rename(file.with_stem("b")), range(20, 25))
        await until_async(lambda: delivered() == ["bob/b"] and games_at(alice) == [25])


async def test_link_to_a_shared_file_is_left_out(trainer, player, file, delivered):
    link = file.with_stem("latest")
    link.symlink_to(file.name)
    async with trainer as alice, player("bob", alice) as bob:
        await until_async(delivered)
        assert [found["path"] for found in bob.status()["shared"]["files"]] == [str(link)]
        assert games_at(bob) == [20]


@pytest.mark.linux
@pytest.mark.parametrize("file", ["a.db"], indirect=True)
async def test_database_that_is_renamed_while_open_keeps_arriving(trainer, player, file, delivered):
    async with trainer as alice, player("bob", alice):
        with closing(sqlite3.connect(file, isolation_level=None)) as writer:
            writer.execute("insert into games(moves) values(20)")
            await until_async(lambda: games_at(alice) == [21])
            file.rename(file.with_stem("b"))
            writer.execute("insert into games(moves) values(21)")
            await until_async(lambda: delivered() == ["bob/b"])
            writer.execute("insert into games(moves) values(22)")
        await until_async(lambda: 23 in games_at(alice))


@pytest.mark.parametrize("file", ["a.db"], indirect=True)
async def test_wal_without_a_database_is_reported(trainer, player, file, delivered):
    file.with_name("gone.db-wal").write_bytes(b"frames")
    async with trainer as alice, player("bob", alice) as bob:
        await until_async(delivered)
        assert "gone.db-wal" in " ".join(bob.status()["warnings"])
