"""Remember what programs took from an inbox or deleted from a mirror, so that it is not delivered again."""

import os
from pathlib import Path

from ringgossip._base.paths import exists
from ringgossip.content.record import Record
from ringgossip.folders.writing.contents import signature_at
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.ownership import Ownership
from ringgossip.folders.writing.removing import Remover
from ringgossip.protocol.catalog.delivered import DeliveredPath


class ConsumedPaths:
    """The paths of one folder that programs have taken over. Methods block."""

    def __init__(self, *, folder: Path, ledger: Ledger, ownership: Ownership, remover: Remover) -> None:
        self._folder = folder
        self._ledger = ledger
        self._ownership = ownership
        self._remover = remover

    def note_taken(self, path: str) -> bool:
        """Return whether a program has just moved, changed or deleted a delivery, and remember that."""
        entry = self._ledger.entries.get(path)
        if entry is None or not entry.contents or not (entry.signature or entry.placing):
            return False
        if self._ownership.inspect(path).ours in entry.contents:
            return False
        self._ledger.put(path, entry.after_taking(entry.contents[-1].root))
        return True

    def note_deleted(self, path: str, mirrored: bool) -> bool:
        """Return whether `path` stays away: it is `mirrored`, and a program deleted it while we watched."""
        entry = self._ledger.entries.get(path)
        if entry is None or entry.signature is None:
            return False
        is_away = False
        if not mirrored:
            self._ownership.witnessed.pop(path, None)
        elif self._ownership.is_whole(path):
            self._ownership.witness(path)
        else:
            is_away = entry.is_away or self._was_deleted(path)
        self._ledger.put(path, entry._replace(is_away=is_away))
        return is_away

    def _was_deleted(self, path: str) -> bool:
        # No program has rotated its checkpoints if the folder itself is gone, or is another one.
        if not exists(self._folder) or self._ownership.witnessed.get(path) != self._folder.stat().st_ino:
            return False
        return self._ownership.owns(path) or not os.path.lexists(self._folder / path)

    def leave(self, path: str, record: Record, once: bool) -> None:
        """Remember that the user's own file at `path` is this version. It is watched, but is not ours."""
        before = self._ledger.entries.get(path, DeliveredPath(record.key))
        entry = DeliveredPath.of(record)
        if not before.is_of(record.kind, record.name):
            return
        if once:
            self._ledger.put(path, entry._replace(taken=before.taken).after_taking(entry.root))
        elif signature := signature_at(self._folder / path):
            for sidecar in self._ledger.entries.sidecars(path):
                self._remover.remove_one(sidecar)
            self._ledger.put(path, entry._replace(signature=signature))
            self._ownership.witness(path)
        self._ownership.forget(path)
