"""The drain: copy this node's data to nodes that stay, so that its machine may be destroyed.

A rented machine is about to be returned, and has the only copy of its latest games (rows of training data).
Its drain goes as follows:

1. The node advertises that it is leaving, so that no other node relies on its copies (`set_leaving`).
2. It lists the versions to secure: those that it holds now, and those that it publishes during the drain.
   The drain covers these versions, with one `_Item` each (`_cover`; `_is_exempt` has the exceptions).
3. It asks their other holders for a *pledge*: an answer that the holder has checked its copy, and is not
   leaving (`_request_pledges`). It relies only on pledged copies and on the bucket, the cluster's optional
   object storage. `holdings/required_copies.py` says how many copies are enough. Nodes that share a disk have
   the same failure domain (`place`), and are one copy.
4. If a version has too few holders, the node sends offers, which invite peers to download it. Only a window
   of versions is on offer at a time, so that a slow uplink carries the most endangered data first.
5. When nothing is left to wait for, or the time is up, it reports the versions that still lack copies.

With `dedupe`, a shared file is unpublished because it equals another author's version, its *original*. The
drain asks for pledges of that version as if it were ours (`rely_on`). With too few, the file is published.

Every stop of the peer runs a drain too (`is_stop`), by default a brief one (`is_brief`): one copy is
enough, and our own versions are sent first. A stop has only seconds, so it may check just a sample of very
many versions (`_sample_for_stop`). It has no second try, so it also waits for a receiver that is expected to
appear (`_awaits_receiver`), and until a node that wants our latest changes has them (`_awaits_consumer`).
"""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import cache
from itertools import chain, islice
from typing import Final, NamedTuple

from ringgossip._base.passes import rest_after
from ringgossip.content.pointers import is_saved_pointer, target_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.shards import save_of
from ringgossip.events import DrainCompleted
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.bucket.contents import BUCKET
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, BucketVersionsNeeded, DrainAnswered, Out, Tell
from ringgossip.protocol.policy.eligibility import Candidate
from ringgossip.protocol.policy.weights import quality_of, risk_sort_key
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.placement import StandIn
from ringgossip.protocol.replicas.holdings.replica_map import (
    ENTRIES_PER_MESSAGE,
    entries_of,
    entry_of,
    key_hash_of,
)
from ringgossip.protocol.replicas.holdings.required_copies import (
    READABLE_BUCKET,
    Copy,
    Holder,
    Purpose,
    are_enough,
    useful_domains,
)
from ringgossip.protocol.replicas.holdings.unsent_versions import UnsentVersions
from ringgossip.protocol.replicas.redundancy.drain_across_zones import ZoneHandover
from ringgossip.protocol.replicas.redundancy.older_version_repair import is_replicated_when_old
from ringgossip.protocol.replicas.redundancy.repair import Repair
from ringgossip.protocol.replicas.removal.guard import Guard
from ringgossip.protocol.requests.answers import DrainReport, Short
from ringgossip.protocol.timers import Deadlines
from ringgossip.wire.messages import MAX_PLEDGE_RECORDS, EarlierOffer, Pledged, PledgeWanted

# Limits on the versions and bytes in flight.
_WINDOW_ITEMS: Final = 256
_WINDOW_BYTES: Final = 2 * 2**20
_TICK: Final = 0.5  # seconds between checks of the members that we rely on, and of the handover
_RECENT: Final = 300.0  # seconds; a node that still lacks an older version has probably evicted it
_BATCH: Final = 1000  # artifacts counted per input
_SAMPLE: Final = 32  # versions that a stop checks of each `_Group`


class _PledgeRequest(NamedTuple):
    """Our last request for one holder's pledge."""

    entry: bytes  # names the version to pledge: key hash, sequence and content hash
    overdue_at: float


class _RequestBatch(NamedTuple):
    """What the pledge requests in one message have in common."""

    holder: PeerId
    is_exact: bool
    has_records: bool


@dataclass(slots=True, eq=False)
class _Item:
    """A version that the drain covers."""

    record: Record
    since: float  # when it began to lack copies
    # Usually a holder's later version can stand in for ours. An exact item needs copies of this very one.
    is_exact: bool
    is_own: bool  # This node published it.
    is_original: bool = False  # It stands for an unpublished file, and counts as our own. We cannot send it.
    confirmed_copies: int = 0  # the number of failure domains that have confirmed it
    expected_copies: int = 0  # the same, plus the holders that still have time to answer
    # The copies that existed before the drain made any; None until its holders are first asked.
    expected_at_first: int | None = None
    asked: dict[PeerId, _PledgeRequest] = field(default_factory=dict)
    answers: dict[PeerId, bool] = field(default_factory=dict)  # holder -> whether it pledged; overdue: False
    # The peers that got an offer in this round -> whether they have declined it.
    tried: dict[PeerId, bool] = field(default_factory=dict)
    without_room: dict[PeerId, None] = field(default_factory=dict)  # They declined for their disk or quota.
    offered_at: float = -NEVER

    @property
    def awaits_answer(self) -> bool:
        """Whether its holders have yet to be asked, or one of them still has time to answer."""
        if self.expected_at_first is None:
            return True
        return any(peer not in self.answers for peer in self.asked)

    def pledged_holders(self) -> list[PeerId]:
        """Return the holders that have granted a pledge."""
        return [peer for peer, is_granted in self.answers.items() if is_granted]

    def unanswered_holders(self) -> list[PeerId]:
        """Return the holders that were asked for a pledge, and still have time to answer."""
        return [peer for peer in self.asked if peer not in self.answers]


class _Group(NamedTuple):
    """Versions with the same announced copies, of which a stop covers only a sample."""

    holders: tuple[PeerId, ...]
    sample: list[Record]
    rest: list[Record]


@dataclass(slots=True)
class _Run:
    """A running drain. Requests that overlap share it, and each is answered by its own deadline."""

    began: float
    is_brief: bool = True  # whether all requests were for a brief drain
    is_stop: bool = False  # whether any request came from a stop
    deadlines: dict[int, float] = field(default_factory=dict)  # by ticket, the id of a caller's request
    awaits_more: dict[int, bool] = field(default_factory=dict)  # by ticket: more is about to be published
    items: dict[bytes, list[_Item]] = field(default_factory=dict)  # by key hash
    recount: Deadlines = field(default_factory=Deadlines)  # see `schedule_recount`
    sampled: list[_Group] = field(default_factory=list)
    originals: dict[Record, bool | None] = field(default_factory=dict)  # see `is_original_confirmed`
    # Each of these four is a subset of the one before, except that `_awaits_consumer` makes an item with
    # enough copies `pending`.
    short: dict[_Item, None] = field(default_factory=dict)  # They have too few confirmed copies.
    pending: dict[_Item, None] = field(default_factory=dict)  # They can get more, so the drain waits.
    to_offer: dict[_Item, None] = field(default_factory=dict)  # They need new holders, not only pledges.
    window: dict[_Item, None] = field(default_factory=dict)  # They are being offered.
    sole_copy_waits: bool = False  # whether a version with no other copy did not fit into the window
    relied_on: dict[PeerId, None] = field(default_factory=dict)  # the members whose pledges we have counted
    copied: set[Record] = field(default_factory=set)  # the versions that gained a copy, for the report
    queued_requests: dict[_RequestBatch, list[StandIn]] = field(default_factory=dict)
    tick_at: float = -NEVER
    wake_at: float = NEVER

    def schedule_recount(self, key_hash: bytes, at: float) -> None:
        """Set when the copies of an artifact's items are counted next."""
        self.recount.set(("", key_hash), at)  # There is only one sort of timer, so it needs no name.

    def pop_due_recount(self, now: float) -> bytes | None:
        """Remove and return the key hash of an artifact whose count is due; None if there is none."""
        timer = self.recount.pop_due(now)
        if timer is None:
            return None
        _, key_hash = timer
        assert isinstance(key_hash, bytes)
        return key_hash


class Drain:
    """The state machine that drains this node, and keeps it leaving afterwards."""

    def __init__(
        self,
        context: Context,
        *,
        guard: Guard,
        older_versions: OlderVersionLookup,
        repair: Repair,
        unsent: UnsentVersions,
        is_uploading: Callable[[], bool],
    ) -> None:
        self._context = context
        self._settings = context.settings.replicas
        self._rules = context.rules
        self._wants = context.wants
        self._placement = context.placement
        self._offering = context.offering
        self._versions = context.versions
        self._guard = guard
        self._older_versions = older_versions
        self._older_records = context.older_records
        self._repair = repair
        self._unsent = unsent
        self._is_uploading = is_uploading  # to the bucket; a drain waits for that too
        self._zone_handover = ZoneHandover(context)
        self._run: _Run | None = None
        self._leaving_until = NEVER

    # --- inputs -----------------------------------------------------------------------------------

    def begin(
        self, ticket: int, seconds: float, now: float, awaits_more: bool, is_stop: bool, is_brief: bool
    ) -> Out:
        """Start copying our holdings to other peers; `DrainAnswered` follows when done or after `seconds`.

        Call `set_leaving` first. A caller that still has files to publish passes `awaits_more`, which keeps
        the drain open. After publishing, it calls again with the same `ticket` and `awaits_more=False`.
        """
        self._placement.draining = True
        if self._run is None:
            self._run = _Run(began=now)
        run = self._run
        is_new_request = ticket not in run.deadlines
        if is_new_request:
            if not is_brief:
                run.is_brief = False
            if is_stop:
                run.is_stop = True
            self._cover_holdings(run, now, is_stop=is_stop)
        run.deadlines[ticket] = now + seconds
        run.awaits_more[ticket] = awaits_more
        run.tick_at = now
        if not run.is_brief:
            self._zone_handover.begin()
        return self.wake(now)

    def on_version_published(self, key: ArtifactKey, now: float) -> None:
        """Cover a new version of ours."""
        run = self._run
        if run is None:
            return
        self._cover(run, key, now)
        if run.is_brief:  # The new version must not wait behind the copies that we hold for others.
            run.window = {item: None for item in run.window if item.is_own}

    def rely_on(self, originals: Iterable[Record], now: float) -> None:
        """Request pledges for other authors' versions that equal unpublished files of ours."""
        run = self._run
        if run is None:
            return
        for record in originals:
            if record in run.originals:
                continue
            is_exact = self._placement.is_irreplaceable(record)
            item = _Item(record, since=now, is_exact=is_exact, is_own=True, is_original=True)
            run.items.setdefault(record.key.hash, []).append(item)
            run.originals[record] = None  # undecided
            run.pending[item] = None
            self.schedule_recount(record.key.hash, now)

    def is_original_confirmed(self, original: Record) -> bool | None:
        """Return whether a version given to `rely_on` has enough copies; None until the drain knows."""
        if self._run is None:
            return None
        return self._run.originals.get(original)

    def schedule_recount(self, key_hash: bytes, now: float) -> None:
        """Count an artifact again, because a peer or the bucket has a new copy."""
        if self._run is not None and key_hash in self._run.items:
            self._run.schedule_recount(key_hash, now)
            self._run.wake_at = now

    def on_pledge_answered(self, message: Pledged, sender: PeerId, now: float) -> None:
        """Record whether a holder has granted the pledges that we requested, and count those items again."""
        if self._run is None:
            return
        for entry in entries_of(message.entries):
            key_hash = key_hash_of(entry)
            for item in self._run.items.get(key_hash, ()):
                request = item.asked.get(sender)
                if request is not None and request.entry == entry:
                    item.answers[sender] = message.granted
                    self.schedule_recount(key_hash, now)

    def on_offer_answered(self, entry: bytes, peer: PeerId, code: str, now: float) -> Out:
        """Handle the answer to our offer of the version that `entry` names.

        An empty `code` accepts, "present" says that the peer has the data already, and any other declines.
        """
        run = self._run
        if run is None or not code:
            return []
        out: Out = []
        for item in run.items.get(key_hash_of(entry), ()):
            if entry_of(item.record) != entry:
                continue
            if code == "present":
                self._on_data_present(item, peer, now)
            else:
                out += self._on_offer_declined(run, item, peer, code)
        return out

    def _on_data_present(self, item: _Item, peer: PeerId, now: float) -> None:
        """Count the answer "present" to an `EarlierOffer` as a pledge.

        The peer has the data in other versions, and would have declined if it were leaving.
        """
        got_only_an_offer = peer in item.tried and peer not in item.asked
        if got_only_an_offer and self._is_earlier(item):
            item.answers[peer] = True
            self.schedule_recount(item.record.key.hash, now)

    def _on_offer_declined(self, run: _Run, item: _Item, peer: PeerId, code: str) -> Out:
        """Note a refusal. After a peer's first one in this round, the next peer gets an offer at once."""
        self._zone_handover.on_offer_declined(item.record.key, peer)
        if code in ("disk", "quota"):
            item.without_room[peer] = None
        is_first_refusal = peer in item.tried and not item.tried[peer]
        if is_first_refusal and item in run.window:
            item.tried[peer] = True
            return self._offer(item)
        return []

    def set_leaving(self, is_leaving: bool, now: float, *, will_return: bool = False) -> Out:
        """Set whether this node is leaving, and advertise it.

        A leaving node refuses all pledges. So if A and B drain at once, they cannot both rely on each other.
        If B pledged a copy to A before it began to leave, B's own drain covers that copy.

        With `will_return`, as for a reboot, the other nodes wait a while before they replace our copies.
        """
        rules = self._rules
        old_metadata = rules.facts()
        rules.is_leaving = is_leaving
        self._leaving_until = NEVER
        if not is_leaving:
            rules.is_drained = False
        elif not will_return:
            rules.is_drained = True  # A later stop with `will_return` does not undo this.
        if rules.facts() == old_metadata:
            return []
        return self._context.membership.change_facts(rules.facts(), now)

    def problems(self, now: float) -> list[Problem]:
        """Return a note while this node is leaving."""
        if not self._rules.is_leaving:
            return []
        minutes = min(self._leaving_until - now, self._settings.leaving) / 60
        text = f"this node is leaving: after a drain, no node relies on its copies for {minutes:.0f} min"
        return [problem("leaving", text, "restart the peer if it stays")]

    # --- what is covered --------------------------------------------------------------------------

    def _cover_holdings(self, run: _Run, now: float, *, is_stop: bool) -> None:
        """Cover the versions that we hold, our own first. A stop covers only a sample of very many."""
        to_cover = self._own_first(self._context.inventory.versions())
        holds_very_many = rest_after(len(to_cover)) > 0
        if is_stop and holds_very_many:
            to_cover = self._sample_for_stop(run, to_cover)
        for key in dict.fromkeys(record.key for record in to_cover):
            self._cover(run, key, now)

    def _own_first(self, records: Iterable[Record]) -> list[Record]:
        return sorted(records, key=lambda record: not self._is_own(record))

    def _sample_for_stop(self, run: _Run, held: list[Record]) -> list[Record]:
        """Return the versions that a stop covers, our latest first.

        Asking the trainer to pledge each of 200,000 old files would use up the time for the last games. So
        versions are grouped by the members that have announced a copy of them. If enough of a group's holders
        are connected and not leaving, only `_SAMPLE` of its versions are returned. `run.sampled` keeps the
        rest, for `_cover_unconfirmed`.
        """
        covered: list[Record] = []
        run.sampled = []
        for holders, records in self._group_by_copies(run, held):
            if not self._would_suffice(run, records[0], holders):
                covered += reversed(records)
                continue
            group = self._draw_sample(holders, records)
            covered += group.sample
            if group.rest:
                run.sampled.append(group)
        return self._own_first(covered)

    def _draw_sample(self, holders: tuple[PeerId, ...], records: list[Record]) -> _Group:
        """Split versions into the latest `_SAMPLE` that are not exempt, and all that are older than those."""
        latest_first = reversed(records)
        not_exempt = (record for record in latest_first if not self._is_exempt(record))
        sample = list(islice(not_exempt, _SAMPLE))
        rest = list(latest_first)  # what the sample has left of this iterator
        return _Group(holders, sample, rest)

    def _group_by_copies(
        self, run: _Run, held: list[Record]
    ) -> list[tuple[tuple[PeerId, ...], list[Record]]]:
        """Group versions that have the same holders and need the same copies; return (holders, versions)."""
        staying = cache(self._placement.staying_members)
        groups: dict[tuple[tuple[PeerId, ...], Hashable], list[Record]] = {}
        for record in held:
            holders = tuple(self._context.replica_map.holders(record))
            roles: tuple[Copy, ...] = ()
            if not run.is_brief:
                # A trainer may want some of our games, and hold the others only as a backup.
                roles = tuple(self._placement.copies_on_nodes(record, staying(holders)))
            is_newest = self._context.catalog.get(record.key) == record
            traits = (record.kind, self._is_own(record), is_newest, roles, self._bucket_evidence(record))
            groups.setdefault((holders, traits), []).append(record)
        return [(holders, records) for (holders, _), records in reversed(groups.items())]

    def _bucket_evidence(self, record: Record) -> Holder:
        """Return what we know about the bucket's copy of this very version."""
        return self._placement.bucket.evidence(record, is_exact=True)

    def _linked_and_staying(self, peers: Iterable[PeerId]) -> list[Candidate]:
        """Return those of these peers that have a link to us, are not leaving, and are on another disk."""
        return self._placement.staying_members(filter(self._context.dialing.linked, peers))

    def _would_suffice(self, run: _Run, record: Record, holders: Iterable[PeerId]) -> bool:
        """Return whether a version needs no other copies than the bucket's and those of these members."""
        copies = self._placement.copies_on_nodes(record, self._linked_and_staying(holders))
        copies.append(Copy(BUCKET, self._bucket_evidence(record)))
        target = max(1, min(self._target_copies(record), self._placement.max_copies(record.kind)))
        return are_enough(_purpose(run, is_own=self._is_own(record)), copies, target=target)

    def _cover_unconfirmed(self, run: _Run, now: float) -> None:
        """Cover the rest of each group whose holders have failed to confirm its sample.

        The trainer has announced 200,000 files, but has just died or is stopping too. The drain copies the
        sample to another node. That does nothing for the other files, so each now needs its own item.
        """
        groups = run.sampled
        run.sampled = []
        for group in groups:
            if self._can_rely_on_sample(run, group, now):
                run.sampled.append(group)
            else:
                for record in group.rest:
                    self._cover(run, record.key, now)

    def _can_rely_on_sample(self, run: _Run, group: _Group, now: float) -> bool:
        """Return whether enough of a group's holders have confirmed its sample, or may yet do so."""
        items: list[_Item] = []
        for record in group.sample:
            items += [item for item in run.items[record.key.hash] if not item.is_original]
        has_time = now < min(run.deadlines.values())
        if has_time and any(item in run.pending and item.awaits_answer for item in items):
            return True
        confirming = (peer for peer in group.holders if _has_confirmed(peer, items))
        return self._would_suffice(run, group.rest[0], confirming)

    def _cover(self, run: _Run, key: ArtifactKey, now: float) -> None:
        """Replace the items of an artifact by the versions that we hold now."""
        old_items = run.items.get(key.hash, [])
        originals = [item for item in old_items if item.is_original]
        unmatched = {item.record: item for item in old_items if not item.is_original}
        items = []
        for record, claims in self._context.versions.held_with_claims(key).items():
            is_exact = self._is_kept_exactly(record, claims)
            if not is_exact and not claims & (Claim.NEWEST | Claim.ONLY_ONE_LEFT):
                continue
            item = unmatched.pop(record, None)
            if item is None:
                since = self._repair.short_since(key, now)
                item = _Item(record, since, is_exact, is_own=self._is_own(record))
            items.append(item)
            run.short[item] = None
            run.pending[item] = None
        run.items[key.hash] = items + originals
        for obsolete in unmatched.values():
            self._clear_open_work(run, obsolete)
        self.schedule_recount(key.hash, now)

    def _is_kept_exactly(self, record: Record, claims: Claim) -> bool:
        """Return whether we keep an older version for which no later one can stand in.

        `claims` are our reasons to keep it. These versions qualify:

        - A predecessor: later versions may lack some of its data, such as deleted rows.
        - One of a model's last N versions, which its author asks to keep with `versions: N`.
        - A file of the last whole save. A trainer overwrites `model` and `optimizer`, and vanishes when
          only `model` was sent. Only the previous `model` fits the surviving `optimizer`.
        """
        if Claim.PREDECESSOR in claims:
            return True
        if KINDS[record.kind].live:
            return False  # The file grows, so the next version has all its data.
        # When `keep:` evicts the newest version, older ones lose `LAST_VERSIONS`. One that is still here
        # because a program has just requested it (a lease) may have been among those last N.
        is_orphan = Claim.LEASED in claims and self._context.versions.visible(record.key) is None
        is_last_whole = Claim.UNDO in claims and self._placement.is_of_last_whole_save(record)
        return is_orphan or Claim.LAST_VERSIONS in claims or is_last_whole

    def _clear_open_work(self, run: _Run, item: _Item) -> None:
        """Remove an item from all lists of open work. `_count` puts it back where it still belongs."""
        for table in (run.short, run.pending, run.to_offer, run.window):
            table.pop(item, None)
        self._placement.unsecured.pop(item.record, None)

    def _is_exempt(self, record: Record) -> bool:
        """Return whether the drain may leave a version behind: it has ended, or needs no copies.

        A version has ended once it has expired, was withdrawn, or its author was retired. Another node's
        ended version is not exempt if the user has pinned it here.
        """
        newest = self._context.catalog.get(record.key)
        if newest is None:
            return True
        if self._context.endings.end_reason(record) or self._context.endings.is_outlived(record):
            return self._is_own(record) or not self._context.flags.is_pinned(record.key)
        has_sequence_conflict = record != newest and record.sequence == newest.sequence
        if has_sequence_conflict and not is_replicated_when_old(record):
            return True  # Its author has signed another version with this sequence.
        if record.sequence <= self._older_records.last_ended_sequence(newest):
            return True  # Its name ended, and was published again.
        return self._target_copies(record) == 0

    def _is_covered(self, item: _Item) -> bool:
        """Return whether the drain still has to secure an item.

        It need not if the version is exempt, or is gone from here with no later one to stand in. Nor if it is
        an old model of which the cluster has enough later versions, unless a part of the next save was lost.
        """
        record = item.record
        if not self._context.inventory.holds(record):
            # A node that relied on this version now relies on our later one.
            has_later = self._versions.held_sequence(record.key) > record.sequence
            if item.is_exact or not has_later:
                return False
        is_old_model = item.is_exact and not is_replicated_when_old(record)
        is_outnumbered = is_old_model and self._older_versions.is_outnumbered(record)
        if is_outnumbered and not self._placement.is_of_last_whole_save(record):
            return False
        return not self._is_exempt(record)

    def _update_exactness(self, item: _Item) -> None:
        """Start over with a version if it turns out that no later one can stand in for it."""
        if item.is_exact or not is_replicated_when_old(item.record):
            return
        is_kept = self._context.versions.claims_on(item.record) & (Claim.NEWEST | Claim.PREDECESSOR)
        if is_kept and self._guard.needs_exact_version(item.record):
            item.is_exact = True
            item.asked.clear()
            item.answers.clear()
            item.tried.clear()

    def _is_own(self, record: Record) -> bool:
        return record.origin == self._context.name

    def _is_earlier(self, item: _Item) -> bool:
        """Return whether an item is exact and not the catalog's newest, and so needs an `EarlierOffer`."""
        return item.is_exact and item.record != self._context.catalog.get(item.record.key)

    def _is_earlier_reference(self, item: _Item) -> bool:
        """Return whether an item is an old version of a file that only names other files.

        Examples are `latest`, which names a checkpoint, and a shard index, which lists the files of one.
        Holders keep their old versions even without `versions: N`. The drain copies those where possible, but
        does not report them as lacking copies: the data that they name has items of its own.
        """
        claims = self._context.versions.claims_on(item.record)
        is_only_among_last_versions = Claim.LAST_VERSIONS in claims and Claim.PREDECESSOR not in claims
        if not is_only_among_last_versions or is_replicated_when_old(item.record):
            return False
        newest = self._context.catalog.get(item.record.key)
        if _names_other_files(item.record):
            return True
        return newest is not None and _names_other_files(newest)

    # --- counting ---------------------------------------------------------------------------------

    def _target_copies(self, record: Record) -> int:
        """Return a version's target number of copies."""
        target = self._rules.settings.copies_of(record.kind)
        if self._is_own(record):
            urgent = self._rules.plan(record.kind).copies
            target = max(target, urgent)
        if self._context.versions.is_predecessor(record):
            target = max(target, 1)  # even under `copies: 0`
        return target

    def _are_enough(self, run: _Run, item: _Item, copies: list[Copy]) -> bool:
        """Return whether these copies secure an item, by this drain's row of `required_copies.NEEDS`."""
        if not item.is_own and self._is_superseded(item.record):
            target = 1  # Its author has often replaced its file too, and cannot take it back.
        else:
            target = self._target_copies(item.record)
        return are_enough(_purpose(run, is_own=item.is_own), copies, target=target)

    def _is_superseded(self, record: Record) -> bool:
        """Return whether we also hold another author's newer file of this name, which replaces this one.

        Trainer B takes over from A, and publishes its own `best.pth`. A's file is then superseded, unless we
        are A, or it is pinned or offloaded (A deleted it, and relies on the cluster to keep it).
        """
        context = self._context
        is_kept = record.life.offloaded or record.life.pinned or context.flags.is_pinned(record.key)
        if is_kept or self._is_own(record):
            return False
        if not context.catalog.newer_author(record):
            return False
        latest = context.catalog.latest(record.kind, record.name)
        return latest is not None and context.inventory.holds(latest)

    def _useful_domains(self, run: _Run, item: _Item, copies: list[Copy]) -> set[Hashable]:
        """Return the failure domains of those of these copies that count for an item."""
        return useful_domains(_purpose(run, is_own=item.is_own), copies)

    def _count(self, run: _Run, item: _Item, now: float) -> None:
        """Count the copies of a version, and enter it into the lists of open work where it belongs."""
        was_in_window = item in run.window
        self._clear_open_work(run, item)
        self._update_exactness(item)
        if not self._is_covered(item):
            return
        confirmed = self._recount_confirmed(run, item)
        if not self._are_enough(run, item, confirmed):
            self._seek_more_copies(run, item, confirmed, now)
            if was_in_window and item in run.to_offer:
                run.window[item] = None
        elif self._awaits_consumer(run, item, now):
            run.pending[item] = None
            run.schedule_recount(item.record.key.hash, now + _TICK)

    def _seek_more_copies(self, run: _Run, item: _Item, confirmed: list[Copy], now: float) -> None:
        """Request pledges for a version with too few copies, and decide whether it needs offers too.

        The `confirmed` copies are pledged or in the bucket. The `expected` ones add the holders that still
        have time to answer. The `possible` ones add every node, or the bucket, that could get a copy.

        The item is put into `run.short`, for the report. If more copies are possible, it is also `pending`,
        so the drain waits. If they need new holders, it is also in `to_offer`.
        """
        stand_ins = self._stand_ins(item)
        expected = self._request_pledges(run, item, stand_ins, confirmed, now)
        expected_domains = self._useful_domains(run, item, expected)
        self._note_expected(item, expected_domains)
        if self._are_enough(run, item, expected):
            possible = expected_domains  # No new holder is needed.
        else:
            self._placement.unsecured[item.record] = item.is_exact  # `bucket/audit.py` verifies these.
            possible = expected_domains | self._possible_domains(item, stand_ins)

        without_room = self._placement.staying_members(item.without_room)
        full_disks = {member.place for member in without_room if member.peer not in stand_ins}
        has_all_possible = item.confirmed_copies >= len(possible - full_disks)
        if has_all_possible and self._suffice_in_small_cluster(item, confirmed):
            return
        if run.is_brief and not item.is_own:
            possible -= full_disks  # A restart does not wait for others to make room.

        run.short[item] = None
        if item.confirmed_copies < len(possible) or self._awaits_receiver(run, item, possible):
            run.pending[item] = None
        if item.expected_copies < len(possible):
            run.to_offer[item] = None
        run.schedule_recount(item.record.key.hash, now + self._settings.drain_patience)

    def _note_expected(self, item: _Item, domains: set[Hashable]) -> None:
        """Store an item's number of expected copies. The first such number is the report's baseline."""
        item.expected_copies = len(domains)
        if item.expected_at_first is not None:
            return
        item.expected_at_first = len(domains)
        if BUCKET not in domains and self._placement.bucket.serves(item.record):
            # A copy in the bucket that has yet to be verified must not be reported as made by this drain.
            item.expected_at_first += 1

    def _count_original(self, run: _Run, item: _Item, now: float) -> None:
        """Count an original's copies, and decide `is_original_confirmed` once no further answer is expected.

        If a holder departs after that, it is too late to publish the file, so the drain reports the version.
        """
        record = item.record
        verdict = run.originals[record]
        if verdict is False:
            return  # Our own file is published instead.
        run.short.pop(item, None)
        run.pending.pop(item, None)
        confirmed = self._recount_confirmed(run, item)
        stand_ins = self._stand_ins(item)
        if self._is_original_secure(run, item, confirmed, stand_ins):
            run.originals[record] = True
            return

        expected = self._request_pledges(run, item, stand_ins, confirmed, now)
        awaits_pledge = len(expected) > len(confirmed)
        # Half of the time must remain for publishing the file, in case the bucket does not answer.
        halfway = (item.since + max(run.deadlines.values())) / 2
        awaits_audit = now < halfway and Copy(BUCKET, Holder.BUCKET_READABLE) in confirmed
        if awaits_audit:
            self._placement.unsecured.setdefault(record, item.is_exact)
        if awaits_pledge or awaits_audit:
            run.pending[item] = None
        elif verdict is None:
            run.originals[record] = False
            item.answers.clear()
            item.asked.clear()
            return
        run.short[item] = None
        run.schedule_recount(record.key.hash, now + self._settings.drain_patience)

    def _is_original_secure(
        self, run: _Run, item: _Item, confirmed: list[Copy], holders: Iterable[PeerId]
    ) -> bool:
        """Return whether an original has enough copies, or all that a small cluster can hold."""
        if self._are_enough(run, item, confirmed):
            return True
        if not self._suffice_in_small_cluster(item, confirmed):
            return False
        return item.confirmed_copies >= len(self._possible_domains(item, holders))

    def _suffice_in_small_cluster(self, item: _Item, confirmed: list[Copy]) -> bool:
        """Return whether these copies will do in a cluster that cannot hold more.

        A cluster has one worker and one trainer. The worker can drain once the trainer, a non-ephemeral node
        that wants the data, has it. That holds only if the user has not set `copies`.
        """
        is_default = self._rules.settings.has_default_copies(item.record.kind)
        return is_default and are_enough(Purpose.DRAIN_SMALL, confirmed)

    def _awaits_consumer(self, run: _Run, item: _Item, now: float) -> bool:
        """Return whether a stop waits for a node that wants a version of ours which only backups have.

        A worker writes its last games and stops. Another worker has a backup copy, which is enough for a
        stop. But the trainer is linked and lacks them, so we wait for it, if the version is at most `_RECENT`
        seconds old.
        """
        record = item.record
        placement = self._placement
        if not run.is_brief:
            return False
        if not item.is_own or item.is_exact:
            return False
        age = self._context.clock.wall(now) - record.life.published_at / 1000
        if age > _RECENT:
            return False
        holders = placement.staying_members(placement.other_holders(record))
        announced_copies = placement.copies_with_bucket(record, holders)
        if any(copy.holder & (Holder.CONSUMER | READABLE_BUCKET) for copy in announced_copies):
            return False
        downloaders = self._linked_and_staying(self._wants.pullers(record))
        future_copies = placement.copies_on_nodes(record, downloaders)
        return any(copy.holder is Holder.CONSUMER for copy in future_copies)

    def _recount_confirmed(self, run: _Run, item: _Item) -> list[Copy]:
        """Return the pledged copies and the bucket's, and note them in the item and the run."""
        record = item.record
        holders = self._placement.staying_members(item.pledged_holders())
        run.relied_on |= {holder.peer: None for holder in holders}
        copies = self._placement.copies_on_nodes(record, holders, as_ours=item.is_original)
        copies.append(Copy(BUCKET, self._placement.bucket.evidence(record, is_exact=item.is_exact)))
        item.confirmed_copies = len(self._useful_domains(run, item, copies))
        if item.expected_at_first is not None and item.confirmed_copies > item.expected_at_first:
            run.copied.add(record)
        return copies

    def _stand_ins(self, item: _Item) -> dict[PeerId, StandIn]:
        """Return the members to ask for a pledge, each with the version that it should pledge."""
        record = item.record
        stand_ins = self._placement.stand_ins(record, item.is_exact)
        author = self._context.membership.peer_named(record.origin)
        if author is not None and not item.is_exact and author not in item.answers:
            # We may not have heard yet what the author holds.
            stand_ins.setdefault(author, _stand_in_at_author(record))
        offloader = self._placement.author_as_last_resort(record)
        if offloader is not None and self._context.replica_map.has_copy(offloader.peer, record):
            # The author has taken an offloaded version back.
            stand_ins.setdefault(offloader.peer, StandIn(entry_of(record), is_exact=True))
        return stand_ins

    def _possible_domains(self, item: _Item, holders: Iterable[PeerId]) -> set[Hashable]:
        """Return the failure domains that have a version or could get it."""
        if self._context.endings.end_reason(item.record):
            return set()  # Only our pin keeps it, and no node would take it.
        members = (*self._placement.staying_members(holders), *self._receivers(item))
        domains: set[Hashable] = {member.place for member in members}
        bucket = self._placement.bucket
        if bucket.takes(item.record.kind) or bucket.serves(item.record):
            domains.add(BUCKET)
        return domains

    def _awaits_receiver(self, run: _Run, item: _Item, possible: set[Hashable]) -> bool:
        """Return whether a receiver may yet appear that is worth waiting for.

        A short job publishes a file and stops before it has joined the cluster. It knows no member that could
        take the file, but is likely to reach one in a moment.
        """
        if self._placement.bucket.is_probed:
            return True  # We are still testing whether our access to the bucket works.
        is_stranded = run.is_stop and not possible and item.record.key in self._unsent
        return is_stranded and self._unsent.expects_receiver(item.record.kind)

    def _request_pledges(
        self, run: _Run, item: _Item, stand_ins: dict[PeerId, StandIn], confirmed: list[Copy], now: float
    ) -> list[Copy]:
        """Queue pledge requests to as many holders as needed, or to all once one has refused or timed out.

        Returns the expected copies: `confirmed`, and those of the holders that still have time to answer. An
        overdue answer counts as a refusal, and its request is repeated.
        """
        linked = self._context.dialing.linked
        not_pledged = (peer for peer in stand_ins if not item.answers.get(peer))
        holders = self._placement.staying_members(not_pledged)
        # Prefer the holders that were asked already, then linked ones, then those that are not ephemeral.
        holders.sort(
            key=lambda holder: (holder.peer not in item.asked, not linked(holder.peer), holder.ephemeral)
        )
        expected = list(confirmed)
        for holder in holders:
            peer = holder.peer
            if peer not in item.asked:
                none_refused = all(item.answers.values())
                if none_refused and self._are_enough(run, item, expected):
                    continue
                self._queue_pledge_request(run, item, peer, stand_ins[peer], now)
            elif now >= item.asked[peer].overdue_at:
                item.answers[peer] = False
                self._queue_pledge_request(run, item, peer, stand_ins[peer], now)
            if peer not in item.answers:
                expected += self._placement.copies_on_nodes(item.record, [holder])
        return expected

    def _queue_pledge_request(
        self, run: _Run, item: _Item, peer: PeerId, stand_in: StandIn, now: float
    ) -> None:
        item.asked[peer] = _PledgeRequest(stand_in.entry, now + self._settings.drain_patience)
        batch = _RequestBatch(peer, stand_in.is_exact, has_records=bool(stand_in.records))
        run.queued_requests.setdefault(batch, []).append(stand_in)

    def _send_pledge_requests(self, run: _Run) -> Out:
        """Send the queued pledge requests, batched by holder."""
        out: Out = []
        for batch, stand_ins in run.queued_requests.items():
            per_message = MAX_PLEDGE_RECORDS if batch.has_records else ENTRIES_PER_MESSAGE
            for start in range(0, len(stand_ins), per_message):
                part = stand_ins[start : start + per_message]
                entries = b"".join(stand_in.entry for stand_in in part)
                records = tuple(chain.from_iterable(stand_in.records for stand_in in part))
                request = PledgeWanted(entries, batch.is_exact, binding=False, records=records)
                out += self._context.unsent.say(batch.holder, request)
        run.queued_requests.clear()
        return out

    def _forget_departed(self, run: _Run, now: float) -> None:
        """Discard the pledges of members that have since begun to leave, died, or lost their link."""
        staying = self._linked_and_staying(run.relied_on)
        if len(staying) == len(run.relied_on):
            return
        relied_on_before = run.relied_on
        run.relied_on = {member.peer: None for member in staying}
        for peer in relied_on_before:
            if peer not in run.relied_on:
                self._discard_pledges_of(run, peer, now)

    def _discard_pledges_of(self, run: _Run, peer: PeerId, now: float) -> None:
        """Turn a member's pledges into refusals, and count those items again."""
        for key_hash, items in run.items.items():
            for item in items:
                if item.answers.get(peer):
                    item.answers[peer] = False
                    run.short[item] = None
                    run.pending[item] = None
                    self.schedule_recount(key_hash, now)

    # --- offers -----------------------------------------------------------------------------------

    def _receivers(self, item: _Item) -> list[Candidate]:
        """Return the members that may take a version.

        The first of these that applies:

        1. The eligible members that are not leaving.
        2. The author, if it has offloaded the version and would take it back.
        3. The leaving members, if no running node has a copy. That is better than no other copy at all.
        4. The leaving members that lack the version and can write it to the bucket.
        """
        record = item.record
        placement = self._placement
        eligible = placement.receivers(record)
        staying = [member for member in eligible if not member.leaving]
        if staying:
            return staying
        author = placement.author_as_last_resort(record)
        if author is not None:
            return [author]
        if item.is_exact:
            holders = self._context.replica_map.holders(record)
        else:
            holders = placement.other_holders(record)
        if not placement.live_peers(holders):
            return eligible
        writers = placement.bucket.key_holders.ranked(record, writes=True)
        return [member for member in eligible if member.peer in writers and member.peer not in holders]

    def _next_receiver(self, item: _Item) -> PeerId | None:
        """Return the best peer that has had no offer of a version in this round; None if there is none.

        Skips the disks of holders that have pledged the version, or still have time to.
        """
        holders = self._placement.staying_members(item.pledged_holders() + item.unanswered_holders())
        disks_with_copy = {holder.place for holder in holders}
        untried = [
            member
            for member in self._receivers(item)
            if member.peer not in item.tried and member.place not in disks_with_copy
        ]
        if not untried:
            return None
        return self._offering.in_order_of_offers(item.record, untried)[0]

    def _offer(self, item: _Item) -> Out:
        """Offer a version to its `_next_receiver`; return [] if there is none."""
        record = item.record
        peer = self._next_receiver(item)
        if peer is None:
            return []
        item.tried[peer] = False  # It has not declined yet.
        if not self._is_earlier(item):
            return self._offering.offer_to(peer, record, insist=True, priority="critical")
        out: Out = []
        if not is_replicated_when_old(record):
            # A peer keeps an old version of a model only if it also holds the newest, so offer that first.
            newest = self._context.catalog.get(record.key)
            if newest is not None:
                out += self._offering.offer_to(peer, newest, insist=True)
        out += self._context.unsent.say(peer, EarlierOffer(record.packed, needed=True))
        return out

    def _offer_window(self, run: _Run, now: float) -> Out:
        """Refill the window, give its uploads priority, and offer each item that is due for an offer."""
        # Refill only a half-empty window: sorting is costly, and exact order gains little.
        if _occupied_slots(run) < _WINDOW_ITEMS // 2:
            _refill_window(run)
        window = _most_endangered_first(run, run.window)
        timeout = self._settings.drain_patience
        out: Out = []
        out += self._context.serving.give_first([item.record.root for item in window], now)
        for item in window:
            if self._is_earlier(item) and self._context.serving.is_pulled(item.record.root):
                continue  # A peer is downloading it. Any further receiver would keep a needless copy forever.
            if now >= item.offered_at + timeout:
                out += self._offer_or_start_over(item)
                item.offered_at = now
                if self._is_earlier(item) and self._placement.bucket.is_source_of(item.record.key):
                    out.append(BucketVersionsNeeded(item.record.key))
            run.wake_at = min(run.wake_at, item.offered_at + timeout)
        return out

    def _offer_or_start_over(self, item: _Item) -> Out:
        """Offer a version to the next peer. After the last, begin a new round: one may have space by now."""
        offers = self._offer(item)
        if offers:
            return offers
        item.tried.clear()
        return self._offer(item)

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Advance the running drain. After a drain, stop leaving when that time is over."""
        if self._run is not None:
            return self._advance(self._run, now)
        if now >= self._leaving_until:
            return self.set_leaving(is_leaving=False, now=now)
        return []

    def _advance(self, run: _Run, now: float) -> Out:
        """Count, ask and offer what is due, and answer the requests that are done."""
        self._forget_departed(run, now)
        self._count_due_items(run, now)
        out = self._send_pledge_requests(run)

        is_tick_due = now >= run.tick_at
        is_any_answer_due = now >= min(run.deadlines.values())
        if is_tick_due or is_any_answer_due or not run.pending:
            self._cover_unconfirmed(run, now)
        if is_tick_due:
            out += self._advance_zone_handover(run, now)
            run.tick_at = now + _TICK

        is_time_up = now >= max(run.deadlines.values())
        if is_time_up or not self._is_busy(run):
            return self._end(run, now)
        out += self._answer_due_tickets(run, now)
        recount_at = max(run.recount.next(), now + self._settings.scan_pause)
        run.wake_at = min(run.tick_at, recount_at, *run.deadlines.values())
        out += self._offer_window(run, now)
        return out

    def _count_due_items(self, run: _Run, now: float) -> None:
        """Count the items of at most `_BATCH` artifacts whose count is due."""
        for _ in range(_BATCH):
            key_hash = run.pop_due_recount(now)
            if key_hash is None:
                return
            for item in run.items[key_hash]:
                if item.is_original:
                    self._count_original(run, item, now)
                else:
                    self._count(run, item, now)

    def _advance_zone_handover(self, run: _Run, now: float) -> Out:
        """Offer our copies that are the last outside their author's zone, and note those handed over."""
        offers, handed_over = self._zone_handover.advance(now)
        for key in handed_over:
            record = self._context.versions.visible(key)
            if record is not None:
                run.copied.add(record)
        return offers

    def _answer_due_tickets(self, run: _Run, now: float) -> Out:
        """Give the callers whose time is up the result so far. The drain goes on for the others."""
        out: Out = []
        for ticket, deadline in list(run.deadlines.items()):
            if now >= deadline:
                del run.deadlines[ticket]
                out.append(DrainAnswered(ticket, self._report(run, now)))
        return out

    def _is_busy(self, run: _Run) -> bool:
        """Return whether there is anything to wait for: a copy, a publication, or an upload to the bucket."""
        if run.pending or self._zone_handover.is_pending:
            return True
        if any(run.awaits_more[ticket] for ticket in run.deadlines):
            return True
        return not run.is_brief and self._is_uploading()

    def _report(self, run: _Run, now: float) -> DrainReport:
        """Return the result so far: what was copied, what lacks copies, and what is exempt but only here."""
        reportable = (item for item in run.short if not self._is_earlier_reference(item))
        short = _most_endangered_first(run, reportable)
        short.sort(key=lambda item: item.confirmed_copies)
        below = tuple(self._describe(item, now) for item in short)
        not_covered = tuple(
            f"{record.key.text}@{record.sequence}"
            for record in self._context.inventory.versions()
            if self._is_exempt(record) and not self._guard.other_holders(record)
        )
        return DrainReport(len(run.copied), below, now - run.began, not_covered)

    def _describe(self, item: _Item, now: float) -> Short:
        """Return the report's row for a version that lacks copies."""
        record = item.record
        name = record.key.text
        if self._is_earlier(item):
            name += f"@{record.sequence}"
        return Short(
            artifact=name,
            sequence=record.sequence,
            copies=item.confirmed_copies,
            wanted=self._target_copies(record),
            quality=quality_of(record),
            age=now - item.since,
        )

    def _end(self, run: _Run, now: float) -> Out:
        """Finish the drain, and answer all open requests. The node stays leaving for `settings.leaving`."""
        report = self._report(run, now)
        self._run = None
        self._leaving_until = now + self._settings.leaving
        self._placement.draining = False
        self._placement.unsecured = {}
        self._zone_handover.end()
        out: Out = []
        out += self._context.serving.give_first([], now)  # The window's uploads lose their priority.
        out += [DrainAnswered(ticket, report) for ticket in run.deadlines]
        if not run.is_brief:
            lacking_copies = tuple(short.artifact for short in report.below)
            out.append(Tell(DrainCompleted(report.copied, lacking_copies)))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._run is None:
            return self._leaving_until
        return self._run.wake_at


def _purpose(run: _Run, *, is_own: bool) -> Purpose:
    """Return which row of `required_copies.NEEDS` applies to a version."""
    if run.is_brief:
        return Purpose.STOP
    if is_own:
        return Purpose.DRAIN_OWN
    return Purpose.DRAIN_HELD


def _names_other_files(record: Record) -> bool:
    """Return whether a version is a pointer, such as `latest`, or a shard index."""
    return bool(target_of(record) or save_of(record) or is_saved_pointer(record))


def _stand_in_at_author(record: Record) -> StandIn:
    """Return what a version's author should pledge if we do not know what it holds."""
    if KINDS[record.kind].has_games:
        # A later version will do only if it continues ours. The author needs our record to check that.
        return StandIn(entry_of(record), is_exact=True, records=(record.packed,))
    return StandIn(entry_of(record), is_exact=False)


def _has_confirmed(peer: PeerId, items: Iterable[_Item]) -> bool:
    """Return whether a holder has pledged some of these versions, and refused none."""
    answers = [item.answers[peer] for item in items if peer in item.answers]
    return bool(answers) and all(answers)


def _most_endangered_first(run: _Run, items: Iterable[_Item]) -> list[_Item]:
    """Sort items by fewest expected copies, highest quality, then age. A brief drain puts our own first."""
    ordered = sorted(
        items, key=lambda item: risk_sort_key(item.expected_copies, quality_of(item.record), -item.since)
    )
    if run.is_brief:
        ordered.sort(key=lambda item: not item.is_own)
    return ordered


def _occupied_slots(run: _Run) -> int:
    """Return how many of the window's slots are taken.

    While versions with no other copy are waiting, slots whose version has a copy are treated as empty.
    """
    if run.sole_copy_waits:
        return sum(1 for item in run.window if item.expected_copies == 0)
    return len(run.window)


def _refill_window(run: _Run) -> None:
    """Fill the window with the most endangered items. Only those without a copy count toward its bytes."""
    # A version with one copy can spread from there, so it yields its slot to those with none.
    run.window = {item: None for item in run.window if item.expected_copies == 0}
    run.sole_copy_waits = False
    window_bytes = sum(item.record.size for item in run.window)
    waiting = (item for item in run.to_offer if item not in run.window)
    for item in _most_endangered_first(run, waiting):
        is_sole_copy = item.expected_copies == 0
        if len(run.window) >= _WINDOW_ITEMS or window_bytes >= _WINDOW_BYTES:
            run.sole_copy_waits = is_sole_copy
            return
        run.window[item] = None
        if is_sole_copy:
            window_bytes += item.record.size
