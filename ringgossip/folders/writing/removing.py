"""Remove deliveries. A path that is not ours is only forgotten."""

import contextlib
from collections import deque
from pathlib import Path, PurePosixPath

from ringgossip._base.folder_markers import marked_folder, marker_of
from ringgossip.content.record import ArtifactKey
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.order import Blocked
from ringgossip.folders.writing.ownership import Ownership, has_commits, occupied
from ringgossip.folders.writing.recovery import Recovery
from ringgossip.folders.writing.swapping import displace
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath
from ringgossip.protocol.catalog.version_choice import outranks
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import Signature, sync_folder
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.staging import Staging


class Remover:
    """The removals from one folder. Methods block, and raise `OSError` or `OperationFailed`."""

    def __init__(
        self, *, folder: Path, ledger: Ledger, ownership: Ownership, staging: Staging, recovery: Recovery
    ) -> None:
        self._folder = folder
        self._ledger = ledger
        self._ownership = ownership
        self._staging = staging
        self._recovery = recovery
        self.ousted: deque[ArtifactKey] = deque()  # what lost its path to a model; the caller empties it

    def claim(self, path: str, kind: str) -> None:
        """Remove what other kinds have at, above or below `path`, if `kind` outranks them."""
        for other in self._ownership.in_the_way(path):
            if (entry := self._ledger.entries.get(other)) is None:
                continue
            if outranks(kind, entry.key.kind):
                self.remove(other)
                self.ousted.append(entry.key)
            elif outranks(entry.key.kind, kind):
                raise Blocked(occupied(entry))

    def remove(self, path: str) -> bool:
        """Forget `path` and its sidecars, and delete those that are ours; return whether `path` was."""
        self._recovery.recover_all()
        try:
            self._ownership.require_own_parents(path)
        except Blocked:
            for unreachable in (*self._ledger.entries.sidecars(path), path):
                self._ledger.forget(unreachable)
            return False
        for sidecar in self._ledger.entries.sidecars(path):
            self.remove_one(sidecar)
        was_delivered = path in self._ledger.entries and self._ledger.entries[path].contents
        removed = self.remove_one(path)
        with contextlib.suppress(OSError):  # Stops at the first folder that is not empty.
            for parent in PurePosixPath(path).parents[:-1] if was_delivered else ():
                if marker_of(str(parent)) in self._ledger.entries:
                    break  # Its author has that folder too.
                (self._folder / parent).rmdir()
        return removed

    def is_link_target(self, path: str) -> bool:
        """Return whether a delivery is needed by a user's symlink that we have kept in place of a model.

        The trainer points `best.pth` at `v2.pth`, and deletes `v1.pth`. Here, the symlink is replaced
        later, and a player must be able to open it meanwhile.
        """
        entries = self._ledger.entries
        if path not in entries or not entries[path].contents:
            return False
        kept = (self._folder / other for other in entries.users_models())
        links = (link for link in kept if link.is_symlink() and link.exists())
        return any(link.resolve().is_relative_to((self._folder / path).resolve()) for link in links)

    def remove_one(self, path: str) -> bool:
        """Like `remove`, without its sidecars and its empty parents."""
        entry = self._ledger.entries.get(path)
        signature, ours, _ = self._ownership.inspect(path)
        if entry is None:
            return False
        if ours is not None and not entry.contents:
            return False  # Our files are gone from this folder. What is left, programs have added.
        is_deleted = False
        if signature is not None and ours is not None:
            is_deleted = bool(marked_folder(path)) or self._delete(path, signature, ours)
        left = self._ledger.entries[path].additions
        if is_deleted and left:
            self._ledger.put(path, DeliveredPath(entry.key, additions=left))
        else:
            self._ledger.forget(path)
        self._ownership.forget(path)
        self._ownership.witnessed.pop(path, None)
        return is_deleted

    def _delete(self, path: str, signature: Signature, ours: Content) -> bool:
        """Delete our content; return False if a program wrote to it, perhaps while it was hashed."""
        self._staging.choose()
        target = self._folder / path
        aside = self._staging.lane(0).old
        if ours.files is not None:
            intent = self._ledger.entries[path]._replace(displaced=signature.inode, contents=(ours,))
            self._ledger.put(path, intent, durable=True)
        is_database = bool(ours.header)
        if is_database and has_commits(target):
            return False
        is_lines = self._ledger.entries[path].key.kind == "games" and not is_database
        is_displaced = displace(target, signature, aside, ours.files, is_lines=is_lines)
        if not is_displaced:
            return False
        was_clean = self._recovery.is_clean
        self._recovery.is_clean = False  # in case one of the next steps fails
        self._recovery.return_additions(path, [aside])
        if is_database:
            sqlite_files.remove_journals(sqlite_files.journals_of(target))
        sync_folder(target.parent)
        remove_all(aside)
        self._recovery.is_clean = was_clean
        return True
