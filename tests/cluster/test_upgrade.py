"""Peers of each released version and ours in one cluster, as in the middle of an upgrade."""

import os
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from checkpoints import checkpoint
from cluster import Cluster, everywhere
from games import large_games
from releases import each_release, python_of
from waiting import TIMEOUT

# A peer program that registers an extra kind.
WITH_REPLAYS = """
import sys
from ringgossip.cli import main
from ringgossip.kinds import Kind, register_kind

register_kind(Kind("replays"))
if __name__ == "__main__":
    sys.exit(main())
"""


def version_at(python: str) -> str:
    """Return the version that this interpreter imports, isolated from the checkout."""
    command = [python, "-I", "-c", "import ringgossip; print(ringgossip.__version__)"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def bodies(database: Path) -> list[bytes]:
    with closing(sqlite3.connect(f"file:{database}?immutable=1", uri=True)) as games:
        return [body for (body,) in games.execute("SELECT body FROM games")]


@each_release
@pytest.mark.slow
def test_old_and_new_peers_replicate_in_both_directions_and_upgrade_in_place(
    cluster: Cluster, tmp_path: Path, version: str
) -> None:
    released = python_of(version)
    old, new, other = (cluster.node(name) for name in ("old", "new", "other"))
    old.start(python=released)
    program = tmp_path / "with_replays.py"
    program.write_text(WITH_REPLAYS)
    new.start(program=(str(program),))
    other.start(python=released)
    cluster.meet(old, new, other)
    assert version_at(released) == version
    # A fresh peer's first publish waits for one catalog comparison.
    (tmp_path / "first.pth").write_bytes(os.urandom(1000))
    assert new.client.publish("models", tmp_path / "first.pth", copies=2, timeout=TIMEOUT).copies == 2
    for node in (old, new):
        # Large enough for the second, faster connection.
        (tmp_path / f"{node.name}.pth").write_bytes(os.urandom(30 * 2**20))
        large_games(tmp_path / f"{node.name}.db", 20)
        for kind, file in (("models", f"{node.name}.pth"), ("games", f"{node.name}.db")):
            everywhere((old, new, other), node.client.publish(kind, tmp_path / file).artifact)
    before = {text: artifact.sequence for text, artifact in old.catalog().items()}
    old.stop()
    old.start(program=(str(program),))
    cluster.meet(old, new, other)
    assert {text: artifact.sequence for text, artifact in old.catalog().items()} == before
    assert all(artifact.complete for artifact in old.catalog().values())
    (tmp_path / "old.pth").write_bytes(os.urandom(2**20))
    published = old.client.publish("models", tmp_path / "old.pth").artifact
    assert published.sequence == 2
    everywhere((new, other), published)
    # Only two peers know this kind; the old release is sent nothing about it.
    assert new.client.publish("replays", tmp_path / "old.pth", copies=1, timeout=60).holders == ("old",)
    assert new.client.status()["kinds"]["unknown_at"] == {"replays": ["other"]}
    # Only the old release stays, and it cannot take the new kind.
    for node in (old, new):
        alone = {short["artifact"] for short in node.client.drain(TIMEOUT).below if not short["copies"]}
    assert alone == {"replays/new/old.pth"}
    # The two others are leaving. Only a release that knows no leaving nodes relies on them.
    assert other.client.drain(TIMEOUT).complete == (version < "0.5.0")
    assert other.counter("protocol_errors") == 0


def test_0_1_peers_are_sent_no_folders_and_keep_working(cluster: Cluster, tmp_path: Path) -> None:
    released = python_of("0.1.0")
    old, new, other = (cluster.node(name) for name in ("old", "new", "other"))
    old.start(python=released)
    new.start()
    other.start()
    cluster.meet(old, new, other)
    folder = checkpoint(tmp_path / "checkpoint-1")
    receipt = new.client.publish("models", folder, copies=1, timeout=60)
    assert receipt.holders == ("other",)
    assert new.client.explain(receipt.artifact.text, "old")["code"] == "unknown_folders"
    # Plain files still replicate in both directions, also after a catalog comparison.
    for node in (old, new):
        (tmp_path / f"{node.name}.pth").write_bytes(os.urandom(2**20))
        everywhere((old, new, other), node.client.publish("models", tmp_path / f"{node.name}.pth").artifact)
    old.stop()
    old.start(python=released)
    cluster.meet(old, new, other)
    assert sorted(old.catalog()) == ["models/new/new.pth", "models/old/old.pth"]
    assert [node.counter("protocol_errors") for node in (old, new, other)] == [0, 0, 0]
    assert (other.client.artifacts("models", name="checkpoint-1/")[0]).complete


def test_folders_replicate_with_0_2_and_survive_an_upgrade(cluster: Cluster, tmp_path: Path) -> None:
    old, new = cluster.node("old").start(python=python_of("0.2.0")), cluster.node("new").start()
    cluster.meet(old, new)
    for node in (old, new):
        folder = checkpoint(tmp_path / f"checkpoint-{node.name}")
        everywhere((old, new), node.client.publish("models", folder).artifact)
    assert [node.counter("protocol_errors") for node in (old, new)] == [0, 0]
    old.stop()
    old.start()
    cluster.meet(old, new)
    assert [artifact.complete for artifact in old.catalog().values()] == [True, True]
    assert old.counter("chunk_bytes_received") == 0


def test_0_3_holder_keeps_both_batches_that_are_offloaded_under_one_name(
    cluster: Cluster, tmp_path: Path
) -> None:
    released = python_of("0.3.0")
    worker, old = cluster.node("worker").start(), cluster.node("old").start(python=released)
    cluster.meet(worker, old)
    path, batches = tmp_path / "selfplay.db", []
    for count in (10, 11):
        batches.append(bodies(large_games(path, count)))
        assert worker.client.offload("games", path, copies=1, timeout=TIMEOUT)["holders"] == ["old"]
    old.stop()
    old.start(python=released)
    assert old.client.status()["kept"]["count"] == 1
    replicas = old.data / "replicas/games/worker"
    assert [bodies(replicas / name) for name in ("selfplay.db@1", "selfplay.db")] == batches
