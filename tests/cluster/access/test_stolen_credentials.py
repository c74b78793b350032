"""Replaced or revoked credentials are refused by every peer, and no data is lost.

The thief runs a modified peer that ignores the re-enrollment of its name.
"""

import json
import os
import shutil
from pathlib import Path

import pytest

from ringgossip.identity.authority import enroll
from tests.helpers.cluster import Cluster, Node, Program, each, everywhere, free_port
from tests.helpers.forked import run_command
from tests.helpers.waiting import until

THIEF: Program = (
    "-c",
    """
from ringgossip.cli import main
from ringgossip.content.catalog import Catalog
from ringgossip.content.known_certificates import Certificates
from ringgossip.content.record import MAX_SEQUENCE
from ringgossip.protocol.membership.member_states import MemberStates
honest = Catalog.sequence_after
Certificates.revocation = lambda self, certificate: None
Catalog.sequence_after = lambda self, key: MAX_SEQUENCE if "blocked" in key.name else honest(self, key)
MemberStates._settle_name = lambda self, metadata, certificate, now: []
main()
""",
)


def copy_of(node: Node, cluster: Cluster) -> Node:
    """Return a second machine with the credentials that this node has now."""
    folder = cluster.folder / "thief"
    folder.mkdir()
    shutil.copytree(node.keys["credentials"], folder / "credentials")
    address = f"{cluster.host}:{free_port(cluster.host)}"
    keys = {**node.keys, "listen": address, "data": str(folder / "data")}
    thief = Node(folder, node.name, address, {**keys, "credentials": str(folder / "credentials")})
    thief.data = folder / "data"
    cluster.nodes["thief"] = thief
    return thief


def command(*words: object) -> dict[str, object]:
    """Run a command as a user does; return its JSON."""
    return json.loads(run_command(*words, "--json").stdout)


def is_out(node: Node, name: str = "gpu") -> bool:
    """Return whether the node knows no live member with this name."""
    return node.states().get(name, "left") in ("left", "dead")


def model(folder: Path, name: str) -> Path:
    """Write a file of random bytes."""
    (folder / name).write_bytes(os.urandom(100_000))
    return folder / name


@pytest.fixture
def others(cluster: Cluster) -> list[Node]:
    return cluster.start(2)


def test_reenrolling_locks_out_the_thief_and_frees_blocked_names(
    cluster: Cluster, others: list[Node], tmp_path: Path
) -> None:
    gpu = cluster.node("gpu").start()
    cluster.meet(gpu, *others)
    kept = gpu.client.publish("models", model(tmp_path, "kept.pth"), copies=2, timeout=60).artifact
    thief = copy_of(gpu, cluster)
    gpu.kill()
    thief.start(program=THIEF)
    cluster.meet(thief, *others)
    blocked = thief.client.publish("models", model(tmp_path, "blocked.pth"), copies=2, timeout=60).artifact
    # The disk is lost too.
    shutil.rmtree(gpu.data)
    enroll(cluster.authority, "gpu", Path(gpu.keys["credentials"]))
    gpu.start()
    cluster.meet(gpu, *others)
    until(lambda: thief.client.status()["members"]["alive"] == 1, "the thief to be alone")
    evil = thief.client.publish("models", model(tmp_path, "evil.pth")).artifact
    again = gpu.client.publish("models", model(tmp_path, "blocked.pth"), copies=2, timeout=60)
    assert again.fulfilled and again.artifact.root != blocked.root
    once_more = gpu.client.publish("models", model(tmp_path, "blocked.pth"), copies=2, timeout=60)
    assert once_more.fulfilled
    secret = others[0].client.publish("models", model(tmp_path, "secret.pth"), copies=2, timeout=60).artifact
    for node in (gpu, *others):
        assert evil.text not in node.catalog()
        assert node.catalog()[blocked.text].root == once_more.artifact.root
        assert node.catalog()[kept.text].root == kept.root, "a node that is enrolled again loses nothing"
    assert secret.text not in thief.catalog()
    assert others[0].counter("strangers_refused") > 2
    refused = others[0].logs("refused an unauthenticated peer")
    assert len(refused) < 5 and "the name 'gpu' was enrolled again" in refused[0]


def test_revocation_reaches_peers_that_were_offline(
    cluster: Cluster, others: list[Node], tmp_path: Path
) -> None:
    gpu = cluster.node("gpu").start()
    cluster.meet(gpu, *others)
    everywhere(others, gpu.client.publish("models", model(tmp_path, "evil.pth")).artifact)
    away, here = others
    away.kill()
    said = command("revoke", cluster.authority, "gpu", "--data", here.data)
    assert (said["node"], said["handed"]) == ("gpu", True)
    until(lambda: is_out(here), "the node to be out")
    away.start()
    each(others, is_out, "to see the node out")
    each(others, lambda node: not node.catalog(), "to list nothing of it")
    secret = here.client.publish("models", model(tmp_path, "secret.pth"), copies=1, timeout=60).artifact
    assert secret.text not in gpu.catalog()
    until(lambda: not gpu.client.status()["healthy"], "the node to know it")
    assert gpu.client.status()["problems"][0]["code"] == "node_retired"
    # After re-enrollment the node is a normal member, and republishes its shared folders.
    gpu.kill()
    enroll(cluster.authority, "gpu", Path(gpu.keys["credentials"]))
    (tmp_path / "shared").mkdir()
    model(tmp_path / "shared", "kept.pth")
    gpu.start(share=[{"kind": "models", "folder": str(tmp_path / "shared")}])
    each(others, lambda node: "models/gpu/kept.pth" in node.catalog(), "to list what lies there")
    gpu.kill()
    order = run_command("revoke", cluster.authority, "gpu", "-o", "-").stdout
    run_command("retire", "-", "--data", here.data, given=order)
    each(others, lambda node: not node.catalog().keys() & {"models/gpu/kept.pth"}, "to list it no more")
    enroll(cluster.authority, "gpu", Path(gpu.keys["credentials"]))
    gpu.start()
    each(others, lambda node: "models/gpu/kept.pth" in node.catalog(), "to list it again")
    cluster.meet(gpu, *others)
    everywhere(others, gpu.client.publish("models", model(tmp_path, "good.pth")).artifact)
