"""Delay the replacement of a holder that may only be rebooting.

When a holder stops or is lost, *repair* chooses another node to copy its artifacts. If the holder is back two
minutes later, every database was copied for nothing. So an absent holder is *awaited*: repair does not
replace it for `repair_after_seconds`, provided that running nodes have enough copies of the artifact:

    disks of running nodes that have it    absent holders that are awaited
    one                                    none
    two                                    one
    three or more                          all

The left column includes the author's disk, and slightly outdated copies of a growing file (`_AllowedLag`).
An absent author is not awaited, because repair never replaces it. Nor is a holder that is unlikely to come
back (`_may_return`).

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
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, Out, Send
from ringgossip.protocol.membership.node_metadata import AWAITS, DRAINED
from ringgossip.protocol.replicas.holdings.replica_map import key_hash_of
from ringgossip.wire.messages import ABSENT_KEY_BYTES, MAX_ABSENT_KEYS, AbsentHolder

# Beyond these limits reports are ignored, which at worst costs a needless copy.
_MAX_CHARGE: Final = 50_000  # keys from one sender
_MIN_CHARGE: Final = 800  # for a report with any news, because it causes a rescan
# One token admits many senders, so token nodes are also heard only up to these totals.
_MAX_REPORTED_MEMBERS: Final = 256
_MAX_REPORTED_KEYS: Final = 200_000


def max_awaited(living_disks: int, absent_disks: int) -> int:
    """Return for how many of its absent holders an artifact can wait."""
    if living_disks >= 3:
        return absent_disks
    return min(absent_disks, 1) if living_disks == 2 else 0


@dataclass(slots=True)
class _Absence:
    since: float
    # The `_short_key` of each artifact that the absent member holds, according to other members.
    reported: set[bytes] = field(default_factory=set)
    charges: Counter[PeerId] = field(default_factory=Counter)  # by sender, toward `_MAX_CHARGE`
    report: Survey[list[bytes]] = field(default_factory=Survey)  # caches `_keys_in_common` for new links


class AbsentHolders:
    """The state machine that times absences, and says which absent holders are not to be replaced yet."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._membership = context.membership
        self._rules = context.rules
        self._replica_map = context.replica_map
        self._absences: dict[PeerId, _Absence] = {}
        self._first_link_at = NEVER
        self._delayed = Survey[tuple[int, list[PeerId]]]()  # caches the result of `_count_delayed`
        self._lag = _AllowedLag(context.settings.routine.spread_within, context.started_at)

    # --- queries ----------------------------------------------------------------------------------

    def holders(self, record: Record) -> list[PeerId]:
        """Return the awaited holders of an artifact, one for each disk. `record` is its current version."""
        if not self._absences:
            return []
        held = dict(self._context.placement.incumbents(record))  # holder -> the latest sequence that it has
        oldest = self._lag.oldest_allowed(record)
        return self._awaited(record, held, (peer for peer, sequence in held.items() if sequence >= oldest))

    def holders_of_earlier(self, record: Record) -> list[PeerId]:
        """Like `holders`, for an earlier version that we hold. Copies of other versions are ignored."""
        holders = [*self._replica_map.holders(record), self._context.me]
        return self._awaited(record, holders, holders)

    def _awaited(
        self, record: Record, holders: Collection[PeerId], up_to_date: Iterable[PeerId]
    ) -> list[PeerId]:
        """Return the absent holders to wait for, one for each disk, the most recently lost first.

        The absent ones are among `holders`, or were reported by other members. The living disks among
        `up_to_date` decide for how many we can wait, by the module's table.
        """
        key = _short_key(record.key.hash)
        absent = {
            self._disk_of(peer): peer
            for peer, absence in self._absences.items()
            if peer in holders or key in absence.reported
            if peer != record.signer and self._may_return(peer)
        }
        if not absent:
            return []
        living = set(map(self._disk_of, self._context.placement.living(up_to_date)))
        # A rented machine vanished ten minutes ago, and the trainer reboots now. If we can wait for only
        # one, the trainer is more likely to return.
        missing = (peer for disk, peer in absent.items() if disk not in living)
        latest_first = sorted(missing, key=self._until)[::-1]
        return latest_first[: max_awaited(len(living), len(latest_first))]

    def _disk_of(self, peer: PeerId) -> Hashable:
        """Return a value that is equal for nodes that share a disk. An unknown peer has its own disk."""
        candidate = self._rules.candidate(peer)
        return peer if candidate is None else candidate.place

    def _may_return(self, peer: PeerId) -> bool:
        """Return whether a member is absent, and nothing shows that it has left permanently.

        We do not expect it back if it is ephemeral (a spot instance), if it was drained (it handed its data
        over so that its machine could be destroyed), or if its certificate was revoked.
        """
        if peer in self._membership.alive():
            return False
        member = self._membership.member(peer)
        if member is not None and (member.facts.ephemeral or DRAINED in member.facts.abilities):
            return False
        certificate = self._context.catalog.certificate(peer)
        if certificate is None:
            return member is not None  # A report may arrive before the certificate, or name no node at all.
        return self._context.catalog.revocation(certificate) is None

    def _until(self, peer: PeerId) -> float:
        """Return when we stop waiting for an absent member."""
        return self._absences[peer].since + self._rules.settings.repair_after_seconds

    # --- for people -------------------------------------------------------------------------------

    def explanation(self, record: Record, now: float) -> str:
        """Return a sentence on who is awaited for an artifact, and until when; empty if no node is."""
        awaited = self._missed(record)
        return f"Repair waits for {self._names_and_times(awaited, now)}." if awaited else ""

    def problems(self, now: float) -> list[Problem]:
        """Return a note while repair waits for other holders of our copies."""
        if not self._absences:
            return []
        count, peers = self._delayed.get(
            self._count_delayed,
            count=self._context.inventory.count(),
            now=now,
            situation=list(self._absences),
        )
        if not count:
            return []
        artifacts = "at least " * (count >= MAX_ABSENT_KEYS) + count_text(count, "artifact")
        text = f"the repair of {artifacts} waits for {self._names_and_times(peers, now)}"
        return [problem("holders_awaited", text, "to copy them sooner, lower `repair_after_seconds`")]

    def _count_delayed(self) -> tuple[int, list[PeerId]]:
        """Return how many of our copies await another holder, and those holders."""
        common = dict.fromkeys(record for peer in self._absences for record in self._in_common(peer))
        missed = [awaited for awaited in map(self._missed, common) if awaited]
        return len(missed), list(dict.fromkeys(peer for awaited in missed for peer in awaited))

    def _missed(self, record: Record) -> list[PeerId]:
        """Return the awaited holders, unless the artifact has enough copies without them."""
        awaited, placement = self.holders(record), self._context.placement
        if not awaited or self._context.catalog.is_unlisted(record.key):
            return []
        living = placement.living(peer for peer, _ in placement.incumbents(record) if peer != record.signer)
        is_short = len(set(map(self._disk_of, living))) < self._rules.settings.copies_of(record.kind)
        return awaited if is_short else []

    def _names_and_times(self, peers: Iterable[PeerId], now: float) -> str:
        def describe(peer: PeerId) -> str:
            left = max(0.0, self._until(peer) - now)
            until = utc_text(self._context.clock.wall(now) + left)
            return f"{self._membership.name_of(peer)} until {until} (in {seconds_text(left)})"

        return names_text(sorted(map(describe, peers)))

    # --- inputs -----------------------------------------------------------------------------------

    def member_down(self, peer: PeerId, now: float) -> Out:
        """Begin to wait for a member that may return, and report its absence to our linked peers.

        A peer that started a moment ago may not know yet what that member holds.
        """
        if not self._rules.settings.repair_after_seconds or not self._may_return(peer):
            return []
        self._absences.setdefault(peer, _Absence(now)).since = now
        return self._report([peer], self._context.dialing.peers(), now)

    def member_up(self, peer: PeerId) -> bool:
        """End an absence; return whether there was one."""
        return self._absences.pop(peer, None) is not None

    def credentials_ended(self, now: float) -> None:
        """Have the awaited holders replaced that a revocation keeps from returning."""
        for peer in self._absences:
            if not self._may_return(peer):
                self._rules.rescan(now, peer)

    def admitted(self, record: Record, before: Record | None, now: float) -> None:
        """Note that the catalog has replaced `before` by `record`, to track how far copies may lag."""
        if before is not None and KINDS[record.kind].live:
            self._lag.admitted(record, before, now)

    def greeted(self, peer: PeerId, now: float) -> Out:
        """Report the absences to a newly linked peer."""
        self._first_link_at = min(self._first_link_at, now)
        return self._report(filter(self._may_return, self._absences), [peer], now)

    def _report(self, absent: Iterable[PeerId], recipients: Iterable[PeerId], now: float) -> Out:
        """Send an `AbsentHolder` about each absent member to the living recipients that understand it."""
        members = filter(None, map(self._membership.member, recipients))
        able = [member.peer for member in members if member.is_live and AWAITS in member.facts.abilities]
        if not able:
            return []
        out: Out = []
        for peer in absent:
            absence = self._absences[peer]
            keys = absence.report.get(
                partial(self._keys_in_common, peer),
                count=self._context.inventory.count(),
                now=now,
                situation=len(absence.reported),
            )
            if keys:
                report = AbsentHolder(peer, int(now - absence.since), b"".join(keys))
                out += [Send(recipient, report, LINK) for recipient in able]
        return out

    def _keys_in_common(self, peer: PeerId) -> list[bytes]:
        """Return the short keys of the artifacts that both we and an absent member hold, largest first.

        An artifact is left out if so many nodes want it anyway that repair would choose no extra holder.
        """
        common = (record for record in self._in_common(peer) if self._may_need_backups(record))
        return [_short_key(record.key.hash) for record in islice(common, MAX_ABSENT_KEYS)]

    def _may_need_backups(self, record: Record) -> bool:
        return self._rules.census_of(record).may_need_backups()

    def _in_common(self, peer: PeerId) -> list[Record]:
        """Return our copies of the artifacts that an absent member holds too, largest first.

        Of each kind there are at most `MAX_ABSENT_KEYS`, which bounds the work of the callers.
        """
        catalog, versions = self._context.catalog, self._context.versions
        keys = dict.fromkeys(map(key_hash_of, self._replica_map.held_by(peer)))
        if reported := self._absences[peer].reported:
            keys |= dict.fromkeys(key for key in catalog.key_hashes() if key[:ABSENT_KEY_BYTES] in reported)
        by_kind: dict[str, list[Record]] = {}
        for newest in filter(None, map(catalog.in_memory, keys)):
            if (held := versions.visible(newest.key)) is not None:
                by_kind.setdefault(held.kind, []).append(held)
        size = attrgetter("size")
        largest = (
            record for of_kind in by_kind.values() for record in nlargest(MAX_ABSENT_KEYS, of_kind, size)
        )
        return sorted(largest, key=size, reverse=True)

    def reported(self, report: AbsentHolder, sender: PeerId, now: float) -> Out:
        """Record another holder's report of an absence, unless we already know that member's holdings."""
        peer = PeerId(report.peer)
        if self._replica_map.knows_holdings(peer) or self._is_full(peer, sender):
            return []
        is_about_to_go = peer in self._membership.alive()  # The sender has noticed it before us.
        since = now if is_about_to_go else min(now - report.seconds, self._first_link_at)
        absence = self._absences.get(peer) or _Absence(since)
        if now >= absence.since + self._rules.settings.repair_after_seconds:
            return []
        starts = range(0, len(report.keys), ABSENT_KEY_BYTES)
        if news := {report.keys[start : start + ABSENT_KEY_BYTES] for start in starts} - absence.reported:
            self._absences[peer] = absence
            absence.reported |= news
            absence.charges[sender] += max(len(news), _MIN_CHARGE)
            self._rules.rescan(now, peer)
        return []

    def _is_full(self, peer: PeerId, sender: PeerId) -> bool:
        """Return whether a sender's report about this peer must be ignored, to bound our memory and work."""
        if sum(absence.charges[sender] for absence in self._absences.values()) >= _MAX_CHARGE:
            return True
        if self._context.catalog.is_enrolled(sender):
            return False
        if peer not in self._absences and len(self._absences) >= _MAX_REPORTED_MEMBERS:
            return True
        return sum(len(absence.reported) for absence in self._absences.values()) >= _MAX_REPORTED_KEYS

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Have new holders chosen in place of those that have not returned in time."""
        self._lag.wake(now)
        for peer in [peer for peer in self._absences if now >= self._until(peer)]:
            del self._absences[peer]
            self._rules.rescan(now, peer)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min([self._lag.period_ends_at, *map(self._until, self._absences)])


def _short_key(key_hash: bytes) -> bytes:
    return key_hash[:ABSENT_KEY_BYTES]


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
        self._current: dict[ArtifactKey, int] = {}
        self._previous: dict[ArtifactKey, int] = {}

    def oldest_allowed(self, record: Record) -> int:
        """Return the lowest sequence that is still up to date, if `record` is the current version.

        A database was at version 40 when the previous period began, and is at 55 now: the result is 40. A
        file that does not grow (its kind is not `live`), such as a model, may not lag at all.
        """
        if not KINDS[record.kind].live:
            return record.sequence
        return min(self._previous.get(record.key, self._at_period_start(record)), record.sequence)

    def _at_period_start(self, record: Record) -> int:
        """Return the artifact's sequence when this period began; 0 if that is unknown."""
        return self._current.get(record.key, 0 if self._is_first_period else record.sequence)

    def admitted(self, record: Record, before: Record, now: float) -> None:
        """Note the sequence with which an artifact began this period. A recreated file starts anew."""
        if descent(before, record).is_separate:
            self._previous.pop(record.key, None)  # The file was begun again.
            self._current[record.key] = record.sequence
        self._current[record.key] = self._at_period_start(before)
        self.period_ends_at = min(self.period_ends_at, now + self._period)

    def wake(self, now: float) -> None:
        if now >= self.period_ends_at:
            self._is_first_period = False
            self._previous, self._current = self._current, {}
            self.period_ends_at = now + self._period if self._previous else NEVER
