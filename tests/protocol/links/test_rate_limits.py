"""Token buckets keep to their rate."""

import math

from hypothesis import given
from hypothesis import strategies as st

from ringgossip.protocol.links.rate_limits import TokenBucket

# Each step is (seconds to wait, bytes to take).
STEPS = st.lists(st.tuples(st.floats(0, 3), st.integers(1, 5000)), min_size=1, max_size=40)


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
