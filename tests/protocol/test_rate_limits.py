"""Token buckets, and rate limits that keep misbehaving peers from flooding the log."""

import math

from artifacts import peer
from hypothesis import given
from hypothesis import strategies as st

from ringgossip.cli.event_text import sentence
from ringgossip.events import PeerProtocolError, StrangerRefused
from ringgossip.protocol.core import NEVER, LimitHit, Tell
from ringgossip.protocol.rate_limits import EventThrottle, LimitsHit, RefusalSummary, TokenBucket

STEPS = st.lists(
    st.tuples(st.floats(0, 3), st.integers(1, 5000)), min_size=1, max_size=40
)  # (seconds to wait, bytes to take)


@given(st.floats(1, 1e5), st.floats(0, 1e9), STEPS)
def test_bucket_never_exceeds_rate_plus_burst_plus_one_chunk(
    rate: float, started: float, steps: list[tuple[float, int]]
) -> None:
    bucket, now = TokenBucket(rate, started), started
    passed: list[tuple[float, int]] = []
    for pause, amount in steps:
        now += pause
        if bucket.may_take(now):
            bucket.take(amount, now)
            passed.append((now, amount))
    for first in range(len(passed)):
        for last in range(first, len(passed)):
            seconds = passed[last][0] - passed[first][0]
            total = sum(amount for _, amount in passed[first : last + 1])
            largest = max(amount for _, amount in passed[first : last + 1])
            assert total <= rate * seconds + rate * 0.1 + largest + 1e-3


@given(st.floats(1, 1e9), st.floats(0, 1e9), st.integers(1, 2**24))
def test_ready_at_is_in_the_future_and_accurate(rate: float, now: float, amount: int) -> None:
    bucket = TokenBucket(rate, now)
    for _ in range(3):
        bucket.take(amount, now)
        if not bucket.may_take(now):
            ready = bucket.ready_at(now)
            assert ready > now
            now = ready
            assert bucket.may_take(now)


@given(st.floats(1, 1e6), STEPS)
def test_waiting_for_the_bucket_achieves_the_rate(rate: float, steps: list[tuple[float, int]]) -> None:
    bucket, now, total = TokenBucket(rate, 0.0), 0.0, 0
    for _, amount in steps:
        now = bucket.ready_at(now)
        bucket.take(amount, now)
        total += amount
    assert bucket.ready_at(now) <= (total / rate) + 1e-3


def test_refund_is_capped_at_the_burst_size() -> None:
    bucket = TokenBucket(1000.0, 0.0)
    bucket.take(5000, 0.0)
    assert not bucket.may_take(1.0)
    bucket.refund(5000)
    assert bucket.may_take(1.0)
    bucket.refund(10**9)
    assert bucket.level(1.0) == 100.0


def test_none_is_unlimited_and_zero_blocks() -> None:
    bucket = TokenBucket(None, 0.0)
    bucket.take(10**12, 0.0)
    assert bucket.may_take(0.0)
    assert bucket.level(0.0) == math.inf
    bucket.set_rate(0.0, 1.0)
    assert not bucket.may_take(2.0)
    assert bucket.ready_at(2.0) == math.inf


def test_a_changed_rate_keeps_the_debt() -> None:
    bucket = TokenBucket(1000.0, 0.0)
    bucket.take(2000, 0.0)
    bucket.set_rate(100.0, 0.0)
    assert 19.9 < bucket.ready_at(0.0) < 20.1


def test_repeated_warning_is_rate_limited() -> None:
    troubles, event = EventThrottle(), StrangerRefused("10.0.0.1:5", "plain text")
    assert troubles.tell("10.0.0.1", event, 0.0) == [Tell(event)]
    assert troubles.tell("10.0.0.1", event, 29.9) == []
    assert troubles.tell("10.0.0.1", event, 30.0) == [Tell(event)]


def test_warnings_are_limited_per_subject_and_type() -> None:
    troubles = EventThrottle()
    for subject in ("a", "b"):
        for event in (StrangerRefused(subject, "x"), PeerProtocolError(subject, "x")):
            assert troubles.tell(subject, event, 0.0) == [Tell(event)]


def test_a_flood_from_many_subjects_is_bounded_in_memory_and_in_the_log() -> None:
    troubles, told = EventThrottle(), 0
    for number in range(20_000):
        event = PeerProtocolError(str(number), "x")
        told += len(troubles.tell(str(number), event, number / 1000))
    assert len(troubles._told) <= 256
    assert told < 256 * 22


def test_first_unauthenticated_peer_is_reported_and_the_rest_summarized() -> None:
    strangers = RefusalSummary()
    first = StrangerRefused("10.0.0.1:5", "plain text", 1, 1)
    assert strangers.refused("10.0.0.1:5", "plain text", 100.0) == [Tell(first)]
    assert strangers.next_wakeup() == NEVER
    for number in range(20_000):
        address, reason = f"10.{number >> 8}.{number & 255}.1:9", ("no key", "too long")[number % 2]
        assert strangers.refused(address, reason, 101.0 + number / 1000) == []
    assert len(strangers._hosts) <= 1000
    assert strangers.wake(129.9) == []
    assert strangers.next_wakeup() == 130.0
    told = StrangerRefused("10.78.31.1:9", "no key; too long", 20_000, 1000)
    assert strangers.wake(130.0) == [Tell(told)]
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
