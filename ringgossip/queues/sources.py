"""Look at the files in an outbox, and open them. Functions block, and may raise `OSError`."""

import fcntl
import os
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final
from zlib import crc32

from blake3 import blake3

from ringgossip._base.descriptors import open_fd
from ringgossip._base.progress import advanced
from ringgossip._base.signature import Signature
from ringgossip.errors import ArtifactRefused
from ringgossip.queues.rules.writers import History, Writer
from ringgossip.storage.files.disk import remove
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.sqlite_files import JOURNALS, is_open_database, journal_state, journals_of
from ringgossip.storage.files.sqlite_locks import SHARED, lock_owner
from ringgossip.storage.published.opening import open_source

_STEP_BYTES: Final = 1 << 20


def has_journal(file: Path) -> bool:
    """Return whether a file is a database that is open, or whose writer was killed."""
    is_likely = any(os.access(f"{file}{suffix}", os.F_OK) for suffix in JOURNALS)  # This is cheaper.
    return is_likely and is_open_database(file)


def signature_of(file: Path, status: os.stat_result, *, with_journal: bool) -> Signature:
    """Return a file's signature. That of a database has the size and times of its journal too."""
    own = Signature.of(status)
    journal = journal_state(str(file)) if with_journal else None
    if journal is None:
        return own
    mtime = max(own.mtime, journal.mtime)
    return Signature(own.size + journal.size, mtime, max(own.ctime, mtime), own.inode)


def writer_of(file: Path, history: History, *, with_journal: bool) -> Writer:
    """Return what a lease, SQLite's locks, or else the events say of a file."""
    if with_journal and _is_locked(file):
        return Writer.CERTAIN
    match has_writer(file):
        case True:
            return Writer.CERTAIN
        case False:
            return Writer.NONE
    return history.writer


def _is_locked(database: Path) -> bool:
    with suppress(OSError), open_fd(database, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        return lock_owner(fd, SHARED, fcntl.F_WRLCK) is not None
    return False


@contextmanager
def opened(outbox: Path, path: str, snapshot: Path | None) -> Iterator[BinaryIO]:
    """Open a file of an outbox; or make a `snapshot` of a database there, and open that.

    Also raises `ArtifactRefused`.
    """
    with ExitStack() as stack:
        file = stack.enter_context(os.fdopen(open_source(outbox / path, outbox)[0], "rb", buffering=0))
        if snapshot is not None:
            for temporary in (snapshot, *journals_of(snapshot)):
                stack.callback(remove, temporary)
            _take_snapshot(file, outbox, path, snapshot)
            file = stack.enter_context(snapshot.open("rb", buffering=0))
        yield file


def _take_snapshot(database: BinaryIO, outbox: Path, path: str, snapshot: Path) -> None:
    """Copy a database that has no connection, and let SQLite apply or roll back the journal of that copy."""
    with snapshot.open("xb") as copy:
        shutil.copyfileobj(database, copy)
    for suffix in JOURNALS:
        if os.path.lexists(outbox / f"{path}{suffix}"):
            with (
                opened(outbox, path + suffix, None) as journal,
                Path(f"{snapshot}{suffix}").open("xb") as copy,
            ):
                shutil.copyfileobj(journal, copy)
    try:
        with closing(sqlite3.connect(snapshot)) as connection:
            connection.execute("PRAGMA schema_version")
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        raise ArtifactRefused(f"its journal cannot be applied: {error}") from None


def pieces(file: BinaryIO, start: int, size: int) -> Iterator[bytes]:
    """Yield these bytes of a file, or fewer if it ends before."""
    end = start + size
    while start < end and (data := os.pread(file.fileno(), min(end - start, _STEP_BYTES), start)):
        advanced()
        yield data
        start += len(data)


def copy_hashed(file: BinaryIO, start: int, size: int, write: Callable[[bytes], object] = len) -> bytes:
    """Pass these bytes of a file to `write`, and return their hash."""
    hashing = blake3()
    for data in pieces(file, start, size):
        hashing.update(data)
        write(data)
    return hashing.digest()


def crc_of(file: BinaryIO, start: int, size: int, crc: int = 0) -> int:
    for data in pieces(file, start, size):
        crc = crc32(data, crc)
    return crc
