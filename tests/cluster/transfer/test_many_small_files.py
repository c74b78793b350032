"""Many small files replicate, and a peer's descriptors, threads and memory stay bounded."""

import random
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ringgossip.cli.demo.data import write_npz
from tests.helpers.cluster import Cluster, Node, each, everywhere, probe_rounds
from tests.helpers.games import add_games, create_games_db
from tests.helpers.waiting import TIMEOUT

FILES = 1000


def proc_io(node: Node) -> int:
    """Return the bytes that the peer has read so far, including page cache hits."""
    for line in Path(f"/proc/{node.pid}/io").read_text().splitlines():
        name, _, value = line.partition(": ")
        if name == "rchar":
            return int(value)
    raise AssertionError("no rchar")


def complete(node: Node) -> int:
    return sum(artifact.complete for artifact in node.client.artifacts("npz"))


@pytest.mark.release
def test_a_thousand_small_files_arrive_and_a_restart_hashes_none(cluster: Cluster, tmp_path: Path) -> None:
    # Disable scrubbing, which would read the files.
    origin, *others = cluster.start(3, scrub={"bytes_per_second": 0})
    folder = tmp_path / "small"
    folder.mkdir()
    for number in range(FILES):
        # in total much larger than the index, which is read at startup
        write_npz(folder / f"{number:04}.npz", 30)
    size = sum(path.stat().st_size for path in folder.iterdir())
    with ThreadPoolExecutor(8) as programs:
        list(programs.map(lambda path: origin.client.publish("npz", path), sorted(folder.iterdir())))
    each(others, lambda node: complete(node) == FILES, "to hold all")
    for node in (origin, others[0]):
        node.kill()
        node.start()
        assert complete(node) == FILES
    cluster.meet(origin, *others)
    # Leave time for any unwanted rehashing.
    probe_rounds((origin, others[0]), 3)
    read = {node.name: proc_io(node) for node in (origin, others[0])}
    assert [node.counter("chunk_bytes_received") for node in (origin, others[0])] == [0, 0]
    # Baseline: an empty peer also reads some MB at startup.
    bare = cluster.node("bare", seeds=[f"{cluster.host}:9"]).start()
    allowed = proc_io(bare) + size // 4
    assert max(read.values()) < allowed, f"files have {size} bytes"
    # Republishing unchanged files neither hashes nor transfers them.
    before = proc_io(origin)
    with ThreadPoolExecutor(8) as programs:
        again = list(
            programs.map(lambda path: origin.client.publish("npz", path), sorted(folder.iterdir())[:200])
        )
    assert all(receipt.unchanged for receipt in again)
    assert proc_io(origin) - before < size * len(again) // FILES // 4


def shape(node: Node) -> tuple[int, int, int]:
    """Return the peer's open descriptors, threads and resident bytes."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{node.pid}/status").read_text().splitlines())
    return (
        len(list(Path(f"/proc/{node.pid}/fd").iterdir())),
        int(status["Threads"]),
        int(status["VmRSS"].split()[0]) * 1024,
    )


@pytest.mark.release
def test_descriptors_threads_and_memory_stay_flat_while_much_is_published(
    cluster: Cluster, tmp_path: Path
) -> None:
    nodes = cluster.start(3)
    database = create_games_db(tmp_path / "g.db", "wal")
    rng = random.Random(1)
    add_games(database, 500, rng)

    def publish(rounds: int) -> None:
        for number in range(rounds):
            add_games(database, 5, rng)
            write_npz(tmp_path / "n.npz", 100)
            origin = nodes[number % 2]
            # The same names again and again, from two origins, and every member holds them each time.
            assert origin.client.publish("npz", tmp_path / "n.npz", copies=2, timeout=TIMEOUT).fulfilled
            last = nodes[0].client.publish("games", tmp_path / "g.db", copies=2, timeout=TIMEOUT)
            assert last.fulfilled

    # Warm up pools, caches and the allocator.
    publish(40)
    before = [shape(node) for node in nodes]
    publish(100)
    everywhere(nodes, nodes[0].catalog()[f"games/{nodes[0].name}/g.db"])
    at_first = dict(zip((node.name for node in nodes), before))
    each(nodes, lambda node: shape(node)[0] <= at_first[node.name][0] + 3, "to close what it opened")
    # trio keeps idle threads for ten seconds.
    each(nodes, lambda node: shape(node)[1] <= at_first[node.name][1] + 2, "to end idle threads")
    for node, (files, threads, memory) in zip(nodes, before):
        now = shape(node)
        print(f"{node.name}: {(files, threads, memory)} -> {now}")
        assert now[2] <= memory + 12 * 2**20
    for node in nodes:
        held = [path for path in node.data.rglob("*") if path.is_file()]
        assert len(held) < 60, "superseded versions pile up"
        # Each of the three artifacts may keep its previous version's file for reuse.
        assert len(list((node.data / "partial").iterdir())) <= 3
    database.close()
