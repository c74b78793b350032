"""`hold: true`: keep a database's frames from disappearing before the tracker has read them.

An idle connection keeps SQLite from deleting the WAL. Frames are then lost only by a checkpoint followed by a
reset, so one of the two is always locked out:

| state of the WAL | lock | what the writer can do |
|---|---|---|
| some frames are not checkpointed | `NO_RESET` | commit and checkpoint |
| all frames are checkpointed, and the tracker has read them | `NO_CHECKPOINT` | commit and reset |

A truncating checkpoint thus waits only for one change of locks; a read transaction would keep it waiting for
its whole busy timeout. The locks prove nothing: the tracker judges the events as it does without them.

The connection lives in a process of its own, the *holder*, because closing any descriptor of a file drops a
process's POSIX locks on it. The holder shares the descriptors that carry our locks, and releases those when
our heartbeat stops. It is in its own session, so it goes on when the peer's process group is suspended.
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

from ringgossip._base.processes import command
from ringgossip.storage.snapshots.locks import NO_CHECKPOINT, NO_RESET, try_lock, unlock
from ringgossip.storage.snapshots.wal import CheckpointProgress, read_progress

HEARTBEAT_SECONDS: Final = 0.1
_RELEASE_SECONDS: Final = 0.7  # without a heartbeat. SQLite may then sleep 0.1 s more.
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
        self.index, self.snapshot_index = self._descriptors  # of the `-shm`, with separate locks
        self._salts = b""
        self._checkpoints: set[int] = set()  # where those of this generation ended
        self._heartbeat_at = 0.0
        self._locked_for: CheckpointProgress | None = None  # the state of the `-shm` that the locks suit

    def step(self, catch_up: Callable[[int], None]) -> None:
        """Change the locks if the WAL's state has changed. Call this at least every `HEARTBEAT_SECONDS`."""
        if (now := time.monotonic()) >= self._heartbeat_at:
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
        for descriptor in self._descriptors:
            os.close(descriptor)
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_TIMEOUT)


def main() -> None:
    """Run the holder, until the socket on its standard input is closed."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The peer still follows the database while it drains.
    with socket.socket(fileno=0) as parent, suppress(ConnectionError):
        try:
            _hold(Path(os.fsdecode(parent.recv(_MAX_MESSAGE))), parent)
        except (OSError, ValueError, sqlite3.Error) as error:
            parent.send(str(error).encode(errors="replace"))


def _hold(path: Path, parent: socket.socket) -> None:
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", uri=True, isolation_level=None)) as database:
        database.execute("PRAGMA schema_version").fetchall()
        descriptors = [os.open(f"{path}-shm", os.O_RDONLY) for _ in range(2)]
        socket.send_fds(parent, [b"."], descriptors)
        is_needed = True
        while is_needed:
            if select.select([parent], [], [], _RELEASE_SECONDS)[0] and (is_needed := bool(parent.recv(1))):
                continue
            for descriptor in descriptors:
                unlock(descriptor)
        # SQLite does not complete a renamed file when it closes. If the name is in use again, the WAL may
        # have frames of the new database, which must not be written into the old one.
        if not path.exists():
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
