"""Let a slow node finish a checkpoint that expires by count during its download.

If new checkpoints come faster than a node can download one, every download would be cancelled by an expiry.
So the downloads of one save per series go on for as long as they progress. The guard makes their sources
keep those versions meanwhile, and this node afterwards, until it has a newer one.
"""

from collections.abc import Callable
from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.saves import Members
from ringgossip.content.sidecars import is_bundle
from ringgossip.content.steps import numbered_folders
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.replicas.last_checkpoint import LastCheckpoints

_CHECK: Final = 5.0


class Stragglers:
    """The state machine for the downloads that outlive their artifact's expiry."""

    def __init__(
        self,
        catalog: Catalog,
        transfer: Transfer,
        last_checkpoints: LastCheckpoints,
        save_of: Callable[[Record], Members],
    ) -> None:
        self._save_of = save_of
        self._catalog = catalog
        self._transfer = transfer
        self._last_checkpoints = last_checkpoints
        self._finishing: dict[Record, None] = {}
        self._due = NEVER

    def ended(self, key: ArtifactKey, now: float) -> Out:
        """Stop the download of an artifact that is no longer listed, unless it may finish."""
        record = self._transfer.under_way(key)
        if record is not None and self._may_finish(record, now):
            save = self._save_of(record)
            others = [other for other in self._finishing if _are_rivals(other, record, save)]
            if all(self._transfer.under_way(other.key) != other for other in others):
                self._finishing[record] = None
                self._due = min(self._due, now + _CHECK)
                return [effect for other in others for effect in self._stop(other, now)]
        return self._end(key, now)

    def _end(self, key: ArtifactKey, now: float) -> Out:
        """Stop a download. One that has expired by count is never resumed, so its partial file goes too."""
        wanted, newest = self._transfer.wanted(key), self._catalog.get(key)
        is_over = newest is not None and self._catalog.is_counted_out(newest) and not newest.life.renamed
        out = self._transfer.ended(key, now)
        return out + self._transfer.discard(wanted.root) if wanted is not None and is_over else out

    def is_finishing(self, key: ArtifactKey) -> bool:
        """Return whether this artifact's download goes on although it has expired."""
        return any(record.key == key for record in self._finishing)

    def _may_finish(self, record: Record, now: float) -> bool:
        is_wanted = not is_bundle(record) and self._last_checkpoints.is_last_of_series(record)
        return is_wanted and self._transfer.is_progressing(record, now)

    def _stop(self, record: Record, now: float) -> Out:
        del self._finishing[record]
        return self._end(record.key, now) if self._catalog.is_unlisted(record.key) else []

    def wake(self, now: float) -> Out:
        """Give up the downloads that have stalled, and forget those that have ended."""
        out: Out = []
        for record in list(self._finishing):
            if not self._may_finish(record, now):
                out += self._stop(record, now)
        self._due = now + _CHECK if self._finishing else NEVER
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due


def _are_rivals(one: Record, other: Record, save_of_other: Members) -> bool:
    """Return whether two versions are of one series, but not of one save, as the files of two ranks are."""
    is_same_save = save_of_other.files.get(one.name) == one
    folders = numbered_folders(one.name)[-1:]
    is_same_step = one.origin != other.origin and folders and folders == numbered_folders(other.name)[-1:]
    return one != other and one.series == other.series and not (is_same_save or is_same_step)
