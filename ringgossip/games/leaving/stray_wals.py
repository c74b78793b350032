"""Find the newest games of a database that was renamed within its shared folder while it was open.

Its writer goes on with the WAL of the old name, and does not checkpoint that when it closes. A new database
of the old name deletes it. So this *stray* WAL is held, and read with the renamed file for as long as nothing
else can have written to either.

An empty WAL is not deleted: the next database takes it over, and deletes it when it closes. Only the salts
in its header show whose frames a WAL has, so a deleted one must have those that were seen while it was ours.

Sources: SQLite, "How To Corrupt An SQLite Database File", on unlinking or renaming a database in use, and
"Database File Format", on the WAL header.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.descriptors import open_fd
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.games.leaving.open_handles import Held
from ringgossip.storage.files.disk import bypass_cache, read_bytes

_MAX_PAIRS: Final = 16  # Each takes two descriptors, and may keep the space of a deleted WAL.
_SALTS: Final = slice(16, 24)


class HeldWal(Held):
    """A WAL, with the salts that it had when no other database can have written to it."""

    def __init__(self, top: Path, path: Path) -> None:
        super().__init__(top, path)
        self.own_salts = self.salts()
        self.is_detached = False  # It was deleted with those salts, so only its own writer can reach it.

    def salts(self) -> bytes:
        """Return the salts that it has now; none if it is empty. SQLite has no lock on a WAL to drop."""
        with suppress(OSError), open_fd(self.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
            bypass_cache(fd)
            return read_bytes(fd, _SALTS.stop, 0)[_SALTS]
        return b""


@dataclass(slots=True)
class _Pair:
    main: Held
    wal: HeldWal
    main_mtime: int  # at the last scan


class StrayWals:
    """The renamed databases of one `share:` entry, each with the WAL that it has left behind."""

    def __init__(self) -> None:
        self._pairs: dict[int, _Pair] = {}  # by the database's inode
        self.by_name: dict[str, HeldWal] = {}  # the WALs that are newer than their databases
        self.names: list[str] = []  # of all these databases. A write to a stray WAL has no event of theirs.

    def renamed(self, main: Held, wal: HeldWal, before: Signature) -> None:
        """Note the rename of a database, which the scan before had found as `before`. Blocks."""
        was_closed = wal.location() is None and not _is_ahead(wal, main)
        if not was_closed:
            put_newest(self._pairs, main.state().inode, _Pair(main, wal, before.mtime), _MAX_PAIRS)

    def scanned(self, top: Path, found: dict[str, Signature]) -> None:
        """Add each stray WAL to the signature of its database in `found`. Blocks."""
        by_name, names = {}, []
        for inode, pair in list(self._pairs.items()):
            path = pair.main.location()
            if path is None or not path.is_relative_to(top) or not _is_stray(pair, path):
                del self._pairs[inode]
                continue
            pair.main_mtime = pair.main.state().mtime
            name = str(path.relative_to(top))
            names.append(name)
            if name in found and _is_ahead(pair.wal, pair.main):
                found[name] = found[name].with_wal(pair.wal.state())
                by_name[name] = pair.wal
        for name in sorted(by_name.keys() - self.by_name.keys()):
            log.warning(
                "%s was renamed without its -wal file, so it may lack its last games. They are published "
                "from that file; next time, close the database first",
                top / name,
            )
        self.by_name, self.names = by_name, names

    def close(self) -> None:
        """Release all files."""
        self._pairs, self.by_name = {}, {}


def has_lost_wal(main: Held, wal: Held) -> bool:
    """Return whether the WAL may have commits that SQLite would not find beside the main file."""
    if not wal.state().size:
        return False
    if wal.location() is not None:
        return wal.location() != Path(f"{main.location()}-wal")
    return wal.state().mtime > main.state().mtime  # SQLite checkpoints before it deletes a WAL.


def can_be_read_with(main: Held, wal: HeldWal, before: Signature) -> bool:
    """Return whether a lost WAL still belongs to a database, which the last scan had found as `before`."""
    return _is_ahead(wal, main) and _is_stray(_Pair(main, wal, before.mtime), main.location() or main.path)


def _is_stray(pair: _Pair, database: Path) -> bool:
    """Return whether the WAL still belongs to this database, and SQLite would not find it."""
    if pair.main.state().mtime < pair.main_mtime:
        return False  # A backup was copied over it.
    if _has_bytes(f"{database}-wal"):
        return False  # The WAL has followed, or a second writer has its own.
    is_ours = _is_still_ours(pair.wal)
    if not is_ours and _is_ahead(pair.wal, pair.main):
        log.info("%s is published without the -wal file of its old name, which may be another's", database)
    return is_ours


def _is_still_ours(wal: HeldWal) -> bool:
    """Return whether no other database can have written to a WAL, and note what shows that next time."""
    if wal.is_detached:
        return True
    salts = wal.salts()
    if (location := wal.location()) is not None:
        if _has_bytes(str(location).removesuffix("-wal")):
            return False  # Another database of the old name would take the WAL for its own.
        wal.own_salts = salts
        return True
    wal.is_detached = bool(salts) and wal.own_salts == wal.salts()
    return wal.is_detached


def _is_ahead(wal: Held, main: Held) -> bool:
    """A later write to the database was a checkpoint, or is another program's."""
    lead = wal.state().mtime - main.state().mtime
    return wal.state().size > 0 and (lead > 0 or (lead == 0 and wal.location() is not None))


def _has_bytes(path: str) -> bool:
    with suppress(OSError):
        return Path(path).stat().st_size > 0
    return False
