"""Let a slow node finish a checkpoint that later ones replace during its download.

A trainer writes `step-100.pth`, `step-200.pth` and so on. Under `newest: N` or in a mirror, each expires by
count when later ones replace it. An expiry normally cancels the download. So a node that downloads more
slowly than the trainer writes would never get any.

Therefore one expired save per series may finish, for as long as its downloads progress. The guard makes the
sources keep those files during the download, and this node until it has a newer checkpoint.

The same holds, separately, for the backup of the files that this node skips.
"""

from collections.abc import Callable
from typing import Final, cast

from ringgossip.checkpoints.rules.copies.last_checkpoint import LastCheckpoints
from ringgossip.checkpoints.rules.copies.turns import Turns
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import Members
from ringgossip.content.sidecars import is_bundle
from ringgossip.content.steps import numbered_folders
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.download.transfer import Transfer

_CHECK_INTERVAL: Final = 5.0  # seconds between checks that the downloads still progress


class ExpiredDownloads:
    """The state machine for the downloads that outlive their artifact's expiry."""

    def __init__(
        self,
        catalog: Catalog,
        transfer: Transfer,
        last_checkpoints: LastCheckpoints,
        last_backups: LastCheckpoints,
        save_of: Callable[[Record], Members],
    ) -> None:
        self._save_of = save_of
        self._catalog = catalog
        self._transfer = transfer
        self._turns = cast("Turns", transfer.turns)
        self._last_checkpoints = last_checkpoints
        self._last_backups = last_backups
        self._finishing: dict[Record, None] = {}  # expired versions whose downloads may finish
        self._due = NEVER

    def on_artifact_ended(self, key: ArtifactKey, now: float) -> Out:
        """Stop the download of an artifact that is no longer listed, unless it may finish.

        `step-100` expires while we download it, and the download continues. If `step-200` expires too before
        `step-100` has arrived, the download of `step-200` is stopped: only one save of a series may finish.
        """
        record = self._transfer.under_way(key)
        if record is None or not self._may_finish(record, now):
            return self._cancel_download(key, now)
        save = self._save_of(record)
        is_backup = self._turns.backups.has_turn
        of_other_checkpoints = [
            other
            for other in self._finishing
            if _is_other_checkpoint(other, record, save) and is_backup(other) == is_backup(record)
        ]
        if any(self._transfer.under_way(other.key) == other for other in of_other_checkpoints):
            return self._cancel_download(key, now)
        self._finishing[record] = None
        self._due = min(self._due, now + _CHECK_INTERVAL)
        out: Out = []
        for other in of_other_checkpoints:
            out += self._revoke_permission(other, now)
        return out

    def _cancel_download(self, key: ArtifactKey, now: float) -> Out:
        """Stop a download, and delete its partial file if the download will never be resumed.

        That is so if the checkpoint has expired by count, unless its author only renamed it.
        """
        wanted = self._transfer.wanted(key)
        newest = self._catalog.get(key)
        never_resumes = (
            newest is not None and self._catalog.is_rotated_out(newest) and not newest.attrs.renamed
        )
        out = self._transfer.ended(key, now)
        if wanted is not None and never_resumes:
            out += self._transfer.discard(wanted.root)
        return out

    def is_finishing(self, key: ArtifactKey) -> bool:
        """Return whether this artifact's download goes on although it has expired."""
        return any(record.key == key for record in self._finishing)

    def _may_finish(self, record: Record, now: float) -> bool:
        """Return whether an expired version is still arriving, and we hold no checkpoint that replaces it."""
        if is_bundle(record):
            return False  # A bundle has only a model's sidecars.
        if self._turns.backups.has_turn(record):
            return self._last_backups.is_last_of_series(record) and self._transfer.is_active(record)
        if not self._last_checkpoints.is_last_of_series(record):
            return False
        if self._transfer.has_thin_copy(record):
            return False  # Only the files that we skip are still to arrive, and another step has their turn.
        if self._turns.own.has_turn(record):
            return self._transfer.is_active(record)  # It may wait for a slot, behind other files of its save.
        return self._transfer.is_progressing(record, now)

    def _revoke_permission(self, record: Record, now: float) -> Out:
        """Take back a download's permission to finish, and stop it unless its artifact is listed again."""
        del self._finishing[record]
        if self._catalog.is_unlisted(record.key):
            return self._cancel_download(record.key, now)
        return []

    def wake(self, now: float) -> Out:
        """Give up the downloads that have stalled, and forget those that have ended."""
        out: Out = []
        for record in list(self._finishing):
            if not self._may_finish(record, now):
                out += self._revoke_permission(record, now)
        self._due = now + _CHECK_INTERVAL if self._finishing else NEVER
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due


def _is_other_checkpoint(other: Record, record: Record, save_of_record: Members) -> bool:
    """Return whether `other` belongs to the series of `record`, but to a different checkpoint."""
    if other == record or other.series != record.series:
        return False
    if save_of_record.files.get(other.name) == other:
        return False
    if other.origin == record.origin:
        return True
    # Two machines may write one checkpoint, such as `step-100/rank0.pt` and `step-100/rank1.pt`.
    return not _share_numbered_folder(other.name, record.name)


def _share_numbered_folder(name: str, other_name: str) -> bool:
    """Return whether two names have the same innermost numbered folder, such as `step-100/`."""
    folders = numbered_folders(name)
    other_folders = numbered_folders(other_name)
    if not folders or not other_folders:
        return False
    return folders[-1] == other_folders[-1]
