"""`versions`, `wait --version` and `rollback` with real peers, also beside released peers."""

import json
import random
from pathlib import Path
from typing import Any

import pytest

from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.results import Artifact
from tests.helpers.checkpoints import checkpoint
from tests.helpers.cluster import Cluster, Node, everywhere
from tests.helpers.forked import run_command
from tests.helpers.waiting import TIMEOUT, until

NAME = "best.pth"
SIZE = 3 * 2**20
KEEP_THREE = [{"kind": "models", "versions": 3}]


def content(number: int) -> bytes:
    return random.Random(number).randbytes(SIZE)


def save(path: Path, number: int) -> None:
    """Replace a file as a trainer does."""
    path.parent.mkdir(exist_ok=True)
    path.with_suffix(".tmp").write_bytes(content(number))
    path.with_suffix(".tmp").replace(path)


def publish(node: Node, folder: Path, number: int, *holders: Node) -> Artifact:
    save(folder / node.name / NAME, number)
    artifact = node.client.publish("models", folder / node.name / NAME, timeout=TIMEOUT).artifact
    everywhere(holders, artifact)
    return artifact


def read(artifact: Artifact) -> bytes:
    assert artifact.path is not None
    return Path(artifact.path).read_bytes()


def wait(node: Node, **options: Any) -> Artifact:
    return node.client.wait_for("models", NAME, timeout=TIMEOUT, **options)


def listed(node: Node) -> dict[int, tuple[str, ...]]:
    return {version.sequence: version.holders for version in node.client.versions("models", NAME)}


def command(node: Node, *words: str) -> str:
    return run_command(*words, "--data", node.data).stdout


def test_versions_are_kept_listed_fetched_and_rolled_back(cluster: Cluster, tmp_path: Path) -> None:
    trainer = cluster.node("trainer", retention=KEEP_THREE)
    holder, late = cluster.node("holder"), cluster.node("late")
    cluster.meet(trainer.start(), holder.start())
    for number in (1, 2, 3, 4):
        publish(trainer, tmp_path, number, holder)
    replicas = holder.data / "replicas/models/trainer"
    until(lambda: sorted(path.name for path in replicas.iterdir()) == [NAME, f"{NAME}@2", f"{NAME}@3"])
    holder.stop()
    cluster.meet(trainer, holder.start(), late.start())

    everyone = ("holder", "late", "trainer")
    until(lambda: listed(late) == {4: everyone, 3: ("holder",), 2: ("holder",)})
    first, *_ = json.loads(command(late, "versions", "models", NAME, "--json"))["versions"]
    assert list(first) == ["origin", "sequence", "published_at", "size", "holders", "name", "ended_at"]
    assert (first["origin"], first["sequence"], first["size"]) == ("trainer", 4, SIZE)
    path = Path(command(late, "wait", "models", NAME, "--version", "2").strip())
    assert (path.name, path.read_bytes()) == (f"{NAME}@2", content(2))
    assert read(wait(trainer, version=3)) == content(3)
    assert [read(wait(node)) for node in (trainer, late)] == [content(4)] * 2
    with pytest.raises(TimedOut, match=r"no living member.*available: 2, 3, 4\)"):
        late.client.wait_for("models", NAME, version=1, timeout=0.1)
    with pytest.raises(OperationFailed, match="not published yet"):
        late.client.rollback("models", NAME, to=9)

    # Rollback by a node other than the author: the two holders of version 2 download nothing.
    received = [node.counter("chunk_bytes_received") for node in (holder, late)]
    assert "version 5" in command(late, "rollback", "models", NAME, "--to", "2")
    assert [read(wait(node, newer_than=4)) for node in (holder, late, trainer)] == [content(2)] * 3
    assert [node.counter("chunk_bytes_received") for node in (holder, late)] == received
    assert late.client.rollback("models", NAME, to=2).unchanged

    # Rollback by the author: its own file is untouched, and holders keep their history.
    receipt = trainer.client.rollback("models", NAME, to=3, copies=2, timeout=TIMEOUT)
    assert (receipt.artifact.sequence, read(receipt.artifact)) == (6, content(3))
    assert read(wait(holder, newer_than=5)) == content(3)
    assert holder.counter("chunk_bytes_received") == received[0]
    assert (tmp_path / "trainer" / NAME).read_bytes() == content(4)
    assert read(wait(holder, version=4)) == content(4)
    for node in (holder, trainer):
        node.stop()
        node.start()
    assert [read(wait(node, version=6)) for node in (holder, trainer)] == [content(3)] * 2
    assert publish(trainer, tmp_path, 7, holder, late).sequence == 7
    assert [read(wait(holder, version=number)) for number in (4, 6, 7)] == [*map(content, (4, 3, 7))]
    assert not any(node.events("StorageTrouble") for node in (trainer, holder, late))


@pytest.mark.parametrize("renamed", [False, True], ids=["own name", "as"])
def test_a_scan_does_not_undo_a_rollback(cluster: Cluster, tmp_path: Path, renamed: bool) -> None:
    source = tmp_path / "out" / ("step.pth" if renamed else NAME)
    save(source, 1)
    share = {"kind": "models", "folder": str(source.parent), "match": source.name}
    shares = [share | ({"as": NAME} if renamed else {}), share | {"match": "later.pth"}]
    keys = {"share": shares, "min_interval_seconds": 0.1}
    trainer = cluster.node("trainer", retention=[{"kind": "models", "versions": 5}], **keys)
    holder = cluster.node("holder")
    cluster.meet(trainer.start(), holder.start())
    wait(holder)
    for bad in (2, 4):
        save(source, bad)
        assert read(wait(holder, newer_than=bad - 1)) == content(bad)
        assert read(trainer.client.rollback("models", NAME, to=1, timeout=TIMEOUT).artifact) == content(1)
        wait(holder, newer_than=bad)
    trainer.stop()
    save(source.with_name("later.pth"), 0)
    trainer.start()
    holder.client.wait_for("models", "later.pth", timeout=TIMEOUT)  # so the scan has run
    assert (wait(trainer).sequence, read(wait(trainer))) == (5, content(1))
    save(source, 6)
    last = wait(holder, newer_than=5)
    assert (last.sequence, read(last)) == (6, content(6))
    assert not trainer.events("StorageTrouble")


def test_a_coordinator_rolls_a_folder_back_without_receiving_it(cluster: Cluster, tmp_path: Path) -> None:
    trainer, holder = cluster.node("trainer", retention=KEEP_THREE), cluster.node("holder", want=[])
    operator = cluster.node("operator", role="coordinator", want=[])
    cluster.meet(trainer.start(), holder.start(), operator.start())
    folder = checkpoint(tmp_path / "policy")
    for step in (1, 2):
        (folder / "step.tmp").write_text(str(step))
        (folder / "step.tmp").replace(folder / "step.txt")
        trainer.client.publish("models", folder, timeout=TIMEOUT)
        holder.client.wait_for("models", "policy", newer_than=step - 1, timeout=TIMEOUT)
    # The trainer's own copy of version 1 is overwritten, so only the holder's copy lasts.
    until(
        lambda: (
            [("holder" in one.holders) for one in operator.client.versions("models", "policy")] == [True] * 2
        )
    )
    receipt = operator.client.rollback("models", "policy", to=1, timeout=TIMEOUT)
    # Either node can finish first; both are checked below.
    assert {"holder", "trainer"} & set(receipt.holders) and receipt.artifact.path is None
    for node in (holder, trainer):
        path = node.client.wait_for("models", "policy", newer_than=2, timeout=TIMEOUT).path
        assert path is not None and (Path(path) / "step.txt").read_text() == "1"
    assert operator.counter("chunk_bytes_received") == 0
    with pytest.raises(UsageError, match="games cannot be rolled back"):
        operator.client.rollback("games", "games.db", to=1)
