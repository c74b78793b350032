"""Detect that a user deleted a published file, so that we can free the disk space that it still uses.

The space may be held by an open descriptor, a reflink, a private copy or a snapshot. For a version that we
hold, the core decides: it waits until the version is safe. A copy kept only as a delta base is released here.
"""

import os
from collections.abc import Iterable
from functools import partial
from threading import Lock
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.folder_markers import marked_folder
from ringgossip._base.passes import SMALL_BYTES, Rounds
from ringgossip.content.record import Record
from ringgossip.storage.files.stored_files import StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index import tables

# Seconds for which our copy of a deleted source is kept, counted from the deletion or from its last use as a
# delta base. A trainer deletes a checkpoint when it saves the next one, which is sent as a delta against the
# deleted one.
GRACE_SECONDS: Final = 30.0
_MAX_FILES: Final = 1000
_SMALL_PER_SWEEP: Final = 100
_MIN_STALE: Final = 256  # versions that are added before all are checked in memory


class Sources:
    """The paths from which our versions were published. Thread-safe."""

    def __init__(self, holdings: Holdings, store: bytes) -> None:
        self._holdings = holdings
        self._lock = Lock()
        self._paths: dict[Record, str] = {}
        self._rounds = Rounds(self._watched, lambda record: record.size < SMALL_BYTES, _SMALL_PER_SWEEP)
        self._missing: dict[Record, float] = {}  # when each source was first found missing
        self._count_after_pruning = 0
        published = holdings.index.ask(tables.publications)
        for stored in holdings.table.all_files():
            for record in stored.records:
                if record.store == store:
                    self.watch(record, published.get((record.kind, record.name)))

    def path_of(self, record: Record) -> str | None:
        """Return the path from which we last published this name."""
        return self._holdings.index.read(partial(tables.publication, kind=record.kind, name=record.name))

    def published(self, record: Record) -> None:
        """Watch the source of a version whose record was just written."""
        self.watch(record, self.path_of(record))

    def watch(self, record: Record, path: str | None) -> None:
        """Watch this source of a version that we hold."""
        stored = self._holdings.table.version(record)
        if stored is not None and not stored.kind.is_received and path is not None:
            with self._lock:
                self._paths[record] = str(stored.path) if stored.kind is StoredFileKind.USER else path

    def sweep(self, files: int) -> list[Record]:
        """Check about `files` files; return the held versions whose source is deleted. Not reentrant."""
        table = self._holdings.table
        now = monotonic()
        deleted = []
        if len(self._paths) > 2 * self._count_after_pruning + _MIN_STALE:
            # Seventy growing files get versions faster than a sweep checks them.
            self._forget_if_gone(self._watched())
            self._count_after_pruning = len(self._paths)
        for record in self._next_to_check(files):
            is_held = table.version(record) is not None
            self._forget_if_gone([record])
            is_deleted = self.is_deleted(record)
            self._mark(record, is_deleted)
            if not is_deleted:
                self._missing.pop(record, None)
                continue
            missing_since = self._missing.setdefault(record, now)
            last_uses = [stored.used_as_base for stored in table.stored_files(record.root)]
            if now < max([missing_since, *last_uses]) + GRACE_SECONDS:
                continue
            if is_held:
                deleted.append(record)
            else:
                self._holdings.copies.forget_previous(record.key)
        return deleted

    def _forget_if_gone(self, records: Iterable[Record]) -> None:
        """Stop watching the versions that we no longer hold, not even as a delta base."""
        table = self._holdings.table
        for record in records:
            if table.version(record) is None and not table.is_previous(record):
                with self._lock:
                    self._paths.pop(record, None)

    def _watched(self) -> list[Record]:
        with self._lock:
            return list(self._paths)

    def _next_to_check(self, files: int) -> list[Record]:
        """Take the versions whose turn it is: of those found missing, and of this round."""
        due = list(self._missing)[:files]
        for record in due:
            # Move the record to the end, so that all missing sources are checked in turn.
            self._missing[record] = self._missing.pop(record)
        checking = dict.fromkeys(due)
        turn = self._rounds.turn()
        while files > 0 and (watched := next(turn, None)) is not None:
            checking[watched] = None
            files -= len(self._files(watched))
        return list(checking)

    def _mark(self, record: Record, is_deleted: bool) -> None:
        """Note on the user's files that serve this version whether they are deleted."""
        for stored in self._holdings.table.stored_files(record.root):
            stored.deleted = is_deleted and stored.kind is StoredFileKind.USER
            if stored.source is not None and record in stored.records:
                stored.source.deleted = is_deleted

    def is_deleted(self, record: Record) -> bool:
        """Return whether the source of a version, or one of its files, is missing now."""
        return any(map(is_missing, self._files(record)))

    def _files(self, record: Record) -> list[str]:
        """Return the source's path; for a folder of up to `_MAX_FILES` entries, the paths of its files."""
        path = self._paths.get(record)
        for stored in self._holdings.table.stored_files(record.root):
            if path is not None and stored.listing is not None and len(stored.listing.entries) <= _MAX_FILES:
                return [f"{path}/{entry.path}" for entry in stored.listing.entries if entry.is_file]
        return [] if path is None else [path]


def is_given_up(record: Record, source: str) -> bool:
    """Return whether the user removed the source of a lost version, which is then not downloaded again.

    A folder's version is lost when one of its files is deleted or changed; both are the user's doing.
    """
    return record.is_folder or is_missing(source)


def is_missing(path: str) -> bool:
    """Return whether a path is known not to exist; an unreadable one may.

    The marker of an empty folder exists for as long as that folder is empty.
    """
    try:
        if folder := marked_folder(path):
            with os.scandir(folder) as entries:
                return any(entries)
        os.stat(path)  # noqa: PTH116
    except FileNotFoundError, NotADirectoryError:
        return True
    except OSError:
        pass
    return False
