"""Account for disk space: what is free, less what was promised and not yet written.

`statvfs` counts what lies on the disk: replicas, snapshots, and of a partial
file the blocks it has. What partial files will still grow by was promised to
them, so nobody else gets it.
"""

import os
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip.storage.disk import NoRoom, free_bytes

_PLENTY: Final = 0.1  # A guess: this share of the disk stays free, or spares go.


def allocated(path: Path) -> int:
    """Return how many bytes of the disk a file, or a folder, takes, 0 if there is none."""
    try:
        found = os.lstat(path)
        length = found.st_blocks * 512
        if stat.S_ISDIR(found.st_mode):
            with os.scandir(path) as entries:
                length += sum(allocated(Path(entry.path)) for entry in entries)
    except OSError:
        return 0
    return length


@dataclass(slots=True)
class Space:
    """Promises of bytes. Thread-safe."""

    folder: Path
    min_free_bytes: int
    _promised: dict[bytes, tuple[int, Path]] = field(default_factory=dict)
    _lock: RLock = field(default_factory=RLock)

    def reserve(
        self, root: bytes, size: int, path: Path, make_room: Callable[[int], bool] | None = None
    ) -> None:
        """Promise `size` bytes to the file at `path`, or raise `NoRoom` with the reason.

        `make_room(bytes)` may delete what nobody needs; True if it did.
        """
        with self._lock:
            # As a rule there is room although nothing is written yet: then no file need be looked at.
            promised = sum([length for length, _ in self._promised.values()])
            if size + promised + self.min_free_bytes <= free_bytes(self.folder):
                self._promised[root] = (size, path)
                return
            while True:
                room = self._room(but=root)
                needed = size - allocated(path)
                if needed <= room:
                    self._promised[root] = (size, path)
                    return
                if make_room is None or not make_room(needed - room):
                    break
        raise NoRoom(
            f"no room for {size} bytes below {self.folder}: {max(0, room)} can be used, "
            f"{self.min_free_bytes} stay free; free some, it is tried again"
        )

    def move(self, root: bytes, path: Path, make_room: Callable[[int], bool] | None = None) -> None:
        """What was promised to a root is for the file at `path` now; raises `NoRoom` as `reserve`."""
        with self._lock:
            size, before = self._promised.get(root, (0, path))
            if before != path:
                self.reserve(root, size, path, make_room)

    def is_plenty(self) -> bool:
        """Tell whether there is room for what only saves work; False if the disk does not tell."""
        try:
            with self._lock:
                whole = os.statvfs(self.folder)
                return self._room(but=b"") >= _PLENTY * whole.f_blocks * whole.f_frsize
        except OSError:
            return False

    def release(self, root: bytes) -> None:
        """Give a promise back, or forget it because the file is complete."""
        with self._lock:
            self._promised.pop(root, None)

    def _room(self, but: bytes) -> int:
        outstanding = sum(
            max(0, size - allocated(path)) for root, (size, path) in self._promised.items() if root != but
        )
        return free_bytes(self.folder) - self.min_free_bytes - outstanding
