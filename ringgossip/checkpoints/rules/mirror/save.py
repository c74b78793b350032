"""One save of an observed mirror: the changes that a program makes in its folder between two pauses.

A trainer writes `step-5/model.pt` and `step-5/optimizer.pt`. Readers need both, so they are published in one
`SaveBatch`, and their records name each other (`content/saves.py`).
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from ringgossip.checkpoints.rules.mirror.expected_files import Shape, total
from ringgossip.checkpoints.rules.mirror.save_boundaries import SaveBoundaries
from ringgossip.content.named_paths import is_pointer_name
from ringgossip.content.series import numbering_of
from ringgossip.folders.rules.sharing.saves import SaveBatch

LONGEST_WAIT: Final = 60.0  # seconds for which a save waits for a missing file, or for a quiet moment


@dataclass(slots=True, eq=False)
class Save:
    """What has changed in the folder between two quiet moments."""

    began_at: float = -math.inf
    changed_at: float = -math.inf
    # Name -> its shape: one pattern for a file, and those of all its files for a folder sent as a unit.
    files: dict[str, Shape] = field(default_factory=dict)
    sent: dict[str, Shape] = field(default_factory=dict)  # those that were sent
    sent_at: float = -math.inf
    lacking: Shape = field(default_factory=Shape)  # the usual files without which it was sent
    truncated: set[str] = field(default_factory=set)  # those of `files` that were last seen truncated
    boundaries: SaveBoundaries = field(default_factory=SaveBoundaries)
    paused: float = 0.0  # seconds between its changes, without those in which a file was being written
    is_endless: bool = False  # Files were sent without a quiet moment, because none came.
    is_preexisting: bool = False  # It was saved before the peer started.

    @property
    def shape(self) -> Shape:
        return total(self.files.values())

    def forget_folders(self, folders: set[str]) -> None:
        """Remove these folders from the save, because the files inside them are now tracked singly.

        `step-5/` was tracked as a unit, and scans now report `step-5/model.pt`. If both names stayed, that
        file would count twice, and look like a second save.
        """
        for folder in folders:
            self.files.pop(folder, None)
            self.sent.pop(folder, None)
        self.truncated -= folders
        # `boundaries` is the history of changes in which repeated saves are sought.
        self.boundaries.forget(folders)


def by_checkpoint(batch: SaveBatch) -> list[SaveBatch]:
    """Split a batch that has several checkpoints of one series, so that readers can get the newest first.

    A user copies a whole run into the folder, or a trainer saves faster than the settle time. A `latest` goes
    with the last checkpoint. Another file, such as `best.txt`, may need any of them, and prevents the split.
    """
    steps: dict[str, set[tuple[str, ...]]] = {}
    for numbering in map(numbering_of, batch.names):
        if numbering.is_labelled:
            steps.setdefault(numbering.series, set()).add(numbering.step)
    repeated = {step for of_series in steps.values() if len(of_series) > 1 for step in of_series}

    checkpoints: dict[tuple[str, ...], list[str]] = {}
    for name in batch.names:
        numbering = numbering_of(name)
        is_repeated = numbering.is_labelled and numbering.step in repeated
        checkpoints.setdefault(numbering.step if is_repeated else (), []).append(name)
    others = checkpoints.pop((), [])
    if not checkpoints or not all(map(is_pointer_name, others)):
        return [batch]
    *older, last = checkpoints.values()
    in_last = {*last, *others}
    newest = SaveBatch([name for name in batch.names if name in in_last], batch.earlier)
    return [*map(SaveBatch, older), newest]


def by_quiet_moments(times: Mapping[str, int], settle: float) -> list[list[str]]:
    """Group names into saves, the oldest first. A gap of `settle` seconds begins a new one.

    `times` are modification times in nanoseconds.
    """
    saves: list[list[str]] = []
    for name in sorted(times, key=times.__getitem__):
        if not saves or times[name] - times[saves[-1][-1]] >= settle * 1e9:
            saves.append([])
        saves[-1].append(name)
    return saves
