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
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import IO, Any

from ringgossip import __version__
from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.disks import threshold
from ringgossip._base.log import log
from ringgossip._base.processes import command
from ringgossip.content.descent import NO_DELETION, ROWS, Deletion
from ringgossip.content.kinds import Inspection
from ringgossip.content.kinds.games import GameCounts, inspection_of
from ringgossip.errors import ArtifactRefused, OperationFailed, PeerGone, SnapshotPostponed, StoreError
from ringgossip.folders.sharing.reading import PassNotDue
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.snapshots.hash_lists import HashLists

MAX_STALL = 2.0  # Seconds. A snapshot that would block a writer for longer is postponed and reported.
LOCK_TIMEOUT = 1.0  # Short, because other databases wait meanwhile; the caller retries.
# quick_check reads 0.2-1.5 GB/s, so up to this size it takes about a second. For larger databases the chunk
# hashes still guarantee a faithful copy, and `damage.py` checks the changed pages of the source.
CHECK_UP_TO = 256 << 20
STOP_SECONDS = 2.0
# Seconds without helper activity after which it counts as hung, as on an unresponsive file server. This
# exceeds one sync on a very busy disk. The source is retried after the usual snapshot cooldown.
HANGS_AFTER = 300.0
_NO_PROC_FACTOR = 12  # multiplies that timeout where /proc cannot show activity, as on macOS
FOLLOWER_THREAD = b"wal-follower"  # the name of the helper's thread that reads WALs
_MAX_SOURCES = 1024  # whose last report is kept
_REPORT_SECONDS = 3600.0  # A database without a snapshot for this long counts as finished.


class PassVoided(SnapshotPostponed):
    """Misses have voided the passes over a database, so the attempt was spent reading and not waiting."""

    cost = 0.0  # as in `SnapshotTaken`


class FullPass(StrEnum):
    """Why the snapshots of a database read all of it."""

    JOURNAL = auto()
    NO_LIBRARY = auto()
    UNWATCHED = auto()
    WATCH_FAILED = auto()
    DISPLACED = auto()
    MISSED = auto()
    NOT_HELD = auto()
    OVERLOADED = auto()


_CAUSES_AND_REMEDIES = {
    FullPass.JOURNAL: ("it has a rollback journal", "switch it to PRAGMA journal_mode=WAL"),
    FullPass.NO_LIBRARY: (
        "this Python has SQLite built in, and the system has no SQLite library from 3.37 on",
        "install the package libsqlite3-0, or run the peer on another Python",
    ),
    FullPass.UNWATCHED: (
        "it cannot be watched: {}",
        "keep it on a local ext4, XFS or Btrfs disk under Linux",
    ),
    FullPass.WATCH_FAILED: ("it cannot be watched: {}", "fix that; the peer tries again for each version"),
    FullPass.DISPLACED: ("more than {} databases are written at a time", "write to fewer files"),
    FullPass.MISSED: (
        "its writer deletes or resets the WAL before it can be read",
        "set `hold: true` in its `share:` entry, unless a program renames, replaces, deletes or copies "
        "the file right after writing it, or changes its journal mode",
    ),
    FullPass.NOT_HELD: ("`hold` cannot open it: {}", "run the peer as the user that writes the database"),
    FullPass.OVERLOADED: ("a WAL was missed in spite of `hold`", "give the peer more CPU time"),
}
_ERRORS: dict[str, type[OperationFailed]] = {
    error.__name__: error
    for error in (ArtifactRefused, SnapshotPostponed, PassVoided, PassNotDue, StoreError, NoRoom)
}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Following:
    """How a database was followed at its last snapshot."""

    reported_at: float
    is_large: bool
    why_not: FullPass | None
    detail: str
    passes: int  # in a row; any database needs a first one


@dataclass(frozen=True, slots=True)
class SnapshotTaken:
    """One committed state of a database in a synced file of ours. Times in seconds, sizes in bytes."""

    size: int
    hashes: bytes  # The concatenated 32-byte BLAKE3 hashes of the chunks.
    seconds: float
    cost: float  # The part of `seconds` that was not spent waiting for a busy machine (`cost.py`).
    source_signature: bytes  # The source's fingerprint just before the snapshot.
    only_changes: bool  # The file is a sparse delta with only the chunks that differ from `base`.
    full_pass: bool = True  # More than the followed pages had to be read.
    games_total: int | None = None
    games_completed: int | None = None
    rows: int = 0  # of the largest table, if there is no table of games
    count_note: str = ""  # Why games were not counted; empty if they were.
    check_note: str = "ok"  # or a warning for the user
    journal_mode: str = ""  # Of a database: "wal" or "rollback".
    writer_stall: float = 0.0  # How long the source's writer was blocked from committing.
    configs: str = ""  # The games' boards and player counts.
    sample: bytes = b""  # A few of its games (`samples.py`).
    begun_again: bool = False  # It does not continue the version that the sample `earlier` is from.
    overlay: Sequence[int] | None = None  # If the file is an overlay, the chunks that it stores.
    deletion: Deletion = NO_DELETION  # since the version that the sample `earlier` is from

    def inspection(self) -> Inspection:
        """Return the values for the record's metadata, and warnings for the user."""
        found = inspection_of(
            GameCounts(self.games_total, self.games_completed, self.count_note, self.configs)
        )
        if self.rows:
            found = Inspection({**found.facts, ROWS: self.rows}, found.warnings)
        if self.check_note == "ok":
            return found
        return Inspection(found.facts, (*found.warnings, self.check_note))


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
        self._lists = HashLists()
        self._following: dict[str, _Following] = {}  # by source
        self._released: list[Path] = []
        self.held: set[Path] = set()  # the sources with `hold: true`
        self.misses = 0  # how often frames of a WAL disappeared unread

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
        version: tuple[str, int] = ("", 0),
        room: int | None = None,
        overlay: bool = False,
        may_pass: bool = True,
        stray_wal: str = "",
    ) -> SnapshotTaken:
        """Write one committed state of `source` to `destination`, and sync it.

        `destination` is a new file or, with `renewed`, an obsolete snapshot to overwrite. `there` then holds
        that snapshot's chunk hashes, if they can be trusted. `often` means that the new snapshot will be
        recycled too. With `base`, the chunk hashes of another snapshot, the result may be a delta
        (`changes.py`). `earlier` is the `sample` of an earlier version, to compare the snapshot with.
        `version` is the name and sequence of that version.
        With `overlay`, the result may omit any chunk that the source's main file has. With `room`, a full
        copy is never made, and `NoRoom` is raised rather than writing more than that many bytes. Without
        `may_pass`, `PassNotDue` is raised rather than reading all of a large database. A `stray_wal` is read
        instead of the WAL beside `source`, which takes a full copy.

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
            "check_up_to": threshold(check_up_to),
            "renewed": renewed,
            "often": often,
            "room": room,
            "overlay": overlay,
            "may_pass": may_pass,
            "stray_wal": stray_wal,
            "hold": self._holds(source) and not stray_wal,
            "earlier": earlier.hex(),
            "version": version,
        }
        facts, hashes = self._ask(request, destination, base, there)
        signature, sample = (bytes.fromhex(facts.pop(key)) for key in ("source_signature", "sample"))
        facts["deletion"] = Deletion(*facts["deletion"])
        return SnapshotTaken(hashes=hashes, source_signature=signature, sample=sample, **facts)

    def sample(self, copy: Path) -> bytes:
        """Return a sample of the games in one of our own full copies. Raises `StoreError`."""
        return self._ask({"operation": "sample", "source": str(copy.absolute())}, None)[1]

    def examine(self, copy: Path) -> bytes:
        """Like `sample`, but read as much as a snapshot does. May also raise `ArtifactRefused`."""
        return self._ask({"operation": "examine", "source": str(copy.absolute())}, None)[1]

    def fingerprint(self, source: Path) -> bytes:
        """Cheaply compute 32 bytes that change with every commit to the database at `source`.

        If they equal a snapshot's `source_signature`, nothing was committed since that snapshot.
        Raises `ArtifactRefused` if the database cannot be read.
        """
        return self._ask({"operation": "fingerprint", "source": str(source.absolute())}, None)[1]

    def is_lines(self, source: Path) -> bool:
        """Return whether a file of games is JSON Lines. Unlike a read in this process, it drops no lock."""
        return bool(self._ask({"operation": "format", "source": str(source.absolute())}, None)[0]["is_lines"])

    def _holds(self, source: Path) -> bool:
        return source in self.held and os.path.realpath(source) not in map(os.path.realpath, self._released)

    @contextlib.contextmanager
    def without_hold(self, source: Path) -> Iterator[None]:
        """Start no `hold` on this database meanwhile. Does not block."""
        self._released.append(source)
        try:
            yield
        finally:
            self._released.remove(source)

    def release(self, source: Path) -> None:
        """Close the connection that `hold` keeps to this database, if any."""
        if self.held:
            self._ask({"operation": "release", "source": str(source.absolute())}, None)

    def why_slow(self, source: Path) -> tuple[str, str] | None:
        """Return the cause and the remedy if snapshots of `source` read all of it. Does not block."""
        found = self._following.get(str(source.absolute()))
        if found is None or found.why_not is None:
            return None
        cause, remedy = _CAUSES_AND_REMEDIES[found.why_not]
        return f"the whole file is read again and again, because {cause.format(found.detail)}", remedy

    def not_followed(self) -> list[Path]:
        """Return the large databases whose recent versions each took a pass. Does not block."""
        return [
            Path(source)
            for source, found in self._following.copy().items()
            if found.is_large and found.passes > 1 and monotonic() < found.reported_at + _REPORT_SECONDS
        ]

    def may_be_followed(self, source: Path) -> bool:
        """Return False if the next snapshot of `source` is known to take a pass. Does not block."""
        found = self._following.get(str(source.absolute()))
        if found is None or not found.is_large:
            return False
        return found.why_not not in (FullPass.JOURNAL, FullPass.NO_LIBRARY)

    def _note_following(self, source: str, facts: dict[str, Any]) -> None:
        """Take the report on following out of a reply."""
        is_large, why, detail, misses = facts.pop("following")
        self.misses += misses
        before = self._following.get(source)
        passes = 0 if before is None else before.passes
        if facts.get("full_pass") or facts.get("error") in (PassVoided.__name__, SnapshotPostponed.__name__):
            passes += 1
        elif "error" not in facts:
            passes = 0
        why_not = None if why is None else FullPass(why)
        found = _Following(
            reported_at=monotonic(), is_large=is_large, why_not=why_not, detail=detail, passes=passes
        )
        put_newest(self._following, source, found, _MAX_SOURCES)
        if why_not is FullPass.NOT_HELD and (before is None or before.detail != detail):
            log.warning("%s is followed without `hold`: %s", source, detail)

    def close(self) -> None:
        """Stop the helper, even in the middle of a copy; later calls raise `PeerGone`."""
        self._closed = True
        process = self._process
        if process is None or self._owner != os.getpid():
            return
        with contextlib.suppress(OSError):
            if process.stdin is not None:
                process.stdin.close()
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
        self, request: dict[str, Any], made: Path | None, base: bytes = b"", there: bytes = b""
    ) -> tuple[dict[str, Any], bytes]:
        """Send a request and return the reply. If the helper dies, delete `made` and retry once."""
        with self._turn:
            for _attempt in (1, 2):
                if self._closed:
                    break
                # Clean up only a file that this request creates.
                fresh = made is not None and not os.path.lexists(made)
                answer = self._exchange(request, base, there)
                if answer is not None:
                    return answer
                self._reap()
                there = b""  # The file's content is now unknown.
                if fresh and made is not None:
                    for suffix in ("", "-wal", "-journal"):
                        Path(f"{made}{suffix}").unlink(missing_ok=True)
                if self._hung and not self._closed:
                    raise StoreError(
                        f"{request['source']} could not be read in {self._hangs_after:.0f} s: its disk or "
                        "file server does not answer; other files continue, and this one will be retried"
                    )
        if self._closed:
            raise PeerGone("the snapshot helper was closed")
        raise StoreError("the snapshot helper process died twice: is this machine out of memory?")

    def _exchange(
        self, request: dict[str, Any], base: bytes, there: bytes
    ) -> tuple[dict[str, Any], bytes] | None:
        """Send one request and return its answer, or None if the helper died."""
        process = self._running()
        assert process.stdin is not None and process.stdout is not None
        has_hashes = request["operation"] == "snapshot"
        sent = self._lists.encode(base=base, there=there) if has_hashes else b""
        line = json.dumps({**request, "release": __version__, "blob": len(sent)})
        try:
            process.stdin.write(line.encode() + b"\n" + sent)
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
        if "following" in facts:
            self._note_following(request["source"], facts)
        if "error" in facts:
            error = _ERRORS.get(facts["error"], StoreError)(facts["text"])
            if isinstance(error, PassVoided):
                error.cost = facts["cost"]
            raise error
        return facts, self._lists.decode(blob)["hashes"] if has_hashes else blob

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
            with contextlib.suppress(OSError):  # Unsent data no longer matters.
                if pipe is not None:
                    pipe.close()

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
        self._owner, self._lists = os.getpid(), HashLists()
        return self._process


def _activity_of(pid: int) -> bytes:
    """Return a value that changes when the process does I/O or its main thread uses CPU time.

    Other threads wake regularly even if the source hangs, and the follower goes on reading other databases.
    """
    try:
        times = Path(f"/proc/{pid}/task/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:13]
        for task in Path(f"/proc/{pid}/task").iterdir():
            if (task / "comm").read_bytes().strip() != FOLLOWER_THREAD:
                times.append((task / "io").read_bytes())
        return b" ".join(times)
    except OSError:
        return b""


def _read_exactly(stream: IO[bytes], length: int) -> bytes | None:
    got = stream.read(length)
    return got if len(got) == length else None
