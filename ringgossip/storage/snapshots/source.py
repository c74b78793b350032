"""Copy one committed state of a database without disturbing the programs that use it.

Runs only in the snapshot helper process: it opens databases as plain files, and closing them would drop the
POSIX locks of a process that also has them open in SQLite.

A copy is a committed state if the database file was not written during the copy, and its WAL or rollback
journal is copied too. SQLite then recovers our copy as it would after a crash. Writers are therefore normally
not blocked:

| database | how the main file is kept stable |
|---|---|
| WAL mode, in use | a read lock in the `-shm`: checkpoints wait; commits and closing do not |
| WAL mode, closed; rollback mode | no lock: `stat` before and after, and retry if it was written |

A write does not void the copy of a database whose changed pages are tracked: the next attempt reads only
those (`changes.py`). Its first attempt therefore takes no lock, and later ones release theirs when a program
has waited for half a second.

SQLite's own readers also lock the database file. We do not, because the last connection could then not
checkpoint when it closes, and would leave a main file without the newest games.

Only a database that is written so often that no lock-free copy succeeds is locked during the copy. That stall
is projected, bounded and reported.

Source: SQLite, "File Locking And Concurrency", sections 3 to 5, and "WAL-mode File Format", section 2.3.
"""

import fcntl
import math
import os
import sqlite3
import stat
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum, auto
from io import FileIO
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds.games import HEADER_BYTES
from ringgossip.content.kinds.jsonl import why_not_database
from ringgossip.errors import ArtifactRefused, RinggossipError, SnapshotPostponed
from ringgossip.storage.files.disk import NoRoom, Signature, copy_range, read_at, store_error
from ringgossip.storage.snapshots.changes import Gathering
from ringgossip.storage.snapshots.helper import PassVoided
from ringgossip.storage.snapshots.locks import (
    CHECKPOINTER,
    NO_CHECKPOINT,
    PENDING,
    SHARED,
    lock_owner,
    try_lock,
    unlock,
)
from ringgossip.storage.snapshots.reader import can_read
from ringgossip.storage.snapshots.standalone import recover
from ringgossip.storage.snapshots.tracking import WalTracker, length_in_use

# Longer than the granularity of file timestamps (at most 10 ms), so a later write changes the mtime.
STILL_SECONDS: Final = 0.02
# Limits on the lock-free attempts, in number and in total time.
FREE_ATTEMPTS: Final = 10
FREE_SECONDS: Final = 10.0
BETWEEN_TWO_SECONDS: Final = 0.2  # how long to wait for a moment when no program has a WAL database open
STEP_BYTES: Final = 1 << 20
WAL_HEADER_BYTES: Final = 32
WAL_INDEX_HEADER_BYTES: Final = 48

# A tracked database is locked against writers only if it was not still for a moment in this many seconds.
_QUIET_WITHIN: Final = 1.0
_YIELD_SECONDS: Final = 0.5
_COMPARED_PER_SECOND: Final = 10**9  # bytes; an estimate, for two files in the page cache


class _Lock(IntEnum):
    """What an attempt locks out."""

    NOTHING = auto()
    CHECKPOINTS = auto()
    WRITERS = auto()


class Again(Exception):
    """The database cannot be copied right now. The message continues a sentence that starts with its path."""


@dataclass(frozen=True, slots=True)
class Copied:
    """How a copy was made; `writer_stall` is the seconds for which writers were blocked."""

    journal_mode: str
    writer_stall: float
    gathered: bool = False  # Only the changed chunks were copied.
    waited: float = 0.0  # seconds spent waiting for a moment without writes


def real_path(path: Path) -> Path:
    """Return the database path next to which SQLite keeps its `-wal`, `-shm` or `-journal`.

    SQLite follows symlinks. With a hard link or a bind mount the file has two names, and only the one that
    was opened has the journals. The process that holds the lock is then looked up in `/proc` to find that
    name.
    """
    path = path.resolve()
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            # Opening a FIFO without a writer would block this process, and all snapshots, forever.
            raise ArtifactRefused(f"{path} is not a regular file")
        for _attempt in range(3):
            with path.open("rb", buffering=0) as file:
                holder = lock_owner(file.fileno(), SHARED, fcntl.F_WRLCK)
                if holder is None or file.read(20)[18:] != b"\2\2":
                    return path
                if any(Path(f"{path}{suffix}").exists() for suffix in ("-wal", "-shm")):
                    return path
                name = _name_at(holder, os.fstat(file.fileno()))
            if name is not None and name != path:
                return name
            time.sleep(STILL_SECONDS)  # The database may just be opening; its journals appear shortly.
    except OSError as problem:
        raise ArtifactRefused(f"{path} cannot be read: {problem.strerror}") from None
    if name == path:
        return path
    raise ArtifactRefused(
        f"{path} is in use under another name, a hard link or in another container: "
        "its newest games are in the -wal file next to that name, so publish it by that name"
    )


def _name_at(process: int, wanted: os.stat_result) -> Path | None:
    """Return the path by which another process opened a file, if we can see and use that path."""
    with suppress(OSError):
        for descriptor in Path(f"/proc/{process}/fd").iterdir():
            with suppress(OSError):
                if os.path.samestat(descriptor.stat(), wanted):
                    name = descriptor.readlink()
                    return name if os.path.samestat(name.stat(), wanted) else None
    return None


def fingerprint(source: Path) -> bytes:
    """Return 32 bytes that change with every commit to the database, even within one mtime tick.

    Costs a few `stat` calls and 180 bytes of reads. The value may also change without a commit (a checkpoint,
    or a transaction in progress).
    """
    for suffix in ("-wal", "-shm", "-journal"):
        # Journals come and go. Use a single `stat`, or one that just vanished would count as irregular.
        with suppress(OSError):
            if not stat.S_ISREG(Path(f"{source}{suffix}").stat().st_mode):
                raise ArtifactRefused(f"{source}{suffix} is not a regular file")
    try:
        header = _read_start(source, HEADER_BYTES)
        found = _stat(source)  # The result is stored, so it takes these fields as the kernel gives them.
        parts: list[object] = [found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino]
        parts += [header[24:28], header[92:96]]
    except (OSError, Again) as problem:
        raise ArtifactRefused(f"{source} cannot be read: {getattr(problem, 'strerror', problem)}") from None
    # Ignore the journals' ctime: SQLite running as root changes it even when it only reads.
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
    open_index: Callable[[], int] | None = None,
) -> Copied:
    """Fill `destination` with one committed state of `source`, a path from `real_path`.

    With `gathering`, copy only the changed chunks where possible. `open_index` opens the `-shm`.

    Raises `ArtifactRefused` if the source is not a complete database, `SnapshotPostponed` if a writer would
    be blocked for more than `max_stall` seconds or blocks us for more than `lock_timeout`, and `StoreError`
    on a disk error.
    """
    opener = open_index or (lambda: os.open(f"{source}-shm", os.O_RDONLY | os.O_CLOEXEC))
    return _Copying(source, destination, max_stall, lock_timeout, gathering, tracker, opener).run()


@dataclass(slots=True)
class _Copying:
    """The attempts at one copy."""

    source: Path
    destination: Path
    max_stall: float
    lock_timeout: float
    gathering: Gathering | None
    tracker: WalTracker | None
    open_index: Callable[[], int]
    _waited: float = 0.0

    def run(self) -> Copied:
        gathering, tracker = self.gathering, self.tracker
        started, attempts, misses = time.monotonic(), 0, 0 if tracker is None else tracker.misses
        while True:
            elapsed, wal_mode = time.monotonic() - started, is_in_wal_mode(self.source)
            is_last = attempts >= FREE_ATTEMPTS or elapsed > FREE_SECONDS
            lock, yield_after, is_cheap = _Lock.WRITERS if is_last else _Lock.CHECKPOINTS, None, False
            if gathering and tracker and wal_mode and not (tracker.unwatched or tracker.lost) and can_read():
                is_cheap = bool(gathering.resumable or gathering.before)
                is_cheap = is_cheap and tracker.knows_changes(gathering.resumable)
                is_last = attempts >= FREE_ATTEMPTS and elapsed > FREE_SECONDS
                if tracker.misses - misses < (3 if is_cheap else 2):
                    lock = _Lock.CHECKPOINTS if attempts else _Lock.NOTHING
                    if is_cheap and attempts >= FREE_ATTEMPTS and elapsed > _QUIET_WITHIN:
                        lock = _Lock.WRITERS
                    yield_after = self.max_stall if is_last else min(self.max_stall, _YIELD_SECONDS)
                elif self.source.stat().st_size > self.max_stall * _COMPARED_PER_SECOND:
                    raise PassVoided(f"{self.source} loses its WAL faster than it can be read")
            began = time.monotonic() - self._waited
            try:
                return self._attempt(wal_mode, lock, yield_after, is_cheap)
            except Again as again:
                attempts += 1
                if yield_after is not None and not is_cheap and gathering is not None and gathering.resumable:
                    started += time.monotonic() - self._waited - began  # A pass may take minutes.
                if (is_last or (lock is _Lock.WRITERS and yield_after is None)) and (
                    time.monotonic() - started > self.lock_timeout
                ):
                    raise SnapshotPostponed(f"{self.source} {again}") from None

    def _attempt(self, wal_mode: bool, lock: _Lock, yield_after: float | None, is_cheap: bool) -> Copied:
        """Try once. `yield_after` is None unless the changed pages are tracked."""
        source, destination, gathering, tracker = self.source, self.destination, self.gathering, self.tracker
        suffix, is_tracked = "-wal" if wal_mode else "-journal", yield_after is not None
        beside = Path(f"{destination}{suffix}")
        must_gather = gathering is not None and gathering.room is not None  # A full copy does not fit.
        if must_gather and not can_read():
            raise NoRoom(f"no room for a snapshot of {source}: free as much space as it takes")
        try:
            with ExitStack() as held:
                index = self._index(held, lock) if wal_mode else None
                compares = lock is _Lock.WRITERS and not is_tracked
                if gathering is not None and (compares or not wal_mode or not can_read()):
                    # The destination is overwritten below, so forget what it holds.
                    gathering.there, gathering.resumable = b"", False
                if compares and not must_gather:
                    # Pre-copy without the lock, so that only differences are written while it is held.
                    with _opened(source) as file:
                        _copy_main(file.fileno(), destination, lambda *_: None)
                locked = _locked(source, wal_mode, held, self.lock_timeout) if lock is _Lock.WRITERS else None
                stalls, since = compares and locked is not None, time.monotonic()
                if yield_after is not None and lock is not _Lock.NOTHING:
                    held.enter_context(_yielding(index, locked, yield_after))
                file = locked or held.enter_context(_opened(source))
                before = Signature.of(_stat(file.fileno()))
                if (os.pread(file.fileno(), 1, 19) == b"\2") != wal_mode:
                    raise Again("changes its journal mode")

                def check(done: int, total: int) -> None:
                    if stalls:
                        elapsed = time.monotonic() - since
                        _refuse_long_stall(source, wal_mode, elapsed, done / total, self.max_stall)
                    elif Signature.of(_stat(source)) != before:  # by path, to detect a replaced file
                        raise Again("is written continuously by other programs")

                if not stalls:
                    # A tracked file is on a local disk, so its times are from our clock.
                    tick, age = _timestamp_tick(before), time.time() - before.ctime / 1e9
                    if tick or not is_tracked or age < STILL_SECONDS:
                        self._sleep(tick + STILL_SECONDS)
                    if not wal_mode and lock_owner(file.fileno(), SHARED) is not None:
                        # The lock holder may have written part of a transaction.
                        raise Again("is locked by another program")
                if is_cheap or not is_tracked:  # A tracked pass is of use even if it is disturbed.
                    check(0, 1)
                if tracker is not None:
                    tracker.begin(index)
                to_recover = _copy_journal(Path(f"{source}{suffix}"), beside)
                if must_gather and not wal_mode:
                    # SQLite zeroes the header of a journal that it keeps after a commit.
                    if any(_read_start(beside, 1)):
                        raise Again("has an unfinished transaction in its journal: open it once with SQLite")
                    os.truncate(beside, 0)
                    to_recover = False
                if must_gather and (stalls or not wal_mode):
                    tracker = None
                gathered = must_gather or (gathering is not None and wal_mode and not stalls and can_read())
                if gathered and gathering is not None:
                    try:
                        pages = None if tracker is None else tracker.changed(index, gathering.resumable)
                        _gather(source, file.fileno(), beside, destination, pages, check, gathering, tracker)
                    except NoRoom:
                        raise
                    except (RinggossipError, sqlite3.Error):
                        check(1, 1)  # A concurrent write can cause any error; retry in that case.
                        raise
                else:
                    _copy_main(file.fileno(), destination, check)
                stall = 0.0 if locked is None else min(time.monotonic() - since, yield_after or math.inf)
                # Reopen: a network file system revalidates its cached attributes only on open.
                with _opened(source) as now:
                    if Signature.of(_stat(now.fileno())) != before:
                        raise Again("is written continuously by other programs")
            if to_recover:
                recover(source, destination, beside if wal_mode else None)
        except OSError as problem:
            raise store_error(problem, f"{source} cannot be copied to {destination.parent}") from None
        finally:
            beside.unlink(missing_ok=True)
        return Copied("wal" if wal_mode else "rollback", stall, gathered, self._waited)

    def _index(self, held: ExitStack, lock: _Lock) -> int | None:
        """Return a descriptor of the `-shm`, with which checkpoints are locked out until `held` is closed.

        Returns None if the `-shm` is missing or unreadable; the caller relies on `stat` to detect writes.
        """
        try:
            index = self.open_index()
        except OSError:
            return None
        held.callback(os.close, index)
        held.callback(unlock, index)
        if lock is not _Lock.NOTHING and not try_lock(index, NO_CHECKPOINT):
            self._sleep(STILL_SECONDS)
            raise Again("is in the middle of a long checkpoint")
        return index

    def _sleep(self, seconds: float) -> None:
        self._waited += seconds
        time.sleep(seconds)


@contextmanager
def _yielding(index: int | None, locked: FileIO | None, seconds: float) -> Iterator[None]:
    """Release our locks once a checkpoint has waited for `seconds`, or the database was locked that long."""
    done = threading.Event()

    def watch() -> None:
        since = time.monotonic()
        while not done.wait(STILL_SECONDS) and time.monotonic() < since + seconds:
            if locked is None and (index is None or lock_owner(index, CHECKPOINTER) is None):
                since = time.monotonic()
        if index is not None:
            unlock(index)
        if locked is not None:
            unlock(locked.fileno())

    (watcher := threading.Thread(target=watch)).start()
    try:
        yield
    finally:
        done.set()
        watcher.join()


def _gather(
    source: Path,
    file: int,
    wal: Path,
    destination: Path,
    pages: set[int] | None,
    check: Callable[[int, int], None],
    gathering: Gathering,
    tracker: WalTracker | None,
) -> None:
    """Make one pass. A write to `source` aborts it only if the tracker cannot name the changed pages."""

    def check_unless_followed(done: int, total: int) -> None:
        if tracker is None or not tracker.is_following:
            check(done, total)

    try:
        gathering.gather(source, file, wal, destination, pages, check_unless_followed)
    finally:
        if tracker is not None and gathering.resumable:
            tracker.finish_pass()
    check(1, 1)
    if tracker is not None and not gathering.passes_audit():
        tracker.miss()
        raise Again("was written without its WAL")


def _timestamp_tick(signature: Signature) -> float:
    """Return for how many seconds a write may leave these file times unchanged, beyond `STILL_SECONDS`.

    Some network file systems store whole seconds, and FAT only even ones.
    """
    if signature.mtime % 10**9 or signature.ctime % 10**9:
        return 0.0
    return 1.0 if signature.mtime // 10**9 % 2 else 2.0


def is_in_wal_mode(source: Path) -> bool:
    try:
        header = _read_start(source, HEADER_BYTES)
    except OSError as problem:
        raise ArtifactRefused(f"{source} cannot be read: {problem.strerror}") from None
    if not header:
        raise ArtifactRefused(f"{source} is empty: publish it when something was committed to it")
    if len(header) < HEADER_BYTES or not header.startswith(b"SQLite format 3\0"):
        raise ArtifactRefused(f"{source} {why_not_database(header)}")
    return header[19] == 2


def _opened(source: Path) -> FileIO:
    try:
        return source.open("rb", buffering=0)
    except FileNotFoundError:
        raise Again("was moved away") from None
    except OSError as problem:
        raise ArtifactRefused(f"{source} cannot be read: {problem.strerror}") from None


def _stat(file: Path | int) -> os.stat_result:
    try:
        return os.stat(file)  # noqa: PTH116  A name or a descriptor.
    except FileNotFoundError:
        raise Again("was moved away") from None


def _locked(source: Path, wal_mode: bool, held: ExitStack, timeout: float) -> FileIO | None:
    """Lock the database file against writers; return None if a WAL database stays in use.

    In rollback mode this is a shared lock, so others can still read. In WAL mode readers also write when they
    open and close the database, so an exclusive lock is taken while no connection is open.
    """
    try:
        file = held.enter_context(source.open("r+b" if wal_mode else "rb", buffering=0))
    except OSError:
        return None
    kind = fcntl.F_WRLCK if wal_mode else fcntl.F_RDLCK
    give_up = time.monotonic() + (min(timeout, BETWEEN_TWO_SECONDS) if wal_mode else timeout)
    while True:
        # A writer that holds PENDING is waiting for readers to finish, and admits no new ones.
        is_locked = try_lock(file.fileno(), PENDING) and try_lock(file.fileno(), SHARED, kind)
        unlock(file.fileno(), PENDING)
        if is_locked:
            return file
        if time.monotonic() > give_up:
            if wal_mode:
                return None
            raise Again("is locked by another program")
        time.sleep(0.001)


def _refuse_long_stall(source: Path, wal_mode: bool, elapsed: float, share: float, limit: float) -> None:
    """Give up as soon as it is clear that a writer would wait longer than `limit` seconds."""
    needed = elapsed / share if share else elapsed
    # The first steps may hit a cold cache, so trust the projection only after a tenth of the limit.
    if elapsed > limit or (elapsed > limit / 10 and needed > limit):
        advice = (
            "keep it open between two games, or share it with `hold`"
            if wal_mode
            else "switch it to PRAGMA journal_mode=WAL"
        )
        raise SnapshotPostponed(
            f"a snapshot of {source} would block its writer for about {needed:.1f} s, "
            f"{limit:g} s are allowed: {advice}, which never blocks"
        )


def _copy_journal(side: Path, copy: Path) -> bool:
    """Copy one generation of a WAL or journal to `copy`; return False if it is empty or missing."""
    with copy.open("wb", buffering=0) as writing:
        try:
            file = side.open("rb", buffering=0)
        except FileNotFoundError:
            return False
        except OSError as problem:
            raise ArtifactRefused(
                f"{side} cannot be read: {problem.strerror}; it may contain the newest games"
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
                # A reset rewrites the header or truncates the file, so an equal header means one generation.
                if os.pread(file.fileno(), WAL_HEADER_BYTES, 0) == header:
                    return True
    raise Again("resets its WAL faster than it can be copied")


def _copy_main(file: int, destination: Path, check: Callable[[int, int], None]) -> None:
    """Copy the open database file to `destination`, rewriting only what differs from an earlier copy.

    Reading both files takes half as long as writing one, and a busy disk delays only writes.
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


def _read_start(path: Path, length: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        return file.read(length)
