"""Determine which pages of a live database changed since its last snapshot, without taking a lock.

Each commit appends its pages to the WAL as frames, and a checkpoint copies them into the database file. The
frames then disappear in one of two ways. The last connection deletes the WAL when it closes: we open each WAL
when it is created, and so can still read it. Or a writer resets the WAL, which begins a new generation with
other salts: that overwrites or truncates it.

In WAL mode, only a checkpoint writes the database file, and only checkpointed frames disappear. So the order
of events shows whether the frames that we have seen explain every write:

| since the WAL was last read | verdict |
|---|---|
| the database was written while its WAL was absent or empty, or beside one that we could not open | missed |
| it was written, and the `-shm` shows that no checkpoint has run, or can still be running | missed |
| a program opened, wrote and closed it without touching its journals, as `cp` does | missed |
| the generation is the same | read on |
| it is another, and no write of the WAL was followed by a checkpoint and then a reset | read the new one |
| anything else, and any other generation where events are unavailable | missed |

After a miss, every page counts as changed.

Source: SQLite, "WAL-mode File Format", sections 2.1, 2.2 and 4.
"""

import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from pathlib import Path
from typing import Final

from ringgossip.live.snapshots.file_events import FileEvent, Watch, file_events
from ringgossip.live.snapshots.wal import Frame, Generation, Position, read_position, read_progress
from ringgossip.storage.files.sqlite_locks import CHECKPOINTER, lock_owner

# Sequences of `FileEvent`. The event of a reset may still be on its way after the first.
_CHECKPOINTED: Final = re.compile("^[^W]*W[^D]*D")
_RESET_AFTERWARDS: Final = re.compile("^[^W]*W[^D]*D[^W]*W")
_COPIED_OVER: Final = "KDK"

_ATTEMPTS: Final = 10  # of a read that a concurrent write has spoiled
_MAX_FRAMES: Final = 1 << 18  # With more frames, reading the whole database is as fast.


@dataclass(slots=True)
class ChangedPages:
    """The changed page numbers (1-based). If `missed` is set, any other page may have changed too."""

    pages: set[int] = field(default_factory=set)
    missed: bool = False

    def add(self, other: ChangedPages) -> None:
        self.pages |= other.pages
        self.missed = self.missed or other.missed


class _Writes(Enum):
    EXPLAINED = auto()  # There were none, or a checkpoint may have made them.
    UNFINISHED = auto()  # They may be the beginning of a checkpoint.
    UNEXPLAINED = auto()


@dataclass(slots=True)
class _Wal:
    """One WAL file, from its creation to its deletion."""

    fd: int | None = None  # None until it is caught
    salts: bytes = b""  # of the generation that was read last; empty for an empty file
    committed: Position | None = None  # in that generation; later frames may be rolled back and overwritten
    is_empty: bool = False  # It had no frame when it was last read, or it is new.
    checkpointed: int | None = None  # frames, before any of the `events`; None if unknown
    has_unfinished_write: bool = False  # The `events` begin with it.
    events: str = ""  # since it was last read

    def close(self) -> None:
        if self.fd is not None:
            os.close(self.fd)
            self.fd = None


class WalTracker:
    """Tracks the changed pages of one database. Thread-safe.

    `index` arguments are a descriptor of the `-shm`, or None. The caller owns that descriptor, because
    closing any descriptor of the file drops this process's POSIX locks on it.
    """

    def __init__(self, database: Path) -> None:
        self._database = database
        self._path = Path(f"{database}-wal")
        self._file = database.stat()
        self._last_events: str = FileEvent.DATABASE_CLOSED  # the last three, without repetitions
        self._source = file_events()
        self._watch: Watch | None = None
        self.unwatched: OSError | None = None  # why events are unavailable
        self.copied_over = False  # since the last snapshot. A writer in rollback mode looks the same.
        self.lost = False  # The file was replaced or its events broke off: it needs a new tracker.
        self.started_at = time.monotonic()
        self.event_at = 0.0  # when events were last applied
        self._misses = 0  # before the current attempt
        self._wal: _Wal | None = _Wal()  # None while the database has none
        self._fresh = ChangedPages()  # since the current attempt at a snapshot began
        self._was_written = False  # the main file, likewise
        # Until then, from the beginning of the last snapshot, and from that of the last complete pass.
        self._since_snapshot = ChangedPages(missed=True)
        self._since_pass = ChangedPages(missed=True)
        self.watch()

    def watch(self) -> None:
        """Ask for events, unless they are available already. The next snapshot then takes a pass."""
        with self._source.lock:
            if self._watch is not None or self.lost:
                return
            try:
                self._watch = self._source.watch(self._database)
            except OSError as problem:
                self.unwatched = problem
                return
            self.unwatched = None
            self._forget_wal()
            self._wal = _Wal()
            self._since_snapshot.missed = self._since_pass.missed = True

    def begin(self, index: int | None) -> None:
        """Mark the start of a snapshot attempt; later commits may be missing from that snapshot."""
        with self._source.lock:
            self.catch_up(index)
            self._since_snapshot.add(self._fresh)
            self._since_pass.add(self._fresh)
            self._misses = self.misses
            self._fresh = ChangedPages()
            self._was_written = False

    def was_written(self, index: int | None) -> bool:
        """Return whether a write to the main file may have ended since `begin`."""
        with self._source.lock:
            self.catch_up(index)
            return self._was_written or self._watch is None

    def changed(self, index: int | None, since_pass: bool = False) -> set[int] | None:
        """Return all pages that may differ from the last snapshot or pass in a state read since `begin`."""
        with self._source.lock:
            self.catch_up(index)
            since = self._since_pass if since_pass else self._since_snapshot
            return None if since.missed or self._fresh.missed else since.pages | self._fresh.pages

    def finish_pass(self) -> None:
        """Note that this attempt has read all that it had to, although perhaps not from one state."""
        with self._source.lock:
            self._since_pass = ChangedPages()

    def finish(self) -> None:
        """Mark the snapshot as complete, making it the reference for the next one."""
        with self._source.lock:
            self.copied_over = False
            self._since_snapshot = ChangedPages()
            self._since_pass = ChangedPages(missed=True)

    def miss(self) -> None:
        """Note that a page has changed without our notice."""
        with self._source.lock:
            self._fresh.missed = True

    def doubt(self, pages: set[int]) -> None:
        """Count these pages as changed, because this attempt may have misread them."""
        with self._source.lock:
            self._fresh.pages |= pages

    def knows_changes(self, since_pass: bool) -> bool:
        """Return whether nothing was found missing since the last snapshot or pass."""
        return self.is_following and not (self._since_pass if since_pass else self._since_snapshot).missed

    @property
    def misses(self) -> int:
        """The number of misses; those between two attempts count as one."""
        return self._misses + self._fresh.missed

    @property
    def is_watching(self) -> bool:
        """Whether events are available."""
        return self._watch is not None

    @property
    def is_on_volume(self) -> bool:
        """Whether events are available only because the database is in a private folder."""
        watch = self._watch
        return watch is not None and watch.is_on_volume

    @property
    def has_new_frames(self) -> bool:
        """Whether the WAL may have got frames between `begin` and the last `catch_up`."""
        return self._fresh.missed or bool(self._fresh.pages)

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
            self._watch = None
            self.lost = True
            self._fresh.missed = True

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
                    if self._wal is None:
                        return
                    if not self._catch(self._wal):
                        continue
                    if self._read(self._wal, index):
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
            if self._wal is not None:
                self._wal.close()  # It may be another file now; the salts will show that.
            return
        events = self._watch.events
        self._watch.events = []
        if events:
            self.event_at = time.monotonic()
        for event in events:
            if event is FileEvent.LOST:
                self.close()
                return
            self._apply(event)

    def _apply(self, event: FileEvent) -> None:
        if event is FileEvent.DATABASE_WRITTEN:
            self._was_written = True
        if not self._last_events.endswith(event):
            self._last_events = self._last_events[-2:] + event
            if self._last_events == _COPIED_OVER:
                self._note_copied_over()
        if event in (FileEvent.WAL_CREATED, FileEvent.WAL_DELETED):
            if self._wal is not None:
                self._read(self._wal, None, deleted=True)
            self._forget_wal()
            if event is FileEvent.WAL_CREATED:
                self._wal = _Wal(is_empty=True)
        elif self._wal is not None:
            self._wal.events += event
        elif event is FileEvent.DATABASE_WRITTEN:
            self.miss()  # It was written without a WAL.

    def _note_copied_over(self) -> None:
        self.copied_over = True
        self.miss()

    def _forget_wal(self) -> None:
        if self._wal is not None:
            self._wal.close()
        self._wal = None

    def _catch(self, wal: _Wal) -> bool:
        """Open the WAL if it exists; return False if events must be applied first."""
        if wal.fd is None:
            with suppress(FileNotFoundError):
                wal.fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            pending = self._pending()
            if FileEvent.WAL_DELETED in pending or FileEvent.WAL_CREATED in pending:
                wal.close()  # It may be a later WAL.
                return False
        return True

    def _read(self, wal: _Wal, index: int | None, deleted: bool = False) -> bool:
        """Record the new frames of a WAL; return False if it was reset meanwhile."""
        if wal.fd is None:
            if self._watch is None or FileEvent.DATABASE_WRITTEN in wal.events:
                self.miss()
            wal.events = ""
            return True

        end = None if index is None else read_position(index)
        generation = Generation(wal.fd)
        if end is not None and end.salts != generation.salts:
            end = None  # For example, a program in exclusive locking mode does not update the `-shm`.
        is_same = bool(generation.salts) and generation.salts == wal.salts
        # If a user deletes a WAL, all its pages revert to what the main file has.
        known = wal.committed if is_same and not deleted else None
        has_frames = self._note(generation.frames(known.frames if known else 0))
        if not generation.is_current():
            if deleted:
                self.miss()  # There is no next attempt.
            return False

        is_empty = not has_frames and not (known and known.frames)
        checkpointed = _checkpointed_frames(index, generation)
        later_events = "" if deleted else self._pending().partition(FileEvent.WAL_DELETED)[0]
        # These writes may have come before or after what we have just read, which then says nothing of them.
        is_being_written = FileEvent.DATABASE_WRITTEN in later_events
        if is_empty and is_being_written:
            return False

        writes = _judge_writes(wal, checkpointed if is_same else None, end)
        if writes is _Writes.UNEXPLAINED:
            self._note_copied_over()
        if (is_empty or not is_same) and self._may_have_lost_frames(wal.events + later_events, is_empty):
            self.miss()
        wal.salts = generation.salts
        wal.committed = end or known
        wal.is_empty = is_empty
        wal.has_unfinished_write = writes is _Writes.UNFINISHED
        if wal.has_unfinished_write:
            wal.events = FileEvent.DATABASE_WRITTEN  # The next read judges it again.
        else:
            wal.checkpointed = None if is_being_written else checkpointed
            wal.events = ""
        return True

    def _may_have_lost_frames(self, events: str, is_empty: bool) -> bool:
        """Return whether unread frames may have come before a new generation, or before an empty WAL."""
        if self._watch is None:
            return True
        # A frame is written after its generation's header, so the event of that reset is queued by now.
        risk = _CHECKPOINTED if is_empty else _RESET_AFTERWARDS
        return risk.match(events) is not None

    def _note(self, frames: Iterable[Frame]) -> bool:
        """Record the pages of these frames; return whether there were any."""
        pages = [frame.page for frame in islice(frames, _MAX_FRAMES + 1)]
        self._fresh.pages.update(pages)
        if len(pages) > _MAX_FRAMES:
            self.miss()
        return bool(pages)


def _checkpointed_frames(index: int | None, generation: Generation) -> int | None:
    """Return how many frames of this generation are checkpointed; None if unknown, or during a checkpoint."""
    with suppress(OSError):  # Some network file systems have no locks.
        if index is not None and lock_owner(index, CHECKPOINTER) is None:
            progress = read_progress(index)
            if progress is not None and progress.salts == generation.salts:
                return progress.checkpointed
    return None


def _judge_writes(wal: _Wal, checkpointed: int | None, end: Position | None) -> _Writes:
    """Return whether checkpoints explain the writes to the database since `wal` was last read.

    A read-only connection leaves an empty WAL behind, and an idle one keeps a checkpointed WAL. If the user
    then puts an edited copy back with `cp`, any page may change, and no frame names it.

    The last connection checkpoints when it closes. It has locked the whole database by then, so it takes no
    lock in the `-shm`, and shows its progress only at the end. Until then, it looks like `cp`.

    `checkpointed` is the current number of checkpointed frames, if the generation is still the same.
    """
    before_first_frame = wal.events.partition(FileEvent.WAL_WRITTEN)[0] if wal.is_empty else ""
    if FileEvent.DATABASE_WRITTEN in before_first_frame:
        return _Writes.UNEXPLAINED
    if wal.has_unfinished_write and FileEvent.DATABASE_WRITTEN + FileEvent.DATABASE_CLOSED in wal.events:
        return _Writes.UNEXPLAINED  # SQLite would have closed the `-shm` first.
    _, written, afterwards = wal.events.partition(FileEvent.DATABASE_WRITTEN)
    if not written or checkpointed is None or checkpointed != wal.checkpointed:
        return _Writes.EXPLAINED
    has_waiting_frames = end is not None and checkpointed < end.frames
    if has_waiting_frames and FileEvent.DATABASE_CLOSED not in afterwards:
        return _Writes.UNFINISHED
    return _Writes.UNEXPLAINED
