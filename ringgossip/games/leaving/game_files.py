"""Tell files of games apart by their inodes. Their sizes and times change until just before a rename."""

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ringgossip.config import ShareFolder
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.folders.sharing.selection import shared_names
from ringgossip.runtime.store import Store


class Inodes:
    """The files that the scans of one entry have found."""

    def __init__(self) -> None:
        self._by_name: dict[str, int] = {}
        self._names: dict[int | None, tuple[str, ...]] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._by_name

    def of(self, name: str) -> int | None:
        return self._by_name.get(name)

    def names_of(self, inode: int | None) -> tuple[str, ...]:
        return self._names.get(inode, ())

    def update(self, found: Mapping[str, int], gone: Iterable[str]) -> list[str]:
        """Apply a scan; return the names that no longer have the files that they had."""
        replaced = (name for name, inode in found.items() if self._by_name.get(name, inode) != inode)
        lost = [name for name in dict.fromkeys((*gone, *replaced)) if name in self]
        for name in lost:
            inode = self._by_name.pop(name)
            if others := tuple(other for other in self._names.pop(inode) if other != name):
                self._names[inode] = others
        for name, inode in found.items():
            if name not in self:
                self._by_name[name] = inode
                self._names[inode] = (*self.names_of(inode), name)
        return lost


def inodes_in(folder: Path, names: Iterable[str]) -> dict[str, int]:
    """Return the inodes of those files that exist. Blocks."""
    inodes = {}
    for name in names:
        with suppress(OSError):
            inodes[name] = os.lstat(f"{folder}/{name}").st_ino
    return inodes


class Loss(NamedTuple):
    """A version whose file is no longer shared under its name."""

    record: Record
    inode: int | None  # of that file, if it is known
    is_in_place: bool = False  # Only the settings have changed.


def loss_of(record: Record, *, shares: Sequence[ShareFolder], store: Store) -> Loss | None:
    """Return how our version has lost its file; None if it has not, or that is unknown. Blocks."""
    try:
        source = store.source_of(record.kind, record.name)
    except StoreError:
        return None
    if source is None or not source.endswith(f"/{record.name}"):
        return None  # The user has chosen this name, with `publish --name` or `as:`.
    try:
        state = Path(source).stat()
    except FileNotFoundError, NotADirectoryError:
        return Loss(record, store.source_inode(record))
    except OSError:
        return None
    if record.name not in shared_names(shares, record.kind, Path(source)):
        return Loss(record, state.st_ino, is_in_place=True)
    inode = store.source_inode(record)
    is_truncated = state.st_size < (record.size if record.is_jsonl else 1)
    return Loss(record, inode) if is_truncated or inode != state.st_ino else None
