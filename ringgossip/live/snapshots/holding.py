"""`hold: true`: keep a database's frames from disappearing before the tracker has read them.

An idle connection keeps SQLite from deleting the WAL. Frames are then lost only by a checkpoint followed by a
reset, so one of the two is always locked out:

| state of the WAL | lock | what the writer can do |
|---|---|---|
| some frames are not checkpointed | `NO_RESET` | commit and checkpoint |
| all frames are checkpointed, and the tracker has read them | `NO_CHECKPOINT` | commit and reset |

A truncating checkpoint thus waits only for one change of locks; a read transaction would keep it waiting for
its whole busy timeout. The locks prove nothing: the tracker judges the events as it does without them.

The connection lives in a process of its own, because closing any descriptor of a file drops a process's POSIX
locks on it. That *holder process* shares the descriptors that carry our locks, and releases those when our
heartbeat stops. It is in its own session, so it goes on when the peer's process group is suspended.

SQLite finds journals by name, so it would apply a WAL that we keep alive to any file that is moved into the
database's place. After an idle second in which it is the only connection, the holder therefore closes and
connects again. That completes the main file, and leaves a `-wal` and a `-shm` that describe no database. (A
truncating checkpoint would leave the old size in the `-shm`.) Within that second, a replaced file is safe
only if the holder notices it before a program opens it.
"""

import os
import select
import signal
import socket
import sqlite3
import subprocess
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from ringgossip._base.paths import exists
from ringgossip._base.processes import command
from ringgossip.live.snapshots.wal import CheckpointProgress, read_position, read_progress
from ringgossip.storage.files.sqlite_locks import NO_CHECKPOINT, NO_RESET, is_index_live, try_lock, unlock

HEARTBEAT_SECONDS: Final = 0.1
_RELEASE_SECONDS: Final = 0.6  # without a heartbeat. The holder and SQLite may each sleep 0.1 s more.
_IDLE_SECONDS: Final = 1.0
_TIMEOUT: Final = 10.0  # for the holder's start and end
_MAX_MESSAGE: Final = 1 << 16
# A writer that never pauses commits again before the locks have changed, so its WAL would grow without end.
# After this many checkpoints without a reset, nothing is locked until the reset.
_MAX_CHECKPOINTS: Final = 3


class Hold:
    """A holder process and the locks on its database. Raises `OSError` if the database cannot be held."""

    def __init__(self, database: Path) -> None:
        if os.geteuid() not in (0, database.stat().st_uid):
            # The holder would create a WAL that the owner may be unable to write.
            raise OSError("it belongs to another user")
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self.process = subprocess.Popen(command(__name__), stdin=theirs.fileno(), start_new_session=True)
        self._descriptors: list[int] = []
        try:
            self._socket.settimeout(_TIMEOUT)
            self._socket.send(os.fsencode(database))
            error, self._descriptors, _, _ = socket.recv_fds(self._socket, _MAX_MESSAGE, 2)
            if len(self._descriptors) < 2:
                raise OSError(error.decode() or "the process for its connection ended")
        except OSError:
            self.close()
            raise
        self._socket.setblocking(False)
        self._salts = b""
        self._checkpoints: set[int] = set()  # where those of this generation ended
        self._heartbeat_at = 0.0
        self._locked_for: CheckpointProgress | None = None  # the state of the `-shm` that the locks suit

    @property
    def index(self) -> int:
        """The descriptor of the `-shm` that carries the locks of the table."""
        return self._descriptors[0]

    @property
    def snapshot_index(self) -> int:
        """Another descriptor of the `-shm`, for a snapshot's lock."""
        return self._descriptors[1]

    def step(self, catch_up: Callable[[int], None]) -> None:
        """Change the locks if the WAL's state has changed. Call this at least every `HEARTBEAT_SECONDS`."""
        self._adopt_new_index()
        now = time.monotonic()
        if now >= self._heartbeat_at:
            if now > self._heartbeat_at + _RELEASE_SECONDS / 2:
                self._locked_for = None  # The holder may have released them.
            self._heartbeat_at = now + HEARTBEAT_SECONDS / 2
            try:
                self._socket.send(b".")
            except OSError:  # Without the holder, no process would release the locks if we froze.
                self._heartbeat_at = 0.0
                unlock(self.index)
                return
        state = read_progress(self.index)
        if state is not None and state != self._locked_for:
            self._locked_for = state if self._change_locks(state, catch_up) else None

    def _adopt_new_index(self) -> None:
        """Take over the descriptors that the holder sends each time it has connected again."""
        while True:
            try:
                _, descriptors, _, _ = socket.recv_fds(self._socket, _MAX_MESSAGE, 2)
            except OSError:
                return
            if len(descriptors) < 2:  # The holder has ended, or we may open no more files.
                _close_all(descriptors)
                return
            _close_all(self._descriptors)
            self._descriptors = descriptors
            self._locked_for = None

    def _change_locks(self, state: CheckpointProgress, catch_up: Callable[[int], None]) -> bool:
        """Take the next lock, read the WAL, and only then release the others; return False to be retried."""
        frames, salts, checkpointed, marks = state
        if salts != self._salts:
            self._salts = salts
            self._checkpoints = set()
        if 0 < checkpointed < frames and len(self._checkpoints) < _MAX_CHECKPOINTS:
            self._checkpoints.add(checkpointed)
        # A checkpoint stops at the mark of a locked slot, so take the highest. Unused slots have 2**32 - 1.
        wanted = NO_CHECKPOINT if checkpointed == frames else max(zip(marks, NO_RESET))[1]
        is_starved = len(self._checkpoints) == _MAX_CHECKPOINTS
        if not is_starved and not try_lock(self.index, wanted):
            return False
        catch_up(self.index)
        for lock in (NO_CHECKPOINT, *NO_RESET):
            if is_starved or lock != wanted:
                unlock(self.index, lock)
        return True

    def close(self) -> None:
        """Release the locks, and wait until the connection is closed."""
        self._socket.close()
        _close_all(self._descriptors)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_TIMEOUT)


def _close_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


# --- the holder -----------------------------------------------------------------------------------


def main() -> None:
    """Run the holder, until the socket on its standard input is closed."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The peer still follows the database while it drains.
    with socket.socket(fileno=0) as parent, suppress(ConnectionError):
        try:
            _hold(Path(os.fsdecode(parent.recv(_MAX_MESSAGE))), parent)
        except (OSError, ValueError, sqlite3.Error) as error:
            parent.send(str(error).encode(errors="replace"))


def _hold(path: Path, parent: socket.socket) -> None:
    file = path.stat()
    is_needed = True
    while is_needed and _is_at(path, file):
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", uri=True, isolation_level=None)) as database:
            database.execute("PRAGMA schema_version").fetchall()
            wal = Path(f"{path}-wal").stat()
            descriptors = [os.open(f"{path}-shm", os.O_RDONLY) for _ in range(2)]
            try:
                socket.send_fds(parent, [b"."], descriptors)
                is_needed = _wait_until_idle(path, file, parent, descriptors)
            finally:
                _unlock_all(descriptors)
                # SQLite neither completes a file that has lost its name when it closes, nor deletes its WAL.
                if not _is_at(path, file) and _is_wal_ours(path, wal, descriptors[0]):
                    database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        _close_all(descriptors)  # Any earlier, this would drop the connection's locks.


def _wait_until_idle(path: Path, file: os.stat_result, parent: socket.socket, descriptors: list[int]) -> bool:
    """Return True when it is time to connect again, or False when the helper lets go."""
    index = descriptors[0]
    position = read_position(index)
    heartbeat_at = committed_at = time.monotonic()
    while True:
        if select.select([parent], [], [], HEARTBEAT_SECONDS)[0]:
            if not parent.recv(1):
                return False
            heartbeat_at = time.monotonic()
        now = time.monotonic()
        if now > heartbeat_at + _RELEASE_SECONDS:
            _unlock_all(descriptors)
            if not _is_at(path, file):
                return False  # The helper is frozen, or it would have noticed.
        latest = read_position(index)
        if latest != position:
            position = latest
            committed_at = now
        was_written = position is not None and bool(position.frames or position.transactions)
        # While another program is connected, the WAL would be there without us too.
        if was_written and now > committed_at + _IDLE_SECONDS and not is_index_live(index):
            return True


def _is_wal_ours(path: Path, wal: os.stat_result, index: int) -> bool:
    """Return whether the WAL has only frames of the held file, which is no longer at `path`."""
    if not exists(path):
        return True
    # A program that has opened the new file is still connected, or has deleted the WAL when it closed.
    return not is_index_live(index) and _is_at(Path(f"{path}-wal"), wal)


def _is_at(path: Path, file: os.stat_result) -> bool:
    try:
        return os.path.samestat(path.stat(), file)
    except OSError:
        return False


def _unlock_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        unlock(descriptor)
