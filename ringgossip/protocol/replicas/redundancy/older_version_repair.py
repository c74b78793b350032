"""Replicate the older versions that have data which the newest version lacks.

A program recreates its database, so the old games now exist only in a predecessor. The catalog names only the
newest version, so `repair.py` would not replace a lost copy of the older one. Instead, the running holder
with the lowest peer id offers it to other nodes, in an `EarlierOffer` with its signed record.

Separate files of one name, like two epochs, each need their own copies (`content/descent.py`).

These versions are offered until `copies` disks have them, one of them outside the author's zone
(`assignment/copy_counts.py`). Such an offer is marked as `needed`:

- An earlier epoch.
- An offloaded version.
- The files of the previous checkpoint, if part of the newest was lost with its author (`_last_whole_saves`).
- A state from before a clean-up, which deleted games from the same file, once a member has reached its
  `keep:`. Until then every node that wants the games has such a state, often each of another version.
- A version that its author kept because games were deleted before they were sent (`hand_over`).

A node that is shutting down (`drain.py`) sends the same offers for any predecessor, and for the versions that
`versions: N` keeps.

Even with enough copies, each predecessor of a database is offered to every node that might be a collector.
Only a collector accepts an offer that is not needed.

A receiver keeps games and offloaded files as predecessors. It remembers those that it removes, so as not to
fetch them in a loop.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, deleted_between, descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Out, RemoveCopy
from ringgossip.protocol.policy.census import selects
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.replicas.assignment.copy_counts import Older, one_per_domain
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.requests.answers import UnderReplicated
from ringgossip.wire.messages import EarlierOffer, OfferAnswered, Records

_DELAY_AFTER_CHANGE: Final = 2.0  # seconds from a change until the next round of offers
_ROUND_INTERVAL: Final = 20.0  # seconds between rounds of offers
_BACKLOG_INTERVAL: Final = 3.0  # the same after a round that reached `_MAX_OFFERS`
_RENEW_INTERVAL: Final = 1.0  # seconds; a request to `OlderVersionLookup.fetch` lapses unless it is repeated
_FETCH_TIMEOUT: Final = 90.0  # seconds without progress or a new offer until a download ends
_DECLINE_COOLDOWN: Final = 600.0  # seconds until a peer that declined gets another offer
_OUTSIDE_DELAY: Final = 120.0  # seconds without a copy outside the zone until one more copy is made for it
_MAX_OFFERS: Final = 200  # per round
_MAX_PENDING: Final = 1000
# Why we removed a version. These values are persisted, in the flag `had SEQUENCE`.
_EVICTED: Final = 1  # for any reason but redundancy
_REDUNDANT: Final = 2  # A comparison found all its games in other versions here.
_DELETE_FLAG: Final = 0  # Stored in place of a reason, this deletes the flag.


class _OlderCopy(NamedTuple):
    """A version that we hold, and the catalog's newest version of that artifact."""

    record: Record
    newest: Record


@dataclass(slots=True)
class _Answers:
    """What other peers said about one version that we offered."""

    covered_by: dict[PeerId, None] = field(default_factory=dict)  # They have its games in other versions.
    # (peer, whether the offer was needed) -> when the peer may get that sort of offer again
    declined_until: dict[tuple[PeerId, bool], float] = field(default_factory=dict)
    last_offer_needed: dict[PeerId, bool] = field(default_factory=dict)  # for each peer that got an offer
    holder_count: int = 0  # the living nodes that had this version in the last round
    only_in_zone_since: float = NEVER  # since when no node outside the author's zone is known to have it

    def is_in_cooldown(self, peer: PeerId, now: float, *, is_needed: bool) -> bool:
        """Return whether a peer has declined this sort of offer, and may not get it again yet."""
        until = self.declined_until.get((peer, is_needed))
        return until is not None and now < until

    def forget(self, peer: PeerId) -> None:
        """Discard all that a peer has answered."""
        self.covered_by.pop(peer, None)
        for is_needed in (True, False):
            self.declined_until.pop((peer, is_needed), None)


@dataclass(slots=True)
class _Queue:
    """The earlier versions of one artifact that we download, one at a time."""

    give_up_at: float  # applies to the first version
    records: dict[Record, None] = field(default_factory=dict)  # never empty

    @property
    def first(self) -> Record:
        return next(iter(self.records))


def _removal_key(record: Record) -> str:
    """Return a version's key in `_removal_reasons`.

    It has the hash, because an author that is restored from a backup reuses sequence numbers.
    """
    return f"{record.sequence} {record.root[:8].hex()}"


def _is_database(record: Record) -> bool:
    return KINDS[record.kind].has_games and not record.is_jsonl


def is_replicated_when_old(record: Record) -> bool:
    """Return whether a version may still need copies when it is not the newest.

    That is so for growing (`live`) files, such as logs and databases, and for offloaded ones. An ordinary
    model is simply replaced by its next version.
    """
    return KINDS[record.kind].live or record.attrs.offloaded


class OlderVersionRepair:
    """The state machine that offers and fetches earlier versions."""

    def __init__(
        self,
        context: Context,
        *,
        older_versions: OlderVersionLookup,
        guard: Guard,
        eviction: Eviction,
        flags: flag_rows.FlagRows,
    ) -> None:
        self._me = context.membership.me
        self._catalog = context.catalog
        self._membership = context.membership
        self._outbox = context.unsent  # sends a message, and first requests a link if there is none
        self._rules = context.rules
        self._wants = context.wants
        self._versions = context.versions
        self._ended_versions = context.ended_versions  # knows whether a version has expired or was withdrawn
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._copy_counts = context.copy_counts
        self._offering = context.offering
        self._transfer = context.transfer
        self._older_versions = older_versions
        self._older_records = context.older_records
        self._guard = guard  # lists our copies that have data which the newest version may lack
        self._eviction = eviction
        # artifact -> `_removal_key` -> why we removed it
        self._removal_reasons = flag_rows.removed_versions(flags)
        self._to_hand_over = dict.fromkeys(flag_rows.unsent_predecessors(flags))
        self._answers: dict[bytes, _Answers] = {}  # by `entry_of`, the bytes that name a version in messages
        self._unverified: dict[Record, None] = {}  # accepted offers whose signature is being verified
        self._fetching: dict[ArtifactKey, _Queue] = {}
        self._under_replicated: list[UnderReplicated] = []  # as of the last round
        self._repairable_count = 0
        self._offers_left = _MAX_OFFERS  # how many more versions this round may offer
        self._offer_at = NEVER
        self._renew_at = NEVER

    # --- offering ---------------------------------------------------------------------------------

    def schedule_round(self, now: float) -> None:
        """Schedule a round, because we may hold an earlier version that we did not hold before."""
        self._offer_at = min(self._offer_at, now + _DELAY_AFTER_CHANGE)

    def hand_over(self, record: Record) -> Out:
        """Mark a version of ours to be offered to others and then removed here, once it is a predecessor.

        `deleted_games/hidden_deletions.py` calls this when our program has deleted games that no other node
        has received yet. The mark is persisted.
        """
        self._to_hand_over[record.key, record.sequence] = None
        return [flag_rows.store_unsent_predecessor(record.key, record.sequence, is_held=True)]

    def _advance_hand_over(self, copy: _OlderCopy, now: float) -> Out:
        """Begin to remove our copy if enough other nodes hold it; otherwise offer it to them.

        The disk need not be full. `Cause.NO_ROOM` selects the guard's rule for a backup copy: enough others
        must have pledged theirs. Unlike with `Cause.SURPLUS`, `Eviction` also opens links to them.
        """
        removal = RemoveCopy(copy.record, Cause.NO_ROOM, "another node has its deleted games now")
        removal_requests = self._eviction.release(removal, now)
        if removal_requests:
            return removal_requests
        return self._offer(copy, self._missing_copies(copy), now)

    def _end_hand_overs(self, key: ArtifactKey) -> Out:
        """Clear the marks of `hand_over` for the versions of an artifact that are no longer here."""
        held_sequences = {record.sequence for record in self._versions.claimed_versions(key)}
        out: Out = []
        for marked_key, sequence in list(self._to_hand_over):
            if marked_key == key and sequence not in held_sequences:
                del self._to_hand_over[key, sequence]
                out.append(flag_rows.store_unsent_predecessor(key, sequence, is_held=False))
        return out

    def _irreplaceable_copies(self) -> list[_OlderCopy]:
        """Return our copies with data that the newest version may lack.

        Versions from before the artifact's last withdrawal or expiry are left out.
        """
        return [
            _OlderCopy(record, newest)
            for record, newest in self._guard.irreplaceable_copies()
            if record.sequence > self._older_records.last_ended_sequence(newest)
        ]

    def _last_whole_saves(self) -> list[_OlderCopy]:
        """Return our copies of the older versions that the last complete checkpoint needs.

        See `Placement.is_of_last_whole_save`. A receiver keeps them as undo copies.
        """
        if not self._placement.fallbacks:
            return []  # No artifact has lost its newest version, which is the usual case.
        copies = []
        for record in self._versions.previous_versions():
            if not self._placement.is_of_last_whole_save(record):
                continue
            newest = self._catalog.get(record.key)
            if newest is not None and not self._catalog.unlisted(newest):
                copies.append(_OlderCopy(record, newest))
        return copies

    def _older(self, copy: _OlderCopy) -> Older:
        """Return what `CopyCounts` needs to know about a version besides its record."""
        answers = self._answers.get(entry_of(copy.record), _Answers())
        return Older(copy.newest, answers.covered_by)

    def _missing_copies(self, copy: _OlderCopy) -> int:
        """Return how many more failure domains should hold a version; negative if too many do."""
        older = self._older(copy)
        return self._copy_counts.wanted(copy.record, older) - self._copy_counts.count(copy.record, older)

    def _offer(self, copy: _OlderCopy, missing: int, now: float, outside: Collection[Candidate] = ()) -> Out:
        """Offer a version to `missing` more disks, and to every possible collector.

        If there are nodes in `outside`, one of them gets it, even if no copy is `missing`.
        """
        record = copy.record
        answers = self._answers.setdefault(entry_of(record), _Answers())
        receivers = [
            member
            for member in self._copy_counts.receivers(record, self._older(copy))
            if not answers.is_in_cooldown(member.peer, now, is_needed=True)
        ]
        under_way = [peer for peer, was_needed in answers.last_offer_needed.items() if was_needed]
        receivers = self._offering.in_fixed_order(record, receivers, under_way)
        first = self._best_outside(record, [member for member in receivers if member in outside], under_way)
        needed = one_per_domain([*first, *receivers], max(missing, len(first)))
        out: Out = []
        for member in receivers:
            is_needed = member in needed
            might_collect = _is_database(record) and selects(member, record)
            if is_needed or (might_collect and not answers.is_in_cooldown(member.peer, now, is_needed=False)):
                answers.last_offer_needed[member.peer] = is_needed
                out += self._outbox.say(member.peer, EarlierOffer(record.packed, is_needed))
        return out

    def _best_outside(
        self, record: Record, receivers: list[Candidate], under_way: Collection[PeerId]
    ) -> list[Candidate]:
        """Return the one of these ordered receivers that gets the copy outside the zone; [] if there is none.

        The backup holder there often has a slightly earlier state of the same file. Ours replaces that one,
        whereas on another node it would be one more database.
        """

        def drawbacks(member: Candidate) -> tuple[bool, bool]:
            is_holder = self._replica_map.has_any_version(member.peer, record.key.hash)
            return member.peer not in under_way, not is_holder

        return sorted(receivers, key=drawbacks)[:1]

    def on_offer_answered(self, entry: bytes, peer: PeerId, code: str, now: float) -> None:
        """Record a peer's answer to our offer of the version that `entry` names.

        An empty `code` accepts, and "present" says that the peer has the games already. Any other declines,
        and the peer gets that offer again in ten minutes. But if the offer was only meant for a collector and
        the peer has no use for it, it is repeated only after `on_member_up`.
        """
        answers = self._answers.get(entry)
        if answers is None or peer not in answers.last_offer_needed:
            return
        is_accepted = not code
        if is_accepted:
            return
        if code == "present":
            answers.covered_by[peer] = None
            return
        was_needed = answers.last_offer_needed[peer]
        has_no_use = code in ("not_wanted", "expired")  # Unlike a full disk, that does not pass.
        if has_no_use and not was_needed:
            answers.declined_until[peer, was_needed] = NEVER
        else:
            answers.declined_until[peer, was_needed] = now + _DECLINE_COOLDOWN

    def on_member_up(self, peer: PeerId, now: float) -> None:
        """Forget the answers of a member: it may have a new disk, or collect games now."""
        has_versions_to_offer = self._offer_at != NEVER
        if has_versions_to_offer:
            self.schedule_round(now)
        for answers in self._answers.values():
            answers.forget(peer)

    def _run_round(self, now: float) -> Out:
        """Offer the earlier versions for which we are responsible, and schedule the next round."""
        irreplaceable = self._irreplaceable_copies()
        last_saves = self._last_whole_saves()
        self._begin_round(irreplaceable + last_saves, now)

        out: Out = []
        separate = []  # earlier files of a name, which need copies of their own
        evictable = []  # earlier states of the current file, which `keep:` may have left on few nodes
        cleaned_up = []  # other earlier states of a database, which are offered only to collectors
        for copy in irreplaceable:
            record, newest = copy
            out += self._report_fork(record, newest)
            is_earlier = record.sequence < newest.sequence
            if is_earlier and descent(record, newest).is_separate:
                separate.append(copy)
            elif (record.key, record.sequence) in self._to_hand_over:
                out += self._advance_hand_over(copy, now)
            elif is_earlier and self._may_be_evicted(record):
                evictable.append(copy)
            elif is_earlier and _is_database(record):
                cleaned_up.append(copy)

        out += self._offer_missing_copies(last_saves + separate + evictable, now)
        for copy in last_saves + separate:
            if is_replicated_when_old(copy.record):
                out += self._release_if_ours(copy, now)
        out += self._offer_to_collectors(cleaned_up, now)
        if self._offers_left == 0:
            self._offer_at = now + _BACKLOG_INTERVAL
        return out

    def _begin_round(self, copies: list[_OlderCopy], now: float) -> None:
        """Forget all versions but these, reset what a round counts, and schedule the next one."""
        entries = {entry_of(copy.record) for copy in copies}
        self._answers = {entry: answers for entry, answers in self._answers.items() if entry in entries}
        self._under_replicated = []
        self._repairable_count = 0
        self._offers_left = _MAX_OFFERS
        if copies:
            self._offer_at = now + _ROUND_INTERVAL
        else:
            self._offer_at = NEVER

    def _offer_missing_copies(self, copies: list[_OlderCopy], now: float) -> Out:
        """Count and offer those of these versions for which we are responsible."""
        out: Out = []
        for copy in copies:
            record = copy.record
            self._doubt_answers_after_loss(record)
            if not self._is_responsible_for(record):
                continue
            older = self._older(copy)
            outside = self._copy_counts.outside_receivers(record, older)
            self._note_if_under_replicated(record, older)
            if outside or self._copy_counts.could_have_more(record, older):
                self._repairable_count += 1
            # Do not replace a holder yet that may only be rebooting.
            missing = self._missing_copies(copy) - self._copy_counts.awaited(record, older)
            is_due_outside = self._time_lack_outside(record, bool(outside), now)
            if missing <= 0 and not is_due_outside:
                outside = []
            if self._offers_left > 0:
                out += self._spend_offer(copy, missing, now, outside)
        return out

    def _time_lack_outside(self, record: Record, is_lacking: bool, now: float) -> bool:
        """Return whether a version has lacked its copy outside the author's zone for `_OUTSIDE_DELAY`.

        Its holder there may only be restarting. After our own start, we have not heard yet what it holds.
        """
        answers = self._answers.setdefault(entry_of(record), _Answers())
        if is_lacking:
            answers.only_in_zone_since = min(answers.only_in_zone_since, now)
        else:
            answers.only_in_zone_since = NEVER
        return now >= answers.only_in_zone_since + _OUTSIDE_DELAY

    def _offer_to_collectors(self, copies: list[_OlderCopy], now: float) -> Out:
        """Offer versions that need no further copy, so that only collectors accept them."""
        out: Out = []
        for copy in copies:
            if self._offers_left > 0 and self._is_responsible_for(copy.record):
                out += self._spend_offer(copy, 0, now)
        return out

    def _spend_offer(
        self, copy: _OlderCopy, missing: int, now: float, outside: Collection[Candidate] = ()
    ) -> Out:
        """Offer a version, and count it toward this round's limit if anything was sent."""
        offers = self._offer(copy, missing, now, outside)
        if offers:
            self._offers_left -= 1
        return offers

    def _may_be_evicted(self, record: Record) -> bool:
        """Return whether members may have evicted a state of a growing file, relying on its other holders."""
        is_growing_file = KINDS[record.kind].live
        if not is_growing_file:
            return False
        members_at_keep_limit = self._rules.census(record.kind).at_keep_limit
        return bool(members_at_keep_limit)

    def _doubt_answers_after_loss(self, record: Record) -> None:
        """If a version has lost a holder, stop relying on the peers that had its games in other versions.

        They may have evicted those since, and send no further answer unless they get another offer.
        """
        answers = self._answers.get(entry_of(record))
        if answers is None:
            return
        holder_count = len(self._placement.live_peers(self._replica_map.holders(record)))
        if holder_count < answers.holder_count and self._may_be_evicted(record):
            answers.covered_by.clear()
        answers.holder_count = holder_count

    def _report_fork(self, record: Record, newest: Record) -> Out:
        """Send the author our record if its newest version was made without knowledge of ours.

        The author's disk is restored from a backup at version 5, while we hold version 8. It then publishes
        another version 8. Our record shows it the conflict, so that it signs again with a higher number.
        """
        is_fork = record.sequence == newest.sequence or descent(record, newest) is Descent.FORKED
        if not is_fork:
            return []
        author = self._membership.peer_named(record.origin)
        if author is None or author == self._me:
            return []
        if not self._placement.live_peers([author]):
            return []
        return self._outbox.say(author, Records((record.packed,)))

    def _is_responsible_for(self, record: Record) -> bool:
        """Return whether we have the lowest id among the living holders of a version."""
        holders = self._placement.live_peers(self._replica_map.holders(record))
        return all(self._me <= peer for peer in holders)

    def _note_if_under_replicated(self, record: Record, older: Older) -> None:
        """Add a version to `_under_replicated` if it has too few copies."""
        copies = self._copy_counts.count(record, older)
        wanted = self._copy_counts.wanted(record, older)
        if copies < wanted:
            name = f"{record.key.text}@{record.sequence}"
            # Quality and age are not tracked for earlier versions.
            version = UnderReplicated(name, record.sequence, copies, wanted, quality=None, age=0.0)
            self._under_replicated.append(version)

    def under_replicated(self) -> list[UnderReplicated]:
        """Return the earlier versions that were below their wanted number of copies in the last round."""
        return self._under_replicated

    def repairable_count(self) -> int:
        """Return how many earlier versions lacked a copy in the last round that the cluster could hold."""
        return self._repairable_count

    def _release_if_ours(self, copy: _OlderCopy, now: float) -> Out:
        """Begin to remove our snapshot of a file that our program has recreated, once others hold it."""
        record = copy.record
        if not self._versions.is_ours(record) or self._versions.is_leased(record):
            return []
        if self._missing_copies(copy) > 0:
            return []
        removal = RemoveCopy(record, Cause.SOURCE_DELETED, "its file was begun again")
        return self._eviction.release(removal, now)

    # --- receiving --------------------------------------------------------------------------------

    def wants(self, record: Record) -> bool:
        """Return whether we lack the data of an earlier version, and have not removed that version before."""
        return not self.has_data_of(record) and not self._why_removed(record)

    def _why_removed(self, record: Record) -> int | None:
        """Return `_EVICTED` or `_REDUNDANT` if we once held this version and removed it; otherwise None."""
        reasons = self._removal_reasons.get(record.key, {})
        reason = reasons.get(_removal_key(record))
        if reason:
            return reason
        return reasons.get(str(record.sequence))  # A row without a hash fits any version.

    def has_data_of(self, record: Record) -> bool:
        """Return whether we hold a version, or its games in another one."""
        if self._why_removed(record) == _REDUNDANT:
            return True
        return any(
            held.root == record.root and descent(record, held) is Descent.CONTINUES
            for held in self._versions.claimed_versions(record.key)
        )

    def on_offer_received(
        self, record: Record, is_needed: bool, sender: PeerId, refusal: str
    ) -> tuple[Out, bool]:
        """Return our answer to an offer, and whether we accept it.

        If so, the caller has the record's signature verified, and `on_signature_verified` then queues the
        download. `refusal` is the code with which our rules or our disk would decline; empty if they would
        not. There is no answer unless our catalog has a later version.
        """
        newest = self._catalog.get(record.key)
        if newest is None or newest.sequence <= record.sequence:
            return [], False
        code = self._answer_code(record, newest, is_needed, refusal)
        is_accepted = not code
        if is_accepted:
            put_newest(self._unverified, record, None, _MAX_PENDING)
        answer = self._outbox.say(sender, OfferAnswered(entry_of(record), code))
        return answer, is_accepted

    def _answer_code(self, record: Record, newest: Record, is_needed: bool, refusal: str) -> str:
        """Return the code of our answer to an offer of `record`; empty to accept it."""
        if self.has_data_of(record):
            if self._rules.is_leaving:
                return "status"  # Decline: a sender that is shutting down would rely on "present" as a copy.
            return "present"
        if record.sequence <= self._older_records.last_ended_sequence(newest):
            return "expired"  # The name was unlisted since.
        if self._ended_versions.is_expired_earlier_file(record):
            return "expired"  # This earlier file has passed its lifetime.
        if is_needed:
            return refusal
        if self._rules.settings.collects and self.wants(record):
            return refusal
        return "not_wanted"

    def awaits_verification(self, record: Record) -> bool:
        """Return whether we have accepted an offer of this record, and wait for its signature check."""
        return record in self._unverified

    def on_signature_verified(self, record: Record, now: float) -> Out:
        """Queue the download of an accepted offer, now that its signature is verified."""
        if record not in self._unverified:
            return []
        del self._unverified[record]
        if self._catalog.unlisted(record) not in (Unlisted.NO, Unlisted.EXPIRED):
            return []
        return self.fetch(record, now)

    def fetch(self, record: Record, now: float) -> Out:
        """Download an earlier version, after those that wait already, and keep it as a predecessor."""
        if self.has_data_of(record):
            return []
        queue = self._fetching.setdefault(record.key, _Queue(now + _FETCH_TIMEOUT))
        if len(queue.records) < _MAX_PENDING:
            queue.records[record] = None
        if queue.first == record:
            queue.give_up_at = now + _FETCH_TIMEOUT
            self._renew_at = now
        return []

    def give_up(self, record: Record, now: float) -> None:
        """Stop waiting for a version whose source has gone, unless it is arriving from another."""
        queue = self._fetching.get(record.key)
        if queue is None:
            return
        if queue.first == record:
            queue.give_up_at = now  # `_skip_finished` extends this if the download is making progress.
            self._renew_at = now
        else:
            queue.records.pop(record, None)

    def on_version_completed(self, record: Record, now: float) -> None:
        """Handle a complete version: the artifact's next download can begin."""
        queue = self._fetching.get(record.key)
        if queue is None:
            return
        self._renew_at = now
        if queue.first == record and not is_replicated_when_old(record):
            # Stop requesting this model. If `versions: N` no longer includes it, it is dropped on arrival,
            # and would seem to be still missing.
            queue.give_up_at = now

    def queued_count(self) -> int:
        """Return how many earlier versions wait behind another."""
        return sum(len(queue.records) - 1 for queue in self._fetching.values())

    def _renew_requests(self, now: float) -> Out:
        """Request the first unfinished version of each queue again, since such a request soon lapses."""
        out: Out = []
        for key, queue in list(self._fetching.items()):
            out += self._skip_finished(queue, now)
            if queue.records:
                out += self._request_download(queue.first, now)
            else:
                del self._fetching[key]
        if self._fetching:
            self._renew_at = now + _RENEW_INTERVAL
        else:
            self._renew_at = NEVER
        return out

    def _request_download(self, record: Record, now: float) -> Out:
        """Prepare to keep an earlier version, and request it unless it must wait for a newer one."""
        will_be_predecessor = is_replicated_when_old(record)
        self._versions.expect_predecessor(record, is_expected=will_be_predecessor)
        if self._waits_for_newer(record):
            return []
        if will_be_predecessor and record != self._catalog.get(record.key):
            # A lease keeps an older version for a while, so that it is not dropped as soon as it arrives.
            self._versions.lease(record, now, is_requested=False)
        return self._older_versions.fetch(record, now, lease=False)

    def _skip_finished(self, queue: _Queue, now: float) -> Out:
        """Remove the versions from the head of a queue that have arrived, timed out or been unlisted."""
        out: Out = []
        for record in list(queue.records):
            if self._transfer.is_progressing(record, now):
                queue.give_up_at = now + _FETCH_TIMEOUT
            is_wanted = not self.has_data_of(record) and not self._catalog.is_unlisted(record.key)
            if is_wanted and now < queue.give_up_at:
                break
            del queue.records[record]
            queue.give_up_at = now + _FETCH_TIMEOUT
            self._versions.expect_predecessor(record, is_expected=False)
            if self._transfer.wanted(record.key) == record:
                out += self._transfer.unwant(record.key, now)
        return out

    def _waits_for_newer(self, record: Record) -> bool:
        """Return whether the download of this earlier version must wait for that of a newer one.

        An artifact has one download at a time. The newest version of a model comes first if we want it, lack
        it, and it was not lost with its author.
        """
        key = record.key
        newest = self._catalog.get(key)
        held_sequence = self._versions.held_sequence(key)
        if held_sequence == record.sequence:
            return True  # It would overwrite our newest copy, which has the same sequence.
        if newest is None or KINDS[key.kind].live:
            return False
        if held_sequence >= newest.sequence:
            return False
        is_newest_available = self._placement.current_version(newest) == newest
        return is_newest_available and bool(self._wants.our_verdict(newest))

    def on_copy_removed(self, removal: RemoveCopy) -> Out:
        """Handle the removal of a copy: end its hand-over, and remember why it was removed."""
        key = removal.record.key
        out: Out = []
        if removal.cause is Cause.KEEP:
            out += self._doubt_redundancy(key)
        out += self._end_hand_overs(key)
        out += self._remember_removal(removal)
        return out

    def _doubt_redundancy(self, key: ArtifactKey) -> Out:
        """Stop claiming the games of redundant versions: the copy that was evicted may have had them."""
        reasons = self._removal_reasons.get(key, {})
        out: Out = []
        for version, reason in reasons.items():
            if reason == _REDUNDANT:
                reasons[version] = _EVICTED
                out.append(flag_rows.store_removed(key, version, _EVICTED))
        return out

    def _remember_removal(self, removal: RemoveCopy) -> Out:
        """Persist why we removed an earlier version, so that it is not fetched again."""
        record = removal.record
        newest = self._catalog.get(record.key)
        if newest is None or self._catalog.unlisted(newest):
            return []
        if not is_replicated_when_old(record):
            return []
        if removal.cause is Cause.REDUNDANT:
            reason = _REDUNDANT
        elif descent(record, newest) is Descent.CONTINUES and not deleted_between(record, newest):
            return []  # The newest version has all its data.
        else:
            reason = _EVICTED
        version = _removal_key(record)
        reasons = self._removal_reasons.setdefault(record.key, {})
        reasons[version] = reason
        out: Out = [flag_rows.store_removed(record.key, version, reason)]
        if len(reasons) > _MAX_PENDING:
            oldest = next(iter(reasons))
            out += self._forget_removals(record.key, [oldest])
        return out

    def on_artifact_ended(self, key: ArtifactKey) -> Out:
        """Forget an artifact that is no longer listed."""
        out = self._forget_removals(key, list(self._removal_reasons.get(key, ())))
        self._removal_reasons.pop(key, None)
        return out

    def _forget_removals(self, key: ArtifactKey, versions: list[str]) -> Out:
        """Forget that we removed these versions, each given by its `_removal_key`."""
        for version in versions:
            del self._removal_reasons[key][version]
        return [flag_rows.store_removed(key, version, _DELETE_FLAG) for version in versions]

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Make the offers that are due, and keep downloads going."""
        out: Out = []
        if now >= self._renew_at:
            out += self._renew_requests(now)
        if now >= self._offer_at:
            out += self._run_round(now)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._offer_at, self._renew_at)
