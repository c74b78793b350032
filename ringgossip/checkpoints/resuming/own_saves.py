"""What `wait --delivered` must know of the saves in a folder of models that this node also shares.

A trainer's own file stands in for the delivery of its version. After a killed save that file may be a
truncated save, or the program may have deleted the last good checkpoint to make room for it.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import trio

from ringgossip._base.text import command_for
from ringgossip.checkpoints.observed_folder import AnyFolder
from ringgossip.content.order import numbers, pattern_of
from ringgossip.content.record import Record
from ringgossip.content.steps import numbered_folders
from ringgossip.errors import OperationFailed


class OwnSaves:
    """The shared folders that overlap the delivery folders of one wait."""

    def __init__(self, folders: Iterable[AnyFolder], kind: str, delivered_to: Iterable[Path]) -> None:
        tops = list(delivered_to)
        of_models = (folder for folder in folders if folder.share.kind == kind == "models")
        self._folders = [
            folder for folder in of_models if any(_overlap(folder.share.folder, top) for top in tops)
        ]

    @property
    def mirrors(self) -> list[AnyFolder]:
        """Those of the folders that are mirrored."""
        return [folder for folder in self._folders if folder.share.mirror]

    async def judged(self, deadline: float) -> None:
        """Wait for the verdict on the last save: a restarted trainer asks before its files have settled."""
        with trio.move_on_at(deadline):
            for folder in self._folders:
                await folder.judged()

    def last_good(self) -> list[Record]:
        """Return the checkpoints that were deleted for a save which was then interrupted."""
        return [record for mirror in self.mirrors for record in mirror.last_good()]

    def copies_of_links(self, there: Mapping[Path, Record]) -> dict[Path, str]:
        """Return a warning for each folder that seems to have been a symlink on the previous trainer."""
        folders = {path: record for path, record in there.items() if self._folders and record.is_folder}
        steps = {record.root for path, record in folders.items() if numbers(path.name)}
        return {
            path: f"{path} is a copy of a checkpoint, not a symlink: `ln -sfn` needs it deleted first"
            for path, record in folders.items()
            if record.root in steps and not numbers(path.name) and not path.is_symlink()
        }

    def step_folders(self, there: Mapping[Path, Record]) -> list[list[Path]]:
        """Return each series of folders like `step_9` whose files travel singly, in the order of `there`."""
        series: dict[str, list[Path]] = {}
        for path, record in there.items() if self._folders else ():
            top = Path(str(path).removesuffix(record.name.removesuffix("/")))
            for folder in numbered_folders(record.name):
                series.setdefault(pattern_of(str(top / folder)), []).append(top / folder)
        return list(series.values())

    def require_whole(self, record: Record, path: Path) -> None:
        """Raise `OperationFailed` if an interrupted save has overwritten the version at `path`."""
        for folder in self._folders:
            why = folder.why_withheld(record.name)
            if why and path == folder.share.folder / record.name:
                raise OperationFailed(
                    f"{path} is no longer version {record.sequence}: {why}. To get that version back, move "
                    f"this one away, and run `{command_for('wait', 'models', record.name, '--delivered')}`"
                )


def touch_newest(steps: list[Path]) -> None:
    """Give the last step's folder the latest time, by which many scripts choose where to resume. Blocks."""
    newest = steps[-1]
    earlier = set(steps) - {newest}
    if any(numbers(str(step)) >= numbers(str(newest)) for step in earlier):
        return  # The names and the times of the saves disagree.
    with suppress(OSError):
        if any(step.stat().st_mtime_ns >= newest.stat().st_mtime_ns for step in earlier):
            os.utime(newest)


def _overlap(folder: Path, other: Path) -> bool:
    return folder.is_relative_to(other) or other.is_relative_to(folder)
