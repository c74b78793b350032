"""Retain the content of a source from its reading until its record is signed.

Publishing a user's file (the *source*) takes three steps: a worker thread reads it (a *preparation*), its
record is signed, and the new version is persisted. Until the last step no version refers to the content, so
nothing else would keep its snapshot or reflink from being deleted.

A `Place` is a file that stores one content, identified by its hash, `root`. Its kind says who owns the file:

- `USER`: the source itself. It belongs to the user, and we never delete it.
- `CLONE`: our reflink or copy of the source.
- `SNAPSHOT`: our snapshot of a file that keeps changing, such as a database.
- `CHANGES`: our delta file, with only the chunks that differ from a snapshot or from the source.

Versions with the same bytes can share a place. So a file of ours may be deleted only if none of these use it:

1. A version, or a delta that has it as its base. `holdings.table` tracks those.
2. A thread that is still reading a source, from `find_and_reserve` until `end_reading`.
3. Content that waits for its record, from `retain` until `persisted` or `discard`.

This module tracks 2 and 3, and calls such a place *reserved*. A thread calls `retain` before `end_reading`,
so there is no gap between the two.
"""

import contextlib
from collections import OrderedDict
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Lock, get_ident
from typing import Final

from ringgossip.content.record import (
    Record,
)
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import (
    Signature,
    remove,
)
from ringgossip.storage.files.places import Place, PlaceKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index import tables
from ringgossip.storage.published.prepared import Prepared, Progress, SourceRead
from ringgossip.storage.snapshots.keeping import LiveDatabases, Snapshot

_MAX_WAITING: Final = 4096  # maximum number of sources prepared but not yet signed


@dataclass(slots=True)
class UnsignedContent:
    """One content of a name that waits for its record."""

    place: Place
    source: str  # the user's path
    users: int = 1  # reference count: preparations of the same content under this name
    # The user's program saved this version in place, over the previous one. Its next save will probably
    # destroy this version too, so `private_copies.py` copies it once it is published.
    overwritten: bool = False
    # A few of a database's games (rows), stored in the index with the version. The next snapshot is compared
    # with them, to detect that the database was recreated (`snapshots/samples.py`).
    sample: bytes = b""


class Unsigned:
    """Prepared sources that wait for their signed record. Thread-safe."""

    def __init__(self, *, holdings: Holdings, live: LiveDatabases) -> None:
        self._holdings = holdings
        self._live = live
        self._waiting: OrderedDict[tuple[str, str, bytes], UnsignedContent] = OrderedDict()
        # By thread id, the place that the thread is preparing and has not added to `_waiting` yet.
        self._reserved_by_thread: dict[int, Place] = {}
        self._lock = Lock()
        holdings.table.is_prepared = self._is_reserved_snapshot

    def _is_reserved_snapshot(self, place: Place) -> bool:
        """Return whether `place` is a reserved snapshot, which `holdings.table` must then keep.

        Two databases with the same bytes share one snapshot file. While we sign one, the other may get a new
        version and release that file. The table calls this with its own lock held, so it takes no lock.
        """
        if place.kind is not PlaceKind.SNAPSHOT:
            return False
        # A place moves from `_reserved_by_thread` to `_waiting`. Checking in that order cannot miss it.
        is_being_read = place in list(self._reserved_by_thread.values())
        return is_being_read or any(waiting.place is place for waiting in list(self._waiting.values()))

    # --- while a source is read -------------------------------------------------------------------

    def find_and_reserve(self, root: bytes, path: Path, signature: Signature | None) -> Place | None:
        """Return an existing place with the content `root` that the source at `path` can use, or None.

        The place may hold a version already, or wait to be signed. It stays reserved for this thread until
        `end_reading`. Our own stored files are verified first, which hashes those that have changed on disk.

        `signature` is the source's `stat` fingerprint: size, mtime, ctime and inode. A `USER` place is reused
        only if it has the same one, so None rules those out.
        """
        for place in self._holdings.table.places(root):
            if place.kind is not PlaceKind.USER:
                with contextlib.suppress(StoreError):
                    self._holdings.reader.verify(place)
        with self._lock:
            waiting = [entry.place for entry in self._waiting.values() if entry.place.root == root]
            for place in self._holdings.table.places(root) + waiting:
                if _serves_source(place, path, signature):
                    self._reserved_by_thread[get_ident()] = place
                    return place
        return None

    def refresh(self, place: Place) -> None:
        """Move versions to `place` if their file at the same path was replaced by an identical one."""
        for old in self._holdings.table.places(place.root):
            same_path = old.kind is PlaceKind.USER and old.path == place.path
            if same_path and self._holdings.copies.replace(old, place):
                for record in place.records:
                    row = self._holdings.copies.row(record, place)
                    self._holdings.index.call(partial(tables.put_holding, row=row))

    def keep_snapshot(
        self, snapshot: Snapshot, path: Path, before: bytes | None, progress: Progress | None
    ) -> Place:
        """Store a new snapshot of `path`, whose previous one has the root `before`; return its place."""
        manifest = snapshot.manifest
        if progress is not None:
            progress("snapshot", manifest.size, manifest.size)
        place = self.find_and_reserve(manifest.root, path, None)
        if place is not None:
            # The source was written to, but its content is identical. Delete or recycle the new snapshot.
            self._live.forget(snapshot)
            # If the existing place reads some of its chunks from the user's file, open that file again.
            self._live.open_source(place)
            return place
        place = self._live.keep(snapshot)
        try:
            self._holdings.manifests.store(manifest, before or b"")
        except BaseException:
            # The snapshot may be what filled the disk. Close it, release its delta base, and delete it.
            self._holdings.files.forget(place)
            self._live.settled(place)
            clear(place.path)
            raise
        return place

    def end_reading(self) -> None:
        """Stop protecting the place that `find_and_reserve` has returned to this thread."""
        with self._lock:
            self._reserved_by_thread.pop(get_ident(), None)

    # --- until it is signed -----------------------------------------------------------------------

    def retain(self, kind: str, name: str, source: str, taken: SourceRead) -> list[UnsignedContent]:
        """Reserve a source's content until it is signed; return the entries that this displaces.

        Those are an earlier entry of the same name and content, and the oldest ones beyond `_MAX_WAITING`.
        The caller must `release` their places.
        """
        key = (kind, name, taken.place.root)
        waiting = UnsignedContent(taken.place, source, overwritten=taken.overwritten, sample=taken.sample)
        displaced = []
        with self._lock:
            earlier = self._waiting.pop(key, None)
            if earlier is not None:
                waiting.users += earlier.users
                waiting.overwritten |= earlier.overwritten
                displaced.append(earlier)
            self._waiting[key] = waiting
            while len(self._waiting) > _MAX_WAITING:
                displaced.append(self._waiting.popitem(last=False)[1])
        return displaced

    def waiting_for(self, record: Record | Prepared) -> UnsignedContent | None:
        """Return the prepared source that a record was signed for."""
        with self._lock:
            return self._waiting.get((record.kind, record.name, record.root))

    def persisted(self, record: Record) -> None:
        """Forget a prepared source whose version now holds its content."""
        with self._lock:
            self._waiting.pop((record.kind, record.name, record.root), None)

    def discard(self, prepared: Prepared) -> None:
        """Release a prepared source that will not be signed."""
        key = (prepared.kind, prepared.name, prepared.root)
        with self._lock:
            waiting = self._waiting.get(key)
            if waiting is not None:
                waiting.users -= 1
                waiting = None if waiting.users else self._waiting.pop(key)
        if waiting is not None:
            self.release(waiting.place)

    def _is_reserved(self, place: Place) -> bool:
        """Return whether a reading thread or unsigned content uses `place`. The caller holds the lock."""
        return place in (
            *(waiting.place for waiting in self._waiting.values()),
            *self._reserved_by_thread.values(),
        )

    def release(self, place: Place) -> None:
        """Delete the file of `place` if it is ours, and no version, delta or other preparation uses it."""
        with self._lock:
            if self._is_reserved(place):
                return
        if place in self._holdings.table.places(place.root):
            # A snapshot's last version may have been dropped while we had reserved it. `clear_base` then
            # deletes it, unless a delta needs it as its base.
            if place.kind is PlaceKind.SNAPSHOT and not place.records:
                self._holdings.copies.clear_base(place.root)
            return
        # The table does not list it, so no version uses it. Close it, and release its delta base.
        self._holdings.files.forget(place)
        self._live.settled(place)
        if place.kind is not PlaceKind.USER:
            remove(place.path)

    def delete_private_copy(self, copy: Place) -> None:
        """Delete our extra copy of a published source (`private_copies.py`), unless it is still needed.

        It stays if it is reserved, has taken over a version from its source, or is the content's only place.
        """
        with self._lock:
            is_removed = not self._is_reserved(copy) and self._holdings.table.remove_copy(copy)
        if is_removed:
            self._holdings.copies.delete(copy)


def _serves_source(place: Place, path: Path, signature: Signature | None) -> bool:
    """Return whether a place with the right content can also hold a new version of the source at `path`."""
    match place.kind:
        case PlaceKind.USER:
            return place.path == path and place.signature == signature
        case PlaceKind.CLONE | PlaceKind.SNAPSHOT:
            return True
        case PlaceKind.CHANGES:
            return place.source is None or place.source.path == path  # An overlay depends on its own source.
        case _:
            return False


def clear(*paths: Path) -> None:
    """Delete unreferenced files of ours, ignoring errors."""
    for path in paths:
        with contextlib.suppress(OSError):
            remove(path)
