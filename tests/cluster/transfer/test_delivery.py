"""`deliver:` and sidecars between real peers."""

import os
import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.helpers.cluster import Cluster, Node
from tests.helpers.deliveries import arrives, publish, reload, save, sha256, srv, text
from tests.helpers.games import add_games, create_games_db
from tests.helpers.waiting import until

LOG_RUN = 'echo "$RINGGOSSIP_KIND $RINGGOSSIP_ORIGIN $RINGGOSSIP_SEQUENCE $RINGGOSSIP_PATH" >> "$0"'


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


def problems(node: Node) -> dict[str, str]:
    return {Path(one["path"]).name: one["reason"] for one in node.client.status()["delivered"]["files"]}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    """Two nodes with the same rules: each shares the folders that it delivers to."""
    cluster = Cluster(tmp_path_factory.mktemp("delivering"))
    for name in ("a", "b"):
        top = cluster.folder / f"{name}-srv"
        (top / "models").mkdir(parents=True)
        (top / "games").mkdir()
        models = {"kind": "models", "folder": str(top / "models")}
        cluster.node(
            name,
            min_interval_seconds=0,
            retention=[{"kind": "models", "match": "best.pth", "versions": 3}],
            share=[
                models | {"match": "*.pth", "sidecars": [".sha256", ".meta.json"], "settle_seconds": 0.3},
                {"kind": "games", "folder": str(top / "games")},
            ],
            deliver=[
                models | {"match": "both.pth", "replace": True},
                models | {"match": "ran.*", "run": ["sh", "-c", LOG_RUN, str(top / "runs")]},
                models,
                {"kind": "games", "folder": str(top / "games/synced")},
            ],
        ).start(wait=False)
    found = [node.ready() for node in cluster.nodes.values()]
    try:
        cluster.meet(*found)
        yield found
    finally:
        assert cluster.close() == []


def test_version_that_counts_is_delivered_through_authors_withdrawal_and_expiry(nodes: list[Node]) -> None:
    a, b = nodes
    there = srv(b, "models/deep/x.pth")
    publish(a, "deep/x.pth", "a1")
    arrives(there, "a1")
    source = (a.folder / "a-work/deep/x.pth").stat()
    assert (there.lstat().st_mtime_ns, there.lstat().st_nlink) == (source.st_mtime_ns, 1)
    publish(b, "deep/x.pth", "b2")
    arrives(there, "b2")
    arrives(srv(a, "models/deep/x.pth"), "b2")
    b.client.withdraw("models/b/deep/x.pth")
    arrives(there, "a1")
    publish(a, "mine.pth", "theirs", expires=3)
    arrives(srv(b, "models/mine.pth"), "theirs")
    srv(b, "models/mine.pth").write_text("my own")
    publish(a, "deep/x.pth", "a3", expires=2)
    until(lambda: not there.parent.exists(), "the expired file and its folder to go")
    assert text(srv(b, "models/mine.pth")) == "my own"


def test_sidecars_follow_their_model_also_through_a_rollback(nodes: list[Node]) -> None:
    a, b = nodes
    model, there = srv(a, "models/best.pth"), srv(b, "models/best.pth")
    digest, meta = Path(f"{there}.sha256"), Path(f"{there}.meta.json")
    save(model, "one", digest=True)
    arrives(digest, sha256("one"))
    Path(f"{model}.meta.json").write_text("{}")  # written later
    arrives(meta, "{}")
    save(model, "two", digest=True)
    arrives(digest, sha256("two"))
    assert (text(there), text(meta)) == ("two", None)
    skipped = until(lambda: a.client.status()["shared"]["files"], "the stale sidecar to be named")
    assert [(one["path"], one["reason"][:11]) for one in skipped] == [(f"{model}.meta.json", "it is older")]
    b.client.rollback("models", "best.pth", 1)
    arrives(meta, "{}")
    arrives(digest, sha256("one"))
    assert text(there) == "one"
    assert "not put there by ringgossip" in until(lambda: problems(a).get("best.pth"))
    assert text(model) == "two" and a.client.status()["status"] == "degraded"
    for path in model.parent.glob("best.pth*"):
        path.unlink()
    arrives(Path(f"{model}.sha256"), sha256("one"))
    until(lambda: "best.pth" not in problems(a))


def test_nodes_take_turns_in_a_folder_that_they_share_and_deliver_to(nodes: list[Node]) -> None:
    a, b = nodes
    for turn, (author, other) in enumerate([(a, b), (b, a)], 1):
        save(srv(author, "models/both.pth"), f"turn {turn}", digest=True)
        arrives(srv(other, "models/both.pth.sha256"), sha256(f"turn {turn}"))
        assert text(srv(other, "models/both.pth")) == f"turn {turn}"
    assert [path.read_text() for path in srv(a, "models").glob(".ringgossip-backup.both.pth.2*")] == [
        "turn 1"
    ]
    # The scans that publish this later file have also seen the delivered one.
    save(srv(a, "models/marker.pth"), "marker")
    arrives(srv(b, "models/marker.pth"), "marker")
    assert {one.origin: one.sequence for one in a.client.artifacts(name="both.pth")} == {"a": 1, "b": 2}


def test_folder_appears_whole_and_is_not_published_again(nodes: list[Node]) -> None:
    a, b = nodes
    source, there = a.folder / "a-work/ckpt", srv(b, "models/ckpt")
    save(source / "old.pth", "one")
    a.client.publish("models", source)
    arrives(there / "old.pth", "one")
    (source / "old.pth").unlink()
    save(source / "shards/0.pth", "two").chmod(0o755)
    (source / "first").symlink_to("shards/0.pth")
    a.client.publish("models", source)
    arrives(there / "first", "two")
    assert names(there) == ["first", "shards"] and not there.is_symlink()
    assert os.access(there / "shards/0.pth", os.X_OK)
    save(srv(b, "models/after-ckpt.pth"), "marker")
    arrives(srv(a, "models/after-ckpt.pth"), "marker")
    assert not b.client.artifacts(name="ckpt/shards/0.pth")


@pytest.mark.essential
def test_games_are_links_that_sqlite_can_open_and_that_go_with_their_replica(nodes: list[Node]) -> None:
    a, b = nodes
    link, rng = srv(b, "games/synced/a/g.db"), random.Random(1)

    def count() -> int:
        with closing(sqlite3.connect(link)) as reader:
            reader.execute("PRAGMA journal_mode=WAL")
            games = reader.execute("SELECT count(*) FROM games").fetchone()[0]
            assert names(link.parent) == ["g.db"], "the reader's -wal belongs beside the replica"
            return games

    with closing(create_games_db(srv(a, "games/g.db"))) as writer:
        add_games(writer, 12, rng)
        until(lambda: link.is_symlink() and count() == 12)
        add_games(writer, 12, rng)
        until(lambda: count() == 24)
    assert not srv(a, "games/synced").exists() and b.client.status()["shared"]["skipped"] == 0
    a.client.withdraw("games/a/g.db")
    until(lambda: not b.client.artifacts("games"))
    b.client.gc(force=True)
    until(lambda: not link.is_symlink(), "the link to go")


@pytest.mark.essential
def test_command_runs_after_a_delivery_and_a_restart_recognises_what_was_delivered(nodes: list[Node]) -> None:
    a, b = nodes
    there = srv(b, "models/ran.pth")
    publish(a, "ran.pth", "one")
    arrives(srv(b, "runs"), f"models a 1 {there}\n")
    b.stop()
    a.client.publish("models", save(a.folder / "a-work/ran.pth", "two"))
    b.start()
    arrives(srv(b, "runs"), f"models a 1 {there}\nmodels a 2 {there}\n")
    assert text(there) == "two" and not b.client.artifacts(name="ran.pth", origin="b")


def test_reload_adds_rules_and_a_hanging_command_blocks_nothing(nodes: list[Node]) -> None:
    a, b = nodes
    usual, folder = b.keys["deliver"], srv(b, "more")
    rule = {"kind": "models", "folder": str(folder), "match": "hang-*", "run": ["sleep", "600"]}
    publish(a, "hang-1", "one")
    reload(b, deliver=[*usual, rule])
    arrives(folder / "hang-1", "one")
    publish(a, "hang-2", "two")
    arrives(folder / "hang-2", "two")
    until(lambda: b.client.status()["delivered"]["commands_waiting"] == 1)
    b.stop()  # Neither command has ended, so both run again.
    b.start(deliver=[*usual, rule | {"run_timeout_seconds": 0.1}])
    until(lambda: sum("was killed after 0.1 s" in line for line in b.lines) == 2)
    assert "`sleep 600` for" in b.client.status()["verdict"]
    reload(b, deliver=usual)
    until(lambda: not b.client.status()["delivered"]["commands_failed"])
    assert names(folder) == ["hang-1", "hang-2"]


def test_holder_carries_sidecars_to_a_node_that_starts_later(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    try:
        holder = cluster.node("holder").start()
        source = save(tmp_path / "out/best.pth", "one", digest=True)
        os.utime(source, (1, 1))  # Only its newer sidecar marks it as finished.
        os.utime(source.parent, (1, 1))
        share = {"kind": "models", "folder": str(source.parent), "sidecars": ".sha256", "settle_seconds": 999}
        author = cluster.node("author", share=[share]).start()
        until(lambda: sum(one.complete for one in holder.client.artifacts()) == 2)
        author.stop()
        cluster.node("reader", deliver=[{"kind": "models", "folder": str(tmp_path / "in")}]).start()
        arrives(tmp_path / "in/best.pth.sha256", sha256("one"))
        assert names(tmp_path / "in") == ["best.pth", "best.pth.sha256"]
    finally:
        assert cluster.close() == []


def test_linked_target_becomes_a_copy_once_a_pointer_names_it(tmp_path: Path) -> None:
    cluster, saved, served = Cluster(tmp_path), tmp_path / "saved", tmp_path / "served"
    saved.mkdir()
    entry = {"kind": "models", "folder": str(saved), "settle_seconds": 0.2}
    a = cluster.node("a", share=[entry | {"match": "*.bin"}, entry | {"match": "latest", "after": "*.bin"}])
    b = cluster.node("b", deliver=[{"kind": "models", "folder": str(served), "link": True}])
    try:
        cluster.meet(a.start(), b.start())
        save(saved / "net.bin", "weights")
        until((served / "net.bin").is_symlink, "the link")
        save(saved / "latest", "net.bin")
        arrives(served / "latest", "net.bin")
        assert not (served / "latest").is_symlink()
        until(lambda: not (served / "net.bin").is_symlink(), "the copy")
    finally:
        assert cluster.close() == []
