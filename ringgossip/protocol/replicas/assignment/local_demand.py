"""What this node's own users need, and so how urgent each download is.

A version is of use here if the node's role or `want:` selects it, a `deliver:` folder waits for it, or a user
has pinned or requested it. Any other version would be a backup copy. Its download goes last, and only while
the disk has room to spare.

A reader that skips files of a folder first gets a thin copy, which it delivers. Only then does it download
the rest, if it has a reason to: a request for the whole version, a pin, or its choice as a backup holder.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from typing import NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.descent import descent
from ringgossip.content.folders import Gaps
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.filters import Skipping
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.policy.download_order import SizeClass, lane_of, rank_of
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.receiving_rules import YES, Eligibility, may_receive
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.holdings.inventory import Versions

_MAX_REQUESTS = 100_000


class VersionRequest(NamedTuple):
    """A request for one version of an artifact or a later one, by a user here or by another peer."""

    sequence: int
    priority: str


class _WholeRequest(NamedTuple):
    """A request for a version of a folder with the files that this node skips, or for a later version."""

    sequence: int
    is_backup: bool


def content_of(record: Record) -> Target:
    """Identify a version by kind, name and content hash, as a pointer identifies its target."""
    return Target.of(record.kind, record.name, record.root.hex())


class LocalDemand:
    """Keeps the requests for versions, and ranks this node's downloads."""

    def __init__(
        self,
        *,
        rules: Rules,
        flags: PersistedFlags,
        versions: Versions,
        room_for_backup: Callable[[Record], Eligibility] = lambda record: YES,
        gaps_of: Callable[[Record], Gaps | None] = lambda record: None,
    ) -> None:
        """`room_for_backup` decides whether a backup copy fits: see `redundancy/backup_copies.py`."""
        self._name = rules.name
        self._rules = rules
        self._flags = flags
        self._versions = versions
        self.held_version = versions.visible
        self._room_for_backup = room_for_backup
        self._requests: dict[ArtifactKey, VersionRequest] = {}
        self._gaps_of = gaps_of
        self._whole_requests: dict[ArtifactKey, _WholeRequest] = {}
        self._despite_keep: dict[ArtifactKey, int] = {}  # the sequence of each under-replicated version
        # How many delivered paths wait for each content. `removal/delivery_needs.py` updates the counts.
        self.undelivered: Counter[Target] = Counter()

    # --- requests -----------------------------------------------------------------------------------

    def request(self, key: ArtifactKey, sequence: int, priority: str = "normal") -> None:
        """Record a request for this version or a later one; it is wanted until we hold one."""
        earlier = self._requests.get(key)
        if earlier is not None:
            sequence = max(earlier.sequence, sequence)
            priority = max(earlier.priority, priority, key=PRIORITIES.index)
        elif len(self._requests) >= _MAX_REQUESTS:
            oldest = next(iter(self._requests))  # It goes, so that new requests still take effect.
            del self._requests[oldest]
        self._requests[key] = VersionRequest(sequence, priority)

    def exempt_from_keep(self, record: Record) -> None:
        """Let this version be downloaded although it is beyond the limits of `keep:`."""
        self._despite_keep[record.key] = record.sequence

    def forget(self, key: ArtifactKey) -> None:
        """Drop any request or exemption for this artifact."""
        self._requests.pop(key, None)
        self._whole_requests.pop(key, None)
        self._despite_keep.pop(key, None)

    def requests(self) -> dict[ArtifactKey, VersionRequest]:
        """Return the request for each artifact that has one."""
        return dict(self._requests)

    def is_requested(self, record: Record) -> bool:
        """Return whether this version is wanted because it was requested."""
        request = self._requests.get(record.key)
        if request is None:
            return False
        if record.sequence <= request.sequence:
            return True
        # A later version counts only until the request is met.
        return self._versions.held_sequence(record.key) < request.sequence

    def is_exempt_from_keep(self, record: Record) -> bool:
        """Return whether `exempt_from_keep` was called for this version."""
        return self._despite_keep.get(record.key) == record.sequence

    # --- thin copies --------------------------------------------------------------------------------

    def request_whole(self, record: Record, *, is_backup: bool = False) -> None:
        """Note that a thin copy of this version will not do, for a user or for another node's repair."""
        if record.is_folder and not self._is_whole_requested_by_user(record):
            put_newest(
                self._whole_requests, record.key, _WholeRequest(record.sequence, is_backup), _MAX_REQUESTS
            )

    def is_whole_requested(self, record: Record) -> bool:
        """Return whether a pin or a request needs all files of this version."""
        if self._flags.is_pinned(record.key):
            return True
        request = self._whole_requests.get(record.key)
        if request is None or record.sequence < request.sequence:
            return False
        is_met = self._versions.whole_sequence(record.key) >= request.sequence
        return record.sequence == request.sequence or not is_met

    def _is_whole_requested_by_user(self, record: Record) -> bool:
        if self._flags.is_pinned(record.key):
            return True
        return self.is_whole_requested(record) and not self._whole_requests[record.key].is_backup

    def lacks_taken_files(self, record: Record) -> bool:
        """Return whether our thin copy lacks a file that a rule takes, as after a pattern was removed."""
        gaps = self._gaps_of(record)
        if gaps is None:
            return False
        skipping = self._rules.skipping(record)
        return skipping is None or not all(map(skipping.has, gaps.paths))

    def lacks_needed_files(self, record: Record) -> bool:
        """Return whether our thin copy lacks a file that a rule, a pin or a request needs."""
        is_thin = self._gaps_of(record) is not None
        return is_thin and (self.is_whole_requested(record) or self.lacks_taken_files(record))

    def skipping(self, record: Record) -> Skipping | None:
        """Return the files that the next download of a version leaves out."""
        return None if self.has_thin_copy(record) else self._rules.skipping(record)

    def has_thin_copy(self, record: Record) -> bool:
        """Return whether we hold a thin copy of a version, with all files that our rules take."""
        return self._gaps_of(record) is not None and not self.lacks_taken_files(record)

    def is_for_others(self, record: Record) -> bool:
        """Return whether a download is of a backup copy, or only completes a thin copy to make it one."""
        if self.has_thin_copy(record):
            return not self._is_whole_requested_by_user(record)
        return self.is_backup_copy(record)

    # --- own use or backup copy ---------------------------------------------------------------------

    def is_undelivered(self, record: Record) -> bool:
        """Return whether a `deliver:` folder waits for this content."""
        if not self.undelivered or record.origin == self._name:
            return False
        return content_of(record) in self.undelivered

    def is_backup_copy(self, record: Record) -> bool:
        """Return whether we would hold a version only for others: no user or rule here wants it."""
        if self._is_used_here(record):
            return False
        return not self._flags.is_pinned(record.key) and not self._flags.was_requested(record.key)

    def _is_used_here(self, record: Record) -> bool:
        """Return whether a version is our own file, or this node's settings ask for it."""
        if record.origin == self._name:
            return not self.has_offloaded(record)
        if self._rules.is_outranked_for(self._rules.me, record):
            return False  # A folder that needs equal content gets it from the winner.
        return self._rules.takes(record) or self.is_undelivered(record)

    def has_offloaded(self, record: Record) -> bool:
        """Return whether `offload` has deleted our own file of this version."""
        return record.origin == self._name and record.attrs.offloaded and self._flags.is_evicted(record)

    def may_receive(self, record: Record) -> Eligibility:
        """Check eligibility against current disk usage, before space is reserved for a version."""
        verdict = may_receive(self._rules.myself(), record.kind, self._rules.settings.disk)
        if not verdict:
            return verdict
        return self.has_room_for(record)

    def has_room_for(self, record: Record) -> Eligibility:
        """Refuse a backup copy that would take the disk beyond its limits."""
        if self.is_for_others(record):
            return self._room_for_backup(record)
        return YES

    # --- the order of downloads ---------------------------------------------------------------------

    def lane(self, record: Record, missing: int | None = None) -> SizeClass:
        """Return a download's lane. Until its manifest shows the `missing` bytes, they are estimated."""
        held = self._versions.visible(record.key)
        if missing is None:
            missing = _estimate_missing_bytes(record, held)
        return lane_of(record.size, missing, has_earlier_version=held is not None)

    def rank(self, record: Record, lane: SizeClass | None = None) -> int:
        """Return a version's rank in the download queue; lower goes first."""
        is_backup = self.is_unhurried_backup(record)
        priority = self.priority_of(record)
        return rank_of(
            record.kind, priority, is_backup=is_backup, lane=lane or self.lane(record), size=record.size
        )

    def priority_of(self, record: Record) -> str:
        """Return the priority to send with our requests for this version."""
        if self.is_unhurried_backup(record):
            return "background"
        return self._requested_priority(record)

    def _requested_priority(self, record: Record) -> str:
        request = self._requests.get(record.key)
        if request is None:
            return "normal"
        return request.priority

    def is_unhurried_backup(self, record: Record) -> bool:
        """Return whether a download is of a backup copy, and no drain waits for it; or of a preview."""
        if record.is_preview:
            return True
        return self._requested_priority(record) == "normal" and self.is_for_others(record)

    def urgency(self, record: Record, holders: Iterable[PeerId], now: float) -> float:
        """Return a version's drain urgency, rounded so that the age factor rarely changes it."""
        least_urgent = self._rules.weights.least_urgent_holder(record, holders, now)
        if least_urgent is None:
            return 1.0
        _, weight = least_urgent
        return float(round(weight.value))


def _estimate_missing_bytes(record: Record, held: Record | None) -> int:
    """Assume that a growing file lacks only its change in size, and that any other file is all new."""
    if held is None or not KINDS[record.kind].live:
        return record.size
    if descent(held, record).is_same_file:
        return abs(record.size - held.size)
    return record.size
