"""A training node has every finished game of the cluster in one database, while nodes play and die."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from ringgossip.cli import main
from ringgossip.errors import UsageError
from ringgossip.games.collecting.reading import Collected
from tests.helpers import selfplay
from tests.helpers.cluster import Cluster, Node
from tests.helpers.collected import make
from tests.helpers.manual import blocks
from tests.helpers.processes import children_of, read_proc
from tests.helpers.selfplay import moves_of
from tests.helpers.waiting import until


def committed(logs: list[Path]) -> dict[str, int]:
    """Return the whole games that were played, each with its content."""
    lines = [
        line.split()
        for log in logs
        for line in log.read_text().splitlines()
        if line.endswith(tuple("0123456789"))
    ]
    return {id_: int(content) for id_, content in lines}


def play(cluster: Cluster, folder: Path, number: int) -> subprocess.Popen[bytes]:
    folder.mkdir(exist_ok=True)
    command = [sys.executable, selfplay.__file__, str(folder / "selfplay.db"), f"{folder}.log", str(number)]
    cluster.others.append(subprocess.Popen(command))
    return cluster.others[-1]


def collected_ids(trainer: Node) -> set[str]:
    found = trainer.client.collected(board_type="hex8", num_players=2)
    return {game.game_id for game in found.since(0)}


def printed(program: str, node: Node, folder: Path, *arguments: str) -> list[str]:
    """Run an example beside `node`, and return its lines."""
    command = [sys.executable, "-m", f"ringgossip.examples.{program}", *arguments]
    environment = os.environ | {"RINGGOSSIP_DATA": str(node.data)}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True).splitlines()


def test_games_of_three_live_writers_are_collected_despite_kills(cluster: Cluster, tmp_path: Path) -> None:
    trainer = cluster.node("trainer", role="training", collect=True).start()
    folders = [tmp_path / f"games-{number}" for number in (1, 2, 3)]
    nodes, writers = [], []
    for number, folder in enumerate(folders, 1):
        writers.append(play(cluster, folder, number))
        share = [{"kind": "games", "folder": str(folder), "match": "*.db", "settle_seconds": 0}]
        nodes.append(cluster.node(f"node-{number}", share=share, want=[]).start())
    until(lambda: len(trainer.client.collected("hex8", 2).origins) == 3, "games of all three")
    writers[0].kill()
    nodes[0].kill()
    seen = trainer.client.collected("hex8", 2).sequence
    until(lambda: trainer.client.collected("hex8", 2).sequence > seen, "games of the others")
    trainer.kill()
    trainer.start()
    nodes[0].start()
    for writer in writers[1:]:
        writer.kill()
    played = committed([Path(f"{folder}.log") for folder in folders])
    # There may be more: a writer can be killed between a commit and its log line.
    until(lambda: collected_ids(trainer) >= played.keys(), f"all {len(played)} games")
    found = trainer.client.collected("hex8", 2)
    with closing(sqlite3.connect(found.path)) as database:
        rows = database.execute("SELECT game_id, move_json FROM game_moves ORDER BY game_id, move_number")
        held: dict[str, list[int]] = {}
        for id_, move in rows:
            held.setdefault(id_, []).append(json.loads(move)["to"])
        assert database.execute("SELECT count(*) FROM games").fetchone() == (len(held),)
    assert len(held) <= len(played) + len(writers)
    for id_, content in played.items():
        assert held[id_] == [move["to"] for move in moves_of(content)]
    assert found.games == len(held) == sum(found.origins.values())
    assert trainer.client.status()["collected"]["left_out"].keys() <= {"unfinished"}


def test_collected_command_shows_the_path_and_new_games(cluster: Cluster, tmp_path: Path) -> None:
    node = selfplay.Selfplay(tmp_path / "selfplay.db")
    for number in range(3):
        node.play(f"g{number}", number, created_at=f"2026-03-1{number}")
    trainer = cluster.node("trainer", collect={"enabled": True}).start()
    trainer.client.publish("games", str(node.path))

    def told(*arguments: str) -> dict[str, object]:
        command = [
            sys.executable,
            "-m",
            "ringgossip",
            "collected",
            "--json",
            "--data",
            str(trainer.data),
            *arguments,
        ]
        answer: dict[str, object] = json.loads(
            subprocess.run(command, check=True, capture_output=True).stdout
        )
        return answer

    until(lambda: trainer.client.collected("hex8", 2).games == 3, "the games to be collected")
    until(lambda: trainer.client.status()["collected"]["databases"], "the peer to say so")
    since = told("--since", "1")
    assert since["games"] == 3
    assert since["origins"] == {"trainer": 3}
    assert Collected(Path(str(since["path"]))).sequence == since["sequence"] == 3
    assert [game["game_id"] for game in since["since"]] == ["g1", "g2"]  # type: ignore[index,attr-defined]
    with pytest.raises(UsageError, match="is collected from what others publish"):
        trainer.client.publish("games", str(since["path"]))

    # The manual's example reads each game exactly once.
    def exported() -> list[str]:
        return printed("new_games", trainer, tmp_path)

    assert exported() == ["g0 6 new", "g1 6 new", "g2 6 new"]
    assert exported() == []
    node.play("g3", 3, created_at="2026-01-01")
    trainer.client.publish("games", str(node.path))
    until(lambda: trainer.client.collected("hex8", 2).games == 4, "the new game")
    assert exported() == ["g3 6 new"]

    # Its other example reads the newest N games, or all if there are fewer. The oldest arrived last.
    assert printed("window", trainer, tmp_path, "2", "2") == ["g2 g1"] * 2
    assert printed("window", trainer, tmp_path, "9", "1") == ["g2 g1 g0 g3"]


def test_the_manual_rates_models_from_the_matches_of_two_workers(cluster: Cluster, tmp_path: Path) -> None:
    settings = blocks("share-live-databases.md", "yaml")[-1]
    rater = cluster.node("rater", **yaml.safe_load(settings)).start()
    # Both workers use the id 1, and one also plays on another board.
    rows = {
        "eval-1": [(1, "hex8", "a", "b"), (2, "square8", "b", "a")],
        "eval-2": [(1, "hex8", "c", "d")],
    }
    for name, matches in rows.items():
        path = tmp_path / f"{name}.db"
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("CREATE TABLE matches(id INTEGER PRIMARY KEY, board, winner, loser)")
            database.executemany("INSERT INTO matches VALUES(?, ?, ?, ?)", matches)
        cluster.node(name).start().client.publish("games", str(path), name="elo.db")
    until(lambda: rater.client.collected(table="matches", by=["hex8"]).games == 2, "both matches")
    assert (rater.data / "collected/matches_hex8.db").is_file()
    assert printed("elo", rater, tmp_path) == ["a 1516", "b 1484", "c 1516", "d 1484"]
    assert rater.client.health_check().status == "healthy"


def test_a_collecting_process_that_is_killed_is_started_again(cluster: Cluster, tmp_path: Path) -> None:
    node = selfplay.Selfplay(tmp_path / "selfplay.db")
    node.play("g1", 1)
    trainer = cluster.node("trainer", collect=True).start()
    trainer.client.publish("games", str(node.path))
    until(lambda: trainer.client.collected("hex8", 2).games == 1, "the first game")
    [process] = [
        pid for pid in children_of(trainer.pid) if b"collecting.process" in read_proc(pid, "cmdline")
    ]
    os.kill(process, signal.SIGKILL)
    node.play("g2", 2)
    trainer.client.publish("games", str(node.path))
    until(lambda: trainer.client.collected("hex8", 2).games == 2, "the second game")
    assert trainer.logs("; it restarts in")


def test_a_rebuild_includes_the_games_of_kept_versions(cluster: Cluster, tmp_path: Path) -> None:
    trainer = cluster.node("trainer", role="training", collect=True).start()
    worker = cluster.node("worker").start()
    for numbers in ([1, 2], [3]):
        worker.client.publish("games", str(make(tmp_path / "a.db", numbers)))
        until(lambda last=f"g{numbers[-1]}": last in collected_ids(trainer), "the games")
    trainer.kill()
    shutil.rmtree(trainer.data / "collected")
    trainer.start()
    until(lambda: collected_ids(trainer) == {"g1", "g2", "g3"}, "all games again")
    sources = {game.game_id: game.artifact for game in trainer.client.collected("hex8", 2).since(3)}
    assert sources["g3"] == "a.db"
    # A holder soon publishes the old file's games as an artifact of its own.
    assert sources["g1"] == "a.db@1" or sources["g1"].startswith("a.earlier-")


def test_any_board_is_collected_up_to_the_configured_limit(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    trainer = cluster.node("trainer", collect={"enabled": True, "max_databases": 1}).start()
    boards = "UPDATE games SET board_type = 'Patience', num_players = 1 WHERE game_id = 'g1'"
    trainer.client.publish("games", str(make(tmp_path / "a.db", [1, 2], then=boards)))
    until(lambda: trainer.client.status()["collected"]["games"], "the first game")
    assert main(["collected", "--data", str(trainer.data), "--board-type", "Patience", "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert (shown["path"], shown["games"]) == (str(trainer.client.collected("Patience", 1).path), 1)
    assert shown["left_out"] == {"skipped: its database would exceed `collect.max_databases`": 1}
    assert main(["collected", "--data", str(trainer.data), "--board-type", "patience"]) == 0
    assert "No collected database matches" in capsys.readouterr().out
