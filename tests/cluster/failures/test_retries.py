"""Explicit requests and their retry backoff survive SIGKILL, on real processes and disks."""

import resource
from pathlib import Path

import pytest

from ringgossip.client import Artifact
from ringgossip.errors import TimedOut
from tests.helpers.cluster import Cluster, Node
from tests.helpers.remains import read_index
from tests.helpers.waiting import until

MB = 1_000_000


def npz(node: Node, folder: Path, name: str, size: int) -> Artifact:
    """Publish and return an npz file, a kind that no node here replicates on its own."""
    import numpy

    path = folder / name
    with path.open("wb") as file:
        numpy.savez(file, values=numpy.random.default_rng(1).integers(0, 2**62, size // 8))
    node.client.publish("npz", path)
    return node.catalog()[f"npz/{node.name}/{name}"]


@pytest.mark.essential
def test_requests_and_their_backoff_survive_sigkill(cluster: Cluster, tmp_path: Path) -> None:
    origin, killed, absent = cluster.start(3, want=["models"], copies=0)
    small, large = npz(origin, tmp_path, "small.npz", MB // 10), npz(origin, tmp_path, "large.npz", 8 * MB)
    for artifact in (small, large):
        until(lambda text=artifact.text: text in killed.catalog(), f"{artifact.text} to be known")

    # Limit files to 4 MB, so that the large download fails and is retried with backoff.
    resource.prlimit(killed.pid, resource.RLIMIT_FSIZE, (4 * MB, 4 * MB))

    def large_failed() -> bool:
        result = killed.client.sync("npz", targets=[killed.name], priority="high", timeout=1.0)
        rows = {item["artifact"]: item["outcome"] for item in result["details"]["items"]}
        return rows[large.text].startswith("failed: ")

    until(large_failed, "sync to report the failure")
    until(lambda: killed.holds(small), "the small one to arrive")

    absent.stop()
    until(lambda: killed.states().get(absent.name) == "left", "it to be gone")
    result = killed.client.sync("npz", targets=[absent.name], timeout=1.0)
    outcomes = {item["outcome"] for item in result["details"]["items"]}
    assert outcomes == {f"failed: {absent.name} is not reachable"}

    with pytest.raises(TimedOut, match="no node has published it"):
        killed.client.wait_for("npz", "later.npz", timeout=0.1)

    # The backoff after a restart is checked in virtual time, in protocol/requests/test_requests.py.
    until(lambda: read_index(killed.data).flags.get((large.text, "tries")), "the backoff to be stored")
    assert not killed.holds(large)
    killed.kill()
    killed.start()
    until(lambda: killed.holds(large), "the large one to come without being asked for again")

    later = npz(origin, tmp_path, "later.npz", MB // 10)
    until(lambda: killed.holds(later), "what was asked for before it was there")

    absent.start()
    until(lambda: absent.holds(small) and absent.holds(large), "the absent one to be told and to pull")
