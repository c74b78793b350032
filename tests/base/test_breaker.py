"""The circuit breaker that routes and the protocol share."""

from ringgossip._base.backoff import Backoff
from ringgossip._base.breaker import Breaker, breaker_for


def test_opens_at_the_threshold_and_reopens_for_longer_after_one_failure() -> None:
    breaker, backoff = Breaker(), Backoff(10.0, 30.0)
    opened = [breaker.failed("refused", now, backoff, threshold=3) for now in (0, 1, 2, 11, 12, 32)]
    assert opened == [None, None, 10, None, 20, 30]
    assert (breaker.until, breaker.failures, breaker.times) == (62, 6, 3)


def test_full_table_drops_its_oldest_breaker() -> None:
    table: dict[str, Breaker] = {}
    found = [breaker_for(table, key, 2) for key in "abbc"]
    assert list(table) == ["b", "c"] and found[1] is found[2]
