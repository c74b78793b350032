"""The download queue: ordering, deduplication, weights and bounded size."""

from random import Random

import pytest

from ringgossip.content.record import Record, VersionAttributes
from ringgossip.protocol.download.download_queue import DownloadQueue
from tests.helpers.artifacts import Origin, manifest_of

ORIGIN = Origin()


def record(name: str, sequence: int = 1) -> Record:
    return ORIGIN.record(manifest_of(1, f"{name} {sequence}"), name, "games", sequence=sequence)


def names(queue: DownloadQueue) -> list[str]:
    """Drain the queue and return the names in order."""
    taken = []
    while queue.first_rank("games") is not None:
        taken.append(queue.take("games")[-1].key.name)
    return taken


def test_queue_orders_by_rank_then_rarity_without_duplicates() -> None:
    queue = DownloadQueue(["games"], Random(1))
    for name, rank, holders in (("common", 1, 5), ("rare", 1, 1), ("urgent", 0, 9), ("gone", 0, 0)):
        queue.put(record(name), rank, holders)
    queue.put(record("common"), 1, 5)
    queue.put(record("rare"), 1, 2)
    queue.leave(record("gone").key)
    assert len(queue) == 3
    assert names(queue) == ["urgent", "rare", "common"]
    assert len(queue) == 0


def test_latest_file_overtakes_a_long_queue_but_no_higher_rank() -> None:
    queue = DownloadQueue(["games"], Random(1))
    for number in range(300):
        queue.put(record(f"old-{number}"), 1, 1)
    attrs = VersionAttributes(modified_ns=10**9, published_at=1000)
    queue.put(ORIGIN.record(manifest_of(1, "new"), "new", "games", attrs=attrs), 1, 2)
    queue.put(record("urgent"), 0, 1)
    taken = names(queue)
    assert taken[0] == "urgent" and "new" in taken[:3] and len(taken) == len(set(taken)) == 302


def test_newer_version_replaces_older_and_put_back_keeps_position() -> None:
    queue = DownloadQueue(["games"], Random(1))
    old, new = record("a", 1), record("a", 2)
    queue.put(old, 1, 1)
    queue.put(new, 1, 3)
    queue.put(record("b"), 1, 2)
    assert queue.get(old.key) is new
    first = queue.take("games")
    assert first[-1].key.name == "b"
    queue.put_back(first)
    assert names(queue) == ["b", "a"]


def test_repeated_reprioritization_does_not_grow_the_queue() -> None:
    queue = DownloadQueue(["games"], Random(1))
    one = record("a")
    for turn in range(5_000):
        queue.put(one, 1, turn)
    assert len(queue) == 1
    assert sum(map(len, queue._heaps.values())) <= 100
    size = len(queue._heaps["games"])
    for _ in range(50):
        queue.put(one, 1, 4_999)
    assert len(queue._heaps["games"]) == size, "what moves nothing makes no work"


def busy_turns(turns: int, weights: dict[str, float], seed: int = 1) -> list[str]:
    """Keep eight entries of each weight class queued, and return the class taken at each turn."""
    queue, number, taken = DownloadQueue(["games"], Random(seed)), 0, []
    for sort, weight in weights.items():
        for _ in range(8):
            number += 1
            queue.put(record(f"{sort} {number}"), 1, 1, weight)
    for _ in range(turns):
        sort = queue.take("games")[-1].key.name.split()[0]
        taken.append(sort)
        number += 1
        queue.put(record(f"{sort} {number}"), 1, 1, weights[sort])
    return taken


@pytest.mark.slow
def test_selection_probability_is_proportional_to_weight() -> None:
    taken = busy_turns(6000, {"light": 25.0, "heavy": 50.0})
    # Skip every ninth turn: it goes to the oldest entry regardless of weight.
    chosen = [sort for turn, sort in enumerate(taken, 1) if turn % 9]
    for part in (chosen[:2000], chosen[-2000:]):
        assert abs(part.count("heavy") / len(part) - 2 / 3) < 0.035


@pytest.mark.slow
def test_weight_change_applies_at_the_next_turn() -> None:
    first = 0
    for seed in range(1200):
        queue = DownloadQueue(["games"], Random(seed))
        queue.put(record("a"), 1, 1, 10.0)
        queue.put(record("b"), 1, 1, 10.0)
        queue.put(record("a"), 1, 1, 30.0)
        first += names(queue)[0] == "a"
    assert abs(first / 1200 - 3 / 4) < 0.04


def test_low_priority_entry_does_not_starve() -> None:
    queue = DownloadQueue(["games"], Random(1))
    for number in range(3):
        queue.put(record(f"old {number}"), 1, 1, 100.0)
    queue.put(record("poor"), 7, 8, 1.0)
    for turn in range(1, 1000):
        queue.put(record(f"rich {turn}"), 0, 1, 100.0)
        if queue.take("games")[-1].key.name == "poor":
            break
    assert turn <= 9 * (3 + 1)
