"""Write the extract of a JSON Lines file: the lines of one version that a later version lacks.

Like every extract it is a database, here with one table `lines(number, line)`. Lines are paired by their
hashes, in a temporary database, so the later version may also have edited, inserted or moved some.
"""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.extracting import require_small

_MAX_LINE_BYTES: Final = 64 << 20  # A longer line takes several rows.


def write_line_extract(
    earlier: BinaryIO, later: BinaryIO, target: Path, *, max_bytes: int, room: int, stop: Callable[[], bool]
) -> int:
    """Like `write_extract`, but `target` is also created if no line is lacking."""
    lacking = size = 0
    with closing(sqlite3.connect(target)) as extract:
        extract.execute("PRAGMA journal_mode = OFF")
        extract.execute("CREATE TABLE lines(number INTEGER PRIMARY KEY, line TEXT)")
        for number, line in lacking_lines(extract, lines_of(earlier, stop), lines_of(later, stop)):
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


def lacking_lines(
    database: sqlite3.Connection, earlier: Iterator[bytes], later: Iterator[bytes]
) -> Iterator[tuple[int, bytes]]:
    """Yield the unpaired lines with their numbers. The hashes of `later` stay in `temp.unpaired`."""
    database.execute("CREATE TEMP TABLE unpaired(hash PRIMARY KEY, copies) WITHOUT ROWID")
    add = "INSERT INTO unpaired VALUES(?, 1) ON CONFLICT(hash) DO UPDATE SET copies = copies + 1"
    take = "UPDATE unpaired SET copies = copies - 1 WHERE hash = ? AND copies > 0"
    database.executemany(add, map(_key, later))
    for number, line in enumerate(earlier, 1):
        taken = database.execute(take, _key(line)).rowcount
        if not taken:
            yield number, line


def _key(line: bytes) -> tuple[bytes]:
    return (hash_bytes(line)[:16],)


def lines_of(file: BinaryIO, stop: Callable[[], bool]) -> Iterator[bytes]:
    """Yield the lines of a file, until `stop` returns True."""
    for line in iter(partial(file.readline, _MAX_LINE_BYTES), b""):
        if stop():
            raise OperationFailed("the peer is stopping")
        yield line
