"""Remember which save added each name of a mirror, by the time at which that save was published.

A later version does not make a name later: an evaluator's results in `checkpoint-2` must not let it replace
`checkpoint-4`. After a restart, the records give these times.
"""

from collections.abc import Collection
from typing import Final

from ringgossip.content.order import folders_above, pattern_of, position
from ringgossip.content.record import Record

_CONTINUES: Final = 60_000  # milliseconds for which a folder is new


class Additions:
    """The names that one mirrored folder has, or has had and still lists."""

    def __init__(self) -> None:
        self.times: dict[str, int] = {}  # in Unix milliseconds, the same for all files of a save
        self._folders: dict[str, int] = {}  # those of their first files
        self._patterns: set[tuple[str, str]] = set()  # each with a folder that has it

    def note(self, record: Record) -> None:
        """Note a published name, unless it is known."""
        if record.name in self.times:
            return
        is_first = record.sequence == record.life.since + 1
        # Files that are found together at a start may have been copied, in any order.
        is_dated = is_first and not (record.life.preexisting and record.life.position)
        at = record.life.published_at if is_dated else position(record)[0]
        # A file that is added to the new folder of a save continues that save, unless it is the next step.
        parent, _ = pattern = _pattern_in_folder(record.name)
        if pattern not in self._patterns and 0 < at - self._folders.get(parent, at) < _CONTINUES:
            at = self._folders[parent]
        self.times[record.name] = at
        self._patterns.add(pattern)
        for folder in folders_above(record.name):
            self._folders[folder] = min(at, self._folders.get(folder, at))

    def keep_only(self, names: Collection[str]) -> None:
        """Forget all other names, and the folders that had only those."""
        self.times = {name: at for name, at in self.times.items() if name in names}
        self._patterns = set(map(_pattern_in_folder, self.times))
        folders = {folder for name in names for folder in folders_above(name)}
        self._folders = {folder: at for folder, at in self._folders.items() if folder in folders}

    def home_of(self, name: str) -> str:
        """Return the deepest folder above a name that is older than its save, with its slash; else empty."""
        older = (
            folder for folder in reversed(folders_above(name)) if self._folders[folder] < self.times[name]
        )
        return next(older, "")


def _pattern_in_folder(name: str) -> tuple[str, str]:
    return "".join(folders_above(name)[-1:]), pattern_of(name)
