"""A *save* is what a program changes in a mirrored folder between two quiet moments.

Its files are published in one batch, and name each other (`content/saves.py`).
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ringgossip.content.saves import MAX_SAVE_FILES
from ringgossip.folders.mirror.rhythm import Rhythm
from ringgossip.folders.mirror.usual import Shape, total

LONGEST_WAIT: Final = 60.0


@dataclass(slots=True, eq=False)
class Save:
    """What has changed in the folder between two quiet moments."""

    began_at: float = -math.inf
    changed_at: float = -math.inf
    files: dict[str, Shape] = field(default_factory=dict)  # A folder that is one artifact has many patterns.
    sent: dict[str, Shape] = field(default_factory=dict)  # those that have left
    sent_at: float = -math.inf
    lacking: Shape = field(default_factory=Shape)  # the usual files without which it has left
    cut: set[str] = field(default_factory=set)  # those of `files` that were cut when it last had them
    rhythm: Rhythm = field(default_factory=Rhythm)
    paused: float = 0.0  # seconds between its changes, without those in which a file was being written
    is_endless: bool = False  # Files have left because the folder is never quiet.
    is_preexisting: bool = False  # It was saved before the start.

    @property
    def shape(self) -> Shape:
        return total(self.files.values())

    def forget_folders(self, folders: set[str]) -> None:
        """These may have been one artifact until now. Their files must not count as a second save."""
        for folder in folders:
            self.files.pop(folder, None)
            self.sent.pop(folder, None)
        self.cut -= folders
        self.rhythm.forget(folders)


class Batch(NamedTuple):
    """Files that are published together."""

    names: list[str]  # the oldest first
    earlier: Collection[str] = ()  # the files of their save that have left before them
    left_at: float | None = None  # of a file whose save is too large for one batch


def within_limit(batch: Batch, now: float) -> list[Batch]:
    """Return a batch as it is or, if it is too large, one for each file."""
    if len(batch.names) + len(batch.earlier) <= MAX_SAVE_FILES:
        return [batch]
    return [Batch([name], left_at=now) for name in batch.names]


def by_quiet_moments(times: Mapping[str, int], settle: float) -> list[list[str]]:
    """Group names by their modification times, in nanoseconds; the oldest first."""
    saves: list[list[str]] = []
    for name in sorted(times, key=times.__getitem__):
        if not saves or times[name] - times[saves[-1][-1]] >= settle * 1e9:
            saves.append([])
        saves[-1].append(name)
    return saves
