"""Detect renamed and rotated game files, so that no game is delivered twice.

A program renames `games.db`, a user moves a run to another disk, logrotate copies and truncates, or a changed
`share:` entry gives a file another name. Each time, the games of an old name get a second name, which
succeeds it. One rule covers all of these, for databases and for JSON Lines:

| the successor is | the old name |
|---|---|
| the same file, with every game that the old name ever had | is withdrawn |
| the same file, without some of those games | stays listed and repaired, and is no longer delivered |
| another file that has all games of the last version, and is new | likewise |
| not found, or cannot be compared | stays as it is |

A file counts as new if it appeared at about the time at which the other went. Results of jobs are often
equal, and one that has long been published says nothing about another that is deleted today. For the same
reason, a file succeeds at most one name of another file. A rename changes neither whether a file is new, nor
which name it succeeds. `games/leaving/renamed_games.py` carries this out.
"""

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip.content.descent import descent
from ringgossip.content.record import Record
from ringgossip.protocol.catalog.drafts import has_earlier_epoch

NEW_SECONDS: Final = 10.0  # A new file may appear this long before or after the other goes.


class Comparison(Enum):
    """What a comparison shows about the file under the new name."""

    OTHER_FILE = auto()
    HAS_ALL_GAMES = auto()  # Each game was compared.
    CLEANED_UP = auto()  # the same database, less old games that its program deleted
    UNKNOWN = auto()


class Ending(Enum):
    """What becomes of an old name, once another node holds its successor."""

    NONE = auto()
    WITHDRAW = auto()
    STOP_DELIVERING = auto()
    WARN = auto()


def ending(verdict: Comparison, *, is_same_file: bool) -> Ending:
    """Apply the table above to one candidate. A withdrawal must also pass `has_earlier_files`."""
    match verdict:
        case Comparison.HAS_ALL_GAMES:
            return Ending.WITHDRAW if is_same_file else Ending.STOP_DELIVERING
        case Comparison.CLEANED_UP if is_same_file:
            return Ending.STOP_DELIVERING
        case Comparison.UNKNOWN:
            return Ending.WARN
        case _:
            return Ending.NONE


def may_be_same_file(before: Record, after: Record, *, modified_ns: int | None) -> bool:
    """Return whether two versions that were read from one inode may be of one file.

    A new file often gets the inode of one that was just deleted. Equal lines with another modification time
    were written anew. A database's time also changes with a checkpoint.

    `modified_ns` is the time that the file has now. If a file is moved to a name that had the same lines,
    no version is published, so `after` has the time of the earlier file.
    """
    times = (after.attrs.modified_ns, modified_ns)
    is_rewritten = before.root == after.root and before.attrs.modified_ns not in times
    return not (before.is_jsonl and is_rewritten)


def begins_file(before: Record | None, after: Record) -> bool:
    """Return whether a version is the first of its file, given the listed one that it has replaced."""
    return before is None or descent(before, after).is_separate


def has_earlier_files(record: Record, held: Iterable[Record]) -> bool:
    """Return whether earlier versions of a name may have games that its newest version, `record`, lacks.

    A rename must not withdraw such a name, or those games would lose their copies. `held` has the versions of
    the name that this node stores.
    """
    # Offloaded games were handed to other nodes, to be deleted here.
    if record.attrs.offloaded or record.attrs.last_offloaded or record.attrs.has_offloaded_games:
        return True
    # A new epoch begins when the file is recreated under the same name.
    if has_earlier_epoch(record):
        return True
    # An earlier version that we hold may have games that were deleted since, or lost in a restore.
    return any(descent(earlier, record).may_lack_data for earlier in held)


class Period(NamedTuple):
    """The times between which something has happened."""

    start: float
    end: float

    def is_near(self, other: Period) -> bool:
        return self.start <= other.end + NEW_SECONDS and other.start <= self.end + NEW_SECONDS

    def precedes(self, other: Period) -> bool:
        """Return whether this period both begins and ends earlier.

        If quick rotations pass several files through one name, the period of the last begins with the first.
        """
        return self.start < other.start and self.end < other.end


@dataclass(slots=True)
class _NewFile:
    appeared: Period  # from the scan that found it to its first version
    fingerprints: Sequence[Hashable] = ()


class NewFiles:
    """The files that have lately got their first version, and succeed no name yet.

    They are filed under fingerprints, such as the hash of the first line, which a copy has in common with
    its original. So 10,000 moved files take 10,000 comparisons, and deleted ones take none.
    """

    def __init__(self) -> None:
        self._files: dict[str, _NewFile] = {}  # in the order of their publication
        self._by_fingerprint: dict[Hashable, dict[str, None]] = {}
        self.unread: dict[str, None] = {}  # those that need `set_fingerprints` before a search

    def __bool__(self) -> bool:
        return bool(self._files)

    def add(self, name: str, appeared: Period) -> None:
        self.discard(name)
        self._files[name] = _NewFile(appeared)
        self.unread[name] = None

    def grown(self, name: str) -> None:
        """Note a later version. A slow copy is published before it is complete."""
        if name in self._files:
            self.unread[name] = None

    def set_fingerprints(self, name: str, fingerprints: Iterable[Hashable]) -> None:
        self.unread.pop(name, None)
        if (file := self._files.get(name)) is None:
            return
        for fingerprint in file.fingerprints:
            del self._by_fingerprint[fingerprint][name]
            if not self._by_fingerprint[fingerprint]:
                del self._by_fingerprint[fingerprint]
        file.fingerprints = list(dict.fromkeys(fingerprints))
        for fingerprint in file.fingerprints:
            self._by_fingerprint.setdefault(fingerprint, {})[name] = None

    def discard(self, name: str) -> None:
        """Forget a file, as when it has succeeded a name."""
        self.set_fingerprints(name, ())
        self._files.pop(name, None)

    def renamed(self, old: str, new: str) -> None:
        """Note that two names are of one file, which is only as new as it was under the old name.

        logrotate may move `games.1` to `games.2` before we have seen that it is a copy of `games`.
        """
        if old not in self._files:
            self.discard(new)
        elif new in self._files:
            self._files[new].appeared = self._files[old].appeared

    def expire(self, earliest_loss: float) -> None:
        """Forget the files that are not new to any name that loses its file from this time on."""
        limit = earliest_loss - NEW_SECONDS
        for name in [name for name, file in self._files.items() if file.appeared.end < limit]:
            self.discard(name)

    def candidates(self, old: str, lost: Period, fingerprints: Iterable[Hashable]) -> Iterator[str]:
        """Yield the files that may be copies of a lost one, in the order of its fingerprints."""
        original = self._files.get(old)
        for fingerprint in fingerprints:
            for name in self._by_fingerprint.get(fingerprint, ()):
                appeared = self._files[name].appeared
                is_older = original is not None and appeared.precedes(original.appeared)
                if name != old and not is_older and appeared.is_near(lost):
                    yield name
