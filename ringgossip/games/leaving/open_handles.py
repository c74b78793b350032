"""Keep a user's file reachable after it is renamed or deleted, by an `O_PATH` descriptor (open(2))."""

import os
import resource
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.signature import Signature
from ringgossip.storage.files.disk import open_inside
from ringgossip.storage.files.openers import is_nfs

_SHARE: Final = 4  # Held files may take a quarter of our descriptors; links and stored files need the rest.
_open: set[int] = set()  # the descriptors of all `Held` files of this process


def has_spare_descriptors() -> bool:
    """Return whether a further database and its WAL may be held."""
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return allowed == resource.RLIM_INFINITY or len(_open) + 2 <= allowed // _SHARE


class Held:
    """A file that stays reachable while this object lives. Dropping it may block, to free the space."""

    _fd = -1

    def __init__(self, top: Path, path: Path) -> None:
        self._fd = open_inside(top, path, os.O_PATH | os.O_CLOEXEC)
        _open.add(self._fd)
        self.path = Path(f"/proc/{os.getpid()}/fd/{self._fd}")  # The snapshot helper can open it too.
        self._first = Signature.of(os.fstat(self._fd))
        self.inode = self._first.inode
        self.is_usable = not is_nfs(self._fd) and inode_at(self.path) == self.inode

    def state(self) -> Signature:
        """Return the file's signature, which a rename or a deletion alone does not change."""
        try:
            state = Signature.of(os.fstat(self._fd))
        except OSError:  # A file server may forget a deleted file.
            self.is_usable = False
            return self._first
        return self._first if state.same_file(self._first) else state

    def location(self) -> Path | None:
        """Return where the file is now; None if it was deleted."""
        with suppress(OSError):
            path = self.path.readlink()
            return path if inode_at(path) == self.state().inode else None
        return None

    def __del__(self, close: Callable[[int], None] = os.close, held: set[int] = _open) -> None:
        if self._fd >= 0:
            held.discard(self._fd)
            close(self._fd)


def inode_at(path: Path | str) -> int | None:
    with suppress(OSError):
        return Signature.of(os.stat(path)).inode  # noqa: PTH116
    return None
