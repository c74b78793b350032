"""Delay the replacement of a holder that may only be rebooting.

When a holder stops or is lost, repair chooses another node to copy its artifacts. If the holder is back two
minutes later, every database was copied for nothing. So an absent holder is awaited: repair does not
replace it for `repair_after_seconds`, provided that running nodes have enough copies of the artifact:

    disks of running nodes that have it    absent holders that are awaited
    one                                    none
    two                                    one
    three or more                          all

The left column includes the author's disk, and slightly outdated copies of a growing file (`_AllowedLag`).
An absent author is not awaited, because repair never replaces it. Nor is a holder that is unlikely to come
back (`may_return`).

A node that starts during an absence has never heard which artifacts the absent member holds, and would copy
them. So each other holder sends the new node an `AbsentHolder` message, which lists the artifacts that the
sender and the absent member both hold. Such an absence began before the new node had its first link, so
no report makes it wait for longer than `repair_after_seconds` from then.

Waiting only delays the choice of a new holder. Receipts, drains and removals never consult this module.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass, field
from functools import partial
from heapq import nlargest
from itertools import islice
from operator import attrgetter
from typing import Final

from ringgossip._base.passes import Survey
from ringgossip._base.text import count_text, names_text, seconds_text, utc_text
from ringgossip.content.descent import descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.cluster_clock import ClusterClock
from ringgossip.protocol.core import LINK, NEVER, Out, Send
from ringgossip.protocol.links.connections import Dialing
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import DRAINED
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.replicas.holdings.inventory import Inventory, Versions
from ringgossip.protocol.replicas.holdings.placement import Placement
from ringgossip.protocol.replicas.holdings.replica_map import ReplicaMap, key_hash_of
from ringgossip.protocol.settings import RoutineSettings
from ringgossip.wire.messages import ABSENT_KEY_BYTES, MAX_ABSENT_KEYS, AbsentHolder

# Beyond these limits reports are ignored, which at worst costs a needless copy.
# A sender is charged one for each new key that it reports.
_MAX_CHARGE_PER_SENDER: Final = 50_000
_MIN_CHARGE_PER_REPORT: Final = 800  # Even one new key causes a rescan.
# One token admits many senders, so token nodes are also heard only up to these totals.
_MAX_REPORTED_MEMBERS: Final = 256
_MAX_REPORTED_KEYS: Final = 200_000


def max_awaited(living_disks: int, absent_disks: int) -> int:
    """Return for how many of its absent holders an artifact can wait, by the module's table."""
    if living_disks >= 3:
        return absent_disks
    if living_disks == 2:
        return min(absent_disks, 1)
    return 0


@dataclass(slots=True)
class _Absence:
    """What we know about one absent member."""

    since: float
    # The `_short_key` of each artifact that the absent member holds, according to other members.
    reported_keys: set[bytes] = field(default_factory=set)
    charges: Counter[PeerId] = field(default_factory=Counter)  # by sender, toward `_MAX_CHARGE_PER_SENDER`
    cached_keys_in_common: Survey[list[bytes]] = field(default_factory=Survey)  # for reports on new links


class AbsentHolders:
    """The state machine that times absences, and says which absent holders are not to be replaced yet."""

    def __init__(
        self,
        *,
        membership: Membership,
        dialing: Dialing,
        clock: ClusterClock,
        rules: Rules,
        inventory: Inventory,
        versions: Versions,
        replica_map: ReplicaMap,
        placement: Placement,
        settings: RoutineSettings,
        now: float,
    ) -> None:
        self._me = membership.me
        self._catalog = rules.catalog
        self._membership = membership
        self._dialing = dialing
        self._clock = clock
        self._rules = rules
        self._inventory = inventory
        self._versions = versions
        self._replica_map = replica_map
        self._placement = placement
        self._absences: dict[PeerId, _Absence] = {}
        self._first_link_at = NEVER
        self._delayed = Survey[tuple[int, list[PeerId]]]()  # caches the result of `_count_delayed`
        self._lag = _AllowedLag(settings.spread_within, now)

    # --- queries ----------------------------------------------------------------------------------

    def awaited_holders(self, record: Record) -> list[PeerId]:
        """Return the awaited holders of an artifact, one for each disk. `record` is its current version."""
        if not self._absences:
            return []
        sequence_by_holder = dict(self._placement.holders_with_sequences(record))
        oldest_allowed = self._lag.oldest_allowed(record)
        up_to_date = (peer for peer, sequence in sequence_by_holder.items() if sequence >= oldest_allowed)
        return self._choose_awaited(record, holders=sequence_by_holder, up_to_date=up_to_date)

    def awaited_holders_of_earlier(self, record: Record) -> list[PeerId]:
        """Like `awaited_holders`, for an earlier version that we hold. Other versions do not count."""
        holders = [*self._replica_map.holders(record), self._me]
        return self._choose_awaited(record, holders=holders, up_to_date=holders)

    def _choose_awaited(
        self, record: Record, holders: Collection[PeerId], up_to_date: Iterable[PeerId]
    ) -> list[PeerId]:
        """Return the absent holders to wait for, one for each disk, the most recently lost first.

        The absent ones are among `holders`, or were reported by other members. The living disks among
        `up_to_date` decide for how many we can wait, by the module's table.
        """
        short_key = _short_key(record.key.hash)
        absent_by_disk: dict[Hashable, PeerId] = {}
        for peer, absence in self._absences.items():
            is_holder = peer in holders or short_key in absence.reported_keys
            if is_holder and peer != record.signer and self.may_return(peer):
                absent_by_disk[self._disk_of(peer)] = peer
        if not absent_by_disk:
            return []
        living_disks = self._living_disks(up_to_date)
        missing = [peer for disk, peer in absent_by_disk.items() if disk not in living_disks]
        # A rented machine vanished ten minutes ago, and the trainer reboots now. If we can wait for only
        # one, the trainer is more likely to return.
        missing.sort(key=self._awaited_until)
        missing.reverse()
        limit = max_awaited(len(living_disks), len(missing))
        return missing[:limit]

    def _living_disks(self, peers: Iterable[PeerId]) -> set[Hashable]:
        """Return the disks of those of these peers that are running."""
        return {self._disk_of(peer) for peer in self._placement.live_peers(peers)}

    def _disk_of(self, peer: PeerId) -> Hashable:
        """Return a value that is equal for nodes that share a disk. An unknown peer has its own disk."""
        candidate = self._rules.candidate(peer)
        return peer if candidate is None else candidate.failure_domain

    def may_return(self, peer: PeerId) -> bool:
        """Return whether a member is absent, and nothing shows that it has left permanently.

        We do not expect it back if it is ephemeral, if it was drained, or if its certificate was revoked.
        """
        if peer in self._membership.alive():
            return False
        member = self._membership.member(peer)
        if member is not None and (member.facts.ephemeral or DRAINED in member.facts.abilities):
            return False
        certificate = self._catalog.certificate(peer)
        if certificate is None:
            return member is not None  # A report may arrive before the certificate, or name no node at all.
        return self._catalog.revocation(certificate) is None

    def awaited_until(self, peer: PeerId) -> float | None:
        """Return when we stop waiting for a member; None if we know of no such absence."""
        return self._awaited_until(peer) if peer in self._absences else None

    def _awaited_until(self, peer: PeerId) -> float:
        """Return when we stop waiting for an absent member."""
        return self._absences[peer].since + self._rules.settings.repair_after_seconds

    # --- for people -------------------------------------------------------------------------------

    def explanation(self, record: Record, now: float) -> str:
        """Return a sentence on who is awaited for an artifact, and until when; empty if no node is."""
        awaited = self._holders_delaying_repair(record)
        if not awaited:
            return ""
        return f"Repair waits for {self._names_and_times(awaited, now)}."

    def problems(self, now: float) -> list[Problem]:
        """Return a note while repair waits for other holders of our copies."""
        if not self._absences:
            return []
        count, peers = self._delayed.get(
            self._count_delayed,
            count=self._inventory.count(),
            now=now,
            situation=list(self._absences),
        )
        if not count:
            return []
        artifacts = count_text(count, "artifact")
        if count >= MAX_ABSENT_KEYS:  # `_copies_in_common` may have left some out.
            artifacts = f"at least {artifacts}"
        text = f"the repair of {artifacts} waits for {self._names_and_times(peers, now)}"
        return [problem("holders_awaited", text, "to copy them sooner, lower `repair_after_seconds`")]

    def _count_delayed(self) -> tuple[int, list[PeerId]]:
        """Return how many of our copies await another holder, and those holders."""
        common: dict[Record, None] = {}
        for peer in self._absences:
            common |= dict.fromkeys(self._copies_in_common(peer))
        delayed_count = 0
        all_awaited: dict[PeerId, None] = {}
        for record in common:
            awaited = self._holders_delaying_repair(record)
            if awaited:
                delayed_count += 1
                all_awaited |= dict.fromkeys(awaited)
        return delayed_count, list(all_awaited)

    def _holders_delaying_repair(self, record: Record) -> list[PeerId]:
        """Return the awaited holders, unless the artifact has enough copies without them."""
        awaited = self.awaited_holders(record)
        if not awaited or self._catalog.is_unlisted(record.key):
            return []
        holders = (
            peer for peer, _ in self._placement.holders_with_sequences(record) if peer != record.signer
        )
        if len(self._living_disks(holders)) >= self._rules.settings.copies_of(record.kind):
            return []
        return awaited

    def _names_and_times(self, peers: Iterable[PeerId], now: float) -> str:
        """Return a text that names these absent members, and says until when each is awaited."""
        phrases = []
        for peer in peers:
            seconds_left = max(0.0, self._awaited_until(peer) - now)
            until = utc_text(self._clock.wall(now) + seconds_left)
            phrases.append(
                f"{self._membership.name_of(peer)} until {until} (in {seconds_text(seconds_left)})"
            )
        return names_text(sorted(phrases))

    # --- inputs -----------------------------------------------------------------------------------

    def on_member_down(self, peer: PeerId, now: float) -> Out:
        """Begin to wait for a member that may return, and report its absence to our linked peers.

        A peer that started a moment ago may not know yet what that member holds.
        """
        if not self._rules.settings.repair_after_seconds or not self.may_return(peer):
            return []
        absence = self._absences.setdefault(peer, _Absence(now))
        absence.since = now  # Another holder's report may have created it earlier.
        return self._report_absences([peer], self._dialing.peers(), now)

    def on_member_up(self, peer: PeerId) -> bool:
        """End an absence; return whether there was one."""
        return self._absences.pop(peer, None) is not None

    def on_credentials_ended(self, now: float) -> None:
        """Have new holders chosen in place of the absent ones whose certificates were revoked."""
        for peer in self._absences:
            if not self.may_return(peer):
                self._rules.rescan(now, peer)

    def on_record_admitted(self, record: Record, before: Record | None, now: float) -> None:
        """Note that the catalog has replaced `before` by `record`, to track how far copies may lag."""
        if before is not None and KINDS[record.kind].live:
            self._lag.on_new_version(record, before, now)

    def on_peer_greeted(self, peer: PeerId, now: float) -> Out:
        """Report the absences to a newly linked peer."""
        self._first_link_at = min(self._first_link_at, now)
        expected_back = (absent for absent in self._absences if self.may_return(absent))
        return self._report_absences(expected_back, [peer], now)

    def _report_absences(self, absent: Iterable[PeerId], linked: Iterable[PeerId], now: float) -> Out:
        """Send an `AbsentHolder` about each absent member to the linked peers that are alive."""
        recipients = [peer for peer in linked if self._membership.is_live(peer)]
        if not recipients:
            return []
        out: Out = []
        for peer in absent:
            absence = self._absences[peer]
            keys = absence.cached_keys_in_common.get(
                partial(self._keys_in_common, peer),
                count=self._inventory.count(),
                now=now,
                situation=len(absence.reported_keys),
            )
            if keys:
                report = AbsentHolder(peer, int(now - absence.since), b"".join(keys))
                out += [Send(recipient, report, LINK) for recipient in recipients]
        return out

    def _keys_in_common(self, peer: PeerId) -> list[bytes]:
        """Return the short keys of the artifacts that both we and an absent member hold, largest first.

        An artifact is left out if so many nodes want it anyway that repair would choose no extra holder.
        """
        common = (record for record in self._copies_in_common(peer) if self._may_need_backups(record))
        return [_short_key(record.key.hash) for record in islice(common, MAX_ABSENT_KEYS)]

    def _may_need_backups(self, record: Record) -> bool:
        return self._rules.census_of(record).may_need_backups()

    def _copies_in_common(self, peer: PeerId) -> list[Record]:
        """Return our copies of the artifacts that an absent member holds too, largest first.

        Of each kind there are at most `MAX_ABSENT_KEYS`, which bounds the work of the callers.
        """
        by_kind: dict[str, list[Record]] = {}
        for key_hash in self._key_hashes_held_by(peer):
            newest = self._catalog.in_memory(key_hash)
            if newest is None:
                continue
            our_copy = self._versions.visible(newest.key)
            if our_copy is not None:
                by_kind.setdefault(our_copy.kind, []).append(our_copy)
        by_size = attrgetter("size")
        largest: list[Record] = []
        for copies in by_kind.values():
            largest += nlargest(MAX_ABSENT_KEYS, copies, key=by_size)
        return sorted(largest, key=by_size, reverse=True)

    def _key_hashes_held_by(self, peer: PeerId) -> Collection[bytes]:
        """Return the artifacts that an absent member has announced itself, or that others have reported."""
        key_hashes = {key_hash_of(entry): None for entry in self._replica_map.entries_held_by(peer)}
        reported_keys = self._absences[peer].reported_keys
        if reported_keys:
            for key_hash in self._catalog.key_hashes():
                if key_hash[:ABSENT_KEY_BYTES] in reported_keys:
                    key_hashes[key_hash] = None
        return key_hashes

    def on_absence_reported(self, report: AbsentHolder, sender: PeerId, now: float) -> Out:
        """Record another holder's report of an absence, unless we already know that member's holdings."""
        peer = PeerId(report.peer)
        if self._replica_map.knows_holdings(peer) or self._is_over_report_limit(peer, sender):
            return []
        if peer in self._membership.alive():
            since = now  # The sender has noticed the absence before us.
        else:
            since = min(now - report.seconds, self._first_link_at)
        absence = self._absences.get(peer, _Absence(since))
        if now >= absence.since + self._rules.settings.repair_after_seconds:
            return []
        new_keys = _short_keys_in(report) - absence.reported_keys
        if new_keys:
            self._absences[peer] = absence
            absence.reported_keys |= new_keys
            absence.charges[sender] += max(len(new_keys), _MIN_CHARGE_PER_REPORT)
            self._rules.rescan(now, peer)
        return []

    def _is_over_report_limit(self, peer: PeerId, sender: PeerId) -> bool:
        """Return whether a sender's report about this peer must be ignored, to bound our memory and work."""
        senders_charge = sum(absence.charges[sender] for absence in self._absences.values())
        if senders_charge >= _MAX_CHARGE_PER_SENDER:
            return True
        if self._catalog.is_enrolled(sender):
            return False  # The other limits apply only to token nodes.
        if peer not in self._absences and len(self._absences) >= _MAX_REPORTED_MEMBERS:
            return True
        total_keys = sum(len(absence.reported_keys) for absence in self._absences.values())
        return total_keys >= _MAX_REPORTED_KEYS

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Have new holders chosen in place of those that have not returned in time."""
        self._lag.wake(now)
        overdue = [peer for peer in self._absences if now >= self._awaited_until(peer)]
        for peer in overdue:
            del self._absences[peer]
            self._rules.rescan(now, peer)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min([self._lag.period_ends_at, *map(self._awaited_until, self._absences)])


def _short_key(key_hash: bytes) -> bytes:
    """Return the prefix of a key hash that names an artifact in an `AbsentHolder`."""
    return key_hash[:ABSENT_KEY_BYTES]


def _short_keys_in(report: AbsentHolder) -> set[bytes]:
    """Split the concatenated short keys of a report."""
    starts = range(0, len(report.keys), ABSENT_KEY_BYTES)
    return {report.keys[start : start + ABSENT_KEY_BYTES] for start in starts}


class _AllowedLag:
    """Tracks how far the copy of a growing file may lag behind, and still be treated as up to date.

    A database has a new version every few seconds. Even a healthy holder skips some, and we hear of its copy
    late. But a holder whose disk has been full for an hour lacks an hour of rows. To tell the two apart, time
    is divided into periods: a copy may lack the versions of this period and the one before.
    """

    def __init__(self, period: float, now: float) -> None:
        self._period = period
        self.period_ends_at = now + period
        self._is_first_period = True  # We do not know how old the versions from before our start are.
        # For the artifacts that have grown in each period, their sequence when it began.
        self._at_this_period_start: dict[ArtifactKey, int] = {}
        self._at_previous_period_start: dict[ArtifactKey, int] = {}

    def oldest_allowed(self, record: Record) -> int:
        """Return the lowest sequence that is still up to date, if `record` is the current version.

        A database was at version 40 when the previous period began, and is at 55 now: the result is 40. A
        file that does not grow, such as a model, may not lag at all.
        """
        is_growing_file = KINDS[record.kind].live
        if not is_growing_file:
            return record.sequence
        oldest = self._at_previous_period_start.get(record.key)
        if oldest is None:  # It did not grow in the previous period.
            oldest = self._sequence_at_period_start(record)
        return min(oldest, record.sequence)

    def _sequence_at_period_start(self, record: Record) -> int:
        """Return the artifact's sequence when this period began; 0 if that is unknown."""
        sequence = self._at_this_period_start.get(record.key)
        if sequence is not None:
            return sequence
        if self._is_first_period:
            return 0
        return record.sequence  # It has not grown in this period.

    def on_new_version(self, record: Record, before: Record, now: float) -> None:
        """Note the sequence with which an artifact began this period."""
        if descent(before, record).is_separate:
            # The file was recreated, so no copy of an older version is up to date.
            self._at_previous_period_start.pop(record.key, None)
            self._at_this_period_start[record.key] = record.sequence
        else:
            self._at_this_period_start[record.key] = self._sequence_at_period_start(before)
        self.period_ends_at = min(self.period_ends_at, now + self._period)

    def wake(self, now: float) -> None:
        """Begin the next period if this one is over."""
        if now < self.period_ends_at:
            return
        self._is_first_period = False
        self._at_previous_period_start = self._at_this_period_start
        self._at_this_period_start = {}
        if self._at_previous_period_start:
            self.period_ends_at = now + self._period
        else:
            self.period_ends_at = NEVER  # No file has grown. The next new version restarts the timer.
