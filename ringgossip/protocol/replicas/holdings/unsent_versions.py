"""Unsent versions: those that this node published, and that no other node or bucket has confirmed yet.

A version is *confirmed*, or sent, once another node announces a verified copy of it or of a later one. A copy
in the *bucket*, the cluster's optional object storage, counts too.

A program keeps writing a database. Version 40 is confirmed, and 41 to 55 are not. Version 55 is only seconds
old, which says nothing about how far replication lags. So we keep the time of each unsent version's oldest
change, and the *lag* is the age of version 41.

A confirmed version stays sent even if its holders die; `redundancy/repair.py` and `redundancy/drain.py` deal with that.
Confirmations are not persisted: after a start, all our versions are unsent until their holders report them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.identity.member import MemberState
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.policy.eligibility import may_push

_MAX_VERSIONS: Final = 64  # per artifact; beyond that, neighbours are merged, which can only overstate a lag
# `has_more_under_way` stops after this many artifacts, or this many that have a taker.
_MAX_CHECKED, _MAX_EXPECTED = 1000, 16


@dataclass(slots=True)
class _Version:
    record: Record
    since: float  # the time of the oldest change that this version adds


class UnsentVersions:
    """Tracks the unsent versions, and who could take them. It has no timers and no effects."""

    def __init__(self, context: Context, is_rejoining: Callable[[], bool]) -> None:
        """`is_rejoining` returns whether we have yet to dial a member that we knew before our restart."""
        self._context = context
        self._placement = context.placement
        self._rules = context.rules
        self._is_rejoining = is_rejoining
        self._versions: dict[ArtifactKey, list[_Version]] = {}  # the oldest first
        self._under_way: dict[ArtifactKey, None] = {}  # those of them that may have a taker
        # The highest confirmed sequence of each of our databases and JSON Lines files (`has_games`).
        self._last_sent: dict[ArtifactKey, int] = {}

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._versions

    def has_more_under_way(self, limit: int) -> bool:
        """Return whether more than `limit` of our artifacts are unsent, and expected by a node or the bucket.

        Under `copies: 0`, the games of a board that no trainer wants stay unsent for ever. Finding the takers
        is costly, so each call checks only some artifacts, in turn, and the answer may be a few calls late.
        """
        expected = 0
        for key in list(islice(self._under_way, _MAX_CHECKED)):
            if len(self._under_way) <= limit or expected >= _MAX_EXPECTED:
                break
            del self._under_way[key]
            if self._has_taker(self._versions[key][-1].record):
                self._under_way[key] = None
                expected += 1
        return len(self._under_way) > limit

    def _has_taker(self, record: Record) -> bool:
        if self._context.catalog.is_unlisted(record.key):
            return False
        takers = self._placement.living(self._rules.pullers(record))
        return self._placement.bucket.takes(record.kind) or any(peer != self._context.me for peer in takers)

    def published(self, record: Record, now: float) -> None:
        """Track a new version of ours as unsent since `now`.

        Beyond `_MAX_VERSIONS`, two that are close in time are merged into the later record with the earlier
        time.
        """
        versions = self._versions.setdefault(record.key, [])
        versions.append(_Version(record, now))
        self._under_way[record.key] = None
        if len(versions) > _MAX_VERSIONS:
            index = min(range(len(versions) - 2), key=lambda at: versions[at + 2].since - versions[at].since)
            versions[index].record = versions.pop(index + 1).record
        self.recount(record.key)

    def backdate(self, record: Record, since: float) -> None:
        """Count a version as unsent from `since`, when its file already had these changes."""
        for version in self._versions.get(record.key, ()):
            if version.record == record:
                version.since = min(version.since, since)

    def recount(self, key: ArtifactKey) -> None:
        """Forget the versions of an artifact that have been confirmed, or all if we no longer hold it."""
        versions = []
        for version in self._versions.pop(key, ()):
            if not self._is_confirmed(version.record):
                versions.append(version)
            elif KINDS[key.kind].has_games:
                self._last_sent[key] = max(version.record.sequence, self._last_sent.get(key, 0))
        if self._context.versions.visible(key) is None:
            self._last_sent.pop(key, None)
        elif versions:
            self._versions[key] = versions
        if key not in self._versions:
            self._under_way.pop(key, None)

    def is_sent(self, key: ArtifactKey, sequence: int) -> bool:
        """Return whether a version of our database or JSON Lines file no longer waits for its first copy.

        That is so if this or a later version was confirmed, or if the artifact needs no copies.
        """
        return (
            key not in self._versions
            or not self._needs_copies(key)
            or self._last_sent.get(key, 0) >= sequence
        )

    def _is_confirmed(self, record: Record) -> bool:
        """Return whether another node or the bucket has this version, or a later one.

        A program deletes rows after version 40, so we keep 40 as a *predecessor* of 41. While the newest
        version may lack those rows, only a copy of 40 itself counts; `Placement` applies that rule.
        """
        if self._context.versions.is_predecessor(record):
            return bool(self._placement.confirmed(record) or self._placement.in_bucket(record))
        return bool(self._context.replica_map.confirmed(record)) or self._placement.bucket.has(record)

    def artifacts(self) -> dict[ArtifactKey, float]:
        """Return the time of the oldest unsent change of each listed artifact that should have copies."""
        return {key: versions[0].since for key, versions in self._versions.items() if self._needs_copies(key)}

    def _needs_copies(self, key: ArtifactKey) -> bool:
        """Return whether an artifact is still listed, and `copies:` or its strategy calls for a copy."""
        is_copied = self._rules.settings.copies_of(key.kind) or self._rules.plan(key.kind).copies
        return bool(is_copied) and not self._context.catalog.is_unlisted(key)

    def has_receiver(self, kind: str) -> bool:
        """Return whether a living member or the bucket takes this kind."""
        alive = self._context.membership.alive()
        return self._placement.bucket.takes(kind) or any(self._takes(peer, kind) for peer in alive)

    def expects_receiver(self, kind: str) -> bool:
        """Return whether a seed, our bucket or a recently lost member may soon take this kind.

        A short job publishes a file and stops before it has reached its seed, the address through which it
        joins. No member is known yet, but it is worth waiting for one.
        """
        membership, bucket = self._context.membership, self._rules.settings.bucket
        is_alone = len(membership.alive()) <= 1
        if is_alone and (membership.seeds() or self._is_rejoining()):
            return True
        if bucket is not None and bucket.write and kind in bucket.stored_kinds:
            return True
        not_left = (member for member in membership.members() if member.state is not MemberState.LEFT)
        recently_lost = (member.peer for member in not_left if self._rules.is_remembered(member.peer))
        return any(self._takes(peer, kind) for peer in recently_lost)

    def _takes(self, peer: PeerId, kind: str) -> bool:
        """Return whether another member may read this kind, and our rules allow pushing it there."""
        other = None if peer == self._context.me else self._rules.candidate(peer)
        if other is None or (other.reader is not None and not other.reader.may_read_kind(kind)):
            return False
        return bool(may_push(self._rules.myself(), other, kind))
