"""Track which versions we hold and where they are stored, and detect changes by other programs.

A `Place` is one file or folder that stores a content. Any file in the data folder may be changed by another
program. `inspect` compares a file's size, modification time and inode with what we recorded. If they differ,
the place becomes `unsure`: every chunk is hashed again before it is used, and `verify` hashes the rest.
Otherwise a chunk that this process wrote or hashed is trusted. A user's own file is hashed at every read.

A place whose bytes are wrong is lost (`lose`). A replica then stays at its path, as `damaged`, until a
download replaces it; the download copies the chunks that are still good.

A delta file stores only the chunks that differ from its base. A base is kept while a delta needs it, even if
it is no longer the copy of any version; when it is lost, so are its deltas.

`_lock` protects the tables and is never held during I/O.
"""

import contextlib
import errno
import math
import os
import re
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import RLock
from time import monotonic
from typing import Final

from ringgossip.content.chunks import TINY_BYTES, chunk_length, hash_bytes
from ringgossip.content.folders import Listing, read_listing
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import StoreError
from ringgossip.kinds import KINDS
from ringgossip.protocol.replicas.inventory import why_shrunk
from ringgossip.storage import manifests, sqlite_files, tables
from ringgossip.storage.disk import (
    PASSING,
    ChunkChanged,
    ChunkMissing,
    NoRoom,
    Signature,
    prefetch,
    read_at,
    remove,
    trouble,
)
from ringgossip.storage.folders import remove_all
from ringgossip.storage.index import Index
from ringgossip.storage.layout import Layout
from ringgossip.storage.manifest_cache import ManifestCache
from ringgossip.storage.old_folders import OldFolders
from ringgossip.storage.places import OpenFiles, Place, PlaceKind

PREVIOUS_SECONDS: Final = 600.0  # How long a superseded version is kept as a delta base; an estimate.

_DIGITS: Final = re.compile("[0-9]+")
_SERIES_LENGTH: Final = 4  # how many of the latest versions of a series are remembered
DAMAGED_SIZE: Final = -1  # Marks the index row of a damaged replica: no file has this size.

Told = Callable[[str], None]
Lost = Callable[[Record, str], None]


def _is_lost(place: Place, problem: OSError) -> bool:
    """Return whether a read error is permanent, so that the file counts as lost."""
    if place.kind is PlaceKind.USER:
        # A user's file stays published: it may become readable again, and there is no better copy.
        return problem.errno in (errno.ENOTDIR, errno.ELOOP, errno.EISDIR)
    if isinstance(problem, PermissionError):
        # An unreadable file counts as lost only if we can write to its folder to download it again.
        return os.access(place.path.parent, os.W_OK)
    return problem.errno not in PASSING


def _remembered(place: Place) -> Signature:
    """Return the signature to store in the index; for an `unsure` place, one that matches no file."""
    return place.signature._replace(ctime=0, inode=0) if place.unsure else place.signature


def _series_of(record: Record) -> ArtifactKey | None:
    """Return the key shared by names that differ only in digits; None if cross-name deltas do not apply."""
    if record.size <= TINY_BYTES or is_database(record):
        return None
    name, numbers = _DIGITS.subn("0", record.name)
    return record.key._replace(name=name) if numbers else None


def is_database(record: Record) -> bool:
    """Return whether this is a version of an SQLite database."""
    return record.kind in KINDS and KINDS[record.kind].live


def damaged_slot(damaged: Record, successor: Record) -> ArtifactKey | None:
    """Return the key under which a replaced copy is stored in damaged/, overwriting the previous one.

    Returns None if the copy may be the last one of its data, and so must never be overwritten.
    """
    follows = damaged.sequence <= successor.sequence and why_shrunk(damaged, successor) is None
    return damaged.key if follows else None


class Holdings:
    """The table of stored copies (`Place`); all reads of them go through this class. Thread-safe."""

    def __init__(self, layout: Layout, index: Index, on_problem: Told, on_lost: Lost) -> None:
        self.layout = layout
        self.index = index
        self.files = OpenFiles()
        self.manifests = ManifestCache(index, layout.index)
        self.old_folders = OldFolders(layout, index, on_problem)
        self.renaming = RLock()  # Held while we rename a place, so that `inspect` does not report it.
        # Called before a place's file is deleted; returns True if it took the file for reuse instead.
        self.reuse: Callable[[Place], bool] = lambda _: False
        self._on_problem = on_problem
        self._on_lost = on_lost
        self._lock = RLock()
        self._contents: dict[bytes, list[Place]] = {}
        self._versions: dict[ArtifactKey, dict[Record, Place]] = {}
        self._awaited: list[Place] = []  # bases of deltas that are being created
        self._damaged: dict[ArtifactKey, tuple[Record, Place]] = {}  # replicas that await their repair
        # The latest records of each series: artifacts whose names differ only in digits, such as checkpoints.
        self._series: dict[ArtifactKey, list[Record]] = {}
        # Places that changed on disk and must be hashed again; some may have been verified or dropped since.
        self._unsure: dict[Place, None] = {}
        self._deltas: list[Place] = []  # the few places that are deltas; may include dropped ones
        # Delta base for each artifact: (root, time superseded).
        self._previous: dict[ArtifactKey, tuple[bytes, float]] = {}

    # --- lookups ----------------------------------------------------------------------------------

    def places(self, root: bytes) -> list[Place]:
        """Return the places that store a root, with users' own files last."""
        with self._lock:
            return list(self._contents.get(root, ()))

    def version(self, record: Record) -> Place | None:
        """Return the place of exactly this version."""
        with self._lock:
            return self._versions.get(record.key, {}).get(record)

    def versions(self, key: ArtifactKey) -> list[Place]:
        """Return the places of all versions of an artifact, the newest first."""
        with self._lock:
            known = self._versions.get(key)
            if not known:
                return []
            newest_first = sorted(known, key=lambda record: record.sequence, reverse=True)
            return list(dict.fromkeys(known[record] for record in newest_first))

    def relatives(self, record: Record) -> list[Place]:
        """Return our copies of the latest artifacts in this record's series, the best delta base first.

        A series is one author's artifacts whose names differ only in digits, such as numbered checkpoints.
        """
        with self._lock:
            latest = self._series.get(_series_of(record) or record.key, [])
            earlier = [one for one in reversed(latest) if one.stamp <= record.stamp]
            ranked = earlier + [one for one in latest if one.stamp > record.stamp]
            return [self._versions[one.key][one] for one in ranked if one.key != record.key]

    def all_places(self) -> list[Place]:
        with self._lock:
            return [place for places in self._contents.values() for place in places]

    def listing(self, record: Record) -> Listing | None:
        """Return a folder's listing if the index has it; None for a file."""
        if not record.is_folder:
            return None
        row = self.index.read(partial(tables.folder, root=record.root))
        return None if row is None else read_listing(row[0], record.size, record.chunk_size)

    # --- updates ----------------------------------------------------------------------------------

    def row(self, record: Record, place: Place) -> tables.HoldingRow:
        """Return the index row for a copy."""
        shown = self.layout.shown(place.path)
        return tables.HoldingRow(record, place.kind.value, shown, _remembered(place), place.pinned)

    def link(self, record: Record, place: Place) -> None:
        """Record, in memory only, that this version is stored at `place`."""
        with self._lock:
            known = self._contents.setdefault(place.root, [])
            if place not in known:
                # A user's file is hashed at every read, so it is tried last.
                known.append(place)
                known.sort(key=lambda candidate: candidate.kind is PlaceKind.USER)
                self._note_delta(place)
            if record not in place.records:
                place.records.append(record)
            place.is_database = is_database(record)
            if place.unsure:
                self._unsure[place] = None
            if (series := _series_of(record)) is not None:
                latest = dict.fromkeys([*self._series.get(series, ()), record])
                self._series[series] = sorted(latest, key=lambda one: one.stamp)[-_SERIES_LENGTH:]
            versions = self._versions.setdefault(record.key, {})
            before = versions.get(record)
            versions[record] = place
            if before is not None and before is not place:
                self._unlink(record, before)

    def unlink(self, record: Record) -> Place | None:
        """Remove a version, in memory only; return its place if nothing else uses it."""
        with self._lock:
            versions = self._versions.get(record.key, {})
            place = versions.pop(record, None)
            if place is None:
                return None
            if not versions:
                self._versions.pop(record.key, None)
            if (series := _series_of(record)) is not None and record in self._series.get(series, ()):
                self._series[series].remove(record)
                if not self._series[series]:
                    del self._series[series]
            return place if self._unlink(record, place) else None

    def _unlink(self, record: Record, place: Place) -> bool:
        if record in place.records:
            place.records.remove(record)
        if place.records or self._is_base(place.root):
            return False
        known = self._contents.get(place.root, [])
        if place in known:
            known.remove(place)
        if not known:
            self._contents.pop(place.root, None)
        return True

    def is_base(self, root: bytes) -> bool:
        """Return whether this content is, or is about to become, a delta base."""
        with self._lock:
            return self._is_base(root)

    def _is_base(self, root: bytes) -> bool:
        kept = (*(base.root for base in self._awaited), *(base for base, _ in self._previous.values()))
        return root in kept or bool(self._deltas_of(root))

    def _deltas_of(self, root: bytes) -> list[Place]:
        self._deltas = [place for place in self._deltas if place in self._contents.get(place.root, ())]
        return [place for place in self._deltas if place.base == root]

    def _note_delta(self, place: Place) -> None:
        if place.base is not None and place not in self._deltas:
            self._deltas.append(place)

    def replace(self, old: Place, new: Place, close: bool = True) -> bool:
        """Replace a place by one with the same bytes, in memory only; False if `old` is gone or needed.

        With `close`, `old` can no longer be read.
        """
        with self._lock:
            known = self._contents.get(old.root, [])
            if old not in known or old in self._awaited:
                return False
            # The index records a delta's base by path, and expects a complete file there.
            if any(place.kind is PlaceKind.CHANGES for place in self._deltas_of(old.root)):
                return False
            known[known.index(old)] = new
            self._note_delta(new)
            new.records, new.is_database = list(old.records), old.is_database
            for record in new.records:
                self._versions[record.key][record] = new
        if close:
            self.files.forget(old)
        return True

    def drop(
        self, record: Record, keep: Callable[[Record, Place], bool] = lambda *_: False, pinned: bool = False
    ) -> bool:
        """Delete our copy of a version; a user's file only stops being served.

        The file is not deleted if `keep` returns True. A pinned version is dropped only with `pinned`.
        """
        place = self.version(record)
        if place is None or (place.pinned and not pinned):
            return False
        gone = self.unlink(record)
        if gone is not None:
            self.files.forget(gone)
            if gone.kind is not PlaceKind.USER:
                with contextlib.suppress(OSError):
                    sqlite_files.remove_sidecars(self.sidecars(record, gone.path))
            if not keep(record, gone):
                self._delete(gone)
        # The same content may also be stored in a second file, kept as a delta base.
        self._clear_base(record.root)
        self._forget(record)
        if place.base is not None:
            self._clear_base(place.base)
        return True

    # --- previous versions ------------------------------------------------------------------------

    def keep_previous(self, record: Record, is_room: bool) -> None:
        """Keep this version as the artifact's delta base after it is dropped, replacing the earlier base."""
        place = self.version(record)
        if place is None or any(held.sequence > record.sequence for held in place.records):
            return
        self.forget_previous(record.key)
        if is_room:
            with self._lock:
                self._previous[record.key] = place.root, monotonic()

    def keys_of(self, root: bytes) -> dict[ArtifactKey, None]:
        """Return the artifacts that have a version with this content."""
        with self._lock:
            return {record.key: None for place in self._contents.get(root, ()) for record in place.records}

    def other_versions(self, root: bytes) -> list[bytes]:
        """Return the roots of similar contents: other versions of the same artifacts, then `relatives`."""
        with self._lock:
            keys = self.keys_of(root)
            records = [record for place in self._contents.get(root, ()) for record in place.records]
            found = [place.root for key in keys for place in self._versions.get(key, {}).values()]
            found += [self._previous[key][0] for key in keys if key in self._previous]
            found += [place.root for record in records[:1] for place in self.relatives(record)]
        return [other for other in dict.fromkeys(found) if other != root]

    def add_copy(self, record: Record, copy: Place) -> bool:
        """Register another copy of a version, in memory only; return False if the version is gone."""
        with self._lock:
            known = self._contents.get(copy.root, [])
            if self.version(record) in known:
                known.insert(0, copy)
                return True
        return False

    def is_previous(self, record: Record) -> bool:
        """Return whether this dropped version is still kept as a delta base."""
        with self._lock:
            return self._previous.get(record.key, (b"",))[0] == record.root

    def forget_previous(self, key: ArtifactKey) -> None:
        """Stop keeping the artifact's previous version as a delta base."""
        with self._lock:
            before = self._previous.pop(key, None)
        if before is not None:
            self._clear_base(before[0])

    def forget_all_previous(self, seconds: float) -> None:
        """Release previous versions kept for `seconds` or longer; most peers have updated by then."""
        with self._lock:
            old = [key for key, (_, since) in self._previous.items() if monotonic() >= since + seconds]
        for key in old:
            self.forget_previous(key)

    # --- delta bases ------------------------------------------------------------------------------

    def await_base(self, root: bytes) -> Place | None:
        """Return a full snapshot of `root` for use as a delta base, if any; it is kept until `base_taken`."""
        for place in self.places(root):
            self.is_unchanged(place)
        with self._lock:
            for place in self._contents.get(root, ()):
                if place.kind is PlaceKind.SNAPSHOT and place.own is None and not place.unsure:
                    self._awaited.append(place)
                    return place
        return None

    def base_taken(self, base: Place) -> None:
        """Release the hold from `await_base`, after the delta was created or abandoned."""
        with self._lock:
            self._awaited.remove(base)
        self._clear_base(base.root)

    def restore_base(self, base: Place) -> Place:
        """Register a delta base found at startup; return the existing place for its path, or else `base`."""
        with self._lock:
            known = self._contents.setdefault(base.root, [])
            for place in known:
                if place.path == base.path:
                    return place
            known.append(base)
            base.is_database = True
            if base.unsure:
                self._unsure[base] = None
        return base

    def _clear_base(self, root: bytes) -> None:
        """Delete a base that no delta needs and that is not the copy of any version."""
        with self._lock:
            known = self._contents.get(root, [])
            idle = [] if self._is_base(root) else [place for place in known if not place.records]
            for place in idle:
                known.remove(place)
            if not known:
                self._contents.pop(root, None)
        for place in idle:
            self._delete(place)
        if idle:
            self.index.call(partial(manifests.drop, root=root))
            for place in idle:
                if place.base is not None:
                    self._clear_base(place.base)

    def changes_row(self, place: Place) -> tables.ChangesRow | None:
        """Return the index row for a delta file; None for other places."""
        if place.kind is not PlaceKind.CHANGES or place.own is None or place.base is None:
            return None
        base = next((under for under in self.places(place.base) if under.own is None), None)
        if base is None:
            raise StoreError(f"{place.path} is a delta whose base snapshot is gone: publish it again")
        return tables.ChangesRow(
            place.root, place.own.packed(), place.base, self.layout.shown(base.path), _remembered(base)
        )

    def recognise(self, place: Place) -> None:
        """Record the signature of a place in the index."""
        rows = [self.row(record, place) for record in list(place.records)]
        with self._lock:
            leaning = [other for other in self._deltas_of(place.root) if other.kind is PlaceKind.CHANGES]
        changes = [row for other in leaning if (row := self.changes_row(other)) is not None]

        def work(database: sqlite3.Connection) -> None:
            for row in rows:
                tables.put_holding(database, row)
            for change in changes:
                tables.put_changes(database, change)

        self.index.ask(work)

    def _delete(self, place: Place) -> None:
        self.files.forget(place)
        if place.kind is not PlaceKind.USER and not self.reuse(place):
            try:
                if place.listing is None:
                    remove(place.path)
                elif place.kind is PlaceKind.CLONE:  # private, so it has no readers to wait for
                    remove_all(place.path)
                else:
                    self.old_folders.add(place)
            except OSError as problem:
                self._on_problem(str(trouble(problem, f"{place.path} cannot be deleted")))

    def _forget(self, record: Record) -> None:
        """Delete a version's index rows. Call this after deleting the file, so a crash leaves no orphan."""
        needed = bool(self.places(record.root))

        def work(database: sqlite3.Connection) -> None:
            tables.drop_holding(database, record)
            if not needed:
                manifests.drop(database, record.root)

        self.tidy(work)

    # --- reading ------------------------------------------------------------------------------

    def read(self, root: bytes, index: int, view: memoryview) -> None:
        """Fill `view` with a verified chunk of a complete content.

        Raises `ChunkMissing` if no place has it, and `ChunkChanged` if this read found the last copy damaged.
        """
        problem: StoreError = ChunkMissing("not here")
        for _ in range(3):
            places = self.places(root)
            for place in places:
                try:
                    return self._read_place(place, index, view)
                except StoreError as failure:
                    problem = failure
            if places == self.places(root):
                break
        raise problem

    def length(self, root: bytes, index: int) -> int | None:
        """Return the length of a chunk, or None if the root is not stored here."""
        places = self.places(root)
        if not places:
            return None
        try:
            return chunk_length(index, places[0].size, places[0].chunk_size)
        except IndexError as problem:
            raise ChunkMissing(str(problem)) from None

    def _read_place(self, place: Place, index: int, view: memoryview) -> None:
        verified = place.verified  # `inspect` replaces the set when the file changes.
        if place.own is not None and index not in place.own:
            assert place.base is not None
            if not self.places(place.base):
                return self.lose(place, f"{place.path} is a delta whose base snapshot is gone")
            self.read(place.base, index, view)
        else:
            self.read_file(place, index, view)
            # Check for modification after the read, so that a write during the read is noticed.
            self.inspect(place, index)
        if place.verified is not verified or not place.is_verified(index):
            if not self.matches(place.root, index, view):
                return self.lose(place, f"{place.path} was changed: chunk {index} is not what was signed")
            if verified is not None:
                verified.add(index)
        return None

    def read_file(self, place: Place, index: int, view: memoryview) -> None:
        """Fill `view` with an unverified chunk of exactly this file; a permanent error loses the place."""
        try:
            try:
                with self.files.get(place) as fd:
                    got = read_at(fd, view, index * place.chunk_size)
            except OSError as problem:
                if problem.errno != errno.ESTALE:
                    raise
                self.files.reopen(place)  # The file server restarted, or the file handle changed.
                with self.files.get(place) as fd:
                    got = read_at(fd, view, index * place.chunk_size)
        except ChunkChanged as problem:
            return self.lose(place, str(problem))
        except OSError as problem:
            return self._unreadable(place, problem)
        return None if got == len(view) else self.lose(place, f"{place.path} was cut short")

    def _unreadable(self, place: Place, problem: OSError) -> None:
        """Raise `ChunkChanged` if this error loses the place, otherwise `StoreError`."""
        if isinstance(problem, FileNotFoundError):
            self.lose(place, f"{place.path} is gone")
        reason = trouble(problem, f"{place.path} cannot be read")
        if _is_lost(place, problem):
            self.lose(place, str(reason))
        if not place.complained:
            place.complained = True  # Report once, so that repeated requests do not flood the log.
            self._on_problem(str(reason))
        raise reason from None

    def matches(self, root: bytes, index: int, view: memoryview) -> bool:
        """Return whether `view` is this chunk. First undoes, in `view`, a reader's switch to WAL mode."""
        if self._has_hash(root, index, hash_bytes(view)):
            return True
        if index or not sqlite_files.is_database(view):
            return False
        header = self.index.read(partial(tables.header, root=root))
        if header is None:
            return False
        sqlite_files.undo_mode_switch(view, header)
        return self._has_hash(root, index, hash_bytes(view))

    def _has_hash(self, root: bytes, index: int, hash_: bytes) -> bool:
        if self.manifests.has_chunk(root, index, hash_):
            return True
        manifest = self.manifests.get(root)  # raises if the index, not the file, is damaged
        return manifest is not None and hash_ == manifest.chunk_hash(index)

    def keep_header(self, record: Record, path: Path) -> None:
        """Store the header of a database for `matches`; call this before a reader can find `path`."""
        if is_database(record):
            with contextlib.suppress(OSError), path.open("rb", buffering=0) as file:
                header = file.read(sqlite_files.HEADER_BYTES)
                if sqlite_files.is_database(memoryview(header)):
                    self.index.call(partial(tables.put_header, root=record.root, header=header))

    def sidecars(self, record: Record, path: Path) -> list[Path]:
        """Return the paths at which a reader's SQLite puts files beside this copy."""
        return [
            Path(f"{path}{suffix}")
            for suffix in (sqlite_files.SIDECARS if is_database(record) else ())
            # Skip a sidecar name that is the name of another artifact.
            if not self.versions(record.key._replace(name=record.name + suffix))
        ]

    def prefetch(self, root: bytes, indices: Sequence[int]) -> None:
        """Start read-ahead of these chunks of a content, which delta coding will read one by one."""
        for place in self.places(root)[:1]:
            inside = [index for index in indices if index * place.chunk_size < place.size]
            if place.own is not None and place.base is not None:
                self.prefetch(place.base, [index for index in inside if index not in place.own])
                inside = [index for index in inside if index in place.own]
            with contextlib.suppress(OSError, StoreError), self.files.get(place) as fd:
                prefetch(fd, inside, place.chunk_size)

    # --- changes by other programs ------------------------------------------------------------------

    def inspect(self, place: Place, chunk: int | None = None) -> None:
        """Compare a place of ours with its signature, without reading it; of a folder only `chunk`'s files.

        A changed place becomes `unsure`. Raises `ChunkChanged` if it is missing or has another size,
        and `StoreError` if the disk fails for now.
        """
        with contextlib.suppress(OSError):
            if place.kind is PlaceKind.USER or place.is_unmodified(chunk):
                return None
        with self.renaming:
            try:
                found, looks = place.look()
            except OSError as problem:
                return self._unreadable(place, problem)
            if found is None or found.size != place.size:
                what = "size or type" if place.listing is None else "files"
                return self.lose(place, f"{place.path} was changed by another program (its {what})")
            if not found.same_file(place.signature):
                self.files.reopen(place)
                place.unverified().unsure, place.signature = True, found
                with self._lock:
                    self._unsure[place] = None
            place.looks = looks
        return None

    def is_unchanged(self, place: Place) -> bool:
        """Return whether a place is known to be intact, without reading it."""
        try:
            self.inspect(place)
            unchanged = place.kind is not PlaceKind.USER or place.is_unmodified(None)
        except (OSError, StoreError):
            return False
        if place.base is not None and not any(map(self.is_unchanged, self.places(place.base))):
            return False
        return unchanged and not place.unsure and not place.forgotten

    def verify(self, place: Place, budget: float = math.inf) -> int:
        """Inspect a place and, if it is `unsure`, hash about `budget` bytes of it; return how many.

        It stops being `unsure` when all chunks are verified. Raises as `inspect`.
        """
        self.inspect(place)
        if not place.unsure:
            return 0
        verified = place.verified or place.unverified().verified
        assert verified is not None
        buffer, length = memoryview(bytearray(min(place.chunk_size, place.size))), 0
        for index in verified.missing():
            if place.forgotten or place.verified is not verified or length >= max(1, budget):
                return length
            if place.own is None or index in place.own:
                view = buffer[: chunk_length(index, place.size, place.chunk_size)]
                self._read_place(place, index, view)
                length += len(view)
        with self.renaming:
            self.inspect(place)
            if place.verified is verified and not place.forgotten:
                place.unsure = False
                self.recognise(place)
        return length

    @contextlib.contextmanager
    def touching(self, places: Sequence[Place]) -> Iterator[None]:
        """Let the caller set the file times of these places without making them `unsure`."""
        with self.renaming:
            unchanged = [place for place in places if self.is_unchanged(place)]
            yield
            for place in unchanged:
                with contextlib.suppress(OSError):
                    found, looks = place.look()
                    if (
                        found is not None
                        and found.size == place.size
                        and not found.same_file(place.signature)
                    ):
                        place.signature, place.looks = found, looks
                        for record in list(place.records):
                            self.index.call(partial(tables.put_holding, row=self.row(record, place)))

    def unsure(self) -> list[Place]:
        """Return the places that await `verify`."""
        with self._lock:
            self._unsure = {place: None for place in self._unsure if place.unsure and not place.forgotten}
            return list(self._unsure)

    def lose(self, place: Place, reason: str) -> None:
        """Stop serving a place and its deltas, and report the versions as lost; raises `ChunkChanged`."""
        with self.renaming:
            lost = [] if self._hand_over(place) else self._take_out(place)
            self.files.forget(place)
            # A user changing their own file is not a disk error; only `_on_lost` reports it.
            if lost and place.kind is not PlaceKind.USER:
                reason = f"{reason}; {self.quarantine(place, lost[0][1])}"
                self._on_problem(reason)
        if lost:
            for gone, records in lost:
                if gone is not place:
                    self._delete(gone)
                for record in records:
                    if self.damaged(record.key) != (record, gone):
                        self._forget(record)
                    self._on_lost(record, reason)
            self.index.call(partial(manifests.drop, root=place.root))
            if place.base is not None:
                self._clear_base(place.base)
        raise ChunkChanged(reason)

    def _hand_over(self, place: Place) -> bool:
        """Move the versions of a user's file to our private copy of it; return whether there is one."""
        with self._lock:
            known = self._contents.get(place.root, [])
            copy = next((one for one in known if one.kind is PlaceKind.CLONE and not one.records), None)
            if copy is None or place.kind is not PlaceKind.USER or place not in known:
                return False
            # Our copy was never hashed or synced, so it must be verified before use.
            copy.unsure, copy.pinned = True, place.pinned
            for record in list(place.records):
                self.link(record, copy)
            rows = [self.row(record, copy) for record in copy.records]
        for row in rows:
            self.index.call(partial(tables.put_holding, row=row))
        return True

    def quarantine(self, place: Place, records: Sequence[Record]) -> str:
        """Keep, move or delete the file of a lost place; return a description of that for the log."""
        record = max(records, key=lambda held: held.sequence, default=None)
        if not os.path.lexists(place.path):
            return "it is downloaded again if a peer has it"
        if record is not None and place.kind is PlaceKind.REPLICA:
            with self._lock:
                self._damaged[record.key] = record, place
            row = replace(self.row(record, place), signature=Signature(DAMAGED_SIZE, 0, 0, 0))
            self.tidy(partial(tables.put_holding, row=row))
            return "it stays in place until it is repaired from a peer"
        try:
            if record is None and place.kind is PlaceKind.CLONE:
                remove_all(place.path)
                return "it was only a cache"
            # The damaged file may be overwritten later if another version exists or it can be recreated.
            superseded = record is not None and not place.pinned and bool(self.versions(record.key))
            slot = record.key if record and (superseded or place.kind is not PlaceKind.KEPT) else None
            if place.listing is not None:
                self.old_folders.rescue(place.path, place.listing)
            return f"moved to {self.layout.set_aside(place.path, slot)}"
        except OSError as problem:
            return str(trouble(problem, "it could not be moved aside"))

    def damaged(self, key: ArtifactKey) -> tuple[Record, Place] | None:
        """Return the replica of an artifact that awaits its repair, and its version."""
        with self._lock:
            return self._damaged.get(key)

    def damaged_paths(self) -> set[Path]:
        """Return the paths of all replicas that await their repair."""
        with self._lock:
            return {place.path for _, place in self._damaged.values()}

    def damaged_records(self) -> list[Record]:
        """Return the versions whose replicas await their repair."""
        with self._lock:
            return [record for record, _ in self._damaged.values()]

    def give_up_repair(self, record: Record, keep: bool) -> None:
        """Delete a damaged replica, or with `keep` move it to damaged/. Raises `OSError`."""
        with self.renaming:
            found = self.damaged(record.key)
            if found is None or found[0] != record:
                return
            place = found[1]
            if place.listing is not None:
                self.old_folders.remove(place.path, place.listing, damaged=keep)
            elif os.path.lexists(place.path):
                sqlite_files.remove_sidecars(self.sidecars(record, place.path))
                (self.layout.set_aside if keep or place.path.is_dir() else remove)(place.path)
            with self._lock:
                self._damaged.pop(record.key, None)
        self._forget(record)

    def repaired(self, record: Record) -> None:
        """Forget the damaged replica that this version has replaced."""
        with self._lock:
            before, place = self._damaged.pop(record.key, (record, None))
        if place is not None and place.listing is not None and before.sequence != record.sequence:
            self.old_folders.add(place, damaged=True, slot=damaged_slot(before, record))
        if before != record:
            self._forget(before)

    def _take_out(self, place: Place) -> list[tuple[Place, list[Record]]]:
        """Remove a place and the deltas that need it, in memory only; return them with their versions."""
        with self._lock:
            known = self._contents.get(place.root, [])
            if place not in known:
                return []
            records = list(place.records)
            for record in records:
                self.unlink(record)
            if place in known:
                known.remove(place)
            found = [(place, records)]
            if not known:
                self._contents.pop(place.root, None)
                for other in self._deltas_of(place.root):
                    found += self._take_out(other)
            return found

    def forget_rows(self, records: Iterable[Record]) -> None:
        """Delete the index rows of several versions in one transaction, without touching their files."""
        gone = list(records)

        def work(database: sqlite3.Connection) -> None:
            for record in gone:
                tables.drop_holding(database, record)
                manifests.drop(database, record.root)

        if gone:
            self.tidy(work)

    def tidy(self, work: Callable[[sqlite3.Connection], object]) -> None:
        """Update the index to match the disk. If the disk is full, the scan at the next start does it."""
        with contextlib.suppress(NoRoom):
            self.index.ask(work)

    def close(self) -> None:
        self.files.close()
