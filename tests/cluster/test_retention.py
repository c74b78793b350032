"""Retention with real peers: what is removed from which disk."""

import json
import os
import subprocess
import sys

import pytest
from peers import PeerProcess, make_cluster, write_config
from releases import each_early_release, python_of
from waiting import TIMEOUT, until

from ringgossip.cli import main
from ringgossip.errors import OperationFailed, UsageError


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    """Return an author with a count rule and a shared folder, a holder without rules, and that folder."""
    top = tmp_path_factory.mktemp("retention")
    make_cluster(top, "author", "holder")
    (top / "runs").mkdir()
    share = [{"kind": "models", "folder": str(top / "runs"), "match": "step-*", "settle_seconds": 0.2}]
    retention = [{"kind": "models", "match": "step-*", "newest": 2}]
    author = PeerProcess(write_config(top, "author", share=share, retention=retention))
    try:
        holder = PeerProcess(write_config(top, "holder", seeds=[author.ready().address]))
        try:
            yield author, holder.ready(), top / "runs"
        finally:
            holder.kill()
    finally:
        author.kill()


def command(peer, *words):
    line = [sys.executable, "-m", "ringgossip", *map(str, words), "--data", str(peer.data), "--json"]
    done = subprocess.run(line, capture_output=True, text=True, check=True)
    return json.loads(done.stdout)


def replicas(peer, pattern):
    return sorted(path.name for path in (peer.data / "replicas/models/author").glob(pattern))


def unlisted(peer, name):
    return [each.unlisted for each in peer.client.artifacts("models", unlisted=True, name=name)]


def test_count_rule_removes_replicas_and_leaves_the_authors_files(pair):
    author, holder, runs = pair
    for step in (8, 9, 10, 11):
        new = runs / "new"
        new.write_bytes(os.urandom(100_000))
        os.utime(new, (1e9 + step, 1e9 + step))
        new.rename(runs / f"step-{step}")
    until(lambda: unlisted(holder, "step-8") == unlisted(holder, "step-9") == ["expired"])
    until(lambda: replicas(holder, "step-*") == ["step-10", "step-11"])
    assert len(list(runs.iterdir())) == 4
    assert sorted(each.name for each in author.client.artifacts("models")) == ["step-10", "step-11"]


def test_pin_keeps_a_replica_of_an_expired_artifact_until_unpin(pair, tmp_path, capsys):
    author, holder, _ = pair
    for name in ("kept.bin", "gone.bin"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
        assert author.client.publish("models", tmp_path / name, copies=1, timeout=TIMEOUT).fulfilled
    assert not command(holder, "pin", "models/author/kept.bin")["everywhere"]
    main(["status", "--data", str(holder.data)])
    assert "pinned\nmodels/author/kept.bin" in capsys.readouterr().out
    for name in ("kept.bin", "gone.bin"):
        command(author, "publish", "models", tmp_path / name, "--expires", "1s")
    until(lambda: replicas(holder, "*.bin") == ["kept.bin"])
    assert unlisted(holder, "kept.bin") == ["expired"]
    command(holder, "unpin", "models/author/kept.bin")
    until(lambda: not replicas(holder, "*.bin"))
    assert len(list(tmp_path.iterdir())) == 2
    with pytest.raises(OperationFailed, match=r"expired.*no copy"):
        holder.client.pin("models/author/gone.bin")


@pytest.mark.parametrize("terms", [{"keep_versions": 0}, {"keep_versions": 1001}, {"expires": 0.0}])
def test_impossible_terms_are_refused(pair, tmp_path, terms):
    (tmp_path / "m.pth").write_bytes(b"weights")
    with pytest.raises(UsageError, match="must be from 1"):
        pair[0].client.publish("models", tmp_path / "m.pth", **terms)


@each_early_release
@pytest.mark.slow
def test_released_peer_keeps_its_copy_of_an_expired_artifact_and_goes_on(cluster, tmp_path, version):
    author = cluster.node("author", retention=[{"kind": "models", "newest": 1}]).start()
    old, new = cluster.node("old").start(python=python_of(version)), cluster.node("new").start()
    cluster.meet(author, old, new)
    for step in (1, 2, 3):
        (tmp_path / f"step-{step}").write_bytes(os.urandom(100_000))
        assert author.client.publish("models", tmp_path / f"step-{step}", copies=2, timeout=TIMEOUT).fulfilled
        until(lambda step=step: replicas(new, "step-*") == [f"step-{step}"])
    assert {"step-1", "step-2", "step-3"} <= set(replicas(old, "step-*"))
    assert not any(node.events("PeerProtocolError") for node in (author, old, new))


@pytest.mark.slow
def test_0_2_peer_that_wants_what_expired_before_it_joined_raises_no_alarm(cluster, tmp_path):
    python = python_of("0.2.0")
    author, new = cluster.start(2)
    (tmp_path / "expired.bin").write_bytes(os.urandom(100_000))
    author.client.publish("models", tmp_path / "expired.bin", expires=2, copies=1, timeout=TIMEOUT)
    new.event("ArtifactExpired")
    until(
        lambda: (
            not any(one.complete for node in (author, new) for one in node.client.artifacts(unlisted=True))
        )
    )
    old = cluster.node("old", interval_seconds=1).start(python=python)
    until(lambda: "nothing arrived" in str(old.client.cluster()["trouble"]), "its own alarm")

    def seen():
        found = new.client.cluster()
        return (
            found if all(node["reported"] for node in found["nodes"]) and len(found["nodes"]) == 3 else None
        )

    found = until(seen, "every report")
    assert (found["verdict"], found["mood"]) == ("3 nodes, all hold everything", "good")
    assert found["trouble"] == found["transfers"] == []
    assert [one["severity"] for one in found["problems"] if one["nodes"] == ["old"]] == ["note"]
