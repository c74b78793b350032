"""Misbehaving peers cannot flood the log."""

from ringgossip.cli.event_text import sentence
from ringgossip.events import PeerProtocolError, StrangerRefused
from ringgossip.protocol.core import NEVER, Emit, LimitHit
from ringgossip.protocol.event_throttle import EventThrottle, LimitsHit, RefusalSummary
from tests.helpers.artifacts import peer


def test_repeated_warning_is_rate_limited() -> None:
    troubles, event = EventThrottle(), StrangerRefused("10.0.0.1:5", "plain text")
    assert troubles.emit("10.0.0.1", event, 0.0) == [Emit(event)]
    assert troubles.emit("10.0.0.1", event, 29.9) == []
    assert troubles.emit("10.0.0.1", event, 30.0) == [Emit(event)]


def test_warnings_are_limited_per_subject_and_type() -> None:
    troubles = EventThrottle()
    for subject in ("a", "b"):
        for event in (StrangerRefused(subject, "x"), PeerProtocolError(subject, "x")):
            assert troubles.emit(subject, event, 0.0) == [Emit(event)]


def test_a_flood_from_many_subjects_is_bounded_in_memory_and_in_the_log() -> None:
    troubles, told = EventThrottle(), 0
    for number in range(20_000):
        event = PeerProtocolError(str(number), "x")
        told += len(troubles.emit(str(number), event, number / 1000))
    assert len(troubles._emitted_at) <= 256
    assert told < 256 * 22


def test_first_unauthenticated_peer_is_reported_and_the_rest_summarized() -> None:
    strangers = RefusalSummary()
    first = StrangerRefused("10.0.0.1:5", "plain text", 1, 1)
    assert strangers.refused("10.0.0.1:5", "plain text", 100.0) == [Emit(first)]
    assert strangers.next_wakeup() == NEVER
    for number in range(20_000):
        address, reason = f"10.{number >> 8}.{number & 255}.1:9", ("no key", "too long")[number % 2]
        assert strangers.refused(address, reason, 101.0 + number / 1000) == []
    assert len(strangers._hosts) <= 1000
    assert strangers.wake(129.9) == []
    assert strangers.next_wakeup() == 130.0
    told = StrangerRefused("10.78.31.1:9", "no key; too long", 20_000, 1000)
    assert strangers.wake(130.0) == [Emit(told)]
    assert strangers.wake(160.0) == []
    expected = "refused unauthenticated peers, 20000 times from 1000 hosts, most recently 10.78.31.1:9"
    assert f"{expected}: no key" in sentence(told)


def test_limit_hits_are_counted_per_member_in_a_bounded_table() -> None:
    hits = LimitsHit()
    for now in range(3):
        hits.note(LimitHit(peer(1), "records"), float(now))
    hits.note(LimitHit(peer(2), "records"), 3.0)
    assert hits.latest() == [(peer(2), "records", 1, 3.0), (peer(1), "records", 3, 2.0)]
    for number in range(1000):
        hits.note(LimitHit(peer(2), str(number)), 4.0)
    assert len(hits.latest()) == 256 and hits.latest()[0][1] == "999"
