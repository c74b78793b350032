"""Empty the staging paths, without losing what programs added to a folder that was moved there.

Such additions move to the folder's next version, and stay at its path when the folder is removed.
"""

import os
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path

from ringgossip._base.paths import exists
from ringgossip.folders.writing.contents import additions, signature_at
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.swapping import is_folder, move_into
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.storage.files.disk import Signature, sync_folder
from ringgossip.storage.files.staging import Staging, StagingPaths


class Recovery:
    """Cleans up after the deliveries of one folder. Methods block, and raise `OSError` or `StoreError`."""

    def __init__(self, *, folder: Path, ledger: Ledger, staging: Staging) -> None:
        self._folder = folder
        self._ledger = ledger
        self._staging = staging
        self.is_clean = False  # whether all staging paths are known to be empty between batches

    def recover_all(self) -> None:
        """Clear all lanes, unless they are known to be empty."""
        if not self.is_clean:
            self.recover(list(self._ledger.entries), self._staging.used())
            self.is_clean = True

    def recover(self, paths: Iterable[str], lanes: Sequence[StagingPaths]) -> None:
        """Clear these lanes after a crash or an error. What is still staged was never placed."""
        staged = {lane.new.lstat().st_ino for lane in lanes if os.path.lexists(lane.new)}
        for path in paths:
            entry = self._ledger.entries.get(path)
            if entry is not None and (entry.displaced or entry.placing in staged):
                self.return_additions(path, chain(*lanes))
                placing = 0 if entry.placing in staged else entry.placing
                entry = self._ledger.entries[path]._replace(placing=placing, displaced=0)
                self._ledger.put(path, entry, durable=True)
        for lane in lanes:
            lane.clear()

    def return_additions(self, path: str, asides: Iterable[Path]) -> None:
        """Move what programs added to a folder back to `path`, if one of `asides` is that folder."""
        entry = self._ledger.entries[path]
        if not entry.displaced:
            return
        for aside in filter(is_folder, asides):
            if Signature.of(aside.lstat()).inode == entry.displaced:
                self._move_additions(path, entry, aside)

    def _move_additions(self, path: str, entry: DeliveredPath, aside: Path) -> None:
        target = self._folder / path
        moved = [move_into(target, aside, name) for name in additions(aside, entry.contents[0].files or ())]
        for parent in {addition.parent for addition in moved}:
            sync_folder(parent)
        if is_folder(target) and not _has_delivered_file(target, entry):
            # Otherwise the additions would be published as a checkpoint, and block the next one.
            self._ledger.put(path, entry._replace(additions=signature_at(target)))


def _has_delivered_file(folder: Path, entry: DeliveredPath) -> bool:
    files = (file for content in entry.contents for file in content.files or () if file.is_file)
    return any(exists(folder / file.path) for file in files)
