"""Choose between the encodings of a chunk: a zstd frame (`chunks.py`), or a frame of numbers (`floats.py`).

Both are shorter than their chunk, and their first bytes tell them apart.
"""

from typing import NamedTuple

from ringgossip.content.chunks import MIN_GAIN, compress, decompress, looks_compressed, sampled_share
from ringgossip.weights import floats
from ringgossip.weights.floats import Older, ShiftSearch

_CLEAR_WIN = 0.95  # size of a frame of numbers, relative to what a sample promises for zstd


class Effort(NamedTuple):
    """How much time a smaller chunk is worth."""

    least_gain: float = 0.0  # the share of the chunk that a zstd frame must save
    tries_floats: bool = False
    small_above: float = 1.0  # see `floats.encode`


def encode(
    chunk: memoryview, older: Older | None, effort: Effort, search: ShiftSearch | None = None
) -> bytes | None:
    """Return the smallest encoding that saves enough, if any."""
    numbers = floats.encode(chunk, older, effort.small_above, search) if effort.tries_floats else None
    base = None if older is None else memoryview(older(0))
    if numbers is None or len(numbers.frame) >= len(chunk) * (1 - MIN_GAIN):
        return compress(chunk, base, effort.least_gain)
    if numbers.is_aligned:
        return numbers.frame
    # zstd finds rows that repeat, and parts that have moved on their own. It takes thrice as long.
    is_hurried = base is None and effort.small_above >= 1
    if is_hurried and len(numbers.frame) < _CLEAR_WIN * sampled_share(chunk) * len(chunk):
        return numbers.frame
    return min(numbers.frame, compress(chunk, base, effort.least_gain) or numbers.frame, key=len)


def looks_encoded(body: memoryview) -> bool:
    """Return whether `body` starts like an encoded chunk. An uncompressed chunk may do so too."""
    return looks_compressed(body) or floats.is_frame(body)


def distances(frame: bytes | memoryview) -> tuple[int, ...]:
    """Return which chunks of the older version a frame may need, as arguments of `Older`."""
    return floats.distances(frame) if floats.is_frame(frame) else (0,)


def decode(frame: memoryview, length: int, older: Older | None) -> memoryview:
    """Decode a frame into a chunk of `length` bytes, or raise `PeerMisbehaved`. Check the hash too."""
    if floats.is_frame(frame):
        return floats.decode(frame, length, older)
    return memoryview(decompress(frame, length, None if older is None else memoryview(older(0))))
