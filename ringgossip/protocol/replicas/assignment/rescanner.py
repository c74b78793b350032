"""Decide again which records this node wants, in small batches, once membership has settled after a change.

A change of this node's own settings or disk may affect any record. A change of another member affects only:

- the artifacts that it has published or holds;
- those that we lack and that have too few replicas ("unplaced"). That member may have been chosen to fetch
  one, and we may be the next in line.

So a rented machine that comes and goes costs what it holds, however large the catalog is.
"""

from collections.abc import Iterable

from ringgossip.content.record import Record
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import Out, Rescanned, WantChanged
from ringgossip.protocol.policy.census import (
    refusal_code,
)


class Rescanner:
    """The state machine that carries out the rescans which `Rules` has queued."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog
        self._rules = context.rules
        self._queue = context.rules.rescans
        self._versions = context.versions
        self._placement = context.placement
        self._demand = context.demand
        self._wants = context.wants
        self._transfer = context.transfer
        self._unplaced: dict[bytes, None] = {}  # key hashes

    def on_copies_changed(self, newest: Record) -> None:
        """Note whether an artifact is unplaced, after a change of its record or its holders."""
        if self._placement.is_unplaced(newest):
            self._unplaced[newest.key.hash] = None
        else:
            self._unplaced.pop(newest.key.hash, None)

    def next_wakeup(self) -> float:
        """Return when the next batch is due."""
        return self._queue.due

    def wake(self, now: float) -> Out:
        """Judge the next batch of records, and report each verdict with `WantChanged`."""
        out = Out()
        if now < self._queue.due:
            return out
        for key_hash in self._queue.take_batch(self._affected_artifacts(), now):
            record = self._catalog.in_memory(key_hash)
            if record is None:
                continue
            self.on_copies_changed(record)
            if self._versions.visible(record.key) is not None:
                out.append(Rescanned(record))
            if self._needs_verdict(record):
                verdict = self._wants.our_verdict(record)
                out.append(WantChanged(record, bool(verdict), refusal_code(verdict)))
        return out

    def _affected_artifacts(self) -> Iterable[bytes]:
        """Return the key hashes of the artifacts that the changes since the last batch concern."""
        if self._queue.covers_all:
            return self._catalog.key_hashes()
        if not self._queue.changed_members:
            return ()
        affected = list(self._unplaced)
        for peer in self._queue.changed_members:
            affected += self._placement.key_hashes_of(peer)
        return affected

    def _needs_verdict(self, record: Record) -> bool:
        """Return whether a verdict could change anything. This check is far cheaper than the verdict."""
        if self._transfer.wanted(record.key) is not None:
            return True  # Its download may have to stop.
        if self._placement.current_version(record) is None:
            return False  # It is lost. `redundancy/lost_versions.py` has it downloaded when a holder returns.
        visible = self._versions.visible_whole(record.key)
        if not self._demand.is_backup_copy(record):
            return visible != record  # It is for our own use, so we keep it once we have it.
        if visible is not None or self._demand.is_requested(record):
            return True
        if self._rules.settings.want_filters or self._rules.storage_group is not None:
            return True
        # We have nothing to do with it, unless so few members want it that backup holders are chosen.
        return self._rules.census_of(record).may_need_backups()
