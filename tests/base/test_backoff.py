"""The exponential backoff that every retry uses."""

import random

from ringgossip._base.backoff import Backoff


def test_delay_doubles_up_to_the_maximum_and_resets() -> None:
    backoff = Backoff(1.0, 10.0)
    assert [backoff.failed() for _ in range(6)] == [1, 2, 4, 8, 10, 10]
    backoff.reset()
    assert backoff.failed() == 1


def test_delay_for_a_given_count_changes_no_state() -> None:
    backoff = Backoff(2.0, 100.0, factor=3.0)
    assert [backoff.delay(failures) for failures in (0, 1, 2, 3, 10**9)] == [2, 2, 6, 18, 100]
    assert backoff.failures == 0


def test_jitter_spreads_the_delay_on_both_sides() -> None:
    rng = random.Random(1)
    delays = [Backoff(1.0, 8.0, jitter=0.5).delay(9, rng) for _ in range(1000)]
    assert 4.0 <= min(delays) < 4.1 and 11.9 < max(delays) < 12.0
