"""Replicate the older versions that have data which the newest version lacks.

A program deletes its database and creates a new one under the same name, which starts a new *epoch*. The old
*games* (database rows, or lines of a JSON Lines file) now exist only in an older version, which its holders
keep as a *predecessor*. The catalog names only the newest version, so ordinary repair would not replace a
lost copy of the older one. Instead, the running holder with the lowest peer id offers it to other nodes, with
its signed record.

An *earlier* or *older* version is any but the newest. A predecessor is one that a node keeps for its data.
`descent(earlier, later)` says how two versions relate. They are *separate* (`is_separate`) if they are
different files that had the same name, like two epochs, so that each needs its own copies.

These versions are offered until `copies` disks have them. Such an offer is marked as *needed*:

- An earlier epoch.
- An *offloaded* version: its author deleted the file, and relies on the cluster to keep it.
- The files of the previous checkpoint, if part of the newest was lost with its author (`_last_whole_saves`).
- A state from before a *clean-up*, which deleted games from the same file, once a member has reached its
  `keep:`. Until then every node that wants the games has such a state, often each of another version.
- A version that its author kept because games were deleted before they were sent (`hand_over`).

A node that is shutting down (`drain.py`) sends the same offers for any predecessor, and for the versions that
`versions: N` keeps.

Even with enough copies, each predecessor of a database is offered to every node that might be a *collector*,
which merges the games of all databases into one. Only a collector accepts an offer that is not needed.

A receiver keeps games and offloaded files as predecessors. It remembers those that it removes, so as not to
fetch them in a loop.
"""

from dataclasses import dataclass, field
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.content.catalog import Unlisted
from ringgossip.content.descent import Descent, deleted_between, descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol import flag_rows
from ringgossip.protocol.bucket.contents import BUCKET
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Cause, Out, RemoveCopy
from ringgossip.protocol.policy.eligibility import Candidate
from ringgossip.protocol.policy.wanting import rendezvous, selects
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.replicas.redundancy.absent_holders import AbsentHolders
from ringgossip.protocol.replicas.removal.eviction import Eviction
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.requests.answers import Short
from ringgossip.wire.messages import EarlierOffer, OfferAnswered, Records

_SOON: Final = 2.0  # seconds from a change until the next round of offers
_INTERVAL: Final = 20.0  # seconds between rounds of offers
_BACKLOG_INTERVAL: Final = 3.0  # the same after a round that reached `_MAX_OFFERS`
_RENEW: Final = (
    1.0  # seconds between calls of `OlderVersionLookup.fetch`, whose request lapses unless it is repeated
)
_GIVE_UP: Final = 90.0  # seconds without progress or a new offer until a download ends
_DECLINED: Final = 600.0  # seconds until a peer that declined gets another offer
_MAX_OFFERS: Final = 200  # per round
_MAX_PENDING: Final = 1000
# Why we removed a version. These values are persisted, in the flag `had SEQUENCE`.
_EVICTED: Final = 1  # for any reason but the next
_REDUNDANT: Final = 2  # A comparison found all its games in other versions here.
# The two sorts of offer, in the keys of `_Answers.declined`.
_NEEDED: Final = True
_FOR_COLLECTOR: Final = False


@dataclass(slots=True)
class _Answers:
    """What other peers said about one version that we offered."""

    covered: dict[PeerId, None] = field(default_factory=dict)  # They have its games in other versions.
    # (peer, whether the offer was needed) -> when the peer may get that sort of offer again
    declined: dict[tuple[PeerId, bool], float] = field(default_factory=dict)
    offered: dict[PeerId, bool] = field(default_factory=dict)  # peer -> whether our last offer was needed
    holders: int = 0  # the living nodes that had this version in the last round


@dataclass(slots=True)
class _Queue:
    """The earlier versions of one artifact that we download, one at a time."""

    until: float  # when to give up on the first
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
    return KINDS[record.kind].live or record.life.offloaded


class OlderVersionRepair:
    """The state machine that offers and fetches earlier versions."""

    def __init__(
        self,
        context: Context,
        *,
        older_versions: OlderVersionLookup,
        guard: Guard,
        eviction: Eviction,
        awaiting: AbsentHolders,
        flags: flag_rows.FlagRows,
    ) -> None:
        self._me = context.membership.me
        self._catalog = context.catalog
        self._membership = context.membership
        self._outbox = context.unsent  # sends a message, and first requests a link if there is none
        self._rules = context.rules
        self._versions = context.versions
        self._endings = context.endings  # knows whether a version has expired or was withdrawn
        self._replica_map = context.replica_map
        self._placement = context.placement
        self._transfer = context.transfer
        self._older_versions = older_versions
        self._guard = guard  # lists our copies that have data which the newest version may lack
        self._eviction = eviction
        self._awaiting = awaiting  # knows the absent holders that may only be rebooting
        # artifact -> `_removal_key` -> why we removed it
        self._removal_reasons = flag_rows.removed_versions(flags)
        self._to_hand_over = dict.fromkeys(flag_rows.unsent_predecessors(flags))
        self._answers: dict[bytes, _Answers] = {}  # by `entry_of`, the bytes that name a version in messages
        self._unverified: dict[Record, None] = {}  # accepted offers whose signature is being verified
        self._fetching: dict[ArtifactKey, _Queue] = {}
        self._under_replicated: list[Short] = []  # the versions that had too few copies in the last round
        self._offer_at = self._renew_at = NEVER

    # --- offering ---------------------------------------------------------------------------------

    def changed(self, now: float) -> None:
        """Schedule a round, because we may hold an earlier version that we did not hold before."""
        self._offer_at = min(self._offer_at, now + _SOON)

    def hand_over(self, record: Record) -> Out:
        """Mark a version of ours to be offered to others and then removed here, once it is a predecessor.

        `deleted_games/hidden_deletions.py` calls this when our program has deleted games that no other node has received yet. The
        mark is persisted.
        """
        self._to_hand_over[record.key, record.sequence] = None
        return [flag_rows.store_unsent_predecessor(record.key, record.sequence, is_held=True)]

    def _advance_hand_over(self, record: Record, newest: Record, now: float) -> Out:
        """Begin to remove our copy if enough other nodes hold it; otherwise offer it to them.

        The disk need not be full. `Cause.NO_ROOM` selects the guard's rule for a copy that we hold only for
        others: it may go once enough of them have promised to keep theirs. Unlike with `Cause.SURPLUS`,
        `Eviction` also opens links to get those promises.
        """
        removal = RemoveCopy(record, Cause.NO_ROOM, "another node has its deleted games now")
        return self._eviction.release(removal, now) or self._offer(
            record, newest, self._copies_wanted(record), now
        )

    def _end_hand_overs(self, key: ArtifactKey) -> Out:
        """Clear the marks of `hand_over` for the versions of an artifact that are no longer here."""
        held = {record.sequence for record in self._versions.held(key)}
        gone = [sequence for marked, sequence in self._to_hand_over if marked == key and sequence not in held]
        for sequence in gone:
            del self._to_hand_over[key, sequence]
        return [flag_rows.store_unsent_predecessor(key, sequence, is_held=False) for sequence in gone]

    def _held(self) -> list[tuple[Record, Record]]:
        """Return (our copy, newest record) for each copy with data that the newest version may lack.

        Versions from before the artifact's last withdrawal or expiry are left out.
        """
        return [
            (record, newest)
            for record, newest in self._guard.irreplaceable()
            if record.sequence > self._older_versions.ended_at(newest)
        ]

    def _last_whole_saves(self) -> list[tuple[Record, Record]]:
        """Return (our copy, newest record) for each older version that the last complete checkpoint needs.

        A trainer overwrites `model` and `optimizer`, and vanishes when only `model` was sent. Only the
        previous `model` fits the surviving `optimizer`, so it needs copies. A receiver keeps it as a previous
        version (`history/undo_copies.py`).
        """
        # `fallbacks` has the artifacts whose newest version no live member holds. Usually there are none.
        previous = self._versions.previous_versions() if self._placement.fallbacks else ()
        needed = filter(self._placement.is_of_last_whole_save, previous)
        pairs = ((record, self._catalog.get(record.key)) for record in needed)
        return [(record, newest) for record, newest in pairs if newest and not self._catalog.unlisted(newest)]

    def _failure_domains(self, record: Record) -> dict[object, None]:
        """Return the other failure domains that have a version's data. The author's copy is ignored.

        A node's `place` is its failure domain: nodes that share a disk have the same one. The cluster's
        object storage, `BUCKET`, is one too.
        """
        answers = self._answers.get(entry_of(record), _Answers())
        others = [*self._placement.extractors(record), *answers.covered]
        peers = self._placement.living([*self._replica_map.holders(record), *others])
        holders = filter(None, map(self._rules.candidate, peers))
        domains: dict[object, None] = {node.place: None for node in holders if node.name != record.origin}
        domains.pop(self._rules.myself().place, None)
        return domains | ({BUCKET: None} if self._placement.bucket.serves(record) else {})

    def _copies_wanted(self, record: Record) -> int:
        """Return how many other failure domains should hold a version. An author's copy does not count."""
        is_ours_counted = record.origin != self._rules.myself().name
        return max(1, self._rules.settings.copies_of(record.kind)) - is_ours_counted

    def _receivers(self, record: Record, newest: Record, now: float) -> list[Candidate]:
        """Return the members that could take a version and lack it, in the order in which they get offers."""
        answers = self._answers.get(entry_of(record), _Answers())
        domains = self._failure_domains(record)
        found = [
            node
            for node in self._placement.receivers(newest)
            if not self._replica_map.has_copy(node.peer, record)
            if node.peer not in answers.covered and node.place not in domains
            if now >= answers.declined.get((node.peer, _NEEDED), now)
        ]

        def order(node: Candidate) -> tuple[bool, bool, bool, bool, float]:
            wants_data = selects(node, record)
            is_under_way = answers.offered.get(node.peer, False)
            return (
                not is_under_way,
                node.ephemeral,
                node.crowded,
                not wants_data,
                -rendezvous(record.key.hash, node.peer, 1.0),
            )

        return sorted(found, key=order)

    def _offer(self, record: Record, newest: Record, copies: int, now: float) -> Out:
        """Offer a version to enough nodes to reach `copies` other disks, and to every possible collector."""
        domains = self._failure_domains(record)
        out: Out = []
        for node in self._receivers(record, newest, now):
            answers = self._answers.setdefault(entry_of(record), _Answers())
            is_needed = len(domains) < copies and node.place not in domains
            might_collect = _is_database(record) and selects(node, record)
            if is_needed:
                domains[node.place] = None
            elif not might_collect or now < answers.declined.get((node.peer, _FOR_COLLECTOR), now):
                continue
            answers.offered[node.peer] = is_needed
            out += self._outbox.say(node.peer, EarlierOffer(record.packed, is_needed))
        return out

    def answered(self, entry: bytes, peer: PeerId, code: str, now: float) -> None:
        """Record a peer's answer to our offer of the version that `entry` names.

        An empty `code` accepts, and "present" says that the peer has the games already. Any other declines,
        and the peer gets that offer again in ten minutes. But if the offer was only meant for a collector and
        the peer has no use for it, it is repeated only after `member_up`.
        """
        answers = self._answers.get(entry)
        if answers is not None and code and peer in answers.offered:
            if code == "present":
                answers.covered[peer] = None
            else:
                is_needed = answers.offered[peer]
                is_final = not is_needed and code in ("not_wanted", "expired")  # A full disk may get room.
                answers.declined[peer, is_needed] = NEVER if is_final else now + _DECLINED

    def member_up(self, peer: PeerId, now: float) -> None:
        """Forget the answers of a member: it may have a new disk, or collect games now."""
        if self._offer_at != NEVER:
            self.changed(now)
        for answers in self._answers.values():
            answers.covered.pop(peer, None)
            answers.declined = {key: until for key, until in answers.declined.items() if key[0] != peer}

    def _round(self, now: float) -> Out:
        """Offer the earlier versions for which we are responsible, and schedule the next round."""
        held = self._held()
        last_saves = self._last_whole_saves()
        entries = {entry_of(record) for record, _ in (*held, *last_saves)}
        self._answers = {entry: answers for entry, answers in self._answers.items() if entry in entries}
        self._offer_at = now + _INTERVAL if held or last_saves else NEVER
        self._under_replicated = []
        out: Out = []
        separate = []  # earlier files of a name, which need copies of their own
        evictable = []  # earlier states of the current file, which `keep:` may have left on few nodes
        cleaned_up = []  # other earlier states of a database, which are offered only to collectors
        for record, newest in held:
            out += self._report_fork(record, newest)
            is_earlier = record.sequence < newest.sequence
            if is_earlier and descent(record, newest).is_separate:
                separate.append((record, newest))
            elif (record.key, record.sequence) in self._to_hand_over:
                out += self._advance_hand_over(record, newest, now)
            elif is_earlier and self._may_be_evicted(record):
                evictable.append((record, newest))
            elif is_earlier and _is_database(record):
                cleaned_up.append((record, newest))
        offered = 0
        for record, newest in (*last_saves, *separate, *evictable):
            self._doubt_answers_after_loss(record)
            if self._is_responsible_for(record):
                self._under_replicated += self._shortage(record)
                if offered < _MAX_OFFERS:
                    # Do not replace a holder yet that may only be rebooting.
                    copies = self._copies_wanted(record) - len(self._awaiting.holders_of_earlier(record))
                    offers = self._offer(record, newest, copies, now)
                    offered += bool(offers)
                    out += offers
        for record, _ in (*last_saves, *separate):
            if is_replicated_when_old(record):
                out += self._release_if_ours(record, now)
        for record, newest in cleaned_up:
            if offered < _MAX_OFFERS and self._is_responsible_for(record):
                offers = self._offer(record, newest, 0, now)  # With 0 copies needed, only collectors accept.
                offered += bool(offers)
                out += offers
        if offered == _MAX_OFFERS:
            self._offer_at = now + _BACKLOG_INTERVAL
        return out

    def _may_be_evicted(self, record: Record) -> bool:
        """Return whether members may have evicted a state of a growing file, relying on its other holders."""
        return KINDS[record.kind].live and bool(self._rules.census(record.kind).limiters)

    def _doubt_answers_after_loss(self, record: Record) -> None:
        """Ask the peers again that had a version's games in other versions, if it has lost a holder.

        They may have evicted those since, and send no further answer by themselves.
        """
        answers = self._answers.get(entry_of(record))
        if answers is None:
            return
        holders = len(self._placement.living(self._replica_map.holders(record)))
        if holders < answers.holders and self._may_be_evicted(record):
            answers.covered.clear()
        answers.holders = holders

    def _report_fork(self, record: Record, newest: Record) -> Out:
        """Send the author our record if its newest version was made without knowledge of ours.

        The author's disk is restored from a backup at version 5, while we hold version 8. It then publishes
        another version 8. Our record shows it the conflict, so that it signs again with a higher number.
        """
        if record.sequence != newest.sequence and descent(record, newest) is not Descent.FORKED:
            return []
        author = self._membership.peer_named(record.origin)
        if author is None or author == self._me or author not in self._placement.living([author]):
            return []
        return self._outbox.say(author, Records((record.packed,)))

    def _is_responsible_for(self, record: Record) -> bool:
        """Return whether we have the lowest id among the living holders of a version."""
        holders = self._placement.living(self._replica_map.holders(record))
        return all(self._me <= peer for peer in holders)

    def _shortage(self, record: Record) -> list[Short]:
        """Return one row for `below` if a version has too few copies, and none otherwise.

        The row's last two fields, quality and age, are not tracked for earlier versions.
        """
        domains = self._failure_domains(record)
        wanted = self._copies_wanted(record)
        name = f"{record.key.text}@{record.sequence}"
        return (
            [Short(name, record.sequence, len(domains), wanted, None, 0.0)] if len(domains) < wanted else []
        )

    def below(self) -> list[Short]:
        """Return the earlier versions that were below their wanted number of copies in the last round."""
        return self._under_replicated

    def _release_if_ours(self, record: Record, now: float) -> Out:
        """Begin to remove our snapshot of a file that our program has recreated, once others hold it."""
        is_unused = self._versions.is_ours(record) and not self._versions.is_leased(record)
        if not is_unused or len(self._failure_domains(record)) < self._copies_wanted(record):
            return []
        removal = RemoveCopy(record, Cause.SOURCE_DELETED, "its file was begun again")
        return self._eviction.release(removal, now)

    # --- receiving --------------------------------------------------------------------------------

    def wants(self, record: Record) -> bool:
        """Return whether we lack the data of an earlier version, and have not removed that version before."""
        return not self.is_covered(record) and not self._why_removed(record)

    def _why_removed(self, record: Record) -> int | None:
        """Return `_EVICTED` or `_REDUNDANT` if we once held this version and removed it; otherwise None."""
        reasons = self._removal_reasons.get(record.key, {})
        # Older releases stored no hash.
        return reasons.get(_removal_key(record)) or reasons.get(str(record.sequence))

    def is_covered(self, record: Record) -> bool:
        """Return whether we hold a version, or its games in another one."""
        if self._why_removed(record) == _REDUNDANT:
            return True
        return any(
            held.root == record.root and descent(record, held) is Descent.CONTINUES
            for held in self._versions.held(record.key)
        )

    def offered(self, record: Record, is_needed: bool, sender: PeerId, refusal: str) -> tuple[Out, bool]:
        """Return our answer to an offer, and whether we accept it.

        If so, the caller has the record's signature verified, and `verified` then queues the download.
        `refusal` is the code with which our rules or our disk would decline; empty if they would not. There
        is no answer unless our catalog has a later version.
        """
        newest = self._catalog.get(record.key)
        if newest is None or newest.sequence <= record.sequence:
            return [], False
        if self.is_covered(record):
            # A sender that is shutting down relies on "present" as a copy. So decline if we are leaving too.
            code = "status" if self._rules.is_leaving else "present"
        elif record.sequence <= self._older_versions.ended_at(newest) or self._endings.is_outlived(record):
            code = "expired"  # The name was unlisted since, or this earlier file has passed its lifetime.
        elif is_needed or (self._rules.settings.collects and self.wants(record)):
            code = refusal
        else:
            code = "not_wanted"
        if not code:
            put_newest(self._unverified, record, None, _MAX_PENDING)
        return self._outbox.say(sender, OfferAnswered(entry_of(record), code)), not code

    def awaits(self, record: Record) -> bool:
        """Return whether we have accepted an offer of this record, and wait for its signature check."""
        return record in self._unverified

    def verified(self, record: Record, now: float) -> Out:
        """Queue the download of an accepted offer, now that its signature is verified."""
        if record not in self._unverified:
            return []
        del self._unverified[record]
        may_fetch = self._catalog.unlisted(record) in (Unlisted.NO, Unlisted.EXPIRED)
        return self.fetch(record, now) if may_fetch else []

    def fetch(self, record: Record, now: float) -> Out:
        """Download an earlier version, after those that wait already, and keep it as a predecessor."""
        if self.is_covered(record):
            return []
        queue = self._fetching.setdefault(record.key, _Queue(now + _GIVE_UP))
        if len(queue.records) < _MAX_PENDING:
            queue.records[record] = None
        if queue.first == record:
            queue.until = now + _GIVE_UP
            self._renew_at = now
        return []

    def give_up(self, record: Record, now: float) -> None:
        """Stop waiting for a version whose source has gone, unless it is arriving from another."""
        queue = self._fetching.get(record.key)
        if queue is not None and queue.first == record:
            queue.until = self._renew_at = now
        elif queue is not None:
            queue.records.pop(record, None)

    def arrived(self, record: Record, now: float) -> None:
        """Handle a complete version: the artifact's next download can begin."""
        if (queue := self._fetching.get(record.key)) is not None:
            self._renew_at = now
            if queue.first == record and not is_replicated_when_old(record):
                # Stop requesting this model. If `versions: N` no longer includes it, it is dropped on
                # arrival, and would seem to be still missing.
                queue.until = now

    def waiting(self) -> int:
        """Return how many earlier versions wait behind another."""
        return sum(len(queue.records) - 1 for queue in self._fetching.values())

    def _renew(self, now: float) -> Out:
        """Request the first unfinished version of each queue again, since such a request soon lapses."""
        out: Out = []
        for key, queue in list(self._fetching.items()):
            out += self._skip_finished(queue, now)
            if not queue.records:
                del self._fetching[key]
                continue
            record = queue.first
            self._versions.expect_predecessor(record, is_replicated_when_old(record))
            if self._gives_way(record):
                continue
            if is_replicated_when_old(record) and record != self._catalog.get(key):
                # A lease keeps an older version for a while, so that it is not dropped as soon as it arrives.
                self._versions.lease(record, now, is_requested=False)
            out += self._older_versions.fetch(record, now, lease=False)
        self._renew_at = now + _RENEW if self._fetching else NEVER
        return out

    def _skip_finished(self, queue: _Queue, now: float) -> Out:
        """Remove the versions from the head of a queue that have arrived, timed out or been unlisted."""
        out: Out = []
        for record in list(queue.records):
            if self._transfer.is_progressing(record, now):
                queue.until = now + _GIVE_UP
            is_wanted = not self.is_covered(record) and not self._catalog.is_unlisted(record.key)
            if is_wanted and now < queue.until:
                break
            del queue.records[record]
            queue.until = now + _GIVE_UP
            self._versions.expect_predecessor(record, is_expected=False)
            if self._transfer.wanted(record.key) == record:
                out += self._transfer.unwant(record.key, now)
        return out

    def _gives_way(self, record: Record) -> bool:
        """Return whether the download of this earlier version must wait for that of a newer one.

        An artifact has one download at a time. The newest version of a model comes first if we want it, lack
        it, and it was not lost with its author.
        """
        key = record.key
        newest = self._catalog.get(key)
        if self._placement.held_sequence(key) == record.sequence:
            return True  # It would overwrite our newest copy, which has the same sequence.
        if newest is None or KINDS[key.kind].live or self._placement.held_sequence(key) >= newest.sequence:
            return False
        is_newest_available = self._placement.current(newest) == newest
        return is_newest_available and bool(self._rules.wanting(newest))

    def removed(self, removal: RemoveCopy) -> Out:
        """Handle the removal of a copy: end its hand-over, and remember why it was removed."""
        key = removal.record.key
        out = self._doubt_redundancy(key) if removal.cause is Cause.KEEP else []
        return out + self._end_hand_overs(key) + self._remember(removal)

    def _doubt_redundancy(self, key: ArtifactKey) -> Out:
        """Stop claiming the games of redundant versions: the copy that was evicted may have had them."""
        reasons = self._removal_reasons.get(key, {})
        redundant = [version for version, why in reasons.items() if why == _REDUNDANT]
        reasons.update(dict.fromkeys(redundant, _EVICTED))
        return [flag_rows.store_removed(key, version, _EVICTED) for version in redundant]

    def _remember(self, removal: RemoveCopy) -> Out:
        """Persist why we removed an earlier version, so that it is not fetched again."""
        record = removal.record
        newest = self._catalog.get(record.key)
        if newest is None or self._catalog.unlisted(newest) or not is_replicated_when_old(record):
            return []
        is_redundant = removal.cause is Cause.REDUNDANT
        is_contained = descent(record, newest) is Descent.CONTINUES and not deleted_between(record, newest)
        if is_contained and not is_redundant:
            return []
        why = _REDUNDANT if is_redundant else _EVICTED
        reasons = self._removal_reasons.setdefault(record.key, {})
        reasons[_removal_key(record)] = why
        oldest = [next(iter(reasons))] if len(reasons) > _MAX_PENDING else []
        return [
            flag_rows.store_removed(record.key, _removal_key(record), why),
            *self._forget(record.key, oldest),
        ]

    def ended(self, key: ArtifactKey) -> Out:
        """Forget an artifact that is no longer listed."""
        out = self._forget(key, list(self._removal_reasons.get(key, ())))
        self._removal_reasons.pop(key, None)
        return out

    def _forget(self, key: ArtifactKey, versions: list[str]) -> Out:
        """Forget that we removed these versions. Storing the reason 0 deletes the persisted flag."""
        for version in versions:
            del self._removal_reasons[key][version]
        return [flag_rows.store_removed(key, version, reason=0) for version in versions]

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Make the offers that are due, and keep downloads going."""
        out = self._renew(now) if now >= self._renew_at else []
        return out + (self._round(now) if now >= self._offer_at else [])

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._offer_at, self._renew_at)
