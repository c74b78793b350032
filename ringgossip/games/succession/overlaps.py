"""Find out from samples whether two files have any game in common.

Files of the same name are searched for each other's sampled games. There may be thousands of other
files, so those are searched only if the two samples share a *mark*, the hash of a game's id or line. That
finds a file which begins or ends like the other.
"""

import os
import sqlite3
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import EPOCH, Record
from ringgossip.live.snapshots.samples import (
    Overlap,
    Sample,
    has_any_game,
    has_other_game,
    open_copy,
    overlap_of_copies,
    take_sample,
    tells_games_apart,
)
from ringgossip.runtime.engine import Engine

_MAX_LINE: Final = 1 << 24
_BLOCK: Final = 1 << 16
_MAX_REMEMBERED: Final = 10_000
UNREADABLE: Final = (OSError, sqlite3.Error, UnicodeError)


class Games(NamedTuple):
    """A sample of the games in one file."""

    file: Path
    marks: frozenset[int]
    rows: Sample | None = None  # of a database
    # Of JSON Lines: the mark of the first line, if more follow. All files may begin with one header.
    opening: int | None = None
    probe: bytes = b""  # of JSON Lines: the hash of the second line, or of the only one

    @property
    def are_distinct(self) -> bool:
        """Whether equal rows are the same games. Rows with only a number and a winner are equal by chance."""
        return self.rows is None or tells_games_apart(self.rows)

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


def overlap(earlier: Games, other: Games, *, is_same_name: bool) -> bool:
    """Return whether `other` has a game of `earlier`. Blocks, and raises one of `UNREADABLE`."""
    if (earlier.rows is None) != (other.rows is None):
        return False
    shares_mark = not earlier.marks.isdisjoint(other.all_marks)
    if earlier.rows is None or other.rows is None:
        return shares_mark or (is_same_name and _has_line(earlier, other))
    if not (shares_mark or is_same_name):
        return False
    if _has_rows(other.file, earlier.rows) or _has_rows(earlier.file, other.rows):
        return True
    return overlap_of_copies(earlier.file, other.file) is not Overlap.NONE  # VACUUM may have renumbered rows.


def reuses_ids(earlier: Games, other: Games) -> bool:
    """Return whether a database has another game under a sampled id, as when each file has `game-1`."""
    if earlier.rows is None:
        return False
    with open_copy(other.file) as database:
        return has_other_game(database, earlier.rows)


def _has_regained(earlier: Games, other: Games) -> bool:
    is_telling = earlier.are_distinct and not reuses_ids(earlier, other)
    return is_telling and earlier.rows is not None and _has_rows(other.file, earlier.rows)


class Samples:
    """Samples the versions that this node holds, and remembers their marks."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._marks: dict[object, tuple[frozenset[int], frozenset[int]]] = {}  # `marks` and `all_marks`
        self._found: dict[object, bool] = {}

    async def marks(self, record: Record) -> frozenset[int]:
        """Return the marks of a version; none if it cannot be read now."""
        with suppress(*UNREADABLE):
            return (await self._marks_of(record))[0]
        return frozenset()

    async def overlap(self, earlier: Record, other: Record, *, searches: bool) -> bool:
        """Like the function `overlap`. Unless it `searches`, the two must share a mark."""
        if not searches and (await self._marks_of(earlier))[0].isdisjoint((await self._marks_of(other))[1]):
            return False
        if (pair := (_state(earlier), _state(other))) not in self._found:
            found = await self._engine.pools.chores.call(
                lambda: overlap(self._games(earlier), self._games(other), is_same_name=searches)
            )
            put_newest(self._found, pair, found, _MAX_REMEMBERED)
        return self._found[pair]

    async def has_regained(self, remainder: Record, heir: Record) -> bool:
        """Return whether this very version of a database has a sampled game of its remainder."""
        call = self._engine.pools.chores.call
        return await call(lambda: _has_regained(self._games(remainder), self._games(heir)))

    async def _marks_of(self, record: Record) -> tuple[frozenset[int], frozenset[int]]:
        if _state(record) not in self._marks:
            games = await self._engine.pools.chores.call(partial(self._games, record))
            put_newest(self._marks, _state(record), (games.marks, games.all_marks), _MAX_REMEMBERED)
        return self._marks[_state(record)]

    def _games(self, record: Record) -> Games:
        store = self._engine.store
        if (file := store.path_of(record) or store.changed_file(record)) is None:
            raise FileNotFoundError(f"{record.key.text} has no whole file here at the moment")
        return games_in(file, is_jsonl=record.is_jsonl)


def _state(record: Record) -> object:
    """A growing file is sampled again whenever its size has doubled."""
    return record.key, record.attrs.began_at, record.metadata.get(EPOCH), record.size.bit_length()


# --- databases ------------------------------------------------------------------------------------


def _rows_of(file: Path, sample: Sample) -> Games:
    marks: set[int] = set()
    for table in sample.tables or [sample]:
        for game in table.games or ():
            is_numbered = all(isinstance(part, int) for part in game.key)  # Each database has a game 1.
            content = (game.moves or tuple(game.values)) if is_numbered else ()
            marks.add(hash((table.table, *game.key, content)))
    return Games(file, frozenset(marks), sample)


def _has_rows(file: Path, sample: Sample) -> bool:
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
    return Games(file, marks, opening=opening, probe=first[-1])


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
    if not other.probe:
        return False
    with earlier.file.open("rb") as lines:
        return other.probe in islice(_hashes(lines), 1, None)
