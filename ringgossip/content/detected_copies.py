"""A shared file that `dedupe` has found to be only a copy of another author's."""

from typing import NamedTuple

from ringgossip.content.record import ArtifactKey, Record


class DetectedCopy(NamedTuple):
    """What is remembered of a copy."""

    state: bytes  # the file's packed signature when it had this content; empty if that proves nothing
    root: bytes
    # The version that it was equal to. The catalog forgets which content a superseded version had.
    original: ArtifactKey
    sequence: int

    @classmethod
    def of(cls, state: bytes, original: Record) -> DetectedCopy:
        return cls(state, original.root, original.key, original.sequence)
