"""Copy one committed state of a database that other programs use, without their noticing.

Runs in the snapshot helper process only: it opens databases raw, which would
drop the POSIX locks of a process that has them open.

A copy is a committed state if nobody wrote the database file while it was made
and its WAL or rollback journal is copied too: SQLite then recovers our copy, as
it does after a crash. So as a rule nobody's writing is held up:

| database | what keeps its file as it is |
|---|---|
| WAL mode, in use | a reader's lock in the `-shm`: checkpoints wait, writers and whoever closes it do not |
| WAL mode, closed; rollback mode | nothing: it is looked at before and after, and copied again if written |

SQLite's own readers also lock the database file. We do not: whoever closes the
database last could not bring its WAL in, and would leave a file without its
newest games.

Only a database that is written so often that no copy succeeds is locked for as
long as one takes. That time is foreseen, bounded and told.

Source: SQLite, "File Locking And Concurrency", sections 3 to 5, and "WAL-mode
File Format", section 2.3.
"""

import fcntl
import os
import sqlite3
import stat
import struct
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from io import FileIO
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds.games import HEADER_BYTES, schema_too_new
from ringgossip.errors import ArtifactRefused, RinggossipError, SnapshotPostponed, StoreError
from ringgossip.storage.disk import copy_range, read_at, trouble
from ringgossip.storage.snapshots.changes import Gathering, WalTracker, length_in_use, wal_pages
from ringgossip.storage.snapshots.reader import can_read

# Longer than the clock of file times stands still (10 ms at most): who writes later is seen.
STILL_SECONDS: Final = 0.02
# So often, and so long, a copy is tried without a lock.
FREE_ATTEMPTS: Final = 10
FREE_SECONDS: Final = 10.0
BETWEEN_TWO_SECONDS: Final = 0.2  # so long we wait for a moment when nobody has a WAL database open
STEP_BYTES: Final = 1 << 20
WAL_HEADER_BYTES: Final = 32
WAL_INDEX_HEADER_BYTES: Final = 48

# SQLite's lock bytes: of the database file (os_unix.c) ...
_PENDING: Final = 0x40000000
_SHARED: Final = (0x40000002, 510)
# ... and of the `-shm`: who holds this one reads the database file, and needs nothing of the WAL.
_READ_MARK_0: Final = 123


class Again(Exception):
    """The database cannot be copied at this moment; the text goes on after its name."""


@dataclass(frozen=True, slots=True)
class Copied:
    """How a copy was made; `writer_stall` in seconds is how long a writer could not have committed."""

    journal_mode: str
    writer_stall: float
    gathered: bool = False  # only what changed


def real_path(path: Path) -> Path:
    """Return the name beside which SQLite keeps the `-wal`, `-shm` or `-journal` of a database.

    SQLite follows symbolic links. A hard link or a mount gives a file two names, of which only the one
    that was opened has them; then somebody has locked the file, and `/proc` tells by what name.
    """
    path = path.resolve()
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            # A pipe that nobody fills would hold up this process, and with it all snapshots, for ever.
            raise ArtifactRefused(f"{path} is not a regular file")
        for _attempt in range(3):
            with path.open("rb", buffering=0) as file:
                holder = _holder(file, fcntl.F_WRLCK)
                if holder is None or file.read(20)[18:] != b"\2\2":
                    return path
                if any(Path(f"{path}{suffix}").exists() for suffix in ("-wal", "-shm")):
                    return path
                name = _name_at(holder, os.fstat(file.fileno()))
            if name is not None and name != path:
                return name
            time.sleep(STILL_SECONDS)  # Just being opened: they are made a moment later.
    except OSError as problem:
        raise ArtifactRefused(f"{path} cannot be read: {problem.strerror}") from None
    if name == path:
        return path
    raise ArtifactRefused(
        f"{path} is in use under another name, a hard link or in another container: "
        "its newest games lie in a -wal beside that one, so publish it by that name"
    )


def _name_at(process: int, wanted: os.stat_result) -> Path | None:
    """Return by what name another process has opened a file, if we may know and can use it."""
    with suppress(OSError):
        for descriptor in Path(f"/proc/{process}/fd").iterdir():
            with suppress(OSError):
                if os.path.samestat(descriptor.stat(), wanted):
                    name = descriptor.readlink()
                    return name if os.path.samestat(name.stat(), wanted) else None
    return None


def fingerprint(source: Path) -> bytes:
    """Return 32 bytes that differ after any commit to the database, however quick it was.

    Cheap: some stats and 180 bytes read. May also differ where nothing was
    committed (a checkpoint, a transaction that is under way).
    """
    for suffix in ("-wal", "-shm", "-journal"):
        # Sidecars come and go beside a writer: one look, or what has gone would count as strange.
        with suppress(OSError):
            if not stat.S_ISREG(Path(f"{source}{suffix}").stat().st_mode):
                raise ArtifactRefused(f"{source}{suffix} is not a regular file")
    try:
        header = _read_start(source, HEADER_BYTES)
        parts: list[object] = [*_look(source), header[24:28], header[92:96]]
    except (OSError, Again) as problem:
        raise ArtifactRefused(f"{source} cannot be read: {getattr(problem, 'strerror', problem)}") from None
    # The ctime of sidecars is left out: as root, SQLite moves it when it only looks at them.
    for suffix, length in (("-wal", WAL_HEADER_BYTES), ("-shm", WAL_INDEX_HEADER_BYTES)):
        try:
            beside = Path(f"{source}{suffix}")
            found = beside.stat()
            parts += [found.st_size, found.st_ino, _read_start(beside, length)]
            if suffix == "-wal":
                parts.append(found.st_mtime_ns)
        except OSError:
            parts.append(None)
    return hash_bytes(repr(parts).encode())


def copy_database(
    source: Path,
    destination: Path,
    max_stall: float,
    lock_timeout: float,
    gathering: Gathering | None = None,
    tracker: WalTracker | None = None,
) -> Copied:
    """Fill the empty file `destination` with one committed state of `source`, a name from `real_path`.

    With `gathering`, only with what changed, where that is possible.

    Raises `ArtifactRefused` when it is not a complete database, `SnapshotPostponed`
    when a writer would be blocked beyond `max_stall` seconds or keeps us from it
    beyond `lock_timeout`, `StoreError` when our disk does not take it.
    """
    started, attempts = time.monotonic(), 0
    while True:
        elapsed = time.monotonic() - started
        insist = attempts >= FREE_ATTEMPTS or elapsed > FREE_SECONDS
        try:
            return _copy(source, destination, insist, max_stall, lock_timeout, gathering, tracker)
        except Again as again:
            attempts += 1
            if insist and time.monotonic() - started > lock_timeout:
                raise SnapshotPostponed(f"{source} {again}") from None


def _copy(
    source: Path,
    destination: Path,
    insist: bool,
    max_stall: float,
    patience: float,
    gathering: Gathering | None,
    tracker: WalTracker | None,
) -> Copied:
    wal_mode = _is_in_wal_mode(source)
    suffix = "-wal" if wal_mode else "-journal"
    beside = Path(f"{destination}{suffix}")
    try:
        with ExitStack() as held:
            index = _hold_off_checkpoints(source, held) if wal_mode else None
            locked = None
            if gathering is not None and (insist or not wal_mode or not can_read()):
                gathering.there = b""  # It is written over below.
            if insist:
                # Most of it before anybody waits, in whatever state it is.
                with _opened(source) as file:
                    _copy_main(file.fileno(), destination, lambda *_: None)
                locked = _locked(source, wal_mode, held, patience)
            stalls, since = locked is not None, time.monotonic()
            file = locked or held.enter_context(_opened(source))
            before = _look(file.fileno())
            if (os.pread(file.fileno(), 1, 19) == b"\2") != wal_mode:
                raise Again("changes its journal mode")

            def check(done: int, total: int) -> None:
                if stalls:
                    _refuse_long_stall(source, wal_mode, time.monotonic() - since, done / total, max_stall)
                elif _look(source) != before:  # by its name: another file may have it now
                    raise Again("is written all the time by other programs")

            if not stalls:
                time.sleep(STILL_SECONDS)
                if not wal_mode and _holder(file, fcntl.F_RDLCK) is not None:
                    # It may have written half of what it is about to commit.
                    raise Again("is locked by another program")
            check(0, 1)
            if tracker is not None:
                tracker.begin(index)
            to_recover = _copy_sidecar(Path(f"{source}{suffix}"), beside)
            gathered = gathering is not None and wal_mode and not stalls and can_read()
            if gathered and gathering is not None:
                try:
                    pages = None if tracker is None else tracker.changed(index)
                    gathering.gather(source, file.fileno(), beside, destination, pages, check)
                except (RinggossipError, sqlite3.Error):
                    check(1, 1)  # What changes while it is read may look like anything.
                    raise
            else:
                _copy_main(file.fileno(), destination, check)
            stall = time.monotonic() - since if stalls else 0.0
            # A file server is asked only when a file is opened.
            with _opened(source) as now:
                if _look(now.fileno()) != before:
                    raise Again("is written all the time by other programs")
        if to_recover:
            # SQLite's checksum VFS leaves pages in a WAL without, until they are brought in.
            sums = (
                {page[:2] for page in wal_pages(beside)} if wal_mode and _has_checksums(destination) else ()
            )
            _recover(source, destination)
            _renew_checksums(destination, sums)
    except OSError as problem:
        raise trouble(problem, f"{source} cannot be copied to {destination.parent}") from None
    finally:
        beside.unlink(missing_ok=True)
    return Copied("wal" if wal_mode else "rollback", stall, gathered)


def _is_in_wal_mode(source: Path) -> bool:
    try:
        header = _read_start(source, HEADER_BYTES)
    except OSError as problem:
        raise ArtifactRefused(f"{source} cannot be read: {problem.strerror}") from None
    if not header:
        raise ArtifactRefused(f"{source} is empty: publish it when something was committed to it")
    if len(header) < HEADER_BYTES or not header.startswith(b"SQLite format 3\0"):
        raise ArtifactRefused(f"{source} is not an SQLite database, or an encrypted one")
    return header[19] == 2


def _opened(source: Path) -> FileIO:
    try:
        return source.open("rb", buffering=0)
    except FileNotFoundError:
        raise Again("was moved away") from None
    except OSError as problem:
        raise ArtifactRefused(f"{source} cannot be read: {problem.strerror}") from None


def _look(file: Path | int) -> tuple[int, ...]:
    """Return what changes whenever the file is written."""
    try:
        found = os.stat(file)  # noqa: PTH116  A name or a descriptor.
    except FileNotFoundError:
        raise Again("was moved away") from None
    return (found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino)


def _hold_off_checkpoints(source: Path, held: ExitStack) -> int | None:
    """Keep SQLite from writing the database file while `held` is open; return the open `-shm`.

    Where there is none, or none for us to read, looking must do.
    """
    index = Path(f"{source}-shm")
    try:
        shm = held.enter_context(index.open("rb", buffering=0))
    except OSError:
        return None
    try:
        fcntl.lockf(shm, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, _READ_MARK_0)
    except OSError:
        time.sleep(STILL_SECONDS)
        raise Again("is in the middle of a long checkpoint") from None
    return shm.fileno()


def _locked(source: Path, wal_mode: bool, held: ExitStack, patience: float) -> FileIO | None:
    """Lock the database file so that nobody writes it; None where one in WAL mode stays in use.

    In rollback mode as a reader does, so others can read. In WAL mode readers write too when they open
    and close it: that is locked for all, between two of them.
    """
    try:
        file = held.enter_context(source.open("r+b" if wal_mode else "rb", buffering=0))
    except OSError:
        return None
    kind = fcntl.LOCK_EX if wal_mode else fcntl.LOCK_SH
    give_up = time.monotonic() + (min(patience, BETWEEN_TWO_SECONDS) if wal_mode else patience)
    while True:
        try:
            # Who holds this byte waits for readers to leave, and lets no new ones in.
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, _PENDING)
            fcntl.lockf(file, kind | fcntl.LOCK_NB, _SHARED[1], _SHARED[0])
            return file
        except OSError:
            if time.monotonic() > give_up:
                if wal_mode:
                    return None
                raise Again("is locked by another program") from None
        finally:
            fcntl.lockf(file, fcntl.LOCK_UN, 1, _PENDING)
        time.sleep(0.001)


def _holder(file: FileIO, kind: int) -> int | None:
    """Return a process whose lock on a database is in the way of one of this `kind`, which is not taken."""
    start, length = _SHARED
    if sys.platform == "linux":
        lock = struct.pack("hhqqi4x", kind, os.SEEK_SET, start, length, 0)
        found, _, _, _, process = struct.unpack("hhqqi4x", fcntl.fcntl(file, fcntl.F_GETLK, lock))
    else:  # macOS and the BSDs
        lock = struct.pack("qqihh", start, length, 0, kind, os.SEEK_SET)
        _, _, process, found, _ = struct.unpack("qqihh", fcntl.fcntl(file, fcntl.F_GETLK, lock))
    return None if found == fcntl.F_UNLCK else int(process)


def _refuse_long_stall(source: Path, wal_mode: bool, elapsed: float, share: float, limit: float) -> None:
    """Give up as soon as it is clear that a writer would wait longer than `limit` seconds."""
    needed = elapsed / share if share else elapsed
    # The first steps may meet a cold disk: believe the projection from a tenth of the limit on.
    if elapsed > limit or (elapsed > limit / 10 and needed > limit):
        advice = "keep it open between two games" if wal_mode else "switch it to PRAGMA journal_mode=WAL"
        raise SnapshotPostponed(
            f"a snapshot of {source} would block its writer for about {needed:.1f} s, "
            f"{limit:g} s are allowed: {advice}, which never blocks"
        )


def _copy_sidecar(side: Path, copy: Path) -> bool:
    """Copy a WAL or a journal, all of one generation; False if there is nothing in it. Makes `copy`."""
    with copy.open("wb", buffering=0) as writing:
        try:
            file = side.open("rb", buffering=0)
        except FileNotFoundError:
            return False
        except OSError as problem:
            raise ArtifactRefused(
                f"{side} cannot be read: {problem.strerror}; the newest games may lie there"
            ) from None
        with file:
            for _attempt in range(FREE_ATTEMPTS):
                header = os.pread(file.fileno(), WAL_HEADER_BYTES, 0)
                if not header:
                    return False
                os.ftruncate(writing.fileno(), 0)
                length = os.fstat(file.fileno()).st_size
                if side.name.endswith("-wal"):
                    length = min(length, length_in_use(file.fileno()))
                copy_range(file.fileno(), 0, length, writing.fileno(), 0)
                # A new generation begins with its header, an ended one is cut.
                if os.pread(file.fileno(), WAL_HEADER_BYTES, 0) == header:
                    return True
    raise Again("begins its WAL anew faster than it can be copied")


def _copy_main(file: int, destination: Path, check: Callable[[int, int], None]) -> None:
    """Make `destination` like the open database file; of what was copied before only what differs is written.

    Reading both takes half as long as writing, and a disk that is busy holds up only who writes.
    """
    total = os.fstat(file).st_size
    with destination.open("r+b", buffering=0) as copy:
        before = os.fstat(copy.fileno()).st_size
        theirs, ours = bytearray(STEP_BYTES), bytearray(STEP_BYTES)
        for start in range(0, total, STEP_BYTES):
            length = min(STEP_BYTES, total - start)
            if start + length <= before:
                read_at(file, memoryview(theirs), start)
                read_at(copy.fileno(), memoryview(ours), start)
            if start + length > before or theirs != ours:
                copy_range(file, start, length, copy.fileno(), start)
            check(start + length, total)
        copy.truncate(total)


def _recover(source: Path, copy: Path) -> None:
    """Have SQLite bring in the WAL beside our copy, or roll back its journal; of `copy` little is read."""
    try:
        with closing(sqlite3.connect(copy, isolation_level=None)) as database:
            database.execute("PRAGMA synchronous=OFF")
            database.execute("PRAGMA locking_mode=EXCLUSIVE")
            database.execute("PRAGMA schema_version").fetchone()
            if database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                raise StoreError(f"the copy of {source} could not be recovered")
    except sqlite3.Error as problem:
        name = getattr(problem, "sqlite_errorname", "")
        if name.startswith("SQLITE_FULL"):
            raise StoreError(f"the disk of {copy.parent} is full") from None
        if name.startswith("SQLITE_IOERR"):
            raise StoreError(f"copying {source} to {copy.parent} failed: {problem}") from None
        if reason := schema_too_new(problem):
            raise ArtifactRefused(f"{source}: {reason}") from None
        raise ArtifactRefused(f"{source} is damaged: {problem}") from None


def make_standalone(copy: Path) -> int:
    """Mark our copy as being in rollback mode, so that reading it makes no sidecars; return its size.

    It also ends with its last page: SQLite may let files grow in steps, and old versions of it did not
    state how many pages there are.
    Source: SQLite's file format, section 1.3.
    """
    with copy.open("r+b", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        header = file.read(HEADER_BYTES)
        page_size = _page_size(header)
        if len(header) < HEADER_BYTES or page_size < 512:
            return size  # Damaged, as will be found.
        has_checksum = _has_checksums(copy)
        first = bytearray(os.pread(file.fileno(), page_size, 0))
        first[18:20] = b"\1\1"
        if first[24:28] != first[92:96] or not any(first[28:32]):
            first[28:32] = (size // page_size).to_bytes(4, "big")
            first[92:96] = first[24:28]
        if has_checksum:
            first[-8:] = page_checksum(first)
        os.pwrite(file.fileno(), first, 0)
        size = min(size, int.from_bytes(first[28:32], "big") * page_size)
        file.truncate(size)
        return size


def _page_size(header: bytes) -> int:
    stated = int.from_bytes(header[16:18], "big")
    return 65536 if stated == 1 else stated


def _has_checksums(copy: Path) -> bool:
    with copy.open("rb", buffering=0) as file:
        page = os.pread(file.fileno(), _page_size(file.read(HEADER_BYTES)), 0)
        return page[20:21] == b"\x08" and page[-8:] == page_checksum(page)


def _renew_checksums(copy: Path, pages: Iterable[tuple[int, int]]) -> None:
    with copy.open("r+b", buffering=0) as file:
        for start, length in pages:
            page = os.pread(file.fileno(), length, start)
            if len(page) == length:
                os.pwrite(file.fileno(), page_checksum(page), start + length - 8)


def page_checksum(page: bytes | bytearray) -> bytes:
    """Return what SQLite's checksum VFS keeps in the last 8 bytes of this page.

    Source: SQLite, "The Checksum VFS Shim", section 3.
    """
    one = two = 0
    for first, second in struct.iter_unpack("<II", page[:-8]):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return struct.pack("<II", one, two)


def _read_start(path: Path, length: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        return file.read(length)
