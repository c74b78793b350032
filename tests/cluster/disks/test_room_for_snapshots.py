"""Real peers whose author has little or no room for snapshots."""

import sqlite3
from contextlib import closing
from itertools import cycle
from pathlib import Path

import pytest

from ringgossip.errors import TimedOut
from tests.helpers.cluster import Cluster, Node, probe_rounds
from tests.helpers.forked import run_command
from tests.helpers.games import large_games
from tests.helpers.processes import open_files
from tests.helpers.waiting import until

HASTY = {
    "ringgossip.live.overlay_watch.INTERVAL": 0.1,
    "ringgossip.live.overlay_watch.OVERWRITTEN_SECONDS": 0.0,
}
FULL = HASTY | {"ringgossip.storage.layout.free_bytes": bool}  # one byte; a lambda cannot be pickled
TIGHT = HASTY | {
    "ringgossip.storage.layout._TIGHT_FRACTION": 0.0,
    "ringgossip.live.snapshots.overlays.SHED_FROM": 0,
    "ringgossip.live.snapshots.overlays.IDLE_SECONDS": 0.0,
}


def codes(node: Node) -> list[str]:
    return [problem["code"] for problem in node.client.status()["problems"]]


def holds_deleted(node: Node, path: Path) -> bool:
    return bool(open_files(Path(f"{path} (deleted)"), node.pid))


@pytest.mark.linux
def test_offload_from_a_full_disk_frees_the_file(cluster: Cluster, tmp_path: Path) -> None:
    worker, trainer = cluster.node("worker").start(constants=FULL), cluster.node("trainer").start()
    cluster.meet(worker, trainer)
    path = large_games(tmp_path / "games.db", 50)
    worker.client.offload("games", path, copies=1)
    assert not path.exists()
    until(lambda: not holds_deleted(worker, path), "the space of the file")


@pytest.mark.linux
def test_file_that_is_recreated_frees_its_space(cluster: Cluster, tmp_path: Path) -> None:
    worker, trainer = cluster.node("worker").start(constants=FULL), cluster.node("trainer").start()
    path = large_games(tmp_path / "games.db", 50)
    first = worker.client.publish("games", path).artifact
    until(lambda: trainer.holds(first), "the first version")
    path.unlink()
    assert holds_deleted(worker, path)
    worker.client.publish("games", large_games(path, 5))
    until(lambda: not holds_deleted(worker, path), "the space of the old file")


def test_wait_on_the_author_refers_to_its_own_file(cluster: Cluster, tmp_path: Path) -> None:
    deliver = [{"kind": "games", "folder": str(tmp_path / "in")}]
    worker = cluster.node("worker", deliver=deliver).start(constants=FULL)
    worker.client.publish("games", large_games(tmp_path / "games.db", 50))
    done = run_command("wait", "games", "games.db", "--data", worker.data)
    assert done.stdout == f"{tmp_path}/games.db\n"
    assert "your own file, which may have changed" in done.stderr
    with pytest.raises(TimedOut, match="own games are never delivered"):
        worker.client.wait_for("games", "games.db", delivered=True, timeout=1)


def test_overwritten_version_is_a_problem_until_the_next_arrives(cluster: Cluster, tmp_path: Path) -> None:
    worker, path = cluster.node("worker").start(constants=FULL), large_games(tmp_path / "games.db", 50)
    worker.client.publish("games", path)
    with closing(sqlite3.connect(path, isolation_level=None)) as writer:
        writer.execute("UPDATE games SET body = randomblob(40000) WHERE game_id = 25")
    trainer = cluster.node("trainer").start()
    until(lambda: "source_overwritten" in codes(worker), "the problem")
    second = worker.client.publish("games", path).artifact
    until(lambda: trainer.holds(second), "the next version")
    assert "source_overwritten" not in codes(worker)
    assert trainer.counter("chunk_bytes_received") < 1.5 * second.size


def test_snapshot_is_freed_once_a_lasting_node_holds_it(cluster: Cluster, tmp_path: Path) -> None:
    worker = cluster.node("worker").start(constants=TIGHT)
    artifact = worker.client.publish("games", large_games(tmp_path / "games.db", 50)).artifact
    spot = cluster.node("spot", ephemeral=True).start()
    until(lambda: spot.holds(artifact), "the ephemeral copy")
    probe_rounds([worker], 1)
    snapshot = Path(str(artifact.path))
    content = snapshot.read_bytes()
    cluster.node("trainer").start()
    until(lambda: not snapshot.exists(), "the snapshot to go")
    assert Path(str(worker.client.wait_for("games", "games.db").path)).read_bytes() == content


def test_upload_that_the_writer_outruns_is_reported(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "bucket").mkdir()
    bucket, bandwidth = {"url": f"file://{tmp_path}/bucket"}, {"send_bytes_per_second": "2 MB/s"}
    worker = cluster.node("worker", bucket=bucket, bandwidth=bandwidth).start(constants=FULL)
    path, games = large_games(tmp_path / "games.db", 250), cycle(range(240, 140, -5))

    def is_reported() -> bool:
        worker.client.publish("games", path)
        with closing(sqlite3.connect(path, isolation_level=None)) as writer:
            writer.execute("UPDATE games SET body = randomblob(40000) WHERE game_id = ?", (next(games),))
        return "bucket_failing" in codes(worker)

    until(is_reported, "the problem")
    assert str(path) in worker.event("BucketTrouble")["reason"]
