"""Shared storage: expose ("show") files that other members put on a shared disk as if they were local.

Eight nodes mount one NFS volume and all want a model. They form a *storage group*. Only one of them downloads
the model. Each of the others looks it up:

1. It asks that member for the file's location (`SharedPathWanted`), and gets it in `on_location_received`.
2. The driver checks that the file is readable here and matches the record chunk for chunk (promise S1). The
   result arrives in `on_location_checked`.
3. Only then is the file readable: local users get its path.

No content crosses the network. A readable file is not our copy, so we never announce it, count it in a
receipt, or pledge to keep it. It is checked again periodically, because it may be evicted or deleted.

A member's claim to share our disk may be false or a configuration mistake. So a version that stays
unreadable, or does not appear on the disk in time, is downloaded as usual.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactShown
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import (
    LINK,
    NEVER,
    CheckLocation,
    Emit,
    Out,
    ReadableHere,
    Send,
    UnreadableHere,
    WantChanged,
)
from ringgossip.protocol.policy.receiving_rules import Refusal
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, key_hash_of
from ringgossip.wire.messages import SharedPathWanted

_SCAN_DELAY = 2.0  # seconds until the scan that follows our start, or a change of members
_MAX_IN_FLIGHT = 16  # location requests and file checks in flight
_REPLY_TIMEOUT = 10.0  # seconds that a member has to answer
_MAX_REQUESTED = 10_000  # artifacts for which we remember a local user's request
_NFS_CACHE_SECONDS = 60.0  # seconds for which an NFS client may serve stale metadata (acregmax, acdirmax)
# The group has `_GROUP_TIMEOUT + size / _GROUP_RATE` seconds to put a version on the shared disk.
_GROUP_TIMEOUT = 600.0
_GROUP_RATE = 1_000_000  # assumed bytes per second


@dataclass(frozen=True, slots=True)
class SharedDiskCopy:
    """A version that is readable at `path`, where the member `via` stored it."""

    record: Record
    path: str
    via: PeerId


@dataclass(slots=True)
class _Lookup:
    """A lookup in progress. It waits first for the holder's reply, then for the driver's check."""

    record: Record
    holder: PeerId
    location: str  # as the holder reported it; empty until it answers
    until: float  # the deadline for the reply; `NEVER` during the check


class _CheckedFile(NamedTuple):
    """The result of a successful lookup."""

    copy: SharedDiskCopy
    location: str  # as the holder reported it; the periodic check needs it again


class _Wait(NamedTuple):
    """Since when we have been waiting for one version of an artifact."""

    sequence: int
    since: float


class SharedStorage:
    """The state machine for shared storage; idle unless this peer is in a storage group."""

    def __init__(self, context: Context) -> None:
        self._settings = context.settings.replicas
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._rules = context.rules
        self._wants = context.wants
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._versions = context.versions
        self._rng = context.rng
        self._readable: dict[ArtifactKey, _CheckedFile] = {}  # versions that are readable on the shared disk
        # Artifacts that local users requested; they are exposed regardless of this node's role.
        self._requested: dict[ArtifactKey, None] = {}
        self._queue: dict[ArtifactKey, Record] = {}  # versions whose lookup has yet to start
        self._lookups: dict[ArtifactKey, _Lookup] = {}  # lookups in progress
        self._unreadable: dict[ArtifactKey, _Wait] = {}  # versions whose lookups fail
        self._awaited: dict[ArtifactKey, _Wait] = {}  # versions that are not on the shared disk yet
        # Versions that we download ourselves instead of using the shared disk: artifact -> sequence.
        self._to_download_instead: dict[ArtifactKey, int] = {}
        self._scan: Iterator[Record] | None = None
        self._scan_at = context.started_at + _SCAN_DELAY

    # --- the storage group ------------------------------------------------------------------------

    def has_storage_group(self) -> bool:
        """Return whether this peer is in a storage group."""
        return self._rules.storage_group is not None

    def is_in_group(self, peer: PeerId) -> bool:
        """Return whether a member claims to be in our storage group."""
        if not self.has_storage_group():
            return False
        candidate = self._rules.candidate(peer)
        return candidate is not None and candidate.storage_group == self._rules.storage_group

    def group_holder(self, record: Record) -> PeerId | None:
        """Return a linked member of our storage group that holds this exact version."""
        if not self.has_storage_group():
            return None
        holders = [peer for peer in self._replica_map.holders(record) if self.is_in_group(peer)]
        return min((peer for peer in holders if self._dialing.linked(peer)), default=None)

    def peers_to_notify(self, record: Record) -> list[PeerId]:
        """Return the peers to notify immediately of our copy: its origin, and our storage group.

        If ours is the first copy in our zone, the nodes there that want the version are waiting for it too.
        """
        peers: list[PeerId] = []
        if self.has_storage_group():
            peers += [peer for peer in self._dialing.peers() if self.is_in_group(peer)]
        peers += [peer for peer in self._waiting_in_zone(record) if peer not in peers]
        origin = self._membership.peer_named(record.origin)
        if origin is not None and origin not in peers:
            peers.insert(0, origin)
        return peers

    def _waiting_in_zone(self, record: Record) -> list[PeerId]:
        """Return the members of our zone that want a version, if we are the first there to receive it."""
        rules = self._rules
        if not rules.zone or record.signer == rules.me:
            return []
        zone_has_source = any(map(rules.is_in_our_zone, self._placement.sources(record)))
        if zone_has_source:
            return []
        return [peer for peer in self._wants.chosen_holder_ids(record) if rules.is_in_our_zone(peer)]

    def _may_show(self, record: Record) -> bool:
        """Return whether this version is still listed and we have no copy of our own."""
        if self._versions.held_sequence(record.key) >= record.sequence or not self.has_storage_group():
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and not self._catalog.unlisted(newest)

    def _wants_to_show(self, record: Record) -> bool:
        """Return whether to show a version: a user requested it, or a group member downloads it for us."""
        if not self._may_show(record):
            return False
        verdict = self._wants.our_verdict(record)
        is_left_to_same_disk = isinstance(verdict, Refusal) and verdict.code == "storage_group"
        return is_left_to_same_disk or record.key in self._requested

    # --- what is readable ------------------------------------------------------------------

    def shared_copy(self, key: ArtifactKey) -> SharedDiskCopy | None:
        """Return the version of an artifact that is readable where another member stored it."""
        file = self._readable.get(key)
        return None if file is None else file.copy

    def has_shared_copy(self, record: Record) -> bool:
        """Return whether this or a later version is readable."""
        copy = self.shared_copy(record.key)
        return copy is not None and copy.record.sequence >= record.sequence

    def must_download_instead(self, record: Record, asked: bool = True) -> bool:
        """Return whether to download a version ourselves instead of using the shared disk.

        That is so once we have given up on the disk. If a user `asked` for the version, one failed lookup is
        enough.
        """
        if self._to_download_instead.get(record.key) == record.sequence:
            return True
        if not asked:
            return False
        failure = self._unreadable.get(record.key)
        return failure is not None and failure.sequence == record.sequence

    # --- inputs -----------------------------------------------------------------------------------

    def on_user_request(self, record: Record, now: float) -> Out:
        """Handle a local user's request for a version that is on the shared disk."""
        if len(self._requested) < _MAX_REQUESTED:
            self._requested[record.key] = None
        return self._queue_lookup(record, now)

    def on_record_admitted(self, record: Record, now: float) -> Out:
        """Handle a new catalog record, whose holder may have announced its copy already."""
        if self.group_holder(record) is not None and self._wants_to_show(record):
            return self._queue_lookup(record, now)
        return []

    def on_copies_announced(self, holder: PeerId, entries: list[bytes], now: float) -> Out:
        """Handle copies that a member has confirmed."""
        if not self.is_in_group(holder):
            return []
        out: Out = []
        for entry in entries:
            newest = self._catalog.with_key_hash(key_hash_of(entry))
            if newest is None or entry_of(newest) != entry:
                continue
            if self._wants_to_show(newest):
                out += self._queue_lookup(newest, now)
        return out

    def _queue_lookup(self, record: Record, now: float) -> Out:
        """Queue a location request for a version that may be on the shared disk."""
        if self.has_shared_copy(record):
            return []
        running = self._lookups.get(record.key)
        if running is not None and running.record == record:
            return []
        self._queue[record.key] = record
        return self._start_lookups(now)

    def scan_soon(self, now: float) -> None:
        """Schedule a full scan soon, because a member joined or its node metadata changed."""
        self._scan = None
        self._scan_at = min(self._scan_at, now + _SCAN_DELAY)

    def forget(self, key: ArtifactKey) -> None:
        """Forget an artifact that we now hold ourselves, or that is no longer listed."""
        self._requested.pop(key, None)
        self._hide(key)

    def _hide(self, key: ArtifactKey) -> None:
        """Stop showing an artifact, and cancel its lookups."""
        for table in (self._readable, self._queue, self._lookups):
            table.pop(key, None)
        self._clear_failures(key)

    def _clear_failures(self, key: ArtifactKey) -> None:
        """Clear the recorded failures and timeouts of an artifact."""
        for table in (self._unreadable, self._awaited, self._to_download_instead):
            table.pop(key, None)

    def _start_lookups(self, now: float) -> Out:
        """Send queued location requests, up to `_MAX_IN_FLIGHT`. Drop those that no holder can answer."""
        out: Out = []
        while self._queue and len(self._lookups) < _MAX_IN_FLIGHT:
            key = next(iter(self._queue))
            record = self._queue.pop(key)
            holder = self.group_holder(record)
            if holder is not None and self._may_show(record):
                self._lookups[key] = _Lookup(record, holder, location="", until=now + _REPLY_TIMEOUT)
                out.append(Send(holder, SharedPathWanted(entry_of(record)), LINK))
        return out

    def on_location_received(self, holder: PeerId, entry: bytes, location: str, now: float) -> Out:
        """Handle a member's reply with the location of its copy; empty means that it is on another disk."""
        lookup = self._lookup_for(entry)
        if lookup is None or lookup.holder != holder:
            return []  # We did not request this from that member.
        if lookup.location:
            return []  # It has already replied.
        if not location:
            return self._on_lookup_failed(lookup, "its file is on another disk", now)
        lookup.location = location
        lookup.until = NEVER  # Only the reply has a timeout; the local file check has none.
        return [CheckLocation(lookup.record, location, holder)]

    def _lookup_for(self, entry: bytes) -> _Lookup | None:
        """Return the running lookup of the version that an entry names."""
        for lookup in self._lookups.values():
            if entry_of(lookup.record) == entry:
                return lookup
        return None

    def on_location_checked(self, record: Record, path: str | None, reason: str, now: float) -> Out:
        """Handle the driver's check: the file is intact at `path`, or `path` is None with a `reason`."""
        key = record.key
        lookup = self._lookups.get(key)
        if lookup is None or lookup.record != record:
            return []
        if path is None:
            return self._on_lookup_failed(lookup, reason, now)
        del self._lookups[key]
        next_requests = self._start_lookups(now)
        if not self._may_show(record):
            self._readable.pop(key, None)
            return next_requests
        return self._show(record, path, lookup) + next_requests

    def _show(self, record: Record, path: str, lookup: _Lookup) -> Out:
        """Give local users the path of a checked file, and report it if that is new."""
        key = record.key
        shown_before = self.shared_copy(key)
        self._readable[key] = _CheckedFile(SharedDiskCopy(record, path, lookup.holder), lookup.location)
        self._clear_failures(key)
        if shown_before is not None and shown_before.record == record and shown_before.path == path:
            return []  # A periodic check found no change.
        holder_name = self._membership.name_of(lookup.holder)
        event = ArtifactShown(key.text, record.sequence, record.size, path, holder_name)
        return [Emit(event), ReadableHere(record)]

    def _on_lookup_failed(self, lookup: _Lookup, reason: str, now: float) -> Out:
        """Handle a failed lookup: stop showing the version, report it, and start the next lookups.

        An NFS client may not see a new file for a minute. So we download the version ourselves only once it
        has been unreadable for `_NFS_CACHE_SECONDS`, or at once if a user has requested it.
        """
        record = lookup.record
        del self._lookups[record.key]
        copy = self.shared_copy(record.key)
        if copy is not None and copy.record == record:
            del self._readable[record.key]
        out = self._start_lookups(now)
        if not self._may_show(record):
            return out
        unreadable_for = self._track_wait(self._unreadable, record, now)
        if unreadable_for >= _NFS_CACHE_SECONDS:
            out += self._download_instead(record)
        # If a user requested it, fall back to downloading it.
        is_requested = record.key in self._requested and self._catalog.get(record.key) == record
        if is_requested:
            del self._requested[record.key]
        return [*out, UnreadableHere(record, lookup.holder, reason, is_requested)]

    def _download_instead(self, record: Record) -> Out:
        """Treat this version as if we shared no disk, so that it is downloaded if wanted."""
        self._to_download_instead[record.key] = record.sequence
        if not self._wants.our_verdict(record):
            return []
        return [WantChanged(record, wanted=True, code="")]

    def _track_wait(self, table: dict[ArtifactKey, _Wait], record: Record, now: float) -> float:
        """Return how long this version has been in `table`, adding it if it is new."""
        wait = table.get(record.key)
        if wait is None or wait.sequence != record.sequence:
            wait = _Wait(record.sequence, since=now)
            table[record.key] = wait
        return now - wait.since

    def _wait_for_group(self, record: Record, now: float) -> bool:
        """Time our wait for the group to put this version on the disk; return whether it has timed out.

        The timer runs only while we have a link to some holder, from which we could download the version.
        A call that finds no such link resets it.
        """
        if not any(self._dialing.linked(peer) for peer in self._replica_map.holders(record)):
            self._awaited.pop(record.key, None)  # no source to download it from
            return False
        waited = self._track_wait(self._awaited, record, now)
        return waited >= _GROUP_TIMEOUT + record.size / _GROUP_RATE

    # --- time ----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Time out location requests, recheck readable files, and scan for more."""
        out: Out = []
        for key, lookup in list(self._lookups.items()):
            # Each failure starts queued lookups, which may replace one that this loop has yet to reach.
            is_running = self._lookups.get(key) is lookup
            if is_running and now >= lookup.until:
                out += self._on_lookup_failed(lookup, "its member does not say where it is stored", now)
        out += self._start_lookups(now)
        if now >= self._scan_at:
            out += self._scan_batch(now)
        return out

    def _scan_batch(self, now: float) -> Out:
        """Scan the next batch of the catalog for versions to show.

        A new scan begins by checking the files that are already readable.
        """
        out: Out = []
        if self._scan is None:
            if not self.has_storage_group():
                for key in list(self._readable):
                    self._hide(key)
                self._scan_at = self._next_scan_time(now)
                return out
            out += self._recheck_readable()
            self._scan = (record for record in list(self._catalog.listed()) if self._wants_to_show(record))
        for _ in range(self._settings.scan_batch):
            record = next(self._scan, None)
            if record is None:
                self._scan = None
                self._scan_at = self._next_scan_time(now)
                return out
            out += self._look_up_or_download(record, now)
        self._scan_at = now + self._settings.scan_pause
        return out

    def _look_up_or_download(self, record: Record, now: float) -> Out:
        """Queue a lookup of a version, unless the group has failed to download it in time."""
        if self.group_holder(record) is None:
            has_timed_out = self._wait_for_group(record, now)
            if has_timed_out:
                return self._download_instead(record)
        return self._queue_lookup(record, now)

    def _next_scan_time(self, now: float) -> float:
        """Return the next scan time, with jitter so that the group does not hit the disk all at once."""
        jitter = 0.9 + 0.1 * self._rng.random()
        return now + self._settings.shared_disk_interval * jitter

    def _recheck_readable(self) -> Out:
        """Have the driver check each readable file again; hide those that are unlisted or now held."""
        out: Out = []
        for key, (copy, location) in list(self._readable.items()):
            if key in self._lookups:
                continue
            if not self._may_show(copy.record):
                self._hide(key)
                continue
            self._lookups[key] = _Lookup(copy.record, copy.via, location, until=NEVER)
            out.append(CheckLocation(copy.record, location, copy.via))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._readable and not self.has_storage_group():
            return NEVER
        if not self._lookups:
            return self._scan_at
        return min(self._scan_at, *(lookup.until for lookup in self._lookups.values()))
