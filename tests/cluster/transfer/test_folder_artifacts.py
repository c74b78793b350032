"""Real peers replicate a folder as one atomic version."""

import warnings
from pathlib import Path

import pytest

from tests.helpers.checkpoints import checkpoint, tree
from tests.helpers.cluster import Cluster
from tests.helpers.waiting import until


def test_a_folder_appears_whole_on_other_peers(cluster: Cluster, tmp_path: Path) -> None:
    one, two, three = (cluster.node(name).start() for name in ("one", "two", "three"))
    cluster.meet(one, two, three)
    folder = checkpoint(tmp_path / "checkpoint-1200")
    receipt = one.client.publish("models", folder, copies=2, timeout=60)
    assert (receipt.artifact.name, receipt.copies) == ("checkpoint-1200/", 2)
    assert receipt.artifact.path == str(folder)
    for node in (two, three):
        there = node.client.wait_for("models", "checkpoint-1200", timeout=60)
        assert (there.sequence, there.complete) == (1, True)
        assert tree(Path(there.path)) == tree(folder)
    four = cluster.node("four", want=[]).start()
    cluster.meet(one, four)
    four.client.sync("models", timeout=60)
    until(lambda: four.holds(receipt.artifact), "it to be brought by sync")
    # The name works without the trailing slash.
    assert one.client.explain("models/one/checkpoint-1200", "two")["holders"]
    assert len(one.client.artifacts("models", name="checkpoint-1200")) == 1
    assert one.client.withdraw("models/one/checkpoint-1200").name == "checkpoint-1200/"
    until(lambda: not two.catalog(), "it to be withdrawn")


def test_a_distributed_checkpoint_is_loaded_from_its_replica(cluster: Cluster, tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    from torch.distributed import checkpoint as dcp

    one, two = cluster.start(2)
    weights = {"layer": torch.randn(300, 1000), "step": torch.tensor(7)}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that no process group is initialised.
        dcp.save(weights, checkpoint_id=tmp_path / "step-7")
        one.client.publish("models", tmp_path / "step-7")
        there = two.client.wait_for("models", "step-7", timeout=60)
        loaded = {"layer": torch.zeros(300, 1000), "step": torch.tensor(0)}
        dcp.load(loaded, checkpoint_id=there.path)
    assert torch.equal(loaded["layer"], weights["layer"]) and loaded["step"] == 7
