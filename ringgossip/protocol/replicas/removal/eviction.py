"""Evict copies that exceed the `keep:` rules, once enough other holders pledge to keep theirs.

With `keep: {newest: 2}`, `step-100` should go when `step-300` arrives. But if all its holders evicted it at
once, each relying on the others, it would be lost. So we first request pledges. A holder checks its file, and
answers on its own link. It refuses if it is leaving, or is evicting that version itself.

Fifteen trainers reach their limits together. `Census.rank_holders` orders the holders of each version, and
each requests pledges only from the first few, its keepers. So twelve evict it at once. Except for games, a
keeper passes such versions on to holders with larger limits, which want them anyway.

`guard.py` decides whether the pledges and the copy's claims allow a removal. This node's own publications are
never evicted. Other removals that need pledges, such as those of `gc`, also go through `release`.

The copy that a holder pledges is the *stand-in* for ours, and may usually be a later version.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import NamedTuple

from ringgossip._base.passes import Survey, Worklist
from ringgossip._base.text import bytes_text, count_text, names_text, quoted
from ringgossip.content.descent import Descent, descent
from ringgossip.content.record import EPOCH, ArtifactKey, Record, unpack_record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import LINK, NEVER, Cause, Effect, NeedLink, Out, RemoveCopy, Send, SendPledges
from ringgossip.protocol.interfaces.retention import GrowthRules
from ringgossip.protocol.replicas.holdings.claims import Claim
from ringgossip.protocol.replicas.holdings.placement import StandIn
from ringgossip.protocol.replicas.holdings.replica_map import entries_of, entry_of, version_of
from ringgossip.protocol.replicas.removal.guard import LACKS_HOLDERS, Guard, Obstacle, obstacle_text
from ringgossip.protocol.replicas.removal.keep_limits import KeepRules
from ringgossip.protocol.replicas.removal.rebalancing import Rebalancing
from ringgossip.protocol.replicas.removal.removal_conditions import Unmet
from ringgossip.wire.messages import Message, Pledged, PledgeWanted

_SHORT_SCAN_DELAY = 2.0  # seconds until the next scan after `keep:` or a pin changed
_TIMEOUT = 10.0  # seconds that holders have to answer
_MAX_PENDING = 200  # evictions waiting for pledges at one time
_MAX_REJUDGED = 200  # copies that had to stay, and that each scan judges again although nothing has changed
_MAX_DIALED = 3  # holders to connect to, if none is linked
_REMEDIES: dict[Obstacle, str] = {
    Unmet.LAST_OUTSIDE: "let a lasting node outside that zone `want:` it, or let it expire with `retention:`",
    Unmet.ONLY_EPHEMERAL: "add a lasting node or a bucket that takes it, or let it expire with `retention:`",
    Claim.UNDELIVERED: "see the problem of that delivery",
    Claim.REVOKED_GAMES: "withdraw them, or raise the limit",
}
# The claims that are reported as a problem. The others end by themselves, or exempt the copy from `keep:`.
_NEEDS_USER = Claim.UNDELIVERED | Claim.REVOKED_GAMES


@dataclass(slots=True, eq=False)
class _PendingEviction:
    """A copy whose eviction is waiting for pledges."""

    removal: RemoveCopy
    until: float
    asked: dict[PeerId, bytes]  # holder -> the entry of the stand-in that we requested it to pledge
    pledged: dict[PeerId, None] = field(default_factory=dict)
    needs_enrolled: bool = False  # One of the pledges must be from an enrolled keeper.
    # If we are a keeper: the holders that rank after us. They pledge only what their own `keep:` covers.
    after_us: frozenset[PeerId] = frozenset()

    @property
    def is_passing_on(self) -> bool:
        """Whether we are a keeper of the version, and try to leave it to holders that rank after us."""
        return bool(self.after_us)


class _Blocked(NamedTuple):
    """Why the last scan could not evict a copy."""

    obstacle: Obstacle
    was_blocked_before: bool  # The scan before that could not evict it either.


@dataclass(slots=True)
class _KeptSize:
    """The size of what we keep of one kind beyond our limit."""

    files: int = 0
    size: int = 0


class Eviction:
    """The state machine that evicts local copies and grants pledges to other peers."""

    def __init__(
        self,
        context: Context,
        *,
        keep: KeepRules,
        guard: Guard,
        rebalancing: Rebalancing,
        growing: GrowthRules,
    ) -> None:
        self._growing = growing
        self._settings = context.settings.replicas
        self._keep = keep
        self._rebalancing = rebalancing
        self._me = context.me
        self._guard = guard
        self._dialing = context.dialing
        self._rules = context.rules
        self._wants = context.wants
        self._demand = context.demand
        self._flags = context.flags
        self._versions = context.versions
        self._placement = context.placement
        self._rng = context.rng
        self._pending: dict[bytes, _PendingEviction] = {}  # evictions that wait for pledges, by version entry
        self._blocked: dict[Record, _Blocked] = {}  # copies that the last scan could not evict
        self._beyond_limit: dict[Record, None] = {}  # the least recently judged first, as in `_blocked`
        self._kept_sizes = Survey[dict[str, _KeptSize]]()  # caches the result of `_add_up_kept`
        self._for_next_scan: dict[Record, None] = {}
        self._to_judge = Worklist[Record]()  # in the running scan
        self._batch_at = NEVER
        self._unanswered: dict[Record, None] = {}  # copies whose keepers have not all pledged in time
        self._no_scan_before = context.started_at
        self._scan_at = context.started_at + self._jittered(self._settings.evict_interval)

    # --- events ---------------------------------------------------------------------------------

    def on_copy_dropped(self, record: Record) -> None:
        """Cancel the pending eviction of a copy that is no longer here."""
        self._pending.pop(entry_of(record), None)
        for table in self._blocked, self._beyond_limit, self._for_next_scan, self._unanswered:
            table.pop(record, None)
        self._rebalancing.on_copy_dropped(record)

    def on_holders_changed(self, key: ArtifactKey) -> None:
        """Have the next scan judge the copies of an artifact again that we could not evict."""
        if not self._beyond_limit and not self._blocked:
            return
        for record in self._versions.claimed_versions(key):
            if record in self._beyond_limit or record in self._blocked:
                self._for_next_scan[record] = None

    def on_member_up(self, peer: PeerId, now: float) -> None:
        """Judge again what we may have kept only in the place of a member that has returned."""
        if self._beyond_limit or self._blocked:
            self._rules.rescan(now, peer)

    def on_disk_measured(self, now: float) -> None:
        """Scan soon if the disk is about to stop receiving, or has stopped."""
        self._rebalancing.on_disk_measured()
        has_reached_keep_limit = bool(self._rules.limited_kinds)
        if has_reached_keep_limit and self._rules.is_crowded():
            self._scan_in_about(_TIMEOUT, now)

    def on_pin_changed(self, now: float) -> None:
        """Schedule an eviction scan soon, because a pin has changed what `keep:` covers."""
        self._scan_in_about(_SHORT_SCAN_DELAY, now)

    def on_keep_reloaded(self, now: float) -> None:
        """Scan after a pause, because the user may be giving other holders a limit too.

        Until we hear of their limits, they rank first for every version, and our requests would bind them.
        Games get their rule on all trainers, so that pause is long enough for a loop over the hosts.
        """
        limits_games = any(KINDS[rule.kind].has_games for rule in self._rules.settings.keep)
        if limits_games:
            pause = self._settings.evict_interval / 2
        else:
            pause = _SHORT_SCAN_DELAY
        self._no_scan_before = now + pause
        self._scan_at = now + pause

    def _scan_in_about(self, seconds: float, now: float) -> None:
        due = max(now + self._jittered(seconds), self._no_scan_before)
        self._scan_at = min(self._scan_at, due)

    def _jittered(self, seconds: float) -> float:
        """Return a random duration between 0.5 and 1.5 times `seconds`."""
        return seconds * (0.5 + self._rng.random())

    # --- requesting pledges ---------------------------------------------------------------------

    def lacks_holders(self, removal: RemoveCopy, now: float) -> bool:
        """Return whether a removal would have too few pledges even if every holder gave one."""
        return self._obstacle_if_pledged(removal, self._stand_ins_to_request(removal), now) in LACKS_HOLDERS

    def _stand_ins_to_request(self, removal: RemoveCopy) -> dict[PeerId, StandIn]:
        """Return the holders whose pledges we would request."""
        stand_ins = self._placement.stand_ins(removal.record, self._guard.needs_exact_version(removal.record))
        if not self._relies_on_keepers(removal):
            return stand_ins
        if removal.cause is Cause.SURPLUS:
            keepers = self._wants.chosen_holder_ids(removal.record)
        else:
            linked = [peer for peer in stand_ins if self._dialing.linked(peer)]
            keepers = self._keepers(removal, linked)
        return {peer: stand_ins[peer] for peer in keepers if peer in stand_ins}

    def _relies_on_keepers(self, removal: RemoveCopy) -> bool:
        """Return whether many holders may remove this version at once: it is outranked, or beyond `keep:`.

        They must not rely on each other, so only its keepers are asked, and their pledges are binding.
        """
        if removal.cause is Cause.SURPLUS:
            return self._is_outranked(removal.record)
        return removal.cause is Cause.KEEP

    def _is_outranked(self, record: Record) -> bool:
        """Return whether some members give up a version, because they prefer other authors' of its name."""
        return bool(self._rules.census_of(record).releasing)

    def _keepers(self, removal: RemoveCopy, holders: Iterable[PeerId]) -> list[PeerId]:
        """Return as few of the holders that rank before us as the guard needs; all if they are too few.

        If those few have failed us once, it is all of them too, so that one silent member blocks nothing.
        """
        before_us = self._ranked_before_us(removal.record, holders)
        if removal.record in self._unanswered or not self._are_enough(removal, before_us):
            return before_us
        # Take the best holders until they are enough.
        keepers: list[PeerId] = []
        for peer in before_us:
            if self._are_enough(removal, keepers):
                break
            keepers.append(peer)
        # Leave out those that add nothing. The first may be the enrolled one, and the last was needed.
        for peer in reversed(keepers[1:-1]):
            others = [keeper for keeper in keepers if keeper != peer]
            if self._are_enough(removal, others):
                keepers.remove(peer)
        return keepers

    def _are_enough(self, removal: RemoveCopy, holders: Iterable[PeerId]) -> bool:
        """Return whether the pledges of these holders would be enough for an eviction by `keep:`."""
        return self._guard.causes.unmet_for_keep(replace(removal, holders=tuple(holders))) is None

    def _ranked_before_us(self, record: Record, holders: Iterable[PeerId]) -> list[PeerId]:
        """Return the holders on which we may rely, the best keeper first.

        The author comes last. It counts as no copy, but may be a model's only holder that is not ephemeral.
        """
        authors = []
        replica_holders = []
        for peer in (*holders, self._me):
            member = self._rules.candidate(peer)
            if member is None:
                continue
            if member.name == record.origin:
                authors.append(member.peer)
            else:
                replica_holders.append(member)

        # A member that has only been offered the version is ranked as if it had it.
        incumbents = [(holder.peer, record.sequence) for holder in replica_holders]
        if not self._guard.needs_exact_version(record):
            incumbents.extend(self._placement.holders_with_sequences(record))

        census = self._rules.census_beyond_keep(record)
        before_us = []
        for holder in census.rank_holders(record.key.hash, record.origin, replica_holders, tuple(incumbents)):
            if holder.peer == self._me:
                break
            before_us.append(holder.peer)
        return before_us + authors

    def _has_enrolled_keeper(self, record: Record, peers: Iterable[PeerId]) -> bool:
        """Return whether one of `peers`, other than the author, stays and is enrolled: no token node."""
        staying = self._placement.staying_members(peers)
        return any(member.enrolled and member.name != record.origin for member in staying)

    def _obstacle_if_pledged(
        self, removal: RemoveCopy, pledged: Iterable[PeerId], now: float
    ) -> Obstacle | None:
        """Return what would still prevent a removal if these peers had pledged; None if nothing."""
        return self._guard.obstacle(replace(removal, holders=tuple(pledged)), now)

    def release(self, removal: RemoveCopy, now: float) -> Out:
        """Take the next step toward removing a copy. The caller may repeat this, as links open.

        Returns the first of these that applies:

        - the removal itself, if the guard allows it now;
        - nothing, if even the pledges of all holders would not be enough;
        - requests for pledges, if the linked holders are enough. `receive` then returns the removal;
        - nothing, if we only tidy up, for `keep:` (`KEEP`) or because a backup copy is needless (`SURPLUS`);
        - requests for links to more holders.
        """
        if not self._guard.obstacle(removal, now):
            return [removal]
        stand_ins = self._stand_ins_to_request(removal)
        if self._obstacle_if_pledged(removal, stand_ins, now):
            return []
        linked = {peer: stand_in for peer, stand_in in stand_ins.items() if self._dialing.linked(peer)}
        if not self._obstacle_if_pledged(removal, linked, now):
            return self._request_pledges(removal, linked, now)
        if removal.cause in (Cause.KEEP, Cause.SURPLUS):
            return []  # No caller waits for these.
        unlinked = [peer for peer in stand_ins if peer not in linked]
        return [NeedLink(peer) for peer in unlinked[:_MAX_DIALED]]

    def _pass_on(self, removal: RemoveCopy, now: float) -> Out:
        """Try to evict a version beyond our limit, by relying on holders whose own limits cover it.

        A small disk keeps two checkpoints, and an archive fifty. Both have reached their limits, so they rank
        alike. Games are not passed on: the trainers with the largest limits would end up with all of them.
        """
        record = removal.record
        if KINDS[record.kind].has_games or entry_of(record) in self._pending:
            return []
        holders = self._placement.stand_ins(record, self._guard.needs_exact_version(record))
        before_us = self._ranked_before_us(record, holders)
        replicas = (peer for peer in holders if peer != record.signer)
        linked = {peer: holders[peer] for peer in replicas if self._dialing.linked(peer)}
        if self._obstacle_if_pledged(removal, linked, now):
            return []
        if self._rules.myself().enrolled and not self._has_enrolled_keeper(record, linked):
            return []
        after_us = frozenset(linked).difference(before_us)
        eviction = _PendingEviction(removal, now + _TIMEOUT, asked={}, after_us=after_us)
        self._pending[entry_of(record)] = eviction
        return self._request_pledges(removal, linked, now)

    def _request_pledges(self, removal: RemoveCopy, stand_ins: dict[PeerId, StandIn], now: float) -> Out:
        """Start or continue an eviction, and request a pledge from each holder not yet asked."""
        entry = entry_of(removal.record)
        eviction = self._pending.get(entry)
        if eviction is None or eviction.removal != removal or now >= eviction.until:
            eviction = _PendingEviction(removal, until=now + _TIMEOUT, asked={})
            self._pending[entry] = eviction
        if removal.cause is Cause.KEEP and self._rules.myself().enrolled:
            eviction.needs_enrolled = self._has_enrolled_keeper(removal.record, stand_ins)
        is_binding = self._needs_binding_pledges(removal)
        out: Out = []
        for peer, stand_in in stand_ins.items():
            if eviction.asked.get(peer) == stand_in.entry:
                continue
            eviction.asked[peer] = stand_in.entry
            request = PledgeWanted(
                stand_in.entry,
                exact=stand_in.is_exact,
                binding=is_binding,
                records=stand_in.records,
                within_keep=peer in eviction.after_us,
            )
            out.append(Send(peer, request, LINK))
        return out

    def _needs_binding_pledges(self, removal: RemoveCopy) -> bool:
        """Return whether holders must promise to keep their copies, and not just confirm that they exist.

        A confirmation is enough to remove a backup copy. A promise would stop a trainer from updating its
        copy of a database in place, so it would fall behind whenever another node drops a backup copy. The
        trainer still cannot remove its copy without collecting new pledges.
        """
        removes_backup_copy = removal.cause in (Cause.SURPLUS, Cause.NO_ROOM)
        return not removes_backup_copy or self._relies_on_keepers(removal)

    def pledge_verified_copy(self, record: Record, now: float) -> bool:
        """Pledge a copy that was just hashed; return False if the pledge must be refused."""
        held = self._versions.staying_version(entry_of(record))
        if held is None:
            return False
        return self._try_pledge(held, is_binding=True, now=now)

    # --- time -----------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Start evicting copies that exceed the rules; abandon evictions that got too few pledges in time."""
        self._abandon_overdue(now)
        out: Out = []
        if now >= self._scan_at:
            out += self._begin_scan(now)
        if self._to_judge and now >= self._batch_at:
            self._batch_at = now + self._settings.scan_pause
            batch_size = max(0, _MAX_PENDING - len(self._pending))
            for record in self._to_judge.take(batch_size):
                out += self._judge(record, now)
        return out

    def _abandon_overdue(self, now: float) -> None:
        for entry, eviction in list(self._pending.items()):
            if now < eviction.until:
                continue
            del self._pending[entry]
            if not eviction.is_passing_on:
                self._unanswered[eviction.removal.record] = None

    def _begin_scan(self, now: float) -> Out:
        """Queue the copies that newly exceed the rules, or whose holders have changed, and a few others."""
        # Jitter: a holder that is evicting a version refuses to pledge it, so scans must not keep coinciding.
        self._scan_at = now + self._jittered(self._settings.evict_interval)
        self._keep.tick(now)
        self._growing.forget_idle(now)
        out = self._keep.persist()
        kept = list(islice(self._beyond_limit, _MAX_REJUDGED))
        if not self._to_judge:  # Otherwise the evictions that are still to come may make enough room.
            soon_freed = self._bytes_kept_for_pledges(now)
            out += self._rebalancing.offer(kept, self._would_relieve, soon_freed)
        self._to_judge.extend(self._keep.take_exceeding())
        self._to_judge.extend(self._for_next_scan)
        self._to_judge.extend(islice(self._blocked, _MAX_REJUDGED))
        self._to_judge.extend(kept)
        self._for_next_scan = {}
        self._batch_at = now
        return out

    def _bytes_kept_for_pledges(self, now: float) -> int:
        """Return the size of the copies whose eviction waits for a pledge of ours to expire."""
        return sum(
            record.size
            for record in self._for_next_scan
            if record not in self._beyond_limit and self._guard.is_pledged(record, now)
        )

    def _would_relieve(self, record: Record, peer: PeerId) -> bool:
        """Return whether we could evict a copy if one more peer held it, and only then."""
        removal = RemoveCopy(record, Cause.KEEP, "")
        with_peer = self._ranked_before_us(record, [*self._guard.other_holders(record), peer])
        without_peer = [keeper for keeper in with_peer if keeper != peer]
        return self._are_enough(removal, with_peer) and not self._are_enough(removal, without_peer)

    def _judge(self, record: Record, now: float) -> Out:
        """Start to evict a copy that exceeds the rules, or note why it stays."""
        was_blocked = record in self._blocked
        self._blocked.pop(record, None)
        self._beyond_limit.pop(record, None)
        reason = self._keep.reason_to_evict(record)
        if not reason:
            return []

        claims_to_report = self._guard.claims(record, now) & _NEEDS_USER
        if claims_to_report:
            first_claim = next(iter(claims_to_report))
            self._blocked[record] = _Blocked(first_claim, was_blocked)
            self._for_next_scan[record] = None
            return []
        if self._growing.keeps_replica(record, now):
            self._for_next_scan[record] = None
            return []  # Without a replica, its next version would come whole.
        if self._rebalancing.keeps_returning(record, now):
            self._beyond_limit[record] = None
            return []  # Other nodes would only bring it back again.

        removal = RemoveCopy(record, Cause.KEEP, reason)
        if self._is_ours_to_keep(removal):
            self._beyond_limit[record] = None
            return self._pass_on(removal, now)
        obstacle = self._obstacle_if_pledged(removal, self._guard.other_holders(record), now)
        if obstacle in LACKS_HOLDERS:
            # Try it all the same: holders of later versions that we do not know may still pledge.
            self._blocked[record] = _Blocked(obstacle, was_blocked)
        else:
            self._for_next_scan[record] = None  # A claim may be in the way, or a keeper may refuse.
        if entry_of(record) in self._pending:
            return []  # The pledges are already requested.
        return self.release(removal, now)

    def _is_ours_to_keep(self, removal: RemoveCopy) -> bool:
        """Return whether we are a keeper of a version that another node with a limit need not hold.

        If every such node has to hold it, `keep:` has no effect, which is worth a warning.
        """
        record = removal.record
        holders = self._placement.stand_ins(record, self._guard.needs_exact_version(record))
        before_us = self._ranked_before_us(record, holders)
        if self._are_enough(removal, before_us):
            return False  # They are its keepers.
        nodes_with_limit = sorted(self._rules.census(record.kind).at_keep_limit)
        possible_holders = dict.fromkeys((*holders, *nodes_with_limit))
        return self._are_enough(removal, possible_holders)

    def is_keeper_beyond_limits(self) -> bool:
        """Return whether this node is a keeper of any version beyond its limits."""
        return bool(self._beyond_limit)

    def notes(self, now: float) -> list[Problem]:
        """Return for each kind how much `keep:` leaves to other nodes, and how much we keep for them."""
        totals = self._kept_sizes.get(self._add_up_kept, count=len(self._beyond_limit), now=now)
        notes = []
        for kind, left_to_others in self._keep.count_left_to_others(now).items():
            kept = totals.get(kind)
            lacks_games = left_to_others > 0 and KINDS[kind].has_games
            if kept is None and not lacks_games:
                continue
            text = f"`keep:` leaves {count_text(left_to_others, 'older file')} of {kind} to other nodes"
            if kept is not None:
                size = bytes_text(kept.size)
                text += f", and this node keeps {kept.files:,} ({size}) beyond its limit for the others"
            notes.append(problem("keep_reached", text, f"`ringgossip wait {quoted(kind)} NAME` fetches one"))
        return notes

    def _add_up_kept(self) -> dict[str, _KeptSize]:
        totals: dict[str, _KeptSize] = {}
        for record in self._beyond_limit:
            total = totals.setdefault(record.kind, _KeptSize())
            total.files += 1
            total.size += record.size
        return totals

    def problems(self) -> list[Problem]:
        """Return a problem for each obstacle that has kept `keep:` from evicting copies in two scans.

        One scan is enough if the only other holders are ephemeral nodes, such as spot instances.
        """
        if not self._rules.settings.keep:
            return []
        by_obstacle: dict[Obstacle, list[Record]] = {}
        for record, blocked in self._blocked.items():
            if blocked.was_blocked_before or blocked.obstacle is Unmet.ONLY_EPHEMERAL:
                by_obstacle.setdefault(blocked.obstacle, []).append(record)
        problems = []
        for obstacle, records in by_obstacle.items():
            names = names_text([record.key.text for record in records])
            text = f"`keep:` cannot evict {names}: {obstacle_text(obstacle)}"
            problems.append(problem("keep_blocked", text, self._remedy(obstacle, records)))
        return problems

    def _remedy(self, obstacle: Obstacle, records: list[Record]) -> str:
        """Return the advice for copies that `obstacle` keeps from being evicted."""
        if obstacle in _REMEDIES:
            return _REMEDIES[obstacle]
        # They have too few other holders.
        advice = "add a node that wants it, "
        if any(self._has_other_replica(record) for record in records[:_MAX_REJUDGED]):
            advice += "lower `copies`, "
        advice += "or let it expire with `retention:`; its author, leaving nodes and the bucket do not count"
        return advice

    def _has_other_replica(self, record: Record) -> bool:
        holders = self._placement.staying_members(self._guard.other_holders(record))
        return any(holder.name != record.origin for holder in holders)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self._rules.settings.keep:
            return NEVER
        deadlines = [eviction.until for eviction in self._pending.values()]
        deadlines.append(self._scan_at)
        if self._to_judge and len(self._pending) < _MAX_PENDING:
            deadlines.append(self._batch_at)
        return min(deadlines)

    # --- messages -----------------------------------------------------------------------------------

    def receive(self, message: Message, sender: PeerId, now: float) -> Out:
        """Handle a request for pledges, or a granted pledge."""
        match message:
            case PledgeWanted():
                return self._answer(message, sender, now)
            case Pledged(granted=True):
                out: Out = []
                for entry in entries_of(message.entries):
                    out += self._receive_pledge(entry, sender, now)
                return out
        return []

    def _answer(self, request: PledgeWanted, sender: PeerId, now: float) -> Out:
        """Grant or refuse a pledge for each requested version.

        A refusal is sent at once. A grant becomes `SendPledges`, so that the I/O layer checks the file first.
        If we lack a version but the request includes its record, we may pledge a later one that has its data.
        """
        their_records = {
            entry: unpack_record(packed)
            for entry, packed in zip(entries_of(request.entries), request.records)
        }
        granted: list[tuple[bytes, Record]] = []
        refused: list[bytes] = []
        for entry in entries_of(request.entries):
            held = self._own_stand_in(entry, request.exact)
            if held is None and entry in their_records:
                held = self._continuation_of(their_records[entry])
            if held is None:
                refused.append(entry)
            elif request.within_keep and self._keep.reason_to_evict(held):
                refused.append(entry)  # A keeper wants to pass it on, but it exceeds our limits too.
            elif self._try_pledge(held, request.binding, now):
                granted.append((entry, held))
            else:
                refused.append(entry)
        out: Out = []
        if granted:
            out.append(SendPledges(sender, tuple(granted), request.binding))
        if refused:
            out.append(Send(sender, Pledged(b"".join(refused), granted=False), LINK))
        return out

    def _own_stand_in(self, entry: bytes, is_exact: bool) -> Record | None:
        """Return the copy that we could pledge for the version that an entry names; None if we have none.

        Without `is_exact`, that is our newest copy, if it is this version or a later state of the same file.
        With `is_exact`, it is this very version, unless we are about to drop it. For a database, our extract
        of it will do too.
        """
        if not is_exact:
            newest = self._placement.held_version(entry)
            if newest is None or _was_recreated_since(newest, entry):
                return None
            return newest
        same_version = self._versions.staying_version(entry)
        if same_version is not None:
            return same_version
        extract = self._placement.own_extract(entry)
        if extract is not None:
            return extract
        return self._version_in_last_whole_save(entry)

    def _version_in_last_whole_save(self, entry: bytes) -> Record | None:
        """Return the overwritten version that an entry names, if the last complete checkpoint needs it.

        Such a version stays (`Placement.is_of_last_whole_save`), so we can pledge it.
        """
        if not self._placement.fallbacks:
            return None
        for previous in self._versions.previous_versions():
            if entry_of(previous) == entry and self._placement.is_of_last_whole_save(previous):
                return previous
        return None

    def _continuation_of(self, theirs: Record) -> Record | None:
        """Return our oldest version that is later than `theirs`, if it has all the data of `theirs`.

        The requester's record, `theirs`, is not verified: a false one can only mislead the requester.
        """
        visible = self._versions.visible(theirs.key)
        kept = list(self._versions.predecessors_of(theirs.key))
        if visible is not None:
            kept.append(visible)
        later = [held for held in kept if held.sequence > theirs.sequence]
        if not later:
            return None
        nearest = min(later, key=lambda held: held.sequence)
        if descent(theirs, nearest) is not Descent.CONTINUES:
            return None
        return nearest

    def _try_pledge(self, held: Record, is_binding: bool, now: float) -> bool:
        """Try to pledge a copy, and return whether that is granted. One that is about to go is refused.

        Without `is_binding` we promise nothing, and only confirm that the copy is here now.
        """
        eviction = self._pending.get(entry_of(held))
        if eviction is not None and eviction.is_passing_on:
            del self._pending[entry_of(held)]  # Others rely on our copy, so we stay its keeper.
        if self._rules.is_leaving or self._is_evicting(held, now) or self._is_offloading(held):
            return False
        if not is_binding:
            return True
        return self._guard.pledge(held, now + self._settings.pledge, now)

    def _is_offloading(self, held: Record) -> bool:
        """Return whether our copy is still the user's file, which `offload` is about to delete.

        That no longer threatens our copy if the deletion is done, or a user has requested the artifact here.
        """
        if not held.attrs.offloaded or not self._versions.is_ours(held):
            return False
        return not self._demand.has_offloaded(held) and not self._flags.was_requested(held.key)

    def _is_evicting(self, held: Record, now: float) -> bool:
        eviction = self._pending.get(entry_of(held))
        return eviction is not None and now < eviction.until

    def _receive_pledge(self, entry: bytes, sender: PeerId, now: float) -> Out:
        """Count a pledge for the evictions that requested it; return the removals that are now allowed."""
        out: Out = []
        for eviction in self._pending.values():
            if eviction.asked.get(sender) != entry or now >= eviction.until:
                continue
            eviction.pledged[sender] = None
            removal = replace(eviction.removal, holders=tuple(eviction.pledged))
            if eviction.needs_enrolled and not self._has_enrolled_keeper(removal.record, removal.holders):
                continue
            if not self._guard.obstacle(removal, now):
                out.append(removal)
        return out


def _was_recreated_since(held: Record, entry: bytes) -> bool:
    """Return whether our database was recreated after the version that an entry names, so may lack its rows.

    In a database's metadata, `EPOCH` is the sequence with which its file began. JSON Lines have text there.
    """
    first_sequence = held.metadata.get(EPOCH)
    if type(first_sequence) is not int:
        return False
    requested_sequence, _root = version_of(entry)
    return requested_sequence < first_sequence


def pledge_answers(effect: SendPledges, intact: Iterable[bool]) -> list[Effect]:
    """Return the messages for `effect`, given whether each of its copies is intact on disk."""
    granted: list[bytes] = []
    refused: list[bytes] = []
    for (entry, _held), is_intact in zip(effect.copies, intact, strict=True):
        if is_intact:
            granted.append(entry)
        else:
            refused.append(entry)
    answers: list[Effect] = []
    if granted:
        answers.append(Send(effect.peer, Pledged(b"".join(granted), granted=True), LINK))
    if refused:
        answers.append(Send(effect.peer, Pledged(b"".join(refused), granted=False), LINK))
    return answers
