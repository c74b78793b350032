"""Runs of small chunks between this version and the last release."""

from pathlib import Path
from random import Random

from tests.helpers.cluster import Cluster
from tests.helpers.releases import NEWEST, python_of
from tests.helpers.waiting import until


def test_older_peer_exchanges_small_chunks_in_both_directions(cluster: Cluster, tmp_path: Path) -> None:
    python, wanted = python_of(NEWEST), {"want": ["files"]}
    nodes = [cluster.node("new", **wanted).start(), cluster.node("old", **wanted).start(python=python)]
    until(lambda: all(node.sees(["new", "old"]) for node in nodes), "both to meet")
    for author, receiver in (nodes, nodes[::-1]):
        path, content = tmp_path / f"{author.name}.bin", Random(author.name).randbytes(32 * 2**20)
        path.write_bytes(content)
        assert author.client.publish("files", path, copies=1, timeout=60).fulfilled
        assert (receiver.data / "replicas/files" / author.name / path.name).read_bytes() == content
        assert not receiver.counter("bad_chunks")
