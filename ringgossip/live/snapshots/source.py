"""Copy one committed state of a database without disturbing the programs that use it.

Runs only in the snapshot helper process: it opens databases as plain files, and closing them would drop the
POSIX locks of a process that also has them open in SQLite.

A copy is a committed state if the database file was not written during the copy, and its WAL or rollback
journal is copied too. SQLite then recovers our copy as it would after a crash. An incremental copy reads the
WAL in place instead (`state.py`). Writers are therefore normally not blocked:

| database | how the main file is kept stable |
|---|---|
| WAL mode, in use | a read lock in the `-shm`: checkpoints wait; commits and closing do not |
| WAL mode, closed; rollback mode | no lock: `stat`, or with coarse times a hash, before and after |
| WAL mode, tracked on a private volume | as above, but events show the writes that coarse times hide |
| rollback mode, in a long transaction | it need not be: our copy is rolled back (`journal.py`) |

A write does not void the copy of a database whose changed pages are tracked: the next attempt reads only
those (`delta_writer.py`). Its first attempt therefore takes no lock, and later ones release theirs when a
program has waited for half a second.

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
from io import FileIO
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds.games import HEADER_BYTES
from ringgossip.content.kinds.jsonl import why_not_database
from ringgossip.errors import ArtifactRefused, RinggossipError, SnapshotPostponed
from ringgossip.live.snapshots import wal
from ringgossip.live.snapshots.changed_pages import WalTracker
from ringgossip.live.snapshots.coarse_times import MAX_COMPARED_BYTES, content_hash, seconds_in_doubt
from ringgossip.live.snapshots.delta_writer import DeltaWriter
from ringgossip.live.snapshots.helper import PassVoided
from ringgossip.live.snapshots.journal import open_transaction
from ringgossip.live.snapshots.methods import (
    FREE_ATTEMPTS,
    Attempt,
    Locking,
    LockOut,
    Method,
    Situation,
    Tracking,
    choose_attempt,
)
from ringgossip.live.snapshots.reader import can_read
from ringgossip.live.snapshots.standalone import recover
from ringgossip.live.snapshots.state import CommittedState
from ringgossip.storage.files.disk import (
    NoRoom,
    Signature,
    bypass_cache,
    copy_range,
    read_at,
    read_bytes,
    store_error,
)
from ringgossip.storage.files.sqlite_locks import (
    CHECKPOINTER,
    NO_CHECKPOINT,
    PENDING,
    SHARED,
    is_index_live,
    lock_owner,
    try_lock,
    unlock,
)
from ringgossip.storage.published.reading import PassNotDue

# Longer than the granularity of file timestamps (at most 10 ms), so a later write changes the mtime.
STILL_SECONDS: Final = 0.02
BETWEEN_TWO_SECONDS: Final = 0.2  # how long to wait for a moment when no program has a WAL database open
STEP_BYTES: Final = 1 << 20
_CHECKPOINT_SECONDS: Final = 0.5  # how long to wait for the first event of a checkpoint, or for its end


class RetryLater(Exception):
    """The database cannot be copied right now. The message continues a sentence that starts with its path."""


@dataclass(frozen=True, slots=True)
class Copied:
    """How a copy was made; `writer_stall` is the seconds for which writers were blocked."""

    writer_stall: float
    gathered: bool = False  # Only the changed chunks were copied.
    waited: float = 0.0  # seconds spent waiting for a moment without writes


def real_path(path: Path) -> Path:
    """Return the database path next to which SQLite keeps its `-wal`, `-shm` or `-journal`.

    SQLite follows symlinks. With a hard link or a bind mount the file has two names, and only the one that
    was opened has the journals. The process that holds the lock is then looked up in `/proc` to find that
    name.
    """
    if os.path.exists(resolved := path.resolve()):  # noqa: PTH110  Only `/proc` leads to a deleted file.
        path = resolved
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


def _may_be_half_written(database: Path, fd: int) -> bool:
    """Return whether a writer in rollback mode may have put part of a transaction into the main file."""
    writer = lock_owner(fd, SHARED)
    if writer is None:
        return False
    with suppress(OSError), _open_uncached(Path(f"{database}-journal")) as journal:
        # With `journal_mode=OFF` or `MEMORY`, the file is a leftover.
        return _has_header(journal) or _name_at(writer, os.fstat(journal.fileno())) is None
    return True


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
        if seconds_in_doubt(Signature.of(found)):  # A checkpoint may change neither the size nor the header.
            parts.append(os.urandom(16))
    except (OSError, RetryLater) as problem:
        raise ArtifactRefused(f"{source} cannot be read: {getattr(problem, 'strerror', problem)}") from None
    # Ignore the journals' ctime: SQLite running as root changes it even when it only reads.
    for suffix, length in (("-wal", wal.HEADER_BYTES), ("-shm", wal.INDEX_HEADER_BYTES)):
        try:
            beside = Path(f"{source}{suffix}")
            found = beside.stat()
            start = _read_start(beside, length) if suffix == "-wal" else _index_start(source, length)
            parts += [found.st_size, found.st_ino, start]
            if suffix == "-wal":
                parts.append(found.st_mtime_ns)
        except OSError:
            parts.append(None)
    # The last step of a commit changes only the rollback journal.
    return hash_bytes(repr(parts).encode() + open_transaction(source))


def copy_database(
    source: Path,
    destination: Path,
    max_stall: float,
    lock_timeout: float,
    delta_writer: DeltaWriter | None = None,
    tracker: WalTracker | None = None,
    open_index: Callable[[], int] | None = None,
    stray_wal: str = "",
) -> Copied:
    """Fill `destination` with one committed state of `source`, a path from `real_path`.

    With `delta_writer`, copy only the changed chunks where possible. `open_index` opens the `-shm`.
    A full copy takes a `stray_wal` instead of the WAL beside `source`.

    Raises `ArtifactRefused` if the source is not a complete database, `SnapshotPostponed` if a writer would
    be blocked for more than `max_stall` seconds or blocks us for more than `lock_timeout`, and `StoreError`
    on a disk error.
    """
    return _Copying(
        source=source,
        destination=destination,
        max_stall=max_stall,
        lock_timeout=lock_timeout,
        delta_writer=delta_writer,
        tracker=tracker,
        open_index=open_index or (lambda: wal.open_index(source)),
        wal_path=Path(stray_wal or f"{source}-wal"),
    ).run()


@dataclass(frozen=True, slots=True, kw_only=True)
class _OpenDatabase:
    """The database during one attempt."""

    path: Path
    fd: int
    index: int | None  # a descriptor of its `-shm`
    wal_mode: bool
    signature: Signature
    opened_at: float
    is_locked: bool  # against writers, at least at first
    blocks_writers: bool  # until the attempt ends
    max_stall: float

    def check(self, done: int, total: int) -> None:
        """Raise if the attempt, which has `done` this much of its `total` work, cannot succeed."""
        if self.blocks_writers:
            elapsed = time.monotonic() - self.opened_at
            _refuse_long_stall(self.path, self.wal_mode, elapsed, done / total, self.max_stall)
        elif Signature.of(_stat(self.path)) != self.signature:  # by path, to detect a replaced file
            raise RetryLater("is written continuously by other programs")

    def require_unchanged(self, content: bytes) -> None:
        # Reopen: a network file system revalidates its cached attributes only on open.
        with _opened(self.path) as file:
            has_same_times = Signature.of(_stat(file.fileno())) == self.signature
            if not has_same_times or (content and content_hash(file.fileno()) != content):
                raise RetryLater("is written continuously by other programs")


class _Copying:
    """The attempts at one copy."""

    def __init__(
        self,
        *,
        source: Path,
        destination: Path,
        max_stall: float,
        lock_timeout: float,
        delta_writer: DeltaWriter | None,
        tracker: WalTracker | None,
        open_index: Callable[[], int],
        wal_path: Path,
    ) -> None:
        self._source = source
        self._size = source.stat().st_size
        self._destination = destination
        self._max_stall = max_stall
        self._lock_timeout = lock_timeout
        self._delta_writer = delta_writer
        self._tracker = tracker
        self._open_index = open_index
        self._wal_path = wal_path
        self._earlier_misses = 0 if tracker is None else tracker.misses
        self._waited = 0.0
        self._events_suffice = True  # on a volume, to show that the main file was not written
        self._uses_events = False  # instead of file times, in the current attempt
        self._transaction = open_transaction(source)

    def run(self) -> Copied:
        started = time.monotonic()
        failures = 0
        while True:
            situation = self._situation(failures, time.monotonic() - started)
            attempt = choose_attempt(situation)
            if attempt is None:
                raise PassVoided(f"{self._source} loses its WAL faster than it can be read")
            began = self._working_time()
            try:
                return self._attempt(situation.wal_mode, attempt)
            except OSError as problem:
                what = f"{self._source} cannot be copied to {self._destination.parent}"
                raise store_error(problem, what) from None
            except RetryLater as again:
                failures += 1
                can_resume = self._delta_writer and self._delta_writer.resumable
                if attempt.tracking is Tracking.FROM_NOW and can_resume:
                    started += self._working_time() - began  # A pass may take minutes, and was not in vain.
                if attempt.locking.is_last_resort and time.monotonic() - started > self._lock_timeout:
                    raise SnapshotPostponed(f"{self._source} {again}") from None

    def _situation(self, failures: int, elapsed: float) -> Situation:
        return Situation(
            size=self._size,
            wal_mode=is_in_wal_mode(self._source),
            wants_changes=self._delta_writer is not None,
            copy_fits=self._delta_writer is None or self._delta_writer.room is None,
            can_query=can_read(),
            max_stall=self._max_stall,
            tracking=self._tracking(),
            misses=0 if self._tracker is None else self._tracker.misses - self._earlier_misses,
            failures=failures,
            elapsed=elapsed,
            in_transaction=self._is_same_transaction(),
        )

    def _is_same_transaction(self) -> bool:
        return bool(self._transaction) and open_transaction(self._source) == self._transaction

    def _tracking(self) -> Tracking:
        delta_writer = self._delta_writer
        tracker = self._tracker
        if delta_writer is None or tracker is None or not tracker.is_watching:
            return Tracking.NONE
        has_hashes = delta_writer.resumable or bool(delta_writer.before)
        is_complete = has_hashes and tracker.knows_changes(delta_writer.resumable)
        return Tracking.COMPLETE if is_complete else Tracking.FROM_NOW

    def _attempt(self, wal_mode: bool, attempt: Attempt) -> Copied:
        """Try once; raise `RetryLater` if a writer interferes."""
        if attempt.method is Method.ROLLED_BACK_COPY:
            return self._copy_and_roll_back()
        locking = attempt.locking
        suffix = "-wal" if wal_mode else "-journal"
        journal = Path(f"{self._destination}{suffix}")
        try:
            with ExitStack() as held:
                index = self._index(held, locking.lock_out) if wal_mode else None
                self._prepare(attempt.method)
                database = self._open(held, index, wal_mode, locking)
                content = self._begin(database, attempt.tracking)
                needs_recovery = False
                method = attempt.method if database.blocks_writers else attempt.unlocked_method
                match method:
                    case Method.CHANGED_PAGES:
                        self._gather(held, database, self._tracker)
                    case Method.ALL_CHUNKS:
                        self._gather(held, database, None)
                    case _:
                        original = self._wal_path if wal_mode else Path(f"{self._source}-journal")
                        needs_recovery = _copy_journal(original, journal)
                        _copy_main(database.fd, self._destination, database.check)
                locked_for = time.monotonic() - database.opened_at if database.is_locked else 0.0
                database.require_unchanged(content)
            if needs_recovery:
                recover(self._source, self._destination, journal if wal_mode else None)
        finally:
            journal.unlink(missing_ok=True)
        return Copied(
            writer_stall=min(locked_for, locking.yield_after or math.inf),
            gathered=method in (Method.CHANGED_PAGES, Method.ALL_CHUNKS),
            waited=self._waited,
        )

    def _copy_and_roll_back(self) -> Copied:
        def check(*_progress: int) -> None:
            if not self._is_same_transaction():
                raise RetryLater("is written continuously by other programs")

        self._prepare(Method.ROLLED_BACK_COPY)
        if self._tracker is not None:
            self._tracker.begin(None)
        journal = Path(f"{self._destination}-journal")
        try:
            with _opened(self._source) as file:
                _copy_main(file.fileno(), self._destination, check)
            _copy_journal(Path(f"{self._source}-journal"), journal)
            check()
            recover(self._source, self._destination, None)
        finally:
            journal.unlink(missing_ok=True)
        return Copied(writer_stall=0.0, waited=self._waited)

    def _prepare(self, method: Method) -> None:
        """Do the part of a method that comes before writers are locked out."""
        if method is Method.NO_ROOM:
            raise NoRoom(f"no room for a snapshot of {self._source}: free as much space as it takes")
        if method is not Method.CHANGED_PAGES and self._delta_writer is not None:
            if not self._delta_writer.may_pass:
                raise PassNotDue(f"all of {self._source} has to be read")
            self._delta_writer.forget_target()
        if method is Method.LOCKED_COMPARISON:
            with _opened(self._source) as file:
                _copy_main(file.fileno(), self._destination, lambda *_: None)

    def _open(self, held: ExitStack, index: int | None, wal_mode: bool, locking: Locking) -> _OpenDatabase:
        """Open and lock the main file until `held` is closed."""
        locked = None
        if locking.lock_out is LockOut.WRITERS:
            locked = _locked(self._source, wal_mode, held, self._lock_timeout)
        opened_at = time.monotonic()
        if locking.yield_after is not None and locking.lock_out is not LockOut.NOTHING:
            held.enter_context(_yielding(index, locked, locking.yield_after))
        file = locked or held.enter_context(_opened(self._source))
        signature = Signature.of(_stat(file.fileno()))
        if (os.pread(file.fileno(), 1, 19) == b"\2") != wal_mode:
            raise RetryLater("changes its journal mode")
        return _OpenDatabase(
            path=self._source,
            fd=file.fileno(),
            index=index,
            wal_mode=wal_mode,
            signature=signature,
            opened_at=opened_at,
            is_locked=locked is not None,
            blocks_writers=locked is not None and locking.blocks_writers,
            max_stall=self._max_stall,
        )

    def _begin(self, database: _OpenDatabase, tracking: Tracking) -> bytes:
        """Make sure that each write from now on shows: in the tracker, and in times or the returned hash."""
        content = b""
        is_on_volume = self._tracker is not None and self._tracker.is_on_volume
        self._uses_events = is_on_volume and self._events_suffice and tracking is not Tracking.NONE
        if not database.blocks_writers and not self._uses_events:
            tick = seconds_in_doubt(database.signature)
            age = time.time() - database.signature.ctime / 1e9
            if tick and self._size <= MAX_COMPARED_BYTES:
                content = content_hash(database.fd)  # A worker that commits each second never leaves a gap.
            # Only a tracked file on a local disk is known to have times from our clock.
            elif tick or is_on_volume or tracking is Tracking.NONE or age < STILL_SECONDS:
                self._sleep(tick + STILL_SECONDS)
            if not database.wal_mode and _may_be_half_written(database.path, database.fd):
                raise RetryLater("is locked by another program")
        if tracking is not Tracking.FROM_NOW:
            database.check(0, 1)
        if self._tracker is not None:
            self._tracker.begin(database.index)
        return content

    def _gather(self, held: ExitStack, database: _OpenDatabase, tracker: WalTracker | None) -> None:
        """Make one pass. A write aborts it only if `tracker` cannot name the changed pages."""
        delta_writer = self._delta_writer
        assert delta_writer is not None

        def check_unless_followed(done: int, total: int) -> None:
            if tracker is None or not tracker.is_following:
                database.check(done, total)

        commits = _read_commits(held, database, delta_writer.commits)
        pages = None if tracker is None else tracker.changed(database.index, delta_writer.resumable)
        with _retried_if_disturbed(database, commits, tracker, self._require_no_write_event):
            state = CommittedState(self._source, database.fd, commits)
            try:
                delta_writer.gather(state, self._destination, pages, check_unless_followed)
            finally:
                if tracker is not None and delta_writer.resumable:
                    tracker.finish_pass()
        if tracker is not None and not delta_writer.passes_audit():
            tracker.miss()
            raise RetryLater("was written without its WAL")

    def _require_no_write_event(self, database: _OpenDatabase) -> None:
        """On a private volume, raise `RetryLater` if the main file may have been written during the pass.

        An event comes only after its write, so the pass may have read a checkpoint's first page without one.
        That matters if the page is of a later commit. A checkpoint holds its lock until its events are
        queued, so look at the lock first and at the events second.
        """
        tracker = self._tracker
        if tracker is None or not (self._uses_events or tracker.is_on_volume):
            return
        give_up = time.monotonic() + _CHECKPOINT_SECONDS
        while True:
            is_locked = self._uses_events and _may_be_checkpointing(database)
            if tracker.was_written(database.index):
                raise RetryLater("is written continuously by other programs")
            if not is_locked or not tracker.has_new_frames:
                return
            if time.monotonic() > give_up:
                self._events_suffice = False  # With `locking_mode=EXCLUSIVE`, the lock stays.
                raise RetryLater("is locked by another program")
            self._sleep(STILL_SECONDS)

    def _index(self, held: ExitStack, lock_out: LockOut) -> int | None:
        """Return a descriptor of the `-shm`, with which checkpoints are locked out until `held` is closed.

        Returns None if the `-shm` is missing or unreadable; the caller relies on `stat` to detect writes.
        """
        try:
            index = self._open_index()
        except OSError:
            return None
        held.callback(os.close, index)
        held.callback(unlock, index)
        if lock_out is LockOut.NOTHING:
            return index
        if not try_lock(index, NO_CHECKPOINT):
            self._sleep(STILL_SECONDS)
            raise RetryLater("is in the middle of a long checkpoint")
        return index

    def _sleep(self, seconds: float) -> None:
        self._waited += seconds
        time.sleep(seconds)

    def _working_time(self) -> float:
        """Read a clock that stands still during `_sleep`."""
        return time.monotonic() - self._waited


def _may_be_checkpointing(database: _OpenDatabase) -> bool:
    """Return whether a program holds a lock under which SQLite writes the main file."""
    if lock_owner(database.fd, SHARED) is not None:
        return True
    try:  # A connection may have created the `-shm` since the attempt began.
        with FileIO(wal.open_index(database.path)) as index:
            return lock_owner(index.fileno(), NO_CHECKPOINT) is not None
    except OSError as problem:
        return not isinstance(problem, FileNotFoundError)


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

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        yield
    finally:
        done.set()
        watcher.join()


def _read_commits(held: ExitStack, database: _OpenDatabase, reader: wal.CommitReader) -> wal.Commits | None:
    """Return the commits that are in the WAL, which stays open until `held` is closed."""
    journal = _open_journal(Path(f"{database.path}{'-wal' if database.wal_mode else '-journal'}"))
    if journal is None:
        return None
    held.enter_context(journal)
    if not database.wal_mode:
        if _has_header(journal):
            raise RetryLater("has an unfinished transaction in its journal: open it once with SQLite")
        return None
    index = database.index
    for _attempt in range(FREE_ATTEMPTS):
        end = wal.read_position(index) if index is not None and is_index_live(index) else None
        generation = wal.Generation(journal.fileno())
        commits = reader.read(generation, end)
        if generation.is_current():
            return commits
    raise RetryLater("resets its WAL faster than it can be read")


@contextmanager
def _retried_if_disturbed(
    database: _OpenDatabase,
    commits: wal.Commits | None,
    tracker: WalTracker | None,
    check_events: Callable[[_OpenDatabase], None],
) -> Iterator[None]:
    """Raise `RetryLater` if the block may not have seen one state, even in place of a resulting error."""

    def require_undisturbed() -> None:
        doubtful = set() if commits is None else commits.doubtful_pages()
        if doubtful:
            if tracker is not None:
                tracker.doubt(doubtful)
            raise RetryLater("overwrites its WAL faster than it can be read")
        database.check(1, 1)
        check_events(database)

    try:
        yield
    except NoRoom, PassNotDue:
        raise
    except RinggossipError, sqlite3.Error:
        require_undisturbed()
        raise
    require_undisturbed()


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
        raise RetryLater("was moved away") from None
    except OSError as problem:
        raise ArtifactRefused(f"{source} cannot be read: {problem.strerror}") from None


def _stat(file: Path | int) -> os.stat_result:
    try:
        return os.stat(file)  # noqa: PTH116  A name or a descriptor.
    except FileNotFoundError:
        raise RetryLater("was moved away") from None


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
            raise RetryLater("is locked by another program")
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


def _open_uncached(path: Path) -> FileIO:
    file = path.open("rb", buffering=0)
    bypass_cache(file.fileno())
    return file


def _has_header(journal: FileIO) -> bool:
    """SQLite zeroes the header of a journal that it keeps after a commit."""
    return any(read_bytes(journal.fileno(), 1, 0))


def _open_journal(path: Path) -> FileIO | None:
    try:
        return _open_uncached(path)
    except FileNotFoundError:
        return None
    except OSError as problem:
        raise ArtifactRefused(
            f"{path} cannot be read: {problem.strerror}; it may contain the newest games"
        ) from None


def _copy_journal(side: Path, copy: Path) -> bool:
    """Copy one generation of a WAL or journal to `copy`; return False if it is empty or missing."""
    with copy.open("wb", buffering=0) as writing:
        file = _open_journal(side)
        if file is None:
            return False
        with file:
            for _attempt in range(FREE_ATTEMPTS):
                header = read_bytes(file.fileno(), wal.HEADER_BYTES, 0)
                if not header:
                    return False
                os.ftruncate(writing.fileno(), 0)
                length = os.fstat(file.fileno()).st_size
                if copy.name.endswith("-wal"):
                    length = min(length, wal.Generation(file.fileno()).length_in_use())
                copy_range(file.fileno(), 0, length, writing.fileno(), 0)
                # A reset rewrites the header or truncates the file, so an equal header means one generation.
                if read_bytes(file.fileno(), wal.HEADER_BYTES, 0) == header:
                    return True
    raise RetryLater("resets its WAL faster than it can be copied")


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


def _index_start(database: Path, length: int) -> bytes:
    """Read the start of the `-shm`. That is written through a mapping, so the page cache is the truth."""
    with FileIO(wal.open_index(database)) as index:
        return read_bytes(index.fileno(), length, 0)


def _read_start(path: Path, length: int) -> bytes:
    with path.open("rb", buffering=0) as file:
        bypass_cache(file.fileno())
        return read_bytes(file.fileno(), length, 0)
