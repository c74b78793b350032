"""Write a remainder (`content/successions.py`): the games of an earlier file that its heir lacks.

Unlike an extract, programs read it. So it has the format of its source, and only whole games.

Equal rows are not always the same game: two players both write `{"winner": 1}`. Where rows repeat, only the
games count with which both files begin, and only if that beginning is too varied to be equal by chance.
With `needs_proof`, the records give no reason to expect common games, so any file needs such a beginning.
"""

import json
import os
import shutil
import sqlite3
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from enum import Enum, auto
from functools import partial
from itertools import accumulate, islice
from pathlib import Path
from typing import BinaryIO

from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.containment import lacking_games
from ringgossip.games.collecting.extracting import open_versions, write_extract, write_games
from ringgossip.games.collecting.extracting_lines import lacking_lines, lines_of
from ringgossip.games.collecting.games import Shape, moves_of, quoted, read_shape

_MIN_DISTINCT = 0.9  # of the lines. If more are repeated, as `{"winner": 1}` is, equal lines prove nothing.
_MIN_PHRASES = 24  # About 150 random winners have as many, and so have two random ids.
_CHANCE_ROWS = 16  # So many rows that repeat may be equal by chance, also right after a fork.
_HEAD_ROWS = 1024
_ROW_BYTES = 4096  # from each end of a longer row


class Lacks(Enum):
    """What an heir lacks of the earlier file. Only for `SOME` is a file written."""

    NONE = auto()
    SOME = auto()
    ALL = auto()


def write_database_remainder(
    earlier: Path,
    heir: Path,
    target: Path,
    *,
    room: int,
    stop: Callable[[], bool],
    rows_repeat: bool = False,
    needs_proof: bool = False,
) -> Lacks:
    """Compare two databases. Raises `OperationFailed` and `sqlite3.Error`."""
    with open_versions(earlier, heir, stop) as database:
        counts = lacking_games(database, heir)
        shape = read_shape(database, "games")
        if counts is None or isinstance(shape, str):  # Its schema does not tell the games apart.
            if needs_proof:
                return Lacks.ALL
            if not write_extract(database, target, max_bytes=2**63, room=room):
                return Lacks.NONE
            return Lacks.ALL if rows_repeat else Lacks.SOME
        lacking, total = counts
        if lacking and (rows_repeat or (needs_proof and moves_of(shape) is None)):
            _plan_all_after_fork(database, shape, margin=_CHANCE_ROWS if rows_repeat else 0)
        common = _common_rows(database, shape)
        if needs_proof and not _is_varied(common):
            return Lacks.ALL
        if not lacking:
            return Lacks.ALL if rows_repeat and _is_trivial(common) else Lacks.NONE
        if lacking == total or (rows_repeat and not _is_varied(common)):
            return Lacks.ALL
        write_games(database, target, room=room)
    return Lacks.SOME


def _plan_all_after_fork(database: sqlite3.Connection, shape: Shape, *, margin: int) -> None:
    """Add to `temp.plan` all games that are stored after its first one, and `margin` games before that."""
    link, games = quoted(shape.root.link), "main.games NOT INDEXED"
    with closing(database.execute(f"SELECT {link} IN temp.plan FROM {games}")) as rows:
        fork = next((number for number, (is_lacking,) in enumerate(rows) if is_lacking), 0)
    later = f"SELECT {link} FROM {games} LIMIT -1 OFFSET {max(0, fork - margin)}"
    database.execute(f"INSERT OR IGNORE INTO temp.plan {later}")


def _common_rows(database: sqlite3.Connection, shape: Shape) -> list[bytes]:
    """Return the first rows of the games that are not in `temp.plan`, without their running numbers."""
    common = []
    for table in (shape.root, *(child for child in shape.children if not child.parent)):
        link = quoted(table.link)
        values = [
            f"CASE typeof({link}) WHEN 'integer' THEN '' ELSE {link} END",
            *map(quoted, table.carried()),
        ]
        columns = ", ".join(f"substr(CAST({value} AS BLOB), -{_ROW_BYTES})" for value in values)
        query = f"SELECT {columns} FROM main.{quoted(table.name)} WHERE {link} NOT IN temp.plan"
        with closing(database.execute(query)) as rows:
            common += _head(b",".join(value or b"" for value in row) for row in rows)
    return common


def write_lines_remainder(
    earlier: BinaryIO,
    heir: BinaryIO,
    target: Path,
    *,
    room: int,
    stop: Callable[[], bool],
    needs_proof: bool = False,
) -> Lacks:
    """Compare two files of JSON Lines. A header that both have is no game, and is kept."""
    header = _header(earlier)
    header = header if header == _header(heir) else b""

    def games(file: BinaryIO) -> Iterator[bytes]:
        file.seek(len(header))
        return lines_of(file, stop)

    common = _head(_common_lines(earlier, heir, stop))
    if needs_proof and not _is_varied(common):
        return Lacks.ALL
    rows_repeat = _repeat(_head(games(earlier))) or _repeat(_head(games(heir)))
    if _begins_with(heir, earlier):
        return Lacks.ALL if rows_repeat and _is_trivial(common) else Lacks.NONE
    with closing(sqlite3.connect("")) as hashes:
        lacking = (line for _, line in lacking_lines(hashes, games(earlier), games(heir)))
        size = _write_lines(target, header, lacking, room)
        [distinct] = hashes.execute("SELECT count(*) FROM unpaired").fetchone()
    rows_repeat = rows_repeat or distinct < _MIN_DISTINCT * sum(1 for _ in games(heir))
    if needs_proof or rows_repeat:
        if not _is_varied(common):
            return Lacks.ALL
        ends = accumulate(map(len, _common_lines(earlier, heir, stop)))
        earlier.seek(deque(ends, maxlen=1 + (_CHANCE_ROWS if rows_repeat else 0))[0])
        size = _write_lines(target, header, lines_of(earlier, stop), room)
    if size == len(header):
        return Lacks.NONE
    return Lacks.SOME if size < os.fstat(earlier.fileno()).st_size else Lacks.ALL


def _write_lines(target: Path, header: bytes, lines: Iterable[bytes], room: int) -> int:
    """Return the size of the new file."""
    with target.open("wb") as remainder:
        size = remainder.write(header)
        for line in lines:
            size += remainder.write(line)
            if size > room:
                raise OperationFailed("the disk has no room for the lines that only it has")
    return size


def _common_lines(earlier: BinaryIO, heir: BinaryIO, stop: Callable[[], bool]) -> Iterator[bytes]:
    """Yield the lines with which both files begin."""
    earlier.seek(0)
    heir.seek(0)
    for line, other in zip(lines_of(earlier, stop), lines_of(heir, stop), strict=False):
        if line != other:
            return
        yield line


def _head(rows: Iterable[bytes]) -> list[bytes]:
    return [row[:_ROW_BYTES] + row[_ROW_BYTES:][-_ROW_BYTES:] for row in islice(rows, _HEAD_ROWS)]


def _repeat(rows: list[bytes]) -> bool:
    return len(set(rows)) < _MIN_DISTINCT * len(rows)


def _is_trivial(rows: list[bytes]) -> bool:
    """Return whether a later player may have written all rows of a file again by chance."""
    return len(rows) < _CHANCE_ROWS or len(set(rows)) == 1


def _is_varied(rows: list[bytes]) -> bool:
    """Return whether two unrelated players cannot both have written these rows.

    Length proves nothing: a program may write winners 1 and 2 in turn. So this counts *phrases*, each the
    shortest text that has not occurred before (Lempel-Ziv complexity). The first two rows do not count,
    because all players have the same header and the same keys.
    """
    text = b"".join(rows)

    def is_new(start: int, end: int) -> bool:
        return text.find(text[start:end], 0, end - 1) < 0

    start = sum(map(len, rows[:2]))
    for _ in range(_MIN_PHRASES):
        start = bisect_left(range(len(text) + 1), True, start + 1, key=partial(is_new, start))
        if start > len(text):
            return False
    return True


def _begins_with(file: BinaryIO, start: BinaryIO) -> bool:
    file.seek(0)
    start.seek(0)
    while block := start.read(1 << 20):
        if file.read(len(block)) != block:
            return False
    return True


def _header(file: BinaryIO) -> bytes:
    """Return the first line if its keys are not those of the second."""
    file.seek(0)
    first = file.readline(1 << 20)
    with suppress(ValueError, TypeError, RecursionError):
        if set(json.loads(first)) != set(json.loads(file.readline(1 << 24))):
            return first
    return b""


def copy_whole(earlier: BinaryIO, header: bytes, target: Path, *, room: int) -> None:
    """Write the remainder of a file whose heir lacks all. `header` is that of a database as published."""
    if os.fstat(earlier.fileno()).st_size > room:
        raise OperationFailed("the disk has no room for another copy of it")
    earlier.seek(len(header))
    with target.open("wb") as remainder:
        remainder.write(header)
        shutil.copyfileobj(earlier, remainder, 1 << 20)
