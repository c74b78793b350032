"""The databases that the snapshot helper follows, and the thread that reads their WALs."""

import errno
import os
import select
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.live.snapshots import wal
from ringgossip.live.snapshots.changed_pages import WalTracker
from ringgossip.live.snapshots.check_pacing import CheckPacer
from ringgossip.live.snapshots.counting import GameCounter
from ringgossip.live.snapshots.damage import DamageCheck
from ringgossip.live.snapshots.file_events import file_events
from ringgossip.live.snapshots.helper import FullPass
from ringgossip.live.snapshots.helper_process import FOLLOWER_THREAD
from ringgossip.live.snapshots.holding import HEARTBEAT_SECONDS, Hold
from ringgossip.live.snapshots.reader import can_read
from ringgossip.live.snapshots.roster import Roster
from ringgossip.live.snapshots.row_counts import RowCounter
from ringgossip.live.snapshots.samples import Continuity
from ringgossip.live.snapshots.wal import CommitReader
from ringgossip.storage.files.openers import may_become_private

_MAX_FOLLOWED: Final = 32
_MAX_DISPLACED: Final = 1024
_MAX_SAMPLES: Final = 8  # Not every snapshot is published, and a file may have several names.
_POLL_SECONDS: Final = 0.02  # between two reads of a WAL that is only being appended to
_POLL_COOLDOWN: Final = 20  # times the CPU time of the last such read
# No event reports the end of a commit or checkpoint. So a held database is polled, first at this interval,
# and then less often the older its last event is.
_MIN_HOLD_POLL: Final = 0.001
_HOLD_SECONDS: Final = 3600.0  # A database that was not written for this long counts as finished.
_HOLD_RETRY_SECONDS: Final = 30.0
_MISS_SECONDS: Final = 600.0  # For this long, a miss is reported as the cause of lag.
# Each snapshot also reads its share of the unchanged chunks, so that all are read once in this time. That
# finds writes that neither the WAL nor an event shows, such as those through a mapping.
_AUDIT_SECONDS: Final = 6 * 3600.0


class Followed:
    """The state kept for one database: its last snapshot's chunk hashes, and the changes since."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.tracker = WalTracker(path)
        self.counter = GameCounter()
        self.rows = RowCounter()
        self.damage = DamageCheck()
        self.checks = CheckPacer()
        self.roster = _displaced.get(path) or Roster()  # It does not depend on the WAL.
        self.commits = CommitReader()
        self.hashes = b""
        self.chunk_size = 0
        self.taken_at = 0.0  # when that snapshot began
        self.wal_mode = False
        self._samples: dict[bytes, Continuity] = {}  # of recent snapshots, from each to the last
        self.hold: Hold | None = None
        self._hold_error = ""
        self._hold_after = 0.0
        self._reported_misses = 0
        self._missed_at = float("-inf")

    def catch_up(self) -> None:
        try:
            index = wal.open_index(self.path)
        except OSError:
            self.tracker.catch_up(None)
            return
        try:
            self.tracker.catch_up(index)
        finally:
            os.close(index)

    def invalidate(self, changed: set[int] | None) -> None:
        """Forget the counts that depend on these pages; with None, all."""
        self.counter.invalidate(changed)
        self.rows.invalidate(changed)

    def finish(self, hashes: bytes, chunk_size: int, sample: bytes, started: float) -> None:
        """Make a finished snapshot the reference for the next one."""
        self._samples = {earlier: self.continuity(earlier) for earlier in self._samples}
        put_newest(self._samples, sample, Continuity.FOLLOWED, _MAX_SAMPLES)
        if self.hashes:
            _displaced.pop(self.path, None)
        self.tracker.finish()
        self.hashes = hashes
        self.chunk_size = chunk_size
        self.taken_at = started

    def resume(self, hashes: bytes, chunk_size: int) -> None:
        """Make an earlier run's snapshot the reference. The file had its content at `tracker.begin`."""
        self.tracker.finish()
        self.hashes = hashes
        self.chunk_size = chunk_size
        self.taken_at = time.monotonic()

    def continuity(self, sample: bytes) -> Continuity:
        """Return how closely the file was observed since the snapshot that has this sample."""
        if sample not in self._samples or self.tracker.lost:
            return Continuity.INTERRUPTED
        if self.wal_mode and self.tracker.copied_over:
            return Continuity.INTERRUPTED
        if self.tracker.knows_changes(since_pass=False):
            since_last = Continuity.FOLLOWED
        else:
            since_last = Continuity.SAME_FILE
        return min(self._samples[sample], since_last)

    def is_check_due(self) -> bool:
        """Return whether the next snapshot gets a `quick_check`, although only its changes are read."""
        others = (other for other in followed.values() if other is not self)
        busy = 1 + sum(other.taken_at >= self.checks.checked_at for other in others)
        return self.checks.is_due(time.monotonic(), busy)

    def audit(self, now: float, chunks: int) -> set[int]:
        """Return the chunks whose turn has come since the last snapshot."""
        first, end = (int(at / _AUDIT_SECONDS * chunks) for at in (self.taken_at, now))
        return {index % chunks for index in range(first, min(end, first + chunks))}

    def acquire(self) -> None:
        """Hold the database, which is in WAL mode, unless it is finished or its WAL cannot be followed."""
        if self.hold is not None and self.hold.process.poll() is not None:
            self.release()
        if self.hold is not None or self.tracker.unwatched or time.monotonic() < self._hold_after:
            return
        if Path(f"{self.path}-wal").exists() or self.path.stat().st_mtime > time.time() - _HOLD_SECONDS:
            try:
                self.hold = Hold(self.path)
                self._hold_error = ""
                _wake_follower()
            except OSError as error:
                self._hold_error = str(error)
                self._hold_after = time.monotonic() + _HOLD_RETRY_SECONDS

    def release(self) -> None:
        with file_events().lock:
            hold, self.hold = self.hold, None
        if hold is not None:
            hold.close()

    def open_index(self) -> int:
        """Return a new descriptor of the `-shm` for a snapshot's lock, which a holder can release."""
        with file_events().lock:
            if self.hold is not None:
                return os.dup(self.hold.snapshot_index)
        return wal.open_index(self.path)

    def report(self) -> tuple[FullPass | None, str, int]:
        """Return why snapshots read the whole file, a detail, and the misses since the last report."""
        total = self.tracker.misses
        misses = total - self._reported_misses
        self._reported_misses = total
        if not self.wal_mode:
            return FullPass.JOURNAL, "", 0
        if not can_read():
            return FullPass.NO_LIBRARY, "", 0
        if (error := self.tracker.unwatched) is not None:
            why = FullPass.UNWATCHED if error.errno == errno.ENOTSUP else FullPass.WATCH_FAILED
            if why is FullPass.UNWATCHED and may_become_private(self.path.parent):
                why = FullPass.NOT_PRIVATE
            return why, str(error.strerror), 0
        if self.path in _displaced:
            return FullPass.DISPLACED, str(_MAX_FOLLOWED), misses
        if self._hold_error:
            return FullPass.NOT_HELD, self._hold_error, misses
        if misses:
            self._missed_at = time.monotonic()
        if time.monotonic() > self._missed_at + _MISS_SECONDS:
            return None, "", 0
        return FullPass.MISSED if self.hold is None else FullPass.OVERLOADED, "", misses


followed: dict[Path, Followed] = {}
# Displaced by others, and not followed from one snapshot to the next since.
_displaced: dict[Path, Roster] = {}
_wakeup: int | None = None  # a pipe to the thread, once that runs


def follow(path: Path) -> Followed:
    """Return the state of this database; it is reset if the file was replaced."""
    known = followed.get(path)
    if known is not None:
        known.catch_up()
        is_no_longer_private = known.tracker.is_on_volume and may_become_private(path.parent)
        if known.tracker.lost or is_no_longer_private:
            forget(path)
    with file_events().lock:
        known = followed.pop(path, None) or Followed(path)
        followed[path] = known
    known.tracker.watch()  # The cause of an earlier failure may have passed.
    _wake_follower()
    while len(followed) > _MAX_FOLLOWED:
        # Many finished databases must not displace the one that is being written.
        others = (other for other in followed.values() if other is not known)
        quietest = min(others, key=lambda other: other.tracker.event_at)
        put_newest(_displaced, quietest.path, quietest.roster, _MAX_DISPLACED)
        forget(quietest.path)
    return known


def forget(path: Path) -> None:
    known = followed.pop(path)
    known.release()
    known.tracker.close()


def start_follower() -> None:
    """Start the thread unless it runs. Without it more WALs are missed, and each miss costs a pass."""
    global _wakeup
    if _wakeup is not None:
        return
    with suppress(OSError, RuntimeError), ExitStack() as on_failure:
        reading, writing = os.pipe()
        on_failure.callback(os.close, reading)
        on_failure.callback(os.close, writing)
        threading.Thread(target=_run, args=(reading,), daemon=True).start()
        on_failure.pop_all()
        _wakeup = writing


def _wake_follower() -> None:
    """Make the thread notice a new `Hold` or inotify instance."""
    if _wakeup is not None:
        os.write(_wakeup, b".")


def _set_up_thread() -> None:
    with suppress(OSError, AttributeError):
        Path("/proc/thread-self/comm").write_bytes(FOLLOWER_THREAD)
        # A thread with the peer's `SCHED_BATCH` would wait for the end of the writer's time slice.
        if os.sched_getscheduler(0) == os.SCHED_BATCH:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def _run(wakeup: int) -> None:
    _set_up_thread()
    events = file_events()
    due = 0.0  # when the WALs that are only appended to are read next
    timeout = 0.0
    while True:
        sources = [wakeup] if events.fd < 0 else [wakeup, events.fd]
        if wakeup in select.select(sources, [], [], timeout)[0]:
            os.read(wakeup, 1)
        with events.lock:
            events.read()
            now = time.monotonic()
            cpu = time.thread_time()
            databases = list(followed.values())
            for known in databases:
                if known.hold is not None:
                    known.hold.step(known.tracker.catch_up)
                if known.tracker.is_urgent or (known.tracker.has_events and now >= due):
                    known.catch_up()
            timeout = min((_timeout(known, now) for known in databases), default=_HOLD_SECONDS)
        if now >= due:
            # The frames of an open transaction are read again each time, so a large one is read less often.
            due = now + max(_POLL_SECONDS, _POLL_COOLDOWN * (time.thread_time() - cpu))
        for known in databases:
            idle = now - max(known.tracker.event_at, known.tracker.started_at)
            if known.hold is not None and (known.tracker.lost or idle > _HOLD_SECONDS):
                known.release()


def _timeout(known: Followed, now: float) -> float:
    """Return how long the thread may sleep. Catching up reads events, which then no longer wake it."""
    if known.tracker.is_urgent:
        return 0.0
    timeout = _POLL_SECONDS if known.tracker.has_events else _HOLD_SECONDS
    if known.hold is not None:
        return min(timeout, HEARTBEAT_SECONDS, max(_MIN_HOLD_POLL, (now - known.tracker.event_at) / 2))
    return timeout
