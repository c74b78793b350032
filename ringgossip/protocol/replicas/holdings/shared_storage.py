"""Shared storage: expose ("show") files that other members put on a shared disk as if they were local.

Eight nodes mount one NFS volume and all want a model. They form a *storage group*, and call each other
*mates*. Only one of them downloads the model. Each of the others does a *lookup*:

1. It requests the file's location from that mate (`PlaceWanted`). The request names the version by its
   72-byte *entry*: key hash, sequence and content hash. The reply arrives in `placed`.
2. The driver, which does this node's I/O, checks that the file is readable here and matches the record chunk
   for chunk (promise S1). The result arrives in `location_checked`.
3. Only then is the file *shown*: local users get its path.

No content crosses the network. A shown file is not our copy, so we never announce it, count it in a receipt,
or pledge to keep it. It is checked again periodically, because the mate may evict it or a user may delete it.

A member's claim to share our disk may be false or a configuration mistake. So a version that stays
unreadable, or does not appear on the disk in time, is downloaded as usual.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactShown
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import (
    LINK,
    NEVER,
    CheckLocation,
    Out,
    ReadableHere,
    Send,
    Tell,
    UnreadableHere,
    WantChanged,
)
from ringgossip.protocol.policy.eligibility import No
from ringgossip.protocol.replicas.holdings.replica_map import entry_of, key_hash_of
from ringgossip.wire.messages import PlaceWanted

_SCAN_DELAY = 2.0  # seconds until the scan that follows our start, or a change of members
_MAX_IN_FLIGHT = 16  # location requests and file checks in flight
_REPLY_TIMEOUT = 10.0  # seconds that a member has to answer
_MAX_REQUESTED = 10_000
_STALE = 60.0  # seconds for which an NFS client may serve stale metadata (acregmax, acdirmax)
# The group has `_GROUP_TIMEOUT + size / _GROUP_RATE` seconds to put a version on the shared disk.
_GROUP_TIMEOUT = 600.0
_GROUP_RATE = 1_000_000  # assumed bytes per second


@dataclass(frozen=True, slots=True)
class Shown:
    """A version that is readable at `path`, where the member `via` stored it."""

    record: Record
    path: str
    via: PeerId


@dataclass(slots=True)
class _Lookup:
    """A lookup in progress. It waits first for the mate's reply, then for the driver's check."""

    record: Record
    mate: PeerId
    place: str  # the location that the member reported; empty until it answers
    until: float  # the deadline for the reply; `NEVER` during the check


class SharedStorage:
    """The state machine for shared storage; idle unless this peer is in a storage group."""

    def __init__(self, context: Context) -> None:
        self._settings = context.settings.replicas
        self._catalog = context.catalog
        self._membership = context.membership
        self._dialing = context.dialing
        self._rules = context.rules
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._rng = context.rng
        # Versions readable on the shared disk, each with the location that its holder reported.
        self._shown: dict[ArtifactKey, tuple[Shown, str]] = {}
        # Artifacts that local users requested; they are exposed regardless of this node's role.
        self._asked: dict[ArtifactKey, None] = {}
        self._queue: dict[ArtifactKey, Record] = {}  # versions whose lookup has yet to start
        self._open: dict[ArtifactKey, _Lookup] = {}  # lookups in progress
        # Versions that we cannot read on the shared disk: artifact -> (sequence, time of the first failure).
        self._unreadable: dict[ArtifactKey, tuple[int, float]] = {}
        # Versions that are not on the shared disk yet: artifact -> (sequence, time the wait began).
        self._awaited: dict[ArtifactKey, tuple[int, float]] = {}
        # Versions that we download ourselves instead of using the shared disk: artifact -> sequence.
        self._given_up: dict[ArtifactKey, int] = {}
        self._scan: Iterator[Record] | None = None
        self._scan_at = context.started_at + _SCAN_DELAY

    # --- the storage group ------------------------------------------------------------------------

    def shares(self) -> bool:
        """Return whether this peer is in a storage group."""
        return self._rules.storage_group is not None

    def is_in_group(self, peer: PeerId) -> bool:
        """Return whether a member claims to be in our storage group."""
        candidate = self._rules.candidate(peer) if self.shares() else None
        return candidate is not None and candidate.storage_group == self._rules.storage_group

    def group_holder(self, record: Record) -> PeerId | None:
        """Return a linked member of our storage group that holds this exact version."""
        if not self.shares():
            return None
        mates = [peer for peer in self._replica_map.holders(record) if self.is_in_group(peer)]
        return min((peer for peer in mates if self._dialing.linked(peer)), default=None)

    def concerned(self, record: Record) -> list[PeerId]:
        """Return the peers to notify immediately of our copy: its origin, and our storage group.

        If ours is the first copy in our *zone* (a site, such as a data centre), the nodes there that want the
        version are waiting for it too.
        """
        origin = self._membership.peer_named(record.origin)
        mates = [peer for peer in self._dialing.peers() if self.is_in_group(peer)] if self.shares() else []
        mates += [peer for peer in self._waiting_in_zone(record) if peer not in mates]
        return mates if origin is None or origin in mates else [origin, *mates]

    def _waiting_in_zone(self, record: Record) -> list[PeerId]:
        """Return the members of our zone that want a version, if we are the first there to receive it."""
        rules = self._rules
        if not rules.zone or record.signer == rules.me:
            return []
        if any(map(rules.is_inside, self._placement.sources(record))):
            return []
        return [peer for peer in rules.pullers(record) if rules.is_inside(peer)]

    def _may_show(self, record: Record) -> bool:
        """Return whether this version is still listed and we have no copy of our own."""
        if self._placement.held_sequence(record.key) >= record.sequence or not self.shares():
            return False
        newest = self._catalog.get(record.key)
        return newest is not None and not self._catalog.unlisted(newest)

    def _wants_to_show(self, record: Record) -> bool:
        """Return whether to show a version: a user requested it, or a group member downloads it for us."""
        if not self._may_show(record):
            return False
        verdict = self._rules.wanting(record)
        return record.key in self._asked or (isinstance(verdict, No) and verdict.code == "storage_group")

    # --- what is shown ------------------------------------------------------------------

    def shared_copy(self, key: ArtifactKey) -> Shown | None:
        """Return the version of an artifact that is readable where another member stored it."""
        found = self._shown.get(key)
        return None if found is None else found[0]

    def has_shared_copy(self, record: Record) -> bool:
        """Return whether this or a later version is shown."""
        found = self.shared_copy(record.key)
        return found is not None and found.record.sequence >= record.sequence

    def is_unreadable(self, record: Record, asked: bool = True) -> bool:
        """Return whether to download a version ourselves instead of using the shared disk.

        That is so once we have given up on the disk. If a user `asked` for the version, one failed lookup is
        enough.
        """
        if self._given_up.get(record.key) == record.sequence:
            return True
        return asked and self._unreadable.get(record.key, (0, 0.0))[0] == record.sequence

    # --- inputs -----------------------------------------------------------------------------------

    def ask(self, record: Record, now: float) -> Out:
        """Handle a local user's request for a version that is on the shared disk."""
        if len(self._asked) < _MAX_REQUESTED:
            self._asked[record.key] = None
        return self._queue_lookup(record, now)

    def entered(self, record: Record, now: float) -> Out:
        """Handle a new catalog record, whose holder may have announced its copy already."""
        if self.group_holder(record) is not None and self._wants_to_show(record):
            return self._queue_lookup(record, now)
        return []

    def copied(self, holder: PeerId, entries: list[bytes], now: float) -> Out:
        """Handle copies that a member has confirmed."""
        if not self.is_in_group(holder):
            return []
        out: Out = []
        for entry in entries:
            record = self._catalog.with_key_hash(key_hash_of(entry))
            if record is not None and entry_of(record) == entry and self._wants_to_show(record):
                out += self._queue_lookup(record, now)
        return out

    def _queue_lookup(self, record: Record, now: float) -> Out:
        """Queue a location request for a version that may be on the shared disk."""
        busy = self._open.get(record.key)
        if self.has_shared_copy(record) or (busy is not None and busy.record == record):
            return []
        self._queue[record.key] = record
        return self._start_lookups(now)

    def expedite(self, now: float) -> None:
        """Schedule a full scan soon, because a member joined or its node metadata changed."""
        self._scan = None
        self._scan_at = min(self._scan_at, now + _SCAN_DELAY)

    def forget(self, key: ArtifactKey) -> None:
        """Forget an artifact that we now hold ourselves, or that is no longer listed."""
        self._asked.pop(key, None)
        self._hide(key)

    def _hide(self, key: ArtifactKey) -> None:
        for table in (self._shown, self._queue, self._open):
            table.pop(key, None)
        self._clear_failures(key)

    def _clear_failures(self, key: ArtifactKey) -> None:
        """Clear the recorded failures and timeouts of an artifact."""
        for table in (self._unreadable, self._awaited, self._given_up):
            table.pop(key, None)

    def _start_lookups(self, now: float) -> Out:
        """Send queued location requests, up to `_MAX_IN_FLIGHT`. Drop those that no mate can answer."""
        out: Out = []
        while self._queue and len(self._open) < _MAX_IN_FLIGHT:
            key = next(iter(self._queue))
            record = self._queue.pop(key)
            mate = self.group_holder(record)
            if mate is not None and self._may_show(record):
                self._open[key] = _Lookup(record, mate, place="", until=now + _REPLY_TIMEOUT)
                out.append(Send(mate, PlaceWanted(entry_of(record)), LINK))
        return out

    def placed(self, mate: PeerId, entry: bytes, place: str, now: float) -> Out:
        """Handle a member's reply with the location of its copy; empty means that it is on another disk."""
        found = next((lookup for lookup in self._open.values() if entry_of(lookup.record) == entry), None)
        if found is None or found.mate != mate or found.place:
            return []  # We did not request this from that mate, or it has already replied.
        if not place:
            return self._lookup_failed(found, "its file is on another disk", now)
        # The member has replied, so clear the timeout; the local file check has none.
        found.place = place
        found.until = NEVER
        return [CheckLocation(found.record, place, mate)]

    def location_checked(self, record: Record, path: str | None, reason: str, now: float) -> Out:
        """Handle the driver's check: the file is intact at `path`, or `path` is None with a `reason`."""
        key = record.key
        lookup = self._open.get(key)
        if lookup is None or lookup.record != record:
            return []
        if path is None:
            return self._lookup_failed(lookup, reason, now)
        del self._open[key]
        out = self._start_lookups(now)
        if not self._may_show(record):
            self._shown.pop(key, None)
            return out
        before = self.shared_copy(key)
        self._shown[key] = (Shown(record, path, lookup.mate), lookup.place)
        self._clear_failures(key)
        if before is not None and (before.record, before.path) == (record, path):
            return out  # A periodic check found no change.
        via = self._membership.name_of(lookup.mate)
        event = Tell(ArtifactShown(key.text, record.sequence, record.size, path, via))
        return [event, ReadableHere(record), *out]

    def _lookup_failed(self, lookup: _Lookup, reason: str, now: float) -> Out:
        """Handle a failed lookup: stop showing the version, report it, and start the next lookups.

        An NFS client may not see a new file for a minute. So we download the version ourselves only once it
        has been unreadable for `_STALE` seconds, or at once if a user has requested it.
        """
        record = lookup.record
        del self._open[record.key]
        shown = self.shared_copy(record.key)
        if shown is not None and shown.record == record:
            del self._shown[record.key]
        out = self._start_lookups(now)
        if not self._may_show(record):
            return out
        unreadable_for = self._track_wait(self._unreadable, record, now)
        if unreadable_for >= _STALE:
            out += self._give_up(record)
        # If a user requested it, fall back to downloading it.
        asked = record.key in self._asked and self._catalog.get(record.key) == record
        if asked:
            del self._asked[record.key]
        return [*out, UnreadableHere(record, lookup.mate, reason, asked)]

    def _give_up(self, record: Record) -> Out:
        """Treat this version as if we shared no disk, so that it is downloaded if wanted."""
        self._given_up[record.key] = record.sequence
        return [WantChanged(record, wanted=True, code="")] if self._rules.wanting(record) else []

    def _track_wait(self, table: dict[ArtifactKey, tuple[int, float]], record: Record, now: float) -> float:
        """Return how long this version has been in `table`, adding it if it is new."""
        sequence, since = table.get(record.key, (0, now))
        if sequence != record.sequence:
            since = now
        table[record.key] = (record.sequence, since)
        return now - since

    def _wait_for_group(self, record: Record, now: float) -> bool:
        """Time our wait for the group to put this version on the disk; return whether it has timed out.

        The timer runs only while we have a link to some holder, from which we could download the version.
        A call that finds no such link resets it.
        """
        if not any(self._dialing.linked(peer) for peer in self._replica_map.holders(record)):
            self._awaited.pop(record.key, None)  # no source to download it from
            return False
        return self._track_wait(self._awaited, record, now) >= _GROUP_TIMEOUT + record.size / _GROUP_RATE

    # --- time ----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Time out location requests, recheck shown files, and scan for more."""
        out: Out = []
        for key, lookup in list(self._open.items()):
            if now >= lookup.until and self._open.get(key) is lookup:
                out += self._lookup_failed(lookup, "its member does not say where it is stored", now)
        out += self._start_lookups(now)
        if now >= self._scan_at:
            out += self._scan_batch(now)
        return out

    def _scan_batch(self, now: float) -> Out:
        """Scan the next batch of the catalog for versions to show.

        Each gets a lookup, unless the group has failed to download it in time. A new scan begins by checking
        the files that are already shown.
        """
        out: Out = []
        if self._scan is None:
            if not self.shares():
                for key in list(self._shown):
                    self._hide(key)
                self._scan_at = self._next_cycle(now)
                return out
            out += self._recheck_shown()
            self._scan = (record for record in list(self._catalog.listed()) if self._wants_to_show(record))
        for _ in range(self._settings.scan_batch):
            record = next(self._scan, None)
            if record is None:
                self._scan = None
                self._scan_at = self._next_cycle(now)
                return out
            if self.group_holder(record) is None and self._wait_for_group(record, now):
                out += self._give_up(record)
            else:
                out += self._queue_lookup(record, now)
        self._scan_at = now + self._settings.scan_pause
        return out

    def _next_cycle(self, now: float) -> float:
        """Return the next scan time, with jitter so that the group does not hit the disk all at once."""
        return now + self._settings.shared_disk_interval * (0.9 + 0.1 * self._rng.random())

    def _recheck_shown(self) -> Out:
        """Have the driver check each shown file again; hide those that are unlisted, or that we now hold."""
        out: Out = []
        for key, (shown, place) in list(self._shown.items()):
            if key in self._open:
                continue
            if not self._may_show(shown.record):
                self._hide(key)
                continue
            self._open[key] = _Lookup(shown.record, shown.via, place, until=NEVER)
            out.append(CheckLocation(shown.record, place, shown.via))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._shown and not self.shares():
            return NEVER
        if not self._open:
            return self._scan_at
        return min(self._scan_at, *(lookup.until for lookup in self._open.values()))
