"""Upgrades with real releases: node by node from the last one, and all at once from the older ones."""

import os
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.client import Artifact
from tests.helpers.cluster import Cluster, Node, each, everywhere, probe_rounds
from tests.helpers.games import large_games
from tests.helpers.releases import ADMITTED, NEWEST, cases, each_release, python_of
from tests.helpers.waiting import TIMEOUT, until

# A peer program that registers an extra kind.
WITH_REPLAYS = """
import sys
from ringgossip.cli import main
from ringgossip.kinds import Kind, register_kind

register_kind(Kind("replays"))
if __name__ == "__main__":
    sys.exit(main())
"""


def version_at(python: str) -> str:
    """Return the version that this interpreter imports, isolated from the checkout."""
    command = [python, "-I", "-c", "import ringgossip; print(ringgossip.__version__)"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def bodies(database: Path) -> list[bytes]:
    with closing(sqlite3.connect(f"file:{database}?immutable=1", uri=True)) as games:
        return [body for (body,) in games.execute("SELECT body FROM games")]


def uncopied_after_drain(node: Node) -> set[str]:
    return {short["artifact"] for short in node.client.drain(TIMEOUT).below if not short["copies"]}


@pytest.mark.parametrize("version", [ADMITTED[0], *cases(ADMITTED[1:])])  # The gate keeps both ends.
def test_old_and_new_peers_replicate_in_both_directions_and_upgrade_in_place(
    cluster: Cluster, tmp_path: Path, version: str
) -> None:
    released = python_of(version)
    old, new, other = (cluster.node(name) for name in ("old", "new", "other"))
    old.start(python=released)
    program = tmp_path / "with_replays.py"
    program.write_text(WITH_REPLAYS)
    new.start(program=(str(program),))
    other.start(python=released)
    cluster.meet(old, new, other)
    assert version_at(released) == version
    # A fresh peer's first publish waits for one catalog comparison.
    (tmp_path / "first.pth").write_bytes(os.urandom(1000))
    assert new.client.publish("models", tmp_path / "first.pth", copies=2, timeout=TIMEOUT).copies == 2
    for node in (old, new):
        # Large enough for the second, faster connection.
        (tmp_path / f"{node.name}.pth").write_bytes(os.urandom(30 * 2**20))
        large_games(tmp_path / f"{node.name}.db", 20)
        for kind, file in (("models", f"{node.name}.pth"), ("games", f"{node.name}.db")):
            everywhere((old, new, other), node.client.publish(kind, tmp_path / file).artifact)
    before = {text: artifact.sequence for text, artifact in old.catalog().items()}
    old.stop()
    old.start(program=(str(program),))
    cluster.meet(old, new, other)
    assert {text: artifact.sequence for text, artifact in old.catalog().items()} == before
    assert all(artifact.complete for artifact in old.catalog().values())
    (tmp_path / "old.pth").write_bytes(os.urandom(2**20))
    published = old.client.publish("models", tmp_path / "old.pth").artifact
    assert published.sequence == 2
    everywhere((new, other), published)
    # Only two peers know this kind; the old release is sent nothing about it.
    assert new.client.publish("replays", tmp_path / "old.pth", copies=1, timeout=60).holders == ("old",)
    assert new.client.status()["kinds"]["unknown_at"] == {"replays": ["other"]}
    assert uncopied_after_drain(old) == set()
    # Now only the old release stays, and it cannot take the new kind.
    assert uncopied_after_drain(new) == {"replays/new/old.pth"}
    assert not other.client.drain(TIMEOUT).complete  # The two others are leaving.
    assert other.counter("protocol_errors") == 0


def publish_model(node: Node) -> Artifact:
    (path := node.folder / f"{node.name}.pth").write_bytes(os.urandom(100_000))
    return node.client.publish("models", path, timeout=TIMEOUT).artifact


def refusals(node: Node) -> list[str]:
    return [found["text"] for found in node.client.status()["problems"] if found["code"] == "peer_too_old"]


@pytest.mark.parametrize("version", cases(["0.5.0"]))
def test_0_5_peer_beside_a_0_6_member_is_refused_and_joins_once_upgraded(
    cluster: Cluster, version: str
) -> None:
    between = cluster.node("between").start(python=python_of("0.6.0"))
    old = cluster.node("old").start(python=python_of(version))
    cluster.meet(between, old)
    new = cluster.node("new").start()
    cluster.meet(between, new)
    [line] = new.logs("is refused")
    assert all(words in line for words in ("old", "0.5.0", "upgrade"))
    assert [text in line for text in refusals(new)] == [True]

    # Files still travel through the member that accepts both, but the old peer's copy is not counted.
    ours, theirs = publish_model(new), publish_model(old)
    for artifact in (ours, theirs):
        everywhere((old, between, new), artifact)
    probe_rounds([new], 15)
    assert set(new.catalog()[ours.text].holders) == {"new", "between"}
    assert new.logs("is refused") == [line] and not new.events("PeerJoined", name="old")
    assert not between.events("PeerLost")

    old.stop()
    old.start()
    cluster.meet(old, between, new)
    until(lambda: "old" in new.catalog()[ours.text].holders, "the upgraded peer's copy to count")
    assert not refusals(new) and old.counter("chunk_bytes_received") == 0
    assert [node.counter("protocol_errors") for node in (old, between, new)] == [0, 0, 0]


@pytest.mark.parametrize("version", cases(["0.5.0"]))
def test_0_5_seed_is_refused_and_its_data_stays_until_it_is_upgraded(cluster: Cluster, version: str) -> None:
    old, new = cluster.node("old"), cluster.node("new")
    cluster.meet(*(node.start(python=python_of(version)) for node in (old, new)))
    everywhere((old, new), publish_model(old))
    large_games(old.folder / "games.db", 3)
    everywhere((old, new), old.client.publish("games", old.folder / "games.db").artifact)
    new.stop()
    later = publish_model(old)
    new.start()
    until(lambda: refusals(new), "the refusal")
    probe_rounds([old], 5)
    assert [found["code"] for found in new.client.status()["problems"]] == ["peer_too_old"]
    assert not new.holds(later) and not new.client.gone_nodes()
    assert len(new.logs("old")) == 1 and not [line for line in new.lines if "alone" in line]

    old.stop()
    old.start()
    everywhere((new,), later)
    assert not refusals(new)


@each_release
def test_cluster_upgrades_by_stopping_and_starting_all_its_peers(
    cluster: Cluster, tmp_path: Path, version: str
) -> None:
    nodes = [cluster.node(name).start(python=python_of(version)) for name in ("one", "two")]
    cluster.meet(*nodes)
    for node in nodes:
        everywhere(nodes, publish_model(node))
    games = bodies(large_games(tmp_path / "games.db", 5))
    everywhere(nodes, nodes[0].client.publish("games", tmp_path / "games.db").artifact)
    for node in nodes:
        node.stop()
    cluster.meet(*(node.start() for node in nodes))

    each(nodes, lambda node: [len(one.holders) for one in node.catalog().values()] == [2] * 3, "to count")
    assert [node.counter("chunk_bytes_received") for node in nodes] == [0, 0]
    assert bodies(Path(nodes[1].client.wait_for("games", "games.db").path)) == games
    for node in nodes:
        everywhere(nodes, publish_model(node))
        assert not node.events("PeerTooOld")


def test_full_record_warns_of_what_it_drops_and_the_last_release_accepts_it(
    cluster: Cluster, tmp_path: Path
) -> None:
    author = cluster.node("a" * 60).start()
    old = cluster.node("old").start(python=python_of(NEWEST))
    cluster.meet(author, old)
    path, name = tmp_path / "games.db", "/".join(["n" * 125] * 2) + ".db"
    large_games(path, 1)

    def publish(padding: int) -> tuple[str, ...]:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("UPDATE games SET body = randomblob(100)")
        receipt = author.client.publish("games", path, name=name, metadata={"note": "x" * padding})
        everywhere((old,), receipt.artifact)
        return receipt.warnings

    def codes() -> list[str]:
        return [found["code"] for found in author.client.status()["problems"]]

    assert publish(453)
    [warning] = publish(453)  # The second version has more to say, and so drops more.
    assert publish(453) == (warning,) and len(author.logs(warning)) == 1
    assert "protection_dropped" in codes()
    assert not publish(0) and "protection_dropped" not in codes()


WITH_ROLLOUTS = """
import dataclasses, sys
from ringgossip.cli import main
from ringgossip.kinds import FILES, register_kind

register_kind(dataclasses.replace(FILES, name="rollouts"))
sys.exit(main())
"""


def test_named_kind_spares_an_older_member_and_survives_going_back(cluster: Cluster, tmp_path: Path) -> None:
    released = python_of("0.11.0")
    (out := tmp_path / "out").mkdir()
    inbox = tmp_path / "in"
    old = cluster.node("old").start(python=released)
    worker = cluster.node("worker", share=[{"kind": "rollouts", "folder": str(out)}]).start()
    trainer = cluster.node("trainer", deliver=[{"kind": "rollouts", "folder": str(inbox)}]).start()
    cluster.meet(old, worker, trainer)
    (out / "first").write_text("rows")
    until((inbox / "first").exists, "the first file")
    assert old.client.artifacts() == [] and old.client.status()["status"] == "healthy"

    trainer.stop()
    trainer.start(python=released, program=["-I", "-c", WITH_ROLLOUTS])
    (out / "second").write_text("rows")
    until((inbox / "second").exists, "the second file")
    assert (inbox / "first").read_text() == "rows"
