"""A peer killed at any instant loses no data, exposes no torn file, and fetches no synced chunk twice.

Five real processes, a writer that keeps filling a database, and SIGKILL at random points of transfers.
Covers promises S1 and S3.
"""

import random
import time
from pathlib import Path

import pytest

from ringgossip.cli.demo.data import write_checkpoint
from ringgossip.cli.demo.story import inspect_database
from ringgossip.client import Artifact
from tests.helpers.cluster import Cluster, Node, everywhere
from tests.helpers.games import read_committed, start_writer, stop
from tests.helpers.remains import Remains, read_index, visible, was_committed

MAX_KILLS = 80
SIZE = 40 * 2**20
# Transfers must last several seconds: the store syncs every 2 s, and only synced chunks are durable.
RATE = 10 * 2**20
GAMES = "games/node-1/selfplay.db"
MODEL = "models/node-1/best.pth"


class Versions:
    """Every version that was published, and the root of its bytes."""

    def __init__(self) -> None:
        self.roots: dict[str, dict[int, str]] = {}

    def add(self, artifact: Artifact) -> Artifact:
        self.roots.setdefault(artifact.text, {})[artifact.sequence] = artifact.root
        return artifact

    def check_visible(self, node: Node) -> None:
        """Every file that is visible must be, byte for byte, some version that was published."""
        for name, root in visible(node.data).items():
            known = self.roots[name.rpartition("@")[0] if "@" in name else name]
            assert root in known.values(), f"{node.name} shows {name}, which nobody published"


@pytest.mark.parametrize("min_kills", [10, pytest.param(20, marks=pytest.mark.release)])
def test_kills_at_random_instants_lose_and_tear_nothing(
    cluster: Cluster, tmp_path: Path, min_kills: int
) -> None:
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    nodes = cluster.start(5)
    origin, others, victims = nodes[0], nodes[1:3], nodes[3:]
    for victim in victims:
        victim.kill()
        victim.start(bandwidth={"receive_bytes_per_second": RATE})
    cluster.meet(*nodes)
    database, log = tmp_path / "selfplay.db", tmp_path / "committed"
    cluster.others.append(start_writer(database, log, "wal", seconds=300, pause=0.05))
    versions, kills, kept = Versions(), 0, 0

    def needs_more_kills() -> bool:
        # Two of three pauses end before the first sync, so by chance all of them may.
        return kills < (min_kills if kept else MAX_KILLS)

    while needs_more_kills():
        write_checkpoint(tmp_path / "best.pth", SIZE)
        model = versions.add(origin.client.publish("models", tmp_path / "best.pth").artifact)
        games = versions.add(origin.client.publish("games", database).artifact)
        left: dict[str, Remains] = {}
        while needs_more_kills() and not all(victim.holds(model) for victim in victims):
            time.sleep(rng.uniform(0.0, 3.0))
            before = {victim.name: victim.catalog() for victim in victims}
            for victim in victims:
                if victim.name in left:
                    check_fetched_once(victim, left[victim.name])
                victim.kill()
                kills += 1
            left = {victim.name: read_index(victim.data) for victim in victims}
            for victim in victims:
                versions.check_visible(victim)
                check_kept(before[victim.name], left[victim.name])
                kept += left[victim.name].synced.get(model.root, 0)
                victim.start(wait=False)
            for victim in victims:
                check_nothing_lost(victim.ready(), left[victim.name])
        everywhere(nodes, games)
        everywhere(nodes, model)
        for victim in victims if left else ():  # On a slow machine the model can arrive before any kill.
            check_fetched_once(victim, left[victim.name])
    stop(cluster.others[0])
    last = versions.add(origin.client.publish("games", database).artifact)
    everywhere(nodes, last)
    committed = read_committed(log)
    for node in [*others, *victims]:
        versions.check_visible(node)
        path = node.catalog()[GAMES].path
        assert path is not None
        integrity, count = inspect_database(Path(path))
        assert integrity == "ok"
        assert was_committed(count, committed)
    # Otherwise every kill came before the first sync, and the test checked nothing.
    assert kept > 0
    print(f"{kills} kills, {kept / 2**20:.0f} MiB were synced at them")


def check_kept(before: dict[str, Artifact], left: Remains) -> None:
    """Assert that the killed peer's index has every copy that it reported as complete."""
    for text, artifact in before.items():
        if artifact.complete:
            assert left.held[text] >= artifact.sequence, f"{text}@{artifact.sequence} was complete"
        # Records are persisted in the background, so the newest one may be missing.
        assert artifact.sequence - left.known.get(text, 0) <= 1


def check_nothing_lost(node: Node, left: Remains) -> None:
    """A peer that has just started holds what its index said."""
    catalog = node.catalog()
    for text, sequence in left.held.items():
        artifact = catalog[text]
        assert artifact.sequence >= sequence, f"{text} went back from {sequence} to {artifact.sequence}"
        assert artifact.path is not None, f"{text}@{sequence} was complete and is not visible"
    for text, sequence in left.known.items():
        assert catalog[text].sequence >= sequence, f"{text} went back from {sequence}"


def check_fetched_once(node: Node, left: Remains) -> None:
    """Assert that the peer has fetched only bytes that were not synced before its restart."""
    fetched = node.counter("chunk_bytes_received")
    rest = 0
    for text, artifact in node.catalog().items():
        if left.held.get(text, 0) < artifact.sequence:
            rest += artifact.size - left.synced.get(artifact.root, 0)
    assert fetched <= rest, f"{node.name} fetched {fetched} bytes, and only {rest} were missing"
