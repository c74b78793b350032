"""Remember when each name was added to a mirrored folder, because only a later file can replace another.

A trainer saves `checkpoint-2/` and then `checkpoint-4/`. An evaluator then writes its results into
`checkpoint-2/`. That folder now has the newest version, but must not replace `checkpoint-4/`. So a name keeps
the time of the save that first added it. After a restart, the published records give these times.
"""

from collections.abc import Collection
from typing import Final

from ringgossip.content.order import folders_above, pattern_of, position
from ringgossip.content.record import Record
from ringgossip.content.series import series_of

_NEW_FOLDER_MS: Final = 60_000  # milliseconds for which a folder is new


class Additions:
    """The names that one mirrored folder has, or has had and still lists."""

    def __init__(self) -> None:
        self.times: dict[str, int] = {}  # in Unix milliseconds, the same for all files of a save
        self.series_times: dict[str, int] = {}  # when each series got its first name
        self._folders: dict[str, int] = {}  # when each folder got its first file
        self._patterns: set[tuple[str, str]] = set()  # (folder, pattern of a file in it)

    def note(self, record: Record) -> None:
        """Record when a published name was added, unless that is known already.

        For a first version, that is normally its time of publication. Otherwise it is the time by which its
        author sorts it among similar names (`position`), which defaults to when the file was saved.
        """
        if record.name in self.times:
            return
        # `since` is the sequence at which the name last ended, or 0.
        is_first = record.sequence == record.attrs.since + 1
        # The files found at startup (`preexisting`) may have been copied there in any order. If their author
        # has given them a `position`, that orders them.
        if is_first and not (record.attrs.preexisting and record.attrs.position):
            at = record.attrs.published_at
        else:
            at, *_tie_breakers = position(record)
        # `step-5/optimizer.pt` follows within a minute of `step-5/model.pt`, which created the folder: both
        # are one save. But `run/step-6.pt` repeats the pattern of `run/step-5.pt`, so it is the next save.
        parent, _ = folder_and_pattern = _pattern_in_folder(record.name)
        is_new_pattern = folder_and_pattern not in self._patterns
        if is_new_pattern and 0 < at - self._folders.get(parent, at) < _NEW_FOLDER_MS:
            at = self._folders[parent]
        self.times[record.name] = at
        series = series_of(record.name)
        self.series_times[series] = min(at, self.series_times.get(series, at))
        self._patterns.add(folder_and_pattern)
        for folder in folders_above(record.name):
            self._folders[folder] = min(at, self._folders.get(folder, at))

    def keep_only(self, names: Collection[str]) -> None:
        """Forget all other names, and the folders and series that had only those."""
        self.times = {name: at for name, at in self.times.items() if name in names}
        self.series_times = {series: self.series_times[series] for series in map(series_of, self.times)}
        self._patterns = set(map(_pattern_in_folder, self.times))
        folders = {folder for name in names for folder in folders_above(name)}
        self._folders = {folder: at for folder, at in self._folders.items() if folder in folders}

    def home_of(self, name: str) -> str:
        """Return the deepest folder above a name that existed before its save, with its slash; else "".

        A file can replace only files below its home. A save creates `seed1/step-5/model.pt` in the existing
        `seed1/`: it may replace `seed1/step-4/model.pt`, but nothing in `seed2/`.
        """
        older = (
            folder for folder in reversed(folders_above(name)) if self._folders[folder] < self.times[name]
        )
        return next(older, "")


def _pattern_in_folder(name: str) -> tuple[str, str]:
    """Return a name's parent folder ("" at the top), and its pattern."""
    return "".join(folders_above(name)[-1:]), pattern_of(name)
