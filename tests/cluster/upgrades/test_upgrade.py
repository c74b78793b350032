"""Upgrades from the last release, with its real peers. Until all are upgraded, there are two groups."""

import itertools
import os
import sqlite3
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from ringgossip.bucket import restore
from ringgossip.cli import main
from ringgossip.client import Artifact
from ringgossip.errors import OperationFailed
from ringgossip.identity.tokens import join, make_token
from tests.helpers.cluster import Cluster, Node, each, everywhere
from tests.helpers.deliveries import reload, save
from tests.helpers.games import large_games
from tests.helpers.release_cases import at_release
from tests.helpers.releases import NEWEST, bucket_rules, python_of
from tests.helpers.waiting import TIMEOUT, until

# An old peer lists an upgraded member as alive until its probes have failed. With this program they never do.
# It also applies `keep:` every second, and logs that.
CREDULOUS = """
import sys
from ringgossip.cli import main
from ringgossip.protocol.membership.member_states import MemberStates
from ringgossip.protocol.replicas.removal.eviction import Eviction

MemberStates.suspect = lambda *_: []
Eviction._jittered = lambda *_: print('scan', file=sys.stderr, flush=True) or 1.0
exit(main())
"""
# A peer that begins a new base after two patches, and often scans its bucket, so that it prunes soon.
# It also rejects a replaced gossip key after two seconds.
HASTY = f"""
from ringgossip.bucket import upload
from ringgossip.cli import main
from ringgossip.protocol import key_rotation

upload._MAX_PATCHES = 2
{bucket_rules("discovery")}.SCAN_INTERVAL = 3.0
key_rotation.USE_AFTER = key_rotation.END_AFTER = 1.0
exit(main())
"""


def publish_model(node: Node, name: str) -> Artifact:
    (path := node.folder / name).write_bytes(os.urandom(100_000))
    return node.client.publish("models", path, timeout=TIMEOUT).artifact


def refusals(node: Node) -> list[str]:
    return [found["text"] for found in node.client.status()["problems"] if found["code"] == "peer_too_old"]


def test_last_release_is_refused_and_relies_on_no_upgraded_peer(cluster: Cluster) -> None:
    released = python_of(NEWEST)
    old = cluster.node("old", copies=1).start(python=released, program=("-c", CREDULOUS))
    new = cluster.node("new", copies=1).start(python=released)
    gone = cluster.node("gone", copies=1).start(python=released)
    cluster.meet(old, new, gone)
    steps = [publish_model(gone, f"step-{step}") for step in (1, 2)]
    own = publish_model(old, "own")
    for artifact in (*steps, own):
        everywhere((old, new), artifact)
    gone.stop()
    new.stop()
    later = publish_model(old, "later")
    new.start()

    [line] = new.logs("is refused")
    assert all(words in line for words in ("old", NEWEST, "ringgossip help upgrade"))
    assert [text in line for text in refusals(new)] == [True]
    assert "old" not in [node.name for node in new.client.gone_nodes()]
    until(lambda: old.sees(["new"]), "the old peer to take the upgraded one for alive")
    assert "new" in old.catalog()[own.text].holders

    with pytest.raises(OperationFailed):
        old.client.offload("models", old.folder / "own", copies=1, timeout=3)
    assert (old.folder / "own").exists()
    reload(old, keep=[{"kind": "models", "newest": 1}])
    scans = len(old.logs("scan"))
    until(lambda: len(old.logs("scan")) > scans + 4, "`keep:` to be applied")
    uncopied = {short["artifact"] for short in old.client.drain(3).below if not short["copies"]}
    assert uncopied == {artifact.text for artifact in (*steps, own, later)}
    assert old.sees(["new"]) and all(map(old.holds, steps))
    assert not new.holds(later) and new.logs("is refused") == [line]
    assert new.counter("protocol_errors") == old.counter("protocol_errors") == 0

    assert main(["stop", "--data", str(old.data)]) == 1  # It names what stayed behind.
    assert old.end() == 0
    old.start(program=("-c", CREDULOUS))
    everywhere((new,), later)
    assert not refusals(new) and old.counter("chunk_bytes_received") == 0
    until(lambda: not old.holds(steps[0]), "the eviction, now that the other copy counts")


def game_ids(database: Path) -> set[int]:
    with closing(sqlite3.connect(f"{database.as_uri()}?mode=ro", uri=True, timeout=TIMEOUT)) as games:
        return {id_ for (id_,) in games.execute("SELECT game_id FROM games")}


@contextmanager
def writing(databases: Iterable[Path], checkpoints: Path) -> Iterator[None]:
    """Keep adding games, and saving checkpoints whose content is their name."""
    is_over = threading.Event()

    def write() -> None:
        for turn in itertools.count():
            for path in databases:
                with closing(sqlite3.connect(path, timeout=TIMEOUT)) as games, games:
                    games.execute("INSERT INTO games VALUES(NULL, 'completed', randomblob(1000))")
            if turn % 4 == 0:
                save(checkpoints / f"step-{turn:06}.bin", f"step-{turn:06}.bin")
            if is_over.wait(0.5):
                return

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            is_over.set()
        writer.result()


class Bucket:
    """A folder bucket, as seen from outside."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder = folder
        self._restores = itertools.count()

    def files(self, below: str) -> set[Path]:
        """Return the files that are stored whole: checkpoints, and the bases of databases."""
        walk = os.walk(self.folder / "files" / below)  # It skips folders that are pruned meanwhile.
        return {Path(top, name) for top, _, names in walk for name in names if name.endswith((".bin", ".db"))}

    def wait_for_pruning(self, below: str) -> None:
        seen: set[Path] = set()

        def is_one_gone() -> bool:
            present = self.files(below)
            seen.update(present)
            return present != seen

        until(is_one_gone, f"{below} to be pruned")

    def games(self, player: Node) -> set[int]:
        """Return the games that a restore gets; none if pruning has overtaken it."""
        target = self.folder.with_name(f"restored-{next(self._restores)}.db")
        with suppress(OSError):
            restore.main([str(self.folder), f"games/{player.name}/games.db", str(target)])
        return game_ids(target) if target.exists() else set()


@pytest.mark.parametrize(
    "order",
    [("player", "store", "trainer", "rented"), *at_release((("trainer", "rented", "store", "player"),))],
    ids="-".join,
)
def test_upgrade_node_by_node_loses_nothing(cluster: Cluster, tmp_path: Path, order: tuple[str, ...]) -> None:
    released, bucket = python_of(NEWEST), Bucket(tmp_path / "bucket")
    keys = {"url": f"file://{bucket.folder}", "interval_seconds": 0, "prune": True}
    (checkpoints := tmp_path / "checkpoints").mkdir()
    trainer = cluster.node(
        "trainer",
        bucket=keys,
        share=[{"kind": "models", "folder": str(checkpoints), "settle_seconds": 0.1}],
        retention=[{"kind": "models", "match": "step-*", "newest": 2}],
    )
    nodes = {"trainer": trainer, "store": cluster.node("store", bucket=keys)}
    databases = {}
    for role in ("player", "rented"):
        (games := tmp_path / f"{role}-games").mkdir()
        share = {"kind": "games", "folder": str(games), "settle_seconds": 0.1}
        nodes[role] = cluster.node(role, share=[share], keep=[{"kind": "models", "newest": 1}])
        databases[nodes[role]] = large_games(games / "games.db", 3)
    rented = nodes["rented"]
    rented.name = join(make_token(cluster.authority, seeds=(trainer.address,)), tmp_path / "joined").name
    rented.keys |= {"node": rented.name, "credentials": str(tmp_path / "joined")}
    cluster.meet(*(node.start(python=released, program=("-c", HASTY)) for node in nodes.values()))
    (offloaded := tmp_path / "offloaded.bin").write_text("offloaded.bin")
    nodes["player"].client.offload("models", offloaded, copies=2, timeout=TIMEOUT)

    old, new = list(nodes.values()), []
    with writing(list(databases.values()), checkpoints):
        for role in order:
            node = nodes[role]
            node.stop()
            old.remove(node)
            new.append(node.start(program=("-c", HASTY)))
            if len(new) == 2:  # Only the store's group hears of the new key.
                assert main(["rotate-keys", str(cluster.authority), "--data", str(nodes["store"].data)]) == 0
            for group in (old, new):
                cluster.meet(*group)
                has_keys = any("bucket" in member.keys for member in group)
                for player in filter(databases.__contains__, group if has_keys else ()):
                    played = game_ids(databases[player])
                    bucket.wait_for_pruning(f"games/{player.name}")
                    until(lambda: played <= bucket.games(player), "its games to be restored")  # noqa: B023
            bucket.wait_for_pruning("models/trainer")
            assert len(bucket.files("models/trainer")) >= 2
            if old:
                until(lambda: refusals(node), "the refusal")  # noqa: B023
                each(old, lambda member: not member.sees([node.name]), "to miss it")  # noqa: B023

    newest = {path.name for path in sorted(checkpoints.glob("step-*.bin"))[-2:]}
    for player, database in databases.items():
        played = game_ids(database)
        for node in nodes.values():
            wait = partial(node.client.wait_for, "games", "games.db", origin=player.name, timeout=TIMEOUT)
            until(lambda: game_ids(Path(wait().path)) == played, f"{node.name} to catch up")  # noqa: B023
        until(lambda: bucket.games(player) == played, "the bucket to catch up")  # noqa: B023
    for node in (trainer, nodes["store"]):
        for name in (*newest, "offloaded.bin"):
            assert Path(node.client.wait_for("models", name, timeout=TIMEOUT).path).read_text() == name
    until(lambda: {path.read_text() for path in bucket.files("models")} >= {*newest, "offloaded.bin"})
    each(nodes.values(), lambda node: not refusals(node), "to refuse no member")
    assert not any(node.counter("protocol_errors") for node in nodes.values())
