"""Saves that come faster than the settle time are told apart by their longest pauses."""

import pytest

from ringgossip.checkpoints.rules.mirror.expected_files import shape_of
from ringgossip.checkpoints.rules.mirror.save_boundaries import SaveBoundaries

# Names are written, `-NAME` is deleted, and numbers are pauses. Then: the repeated save, and the next.
CASES = {
    "overwritten": ("a 0.2 b 2 a 0.2 b 2 a", "a b", "a"),
    "uneven pauses": ("a 0.2 b 2 a 0.2 b 1.5 a", "a b", "a"),
    "rotated": ("a1 0.2 b1 2 a2 0.2 b2 -a1 -b1 2 a3", "a2 b2", "a3"),
    "whole folders": ("c1/ 2 c2/ 2 c3/", "c2/", "c3/"),
    "a long write is no pause": ("a 9 CLOSED b 2 a 9 CLOSED b 2 a", "a b", "a"),
    "only two saves": ("a 0.2 b 2 a 0.2 b", None, None),
    "shards of one slow save": ("s1 3 s2 3 s3 3 s4", None, None),
    "a heartbeat": ("beat 1 beat 1 beat 1 beat", None, None),
    "other files each time": ("a 0.2 b 2 a 0.2 c 2 a", None, None),
}


@pytest.mark.parametrize(("script", "repeated", "current"), CASES.values(), ids=CASES)
def test_split_finds_the_save_that_has_repeated_itself(script, repeated, current):
    boundaries, present, now = SaveBoundaries(), set(), 0.0
    for word in script.split():
        if word[0].isdigit():
            now += float(word)
        elif word == "CLOSED":
            boundaries.closed(now)
        elif word.startswith("-"):
            present.remove(word[1:])
        else:
            present.add(word)
            boundaries.note({word: shape_of([word])}, now)
    assert boundaries.split(present) == (
        repeated and (shape_of(repeated.split()), {current: shape_of([current])})
    )
