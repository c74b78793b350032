"""A real peer of 0.7.0 keeps no trash, but follows a rollback from one."""

from pathlib import Path

from tests.helpers.cluster import Cluster
from tests.helpers.releases import python_of
from tests.helpers.waiting import until


def test_version_from_the_trash_reaches_a_released_peer(cluster: Cluster, tmp_path: Path) -> None:
    python = python_of("0.7.0")
    (folder := tmp_path / "models").mkdir()
    author = cluster.node("author", share=[{"kind": "models", "folder": str(folder)}]).start()
    nodes = [author, cluster.node("new").start(), old := cluster.node("old").start(python=python)]
    until(lambda: all(node.sees(["author", "new", "old"]) for node in nodes), "all to meet")
    for version in (1, 2, 3):
        (folder / "best.tmp").write_bytes(b"weights %d" % version)
        (folder / "best.tmp").rename(folder / "best")
        assert author.client.publish("models", folder / "best", copies=2).fulfilled
    until(lambda: author.client.versions("models", "best")[-1].holders == ("new",), "the trash to have it")
    assert author.client.rollback("models", "best", 1, copies=2).fulfilled
    assert (old.data / "replicas/models/author/best").read_bytes() == b"weights 1"
