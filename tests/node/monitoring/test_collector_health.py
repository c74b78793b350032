"""Which databases a peer collects from, and how it reports that collecting fails."""

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from ringgossip.config import PeerConfig
from ringgossip.config.settings import Collect
from ringgossip.errors import ArtifactRefused
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from tests.helpers.collected import make
from tests.helpers.waiting import until_async

pytestmark = [pytest.mark.slow, pytest.mark.trio, pytest.mark.usefixtures("publishes_at_once")]

# The real process, except that it dies while it reads one source, as if it were out of memory.
KILLED = """
import os
from ringgossip.games.collecting import merging
from ringgossip.games.collecting import process
merge = merging.Merger.merge
def dies(self, source, following):
    if source.artifact == "a.db":
        os.kill(os.getpid(), 9)
    yield from merge(self, source, following)
merging.Merger.merge = dies
process.main()
"""


@asynccontextmanager
async def collecting(nodes, tmp_path: Path, enabled: bool = True) -> AsyncIterator[Peer]:
    config = PeerConfig(
        cluster="ringrift",
        node="alice",
        data=tmp_path / "data",
        credentials=nodes.alice,
        listen=Address("127.0.0.1", 0),
        collect=Collect(enabled=enabled, min_free_bytes=0),
    )
    async with open_runtime_peer(config, embedded=False) as peer:
        yield peer


async def has_games(peer: Peer, *numbers: int) -> None:
    wanted = {f"g{number}" for number in numbers}
    await until_async(lambda: {game.game_id for game in peer.collected("hex8", 2).since()} == wanted, "games")


async def test_withdrawn_artifacts_are_no_sources(nodes, tmp_path: Path) -> None:
    async with collecting(nodes, tmp_path, enabled=False) as peer:
        await peer.publish("games", make(tmp_path / "a.db", [9]))
        await peer.withdraw("games/alice/a.db")
        await peer.publish("games", make(tmp_path / "b.db", [1, 2]))
    async with collecting(nodes, tmp_path) as peer:
        await has_games(peer, 1, 2)
        assert peer.collected("hex8", 2).games == 2


async def test_skipped_game_is_named_and_the_peer_stays_healthy(nodes, tmp_path: Path) -> None:
    spoil = "UPDATE games SET game_id = NULL WHERE game_id = 'g1'"
    async with collecting(nodes, tmp_path) as peer:
        await peer.publish("games", make(tmp_path / "a.db", [1, 2], "", spoil))
        await has_games(peer, 2)
        [game] = await until_async(lambda: peer.status()["collected"]["skipped"], "the report")
        assert (game["source"], game["game_id"]) == ("alice/a.db", "rowid 1")
        assert peer.health_check().status == "healthy"


async def test_source_that_kills_the_process_degrades_and_costs_only_itself(
    nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.games.collector.command", lambda _: [sys.executable, "-c", KILLED])
    monkeypatch.setattr("ringgossip.games.collector._MIN_BACKOFF", 0.05)
    async with collecting(nodes, tmp_path) as peer:
        await peer.publish("games", make(tmp_path / "a.db", [1]))
        await peer.publish("games", make(tmp_path / "b.db", [2]))
        await has_games(peer, 2)
        await until_async(lambda: "alice/a.db" in peer.health_check().message, "the cause")
        assert peer.health_check().problems[0]["code"] == "collecting_fails"
        assert "signal 9" in peer.health_check().message
        assert peer.health_check().status == "degraded"


async def test_unusable_folder_degrades_until_it_is_fixed(nodes, tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "collected").write_text("in the way")
    async with collecting(nodes, tmp_path) as peer:
        await until_async(lambda: "File exists" in peer.health_check().message, "the cause")
        assert peer.health_check().status == "degraded"
        (tmp_path / "data" / "collected").unlink()
        await until_async(lambda: peer.health_check().status == "healthy", "recovery")


@pytest.mark.parametrize("mode", ["delete", "wal"])
async def test_newer_schema_is_not_called_damaged_when_published(nodes, tmp_path: Path, mode: str) -> None:
    script = (
        f"PRAGMA journal_mode = {mode}; PRAGMA writable_schema = ON; "
        "UPDATE sqlite_master SET sql = sql || ' FUTURE' WHERE name = 'games'"
    )
    async with collecting(nodes, tmp_path, enabled=False) as peer:
        with pytest.raises(ArtifactRefused, match=r"schema is newer.*SQLite"):
            await peer.publish("games", make(tmp_path / "a.db", [1], "", script))
