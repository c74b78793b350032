"""Real peers with a real server: a cluster that is given back whole, and a bucket that fails."""

import json
import random
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.bucket import restore
from ringgossip.cli.demo.data import write_checkpoint
from tests.helpers import buckets
from tests.helpers.cluster import Cluster, Node
from tests.helpers.games import add_games, create_games_db
from tests.helpers.releases import NEWEST, bucket_rules, python_of
from tests.helpers.waiting import until

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path)
    yield made
    assert made.close() == []


def checkpoint(path: Path, size: int = MIB) -> Path:
    write_checkpoint(path, size)
    return path


def collected_ids(node: Node) -> set[str]:
    found: set[str] = set()
    for path in (node.data / "collected").rglob("*.db"):
        with closing(sqlite3.connect(path, timeout=30)) as database:
            if database.execute("SELECT 1 FROM sqlite_master WHERE name = 'games'").fetchone():
                found |= {id_ for (id_,) in database.execute("SELECT game_id FROM games")}
    return found


def test_new_node_gets_everything_after_every_machine_was_given_back(
    cluster: Cluster, server: buckets.Server, tmp_path: Path
) -> None:
    bucket = server.new_bucket()
    # No seeds: the two nodes with keys meet through the bucket. The rented one has no keys.
    trainer, spare = (cluster.node(name, bucket=bucket, seeds=[]).start() for name in ("trainer", "spare"))
    rented = cluster.node("rented", seeds=[spare.address]).start()
    cluster.meet(trainer, spare, rented)
    played: set[str] = set()
    for seed, node in enumerate((trainer, rented)):
        with closing(create_games_db(path := tmp_path / f"{node.name}.db")) as database:
            rng = random.Random(seed)
            played |= set(add_games(database, 200, rng))
            assert "(bucket)" in node.client.publish("games", path, copies=3, timeout=60).holders
            played |= set(add_games(database, 20, rng))
            node.client.publish("games", path)  # within `interval_seconds`: only the drain uploads it
    for size in (MIB, 10 * MIB):
        trainer.client.publish("models", model := checkpoint(tmp_path / "best.pt", size))
    for node in (rented, trainer, spare):
        assert not node.client.drain(60)["below"]
        node.stop()
        shutil.rmtree(node.data)

    new = cluster.node("new", bucket=bucket, seeds=[], collect={"enabled": True, "min_free_bytes": 0}).start()
    assert Path(new.client.wait_for("models", "best.pt", timeout=90).path).read_bytes() == model.read_bytes()
    until(lambda: collected_ids(new) == played, "all games to be collected")
    assert new.client.versions("models", "best.pt")[0].holders == ("(bucket)", "new")
    status = new.client.status()["bucket"]
    assert (status["access"], status["problem"], status["artifacts"]) == ("write", None, 3)
    assert model.stat().st_size < status["bytes_downloaded"] < 2 * model.stat().st_size


def test_failing_bucket_disturbs_no_replication_and_leaks_no_key(
    cluster: Cluster, server: buckets.Server, tmp_path: Path
) -> None:
    with buckets.proxy_to(server) as proxy:
        bucket = server.new_bucket() | {"endpoint": proxy.endpoint}
        writer, other = cluster.node("writer", bucket=bucket).start(), cluster.node("other").start()
        cluster.meet(writer, other)
        until(lambda: other.client.status()["bucket"], "the bucket to be advertised")
        # The reply to HEAD has no body, so neither the error code nor the key that must not leak.
        proxy.fault = lambda method, path: None if method == "HEAD" else 503
        receipt = other.client.publish("models", checkpoint(tmp_path / "a.pt"), copies=1, timeout=60)
        assert receipt.holders == ("writer",)
        until(lambda: writer.client.status()["bucket"]["problem"], "the outage to be reported")
        status = writer.client.status()
        assert status["status"] == "degraded" and "503" in status["verdict"]
        assert status["problems"][0]["code"] == "bucket_failing"

        # The second part of a large upload hangs, and the writer is killed.
        proxy.fault = lambda method, path: buckets.HANG if "partNumber=2" in path else None
        other.client.publish("models", large := checkpoint(tmp_path / "b.pt", 17 * MIB))
        until(lambda: any("partNumber=2" in path for _, path in proxy.seen), "the upload to hang")
        writer.kill()
        proxy.fault = lambda method, path: None
        writer.start()
        assert other.client.publish("models", large, copies=2, timeout=90).holders == ("(bucket)", "writer")
    said = json.dumps(status) + writer.story("out") + writer.story("err")
    assert "SlowDown" in said and buckets.KEY not in said and buckets.SECRET not in said


def test_offload_to_a_folder_is_read_back_and_charged_to_the_budget(cluster: Cluster, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    keys = {"bucket": {"url": f"file://{disk}"}, "budget": {"send_bytes_per_day": 3 * MIB}}
    node = cluster.node("alone", **keys).start()
    until(lambda: node.client.status()["bucket"]["writers"], "the bucket to answer")
    data = (path := checkpoint(tmp_path / "a.pt", 2 * MIB)).read_bytes()
    assert node.client.offload("models", path, copies=1)["holders"] == ["(bucket)"]
    assert not path.exists() and [file.read_bytes() for file in disk.rglob("a.pt")] == [data]
    assert node.client.status()["bucket"]["bytes_downloaded"] >= len(data)

    node.client.publish("models", checkpoint(tmp_path / "b.pt", 4 * MIB))
    until(
        lambda: "send budget is used up" in node.client.status()["verdict"], "the budget to stop the upload"
    )
    assert not list(disk.rglob("b.pt"))


def test_rollback_to_a_version_that_only_the_bucket_has(cluster: Cluster, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    node = cluster.node("alone", bucket={"url": f"file://{disk}"}).start()
    until(lambda: node.client.status()["bucket"]["writers"], "the bucket to answer")
    versions = []
    for _ in range(2):
        versions.append((path := checkpoint(tmp_path / "best.pt")).read_bytes())
        node.client.publish("models", path, copies=1)
    until(lambda: node.client.versions("models", "best.pt")[-1].holders == ("(bucket)",), "version 1 to go")
    assert node.client.rollback("models", "best.pt", 1, copies=1).holders == ("(bucket)",)
    assert Path(node.client.wait_for("models", "best.pt").path).read_bytes() == versions[0]


def test_both_groups_of_an_upgrade_read_what_the_other_wrote(cluster: Cluster, tmp_path: Path) -> None:
    (disk := tmp_path / "disk").mkdir()
    bucket = {"url": f"file://{disk}", "interval_seconds": 0, "prune": True}
    hasty = (
        "from ringgossip.protocol.catalog import authorship; authorship.ALONE = 0.5\n"
        f"{bucket_rules('fetches')}.GRACE = 0\n"
        "from ringgossip.bucket import upload; upload._MAX_PATCHES = 2\n"
        "from ringgossip.cli import main; exit(main())"
    )
    pythons, written = {"old": python_of(NEWEST), "new": sys.executable}, {}
    first_versions = {}

    def start(name: str, release: str) -> Node:
        return cluster.node(name, bucket=bucket, seeds=[]).start(
            python=pythons[release], program=("-c", hasty)
        )

    for release in pythons:
        author, path = start(f"{release}-author", release), tmp_path / f"{release}.db"
        with closing(create_games_db(path)) as database:
            for step in range(6):
                add_games(database, 5, random.Random(f"{release} {step}"))
                if step == 1:
                    database.execute("DELETE FROM games WHERE rowid < 8")
                    database.commit()
                author.client.publish("games", path, copies=1, timeout=60)
                if step == 0:
                    first = author.client.wait_for("games", path.name)
                    first_versions[release] = Path(first.path).read_bytes()
        written[release] = Path(author.client.wait_for("games", path.name).path).read_bytes()
        author.kill()
    assert list(disk.glob("records/*/-kept-*"))
    # The second version has none of the first one's games, so for our author it begins a new file. Those
    # games are then an artifact of their own: the author's, or the reader's if the author was killed first.
    for release, other, earlier in (("old", "new", "*/new.earlier-*.db"), ("new", "old", "*/old.db@1")):
        reader = start(f"{release}-reader", release)
        replica = Path(reader.client.wait_for("games", f"{other}.db", timeout=60).path)
        assert replica.read_bytes() == written[other]
        kept = until(lambda: list(replica.parents[1].glob(earlier)), "the deleted games")  # noqa: B023
        assert kept[0].read_bytes() == first_versions[other]
        reader.kill()
        assert restore.main([str(disk), f"games/{other}-author/{other}.db", str(tmp_path / other)]) is None
        assert (tmp_path / other).read_bytes() == written[other]
