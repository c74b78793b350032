"""Verify the store: check every file at startup, and hash the copies again in the background (scrubbing)."""

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.bit_set import BitSet
from ringgossip._base.passes import SMALL_BYTES, Rounds
from ringgossip._base.paths import exists, is_dir
from ringgossip.content.chunks import chunk_count, chunk_length
from ringgossip.content.folders import Listing
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import Restored
from ringgossip.protocol.policy.persisted_flags import ASKED, EVICTED
from ringgossip.storage.files.dense import DENSE_SUFFIX, is_dense_redo
from ringgossip.storage.files.disk import ChunkChanged, Signature, remove
from ringgossip.storage.files.folders import file_signatures, folder_signature, remove_all, staging_path
from ringgossip.storage.files.places import Place, PlaceKind, live_source
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.damage import DAMAGED_SIZE
from ringgossip.storage.holdings.table import is_database
from ringgossip.storage.incoming.growing import undo_appends
from ringgossip.storage.incoming.in_place import redo_updates
from ringgossip.storage.incoming.naming import point_symlink
from ringgossip.storage.incoming.receiving import Receiving
from ringgossip.storage.index import manifests, tables
from ringgossip.storage.published.private_copies import restore_private_copies
from ringgossip.storage.published.sources import is_given_up

# --- at startup -----------------------------------------------------------------------------------
# A copy is accepted if its size, mtime and inode match the index. After the data folder was moved or
# restored, mtime and inode differ. Such a copy is accepted as `unsure`: `Scrubber` hashes it soon, and until
# then each chunk is hashed before it is sent. Superseded versions that are neither predecessors nor history
# are dropped; peers that were downloading them switch to the newer one. Crash leftovers in our private
# folders are deleted. For a folder, every file is checked.

# Tolerance for mtimes: archives round them to 1 s, and vfat to 2 s.
_SAME_TIME: Final = 2 * 10**9  # nanoseconds


def restore(holdings: Holdings, receiving: Receiving, on_problem: Callable[[str], None]) -> Restored:
    """Fill the table of places from the index and the disk."""
    ask = holdings.index.ask
    undo_appends(holdings)
    redo_updates(holdings)
    _finish_renames(holdings)
    history = _restore_copies(holdings, on_problem)
    rows = [row for row in ask(tables.partials) if _is_there(holdings, row)]
    gone = [row.record.root for row in ask(tables.partials) if row not in rows]

    def clear(database: sqlite3.Connection) -> None:
        for root in gone:
            tables.drop_partial(database, root)
        manifests.drop_unused(database)

    holdings.copies.tidy(clear)
    receiving.restore(rows)
    _clear_leftovers(holdings, {holdings.layout.part(row.record.root) for row in rows})
    store = ask(tables.store_id)
    versions = {record: place for place in holdings.table.all_places() for record in place.records}
    for record, place in versions.items():
        if place.listing is not None and place.kind is PlaceKind.REPLICA:
            point_symlink(holdings.layout, record, place)
    return Restored(
        store=store,
        fresh=not ask(lambda database: tables.has_published(database, store)),
        records=ask(partial(tables.records, known=versions)),
        certificates=ask(tables.certificates),
        holdings=tuple(sorted(versions, key=lambda record: (record.key, record.sequence))),
        flags=ask(tables.flags),
        spent=ask(tables.spent),
        history=history,
    )


def restore_links(holdings: Holdings) -> None:
    """Bring `linked/` in step with the replicas, which a crash or another release may have replaced."""
    records = [record for place in holdings.table.all_places() for record in place.records]
    records += holdings.damage.damaged_records()
    holdings.links.restore(record.key for record in records if is_database(record))


def _finish_renames(holdings: Holdings) -> None:
    """Record the replicas that were renamed into place just before a crash, ahead of the index.

    Only a complete, synced partial file is ever renamed there, and its inode identifies it.
    """
    for row in holdings.index.ask(tables.partials):
        if exists(holdings.layout.part(row.record.root)):
            continue
        for held in _renamed_to(holdings, row):

            def work(database: sqlite3.Connection, held: tables.HoldingRow = held) -> None:
                tables.drop_partial(database, held.record.root)
                tables.put_holding(database, held)

            holdings.copies.tidy(work)


def _renamed_to(holdings: Holdings, row: tables.PartialRow) -> Iterator[tables.HoldingRow]:
    """Yield a row for each final name that this download's file has."""
    record = row.record
    numbered = holdings.layout.replica_path(*record.key, kept=record.sequence)
    if record.is_folder:
        paths = {PlaceKind.REPLICA: numbered}
    else:
        paths = {PlaceKind.REPLICA: holdings.layout.replica_path(*record.key), PlaceKind.KEPT: numbered}
    for kind, path in paths.items():
        found = _signature_at(path, holdings.copies.listing(record))
        if found is None or found.inode != row.inode or found.size != record.size:
            continue
        # A late database may be an earlier epoch. If it is not, comparing its games removes it.
        has_games = is_database(record) and KINDS[record.kind].has_games
        is_predecessor = kind is PlaceKind.KEPT and (has_games or record.life.offloaded)
        yield tables.HoldingRow(record, kind.value, holdings.layout.shown(path), found, is_predecessor)


def _restore_copies(holdings: Holdings, on_problem: Callable[[str], None]) -> frozenset[Record]:
    """Register the copies that still exist; return the older versions that stay as history."""
    rows = holdings.index.ask(lambda database: list(tables.holdings(database)))
    by_path: dict[Path, Place] = {}
    lost: list[tables.HoldingRow] = []
    for row, place in _find_copies(holdings, rows, by_path):
        if place is None:
            lost.append(row)
            continue
        if row.is_predecessor:
            place.predecessors.add(row.record)
        if holdings.layout.shown(place.path) != row.path:
            holdings.index.call(partial(tables.put_holding, row=holdings.copies.row(row.record, place)))
        holdings.table.link(row.record, place)

    for row in reversed(lost):
        _quarantine(holdings, row, by_path, on_problem)
        if row.place == PlaceKind.USER and is_given_up(row.record, row.path):
            holdings.copies.tidy(partial(_evict, record=row.record))
    holdings.copies.forget_rows(row.record for row in lost if not holdings.damage.awaiting_repair(row.record))
    history = _drop_superseded(holdings, rows)
    restore_private_copies(holdings, by_path.values())
    _open_delta_bases(holdings, by_path.values())
    return history


def _open_delta_bases(holdings: Holdings, places: Iterable[Place]) -> None:
    """Open the user's latest large files, as their publication did.

    A trainer renames its next save over `model.safetensors`. Only a descriptor that was open by then still
    reads the old bytes, against which the save is sent as a delta.
    """
    large = (place for place in places if place.kind is PlaceKind.USER and place.size >= SMALL_BYTES)
    # The cache closes first what was opened first.
    for place in sorted(large, key=lambda place: place.signature.mtime)[-_MAX_DELTA_BASES:]:
        with contextlib.suppress(OSError, StoreError):  # The first read reports it.
            holdings.files.get(place)


def _find_copies(
    holdings: Holdings, rows: list[tables.HoldingRow], by_path: dict[Path, Place]
) -> Iterator[tuple[tables.HoldingRow, Place | None]]:
    """Yield each row with its copy, or None if that is lost. Fills `by_path`."""
    changes = holdings.index.ask(tables.changes)
    overlays = holdings.index.ask(tables.overlays)
    found = [(row, _place(holdings, row)) for row in rows]
    # If several rows share a path, prefer the one whose signature matches, then the newest version.
    sure = [(row, place) for row, place in found if place is None or not place.unsure]
    unsure = [(row, place) for row, place in reversed(found) if place is not None and place.unsure]
    for row, candidate in sure + unsure:
        if candidate is None:
            yield row, None
            continue
        place = by_path.setdefault(candidate.path, candidate)
        if place.root != row.record.root:
            yield row, None  # The file is another version's.
        elif row.path in overlays:
            own, source = overlays[row.path]
            place.own = BitSet(chunk_count(place.size, place.chunk_size), own)
            place.source = live_source(Path(source))
            yield row, place
        elif place.kind is PlaceKind.CHANGES and place.base is None:
            yield row, _attach_base(holdings, place, changes.get(row.record.root))
        else:
            yield row, place


def _drop_superseded(holdings: Holdings, rows: list[tables.HoldingRow]) -> frozenset[Record]:
    """Drop the versions that have a newer one here; return those that stay as history instead."""
    history: list[Record] = []
    trashed = flag_rows.trashed(holdings.index.ask(tables.flags))
    rows = [row for row in rows if (row.record.key, row.record.sequence) not in trashed]
    # Rows are sorted by sequence, so the last one of each artifact wins.
    newest = {row.record.key: row.record for row in rows if holdings.table.version(row.record) is not None}
    for row in rows:
        last = newest.get(row.record.key, row.record)
        if last is row.record:
            continue
        older = holdings.table.version(row.record)
        is_received = older is not None and older.kind in (PlaceKind.REPLICA, PlaceKind.KEPT)
        may_be_trashed = last.life.history_from and not KINDS[last.kind].live
        may_stay = last.life.versions > 1 or last.life.undoable or may_be_trashed
        if is_received and not row.is_predecessor and may_stay:
            history.append(row.record)  # The core drops those that it has no reason to keep.
            continue
        successor = holdings.table.version(last)
        if successor is None or successor.unsure:
            continue  # Until the newest version is verified, the older one may be the only intact copy.
        holdings.copies.drop(row.record)
    return frozenset(history)


def _evict(database: sqlite3.Connection, record: Record) -> None:
    """Flag a version as evicted, to prevent its download: its author deleted it while the peer was off."""
    tables.raise_flag(database, record.key, EVICTED, record.sequence)
    tables.put_flag(database, record.key, ASKED, 0)


def _quarantine(
    holdings: Holdings, row: tables.HoldingRow, by_path: dict[Path, Place], on_problem: Callable[[str], None]
) -> None:
    """Handle a received copy that is still there, but was damaged or changed its size."""
    record = row.record
    kind = PlaceKind(row.place)
    path = holdings.layout.found(row.path)
    if kind not in (PlaceKind.REPLICA, PlaceKind.KEPT) or path in by_path or not os.path.lexists(path):
        return
    if holdings.damage.damaged(record.key) or any(
        held.kind is kind for held in holdings.table.versions(record.key)
    ):
        kind = PlaceKind.KEPT
    signature = row.signature._replace(size=record.size)
    by_path[path] = place = Place(kind, path, signature, record.root, record.chunk_size)
    place.predecessors = {record} if row.is_predecessor else set()
    place.listing = holdings.copies.listing(record)
    outcome = holdings.damage.quarantine(place, [record])
    if row.signature.size != DAMAGED_SIZE:
        on_problem(f"{path} was changed by another program; {outcome}")


def _has_same_times(holdings: Holdings, row: tables.HoldingRow, path: Path, listing: Listing | None) -> bool:
    """Return whether a user's file or folder has its recorded times, as far as an archive keeps them."""
    now = [_signature_at(path, follow=True)]
    before = [row.signature]
    if listing is not None:
        stored = holdings.index.ask(partial(tables.folder, root=row.record.root))
        now = list(file_signatures(path, listing) or ())
        before = Signature.unpack_all(stored[1] if stored else b"")
    return len(now) == len(before) and all(
        found is not None and abs(found.mtime - recorded.mtime) <= _SAME_TIME
        for found, recorded in zip(now, before, strict=True)
    )


def _possible_paths(
    holdings: Holdings, row: tables.HoldingRow, is_file: bool
) -> Iterator[tuple[PlaceKind, Path]]:
    """Yield where a copy may be, beginning with the path in the index, which is nearly always right."""
    record = row.record
    kind = PlaceKind(row.place)
    yield kind, holdings.layout.found(row.path)
    if kind is PlaceKind.REPLICA and is_file:
        # A newer version may have replaced it after it was linked to `<name>@<sequence>`.
        yield PlaceKind.KEPT, holdings.layout.replica_path(*record.key, kept=record.sequence)
    if kind in (PlaceKind.REPLICA, PlaceKind.KEPT):
        yield PlaceKind.KEPT, holdings.layout.displaced_path(record)


def _place(holdings: Holdings, row: tables.HoldingRow) -> Place | None:
    """Find a copy's file with the expected size, also at the name that an interrupted rename left."""
    record = row.record
    kind = PlaceKind(row.place)
    listing = holdings.copies.listing(record)
    if record.is_folder and listing is None:
        return None
    place: Place | None = None
    for as_kind, path in _possible_paths(holdings, row, is_file=listing is None):
        found = _signature_at(path, listing, follow=kind is PlaceKind.USER)
        if found is not None and kind is PlaceKind.CHANGES and path.suffix == DENSE_SUFFIX:
            found = found._replace(size=record.size)
        if found is None or found.size != row.signature.size:
            continue
        touched = kind is PlaceKind.USER and found.mtime != row.signature.mtime
        if touched and not _has_same_times(holdings, row, path, listing):
            continue  # The user modified it.
        place = Place(as_kind, path, found, record.root, record.chunk_size)
        place.listing = listing
        if kind is PlaceKind.USER:
            place.unsure = found != row.signature
        else:
            place.unverified().unsure = not found.same_file(row.signature)
        if not place.unsure:
            break
    # A delta of another artifact may have registered this snapshot as its base already.
    return holdings.table.restore_base(place) if place is not None and kind is PlaceKind.SNAPSHOT else place


def _attach_base(holdings: Holdings, place: Place, row: tables.ChangesRow | None) -> Place | None:
    """Attach a delta file to its base and return it; None if the base is gone."""
    if row is None:
        return None
    path = holdings.layout.found(row.path)
    found = _signature_at(path)
    if found is None or found.size != row.signature.size:
        return None
    base = Place(PlaceKind.SNAPSHOT, path, found, row.base, place.chunk_size).unverified()
    base.unsure = not found.same_file(row.signature)
    holdings.table.restore_base(base)
    place.base, place.own = row.base, BitSet(chunk_count(place.size, place.chunk_size), row.own)
    return place


def _signature_at(path: Path, listing: Listing | None = None, follow: bool = False) -> Signature | None:
    if listing is not None:
        return folder_signature(path, listing)
    try:
        return Signature.of(path.stat() if follow else path.lstat())
    except OSError:
        return None


def _is_there(holdings: Holdings, row: tables.PartialRow) -> bool:
    part = holdings.layout.part(row.record.root)
    found = _signature_at(part)
    there = is_dir(part) if row.record.is_folder else found is not None and found.size == row.record.size
    there = there or is_dense_redo(part, row.record.root)
    return there and (chunk_count(row.record.size, row.record.chunk_size) + 7) // 8 == len(row.have)


def _clear_old_folders(holdings: Holdings) -> None:
    """Delete the superseded folder versions that the previous process had not deleted yet."""
    layout = holdings.layout
    known = {place.path for place in holdings.table.all_places()} | holdings.damage.damaged_paths()
    for shown, listing in holdings.index.ask(tables.old_folders).items():
        if layout.found(shown) not in known:
            holdings.old_folders.remove(layout.found(shown), listing)
    # Earlier releases kept no such list. For older versions, our files are those in the held listing.
    for key in holdings.index.ask(tables.folder_keys):
        path = layout.replica_path(*key)
        held = holdings.table.versions(key)
        if not held or held[0].listing is None:
            continue
        with contextlib.suppress(OSError):
            for found in list(path.parent.iterdir()):
                newest = max(record.sequence for record in held[0].records)
                if found not in known and _is_version_below(found, path.name, newest):
                    holdings.old_folders.remove(found, held[0].listing, damaged=True, slot=key)


def _is_version_below(path: Path, name: str, newest: int) -> bool:
    before, _, sequence = path.name.rpartition("@")
    is_older = sequence.isdecimal() and int(sequence) < newest
    return before == name and is_older and is_dir(path) and not path.is_symlink()


def _clear_leftovers(holdings: Holdings, wanted: set[Path]) -> None:
    """Delete crash leftovers: files in our private folders that the index does not list.

    A new index lists nothing. Complete copies may then be the last ones, so they are only moved aside.
    """
    layout = holdings.layout
    _clear_old_folders(holdings)
    wanted |= {staging_path(path) for path in wanted}
    wanted |= {place.path for place in holdings.table.all_places()}
    wanted.add(layout.undisclosed)
    for folder in (layout.partial, layout.snapshots, layout.published):
        with os.scandir(folder) as entries:
            for entry in entries:
                path = folder / entry.name
                if path not in wanted and entry.is_dir(follow_symlinks=False):
                    with contextlib.suppress(OSError):  # A user may have made it read-only.
                        remove_all(path)
                if path in wanted or not entry.is_file(follow_symlinks=False):
                    continue
                if holdings.index.born and folder != layout.partial and path.suffix != ".tmp":
                    layout.set_aside(path)
                else:
                    remove(path)


# --- scrubbing --------------------------------------------------------------------------------
# Hash our copies again, slowly and one at a time, to find damage.
#
# Disks corrupt data silently, which only hashing finds. Changes by other programs show in a file's signature,
# so `sweep` finds them much sooner. Unsure places are hashed first.


@dataclass(frozen=True, slots=True)
class Scrubbed:
    """The result of one `scrub` call: bytes read, damage found, and whether a full round has ended."""

    length: int
    damaged: tuple[str, ...]
    round_done: bool


_SMALL_PER_SWEEP = 32
_MAX_DELTA_BASES = 128  # half of the cache of descriptors
_FILES_PER_SCRUB = 32  # Opening a small file costs more than hashing it.


class Scrubber:
    """Cycles through the store's own files as of the start of each round. Not reentrant."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._rounds = Rounds(
            holdings.table.all_places, lambda place: place.size < SMALL_BYTES, _SMALL_PER_SWEEP
        )
        # Number of files that the last sweep inspected beyond its budget; the next sweep inspects that many
        # fewer.
        self._overdrawn = 0
        # The places still to be hashed in this round, taken from the end of the list.
        self._ahead: list[Place] = []
        self._chunk = 0
        self._lock = Lock()

    def sweep(self, files: int) -> tuple[str, ...]:
        """Inspect the next places, about `files` files in total; return the damage found."""
        places = self._rounds.turn()
        damaged: list[str] = []
        files -= self._overdrawn
        while files > 0 and (place := next(places, None)) is not None:
            files -= 1 if place.listing is None else len(place.listing.entries)
            with _noting(damaged, place):
                if not place.forgotten:
                    self._holdings.reader.inspect(place)
                    self._holdings.copies.keep_readable(place)
        self._overdrawn = max(0, -files)
        return tuple(damaged)

    def scrub(self, budget: int, only_unsure: bool) -> Scrubbed:
        """Hash about `budget` bytes, and at least one chunk if there is any."""
        with self._lock:
            length = 0
            damaged: list[str] = []
            unsure = sorted(self._holdings.table.unsure(), key=lambda place: place.size)
            for place in unsure:
                with _noting(damaged, place):
                    length += self._holdings.reader.verify(place, budget - length)
                if length >= budget:
                    break
            if length or damaged or only_unsure:
                return Scrubbed(length, tuple(damaged), False)
            if not self._ahead:
                self._ahead = [
                    place for place in self._holdings.table.all_places() if place.kind is not PlaceKind.USER
                ]
            for _ in range(min(len(self._ahead), _FILES_PER_SCRUB)):
                with _noting(damaged, self._ahead[-1]):
                    for amount in self._resume_file(self._ahead[-1]):
                        length += amount
                        if length >= budget:
                            return Scrubbed(length, tuple(damaged), False)
                self._ahead.pop()
                self._chunk = 0
            return Scrubbed(length, tuple(damaged), not self._ahead)

    def _resume_file(self, place: Place) -> Iterator[int]:
        """Verify a file's chunks from the saved position on, and yield their lengths."""
        if not self._chunk:
            # Reopen, because a cached descriptor would not see a file that replaced ours.
            self._holdings.files.reopen(place)
            place.complained = False
        buffer = memoryview(bytearray(min(place.chunk_size, max(1, place.size))))
        while self._chunk < chunk_count(place.size, place.chunk_size):
            if place not in self._holdings.table.places(place.root):
                return  # dropped or moved meanwhile
            index = self._chunk
            self._chunk += 1
            if place.own is not None and index not in place.own:
                continue
            view = buffer[: chunk_length(index, place.size, place.chunk_size)]
            self._holdings.reader.read_file(place, index, view)
            if not self._holdings.reader.matches(place.root, index, view):
                self._holdings.damage.lose(
                    place, f"{place.path} is damaged: chunk {index} is not what was signed"
                )
            yield len(view)


@contextlib.contextmanager
def _noting(damaged: list[str], place: Place) -> Iterator[None]:
    """Append the reason to `damaged` if one of the store's own files turns out to be lost.

    Other store errors are ignored: they are reported already, and the next round retries.
    """
    try:
        yield
    except ChunkChanged as problem:
        if place.kind is not PlaceKind.USER:
            damaged.append(str(problem))
    except StoreError:
        pass
