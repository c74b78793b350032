"""Compare two of our versions, to find out whether one is the other's file of games under a new name."""

import os
import sqlite3
from collections.abc import Callable, Container, Sequence
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip.collecting.containment import Version, missing_game
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.descent import has_fewer_games
from ringgossip.content.kinds.jsonl import SKIPPED_BYTES
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.delivery.contents import begins_with
from ringgossip.storage.snapshots.samples import Overlap, open_copy, overlap, overlap_of_copies
from ringgossip.storage.store import Store

_UNREADABLE: Final = (sqlite3.Error, OSError, OperationFailed, UnicodeError)


class Verdict(Enum):
    """What the file under the new name is."""

    OTHER_FILE = auto()
    HAS_ALL_GAMES = auto()  # Each game was compared.
    CLEANED_UP = auto()  # the same database, less old games that its program deleted
    UNKNOWN = auto()


def compare(
    before: Record, after: Record, *, folder: Path, store: Store, stop: Callable[[], bool]
) -> Verdict:
    """Compare the last version of the old name with a version of the new one. Blocks."""
    if before.root == after.root:
        return Verdict.HAS_ALL_GAMES
    if before.is_jsonl != after.is_jsonl:
        return Verdict.OTHER_FILE
    try:
        if before.is_jsonl:
            return _compare_lines(before, after, folder / after.name)
        return _compare_databases(before, after, store, stop)
    except _UNREADABLE:
        return Verdict.OTHER_FILE if has_fewer_games(before, after) else Verdict.UNKNOWN


def find_lines(
    record: Record, names: Sequence[str], *, unpublished: Container[str], folder: Path, store: Store
) -> str | None:
    """Return the first of these files that begins with a version of JSON Lines. Blocks."""
    manifest = None
    with suppress(StoreError):
        manifest = store.manifest_of(record)
    start = _start(record)
    for name in names if manifest else names[:1]:  # Without the manifest, each try reads a whole file.
        with suppress(*_UNREADABLE):
            if name in unpublished and not store.has_lines(folder / name, name):
                continue  # Closing a database would drop the locks of a program that embeds this peer.
            may_match = manifest is None or _has_first_chunk(folder / name, manifest, start)
            if may_match and begins_with(folder / name, Content.of(record), start):
                return name
    return None


def _has_first_chunk(file: Path, manifest: Manifest, start: int) -> bool:
    with open_fd(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY) as fd:
        chunk = os.pread(fd, min(manifest.size, manifest.chunk_size), start)
    return hash_bytes(chunk) == manifest.chunk_hash(0)


def _start(record: Record) -> int:
    skipped = record.metadata.get(SKIPPED_BYTES)
    return skipped if isinstance(skipped, int) else 0


def _compare_lines(before: Record, after: Record, file: Path) -> Verdict:
    start = _start(after)
    contents = map(Content.of, (before, after))
    if before.size <= after.size and all(begins_with(file, content, start) for content in contents):
        return Verdict.HAS_ALL_GAMES
    return Verdict.OTHER_FILE


def _compare_databases(before: Record, after: Record, store: Store, stop: Callable[[], bool]) -> Verdict:
    new = _whole_file(store, after, stop)
    if not has_fewer_games(before, after):
        with suppress(*_UNREADABLE):  # The old snapshot may be gone, but its sample stays.
            old = _whole_file(store, before, stop)
            if missing_game(old, [Version(new, is_newer=True)], stop=stop) is None:
                return Verdict.HAS_ALL_GAMES
    match _sampled_overlap(before, new, store):
        case Overlap.NONE:
            return Verdict.OTHER_FILE
        case Overlap.NEWEST:
            return Verdict.CLEANED_UP
        case Overlap.ALL:
            return Verdict.UNKNOWN  # Two databases may differ only in what no sample reads.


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
