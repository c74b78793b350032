"""Client of the snapshot helper, which makes immutable snapshots of live databases.

The helper is a separate process (`process.py` explains why). It is started on first use, restarted if it
dies, and exits with the peer, even if the peer is killed. All calls block, so make them from worker threads.

A process takes one snapshot at a time, and a pass over 50 GB takes minutes. So the small databases share one
process, and a large one gets its own. A database stays with its process, which follows its WAL.
"""

import contextlib
import math
import os
import sys
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from typing import Any

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.disks import threshold
from ringgossip._base.log import log
from ringgossip.content.descent import NO_DELETION, ROWS, Deletion
from ringgossip.content.kinds import Inspection
from ringgossip.content.kinds.games import GameCounts, inspection_of
from ringgossip.errors import ArtifactRefused, OperationFailed, SnapshotPostponed, StoreError
from ringgossip.live.snapshots.helper_process import HANGS_AFTER, WITH_HASHES, HelperProcess
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.files.private_folders import ADVICE
from ringgossip.storage.published.reading import PassNotDue

MAX_STALL = 2.0  # Seconds. A snapshot that would block a writer for longer is postponed and reported.
LOCK_TIMEOUT = 1.0  # Short, because other databases wait meanwhile; the caller retries.
# quick_check reads 0.2-1.5 GB/s, so up to this size it takes about a second. For larger databases the chunk
# hashes still guarantee a faithful copy, and `damage.py` checks the changed pages of the source.
CHECK_UP_TO = 256 << 20
_LARGE_PROCESSES = 4  # Each takes about 30 MiB. Further large databases share them.
_IDLE_SECONDS = 600.0  # A process without a snapshot for this long is used before another is started.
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
    NOT_PRIVATE = auto()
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
    FullPass.NOT_PRIVATE: (
        "it cannot be watched: {}",
        f"{ADVICE}, and keep it in a shared folder; otherwise keep it on a local ext4, XFS or Btrfs disk",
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
    only_changes: bool  # The file is a delta with only the chunks that differ from `base`.
    full_pass: bool = True  # More than the followed pages had to be read.
    games_total: int | None = None
    games_completed: int | None = None
    rows: int = 0  # of the largest table, if there is no table of games
    count_note: str = ""  # Why games were not counted; empty if they were.
    check_note: str = "ok"  # or a warning for the user
    writer_stall: float = 0.0  # How long the source's writer was blocked from committing.
    configs: str = ""  # The games' boards and player counts.
    sample: bytes = b""  # A few of its games (`samples.py`).
    recreated: bool = False  # It does not continue the version that the sample `earlier` is from.
    begins_anew: bool = False  # It is a new database in the place of that one: see `samples.begins_anew`.
    overlay: Sequence[int] | None = None  # If the file is an overlay, the chunks that it stores.
    deletion: Deletion = NO_DELETION  # since the version that the sample `earlier` is from
    is_synced: bool = True  # see `Reading.in_batch`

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


@dataclass(frozen=True, slots=True)
class _Assignment:
    process: HelperProcess
    size: int  # of the database at its last snapshot


def is_large(size: int) -> bool:
    """Return whether a pass over a database of this size takes so long that others must not wait for it."""
    return size > threshold(CHECK_UP_TO)


class SnapshotHelper:
    """The peer's handle on the helper processes. Thread-safe."""

    def __init__(self, python: str = sys.executable, hangs_after: float = HANGS_AFTER) -> None:
        self._for_small = HelperProcess(python, hangs_after)
        # Each with the time of its last snapshot.
        self._for_large = {HelperProcess(python, hangs_after): -math.inf for _ in range(_LARGE_PROCESSES)}
        self._assigned: dict[str, _Assignment] = {}  # by real path
        self._assigning = threading.Lock()
        self._following: dict[str, _Following] = {}  # by source
        self._released: list[Path] = []
        self.held: set[Path] = set()  # the sources with `hold: true`
        self.misses = 0  # how often frames of a WAL disappeared unread

    @property
    def pid(self) -> int | None:
        """The id of the first helper process that runs."""
        return next(filter(None, (process.pid for process in (self._for_small, *self._for_large))), None)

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
        dense: bool = False,
    ) -> SnapshotTaken:
        """Write one committed state of `source` to `destination`, and sync it.

        `destination` is a new file or, with `renewed`, an obsolete snapshot to overwrite. `there` then holds
        that snapshot's chunk hashes, if they can be trusted. `often` means that the new snapshot will be
        recycled too. With `base`, the chunk hashes of another snapshot, the result may be a delta
        (`delta_writer.py`). `earlier` is the `sample` of an earlier version, to compare the snapshot with.
        `version` is the name and sequence of that version.
        With `overlay`, the result may omit any chunk that the source's main file has. With `room`, a full
        copy is never made, and `NoRoom` is raised rather than writing more than that many bytes. Without
        `may_pass`, `PassNotDue` is raised rather than reading all of a large database. A `stray_wal` is read
        instead of the WAL beside `source`, which takes a full copy. With `dense`, a delta or an overlay is a
        dense file.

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
            "dense": dense,
            "hold": self._holds(source) and not stray_wal,
            "earlier": earlier.hex(),
            "version": version,
        }
        facts, hashes = self._ask(request, destination, base, there)
        signature, sample = (bytes.fromhex(facts.pop(key)) for key in ("source_signature", "sample"))
        facts["deletion"] = Deletion(*facts["deletion"])
        return SnapshotTaken(hashes=hashes, source_signature=signature, sample=sample, **facts)

    def has_followed(self, source: Path) -> bool:
        """Return whether `snapshot` or `resume` was called for a database."""
        return os.path.realpath(source) in self._assigned

    def resume(self, source: Path, fingerprint: bytes, hashes: bytes, chunk_size: int) -> None:
        """Follow a database from an earlier run's snapshot, so that its next one reads only the changes.

        `hashes` are that snapshot's. This does nothing unless the database still has its `fingerprint`.
        """
        request = {
            "operation": "resume",
            "source": str(source.absolute()),
            "signature": fingerprint.hex(),
            "chunk_size": chunk_size,
            "hold": self._holds(source),
        }
        self._ask(request, None, hashes)

    def sample(self, copy: Path) -> bytes:
        """Return a sample of the games in one of our own full copies. Raises `StoreError`."""
        return self._ask({"operation": "sample", "source": str(copy.absolute())}, None)[1]

    def examine(self, copy: Path) -> bytes:
        """Like `sample`, but read as much as a snapshot does. May also raise `ArtifactRefused`."""
        return self._ask({"operation": "examine", "source": str(copy.absolute())}, None)[1]

    def is_sampled_file(self, source: Path, sample: bytes) -> bool:
        """Return whether a user's database is the file that a sample was taken from."""
        request = {"operation": "identify", "source": str(source.absolute()), "sample": sample.hex()}
        return bool(self._ask(request, None)[0]["is_same"])

    def fingerprint(self, source: Path) -> bytes:
        """Cheaply compute 32 bytes that change with every commit to the database at `source`.

        If they equal a snapshot's `source_signature`, nothing was committed since that snapshot.
        Raises `ArtifactRefused` if the database cannot be read.
        """
        return self._ask({"operation": "fingerprint", "source": str(source.absolute())}, None)[1]

    def is_lines(self, source: Path) -> bool:
        """Return whether a file of games is JSON Lines. Unlike a read in this process, it drops no lock."""
        return bool(self._ask({"operation": "format", "source": str(source.absolute())}, None)[0]["is_lines"])

    def has_connection(self, source: Path) -> bool | None:
        """Return whether a program is connected to a database; None if SQLite's locks do not show that."""
        facts, _ = self._ask({"operation": "connection", "source": str(source.absolute())}, None)
        return None if facts["is_connected"] is None else bool(facts["is_connected"])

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
        was_large, why, detail, misses = facts.pop("following")
        self.misses += misses
        before = self._following.get(source)
        passes = 0 if before is None else before.passes
        if facts.get("full_pass") or facts.get("error") in (PassVoided.__name__, SnapshotPostponed.__name__):
            passes += 1
        elif "error" not in facts:
            passes = 0
        why_not = None if why is None else FullPass(why)
        found = _Following(
            reported_at=monotonic(), is_large=was_large, why_not=why_not, detail=detail, passes=passes
        )
        put_newest(self._following, source, found, _MAX_SOURCES)
        if why_not is FullPass.NOT_HELD and (before is None or before.detail != detail):
            log.warning("%s is followed without `hold`: %s", source, detail)

    def close(self) -> None:
        """Stop the helper, even in the middle of a copy; later calls raise `PeerGone`."""
        for process in (self._for_small, *self._for_large):
            process.close()

    def __enter__(self) -> SnapshotHelper:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _ask(
        self, request: dict[str, Any], made: Path | None, base: bytes = b"", there: bytes = b""
    ) -> tuple[dict[str, Any], bytes]:
        """Send a request to its source's process; return the reply, or raise its error."""
        process = self._assign(request["source"], is_followed=request["operation"] in WITH_HASHES)
        facts, blob = process.request(request, made, base, there)
        if "following" in facts:
            self._note_following(request["source"], facts)
        if "error" in facts:
            error = _ERRORS.get(facts["error"], StoreError)(facts["text"])
            if isinstance(error, PassVoided):
                error.cost = facts["cost"]
            raise error
        return facts, blob

    def _assign(self, source: str, *, is_followed: bool) -> HelperProcess:
        """Return the process for a database, and remember it if that process is going to follow it."""
        path, size = os.path.realpath(source), 0
        with contextlib.suppress(OSError):  # The helper reports it.
            size = Path(path).stat().st_size
        with self._assigning:
            before = self._assigned.get(path)
            process = self._choose(before, size)
            if not is_followed:
                return process if before is None else before.process
            put_newest(self._assigned, path, _Assignment(process, size), _MAX_SOURCES)
            if process in self._for_large:
                self._for_large[process] = monotonic()
        if before is not None and before.process is not process:
            before.process.request({"operation": "forget", "source": path}, None)
        return process

    def _choose(self, before: _Assignment | None, size: int) -> HelperProcess:
        # Moving a database costs a pass. One that was still small while `cp` wrote it needs a pass anyway.
        if before is not None and (before.process is not self._for_small or size <= 2 * before.size):
            return before.process
        if not is_large(size):
            return self._for_small
        long_ago = monotonic() - _IDLE_SECONDS
        return min(
            self._for_large, key=lambda process: (process.is_busy, max(long_ago, self._for_large[process]))
        )
