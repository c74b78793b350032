"""Find out what is really still there when a store is opened again. Look at every file, hash none.

A copy counts if its size, time and inode are what the index remembers. In a data
folder that was moved or restored they are others: such a copy counts too, and is
read soon (`scrub.py`); until then its chunks are hashed before they are sent. What
is superseded and not pinned goes now: whoever pulled it asks for the newer one.
Leftovers of a crash in our own folders are cleared. Of a folder every file is looked at.
"""

import contextlib
import os
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ringgossip.content.chunking import chunk_count
from ringgossip.content.folders import Listing
from ringgossip.content.record import Record
from ringgossip.protocol.core import Restored
from ringgossip.storage import manifests, tables
from ringgossip.storage.disk import Signature, remove
from ringgossip.storage.folders import early_of, look, remove_all
from ringgossip.storage.holdings import BitSet, Holdings, Place, PlaceKind
from ringgossip.storage.receiving import Receiving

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
