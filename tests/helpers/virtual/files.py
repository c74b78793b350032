"""Read files as a user would. Each game, line and checkpoint holds a unique label: `<a:best.pth:7>`.

A store's cleanup, the bucket's jobs and the helper processes run beside the reader, so any file in a data
folder or in the bucket can vanish between being listed and being read.
"""

import os
import re
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

from ringgossip.bucket import restore

MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None  # Syncs cost nothing there.
_LABEL = re.compile(rb"<[a-z]:[\w./-]+:\d+>")
JOURNALS = ("-wal", "-shm", "-journal")
MOVES = 6  # of each game; each holds the game's label
GAMES = f"""
    SELECT CASE sum(instr(move_json, label) > 0) WHEN {MOVES} THEN label ELSE 'wrong moves' END
    FROM games LEFT JOIN game_moves USING(game_id) GROUP BY games.game_id ORDER BY games.game_id
"""


def files_in(top: Path) -> Iterator[Path]:
    """Yield the files below `top`, or `top` itself, without hidden files and SQLite's journals."""
    if top.is_file():
        yield top
    for folder, folders, names in os.walk(top):
        folders[:] = [name for name in folders if not name.startswith(".")]
        for name in names:
            if not name.startswith(".") and not name.endswith(JOURNALS):
                yield Path(folder, name)


def bytes_in(top: Path) -> int:
    """Return the size of all files, without the holes of sparse ones."""
    total = 0
    for path in files_in(top):
        with suppress(FileNotFoundError):
            found = path.lstat()
            total += min(found.st_size, max(found.st_blocks, 1) * 512)
    return total


def content(path: Path, mode: str | None = None) -> bytes:
    """Return the bytes of a file, or the labels of a database's whole games; nothing if it is missing.

    Without a `mode` to connect in, a database is neither locked nor changed.
    """
    try:
        with path.open("rb") as file:
            if (start := file.read(len(restore.SQLITE))) != restore.SQLITE:
                return start + file.read()
        real = path.resolve()
        journals = [end for end in ("-wal", "-journal") if Path(f"{real}{end}").exists()]
        if mode or not journals:
            return _games(path, mode or "immutable=1")
        with tempfile.TemporaryDirectory(dir=MEMORY) as folder:
            for end in (*journals, ""):
                with suppress(FileNotFoundError):
                    shutil.copyfile(f"{real}{end}", f"{folder}/copy{end}")
            return _games(Path(folder, "copy"), "mode=rw")
    except FileNotFoundError, NotADirectoryError:
        return b""


def _games(path: Path, mode: str) -> bytes:
    try:
        with closing(sqlite3.connect(f"{path.as_uri()}?{mode}", uri=True)) as database:
            return " ".join(label for (label,) in database.execute(GAMES)).encode()
    except sqlite3.Error as error:
        return str(error).encode()


def labels(data: bytes) -> list[str]:
    return [label.decode() for label in _LABEL.findall(data)]


def labels_in(*tops: Path) -> set[str]:
    return {label for top in tops for path in files_in(top) for label in labels(content(path))}


def labels_in_bucket(bucket: Path) -> set[str]:
    """Return what the manual's restore without ringgossip can get from a bucket."""
    while True:
        try:
            return _restorable(bucket)
        except FileNotFoundError as error:
            if not Path(error.filename).is_relative_to(bucket):
                raise


def _restorable(bucket: Path) -> set[str]:
    found, scratch = labels_in(bucket / "files"), bucket.with_name("restored")
    for versions in restore.versions(bucket).values():
        for chain in (restore.chain_of(versions[start:]) for start in range(len(versions))):
            if len(chain) > 1 and restore.restore(chain, scratch) is None:
                found |= labels_in(scratch)
    return found


def number(name: str) -> int:
    """Return the step in a checkpoint's name; 0 for any other name."""
    return int(digits) if (digits := name.rpartition("-")[2]).isdecimal() else 0


def generation(path: Path) -> int:
    """Return a number that is higher for content that was written later; 0 if there is none."""
    return max((int(label[:-1].rpartition(":")[2]) for label in labels_in(path)), default=0)
