"""Retain the content of a source from its reading until its record is signed.

Publishing a user's file, the source, takes three steps: a worker thread reads it, its record is signed, and
the new version is persisted. Until the last step no version refers to the content, so nothing else would keep
its snapshot, delta or reflink from being deleted. We never delete the source itself.

Versions with the same bytes can share a `StoredFile`. So ours may be deleted only if none of these use it:

1. A version, or a delta that has it as its base. `holdings.table` tracks those.
2. A thread that is still reading a source, from `find_and_reserve` until `end_reading`.
3. Content that waits for its record, from `retain` until `persisted` or `discard`.

This module reserves the files for 2 and 3. A thread calls `retain` before `end_reading`, so there is no gap.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Lock, get_ident

from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import Signature, remove
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index import tables
from ringgossip.storage.published.prepared import Prepared, SourceRead


@dataclass(slots=True)
class UnsignedContent:
    """One content of a name that waits for its record."""

    stored: StoredFile
    source: str  # the user's path
    users: int = 1  # reference count: preparations of the same content under this name
    # The user's program saved this version in place, over the previous one. Its next save will probably
    # destroy this version too, so `private_copies.py` copies it once it is published.
    overwritten: bool = False
    early_copy: StoredFile | None = None  # That copy, if it was made at once. No version has it yet.
    # A few of a database's games (rows), stored in the index with the version. The next snapshot is compared
    # with them, to detect that the database was recreated (`snapshots/samples.py`).
    sample: bytes = b""


class Unsigned:
    """Prepared sources that wait for their signed record. Thread-safe."""

    def __init__(self, *, holdings: Holdings, release_base: Callable[[StoredFile], None]) -> None:
        """`release_base` ends the hold that a snapshot in the form of a delta has on its base."""
        self._holdings = holdings
        self._release_base = release_base
        self._waiting: dict[bytes, dict[tuple[str, str], UnsignedContent]] = {}  # by root, and kind and name
        # By thread id, the file that the thread is preparing and has not added to `_waiting` yet.
        self._reserved_by_thread: dict[int, StoredFile] = {}
        self._lock = Lock()
        holdings.table.is_prepared = self._is_reserved_snapshot

    def _is_reserved_snapshot(self, stored: StoredFile) -> bool:
        """Return whether `stored` is a reserved snapshot, which `holdings.table` must then keep.

        Two databases with the same bytes share one snapshot file. While we sign one, the other may get a new
        version and release that file. The table calls this with its own lock held, so it takes no lock.
        """
        if stored.kind is not StoredFileKind.SNAPSHOT:
            return False
        # A stored file moves from `_reserved_by_thread` to `_waiting`. Checking in that order cannot miss it.
        is_being_read = stored in list(self._reserved_by_thread.values())
        return is_being_read or any(waiting is stored for waiting in self._waiting_with(stored.root))

    def _waiting_with(self, root: bytes) -> list[StoredFile]:
        return [waiting.stored for waiting in list(self._waiting.get(root, {}).values())]

    # --- while a source is read -------------------------------------------------------------------

    def find_and_reserve(self, root: bytes, path: Path, signature: Signature | None) -> StoredFile | None:
        """Return an existing file with the content `root` that the source at `path` can use, or None.

        The file may hold a version already, or wait to be signed. It stays reserved for this thread until
        `end_reading`. Our own stored files are verified first, which hashes those that have changed on disk.

        `signature` is the source's `stat` fingerprint: size, mtime, ctime and inode. A `USER` file is reused
        only if it has the same one, so None rules those out.
        """
        for stored in self._holdings.table.stored_files(root):
            if stored.kind is not StoredFileKind.USER:
                with contextlib.suppress(StoreError):
                    self._holdings.reader.verify(stored)
        with self._lock:
            for stored in self._holdings.table.stored_files(root) + self._waiting_with(root):
                if _serves_source(stored, path, signature):
                    self._reserved_by_thread[get_ident()] = stored
                    return stored
        return None

    def refresh(self, stored: StoredFile) -> None:
        """Move versions to `stored` if their file at the same path was replaced by an identical one."""
        for old in self._holdings.table.stored_files(stored.root):
            same_path = old.kind is StoredFileKind.USER and old.path == stored.path
            if same_path and self._holdings.copies.replace(old, stored):
                for record in stored.records:
                    row = self._holdings.copies.row(record, stored)
                    self._holdings.index.call(partial(tables.put_holding, row=row))

    def end_reading(self) -> None:
        """Stop protecting the file that `find_and_reserve` has returned to this thread."""
        with self._lock:
            self._reserved_by_thread.pop(get_ident(), None)

    # --- until it is signed -----------------------------------------------------------------------

    def retain(
        self, kind: str, name: str, source: str, taken: SourceRead, early_copy: StoredFile | None = None
    ) -> StoredFile | None:
        """Reserve a source's content, and any private copy of it, until it is signed.

        Return the file of an earlier entry with the same name and content, which the caller must `release`.
        """
        waiting = UnsignedContent(taken.stored, source, overwritten=taken.overwritten, sample=taken.sample)
        waiting.early_copy = early_copy
        with self._lock:
            names = self._waiting.setdefault(taken.stored.root, {})
            earlier = names.get((kind, name))
            names[kind, name] = waiting
            if earlier is None:
                return None
            waiting.users += earlier.users
            waiting.overwritten |= earlier.overwritten
            waiting.early_copy = earlier.early_copy or early_copy
        if early_copy is not None and early_copy is not waiting.early_copy:
            clear(early_copy.path)
        return earlier.stored

    def waiting_for(self, record: Record | Prepared) -> UnsignedContent | None:
        """Return the prepared source that a record was signed for."""
        with self._lock:
            return self._find(record)

    def persisted(self, record: Record) -> None:
        """Forget a prepared source whose version now holds its content."""
        with self._lock:
            self._holdings.table.remove_previews(record)
            self._forget(record)

    def serve_preview(self, preview: Record) -> None:
        """Let peers read a prepared source until it is `persisted`, or until `end_preview`. Never blocks."""
        with self._lock:
            if (waiting := self._find(preview)) is not None:
                self._holdings.table.add_preview(preview, waiting.stored)

    def end_preview(self, preview: Record) -> None:
        """Release the prepared source of a preview, unless a version holds it by now."""
        if self._holdings.table.remove_previews(preview):
            self.discard(preview)

    def discard(self, prepared: Record | Prepared) -> None:
        """Release a prepared source that will not be signed."""
        with self._lock:
            waiting = self._find(prepared)
            if waiting is None:
                return
            waiting.users -= 1
            if waiting.users:
                return
            self._forget(prepared)
        if waiting.early_copy is not None:
            clear(waiting.early_copy.path)
        self.release(waiting.stored)

    def _find(self, record: Record | Prepared) -> UnsignedContent | None:
        return self._waiting.get(record.root, {}).get((record.kind, record.name))

    def _forget(self, record: Record | Prepared) -> None:
        names = self._waiting.get(record.root, {})
        names.pop((record.kind, record.name), None)
        if not names:
            self._waiting.pop(record.root, None)

    def _is_reserved(self, stored: StoredFile) -> bool:
        """Return whether a reading thread or unsigned content uses `stored`. The caller holds the lock."""
        return stored in (*self._waiting_with(stored.root), *self._reserved_by_thread.values())

    def release(self, stored: StoredFile) -> None:
        """Delete the file of `stored` if it is ours, and no version, delta or other preparation uses it."""
        with self._lock:
            if self._is_reserved(stored):
                return
        if stored in self._holdings.table.stored_files(stored.root):
            # A snapshot's last version may have been dropped while we had reserved it. `clear_base` then
            # deletes it, unless a delta needs it as its base.
            if stored.kind is StoredFileKind.SNAPSHOT and not stored.records:
                self._holdings.copies.clear_base(stored.root)
            return
        # The table does not list it, so no version uses it. Close it, and release its delta base.
        self._holdings.files.forget(stored)
        self._release_base(stored)
        if stored.kind is not StoredFileKind.USER:
            remove(stored.path)

    def delete_private_copy(self, copy: StoredFile) -> None:
        """Delete our extra copy of a published source (`private_copies.py`), unless it is still needed.

        It stays if it is reserved, has taken over a version from its source, or is the content's only file.
        """
        with self._lock:
            is_removed = not self._is_reserved(copy) and self._holdings.table.remove_copy(copy)
        if is_removed:
            self._holdings.copies.delete(copy)


def _serves_source(stored: StoredFile, path: Path, signature: Signature | None) -> bool:
    """Return whether a file with the right content can also hold a new version of the source at `path`."""
    match stored.kind:
        case StoredFileKind.USER:
            return stored.path == path and stored.signature == signature
        case StoredFileKind.CLONE | StoredFileKind.SNAPSHOT:
            return True
        case StoredFileKind.CHANGES:  # An overlay depends on its own source.
            return stored.source is None or stored.source.path == path
        case _:
            return False


def clear(*paths: Path) -> None:
    """Delete unreferenced files of ours, ignoring errors."""
    for path in paths:
        with contextlib.suppress(OSError):
            remove(path)
