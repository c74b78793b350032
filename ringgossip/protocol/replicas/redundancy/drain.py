"""The drain: copy this node's data to nodes that stay, so that its machine may be destroyed.

A rented machine is about to be returned, and has the only copy of its latest *games* (rows of training data).
Its drain goes as follows:

1. The node advertises that it is *leaving*, so that no other node relies on its copies (`set_leaving`).
2. It lists the versions to secure: those that it holds now, and those that it publishes during the drain.
   The drain *covers* these versions, with one `_Item` each (`_cover`; `_is_exempt` has the exceptions).
3. It asks their other holders for a *pledge*: an answer that the holder has checked its copy, and is not
   leaving (`_ask`). It relies only on pledged copies and on the *bucket*, the cluster's optional object
   storage. `holdings/required_copies.py` says how many copies are enough. Nodes that share a disk have the same failure domain
   (`place`), and are one copy.
4. If a version has too few holders, the node sends *offers*, which invite peers to download it. Only a
   *window* of versions is on offer at a time, so that a slow uplink carries the most endangered data first.
5. When nothing is left to wait for, or the time is up, it reports the versions that still lack copies.

With `dedupe`, a shared file is unpublished because it equals another author's version, its *original*. The
drain asks for pledges of that version as if it were ours (`rely_on`). With too few, the file is published.

Every stop of the peer runs a drain too (`is_stop`), by default a *brief* one (`is_brief`): one copy is
enough, and our own versions are sent first. A stop has only seconds, so it may check just a sample of very
many versions (`_sample_for_stop`). It has no second try, so it also waits for a receiver that is expected to
appear (`_awaits_receiver`), and until a node that wants our latest changes has them (`_awaits_consumer`).
"""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from functools import cache
from itertools import filterfalse, islice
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
from ringgossip.protocol.policy.weights import endangerment, quality_of
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.older_version_lookup import OlderVersionLookup
from ringgossip.protocol.replicas.holdings.placement import StandIn
from ringgossip.protocol.replicas.holdings.replica_map import PART, entries_of, entry_of, key_hash_of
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


class _Question(NamedTuple):
    """Our last request for one holder's pledge."""

    entry: bytes  # names the version to pledge: key hash, sequence and content hash
    overdue_at: float


@dataclass(slots=True, eq=False)
class _Item:
    """A version that the drain covers."""

    record: Record
    since: float  # when it began to lack copies
    # Usually a holder's later version can *stand in* for ours. An *exact* item needs copies of this very one.
    is_exact: bool
    is_own: bool  # This node published it.
    is_original: bool = False  # It stands for an unpublished file, and counts as our own. We cannot send it.
    copies: int = 0  # the number of failure domains that have confirmed it
    expected: int = 0  # the same, plus the holders that still have time to answer
    # The copies that existed before the drain made any; None until its holders are first asked.
    expected_at_first: int | None = None
    asked: dict[PeerId, _Question] = field(default_factory=dict)
    answers: dict[PeerId, bool] = field(default_factory=dict)  # holder -> whether it pledged; overdue: False
    # The peers that got an offer in this round -> whether they have declined it.
    tried: dict[PeerId, bool] = field(default_factory=dict)
    without_room: dict[PeerId, None] = field(default_factory=dict)  # They declined for their disk or quota.
    offered_at: float = -NEVER

    @property
    def awaits_answer(self) -> bool:
        """Whether its holders have yet to be asked, or one of them still has time to answer."""
        return self.expected_at_first is None or any(peer not in self.answers for peer in self.asked)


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
    deadlines: dict[int, float] = field(default_factory=dict)  # by *ticket*, the id of a caller's request
    awaits_more: dict[int, bool] = field(default_factory=dict)  # by ticket: more is about to be published
    items: dict[bytes, list[_Item]] = field(default_factory=dict)  # by key hash
    recount: Deadlines = field(default_factory=Deadlines)  # ("", key hash) -> when to `_count` its items
    sampled: list[_Group] = field(default_factory=list)
    originals: dict[Record, bool | None] = field(default_factory=dict)  # see `is_confirmed`
    # Each of these four is a subset of the one before, except that `_awaits_consumer` makes an item with
    # enough copies `pending`.
    short: dict[_Item, None] = field(default_factory=dict)  # They have too few confirmed copies.
    pending: dict[_Item, None] = field(default_factory=dict)  # They can get more, so the drain waits.
    to_offer: dict[_Item, None] = field(default_factory=dict)  # They need new holders, not only pledges.
    window: dict[_Item, None] = field(default_factory=dict)  # They are being offered.
    sole_copy_waits: bool = False  # whether a version with no other copy did not fit into the window
    relied_on: dict[PeerId, None] = field(default_factory=dict)  # the members whose pledges we have counted
    copied: set[Record] = field(default_factory=set)  # the versions that gained a copy, for the report
    # Grouped by what one message has in common: the holder, `exact`, and whether it carries records.
    questions: dict[tuple[PeerId, bool, bool], list[StandIn]] = field(default_factory=dict)
    tick_at: float = -NEVER
    wake_at: float = NEVER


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
        self._placement = context.placement
        self._guard = guard
        self._older_versions = older_versions
        self._repair = repair
        self._unsent = unsent
        self._is_uploading = is_uploading  # to the bucket; a drain waits for that too
        self._handover = ZoneHandover(
            context
        )  # passes on our copy if it is the last outside its author's zone
        self._run: _Run | None = None
        self._stays_at = NEVER  # when this node is no longer leaving

    # --- inputs -----------------------------------------------------------------------------------

    def begin(
        self, ticket: int, seconds: float, now: float, awaits_more: bool, is_stop: bool, is_brief: bool
    ) -> Out:
        """Start copying our holdings to other peers; `DrainAnswered` follows when done or after `seconds`.

        Call `set_leaving` first. A caller that still has files to publish passes `awaits_more`, which keeps
        the drain open. After publishing, it calls again with the same `ticket` and `awaits_more=False`.
        """
        self._placement.draining = True
        run = self._run = self._run or _Run(now)
        if ticket not in run.deadlines:
            run.is_brief &= is_brief
            run.is_stop |= is_stop
            held = sorted(self._context.inventory.versions(), key=lambda one: not self._is_own(one))
            if is_stop and rest_after(len(held)):  # `rest_after` is 0 unless there are very many.
                held = self._sample_for_stop(run, held)
            for key in dict.fromkeys(record.key for record in held):
                self._cover(run, key, now)
        run.deadlines[ticket] = now + seconds
        run.awaits_more[ticket] = awaits_more
        run.tick_at = now
        if not run.is_brief:
            self._handover.begin()
        return self.wake(now)

    def published(self, key: ArtifactKey, now: float) -> None:
        """Cover a new version of ours."""
        if self._run is not None:
            self._cover(self._run, key, now)
            if self._run.is_brief:  # It must not wait behind the copies that we hold for others.
                self._run.window = {item: None for item in self._run.window if item.is_own}

    def rely_on(self, originals: Iterable[Record], now: float) -> None:
        """Request pledges for other authors' versions that equal unpublished files of ours."""
        if (run := self._run) is None:
            return
        for record in filterfalse(run.originals.__contains__, originals):
            item = _Item(record, now, self._placement.is_irreplaceable(record), is_own=True, is_original=True)
            run.items.setdefault(record.key.hash, []).append(item)
            run.originals[record] = run.pending[item] = None
            self.changed(record.key.hash, now)

    def is_confirmed(self, original: Record) -> bool | None:
        """Return whether a version given to `rely_on` has enough copies; None until the drain knows."""
        return None if self._run is None else self._run.originals.get(original)

    def changed(self, key_hash: bytes, now: float) -> None:
        """Count an artifact again, because a peer or the bucket has a new copy."""
        if self._run is not None and key_hash in self._run.items:
            self._run.recount.set(("", key_hash), now)
            self._run.wake_at = now

    def pledged(self, message: Pledged, sender: PeerId, now: float) -> None:
        """Record whether a holder has granted the pledges that we requested, and count those items again."""
        if self._run is None:
            return
        for entry in entries_of(message.entries):
            for item in self._run.items.get(key_hash_of(entry), ()):
                if sender in item.asked and item.asked[sender].entry == entry:
                    item.answers[sender] = message.granted
                    self.changed(key_hash_of(entry), now)

    def offer_answered(self, entry: bytes, peer: PeerId, code: str, now: float) -> Out:
        """Handle the answer to an offer. After a peer's first refusal, the next peer gets one at once.

        An empty `code` accepts, "present" says that the peer has the data already, and any other declines.
        """
        run, out = self._run, Out()
        if run is None or not code:
            return out
        for item in (one for one in run.items.get(key_hash_of(entry), ()) if entry_of(one.record) == entry):
            if code != "present":
                self._handover.refused(item.record.key, peer)
                if code in ("disk", "quota"):
                    item.without_room[peer] = None
                is_first_refusal = item.tried.get(peer) is False
                if is_first_refusal and item in run.window:
                    item.tried[peer] = True
                    out += self._offer(item)
            elif peer in item.tried and peer not in item.asked and self._is_earlier(item):
                item.answers[peer] = True  # It has the data in other versions, and is not leaving.
                self.changed(key_hash_of(entry), now)
        return out

    def set_leaving(self, is_leaving: bool, now: float, *, will_return: bool = False) -> Out:
        """Set whether this node is leaving, and advertise it.

        A leaving node refuses all pledges. So if A and B drain at once, they cannot both rely on each other.
        If B pledged a copy to A before it began to leave, B's own drain covers that copy.

        With `will_return`, as for a reboot, the other nodes wait a while before they replace our copies.
        """
        rules, before = self._rules, self._rules.facts()
        rules.is_leaving, self._stays_at = is_leaving, NEVER
        rules.is_drained = is_leaving and (rules.is_drained or not will_return)
        return [] if rules.facts() == before else self._context.membership.change_facts(rules.facts(), now)

    def problems(self, now: float) -> list[Problem]:
        """Return a note while this node is leaving."""
        left = min(self._stays_at - now, self._settings.leaving)
        text = f"this node is leaving: after a drain, no node relies on its copies for {left / 60:.0f} min"
        return [problem("leaving", text, "restart the peer if it stays")] if self._rules.is_leaving else []

    # --- what is covered --------------------------------------------------------------------------

    def _sample_for_stop(self, run: _Run, held: list[Record]) -> list[Record]:
        """Return the versions that a stop covers, our latest first.

        Asking the trainer to pledge each of 200,000 old files would use up the time for the last games. So
        versions are grouped by the members that have announced a copy of them. If enough of a group's holders
        are connected and not leaving, only `_SAMPLE` of its versions are returned. `run.sampled` keeps the
        rest, for `_cover_unconfirmed`.
        """
        covered = []
        run.sampled = []
        for holders, records in self._by_copies(run, held):
            latest_first = reversed(records)
            if self._would_suffice(run, records[0], holders):
                sample = list(islice(filterfalse(self._is_exempt, latest_first), _SAMPLE))
                covered += sample
                if rest := list(latest_first):
                    run.sampled.append(_Group(holders, sample, rest))
            else:
                covered += latest_first
        return sorted(covered, key=lambda record: not self._is_own(record))

    def _by_copies(self, run: _Run, held: list[Record]) -> list[tuple[tuple[PeerId, ...], list[Record]]]:
        """Group versions that have the same holders and need the same copies; return (holders, versions)."""
        context, placement = self._context, self._placement
        staying = cache(placement.staying)
        groups: dict[tuple[tuple[PeerId, ...], Hashable], list[Record]] = {}
        for record in held:
            holders = tuple(context.replica_map.holders(record))
            # A trainer may want some of our games, and hold the others only as a backup.
            roles = () if run.is_brief else tuple(placement.on_nodes(record, staying(holders)))
            is_newest = context.catalog.get(record.key) == record
            traits = record.kind, self._is_own(record), is_newest, roles, self._in_bucket(record)
            groups.setdefault((holders, traits), []).append(record)
        return [(holders, records) for (holders, _), records in reversed(groups.items())]

    def _in_bucket(self, record: Record) -> Holder:
        return self._placement.bucket.evidence(record, is_exact=True)

    def _would_suffice(self, run: _Run, record: Record, holders: Iterable[PeerId]) -> bool:
        """Return whether a version needs no other copies than the bucket's and those of these members."""
        staying = self._placement.staying(filter(self._context.dialing.linked, holders))
        copies = [*self._placement.on_nodes(record, staying), Copy(BUCKET, self._in_bucket(record))]
        target = max(1, min(self._wanted(record), self._placement.max_copies(record.kind)))
        return are_enough(_purpose(run, is_own=self._is_own(record)), copies, target=target)

    def _cover_unconfirmed(self, run: _Run, now: float) -> None:
        """Cover the rest of each group whose holders have failed to confirm its sample.

        The trainer has announced 200,000 files, but has just died or is stopping too. The drain copies the
        sample to another node. That does nothing for the other files, so each now needs its own item.
        """
        has_time = now < min(run.deadlines.values())
        groups, run.sampled = run.sampled, []
        for group in groups:
            items = [
                item for record in group.sample for item in run.items[record.key.hash] if not item.is_original
            ]
            may_yet_confirm = has_time and any(item in run.pending and item.awaits_answer for item in items)
            confirming = (peer for peer in group.holders if _has_confirmed(peer, items))
            if may_yet_confirm or self._would_suffice(run, group.rest[0], confirming):
                run.sampled.append(group)
            else:
                for record in group.rest:
                    self._cover(run, record.key, now)

    def _cover(self, run: _Run, key: ArtifactKey, now: float) -> None:
        """Replace the items of an artifact by the versions that we hold now."""
        known = run.items.get(key.hash, ())
        before = {item.record: item for item in known if not item.is_original}
        items = run.items[key.hash] = []
        for record, claims in self._context.versions.claims(key).items():
            is_exact = self._is_kept_exactly(record, claims)
            if is_exact or claims & (Claim.NEWEST | Claim.ONLY_ONE_LEFT):
                item = before.pop(record, None) or _Item(
                    record, self._repair.short_since(key, now), is_exact, self._is_own(record)
                )
                items.append(item)
                run.short[item] = run.pending[item] = None
        items += (item for item in known if item.is_original)
        for item in before.values():
            self._settle(run, item)
        self.changed(key.hash, now)

    def _is_kept_exactly(self, record: Record, claims: Claim) -> bool:
        """Return whether we keep an older version for which no later one can stand in.

        `claims` are our reasons to keep it. These versions qualify:

        - A *predecessor*: later versions may lack some of its data, such as deleted rows.
        - A model's *history*: the last N versions, which its author asks to keep with `versions: N`.
        - A file of the *last whole save*. A trainer overwrites `model` and `optimizer`, and vanishes when
          only `model` was sent. Only the previous `model` fits the surviving `optimizer`.
        """
        if Claim.PREDECESSOR in claims:
            return True
        if KINDS[record.kind].live:
            return False  # The file grows, so the next version has all its data.
        # When `keep:` evicts the newest version, older ones lose `LAST_VERSIONS`. One that is still here
        # because a program has just requested it (a lease) may have been part of that history.
        is_orphan = Claim.LEASED in claims and self._context.versions.visible(record.key) is None
        is_last_whole = Claim.UNDO in claims and self._placement.is_of_last_whole_save(record)
        return is_orphan or Claim.LAST_VERSIONS in claims or is_last_whole

    def _settle(self, run: _Run, item: _Item) -> None:
        """Remove an item from all lists of open work. `_count` puts it back where it still belongs."""
        for table in (run.short, run.pending, run.to_offer, run.window):
            table.pop(item, None)
        self._placement.unsecured.pop(item.record, None)

    def _is_exempt(self, record: Record) -> bool:
        """Return whether the drain may leave a version behind: it has ended, or needs no copies.

        A version has *ended* once it has expired, was withdrawn, or its author was retired. Another node's
        ended version is not exempt if the user has pinned it here.
        """
        newest = self._context.catalog.get(record.key)
        if newest is None:
            return True
        if self._context.endings.ended(record) or self._context.endings.is_outlived(record):
            return self._is_own(record) or not self._context.flags.is_pinned(record.key)
        if record != newest and record.sequence == newest.sequence and not is_replicated_when_old(record):
            return True  # Its author has signed another version with this sequence.
        if record.sequence <= self._older_versions.ended_at(newest):
            return True  # Its name ended, and was published again.
        return not self._wanted(record)

    def _is_covered(self, item: _Item) -> bool:
        """Return whether the drain still has to secure an item.

        It need not if the version is exempt, or is gone from here with no later one to stand in. Nor if it is
        an old model of which the cluster has enough later versions, unless a part of the next save was lost.
        """
        record = item.record
        if not self._context.inventory.holds(record):
            # A node that relied on this version now relies on our later one.
            has_later = self._placement.held_sequence(record.key) > record.sequence
            if item.is_exact or not has_later:
                return False
        is_history = item.is_exact and not is_replicated_when_old(record)
        is_outnumbered = is_history and self._older_versions.is_outnumbered(record)
        if is_outnumbered and not self._placement.is_of_last_whole_save(record):
            return False
        return not self._is_exempt(record)

    def _update_exactness(self, item: _Item) -> None:
        """Start over with a version if it turns out that no later one can stand in for it."""
        if item.is_exact or not is_replicated_when_old(item.record):
            return
        is_kept = self._context.versions.claims_on(item.record) & (Claim.NEWEST | Claim.PREDECESSOR)
        if is_kept and self._guard.needs_exact(item.record):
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
        if (
            Claim.LAST_VERSIONS not in claims
            or Claim.PREDECESSOR in claims
            or is_replicated_when_old(item.record)
        ):
            return False
        newest = self._context.catalog.get(item.record.key) or item.record
        return any(
            target_of(record) or save_of(record) or is_saved_pointer(record)
            for record in (item.record, newest)
        )

    # --- counting ---------------------------------------------------------------------------------

    def _wanted(self, record: Record) -> int:
        """Return a version's target number of copies. A predecessor needs one even under `copies: 0`."""
        pushed = self._rules.plan(record.kind).copies if self._is_own(record) else 0
        is_kept = self._context.versions.is_predecessor(record)
        return max(1 if is_kept else 0, self._rules.settings.copies_of(record.kind), pushed)

    def _are_enough(self, run: _Run, item: _Item, copies: list[Copy]) -> bool:
        """Return whether these copies secure an item, by the row of `copies.NEEDS` for this kind of drain."""
        # The author of a superseded model has often replaced its file too, and cannot take it back.
        target = 1 if not item.is_own and self._is_superseded(item.record) else self._wanted(item.record)
        return are_enough(_purpose(run, is_own=item.is_own), copies, target=target)

    def _is_superseded(self, record: Record) -> bool:
        """Return whether we also hold another author's newer file of this name, which replaces this one.

        Trainer B takes over from A, and publishes its own `best.pth`. A's file is then superseded, unless we
        are A, or it is pinned or *offloaded* (A deleted it, and relies on the cluster to keep it).
        """
        context = self._context
        is_kept = record.life.offloaded or record.life.pinned or context.flags.is_pinned(record.key)
        if is_kept or self._is_own(record) or not context.catalog.newer_author(record):
            return False
        latest = context.catalog.latest(record.kind, record.name)
        return latest is not None and context.inventory.holds(latest)

    def _domains(self, run: _Run, item: _Item, copies: list[Copy]) -> set[Hashable]:
        return useful_domains(_purpose(run, is_own=item.is_own), copies)

    def _count(self, run: _Run, item: _Item, now: float) -> None:
        """Count the copies of a version, and decide whether it needs questions or offers.

        A copy is *confirmed* if it is pledged or in the bucket. The *expected* copies add the holders that
        still have time to answer. The *possible* ones add every node, or the bucket, that could get a copy.

        With too few confirmed copies, the item is put into `run.short`, for the report. If more are possible,
        it is also `pending`, so the drain waits. If they need new holders, it is also in `to_offer`.
        """
        was_in_window = item in run.window
        self._settle(run, item)
        self._update_exactness(item)
        if not self._is_covered(item):
            return
        confirmed = self._recount_confirmed(run, item)
        if self._are_enough(run, item, confirmed):
            if self._awaits_consumer(run, item, now):
                run.pending[item] = None
                run.recount.set(("", item.record.key.hash), now + _TICK)
            return

        stand_ins = self._stand_ins(item)
        expected = self._ask(run, item, stand_ins, confirmed, now)
        possible = self._domains(run, item, expected)
        item.expected = len(possible)
        if item.expected_at_first is None:
            # A copy in the bucket that has yet to be verified must not be reported as made by this drain.
            is_unaudited = BUCKET not in possible and self._placement.bucket.serves(item.record)
            item.expected_at_first = item.expected + is_unaudited
        if not self._are_enough(run, item, expected):
            self._placement.unsecured[item.record] = item.is_exact  # `bucket/audit.py` verifies these.
            possible |= self._possible(item, stand_ins)
        full_disks = {
            member.place
            for member in self._placement.staying(item.without_room)
            if member.peer not in stand_ins
        }
        has_all_possible = item.copies >= len(possible - full_disks)
        if has_all_possible and self._suffice_in_small_cluster(item, confirmed):
            return
        if run.is_brief and not item.is_own:
            possible -= full_disks  # A restart does not wait for others to make room.

        run.short[item] = None
        if item.copies < len(possible) or self._awaits_receiver(run, item, possible):
            run.pending[item] = None
        if item.expected < len(possible):
            run.to_offer[item] = None
            if was_in_window:
                run.window[item] = None
        run.recount.set(("", item.record.key.hash), now + self._settings.drain_patience)

    def _count_original(self, run: _Run, item: _Item, now: float) -> None:
        """Count the copies of an original, and decide `is_confirmed` once no further answer is expected.

        If a holder departs after that, it is too late to publish the file, so the drain reports the version.
        """
        record = item.record
        if run.originals[record] is False:
            return
        run.short.pop(item, None)
        run.pending.pop(item, None)
        confirmed, stand_ins = self._recount_confirmed(run, item), self._stand_ins(item)
        if self._are_enough(run, item, confirmed) or (
            self._suffice_in_small_cluster(item, confirmed)
            and item.copies >= len(self._possible(item, stand_ins))
        ):
            run.originals[record] = True
            return

        awaits_pledge = len(self._ask(run, item, stand_ins, confirmed, now)) > len(confirmed)
        # Half of the time must remain for publishing the file, in case the bucket does not answer.
        has_time = now < (item.since + max(run.deadlines.values())) / 2
        awaits_audit = has_time and Copy(BUCKET, Holder.BUCKET_READABLE) in confirmed
        if awaits_audit:
            self._placement.unsecured.setdefault(record, item.is_exact)
        if awaits_pledge or awaits_audit:
            run.pending[item] = None
        elif run.originals[record] is None:
            run.originals[record] = False
            item.answers.clear()
            item.asked.clear()
            return
        run.short[item] = None
        run.recount.set(("", record.key.hash), now + self._settings.drain_patience)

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
        record, placement = item.record, self._placement
        if not run.is_brief or not item.is_own or item.is_exact:
            return False
        age = self._context.clock.wall(now) - record.life.published_at / 1000
        if age > _RECENT:
            return False
        announced = placement.with_bucket(record, placement.staying(placement.confirmed(record)))
        if any(copy.holder & (Holder.CONSUMER | READABLE_BUCKET) for copy in announced):
            return False
        linked = filter(self._context.dialing.linked, self._rules.pullers(record))
        return any(
            copy.holder is Holder.CONSUMER for copy in placement.on_nodes(record, placement.staying(linked))
        )

    def _recount_confirmed(self, run: _Run, item: _Item) -> list[Copy]:
        """Return the pledged copies and the bucket's, and note them in the item and the run."""
        record = item.record
        holders = self._placement.staying(peer for peer, is_granted in item.answers.items() if is_granted)
        run.relied_on |= {holder.peer: None for holder in holders}
        copies = self._placement.on_nodes(record, holders, as_ours=item.is_original)
        copies.append(Copy(BUCKET, self._placement.bucket.evidence(record, is_exact=item.is_exact)))
        item.copies = len(self._domains(run, item, copies))
        if item.expected_at_first is not None and item.copies > item.expected_at_first:
            run.copied.add(record)
        return copies

    def _stand_ins(self, item: _Item) -> dict[PeerId, StandIn]:
        """Return the members to ask for a pledge, each with the version that it should pledge."""
        record = item.record
        stand_ins = self._placement.stand_ins(record, item.is_exact)
        origin = self._context.membership.peer_named(record.origin)
        if origin is not None and not item.is_exact and origin not in item.answers:
            # We may not have heard yet what the author holds.
            has_games = KINDS[record.kind].has_games
            stand_ins.setdefault(
                origin, StandIn(entry_of(record), has_games, (record.packed,) if has_games else ())
            )
        author = self._placement.last_resort(record)  # The author may have taken an offloaded version back.
        if author is not None and self._context.replica_map.has_copy(author.peer, record):
            stand_ins.setdefault(author.peer, StandIn(entry_of(record), is_exact=True))
        return stand_ins

    def _possible(self, item: _Item, holders: Iterable[PeerId]) -> set[Hashable]:
        """Return the failure domains that have a version or could get it."""
        if self._context.endings.ended(item.record):
            return set()  # Only our pin keeps it, and no node would take it.
        members = (*self._placement.staying(holders), *self._receivers(item))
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

    def _ask(
        self, run: _Run, item: _Item, stand_ins: dict[PeerId, StandIn], confirmed: list[Copy], now: float
    ) -> list[Copy]:
        """Queue questions to as many holders as needed, or to all once one has refused or timed out.

        Returns the expected copies: `confirmed`, and those of the holders that still have time to answer. An
        overdue answer counts as a refusal, and its question is repeated.
        """
        linked = self._context.dialing.linked
        holders = self._placement.staying(peer for peer in stand_ins if not item.answers.get(peer))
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
                self._put_question(run, item, peer, stand_ins[peer], now)
            elif now >= item.asked[peer].overdue_at:
                item.answers[peer] = False
                self._put_question(run, item, peer, stand_ins[peer], now)
            if peer not in item.answers:
                expected += self._placement.on_nodes(item.record, [holder])
        return expected

    def _put_question(self, run: _Run, item: _Item, peer: PeerId, stand_in: StandIn, now: float) -> None:
        item.asked[peer] = _Question(stand_in.entry, now + self._settings.drain_patience)
        run.questions.setdefault((peer, stand_in.is_exact, bool(stand_in.records)), []).append(stand_in)

    def _send_questions(self, run: _Run) -> Out:
        """Send the queued questions, batched by holder."""
        out: Out = []
        for (peer, is_exact, has_records), stand_ins in run.questions.items():
            per_message = MAX_PLEDGE_RECORDS if has_records else PART
            for start in range(0, len(stand_ins), per_message):
                part = stand_ins[start : start + per_message]
                entries = b"".join(stand_in.entry for stand_in in part)
                records = tuple(packed for stand_in in part for packed in stand_in.records)
                out += self._context.unsent.say(
                    peer, PledgeWanted(entries, is_exact, binding=False, records=records)
                )
        run.questions.clear()
        return out

    def _forget_departed(self, run: _Run, now: float) -> None:
        """Discard the answers of members that have since begun to leave, died, or lost their link."""
        staying = self._placement.staying(filter(self._context.dialing.linked, run.relied_on))
        if len(staying) == len(run.relied_on):
            return
        before, run.relied_on = run.relied_on, {one.peer: None for one in staying}
        for peer in (peer for peer in before if peer not in run.relied_on):
            for item in (one for items in run.items.values() for one in items if one.answers.get(peer)):
                item.answers[peer], run.short[item], run.pending[item] = False, None, None
                self.changed(item.record.key.hash, now)

    # --- offers -----------------------------------------------------------------------------------

    def _receivers(self, item: _Item) -> list[Candidate]:
        """Return the members that may take a version.

        The first of these that applies:

        1. The eligible members that are not leaving.
        2. The author, if it has offloaded the version and would take it back.
        3. The leaving members, if no running node has a copy. That is better than no other copy at all.
        4. The leaving members that lack the version and can write it to the bucket.
        """
        record, placement = item.record, self._placement
        found = placement.receivers(record)
        staying = [one for one in found if not one.leaving]
        if not staying and (author := placement.last_resort(record)) is not None:
            return [author]
        holders = self._context.replica_map.holders(record) if item.is_exact else placement.confirmed(record)
        if staying or not placement.living(holders):
            return staying or found
        writers = placement.bucket.key_holders.ranked(record, writes=True)
        return [one for one in found if one.peer in writers and one.peer not in holders]

    def _offer(self, item: _Item) -> Out:
        """Offer a version to the next peer that has had no offer in this round; return [] if there is none.

        Skips the disks of holders that have pledged the version, or still have time to.
        """
        record, placement = item.record, self._placement
        holders = (peer for peer in (*item.asked, *item.answers) if item.answers.get(peer, True))
        taken = [one.place for one in placement.staying(holders)]
        pool = [one for one in self._receivers(item) if one.peer not in item.tried and one.place not in taken]
        if not pool:
            return []
        peer = placement.in_order_of_offers(record, pool)[0]
        item.tried[peer] = False
        if not self._is_earlier(item):
            return placement.offer_to(peer, record, insist=True, priority="critical")
        # A peer keeps an old version of a model only if it also holds the newest, so offer that first.
        newest = None if is_replicated_when_old(record) else self._context.catalog.get(record.key)
        out = [] if newest is None else placement.offer_to(peer, newest, insist=True)
        return out + self._context.unsent.say(peer, EarlierOffer(record.packed, needed=True))

    def _offer_window(self, run: _Run, now: float) -> Out:
        """Refill the window, give its uploads priority, and offer each item that is due for an offer."""
        # Refill only a half-empty window: sorting is costly, and exact order gains little.
        # While versions with no other copy are waiting, slots whose version has a copy are treated as empty.
        occupied = sum(not item.expected for item in run.window) if run.sole_copy_waits else _WINDOW_ITEMS
        if min(len(run.window), occupied) < _WINDOW_ITEMS // 2:
            _refill(run)
        window, timeout = _in_order(run, run.window), self._settings.drain_patience
        out = self._context.serving.give_first([item.record.root for item in window], now)
        for item in window:
            if self._is_earlier(item) and self._context.serving.is_pulled(item.record.root):
                continue  # A peer is downloading it. Any further receiver would keep a needless copy forever.
            if now >= item.offered_at + timeout:
                if not (offers := self._offer(item)):
                    item.tried.clear()  # Start over: a peer may have space by now.
                out, item.offered_at = out + (offers or self._offer(item)), now
                if self._is_earlier(item) and self._placement.bucket.is_source_of(item.record.key):
                    out.append(BucketVersionsNeeded(item.record.key))
            run.wake_at = min(run.wake_at, item.offered_at + timeout)
        return out

    # --- time -------------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Count, ask and offer what is due, and answer the requests that are done."""
        run, out = self._run, Out()
        if run is None:
            return self.set_leaving(is_leaving=False, now=now) if now >= self._stays_at else out
        self._forget_departed(run, now)
        for _ in range(_BATCH):
            if (due := run.recount.pop_due(now)) is None:
                break
            _, key_hash = due
            assert isinstance(key_hash, bytes)
            for item in run.items[key_hash]:
                (self._count_original if item.is_original else self._count)(run, item, now)
        out += self._send_questions(run)
        if now >= min(run.tick_at, *run.deadlines.values()) or not run.pending:
            self._cover_unconfirmed(run, now)
        if now >= run.tick_at:
            offers, handed_over = self._handover.advance(now)
            run.copied.update(filter(None, map(self._context.versions.visible, handed_over)))
            out, run.tick_at = out + offers, now + _TICK
        if now >= max(run.deadlines.values()) or not self._is_busy(run):
            return self._end(run, now)
        for ticket in [ticket for ticket, deadline in run.deadlines.items() if now >= deadline]:
            del run.deadlines[ticket]
            out.append(DrainAnswered(ticket, self._report(run, now)))
        recount_at = max(run.recount.next(), now + self._settings.scan_pause)
        run.wake_at = min(run.tick_at, recount_at, *run.deadlines.values())
        return out + self._offer_window(run, now)

    def _is_busy(self, run: _Run) -> bool:
        """Return whether there is anything to wait for: a copy, a publication, or an upload to the bucket."""
        if run.pending or self._handover.is_pending:
            return True
        if any(run.awaits_more[ticket] for ticket in run.deadlines):
            return True
        return not run.is_brief and self._is_uploading()

    def _report(self, run: _Run, now: float) -> DrainReport:
        """Return the result so far: what was copied, what lacks copies, and what is exempt but only here."""
        below = []
        short = (item for item in run.short if not self._is_earlier_reference(item))
        for item in sorted(_in_order(run, short), key=lambda item: item.copies):
            record, age = item.record, now - item.since
            name = f"{record.key.text}@{record.sequence}" if self._is_earlier(item) else record.key.text
            below.append(
                Short(name, record.sequence, item.copies, self._wanted(record), quality_of(record), age)
            )
        exempt = filter(self._is_exempt, self._context.inventory.versions())
        only_here = (one for one in exempt if not self._guard.other_holders(one))
        not_covered = tuple(f"{one.key.text}@{one.sequence}" for one in only_here)
        return DrainReport(len(run.copied), tuple(below), now - run.began, not_covered)

    def _end(self, run: _Run, now: float) -> Out:
        """Finish the drain, and answer all open requests. The node stays leaving for `settings.leaving`."""
        report = self._report(run, now)
        self._run, self._stays_at = None, now + self._settings.leaving
        self._placement.draining, self._placement.unsecured = False, {}
        self._handover.end()
        answers = (DrainAnswered(ticket, report) for ticket in run.deadlines)
        event = DrainCompleted(report.copied, tuple(short.artifact for short in report.below))
        return [
            *self._context.serving.give_first([], now),
            *answers,
            *([] if run.is_brief else [Tell(event)]),
        ]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._stays_at if self._run is None else self._run.wake_at


def _purpose(run: _Run, *, is_own: bool) -> Purpose:
    if run.is_brief:
        return Purpose.STOP
    return Purpose.DRAIN_OWN if is_own else Purpose.DRAIN_HELD


def _has_confirmed(peer: PeerId, items: Iterable[_Item]) -> bool:
    """Return whether a holder has pledged some of these versions, and refused none."""
    return {item.answers[peer] for item in items if peer in item.answers} == {True}


def _in_order(run: _Run, items: Iterable[_Item]) -> list[_Item]:
    """Sort items by fewest expected copies, highest quality, then age. A brief drain puts our own first."""
    ordered = sorted(
        items, key=lambda item: endangerment(item.expected, quality_of(item.record), -item.since)
    )
    return sorted(ordered, key=lambda item: not item.is_own) if run.is_brief else ordered


def _refill(run: _Run) -> None:
    """Fill the window with the most endangered items. Only those without a copy count toward its bytes."""
    # A version with one copy can spread from there, so it yields its slot to those with none.
    run.window = {item: None for item in run.window if not item.expected}
    size, run.sole_copy_waits = sum(item.record.size for item in run.window), False
    for item in _in_order(run, (item for item in run.to_offer if item not in run.window)):
        if len(run.window) >= _WINDOW_ITEMS or size >= _WINDOW_BYTES:
            run.sole_copy_waits = not item.expected
            return
        run.window[item] = None
        size += 0 if item.expected else item.record.size
