"""The cache of compressed chunks stays within its limit of memory, however small they are."""

import os
import tracemalloc

from ringgossip.net import compressed_chunks


def test_tiny_deltas_take_no_more_memory_than_the_limit(monkeypatch):
    limit = 200_000
    monkeypatch.setattr(compressed_chunks, "_MAX_BYTES", limit)
    tracemalloc.start()
    try:
        cache = compressed_chunks.CompressedChunks()
        for _ in range(5000):
            cache.keep(os.urandom(32), 0, os.urandom(32), os.urandom(70))
        taken = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert limit / 2 < taken < 1.2 * limit
