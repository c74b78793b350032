"""Two peers on one shared disk: one downloads, and the other returns the path of that copy."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.cli.demo.data import write_checkpoint
from tests.helpers.cluster import Cluster, Node
from tests.helpers.waiting import TIMEOUT, until

MB = 1_000_000


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> Iterator[dict[str, Node]]:
    """An origin, and two nodes that mount the same disk at different paths."""
    disk = shared_cluster.folder / "disk"
    disk.mkdir()
    shared_cluster.node("origin", want=None, role="coordinator")
    for name in ("nfs-1", "nfs-2"):
        mount = shared_cluster.folder / f"mount-of-{name}"
        mount.symlink_to(disk)
        shared = {"storage_group": "nfs", "shared_folder": str(mount), "data": str(disk / name)}
        shared["deliver"] = [{"kind": "models", "folder": str(shared_cluster.folder / f"{name}-models")}]
        shared_cluster.node(name, **shared).data = disk / name
    found = shared_cluster.nodes
    for node in found.values():
        node.start(wait=False)
    for node in found.values():
        node.ready()
    shared_cluster.meet(*found.values())
    # One node of the pair is chosen to download once both have settled.
    until(lambda: all(node.states() for node in found.values()), "all to answer")
    yield found


def test_one_node_downloads_and_the_other_reads_the_same_file(nodes: dict[str, Node], tmp_path: Path) -> None:
    model = tmp_path / "best.pth"
    write_checkpoint(model, 3 * MB)
    artifact = nodes["origin"].client.publish("models", model, copies=1, timeout=TIMEOUT).artifact
    pair = [nodes["nfs-1"], nodes["nfs-2"]]
    until(lambda: any(node.holds(artifact) for node in pair), "one of the pair to hold it")
    puller, other = sorted(pair, key=lambda node: not node.holds(artifact))
    before = other.counter("chunk_bytes_received")
    shown = other.client.wait_for("models", "best.pth", timeout=TIMEOUT)
    assert (shown.complete, shown.via) == (True, puller.name)
    assert shown.path is not None and f"mount-of-{other.name}/{puller.name}/replicas" in shown.path
    assert Path(shown.path).read_bytes() == model.read_bytes()
    assert Path(shown.path).stat().st_ino == Path(puller.catalog()[artifact.text].path or "").stat().st_ino
    delivered = Path(other.event("ArtifactDelivered")["path"])
    assert delivered.read_bytes() == model.read_bytes()
    # The other node downloaded nothing and does not count as a copy.
    assert other.counter("chunk_bytes_received") == before == 0
    assert not other.holds(artifact)
    assert set(shown.holders) == {"origin", puller.name}
    assert [other.event("ArtifactShown", via=puller.name)] == other.events("ArtifactShown")
    told = other.client.explain(artifact.text, other.name)
    assert (told["code"], told["held"]) == ("storage_group", False) and shown.path in told["sentence"]
    # When the downloading node leaves, the other fetches its own copy.
    puller.stop()
    until(lambda: other.holds(artifact), "the other to take over")
    own = other.client.wait_for("models", "best.pth")
    assert own.via == "" and f"/disk/{other.name}/replicas" in str(own.path)


@pytest.mark.parametrize("link", [True, False])
def test_links_to_a_members_snapshots_get_a_warning_and_copies_cure_it(cluster: Cluster, link: bool) -> None:
    (games := cluster.folder / "games").mkdir()
    shared = {"storage_group": "nfs", "shared_folder": str(cluster.folder), "drain_seconds": 0}
    rule = {"kind": "games", "folder": str(cluster.folder / "delivered"), "link": link}
    trainer = cluster.node("trainer", role="training", deliver=[rule], **shared).start()
    player = cluster.node("player", share=[{"kind": "games", "folder": str(games)}], **shared).start()
    cluster.meet(trainer, player)
    delivered = cluster.folder / "delivered/player/selfplay.jsonl"

    def play(sequence: int) -> None:
        (games / "selfplay.jsonl").write_text(f'{{"game": {sequence}}}\n' * sequence)
        player.client.wait_for("games", "selfplay.jsonl", newer_than=sequence - 1, timeout=TIMEOUT)

    def is_warned() -> bool:
        return "links_need_peer" in [found["code"] for found in trainer.client.status()["problems"]]

    play(1)
    until(lambda: delivered.exists() and is_warned() == link, "the delivery")
    trainer.stop()
    play(2)
    play(3)
    assert link or delivered.read_text() == '{"game": 1}\n'
