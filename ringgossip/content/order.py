"""The order of the versions of a name. The catalog, `wait`, `deliver:` and the history all use it.

Authors are ordered by the stamp, a logical clock; the smaller name wins a tie. One author's versions are
ordered by their sequence.
"""

from collections.abc import Iterable
from typing import Protocol

from ringgossip.content.record import ArtifactKey, Record


class Stamped(Protocol):
    """A record, or what a delivery remembers of one."""

    @property
    def key(self) -> ArtifactKey: ...

    @property
    def stamp(self) -> int: ...

    @property
    def sequence(self) -> int: ...


def precedence(version: Stamped) -> tuple[int, str, int]:
    """Return the sort key that puts the latest version of a name first."""
    return -version.stamp, version.key.origin, -version.sequence


def is_older(version: Stamped, other: Stamped) -> bool:
    """Return whether `other` replaces `version`."""
    if version.key == other.key:  # A leftover has a low stamp, but still replaces its author's last version.
        return version.sequence < other.sequence
    return precedence(version) > precedence(other)


def latest(records: Iterable[Record | None]) -> Record | None:
    """Return the version that counts among those of different authors."""
    return min(filter(None, records), key=precedence, default=None)
