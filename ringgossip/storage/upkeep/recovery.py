"""Verify the store: check every file at startup, and hash the copies again in the background (scrubbing)."""

import contextlib
import math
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
from ringgossip.content.descent import is_overwritten
from ringgossip.content.folders import Listing
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import Restored
from ringgossip.protocol.policy.persisted_flags import ASKED, EVICTED
from ringgossip.storage.files.dense import DENSE_SUFFIX, is_dense_redo
from ringgossip.storage.files.disk import ChunkChanged, Signature, remove
from ringgossip.storage.files.folders import (
    as_stored,
    file_signatures,
    folder_signature,
    remove_all,
    staging_path,
)
from ringgossip.storage.files.history_entries import Entry, read_entry
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind, live_source, packed_file
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.damage import DAMAGED_SIZE
from ringgossip.storage.holdings.table import is_database, may_have_weights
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
    """Fill the table of stored files from the index and the disk."""
    ask = holdings.index.ask
    receiving.live.recover()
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
    versions = {record: stored for stored in holdings.table.all_files() for record in stored.records}
    for record, stored in versions.items():
        if stored.listing is not None and stored.kind is StoredFileKind.REPLICA:
            point_symlink(holdings.layout, record, stored)
    return Restored(
        store=store,
        fresh=not ask(lambda database: tables.has_published(database, store)),
        records=ask(partial(tables.records, known=versions)),
        certificates=ask(tables.certificates),
        holdings=tuple(sorted(versions, key=lambda record: (record.key, record.sequence))),
        flags=ask(tables.flags),
        spent=ask(tables.spent),
        history=history,
        packed=holdings.history.sizes(),
        gaps={record: stored.gaps for record, stored in versions.items() if stored.gaps is not None},
    )


def restore_links(holdings: Holdings) -> None:
    """Bring `linked/` in step with the replicas, which a crash or another release may have replaced."""
    records = [record for stored in holdings.table.all_files() for record in stored.records]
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
        paths = {StoredFileKind.REPLICA: numbered}
    else:
        visible = holdings.layout.replica_path(*record.key)
        paths = {StoredFileKind.REPLICA: visible, StoredFileKind.KEPT: numbered}
    for kind, path in paths.items():
        found = _signature_at(path, _listing_at(holdings, record, path))
        if found is None or found.inode != row.inode or found.size != record.size:
            continue
        # A late database may be an earlier epoch. If it is not, comparing its games removes it.
        has_games = is_database(record) and KINDS[record.kind].has_games
        is_predecessor = kind is StoredFileKind.KEPT and (has_games or record.attrs.offloaded)
        yield tables.HoldingRow(record, kind.value, holdings.layout.shown(path), found, is_predecessor)


def _restore_copies(holdings: Holdings, on_problem: Callable[[str], None]) -> frozenset[Record]:
    """Register the copies that still exist; return the older versions that stay as history."""
    rows = holdings.index.ask(lambda database: list(tables.holdings(database)))
    by_path: dict[Path, StoredFile] = {}
    lost: list[tables.HoldingRow] = []
    for row, stored in _find_copies(holdings, rows, by_path):
        if stored is None:
            lost.append(row)
            continue
        if row.is_predecessor:
            stored.predecessors.add(row.record)
        if stored.entry is not None:
            holdings.history.add_version(stored)
        elif holdings.layout.shown(stored.path) != row.path:
            holdings.index.call(partial(tables.put_holding, row=holdings.copies.row(row.record, stored)))
        holdings.table.link(row.record, stored)
    _restore_history(holdings)

    for row in reversed(lost):
        _quarantine(holdings, row, by_path, on_problem)
        if row.stored_as == StoredFileKind.USER and is_given_up(row.record, row.path):
            holdings.copies.tidy(partial(_evict, record=row.record))
    holdings.copies.forget_rows(row.record for row in lost if not holdings.damage.awaiting_repair(row.record))
    history = _drop_superseded(holdings, rows)
    restore_private_copies(holdings, by_path.values())
    _open_delta_bases(holdings, by_path.values())
    return history


def _restore_history(holdings: Holdings) -> None:
    if holdings.index.born:  # No row leads to these files any more, but some may be last copies.
        for path in holdings.history.paths():
            holdings.layout.set_aside(path)
    holdings.history.restore_bases()


def _open_delta_bases(holdings: Holdings, stored_files: Iterable[StoredFile]) -> None:
    """Open the user's latest large files, as their publication did.

    A trainer renames its next save over `model.safetensors`. Only a descriptor that was open by then still
    reads the old bytes, against which the save is sent as a delta.
    """
    large = (file for file in stored_files if file.kind is StoredFileKind.USER and file.size >= SMALL_BYTES)
    # The cache closes first what was opened first.
    for stored in sorted(large, key=lambda stored: stored.signature.mtime)[-_MAX_DELTA_BASES:]:
        with contextlib.suppress(OSError, StoreError):  # The first read reports it.
            holdings.files.get(stored)


def _find_copies(
    holdings: Holdings, rows: list[tables.HoldingRow], by_path: dict[Path, StoredFile]
) -> Iterator[tuple[tables.HoldingRow, StoredFile | None]]:
    """Yield each row with its copy, or None if that is lost. Fills `by_path`."""
    changes = holdings.index.ask(tables.changes)
    overlays = holdings.index.ask(tables.overlays)
    found = [(row, _whole_or_packed(holdings, row)) for row in rows]
    # If several rows share a path, prefer the one whose signature matches, then the newest version.
    sure = [(row, stored) for row, stored in found if stored is None or not stored.unsure]
    unsure = [(row, stored) for row, stored in reversed(found) if stored is not None and stored.unsure]
    for row, candidate in sure + unsure:
        if candidate is None:
            yield row, None
            continue
        stored = by_path.setdefault(candidate.path, candidate)
        if stored.root != row.record.root:
            yield row, None  # The file is another version's.
        elif row.path in overlays:
            own, source = overlays[row.path]
            stored.own = BitSet(chunk_count(stored.size, stored.chunk_size), own)
            stored.source = live_source(Path(source))
            yield row, stored
        elif stored.kind is StoredFileKind.CHANGES and stored.base is None:
            yield row, _attach_base(holdings, stored, changes.get(row.record.root))
        else:
            yield row, stored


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
        is_received = older is not None and (older.kind.is_received or older.entry is not None)
        may_be_trashed = last.attrs.history_from and is_overwritten(row.record, last)
        may_stay = last.attrs.versions > 1 or last.attrs.undoable or may_be_trashed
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
    holdings: Holdings,
    row: tables.HoldingRow,
    by_path: dict[Path, StoredFile],
    on_problem: Callable[[str], None],
) -> None:
    """Handle a received copy that is still there, but was damaged or changed its size."""
    record = row.record
    kind = StoredFileKind(row.stored_as)
    path = holdings.layout.found(row.path)
    if not kind.is_received or path in by_path or not os.path.lexists(path):
        return
    if holdings.damage.damaged(record.key) or any(
        held.kind is kind for held in holdings.table.versions(record.key)
    ):
        kind = StoredFileKind.KEPT
    signature = row.signature._replace(size=record.size)
    by_path[path] = stored = StoredFile(kind, path, signature, record.root, record.chunk_size)
    stored.predecessors = {record} if row.is_predecessor else set()
    stored.listing = _listing_at(holdings, record, path)
    outcome = holdings.damage.quarantine(stored, [record])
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
) -> Iterator[tuple[StoredFileKind, Path]]:
    """Yield where a copy may be, beginning with the path in the index, which is nearly always right."""
    record = row.record
    kind = StoredFileKind(row.stored_as)
    yield kind, holdings.layout.found(row.path)
    if kind is StoredFileKind.REPLICA and is_file:
        # A newer version may have replaced it after it was linked to `<name>@<sequence>`.
        yield StoredFileKind.KEPT, holdings.layout.replica_path(*record.key, kept=record.sequence)
    if kind.is_received:
        yield StoredFileKind.KEPT, holdings.layout.displaced_path(record)


def _whole_or_packed(holdings: Holdings, row: tables.HoldingRow) -> StoredFile | None:
    """Find a copy. If its whole file is not surely there, packing may have replaced that by an entry."""
    record = row.record
    stored = None if row.stored_as == StoredFileKind.PACKED else _stored_file(holdings, row)
    if (stored is not None and not stored.unsure) or not may_have_weights(record):
        return stored
    path = holdings.history.version_path(record)
    entry = None
    with contextlib.suppress(OSError):
        entry = read_entry(path)
    if entry is None or (entry.root, entry.size, entry.chunk_size) != (
        record.root,
        record.size,
        record.chunk_size,
    ):
        return stored
    return packed_file(entry, Signature.of(path.lstat()))


def _stored_file(holdings: Holdings, row: tables.HoldingRow) -> StoredFile | None:
    """Find a copy's file with the expected size, also at the name that an interrupted rename left."""
    record = row.record
    kind = StoredFileKind(row.stored_as)
    published = holdings.copies.listing(record)
    if record.is_folder and published is None:
        return None
    stored: StoredFile | None = None
    for as_kind, path in _possible_paths(holdings, row, is_file=published is None):
        listing = as_stored(path, published) if published is not None and kind.is_received else published
        found = _signature_at(path, listing, follow=kind is StoredFileKind.USER)
        if found is not None and kind is StoredFileKind.CHANGES and path.suffix == DENSE_SUFFIX:
            found = found._replace(size=record.size)
        if found is None or found.size != row.signature.size:
            continue
        touched = kind is StoredFileKind.USER and found.mtime != row.signature.mtime
        if touched and not _has_same_times(holdings, row, path, listing):
            continue  # The user modified it.
        stored = StoredFile(as_kind, path, found, record.root, record.chunk_size)
        stored.listing = listing
        if kind is StoredFileKind.USER:
            stored.unsure = found != row.signature
        else:
            stored.unverified().unsure = not found.same_file(row.signature)
        if not stored.unsure:
            break
    if stored is not None and kind is StoredFileKind.SNAPSHOT:
        # A delta of another artifact may have registered this snapshot as its base already.
        return holdings.table.restore_base(stored)
    return stored


def _attach_base(holdings: Holdings, stored: StoredFile, row: tables.ChangesRow | None) -> StoredFile | None:
    """Attach a delta file to its base and return it; None if the base is gone."""
    if row is None:
        return None
    path = holdings.layout.found(row.path)
    found = _signature_at(path)
    if found is None or found.size != row.signature.size:
        return None
    base = StoredFile(StoredFileKind.SNAPSHOT, path, found, row.base, stored.chunk_size).unverified()
    base.unsure = not found.same_file(row.signature)
    holdings.table.restore_base(base)
    stored.base, stored.own = row.base, BitSet(chunk_count(stored.size, stored.chunk_size), row.own)
    return stored


def _listing_at(holdings: Holdings, record: Record, path: Path) -> Listing | None:
    published = holdings.copies.listing(record)
    return None if published is None else as_stored(path, published)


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
    known = {stored.path for stored in holdings.table.all_files()} | holdings.damage.damaged_paths()
    for shown, listing in holdings.index.ask(tables.old_folders).items():
        if layout.found(shown) not in known:
            holdings.old_folders.remove(layout.found(shown), listing)
    # In an older version that is not on that list, our files are those in the held listing.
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
    wanted |= {stored.path for stored in holdings.table.all_files()}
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
# so `sweep` finds them much sooner. Unsure files are hashed first.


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

    def __init__(self, holdings: Holdings, check_entry: Callable[[StoredFile, int], None]) -> None:
        """`check_entry` is `Packing.check_entry`."""
        self._holdings = holdings
        self._check_entry = check_entry
        self._rounds = Rounds(
            holdings.table.all_files, lambda stored: stored.size < SMALL_BYTES, _SMALL_PER_SWEEP
        )
        # Number of files that the last sweep inspected beyond its budget; the next sweep inspects that many
        # fewer.
        self._overdrawn = 0
        # The stored files still to be hashed in this round, taken from the end of the list.
        self._ahead: list[StoredFile] = []
        self._chunk = 0
        self._verified_in_round: dict[Entry, BitSet] = {}  # the chunks of the history's entries
        self._lock = Lock()

    def sweep(self, files: int) -> tuple[str, ...]:
        """Inspect the next files, about `files` files in total; return the damage found."""
        stored_files = self._rounds.turn()
        damaged: list[str] = []
        files -= self._overdrawn
        while files > 0 and (stored := next(stored_files, None)) is not None:
            files -= 1 if stored.listing is None else len(stored.listing.entries)
            with _noting(damaged, stored):
                if not stored.forgotten:
                    self._holdings.reader.inspect(stored)
                    self._holdings.copies.keep_readable(stored)
        self._overdrawn = max(0, -files)
        return tuple(damaged)

    def scrub(self, budget: int, only_unsure: bool = False) -> Scrubbed:
        """Compare about `budget` bytes, and at least one chunk if there is any, with their manifests."""
        with self._lock:
            length = 0
            damaged: list[str] = []
            unsure = sorted(self._holdings.table.unsure(), key=lambda stored: stored.size)
            for stored in unsure:
                with _noting(damaged, stored):
                    length += self._holdings.reader.verify(stored, budget - length)
                if length >= budget:
                    break
            if length or damaged or only_unsure:
                return Scrubbed(length, tuple(damaged), False)
            if not self._ahead:
                all_files = self._holdings.table.all_files()
                self._ahead = [stored for stored in all_files if stored.kind is not StoredFileKind.USER]
                self._ahead.sort(key=_oldest_entry_last)
                self._verified_in_round = {}
            for _ in range(min(len(self._ahead), _FILES_PER_SCRUB)):
                with _noting(damaged, self._ahead[-1]):
                    for amount in self._resume_file(self._ahead[-1]):
                        length += amount
                        if length >= budget:
                            return Scrubbed(length, tuple(damaged), False)
                self._ahead.pop()
                self._chunk = 0
            return Scrubbed(length, tuple(damaged), not self._ahead)

    def _resume_file(self, stored: StoredFile) -> Iterator[int]:
        """Verify a file's chunks from the saved position on, and yield their lengths."""
        if not self._chunk:
            # Reopen, because a cached descriptor would not see a file that replaced ours.
            self._holdings.files.reopen(stored)
            stored.complained = False
        buffer = memoryview(bytearray(min(stored.chunk_size, max(1, stored.size))))
        while self._chunk < chunk_count(stored.size, stored.chunk_size):
            if stored not in self._holdings.table.stored_files(stored.root):
                return  # dropped or moved meanwhile
            index = self._chunk
            self._chunk += 1
            if stored.entry is not None:
                yield self._verify_entry(stored, stored.entry, index)
                continue
            if not stored.stores(index):
                continue
            view = buffer[: chunk_length(index, stored.size, stored.chunk_size)]
            self._holdings.reader.read_file(stored, index, view)
            if not self._holdings.reader.matches(stored.root, index, view):
                self._holdings.damage.lose(
                    stored, f"{stored.path} is damaged: chunk {index} is not what was signed"
                )
            yield len(view)

    def _verify_entry(self, stored: StoredFile, entry: Entry, index: int) -> int:
        """Verify a chunk of a delta in the history, and return the bytes that were decoded.

        The oldest save needs the same chunk of all later ones, so those are verified with it. Otherwise a
        round would take time that grows with the square of a chain's length.
        """
        if index in self._verified_in_round.get(entry, ()):
            return 0
        hashes = self._holdings.history.hashes_in_chain(entry, index)
        for link, hash_ in hashes.items():
            if self._holdings.manifests.has_chunk(link.root, index, hash_):
                if link not in self._verified_in_round:
                    self._verified_in_round[link] = BitSet(chunk_count(link.size, link.chunk_size))
                self._verified_in_round[link].add(index)
        if index not in self._verified_in_round.get(entry, ()):
            self._check_entry(stored, index)
        return max(1, len(hashes)) * chunk_length(index, entry.size, entry.chunk_size)


def _oldest_entry_last(stored: StoredFile) -> float:
    if stored.entry is None:
        return -math.inf
    return -min((record.attrs.published_at for record in list(stored.records)), default=0)


@contextlib.contextmanager
def _noting(damaged: list[str], stored: StoredFile) -> Iterator[None]:
    """Append the reason to `damaged` if one of the store's own files turns out to be lost.

    Other store errors are ignored: they are reported already, and the next round retries.
    """
    try:
        yield
    except ChunkChanged as problem:
        if stored.kind is not StoredFileKind.USER:
            damaged.append(str(problem))
    except StoreError:
        pass
