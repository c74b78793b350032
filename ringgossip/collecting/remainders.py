"""Write a remainder (`content/successions.py`): the games of an earlier file that its heir lacks.

Unlike an extract, programs read it. So it has the format of its source, and only whole games.
"""

import json
import os
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from enum import Enum, auto
from pathlib import Path
from typing import BinaryIO

from ringgossip.collecting.containment import lacking_games
from ringgossip.collecting.extracting import open_versions, write_extract, write_games
from ringgossip.collecting.extracting_lines import lacking_lines, lines_of
from ringgossip.errors import OperationFailed

_MIN_DISTINCT = 0.9  # of the lines. If more are repeated, as `{"winner": 1}` is, equal lines prove nothing.


class Lacks(Enum):
    """What an heir lacks of the earlier file. Only for `SOME` is a file written."""

    NONE = auto()
    SOME = auto()
    ALL = auto()


def write_database_remainder(
    earlier: Path, heir: Path, target: Path, *, room: int, stop: Callable[[], bool]
) -> Lacks:
    """Compare two databases. Raises `OperationFailed` and `sqlite3.Error`."""
    with open_versions(earlier, heir, stop) as database:
        counts = lacking_games(database, heir)
        if counts is None:  # Its schema does not tell the games apart.
            lacking = write_extract(database, target, max_bytes=2**63, room=room)
            return Lacks.SOME if lacking else Lacks.NONE
        lacking, total = counts
        if lacking in (0, total):
            return Lacks.ALL if lacking else Lacks.NONE
        write_games(database, target, room=room)
    return Lacks.SOME


def write_lines_remainder(
    earlier: BinaryIO, heir: BinaryIO, target: Path, *, room: int, stop: Callable[[], bool]
) -> Lacks:
    """Compare two files of JSON Lines. A header that both have is no game, and is kept."""
    if _begins_with(heir, earlier):
        return Lacks.NONE
    header = _header(earlier)
    header = header if header == _header(heir) else b""
    earlier.seek(len(header))
    heir.seek(len(header))
    lacking = 0
    with closing(sqlite3.connect("")) as hashes, target.open("wb") as remainder:
        size = remainder.write(header)
        for _, line in lacking_lines(hashes, lines_of(earlier, stop), lines_of(heir, stop)):
            lacking += 1
            size += remainder.write(line)
            if size > room:
                raise OperationFailed("the disk has no room for the lines that only it has")
        [distinct] = hashes.execute("SELECT count(*) FROM unpaired").fetchone()
    if not lacking:
        return Lacks.NONE
    heir.seek(len(header))
    are_distinct = distinct >= _MIN_DISTINCT * sum(1 for _ in lines_of(heir, stop))
    return Lacks.SOME if are_distinct and size < os.fstat(earlier.fileno()).st_size else Lacks.ALL


def _begins_with(file: BinaryIO, start: BinaryIO) -> bool:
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
