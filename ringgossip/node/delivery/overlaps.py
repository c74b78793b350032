"""Find out from samples whether two files have any game in common.

A machine loses only its data folder, and publishes its files again. They may have grown, been cleaned up or
been renamed since. The old versions must then get no second path, or programs would find those games twice.

Files of the same name are searched for each other's sampled games. An author may have thousands of other
names, so those are searched only if the two samples share a *mark*, the hash of a game's id or line. That
finds a file which begins or ends like the other.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.storage.snapshots.samples import Sample, has_any_game, open_copy, take_sample
from ringgossip.storage.store import Store

_MAX_LINE: Final = 1 << 24
_BLOCK: Final = 1 << 16
UNREADABLE: Final = (OSError, sqlite3.Error, UnicodeError)


class Games(NamedTuple):
    """A sample of the games in one file."""

    file: Path | None  # None: only the sample may be read
    marks: frozenset[int]
    rows: Sample | None = None  # of a database
    # Of JSON Lines: the mark of the first line, if more follow. All files may begin with one header.
    opening: int | None = None
    probe: bytes = b""  # of JSON Lines: the hash of the second line, or of the only one
    ends: frozenset[int] = frozenset()  # the marks of the oldest and the newest game
    oldest: frozenset[int] = frozenset()  # only the first of these

    @property
    def all_marks(self) -> frozenset[int]:
        """The marks to look for among the `marks` of an earlier file."""
        return self.marks if self.opening is None else self.marks | {self.opening}


def games_in(file: Path, *, is_jsonl: bool) -> Games:
    """Sample a replica or a delivery. Blocks, and raises one of `UNREADABLE`."""
    if is_jsonl:
        return _lines_in(file)
    with open_copy(file) as database:
        database.execute("SELECT count(*) FROM sqlite_master")  # `take_sample` hides an unreadable file.
        return _rows_of(file, take_sample(database, "sampled"))


def games_of(record: Record, store: Store, *, is_ours: bool) -> Games:
    """Like `games_in`, for a version that this node holds."""
    if is_ours and not record.is_jsonl:
        # Our snapshot may be a delta, and only the helper process may open the user's database.
        return _rows_of(None, store.sample_of(record))
    file = store.path_of(record)
    if file is None and is_ours and (source := store.source_of(record.kind, record.name)):
        with suppress(FileNotFoundError):
            return _lines_in(Path(source))
        return Games(None, frozenset())  # The user has deleted it.
    if file is None:
        raise FileNotFoundError(f"{record.key.text} has no whole file here at the moment")
    return games_in(file, is_jsonl=record.is_jsonl)


def games_in_users_file(file: Path, store: Store) -> Games:
    """Like `games_in`, for a file of any format. Raises `OperationFailed` if the helper process fails."""
    is_jsonl, sample = store.snapshots.peek(file)  # Only that process may open a user's database.
    if not sample:
        raise OSError(f"{file} cannot be read at the moment")
    return _lines_in(file) if is_jsonl else _rows_of(None, Sample.unpack(sample))


def overlap(earlier: Games, other: Games, *, is_same_name: bool) -> bool:
    """Return whether `other` has a game of `earlier`. Blocks, and raises one of `UNREADABLE`."""
    if (earlier.rows is None) != (other.rows is None):
        return False
    shares_mark = not earlier.marks.isdisjoint(other.all_marks)
    if earlier.rows is None or other.rows is None:
        return shares_mark or (is_same_name and _has_line(earlier, other))
    if not (shares_mark or is_same_name):
        return False
    return _has_rows(other.file, earlier.rows) or _has_rows(earlier.file, other.rows)


# --- databases ------------------------------------------------------------------------------------


def _rows_of(file: Path | None, sample: Sample) -> Games:
    marks: set[int] = set()
    ends: set[int] = set()
    oldest: set[int] = set()
    for table in sample.tables or [sample]:
        of_table = []
        for game in table.games or ():
            is_numbered = all(isinstance(part, int) for part in game.key)  # Each database has a game 1.
            content = (game.moves or tuple(game.values)) if is_numbered else ()
            of_table.append(hash((table.table, *game.key, content)))
        marks.update(of_table)
        ends.update(of_table[:1], of_table[-1:])
        oldest.update(of_table[-1:])
    return Games(file, frozenset(marks), sample, ends=frozenset(ends), oldest=frozenset(oldest))


def _has_rows(file: Path | None, sample: Sample) -> bool:
    if file is None:
        return False
    with open_copy(file) as database:
        return has_any_game(database, sample)


# --- JSON Lines -----------------------------------------------------------------------------------


def _lines_in(file: Path) -> Games:
    with file.open("rb") as lines:
        first = list(islice(_hashes(lines), 2))
        last = _last_line(lines)
    if not first:
        return Games(file, frozenset())
    marks = frozenset([hash(first[-1]), hash(hash_bytes(last))])
    opening = hash(first[0]) if first[1:] else None
    return Games(
        file, marks, opening=opening, probe=first[-1], ends=marks, oldest=frozenset([hash(first[-1])])
    )


def _hashes(lines: BinaryIO) -> Iterator[bytes]:
    """Yield the hash of each line that is not blank."""
    while line := lines.readline(_MAX_LINE):
        if text := line.strip():
            yield hash_bytes(text)


def _last_line(lines: BinaryIO) -> bytes:
    size = os.fstat(lines.fileno()).st_size
    length = _BLOCK
    while True:
        start = max(0, size - length)
        _, newline, line = os.pread(lines.fileno(), size - start, start).rstrip().rpartition(b"\n")
        if newline or not start or length >= _MAX_LINE:
            return line.strip()
        length *= 4


def _has_line(earlier: Games, other: Games) -> bool:
    """Return whether `other` begins in the middle of `earlier`, as after its oldest lines were cut off."""
    if earlier.file is None or not other.probe:
        return False
    with earlier.file.open("rb") as lines:
        return other.probe in islice(_hashes(lines), 1, None)
