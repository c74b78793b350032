"""The order of the versions of a name, and of the names of a series.

Authors of one name are ordered by the stamp, a logical clock; the smaller name wins a tie. One author's
versions are ordered by their sequence. Names are ordered by the position that their author gave them
(`checkpoints/rules/catalog/positions.py`), and then by their numbers.
"""

import re
from collections.abc import Iterable
from typing import Final, Protocol

from ringgossip.content.record import ArtifactKey, Record, series_id

# A UUID, a hexadecimal id, a score such as `0.25`, or (captured) a counter.
VARYING: Final = re.compile(
    r"(?<![a-z\d])(?:[a-f\d]{8}(?:-[a-f\d]{4}){3}-[a-f\d]{12}|(?=\d*[a-f])[a-f\d]{8,})(?![a-z\d])"
    r"|-*\d+\.\d+(?:e-\d+)?|(\d+)",
    re.ASCII | re.IGNORECASE,
)

Position = tuple[int, tuple[int, ...], int, str]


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


def numbers(name: str) -> tuple[int, ...]:
    """Return the counters in a name, without ids and scores: (3, 400) for `epoch=3-step=400-loss=0.25`."""
    return tuple(int(digits) for digits in VARYING.findall(name) if digits)


def pattern_of(name: str) -> str:
    """Return what names have in common that differ only in counters, ids and scores."""
    return VARYING.sub("*", name)


def mirror_series(kind: str, name: str) -> int:
    """Return the series of a name in a mirrored folder. It differs from that of any `newest` rule."""
    return series_id(kind, f"\0{pattern_of(name)}")


def is_mirrored(record: Record) -> bool:
    """Return whether a mirror has published or ended this record, and no `newest` rule counts it."""
    return bool(record.series) and record.series == mirror_series(record.kind, record.name)


def position_at(time: int, name: str, seen_at: int = 0) -> Position:
    """Return the sort key of a name with this time, which may have only whole seconds.

    In a tie `step-9` comes before `step-10`, and otherwise what its peer has seen or published first.
    """
    return time, numbers(name), seen_at, name


def position(record: Record) -> Position:
    """Return the sort key that puts the newest name of a series last. It begins with Unix milliseconds."""
    attrs = record.attrs
    milliseconds = attrs.position or attrs.saved_at or attrs.published_at
    return position_at(milliseconds, record.name, attrs.published_at)


def folders_above(name: str) -> list[str]:
    """Return them with their slashes, the outermost first."""
    parts = name.removesuffix("/").split("/")[:-1]
    return ["/".join(parts[:end]) + "/" for end in range(1, len(parts) + 1)]
