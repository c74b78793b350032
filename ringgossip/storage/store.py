"""One peer's store: everything it remembers, and every byte it can give or take.

All calls block and may come from any worker thread. Nothing here raises
anything but the errors of `ringgossip.errors`: a full disk, a damaged file or
a lost replica is told in one line, and the store goes on.

    publishing   prepare(...) -> Prepared, then persist(record)
    serving      read_chunk, pages, find_pages
    receiving    reserve -> begin_partial -> copy_local, verify_and_write -> finalise, or abandon
"""

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from time import monotonic
from typing import IO, Final

from ringgossip.content.chunks import chunk_count, chunk_length
from ringgossip.content.folders import Listing
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record, Scalar
from ringgossip.errors import StoreError
from ringgossip.protocol.catalog.authorship import UNHEARD
from ringgossip.protocol.core import Restored, Spent
from ringgossip.protocol.policy.eligibility import DiskUse
from ringgossip.storage import manifests, tables
from ringgossip.storage.adoption import Strays
from ringgossip.storage.disk import (
    ChunkChanged,
    ChunkMissing,
    NoRoom,
    Signature,
    Steps,
    disk_use,
    in_step,
    only,
    remove,
    trouble,
)
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index import Index, IndexBroken, IndexDamaged
from ringgossip.storage.layout import Layout, Space
from ringgossip.storage.places import PlaceKind
from ringgossip.storage.publishing import Prepared, Progress, Publishing
from ringgossip.storage.receiving import Receiving
from ringgossip.storage.recovery import Scrubbed, Scrubber, restore
from ringgossip.storage.snapshots.helper import SnapshotHelper
from ringgossip.storage.snapshots.keeping import CHANGES_FROM, LiveDatabases
from ringgossip.storage.sources import Sources, is_given_up
from ringgossip.storage.spares import Spares
from ringgossip.storage.sqlite_files import discard_abandoned_writes

__all__ = ["MIN_FREE_BYTES", "ChunkChanged", "ChunkMissing", "NoRoom", "Prepared", "Store"]

# A guess: enough for logs and an index to grow while somebody is called.
MIN_FREE_BYTES: Final = 256 * 2**20


def _ignore(*_: object) -> None:
    """Nobody listens."""


class Store:
    """Open one with `Store.open`; close it, or let the process end: nothing is lost either way.

    `on_trouble(reason)` hears of disks and damage, `on_lost(record, reason)` of copies that are
    no longer here; both are called in whatever thread found out.
    """

    def __init__(
        self,
        layout: Layout,
        lock: IO[bytes],
        index: Index,
        helper: SnapshotHelper,
        min_free_bytes: int,
        shared: bool,
        changes_from: int | None,
        on_trouble: Callable[[str], None],
        on_lost: Callable[[Record, str], None],
    ) -> None:
        self._layout = layout
        self._lock = lock
        self._index = index
        self._helper = helper
        self._holdings = Holdings(layout, index, on_trouble, on_lost)
        self._space = Space(layout.data, min_free_bytes)
        self._spares = Spares(self._holdings, self._space, in_place=not shared)
        self._receiving = Receiving(self._holdings, self._space, self._spares, on_trouble)
        live = LiveDatabases(self._holdings, self._space, helper, changes_from, in_place=not shared)
        self._publishing = Publishing(self._holdings, live)
        self._scrubber = Scrubber(self._holdings)
        self._boot, self._boot_written = 0, True
        try:
            self.restored: Restored = restore(self._holdings, self._receiving, on_trouble)
            self._strays = Strays(self._holdings)
            self._sources = Sources(self._holdings, self.restored.store)
        except BaseException as problem:
            self._receiving.close()
            if isinstance(problem, OSError):
                raise trouble(problem, f"{layout.data} cannot be looked through") from None
            raise

    @classmethod
    def open(
        cls,
        data: Path,
        *,
        min_free_bytes: int = MIN_FREE_BYTES,
        shared: bool = False,
        whole: bool = False,
        changes_from: int | None = CHANGES_FROM,
        helper: Callable[[], SnapshotHelper] = SnapshotHelper,
        on_trouble: Callable[[str], None] = _ignore,
        on_lost: Callable[[Record, str], None] = _ignore,
    ) -> "Store":
        """Lock and open the store in the folder `data`, made if missing.

        `shared`: other machines read our files where they lie.
        From `changes_from` bytes on only changes of a live database are kept (`snapshots/keeping.py`),
        unless the store is shared, or `whole` asks for snapshots that can be opened.
        Raises `StoreError` when another process has it, or the disk refuses. A
        damaged index is moved aside and a new store begins, as where it was lost:
        what lies in `replicas/` is then verified again as its records come back.
        """
        layout = Layout(data)
        lock = layout.lock()
        layout.last_words(None)
        lost = "" if layout.index.exists() or not layout.has_files() else f"{layout.index} was lost"
        try:

            def opened() -> "Store":
                index = Index.open(layout.index, os.urandom(8))
                try:
                    return cls(
                        layout,
                        lock,
                        index,
                        helper(),
                        min_free_bytes,
                        shared,
                        None if shared or whole else changes_from,
                        on_trouble,
                        on_lost,
                    )
                except BaseException:
                    index.close()
                    raise

            try:
                store = opened()
            except (IndexDamaged, IndexBroken) as problem:
                moved = _move_index_aside(layout)
                lost = f"{layout.index} is damaged ({problem}): moved to {moved}"
                store = opened()
            if lost:
                on_trouble(
                    f"{lost}; a new one is made. What this peer published before is learned from others, for "
                    f"{UNHEARD:g} s at most; then it publishes again, also alone. What lies in replicas/ is "
                    f"used again when its records come back; snapshots are in {layout.damaged}"
                )
            return store
        except IndexDamaged as problem:
            lock.close()
            raise StoreError(f"{layout.index} cannot be made: {problem}") from None
        except BaseException:
            lock.close()
            raise

    def next_boot(self, wall_seconds: int) -> int:
        """Return this start's number, higher than any before; on disk already, unless that is full."""
        self._boot, self._boot_written = max(self._index.ask(tables.last_boot) + 1, wall_seconds), False
        with contextlib.suppress(NoRoom):  # The clock is good for a while; `trouble` tries again.
            self._write_boot()
        return self._boot

    def _write_boot(self) -> None:
        self._index.ask(lambda database: tables.put_boot(database, self._boot))
        self._boot_written = True

    def last_words(self, why: str) -> None:
        """Leave in the data folder why its peer ends by itself, until the next one opens it."""
        self._layout.last_words(why)

    @property
    def data(self) -> Path:
        """The data folder, links resolved."""
        return self._layout.data

    # --- records ----------------------------------------------------------------------------

    def persist(self, record: Record) -> Path | None:
        """Write a record; on disk when this returns. For one of ours: where its copy lies."""
        return only(self.persist_all([record]))

    def persist_all(self, records: Iterable[Record]) -> list[Path | Exception | None]:
        """Do the same for records of different artifacts, with one sync; an error is returned."""
        return in_step(map(self._persist, records))

    def _persist(self, record: Record) -> Steps[Path | None]:
        if record.store == self.restored.store and not record.withdrawn:
            path = yield from self._publishing.persist(record)
            self._sources.published(record)
            return path
        self._index.ask(lambda database: tables.put_record(database, record))
        return None

    def persist_batch(self, records: Iterable[Record], certificates: Iterable[bytes] = ()) -> None:
        """Write records of others, and certificates, in one transaction."""
        batch, ders = list(records), list(certificates)

        def work(database: sqlite3.Connection) -> None:
            for der in ders:
                tables.put_certificate(database, der)
            for record in batch:
                tables.put_record(database, record)

        self._index.ask(work)

    def remember(self, key: ArtifactKey, flag: str, sequence: int) -> None:
        """Keep what a user decided about an artifact; sequence 0 forgets it."""
        self._index.ask(lambda database: tables.put_flag(database, key, flag, sequence))

    def persist_spent(self, spent: Spent) -> None:
        """Keep what has left of the byte budgets."""
        self._index.ask(lambda database: tables.put_spent(database, spent))

    # --- publishing ---------------------------------------------------------------------------

    def prepare(
        self,
        kind: str,
        path: Path,
        name: str,
        metadata: Mapping[str, Scalar] | None = None,
        progress: Progress | None = None,
        inside: Path | None = None,
        recycle: bool = False,
    ) -> Prepared:
        """Check and hash a user's file, or take a snapshot of a live database; its bytes are held from now.

        It must lie below `inside`, if that is given, links in it notwithstanding. `recycle`: nobody pulls the
        newest version of a database, so the snapshot before that may be written over.

        Raises `UsageError`, `ArtifactRefused`, `SnapshotPostponed` or `StoreError`.
        """
        return self._publishing.prepare(kind, path, name, metadata or {}, progress, inside, recycle)

    def keep_copies(self) -> None:
        """Copy what was published and will be written over, unless the disk is nearly full."""
        if self._space.is_plenty():
            self._publishing.keep_copies()

    def make_whole(self, record: Record, wanted: Callable[[], bool] = lambda: True) -> None:
        """Let `path_of` find a database of ours that was kept as changes; stops when it is not `wanted`.

        Raises `StoreError`, as when there is no room; the version then stays as it was.
        """
        self._publishing.make_whole(record, wanted)

    def discard(self, prepared: Prepared) -> None:
        """Let go of a source that nobody signs: refused, or unchanged."""
        self._publishing.discard(prepared)

    def deleted_sources(self, files: int) -> list[Record]:
        """Check about so many published files; return the versions that we hold although they are deleted."""
        return self._sources.sweep(files)

    def is_given_up(self, record: Record) -> bool:
        """Return whether a lost version is ours, and the user removed its source."""
        with contextlib.suppress(StoreError):
            source = self._sources.path_of(record) if record.store == self.restored.store else None
            return source is not None and is_given_up(record, source)
        return False

    def source_of(self, kind: str, name: str) -> str | None:
        """Return from which absolute path this name of ours was published last."""
        return self._index.read(partial(tables.publication, kind=kind, name=name), stale=True)

    def names_of(self, kind: str, path: Path) -> list[str]:
        """Return our names that were last published from this absolute path."""
        return self._index.ask(partial(tables.publications_from, kind=kind, path=str(path)))

    # --- serving --------------------------------------------------------------------------------

    def published_sources(self, kind: str, folder: Path) -> dict[str, tables.PublishedRow]:
        """Return what lay below a folder when it was published under its name there; not for databases."""
        return self._index.ask(partial(tables.published_sources, kind=kind, folder=str(folder)))

    def serves(self, record: Record, path: Path, signature: Signature) -> bool:
        """Tell whether this version is served from our clone, or from the user's file as it was then."""
        place = self._holdings.version(record)
        if place is None or place.kind is PlaceKind.CLONE:
            return place is not None
        return place.kind is PlaceKind.USER and place.path == path and place.signature == signature

    def read_chunk(self, root: bytes, index: int, into: memoryview | None = None) -> memoryview:
        """Return a chunk, proven; in `into` if that is given and long enough.

        Raises `ChunkMissing`, `ChunkChanged` (and `on_lost` is told), or another `StoreError`.
        """
        length = self._holdings.length(root, index)
        complete = length is not None
        if length is None:
            length = self._receiving.length(root, index)
        if length is None:
            raise ChunkMissing("not here")
        view = into[:length] if into is not None else memoryview(bytearray(length))
        if len(view) < length:
            raise ChunkMissing(f"a chunk of {length} bytes does not fit")
        if complete:
            self._holdings.read(root, index, view)
        else:
            self._receiving.read(root, index, view)
        return view

    def find_chunk(self, hash_: bytes, root: bytes = b"", index: int = 0) -> memoryview | None:
        """Return the chunk that has this hash, proven, wherever it lies; None if it is not here.

        It is found sooner if it is the one at this place of another version of the content `root`.
        """
        for other in self._holdings.other_versions(root):
            if self._holdings.manifests.has_chunk(other, index, hash_):
                for place in self._holdings.places(other):
                    place.used_as_base = monotonic()
                with contextlib.suppress(StoreError):
                    return self.read_chunk(other, index)
        spare = self._spares.find_chunk(self._holdings.keys_of(root), index, hash_)
        if spare is not None:
            return spare
        found = self._index.read(lambda database: manifests.find_chunks(database, [hash_], b""))
        for root, index in found.get(hash_, ()):
            with contextlib.suppress(StoreError):
                return self.read_chunk(root, index)
        return None

    def pages(self, root: bytes, places: Iterable[tuple[int, int]]) -> list[bytes]:
        """Return manifest pages `(level, index)`; raises `ChunkMissing` when one is not here."""
        wanted = list(places)

        def work(database: sqlite3.Connection) -> list[bytes | None]:
            return [manifests.page_of(database, root, level, index) for level, index in wanted]

        found = []
        for place, page in zip(wanted, self._index.read(work), strict=True):
            if page is None:
                raise ChunkMissing(f"page {place} of the manifest is not here")
            found.append(page)
        return found

    def cached_pages(self, root: bytes, places: Iterable[tuple[int, int]]) -> list[bytes] | None:
        """Return the same if all are in memory, else None. This one never blocks."""
        manifest = self._holdings.manifests.cached(root)
        found = [None if manifest is None else manifest.find_page(*place) for place in places]
        pages = [page for page in found if page is not None]
        return pages if len(pages) == len(found) else None

    def find_pages(self, pages: Iterable[tuple[int, int, bytes]], root: bytes = b"") -> dict[bytes, bytes]:
        """Return those of the pages `(level, index, hash)` that any version brought here, by hash.

        One is found sooner if it is at that place of another version of the content `root`.
        """
        found, hashes = {}, []
        versions = [self._holdings.manifests.cached(other) for other in self._holdings.other_versions(root)]
        for level, index, hash_ in pages:
            for manifest in versions:
                if manifest is not None and manifest.identity(level, index) == hash_:
                    found[hash_] = manifest.page(level, index)
                    break
            else:
                hashes.append(hash_)
        return found | self._index.read(lambda database: manifests.find_pages(database, hashes))

    # --- receiving --------------------------------------------------------------------------------

    def reserve(self, record: Record) -> Manifest | None:
        """Promise space for a whole version; return its manifest if it is here. Raises `NoRoom`."""
        return self._receiving.reserve(record)

    def older(self, record: Record) -> Manifest | None:
        """Return the manifest of the version before, if that can be read here."""
        return self._receiving.older(record)

    def begin_partial(self, record: Record, manifest: Manifest, base: bytes = b"") -> tuple[int, int]:
        """Open or resume the partial file; return (have, copying) as bit sets. Then call `copy_local`.

        Chunks may come as patches of the content `base`, which is here.
        """
        return self._receiving.begin(record, manifest, base)

    def copy_local(self, root: bytes) -> Iterator[tuple[int, int]]:
        """Copy what lies elsewhere in our store; yield (copied, failed) bit sets as it goes."""
        return self._receiving.copy(root)

    def verify_and_write(self, root: bytes, index: int, data: memoryview, hash_: bytes | None) -> bool | None:
        """Write a chunk that has this hash, which the manifest says too; False: its sender is to blame.

        Without `hash_` the manifest alone says it. What is shorter than the chunk is compressed; None: it is
        a patch of an older chunk, which cannot be read any more.

        Raises `ChunkMissing` when this version is no longer received, `StoreError` when the disk refuses.
        """
        return self._receiving.write(root, index, data, hash_)

    def finalise(self, record: Record, keep_predecessor: bool = False) -> Path:
        """Make a whole version visible, synced; return its path.

        Raises `ArtifactRefused` when its content is to blame, `StoreError` when the disk is.
        """
        return only(self.finalise_all([(record, keep_predecessor)]))

    def finalise_all(self, versions: Iterable[tuple[Record, bool]]) -> list[Path | Exception]:
        """Do the same for versions of different artifacts, which share syncs; an error is returned."""
        return self._receiving.finalise(versions)

    def abandon(self, root: bytes, keep: bool) -> None:
        """Stop receiving; `keep` what was verified for another time."""
        self._receiving.abandon(root, keep)

    def drop(self, record: Record, superseded: bool = False, evicted: bool = False) -> bool:
        """Delete a version; False if it is pinned or not here. A user's file is never deleted.

        `superseded`: if it is ours, its bytes stay until the next one is, for those who need only changes.
        `evicted`: `keep` lets it go, pinned or not, and its room is wanted back.
        """
        place = self._holdings.version(record)
        # A copy of our own version in replicas/ (after a rollback) must give up its path.
        received = place is not None and place.kind in (PlaceKind.REPLICA, PlaceKind.KEPT)
        if superseded and record.store == self.restored.store and not received:
            self._holdings.keep_previous(record, self._space.is_plenty())
        if evicted:
            dropped = self._holdings.drop(record, pinned=True)
        else:
            dropped = self._holdings.drop(record, self._spares.keep)
        if not self._holdings.versions(record.key):
            self._spares.forget_older(record)
            if evicted:
                self._holdings.forget_previous(record.key)
        return dropped

    # --- housekeeping --------------------------------------------------------------------------------

    def scrub_next(self, budget: int, only_unsure: bool = False) -> Scrubbed:
        """Read about `budget` bytes of our copies again and compare them with what was signed."""
        return self._scrubber.scrub(budget, only_unsure)

    def sweep_next(self, files: int) -> tuple[str, ...]:
        """Compare about so many files with their signatures; return what was found damaged."""
        return self._scrubber.sweep(files)

    def awaiting_repair(self) -> list[Record]:
        """Return the versions whose damaged replicas are still in place; never blocks."""
        return self._holdings.damaged_records()

    def give_up_repair(self, record: Record, keep: bool) -> None:
        """Delete such a replica, or with `keep` move it to damaged/."""
        try:
            self._holdings.give_up_repair(record, keep)
        except OSError as problem:
            raise trouble(problem, f"the damaged copy of {record.key.text} cannot be removed") from None

    def unsure(self) -> tuple[int, int]:
        """Return how many changed, moved or restored copies are still to be hashed, and their bytes."""
        places = self._holdings.unsure()
        return len(places), sum(place.size for place in places)

    def is_intact(self, record: Record) -> bool:
        """Return whether our copy is there, verified and unchanged since; reads no data."""
        place = self._holdings.version(record)
        return place is not None and self._holdings.is_unchanged(place)

    def verify(self, record: Record, budget: int) -> bool | None:
        """Return whether our copy may be handed to a program; hashes it if it was changed.

        None: `budget` bytes were not enough, call again. A user's own file only has to exist.
        """
        place = self._holdings.version(record)
        if place is None or place.kind is PlaceKind.USER:
            return place is not None and not self._sources.is_deleted(record)
        try:
            self._holdings.verify(place, budget)
        except StoreError:
            return False
        if place.unsure:
            return None
        discard_abandoned_writes(self._holdings.sidecars(record, place.path))
        return True

    def signature_of(self, record: Record) -> Signature | None:
        """Return what our copy looked like when it was verified; None while it awaits that. Never blocks."""
        place = self._holdings.version(record)
        return None if place is None or place.unsure else place.signature

    def is_users_file(self, record: Record) -> bool:
        """Return whether our copy is the user's own file, which we never delete. Never blocks."""
        place = self._holdings.version(record)
        return place is not None and place.kind is PlaceKind.USER

    def rehash(self, record: Record, start: int, budget: int) -> int | None:
        """Hash about `budget` bytes of our copy from chunk `start` on, even if it looks unchanged.

        Returns the chunk to continue with, None at the end. Raises `StoreError` if the copy is not intact.
        """
        place = self._holdings.version(record)
        if place is None:
            raise ChunkMissing("not here")
        buffer = memoryview(bytearray(record.chunk_size))
        count = chunk_count(record.size, record.chunk_size)
        end = min(count, start + max(1, budget // record.chunk_size))
        self._holdings.inspect(place)
        for index in range(start, end):
            view = buffer[: chunk_length(index, record.size, record.chunk_size)]
            self._holdings.read_file(place, index, view)
            if not self._holdings.matches(record.root, index, view):
                self._holdings.lose(place, f"{place.path} was changed: chunk {index} is not what was signed")
        self._holdings.inspect(place)
        return end if end < count else None

    def may_adopt(self, record: Record) -> bool:
        """Return whether replicas/ has an unknown file that may be this version; never blocks."""
        return self._strays.may_have(record)

    def adopt(self, record: Record) -> Path | None:
        """Hash that file, and hold it if it is this version; return its path."""
        place = self._strays.adopt(record)
        if place is not None and place.listing is not None:
            self._receiving.lead_to(record, place)
        return None if place is None else place.path

    def trouble(self) -> str | None:
        """Return what keeps this store from its work, and what to do about it; None if it can be written."""
        data = self._layout.data
        if self._is_gone():
            return f"{data} or its lock was removed, or another lies there: restart this peer"
        probe = self._layout.partial / "probe"
        try:
            probe.write_bytes(bytes(4096))
            remove(probe)
            if not self._boot_written:
                self._write_boot()
        except OSError as problem:
            with contextlib.suppress(OSError):
                remove(probe)
            return str(trouble(problem, f"{data} cannot be written"))
        except StoreError as problem:
            return str(problem)
        return None

    def _is_gone(self) -> bool:
        """Tell whether the data folder was removed, or another lies, or is mounted, where it was."""
        try:
            found = (self._layout.data / "lock").stat()
        except FileNotFoundError:
            return True
        except OSError:
            return False  # A disk in trouble: whoever reads and writes tells of it.
        return not os.path.samestat(found, os.fstat(self._lock.fileno()))

    def disk_use(self) -> DiskUse | None:
        """Return how full the disk is; None if it does not tell. Spares count as free: they go when asked."""
        found, spares = disk_use(self._layout.data), self._spares.length
        return None if found is None else DiskUse(max(0, found.used - spares), found.free + spares)

    def listing(self, record: Record) -> Listing | None:
        """Return what is in a folder, if it is known here; None for a file."""
        return self._holdings.listing(record)

    def path_of(self, record: Record) -> Path | None:
        """Return where this version can be opened, None if it is not here or not as one file."""
        place = self._holdings.version(record)
        return place.path if place is not None and place.own is None else None

    def close(self) -> None:
        """Sync what is in progress, end the helper and the index, and unlock."""
        self._receiving.close()
        self._helper.close()
        self._holdings.close()
        self._index.close()
        self._lock.close()

    def __enter__(self) -> "Store":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _move_index_aside(layout: Layout) -> Path:
    moved = layout.set_aside(layout.index)
    for suffix in ("-wal", "-shm"):
        beside = Path(f"{layout.index}{suffix}")
        if beside.exists():
            beside.rename(f"{moved}{suffix}")
    for suffix in ("-journal", ".suspect"):
        remove(Path(f"{layout.index}{suffix}"))
    return moved
