"""This node's replication policy: what it wants, which peers it pushes to, and in what order.

The decisions are made by `eligibility`, `wanting` and `weights`. This state machine keeps their inputs:
candidates built from node metadata, one `Census` per kind (cached until any metadata changes), the
requested artifacts, and whether our disk is too full. Its parts describe other members (`members.py`),
choose push targets (`spreading.py`), rank the authors of a name (`ranking.py`), and rescan the catalog after
a change (`rescans.py`).

- This node evaluates its own settings and disk, and advertises the outcome in its metadata. The census reads
  that metadata like any other member's, so all peers reach the same answer.
- Kinds that our role wants are pulled immediately. Artifacts that we were chosen to hold wait until
  membership is stable: a node that has just started sees no peers, and would choose itself for everything.
- A lost member's copies still count for repair during a grace period, because most lost members return.
  After that, `replicas/redundancy/absent_holders.py` decides for each artifact whether it is safe to wait longer.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import PRIORITIES, provider_of
from ringgossip.content.catalog import Catalog
from ringgossip.content.descent import descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.sidecars import subject_of
from ringgossip.events import ReceivingChanged
from ringgossip.filters import with_filters
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member, MemberState
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import NEVER, Choose, Draw, Out, Rescanned, Tell, WantChanged
from ringgossip.protocol.membership.node_metadata import (
    CROWDED,
    DRAINED,
    JOINED,
    LEAVING,
    LIMITS,
    RANKS,
    MemberFacts,
    kinds_of,
)
from ringgossip.protocol.policy.eligibility import (
    CODES,
    YES,
    Candidate,
    No,
    Verdict,
    disk_blocks,
    disk_stops,
    may_receive,
    refusals,
    taken,
)
from ringgossip.protocol.policy.members import Members
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.policy.ranking import RANKED_KINDS, Ranking
from ringgossip.protocol.policy.rescans import Rescans
from ringgossip.protocol.policy.spreading import Spreading
from ringgossip.protocol.policy.wanting import (
    Census,
    Incumbents,
    Wanted,
    by_filter,
    first_match,
    selects,
    wanted_kinds,
    wants_some,
)
from ringgossip.protocol.policy.weights import (
    Lane,
    Weighing,
    lane_of,
    plan_for,
    rank_of,
)
from ringgossip.protocol.settings import ReplicaSettings, RuleSettings
from ringgossip.strategies import Plan

_DISK_STEP = 0.05  # smallest usage change to advertise, so that writes do not cause constant gossip
_UNLATCHED = 90.0  # seconds; the disk is read every 30, and a large file takes a while to delete
_MAX_ASKED = 100_000
OVERDUE = "its lifetime has ended by this node's clock, which no other member confirms"


class Rules:
    """The state machine that applies the replication policy on this node."""

    def __init__(
        self,
        *,
        settings: RuleSettings,
        timing: ReplicaSettings,
        facts: MemberFacts,
        me: PeerId,
        name: str,
        rng: Draw,
        catalog: Catalog,
        flags: PersistedFlags,
        member: Callable[[PeerId], Member | None],
        alive: Callable[[], Sequence[PeerId]],
        held_sequence: Callable[[ArtifactKey], int],
        is_unreadable: Callable[[Record, bool], bool],
        now: float,
        disk: DiskUse | None = None,
        visible: Callable[[ArtifactKey], Record | None] = lambda key: None,
        current: Callable[[Record], Record | None] = lambda newest: newest,
        is_downloading: Callable[[ArtifactKey], bool] = lambda key: True,
        is_spared: Callable[[PeerId, Record], bool] = lambda peer, record: False,
        would_evict: Callable[[Record], bool] = lambda record: False,
        is_needed: Callable[[Record], bool] = lambda record: False,
        incumbents: Callable[[Record], Incumbents] = lambda record: (),
        awaited: Callable[[Record], Sequence[PeerId]] = lambda record: (),
        keys_of: Callable[[PeerId], Iterable[bytes]] = lambda peer: (),
        is_unplaced: Callable[[Record], bool] = lambda record: True,
        may_volunteer: Callable[[Record], Verdict] = lambda record: YES,
        has_room: Callable[[Record], Verdict] = lambda record: YES,
        choose: Choose | None = None,
    ) -> None:
        """`is_unreadable(record, asked)` returns whether a version is unreadable on our shared disk.

        `asked`, whether a user requested the version, determines how soon it counts as unreadable.
        """
        self.settings = settings
        self._timing = timing
        self.me = me
        self.disk = disk
        self._facts = _with_disk(facts, disk)
        self._name = name
        self.catalog = catalog
        self._flags = flags
        self._member = member
        self._alive = alive
        self._held_sequence = held_sequence
        self._visible = visible
        self._current = current
        self._is_downloading = is_downloading  # or waiting to
        self._is_unreadable = is_unreadable
        # Not persisted: a user who raises the limits and restarts the peer expects it to receive again.
        self._disk_stopped = disk_stops(False, disk, settings.disk)
        self._unlatched_until = -NEVER
        self._myself: tuple[object, Candidate] | None = None  # (inputs, cached result) of `myself`
        self._plans: dict[str, Plan] = {}  # cached replication plan per kind; cleared when `myself` changes
        self._asked: dict[ArtifactKey, tuple[int, str]] = {}
        self._gone: dict[PeerId, float] = {}  # lost member -> end of its grace period
        self._members = members = Members(
            member=member,
            certificate=catalog.certificate,
            settings=lambda: self.settings,
            facts=lambda: self._facts,
        )
        self._census: dict[str, Census] = {}
        # Cached censuses, computed as if this node were in no storage group.
        self._alone: dict[str, Census] = {}
        self.weights = Weighing(members.candidate)
        # Whether a chosen holder can skip a version. Decided by `placement`, which knows the copies.
        self._is_spared = is_spared
        # Returns whether `keep:` would evict a version as soon as it arrived (see `keep_rules`).
        self._would_evict = would_evict
        self._is_needed = is_needed  # by `deliver:`, whatever `keep:` says (see `delivery_needs`)
        self._incumbents = incumbents
        self.awaited = (
            awaited  # the absent holders that keep their place (see `replicas/redundancy/absent_holders.py`)
        )
        # These two limit backup copies (see `replicas/redundancy/backup_copies.py`).
        self._may_volunteer = may_volunteer
        self._has_room = has_room
        self._short: dict[ArtifactKey, int] = {}  # under-replicated versions wanted despite `keep:`
        self.bucket_ability = ""  # advertises our access to the bucket; see `bucket/key_holders.py`
        self.limited_kinds: tuple[str, ...] = ()  # see `replicas/removal/keep_rules.py`
        self.is_leaving = False  # during a drain, and for a while after it
        self.is_drained = False  # the same, unless that drain is only a stop
        self.overdue_until = (
            0.0  # Unix seconds by our unconfirmed clock, or 0; see `replicas/history/expiry.py`
        )
        self.ranking = Ranking(catalog, current)
        self._rescans = Rescans(catalog, timing, now, keys_of=keys_of, is_unplaced=is_unplaced)
        spreading = Spreading(self, members=members, member=member, alive=alive, rng=rng, choose=choose)

        # What one part does alone.
        self.candidate = members.candidate
        self.is_inside = members.is_inside
        self.is_outside = members.is_outside
        self.reader_of = members.reader_of
        self.reader = members.reader
        self.read_refusal = members.read_refusal
        self.may_name_bases = members.may_name_bases
        self.limit_of = members.limit_of
        self.compresses = members.compresses
        self.accepts_planes = members.accepts_planes
        self.is_lasting = members.is_lasting
        self.push_targets = spreading.push_targets
        self.refusal_heard = spreading.refusal_heard
        self.partners = spreading.partners
        self.rescan = self._rescans.request
        self.reconsider = self._rescans.add
        self.copies_changed = self._rescans.copies_changed

    # --- this node --------------------------------------------------------------------------------

    def myself(self) -> Candidate:
        """Return this node as a `Candidate`, built from its settings and disk rather than its metadata."""
        state = (self._facts, self.settings, self.disk, self._disk_stopped)
        if self._myself is None or self._myself[0] != state:
            self._myself = state, self._describe_myself()
            self._plans.clear()
        return self._myself[1]

    def _describe_myself(self) -> Candidate:
        facts, settings = self._facts, self.settings
        delivered = {rule.kind for rule in settings.deliver if not rule.is_by_node}
        return Candidate(
            self._name,
            self.me,
            role=facts.role,
            state=settings.state,
            ephemeral=facts.ephemeral,
            training=facts.training,
            priority=self._name in settings.priority_nodes,
            provider=facts.provider or provider_of(self._name),
            storage_group=facts.storage_group,
            disk=self.disk,
            disk_stopped=self._disk_stopped,
            receive=settings.receive,
            want=settings.want,
            filters=settings.want_filters,
            excluded=settings.excluded(self._name),
            zone=facts.zone,
            enrolled=JOINED not in facts.abilities,
            ranks=tuple(kind for kind in RANKED_KINDS if kind in delivered),
        )

    @property
    def zone(self) -> str:
        """The name of this node's zone; empty if it has none."""
        return self._facts.zone

    @property
    def storage_group(self) -> str | None:
        """The name of the disk that this node shares with others, or None."""
        return self._facts.storage_group

    def facts(self) -> MemberFacts:
        """Return the metadata to advertise, including the kinds that we refuse and want."""
        me = self.myself()
        kinds = kinds_of(self._facts.abilities)
        refuses = refusals(me, kinds, self.settings.disk)
        words = {*self.bucket_ability.split(), LEAVING * self.is_leaving, DRAINED * self.is_drained} - {""}
        words |= {RANKS + kind for kind in me.ranks}
        words |= {LIMITS + kind for kind in self.limited_kinds}
        if self.settings.keep and self.is_crowded():
            words.add(CROWDED)
        return replace(
            self._facts,
            state=self.settings.state,
            refuses=tuple((kind, refuses[kind]) for kind in kinds if kind in refuses),
            wants=tuple(kind for kind in KINDS if kind in kinds and kind in wanted_kinds(me)),
            abilities=with_filters(self._facts.abilities | words, me.filters),
        )

    def change_facts(self, facts: MemberFacts) -> None:
        """Update this node's facts, except disk usage. Call `facts()` for the metadata to advertise."""
        # A caller may pass a modified result of `facts`, whose words for `keep:` would then never go.
        abilities = frozenset(word for word in facts.abilities if not word.startswith((LIMITS, CROWDED)))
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
        self.members_changed(now)
        return self._report_changes(before)

    def disk_changed(self, disk: DiskUse | None, now: float) -> Out:
        """Apply a new disk usage reading; return events for kinds that were blocked or unblocked."""
        before = self.facts()
        self.disk = disk
        if now < self._unlatched_until:
            self._disk_stopped = False
        self._update_disk_stopped()
        share, advertised = None if disk is None else disk.share, self._facts.disk_used
        moved = (share is None) != (advertised is None)
        if share is not None and advertised is not None:
            moved = abs(share - advertised) >= _DISK_STEP
        if moved or self.facts().refuses != before.refuses:
            self._facts = _with_disk(self._facts, disk)
        return self._report_changes(before)

    def predecessor_removed(self, now: float) -> None:
        """Let the next readings resume receiving below `stop_percent`, not only at `resume_percent`.

        A clean-up's second copy may have stopped a disk that was between the two, and nothing frees more.
        """
        self._unlatched_until = now + _UNLATCHED

    def _update_disk_stopped(self) -> None:
        self._disk_stopped = disk_stops(self._disk_stopped, self.disk, self.settings.disk)

    def _report_changes(self, before: MemberFacts) -> Out:
        me, out = self.myself(), Out()
        was, is_ = dict(before.refuses), dict(self.facts().refuses)
        for kind in KINDS:
            if was.get(kind) != is_.get(kind):
                verdict = may_receive(me, kind, self.settings.disk)
                reason = verdict.sentence if isinstance(verdict, No) else ""
                out.append(Tell(ReceivingChanged(kind, is_.get(kind, ""), reason)))
        return out

    # --- other members ----------------------------------------------------------------------------

    def member_up(self, peer: PeerId, now: float) -> None:
        """Handle a member coming up. A return within the grace period changes no placement."""
        if self._gone.pop(peer, None) is None:
            self.members_changed(now, peer)

    def member_down(self, peer: PeerId, left: bool, now: float) -> None:
        """Handle a member going down. One that left cleanly gets a grace period only if it wants games.

        Otherwise each restart of the trainer would make the players copy all games once more.
        """
        member = self.candidate(peer)
        is_consumer = member is not None and not member.ephemeral and wants_some(member, "games")
        if left and not is_consumer:
            self.weights.gone(peer)
            self.members_changed(now, peer)
        else:
            self._gone[peer] = now + self._timing.grace

    def members_changed(self, now: float, peer: PeerId | None = None) -> None:
        """Invalidate caches, and schedule a rescan of what concerns `peer`, or else of the whole catalog."""
        self._members.changed()
        self._census.clear()
        self._alone.clear()
        self.weights.metas_changed()
        member = None if peer is None else self.candidate(peer)
        # The nodes of a storage group divide all downloads among themselves.
        shares_disk = member is not None and member.place == self.myself().place
        self._rescans.members_changed(now, None if shares_disk else peer)

    def census(self, kind: str) -> Census:
        """Return the census for this kind or catalog set."""
        census = self._census.get(kind)
        if census is None:
            peers = [*self._alive(), *self._gone]
            members = [found for peer in peers if (found := self.candidate(peer)) is not None]
            census = self._census[kind] = Census(kind, members, self.settings.copies_of(kind))
        return census

    def census_of(self, record: Record) -> Census:
        """Return the census for one version, which takes filters, read rights and its rank into account."""
        return self._for_version(self.census(record.kind), record)

    def census_beyond_keep(self, record: Record) -> Census:
        """Return the census for a version that is too old for all members that have reached their `keep:`.

        A larger limit may still cover it, but not for long. If such a member counted first, the three with
        the largest limits would end up with every old version.
        """
        census = self.census(record.kind).narrowed(record)
        return census.of_keepers(census.limiters)

    def _for_version(self, census: Census, record: Record, peer: PeerId | None = None) -> Census:
        """Narrow a kind's census to one version; with `peer`, in order to judge that member.

        Metadata says only for which kinds a member ranks. If it wants an outranked version all the same, as
        its author or by another rule, the others do not count on that copy.
        """
        census = census.narrowed(record)
        if not self.ranking.is_outranked(record):
            return census
        if peer is not None and peer in census.rankers and not self.is_outranked_for(peer, record):
            return census
        return census.of_keepers(census.rankers)

    def is_outranked_for(self, peer: PeerId, record: Record) -> bool:
        """Return whether a member delivers other authors' versions of this name instead of this one."""
        if not self.ranking.is_outranked(record):
            return False
        if peer == self.me:
            name = subject_of(record.name)
            return record.origin != self._name and self.settings.delivers_one_author(record.kind, name)
        member = self.candidate(peer)
        return member is not None and record.origin != member.name and record.kind in member.ranks

    def is_wanted_by(self, peer: PeerId, record: Record) -> bool:
        """Return whether a member's role, `want:` or filters select a version that is not outranked there."""
        member = self.candidate(peer)
        return member is not None and selects(member, record) and not self.is_outranked_for(peer, record)

    def _census_alone(self, kind: str) -> Census:
        """Return the census as it would be if this node had no storage group."""
        if (census := self._alone.get(kind)) is None:
            usual = self.census(kind)
            members = [
                replace(member, storage_group=None) if member.peer == self.me else member
                for member in usual.members()
            ]
            census = self._alone[kind] = Census(usual.kind, members, usual.copies)
        return census

    def holders(self, record: Record) -> list[Candidate]:
        """Return the members that pull a version without being asked to."""
        census = self.census_of(record)
        return census.holders(record.key.hash, record.origin, self._incumbents(record), self.awaited(record))

    def holders_without_waiting(self, record: Record) -> list[Candidate]:
        """Like `holders`, with the successors of awaited holders."""
        return self.census_of(record).holders(record.key.hash, record.origin, self._incumbents(record))

    def pullers(self, record: Record) -> list[PeerId]:
        """Return the ids of `holders`."""
        return [candidate.peer for candidate in self.holders(record)]

    # --- what we want -----------------------------------------------------------------------

    def ask(self, key: ArtifactKey, sequence: int, priority: str = "normal") -> None:
        """Record a request for this version or a later one; it is wanted until we hold one."""
        before = self._asked.get(key, (0, priority))
        if key not in self._asked and len(self._asked) >= _MAX_ASKED:
            # When the table is full, drop the oldest request, so that new ones still take effect.
            del self._asked[next(iter(self._asked))]
        urgent = max(before[1], priority, key=PRIORITIES.index)
        self._asked[key] = (max(before[0], sequence), urgent)

    def forget(self, key: ArtifactKey) -> None:
        """Drop any request for this artifact."""
        self._asked.pop(key, None)
        self._short.pop(key, None)

    def copies_fall_short(self, record: Record) -> Out:
        """Want this version even though `keep:` evicted it, or would evict it."""
        if self._would_evict(record):
            self._short[record.key] = record.sequence
        return self._flags.forget_eviction(record.key)

    def _is_beyond_keep(self, record: Record) -> bool:
        if self._is_needed(record) or self._renews_our_copy(record):
            return False
        if self._flags.is_evicted(record):
            return True
        if not self.settings.keep or self._short.get(record.key) == record.sequence:
            return False
        return self._held_sequence(record.key) < record.sequence and self._would_evict(record)

    def _renews_our_copy(self, record: Record) -> bool:
        """Return whether a later record has the content of our copy, so that taking it needs no room.

        A replaced player gets a `retention:` rule, and signs its old jobs again without having them. If their
        keepers skipped those records, no node would hold them: they would seem lost, and never be repaired.
        """
        held = self._visible(record.key)
        return held is not None and held.sequence < record.sequence and held.root == record.root

    def asked(self) -> dict[ArtifactKey, tuple[int, str]]:
        """Return the requests as artifact -> (sequence, priority)."""
        return dict(self._asked)

    def is_asked(self, record: Record) -> bool:
        """Return whether this version is wanted because it was requested."""
        if record.key not in self._asked:
            return False
        sequence, _ = self._asked[record.key]
        return record.sequence <= sequence or self._held_sequence(record.key) < sequence

    def is_overdue(self, record: Record) -> bool:
        """Return whether a version is listed only because no member confirms our clock."""
        return 0 < record.expires_at <= self.overdue_until and not self.catalog.unlisted(record)

    def wanting(self, record: Record) -> Wanted | Verdict:
        """Return why we want a version, or why not."""
        asked = self.is_asked(record)
        if not asked and not self.catalog.unlisted(record) and self._is_beyond_keep(record):
            return No("evicted", f"{self._name}: {CODES['evicted']}")
        if not asked and self.is_overdue(record) and self._held_sequence(record.key) < record.sequence:
            return No("expired", f"{self._name}: {OVERDUE}")
        verdict = self.wanting_of(self.me, record, asked)
        if isinstance(verdict, No) and verdict.code == "storage_group" and self._is_unreadable(record, asked):
            if asked:
                return Wanted("asked", f"{self._name} asked for it, and cannot read it on its shared disk")
            census = self._for_version(self._census_alone(record.kind), record, self.me)
            verdict = census.wanting(self.me, record.key.hash, record.origin)
            if isinstance(verdict, Wanted):
                return replace(verdict, sentence=f"{verdict.sentence}, and cannot read it on its shared disk")
        if isinstance(verdict, Wanted) and verdict.why == "holder" and self.is_backup_copy(record):
            return self._may_volunteer(record) and verdict
        if (
            not isinstance(verdict, No)
            or verdict.code != "not_wanted"
            or self.is_outranked_for(self.me, record)
        ):
            return verdict
        # The census knows only the filters that fit in our metadata.
        matched = first_match(self.settings.want_filters, record)
        return verdict if matched is None else by_filter(self._name, matched)

    def awaits(self, record: Record) -> bool:
        """Return whether we want a version, or will once our disk has room and this node is ready.

        The other files of its save wait for it then. A full disk must not let the small ones go ahead.
        """
        verdict = self.wanting(record)
        is_postponed = isinstance(verdict, No) and verdict.code in ("disk", "status")
        return self.takes(record) if is_postponed else bool(verdict)

    def takes(self, record: Record) -> bool:
        """Return whether our role, `want:` or filters select a version that is not outranked here."""
        return selects(self.myself(), record) and not self.is_outranked_for(self.me, record)

    def is_backup_copy(self, record: Record) -> bool:
        """Return whether we would hold a version only for others: no user or rule here wants it."""
        if record.origin == self._name:
            is_wanted = not self.has_offloaded(record)
        elif self.is_outranked_for(self.me, record):
            is_wanted = False  # A folder that needs equal content gets it from the winner.
        else:
            is_wanted = self.takes(record) or self._is_needed(record)
        if is_wanted:
            return False
        return not self._flags.is_pinned(record.key) and not self._flags.was_asked(record.key)

    def has_offloaded(self, record: Record) -> bool:
        """Return whether `offload` has deleted our own file of this version."""
        return record.origin == self._name and record.life.offloaded and self._flags.is_evicted(record)

    def wanting_of(self, peer: PeerId, record: Record, asked: bool = False) -> Wanted | Verdict:
        """Return why a member wants a version, or why not, using only what all peers know."""
        if code := self.catalog.unlisted(record):
            return No(code.value, f"{record.key.text}: {CODES[code]}")
        member = self._member(peer)
        if member is None:
            return No("status", "it is not a known member")
        if member.state is MemberState.LEFT or (peer not in self._gone and not member.is_live):
            what = "has left" if member.state is MemberState.LEFT else "is lost"
            return No("status", f"{member.name} {what}")
        census = self._for_version(self.census(record.kind), record, peer)
        verdict = census.wanting(
            peer, record.key.hash, record.origin, asked, self._incumbents(record), self.awaited(record)
        )
        if isinstance(verdict, Wanted) and verdict.why == "holder" and self._is_spared(peer, record):
            return No("not_wanted", f"{member.name} is ephemeral, and a lasting node holds these games")
        if isinstance(verdict, No) and verdict.code == "not_wanted" and self.is_outranked_for(peer, record):
            winner = self.ranking.leading(record)[0]
            return No("not_wanted", f"the version of {winner.origin} outranks it, so {verdict.sentence}")
        return verdict

    def may_receive(self, record: Record) -> Verdict:
        """Check eligibility against current disk usage, before space is reserved for a version."""
        return may_receive(self.myself(), record.kind, self.settings.disk) and self.has_room_for(record)

    def has_room_for(self, record: Record) -> Verdict:
        """Refuse a backup copy that would take the disk beyond its limits."""
        return self._has_room(record) if self.is_backup_copy(record) else YES

    def fits(self, kind: str, growth: int) -> bool:
        """Return whether our disk would still receive this kind with `growth` more bytes, or fewer."""
        if self.disk is None:
            return True
        limits = self.settings.disk
        after = self.disk.grown(growth)
        return not disk_blocks(kind, after, disk_stops(self._disk_stopped, after, limits), limits)

    def is_crowded(self, growth: int = 0) -> bool:
        """Return whether our disk, with `growth` more bytes, is above the level at which it resumes."""
        return self.disk is not None and disk_stops(True, self.disk.grown(growth), self.settings.disk)

    def wants_now(self, record: Record, now: float) -> bool:
        """Return whether to pull now. A node chosen by hash waits until membership has settled."""
        verdict = self.wanting(record)
        chosen = ("holder",) if self.storage_group is None else ("holder", "role")
        if now < self._rescans.settled_at and getattr(verdict, "why", "") in chosen:
            self.reconsider(record, now)
            return False
        return bool(verdict)

    def lane(self, record: Record, missing: int | None = None) -> Lane:
        """Return a download's lane. Until its manifest shows the `missing` bytes, they are estimated."""
        held = self._visible(record.key)
        if missing is None:
            missing = record.size
            if held is not None and KINDS[record.kind].live and descent(held, record).is_same_file:
                missing = abs(record.size - held.size)
        return lane_of(record.size, missing, has_earlier_version=held is not None)

    def rank(self, record: Record, lane: Lane | None = None) -> int:
        """Return a version's rank in the download queue; lower goes first."""
        is_backup = self._gives_way(record)
        return rank_of(
            record.kind, self.priority_of(record), is_backup=is_backup, lane=lane or self.lane(record)
        )

    def priority_of(self, record: Record) -> str:
        """Return the priority to send with our requests for this version."""
        return "background" if self._gives_way(record) else self._asked_priority(record)

    def _asked_priority(self, record: Record) -> str:
        return self._asked[record.key][1] if record.key in self._asked else "normal"

    def _gives_way(self, record: Record) -> bool:
        """Return whether a download is of a backup copy, and no drain waits for it."""
        return self._asked_priority(record) == "normal" and self.is_backup_copy(record)

    def urgency(self, record: Record, holders: Iterable[PeerId], now: float) -> float:
        """Return a version's drain urgency, rounded so that the age factor rarely changes it."""
        found = self.weights.urgency(record, holders, now)
        return 1.0 if found is None else float(round(found[1].value))

    def plan(self, kind: str) -> Plan:
        """Return the plan for spreading our publications of this kind."""
        settings, facts, me = self.settings, self._facts, self.myself()
        if kind in self._plans:
            return self._plans[kind]
        self._plans[kind] = plan_for(
            settings.strategy,
            kind,
            facts.role,
            ephemeral=facts.ephemeral,
            receive=taken(me),
            interval=settings.interval,
            ephemeral_interval=settings.ephemeral_interval,
        )
        return self._plans[kind]

    def is_remembered(self, peer: PeerId) -> bool:
        """Return whether a lost member is within its grace period, so that its copies still count."""
        return peer in self._gone

    # --- timers -----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """End grace periods that are over, and rescan the next batch of catalog records."""
        expired = [peer for peer, until in self._gone.items() if now >= until]
        for peer in expired:
            del self._gone[peer]
            self.weights.gone(peer)
            self.members_changed(now, peer)
        out = Out()
        for record in self._rescans.take_batch(now):
            if self._visible(record.key) is not None:
                out.append(Rescanned(record))
            if self._needs_no_decision(record):
                continue
            verdict = self.wanting(record)
            out.append(WantChanged(record, bool(verdict), verdict.code if isinstance(verdict, No) else ""))
        return out

    def _needs_no_decision(self, record: Record) -> bool:
        """Return whether a rescan can skip a record, which is far cheaper than finding its holders.

        That is so for a version that we hold for our own use, and for one that we have nothing to do with
        while so many members want it that no backup holder is chosen.
        """
        if self._is_downloading(record.key):
            return False
        if self._current(record) is None:
            return True  # It is lost. `redundancy/lost_versions.py` has it downloaded when a holder returns.
        visible = self._visible(record.key)
        if not self.is_backup_copy(record):
            return visible == record
        if visible is not None or self.is_asked(record) or self.settings.want_filters:
            return False
        return self.storage_group is None and not self.census_of(record).may_need_backups()

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return min(self._rescans.due, *self._gone.values()) if self._gone else self._rescans.due


def _with_disk(facts: MemberFacts, disk: DiskUse | None) -> MemberFacts:
    if disk is None:
        return replace(facts, disk_used=None, disk_free=None)
    return replace(facts, disk_used=round(disk.share, 2), disk_free=disk.free)
