"""Zones in whole clusters: what crosses between them, and the copy outside the author's zone."""

from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ringgossip.simulation import read_story, run_story
from ringgossip.simulation.faults.builtin import Crash
from ringgossip.simulation.stories.running import Run
from ringgossip.simulation.stories.schema import story_of

pytestmark = pytest.mark.slow

THREE_ZONES = Path(__file__).parents[2] / "simulations" / "three_zones.yaml"
MB = 1_000_000
UNREFERRED = "128 KiB"  # Holders never redirect such chunks, so only the receivers can avoid crossings.
Data = dict[str, Any]


def peer(name: str, zone: str, **keys: Any) -> Data:
    return {"name": name, "region": zone or "us", "up": "50 MB/s"} | ({"zone": zone} if zone else {}) | keys


def publish(size: int, **keys: Any) -> Data:
    return {"publish": {"by": "author", "name": "best.pth", "size": size, "at": 5} | keys}


def run(peers: list[Data], workload: list[Data], seconds: int = 15, **keys: Any) -> Run:
    """Run a story whose first peer is `author`, in the zone `us`."""
    network = {"carrier": "fluid", "latency": {"regions": {"near": 0.001, "far": 0.05}}}
    story = {"peers": [peer("author", "us"), *peers], "workload": workload, "safety": seconds}
    found = run_story(story_of(story | {"acquainted": True, "network": network} | keys), 1)
    assert found.passed, found.crash or [one for one in found.promises if one.broken]
    return found


def arrivals(found: Run) -> dict[int, float]:
    """Return the seconds from the first publication to each receiver's last copy."""
    return {copy.peer: copy.at - 5 for copy in found.history.copies if copy.peer}


def crossed(found: Run) -> float:
    return found.measures["bytes_between_zones"]


# --- crossing once ------------------------------------------------------------------------------------


@pytest.mark.release
def test_model_crosses_into_each_zone_once_and_survives_its_busiest_importer() -> None:
    story = read_story(THREE_ZONES)
    zoned = run_story(story, 1)
    groups = tuple(replace(group, spec=replace(group.spec, zone="")) for group in story.groups)
    plain = run_story(replace(story, groups=groups), 1)
    assert 200 * MB <= crossed(zoned) <= 350 * MB
    assert zoned.measures["copy_seconds_last"] <= 1.1 * plain.measures["copy_seconds_last"]
    assert "bytes_between_zones" not in plain.measures

    imported: Counter[int] = Counter()
    for (sender, receiver), size in zoned.history.flows.items():
        imported[receiver] += size * (story.specs[sender].zone != story.specs[receiver].zone)
    halfway = 5 + zoned.measures["copy_seconds_last"] / 2
    busiest = max(imported, key=imported.__getitem__)
    killed = run_story(story, 1, plan=[Crash(at=halfway, peer=busiest, seconds=15, machine=True)])
    assert killed.passed
    assert len(arrivals(killed)) == 17
    assert all(seconds < 9 for index, seconds in arrivals(killed).items() if index != busiest)
    assert crossed(killed) <= 350 * MB


def test_small_artifacts_cross_once_although_slots_are_few() -> None:
    bursts = [publish(100_000, name=f"{burst}-{{n}}", every=0.1, until=5.95) for burst in "abcd"]
    found = run([peer("eu", "eu", count=3, max_concurrent=2)], bursts)
    assert found.measures["copies"] == 120
    assert crossed(found) == 40 * 100_000


def test_long_backlog_is_no_reason_to_give_up_on_importers() -> None:
    bursts = [publish(200_000, name=f"{burst}-{{n}}", every=0.1, until=5.95) for burst in "abcdefghijkl"]
    network = {"carrier": "fluid", "latency": {"regions": {"near": 0.001, "far": 0.2}}}
    found = run([peer("eu", "eu", count=6, max_concurrent=4)], bursts, 20, network=network)
    assert found.measures["copies"] == 720
    assert crossed(found) <= 125 * 200_000


def test_changed_chunks_cross_once() -> None:
    found = run(
        [peer("eu", "eu", count=3)], [publish(15 * MB, chunk_size=UNREFERRED, every=5, until=11, changed=0.3)]
    )
    assert found.measures["copies"] == 6
    assert crossed(found) <= 1.1 * found.measures["useful_bytes"] / 3


def test_neighbours_that_ask_for_a_large_artifact_together_share_its_import() -> None:
    peers = [peer("near", "us"), peer("spot", "eu", count=3, want=[], ephemeral=True)]
    wait = {"wait": {"by": {"zone": "eu"}, "name": "best.pth", "at": 10}}
    found = run(peers, [publish(60 * MB, chunk_size=UNREFERRED), wait], 20, copies=1)
    assert found.measures["copies"] == 4
    assert crossed(found) <= 100 * MB


def test_late_node_downloads_from_its_neighbour() -> None:
    late = {"crash": {"peer": "late", "at": 1, "seconds": 8}}
    found = run(
        [peer("early", "eu"), peer("late", "eu")],
        [publish(20 * MB, chunk_size=UNREFERRED)],
        20,
        faults=[late],
    )
    assert set(arrivals(found)) == {1, 2}
    assert crossed(found) == 20 * MB


@pytest.mark.parametrize("size", [MB, 20 * MB])
@pytest.mark.parametrize("keys", [{"want": []}, {"reads": ["games"]}], ids=["unwanted", "unreadable"])
def test_nothing_is_left_to_neighbours_that_will_not_download(size: int, keys: Data) -> None:
    found = run([peer("taker", "eu"), peer("idle", "eu", count=3, **keys)], [publish(size)], copies=1)
    assert list(arrivals(found)) == [1]
    alone = run([peer("taker", "eu")], [publish(size)], copies=1)
    assert arrivals(found)[1] < arrivals(alone)[1] + 0.5


@pytest.mark.parametrize(("size", "seconds"), [(MB, 7), (5 * MB, 2.5)])
def test_neighbours_that_keep_nothing_delay_a_download_only_briefly(size: int, seconds: float) -> None:
    peers = [peer("taker", "eu"), peer("idle", "eu", count=5, keep_newest=0)]
    models = [publish(size, name=name, at=5 + index / 10) for index, name in enumerate("abc")]
    found = run(peers, models, copies=1)
    assert found.measures["copies"] == 3
    assert arrivals(found)[1] < seconds


@pytest.mark.parametrize("trouble", ["paused", "slow uplink"])
def test_neighbour_in_trouble_delays_the_others_only_briefly(trouble: str) -> None:
    is_paused = trouble == "paused"
    odd = peer("odd", "eu") | ({} if is_paused else {"up": "100 KB/s"})
    faults = [{"pause": {"peer": "odd", "at": 5.5, "seconds": 12}}] * is_paused
    found = run([odd, peer("eu", "eu", count=3)], [publish(50 * MB)], 20, faults=faults)
    assert max(arrivals(found)[index] for index in (2, 3, 4)) < 9
    assert crossed(found) < 80 * MB


def test_small_artifacts_of_a_paused_importer_go_to_the_next_in_line() -> None:
    faults = [{"pause": {"peer": "odd", "at": 4.9, "seconds": 12}}]
    burst = publish(100_000, name="model-{n}", every=0.1, until=6.95)
    found = run([peer("odd", "eu"), peer("eu", "eu", count=3)], [burst], 20, faults=faults)
    assert max(arrivals(found)[index] for index in (2, 3, 4)) < 8
    assert crossed(found) <= 25 * 100_000


# --- the copy outside the author's zone ---------------------------------------------------------------


def holders(found: Run) -> set[int]:
    return {copy.peer for copy in found.history.copies if copy.peer}


def test_one_more_copy_goes_to_a_lasting_node_in_another_zone() -> None:
    others = [peer("nowhere", "", want=[]), peer("spot", "eu", want=[], ephemeral=True)]
    peers = [peer("near", "us"), *others, peer("far", "eu", count=2, want=[])]
    assert holders(run(peers, [publish(MB)], 25, copies=1)) in ({1, 4}, {1, 5})
    assert holders(run([peer("near", "us"), *others], [publish(MB)], 25, copies=1)) == {1}
    assert holders(run([peer("near", "asia"), *peers[1:]], [publish(MB)], 25, copies=1)) == {1}


@pytest.mark.parametrize(("zone", "outside", "evicted"), [("eu", 1, 0), ("eu", 2, 1), ("us", 1, 1)])
def test_keep_leaves_the_last_copy_outside_the_zone(zone: str, outside: int, evicted: int) -> None:
    peers = [peer("near", "us"), peer("far", zone, count=outside, keep=[{"kind": "models", "seconds": 5}])]
    found = run(peers, [publish(MB)], 60, copies=1, settings={"replicas": {"evict_interval": 6}})
    assert found.history.seen.get("ArtifactEvicted", 0) == evicted


def test_keep_leaves_that_copy_after_the_author_is_forgotten() -> None:
    peers = [peer("near", "us"), peer("far", "eu", keep=[{"kind": "models", "seconds": 60}])]
    gone = {"terminate": {"peers": "author", "at": 8}}
    settings = {"replicas": {"evict_interval": 6}, "membership": {"tombstone_life": 10}}
    found = run(peers, [publish(MB), gone], 90, copies=1, settings=settings)
    assert holders(found) == {1, 2}
    assert "ArtifactEvicted" not in found.history.seen


def test_node_outside_gets_the_copy_although_its_keep_skips_it() -> None:
    peers = [peer("near", "us"), peer("far", "eu", keep_newest=0)]
    found = run(peers, [publish(MB)], 70, copies=1, settings={"rules": {"interval": 15}})
    assert holders(found) == {1, 2}
    assert "ArtifactEvicted" not in found.history.seen
