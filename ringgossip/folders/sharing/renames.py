"""Detect renames inside a shared folder by comparing one scan with the next.

After `mv new.pt best.pt`, the peer publishes `best.pt` and should withdraw `new.pt`. After `rm new.pt`, it
must withdraw nothing. A rename keeps a file's size, mtime and inode, which together are its *identity*. So a
published name was renamed if it disappears while another name appears with the same identity.

A file of self-play games (a database or JSON Lines) is written until just before its rename, so its size and
mtime differ between the scans. For those files, `InodeRenames` compares only inodes.
"""

from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from heapq import nsmallest
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.content.descent import descent
from ringgossip.content.record import Record
from ringgossip.protocol.catalog.drafts import has_earlier_epoch

_MAX_MISSES: Final = 2  # A scan that races with a rename can miss both names.
_MAX_EARLIER: Final = 8  # per name: how many files are remembered besides the last one that had the name
_NO_FILE: Final = (-1, 0, 0)  # an identity that matches no file
_INODE_INDEX: Final = -1  # in an identity


@dataclass(slots=True)
class _OldName:
    """The file that a name had when the name disappeared."""

    identity: tuple[int, int, int]  # size, mtime, inode
    links: Collection[str]  # Names that the file had already, and which therefore show no rename.
    misses: int = 0  # scans in a row that found the file under no new name


class Renames:
    """Tracks published files that were renamed, until their old names are withdrawn."""

    def __init__(self) -> None:
        self._old: dict[str, _OldName] = {}
        self.pending: dict[str, str] = {}  # old name -> current name
        self.targets: set[str] = set()  # The new names of the renamed files.

    @property
    def is_following(self) -> bool:
        """Whether we still search for the file of an old name, or wait for the caller to `forget` one."""
        return bool(self._old)

    def disappeared(self, name: str, signature: Signature, links: Collection[str] = ()) -> None:
        """Note that a published name is gone. `links` are other names that the file had before."""
        self._old[name] = _OldName(signature.identity(), links)

    def update(self, found: Mapping[str, Signature], publishing: Container[str] = ()) -> None:
        """Set `pending` and `targets` by finding each old name's file in this scan, also if renamed twice.

        A file that is missing from more than `_MAX_MISSES` scans in a row is taken as deleted. Scans are not
        counted while the old name is in `publishing`: once its version exists, the caller may find a copy of
        the file by that version's content.
        """
        names: dict[tuple[int, int, int], list[str]] = {}
        if self._old:
            for name, signature in found.items():
                names.setdefault(signature.identity(), []).append(name)
        self.pending = {}
        for name, old in list(self._old.items()):
            current = next((new for new in names.get(old.identity, ()) if new not in old.links), None)
            old.misses = old.misses + 1 if current is None and name not in publishing else 0
            if self._is_back(old, found.get(name)) or old.misses > _MAX_MISSES:
                del self._old[name]
            elif current is not None:
                self.pending[name] = current
        self.targets = set(self.pending.values())

    def _is_back(self, old: _OldName, now_there: Signature | None) -> bool:
        """Return whether an old name has a file again, whose version makes a withdrawal unnecessary."""
        return now_there is not None

    def forget(self, name: str) -> None:
        """Stop following an old name."""
        del self._old[name]


# --- files of games -------------------------------------------------------------------------------


class InodeRenames(Renames):
    """Follows files that are written until their rename. A match is only a candidate: inodes are reused.

    A program may rotate `games.jsonl` like a log: it moves the file to `1.jsonl` and begins a new one. If it
    moves that to `2.jsonl` before we have published it, our version of `games.jsonl` is still of the first
    file. So `pending` proposes `2.jsonl`, and then `1.jsonl` once the caller has used `rule_out`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._inodes: dict[str, int] = {}  # by name
        self._names: dict[int, tuple[str, ...]] = {}  # by inode
        self._earlier: dict[str, list[_OldName]] = {}  # by old name: further candidates, the oldest first

    def disappeared(self, name: str, signature: Signature, links: Collection[str] = ()) -> None:
        """Note that a name has lost its file. `links` are other names that the file had before."""
        if name in self._old:
            self._earlier[name] = [*self._earlier.get(name, ()), self._old[name]][-_MAX_EARLIER:]
        super().disappeared(name, signature, links)

    def rule_out(self, name: str) -> None:
        """Note that an old name was not published from its candidate, and try the file that it had before."""
        earlier = self._earlier.get(name)
        self._old[name] = earlier.pop() if earlier else _OldName(_NO_FILE, links=())
        self.pending.pop(name, None)

    def _is_back(self, old: _OldName, now_there: Signature | None) -> bool:
        """Return whether an old name has its own file again.

        Another file under that name is not enough. After a rotation, the new `games.jsonl` may stay empty,
        and then never replaces the published version.
        """
        return now_there is not None and now_there.identity() == old.identity

    def had_inode(self, name: str, inode: int) -> None:
        """Note a name's inode, with which the next scan is compared."""
        self._forget_inode(name)
        self._inodes[name] = inode
        self._names[inode] = (*self._names.get(inode, ()), name)

    def _forget_inode(self, name: str) -> None:
        inode = self._inodes.pop(name, None)
        if inode is not None and (
            others := tuple(other for other in self._names.pop(inode) if other != name)
        ):
            self._names[inode] = others

    def _inode_signature(self, name: str) -> Signature:
        """Return a signature with only the inode, so that size and times do not affect a comparison."""
        return Signature(size=0, mtime=0, ctime=0, inode=self._inodes[name])

    def forget(self, name: str) -> None:
        """Stop following an old name. It is no longer pending, even before the next scan."""
        super().forget(name)
        self.pending.pop(name, None)
        self._earlier.pop(name, None)

    def without_successor(self) -> list[str]:
        """Return the old names whose files the last scan has not found under another name."""
        return [name for name in self._old if name not in self.pending]

    def copied(self, old: str, new: str) -> None:
        """Treat `old` as renamed to `new`, because it was copied there and then truncated or deleted."""
        if new in self._inodes and old in self._old:
            self._old[old] = _OldName(self._inode_signature(new).identity(), links=())
            self.pending[old] = new

    def scanned(
        self, gone: Iterable[str], inodes: Mapping[str, int], publishing: Container[str] = ()
    ) -> None:
        """Update `pending` from a scan.

        `gone` has the names that disappeared, and `inodes` those that are new or may have another file now.
        For `publishing`, see `update`.
        """
        replaced = (name for name, inode in inodes.items() if self._inodes.get(name, inode) != inode)
        lost = [name for name in (*gone, *replaced) if name in self._inodes]
        for name in lost:
            self.disappeared(name, self._inode_signature(name), links=self._names[self._inodes[name]])
        for name in lost:
            self._forget_inode(name)
        for name, inode in inodes.items():
            self.had_inode(name, inode)
        current_names = (
            name for old in self._old.values() for name in self._names.get(old.identity[_INODE_INDEX], ())
        )
        self.update({name: self._inode_signature(name) for name in current_names}, publishing)
        for name in self._earlier.keys() - self._old.keys():
            if self._earlier[name]:
                self.rule_out(name)  # `update` has dropped the candidate, as after its deletion.
            else:
                del self._earlier[name]


def likely_files(record: Record, files: Mapping[str, Signature], limit: int) -> list[str]:
    """Return up to `limit` files from which `record` may have been published before a rename, best first.

    The file may have grown since, but cannot be older than the version. The oldest such file is the
    likeliest, because the program began the others after it. The closest size breaks a tie.
    """
    possible = (
        (file.mtime, abs(file.size - record.size), name)
        for name, file in files.items()
        if file.mtime >= record.life.modified_ns
        if file.size >= record.size or not record.is_jsonl  # A database may have pages in its WAL.
    )
    return [name for _, _, name in nsmallest(limit, possible)]


def has_earlier_files(record: Record, held: Iterable[Record]) -> bool:
    """Return whether earlier versions of a name may have games that its newest version, `record`, lacks.

    A rename must not withdraw such a name, or those games would lose their copies. `held` has the versions of
    the name that this node stores.
    """
    # Offloaded games were handed to other nodes, to be deleted here.
    if record.life.offloaded or record.life.last_offloaded or record.life.has_offloaded_games:
        return True
    # A new epoch begins when the file is begun again under the same name.
    if has_earlier_epoch(record):
        return True
    # An earlier version that we hold may have games that were deleted since, or lost in a restore.
    return any(descent(earlier, record).may_lack_data for earlier in held)
