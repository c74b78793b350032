"""Compare two of our versions, to find out whether one is the other's file of games under a new name."""

import sqlite3
from collections.abc import Callable, Hashable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.descent import has_fewer_games
from ringgossip.content.kinds.jsonl import SKIPPED_BYTES
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.folders.writing.contents import begins_with
from ringgossip.games.collecting.containment import OtherVersion, missing_game
from ringgossip.games.rules.successors import Comparison
from ringgossip.live.snapshots.samples import Overlap, open_copy, overlap, overlap_of_copies
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.runtime.store import Store

_UNREADABLE: Final = (sqlite3.Error, OSError, OperationFailed, UnicodeError)


def compare(
    before: Record, after: Record, *, file: Path, store: Store, stop: Callable[[], bool]
) -> Comparison:
    """Compare the last version of the old name with a version of the new one, at `file`. Blocks."""
    if before.is_jsonl != after.is_jsonl:
        return Comparison.OTHER_FILE
    try:
        if before.is_jsonl:
            return _compare_lines(before, after, file)
        return _compare_databases(before, after, store, stop)
    except _UNREADABLE:
        return Comparison.OTHER_FILE if has_fewer_games(before, after) else Comparison.UNKNOWN


def fingerprints(record: Record, *, store: Store) -> list[Hashable]:
    """Return what a copy of our version would have too, the most specific first. Blocks.

    Those after the root also fit a copy that has grown. All files of a program may begin with one header
    line, so longer beginnings come before the first line.
    """
    found: list[Hashable] = [(record.root, record.attrs.modified_ns), record.root]
    with suppress(StoreError):
        if not record.is_jsonl:
            return [*found, *store.sample_of(record).oldest_rows()]
        if record.size >= record.chunk_size and (manifest := store.manifest_of(record)) is not None:
            found.append(manifest.chunk_hash(0))  # On a full disk, the bytes have gone with the file.
        lines = bytes(store.read_chunk(record.root, 0)).splitlines()
        found += [hash_bytes(b"".join(lines[:count])) for count in (8, 2, 1)]
    return found


def _start(record: Record) -> int:
    skipped = record.metadata.get(SKIPPED_BYTES)
    return skipped if isinstance(skipped, int) else 0


def _compare_lines(before: Record, after: Record, file: Path) -> Comparison:
    start = _start(after)
    contents = map(Content.of, (before, after))
    if before.size <= after.size and all(begins_with(file, content, start) for content in contents):
        return Comparison.HAS_ALL_GAMES
    return Comparison.OTHER_FILE


def _compare_databases(before: Record, after: Record, store: Store, stop: Callable[[], bool]) -> Comparison:
    new = _whole_file(store, after, stop)
    if not has_fewer_games(before, after):
        with suppress(*_UNREADABLE):  # The old snapshot may be gone, but its sample stays.
            old = _whole_file(store, before, stop)
            if missing_game(old, [OtherVersion(new, is_newer=True)], stop=stop) is None:
                return Comparison.HAS_ALL_GAMES
    match _sampled_overlap(before, new, store):
        case Overlap.NONE:
            return Comparison.OTHER_FILE
        case Overlap.NEWEST:
            return Comparison.CLEANED_UP
        case Overlap.ALL:
            return Comparison.UNKNOWN  # Two databases may differ only in what no sample reads.


def _sampled_overlap(before: Record, new: Path, store: Store) -> Overlap:
    if (old := store.path_of(before)) is not None:
        return overlap_of_copies(old, new)
    with open_copy(new) as database:
        return overlap(database, store.sample_of(before))


def _whole_file(store: Store, record: Record, stop: Callable[[], bool]) -> Path:
    store.expand_delta(record, lambda: not stop())
    path = store.path_of(record)
    if path is None:
        raise StoreError(f"there is no whole snapshot of {record.name}")
    return path
