"""Lists of chunk hashes cross the helper's pipe whole, at the cost of their changes."""

import random

from ringgossip.live.snapshots.hash_lists import HashLists


def test_lists_that_change_grow_and_shrink_arrive_as_deltas():
    rng, sender, receiver = random.Random(0), HashLists(), HashLists()
    hashes = bytearray(rng.randbytes(320_000))
    receiver.decode(sender.encode(base=bytes(hashes)))
    for _ in range(100):
        hashes[rng.randrange(len(hashes))] ^= 1
        hashes[len(hashes) - 32 * rng.choice((0, 200)) :] = rng.randbytes(32 * rng.choice((0, 190)))
        message = sender.encode(base=bytes(hashes), there=b"")
        assert receiver.decode(message) == {"base": hashes, "there": b""}
        assert len(message) < 20_000
