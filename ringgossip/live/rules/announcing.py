"""The author's side: which of our versions are routine, and who is sent their records.

- The audience always is.
- Backup holders wait for their batch while a lasting node that wants the file is current. While it is slow
  or away, they are sent a record every 15 seconds; more would add work just when the cluster has trouble.
  An ephemeral author then sends them every record, because it may vanish at any moment.
- All members are when a caller waits for copies, in a stop or a drain, or if a link to the audience breaks.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from ringgossip.content.descent import Descent, descent
from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.interfaces.live import AudienceRules
from ringgossip.protocol.policy.receiving_rules import may_receive
from ringgossip.wire.messages import News

# Seconds that a version must have left to live. A node that lacks the next record would let it expire.
_EXPIRY_MARGIN: Final = 3600
_SMALL_GROWTH: Final = 2**20  # bytes; a new database doubles with its first games
_TRAIL_STEP: Final = 1.0  # Of the versions within this many seconds, a trail keeps the last.


def only_content_changed(previous: Record, record: Record) -> bool:
    """Return whether a node that knows only `previous` still decides everything correctly for a while."""
    attrs = record.attrs
    if not KINDS[record.kind].live or record.withdrawn or record.root == previous.root:
        return False
    if record.signer != previous.signer or descent(previous, record) is not Descent.CONTINUES:
        return False
    if record.size > 2 * previous.size + _SMALL_GROWTH:
        return False  # Its backups would lack most of it, and were chosen by the room for a far smaller file.
    if attrs.newest or attrs.cutoff:
        return False  # Its position decides which names of other authors expire.
    if previous.expires_at and previous.expires_at < attrs.published_at // 1000 + _EXPIRY_MARGIN:
        return False
    return _terms(attrs) == _terms(previous.attrs)


def _terms(attrs: VersionAttributes) -> VersionAttributes:
    attrs = attrs._replace(deleted_games=0, deleted_since=0)  # Only holders act on these.
    return attrs._replace(published_at=0, modified_ns=0, preexisting=False, position=0, anchor=0)


@dataclass(slots=True)
class _Growing:
    """An artifact of ours whose newest version is routine, and may not have reached every node."""

    trail: deque[tuple[float, Record]]  # its recent versions with their times, the oldest first
    notified: dict[PeerId, None] = field(default_factory=dict)  # of the newest version
    has_late_holders: bool = False
    backups_notified_at: float = -NEVER

    @property
    def newest(self) -> Record:
        return self.trail[-1][1]

    def as_of(self, time: float) -> Record:
        """Return the version that was the newest at that time."""
        return next((record for at, record in reversed(self.trail) if at <= time), self.trail[0][1])


class Announcing:
    """The state machine that sends the records of our routine versions."""

    def __init__(
        self, context: Context, *, audience: AudienceRules, knows_set: Callable[[PeerId, str], bool]
    ) -> None:
        self._settings = context.settings.routine
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._unsent = context.unsent
        self._rules = context.rules
        self._wants = context.wants
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._audience = audience
        self._knows_set = knows_set
        self._growing: dict[ArtifactKey, _Growing] = {}
        self._check_at = NEVER

    # --- queries ----------------------------------------------------------------------------------

    def may_be_routine(self, previous: Record, record: Record) -> bool:
        """Return whether to mark the next version that a shared folder has found."""
        if self._catalog.unlisted(previous) or not only_content_changed(previous, record):
            return False
        if self._rules.plan(record.kind).everyone:
            return False  # The user chose `strategy: broadcast`.
        return self._can_rely_on_audience(record)

    def _can_rely_on_audience(self, record: Record) -> bool:
        if self._rules.is_leaving or self._placement.draining:
            return False
        return all(map(self._dialing.linked, self._audience.recipients(record)))

    def is_notified(self, peer: PeerId, record: Record) -> bool:
        """Return whether a peer is meant to hear of our newest version at once."""
        growing = self._growing.get(record.key)
        return growing is None or peer in growing.notified

    def has_late_holders(self, record: Record) -> bool:
        """Return whether backup holders may skip versions of this artifact of ours."""
        return record.key in self._growing and self._growing[record.key].has_late_holders

    def due_at_backups(self, record: Record, now: float) -> Record:
        """Return the version of this artifact that its backup holders should have by now."""
        growing = self._growing.get(record.key)
        if growing is None or not (self._fallback_interval() or self._has_current_consumer(growing, now)):
            return record
        return growing.as_of(now - self._settings.spread_within)

    def _fallback_interval(self) -> float:
        return 0.0 if self._rules.myself().ephemeral else self._settings.fallback_interval

    def _has_current_consumer(self, growing: _Growing, now: float) -> bool:
        """Return whether a lasting node that wants the artifact is current, so that backups can wait."""
        record = growing.newest
        current = self._replica_map.holders_of_this_or_later(
            growing.as_of(now - self._settings.current_within)
        )
        return any(
            not wanter.ephemeral
            and may_receive(wanter, record.kind)
            and wanter.peer in current
            and not self._membership.suspected(wanter.peer)
            for wanter in self._placement.staying_members(self._audience.wanters(record))
        )

    # --- inputs -----------------------------------------------------------------------------------

    def published(self, previous: Record, record: Record, now: float) -> Out:
        """Announce a routine version of ours."""
        growing = self._growing.setdefault(record.key, _Growing(deque([(-NEVER, previous)])))
        trail = growing.trail
        if now < trail[-1][0] + _TRAIL_STEP:
            trail[-1] = (trail[-1][0], record)
        else:
            trail.append((now, record))
        while len(trail) > 1 and trail[1][0] <= now - self._settings.spread_within:
            trail.popleft()
        growing.notified.clear()
        self._check_at = min(self._check_at, now + self._settings.current_within / 2)
        return self._notify(record.key, now)

    def forget(self, key: ArtifactKey) -> None:
        """Stop tracking an artifact, because its newest record spreads by gossip."""
        self._growing.pop(key, None)

    def _notify(self, key: ArtifactKey, now: float) -> Out:
        """Send an artifact's newest record to the members that need it now, and have not been sent it."""
        growing = self._growing[key]
        if not self._can_rely_on_audience(growing.newest):
            return self.notify_all(key)
        peers = self._audience.recipients(growing.newest)
        backups = [peer for peer in self._wants.chosen_holder_ids(growing.newest) if peer not in peers]
        growing.has_late_holders = bool(backups)
        is_news = any(peer not in growing.notified for peer in self._placement.live_peers(backups))
        if is_news and not self._has_current_consumer(growing, now):
            due = growing.backups_notified_at + self._fallback_interval()
            if now >= due:
                growing.backups_notified_at = now
                peers += backups
            else:
                self._check_at = min(self._check_at, due)
        return self._send(growing, peers)

    def notify_all(self, key: ArtifactKey) -> Out:
        """Send an artifact's newest record to all members, if it is routine. Its copies are then due."""
        growing = self._growing.pop(key, None)
        if growing is None:
            return []
        return self._send(growing, [*self._dialing.peers(), *self._wants.chosen_holder_ids(growing.newest)])

    def _send(self, growing: _Growing, peers: Iterable[PeerId]) -> Out:
        news = News((growing.newest.packed,))
        set_ = self._catalog.set_of(growing.newest)
        out: Out = []
        for peer in self._placement.live_peers(peers):
            if peer not in growing.notified and self._knows_set(peer, set_):
                growing.notified[peer] = None
                out += self._unsent.say(peer, news)
        return out

    def check_now(self, now: float) -> None:
        """Decide again who needs our records, because members or links have changed, or a drain begins."""
        if self._growing:
            self._check_at = now

    def wake(self, now: float) -> Out:
        """Notice an audience that has fallen behind, and forget the versions that all have heard of."""
        out: Out = []
        self._check_at = now + self._settings.current_within / 2
        for key, growing in list(self._growing.items()):
            if growing.as_of(now - self._settings.spread_within) is growing.newest:
                self.forget(key)
            else:
                out += self._notify(key, now)
        if not self._growing:
            self._check_at = NEVER
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._check_at
