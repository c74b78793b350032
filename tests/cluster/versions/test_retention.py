"""Retention with real peers: what is removed from which disk."""

import json
import os

import pytest

from ringgossip.cli import main
from ringgossip.errors import OperationFailed, UsageError
from tests.helpers.forked import run_command
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until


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
    return json.loads(run_command(*words, "--data", peer.data, "--json").stdout)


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
