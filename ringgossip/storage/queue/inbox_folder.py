"""Put the items of a queue into an inbox, and find those that a program has taken. Methods block."""

import os
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.signature import Signature
from ringgossip.content.batches import Item
from ringgossip.content.chunks import hash_bytes
from ringgossip.errors import StoreError
from ringgossip.storage.delivery.staging import Staging
from ringgossip.storage.files.disk import rename_if_free, set_mtime, sync_folder
from ringgossip.storage.files.group_sync import GroupSync
from ringgossip.storage.queue.batch_files import copy_hashed
from ringgossip.storage.queue.inbox_ledger import InboxLedger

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

    def missing(self, paths: Iterable[str]) -> list[str]:
        """Return those of these paths that are empty."""
        listings: dict[str, set[str]] = {}
        missing = []
        for path in paths:
            parent, _, name = path.rpartition("/")
            if parent not in listings:
                listings[parent] = set()
                with suppress(FileNotFoundError, NotADirectoryError):
                    listings[parent] = set(os.listdir(self.folder / parent))  # noqa: PTH208
            # A disk that ignores case may list it under another name.
            if name not in listings[parent] and not os.path.lexists(self.folder / path):
                missing.append(path)
        return missing

    # --- placing ----------------------------------------------------------------------------------

    def stage(self, lane: int, batch: BinaryIO, item: Item) -> None:
        """Copy an item, which `batch` is positioned at, to its staging path."""
        staged = self._staging.lane(lane).new
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        with os.fdopen(os.open(staged, flags, 0o777 if item.is_executable else 0o666), "wb") as file:
            digest = copy_hashed(batch, item.size, file.write)
        if digest != item.digest:
            raise StoreError("its batch is damaged on this disk")
        set_mtime(staged, item.modified_ns)

    def sync_staged(self, lanes: list[int]) -> None:
        """Make the staged files durable, with their names."""
        paths = [self._staging.lane(lane).new for lane in lanes]
        group = GroupSync(paths[0].parent, len(paths))
        for step in (group.begin, group.sync):
            for path in (*paths, paths[0].parent):
                with open_fd(path, os.O_RDONLY | os.O_CLOEXEC) as fd:
                    step(fd)

    def place(self, lane: int, path: str) -> bool:
        """Rename a staged file into the folder; return False if a file of the user's has that path."""
        target = self.folder / path
        if not target.parent.is_dir():
            target.parent.mkdir(parents=True, exist_ok=True)
        return rename_if_free(self._staging.lane(lane).new, target)

    def sync_placed(self, paths: Iterable[str]) -> None:
        """Make the renames durable. After a power failure, a missing file would pass for taken."""
        for parent in {parent for path in paths for parent in Path(path).parents}:
            with suppress(FileNotFoundError):
                sync_folder(self.folder / parent)

    def staged_lanes(self) -> set[int]:
        """Return the lanes whose files were not placed, also by an earlier process."""
        staged = (lane.new for lane in self._staging.used() if os.path.lexists(lane.new))
        return {int(found[1]) for path in staged if (found := re.search(r"\.([0-9]+)\.tmp$", path.name))}

    def clear_staged(self) -> None:
        for lane in self._staging.used():
            lane.clear()
