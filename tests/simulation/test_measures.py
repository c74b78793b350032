"""Every figure that a run prints, against a case that can be computed by hand."""

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

import ringgossip
from ringgossip.events import PeerLost, PeerSuspected, TrainingStarted
from ringgossip.protocol.core import AcceptBody, Emit
from ringgossip.protocol.requests.answers import SyncReport, SyncRequest
from ringgossip.simulation.checks.periodic import MemberChecks
from ringgossip.simulation.kernel import ANY_BOOT, NOBODY, Kernel
from ringgossip.simulation.net.network import Wall
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.measures import Copy, History, Recorder, measure, percentile
from ringgossip.simulation.stories.running import Run, run_story
from ringgossip.simulation.stories.schema import read_story
from ringgossip.simulation.stories.story import MEASURES
from ringgossip.simulation.stories.workload import Requests
from ringgossip.simulation.world import World
from tests.helpers.release_cases import at_release

MB = 1_000_000
NAME = "models/p-0/m.pth"
AT = 12.0  # an isolated fresh store may publish after this many seconds
SEEN: dict[str, None] = {}  # the measures that a test here has computed


def cluster(**more: object) -> World:
    """Return four unconnected peers, of which the first published 1 MB at second `AT`."""
    specs = [PeerSpec(f"p-{number}", up=MB, down=MB, **more) for number in range(4)]  # type: ignore[arg-type]
    world = World(specs, seed=1, seeds=())
    world.start()
    world.run(AT)
    world.publish(0, "models", "m.pth", size=MB)
    world.run(1)
    return world


def figures(world: World, history: History | None = None, **took: float) -> dict[str, float]:
    members, requests = MemberChecks(world, world.checks), Requests(world)
    return measure(world, history or History(), members, requests, took)


def expect(found: dict[str, float], **right: float) -> None:
    SEEN.update(dict.fromkeys(right))
    assert {name: found.get(name) for name in right} == pytest.approx(right)


def test_bytes_between_zones_are_a_measure_only_with_zones() -> None:
    expect(figures(cluster(zone="eu"), History(between_zones=MB)), bytes_between_zones=MB)
    assert "bytes_between_zones" not in figures(cluster())


def test_times_are_counted_from_the_moment_of_publishing() -> None:
    world = cluster()
    copies = [Copy(AT + at, peer, NAME, 1, MB) for peer, at in ((0, 0.0), (1, 1.0), (2, 2.0), (3, 4.0))]
    known = [replace(copy, at=AT + copy.peer / 10) for copy in copies[1:]]
    found = figures(world, History(copies, known))
    expect(found, copies=3, copy_seconds_median=2, copy_seconds_90=4, copy_seconds_last=4)
    expect(found, record_seconds_half=0.2, record_seconds_99=0.3, record_seconds_all=0.3)
    # One uplink of 1 MB/s sends 1 MB in a second, and no receiver can be quicker.
    expect(found, bound_ratio=4)
    # Two of the three peers that want it have it: more than half, but under 90%.
    some = figures(world, History(copies[:3]))
    assert some["copy_seconds_median"] == 2 and "copy_seconds_90" not in some
    # A peer that never got the record has no time; two of three still give the median.
    partly = figures(world, History(copies, known[:2]))
    assert partly["record_seconds_half"] == 0.2 and "record_seconds_all" not in partly


@pytest.mark.parametrize(
    ("count", "share", "right"), [(4, 0.5, 2), (5, 0.5, 3), (10, 0.9, 9), (100, 0.99, 99), (1, 0.1, 1)]
)
def test_percentile_uses_nearest_rank(count: int, share: float, right: int) -> None:
    assert percentile(range(1, count + 1), share) == right


def test_overhead_compares_received_bytes_with_useful_bytes() -> None:
    world = cluster()
    recorder = Recorder(world)
    [publication] = world.publications.values()
    peers = [node.certificate.peer_id for node in world.nodes]

    def came(source: int, target: int, index: int, length: int) -> None:
        body = AcceptBody(peers[source], 1, publication.manifest.root, index, length, bytes(32))
        world.checks.after_step(world.nodes[target], [body])

    came(0, 1, 0, MB)
    came(0, 2, 0, MB)
    came(1, 2, 0, MB)  # a duplicate
    came(0, 3, 0, MB // 2)  # an incomplete copy
    history = recorder.finish()
    history.copies = [Copy(3.0, peer, NAME, 1, MB) for peer in (0, 1, 2)]
    expect(figures(world, history), chunk_bytes=3.5 * MB, useful_bytes=2 * MB, overhead=0.75)


def test_datagrams_and_events_are_counted() -> None:
    world = World(3, seed=1)
    world.run(1)
    expect(figures(world), events=0, message_bytes=0)
    world.start(0, 1)
    world.run(3)
    world.crash(0)
    world.run(2)
    world.network.packets_sent[:], world.network.bytes_sent[:] = [20, 4, 0], [3000, 500, 0]
    # 24 datagrams of two peers, of which one ran for 3 seconds and the other for 5.
    expect(figures(world), datagram_bytes=3500, datagrams_per_peer_second=3, virtual_seconds=6)
    world.start(0)
    world.run(3)
    end = next(iter(world.links.ends[1].values()))
    before = world.links.message_bytes
    world.links.send(end, "hello", 100)
    expect(figures(world), message_bytes=before + 100)
    kernel = Kernel(1)
    for when in (1.0, 2.0, 9.0):
        kernel.at(when, NOBODY, ANY_BOOT, lambda: None)
    kernel.run(5)
    assert kernel.events == 2


def test_suspicions_and_deaths_are_false_if_the_member_runs_and_can_be_reached() -> None:
    world = cluster()
    members = MemberChecks(world, world.checks)

    def told(observer: int, *events: PeerSuspected | PeerLost) -> None:
        world.checks.after_step(world.nodes[observer], [Emit(event) for event in events])

    told(1, PeerSuspected("p-2"), PeerLost("p-2"))  # p-2 is running
    world.crash(3, machine=True)
    told(1, PeerSuspected("p-3"), PeerLost("p-3"))
    world.network.raise_wall(Wall("wall", frozenset({0}), frozenset({2})))
    told(0, PeerSuspected("p-2"), PeerLost("p-2"))
    found = measure(world, History(), members, Requests(world), {})
    expect(found, suspicions=3, false_suspicions=1, false_deaths=1, deaths_across_walls=1)


def test_publication_without_surviving_holder_is_lost() -> None:
    world = cluster()
    world.nodes[1].disk.holdings.clear()
    world.gone[0] = None
    for node in world.nodes[1:]:
        node.disk.holdings.clear()
    expect(figures(world), copies_lost_with_machines=1)


def test_ratios_compare_the_medians_of_the_same_publications() -> None:
    world = cluster()
    world.nodes[1].events.append((1.0, TrainingStarted("p-1")))
    copies = [Copy(AT + at, peer, NAME, 1, MB) for peer, at in ((1, 1.0), (2, 4.0), (3, 6.0))]
    # 1 s on the training peer; 4 s and 6 s on the others, with a median of 5 s.
    expect(figures(world, History(copies)), training_ratio=0.2)
    spot = cluster()
    spot.specs[0] = replace(spot.specs[0], ephemeral=True)
    spot.publish(2, "models", "n.pth", size=MB)
    spot.run(0.1)
    late = [Copy(AT + 1 + at, peer, "models/p-2/n.pth", 1, MB) for peer, at in ((1, 8.0), (3, 12.0))]
    # From the ephemeral origin: 1, 4 and 6 s. From the persistent one: 8 and 12 s.
    expect(figures(spot, History(copies + late)), drain_ratio=0.4)


def test_sync_measures_come_from_sync_reports() -> None:
    world = cluster()
    members, requests = MemberChecks(world, world.checks), Requests(world)
    asked = SyncRequest(data_type="models", targets=("p-3",), priority="high")
    for ticket, (errors, seconds) in enumerate((((), 2.0), (("p-3 is away",), 7.0))):
        requests.syncs.append((1, ticket, asked, AT + 1))
        world.nodes[1].answers[ticket] = SyncReport((), errors, seconds)
    requests.peak_pulls = 2
    for node in world.nodes[1:]:
        node.disk.holdings.clear()
    found = measure(world, History(), members, requests, {})
    # Both requests are for an artifact that p-3 lacks.
    expect(found, syncs_failed=1, sync_seconds_urgent=7, asked_missing=2, pulls_at_a_time=2, errands_left=0)


STORY = """\
peers: {peers}
network: {{latency: 0.001}}
acquainted: true
workload: [{{publish: {{by: 0, kind: models, name: x, size: 1000, at: 9.99}}}}]
safety: 10
"""


def run_of(folder: Path, text: str) -> Run:
    path = folder / "story.yaml"
    path.write_text(text)
    return run_story(read_story(path), 1)


@pytest.mark.essential
@pytest.mark.slow
@pytest.mark.parametrize("peers", [10, *at_release(100)])
def test_settle_time_ends_with_the_last_copy_at_any_size(tmp_path: Path, peers: int) -> None:
    found = run_of(tmp_path, STORY.format(peers=peers)).measures
    # Published 0.01 s before faults stop, and settle time counts from when they stop.
    expect(found, settle_seconds=found["copy_seconds_last"] - 0.01)
    assert found["settle_seconds"] > 0


@pytest.mark.parametrize(("pause", "commits", "wrong"), [(1, False, 0), (10, False, 1), (10, True, 0)])
def test_save_that_arrives_in_parts_is_one_wrong_grouping(
    tmp_path: Path, pause: int, commits: bool, wrong: int
) -> None:
    story = f"""
        peers:
          - {{name: a, share: [{{kind: models, mirror: true, commits: {commits}}}]}}
          - {{name: b, deliver: [{{kind: models}}]}}
        workload: [checkpoints: {{by: a, files: [x, y, z], size: 4 KiB, saves: 1, pause: {pause}}}]
    """
    expect(run_of(tmp_path, story).measures, wrong_groupings=wrong)


def test_every_measure_was_computed_here_and_is_in_the_manual() -> None:
    manual = Path(ringgossip.__file__).parent / "docs/reference/stories.md"
    assert set(MEASURES) - set(re.findall(r"`(\w+)`", manual.read_text(encoding="utf-8"))) == set()
    if len(SEEN) > 12:  # otherwise only part of this file was run
        assert set(MEASURES) - set(SEEN) == set()


# --- unchecked promises ---------------------------------------------------------------------------


def test_unchecked_promise_is_not_reported_as_passed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = STORY.format(peers=3) + "promises: {limits: {overhead: 1, syncs_failed: 0}}\n"
    whole = run_of(tmp_path, text)
    assert [each.passed for each in whole.promises if each.name == "syncs_failed"] == [None] and whole.passed
    lie: Callable[..., None] = lambda self: self.checks.fail("S5", self.nodes[1], "grows")  # noqa: E731
    monkeypatch.setattr(World, "stop_faults", lie)
    run = run_of(tmp_path, text)
    told = {each.name: each.as_dict() for each in run.promises}
    assert not run.passed and run.failure == "S5" and told["S5"]["passed"] is False
    for name in ("L1", "L2"):
        assert told[name]["passed"] is None and told[name]["detail"] == "not checked: the run ended early"
        assert set(told[name]) == {"name", "kind", "passed", "sentence", "detail"}
