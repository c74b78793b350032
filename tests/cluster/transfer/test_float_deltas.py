"""Deltas of weights between real peers on slow links."""

from pathlib import Path

from tests.helpers.cluster import Cluster, Node
from tests.helpers.floats import versions
from tests.helpers.waiting import until

SIZE = 4 * 2**20 + 5003
SLOW = {"bandwidth": {"send_bytes_per_second": "40 MB/s"}}


def share(author: Node, receiver: Node, path: Path, content: bytes, copies: int = 1) -> float:
    """Publish `content` to all running peers; return the fraction of it that `receiver` was sent."""
    before = receiver.counter("chunk_bytes_received")
    path.with_suffix(".new").write_bytes(content)
    path.with_suffix(".new").rename(path)
    assert author.client.publish("models", path, copies=copies, timeout=60).fulfilled
    assert (receiver.data / "replicas/models" / author.name / path.name).read_bytes() == content
    return (receiver.counter("chunk_bytes_received") - before) / len(content)


def test_dense_update_is_a_delta_also_from_a_receiver(cluster: Cluster, tmp_path: Path) -> None:
    (old, new), path = versions(SIZE), tmp_path / "model.bin"
    author, relay, late = cluster.start(3, **SLOW)
    share(author, relay, path, old, copies=2)
    replica = late.data / "replicas/models" / author.name / path.name
    late.stop()
    assert share(author, relay, path, new) < 0.5
    author.stop()
    late.start(seeds=[relay.address])
    until(lambda: replica.read_bytes() == new, "the second version")
    assert 0 < until(lambda: late.counter("chunk_bytes_received")) < 0.5 * SIZE
