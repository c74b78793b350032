"""What a reader's SQLite does to a database file that it opens read-write.

`PRAGMA journal_mode=WAL` rewrites three fields of the header, and no data. SQLite also puts journals
beside the database. It finds them by name, so it would apply an old `-wal` or `-journal` to a new version.

Source: SQLite's file format, sections 1.3, 3 and 4; "How To Corrupt An SQLite Database File", section 1.4.
"""

import contextlib
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.storage.files.disk import Signature, remove
from ringgossip.storage.files.openers import is_sole_opener

HEADER_BYTES: Final = 100
JOURNAL_SUFFIXES: Final = ("-wal", "-shm", "-journal")
JOURNALS: Final = ("-wal", "-journal")  # A commit ends with a change to one of these.
_NEWEST_MINOR: Final = 80  # highest minor version of SQLite 3 to try; far ahead of today's
MAGIC: Final = b"SQLite format 3\0"
_JOURNAL_MAGIC: Final = bytes.fromhex("d9d505f920a163d7")
_WAL_MAGICS: Final = (bytes.fromhex("377f0682"), bytes.fromhex("377f0683"))
_WAL_INDEX_VERSION: Final = (3007000).to_bytes(4, sys.byteorder)
_SIDE_FILE_MAGICS: Final = (_JOURNAL_MAGIC, *_WAL_MAGICS, _WAL_INDEX_VERSION)
# The header bytes that a change of journal mode rewrites: the read and write format versions, the change
# counter, and the version-valid-for number with the SQLite library version.
_MODE_FIELDS: Final = (slice(18, 20), slice(24, 28), slice(92, 100))


def is_database(start: memoryview) -> bool:
    """Return whether these first bytes of a file are a database header."""
    return len(start) >= HEADER_BYTES and bytes(start[: len(MAGIC)]) == MAGIC


def is_database_file(path: Path) -> bool:
    """Return whether `path` is a regular file that begins like a database, or has a database's journals."""
    if os.path.lexists(f"{path}-wal") and os.path.lexists(f"{path}-shm"):
        return True  # Closing a descriptor of it would drop the locks of a connection in this process.
    with contextlib.suppress(OSError):
        return path.is_file() and is_database(memoryview(read_header(path)))
    return False


def is_open_database(path: Path) -> bool:
    """Return whether a database's journals show a connection, or that the file alone is not whole."""
    if os.path.lexists(f"{path}-wal") and os.path.lexists(f"{path}-shm"):
        return True
    for suffix in ("-wal", "-journal"):
        with contextlib.suppress(OSError):
            if os.lstat(f"{path}{suffix}").st_size:
                return True
    return False


def is_journal(path: str) -> bool:
    """Return whether a file is SQLite's `-wal`, `-shm` or `-journal`, unlike `wall-street-journal`. Blocks.

    It is if its database is beside it; a new one is empty until its first commit. Without its database, as
    after a rename, its own first bytes decide.
    """
    if not path.endswith(JOURNAL_SUFFIXES):
        return False
    database = Path(path.rpartition("-")[0])
    with contextlib.suppress(OSError):
        if database.stat().st_size == 0 or is_database_file(database):
            return True
    start = first_bytes(path, len(_JOURNAL_MAGIC))
    return start.startswith(_SIDE_FILE_MAGICS) or not start.strip(b"\0")


def first_bytes(path: str, count: int) -> bytes:
    """Return the start of a file; empty if it cannot be read. Blocks."""
    with contextlib.suppress(OSError), open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        return os.read(fd, count)
    return b""


def undo_mode_switch(start: memoryview, header: bytes) -> None:
    """Reset the fields that a change of the journal mode rewrites to their values in `header`."""
    for field in _MODE_FIELDS:
        start[field] = header[field]


def headers_before_switch(start: memoryview) -> Iterator[bytes]:
    """Yield the headers that a database in WAL mode may have had before one switch to it.

    The switch adds one to the change counter, and records the reader's version of SQLite over the writer's.
    """
    if is_database(start) and bytes(start[18:20]) == b"\2\2":
        header = bytearray(start[:HEADER_BYTES])
        header[18:20] = b"\1\1"
        header[24:28] = header[92:96] = ((int.from_bytes(start[24:28], "big") - 1) % 2**32).to_bytes(4, "big")
        yield bytes(header)
        for minor in range(_NEWEST_MINOR, 6, -1):
            for patch in range(8):
                yield bytes(header[:96]) + (3_000_000 + 1000 * minor + patch).to_bytes(4, "big")


def read_header(path: Path) -> bytes:
    """Return the first bytes of a file; none if it cannot be read."""
    return first_bytes(str(path), HEADER_BYTES)


def is_in_wal_mode(header: bytes) -> bool:
    """Return whether this is the header of a database in WAL mode."""
    return is_database(memoryview(header)) and header[18:20] == b"\2\2"


def set_wal_mode(fd: int) -> None:
    """Switch a database that has no readers to WAL mode, and keep its mtime. Raises `OSError`."""
    before = os.fstat(fd)
    header = os.pread(fd, HEADER_BYTES, 0)
    if is_database(memoryview(header)) and not header[20]:  # Reserved bytes may hold a checksum of the page.
        os.pwrite(fd, b"\2\2", 18)
        os.utime(fd, ns=(before.st_atime_ns, before.st_mtime_ns))


def provide_wal_files(database: Path) -> None:
    """Create an empty `-wal` and `-shm`, for readers that may not ("Write-Ahead Logging", section 5)."""
    for suffix in ("-wal", "-shm"):
        with contextlib.suppress(OSError):
            Path(f"{database}{suffix}").touch(exist_ok=False)


def journals_of(database: Path) -> list[Path]:
    """Return the paths at which SQLite puts files beside a database."""
    return [Path(f"{database}{suffix}") for suffix in JOURNAL_SUFFIXES]


def journal_state(database: str) -> Signature | None:
    """Return the signature of the journal whose change ends a commit; None if there is none."""
    real = os.path.realpath(database)  # Journals are next to the real file, not next to a symlink to it.
    for suffix in JOURNALS:
        with contextlib.suppress(OSError):
            if stat.S_ISREG((found := Path(f"{real}{suffix}").stat()).st_mode):
                return Signature.of(found)
    return None


def with_journal(database: Signature, path: str) -> Signature:
    """Return one signature for a database and its journal, if it has one."""
    journal = journal_state(path)
    return database if journal is None else database.with_wal(journal)


def are_unused(journals: Iterable[Path]) -> bool:
    """Return whether all of these journals are empty or missing."""
    for path in journals:
        with contextlib.suppress(FileNotFoundError):
            if path.lstat().st_size:
                return False
    return True


def remove_journals(journals: Iterable[Path]) -> None:
    """Delete journals; a connection that has them open keeps working. Raises `OSError`."""
    for path in journals:
        if not path.is_dir():  # A folder with this name may contain other artifacts.
            remove(path)


def discard_abandoned_writes(journals: Iterable[Path]) -> None:
    """Delete the journals of an intact copy if they hold data and no process has them open."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        present = [path for path in journals if path.is_file()]
        files = [stack.enter_context(path.open("rb", buffering=0)).fileno() for path in present]
        has_data = not are_unused(path for path in present if not path.name.endswith("-shm"))
        if has_data and all(map(is_sole_opener, files)):
            remove_journals(present)
