"""Reverse and add frames of differences, without reading the weights that they belong to.

A frame that makes save 6 from save 5 also makes 5 from 6, if its differences are subtracted. So the history
stores the frame that was sent, and a late worker is sent the frame that the history has stored.
"""

from collections.abc import Sequence

from ringgossip.weights import floats
from ringgossip.weights.floats import HEADER, Mode

_Bytes = bytes | memoryview


def is_delta(body: _Bytes) -> bool:
    """Return whether a body is a frame of numbers that needs a base."""
    return floats.is_frame(body) and bool(floats.distances(body))


def is_reversible(frame: _Bytes, length: int = 0) -> bool:
    """Return whether `reverse` applies to the frame of a chunk that has the same `length` as its base.

    It does not if numbers have moved, or are grouped by the base's exponents. Nor does it if the chunk begins
    or ends inside a number, because the frame then has those bytes of only one side.
    """
    if not floats.is_frame(frame):
        return False
    _, mode, width, skip, shift, _ = HEADER.unpack_from(frame)
    return mode in (Mode.FAST, Mode.UNDO) and width > 0 and not (skip or shift or length % width)


def reverse(frame: _Bytes) -> bytes:
    """Return the frame that makes the base of a reversible frame from its chunk."""
    magic, mode, *rest = HEADER.unpack_from(frame)
    opposite = Mode.UNDO if mode == Mode.FAST else Mode.FAST
    return HEADER.pack(magic, opposite, *rest) + frame[HEADER.size :]


def combine(steps: Sequence[_Bytes], length: int) -> bytes | None:
    """Return one frame that does what all of these do in turn; None if they cannot be added.

    Raises `PeerMisbehaved` if one is damaged.
    """
    if not steps or not all(is_reversible(frame, length) for frame in steps):
        return None
    if len(steps) == 1:
        return bytes(steps[0])
    widths = {HEADER.unpack_from(frame)[2] for frame in steps}
    if len(widths) > 1:
        return None
    return floats.pack_sum(steps, length, widths.pop())
