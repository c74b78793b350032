"""Measure what takes the space in the data folder, and list what is in `damaged/`."""

import contextlib
import stat
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ringgossip.content.record import Record
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.spares import Spares
from ringgossip.storage.index.tables import PartialRow


class Damaged(NamedTuple):
    """One entry of `damaged/`."""

    path: Path
    size: int
    may_be_last: bool  # This may be the last copy of its data: no intact version is known to replace it.


class StoredBytes(NamedTuple):
    """The bytes of a store, by purpose. The user's own files and running downloads are left out."""

    own_bytes: int  # what this node wants or has published
    backup_bytes: int  # what it holds only for other nodes
    reserve_bytes: int  # what goes first when room is needed


def _received_bytes(row: PartialRow) -> int:
    """An interrupted download is a sparse file."""
    return min(row.record.size, int.from_bytes(row.have, "big").bit_count() * row.record.chunk_size)


def stored_bytes(holdings: Holdings, spares: Spares, is_backup: Callable[[Record], bool]) -> StoredBytes:
    """Add up the sizes in the table of stored files, without I/O. Blocks that files share count for each."""
    bases = {stored for stored_files in holdings.table.previous_files().values() for stored in stored_files}
    own = backup = 0
    reserve = sum(_received_bytes(idle.row) for idle in spares.idle()) + holdings.history.sent_bytes()
    reserve += holdings.frames.size
    for stored in holdings.table.all_files():
        if stored in bases:
            reserve += _stored_bytes(stored)
        elif stored.records and all(map(is_backup, list(stored.records))):
            backup += _stored_bytes(stored)
        else:
            own += _stored_bytes(stored)
    return StoredBytes(own, backup, reserve)


def _stored_bytes(stored: StoredFile) -> int:
    if stored.kind in (StoredFileKind.USER, StoredFileKind.PREFIX):
        return 0
    if stored.entry is not None:
        return stored.entry.length
    if stored.gaps is not None:
        return stored.size - stored.gaps.chunks.bit_count() * stored.chunk_size
    return stored.size if stored.own is None else min(stored.size, stored.own.count * stored.chunk_size)


def usage(data: Path) -> dict[str, int]:
    """Return the bytes on disk of each folder, with `replicas/` by kind, largest first.

    Hard links count once. Blocks that files share through reflinks count for each.
    """
    seen: set[tuple[int, int]] = set()
    found = {"other files": 0}
    for top in sorted(_children(data), key=lambda path: path.name != "replicas"):
        for path in _children(top) if top.name == "replicas" else [top]:
            name = f"{path.relative_to(data)}/" if path.is_dir() else "other files"
            found[name] = found.get(name, 0) + _size(path, seen)
    return dict(sorted(found.items(), key=lambda each: -each[1]))


def damaged(data: Path) -> list[Damaged]:
    """Return what is in `damaged/`. The names are those of `Layout.set_aside`."""
    found = []
    for path in sorted(_children(data / "damaged")):
        is_copy = path.name.startswith(("replicas-", "snapshots-", "published-", "partial-"))
        # A name this long may have been truncated, losing the prefix that marks a copy.
        is_truncated = len(path.name.encode(errors="replace")) > 190
        may_be_last = (is_copy or is_truncated) and not path.name.endswith("@0")
        found.append(Damaged(path, _size(path, set()), may_be_last))
    return found


def _children(folder: Path) -> list[Path]:
    with contextlib.suppress(OSError):
        return list(folder.iterdir())
    return []


def _size(top: Path, seen: set[tuple[int, int]]) -> int:
    total, pending = 0, [top]
    while pending:
        path = pending.pop()
        with contextlib.suppress(OSError):  # Files come and go meanwhile.
            status = path.lstat()
            if stat.S_ISDIR(status.st_mode):
                pending += _children(path)
            elif (status.st_dev, status.st_ino) not in seen:
                total += 512 * status.st_blocks
                if status.st_nlink > 1:
                    seen.add((status.st_dev, status.st_ino))
    return total
