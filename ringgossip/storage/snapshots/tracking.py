"""Determine which pages of a live database changed since its last snapshot, without taking a lock.

Each commit appends its pages to the WAL as frames, and a checkpoint copies them into the database file. The
frames then disappear in one of two ways. The last connection deletes the WAL when it closes: we open each WAL
when it is created, and so can still read it. Or a writer resets the WAL, which begins a new *generation* with
other salts: that overwrites or truncates it.

Only checkpointed frames disappear, so the order of events shows whether we have seen them all:

| since the WAL was last read | verdict |
|---|---|
| the database was written without a WAL, or beside one that we could not open | missed |
| a program opened, wrote and closed the database without touching its journals, as `cp` does | missed |
| the generation is the same | read on |
| it is another, and no write of the WAL was followed by a checkpoint and then a reset | read the new one |
| it is the next, and the rest of the old one has survived (`_read_survivors`) | read both |
| anything else, and any other generation where events are unavailable | missed |

After a miss, every page counts as changed.

Source: SQLite, "WAL-mode File Format", sections 2.1, 2.2 and 4.
"""

import os
import re
import struct
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ringgossip.storage.snapshots.file_events import FileEvent, Watch, file_events

# Sequences of `FileEvent`. The event of a reset may still be on its way after the first.
_CHECKPOINTED: Final = re.compile("^[^W]*W[^D]*D")
_RESET_AFTERWARDS: Final = re.compile("^[^W]*W[^D]*D[^W]*W")
_COPIED_OVER: Final = "KDK"

HEADER_BYTES: Final = 48  # the WAL-index header, stored twice at the start of the `-shm`
_HEADER: Final = struct.Struct("=IIIBBHII8s8s8s")
_WAL_HEADER_BYTES: Final = 32
_SALTED_FRAME: Final = struct.Struct(">II8s")  # page number, database size after a commit, salts
_FRAME_HEADER_BYTES: Final = 24
_ATTEMPTS: Final = 10  # of a read that a concurrent write has spoiled
_MAX_FRAMES: Final = 1 << 18  # With more frames, reading the whole database is as fast.


@dataclass(frozen=True, slots=True)
class Position:
    """The end of the WAL: `frames` frames are committed in the generation identified by `salts`."""

    transactions: int  # counted since the first connection opened the database
    salts: bytes
    frames: int
    page_size: int

    @property
    def resets(self) -> int:
        return int.from_bytes(self.salts[:4], "big")


def read_position(index: int) -> Position | None:
    """Read the end of the WAL from the open `-shm`; None if its header is being written or invalid."""
    for _attempt in range(_ATTEMPTS):
        found = os.pread(index, 2 * HEADER_BYTES, 0)
        first = found[:HEADER_BYTES]
        if len(found) == 2 * HEADER_BYTES and first == found[HEADER_BYTES:]:
            break
    else:
        return None
    _, _, transactions, is_made, _, page_size, frames, _, _, salts, checksum = _HEADER.unpack(first)
    if not is_made or _checksum(first[:-8]) != checksum:
        return None
    return Position(transactions, salts, frames, 65536 if page_size == 1 else page_size)


def _checksum(data: bytes) -> bytes:
    one = two = 0
    for first, second in struct.iter_unpack("=II", data):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return struct.pack("=II", one, two)


@dataclass(slots=True)
class Changes:
    """The changed page numbers (1-based). If `missed` is set, any other page may have changed too."""

    pages: set[int] = field(default_factory=set)
    missed: bool = False

    def add(self, other: "Changes") -> None:
        self.pages |= other.pages
        self.missed = self.missed or other.missed


@dataclass(slots=True)
class _Wal:
    """One WAL file, from its creation to its deletion."""

    fd: int | None = None  # None until it is caught
    salts: bytes = b""  # of the generation that was read last; empty for an empty file
    committed: Position | None = None  # in that generation; later frames may be rolled back and overwritten
    events: str = ""  # since it was last read


class WalTracker:
    """Tracks the changed pages of one database. Thread-safe.

    `index` arguments are a descriptor of the `-shm`, or None. The caller owns that descriptor, because
    closing any descriptor of the file drops this process's POSIX locks on it.
    """

    def __init__(self, database: Path) -> None:
        self._database, self._path = database, Path(f"{database}-wal")
        self._file = database.stat()
        self._last_events: str = FileEvent.DATABASE_CLOSED  # the last three, without repetitions
        self._source = file_events()
        self._watch: Watch | None = None
        self.unwatched = ""  # why events are unavailable
        self.lost = False  # The file was replaced or its events broke off: it needs a new tracker.
        self.started_at, self.event_at = time.monotonic(), 0.0  # `event_at`: when events were last applied
        self._misses = 0  # before the current attempt
        self._wal: _Wal | None = _Wal()  # None while the database has none
        self._fresh = Changes()  # since the current attempt at a snapshot began
        # Until then, from the beginning of the last snapshot, and from that of the last complete pass.
        self._since_snapshot, self._since_pass = Changes(missed=True), Changes(missed=True)
        with self._source.lock:
            try:
                self._watch = self._source.watch(database)
            except OSError as problem:
                self.unwatched = str(problem.strerror)

    def begin(self, index: int | None) -> None:
        """Mark the start of a snapshot attempt; later commits may be missing from that snapshot."""
        with self._source.lock:
            self.catch_up(index)
            self._since_snapshot.add(self._fresh)
            self._since_pass.add(self._fresh)
            self._misses, self._fresh = self.misses, Changes()

    def changed(self, index: int | None, since_pass: bool = False) -> set[int] | None:
        """Return all pages that may differ from the last snapshot or pass in a WAL copied since `begin`."""
        with self._source.lock:
            self.catch_up(index)
            since = self._since_pass if since_pass else self._since_snapshot
            return None if since.missed or self._fresh.missed else since.pages | self._fresh.pages

    def finish_pass(self) -> None:
        """Note that this attempt has read all that it had to, although perhaps not from one state."""
        with self._source.lock:
            self._since_pass = Changes()

    def finish(self) -> None:
        """Mark the snapshot as complete, making it the reference for the next one."""
        with self._source.lock:
            self._since_snapshot, self._since_pass = Changes(), Changes(missed=True)

    def miss(self) -> None:
        """Note that a page has changed without our notice."""
        with self._source.lock:
            self._fresh.missed = True

    def knows_changes(self, since_pass: bool) -> bool:
        """Return whether nothing was found missing since the last snapshot or pass."""
        return self.is_following and not (self._since_pass if since_pass else self._since_snapshot).missed

    @property
    def misses(self) -> int:
        """The number of misses; those between two attempts count as one."""
        return self._misses + self._fresh.missed

    @property
    def is_following(self) -> bool:
        """Whether events are available, and nothing was found missing since `begin`."""
        return self._watch is not None and not self._fresh.missed

    @property
    def has_events(self) -> bool:
        return self._watch is not None and bool(self._watch.events)

    @property
    def is_urgent(self) -> bool:
        """Whether an event shows that frames may disappear unless `catch_up` is called at once."""
        events = () if self._watch is None else self._watch.events
        return any(event is not FileEvent.WAL_WRITTEN for event in events)

    def close(self) -> None:
        with self._source.lock:
            self._forget_wal()
            if self._watch is not None:
                self._source.unwatch(self._watch)
            self._watch, self.lost, self._fresh.missed = None, True, True

    def catch_up(self, index: int | None) -> None:
        """Record the pages written since the last call; set `missed` if they cannot be determined."""
        with self._source.lock:
            try:
                if not os.path.samestat(self._database.stat(), self._file):
                    self.close()  # No event reports that a folder further up was replaced.
                for _attempt in range(_ATTEMPTS):
                    self._apply_events()
                    if self.lost:
                        break
                    if self._wal is None or (self._catch(self._wal) and self._read(self._wal, index)):
                        return
            except OSError:
                self.close()
            self._fresh.missed = True

    def _pending(self) -> str:
        """Return the events that are not applied yet."""
        self._source.read()
        return "" if self._watch is None else "".join(self._watch.events)

    def _apply_events(self) -> None:
        self._source.read()
        if self._watch is None:
            if self._wal is not None and self._wal.fd is not None:
                os.close(self._wal.fd)  # It may be another file now; the salts will show that.
                self._wal.fd = None
            return
        events, self._watch.events = self._watch.events, []
        if events:
            self.event_at = time.monotonic()
        for event in events:
            if event is FileEvent.LOST:
                self.close()
                return
            if not self._last_events.endswith(event):
                self._last_events = self._last_events[-2:] + event
                self._fresh.missed |= self._last_events == _COPIED_OVER
            if event in (FileEvent.WAL_CREATED, FileEvent.WAL_DELETED):
                if self._wal is not None:
                    self._read(self._wal, None, deleted=True)
                self._forget_wal()
                self._wal = _Wal() if event is FileEvent.WAL_CREATED else None
            elif self._wal is not None:
                self._wal.events += event
            elif event is FileEvent.DATABASE_WRITTEN:
                self._fresh.missed = True

    def _forget_wal(self) -> None:
        if self._wal is not None and self._wal.fd is not None:
            os.close(self._wal.fd)
        self._wal = None

    def _catch(self, wal: _Wal) -> bool:
        """Open the WAL if it exists; return False if events must be applied first."""
        if wal.fd is None:
            with suppress(FileNotFoundError):
                wal.fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            pending = self._pending()
            if FileEvent.WAL_DELETED in pending or FileEvent.WAL_CREATED in pending:
                if wal.fd is not None:
                    os.close(wal.fd)  # It may be a later WAL.
                wal.fd = None
                return False
        return True

    def _read(self, wal: _Wal, index: int | None, deleted: bool = False) -> bool:
        """Record the new frames of a WAL; return False if it was reset meanwhile."""
        if wal.fd is None:
            self._fresh.missed |= self._watch is None or FileEvent.DATABASE_WRITTEN in wal.events
            wal.events = ""
            return True
        now = None if index is None else read_position(index)
        header = os.pread(wal.fd, _WAL_HEADER_BYTES, 0)
        salts, page_size = header[16:24], int.from_bytes(header[8:12], "big")
        if now is not None and now.salts != salts:
            now = None  # For example, a program in exclusive locking mode does not update the `-shm`.
        is_same = bool(salts) and salts == wal.salts
        first = wal.committed.frames if is_same and wal.committed is not None else 0
        sizes = self._note(wal.fd, first, salts, page_size) if salts else []
        if os.pread(wal.fd, _WAL_HEADER_BYTES, 0) != header:
            self._fresh.missed |= deleted
            return False
        if not is_same:
            events = wal.events + ("" if deleted else self._pending().partition(FileEvent.WAL_DELETED)[0])
            # A frame is written after its generation's header, so the event of that reset is queued by now.
            risk = _RESET_AFTERWARDS if sizes or deleted else _CHECKPOINTED
            if self._watch is None:
                self._fresh.missed = True
            elif risk.match(events):
                self._fresh.missed |= not self._read_survivors(wal, now, sizes, events)
            wal.committed = None
        wal.salts, wal.committed, wal.events = salts, now or wal.committed, ""
        return True

    def _read_survivors(self, wal: _Wal, now: Position | None, sizes: list[int], events: str) -> bool:
        """Record the rest of the previous generation; return whether all of it was still there.

        The new generation overwrites the old from its start, and `journal_size_limit` may cut off its end.
        SQLite's transaction counter reveals the latter, unless a recovery has restarted that counter.
        """
        before = wal.committed
        if before is None or now is None or wal.fd is None or FileEvent.INDEX_RESIZED in events:
            return False
        if not before.frames or now.resets != (before.resets + 1) % 2**32:
            return False
        rest = self._note(wal.fd, before.frames, before.salts, before.page_size)
        last_seen = _read_frame(wal.fd, before.frames - 1, before.page_size)
        if last_seen is None or last_seen[2] != before.salts:
            return False
        commits = sum(map(bool, rest + sizes[: now.frames]))
        return commits == (now.transactions - before.transactions) % 2**32

    def _note(self, wal: int, first: int, salts: bytes, page_size: int) -> list[int]:
        """Record a generation's frames from `first` on; return their database sizes, 0 except in a commit."""
        sizes: list[int] = []
        while (frame := _read_frame(wal, first + len(sizes), page_size)) and frame[2] == salts:
            if len(sizes) == _MAX_FRAMES:
                self._fresh.missed = True
                break
            self._fresh.pages.add(frame[0])
            sizes.append(frame[1])
        return sizes


def _read_frame(wal: int, number: int, page_size: int) -> tuple[int, int, bytes] | None:
    """Return a frame's page number, size after commit and salts; None past the last complete frame."""
    at = _WAL_HEADER_BYTES + number * (_FRAME_HEADER_BYTES + page_size)
    header = os.pread(wal, _SALTED_FRAME.size, at)  # A writer may truncate the file at any time.
    if len(header) < _SALTED_FRAME.size or os.fstat(wal).st_size < at + _FRAME_HEADER_BYTES + page_size:
        return None
    page, size, salts = _SALTED_FRAME.unpack(header)
    return page, size, salts


def length_in_use(wal: int) -> int:
    """Return the length in bytes of the WAL's current generation, up to its last commit."""
    header = os.pread(wal, _WAL_HEADER_BYTES, 0)
    page_size = int.from_bytes(header[8:12], "big")
    number = committed = 0
    while page_size and (frame := _read_frame(wal, number, page_size)) and frame[2] == header[16:24]:
        number += 1
        committed = number if frame[1] else committed
    return _WAL_HEADER_BYTES + committed * (_FRAME_HEADER_BYTES + page_size)
