"""Let the files of a save that go into a new folder appear in one step.

A program that finds `step-5/` loads from it at once. So the staged files of a batch are moved into a staged
folder, and that is renamed. A crash leaves it in a lane, which recovery clears. If another program creates
the folder first, the files go back to their lanes, and are placed one by one.
"""

from pathlib import Path
from typing import NamedTuple

from ringgossip.folders.writing.contents import signature_at
from ringgossip.storage.files.disk import Signature, rename_if_free
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.staging import StagingPaths


class Moved(NamedTuple):
    """A file that has appeared with its folder."""

    staged: Signature | None
    missing: list[str]  # the folders that were made for it, from the top


class _Member(NamedTuple):
    lane: StagingPaths
    missing: list[str]


class NewFolders:
    """Those of one batch. Methods block, and raise `OSError`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._members: dict[str, dict[str, _Member]] = {}  # by the topmost missing folder, then by path
        self._tops: dict[str, str] = {}
        self._moved: dict[str, Moved] = {}

    def add(self, path: str, lane: StagingPaths, missing: list[str]) -> None:
        """Note a file that is ready to be placed, and the folders that it lacks."""
        if missing:
            self._tops[path] = missing[0]
            self._members.setdefault(missing[0], {})[path] = _Member(lane, missing)

    def place(self, path: str) -> Moved | None:
        """Have a file's new folder appear, unless it has. None: the caller places the file on its own."""
        top = self._tops.get(path, "")
        if members := self._members.pop(top, None):
            self._place_all(top, members, members[path].lane.old)
        return self._moved.get(path)

    def _place_all(self, top: str, members: dict[str, _Member], staged_top: Path) -> None:
        moved = {path: Moved(signature_at(lane.new), missing) for path, (lane, missing) in members.items()}
        inside = {path: staged_top / path.removeprefix(f"{top}/") for path in members}
        for path, member in members.items():
            inside[path].parent.mkdir(parents=True, exist_ok=True)
            member.lane.new.rename(inside[path])
        if rename_if_free(staged_top, self._folder / top):
            self._moved |= moved
            return
        for path, member in members.items():
            inside[path].rename(member.lane.new)
        remove_all(staged_top)
