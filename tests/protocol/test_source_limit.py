"""How many pullers are asked at once?"""

from ringgossip.protocol.download.pull import FEW, SourceLimit

CHUNK = 2**20


def pull(limit: SourceLimit, seconds: float, most: float, each: float) -> None:
    """Let chunks come for so long: `each` bytes a second from everybody who is asked, `most` in all."""
    now = 0.0
    while now < seconds:
        assert not limit.allows(limit.places)  # one more would be asked
        now += CHUNK / min(most, limit.places * each)
        limit.stored(CHUNK, now)


def test_a_few_are_enough_where_more_bring_nothing() -> None:
    limit = SourceLimit()
    assert limit.allows(FEW - 1) and not limit.allows(FEW)
    pull(limit, 60.0, most=50e6, each=50e6)
    assert limit.places == FEW


def test_many_are_asked_where_each_has_a_thin_line() -> None:
    limit = SourceLimit()
    pull(limit, 60.0, most=50e6, each=1e6)
    assert 50 <= limit.places <= 2 * 64
