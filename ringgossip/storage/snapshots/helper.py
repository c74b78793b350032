"""Client of the snapshot helper, which makes immutable snapshots of live databases.

The helper is a separate process (`process.py` explains why). It is started on first use, restarted if it
dies, and exits with the peer, even if the peer is killed. All calls block, so make them from worker threads.
"""

import contextlib
import json
import os
import select
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ringgossip._base.processes import command
from ringgossip.content.kinds import Inspection
from ringgossip.content.kinds.games import GameCounts, inspection_of
from ringgossip.errors import ArtifactRefused, OperationFailed, PeerGone, SnapshotPostponed, StoreError

MAX_STALL = 2.0  # Seconds. A snapshot that would block a writer for longer is postponed and reported.
LOCK_TIMEOUT = 1.0  # Short, because other databases wait meanwhile; the caller retries.
SHARE_OF_TIME = 0.1  # Snapshots of one source take at most 10 % of the time.
# A cooldown of up to this many seconds is taken at once; the excess is spread over later snapshots.
_SHORT_COOLDOWN = 2.5
_INSTALMENTS = 50  # Each cooldown is extended by 1/50 of the total cooldown that is still outstanding.
MAX_DEFERRED = 60.0  # maximum deferred cooldown, in seconds
# Once in this many seconds, a snapshot whose cooldown would exceed `MAX_DEFERRED` gets none. That covers the
# first pass over a large database and the hourly one, which would otherwise delay its games by minutes.
_FREE_PASS_SECONDS = 1800.0
# quick_check reads 0.2-1.5 GB/s, so up to this size it takes about a second. For larger databases the chunk
# hashes still guarantee a faithful copy, but the integrity of the source is not checked.
CHECK_UP_TO = 256 << 20
STOP_SECONDS = 2.0
# Seconds without helper activity after which it counts as hung, as on an unresponsive file server. This
# exceeds one sync on a very busy disk. The source is retried after the usual snapshot cooldown.
HANGS_AFTER = 300.0
_NO_PROC_FACTOR = 12  # multiplies that timeout where /proc cannot show activity, as on macOS

_ERRORS: dict[str, type[OperationFailed]] = {
    error.__name__: error for error in (ArtifactRefused, SnapshotPostponed, StoreError)
}


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """One committed state of a database in a synced file of ours. Times in seconds, sizes in bytes."""

    size: int
    hashes: bytes  # The concatenated 32-byte BLAKE3 hashes of the chunks.
    games_total: int | None
    games_completed: int | None
    count_note: str  # Why games were not counted; empty if they were.
    check_note: str  # "ok" after quick_check, or a warning for the user
    journal_mode: str  # Of the source: "wal" or "rollback".
    seconds: float
    writer_stall: float  # How long the source's writer was blocked from committing.
    source_signature: bytes  # The source's fingerprint just before the snapshot.
    only_changes: bool  # The file is a sparse delta with only the chunks that differ from `base`.
    configs: str = ""  # The games' boards and player counts.
    sample: bytes = b""  # A few of its games (`samples.py`).
    begun_again: bool = False  # It does not continue the version that the sample `earlier` is from.

    def inspection(self) -> Inspection:
        """Return the values for the record's metadata, and warnings for the user."""
        found = inspection_of(
            GameCounts(self.games_total, self.games_completed, self.count_note, self.configs)
        )
        if self.check_note == "ok":
            return found
        return Inspection(found.facts, (*found.warnings, self.check_note))


class SnapshotPacer:
    """Limits snapshots of one source to a tenth of the time in the long run. Does no I/O.

    The cooldown after a slow snapshot is spread over the following ones. Otherwise a brief disk stall would
    delay new games for ten times its length.
    """

    __slots__ = ("_free_pass_at", "_rested_at", "due")

    def __init__(self) -> None:
        self.due = self._rested_at = self._free_pass_at = float("-inf")

    def allowed(self, now: float) -> bool:
        """Return whether a snapshot may start."""
        return now >= self.due

    def finished(self, now: float, seconds: float, failed: bool = False) -> None:
        """Note that a snapshot, or a `failed` attempt at one, ended `now` and took `seconds`."""
        if not failed and seconds / SHARE_OF_TIME - seconds > MAX_DEFERRED and now >= self._free_pass_at:
            self._free_pass_at, seconds = now + _FREE_PASS_SECONDS, 0.0
        self._rested_at = max(self._rested_at, now - seconds) + seconds / SHARE_OF_TIME
        owed = self._rested_at - now
        self.due = now + max(min(owed, _SHORT_COOLDOWN + owed / _INSTALMENTS), owed - MAX_DEFERRED)


class SnapshotHelper:
    """The peer's handle on the helper process. Thread-safe; requests run one at a time."""

    def __init__(self, python: str = sys.executable, hangs_after: float = HANGS_AFTER) -> None:
        self._python = python
        self._hangs_after = hangs_after
        self._turn = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._owner = os.getpid()
        self._closed = False
        self._hung = False  # The last request hung.

    @property
    def pid(self) -> int | None:
        """The helper's process id while it runs."""
        process = self._process
        return process.pid if process is not None and process.poll() is None else None

    def snapshot(
        self,
        source: Path,
        destination: Path,
        *,
        chunk_size: int,
        max_stall: float = MAX_STALL,
        lock_timeout: float = LOCK_TIMEOUT,
        check_up_to: int = CHECK_UP_TO,
        base: bytes = b"",
        renewed: bool = False,
        there: bytes = b"",
        often: bool = False,
        earlier: bytes = b"",
    ) -> SnapshotTaken:
        """Write one committed state of `source` to `destination`, and sync it.

        `destination` is a new file or, with `renewed`, an obsolete snapshot to overwrite. `there` then holds
        that snapshot's chunk hashes, if they can be trusted. `often` means that the new snapshot will be
        recycled too. With `base`, the chunk hashes of another snapshot, the result may be a delta
        (`changes.py`). `earlier` is the `sample` of an earlier version, to compare the snapshot with.

        The caller syncs the folder. Nothing is left at `destination` if this raises `ArtifactRefused` (not a
        database, damaged, unreadable), `SnapshotPostponed` (locked, or a writer would be blocked for more
        than `max_stall` seconds), `StoreError` (disk error) or `PeerGone` (closed).
        """
        request = {
            "operation": "snapshot",
            "source": str(source.absolute()),
            "destination": str(destination.absolute()),
            "chunk_size": chunk_size,
            "max_stall": max_stall,
            "lock_timeout": lock_timeout,
            "check_up_to": check_up_to,
            "renewed": renewed,
            "often": often,
            "earlier": earlier.hex(),
            "base_bytes": len(base),
        }
        facts, hashes = self._ask(request, destination, base + there)
        signature, sample = (bytes.fromhex(facts.pop(key)) for key in ("source_signature", "sample"))
        return SnapshotTaken(hashes=hashes, source_signature=signature, sample=sample, **facts)

    def sample(self, copy: Path) -> bytes:
        """Return a sample of the games in one of our own full copies. Raises `StoreError`."""
        return self._ask({"operation": "sample", "source": str(copy.absolute())}, None)[1]

    def fingerprint(self, source: Path) -> bytes:
        """Cheaply compute 32 bytes that change with every commit to the database at `source`.

        If they equal a snapshot's `source_signature`, nothing was committed since that snapshot.
        Raises `ArtifactRefused` if the database cannot be read.
        """
        return self._ask({"operation": "fingerprint", "source": str(source.absolute())}, None)[1]

    def close(self) -> None:
        """Stop the helper, even in the middle of a copy; later calls raise `PeerGone`."""
        self._closed = True
        process = self._process
        if process is None or self._owner != os.getpid():
            return
        try:
            if process.stdin is not None:
                process.stdin.close()
        except OSError:
            pass
        try:
            process.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
        with self._turn:
            self._reap()

    def __enter__(self) -> "SnapshotHelper":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ask(
        self, request: dict[str, Any], made: Path | None, blob: bytes = b""
    ) -> tuple[dict[str, Any], bytes]:
        """Send a request and return the reply. If the helper dies, delete `made` and retry once."""
        with self._turn:
            for _attempt in (1, 2):
                if self._closed:
                    break
                # Clean up only a file that this request creates.
                fresh = made is not None and not os.path.lexists(made)
                answer = self._exchange(json.dumps({**request, "blob": len(blob)}).encode() + b"\n" + blob)
                if answer is not None:
                    return answer
                self._reap()
                blob = blob[: request.get("base_bytes")]  # Drop `there`: the file's content is now unknown.
                if fresh and made is not None:
                    for suffix in ("", "-wal", "-journal", ".changed"):
                        Path(f"{made}{suffix}").unlink(missing_ok=True)
                if self._hung and not self._closed:
                    raise StoreError(
                        f"{request['source']} could not be read in {self._hangs_after:.0f} s: its disk or "
                        "file server does not answer; other files continue, and this one will be retried"
                    )
        if self._closed:
            raise PeerGone("the snapshot helper was closed")
        raise StoreError("the snapshot helper process died twice: is this machine out of memory?")

    def _exchange(self, request: bytes) -> tuple[dict[str, Any], bytes] | None:
        """Send one request and return its answer, or None if the helper died."""
        process = self._running()
        assert process.stdin is not None and process.stdout is not None
        try:
            process.stdin.write(request)
            process.stdin.flush()
            if not self._wait_for_reply(process, process.stdout):
                return None
            head = process.stdout.readline()
            if not head.endswith(b"\n"):
                return None
            facts: dict[str, Any] = json.loads(head)
            blob = _read_exactly(process.stdout, facts.pop("blob"))
        except (OSError, ValueError):
            # The pipe broke, or `close` closed it concurrently.
            return None
        if blob is None:
            return None
        if "error" in facts:
            raise _ERRORS.get(facts["error"], StoreError)(facts["text"])
        return facts, blob

    def _wait_for_reply(self, process: subprocess.Popen[bytes], answers: IO[bytes]) -> bool:
        """Wait until the helper replies or exits; return False if it hangs or we are closed."""
        poll = select.poll()
        poll.register(answers, select.POLLIN)
        self._hung = False
        work, since = _activity_of(process.pid), time.monotonic()
        while not poll.poll(500):
            before, work, now = work, _activity_of(process.pid), time.monotonic()
            if self._closed:
                return False
            if work != before:
                since = now
            elif now - since >= self._hangs_after * (1 if work else _NO_PROC_FACTOR):
                self._hung = True
                return False
        return True

    def _reap(self) -> None:
        """Kill and reap the helper, and close its pipes."""
        process, self._process = self._process, None
        if process is None:
            return
        process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(STOP_SECONDS)  # A process blocked on a file server may not die until it responds.
        for pipe in (process.stdin, process.stdout):
            try:
                if pipe is not None:
                    pipe.close()
            except OSError:
                # Unsent data no longer matters.
                pass

    def _running(self) -> subprocess.Popen[bytes]:
        """Return the helper process, starting it if needed. A forked child starts its own."""
        process = self._process
        if process is not None and self._owner == os.getpid() and process.poll() is None:
            return process
        try:
            self._process = subprocess.Popen(
                command("ringgossip.storage.snapshots.process", self._python),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd="/",
            )
        except OSError as problem:
            raise StoreError(f"the snapshot helper cannot be started: {problem.strerror}") from None
        self._owner = os.getpid()
        return self._process


def _activity_of(pid: int) -> bytes:
    """Return a value that changes when the process does I/O or its main thread uses CPU time.

    Other threads are ignored: they wake regularly to sync and to check their parent, even if the source
    hangs.
    """
    try:
        times = Path(f"/proc/{pid}/task/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:13]
        return b" ".join(times) + Path(f"/proc/{pid}/io").read_bytes()
    except OSError:
        return b""


def _read_exactly(stream: IO[bytes], length: int) -> bytes | None:
    got = stream.read(length)
    return got if len(got) == length else None
