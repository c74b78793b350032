"""Delta transfers between real peers send only the changes and still yield exact copies."""

import random
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy
import pytest

from tests.helpers.cluster import Cluster, Node
from tests.helpers.games import add_games, create_games_db
from tests.helpers.waiting import until

MIB = 2**20


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> Iterator[list[Node]]:
    # Limit the rate: on links faster than compression, as loopback often is, chunks are sent whole.
    yield shared_cluster.start(3, bandwidth={"send_bytes_per_second": 300 * MIB})


def moved(nodes: list[Node]) -> tuple[int, int]:
    """Return the chunk bytes received and the bytes saved, summed over all nodes but the first."""
    came = sum(node.counter("chunk_bytes_received") for node in nodes[1:])
    return came, sum(node.counter("chunk_bytes_not_received") for node in nodes[1:])


def publish(nodes: list[Node], kind: str, path: Path) -> tuple[int, int]:
    """Publish to all other nodes; return the bytes received and saved."""
    before = moved(nodes)
    receipt = nodes[0].client.publish(kind, path, copies=2, timeout=60)
    assert receipt.fulfilled, receipt
    after = moved(nodes)
    return after[0] - before[0], after[1] - before[1]


def change(path: Path, draw: random.Random) -> None:
    """Write new bytes into a thousandth of a file, as a program does that saves to the same path."""
    content = bytearray(path.read_bytes())
    for _ in range(len(content) // 8000):
        at = draw.randrange(len(content) - 8)
        content[at : at + 8] = draw.randbytes(8)
    path.write_bytes(content)


def test_grown_database_transfers_a_small_delta(nodes: list[Node], tmp_path: Path) -> None:
    path, draw = tmp_path / "selfplay.db", random.Random(1)
    database = create_games_db(path, "wal")
    add_games(database, 3000, draw)
    came, spared = publish(nodes, "games", path)
    assert came < 0.6 * (came + spared), "games shrink"
    for _ in range(3):
        add_games(database, 5, draw)
        came, spared = publish(nodes, "games", path)
        assert spared > 10 * 64 * 1024
        assert came < 0.1 * (came + spared)
    database.close()


def test_overwritten_model_transfers_only_changed_weights(nodes: list[Node], tmp_path: Path) -> None:
    path, draw = tmp_path / "model.pth", random.Random(2)
    path.write_bytes(draw.randbytes(8 * MIB))
    came, _ = publish(nodes, "models", path)
    assert came == 2 * 8 * MIB, "random bytes do not shrink"
    change(path, draw)
    publish(nodes, "models", path)

    def is_copied() -> bool:
        with suppress(FileNotFoundError):  # The peer removes the copies of earlier versions meanwhile.
            return path.read_bytes() in map(Path.read_bytes, nodes[0].data.glob("published/*.copy"))
        return False

    for _ in range(2):
        until(is_copied, "a copy of it")
        time.sleep(0.5)  # The copy gets its name shortly before the publisher starts to read from it.
        change(path, draw)
        came, spared = publish(nodes, "models", path)
        assert came + spared == 2 * 8 * MIB
        assert came < 0.01 * (came + spared)
    for node in nodes[1:]:
        artifact = node.catalog()["models/node-1/model.pth"]
        assert artifact.path is not None
        assert Path(artifact.path).read_bytes() == path.read_bytes()


def test_deltas_resume_after_a_publisher_restart(nodes: list[Node], tmp_path: Path) -> None:
    path, draw = tmp_path / "restart.db", random.Random(3)
    database = create_games_db(path, "wal")
    add_games(database, 1000, draw)
    publish(nodes, "games", path)
    nodes[0].stop()
    nodes[0].start()
    nodes[0].client.members()
    for _ in range(2):
        add_games(database, 5, draw)
        came, spared = publish(nodes, "games", path)
    assert came < 0.1 * (came + spared)
    database.close()


def test_new_weights_shrink_by_a_quarter_under_a_high_limit(nodes: list[Node], tmp_path: Path) -> None:
    fp32 = numpy.random.default_rng(0).normal(0, 0.02, 2 * MIB).astype("<f4")
    path = tmp_path / "bf16.bin"
    path.write_bytes(fp32.view("<u2")[1::2].tobytes())
    came, spared = publish(nodes, "models", path)
    assert came + spared == 2 * path.stat().st_size and spared > (came + spared) / 4
