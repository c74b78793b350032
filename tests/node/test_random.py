"""`BufferedRandom` covers its range and never reuses random bytes."""

from ringgossip.runtime.randomness import BufferedRandom


def test_numbers_fill_their_range_and_do_not_repeat():
    chance = BufferedRandom()
    for bits in (0, 1, 7, 8, 53, 20_000):
        assert max(chance.getrandbits(bits).bit_length() for _ in range(100)) == bits
    assert {int(10 * chance.random()) for _ in range(1000)} == set(range(10))
    assert len({chance.getrandbits(128) for _ in range(1000)}) == 1000
