"""Let a slow node finish a checkpoint that expires by count during its download.

If new checkpoints come faster than a node can download one, every download would be cancelled by an expiry.
So one download per series goes on for as long as it progresses. The guard makes its sources keep that version
meanwhile, and this node afterwards, until it has a newer one.
"""

from typing import Final

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import is_bundle
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.download.transfer import Transfer
from ringgossip.protocol.replicas.last_checkpoint import LastCheckpoints

_CHECK: Final = 5.0


class Stragglers:
    """The state machine for the downloads that outlive their artifact's expiry."""

    def __init__(self, catalog: Catalog, transfer: Transfer, last_checkpoints: LastCheckpoints) -> None:
        self._catalog = catalog
        self._transfer = transfer
        self._last_checkpoints = last_checkpoints
        self._finishing: dict[int, Record] = {}  # by series
        self._due = NEVER

    def ended(self, key: ArtifactKey, now: float) -> Out:
        """Stop the download of an artifact that is no longer listed, unless it may finish."""
        record = self._transfer.under_way(key)
        if record is not None and self._may_finish(record, now):
            other = self._finishing.get(record.series, record)
            if other == record or self._transfer.under_way(other.key) != other:
                self._finishing[record.series] = record
                self._due = min(self._due, now + _CHECK)
                return [] if other == record else self._stop(other, now)
        return self._end(key, now)

    def _end(self, key: ArtifactKey, now: float) -> Out:
        """Stop a download. One that has expired by count is never resumed, so its partial file goes too."""
        wanted, newest = self._transfer.wanted(key), self._catalog.get(key)
        is_over = newest is not None and self._catalog.is_counted_out(newest) and not newest.life.renamed
        out = self._transfer.ended(key, now)
        return out + self._transfer.discard(wanted.root) if wanted is not None and is_over else out

    def is_finishing(self, key: ArtifactKey) -> bool:
        """Return whether this artifact's download goes on although it has expired."""
        return any(record.key == key for record in self._finishing.values())

    def _may_finish(self, record: Record, now: float) -> bool:
        is_wanted = not is_bundle(record) and self._last_checkpoints.is_last_of_series(record)
        return is_wanted and self._transfer.is_progressing(record, now)

    def _stop(self, record: Record, now: float) -> Out:
        return self._end(record.key, now) if self._catalog.is_unlisted(record.key) else []

    def wake(self, now: float) -> Out:
        """Give up the downloads that have stalled, and forget those that have ended."""
        out: Out = []
        for series, record in list(self._finishing.items()):
            if not self._may_finish(record, now):
                del self._finishing[series]
                out += self._stop(record, now)
        self._due = now + _CHECK if self._finishing else NEVER
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
