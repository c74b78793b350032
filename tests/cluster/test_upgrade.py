"""Peers of the first released version and ours in one cluster, as in the middle of an upgrade."""

import os
from pathlib import Path

import pytest
from checkpoints import checkpoint
from cluster import Cluster, everywhere
from games import large_games
from waiting import TIMEOUT

RELEASED = os.environ.get("RINGGOSSIP_RELEASED")

pytestmark = pytest.mark.skipif(
    not RELEASED, reason="RINGGOSSIP_RELEASED names no Python with version 0.1.0; .ci/run makes one"
)


# What a program does that adds a kind to its peers.
WITH_REPLAYS = """
import sys
from ringgossip.cli import main
from ringgossip.kinds import Kind, register_kind

register_kind(Kind("replays"))
if __name__ == "__main__":
    sys.exit(main())
"""


def test_old_and_new_peers_replicate_in_both_directions_and_upgrade_in_place(
    cluster: Cluster, tmp_path: Path
) -> None:
    old, new, other = (cluster.node(name) for name in ("old", "new", "other"))
    old.start(python=RELEASED)
    program = tmp_path / "with_replays.py"
    program.write_text(WITH_REPLAYS)
    new.start(program=(str(program),))
    other.start(python=RELEASED)
    cluster.meet(old, new, other)
    assert old.client.status()["counters"].keys() and "faults" not in old.client.status()
    # The first of a fresh peer, which waits until it has compared its catalog with somebody's.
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
    # A kind that only the two know; the third hears nothing of it.
    assert new.client.publish("replays", tmp_path / "old.pth", copies=1, timeout=60).holders == ("old",)
    assert new.client.status()["kinds"]["unknown_at"] == {"replays": ["other"]}
    assert other.counter("protocol_errors") == 0


def test_released_peers_hear_nothing_of_folders_and_go_on(cluster: Cluster, tmp_path: Path) -> None:
    old, new, other = (cluster.node(name) for name in ("old", "new", "other"))
    old.start(python=RELEASED)
    new.start()
    other.start()
    cluster.meet(old, new, other)
    folder = checkpoint(tmp_path / "checkpoint-1")
    receipt = new.client.publish("models", folder, copies=1, timeout=60)
    assert receipt.holders == ("other",)
    assert new.client.explain(receipt.artifact.text, "old")["code"] == "unknown_folders"
    # What it knows goes on as before, in both directions, also after a comparison of catalogs.
    for node in (old, new):
        (tmp_path / f"{node.name}.pth").write_bytes(os.urandom(2**20))
        everywhere((old, new, other), node.client.publish("models", tmp_path / f"{node.name}.pth").artifact)
    old.stop()
    old.start(python=RELEASED)
    cluster.meet(old, new, other)
    assert sorted(old.catalog()) == ["models/new/new.pth", "models/old/old.pth"]
    assert [node.counter("protocol_errors") for node in (old, new, other)] == [0, 0, 0]
    assert (other.client.artifacts("models", name="checkpoint-1/")[0]).complete
