"""Decide again which records this node wants, in small batches, once membership has settled after a change.

A change of this node's own settings or disk may affect any record. A change of another member affects only:

- the artifacts that it has published or holds;
- the *unplaced* ones, which we lack and which have too few replicas. That member may have been chosen to
  fetch one, and we may be the next in line.

So a rented machine that comes and goes costs what it holds, however large the catalog is.
"""

from collections.abc import Callable, Iterable

from ringgossip._base.passes import Worklist
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.settings import ReplicaSettings

_MAX_SETTLE_PERIODS = 5  # Members that keep changing postpone a rescan by at most this many settle times.


class Rescans:
    """Collects the records to judge, and hands them out in batches."""

    def __init__(
        self,
        catalog: Catalog,
        timing: ReplicaSettings,
        now: float,
        *,
        keys_of: Callable[[PeerId], Iterable[bytes]],
        is_unplaced: Callable[[Record], bool],
    ) -> None:
        """`keys_of` returns the key hashes of the artifacts that a member has published or holds."""
        self.settled_at = now + timing.first_choice  # From then on, membership counts as stable.
        self.due = self.settled_at  # of the next batch
        self._catalog = catalog
        self._timing = timing
        self._keys_of = keys_of
        self._is_unplaced = is_unplaced
        self._unsettled_since: float | None = now
        self._rescan_all = True
        self._changed_members: dict[PeerId, None] = {}
        self._unplaced: dict[bytes, None] = {}  # key hashes
        self._queue = Worklist[bytes]()  # the key hashes for the next batches

    def members_changed(self, now: float, peer: PeerId | None = None) -> None:
        """Like `request`, after the settle time. Further changes postpone that up to five times as long."""
        if self._unsettled_since is None:
            self._unsettled_since = now
        deadline = self._unsettled_since + _MAX_SETTLE_PERIODS * self._timing.settle
        postponed_to = min(now + self._timing.settle, deadline)
        self.settled_at = max(self.settled_at, postponed_to)
        self.request(now, peer)

    def request(self, now: float, peer: PeerId | None = None) -> None:
        """Judge the records that concern a member, or else all, as soon as membership has settled."""
        if peer is None:
            self._rescan_all = True
        else:
            self._changed_members[peer] = None
        self.due = max(now, self.settled_at)

    def add(self, record: Record, now: float) -> None:
        """Like `request`, for one artifact."""
        self._queue.add(record.key.hash)
        earliest = max(now, self.settled_at)
        self.due = min(self.due, earliest)

    def copies_changed(self, newest: Record) -> None:
        """Note whether an artifact is unplaced, after a change of its record or its holders."""
        if self._is_unplaced(newest):
            self._unplaced[newest.key.hash] = None
        else:
            self._unplaced.pop(newest.key.hash, None)

    def take_batch(self, now: float) -> list[Record]:
        """Return the records whose turn has come; none if no batch is due."""
        if now < self.due:
            return []
        self._unsettled_since = None
        self._queue_requested()
        batch = []
        for key_hash in self._queue.take(self._timing.scan_batch):
            record = self._catalog.in_memory(key_hash)
            if record is not None:
                batch.append(record)
        for record in batch:
            self.copies_changed(record)
        self.due = now + self._timing.scan_pause if self._queue else NEVER
        return batch

    def _queue_requested(self) -> None:
        """Queue the artifacts that the calls of `request` since the last batch concern."""
        if self._rescan_all:
            self._queue.extend(self._catalog.key_hashes())
        elif self._changed_members:
            self._queue.extend(self._unplaced)
            for peer in self._changed_members:
                self._queue.extend(self._keys_of(peer))
        self._rescan_all = False
        self._changed_members = {}
