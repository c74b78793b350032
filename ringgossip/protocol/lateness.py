"""How late the versions are that a node wants and lacks.

Under a steady writer the newest version is always young, and a node that keeps up nearly always lacks it. So
an artifact's lag is the age of the first version after the one that the node has.

Backup copies follow slowly on purpose, and are never late. Times count from when this node learned of a
version, so they need no other machine's clock.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Final, NamedTuple

from ringgossip._base.passes import SMALL_BYTES, Rounds
from ringgossip.content.descent import epoch_start
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.policy.receiving_rules import Refusal, may_receive

_MAX_VERSIONS: Final = 64  # of a timeline; beyond that, neighbours are merged, which can only overstate a lag
_MAX_MISSING_VERSIONS: Final = 1024
_SMALL_PER_CALL: Final = 100


class _Learned(NamedTuple):
    sequence: int
    at: float


class Timeline:
    """When we learned of each version of one artifact."""

    __slots__ = ("_versions",)

    def __init__(self) -> None:
        self._versions: list[_Learned] = []  # the oldest first

    def add(self, sequence: int, now: float, *, held: int) -> None:
        """Note a version unless it is known, and forget those up to the sequence `held`."""
        versions = self._versions = [version for version in self._versions if version.sequence > held]
        if not versions or versions[-1].sequence < sequence:
            versions.append(_Learned(sequence, now))
        if len(versions) > _MAX_VERSIONS:
            closest = min(range(len(versions) - 2), key=lambda at: versions[at + 2].at - versions[at].at)
            versions[closest] = _Learned(versions.pop(closest + 1).sequence, versions[closest].at)

    def age(self, now: float, *, held: int) -> float:
        """Return the age of the first version after the sequence `held`; 0 if there is none."""
        return next((now - version.at for version in self._versions if version.sequence > held), 0.0)


class MissingVersion(NamedTuple):
    """A version that a node wants and lacks."""

    record: Record
    peer: PeerId
    held: int  # the sequence that the node has; 0 for none


class MissingVersions:
    """Finds what this node wants and lacks, and what others want and lack of its live files."""

    def __init__(self, context: Context, *, wanters: Callable[[Record], Iterable[PeerId]]) -> None:
        self._wanters = wanters
        self._members = context.membership.members
        self._is_pulled = context.serving.is_pulled
        self._context = context
        self._me = context.me
        self._name = context.name
        self._catalog = context.catalog
        self._dialing = context.dialing
        self._rules = context.rules
        self._wants = context.wants
        self._versions = context.versions
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._transfer = context.transfer
        self._own_live = Rounds(self._own_live_files, self._is_small, _SMALL_PER_CALL)

    def _own_live_files(self) -> Iterator[ArtifactKey]:
        own = self._context.inventory.by_origin.get(self._name, ())
        return (record.key for record in own if KINDS[record.kind].live)

    def _is_small(self, key: ArtifactKey) -> bool:
        record = self._versions.visible(key)
        return record is None or record.size < SMALL_BYTES

    def all(self) -> Iterator[MissingVersion]:
        """Yield the missing versions, some of them twice. Each call covers only some of our small files."""
        transfer = self._transfer
        incoming = chain(
            (pull.record for pull in transfer.pulls()),
            (record for _, record, _ in transfer.progress.refused()),
            (parked.record for parked in transfer.unserved),
            transfer.backlog.queue.records(),
            refused_for_room(self._context),
        )
        yield from filter(None, (self.of(record.key, self._me) for record in incoming))
        for key in self._own_live.turn():
            if (record := self._versions.visible(key)) is not None:
                lacking = (
                    peer for peer in self._audience(record) if not self._replica_map.has_copy(peer, record)
                )
                yield from filter(None, (self.of(record.key, peer) for peer in lacking if peer != self._me))

    def _audience(self, record: Record) -> list[PeerId]:
        """Return the living members that want a version; without any, the lasting ones that are away."""
        if living := list(self._wanters(record)):
            return living
        away = (self._rules.candidate(member.peer) for member in self._members() if not member.is_live)
        lasting = (member for member in away if member and not member.ephemeral)
        consumers = (member for member in lasting if self._rules.is_wanted_by(member.peer, record))
        return [member.peer for member in consumers if not self._catalog.retired(member.name)]

    def of(self, key: ArtifactKey, peer: PeerId) -> MissingVersion | None:
        """Return the version of one artifact that a node lacks, if any."""
        newest = self._catalog.get(key)
        if newest is None or self._catalog.unlisted(newest):
            return None
        current = self._placement.current_version(newest)
        if current is None:
            return None  # It is lost, not late.
        held = self._held_here(current) if peer == self._me else self._held_by(peer, current)
        return None if held is None or held >= current.sequence else MissingVersion(current, peer, held)

    def lacks_room(self, record: Record) -> bool:
        """Return whether only the limits of our disk keep us from downloading a version."""
        return _is_for_disk(self._wants.our_verdict(record))

    def _held_here(self, record: Record) -> int | None:
        """Return the sequence that we have; None unless we wait for the artifact for our own use."""
        if not self._rules.takes(record):
            return None
        if self._transfer.wanted(record.key) is None and not self.lacks_room(record):
            return None
        return self._versions.held_sequence(record.key)

    def _held_by(self, peer: PeerId, record: Record) -> int | None:
        """Return the sequence that a member has; None unless it is known to follow the artifact."""
        held = self._replica_map.latest_sequences(record.key.hash).get(peer, 0)
        if not self._placement.live_peers([peer]):
            is_known = self._replica_map.knows_holdings(peer)
            return held if is_known and peer in self._audience(record) else None
        member = self._rules.candidate(peer)
        if member is None or not self._dialing.linked(peer):
            return None  # Only a link keeps us informed of its copies.
        if not self._rules.is_wanted_by(peer, record):
            return None
        is_kept_state = record.kind in member.kinds_at_keep_limit and _may_be_kept_state(held, record)
        if held and not is_kept_state:
            return held
        # The member may have evicted the artifact on purpose, so we need a visible cause.
        is_being_sent = any(
            self._is_pulled(version.root) for version in self._versions.held_with_claims(record.key)
        )
        return held if is_being_sent or _is_for_disk(may_receive(member, record.kind)) else None


def _may_be_kept_state(sequence: int, newest: Record) -> bool:
    """Return whether a holder may have this older version for data that the newest lacks.

    `keep:` evicts each version by itself. So a keeper of a predecessor need not follow the file.
    """
    if not KINDS[newest.kind].has_games:
        return True  # The record of a log does not show its history.
    return sequence < epoch_start(newest) or newest.attrs.deleted_games > 0


def refused_for_room(context: Context) -> Iterator[Record]:
    """Yield the versions that we want and lack, and that no download tracks because our disk refuses them."""
    rules = context.rules
    kinds = [kind for kind in rules.kinds if not rules.fits(kind, 0)]
    for record in context.catalog.records() if kinds else ():
        if record.kind not in kinds or context.versions.held_sequence(record.key) >= record.sequence:
            continue
        if record.origin == context.name or context.transfer.wanted(record.key) is not None:
            continue
        if rules.takes(record) and _is_for_disk(context.wants.our_verdict(record)):
            yield record


def _is_for_disk(verdict: object) -> bool:
    return isinstance(verdict, Refusal) and verdict.code == "disk"


class Late(NamedTuple):
    """A missing version, and its age."""

    seconds: float
    missing: MissingVersion


class Lateness:
    """The ages of the missing versions. The caller samples every few seconds, so a version costs nothing."""

    def __init__(self, missing_versions: MissingVersions) -> None:
        self._missing_versions = missing_versions
        self._timelines: dict[tuple[ArtifactKey, PeerId], Timeline] = {}

    def _remaining(self) -> Iterable[MissingVersion]:
        return filter(None, (self._missing_versions.of(key, peer) for key, peer in self._timelines))

    def sample(self, now: float) -> None:
        """Track the versions that are newly missing, and forget the others. Of too many, the oldest stay."""
        timelines = {}
        missing = chain(self._remaining(), self._missing_versions.all())
        for record, peer, held in islice(missing, _MAX_MISSING_VERSIONS):
            timeline = self._timelines.get((record.key, peer)) or Timeline()
            timeline.add(record.sequence, now, held=held)
            timelines[record.key, peer] = timeline
        self._timelines = timelines

    def worst(self, now: float) -> Late | None:
        """Return the oldest missing version, if there is any."""
        ages = (
            Late(self._timelines[missing.record.key, missing.peer].age(now, held=missing.held), missing)
            for missing in self._remaining()
        )
        return max(ages, key=lambda late: late.seconds, default=None)
