"""Real peers report what no other node has yet, and hand it over when they stop."""

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import trio

import ringgossip
from ringgossip.config import ShareFolder
from ringgossip.identity import Address
from ringgossip.service.host import open_peer
from tests.helpers.peer_configs import config as config
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until, until_async

GAME = '{"winner": 1}\n'


@pytest.fixture
def games(tmp_path: Path) -> Path:
    (tmp_path / "games").mkdir()
    return tmp_path / "games"


@pytest.fixture
def alice(tmp_path: Path):
    make_cluster(tmp_path, "alice", "bob")
    peer = PeerProcess(write_config(tmp_path, "alice", want=["games"]))
    yield peer.ready()
    peer.kill()


def games_at(client) -> int:
    return sum(Path(one.path).read_text().count("\n") for one in client.artifacts("games", complete=True))


def warning(peer) -> str:
    return " ".join(
        f"{one['text']}; {one['remedy']}" for one in peer.status()["problems"] if one["code"] == "lagging"
    )


@pytest.mark.slow
def test_player_outlives_its_terminal_and_sends_its_last_games_at_sigterm(alice, games, tmp_path):
    share = [{"kind": "games", "folder": str(games), "match": "*.jsonl"}]
    settings = write_config(tmp_path, "bob", seeds=[alice.address], share=share, min_interval_seconds=3600)
    (games / "a.jsonl").write_text(GAME)
    terminal, inner = os.openpty()
    command = [sys.executable, "-m", "ringgossip", "peer", "--json", "--config", settings]
    with subprocess.Popen(command, stdout=inner, stderr=inner) as bob:
        try:
            os.close(inner), os.close(terminal)
            until(lambda: games_at(alice.client) == 1 or bob.poll() is not None)
            bob.send_signal(signal.SIGHUP)
            with (games / "a.jsonl").open("a") as file:
                file.write(GAME)
            bob.terminate()
            assert (bob.wait(TIMEOUT), games_at(alice.client)) == (0, 2)
        finally:
            bob.kill()


@pytest.mark.slow
def test_program_that_publishes_and_leaves_has_sent_its_games(alice, games, tmp_path):
    (games / "a.jsonl").write_text(GAME * 1000)
    with ringgossip.run_peer(write_config(tmp_path, "bob", seeds=[alice.address])) as peer:
        peer.publish("games", games / "a.jsonl")
    assert games_at(alice.client) == 1000


@pytest.mark.trio
@pytest.mark.parametrize("more", [{}, {"drain_seconds": 0, "seeds": (Address("127.0.0.1", 1),)}])
async def test_peer_that_does_not_wait_names_what_stays_behind(
    config, games, caplog, publishes_at_once, more
):
    share = ShareFolder(kind="games", folder=games, match="*.jsonl")
    (games / "a.jsonl").write_text(GAME)
    async with ringgossip.open_peer(config("alice", share=(share,), **more), embedded=False) as peer:
        await until_async(lambda: peer.status()["sync"]["lag_seconds"], "the first scan")
    assert "a.jsonl" in caplog.text


@pytest.mark.trio
async def test_lag_goes_on_from_the_file_to_its_version(config, games, monkeypatch, publishes_at_once):
    monkeypatch.setattr("ringgossip.node.unsent._MAX_LAG", 0.0)
    share = ShareFolder(kind="models", folder=games, match="*.bin", settle_seconds=1)
    (games / "a.bin").write_bytes(b"weights")
    async with open_peer(config("alice", share=(share,))) as peer:
        await until_async(lambda: warning(peer), "the first scan")
        seen_at = trio.current_time()
        await until_async(lambda: "models/alice/a.bin" in warning(peer), "the publication")
        assert trio.current_time() - seen_at <= peer.monitor.gauges()["lag_seconds"][1]
        assert "no living member or bucket takes models" in warning(peer)
        async with open_peer(config("bob", peer.address)):
            await until_async(lambda: not peer.status()["sync"]["lag_seconds"], "the copy")
            assert not warning(peer)


@pytest.mark.slow
@pytest.mark.trio
async def test_lagging_rollback_journal_is_named(config, games, monkeypatch, publishes_at_once):
    monkeypatch.setattr("ringgossip.node.unsent._MAX_LAG", 0.0)
    settings = config("alice", share=(ShareFolder(kind="games", folder=games),))
    with closing(sqlite3.connect(games / "a.db", isolation_level=None)) as database:
        database.executescript(
            "CREATE TABLE games(game_id INTEGER PRIMARY KEY); INSERT INTO games VALUES (1)"
        )
        async with open_peer(settings) as peer, open_peer(config("bob", peer.address)) as bob:
            await until_async(lambda: bob.artifacts("games", complete=True), "the first version")
            database.executescript("INSERT INTO games VALUES (2); BEGIN EXCLUSIVE")
            await until_async(lambda: "journal_mode=WAL" in warning(peer), "the warning")
            database.execute("COMMIT")


@pytest.mark.trio
async def test_close_does_not_call_the_files_of_an_earlier_run_unsent(
    config, games, caplog, publishes_at_once
):
    for name in ("old.jsonl", "new.jsonl"):
        caplog.clear()
        (games / name).write_text(GAME)
        async with ringgossip.open_peer(config("alice"), embedded=False) as peer:
            await peer.publish("games", games / name, copies=0)
            await peer.close()
    assert "new.jsonl" in caplog.text and "old.jsonl" not in caplog.text and "1 artifact" in caplog.text
