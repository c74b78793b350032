"""Collect the requests to judge records again, and delay them until membership has settled.

When ten machines join within a minute, each would change who should hold what. One rescan after the last
of them is enough. `replicas/assignment/rescanner.py` carries it out.
"""

from collections.abc import Iterable

from ringgossip._base.passes import Worklist
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.settings import ReplicaSettings

_MAX_SETTLE_PERIODS = 5  # Members that keep changing postpone a rescan by at most this many settle times.


class RescanQueue:
    """Collects the records to judge, and hands them out in batches."""

    def __init__(self, timing: ReplicaSettings, now: float) -> None:
        initial_wait_for_members = timing.first_choice
        self.settled_at = now + initial_wait_for_members  # From then on, membership counts as stable.
        self.due = self.settled_at  # of the next batch
        self.covers_all = True  # whether every record must be judged again
        self.changed_members: dict[PeerId, None] = {}  # otherwise, the records that concern these
        self._timing = timing
        self._unsettled_since: float | None = now
        self._queue = Worklist[bytes]()  # the key hashes for the next batches

    def on_members_changed(self, now: float, peer: PeerId | None = None) -> None:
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
            self.covers_all = True
        else:
            self.changed_members[peer] = None
        self.due = max(now, self.settled_at)

    def add(self, record: Record, now: float) -> None:
        """Like `request`, for one artifact."""
        self._queue.add(record.key.hash)
        earliest = max(now, self.settled_at)
        self.due = min(self.due, earliest)

    def take_batch(self, affected: Iterable[bytes], now: float) -> list[bytes]:
        """Return the key hashes whose turn has come. Call it when a batch is `due`.

        `affected` has the key hashes that `covers_all` and `changed_members` stand for. They join the queue.
        """
        self._queue.extend(affected)
        self.covers_all = False
        self.changed_members = {}
        self._unsettled_since = None
        batch = self._queue.take(self._timing.scan_batch)
        self.due = now + self._timing.scan_pause if self._queue else NEVER
        return batch
