"""A batch of deliveries: each gets a staging lane, from which its files are moved into place."""

import errno
import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ringgossip._base.disks import threshold
from ringgossip.errors import StoreError
from ringgossip.folders.writing.adoption import ledger_file, name_ledger
from ringgossip.folders.writing.contents import signature_at
from ringgossip.folders.writing.labels import labelled_entry, put_label
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.new_folders import NewFolders
from ringgossip.folders.writing.order import RACED, Order, SourceChanged, Unsettled
from ringgossip.folders.writing.ownership import Ownership, PathContent, has_commits
from ringgossip.folders.writing.recovery import Recovery
from ringgossip.folders.writing.removing import Remover
from ringgossip.folders.writing.rounds import Rounds
from ringgossip.folders.writing.swapping import back_up, swap_in
from ringgossip.kinds import KINDS
from ringgossip.protocol.catalog.delivered import Content, DeliveredPath
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import ChunkMissing, Signature, Steps, free_bytes, require_inodes
from ringgossip.storage.files.staging import Staging, StagingPaths
from ringgossip.storage.layout import MIN_FREE_BYTES


class DeliveredFile(NamedTuple):
    """The result of `DeliveryBatch.place`."""

    signature: Signature | None
    unsynced: Sequence[Path] = ()  # the folders whose entries have changed


class DeliveryBatch:
    """What the deliveries of one batch share. Methods block, and raise `OSError` or `OperationFailed`."""

    def __init__(
        self,
        *,
        folder: Path,
        data: Path,
        ledger: Ledger,
        ownership: Ownership,
        staging: Staging,
        recovery: Recovery,
        remover: Remover,
    ) -> None:
        self.folder = folder
        self.data = data
        self.ledger = ledger
        self.ownership = ownership
        self._staging = staging
        self._recovery = recovery
        self.remover = remover
        self._taken: dict[str, StagingPaths] = {}  # by the order's path
        self.rounds = Rounds(folder, ledger)
        self.new_folders = NewFolders(folder)
        self.backed_up: list[str] = []  # the paths at which a user's file has made way
        self.failure = ""  # the first path whose copy has failed
        self.has_lost_source = False  # as when the next save has replaced a replica since it was planned
        self.reserve = 0  # bytes that copies must leave free; set with the first lane

    def recovering(self, order: Order, steps: Steps[bool]) -> Steps[bool]:
        """Run the steps of an order, and clear its lane if they fail."""
        try:
            return (yield from steps)
        except BaseException as error:
            if isinstance(error, OSError | StoreError):
                self.failure = self.failure or order.path
            if isinstance(error, SourceChanged | ChunkMissing):
                self.has_lost_source = True
            try:
                if order.path in self._taken:
                    self._recovery.recover([order.path], [self._taken[order.path]])
            except OSError, StoreError:
                self._recovery.is_clean = False
            raise

    def lane(self, order: Order) -> StagingPaths:
        """Return the order's staging paths, which are empty at first."""
        if not self._taken:
            self._recovery.recover_all()
            self._staging.prepare()
            if not self.ledger.entries:
                name_ledger(self.folder, self.data)
            self.reserve = self._reserve()
        if order.path not in self._taken:
            if order.path not in self.ledger.entries:
                is_essential = KINDS[order.source.record.kind].essential
                require_inodes(self.folder, is_essential=is_essential, under_way=len(self._taken))
            self._taken[order.path] = self._staging.lane(len(self._taken))
        return self._taken[order.path]

    def _reserve(self) -> int:
        is_same_disk = self.folder.stat().st_dev == self.data.stat().st_dev
        return threshold(MIN_FREE_BYTES) if is_same_disk else 0

    def require_room(self, size: int) -> None:
        """Raise `OSError` unless `size` more bytes fit. A full disk would leave half a line in the file."""
        if size + self._reserve() > free_bytes(self.folder):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def label(self, file: Path | int, path: str, entry: DeliveredPath) -> None:
        """Label what is about to be the entry of `path`."""
        put_label(file, ledger_file(self.folder, self.data), path, entry)

    def labelled(self, path: str) -> DeliveredPath | None:
        """Return the delivery that the label of `path` names."""
        return labelled_entry(self.folder, path, ledger_file(self.folder, self.data))

    def place(
        self,
        lane: StagingPaths,
        path: str,
        found: PathContent,
        new: Content,
        *,
        is_database: bool,
        is_lines: bool = False,
    ) -> DeliveredFile:
        """Move the staged content to `path`, if that is as it was found, and the old one to the lane."""
        target = self.folder / path
        if (moved := self.new_folders.place(path)) is not None:
            return self._placed(target, moved.staged, new, moved.missing)
        staged = signature_at(lane.new)
        missing = self.ownership.require_unchanged(path, found)
        if missing:
            target.parent.mkdir(parents=True, exist_ok=True)
            self.ownership.require_unchanged(path, found)
        journals = sqlite_files.JOURNAL_SUFFIXES if is_database else ()
        if found.users:
            back_up(target, journals, keep_name=True, is_superseded=found.is_superseded)
            self.backed_up.append(path)
        if found.ours and is_database and has_commits(target):
            raise Unsettled(RACED)  # A commit in WAL mode leaves the signature unchanged.
        if found.ours and found.ours.header and new.header:  # Links have no header.
            self.ownership.note_journal_mode(path)
        # SQLite would apply the journal of the old file to the new one.
        sqlite_files.remove_journals(Path(f"{target}{suffix}") for suffix in journals)
        is_swapped = swap_in(lane, target, found.signature, staged, found.files, is_lines=is_lines)
        if not is_swapped:
            raise Unsettled(RACED)
        self._recovery.return_additions(path, lane)
        return self._placed(target, staged, new, missing)

    def _placed(
        self, target: Path, staged: Signature | None, new: Content, missing: list[str]
    ) -> DeliveredFile:
        unsynced = [target.parent, *((self.folder / made).parent for made in missing)]
        return DeliveredFile(_after_rename(staged, signature_at(target, new.files)), unsynced)

    def conclude(
        self, order: Order, path: str, entry: DeliveredPath, found: PathContent, placed: DeliveredFile
    ) -> Steps[None]:
        """Make a placement durable, store the final entry, and delete what was replaced."""
        entry = entry._replace(signature=placed.signature)
        yield from self.rounds.commit(placed.unsynced, path, entry, durable=False)
        if found.signature is not None and placed.unsynced:
            self.lane(order).clear()
        self.ownership.forget(path)


def _after_rename(staged: Signature | None, placed: Signature | None) -> Signature | None:
    """Return the signature to record. A rename changes the ctime; any other change is a program's write."""
    return placed if placed and staged and placed.same_file(staged) else staged
