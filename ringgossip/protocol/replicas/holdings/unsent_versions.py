"""Unsent versions: those that this node published, and that no other node or bucket has confirmed yet.

A version is confirmed, or sent, once another node announces a verified copy of it or of a later one. A copy
in the bucket counts too.

A program keeps writing a database. Version 40 is confirmed, and 41 to 55 are not. Version 55 is only seconds
old, which says nothing about how far replication lags. So we keep the time of each unsent version's oldest
change, and the lag is the age of version 41.

A confirmed version stays sent even if its holders die; repair and drains (`redundancy/`) deal with that.
Confirmations are not persisted: after a start, all our versions are unsent until their holders report them.
"""

from dataclasses import dataclass
from itertools import islice
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.identity.member import MemberState
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.membership.remembered import RememberedMembers
from ringgossip.protocol.policy.receiving_rules import may_push

_MAX_VERSIONS: Final = 64  # per artifact; beyond that, neighbours are merged, which can only overstate a lag
_MAX_CHECKED: Final = 1000  # `has_more_under_way` checks at most this many artifacts,
_MAX_EXPECTED: Final = 16  # and stops once this many of them are expected elsewhere.


@dataclass(slots=True)
class _UnsentVersion:
    record: Record
    since: float  # the time of the oldest change that this version adds


def _merge_closest_pair(versions: list[_UnsentVersion]) -> None:
    """Replace two neighbours by one version, which has the later record and the earlier time.

    The pair is the one that covers the shortest time. The newest version is never merged.
    """

    def seconds_covered(first: int) -> float:
        after_pair = versions[first + 2]
        return after_pair.since - versions[first].since

    index = min(range(len(versions) - 2), key=seconds_covered)
    later = versions.pop(index + 1)
    versions[index].record = later.record


class UnsentVersions:
    """Tracks the unsent versions, and who could take them. It has no timers and no effects."""

    def __init__(self, context: Context, remembered: RememberedMembers) -> None:
        self._context = context
        self._placement = context.placement
        self._rules = context.rules
        self._wants = context.wants
        self._remembered = remembered
        self._unsent: dict[ArtifactKey, list[_UnsentVersion]] = {}  # the oldest first
        self._under_way: dict[ArtifactKey, None] = {}  # those of them that a node or the bucket may expect
        # The highest confirmed sequence of each of our databases and JSON Lines files (`has_games`).
        self._last_sent: dict[ArtifactKey, int] = {}

    def _is_rejoining(self) -> bool:
        """Return whether we have yet to dial a member that we knew before our restart."""
        return not self._remembered.all_failed()

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._unsent

    def has_more_under_way(self, limit: int) -> bool:
        """Return whether more than `limit` of our artifacts are unsent, and expected by a node or the bucket.

        Under `copies: 0`, the games of a board that no trainer wants stay unsent for ever. Finding that out
        is costly, so each call checks only some artifacts, in turn, and the answer may be a few calls late.
        """
        expected = 0
        for key in list(islice(self._under_way, _MAX_CHECKED)):
            if len(self._under_way) <= limit or expected >= _MAX_EXPECTED:
                break
            del self._under_way[key]
            newest = self._unsent[key][-1].record
            if self._is_expected_elsewhere(newest):
                self._under_way[key] = None  # It is now last, so the next call begins with others.
                expected += 1
        return len(self._under_way) > limit

    def _is_expected_elsewhere(self, record: Record) -> bool:
        """Return whether a version is listed, and the bucket or another live node is due to get it."""
        if self._context.catalog.is_unlisted(record.key):
            return False
        chosen_holders = self._placement.live_peers(self._wants.chosen_holder_ids(record))
        if self._placement.bucket.takes(record.kind):
            return True
        return any(peer != self._context.me for peer in chosen_holders)

    def on_version_published(self, record: Record, now: float) -> None:
        """Track a new version of ours as unsent since `now`."""
        versions = self._unsent.setdefault(record.key, [])
        versions.append(_UnsentVersion(record, now))
        self._under_way[record.key] = None
        if len(versions) > _MAX_VERSIONS:
            _merge_closest_pair(versions)
        self.recount(record.key)

    def backdate(self, record: Record, since: float) -> None:
        """Count a version as unsent from `since`, when its file already had these changes."""
        for version in self._unsent.get(record.key, ()):
            if version.record == record:
                version.since = min(version.since, since)

    def recount(self, key: ArtifactKey) -> None:
        """Forget the versions of an artifact that have been confirmed, or all if we no longer hold it."""
        unconfirmed = []
        for version in self._unsent.pop(key, ()):
            if not self._is_confirmed(version.record):
                unconfirmed.append(version)
            elif KINDS[key.kind].has_games:
                self._last_sent[key] = max(version.record.sequence, self._last_sent.get(key, 0))
        is_held = self._context.versions.visible(key) is not None
        if not is_held:
            self._last_sent.pop(key, None)
        if is_held and unconfirmed:
            self._unsent[key] = unconfirmed
        else:
            self._under_way.pop(key, None)

    def is_sent(self, key: ArtifactKey, sequence: int) -> bool:
        """Return whether a version of our database or JSON Lines file no longer waits for its first copy.

        That is so if this or a later version was confirmed, or if the artifact needs no copies.
        """
        if key not in self._unsent or not self._needs_copies(key):
            return True
        return self._last_sent.get(key, 0) >= sequence

    def _is_confirmed(self, record: Record) -> bool:
        """Return whether another node or the bucket has this version, or a later one.

        A program deletes rows after version 40, so we keep 40 as a predecessor of 41. While the newest
        version may lack those rows, only a copy of 40 itself counts; `Placement` applies that rule.
        """
        if self._context.versions.is_predecessor(record):
            return bool(self._placement.other_holders(record) or self._placement.bucket_evidence(record))
        holders = self._context.replica_map.holders_of_this_or_later(record)
        return bool(holders) or self._placement.bucket.has(record)

    def unsent_since(self) -> dict[ArtifactKey, float]:
        """Return the time of the oldest unsent change of each listed artifact that should have copies."""
        return {key: versions[0].since for key, versions in self._unsent.items() if self._needs_copies(key)}

    def _needs_copies(self, key: ArtifactKey) -> bool:
        """Return whether an artifact is still listed, and `copies:` or its strategy calls for a copy."""
        if not self._rules.settings.copies_of(key.kind) and not self._rules.plan(key.kind).copies:
            return False
        return not self._context.catalog.is_unlisted(key)

    def has_receiver(self, kind: str) -> bool:
        """Return whether a living member or the bucket takes this kind."""
        alive = self._context.membership.alive()
        return self._placement.bucket.takes(kind) or any(self._can_receive(peer, kind) for peer in alive)

    def has_inbox_for(self, kind: str, name: str) -> bool:
        """Return whether a living member has an inbox that takes this name of ours."""
        alive = (peer for peer in self._context.membership.alive() if self._can_receive(peer, kind))
        return any(
            wanted.is_inbox and wanted.matches(kind, name, {})
            for member in filter(None, map(self._rules.candidate, alive))
            if member.reader is None or member.reader.may_read(kind, self._context.name, name)
            for wanted in member.filters
        )

    def expects_receiver(self, kind: str) -> bool:
        """Return whether a seed, our bucket or a recently lost member may soon take this kind.

        A short job may stop before it has reached its seed. No member is known yet, but one is worth a wait.
        """
        membership = self._context.membership
        is_alone = len(membership.alive()) <= 1
        if is_alone and (membership.seeds() or self._is_rejoining()):
            return True
        bucket = self._rules.settings.bucket
        if bucket is not None and bucket.write and kind in bucket.stored_kinds:
            return True
        for member in membership.members():
            may_return = member.state is not MemberState.LEFT and self._rules.is_in_grace_period(member.peer)
            if may_return and self._can_receive(member.peer, kind):
                return True
        return False

    def _can_receive(self, peer: PeerId, kind: str) -> bool:
        """Return whether another member may read this kind, and our rules allow pushing it there."""
        if peer == self._context.me:
            return False
        receiver = self._rules.candidate(peer)
        if receiver is None:
            return False
        if receiver.reader is not None and not receiver.reader.may_read_kind(kind):
            return False
        return bool(may_push(self._rules.myself(), receiver, kind))
