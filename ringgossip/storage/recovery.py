"""Verify what lies in the store: look at every file when it is opened, and read them again later."""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip.content.chunks import chunk_count, chunk_length
from ringgossip.content.folders import Listing
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.protocol.core import Restored
from ringgossip.storage import manifests, tables
from ringgossip.storage.disk import ChunkChanged, Signature, remove
from ringgossip.storage.folders import early_of, look, remove_all
from ringgossip.storage.holdings import BitSet, Holdings, Place, PlaceKind
from ringgossip.storage.receiving import Receiving

# --- at the start -----------------------------------------------------------------------------
#
# A copy counts if its size, time and inode are what the index remembers. In a data folder that was moved or
# restored they are others: such a copy counts too, and is read soon (`Scrubber`); until then its chunks are
# hashed before they are sent. What is superseded and not pinned goes now: whoever pulled it asks for the
# newer one. Leftovers of a crash in our own folders are cleared. Of a folder every file is looked at.

# Archives keep whole seconds of a file's time, vfat even ones.
_SAME_TIME: Final = 2 * 10**9  # nanoseconds


def restore(holdings: Holdings, receiving: Receiving) -> Restored:
    """Fill the table of places from the index and the disk."""
    ask = holdings.index.ask
    _finish_renames(holdings)
    _restore_copies(holdings)
    rows = [row for row in ask(tables.partials) if _is_there(holdings, row)]
    gone = [row.record.root for row in ask(tables.partials) if row not in rows]

    def clear(database: sqlite3.Connection) -> None:
        for root in gone:
            tables.drop_partial(database, root)
        manifests.drop_unused(database)

    holdings.tidy(clear)
    receiving.restore(rows)
    _clear_leftovers(holdings, {holdings.layout.part(row.record.root) for row in rows})
    store = ask(tables.store_id)
    versions = {record: place for place in holdings.all_places() for record in place.records}
    for record, place in versions.items():
        if place.listing is not None and place.kind is PlaceKind.REPLICA:
            receiving.lead_to(record, place)
    return Restored(
        store=store,
        fresh=not ask(lambda database: tables.has_published(database, store)),
        records=ask(tables.records),
        certificates=ask(tables.certificates),
        holdings=tuple(sorted(versions, key=lambda record: (record.key, record.sequence))),
        paths={
            (*record.key, record.sequence): str(place.path)
            for record, place in versions.items()
            if place.own is None
        },
        flags=ask(tables.flags),
        spent=ask(tables.spent),
    )


def _finish_renames(holdings: Holdings) -> None:
    """Take a replica as complete that was renamed into place before the index could say so.

    Only a whole and synced partial file is ever renamed there, and its inode tells that it is the one.
    """
    layout = holdings.layout
    for row in holdings.index.ask(tables.partials):
        if layout.part(row.record.root).exists():
            continue
        for kept in (row.record.sequence,) if row.record.is_folder else (None, row.record.sequence):
            path = layout.replica_path(*row.record.key, kept=kept)
            found = _look(path, holdings.listing(row.record))
            if found is not None and found.inode == row.inode and found.size == row.record.size:
                kind = PlaceKind.REPLICA if kept is None or row.record.is_folder else PlaceKind.KEPT
                held = tables.HoldingRow(row.record, kind.value, layout.shown(path), found, False)

                def work(database: sqlite3.Connection, held: tables.HoldingRow = held) -> None:
                    tables.drop_partial(database, held.record.root)
                    tables.put_holding(database, held)

                holdings.tidy(work)


def _restore_copies(holdings: Holdings) -> None:
    layout = holdings.layout
    lost: list[Record] = []
    rows = holdings.index.ask(lambda database: list(tables.holdings(database)))
    changes = holdings.index.ask(tables.changes)
    found = [(row, _place(holdings, row)) for row in rows]
    # One file has one content: the very file that the index remembers, else the newest version.
    sure = [(row, place) for row, place in found if place is None or not place.unsure]
    unsure = [(row, place) for row, place in reversed(found) if place is not None and place.unsure]
    at: dict[Path, Place] = {}
    for row, candidate in sure + unsure:
        place = None if candidate is None else at.setdefault(candidate.path, candidate)
        if place is not None and place.root != row.record.root:
            place = None
        if place is not None and place.kind is PlaceKind.CHANGES and place.base is None:
            place = _leaning(holdings, place, changes.get(row.record.root))
        if place is None:
            lost.append(row.record)
            continue
        if layout.shown(place.path) != row.path:
            moved = holdings.row(row.record, place)
            holdings.index.call(lambda database, moved=moved: tables.put_holding(database, moved))  # type: ignore[misc]
        holdings.link(row.record, place)
    holdings.forget_rows(lost)
    # Rows come older versions first, so `newest` has the last of each.
    newest = {row.record.key: row.record for row in rows if holdings.version(row.record) is not None}
    for row in rows:
        last = newest.get(row.record.key, row.record)
        place = holdings.version(last)
        # While the newest one is not proven, the one before may be all there is.
        if last is not row.record and place is not None and not place.unsure:
            holdings.drop(row.record)


def _place(holdings: Holdings, row: tables.HoldingRow) -> Place | None:
    """Return where a file of a copy's size lies, also under the name that a crash gave it."""
    record, kind = row.record, PlaceKind(row.place)
    candidates = [(kind, holdings.layout.found(row.path))]
    listing = holdings.listing(record)
    if record.is_folder and listing is None:
        return None
    if kind is PlaceKind.REPLICA and listing is None:
        # A newer version may have been renamed over it, after this one got its own name.
        kept = holdings.layout.replica_path(*record.key, kept=record.sequence)
        candidates.append((PlaceKind.KEPT, kept))
    place: Place | None = None
    for as_kind, path in candidates:
        found = _look(path, listing, follow=kind is PlaceKind.USER)
        if found is None or found.size != row.signature.size:
            continue
        if kind is PlaceKind.USER and abs(found.mtime - row.signature.mtime) > _SAME_TIME:
            continue  # Its owner wrote to it.
        place = Place(as_kind, path, found, record.root, record.chunk_size, pinned=row.pinned)
        place.listing = listing
        if kind is PlaceKind.USER:
            place.unsure = found != row.signature
        else:
            place.unproven().unsure = not found.same_file(row.signature)
        if not place.unsure:
            break
    # Another name's changes may lean on it, and have been here before.
    return holdings.restore_base(place) if place is not None and kind is PlaceKind.SNAPSHOT else place


def _leaning(holdings: Holdings, place: Place, row: tables.ChangesRow | None) -> Place | None:
    """Return the place of changes with what it leans on, if that is still there."""
    if row is None:
        return None
    path = holdings.layout.found(row.path)
    found = _look(path)
    if found is None or found.size != row.signature.size:
        return None
    base = Place(PlaceKind.SNAPSHOT, path, found, row.base, place.chunk_size).unproven()
    base.unsure = not found.same_file(row.signature)
    holdings.restore_base(base)
    place.base, place.own = row.base, BitSet(chunk_count(place.size, place.chunk_size), row.own)
    return place


def _look(path: Path, listing: Listing | None = None, follow: bool = False) -> Signature | None:
    if listing is not None:
        return look(path, listing)
    try:
        return Signature.of(path.stat() if follow else path.lstat())
    except OSError:
        return None


def _is_there(holdings: Holdings, row: tables.PartialRow) -> bool:
    part = holdings.layout.part(row.record.root)
    found = _look(part)
    there = part.is_dir() if row.record.is_folder else found is not None and found.size == row.record.size
    return there and (chunk_count(row.record.size, row.record.chunk_size) + 7) // 8 == len(row.have)


def _old_folders(holdings: Holdings) -> Iterator[Path]:
    """Yield the folders of all versions that lie here, also of those that were about to be deleted."""
    for key in holdings.index.ask(tables.folder_keys):
        path = holdings.layout.replica_path(*key)
        with contextlib.suppress(OSError):
            yield from (found for found in path.parent.iterdir() if _is_version(found, path.name))


def _is_version(path: Path, name: str) -> bool:
    before, _, sequence = path.name.rpartition("@")
    return before == name and sequence.isdecimal() and path.is_dir() and not path.is_symlink()


def _clear_leftovers(holdings: Holdings, wanted: set[Path]) -> None:
    """Delete what a crash left in the folders where everything is ours and named by the index.

    A new index names nothing: then copies may be the last ones, and are only moved aside.
    """
    layout = holdings.layout
    known = {place.path for place in holdings.all_places()}
    for path in () if holdings.index.born else _old_folders(holdings):
        if path not in known:
            remove_all(path)
    wanted |= {early_of(path) for path in wanted}
    wanted |= {place.path for place in holdings.all_places()}
    for folder in (layout.partial, layout.snapshots, layout.published):
        with os.scandir(folder) as entries:
            for entry in entries:
                path = folder / entry.name
                if path not in wanted and entry.is_dir(follow_symlinks=False):
                    remove_all(path)
                if path in wanted or not entry.is_file(follow_symlinks=False):
                    continue
                if holdings.index.born and folder != layout.partial and path.suffix != ".tmp":
                    layout.set_aside(path)
                else:
                    remove(path)


# --- scrubbing --------------------------------------------------------------------------------
#
# Read our copies again, slowly and one after the other, to find damage.
#
# Disks forget without telling. What fails is moved aside and told, so that it is pulled again from those who
# still have it. First come the files of a data folder that was moved or restored, until the index knows them
# again. Source: field notes, incident 18.


@dataclass(frozen=True, slots=True)
class Scrubbed:
    """What one call read, in bytes, what it found damaged, and whether it came round to the start."""

    length: int
    damaged: tuple[str, ...]
    round_done: bool


class Scrubber:
    """Goes round all files of ours that were there when the round began. One call at a time."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._unsure: list[Place] = []  # read before all others, the next one last
        self._ahead: list[Place] = []  # of this round, the next one last
        self._chunk = 0
        self._lock = Lock()

    def begin(self) -> None:
        """Have those read first, from the smallest on, that lie in other files than the index remembers."""
        unsure = [place for place in self._holdings.all_places() if place.unsure]
        self._unsure = sorted(unsure, key=lambda place: place.size, reverse=True)

    def unsure(self) -> tuple[int, int]:
        """Return how many files, and bytes, are not yet known to be what the index remembers."""
        left = [place.size for place in list(self._unsure) if place.unsure]
        return len(left), sum(left)

    def scrub(self, budget: int) -> Scrubbed:
        """Read at most `budget` bytes, and one chunk at least if there is one."""
        with self._lock:
            length = 0
            damaged: list[str] = []
            moved = bool(self._unsure)  # these are no round: it begins when they are done
            queue = self._unsure or self._ahead
            if not queue:
                queue += [
                    place
                    for place in self._holdings.all_places()
                    if place.kind is not PlaceKind.USER or place.unsure
                ]
            while queue:
                place = queue[-1]
                try:
                    for amount in self._read_on(place):
                        length += amount
                        if length >= budget:
                            return Scrubbed(length, tuple(damaged), False)
                    if place.unsure:
                        self._holdings.recognise(place)
                except ChunkChanged as problem:
                    if place.kind is not PlaceKind.USER:  # else its owner did it
                        damaged.append(str(problem))
                except StoreError:
                    pass  # It was told, and is tried again in the next round.
                queue.pop()
                self._chunk = 0
            return Scrubbed(length, tuple(damaged), not moved)

    def _read_on(self, place: Place) -> Iterator[int]:
        """Read the chunks of a file from where we were, and yield their lengths."""
        if not self._chunk:
            # What somebody put in its place is seen only where it is opened again.
            self._holdings.files.reopen(place)
            place.complained = False
        buffer = memoryview(bytearray(min(place.chunk_size, max(1, place.size))))
        while self._chunk < chunk_count(place.size, place.chunk_size):
            if place not in self._holdings.places(place.root):
                return  # It went, or was moved, meanwhile.
            index = self._chunk
            self._chunk += 1
            if place.own is not None and index not in place.own:
                continue
            view = buffer[: chunk_length(index, place.size, place.chunk_size)]
            self._holdings.read_file(place, index, view)
            if not self._holdings.matches(place.root, index, view):
                self._holdings.lose(place, f"{place.path} is damaged: chunk {index} is not what was signed")
            yield len(view)
