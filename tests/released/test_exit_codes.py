"""Scripts act on the exit codes of `doctor`, `drain` and `status`, so the released codes stay."""

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ringgossip.identity.authority import create_cluster
from tests.helpers.cluster import Cluster, Node
from tests.helpers.waiting import TIMEOUT, until
from tests.released.contents import model, save
from tests.released.sandbox import Sandbox

FULL_DISK = {"disk": {"floor_bytes": 2**60}}
ANY_DISK = {"disk": {"stop_percent": 100}}  # The disk that runs the tests may be over the default limit.


@pytest.fixture
def cluster(sandbox: Sandbox) -> Iterator[Cluster]:
    made = Cluster(sandbox.root)
    yield made
    assert made.close() == []


def sharing(cluster: Cluster, run: Path, other: dict[str, Any] | None = None, **keys: Any) -> Node:
    """Start a node that shares the checkpoints in `run`, and a second one with the keys in `other`."""
    share = [{"kind": "models", "folder": str(run), "match": "*.pth", "settle_seconds": 0.1}]
    node = cluster.node("a", share=share, copies=1, **ANY_DISK | keys).start()
    cluster.meet(node, cluster.node("b", **(other or ANY_DISK)).start())
    return node


def checkpoint_has_its_copy(cluster: Cluster, run: Path, **keys: Any) -> None:
    node = sharing(cluster, run, **keys)
    save(run / "best.pth", model(1))
    until(lambda: any("b" in one.holders for one in node.client.artifacts()))


def link_to_a_data_set_is_not_shared(cluster: Cluster, run: Path) -> None:
    (dataset := run.with_name("dataset")).mkdir()
    save(dataset / "train.csv", b"1,2\n")
    (run / "data").symlink_to(dataset)
    checkpoint_has_its_copy(cluster, run)


def checkpoint_is_torn(cluster: Cluster, run: Path) -> None:
    node = sharing(cluster, run)
    save(run / "best.pth", model(1)[:50_000])
    until(lambda: node.client.status()["shared"]["files"])


def no_node_takes_the_checkpoint(cluster: Cluster, run: Path) -> None:
    node = sharing(cluster, run, other=FULL_DISK)
    save(run / "best.pth", model(1))
    until(node.client.artifacts)


def command_of_a_delivery_fails(cluster: Cluster, run: Path) -> None:
    deliver = [{"kind": "models", "folder": str(run.with_name("in")), "run": ["false"]}]
    checkpoint_has_its_copy(cluster, run, deliver=deliver)
    until(lambda: cluster.nodes["a"].client.status()["status"] == "degraded")


def disk_is_below_its_floor(cluster: Cluster, run: Path) -> None:
    node = sharing(cluster, run, **FULL_DISK)
    until(lambda: node.client.status()["status"] == "degraded")


def gossip_key_is_refused(cluster: Cluster, run: Path) -> None:
    cluster.node("b").start()
    node = cluster.node("a")
    create_cluster(other := run.with_name("other"), cluster.name)
    shutil.copy(other / "gossip.keys", node.keys["credentials"])
    node.start()
    until(lambda: node.client.status()["status"] == "unhealthy")


def peer_was_killed(cluster: Cluster, run: Path) -> None:
    cluster.node("a").start().kill()


# The situation, and the exit codes of `doctor`, `drain` and `status`.
TABLE = [
    (checkpoint_has_its_copy, 0, 0, 0),
    (link_to_a_data_set_is_not_shared, 1, 0, 0),  # Only in 0.4.0 did `doctor` pass, and `drain` fail.
    (checkpoint_is_torn, 1, 1, 0),  # Only in 0.4.0 did `doctor` pass. `drain` fails since that release.
    (no_node_takes_the_checkpoint, 0, 1, 0),
    (command_of_a_delivery_fails, 1, 0, 0),
    (disk_is_below_its_floor, 1, 0, 0),
    (gossip_key_is_refused, 1, 0, 1),
    (peer_was_killed, 1, 1, 1),
]


@pytest.mark.slow
@pytest.mark.parametrize(("situation", "doctor", "drain", "status"), TABLE)
def test_exit_codes(
    sandbox: Sandbox,
    cluster: Cluster,
    situation: Callable[[Cluster, Path], None],
    doctor: int,
    drain: int,
    status: int,
) -> None:
    (run := sandbox.root / "run").mkdir()
    situation(cluster, run)
    sandbox.run("status", "--data", "a-data", codes=[status])
    sandbox.run("doctor", "--config", "a.yaml", codes=[doctor])
    sandbox.run("drain", "--data", "a-data", "--deadline", 2 if drain else TIMEOUT, codes=[drain])
