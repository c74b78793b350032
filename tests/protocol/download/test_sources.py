"""Per-source state: request window, rate estimate and penalties for bad chunks."""

from ringgossip.protocol.core import NEVER
from ringgossip.protocol.download.sources import FORGIVEN_AFTER, ChunkRequest, ChunkSource
from tests.helpers.artifacts import peer

MIB = 2**20


def test_window_follows_rate_with_a_minimum_of_two_chunks() -> None:
    source = ChunkSource(peer(1))
    assert source.window(65536, 0.25, 16 * MIB, 0.0) == 2 * MIB, "nothing is known yet"
    source.meter.rate = 100_000.0
    assert source.window(65536, 0.25, 16 * MIB, 0.0) == 2 * 65536
    source.meter.rate = 1e9
    assert source.window(65536, 0.25, 16 * MIB, 0.0) == 16 * MIB
    assert source.window(16 * MIB, 0.25, 16 * MIB, 0.0) == 32 * MIB


def test_rate_is_smoothed_over_a_tenth_of_a_second() -> None:
    source = ChunkSource(peer(1))
    source.asked(ChunkRequest(1, b"", dict.fromkeys(range(100), MIB), 0.0), 0.0)
    for step in range(1, 21):
        source.received(MIB, step * 0.01)
    assert 90 * MIB < source.meter.rate < 110 * MIB


def test_released_chunks_are_not_outstanding_but_still_accepted() -> None:
    source = ChunkSource(peer(1))
    pending = ChunkRequest(1, b"", {1: 10, 2: 20}, 0.0)
    source.asked(pending, 0.0)
    assert source.stalled_at(10.0) == 10.0
    source.release(pending, [1])
    assert (source.outstanding, source.chunks) == (20, 1)
    assert source.answered(pending, 2)
    assert source.stalled_at(10.0) == NEVER
    assert not source.answered(pending, 1)
    assert source.requests == {}


def test_a_wrong_chunk_is_forgiven_after_many_good_ones() -> None:
    source = ChunkSource(peer(1))
    source.lied(b"root", 0.0)
    assert source.rank(0.0) == (1, 0)
    for _ in range(FORGIVEN_AFTER):
        source.received(1, 1.0)
    assert source.rank(0.0) == (0, 0)


def test_a_long_link_gets_a_window_of_several_bandwidth_delay_products() -> None:
    source = ChunkSource(bytes(16), rtt=0.1)
    assert source.window(MIB, 0.25, 16 * MIB, 0.0) == 8 * MIB, "slow start must not wait for requests"
    source.asked(ChunkRequest(1, bytes(32), {0: MIB}, 0.0), 0.0)
    source.meter.rate = 100 * MIB
    assert source.window(MIB, 0.25, 16 * MIB, 5.0) == 56 * MIB
    source.meter.rate = MIB
    assert source.window(MIB, 0.25, 16 * MIB, 5.0) == 2 * MIB


def test_other_content_is_doubted_only_once_two_files_are_damaged() -> None:
    source = ChunkSource(peer(1))
    for _ in range(3):
        source.lied(b"damaged", 0.0)
    assert source.is_doubted(b"damaged", 1.0)
    assert not source.is_doubted(b"next", 1.0)
    source.lied(b"second", 1.0)
    assert source.is_doubted(b"next", 1.0)
