"""Batches: how the nodes outside the audience learn of routine versions.

Every node remembers the routine records that it admitted lately, the newest of each artifact. Once a minute
it requests those of the hub, which sends what that link has not carried yet. A node without a link to the hub
requests them from random neighbours instead, and more often, because they may need several hops.

A node on which a caller waits follows the hub: it gets a batch now, and each further record at once.
"""

from collections.abc import Callable, Iterable
from itertools import batched, takewhile
from typing import Final, NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, Out, Send
from ringgossip.protocol.interfaces.live import FOLLOW_SECONDS, AudienceRules, OutlineRules
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.redundancy.lost_versions import LostVersions
from ringgossip.wire.messages import Batch, BatchWanted, RecordsWanted

_MAX_FOLLOW_SECONDS: Final = 600
_ANSWER_TIMEOUT: Final = 2.0  # After this, a caller goes on with the records that we have.
_NEIGHBOUR_ROUNDS: Final = 6  # per interval
_PART: Final = 500  # records in one message


class _Recent(NamedTuple):
    record: Record
    serial: int
    admitted_at: float


class Batches:
    """The state machine that requests and serves batches of routine records."""

    def __init__(
        self,
        context: Context,
        *,
        audience: AudienceRules,
        outline: OutlineRules,
        knows_set: Callable[[PeerId, str], bool],
        unverified: Callable[[], int],
        lost_versions: LostVersions,
    ) -> None:
        self._settings = context.settings.routine
        self._me = context.me
        self._rng = context.rng
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._unsent = context.unsent
        self._rules = context.rules
        self._inventory = context.inventory
        self._replica_map = context.replica_map
        self._audience = audience
        self._outline = outline
        self._knows_set = knows_set
        self._unverified = unverified
        self._lost_versions = lost_versions
        self._recent: dict[ArtifactKey, _Recent] = {}  # the oldest first
        self._serial = 0
        # As a server, by linked peer:
        self._sent_up_to: dict[PeerId, int] = {}  # a serial
        self._followers: dict[PeerId, float] = {}  # until when
        # As a requester:
        self._round_at = NEVER
        self._following: dict[PeerId, float] = {}  # until when
        self._unanswered: dict[PeerId, None] = {}
        self._answers_by = -NEVER

    # --- records ----------------------------------------------------------------------------------

    def on_record_admitted(self, record: Record, sender: PeerId | None, now: float) -> Out:
        """Handle the newest record of a live file. `sender` is None if it is ours."""
        self.start(now)
        self._recent.pop(record.key, None)
        if not record.is_routine:
            return []
        self._serial += 1
        self._recent[record.key] = _Recent(record, self._serial, now)
        out: Out = []
        peers = self.followers(now)
        if not self._audience.includes_us(record):
            if sender == record.signer:
                peers += self._audience.recipients(record)  # The author may be unable to reach them.
            if self._rules.takes(record):  # by a filter that does not fit into our metadata
                out += self.follow([record], now, _MAX_FOLLOW_SECONDS)
        for peer in dict.fromkeys(peers):
            if peer != sender and self._dialing.linked(peer):
                out += self._send(peer, [record])
        return out

    def is_ahead_of_holdings(self, record: Record) -> bool:
        """Return whether we may know this record before its author announces its copy to us."""
        recent = self._recent.get(record.key)
        return recent is not None and recent.record == record and not self._audience.includes_us(record)

    def member_down(self, peer: PeerId) -> Out:
        """Send all members the recent records whose author, or one of whose holders, has just gone."""
        batches: dict[PeerId, list[Record]] = {}
        for record, _, _ in self._recent.values():
            if not self._is_ours_to_spread(record):
                continue
            holders = self._replica_map.versions_of(record.key.hash).values()
            if peer != record.signer and not any(peer in of_version for of_version in holders):
                continue
            informed = set(self._audience.recipients(record))
            for member in self._dialing.peers():
                if member not in informed:
                    batches.setdefault(member, []).append(record)
        return [send for member, records in batches.items() for send in self._send(member, records)]

    def _is_ours_to_spread(self, record: Record) -> bool:
        if record.signer in self._membership.alive():
            return record.signer == self._me
        return self._inventory.holds(record) or self._audience.hub(record.kind) == self._me

    def request_newest_record(self, record: Record, source: PeerId) -> Out:
        """Request an artifact's newest record from a source that no longer has the version we download."""
        if not self._may_be_outdated(record):
            return []
        return [Send(source, RecordsWanted(self._catalog.set_of(record), record.key.hash), LINK)]

    def _may_be_outdated(self, record: Record) -> bool:
        if not KINDS[record.kind].live or record.signer not in self._membership.alive():
            return False
        return not self._audience.includes_us(record)

    # --- serving ----------------------------------------------------------------------------------

    def requested(self, request: BatchWanted, peer: PeerId, now: float) -> Out:
        """Send the recent records that are new to this link, after the news of our own copies."""
        if request.follow_seconds:
            self._followers[peer] = now + min(request.follow_seconds, _MAX_FOLLOW_SECONDS)
        sent = self._sent_up_to.get(peer, 0)
        self._sent_up_to[peer] = self._serial
        new = takewhile(lambda recent: recent.serial > sent, reversed(self._recent.values()))
        out = self._replica_map.send_deferred(peer) + self._send(peer, [recent.record for recent in new])
        if request.follow_seconds:
            out.append(Send(peer, Batch(()), LINK))
        return out

    def followers(self, now: float) -> list[PeerId]:
        """Return the peers that want every routine record from us at once."""
        return [peer for peer, until in self._followers.items() if now < until]

    def _send(self, peer: PeerId, records: Iterable[Record]) -> Out:
        packed = [
            record.packed
            for record in records
            if record.signer != peer and self._knows_set(peer, self._catalog.set_of(record))
        ]
        return [Send(peer, Batch(part), LINK) for part in batched(packed, _PART, strict=False)]

    def link_broken(self, peer: PeerId) -> None:
        """Forget what was agreed on a link."""
        for table in (self._sent_up_to, self._followers, self._following, self._unanswered):
            table.pop(peer, None)

    # --- requesting -------------------------------------------------------------------------------

    def follow(self, records: Iterable[Record], now: float, seconds: int = FOLLOW_SECONDS) -> Out:
        """Request the newest records of these artifacts, and their next ones for `seconds`."""
        out: Out = []
        for peer in dict.fromkeys(map(self._informant, filter(self._may_be_outdated, records))):
            until = self._following.get(peer, -NEVER)
            if until > now + seconds / 2:
                continue
            if until <= now:  # We may have missed records.
                self._unanswered[peer] = None
                self._answers_by = now + _ANSWER_TIMEOUT
            self._following[peer] = now + seconds
            out += self._unsent.say(peer, BatchWanted(seconds))
        return out

    def _informant(self, record: Record) -> PeerId:
        hub = self._audience.hub(record.kind)
        is_hub_usable = self._dialing.linked(hub) and not self._membership.suspected(hub)
        return record.signer if not is_hub_usable and self._dialing.linked(record.signer) else hub

    def on_answer_complete(self, peer: PeerId) -> None:
        """Note that a peer has sent all that `follow` requested."""
        self._unanswered.pop(peer, None)

    def awaited_until(self) -> float:
        """Return until when a caller of `follow` should wait; a past time once the records are admitted."""
        return self._answers_by if self._unanswered or self._unverified() else -NEVER

    def start(self, now: float) -> None:
        """Schedule the rounds, if there are live files. Peers that start together get different phases."""
        if self._round_at == NEVER and self._outline.kinds():
            self._round_at = now + self._settings.interval * self._me[0] / 256

    def wake(self, now: float) -> Out:
        """Forget the records that all have heard of, and request the next batch."""
        horizon = now - self._settings.spread_within
        for recent in list(takewhile(lambda recent: recent.admitted_at <= horizon, self._recent.values())):
            del self._recent[recent.record.key]
            # Its holders have all had time to announce their copies, so check that it has one.
            self._lost_versions.on_copy_dropped(entry_of(recent.record), now)
        self._following = {peer: until for peer, until in self._following.items() if now < until}
        if now >= self._answers_by:
            self._unanswered.clear()

        self._round_at = now + self._settings.interval
        if not self._outline.is_in_use():
            return []
        hubs = [hub for hub in map(self._audience.hub, self._outline.kinds()) if hub != self._me]
        peers = list(filter(self._dialing.linked, hubs))
        neighbours = self._dialing.peers()
        if len(peers) < len(hubs) and neighbours:
            peers.append(neighbours[int(self._rng.random() * len(neighbours))])
            self._round_at = now + self._settings.interval / _NEIGHBOUR_ROUNDS
        return [Send(peer, BatchWanted(), LINK) for peer in dict.fromkeys(peers)]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._round_at
