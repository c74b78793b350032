"""The connection to index.db, used by one thread at a time, with group commit.

Writes are queued and share one transaction, and therefore one fsync (WAL with synchronous=FULL). A thread
that needs a result drains the queue itself, because a handoff to another thread costs more than most queries.
A background thread commits the remaining writes shortly afterwards. A failed operation rolls back only its
own changes.

On a busy disk one commit follows another, and each holds the connection for a whole fsync. So only one thread
at a time tries to commit, and the others return as soon as their own writes are durable. After a slow commit
that has held up a read, the next one pauses. A job with ten reads would otherwise wait for ten commits.

The locking mode is exclusive, which needs no shared memory, so the index also works on NFS.
"""

import contextlib
import errno
import os
import sqlite3
import tempfile
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final, cast

from ringgossip._base.durable import SQLITE_FULL_SYNC
from ringgossip._base.migrations import migrate
from ringgossip._base.paths import exists
from ringgossip._base.sqlite_errors import SQLITE_DAMAGE, sqlite_code
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.index.migrations import FORMAT_NUMBER, MIGRATIONS

_APPLICATION: Final = 0x52474F53  # SQLite application_id; distinguishes the index from a user's database
_EXCLUSIVE: Final = "PRAGMA locking_mode=EXCLUSIVE"
_QUEUE: Final = 4096
# A version has rows in seven B-trees that are keyed by hashes, and its commit rewrites a page of each.
_PAGE_BYTES: Final = 1024
_CHECKPOINT_BYTES: Final = 8 << 20
_COMMIT_DELAY: Final = 0.05  # commit delay for writes that no caller waits for
_SLOW_COMMIT: Final = 0.02  # seconds
_READ_PAUSE_SHARE: Final = 0.25  # of a slow commit's duration
_MAX_READ_PAUSE: Final = 0.05  # seconds
_TIMED_COMMITS: Final = 5  # Their median hides a checkpoint, which takes several syncs.
_CHECK_UP_TO: Final = 256 * 2**20  # Larger indexes skip the startup check, which reads everything.


class IndexDamaged(Exception):
    """The index file is unusable and must be moved aside and recreated."""


class IndexBroken(StoreError):
    """Corruption was found while the index was in use; the next start checks the whole file."""


class Pending[T]:
    """A queued index operation and its eventual result."""

    __slots__ = ("__weakref__", "_commit", "answer", "done", "problem", "work")

    def __init__(self, work: Callable[[sqlite3.Connection], T], commit: Callable[[Pending[T]], None]) -> None:
        self.work = work
        self._commit = commit
        self.answer: T | None = None
        self.problem: Exception | None = None
        self.done = False

    def result(self) -> T:
        """Wait for the commit and return the result; raises `StoreError` on a disk error."""
        if not self.done:
            self._commit(self)
        if self.problem is not None:
            raise self.problem
        return cast(T, self.answer)


class Index:
    """The database and its queue. Thread-safe."""

    def __init__(self, connection: sqlite3.Connection, born: bool, path: Path) -> None:
        self.born = born
        self._suspect = _suspect(path)
        self._path = path
        self._connection = connection
        self._has_failed = False
        self._queue: deque[Pending[Any]] = deque()
        self._uncommitted: list[Pending[Any]] = []
        self._connection_lock = threading.Lock()  # held by the thread that uses the connection
        self._commit_ended = threading.Condition()
        self._is_committing = False
        self._changes_before = 0  # the connection's count of changed rows when the transaction began
        self._sync_began: float | None = None
        self._has_held_up_read = False  # the running commit
        self._paused_until = 0.0
        self._sync_times: tuple[float, ...] = (0.0,)
        self._closing = threading.Lock()
        self._closed, self._written = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, name="ringgossip index", daemon=True)
        self._thread.start()

    @classmethod
    def open(cls, path: Path, store: bytes) -> Index:
        """Open the index, or create one with the store id `store`.

        Raises `IndexDamaged`, or `StoreError` for a disk error or an unsupported format.
        """
        # Create the file with mode 0600 to keep names and metadata private; the WAL inherits the mode.
        with contextlib.suppress(OSError):  # SQLite reports the error more clearly below.
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        connection = sqlite3.connect(path, timeout=1.0, isolation_level=None, check_same_thread=False)
        try:
            born = _prepare(connection, path, store)
        except sqlite3.DatabaseError as problem:
            connection.close()
            code = sqlite_code(problem)
            if code in SQLITE_DAMAGE or "no such table" in str(problem):
                raise IndexDamaged(str(problem)) from None
            raise explain(problem, path) from None
        except BaseException:
            connection.close()
            raise
        return cls(connection, born, path)

    def call[T](self, work: Callable[[sqlite3.Connection], T]) -> Pending[T]:
        """Queue `work` to run before any later operation. It may be rolled back and run again."""
        pending = self._put(work)
        if len(self._queue) > _QUEUE:
            self._commit()
        elif not self._written.is_set():
            self._written.set()
        return pending

    def ask[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run `work` and wait for its commit; raises `StoreError` on a disk error."""
        return self._put(work).result()

    def read[T](self, work: Callable[[sqlite3.Connection], T], *, stale: bool = False) -> T:
        """Run read-only `work` without waiting for a sync. With `stale`, skip the queued writes."""
        if self._sync_began is not None:
            self._has_held_up_read = True
        with self._connection_lock:
            self._require_open()
            if not stale:
                self._perform()
            try:
                self._reopen_after_failure()
                return work(self._connection)
            except sqlite3.Error as problem:
                if self._has_failed or not self._connection.in_transaction:
                    self._end(problem)  # SQLite has rolled back the uncommitted writes.
                raise self._explained(problem) from None

    def sync_seconds(self) -> float:
        """Return how long a sync takes now, judged by the latest commits. Never blocks."""
        began = self._sync_began
        running = 0.0 if began is None else monotonic() - began
        times = sorted(self._sync_times)
        return max(running, times[len(times) // 2])

    def close(self) -> None:
        """Commit the queued operations and close the file."""
        with self._closing:
            if self._closed.is_set():
                return
            self._closed.set()
        self._written.set()
        self._thread.join()
        self._commit()
        with self._connection_lock, contextlib.suppress(sqlite3.Error):
            self._connection.close()

    def _require_open(self) -> None:
        if self._closed.is_set():
            raise StoreError("the store was closed")

    def _put[T](self, work: Callable[[sqlite3.Connection], T]) -> Pending[T]:
        pending = Pending(work, self._commit)
        with self._closing:
            self._require_open()
            self._queue.append(pending)
        return pending

    def _run(self) -> None:
        while not self._closed.is_set() and self._written.wait() and not self._closed.wait(_COMMIT_DELAY):
            self._written.clear()
            self._commit()

    def _commit(self, awaited: Pending[Any] | None = None) -> None:
        """Commit the queued operations, unless another thread's commit completes `awaited` first."""
        with self._commit_ended:
            while self._is_committing:
                self._commit_ended.wait()
                if awaited is not None and awaited.done:
                    return
            self._is_committing = True
        try:
            if (pause := self._paused_until - monotonic()) > 0:
                sleep(pause)
            self._commit_queued()
        finally:
            with self._commit_ended:
                self._is_committing = False
                self._commit_ended.notify_all()

    def _commit_queued(self) -> None:
        with self._connection_lock:
            self._perform()
            if self._uncommitted:
                try:
                    self._commit_timed()
                except sqlite3.Error as problem:
                    self._overwrite_refused_commit()
                    self._end(problem)
                else:
                    self._end(None)

    def _overwrite_refused_commit(self) -> None:
        """Keep a transaction whose sync has failed from returning, after a crash or when we reopen the file.

        This connection has dropped it, but its frames are still in the WAL, where recovery would accept them.
        The next commit is written over them, even if its own sync fails. So commit one that changes nothing.
        """
        with contextlib.suppress(sqlite3.Error):
            if self._connection.in_transaction:
                self._connection.execute("ROLLBACK")
            self._connection.execute(f"PRAGMA application_id={_APPLICATION}")

    def _commit_timed(self) -> None:
        has_written = self._connection.total_changes != self._changes_before  # Otherwise there is no sync.
        self._has_held_up_read = False
        began = self._sync_began = monotonic()
        try:
            self._connection.execute("COMMIT")
        finally:
            self._sync_began = None
        seconds = monotonic() - began
        if has_written:
            self._sync_times = (*self._sync_times, seconds)[-_TIMED_COMMITS:]
        if self._has_held_up_read and seconds >= _SLOW_COMMIT:
            self._paused_until = monotonic() + min(_MAX_READ_PAUSE, _READ_PAUSE_SHARE * seconds)

    def _perform(self) -> None:
        """Run the queued operations in the open transaction, or in a new one.

        A savepoint costs more than most operations, so they share one; after a failure each is retried alone.
        """
        batch = [self._queue.popleft() for _ in range(len(self._queue))]
        if batch and not self._attempt(batch):
            for pending in batch:
                self._attempt([pending])

    def _attempt(self, batch: list[Pending[Any]]) -> bool:
        """Run a batch atomically; return False if it has several operations and one failed."""
        try:
            self._reopen_after_failure()
            connection = self._connection
            if not connection.in_transaction:
                connection.execute("BEGIN")
                self._changes_before = connection.total_changes
            connection.execute("SAVEPOINT work")
            failure = None
            try:
                for pending in batch:
                    pending.answer = pending.work(connection)
            except Exception as problem:
                # A full disk aborts the whole transaction, so none of its writes survive.
                if not connection.in_transaction:
                    raise
                connection.execute("ROLLBACK TO work")
                failure = problem
            connection.execute("RELEASE work")
        except Exception as problem:
            self._end(problem)
            failure = problem
        if failure is not None:
            if len(batch) > 1:
                return False
            batch[0].problem = self._explained(failure)
        self._uncommitted += batch
        if self._has_failed or not self._connection.in_transaction:
            self._end(failure)
        return True

    def _reopen_after_failure(self) -> None:
        """MooseFS repeats a write error until the file is closed, even after its quota was raised."""
        if self._has_failed:
            self._connection.close()
            uri = f"{self._path.absolute().as_uri()}?mode=rw"
            self._connection = sqlite3.connect(
                uri, uri=True, timeout=1.0, isolation_level=None, check_same_thread=False
            )
            self._connection.execute(_EXCLUSIVE)
            _configure(self._connection)
            self._has_failed = False

    def _end(self, problem: Exception | None) -> None:
        """Complete the uncommitted operations: successfully, or by rolling back with `problem`."""
        if problem is not None:
            with contextlib.suppress(sqlite3.Error):
                self._connection.execute("ROLLBACK")
            self._has_failed |= sqlite_code(problem) == "SQLITE_IOERR"
        for pending in self._uncommitted:
            if problem is not None and pending.problem is None:
                pending.problem = self._explained(problem)
            pending.done = True
        self._uncommitted.clear()

    def _explained(self, problem: Exception) -> Exception:
        reason = explain(problem)
        if isinstance(reason, IndexBroken):
            with contextlib.suppress(OSError):
                self._suspect.touch(mode=0o600)
        return reason


def _suspect(path: Path) -> Path:
    """Return the path of the marker file that records corruption found in this index."""
    return Path(f"{path}.suspect")


def is_index(path: Path) -> bool:
    """Return whether the file has the header of a ringgossip index, without opening it in SQLite."""
    try:
        with path.open("rb") as file:
            header = file.read(72)
    except OSError:
        return False
    return header[:15] == b"SQLite format 3" and header[68:] == _APPLICATION.to_bytes(4, "big")


def _is_over_quota(folder: Path) -> bool:
    """SQLite reports EDQUOT as any other I/O error, so try a write of our own."""
    try:
        with tempfile.NamedTemporaryFile(dir=folder) as probe:
            probe.write(bytes(1 << 16))
    except OSError as error:
        return error.errno == errno.EDQUOT
    return False


def explain(problem: Exception, path: Path | None = None) -> Exception:
    """Convert an SQLite error to a `StoreError` with a clear message; return other errors unchanged."""
    if not isinstance(problem, sqlite3.Error):
        return problem
    code = sqlite_code(problem)
    what = f"the index {path}" if path is not None else "the index"
    if code == "SQLITE_IOERR" and path is not None and _is_over_quota(path.parent):
        return NoRoom(f"{what} cannot be written: the quota is used up; free some space or raise it")
    if code == "SQLITE_FULL":
        return NoRoom(f"{what} cannot be written: the disk is full; free some space")
    if code in SQLITE_DAMAGE:
        return IndexBroken(f"{what} is damaged: restart the peer, it is then moved aside and rebuilt")
    if code in ("SQLITE_READONLY", "SQLITE_PERM", "SQLITE_CANTOPEN"):
        return StoreError(f"{what} cannot be written: {problem}; check its owner and mode")
    if code in ("SQLITE_BUSY", "SQLITE_LOCKED"):
        return StoreError(f"{what} is locked by another program: close it")
    if code == "SQLITE_IOERR":
        return StoreError(f"{what} failed: {problem}; check the kernel log and your quota")
    return StoreError(f"{what} failed: {problem}")


def _configure(connection: sqlite3.Connection) -> None:
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute("PRAGMA synchronous=FULL")
    connection.execute(SQLITE_FULL_SYNC)
    connection.execute("PRAGMA temp_store=MEMORY")  # for savepoint journals
    # Each version of a large file frees megabytes of manifest, which Debian's SQLite would zero out.
    connection.execute("PRAGMA secure_delete=OFF")
    connection.execute("PRAGMA cache_size=-8192")
    connection.execute("PRAGMA journal_size_limit=67108864")
    [page_bytes] = connection.execute("PRAGMA page_size").fetchone()
    connection.execute(f"PRAGMA wal_autocheckpoint={_CHECKPOINT_BYTES // page_bytes}")


def _prepare(connection: sqlite3.Connection, path: Path, store: bytes) -> bool:
    connection.execute(_EXCLUSIVE)
    connection.execute(f"PRAGMA page_size={_PAGE_BYTES}")  # An existing index keeps its own.
    newborn = not connection.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
    if newborn:
        # Set before WAL mode, so that the main file identifies itself even in a copy of a live data folder.
        connection.execute(f"PRAGMA application_id={_APPLICATION}")
    _configure(connection)
    if not newborn:
        _check(connection, path)
    migrate(connection, path, MIGRATIONS, FORMAT_NUMBER)
    # A peer that was killed while it created the index has not stored its id yet.
    return connection.execute("INSERT OR IGNORE INTO meta VALUES('store', ?)", (store,)).rowcount > 0


def _check(connection: sqlite3.Connection, path: Path) -> None:
    if connection.execute(FORMAT_NUMBER.query).fetchone() is None:
        raise IndexDamaged("it has no format number")
    suspect = _suspect(path)
    suspected = exists(suspect)
    if suspected or path.stat().st_size <= _CHECK_UP_TO:
        found = str(connection.execute("PRAGMA quick_check(1)").fetchone()[0])
        if found != "ok":
            raise IndexDamaged(found.splitlines()[-1])
        if suspected:
            with contextlib.suppress(OSError):
                suspect.unlink()
