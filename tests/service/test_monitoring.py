"""Aggregation of events into the counts behind metrics and the health verdict."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from ringgossip import events
from ringgossip.events import StrangerRefused
from ringgossip.identity import Address
from ringgossip.node.monitoring.health import Watch
from ringgossip.node.monitoring.tally import _MAX_TRANSFERS, BUCKETS, RECEIVED, SENT, Tally
from ringgossip.protocol.status.explaining import Stall

MODEL = "models/gpu-1/a/b.pth"


class Clock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def tally() -> tuple[Tally, Clock]:
    clock = Clock()
    return Tally(clock), clock


def test_an_arrival_counts_once_with_its_bytes_and_its_duration() -> None:
    counted, clock = tally()
    counted.hear(events.TransferStarted(MODEL, 1, 5000, 3))
    clock.now += 2.0
    counted.hear(events.ArtifactCompleted(MODEL, 1, 5000, "/r"))
    labels = ("models", "gpu-1", RECEIVED)
    assert counted.operations == {labels: 1}
    assert counted.bytes == {labels: 5000}
    assert counted.durations["models"].counts[BUCKETS.index(3.0)] == 1
    assert counted.durations["models"].total == 2.0
    assert counted.last_completed == 102.0


def test_a_confirmed_copy_counts_as_sent_with_the_size_that_was_announced() -> None:
    counted, _ = tally()
    counted.hear(events.ArtifactAnnounced(MODEL, 1, 5000))
    counted.hear(events.CopyConfirmed(MODEL, 1, "vast-2"))
    labels = ("models", "vast-2", SENT)
    assert (counted.operations[labels], counted.bytes[labels]) == (1, 5000)


def test_a_stall_is_a_failure_until_the_artifact_comes() -> None:
    counted, _ = tally()
    counted.hear(events.TransferStalled(MODEL, 1, "no holder"))
    assert counted.stalled[MODEL].text == "no holder"
    counted.hear(events.TransferStalled(MODEL, 1, "no holder"))
    assert counted.outcomes == {MODEL: False}, "one artifact, however often it was tried"
    counted.hear(events.ArtifactCompleted(MODEL, 1, 5000, "/r"))
    assert counted.stalled == {}
    assert counted.outcomes == {MODEL: True}


@pytest.mark.parametrize("cause", [Stall.NO_HOLDER, Stall.BUDGET])
def test_stall_without_holders_or_on_their_budgets_is_no_failure(cause: Stall) -> None:
    counted = Tally(Clock(), lambda _: cause)
    counted.hear(events.TransferStalled(MODEL, 1, "why"))
    assert (counted.stalled[MODEL].text, counted.outcomes) == ("why", {})


def test_resumed_transfer_is_not_a_failure() -> None:
    counted, _ = tally()
    counted.hear(events.ArtifactCompleted("models/a/b", 1, 5000, "/r"))
    counted.hear(events.TransferStalled(MODEL, 1, "no answer"))
    counted.flows([MODEL, "models/a/b"])
    assert (counted.stalled, counted.outcomes) == ({}, {"models/a/b": True})


def test_bad_chunks_and_rejected_files_are_failed_verifications() -> None:
    counted, _ = tally()
    counted.hear(events.BadChunk("vast-2", MODEL, 7))
    counted.hear(events.ArtifactRejected(MODEL, 1, "torn"))
    counted.hear(events.ArtifactCompleted(MODEL, 2, 5000, "/r"))
    assert list(counted.verifications) == [False, False, True]
    assert counted.bad_chunks == {"vast-2": 1}
    assert counted.failures[("models", "vast-2", RECEIVED)] == 1


def test_storage_error_clears_when_an_artifact_completes() -> None:
    counted, _ = tally()
    counted.hear(events.StorageTrouble("full"))
    assert counted.storage is not None
    counted.hear(events.ArtifactCompleted(MODEL, 1, 5000, "/r"))
    assert counted.storage is None


def test_old_failures_leave_the_window() -> None:
    counted, _ = tally()
    for number in range(60):
        counted.hear(events.TransferStalled(f"{MODEL}{number}", 1, "no holder"))
    for number in range(100, 150):
        counted.hear(events.ArtifactCompleted(f"{MODEL}{number}", 1, 1, "/r"))
    assert len(counted.outcomes) == 50 and all(counted.outcomes.values())


def test_label_cardinality_is_bounded() -> None:
    counted, _ = tally()
    for number in range(11_000):
        counted.hear(events.CopyConfirmed(MODEL, 1, f"holder-{number}"))
        counted.hear(events.TransferStarted(f"models/a/{number}", 1, 1, 1))
        counted.hear(events.TransferStalled(f"models/a/{number}", 1, "x"))
    assert len(counted.operations) == len(counted.bytes) == 4096
    assert len(counted.stalled) == 10_000


def test_a_peer_that_saw_many_names_still_counts_the_newest_ones() -> None:
    counted, _ = tally()
    for number in range(_MAX_TRANSFERS + 1):
        counted.hear(events.ArtifactAnnounced(f"npz/gpu-1/{number}", 1, 7))
    counted.hear(events.ArtifactAnnounced(MODEL, 1, 5000))
    counted.hear(events.CopyConfirmed(MODEL, 1, "vast-2"))
    assert counted.bytes["models", "vast-2", SENT] == 5000
    assert len(counted._sizes) == _MAX_TRANSFERS


def test_withdrawal_clears_a_stall() -> None:
    counted, _ = tally()
    counted.hear(events.TransferStalled(MODEL, 1, "nobody has it"))
    counted.hear(events.ArtifactWithdrawn(MODEL, 2))
    assert not counted.stalled


def test_snapshot_deferral_dates_from_the_first_event_and_expires() -> None:
    counted, clock = tally()
    counted.hear(events.SnapshotDeferred("/a/games.db", "it is locked"))
    clock.now += 40.0
    counted.hear(events.SnapshotDeferred("/a/games.db", "its writer would wait"))
    counted.hear(events.SnapshotDeferred("/b/games.db", "it is locked"))
    assert counted.deferral() == ("its writer would wait", 100.0)
    clock.now += 61.0
    assert counted.deferral() is None
    counted.hear(events.SnapshotDeferred("/a/games.db", "it is locked"))
    assert counted.deferral() == ("it is locked", clock.now)


# --- watch ---------------------------------------------------------------------------------


@pytest.mark.trio
async def test_latest_refused_seed_is_reported_until_it_expires(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seeds = tuple(Address(f"10.0.0.{number}", 7946) for number in (1, 2, 3))
    peer: Any = SimpleNamespace(config=SimpleNamespace(seeds=seeds), started_at=0.0)
    watch = Watch(peer)
    assert watch._seed_refused() is None
    for host, reason in (("10.0.0.3", "first"), ("10.0.0.1", "second"), ("10.0.0.9", "no seed")):
        watch.tally.hear(StrangerRefused(f"{host}:7946", reason))
        await trio.sleep(1)
    assert watch._seed_refused() == ("10.0.0.1:7946", "second")
    await trio.sleep(900)
    assert watch._seed_refused() is None
