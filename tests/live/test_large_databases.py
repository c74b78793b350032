"""A real peer takes no needless pass over a large database, and says why it takes the others."""

import sqlite3
from contextlib import closing

import pytest

from ringgossip.config import ShareFolder
from ringgossip.live.rules import pacing
from ringgossip.service.host import open_peer
from ringgossip.storage import layout
from tests.helpers.games import large_games
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.trio, pytest.mark.linux]


@pytest.fixture
def settings(config, tmp_path, monkeypatch, publishes_at_once):
    for module in ("runtime.store", "live.snapshots.helper"):
        monkeypatch.setattr(f"ringgossip.{module}.threshold", lambda _: 0)
    share = ShareFolder(kind="games", folder=tmp_path / "games")
    return config("alice", share=(share,), drain_seconds=0, min_interval_seconds=0)


@pytest.fixture
def database(tmp_path):
    (tmp_path / "games").mkdir()
    with closing(sqlite3.connect(large_games(tmp_path / "games/a.db", 100), isolation_level=None)) as writer:
        yield writer


def play(database):
    database.execute("INSERT INTO games VALUES (NULL, 'completed', 'x')")


async def published(peer, games):
    await until_async(lambda: [found.metadata["games_total"] for found in peer.artifacts("games")] == [games])


async def test_games_do_not_wait_for_the_cooldown_of_a_pass(settings, database, monkeypatch):
    for name, value in (("SHARE_OF_TIME", 1e-9), ("MAX_DEFERRED", 1e15)):
        monkeypatch.setattr(pacing, name, value)
    play(database)
    async with open_peer(settings) as peer:
        await published(peer, 101)
        play(database)
        await published(peer, 102)


async def test_status_says_why_a_database_is_not_followed_until_it_is(settings, database):
    def remedies():
        return [found["remedy"] for found in peer.status()["problems"] if found["code"] == "not_followed"]

    database.execute("PRAGMA journal_mode=DELETE")
    async with open_peer(settings) as peer:
        await published(peer, 100)
        assert not remedies()  # It may be finished.
        play(database)
        await published(peer, 101)
        assert "journal_mode=WAL" in remedies()[0]
        database.execute("PRAGMA journal_mode=WAL")
        await until_async(lambda: play(database) or not remedies())


async def test_restart_on_a_tight_disk_writes_no_snapshot(settings, database, monkeypatch):
    monkeypatch.setattr(layout, "_TIGHT_FRACTION", 0.0)
    with monkeypatch.context() as full:
        full.setattr(layout, "free_bytes", lambda _: 0)
        async with open_peer(settings) as peer:
            await published(peer, 100)
    play(database)
    async with open_peer(settings) as peer:
        await published(peer, 101)
        assert layout.allocated(settings.data / "snapshots") < peer.artifacts("games")[0].size / 4
