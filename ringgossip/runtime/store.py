"""One peer's store: its persistent state, and all content that it serves or receives.

Calls block and may come from any worker thread. Only the errors of `ringgossip.errors` are raised: a full
disk, a damaged file or a lost replica is reported in one line, and the store keeps working.

    publishing   prepare(...) -> Prepared, then persist(record)
    serving      read_chunk, pages, find_pages
    receiving    reserve -> begin_partial -> copy_local, verify_and_write -> finalise, or abandon
"""

import contextlib
import errno
import os
import shutil
import sqlite3
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import IO

from ringgossip._base import disks
from ringgossip._base.clock import monotonic
from ringgossip._base.disk_use import DiskUse
from ringgossip._base.disks import threshold
from ringgossip._base.paths import exists, is_file
from ringgossip.config.settings import DiskRules
from ringgossip.content.chunks import chunk_count, chunk_length
from ringgossip.content.folders import Gaps, Listing
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record, Scalar
from ringgossip.errors import StoreError
from ringgossip.filters import Skipping
from ringgossip.live.expanding import Expander
from ringgossip.live.snapshots.helper import SnapshotHelper, is_large
from ringgossip.live.snapshots.overlays import Overlays
from ringgossip.live.snapshots.samples import Sample
from ringgossip.live.snapshots.snapshot_store import CHANGES_FROM, LiveDatabases
from ringgossip.live.sources import live_sources, live_updates
from ringgossip.live.updates.changed_replicas import ChangedReplicas
from ringgossip.live.updates.in_place import InPlace
from ringgossip.protocol.catalog.authorship import UNHEARD
from ringgossip.protocol.core import BudgetUsed, Restored
from ringgossip.storage.files.disk import (
    ChunkMissing,
    NoRoom,
    Signature,
    Steps,
    disk_use,
    free_bytes,
    in_step,
    only,
    remove,
    store_error,
    store_errors,
)
from ringgossip.storage.files.openers import is_on_volume
from ringgossip.storage.files.sqlite_files import discard_abandoned_writes, journals_of
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.recently_hashed import read_fresh
from ringgossip.storage.holdings.table import is_database, may_have_weights
from ringgossip.storage.holdings.undisclosed import UndisclosedCopies
from ringgossip.storage.holdings.version_links import link_version
from ringgossip.storage.holdings.weight_deltas import WeightDeltas
from ringgossip.storage.incoming.finishing import Arrival, Finishing
from ringgossip.storage.incoming.hashed import restore_hashed, save_hashed
from ringgossip.storage.incoming.naming import point_symlink
from ringgossip.storage.incoming.receiving import Receiving
from ringgossip.storage.incoming.reserve import Reserve
from ringgossip.storage.incoming.spares import Spares
from ringgossip.storage.index import manifests, tables
from ringgossip.storage.index.archive import StoredArchive
from ringgossip.storage.index.connection import Index, IndexBroken, IndexDamaged
from ringgossip.storage.index.copy_rows import CopyRows
from ringgossip.storage.layout import MIN_FREE_BYTES, Layout, Space
from ringgossip.storage.published.moving import move_source, release_sources
from ringgossip.storage.published.prepared import Prepared, ProgressCallback
from ringgossip.storage.published.private_copies import is_new_model
from ringgossip.storage.published.publishing import Publishing
from ringgossip.storage.published.reading import AS_IT_IS, PublishedFile, Reading
from ringgossip.storage.published.source_rows import SourceRows
from ringgossip.storage.published.sources import Sources, is_given_up
from ringgossip.storage.published.unsigned import Unsigned
from ringgossip.storage.upkeep.adoption import UnindexedFiles
from ringgossip.storage.upkeep.loans import Loans
from ringgossip.storage.upkeep.packing import Packing
from ringgossip.storage.upkeep.probe import VolumeCapabilities, probe
from ringgossip.storage.upkeep.recovery import Scrubber, restore, restore_links
from ringgossip.storage.upkeep.usage import StoredBytes, stored_bytes


def _ignore(*_: object) -> None:
    """The default callback, which does nothing."""


class Store:
    """Create one with `Store.open`. No data is lost if the process ends without `close`.

    `on_problem(reason)` is called for disk errors and damage, and `on_lost(record, reason)` for copies that
    are gone. Both run in the thread that detected the problem.
    """

    def __init__(
        self,
        *,
        layout: Layout,
        lock: IO[bytes],
        index: Index,
        helper: SnapshotHelper,
        min_free_bytes: int,
        shared: bool,
        changes_from: int | None,
        on_problem: Callable[[str], None],
        on_lost: Callable[[Record, str], None],
    ) -> None:
        self._layout = layout
        self._lock = lock
        self.index = index  # `games/` has tables of its own there.
        self.snapshots = helper
        volume = (probe(layout.partial) or VolumeCapabilities()) if is_on_volume(layout.partial) else None
        hides_backups = volume is not None and volume.has_leases and not shared
        self._holdings = Holdings(
            layout=layout,
            index=index,
            undisclosed=UndisclosedCopies(layout.undisclosed, is_enabled=hides_backups),
            stores_densely=volume is not None and not volume.has_free_holes,
            on_problem=on_problem,
            on_lost=on_lost,
        )
        self.copy_rows = CopyRows(index)
        self.archive = StoredArchive(index, on_problem)
        self._space = Space(layout.data, min_free_bytes=threshold(min_free_bytes))
        self.on_quota_exceeded: Callable[[], None] = _ignore
        self._spares = Spares(holdings=self._holdings, space=self._space, in_place=not shared)
        self._live = live = LiveDatabases(
            holdings=self._holdings,
            space=self._space,
            helper=helper,
            changes_from=changes_from,
            in_place=not shared,
        )
        self.whole_copies = self._holdings.whole_copies
        unsigned = Unsigned(holdings=self._holdings, release_base=live.settled)
        rows = SourceRows(self._holdings)
        self._deltas = deltas = WeightDeltas(self._holdings)
        self._publishing = Publishing(
            holdings=self._holdings,
            space=self._space,
            rows=rows,
            live=live_sources(self._holdings, live, rows, unsigned),
            unsigned=unsigned,
            deltas=deltas,
        )
        self._expander = Expander(holdings=self._holdings, live=live, unsigned=unsigned)
        self.overlays = Overlays(holdings=self._holdings, live=live, expander=self._expander)
        self._is_open = False
        reserve = Reserve(
            holdings=self._holdings,
            space=self._space,
            spares=self._spares,
            release_copy=self._publishing.release_precaution,
        )
        # Returns the user's files that may have a version's content. The deliveries set it.
        self.users_files: Callable[[Record], Iterable[str]] = lambda record: ()
        self._updates = InPlace(holdings=self._holdings, is_private=not shared)
        self._receiving = Receiving(
            holdings=self._holdings,
            space=self._space,
            spares=self._spares,
            reserve=reserve,
            live=live_updates(self._holdings, self._space, self._updates),
            on_problem=on_problem,
            on_tidy=self._tidy,
            in_place=not shared,
        )
        self.history = self._holdings.history
        self.packing = Packing(holdings=self._holdings, space=self._space, is_private=not shared)
        self.loans = Loans(holdings=self._holdings, space=self._space, is_private=not shared)
        self._holdings.frames.has_room = self._space.allows_reserve
        self.changed_replicas = ChangedReplicas(self._holdings, self._space)
        self._finishing = Finishing(
            changed=self.changed_replicas,
            make_whole=self.packing.make_whole,
            holdings=self._holdings,
            receiving=self._receiving,
            space=self._space,
            spares=self._spares,
            on_problem=on_problem,
        )
        self._scrubber = Scrubber(self._holdings, self.packing.check_entry)
        self._boot, self._boot_written = 0, True
        try:
            self.restored: Restored = restore(self._holdings, self._receiving, on_problem)
            self.hides_own_games = self._holdings.index.ask(tables.hides_own_games)
            restore_hashed(self._holdings, self._spares)
            restore_links(self._holdings)
            self._unindexed = UnindexedFiles(self._holdings)
            self._sources = Sources(self._holdings, self.restored.store)
            self._is_open = True
        except BaseException as problem:
            self._receiving.close()
            if isinstance(problem, OSError):
                raise store_error(problem, f"{layout.data} cannot be scanned") from None
            raise

        # What one part of the store does alone.
        self.data = layout.data  # with symlinks resolved
        self.save_stop_reason = layout.save_stop_reason
        self.discard = unsigned.discard
        self.serve_preview = unsigned.serve_preview
        self.end_preview = unsigned.end_preview
        self.disclose = self._holdings.undisclosed.discard
        self.temporary_path = self._publishing.temporary_path
        self.take_over = self._publishing.take_over
        self.secret_in = self._publishing.secret_in
        self.reserve = self._receiving.reserve
        self.older = self._receiving.older
        self.secure = self._publishing.private_copies.secure
        self.copy_local = self._receiving.copy
        self.still_needed = self._receiving.still_needed
        self.verify_and_write = self._receiving.write
        self.take_closed = self._updates.take_closed
        self.abandon = self._receiving.abandon
        self.take_over_preview = self._receiving.take_over_preview
        self.release_reserve_if_short = reserve.release_if_short
        self.unfinished = self._spares.unfinished
        self.discard_unfinished = self._spares.discard
        self.give_up_spares = self._spares.give_up
        self.sweep_next = self._scrubber.sweep
        self.scrub_next = self._scrubber.scrub
        self.keep_private = layout.keep_private
        self.awaiting_repair = self._holdings.damage.damaged_records
        self.changed_file = self._holdings.damage.changed_file
        self.changed_predecessors = self._holdings.damage.changed_predecessors
        self.written_databases = self._holdings.damage.written_databases
        self.written_replicas = self._holdings.copies.written
        self.listing = self._holdings.copies.listing
        self.deleted_sources = self._sources.sweep
        self.release_sources = partial(release_sources, self._holdings)
        self.read_fresh = partial(read_fresh, self._holdings)
        self.has_delta = self._holdings.frames.has
        self.find_delta = deltas.find
        self.keep_delta = deltas.keep
        self.read_pair = deltas.read_pair
        self.link_version = partial(link_version, self._holdings)
        self.manifest_with = self._holdings.manifests.get
        self.min_free_bytes = self._space.min_free_bytes
        self.allows_reserve = self._space.allows_reserve
        self.room = self._space.room
        self.request_room = self._space.request
        self.request_free = self._space.request_free
        self.take_room_requests = self._space.take_requests
        self.set_tight = self._holdings.files.set_tight
        self.note_shared = self._holdings.files.note_shared
        self.may_adopt = self._unindexed.may_have
        self.stray_keys = self._unindexed.keys
        self.stray_paths = self._unindexed.paths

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
        on_problem: Callable[[str], None] = _ignore,
        on_lost: Callable[[Record, str], None] = _ignore,
    ) -> Store:
        """Lock and open the store in the folder `data`, creating it if needed.

        `shared` means that other machines read our files directly. Snapshots of live databases of at least
        `changes_from` bytes are stored as deltas (`live/snapshots/snapshot_store.py`), unless the store is
        shared or `whole` requests snapshots that can be opened.

        Raises `StoreError` if another process holds the lock, or on a disk error. A damaged index is moved
        aside and treated as lost: a new one is created, and the files in `replicas/` are verified again as
        their records arrive from peers.
        """
        layout = Layout(data)
        lock = layout.lock()
        layout.save_stop_reason(None)
        lost = "" if exists(layout.index) or not layout.has_files() else f"{layout.index} was lost"
        try:

            def opened() -> Store:
                index = Index.open(layout.index, os.urandom(8))
                try:
                    return cls(
                        layout=layout,
                        lock=lock,
                        index=index,
                        helper=helper(),
                        min_free_bytes=min_free_bytes,
                        shared=shared,
                        changes_from=None
                        if shared or whole or changes_from is None
                        else threshold(changes_from),
                        on_problem=on_problem,
                        on_lost=on_lost,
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
                on_problem(
                    f"{lost}; a new one is made. What this peer published before is learned from others, for "
                    f"{UNHEARD:g} s at most; then it publishes again, also alone. Each file in replicas/ is "
                    f"used again when its record comes back; snapshots are in {layout.damaged}"
                )
            return store
        except IndexDamaged as problem:
            lock.close()
            raise StoreError(f"{layout.index} cannot be created: {problem}") from None
        except BaseException:
            lock.close()
            raise

    def next_boot(self, wall_seconds: int) -> int:
        """Return a boot number higher than any earlier one; it is persisted unless the disk is full."""
        self._boot, self._boot_written = max(self.index.ask(tables.last_boot) + 1, wall_seconds), False
        # The wall clock suffices for now; `why_unwritable` retries the write.
        with contextlib.suppress(NoRoom):
            self._write_boot()
        return self._boot

    def _write_boot(self) -> None:
        self.index.ask(lambda database: tables.put_boot(database, self._boot))
        self._boot_written = True

    # --- records ----------------------------------------------------------------------------

    def persist(self, record: Record) -> Path | None:
        """Durably write a record. For our own record, return the path of its copy."""
        return only(self.persist_all([record]))

    def persist_all(
        self, records: Iterable[Record], keeping: Container[Record] = ()
    ) -> list[Path | Exception | None]:
        """Persist records of different artifacts with one sync; errors are returned, not raised.

        For each record in `keeping`, the version before it becomes a kept predecessor.
        """
        return in_step(self._persist(record, record in keeping) for record in records)

    def _persist(self, record: Record, keep_predecessor: bool) -> Steps[Path | None]:
        if record.store == self.restored.store and not record.withdrawn:
            path = yield from self._publishing.persist(record, keep_predecessor)
            self._sources.published(record)
            if may_have_weights(record) and is_new_model(record):
                self._deltas.published(record)
                self.packing.published(record)
            return path
        self.index.ask(lambda database: tables.put_record(database, record))
        return None

    def persist_batch(self, records: Iterable[Record], certificates: Iterable[bytes] = ()) -> None:
        """Write other origins' records, and certificates, in one transaction."""
        batch, ders = list(records), list(certificates)

        def work(database: sqlite3.Connection) -> None:
            for der in ders:
                tables.put_certificate(database, der)
            for record in batch:
                tables.put_record(database, record)

        self.index.ask(work)

    def remember(self, key: ArtifactKey, flag: str, sequence: int) -> None:
        """Persist a user's decision about an artifact as a flag; sequence 0 clears the flag."""
        self.index.ask(lambda database: tables.put_flag(database, key, flag, sequence))

    def persist_spent(self, spent: BudgetUsed) -> None:
        """Persist how much of the byte budgets has been used."""
        self.index.ask(lambda database: tables.put_spent(database, spent))

    # --- publishing ---------------------------------------------------------------------------

    def prepare(
        self,
        kind: str,
        path: Path,
        name: str,
        metadata: Mapping[str, Scalar] | None = None,
        progress: ProgressCallback | None = None,
        inside: Path | None = None,
        recycle: bool = False,
        reading: Reading = AS_IT_IS,
    ) -> Prepared:
        """Validate and hash a user's file, or snapshot a live database, and retain its bytes.

        If `inside` is given, `path` must resolve to a location below it. `recycle` means that no peer is
        downloading the database's newest version, so the snapshot before that may be overwritten.

        Raises `UsageError`, `ArtifactRefused`, `SnapshotPostponed` or `StoreError`.
        """
        return self._publishing.prepare(kind, path, name, metadata or {}, progress, inside, recycle, reading)

    def keep_copies(self) -> None:
        """After `persist`: copy sources that the next save may destroy, and expand kept predecessors."""
        if self._space.is_plenty():
            self._publishing.private_copies.make_queued()
        self._expand_predecessors()

    def move_source(
        self, record: Record, copy: Path, path: Path, signature: Signature, *, is_overwritten: bool
    ) -> None:
        """Switch from a commit's `copy` to the user's file, if that still has this signature.

        If the program's saves overwrite that file in place, the store takes the copy over.
        """
        if move_source(self._holdings, self._sources, record, copy, path, signature) and is_overwritten:
            self.index.ask(lambda _: None)  # After a crash, the index must not name the copy's old path.
            self._publishing.private_copies.keep_from_commit(record, copy)

    def rescue(self, record: Record) -> None:
        """Copy a deleted file that we still have open, so that it can be delivered and outlives a restart."""
        self._publishing.private_copies.rescue(record)

    def _tidy(self) -> None:
        self._live.expire_spares()
        self._publishing.release_unread_copies()
        self._expand_predecessors()

    def _expand_predecessors(self) -> None:
        if self._is_open:
            self._expander.make_predecessors_whole(lambda: self._is_open)

    def expand_delta(self, record: Record, wanted: Callable[[], bool] = lambda: True) -> None:
        """Expand our delta snapshot to a full file for `path_of`; stops once `wanted()` is False.

        Raises `StoreError`, for example if the disk is full; the version is then unchanged.
        """
        self._expander.expand_delta(record, wanted)

    def is_given_up(self, record: Record) -> bool:
        """Return whether a lost version is ours, and the user removed its source."""
        with contextlib.suppress(StoreError):
            source = self._sources.path_of(record) if record.store == self.restored.store else None
            return source is not None and is_given_up(record, source)
        return False

    def may_have_sent_secrets(self) -> bool:
        """Return whether some of our versions were published without the check for secrets."""
        return self.index.ask(tables.may_have_sent_secrets)

    def note_secrets_checked(self) -> None:
        """Durably end `may_have_sent_secrets`."""
        self.index.ask(tables.note_secrets_checked)

    def source_of(self, kind: str, name: str) -> str | None:
        """Return the absolute path from which we last published this name."""
        return self.index.read(partial(tables.publication, kind=kind, name=name), stale=True)

    def sample_of(self, record: Record) -> Sample:
        """Return the sample of the database that we last published under a name; else an empty one."""
        return Sample.unpack(self.index.read(partial(tables.sample, record=record)) or b"")

    def source_inode(self, record: Record) -> int | None:
        """Return the inode of the file from which our newest version of games was read, if that is known."""
        with contextlib.suppress(StoreError):
            if not record.is_jsonl:
                return self.sample_of(record).inode
            path = self.source_of(record.kind, record.name) or ""
            row = self.index.read(partial(tables.source, kind=record.kind, path=path))
            if row is not None and row.root == record.root:
                return Signature.unpack(row.signature).inode % 2**64
        return None

    def names_of(self, kind: str, path: Path) -> list[str]:
        """Return our names that were last published from this absolute path."""
        return self.index.ask(partial(tables.publications_from, kind=kind, path=str(path)))

    # --- serving --------------------------------------------------------------------------------

    def published_sources(self, kind: str, folder: Path) -> dict[str, PublishedFile]:
        """Return the files below `folder` that are published under their relative path; not databases."""
        return self.index.ask(partial(tables.published_sources, kind=kind, folder=str(folder)))

    def sync_prepared(self, batch: Iterable[Prepared]) -> None:
        """Sync the snapshots that were prepared with `Reading.in_batch`. Raises `StoreError`."""
        self._publishing.sync(batch)

    def unchanged_games(
        self, kind: str, folder: Path, found: Mapping[str, Signature]
    ) -> dict[str, PublishedFile]:
        """Return those of the `found` files of games that are as they were when they were last read."""
        return self.index.ask(partial(tables.unchanged_games, kind=kind, folder=str(folder), found=found))

    def has_small_snapshot(self, record: Record) -> bool:
        """Return whether a version has a whole snapshot, and its source needs no attention after a start.

        The helper has to resume following a large database, and an overlay has to open its source.
        """
        stored = self._holdings.table.version(record)
        return stored is not None and stored.kind is StoredFileKind.SNAPSHOT and not is_large(stored.size)

    def serves(self, record: Record, path: Path, signature: Signature) -> bool:
        """Return whether this version is served from our clone, or from `path` with this signature."""
        stored = self._holdings.table.version(record)
        if stored is None or stored.kind is StoredFileKind.CLONE:
            return stored is not None
        return stored.kind is StoredFileKind.USER and stored.path == path and stored.signature == signature

    def read_chunk(self, root: bytes, index: int, into: memoryview | None = None) -> memoryview:
        """Return a verified chunk, read into `into` if given; that buffer must be large enough.

        Raises `ChunkMissing`, `ChunkChanged` (after calling `on_lost`), or another `StoreError`.
        """
        length = self._holdings.reader.length(root, index)
        complete = length is not None
        if length is None:
            length = self._receiving.length(root, index)
        if length is None:
            raise ChunkMissing("not here")
        view = into[:length] if into is not None else memoryview(bytearray(length))
        if len(view) < length:
            raise ChunkMissing(f"a chunk of {length} bytes does not fit")
        is_skipped = all(stored.lacks(index) for stored in self._holdings.table.stored_files(root))
        if complete and not is_skipped:
            self._holdings.reader.read(root, index, view)
        else:
            self._receiving.read(root, index, view)
        return view

    def read_span(self, root: bytes, first: int, into: memoryview) -> None:
        """Fill all of `into` with verified adjacent chunks; raises like `read_chunk`."""
        if self._holdings.reader.read_span(root, first, into):
            return
        index, filled = first, 0
        while filled < len(into):
            filled += len(self.read_chunk(root, index, into[filled:]))
            index += 1

    def find_chunk(
        self, hash_: bytes, root: bytes = b"", index: int = 0, related_only: bool = False
    ) -> memoryview | None:
        """Return the verified chunk with this hash from any content; None if it is not stored.

        `root` and `index` are a hint: that position in other versions of `root` is tried first. With
        `related_only`, nothing else is.
        """
        for other in self._holdings.table.other_versions(root):
            if self._holdings.manifests.has_chunk(other, index, hash_):
                for stored in self._holdings.table.stored_files(other):
                    stored.used_as_base = monotonic()
                with contextlib.suppress(StoreError):
                    return self.read_chunk(other, index)
        if (sent := self._find_sent(hash_, root, index, 0)) is not None:
            return sent
        spare = self._spares.find_chunk(self._holdings.table.keys_of(root), index, hash_)
        if spare is not None or related_only:
            return spare
        found = self.index.read(lambda database: manifests.find_chunks(database, [hash_], b""))
        for root, index in found.get(hash_, ()):
            with contextlib.suppress(StoreError):
                return self.read_chunk(root, index)
        return None

    def find_neighbour(self, hash_: bytes, root: bytes, index: int, distance: int) -> memoryview | None:
        """Return the chunk at this distance from the one that `find_chunk` finds with `related_only`."""
        for other in self._holdings.table.other_versions(root):
            if self._holdings.manifests.has_chunk(other, index, hash_):
                with contextlib.suppress(StoreError):
                    return self.read_chunk(other, index + distance)
        return self._find_sent(hash_, root, index, distance)

    def _find_sent(self, hash_: bytes, root: bytes, index: int, distance: int) -> memoryview | None:
        return self.history.find_sent(self._holdings.table.records_with(root), index, hash_, distance)

    def pages(self, root: bytes, positions: Iterable[tuple[int, int]]) -> list[bytes]:
        """Return manifest pages `(level, index)`; raises `ChunkMissing` when one is not here."""
        wanted = list(positions)

        def work(database: sqlite3.Connection) -> list[bytes | None]:
            return [manifests.page_of(database, root, level, index) for level, index in wanted]

        found = []
        for position, page in zip(wanted, self.index.read(work), strict=True):
            if page is None:
                raise ChunkMissing(f"page {position} of the manifest is not here")
            found.append(page)
        return found

    def cached_pages(self, root: bytes, positions: Iterable[tuple[int, int]]) -> list[bytes] | None:
        """Like `pages`, but return None unless all are in memory. Never blocks."""
        manifest = self._holdings.manifests.cached(root)
        found = [None if manifest is None else manifest.find_page(*position) for position in positions]
        pages = [page for page in found if page is not None]
        return pages if len(pages) == len(found) else None

    def find_pages(
        self, pages: Iterable[tuple[int, int, bytes]], root: bytes = b"", related_only: bool = False
    ) -> dict[bytes, bytes]:
        """Return, by hash, those of the pages `(level, index, hash)` that any stored manifest has.

        `root` is a hint: the same position in other versions of `root` is tried first. With `related_only`,
        nothing else is.
        """
        found, hashes = {}, []
        versions = [
            self._holdings.manifests.cached(other) for other in self._holdings.table.other_versions(root)
        ]
        versions += [] if related_only else self._holdings.manifests.recent()  # likely our delta base
        for level, index, hash_ in pages:
            for manifest in versions:
                if manifest is not None and manifest.identity(level, index) == hash_:
                    found[hash_] = manifest.page(level, index)
                    break
            else:
                hashes.append(hash_)
        if related_only:
            return found
        return found | self.index.read(lambda database: manifests.find_pages(database, hashes))

    # --- receiving --------------------------------------------------------------------------------

    def begin_partial(
        self, record: Record, manifest: Manifest, base: bytes = b"", skipping: Skipping | None = None
    ) -> tuple[int, int]:
        """Open or resume the partial file; return (have, copying) as bit sets. Then call `copy_local`.

        `base` is the root of the locally stored delta base, or empty for none.
        """
        return self._receiving.begin(
            record, manifest, base, users_files=self.users_files(record), skipping=skipping
        )

    def finalise(
        self,
        record: Record,
        keep_predecessor: bool = False,
        as_predecessor: bool = False,
        keep_file: str = "",
    ) -> Path:
        """Sync a complete download and make it visible; return its path.

        With `keep_predecessor`, the version that it replaces becomes a kept predecessor. With
        `as_predecessor`, it becomes one itself: it is stored as `NAME@N`, and replaces nothing. `keep_file`
        is why the replica may not be updated in place, as "cause; remedy".

        Raises `ArtifactRefused` if the content is invalid, and `StoreError` on a disk error.
        """
        return only(self._finishing.finalise([Arrival(record, keep_predecessor, as_predecessor, keep_file)]))

    def finalise_all(
        self, versions: Iterable[tuple[Record, bool] | tuple[Record, bool, bool]]
    ) -> list[Path | Exception]:
        """Finalise versions of different artifacts with shared syncs; errors are returned, not raised."""
        return self._finishing.finalise(Arrival(*version) for version in versions)

    def is_kept_open(self, record: Record) -> bool:
        """Return whether a reader has prevented this artifact's last update in place. Never blocks."""
        return record.key in self._updates.kept_open

    def build_spares(self) -> None:
        """After `finalise`: copy the replicas that were updated in place, where a spare fits."""
        self._spares.build(lambda: self._is_open)

    def drop(self, record: Record, superseded: bool = False, evicted: bool = False) -> bool:
        """Delete a version; return False if it is a predecessor or is not stored. Users' files stay.

        With `superseded`, our own version stays on disk as a delta base until the next one is superseded.
        With `evicted` (by the `keep` policy), a predecessor is deleted too, and no spare or delta base is
        kept.
        """
        stored = self._holdings.table.version(record)
        # A copy of our own version in replicas/ (after a rollback) must give up its path.
        received = stored is not None and (stored.kind.is_received or stored.entry is not None)
        is_undo = stored is not None and stored.kind is StoredFileKind.UNDO  # It serves the same deltas.
        is_undo = is_undo and record.key not in self._spares.backups
        if superseded and (is_undo or (record.store == self.restored.store and not received)):
            self._holdings.copies.keep_previous(record, self._space.is_plenty())
        if evicted:
            dropped = self._holdings.copies.drop(record, force=True)
        else:
            dropped = self._holdings.copies.drop(record, self._spares.keep)
        if not self._holdings.table.versions(record.key):
            self._spares.forget_older(record)
            self._spares.backups.discard(record.key)
            self._holdings.undisclosed.discard(record.key)
            if evicted:
                self._holdings.copies.forget_previous(record.key)
        self._receiving.note_hashed(record)
        disks.note_change(record.size if evicted else 0)
        return dropped

    # --- housekeeping --------------------------------------------------------------------------------

    def give_up_repair(self, record: Record, keep: bool) -> None:
        """Delete a damaged replica, or with `keep` move it to damaged/."""
        with store_errors(f"the damaged copy of {record.key.text} cannot be removed"):
            self._holdings.damage.give_up_repair(record, keep)

    def sync_seconds(self) -> float:
        """Return how long a sync of this disk takes now. Never blocks."""
        return self.index.sync_seconds()

    def unsure(self) -> tuple[int, int]:
        """Return how many changed, moved or restored copies are still to be hashed, and their bytes."""
        stored_files = self._holdings.table.unsure()
        return len(stored_files), sum(stored.size for stored in stored_files)

    def is_intact(self, record: Record, binding: bool = True) -> bool:
        """Return whether our copy is there, verified and unchanged since; reads no data.

        An overlay counts only for a report that is not `binding`, since the user may change its file.
        """
        stored = self._holdings.table.version(record)
        if stored is not None and stored.source is not None:
            return not binding and not stored.predecessors and not self._sources.is_deleted(record)
        if binding and (record == self.overlays.shedding or self.gaps_of(record) is not None):
            return False
        return stored is not None and self._holdings.reader.is_unchanged(stored)

    def verify(self, record: Record, budget: int) -> bool | None:
        """Return whether our copy may be handed to a program; hashes it if it was changed.

        None: `budget` bytes were not enough, call again. A user's own file only has to exist.
        """
        stored = self._holdings.table.version(record)
        if stored is None or stored.kind is StoredFileKind.USER:
            return stored is not None and not self._sources.is_deleted(record)
        try:
            self._holdings.reader.verify(stored, budget)
        except StoreError:
            return False
        if stored.unsure:
            return None
        discard_abandoned_writes(self._holdings.copies.journals(record, stored.path))
        for name in self._holdings.links.names_of(record.key, stored.path):
            discard_abandoned_writes(journals_of(name))
        return True

    def signature_of(self, record: Record) -> Signature | None:
        """Return our copy's signature as of its verification; None if it is unverified. Never blocks."""
        stored = self._holdings.table.version(record)
        return None if stored is None or stored.unsure else stored.signature

    def is_users_file(self, record: Record) -> bool:
        """Return whether our copy is the user's own file, which we never delete. Never blocks."""
        stored = self._holdings.table.version(record)
        return stored is not None and stored.kind is StoredFileKind.USER

    def reopen(self, record: Record) -> None:
        """Have the next read open our copy by its path: an open descriptor outlives a replaced file."""
        if (stored := self._holdings.table.version(record)) is not None:
            self._holdings.copies.files.reopen(stored)

    def rehash(self, record: Record, start: int, budget: int) -> int | None:
        """Hash about `budget` bytes of our copy from chunk `start` on, even if it looks unchanged.

        Returns the chunk to continue with, None at the end. Raises `StoreError` if the copy is not intact.
        """
        stored = self._holdings.table.version(record)
        if stored is None or stored.source is not None:
            raise ChunkMissing("not here")
        buffer = memoryview(bytearray(record.chunk_size))
        count = chunk_count(record.size, record.chunk_size)
        end = min(count, start + max(1, budget // record.chunk_size))
        self._holdings.reader.inspect(stored)
        read = self._holdings.reader.read_file if stored.entry is None else self._holdings.reader.read_stored
        for index in filterfalse(stored.lacks, range(start, end)):
            view = buffer[: chunk_length(index, record.size, record.chunk_size)]
            read(stored, index, view)
            if not self._holdings.reader.matches(record.root, index, view):
                self._holdings.damage.lose(
                    stored, f"{stored.path} was changed: chunk {index} is not what was signed"
                )
        self._holdings.reader.inspect(stored)
        return end if end < count else None

    def adopt(self, record: Record) -> Path | None:
        """Hash the unknown file (see `may_adopt`), and adopt it if it is this version; return its path."""
        stored = self._unindexed.adopt(record)
        if stored is not None and stored.listing is not None:
            point_symlink(self._layout, record, stored)
        return None if stored is None else stored.path

    def why_unwritable(self) -> str | None:
        """Probe the disk; return why the store cannot be written and what to do, or None if it can."""
        data = self._layout.data
        if self._is_gone():
            return f"{data} or its lock was removed or replaced: restart this peer"
        probe = self._layout.partial / "probe"
        try:
            for folder in (self._layout.partial, self._layout.published, self._layout.snapshots):
                folder.mkdir(mode=0o700, exist_ok=True)  # The user may have deleted it to make room.
            probe.write_bytes(bytes(4096))
            remove(probe)
            if not self._boot_written:
                self._write_boot()
        except OSError as problem:
            with contextlib.suppress(OSError):
                remove(probe)
                if problem.errno == errno.EDQUOT:
                    self.on_quota_exceeded()
            return str(store_error(problem, f"{data} cannot be written"))
        except StoreError as problem:
            return str(problem)
        return None

    def _is_gone(self) -> bool:
        """Return whether the data folder was removed, replaced or mounted over."""
        try:
            found = (self._layout.data / "lock").stat()
        except FileNotFoundError:
            return True
        except OSError:
            return False  # A disk error, which reads and writes will report.
        return not os.path.samestat(found, os.fstat(self._lock.fileno()))

    def limit_reserve(self, rules: Callable[[], DiskRules], trash: Callable[[], int] = lambda: 0) -> None:
        """Keep spares and delta bases only while the disk, without `trash` bytes, is within `rules`."""
        self._space.trash = trash
        self._space.rules = rules

    def stored(self, is_backup: Callable[[Record], bool]) -> StoredBytes:
        """Return the bytes that the store takes, by purpose. Never blocks."""
        return stored_bytes(self._holdings, self._spares, is_backup)

    def disk_use(self) -> DiskUse | None:
        """Return the disk usage, or None if unknown. Idle files count as free, since they can be evicted.

        That includes a download that a restart has interrupted, whose own room would keep it from resuming.
        """
        found = disk_use(self._layout.data)
        spares = self._spares.length + self._spares.interrupted_bytes()
        return None if found is None else found.without(spares)

    def manifest_of(self, record: Record) -> Manifest | None:
        """Return the chunk hashes of a version that we hold."""
        return self._holdings.manifests.get(record.root)

    def header_of(self, record: Record) -> bytes:
        """Return a database's header as it was published; empty for any other content."""
        return self.index.read(partial(tables.header, root=record.root), stale=True) or b""

    def path_of(self, record: Record) -> Path | None:
        """Return the path of this version; None if it is not stored, or stored only as a delta.

        The replica of a growing file is also the path of the earlier versions with which it begins.
        Call `disclose` before the path leaves this peer.
        """
        stored = self._holdings.table.version(record)
        if stored is not None and stored.kind is StoredFileKind.PREFIX:
            newest = self._holdings.table.versions(record.key)[:1]
            is_start = any(one.signature.inode == stored.signature.inode for one in newest)
            return self._layout.replica_path(*record.key) if is_start else None
        return stored.path if stored is not None and stored.own is None else None

    def gaps_of(self, record: Record) -> Gaps | None:
        """Return what our copy of a version lacks, if it is thin. Never blocks."""
        stored = self._holdings.table.version(record)
        return None if stored is None else stored.gaps

    def held_listing(self, record: Record) -> Listing | None:
        """Return the files of a folder's version, if it is stored. Never blocks."""
        stored = self._holdings.table.version(record)
        return None if stored is None else stored.listing

    def listing_with(self, root: bytes) -> Listing | None:
        """Return the files of a folder with this root, if we hold a version of it."""
        return next(map(self.listing, self._holdings.table.records_with(root)), None)

    def disposable_copy(self, record: Record, file: Path) -> Path:
        """Return a copy of a version's file that programs may change. The next start deletes it."""
        copy = self._layout.partial / f"{record.root.hex()}.disposable.db"
        if not exists(copy):
            if record.size > free_bytes(self.data) // 2:
                raise NoRoom(f"{self.data} has too little free space")
            temporary = self.temporary_path()
            try:
                shutil.copyfile(file, temporary)
                temporary.rename(copy)
            finally:
                remove(temporary)
        return copy

    def link_target(self, record: Record) -> Path | None:
        """Return the path that follows received games from version to version; None for other files.

        `path_of` will not do: on a busy disk, the next version may have taken its path before the core knows.
        """
        if not is_database(record) or record.is_folder:
            return None
        stored = self._holdings.table.version(record)
        published_here = (StoredFileKind.USER, StoredFileKind.CLONE, StoredFileKind.SNAPSHOT)
        if stored is not None and stored.kind in published_here:
            return None
        if not is_file(self._layout.replica_path(*record.key)):
            return None
        if record.is_jsonl:
            return None if stored is None else self._layout.replica_path(*record.key)
        self.disclose(record.key)
        target = self._holdings.links.target(record.key)
        self._receiving.note_hashed(record)  # A new hard link changes the ctime.
        return target

    def name_as_kept(self, record: Record) -> None:
        """Give a replica the second name that it will have as a predecessor. Raises `OSError`."""
        with self._holdings.renaming:
            stored = self._holdings.table.version(record)
            if stored is not None and stored.kind is StoredFileKind.REPLICA and not self.kept_path(record):
                was_untouched = stored.has_own_ctime()
                os.link(stored.path, self._kept_name(record, stored))
                if was_untouched:
                    stored.note_own_ctime()

    def kept_path(self, record: Record) -> Path | None:
        """Return a path of a version that no later one takes, if it has one."""
        stored = self._holdings.table.version(record)
        if stored is None or stored.own is not None:
            return None
        path = stored.path if stored.kind is StoredFileKind.KEPT else self._kept_name(record, stored)
        self.disclose(record.key)
        return path if is_file(path) and path.stat().st_ino == stored.signature.inode else None

    def _kept_name(self, record: Record, stored: StoredFile) -> Path:
        sequence = max(held.sequence for held in (record, *stored.records) if held.key == record.key)
        return self._layout.replica_path(*record.key, kept=sequence)

    def is_linked(self, key: ArtifactKey) -> bool:
        """Return whether a `link_target` still leads to a file, as during a repair. Never blocks."""
        return key in self._holdings.links

    def close(self) -> None:
        """Sync partial downloads, stop the snapshot helper, close the index and release the lock."""
        was_open, self._is_open = self._is_open, False
        self.packing.close()
        self.loans.close()
        self._receiving.close()
        if was_open:
            save_hashed(self._holdings, self._spares)
            self._holdings.undisclosed.save()
        self.snapshots.close()
        self._holdings.close()
        self.index.close()
        self._lock.close()

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _move_index_aside(layout: Layout) -> Path:
    moved = layout.set_aside(layout.index)
    for suffix in ("-wal", "-shm"):
        beside = Path(f"{layout.index}{suffix}")
        if exists(beside):
            beside.rename(f"{moved}{suffix}")
    for suffix in ("-journal", ".suspect"):
        remove(Path(f"{layout.index}{suffix}"))
    return moved
