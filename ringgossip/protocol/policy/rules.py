"""The inputs of the replication policy: this node's settings and disk, and what each member would take.

This node evaluates its own settings and disk, and advertises the outcome in its metadata. For each kind, a
`Census` reads that metadata like any other member's, so all peers reach the same answer. Nothing here knows
who holds a version: the decisions that depend on that are in `replicas/assignment/`.

A lost member stays in the census during a grace period, because most lost members return. After that,
`replicas/holdings/absent_holders.py` decides for each artifact whether it is safe to wait longer.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import provider_of
from ringgossip.content.batches import is_batch
from ringgossip.content.catalog import Catalog
from ringgossip.content.record import Record
from ringgossip.content.sidecars import subject_of
from ringgossip.events import ReceivingChanged
from ringgossip.filters import Skipping, with_filters
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member
from ringgossip.kind_names import all_kinds
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import NEVER, Emit, Out
from ringgossip.protocol.membership.node_metadata import (
    CROWDED,
    DRAINED,
    JOINED,
    LEAVING,
    LIMITS,
    RANKS,
    MemberMetadata,
    kinds_of,
)
from ringgossip.protocol.policy.census import (
    Census,
    selects,
    skipping,
    skips_part_of,
    wanted_kinds,
    wants_some,
    with_narrowed_role,
)
from ringgossip.protocol.policy.members import Members
from ringgossip.protocol.policy.outranked_versions import RANKED_KINDS, Ranking
from ringgossip.protocol.policy.push_plans import plan_for
from ringgossip.protocol.policy.receiving_rules import (
    Candidate,
    Refusal,
    disk_blocks,
    disk_stops,
    may_receive,
    receivable_kinds,
    refusals,
)
from ringgossip.protocol.policy.rescan_queue import RescanQueue
from ringgossip.protocol.policy.weights import MemberWeights
from ringgossip.protocol.settings import ReplicaSettings, RuleSettings
from ringgossip.strategies import Plan

_DISK_STEP = 0.05  # smallest usage change to advertise, so that writes do not cause constant gossip
_EARLY_RESUME = 90.0  # seconds; the disk is read every 30, and a large file takes a while to delete
OVERDUE = "its lifetime has ended by this node's clock, which no other member confirms"
_KEEP_WORDS = (LIMITS, CROWDED)  # the abilities that advertise the state of `keep:`


class Rules:
    """The state machine that keeps the policy's facts about this node and the other members."""

    def __init__(
        self,
        *,
        settings: RuleSettings,
        timing: ReplicaSettings,
        facts: MemberMetadata,
        me: PeerId,
        name: str,
        catalog: Catalog,
        ranking: Ranking,
        member: Callable[[PeerId], Member | None],
        alive: Callable[[], Sequence[PeerId]],
        now: float,
        disk: DiskUse | None = None,
    ) -> None:
        self.me = me
        self.name = name
        self.catalog = catalog
        self.ranking = ranking
        self._timing = timing

        # This node.
        self.settings = settings
        self.disk = disk
        self._facts = _with_disk(facts, disk)
        # Not persisted: a user who raises the limits and restarts the peer expects it to receive again.
        self._disk_stopped = disk_stops(stopped=False, disk=disk, rules=settings.disk)
        self._resumes_early_until = -NEVER
        self._myself: Candidate | None = None  # the cache of `myself`
        self._myself_inputs: object = None  # what it was computed from
        self._plans: dict[str, Plan] = {}  # cached replication plan per kind; cleared when `myself` changes

        # What other state machines report about this node.
        self.bucket_ability = ""  # advertises our access to the bucket; see `key_holders.py`
        self.kinds = all_kinds(catalog.kinds)  # including the named ones, which change only with a restart
        self.limited_kinds: tuple[str, ...] = ()  # those for which we have reached a limit of `keep:`
        self.is_leaving = False  # during a drain, and for a while after it
        self.is_drained = False  # the same, unless that drain is only a stop
        self.overdue_until = 0.0  # Unix seconds, or 0; see `has_unconfirmed_expiry`

        # The members.
        members = Members(
            member=member,
            certificate=catalog.certificate,
            settings=lambda: self.settings,
            facts=lambda: self._facts,
        )
        self._members = members
        self._alive = alive
        self._grace_ends: dict[PeerId, float] = {}  # for each recently lost member
        self._census: dict[str, Census] = {}  # cached by kind, until any metadata changes
        self._census_alone: dict[str, Census] = {}  # the same, as if this node were in no storage group
        self.weights = MemberWeights(members.candidate)
        self.rescans = RescanQueue(timing, now)

        # Calls that one of these parts answers alone.
        self.candidate = members.candidate
        self.is_in_our_zone = members.is_in_our_zone
        self.is_in_other_zone = members.is_in_other_zone
        self.reader_of = members.reader_of
        self.reader = members.reader
        self.read_refusal = members.read_refusal
        self.may_request_deltas = members.may_request_deltas
        self.bandwidth_limit_of = members.bandwidth_limit_of
        self.rate_limit_of = members.rate_limit_of
        self.is_expected_to_stay = members.is_expected_to_stay
        self.rescan = self.rescans.request
        self.rescan_artifact = self.rescans.add

    # --- this node --------------------------------------------------------------------------------

    def myself(self) -> Candidate:
        """Return this node as a `Candidate`, built from its settings and disk rather than its metadata."""
        inputs = (self._facts, self.settings, self.disk, self._disk_stopped)
        if self._myself is None or self._myself_inputs != inputs:
            self._myself = self._describe_myself()
            self._myself_inputs = inputs
            self._plans.clear()
        return self._myself

    def _describe_myself(self) -> Candidate:
        facts = self._facts
        settings = self.settings
        delivered = {rule.kind for rule in settings.deliver if not rule.is_by_node}
        me = Candidate(
            self.name,
            self.me,
            role=facts.role,
            state=settings.state,
            ephemeral=facts.ephemeral,
            training=facts.training,
            priority=self.name in settings.priority_nodes,
            provider=facts.provider or provider_of(self.name),
            storage_group=facts.storage_group,
            disk=self.disk,
            disk_stopped=self._disk_stopped,
            receive=settings.receive,
            want=settings.want,
            filters=settings.want_filters,
            excluded=settings.excluded(self.name),
            zone=facts.zone,
            enrolled=JOINED not in facts.abilities,
            ranked_kinds=tuple(kind for kind in RANKED_KINDS if kind in delivered),
        )
        return with_narrowed_role(me, collects=settings.collects)

    @property
    def zone(self) -> str:
        """The name of this node's zone; empty if it has none."""
        return self._facts.zone

    @property
    def storage_group(self) -> str | None:
        """The name of the disk that this node shares with others, or None."""
        return self._facts.storage_group

    def facts(self) -> MemberMetadata:
        """Return the metadata to advertise, including the kinds that we refuse and want."""
        me = self.myself()
        kinds = kinds_of(self._facts.abilities)
        refuses = refusals(me, kinds, self.settings.disk)
        return replace(
            self._facts,
            state=self.settings.state,
            refuses=tuple((kind, refuses[kind]) for kind in kinds if kind in refuses),
            wants=tuple(kind for kind in self.kinds if kind in kinds and kind in wanted_kinds(me)),
            abilities=with_filters(self._facts.abilities | self._state_words(me), me.filters),
        )

    def _state_words(self, me: Candidate) -> set[str]:
        """Return the words that advertise this node's state, which metadata carries among its abilities."""
        words = set(self.bucket_ability.split())
        words.update(RANKS + kind for kind in me.ranked_kinds)
        words.update(LIMITS + kind for kind in self.limited_kinds)
        if self.is_leaving:
            words.add(LEAVING)
        if self.is_drained:
            words.add(DRAINED)
        if self.settings.keep and self.is_crowded():
            words.add(CROWDED)
        return words

    def change_metadata(self, facts: MemberMetadata) -> None:
        """Update this node's facts, except disk usage. Call `facts()` for the metadata to advertise."""
        # A caller may pass a modified result of `facts`, whose words for `keep:` would then never go.
        abilities = frozenset(word for word in facts.abilities if not word.startswith(_KEEP_WORDS))
        self._facts = replace(
            facts, abilities=abilities, disk_used=self._facts.disk_used, disk_free=self._facts.disk_free
        )

    def change_settings(self, settings: RuleSettings, now: float) -> Out:
        """Apply a reloaded configuration."""
        before = self.facts()
        if settings.disk != self.settings.disk:
            self._disk_stopped = False  # Only the new limits may stop it.
        self.settings = settings
        self._update_disk_stopped()
        self.on_members_changed(now)
        return self._report_changes(before)

    def on_disk_measured(self, disk: DiskUse | None, now: float) -> Out:
        """Apply a new disk usage reading; return events for kinds that were blocked or unblocked."""
        before = self.facts()
        self.disk = disk
        if now < self._resumes_early_until:
            self._disk_stopped = False
        self._update_disk_stopped()
        if self._is_advertised_disk_stale() or self.facts().refuses != before.refuses:
            self._facts = _with_disk(self._facts, disk)
        return self._report_changes(before)

    def _is_advertised_disk_stale(self) -> bool:
        """Return whether our disk usage has moved by `_DISK_STEP`, or has become known or unknown."""
        advertised = self._facts.disk_used
        if self.disk is None:
            return advertised is not None
        if advertised is None:
            return True
        return abs(self.disk.share - advertised) >= _DISK_STEP

    def on_predecessor_removed(self, now: float) -> None:
        """Let the next readings resume receiving below `stop_percent`, not only at `resume_percent`.

        A player deletes games, and for a while we hold its old database beside the new one. That may stop a
        disk that was between the two levels. With the old copy gone it is there again, and would not resume.
        """
        self._resumes_early_until = now + _EARLY_RESUME

    def _update_disk_stopped(self) -> None:
        self._disk_stopped = disk_stops(self._disk_stopped, self.disk, self.settings.disk)

    def _report_changes(self, before: MemberMetadata) -> Out:
        """Emit an event for each kind that we now refuse, accept again, or refuse for another reason."""
        old_codes = dict(before.refuses)
        new_codes = dict(self.facts().refuses)
        out = Out()
        for kind in self.kinds:
            if old_codes.get(kind) != new_codes.get(kind):
                verdict = may_receive(self.myself(), kind, self.settings.disk)
                reason = verdict.sentence if isinstance(verdict, Refusal) else ""
                out.append(Emit(ReceivingChanged(kind, new_codes.get(kind, ""), reason)))
        return out

    def fits(self, kind: str, growth: int) -> bool:
        """Return whether our disk would still receive this kind with `growth` more bytes, or fewer."""
        if self.disk is None:
            return True
        limits = self.settings.disk
        after = self.disk.grown(growth)
        would_stop = disk_stops(self._disk_stopped, after, limits)
        return not disk_blocks(kind, after, would_stop, limits)

    def is_crowded(self, growth: int = 0) -> bool:
        """Return whether our disk, with `growth` more bytes, is above the level at which it resumes."""
        if self.disk is None:
            return False
        return disk_stops(stopped=True, disk=self.disk.grown(growth), rules=self.settings.disk)

    def takes(self, record: Record) -> bool:
        """Return whether our role, `want:` or filters select a version that is not outranked here."""
        return selects(self.myself(), record) and not self.is_outranked_for(self.me, record)

    def skipping(self, record: Record) -> Skipping | None:
        """Return the files of a folder that none of our rules takes, if there may be any."""
        return skipping(self.myself(), record)

    def skips_part_of(self, record: Record) -> bool:
        """Return whether our `deliver:` rules exclude a file, or may exclude files of a folder."""
        return skips_part_of(self.myself(), record)

    def has_unconfirmed_expiry(self, record: Record) -> bool:
        """Return whether a version is listed only because no member confirms our clock."""
        has_expired_by_our_clock = 0 < record.expires_at <= self.overdue_until  # 0: it never expires
        return has_expired_by_our_clock and not self.catalog.unlisted(record)

    def copies_for(self, record: Record, *, is_own: bool = False) -> int:
        """Return how many copies a version should have besides its author's. Ours may need urgent ones."""
        if is_batch(record.name):
            return 1  # Only inboxes and the bucket hold it.
        copies = self.settings.copies_of(record.kind)
        return max(copies, self.plan(record.kind).copies) if is_own else copies

    def plan(self, kind: str) -> Plan:
        """Return the plan for spreading our publications of this kind."""
        settings = self.settings
        facts = self._facts
        me = self.myself()  # This clears outdated plans.
        if kind in self._plans:
            return self._plans[kind]
        self._plans[kind] = plan_for(
            settings.strategy,
            kind,
            facts.role,
            ephemeral=facts.ephemeral,
            receive=receivable_kinds(me),
            interval=settings.interval,
            ephemeral_interval=settings.ephemeral_interval,
        )
        return self._plans[kind]

    # --- other members ----------------------------------------------------------------------------

    def on_member_up(self, peer: PeerId, now: float) -> None:
        """Handle a member coming up. A return within the grace period changes no placement."""
        if peer in self._grace_ends:
            del self._grace_ends[peer]
        else:
            self.on_members_changed(now, peer)

    def on_member_down(self, peer: PeerId, left: bool, now: float) -> None:
        """Handle a member going down. One that left cleanly gets a grace period only if it wants games.

        Otherwise each restart of the trainer would make the players copy all games once more.
        """
        member = self.candidate(peer)
        if left and (member is None or member.ephemeral or not _wants_games(member)):
            self.weights.on_member_gone(peer)
            self.on_members_changed(now, peer)
        else:
            self._grace_ends[peer] = now + self._timing.grace

    def on_members_changed(self, now: float, peer: PeerId | None = None) -> None:
        """Invalidate caches, and schedule a rescan of what concerns `peer`, or else of the whole catalog."""
        self._members.clear_cache()
        self._census.clear()
        self._census_alone.clear()
        self.weights.on_metadata_changed()
        if peer is not None and self._is_on_our_disk(peer):
            self.rescans.on_members_changed(now)  # A storage group divides all downloads among its nodes.
        else:
            self.rescans.on_members_changed(now, peer)

    def _is_on_our_disk(self, peer: PeerId) -> bool:
        member = self.candidate(peer)
        return member is not None and member.failure_domain == self.myself().failure_domain

    def is_in_grace_period(self, peer: PeerId) -> bool:
        """Return whether a lost member is within its grace period, so that its copies still count."""
        return peer in self._grace_ends

    def census(self, kind: str) -> Census:
        """Return the census for this kind or catalog set."""
        if kind not in self._census:
            candidates = map(self.candidate, [*self._alive(), *self._grace_ends])
            members = [member for member in candidates if member is not None]
            self._census[kind] = Census(kind, members, self.settings.copies_of(kind))
        return self._census[kind]

    def census_of(self, record: Record, peer: PeerId | None = None) -> Census:
        """Return the census for one version, which takes filters, read rights and its rank into account.

        Pass `peer` in order to judge whether that member wants the version.
        """
        return self._for_version(self.census(record.kind), record, peer)

    def census_without_shared_disk(self, record: Record) -> Census:
        """Like `census_of`, to judge this node as if it had no storage group."""
        kind = record.kind
        if kind not in self._census_alone:
            usual = self.census(kind)
            members = []
            for member in usual.members():
                if member.peer == self.me:
                    members.append(replace(member, storage_group=None))
                else:
                    members.append(member)
            self._census_alone[kind] = Census(usual.kind, members, usual.copies)
        return self._for_version(self._census_alone[kind], record, self.me)

    def census_beyond_keep(self, record: Record) -> Census:
        """Return the census for a version that is too old for all members that have reached their `keep:`.

        A larger limit may still cover it, but not for long. If such a member counted first, the three with
        the largest limits would end up with every old version.
        """
        census = self.census(record.kind).for_version(record)
        return census.of_keepers(census.at_keep_limit)

    def _for_version(self, census: Census, record: Record, peer: PeerId | None = None) -> Census:
        """Narrow a kind's census to one version; with `peer`, in order to judge that member.

        The members that deliver only one author's `best.pth` no longer count as wanting an outranked version.
        One of them may want it all the same, as its author or by another rule. Its metadata does not show
        that, so only its own verdict reflects it.
        """
        census = census.for_version(record)
        if not self.ranking.is_outranked(record):
            return census
        if (
            peer is not None
            and peer in census.releasing_if_outranked
            and not self.is_outranked_for(peer, record)
        ):
            return census
        return census.of_keepers(census.releasing_if_outranked)

    def is_outranked_for(self, peer: PeerId, record: Record) -> bool:
        """Return whether a member delivers other authors' versions of this name instead of this one."""
        if not self.ranking.is_outranked(record):
            return False
        if peer == self.me:
            name = subject_of(record.name)
            return record.origin != self.name and self.settings.delivers_one_author(record.kind, name)
        member = self.candidate(peer)
        return member is not None and record.origin != member.name and record.kind in member.ranked_kinds

    def is_wanted_by(self, peer: PeerId, record: Record) -> bool:
        """Return whether a member's role, `want:` or filters select a version that is not outranked there."""
        member = self.candidate(peer)
        return member is not None and selects(member, record) and not self.is_outranked_for(peer, record)

    # --- timers -----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """End grace periods that are over."""
        expired = [peer for peer, until in self._grace_ends.items() if now >= until]
        for peer in expired:
            del self._grace_ends[peer]
            self.weights.on_member_gone(peer)
            self.on_members_changed(now, peer)
        return []

    def next_wakeup(self) -> float:
        """Return when the next grace period ends."""
        if not self._grace_ends:
            return NEVER
        return min(self._grace_ends.values())


def _with_disk(facts: MemberMetadata, disk: DiskUse | None) -> MemberMetadata:
    if disk is None:
        return replace(facts, disk_used=None, disk_free=None)
    return replace(facts, disk_used=round(disk.share, 2), disk_free=disk.free)


def _wants_games(member: Candidate) -> bool:
    return any(wants_some(member, kind.name) for kind in KINDS.values() if kind.rescues_games)
