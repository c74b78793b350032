"""The downloads in progress: reserve their space, choose the file that each starts from, and end them.

`arriving_chunks.py` stores the chunks that arrive, and `finishing.py` makes a complete download visible.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip._base.bit_set import BitSet, bits_of, without
from ringgossip._base.disks import threshold
from ringgossip._base.log import log
from ringgossip.content.descent import descent
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.filters import Skipping
from ringgossip.kinds import KINDS
from ringgossip.storage.files.dense import is_dense_redo
from ringgossip.storage.files.disk import AnyFile, ChunkMissing, NoRoom, read_at, remove, store_error
from ringgossip.storage.files.folders import OlderFolder
from ringgossip.storage.files.stored_files import StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.holdings.whole_copies import why_whole
from ringgossip.storage.incoming.arriving_chunks import write_chunk
from ringgossip.storage.incoming.hashed import save_hashed
from ringgossip.storage.incoming.live_updates import LiveUpdates, NotInPlace
from ringgossip.storage.incoming.methods import Destination, choose_destinations
from ringgossip.storage.incoming.naming import is_newest, orphan_of
from ringgossip.storage.incoming.partial import ChunkDonor, Keeper, Partial
from ringgossip.storage.incoming.reserve import Reserve
from ringgossip.storage.incoming.reuse import Reuse
from ringgossip.storage.incoming.spares import SPARE_FROM, Basis, IdleFile, Spares
from ringgossip.storage.index import tables
from ringgossip.storage.layout import Space

IN_PLACE_FROM: Final = 256 * 2**20  # An estimate: a smaller file is copied in a second, if the copy fits.


def _is_sqlite(record: Record) -> bool:
    return is_database(record) and not record.is_jsonl


class Receiving:
    """All partial downloads. Thread-safe, but the calls for one root must be sequential."""

    def __init__(
        self,
        *,
        holdings: Holdings,
        space: Space,
        spares: Spares,
        reserve: Reserve,
        live: LiveUpdates,
        on_problem: Callable[[str], None],
        on_tidy: Callable[[], None],
        in_place: bool,
    ) -> None:
        """`on_tidy` is called with the periodic cleanup, in its thread.

        `in_place` allows writing to replicas; safe only if no other machine reads our files.
        """
        self._holdings = holdings
        self._layout = holdings.layout
        self._index = holdings.index
        self._space = space
        self._on_problem = on_problem
        self._lock = RLock()
        self._open: dict[bytes, Partial] = {}
        self._plans: dict[bytes, Reuse] = {}
        self._spares = spares
        self._make_room = reserve.make_room
        self.in_place = in_place
        self.live = live

        def tidy() -> None:
            reserve.expire()
            on_tidy()

        def settle() -> None:
            holdings.undisclosed.save()
            save_hashed(holdings, spares)

        self._keeper = Keeper(
            partials=self.partials,
            index=self._index,
            tidy=tidy,
            settle=settle,
            on_problem=on_problem,
        )
        spares.on_ctime_changed = self._keeper.settle_soon
        holdings.undisclosed.on_change = self._keeper.settle_soon

    def partials(self) -> list[Partial]:
        with self._lock:
            return list(self._open.values())

    # --- starting ---------------------------------------------------------------------------------

    def restore(self, rows: list[tables.PartialRow]) -> None:
        """Register the partial files of an earlier process and reserve their space again."""
        for row in rows:
            if row.record.is_preview:
                self._spares.forget(row.record.root)
                continue
            self._spares.put(row)
            with contextlib.suppress(StoreError):
                self._space.reserve(row.record.root, row.record.size, self._layout.part(row.record.root))

    def reserve(self, record: Record, is_backup: bool = False) -> Manifest | None:
        """Reserve space for a version; return its manifest if it is stored. Raises `NoRoom`."""
        replica = self._layout.replica_path(*record.key)  # Rejects an unsafe name up front.
        self._layout.require_own_path(record.key)
        if record.is_preview and (
            self._spares.has(record.root) or not self._space.allows_reserve(record.size)
        ):
            raise NoRoom("a preview uses only surplus space, and no file of another download")
        undisclosed = self._holdings.undisclosed
        if not is_backup:
            undisclosed.discard(record.key)
        elif undisclosed.is_enabled and _is_sqlite(record) and not os.path.lexists(replica):
            undisclosed.add(record.key)
        self._space.require_inodes(is_essential=KINDS[record.kind].essential)
        if is_backup and record.size >= threshold(SPARE_FROM):
            self._spares.backups.add(record.key)
        else:
            self._spares.backups.discard(record.key)
        size = record.size
        obstacle = ""
        try:
            if Destination.REPLICA in self._destinations(record):
                # `begin` reserves the rest, once the changes are known.
                size = max(0, size - self.live.databases.replica(record).size)
        except NotInPlace as problem:
            obstacle = str(problem)
        self._reserve(record, size, self._spares.path_for(record), obstacle)
        return self._holdings.manifests.get(record.root, stale=True)

    def take_over_preview(self, record: Record) -> None:
        """Give the open download of a version's preview to that version, so that it outlasts a restart."""
        with self._lock:
            partial = self._open.get(record.root)
            if partial is not None and partial.record.is_preview:
                partial.record = record
                row = partial.row()
                partial.row_committed = self._index.call(lambda database: tables.put_partial(database, row))

    def _destinations(self, record: Record) -> list[Destination]:
        is_small = record.size < threshold(SPARE_FROM)
        return choose_destinations(
            is_folder=record.is_folder,
            is_small=is_small,
            is_slow_to_copy=record.size >= threshold(IN_PLACE_FROM),
            replaces_database=_is_sqlite(record) and self._holdings.table.before(record) is not None,
            may_have_spare=not is_small
            and not self._spares.is_lent(record)
            and self._spares.may_have(record, record.size),
        )

    def _reserve(self, record: Record, size: int, path: Path, obstacle: str = "") -> None:
        """Reserve space, giving up the reserve if need be. `obstacle` is what prevents an update in place."""
        try:
            self._space.reserve(record.root, size, path, lambda _: self._make_room(record))
        except OSError as problem:
            raise store_error(problem, f"{self._layout.data} cannot be checked for free space") from None
        except NoRoom:
            if not obstacle:
                raise
            raise NoRoom(
                f"no room for {size} bytes below {self._layout.data}, "
                f"and the replica cannot be updated in place: {obstacle}"
            ) from None

    def older(self, record: Record) -> Manifest | None:
        """Return the manifest of the delta base: the artifact's newest version here, else a relative."""
        for stored in (*self._holdings.table.versions(record.key), *self._holdings.table.relatives(record)):
            if stored.chunk_size == record.chunk_size and stored.root != record.root:
                self._holdings.reader.is_unchanged(stored)  # marks it as lost if it is missing
                if not stored.forgotten:
                    return self._holdings.manifests.get(stored.root)
        return None

    def begin(
        self,
        record: Record,
        manifest: Manifest,
        base: bytes,
        obstacle: str = "",
        users_files: Iterable[str] = (),
        skipping: Skipping | None = None,
    ) -> tuple[int, int]:
        """Create or resume the partial file; return the chunks it has, and those that `copy` will try.

        `base` is the root of the delta base, or empty if chunks will not arrive as deltas.
        """
        root = record.root
        if manifest.root != root:
            raise StoreError(f"the manifest of {record.key.text} does not match its record")
        self._holdings.manifests.store(manifest, base)
        with self._lock:
            if root in self._open:
                raise StoreError(f"{record.key.text} is already being received")
        known = self._spares.pop(root)
        partial = donor = None
        redo: list[Partial] = []
        try:
            basis = None if known else self._spares.begin(record, manifest, self._destinations(record))
            path = self._layout.part(root)
            donor = self._donor(record, manifest, basis, obstacle)
            if known and donor is None and is_dense_redo(path, root):
                # The version needs a file of its own now, which copies what the redo file has.
                redo.append(Partial(record, manifest, path, known=known, on_much_written=self._keeper.nudge))
                remove(path)
                known = None
            if not known:
                self._note_method(record, is_whole=basis is None and donor is None)
            older = self._older_folder(record) if record.is_folder else None
            partial = Partial(
                record,
                manifest,
                path,
                known=known,
                on_much_written=self._keeper.nudge,
                basis=basis,
                index=self._index,
                older=older,
                donor=donor,
                stores_densely=self._holdings.stores_densely,
                skipping=skipping,
            )
            partial.base = base
            row = partial.row()
            partial.row_committed = self._index.call(lambda database: tables.put_partial(database, row))
            siblings = redo + self._siblings(record)
            if KINDS[record.kind].live and self._holdings.table.before(record) is not None:
                users_files = ()  # An update must not wait for the user's disk.
            plan = Reuse(self._holdings, partial, orphan_of(self._holdings, record), siblings, users_files)
        except BaseException:
            for source in redo:
                source.close()
            # Keep the file's state for the retry.
            if partial is not None:
                partial.close()
            elif donor is not None:
                donor.file.close()
            if known is not None:
                self._spares.put(known.row, known.hashed, known.signature)
            raise
        with self._lock:
            self._open[root] = partial
            if plan.planned.count:
                self._plans[root] = plan
            else:
                plan.close()
            first = len(self._open) == 1
        if first:
            self._keeper.nudge()
        return partial.have, plan.planned.as_int()

    def _note_method(self, record: Record, *, is_whole: bool) -> None:
        if not KINDS[record.kind].live or record.size < threshold(SPARE_FROM):
            return
        before = self._holdings.table.before(record)
        reason = None
        if is_whole and before is not None and descent(before, record).is_same_file:
            has_room = self._space.allows_reserve(record.size)
            reason = why_whole(self._layout.partial, is_private=self.in_place, has_room=has_room)
        self._holdings.whole_copies.note(record.key.text, reason)

    def start_over(self, redo: Partial, obstacle: str) -> Partial:
        """Fill a spare or a new file from the redo file and the replica. Raises `NoRoom`."""
        record = redo.record
        root = record.root
        self._reserve(record, record.size, redo.path, obstacle)
        log.info("%s is not updated in place: %s", record.key.text, obstacle.partition(";")[0])

        def take(chunks: int, source: AnyFile) -> None:
            for index in bits_of(chunks):
                view = memoryview(bytearray(redo.length(index)))
                with contextlib.suppress(OSError):  # The retry downloads it.
                    read_at(source, view, index * record.chunk_size)
                self.write(root, index, view, None)

        assert redo.donor is not None
        with redo.handle() as changes, redo.donor.file as replica:
            self.abandon(root, keep=False)
            have, planned = self.begin(record, redo.manifest, redo.base, obstacle)
            take(without(redo.have, redo.borrowed), changes)
            take(without(redo.borrowed, have | planned), replica)  # It may have been dropped meanwhile.
        for _ in self.copy(root):
            pass
        partial = self.complete(record)
        partial.patched = redo.patched
        return partial

    def _donor(
        self, record: Record, manifest: Manifest, basis: Basis | None, obstacle: str
    ) -> ChunkDonor | None:
        """Open the replica whose chunks a download can borrow, if any, and reserve the space for the rest."""
        path = self._layout.part(record.root)
        if not _is_sqlite(record):
            self._space.move(record.root, path, lambda _: self._make_room(record))
            return self.live.find_prefix(record, manifest) if self.in_place and not obstacle else None
        try:
            try:
                has_copy = basis is not None and basis.whole is not None
                if not obstacle and not has_copy and Destination.REPLICA in self._destinations(record):
                    return self.live.databases.borrow(
                        record, manifest, lambda size: self._reserve(record, size, path)
                    )
            except NotInPlace as problem:
                obstacle = str(problem)
            self._reserve(record, record.size, path, obstacle)
        except StoreError:
            if basis is not None:
                os.close(basis.fd)
                self._spares.forget(record.root)
            raise
        return None

    def _older_folder(self, record: Record) -> OlderFolder | None:
        """Return the newest intact version of a folder that the store owns, for reusing its files."""
        if not is_newest(self._holdings, record):
            return None  # Hard links would give the newest version the file times of an older one.
        for stored in self._holdings.table.versions(record.key):
            manifest = self._holdings.manifests.get(stored.root)
            ours = stored.kind is not StoredFileKind.USER and stored.chunk_size == record.chunk_size
            is_lent = (
                stored.root in self._holdings.on_loan
            )  # A delivered file must not join a second version.
            if ours and stored.listing is not None and manifest is not None and not is_lent:
                signature, hashed = stored.signature, stored.hashed
                if self._holdings.reader.is_unchanged(stored):
                    return OlderFolder(stored.path, signature, stored.listing, manifest, hashed)
        return None

    def _siblings(self, record: Record) -> list[Partial]:
        """Open and return the idle partial files of other versions of the same artifact."""
        opened = []
        for row in self._spares.of_artifact(record, held=False):
            manifest = self._holdings.manifests.get(row.record.root)
            path = self._layout.part(row.record.root)
            if manifest is not None and manifest.chunk_size == record.chunk_size and path.exists():
                with contextlib.suppress(StoreError):
                    idle = IdleFile(row)
                    opened.append(
                        Partial(
                            row.record,
                            manifest,
                            path,
                            known=idle,
                            on_much_written=self._keeper.nudge,
                            index=self._index,
                        )
                    )
        return opened

    # --- filling ----------------------------------------------------------------------------------

    def copy(self, root: bytes) -> Iterator[tuple[int, int]]:
        """Copy the chunks that are available locally; yield (copied, failed) bit sets."""
        with self._lock:
            plan = self._plans.pop(root, None)
        if plan is None:
            return
        try:
            yield from plan.copy()
        except ChunkMissing:
            return  # The download was cancelled; this is not a disk error.
        partial = self._open.get(root)
        if partial is not None:
            partial.orphan_inode = plan.orphan_inode
            if partial.claimed.count:
                partial.claimed = BitSet(0)
                row = partial.row()
                self._index.call(lambda database: tables.put_partial(database, row))

    def write(self, root: bytes, index: int, data: memoryview, hash_: bytes | None) -> bool | None:
        """Verify a chunk against the manifest, and against `hash_` if given, then write it.

        Data shorter than the chunk is compressed or a delta. Returns True if the chunk was written, False if
        the sender sent wrong data, and None if the delta base can no longer be read.
        Longer data is a span, and raises `SpanDamaged` if some of its chunks are wrong.

        Raises `ChunkMissing` if the download has ended, and `StoreError` on a disk error.
        """
        partial = self._open.get(root)
        if partial is None:
            raise ChunkMissing("it is no longer received")
        return write_chunk(self._holdings, partial, index, data, hash_)

    def read(self, root: bytes, index: int, view: memoryview) -> None:
        """Fill `view` with a chunk of a partial download; raises `ChunkMissing`."""
        partial = self._open.get(root)
        if partial is None:
            raise ChunkMissing("not here")
        partial.read(index, view)

    def still_needed(self, root: bytes) -> int:
        """As `Partial.still_needed`, so 0 if it is done; raises `ChunkMissing` if the download has ended."""
        partial = self._open.get(root)
        if partial is None:
            raise ChunkMissing("it is no longer received")
        return partial.still_needed()

    def length(self, root: bytes, index: int) -> int | None:
        partial = self._open.get(root)
        if partial is None:
            return None
        try:
            return partial.length(index)
        except IndexError as problem:
            raise ChunkMissing(str(problem)) from None

    # --- ending -----------------------------------------------------------------------------------

    def is_complete(self, record: Record) -> bool:
        """Return whether a download of this content has all that it needs."""
        partial = self._open.get(record.root)
        return partial is not None and not partial.still_needed()

    def complete(self, record: Record) -> Partial:
        """Return the download of this version. Raises `StoreError` unless it has all that it needs."""
        self.take_over_preview(record)
        partial = self._open.get(record.root)
        if partial is None or partial.still_needed():
            raise StoreError(f"{record.key.text} is not complete")
        return partial

    def release(self, partial: Partial) -> None:
        """End a download that has become a replica."""
        with self._lock:
            self._open.pop(partial.record.root, None)
            self._plans.pop(partial.record.root, None)
        partial.close()
        self._space.release(partial.record.root)

    def note_hashed(self, record: Record) -> None:
        """Schedule `save_hashed`, because this version's file has arrived or become a spare."""
        if record.size >= threshold(SPARE_FROM):
            self._keeper.settle_soon()

    def abandon(self, root: bytes, keep: bool) -> None:
        """Stop a download and release its reservation; with `keep`, retain verified chunks for resuming."""
        self._space.release(root)
        with self._lock:
            partial = self._open.pop(root, None)
            plan = self._plans.pop(root, None)
        if plan is not None:
            plan.close()
        if partial is None:
            if not keep:
                self._spares.forget(root)
            return
        if keep:
            try:
                partial.sync(self._index)
            except StoreError as problem:
                self._on_problem(str(problem))
            self._spares.put(partial.row(), partial.hashed)
        partial.close()
        if not keep:
            self._spares.forget(root)

    def close(self) -> None:
        """Sync and close all partial files."""
        self._keeper.close()
        for root in [partial.record.root for partial in self.partials()]:
            self.abandon(root, keep=True)
