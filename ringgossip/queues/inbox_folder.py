"""The folder of an inbox: its staging paths, its disk, and what a program has taken. Methods block."""

import os
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base import disks
from ringgossip._base.descriptors import open_fd
from ringgossip._base.signature import Signature
from ringgossip.content.chunks import hash_bytes
from ringgossip.queues.ledgers import InboxLedger
from ringgossip.storage.files.disk import rename_if_free, sync_folder
from ringgossip.storage.files.group_sync import GroupSync
from ringgossip.storage.files.staging import Staging
from ringgossip.storage.layout import MIN_FREE_BYTES

_XATTR: Final = "user.ringgossip.inbox"


class InboxFolder:
    """The folder of one rule. Methods raise `OSError` or `StoreError`."""

    def __init__(self, folder: Path, ledger: InboxLedger, node: str) -> None:
        self.folder = folder
        self._ledger = ledger
        name = f"{ledger.file.stem}-{hash_bytes(os.fsencode(folder))[:8].hex()}"
        self._staging = Staging(folder, ledger.file.with_name(f"{name}.db"), f"{node}/{name}")
        self._fact = f"inode {folder!a}"
        self._device: int | None = None  # as of the last `is_intact`

    # --- what programs take -----------------------------------------------------------------------

    def is_intact(self) -> bool:
        """Return whether a file that has vanished since the last call was taken by a program.

        It was not if the volume is no longer mounted, or if the folder was replaced while the peer was down,
        as a container's is. A program may also take the whole folder, so in a run, only its disk counts.
        """
        nearest = next(path for path in (self.folder, *self.folder.parents) if path.exists())
        found = nearest.stat()
        if self._device is not None:
            return found.st_dev == self._device
        return nearest == self.folder and self._ledger.fact(self._fact, self._identity()) == self._identity()

    def _identity(self) -> int:
        """A folder that is made again may get the same inode, but lacks our extended attribute."""
        inode = Signature.of(self.folder.stat()).inode
        with suppress(OSError, AttributeError):  # macOS has no `getxattr`.
            os.getxattr(self.folder, _XATTR)
            return ~inode
        return inode

    def adopt(self) -> None:
        """Take the folder as it is now for ours. Call this once its missing files are accounted for."""
        self._staging.prepare()
        with suppress(OSError, AttributeError):
            os.setxattr(self.folder, _XATTR, b"", os.XATTR_CREATE)
        identity = self._identity()
        if self._ledger.fact(self._fact, identity) != identity:
            sync_folder(self.folder)
            self._ledger.set_fact(self._fact, identity)
        self._device = self.folder.stat().st_dev

    def missing(self, parent: str, names: Collection[str]) -> list[str]:
        """Return those of these names that a subfolder no longer has."""
        present: set[str] = set()
        with suppress(FileNotFoundError, NotADirectoryError):
            present = set(os.listdir(self.folder / parent))  # noqa: PTH208
        # A disk that ignores case may list it under another name.
        absent = (name for name in names if name not in present)
        return [name for name in absent if not os.path.lexists(f"{self.folder}/{parent}/{name}")]

    # --- placing ----------------------------------------------------------------------------------

    def room(self, floor_bytes: int) -> tuple[int, int]:
        """Return the bytes that fit above the floor, and all that are free.

        A volume that is smaller than the floor, such as `/dev/shm` in a container, keeps half of its space.
        """
        usage = disks.usage(self.folder)
        floor = max(floor_bytes, disks.threshold(MIN_FREE_BYTES))
        if usage.total <= floor:
            floor = usage.total // 2
        return usage.free - floor, usage.free

    def staged(self, lane: int) -> Path:
        return self._staging.lane(lane).new

    def sync_staged(self, paths: list[Path]) -> None:
        """Make staged files durable, with their names. The folders among them come last."""
        top = self.staged(0).parent
        group = GroupSync(top, len(paths))
        for step in (group.sync,) if group.is_shared else (group.begin, group.sync):
            for path in (*paths, top):
                with open_fd(path, os.O_RDONLY | os.O_CLOEXEC) as fd:
                    step(fd)

    def place(self, lane: int, path: str) -> bool:
        """Rename what is staged into the folder; return False if any of it is still staged."""
        target = self.folder / path
        try:
            return _move(self.staged(lane), target)
        except FileNotFoundError:
            target.parent.mkdir(parents=True, exist_ok=True)
            return _move(self.staged(lane), target)

    def sync_placed(self, paths: Iterable[str]) -> None:
        """Make the renames durable. After a power failure, a missing file would pass for taken."""
        parents = {Path(parent) for parent in {path.rpartition("/")[0] for path in paths}}
        for folder in parents.union(*(parent.parents for parent in parents)):
            with suppress(FileNotFoundError):
                sync_folder(self.folder / folder)

    def staged_lanes(self) -> dict[int, Path]:
        """Return what is staged and was not placed, also by an earlier process."""
        staged = (lane.new for lane in self._staging.used() if os.path.lexists(lane.new))
        return {
            int(found[1]): path for path in staged if (found := re.search(r"\.([0-9]+)\.tmp$", path.name))
        }

    def clear_staged(self) -> None:
        for lane in self._staging.used():
            lane.clear()


def _move(source: Path, target: Path) -> bool:
    """If a folder is there already, move the children of `source` into it."""
    if rename_if_free(source, target):
        return True
    if not (source.is_dir() and target.is_dir()):
        return False
    if not all([_move(child, target / child.name) for child in sorted(source.iterdir())]):  # noqa: C419
        return False
    sync_folder(target)
    source.rmdir()
    return True
