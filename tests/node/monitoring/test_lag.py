"""The first line of a real peer's status says that games are late, and why."""

import os
import threading

import pytest

from ringgossip.cli.status import _text
from ringgossip.config.settings import Bandwidth
from ringgossip.runtime.store import Store
from ringgossip.service.host import open_peer
from ringgossip.storage.incoming.receiving import Receiving
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import TIMEOUT, until_async


@pytest.mark.trio
async def test_late_games_are_the_first_line_on_both_sides(config, tmp_path, monkeypatch, publishes_at_once):
    monkeypatch.setattr("ringgossip.node.monitoring.lag._MAX_LAG", 0.0)
    monkeypatch.setattr("ringgossip.node.monitoring.status._REPORT_INTERVAL", 0.1)
    games = tmp_path / "a.jsonl"
    games.write_text("{}\n")
    slow = Bandwidth(receive_bytes_per_second=10_000)
    async with (
        open_peer(config("alice", drain_seconds=0)) as player,
        open_peer(config("bob", player.address, want=("games",), bandwidth=slow, drain_seconds=0)) as trainer,
    ):
        await player.publish("games", games, copies=1)
        with games.open("a") as file:
            file.writelines(f'{{"id": "{os.urandom(5000).hex()}"}}\n' for _ in range(1000))
        await player.publish("games", games)
        for peer, words in ((trainer, "late here: "), (player, "late on bob, which wants it: ")):
            await until_async(lambda peer=peer, words=words: words in peer.status()["verdict"], words)
            status = peer.status()
            assert status["status"] == "healthy" and status["sync"]["lag_seconds"] > 0
            assert _text(status).count(words) == 1


@pytest.mark.trio
async def test_busy_disk_is_named_with_the_time_of_a_sync(config, tmp_path, monkeypatch, publishes_at_once):
    monkeypatch.setattr("ringgossip.node.monitoring.lag._MAX_LAG", 0.0)
    monkeypatch.setattr("ringgossip.node.monitoring.lag._SLOW_DOWNLOAD", 0.0)
    monkeypatch.setattr("ringgossip.node.monitoring.status._REPORT_INTERVAL", 0.1)
    monkeypatch.setattr(Store, "sync_seconds", lambda store: 0.5)
    is_idle, reserve = threading.Event(), Receiving.reserve
    monkeypatch.setattr(Receiving, "reserve", lambda *args: is_idle.wait(TIMEOUT) and reserve(*args))
    games = tmp_path / "a.jsonl"
    games.write_text("{}\n")
    async with (
        open_peer(config("alice", drain_seconds=0)) as player,
        open_peer(config("bob", player.address, want=("games",), drain_seconds=0)) as trainer,
    ):

        def problems():
            return {problem["code"]: problem["text"] for problem in trainer.status()["problems"]}

        await player.publish("games", games, copies=0)
        await until_async(lambda: {"lagging", "disk_busy"} <= set(problems()))
        for code in ("lagging", "disk_busy"):
            assert "this node's disk" in problems()[code] and "0.50 s" in problems()[code]
        is_idle.set()
        await until_async(lambda: not {"lagging", "disk_busy"} & set(problems()))
