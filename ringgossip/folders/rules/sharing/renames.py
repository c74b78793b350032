"""Detect renames inside a shared folder by comparing one scan with the next.

After `mv new.pt best.pt`, the peer publishes `best.pt` and should withdraw `new.pt`. After `rm new.pt`, it
must withdraw nothing. A rename keeps a file's size, mtime and inode. So a published name was renamed if it
disappears while another name appears with the same three.

A file of games is written until just before its rename, so its size and mtime differ: see `successors.py`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from ringgossip._base.signature import Signature

_MAX_MISSES: Final = 2  # A scan that races with a rename can miss both names.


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

    def update(self, found: Mapping[str, Signature]) -> None:
        """Set `pending` and `targets` by finding each old name's file in this scan, also if renamed twice.

        A file that is missing from more than `_MAX_MISSES` scans in a row is taken as deleted.
        """
        names: dict[tuple[int, int, int], list[str]] = {}
        if self._old:
            for name, signature in found.items():
                names.setdefault(signature.identity(), []).append(name)
        self.pending = {}
        for name, old in list(self._old.items()):
            current = next((new for new in names.get(old.identity, ()) if new not in old.links), None)
            old.misses = old.misses + 1 if current is None else 0
            if name in found or old.misses > _MAX_MISSES:
                del self._old[name]
            elif current is not None:
                self.pending[name] = current
        self.targets = set(self.pending.values())

    def forget(self, name: str) -> None:
        """Stop following an old name."""
        del self._old[name]
