"""The reader API for collected databases, before they exist and while they grow."""

from pathlib import Path

import pytest

from ringgossip.client import Client
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.games.collecting.merging import Merger
from ringgossip.games.collecting.reading import Collected, pick
from ringgossip.games.collecting.target import Source
from tests.helpers.selfplay import Selfplay


def test_missing_database_reads_as_empty(tmp_path: Path) -> None:
    collected = pick({"enabled": True, "folder": str(tmp_path)}, "hex", 2)
    assert collected.path == tmp_path / "hexagonal_2p.db"
    assert (collected.games, collected.sequence, dict(collected.origins)) == (0, 0, {})
    assert list(collected.since(0)) == []
    assert not collected.path.exists()


def test_since_follows_a_growing_database_in_order(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    folder = tmp_path / "collected"
    collected = Collected(folder / "hex8_2p.db")
    seen: list[str] = []
    done = 0
    for version in range(1, 4):
        for number in range(5):
            node.play(f"{version}.{number}", 10 * version + number)
        with Merger(folder) as merger:
            list(merger.merge(Source("node-1", "selfplay.db", version, node.path)))
        for game in collected.since(done):
            assert game.sequence > done
            assert (game.origin, game.artifact, game.version) == ("node-1", "selfplay.db", version)
            seen.append(game.game_id)
            done = game.sequence
    assert seen == [f"{version}.{number}" for version in range(1, 4) for number in range(5)]
    assert collected.sequence == done


def test_errors_say_what_to_do(tmp_path: Path) -> None:
    for told in (None, {"enabled": False}):
        with pytest.raises(OperationFailed, match="collect: true"):
            pick(told, "hex8", 2)
    with pytest.raises(UsageError, match="board_type='hex8'"):
        pick({"enabled": True, "folder": str(tmp_path)})
    (tmp_path / "hex8_2p.db").write_bytes(b"something else" * 100)
    with pytest.raises(OperationFailed, match="cannot be read"):
        Collected(tmp_path / "hex8_2p.db").games  # noqa: B018


def test_the_api_picks_the_database_from_the_status(tmp_path: Path) -> None:
    status = {"collected": {"enabled": True, "folder": str(tmp_path)}}
    client = Client(tmp_path)
    client.status = lambda: status
    found = client.collected("hex8", num_players=3)
    assert found.path == tmp_path / "hex8_3p.db"
    table = client.collected(table="episodes", by=["cart"])
    assert table.path == tmp_path / "episodes_cart.db"
