"""Remember when each name was added to a mirrored folder, because only a later file can replace another.

A trainer saves `checkpoint-2/` and then `checkpoint-4/`. An evaluator then writes its results into
`checkpoint-2/`. That folder now has the newest version, but must not replace `checkpoint-4/`. So a name keeps
the time of the save that first added it. After a restart, the published records give these times.
"""

from collections import Counter
from typing import Final

from ringgossip.content.order import folders_above, pattern_of, position
from ringgossip.content.record import Record
from ringgossip.content.series import series_of

_NEW_FOLDER_MS: Final = 60_000  # milliseconds for which a folder is new


class _FirstTimes:
    """When each group of names got its first one. A group is forgotten with its last name."""

    def __init__(self) -> None:
        self.first: dict[str, int] = {}
        self._sizes = Counter[str]()

    def add(self, group: str, at: int) -> None:
        self.first[group] = min(at, self.first.get(group, at))
        self._sizes[group] += 1

    def remove(self, group: str) -> None:
        self._sizes[group] -= 1
        if not self._sizes[group]:
            del self._sizes[group], self.first[group]


class Additions:
    """The names that one mirrored folder has, or has had and still lists."""

    def __init__(self) -> None:
        self.times: dict[str, int] = {}  # in Unix milliseconds, the same for all files of a save
        self.by_pattern: dict[str, dict[str, None]] = {}
        self._folders = _FirstTimes()
        self._series = _FirstTimes()
        self._patterns = Counter[tuple[str, str]]()  # (folder, pattern of a file in it)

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
        self._series.add(series_of(record.name), at)

        # `step-5/optimizer.pt` follows within a minute of `step-5/model.pt`, which created the folder: both
        # are one save. But `run/step-6.pt` repeats the pattern of `run/step-5.pt`, so it is the next save.
        parent, _ = folder_and_pattern = _pattern_in_folder(record.name)
        is_new_pattern = folder_and_pattern not in self._patterns
        if is_new_pattern and 0 < at - self._folders.first.get(parent, at) < _NEW_FOLDER_MS:
            at = self._folders.first[parent]
        self.times[record.name] = at
        self.by_pattern.setdefault(pattern_of(record.name), {})[record.name] = None
        self._patterns[folder_and_pattern] += 1
        for folder in folders_above(record.name):
            self._folders.add(folder, at)

    def forget(self, name: str) -> None:
        """Forget a name, and the folders and series that had only that."""
        if self.times.pop(name, None) is None:
            return
        _, pattern = folder_and_pattern = _pattern_in_folder(name)
        del self.by_pattern[pattern][name]
        if not self.by_pattern[pattern]:
            del self.by_pattern[pattern]
        self._patterns[folder_and_pattern] -= 1
        if not self._patterns[folder_and_pattern]:
            del self._patterns[folder_and_pattern]
        self._series.remove(series_of(name))
        for folder in folders_above(name):
            self._folders.remove(folder)

    def series_began_at(self, name: str) -> int:
        """Return when the first name of this one's series was added."""
        return self._series.first[series_of(name)]

    def home_of(self, name: str) -> str:
        """Return the deepest folder above a name that existed before its save, with its slash; else "".

        A file can replace only files below its home. A save creates `seed1/step-5/model.pt` in the existing
        `seed1/`: it may replace `seed1/step-4/model.pt`, but nothing in `seed2/`.
        """
        older = (
            folder
            for folder in reversed(folders_above(name))
            if self._folders.first[folder] < self.times[name]
        )
        return next(older, "")


def _pattern_in_folder(name: str) -> tuple[str, str]:
    """Return a name's parent folder ("" at the top), and its pattern."""
    return "".join(folders_above(name)[-1:]), pattern_of(name)
