"""Freeing disks with real peers: `offload`, `gc`, and kept predecessors of a database."""

import json
import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.errors import OperationFailed, UsageError
from tests.helpers.cluster import Cluster, Node
from tests.helpers.collected import make
from tests.helpers.facts import Saying
from tests.helpers.forked import run_command
from tests.helpers.waiting import TIMEOUT, until

pytestmark = pytest.mark.linux


def run(node: Node, *words: object) -> str:
    return run_command(*words, "--data", node.data).stdout


def start(cluster: Cluster, *names: str) -> list[Node]:
    nodes = [cluster.node(name, role="training").start() for name in names]
    until(lambda: all(node.client.status()["members"]["alive"] == len(nodes) for node in nodes), "members")
    return nodes


def replica(node: Node, name: str) -> Path:
    return node.data / "replicas" / "games" / "worker" / name


@pytest.mark.essential
def test_offload_deletes_only_after_copies_were_hashed(cluster: Cluster, tmp_path: Path) -> None:
    worker, *holders = start(cluster, "worker", "one", "two")
    path = make(tmp_path / "selfplay.db", range(200), "", "PRAGMA journal_mode = WAL")
    worker.client.publish("games", path, name="run/1.db", copies=2, timeout=TIMEOUT)
    published = replica(holders[0], "run/1.db").read_bytes()
    # Bit rot: size, time and inode stay, so only hashing can find it.
    before = replica(holders[0], "run/1.db").stat()
    with replica(holders[0], "run/1.db").open("r+b") as file:
        file.seek(9000)
        file.write(b"rotten")
    os.utime(replica(holders[0], "run/1.db"), ns=(before.st_atime_ns, before.st_mtime_ns))

    with pytest.raises(OperationFailed, match=r"needs 3 lasting nodes .* and 2 can"):
        worker.client.offload("games", path, copies=3)
    with closing(sqlite3.connect(path)) as writer:
        writer.execute("SELECT count(*) FROM games")
        with pytest.raises(OperationFailed, match=f"process {os.getpid()} .* open for writing"):
            worker.client.offload("games", path, force=True)
    with pytest.raises(UsageError, match="belongs to the data folder"):
        holders[1].client.offload("games", replica(holders[1], "run/1.db"))
    assert "Would publish games/worker/run/1.db" in run(worker, "offload", "games", path, "--dry-run")
    assert path.exists()

    done = json.loads(run(worker, "offload", "games", path, "--copies", 2, "--json"))
    assert (done["deleted"], done["sequence"], done["holders"]) == (True, 2, ["one", "two"])
    assert not list(tmp_path.glob("selfplay.db*"))
    assert [replica(holder, "run/1.db").read_bytes() for holder in holders] == [published] * 2

    expiring = make(tmp_path / "trial.db", [1])
    worker.client.publish("games", expiring, expires=86400)
    with pytest.raises(OperationFailed, match="will expire"):
        worker.client.offload("games", expiring)
    assert worker.client.offload("games", expiring, force=True)["deleted"]

    folder = tmp_path / "checkpoint"
    (folder / "inner").mkdir(parents=True)
    (folder / "inner" / "config.json").write_text("{}")
    assert worker.client.offload("models", folder)["artifact"] == "models/worker/checkpoint/"
    assert not folder.exists()
    assert (holders[0].data / "replicas/models/worker/checkpoint/inner/config.json").read_text() == "{}"


@pytest.mark.essential
def test_gc_keeps_the_last_copy_unless_forced(cluster: Cluster, tmp_path: Path) -> None:
    worker, one, two = start(cluster, "worker", "one", "two")
    for name in ("over.db", "listed.db"):
        worker.client.publish("games", make(tmp_path / name, [1]), copies=2, timeout=TIMEOUT)
    worker.client.withdraw("games/worker/over.db")
    until(lambda: all(len(node.client.artifacts()) == 1 for node in (one, two)), "the withdrawal")
    worker.kill()
    for name in ("games-worker-a.db.0123abcd@0", "replicas-games-worker-b.db"):
        (one.data / "damaged" / name).write_bytes(b"damaged")

    def what(rows: list[dict[str, str]]) -> list[str]:
        return [row["what"] for row in rows]

    expected = ["games/worker/over.db", "damaged/games-worker-a.db.0123abcd@0"]
    until(lambda: what(one.client.gc(dry_run=True)["removed"]) == expected, "the other holder")
    assert "replicas/games/" in run(one, "gc", "--dry-run")
    assert replica(one, "over.db").exists()
    done = one.client.gc()
    assert (what(done["removed"]), what(done["kept"])) == (expected, ["damaged/replicas-games-worker-b.db"])
    assert not replica(one, "over.db").exists()

    assert what(two.client.gc()["kept"]) == ["games/worker/over.db"]
    assert replica(two, "over.db").exists()
    for node in (one, two):
        assert "Removed" in run(node, "gc", "--force")
        assert [path.name for path in replica(node, "").iterdir()] == ["listed.db"]
        assert not list((node.data / "damaged").iterdir())


def test_predecessors_go_when_their_games_are_in_other_versions(cluster: Cluster, tmp_path: Path) -> None:
    worker, holder = start(cluster, "worker", "holder")
    for games in ([1, 2, 3, 4, 5], [2, 3, 4, 6], [3, 6, 7], [7, 8]):
        worker.client.publish("games", make(tmp_path / "a.db", games), copies=1, timeout=TIMEOUT)

    def stored() -> list[str]:
        return sorted(path.name for path in replica(holder, "").iterdir())

    # Game 6 is in versions 2 and 3 only, so one of them stays.
    until(lambda: stored() == ["a.db", "a.db@1", "a.db@2"], "the removal of version 3")
    until(lambda: "game g1 is in no other version here" in run(holder, "status"), "the reason")
    kept = {each["artifact"]: each["reason"] for each in holder.client.status()["kept"]["versions"]}
    assert kept["games/worker/a.db@2"] == Saying("game g6 ... no other version")


def test_status_names_the_dropped_column_of_a_predecessor(cluster: Cluster, tmp_path: Path) -> None:
    worker, holder = start(cluster, "worker", "holder")
    for change in ("", "ALTER TABLE games DROP winner"):
        path = make(tmp_path / "a.db", [1, 2, 3], "", f"DROP TABLE game_moves; {change}")
        worker.client.publish("games", path, copies=1, timeout=TIMEOUT)
    worker.kill()  # It would drop its own copy of the old file, and the holder's pledge would be the reason.
    until(lambda: "it has the column games.winner, which" in run(holder, "status"), "the reason")
    assert replica(holder, "a.db@1").exists()


@pytest.mark.parametrize("name", ["final.pth", "final"])
def test_offloaded_model_is_fetched_and_ended_after_its_name_was_reused(
    cluster: Cluster, tmp_path: Path, name: str
) -> None:
    worker, holder = start(cluster, "worker", "one")
    path, inner = tmp_path / name, "" if "." in name else "config.txt"

    def save(text: str) -> Path:
        (path / inner).parent.mkdir(exist_ok=True)
        (path / inner).write_text(text)
        return path

    done = worker.client.offload("models", save("first"), copies=1)
    assert (done["sequence"], done["warnings"]) == (1, [])
    worker.client.publish("models", save("second"), copies=1, timeout=TIMEOUT)
    worker.client.rollback("models", name, to=1, timeout=TIMEOUT)
    worker.client.publish("models", save("third"), copies=1, timeout=TIMEOUT)
    holder.stop()
    holder.start()
    assert not holder.client.gc(force=True)["removed"]
    kept = [
        Path(one.client.wait_for("models", name, version=1, timeout=TIMEOUT).path) / inner
        for one in (holder, worker)
    ]
    assert [one.read_text() for one in kept] == ["first"] * 2

    assert "up to version 1" in run(worker, "withdraw", done["artifact"], "--up-to", 1)
    until(lambda: holder.client.gc(force=True)["removed"], "the end of the offloaded version")
    assert not holder.client.status()["kept"]["count"]
    assert (Path(holder.client.wait_for("models", name).path) / inner).read_text() == "third"


def test_files_of_a_restored_machine_replace_nothing(cluster: Cluster, tmp_path: Path) -> None:
    folder, names = tmp_path / "run", {"models": "best.pth", "files": "train.log"}
    folder.mkdir()
    shares = [
        {"kind": kind, "folder": str(folder), "match": name, "settle_seconds": 0.1}
        for kind, name in names.items()
    ]
    holder = cluster.node("one", want=list(names)).start()
    worker = cluster.node("worker", share=shares).start()
    copies = [holder.data / "replicas" / kind / "worker" / name for kind, name in names.items()]

    def save(text: str) -> None:
        for name in names.values():
            (folder / name).write_text(text)
        until(lambda: all(one.exists() and one.read_text() == text for one in copies), text)
        worker.stop()

    save("before the backup\n")
    backups = {one: shutil.copytree(one, tmp_path / f"{one.name}.saved") for one in (folder, worker.data)}
    worker.start()
    save("long after the backup\n")
    for path, backup in backups.items():
        shutil.rmtree(path)
        backup.rename(path)
    worker.start()
    until(lambda: str(worker.client.status()["problems"]).count("is a leftover") == 2, "two leftovers")
    assert [one.read_text() for one in copies] == ["long after the backup\n"] * 2

    with (folder / "train.log").open("a") as log:
        log.write("on\n")
    until(lambda: copies[1].read_text() == "before the backup\non\n", "the continued log")
    assert [one.read_text() for one in copies[1].parent.glob("train.log@*")] == ["long after the backup\n"]
    until(lambda: holder.client.status()["kept"]["count"] == 2, "the log and the previous model in status")
