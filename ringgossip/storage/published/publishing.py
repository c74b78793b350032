"""Prepare a user's file for publication: validate it, hash it and keep it available, without modifying it.

Immutable kinds (models, npz) are served in place, or from a reflink where the file system supports one. The
file must be unchanged from before hashing until after it, so a half-written file is never published. A folder
is served in place and must likewise have the same files before and after. Live databases are read only
through the snapshot helper, and the snapshot is what gets shared. A source that is known to be unchanged is
not hashed again.
"""

import contextlib
import errno
import os
import sqlite3
import stat
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Lock, get_ident
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from ringgossip._base.durable import sync_file
from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.descent import NO_DELETION, Deletion, descent
from ringgossip.content.folders import Listing, read_listing
from ringgossip.content.kinds import Inspection, inspect_source
from ringgossip.content.kinds.folders import inspect_folder
from ringgossip.content.kinds.games import count_games, inspection_of, open_reading, size_with_wal
from ringgossip.content.manifest import Manifest
from ringgossip.content.metadata import is_folder_name, require_artifact_name, with_facts
from ringgossip.content.record import (
    FILE_EPOCH,
    Record,
    Scalar,
    is_jsonl_metadata,
    is_jsonl_name,
    without_epoch,
)
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.folders.sharing.reading import AS_IT_IS, Evidence, PassNotDue, Reading, Unfinished
from ringgossip.kinds import KINDS, Kind
from ringgossip.storage.files.disk import (
    PASSING,
    ChunkChanged,
    Handle,
    Signature,
    Steps,
    clone,
    copy_range,
    open_inside,
    place_inside,
    read_at,
    remove,
    store_error,
    sync_folder,
)
from ringgossip.storage.files.folders import (
    FolderFiles,
    combine_signatures,
    list_folder,
)
from ringgossip.storage.files.hashing import Hashing, hash_file
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.places import Place, PlaceKind
from ringgossip.storage.files.sqlite_files import is_database_file
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.fresh import mark_fresh
from ringgossip.storage.index import tables
from ringgossip.storage.index.connection import Pending
from ringgossip.storage.index.tables import SourceRow
from ringgossip.storage.published.private_copies import PrivateCopies
from ringgossip.storage.snapshots.jsonl import GrowingSource, JsonlSource, Previous
from ringgossip.storage.snapshots.keeping import LiveDatabases, Snapshot
from ringgossip.storage.snapshots.samples import Sample

_PENDING: Final = 4096  # maximum number of sources prepared but not yet signed
_SMALL: Final = 2**20  # Below this size, a failed reflink attempt costs more than reading the file.

Progress = Callable[[str, int, int], None]  # phase, done, total


@dataclass(frozen=True, slots=True)
class Prepared:
    """A source that is ready to be signed; its bytes are retained until then. Sizes are in bytes."""

    kind: str
    name: str
    size: int
    chunk_size: int
    root: bytes
    metadata: Mapping[str, Scalar]
    source: str  # The user's path: absolute, with symlinks unresolved.
    warnings: tuple[str, ...] = ()
    read: bool = True  # False if the source was known to be unchanged and was not read.
    writer_stall: float = 0.0  # Seconds during which the database's writer was blocked from committing.
    snapshot_seconds: float = 0.0
    snapshot_cost: float = 0.0  # see `SnapshotTaken.cost`
    full_pass: bool = False  # Its snapshot took more than the followed pages of a database.
    modified_ns: int = 0  # mtime of the source; 0: unknown
    # An SQLite database that does not continue the one that this data folder last published under this name.
    begun_again: bool = False
    files: tuple[tuple[int, int], ...] = ()  # see `Draft.files`
    parts: bytes = b""  # see `Life.parts`; the publisher adds them
    file_names: bytes = b""  # likewise
    evidence: Evidence = Evidence.HASHES
    deletion: Deletion = NO_DELETION


class _Read(NamedTuple):
    """The result of reading a source. The fields from `writer_stall` on are those of `SnapshotTaken`."""

    place: Place
    row: SourceRow
    evidence: Evidence = Evidence.HASHES
    known: bool = False  # It was unchanged, and so was not read.
    overwritten: bool = False  # It was saved in place.
    writer_stall: float = 0.0
    seconds: float = 0.0
    cost: float = 0.0
    full_pass: bool = False
    sample: bytes = b""
    begun_again: bool = False
    deletion: Deletion = NO_DELETION


@dataclass(slots=True)
class _Waiting:
    place: Place
    source: str
    users: int = 1  # reference count: preparations of the same content under this name
    overwritten: bool = False  # Saving this version destroyed the previous one; expect the same again.
    sample: bytes = b""  # of a database's games; stored with its record


class Publishing:
    """Prepared sources that wait for their signed record. Thread-safe."""

    def __init__(self, *, holdings: Holdings, live: LiveDatabases) -> None:
        self.holdings = holdings
        self.live = live
        self._waiting: OrderedDict[tuple[str, str, bytes], _Waiting] = OrderedDict()
        # By thread id, the place that the thread is preparing and has not added to `_waiting` yet.
        self._in_hand: dict[int, Place] = {}
        self.private_copies = PrivateCopies(
            holdings=holdings, space=live.space, temporary_path=self.temporary_path
        )
        self._cloneless: set[int] = set()  # devices on which a reflink failed
        self._unwritten: WeakValueDictionary[str, Pending[None]] = WeakValueDictionary()
        self._lock = Lock()
        self._expanding = Lock()
        holdings.table.is_prepared = self._is_prepared

    def _is_prepared(self, place: Place) -> bool:
        """Equal databases share a snapshot, whose other versions may be dropped before ours is signed."""
        if place.kind is not PlaceKind.SNAPSHOT:
            return False
        is_in_hand = place in list(self._in_hand.values())  # It moves from here to `_waiting`.
        return is_in_hand or any(waiting.place is place for waiting in list(self._waiting.values()))

    def prepare(
        self,
        kind: str,
        path: Path,
        name: str,
        metadata: Mapping[str, Scalar],
        progress: Progress | None = None,
        inside: Path | None = None,
        recycle: bool = False,
        reading: Reading = AS_IT_IS,
    ) -> Prepared:
        """Validate, hash and retain a source. Calls `progress("snapshot" or "hash", bytes done, total)`.

        If `inside` is given, `path` must resolve to a location below it.

        Raises `UsageError` for an invalid name, `ArtifactRefused` for a torn, growing or damaged file,
        `SnapshotPostponed` for a database that cannot be copied now, and `StoreError` for a disk error.
        """
        require_artifact_name(name)
        rules = KINDS[kind]
        # Not resolved: a retargeted symlink counts as the same source with new content.
        path = path.absolute()
        _require_plain_path(path)
        try:
            if is_folder_name(name):
                taken = self._folder(rules, path, progress, inside)
            elif self._needs_snapshot(rules, path, name, reading):
                taken = self._snapshot(rules, path, name, progress, inside, recycle, reading)
            elif rules.live:
                taken = self._jsonl(rules, path, name, progress, inside, recycle, reading)
            elif reading.as_far_as_written:
                taken = self._log(rules, path, inside)
            else:
                taken = self._immutable_file(rules, path, progress, inside, reading)
            displaced = self._await_record(kind, name, str(path), taken)
        except OSError as problem:
            raise store_error(problem, f"{path} cannot be prepared") from None
        finally:
            with self._lock:
                self._in_hand.pop(get_ident(), None)
        for waiting in displaced:
            self._release(waiting.place)
        place = taken.place
        # A caller may pass on the metadata of JSON Lines, whose epoch would make a database look like them.
        stated = without_epoch(metadata) if is_jsonl_metadata(kind, metadata) else metadata
        files = tuple(_times_and_sizes(path, reading, place, taken.evidence is Evidence.SNAPSHOT))
        return Prepared(
            kind=kind,
            name=name,
            size=place.size,
            chunk_size=place.chunk_size,
            root=place.root,
            metadata=with_facts(stated, taken.row.facts),
            source=str(path),
            warnings=(*taken.row.warnings, *_stall_note(taken.writer_stall)),
            read=not taken.known,
            writer_stall=taken.writer_stall,
            snapshot_seconds=taken.seconds,
            snapshot_cost=taken.cost,
            full_pass=taken.full_pass,
            modified_ns=min(max([0, *(mtime for mtime, _ in files)]), 2**63 - 1),
            begun_again=taken.begun_again,
            deletion=taken.deletion,
            files=() if place.listing is None else files,
            evidence=taken.evidence,
        )

    def temporary_path(self) -> Path:
        """Return an unused path for `take_over`. The next start deletes what is left there."""
        return _temporary(self.holdings.layout.published)

    def take_over(self, kind: str, path: Path, name: str, metadata: Mapping[str, Scalar]) -> Prepared:
        """Like `prepare`, for a finished database that this peer has written; the file becomes our copy.

        The version has no source, so it takes its space once, and is never released as a deleted file.
        """
        chunk_size = KINDS[kind].chunk_size
        with contextlib.closing(open_reading(path)) as database:
            facts = dict(inspection_of(count_games(database)).facts)
        with path.open("r+b", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            manifest = Manifest(
                size, chunk_size, hash_file(partial(read_at, file.fileno()), size, chunk_size)
            )
            self.holdings.manifests.store(manifest)
            place = self._keep_clone((path, os.dup(file.fileno())), manifest)
        for waiting in self._await_record(
            kind, name, "", _Read(place, SourceRow(b"", place.root, facts, ()))
        ):
            self._release(waiting.place)
        return Prepared(kind, name, size, chunk_size, place.root, with_facts(metadata, facts), source="")

    def _await_record(self, kind: str, name: str, source: str, taken: _Read) -> list[_Waiting]:
        """Retain a source until it is signed; return the entries that this displaces."""
        key = (kind, name, taken.place.root)
        waiting = _Waiting(taken.place, source, overwritten=taken.overwritten, sample=taken.sample)
        displaced = []
        with self._lock:
            earlier = self._waiting.pop(key, None)
            if earlier is not None:
                waiting.users += earlier.users
                waiting.overwritten |= earlier.overwritten
                displaced.append(earlier)
            self._waiting[key] = waiting
            while len(self._waiting) > _PENDING:
                displaced.append(self._waiting.popitem(last=False)[1])
        return displaced

    def _needs_snapshot(self, rules: Kind, path: Path, name: str, reading: Reading) -> bool:
        """Return whether a file is read as an SQLite database, instead of byte by byte."""
        if rules.has_games:
            return not self._is_lines(rules, Path(reading.moved_to or path), name)
        if not is_database_file(path):
            return False
        found = Signature.of(path.stat())
        if size_with_wal(path) > found.size:
            return True
        # Without a WAL, the bytes of a finished file are whole, and may have been published or checksummed.
        return rules.live and not self._known(rules, path, found.pack())

    def is_misnamed(self, path: Path, name: str) -> bool:
        """Return whether a file of games has another format than its name announces."""
        return self.has_lines(path, name) != is_jsonl_name("games", name)

    def has_lines(self, path: Path, name: str) -> bool:
        """Return whether a file of games would be published as JSON Lines."""
        return self._is_lines(KINDS["games"], path, name)

    def _is_lines(self, rules: Kind, path: Path, name: str) -> bool:
        """The content decides. The name only chooses who reads it, and the message if it is neither."""
        if is_jsonl_name(rules.name, name):  # A player without databases needs no helper process.
            return not is_database_file(path)
        return rules.name == "games" and self.live.helper.is_lines(path)

    def discard(self, prepared: Prepared) -> None:
        """Release a prepared source that will not be signed."""
        key = (prepared.kind, prepared.name, prepared.root)
        with self._lock:
            waiting = self._waiting.get(key)
            if waiting is not None:
                waiting.users -= 1
                waiting = None if waiting.users else self._waiting.pop(key)
        if waiting is not None:
            self._release(waiting.place)

    def _is_being_prepared(self, place: Place) -> bool:
        """The caller holds the lock."""
        return place in (*(waiting.place for waiting in self._waiting.values()), *self._in_hand.values())

    def _release(self, place: Place) -> None:
        """Delete our copy unless a version or another preparation uses it."""
        with self._lock:
            if self._is_being_prepared(place):
                return
        if place in self.holdings.table.places(place.root):
            if place.kind is PlaceKind.SNAPSHOT and not place.records:
                self.holdings.copies.clear_base(place.root)
            return
        self.holdings.files.forget(place)
        self.live.settled(place)
        if place.kind is not PlaceKind.USER:
            remove(place.path)

    def persist(self, record: Record, keep_predecessor: bool) -> Steps[Path | None]:
        """Durably write our own record, and its holding if we have a copy; return the copy's path."""
        key = (record.kind, record.name, record.root)
        with self._lock:
            waiting = self._waiting.get(key)
        place = waiting.place if waiting is not None else None
        if place is None:
            # Only the metadata changed, or the version is republished after its history was lost.
            same = (held for held in self.holdings.table.versions(record.key) if held.root == record.root)
            place = next(same, None)
        if place is None:
            committed = self.holdings.index.call(lambda database: tables.put_record(database, record))
            yield
            committed.result()
            return None

        changes = self.holdings.copies.changes_row(place)
        kept = self._predecessor_to_keep(record, keep_predecessor)

        def work(database: sqlite3.Connection) -> None:
            if kept is not None:
                tables.pin_holding(database, kept)
            tables.put_holding(database, self.holdings.copies.row(record, place))
            self.holdings.copies.put_overlay(database, place)
            if changes is not None:
                tables.put_changes(database, changes)
            if waiting is not None:
                self.holdings.manifests.ensure(database, record.root)
                if waiting.source:
                    tables.set_publication(database, record.kind, record.name, waiting.source)
                if waiting.sample:
                    tables.put_sample(database, record, waiting.sample)

        if waiting is not None and place.own is None:
            self.holdings.reader.keep_header(record, place.path)
        committed = self.holdings.index.call(work)
        yield
        committed.result()
        if kept is not None:
            self.holdings.table.keep_as_predecessor(kept)
        self.holdings.table.link(record, place)
        if waiting is not None:
            self.private_copies.published(record, place, is_overwritten=waiting.overwritten)
        self.live.settled(place)
        with self._lock:
            self._waiting.pop(key, None)
        return place.path if place.own is None else None

    def _predecessor_to_keep(self, record: Record, is_requested: bool) -> Record | None:
        """Return the version before `record`, if our copy of it may have data that `record` lacks."""
        before = self.holdings.table.before(record)
        if before is None:
            return None
        held = self.holdings.table.version(before)
        if held is None or held.kind is PlaceKind.USER:
            return None  # We have no file of our own.
        return before if is_requested or descent(before, record).may_lack_data else None

    def release_unread_copies(self) -> None:
        """Delete the private copies that have served their purpose."""
        for copy in self.private_copies.unread():
            with self._lock:
                is_removed = not self._is_being_prepared(copy) and self.holdings.table.remove_copy(copy)
            if is_removed:
                self.holdings.copies.delete(copy)

    # --- immutable files --------------------------------------------------------------------------

    def _immutable_file(
        self, rules: Kind, path: Path, progress: Progress | None, inside: Path | None, reading: Reading
    ) -> _Read:
        fd, before = _open_source(path, inside)
        handle = Handle(fd)
        try:
            last = self._source(rules, path)
            if last is not None and last.signature == before.pack():
                place = self._held(last.root, path, before)
                if place is not None:
                    handle.close()
                    return _Read(place, last, known=True)
            is_settled = before.is_settled(time.time_ns())
            is_being_written = has_writer(path)
            if is_being_written and reading.finished not in (None, (before.size, before.mtime)):
                raise Unfinished(f"{path} is being saved again")
            evidence = Evidence.TIMES if is_being_written else Evidence.HASHES
            place, inspection = self._read(rules, path, fd, handle, before, progress)
            if is_settled and is_being_written is False:
                mark_fresh(place)
            row = self._remember(rules, path, _to_store(before, evidence), place, inspection)
            # Detect an overwrite from the index row. The holdings may lack the old version already: it is
            # dropped when a peer's download notices the overwrite.
            same_inode = last is not None and Signature.unpack(last.signature).inode == before.inode
            overwritten = same_inode and last is not None and last.root != row.root
            return _Read(place, row, evidence, overwritten=overwritten)
        except OSError as problem:
            handle.close()
            raise _unreadable(path, problem) from None
        except BaseException:
            handle.close()
            raise

    def _log(self, rules: Kind, path: Path, inside: Path | None) -> _Read:
        """Publish a copy of what a log has now. Its next line would invalidate the file itself."""
        source, before = _open_source(path, inside)
        temporary = self.temporary_path()
        try:
            if not self.live.space.allows_reserve(before.size):
                raise Unfinished(f"there is no room to copy {path}")
            with temporary.open("x+b", buffering=0) as copy:
                copy_range(source, 0, before.size, copy.fileno(), 0)
                after = Signature.of(os.fstat(source))
                if not (after.same_file(before) or after.has_grown_from(before)):
                    raise Unfinished(f"{path} was begun again")
                hashes = hash_file(partial(read_at, copy.fileno()), before.size, rules.chunk_size)
                manifest = Manifest(before.size, rules.chunk_size, hashes)
                self.holdings.manifests.store(manifest)
                place = self._keep_clone((temporary, os.dup(copy.fileno())), manifest)
        finally:
            os.close(source)
            remove(temporary)
        return _Read(place, self._remember(rules, path, before.pack(), place, Inspection()))

    def _known(self, rules: Kind, path: Path, signature: bytes) -> SourceRow | None:
        row = self._source(rules, path)
        return row if row is not None and row.signature == signature else None

    def _source(self, rules: Kind, path: Path) -> SourceRow | None:
        # Wait only for this source's own queued row; other sources' rows can stay batched.
        written = self._unwritten.get(str(path))
        stale = written is None or written.done
        return self.holdings.index.read(partial(tables.source, kind=rules.name, path=str(path)), stale=stale)

    def _held(self, root: bytes, path: Path, signature: Signature | None) -> Place | None:
        """Return the existing place of a source's content, whether stored or still waiting to be signed."""
        for place in self.holdings.table.places(root):
            if place.kind is not PlaceKind.USER:
                with contextlib.suppress(StoreError):
                    self.holdings.reader.verify(place)
        with self._lock:
            waiting = [entry.place for entry in self._waiting.values() if entry.place.root == root]
            for place in self.holdings.table.places(root) + waiting:
                if _serves_source(place, path, signature):
                    self._in_hand[get_ident()] = place
                    return place
        return None

    def _read(
        self,
        rules: Kind,
        path: Path,
        fd: int,
        handle: Handle[int],
        before: Signature,
        progress: Progress | None,
    ) -> tuple[Place, Inspection]:
        cloned = self._clone(fd, before.size)
        try:
            readable = fd if cloned is None else cloned[1]
            if before.size >= _SMALL and hasattr(os, "posix_fadvise"):  # not on macOS
                os.posix_fadvise(readable, 0, 0, os.POSIX_FADV_SEQUENTIAL)
            with Hashing(partial(read_at, readable), before.size, rules.chunk_size) as hashing:
                inspection = inspect_source(rules.name, path)  # A zip's CRCs take longer than its hashes.
                hashes = hashing.result(partial(_report_hashed, progress, before.size))
            try:
                at_path = Signature.of(path.stat())
            except OSError:
                at_path = None
            if not Signature.of(os.fstat(fd)) == before == at_path:
                raise ArtifactRefused(
                    f"{path} changed while it was read: publish it when its writer has closed it"
                )
            manifest = Manifest(before.size, rules.chunk_size, hashes)
            self.holdings.manifests.store(manifest)
        except BaseException:
            if cloned is not None:
                os.close(cloned[1])
                remove(cloned[0])
            raise
        if cloned is None:
            place = Place(PlaceKind.USER, path, before, manifest.root, rules.chunk_size)
            # The open descriptor keeps this version readable even if the user renames a file over it.
            self.holdings.files.put(place, handle)
            self._refresh(place)
        else:
            handle.close()
            place = self._keep_clone(cloned, manifest)
        return place, inspection

    def _refresh(self, place: Place) -> None:
        """Move versions to `place` if their file at the same path was replaced by an identical one."""
        for old in self.holdings.table.places(place.root):
            same_path = old.kind is PlaceKind.USER and old.path == place.path
            if same_path and self.holdings.copies.replace(old, place):
                for record in place.records:
                    row = self.holdings.copies.row(record, place)
                    self.holdings.index.call(partial(tables.put_holding, row=row))

    def _remember(self, rules: Kind, path: Path, state: bytes, place: Place, found: Inspection) -> SourceRow:
        row = SourceRow(state, place.root, dict(found.facts), found.warnings)
        put = partial(tables.put_source, kind=rules.name, path=str(path), row=row)
        self._unwritten[str(path)] = self.holdings.index.call(put)
        return row

    def _clone(self, fd: int, size: int) -> tuple[Path, int] | None:
        """Reflink the user's file; return (path, descriptor), or None if the file system cannot."""
        device = os.fstat(fd).st_dev
        if not size or (size < _SMALL and device in self._cloneless):
            return None
        path = _temporary(self.holdings.layout.published)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        copy = None
        try:
            copy = os.open(path, flags, 0o666)
            if clone(fd, copy):
                return path, copy
        except OSError as problem:
            if copy is not None:
                os.close(copy)
            remove(path)
            raise store_error(problem, f"{path} cannot be created") from None
        self._cloneless.add(device)
        os.close(copy)
        remove(path)
        return None

    def _keep_clone(self, cloned: tuple[Path, int], manifest: Manifest) -> Place:
        temporary, fd = cloned
        path = self.holdings.layout.published / f"{manifest.root.hex()}.{temporary.stem}"
        try:
            sync_file(fd)
            temporary.rename(path)
            sync_folder(path.parent)
            signature = Signature.of(os.fstat(fd))
        except OSError as problem:
            _clear(temporary, path)
            raise store_error(problem, f"{path} cannot be kept") from None
        finally:
            os.close(fd)
        return Place(PlaceKind.CLONE, path, signature, manifest.root, manifest.chunk_size)

    # --- folders ---------------------------------------------------------------------------------

    def _folder(self, rules: Kind, top: Path, progress: Progress | None, inside: Path | None) -> _Read:
        """Like `_immutable_file`, for a folder."""
        if rules.live:
            raise ArtifactRefused(f"{top} is a folder: for {rules.name}, publish each file separately")
        _locate_inside(inside, top)
        try:
            listing, signatures = list_folder(top, rules.chunk_size)
            before = combine_signatures(top, listing, signatures)
            known = self._known(rules, top, before.pack())
            place = None if known is None else self._held(known.root, top, before)
            if known is not None and place is not None:
                return _Read(place, known, known=True)
            unchanged, overwritten = self._unchanged(rules, top, listing, signatures)
            inspection = inspect_folder(rules.name, top, listing, unchanged)
            with contextlib.closing(FolderFiles(top, listing)) as files:
                manifest = Manifest(listing.size, rules.chunk_size, _hash(files, unchanged, progress))
                if list_folder(top, rules.chunk_size) != (listing, signatures):
                    raise ArtifactRefused(
                        f"{top} changed while it was read: publish it when its writer is done"
                    )
                self.holdings.manifests.store(manifest)
                packed = b"".join(signature.pack() for signature in signatures)
                self.holdings.index.call(
                    lambda database: tables.put_folder(database, manifest.root, listing.packed, packed)
                )
        except NotADirectoryError:
            raise ArtifactRefused(f"{top} is not a folder, but the name given ends in /") from None
        except OSError as problem:
            raise _unreadable(Path(problem.filename or top), problem) from None
        place = Place(PlaceKind.USER, top, before, manifest.root, rules.chunk_size, listing=listing)
        with contextlib.suppress(StoreError):
            # Open the files now, so that this version survives their deletion.
            self.holdings.files.get(place)
        self._refresh(place)
        row = self._remember(rules, top, before.pack(), place, inspection)
        return _Read(place, row, overwritten=overwritten)

    def _unchanged(
        self, rules: Kind, top: Path, listing: Listing, signatures: list[Signature]
    ) -> tuple[dict[str, bytes], bool]:
        """Return the files unchanged since the folder was last published, as path -> chunk hashes.

        The hashes are those of the whole chunks that the file fills, concatenated. Also return whether a
        large file was rewritten or replaced: a folder's files are opened by name, so either destroys the old
        version.
        """
        before = self._source(rules, top)
        row = None if before is None else self.holdings.index.read(partial(tables.folder, root=before.root))
        manifest = None if before is None else self.holdings.manifests.get(before.root)
        if row is None or manifest is None or manifest.chunk_size != listing.chunk_size:
            return {}, False
        older = read_listing(row[0], manifest.size, manifest.chunk_size)
        there = dict(zip(_files(older), Signature.unpack_all(row[1]), strict=False))
        now = dict(zip(_files(listing), signatures, strict=True))
        chunks = {older.entries[file].path: (first, count) for file, first, count in older.whole_chunks()}
        both = {path: place for path, place in chunks.items() if path in now and path in there}
        unchanged = {
            path: manifest.hashes[first * HASH_BYTES : (first + count) * HASH_BYTES]
            for path, (first, count) in both.items()
            if now[path] == there[path]
        }
        return unchanged, len(unchanged) < len(both)

    # --- live databases ------------------------------------------------------------------------------

    def _snapshot(
        self,
        rules: Kind,
        path: Path,
        name: str,
        progress: Progress | None,
        inside: Path | None,
        recycle: bool,
        reading: Reading,
    ) -> _Read:
        if not reading.may_pass and not self.live.helper.may_be_followed(path):
            raise PassNotDue(f"{path} is not followed")  # before an old file is given up for recycling
        location = _locate_inside(inside, path)
        readable = Path(reading.moved_to or path)
        fingerprint = self.live.helper.fingerprint(readable)
        known = None if reading.stray_wal else self._known(rules, path, fingerprint)
        last = self.holdings.index.read(partial(tables.last_published, kind=rules.name, name=name))
        earlier = b"" if last is None or not rules.has_games else self._sample_of(last)
        # Other content than the last version's must be compared with it, which takes a snapshot.
        if known is not None and (last is None or last.root == known.root):
            place = self._held(known.root, path, None)
            if place is not None:
                self.live.open_source(place)
                return _Read(place, known, Evidence.SNAPSHOT, known=True)
        if last is not None and _lacks_fields(earlier):
            earlier = self._sampled_again(last, earlier)
        if progress is not None:
            # The helper reports no intermediate progress, only start and end.
            progress("snapshot", 0, _whole_size(path))

        def still() -> None:
            if _locate_inside(inside, path) != location:
                raise ArtifactRefused(f"{path} was moved while it was read: it is not published")

        # A database among `files` continues no earlier bytes. Kinds that are not live have no deltas on disk.
        inspection = Inspection({FILE_EPOCH: ""}) if rules.live else inspect_source(rules.name, path)
        before = self._source(rules, path) if rules.live else None
        root = None if before is None else before.root
        write = partial(self.live.helper.snapshot, readable, earlier=earlier, may_pass=reading.may_pass)
        write = partial(write, version=(name, 0 if last is None else last.sequence))
        write = partial(write, stray_wal=reading.stray_wal)
        try:
            snapshot = self.live.take(
                (rules.name, name),
                None if reading.moved_to else path,
                write,
                _whole_size(readable),
                rules.chunk_size,
                root,
                still,
                recycle,
            )
        except StoreError:
            still()  # The disk is not to blame for a file that has left.
            raise
        place = self._keep_snapshot(snapshot, path, root, progress)
        taken = snapshot.taken
        inspection = taken.inspection() if rules.has_games else inspection
        row = self._remember(rules, path, taken.source_signature, place, inspection)
        begun_again = taken.begun_again and last is not None and last.root != place.root
        read = _Read(
            place,
            row,
            Evidence.SNAPSHOT,
            writer_stall=taken.writer_stall,
            seconds=taken.seconds,
            cost=taken.cost,
            full_pass=taken.full_pass,
            deletion=taken.deletion,
        )
        return read._replace(sample=taken.sample, begun_again=begun_again) if rules.has_games else read

    def _sample_of(self, record: Record) -> bytes:
        """Return a sample of the games of our own version; empty if it had no games.

        Rollbacks and versions that 0.3.0 published have no stored sample, so their copy is sampled. If that
        is gone too, the result is a sample that no database continues.
        """
        holdings = self.holdings
        if (stored := holdings.index.read(partial(tables.sample, record=record))) is not None:
            return stored
        if record.metadata.get("games_total") == 0 or record.is_jsonl:
            return b""
        for place in holdings.table.places(record.root):
            # A delta cannot be opened. Its base is an earlier version with mostly the same pages.
            for whole in holdings.table.places(place.base or place.root):
                if whole.own is None:
                    with contextlib.suppress(StoreError):
                        sample = self.live.helper.sample(whole.path)
                        holdings.index.call(partial(tables.put_sample, record=record, sample=sample))
                        return sample
        return Sample().pack()

    def _sampled_again(self, record: Record, stored: bytes) -> bytes:
        """Replace an older release's sample, which shows fewer deletions, if we have a full copy."""
        for place in self.holdings.table.places(record.root):
            if place.own is None and place.kind is not PlaceKind.USER:
                with contextlib.suppress(StoreError, ArtifactRefused):
                    sample = Sample.unpack(self.live.helper.examine(place.path))
                    file = Sample.unpack(stored).file
                    for table in (sample, *(sample.tables or sample.others)):
                        table.file = file
                    self.holdings.index.call(partial(tables.put_sample, record=record, sample=sample.pack()))
                    return sample.pack()
        return stored

    def _jsonl(
        self,
        rules: Kind,
        path: Path,
        name: str,
        progress: Progress | None,
        inside: Path | None,
        recycle: bool,
        reading: Reading,
    ) -> _Read:
        """Like `_snapshot`, for JSON Lines and the kind `files`."""
        if not reading.may_pass:
            raise PassNotDue(f"{path} has no WAL to follow")
        before = self._source(rules, path)
        root = None if before is None else before.root
        manifest = None if root is None else self.holdings.manifests.get(root)
        previous = None if before is None or manifest is None else Previous(before, manifest)
        fd, found = _open_source(Path(reading.moved_to or path), inside)
        try:
            evidence = Evidence.TIMES if has_writer(path) else Evidence.HASHES
            reader = GrowingSource if rules.appends else JsonlSource
            source = reader(path, fd=fd, found=found, chunk_size=rules.chunk_size, last=previous, how=reading)
            evidence = Evidence.SAMPLES if source.is_sampled else evidence
            state = _to_store(found, evidence)
            place = self._held(before.root, path, None) if before and source.has_no_new_line else None
            if before and place:
                if state != before.signature:
                    self._remember(rules, path, state, place, Inspection(before.facts))
                return _Read(place, before, evidence, known=True)
            if progress is not None:
                progress("snapshot", 0, source.size)
            snapshot = self.live.take(
                (rules.name, name),
                None if reading.moved_to else path,
                source.snapshot,
                source.size,
                rules.chunk_size,
                root,
                lambda: None,
                recycle,
            )
        finally:
            os.close(fd)
        place = self._keep_snapshot(snapshot, path, root, progress)
        row = self._remember(rules, path, state, place, Inspection(source.facts(place.root)))
        taken = snapshot.taken
        return _Read(place, row, evidence, seconds=taken.seconds, cost=taken.cost, full_pass=True)

    def _keep_snapshot(
        self, snapshot: Snapshot, path: Path, before: bytes | None, progress: Progress | None
    ) -> Place:
        """Store a new snapshot of `path`, whose previous one has the root `before`; return its place."""
        manifest = snapshot.manifest
        if progress is not None:
            progress("snapshot", manifest.size, manifest.size)
        place = self._held(manifest.root, path, None)
        if place is not None:
            self.live.forget(snapshot)  # The source was written to, but its content is identical.
            self.live.open_source(place)
            return place
        place = self.live.keep(snapshot)
        try:
            self.holdings.manifests.store(manifest, before or b"")
        except BaseException:
            # Delete the snapshot, which may be what filled the disk.
            self.holdings.files.forget(place)
            self.live.settled(place)
            _clear(place.path)
            raise
        return place

    def make_predecessors_whole(self, wanted: Callable[[], bool]) -> None:
        """Expand the kept predecessors that are deltas, so that they can be opened and compared."""
        if not self._expanding.acquire(blocking=False):
            return
        try:
            for record in self.holdings.table.predecessor_deltas():
                # On a tight disk the delta stays: it can still be served, and the next call retries.
                if self.live.space.stays_plenty(record.size):
                    with contextlib.suppress(ChunkChanged):  # The loss is reported already.
                        self.expand_delta(record, wanted)
        finally:
            self._expanding.release()

    def expand_delta(self, record: Record, wanted: Callable[[], bool]) -> None:
        """Replace a version's delta file by a full file; give up once `wanted()` returns False."""
        changes = self.holdings.table.version(record)
        if changes is None or changes.kind is not PlaceKind.CHANGES:
            return
        whole = self.live.copy(changes, lambda: wanted() and self.holdings.table.version(record) is changes)
        self.swap(changes, whole)

    def swap(self, old: Place, new: Place | None) -> None:
        """Replace a snapshot by the result of `LiveDatabases.copy`."""
        if new is None:
            return
        # Keep the old files until the index points to the new one, so a crash leaves a valid copy.
        self.live.keep_base(old)
        # Leave the old file open, because a publication in progress may still read it.
        if not self.holdings.copies.replace(old, new, close=False):
            self.live.settled(old)
            _clear(new.path)
            return
        self.holdings.copies.recognise(new)
        self._release(old)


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


def _open_source(path: Path, inside: Path | None) -> tuple[int, Signature]:
    """Open a regular file of the user; return its descriptor and signature."""
    flags = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY
    with contextlib.ExitStack() as opened:
        try:
            fd = os.open(path, flags) if inside is None else open_inside(inside, path, flags)
            opened.callback(os.close, fd)
            found = os.fstat(fd)
        except OSError as problem:
            raise _unreadable(path, problem) from None
        if not stat.S_ISREG(found.st_mode):
            raise ArtifactRefused(f"{path} is not a regular file")
        opened.pop_all()
    return fd, Signature.of(found)


def _to_store(signature: Signature, evidence: Evidence) -> bytes:
    """Pack a source's signature. In doubt drop the ctime, so that it proves nothing, even after a restart."""
    return (signature if evidence is Evidence.HASHES else signature.without_ctime()).pack()


def _files(listing: Listing) -> list[str]:
    return [entry.path for entry in listing.entries if entry.is_file]


def _hash(files: FolderFiles, known: Mapping[str, bytes], progress: Progress | None) -> bytes:
    """Return the concatenated hashes of all chunks, without reading the whole chunks of `known` files."""
    listing = files.listing
    done = 0

    def hash_range(start: int, length: int) -> bytes:
        with Hashing(files.read_at, length, listing.chunk_size, start) as hashing:
            return hashing.result(partial(_report_hashed, progress, listing.size))

    hashes = []
    for file, _, count in listing.whole_chunks():
        length = count * listing.chunk_size
        if (there := known.get(listing.entries[file].path)) is not None and len(there) == count * HASH_BYTES:
            hashes.append(there)
        else:
            hashes.append(hash_range(done, length))
        done += length
    hashes.append(hash_range(done, listing.size - done))
    return b"".join(hashes)


def _report_hashed(progress: Progress | None, total: int, done: int) -> None:
    if progress is not None:
        progress("hash", done, total)


def _temporary(folder: Path) -> Path:
    return folder / f"{os.urandom(8).hex()}.tmp"


def _clear(*paths: Path) -> None:
    """Delete unreferenced files of ours, ignoring errors."""
    for path in paths:
        with contextlib.suppress(OSError):
            remove(path)


def _unreadable(path: Path, problem: OSError) -> ArtifactRefused | StoreError:
    """Classify a read error: `StoreError` (retried) if it is transient, otherwise `ArtifactRefused`."""
    if problem.errno in (*PASSING, errno.EIO):
        return store_error(problem, f"{path} cannot be read now")
    return ArtifactRefused(f"{path} cannot be read: {problem.strerror}")


def _require_plain_path(path: Path) -> None:
    """Refuse a path that cannot be stored as text in the index."""
    try:
        path.as_posix().encode()
    except UnicodeEncodeError:
        raise ArtifactRefused(f"{str(path)!a} is not valid UTF-8: rename it, then publish it") from None
    if "\0" in str(path):
        raise ArtifactRefused(f"{str(path)!a} is not a valid path: it has a zero byte")


def _locate_inside(inside: Path | None, path: Path) -> tuple[Path, int, int] | None:
    """Return `place_inside(inside, path)`, or None without `inside`. Never opens the file."""
    try:
        return None if inside is None else place_inside(inside, path)
    except OSError as problem:
        raise _unreadable(path, problem) from None


def _stall_note(seconds: float) -> tuple[str, ...]:
    """Return a warning for the user if the snapshot blocked the database's writer."""
    if not seconds:
        return ()
    return (
        f"its writer could not commit for {1000 * seconds:.0f} ms while it was copied: without a busy "
        "timeout a commit fails then; PRAGMA journal_mode=WAL avoids it, with an open connection or `hold`",
    )


def _lacks_fields(sample: bytes) -> bool:
    """Return whether an older release has stored this sample."""
    with contextlib.suppress(msgspec.DecodeError):
        return len(msgspec.msgpack.decode(sample, type=list[msgspec.Raw])) < len(Sample.__struct_fields__)
    return False


def _whole_size(path: Path) -> int:
    try:
        return size_with_wal(path)
    except OSError as problem:
        raise _unreadable(path, problem) from None


def _times_and_sizes(path: Path, reading: Reading, place: Place, live: bool) -> list[tuple[int, int]]:
    """Return (mtime, size) of a source: of each file of a folder, or of a database and its WAL."""
    if place.listing is not None:
        files = [f"{path}/{entry.path}" for entry in place.listing.entries if entry.is_file]
    elif place.kind is PlaceKind.USER:
        return [(place.signature.mtime, place.size)]
    else:
        path = Path(reading.moved_to or path)
        files = [str(path), reading.stray_wal or f"{path.resolve()}-wal"] if live else [str(path)]
    states = []
    for file in files:
        with contextlib.suppress(OSError):
            states.append(os.stat(file))  # noqa: PTH116  A folder may have 100,000 files.
    return [(state.st_mtime_ns, state.st_size) for state in states]
