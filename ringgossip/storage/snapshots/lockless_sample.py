"""Sample a user's database without a lock or a write. Runs in the helper process (`process.py`).

The result is only a hint: a program may be writing, and games that are only in a long WAL are missed.
"""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from ringgossip.content.kinds.games import size_with_wal
from ringgossip.storage.files.sqlite_files import MAGIC
from ringgossip.storage.snapshots.samples import Sample, open_copy, take_sample

_MAX_COPIED: Final = 16 << 20  # By default, SQLite moves a WAL into the main file at 4 MB.


def peek(file: Path) -> Sample:
    """Return a sample, which is empty unless this is a database. Raises `OSError` or `sqlite3.Error`."""
    with file.open("rb") as content:
        if content.read(len(MAGIC)) != MAGIC:
            return Sample()
    sample = _of_main_file(file)
    has_games = any(table.games for table in sample.tables or [sample])
    if has_games or not file.stat().st_size < size_with_wal(file) <= _MAX_COPIED:
        return sample
    # Its program was killed before the first checkpoint. Reading a WAL writes, so read a copy.
    with TemporaryDirectory(prefix="ringgossip-") as folder:
        copy = Path(folder, "games")
        shutil.copyfile(file, copy)
        shutil.copyfile(f"{file.resolve()}-wal", f"{copy}-wal")
        with closing(sqlite3.connect(copy)) as database:
            return take_sample(database, "sampled")


def _of_main_file(file: Path) -> Sample:
    with open_copy(file) as database:
        database.execute("SELECT count(*) FROM sqlite_master")  # `take_sample` hides an unreadable file.
        return take_sample(database, "sampled")
