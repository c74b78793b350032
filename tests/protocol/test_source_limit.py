"""The adaptive limit on the number of sources that a download uses at once."""

from ringgossip.protocol.download.pull import FEW, SourceLimit

CHUNK = 2**20


def pull(limit: SourceLimit, seconds: float, most: float, each: float) -> None:
    """Receive chunks for `seconds`, at `each` bytes per second per source and at most `most` in total."""
    now = 0.0
    while now < seconds:
        assert not limit.allows(limit.places)  # the limit is reached: another source is waiting
        now += CHUNK / min(most, limit.places * each)
        limit.stored(CHUNK, now)


def test_limit_stays_low_when_more_sources_add_no_throughput() -> None:
    limit = SourceLimit()
    assert limit.allows(FEW - 1) and not limit.allows(FEW)
    pull(limit, 60.0, most=50e6, each=50e6)
    assert limit.places == FEW


def test_limit_grows_when_each_source_is_slow() -> None:
    limit = SourceLimit()
    pull(limit, 60.0, most=50e6, each=1e6)
    assert 50 <= limit.places <= 2 * 64
