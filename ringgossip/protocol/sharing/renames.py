"""Detect renames inside a shared folder by comparing one scan with the next.

A rename keeps a file's size, mtime and inode. A published name that disappears while another name
appears with those three was renamed. Any other disappearance is a deletion, which withdraws nothing.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from ringgossip._base.signature import Signature

_MAX_MISSES: Final = 2  # A scan that races with a rename can miss both names.


@dataclass(slots=True)
class _OldName:
    identity: tuple[int, int, int]
    links: Collection[str]
    misses: int = 0


class Renames:
    """Tracks published files that were renamed, until their old names are withdrawn."""

    def __init__(self) -> None:
        self._old: dict[str, _OldName] = {}
        self.pending: dict[str, str] = {}  # old name -> current name
        self.targets: set[str] = set()  # The new names of the renamed files.

    def disappeared(self, name: str, signature: Signature, links: Collection[str] = ()) -> None:
        """Note that a published name is gone. `links` are other names that the file had before."""
        self._old[name] = _OldName(signature.identity(), links)

    def update(self, found: Mapping[str, Signature]) -> None:
        """Follow each old name to its file in this scan, also through several renames."""
        names: dict[tuple[int, int, int], list[str]] = {}
        for name, signature in found.items() if self._old else ():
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
