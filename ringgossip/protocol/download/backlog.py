"""The wanted versions that have no slot, by what they wait for.

- `queue`: a slot. Downloads start by their rank in `demand`, then scarcest first, then by a lottery weighted
  with the drain urgency of their sources.
- `turns`: another checkpoint of its series. Such a version stays in `queue`, but is deferred.
- `deferrals`: the copy of a neighbour in our zone. It is deferred too.
- `unserved`: a source. A parked version keeps its verified chunks, and is queued again when a source appears.
- `backoff`: the next attempt after an error of the local disk.
- `quotas`: room in its origin's quota.

Content that is invalid for its kind is never retried.
"""

from ringgossip._base.bounded import put_newest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactRejected
from ringgossip.identity import PeerId
from ringgossip.protocol.core import NEVER, Emit, NeedLink, Out
from ringgossip.protocol.download.deferrals import Deferrals
from ringgossip.protocol.download.download_queue import DownloadQueue, RetryBackoff
from ringgossip.protocol.download.source_availability import SourceAvailability
from ringgossip.protocol.download.unserved import Unserved
from ringgossip.protocol.interfaces.downloads import TurnRules
from ringgossip.protocol.policy.quotas import Quotas
from ringgossip.protocol.replicas.assignment.local_demand import LocalDemand
from ringgossip.protocol.settings import DownloadSettings

_ENOUGH_HOLDERS = 8  # With this many known holders, a version no longer counts as scarce.


class DownloadBacklog:
    """Holds the waiting versions, and moves them between the queue and `unserved`."""

    def __init__(
        self,
        *,
        settings: DownloadSettings,
        demand: LocalDemand,
        availability: SourceAvailability,
        queue: DownloadQueue,
        backoff: RetryBackoff,
        quotas: Quotas,
        deferrals: Deferrals,
        turns: TurnRules,
    ) -> None:
        self._settings = settings
        self._demand = demand
        self._availability = availability
        self.queue = queue
        self.backoff = backoff
        self.quotas = quotas
        self.deferrals = deferrals
        self.turns = turns
        self.unserved = Unserved()
        self.invalid: dict[bytes, str] = {}  # record hash -> why its content was rejected

    def has_content(self, preview: Record) -> bool:
        """Return whether the version that a preview has announced waits for a slot or a source."""
        parked = self.unserved.get(preview.key)
        record = self.queue.get(preview.key) if parked is None else parked.record
        return record is not None and record.root == preview.root

    def remove(self, key: ArtifactKey) -> None:
        """Forget an artifact that waits for a slot, a retry or a source."""
        self._dequeue(key)
        self.queue.forget_newer(key)
        self.backoff.leave(key)
        self.unserved.pop(key)

    def _dequeue(self, key: ArtifactKey) -> None:
        if (record := self.queue.get(key)) is not None:
            self.turns.check(record)
        self.turns.remove(key)
        self.queue.leave(key)

    def enqueue(self, record: Record, now: float) -> None:
        """Queue a version for a slot, or park it if no source serves it."""
        self._enqueue(record, now)
        self.begin_turns(now)

    def begin_turns(self, now: float) -> None:
        """Queue the checkpoints whose turn has come."""
        while records := self.turns.take_due(now):
            for record in records:
                self._enqueue(record, now)

    def _enqueue(self, record: Record, now: float) -> None:
        self.quotas.dequeue(record.key)
        if self.queue.get(record.key) != record:
            self._dequeue(record.key)
        holders = self._availability.candidates(record)
        if not self._availability.is_served(record, holders, now):
            self._dequeue(record.key)
            self.await_source(record, holders, now)
            return
        self.unserved.pop(record.key)
        if self._must_wait(record, holders, now):
            self.queue.defer(record)
            return
        # A linked origin that has not confirmed its copy has probably deleted it: those go last.
        likely = not holders or any(self._availability.is_likely(peer, record) for peer in holders)
        scarcity = min(_ENOUGH_HOLDERS, len(holders)) if likely else _ENOUGH_HOLDERS + 1
        self.queue.put(
            record, self._demand.rank(record), scarcity, self._demand.urgency(record, holders, now)
        )

    def _must_wait(self, record: Record, holders: list[PeerId], now: float) -> bool:
        """Return whether a version waits for its turn, or for the copy of a neighbour."""
        # The neighbour may give another checkpoint the turn. So only a file that the rest of its save needs
        # waits for it within our turn.
        if record.attrs.partners and self.turns.defers(record, now):
            return True
        if self.deferrals.defers(record, holders, now) and self._availability.needs_peers(record):
            self.turns.remove(record.key)
            return True
        return not record.attrs.partners and self.turns.defers(record, now)

    def reject(self, record: Record, reason: str) -> Out:
        """Mark a record's content as invalid, so that it is never tried again."""
        put_newest(self.invalid, record.hash, reason, limit=10_000)
        return [Emit(ArtifactRejected(record.key.text, record.sequence, reason))]

    def await_source(self, record: Record, holders: list[PeerId], now: float, since: float = NEVER) -> None:
        """Park a version until one of `holders` serves again, or any peer confirms a copy.

        If a newer version waits behind it, that one is queued instead.
        """
        if (newer := self.queue.take_newer(record)) is not None:
            self._enqueue(newer, now)
            return
        before = self.unserved.get(record.key)
        since = min(since, now if before is None else before.since)
        names = [self._availability.name_of(peer) for peer in holders]
        if record.origin not in map(self._availability.name_of, self._availability.holders(record)):
            names.append(record.origin)  # Wait for the origin too, although it is not a known member yet.
        self.unserved.put(record, since, names, self._availability.refusals(holders, record))
        self._availability.report_unserved(record.key, now)
        for peer in holders:
            if self._availability.is_linked(peer) or self._availability.alive(peer):
                self.unserved.watch(peer, now + self._settings.look_interval)

    def resume(self, peer: PeerId, now: float) -> None:
        """Requeue the parked versions that this peer could serve."""
        for record in self.unserved.waiting_for(self._availability.name_of(peer)):
            self.enqueue(record, now)

    def check_sources(self, now: float) -> Out:
        """Dial the living peers that parked versions wait for; resume with those that serve again."""
        out: Out = []
        for peer in self.unserved.take_watched(now):
            linked = self._availability.is_linked(peer)
            if not self.unserved.awaits(self._availability.name_of(peer)) or not (
                linked or self._availability.alive(peer)
            ):
                continue
            self.unserved.watch(peer, now + self._settings.look_interval)
            if not linked:
                out.append(NeedLink(peer))
            elif self._availability.may_serve(peer, now):
                self.resume(peer, now)
        return out

    def member_up(self, peer: PeerId, now: float) -> None:
        """Handle a member joining or coming back."""
        if self.unserved.awaits(self._availability.name_of(peer)):
            self.unserved.watch(peer, now)
