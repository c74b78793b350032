"""The number of connections follows the measured rate."""

from statistics import mode

import pytest

from ringgossip.protocol.upload.stream_count import FIRST, IDLE_TIMEOUT, StreamCount

RTT = 0.1


def send(count: StreamCount, each: float, link: float, start: float, seconds: float, limit: int = 16) -> int:
    """Send at `each` bytes/s per connection and `link` in total; return the most common stream count."""
    seen = []
    for step in range(int(seconds / 0.05)):
        count.delivered(int(0.05 * min(link, each * count.wanted)), True, start + step * 0.05, RTT, limit)
        seen.append(count.wanted)
    return mode(seen)


@pytest.mark.parametrize("bbr", [True, False])
@pytest.mark.parametrize(("each", "link", "enough"), [(1e6, 125e6, 16), (35e6, 125e6, 4), (35e6, 2.5e6, 1)])
def test_count_settles_at_the_fewest_streams_that_fill_the_link(
    bbr: bool, each: float, link: float, enough: int
) -> None:
    count = StreamCount()
    count.backlog(0.0, RTT, 16, bbr)
    assert count.wanted == FIRST
    assert send(count, each=each, link=link, start=0.0, seconds=120.0) == enough


def test_count_grows_under_loss_and_obeys_a_lower_limit() -> None:
    count = StreamCount()
    count.backlog(0.0, RTT, 16, True)
    assert send(count, each=35e6, link=30e6, start=0.0, seconds=120.0) == 1
    assert send(count, each=1e6, link=30e6, start=120.0, seconds=600.0) == 16
    assert send(count, each=1e6, link=30e6, start=720.0, seconds=10.0, limit=3) == 3


def test_local_link_and_idle_link_start_with_one_stream() -> None:
    count = StreamCount()
    count.backlog(0.0, 0.0002, 16, False)
    assert send(count, each=1e6, link=1e9, start=0.0, seconds=30.0) == 1
    count.backlog(30.0, RTT, 16, False)
    count.delivered(1, True, 31.0 + IDLE_TIMEOUT, RTT, 16)
    assert count.wanted == 1


@pytest.mark.parametrize(("each", "expected"), [(35e6, 1), (1e5, 8)], ids=["our doing", "the path's"])
def test_heavy_loss_reduces_streams_unless_throughput_drops(each: float, expected: int) -> None:
    counters = ((1000 * step, 100 * step) for step in range(1000))
    count = StreamCount(lambda: next(counters))
    count.backlog(0.0, RTT, 8, True)
    send(count, each=each, link=2.5e6, start=0.0, seconds=10.5, limit=8)
    assert count.wanted == expected
