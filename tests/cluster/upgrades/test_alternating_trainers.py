"""Trainers of this release and of 0.9.0 take turns to save one name."""

import time
from collections import Counter
from pathlib import Path

import pytest

from tests.helpers.cluster import Cluster
from tests.helpers.releases import python_of
from tests.helpers.waiting import until


@pytest.mark.release
def test_no_outranked_version_is_fetched_again(cluster: Cluster, tmp_path: Path) -> None:
    nodes = []
    for name in "old-1", "new-1", "new-2", "old-2", "new-3", "new-4":
        deliver = [{"kind": "models", "folder": str(tmp_path / f"models-{name}")}]
        node = cluster.node(name, deliver=deliver, interval_seconds=2)
        nodes.append(node.start(python=python_of("0.9.0")) if "old" in name else node.start())
    cluster.meet(*nodes)
    saves = []
    for node in nodes:
        (file := tmp_path / f"{node.name}.bin").write_text(node.name)
        assert node.client.publish("models", file, name="best", copies=5).fulfilled
        saves.append(node.catalog()[f"models/{node.name}/best"])

    def holders() -> list[int]:
        return [sum(node.holds(save) for node in nodes) for save in saves]

    until(lambda: holders() == [4, 4, 4, 4, 6, 6], "the surplus to go")
    time.sleep(30)  # many cycles of repair
    assert holders() == [4, 4, 4, 4, 6, 6]
    for node in nodes:
        assert set(Counter(event["artifact"] for event in node.events("ArtifactCompleted")).values()) == {1}
