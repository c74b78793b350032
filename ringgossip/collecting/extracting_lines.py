"""Write the extract of a JSON Lines file: the lines of one version that a later version lacks.

Like every extract it is a database, here with one table `lines(number, line)`. A filter keeps the order of
the lines, so both files are read once, side by side. A line that was moved may be copied needlessly.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from ringgossip.collecting.extracting import require_small
from ringgossip.errors import OperationFailed

_MAX_LINE_BYTES: Final = 64 << 20  # A longer line takes several rows.


def write_line_extract(
    earlier: BinaryIO, later: BinaryIO, target: Path, *, max_bytes: int, room: int, stop: Callable[[], bool]
) -> int:
    """Like `write_extract`, but `target` is also created if no line is lacking."""
    lacking = size = 0
    with closing(sqlite3.connect(target)) as extract:
        extract.execute("PRAGMA journal_mode = OFF")
        extract.execute("CREATE TABLE lines(number INTEGER PRIMARY KEY, line TEXT)")
        for number, line in _lacking_lines(earlier, later, stop):
            lacking += 1
            size += len(line)
            require_small(size, max_bytes)
            if size > room:
                raise OperationFailed("the disk has no room for its deleted lines")
            extract.execute("INSERT INTO lines VALUES(?, CAST(? AS TEXT))", (number, line))
        extract.commit()
    require_small(target.stat().st_size, max_bytes)
    with closing(sqlite3.connect(target)) as extract:
        stored = extract.execute("SELECT count(*), total(length(CAST(line AS BLOB))) FROM lines").fetchone()
    if stored != (lacking, size):
        raise OperationFailed("the copy of its deleted lines is damaged")
    return lacking


def _lacking_lines(
    earlier: BinaryIO, later: BinaryIO, stop: Callable[[], bool]
) -> Iterator[tuple[int, bytes]]:
    next_kept = later.readline(_MAX_LINE_BYTES)
    for number, line in enumerate(iter(partial(earlier.readline, _MAX_LINE_BYTES), b""), 1):
        if stop():
            raise OperationFailed("the peer is stopping")
        if line == next_kept:
            next_kept = later.readline(_MAX_LINE_BYTES)
        else:
            yield number, line
