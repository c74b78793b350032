"""Inboxes, shards, order, waiting and echoes, between two real peers."""

import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.errors import TimedOut, UsageError
from tests.helpers.cluster import Cluster, Node
from tests.helpers.deliveries import arrives, publish, reload, save, srv, text
from tests.helpers.waiting import until


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    cluster = Cluster(tmp_path_factory.mktemp("pipelines"))
    for name in ("a", "b"):
        top = cluster.folder / f"{name}-srv"
        for folder in ("both", "games", "logs"):
            (top / folder).mkdir(parents=True)
        both = {"kind": "models", "folder": str(top / "both"), "match": "*.pth"}
        log = ["sh", "-c", 'echo "$RINGGOSSIP_NAME" >> "$0"', str(top / "runs")]
        cluster.node(
            name,
            min_interval_seconds=0,
            share=[
                both | {"sidecars": [".meta"], "settle_seconds": 0.3},
                {"kind": "games", "folder": str(top / "games")},
                {"kind": "files", "folder": str(top / "logs"), "settle_seconds": 1},
            ],
            deliver=[
                both,
                {"kind": "files", "folder": str(top / "logs")},
                {"kind": "models", "folder": str(top / "inbox"), "match": "net-*", "once": True},
                {"kind": "models", "folder": str(top / "served"), "match": "step-*", "run": log},
                {"kind": "games", "folder": str(top / "flat"), "by_node": False},
            ],
        ).start(wait=False)
    found = [node.ready() for node in cluster.nodes.values()]
    try:
        cluster.meet(*found)
        yield found
    finally:
        assert cluster.close() == []


def published(node: Node, kind: str = "models") -> set[str]:
    return {one.name for one in node.client.artifacts(kind, origin=node.name)}


def incomplete(node) -> str:
    """Return the texts of a node's warnings about deliveries."""
    return str(
        [one["text"] for one in node.client.status()["problems"] if one["code"] == "delivery_incomplete"]
    )


def test_wait_returns_the_delivered_path_and_needs_a_rule(nodes: list[Node]) -> None:
    a, b = nodes
    publish(a, "w.pth", "one")
    assert b.client.wait_for("models", "w.pth", delivered=True).path == str(srv(b, "both/w.pth"))
    srv(b, "both/w.pth").unlink()
    b.client.wait_for("models", "w.pth", delivered=True)
    assert text(srv(b, "both/w.pth")) == "one"
    with pytest.raises(UsageError, match="no rule of `deliver:` matches"):
        b.client.wait_for("models", "other.bin", delivered=True)
    save(srv(b, "served/step-0"), "mine")
    publish(a, "step-0", "theirs")
    with pytest.raises(TimedOut, match="not put there by ringgossip"):
        b.client.wait_for("models", "step-0", delivered=True, timeout=1)


def test_commands_end_with_the_newest_source(nodes: list[Node]) -> None:
    a, b = nodes
    for name, age in (("step-2", 0), ("step-1", 600)):
        path = save(a.folder / name, name)
        os.utime(path, (time.time() - age,) * 2)
        a.client.publish("models", path, copies=1)
        until(lambda name=name: name in (text(srv(b, "runs")) or ""), "the command")
    arrives(srv(b, "runs"), "step-2\nstep-1\nstep-2\n")


def test_symlink_to_a_delivery_is_not_published_and_a_copy_is(nodes: list[Node]) -> None:
    a, b = nodes
    publish(a, "canonical.pth", "weights")
    arrives(srv(b, "both/canonical.pth"), "weights")
    srv(b, "both/link.pth").symlink_to("canonical.pth")
    shutil.copy(srv(b, "both/canonical.pth"), srv(b, "both/copy.pth"))
    until(lambda: "copy.pth" in published(b), "the copy")
    assert "link.pth" not in published(b)


def test_restored_model_does_not_get_the_sidecar_of_its_predecessor(nodes: list[Node]) -> None:
    a, b = nodes
    backup = save(a.folder / "backup", "good")
    os.utime(backup, (time.time() - 3600,) * 2)
    save(srv(a, "both/r.pth"), "bad")
    srv(a, "both/r.pth.meta").write_text("of bad")
    arrives(srv(b, "both/r.pth.meta"), "of bad")
    shutil.copy2(backup, srv(a, "both/r.pth"))
    until(lambda: "another content" in str(a.client.status()["shared"]), "the stale sidecar to be named")
    arrives(srv(b, "both/r.pth"), "good")
    assert not srv(b, "both/r.pth.meta").exists()


def test_shared_games_keep_their_name_and_follow_by_node(nodes: list[Node]) -> None:
    a, b = nodes
    games = save(srv(a, "games/job/G.NDJSON"), '{"id": 1}\n\n{"id": 2}\n')
    assert a.client.shared_as("games", games)["name"] == "job/G.NDJSON"
    assert a.client.shared_as("games", a.folder / "elsewhere.db") == {}
    arrives(srv(b, "flat/job/G.NDJSON"), games.read_text())
    assert b.client.artifact("games", "a", "job/G.NDJSON").metadata["games_total"] == 2
    reload(b, deliver=[*b.keys["deliver"][:-1], b.keys["deliver"][-1] | {"by_node": True}])
    arrives(srv(b, "flat/a/job/G.NDJSON"), games.read_text())
    assert not srv(b, "flat/job").exists()


def test_growing_log_is_followed_and_a_rewrite_keeps_no_predecessor(nodes: list[Node]) -> None:
    a, b = nodes
    source, there = srv(a, "logs/train.log"), srv(b, "logs/train.log")
    source.touch()
    arrives(there, "")
    with there.open() as viewer, source.open("a", buffering=1) as writer:
        until(lambda: writer.write("step\n") and viewer.read(), "a line while the log is still growing")
    save(source, "new")
    arrives(there, "new")
    kept = [version["artifact"] for version in b.client.status()["kept"]["versions"]]
    assert published(b, "files") == set() and not any(name.startswith("files/") for name in kept)


def test_flat_file_stays_with_its_first_author_and_status_names_the_other(nodes: list[Node]) -> None:
    a, b = nodes
    save(srv(a, "logs/config.yaml"), "of a")
    arrives(srv(b, "logs/config.yaml"), "of a")
    b.client.publish("files", save(b.folder / "config.yaml", "of b"), copies=1)
    for node in nodes:
        until(lambda node=node: "config.yaml" in incomplete(node), "a warning")
        assert text(srv(node, "logs/config.yaml")) == "of a"


def test_inbox_delivers_each_content_once_also_after_a_restart(nodes: list[Node]) -> None:
    a, b = nodes
    there = srv(b, "inbox/net-1")
    publish(a, "net-1", "one")
    arrives(there, "one")
    there.unlink()
    b.stop()
    b.start()
    a.client.pin("models/a/net-1")  # a new sequence of the same content
    b.client.wait_for("models", "net-1", newer_than=1, delivered=True)
    assert not there.exists()
    publish(a, "net-1", "two")
    arrives(there, "two")


def test_pointer_follows_its_target_which_outlives_its_expiry(tmp_path: Path) -> None:
    cluster, saved = Cluster(tmp_path), tmp_path / "a-srv"
    saved.mkdir()
    entry = {"kind": "models", "folder": str(saved), "settle_seconds": 0.2}
    share = [entry | {"match": "step*", "folders": True}, entry | {"match": "latest", "after": "step*"}]
    retention = [{"kind": "models", "match": "step*", "newest": 2}]
    a = cluster.node("a", min_interval_seconds=0, share=share, retention=retention)
    b, c = (
        cluster.node(one, deliver=[{"kind": "models", "folder": str(tmp_path / f"{one}-srv")}])
        for one in "bc"
    )

    def checkpoint(name: str, points: bool = True) -> None:
        save(saved / name / "weights", name)
        if points:
            save(saved / "latest", name)

    try:
        cluster.meet(a.start(), b.start())
        checkpoint("step1")
        arrives(srv(b, "latest"), "step1")
        assert text(srv(b, "step1/weights")) == "step1"
        for node in (b, c):  # Files of the user's are in the way of the second checkpoint.
            save(srv(node, "step2/mine"), "mine")
        checkpoint("step2")
        until(lambda: "step2" in incomplete(b), "the warning")
        assert text(srv(b, "latest")) == "step1"
        c.start()
        arrives(srv(c, "latest"), "step1")  # a version that was superseded before this node joined
        checkpoint("step3", points=False)
        until(lambda: b.client.artifact("models", "a", "step1/").unlisted, "the first one to expire")
        until(lambda: not b.client.artifact("models", "a", "step1/").complete, "its replica to go")
        b.client.wait_for("models", "step3", delivered=True)
        assert text(srv(b, "step1/weights")) == "step1"
        save(saved / "latest", "step3")
        arrives(srv(b, "latest"), "step3")
        arrives(srv(b, "step1/weights"), None)
    finally:
        assert cluster.close() == []


def test_inbox_gets_a_marker_for_each_target_and_a_live_log_is_never_replaced(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    out, inbox, theirs, ours = (tmp_path / name for name in ("out", "inbox", "theirs", "ours"))
    for folder in (out, theirs, ours):
        folder.mkdir()
    models, logs = {"kind": "models", "folder": str(out), "settle_seconds": 0.2}, {"kind": "files"}
    share = [models | {"match": "*.bin"}, models | {"match": "READY", "after": "*.bin"}]
    a = cluster.node("a", min_interval_seconds=0, share=[*share, logs | {"folder": str(theirs)}])
    deliver = [
        {"kind": "models", "folder": str(inbox), "once": True},
        logs | {"folder": str(ours), "replace": True},
    ]
    b = cluster.node("b", min_interval_seconds=0, share=[logs | {"folder": str(ours)}], deliver=deliver)
    try:
        cluster.meet(a.start(), b.start())
        save(theirs / "train.log", "theirs")
        arrives(ours / "train.log", "theirs")
        (ours / "train.log").write_text("ours")
        until(lambda: published(b, "files"), "our log")
        save(theirs / "train.log", "theirs, and more")
        for weights in ("one", "two"):
            save(out / "net.bin", weights)
            save(out / "READY", "ok")
            arrives(inbox / "net.bin", weights)
            arrives(inbox / "READY", "ok")
            (inbox / "READY").unlink()
        until(lambda: "train.log" in str(b.client.status()["delivered"]["files"]), "the blocked delivery")
        assert [(path.name, path.read_text()) for path in ours.iterdir()] == [("train.log", "ours")]
    finally:
        assert cluster.close() == []


def test_shared_folder_becomes_a_file_and_returns_whole(nodes: list[Node]) -> None:
    a, b = nodes
    before: set[str] = set()
    for names in ({"run/d/x", "run/d/y"}, {"run/d"}, {"run/d/x", "run/d/y"}):
        shutil.rmtree(srv(a, "logs/run"), ignore_errors=True)
        paths = {str(save(srv(a, f"logs/{name}"), name)) for name in names}

        def waiting(paths: set[str] = paths) -> bool:
            skipped = a.client.status()["shared"]["files"]
            return paths <= {one["path"] for one in skipped if "ringgossip withdraw" in one["reason"]}

        if before:
            until(waiting, "`status` to name the files that wait")
            assert before <= published(a, "files")
        for name in before:
            a.client.withdraw(f"files/a/{name}")
        for name in names:
            until(srv(b, f"logs/{name}").is_file, f"the delivery of {name}")
        assert {one for one in published(a, "files") if one.startswith("run/")} == names
        before = names


def test_delivered_log_beyond_keep_catches_up_after_a_restart(nodes: list[Node]) -> None:
    a, b = nodes
    log = save(srv(a, "logs/big.log"), "small")
    arrives(srv(b, "logs/big.log"), "small")
    reload(a, copies=0)  # Otherwise its repair cycle offers the logs, and such an offer overrides `keep:`.
    until(lambda: a.logs("reloaded: copies"), "the reload")
    reload(b, copies=0, keep=[{"kind": "files", "seconds": 1}])
    b.stop()
    save(log, "small, and more")
    save(srv(a, "logs/missed.log"), "new")
    until(lambda: "missed.log" in published(a, "files"), "the publication")
    time.sleep(1)
    b.start()
    arrives(srv(b, "logs/big.log"), "small, and more")
    arrives(srv(b, "logs/missed.log"), "new")

    b.stop()
    save(srv(a, "logs/old.log"), "history")
    until(lambda: "old.log" in published(a, "files"), "the publication")
    time.sleep(1)
    shutil.rmtree(b.data / "delivered")  # Its rules are new to it.
    b.start()
    until(lambda: "files/a/old.log" in str(b.client.status()["problems"]), "`status` to name it")
    b.client.wait_for("files", "old.log", delivered=True)
    assert "files/a/old.log" not in str(b.client.status()["problems"])
