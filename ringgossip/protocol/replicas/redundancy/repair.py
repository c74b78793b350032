"""Get more copies made of the under-replicated versions that this peer holds.

A holder dies, and a model has one copy too few. `Repair` notices that in its next cycle, a periodic scan of
our copies. It sends offers to other peers, and raises an alarm if the shortage lasts.

A node repairs the artifacts that it published. If that author is gone, or no longer has the version, the
living holder with the lowest peer id takes over, so exactly one node is responsible.

Offers normally go to the holders that the placement rules have chosen for a version. Each kind of artifact
has a `Plan`, set by its replication strategy, with three numbers:

- `interval`: the seconds until a version that still lacks copies is offered again.
- `fanout`: how many chosen holders get each of those offers.
- `copies`: how many copies are urgent (write-through). Those are requested as soon as a version is
  published, from any eligible peer. A spot instance needs that, because it may vanish at any moment.

An awaited copy (`absent_holders.py`) is listed as missing, but causes no offer or alarm unless it is urgent.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import islice
from typing import NamedTuple

from ringgossip._base.batch_text import explain_advice
from ringgossip._base.passes import Survey, rest_after
from ringgossip._base.text import names_text
from ringgossip.config.settings import DEFAULT_COPIES
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import (
    CopiesComplete,
    CopiesMissing,
)
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import USUAL_IN_A_SMALL_CLUSTER, Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Emit, Out
from ringgossip.protocol.policy.weights import quality_of, risk_sort_key
from ringgossip.protocol.requests.answers import UnderReplicated
from ringgossip.strategies import Plan

MAX_WORST = 10  # versions that a `Shortage` names
_SLICE = 250  # see `_select_for_cycle`
_MAX_OFFERS_PER_CYCLE = 200
_DEFAULT_INTERVAL = 60.0  # seconds between cycles if no plan has an interval
# The pause between two cycles is 90 to 100 % of the interval, so that peers do not scan in lockstep.
_MIN_PAUSE_SHARE = 0.9
_JITTER_SHARE = 0.1
_ONLY_COPY_TIMEOUT = 600.0  # seconds without another copy until our own artifact degrades the health verdict
# Cycles until a version is offered beyond its chosen holders. An estimate: longer than a restart, shorter
# than an operator's reaction to the alarm.
_WIDEN_ONLY_COPY_AFTER_CYCLES = 0.5  # if ours is the only copy
_WIDEN_AFTER_CYCLES = 2.0  # if there is another
_JUST_FOUND = 0  # in place of an offer's number: the cycle that finds a version makes no offer yet


@dataclass(slots=True, eq=False)
class _Item:
    """A version with too few copies."""

    record: Record
    since: float  # when the shortage began
    copies: int  # not counting ours
    quality: float | None
    tried: dict[PeerId, None] = field(default_factory=dict)  # the peers that got the latest offers
    offered_at: float = -NEVER
    is_awaited: bool = False  # At the last count, all missing copies were on awaited holders.
    awaited_at: float = -NEVER  # when a scan last found that all missing copies are on awaited holders
    copied_at: float = -NEVER  # when another node last had, or confirmed, any version of the artifact

    @property
    def overdue_since(self) -> float:
        """Since when repair should have been making copies."""
        return max(self.since, self.awaited_at)

    def update(self, record: Record, copies: int, now: float) -> None:
        """Store a new count. If `record` is a new version, it inherits how long the shortage has lasted."""
        if self.copies > 0:
            self.copied_at = now  # It had a copy until this count.
        self.copies = copies
        if self.record != record:
            self.record = record
            self.quality = quality_of(record)
            self.tried = {}
            self.offered_at = -NEVER


class Shortage(NamedTuple):
    """A summary of the under-replicated versions."""

    artifacts: int
    oldest: float  # seconds
    worst: list[UnderReplicated]  # the most endangered first


class Repair:
    """The state machine that offers under-replicated versions, and raises copy alarms."""

    def __init__(self, context: Context, *, due_at_backups: Callable[[Record, float], Record]) -> None:
        """`due_at_backups` returns the version that backup holders should have by now, given the newest."""
        self._due_at_backups = due_at_backups
        self._settings = context.settings.replicas
        self._placement = context.placement
        self._copy_counts = context.copy_counts
        self._offering = context.offering
        self._rules = context.rules
        self._versions = context.versions
        self._serving = context.serving
        self._rng = context.rng
        self._items: dict[ArtifactKey, _Item] = {}
        # The same, by kind and number of copies, the least recently counted first. In a small cluster every
        # artifact is an item, and only those with the fewest copies matter.
        self._by_copies: dict[tuple[str, int], dict[ArtifactKey, _Item]] = {}
        self._held_count = context.inventory.count
        self._cycle_versions: list[Record] | None = None  # what this cycle scans; None for all versions
        self._left_for_later_cycles: list[Record] = []  # Each cycle takes `_SLICE` of them.
        self._changed: dict[ArtifactKey, None] = {}  # artifacts whose holders changed since this cycle began
        # With very many items, these two cache the results of `shortage` and `longest_shortage` for a while.
        self._worst_cache = Survey[tuple[list[_Item], float]]()
        self._overdue_since_cache = Survey[float]()
        self._alarmed: dict[str, int] = {}  # kind -> the number of copies that clears the alarm
        self._scan: Iterator[Record] | None = None  # the rest of this cycle; None between cycles
        # Versions with no copy outside their author's zone -> the number of their next offer, from 1.
        self._only_in_zone: dict[Record, int] = {}
        self._only_in_zone_before: dict[Record, int] = {}  # the same for the previous cycle
        self._own_sample_by_kind: dict[str, Record] = {}
        self._scan_at = context.started_at + context.settings.replicas.first_offers

    # --- inputs -----------------------------------------------------------------------------------

    def on_new_current_version(self, record: Record, now: float) -> Out:
        """Count the copies of a new version, and offer it at once if it lacks urgent copies.

        It is our own publication, or an older version that has become current because the newest was lost.
        """
        item = self._recount(record, now)
        if item is None:
            return []
        missing_urgent = self._rules.plan(record.kind).copies - item.copies
        if missing_urgent <= 0:
            return []
        return self._offering.offer(record, missing_urgent, item.tried, insist=True)

    def on_copy_confirmed(self, key: ArtifactKey, now: float) -> Out:
        """Handle a peer's confirmation of a copy."""
        item = self._items.get(key)
        if item is None:
            return []
        item.copied_at = now
        self._recount(item.record, now)
        return self._clear_alarm(item.record.kind)

    def on_offer_declined(self, key: ArtifactKey, peer: PeerId) -> None:
        """Handle a declined offer: the next cycle offers the version again."""
        item = self._items.get(key)
        if item is not None and peer in item.tried:
            item.offered_at = -NEVER

    def stop_tracking(self, key: ArtifactKey) -> None:
        """Stop tracking an artifact that we no longer hold, or that is no longer listed."""
        item = self._items.pop(key, None)
        if item is not None:
            del self._by_copies[key.kind, item.copies][key]

    def on_holders_changed(self, key: ArtifactKey) -> None:
        """Have the next cycle count an artifact, because a holder has dropped it, or has come or gone."""
        self._changed[key] = None

    def _recount(self, record: Record, now: float) -> _Item | None:
        """Count the copies of a version, and start, update or stop tracking it as under-replicated.

        Returns its item; None if it has enough copies, or if this peer is not responsible for it.
        """
        if record.signer == self._rules.me:
            self._own_sample_by_kind[record.kind] = record
        if not self._placement.is_responsible_for(record) or self._has_author_moved_on(record):
            self.stop_tracking(record.key)
            return None
        copies = self._count_copies(record, now)
        if copies >= self._copy_counts.wanted(record):
            self.stop_tracking(record.key)
            return None
        return self._track(record, copies, now)

    def _count_copies(self, record: Record, now: float) -> int:
        """Return how many copies of a version count toward its target."""
        copies = self._copy_counts.count(record)
        due = self._due_at_backups(record, now)
        if due is not record and copies >= self._rules.plan(record.kind).copies:
            # Backup holders get a growing database only in batches, so they often lack its newest version.
            # Once the urgent copies exist, count the older version that they should have by now.
            return self._copy_counts.count(due)
        return copies

    def _track(self, record: Record, copies: int, now: float) -> _Item:
        """Create or update the item of an under-replicated version, and return it."""
        key = record.key
        item = self._items.get(key)
        if item is None:
            item = _Item(record, since=now, copies=copies, quality=quality_of(record), copied_at=now)
            self._items[key] = item
        else:
            del self._by_copies[key.kind, item.copies][key]
            item.update(record, copies, now)
        group = self._by_copies.setdefault((key.kind, copies), {})
        group[key] = item
        item.is_awaited = self._copies_to_make(item) == 0
        if item.is_awaited:
            item.awaited_at = now
        return item

    def _copies_to_make(self, item: _Item) -> int:
        """Return how many copies repair has to make now.

        The copies of awaited holders are not replaced, unless the version then lacks urgent copies.
        """
        record = item.record
        wanted = self._copy_counts.wanted(record)
        urgent = min(wanted, self._rules.plan(record.kind).copies)
        not_awaited = wanted - self._copy_counts.awaited(record)
        wanted_now = max(urgent, not_awaited)
        return max(0, wanted_now - item.copies)

    def _has_author_moved_on(self, record: Record) -> bool:
        """Return whether a growing file's author is alive, and holds this version or a later one.

        We hold version 40 of a database, and its author has replaced that with 41. A version that only
        continues a file is not gossiped to every node, so 40 may still be the newest in our catalog. It would
        look as if the author had dropped the newest version, and we would repair it needlessly.
        """
        is_growing_file = KINDS[record.kind].live
        if not is_growing_file:
            return False
        if record.key in self._placement.fallbacks:
            return False  # Its newest version is known to have no living holder.
        return record.signer in self._placement.live_peers(self._placement.other_holders(record))

    # --- the cycle --------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Count the copies of the next batch of versions; after the last batch, send offers and alarms."""
        if now < self._scan_at:
            return []
        if self._scan is None:
            self._scan = self._begin_cycle()
        for _ in range(self._settings.scan_batch):
            record = next(self._scan, None)
            if record is None:
                return self._end_cycle(now)
            self._recount(record, now)
            if self._offering.outside_receivers(record):  # It needs a copy outside its author's zone.
                self._only_in_zone[record] = self._only_in_zone_before.get(record, _JUST_FOUND)
        self._scan_at = now + self._settings.scan_pause
        return []

    def _begin_cycle(self) -> Iterator[Record]:
        """Select the versions of a new cycle, and return an iterator over them."""
        self._cycle_versions = self._select_for_cycle()
        if self._cycle_versions is None:
            return iter(self._versions.all_visible())
        return iter(self._cycle_versions)

    def _end_cycle(self, now: float) -> Out:
        """Schedule the next cycle, and return the offers and alarms of this one."""
        self._scan = None
        pause = self._cycle_interval() * (_MIN_PAUSE_SHARE + _JITTER_SHARE * self._rng.random())
        self._scan_at = now + pause
        out: Out = []
        # A drain, which hands our data over before a shutdown, sends its own offers.
        if not self._placement.draining:
            out += self._offer_again(now)
        out += self._offer_outside_zone()
        out += self._update_alarms(now)
        return out

    def _select_for_cycle(self) -> list[Record] | None:
        """Select the versions that the next cycle scans; return None for all.

        A cycle scans all if we hold few. Otherwise, to stay cheap, it scans:

        - the next `_SLICE` versions, so that each gets its turn;
        - those with no copy outside their author's zone, and some of the others that lack copies;
        - those whose holders have changed since the last cycle.
        """
        keys = self._changed
        self._changed = {}
        holds_few = rest_after(self._held_count()) == 0
        if holds_few:
            self._left_for_later_cycles = []
            return None
        for record in (
            *self._take_next_slice(),
            *self._only_in_zone_before,
            *self._sample_under_replicated(),
        ):
            keys[record.key] = None
        visible = (self._versions.visible(key) for key in keys)
        return [record for record in visible if record is not None]

    def _take_next_slice(self) -> list[Record]:
        """Return the next `_SLICE` of our versions, and start over once all have had their turn."""
        if not self._left_for_later_cycles:
            self._left_for_later_cycles = self._versions.all_visible()
        records = self._left_for_later_cycles[-_SLICE:]
        del self._left_for_later_cycles[-_SLICE:]
        return records

    def _sample_under_replicated(self) -> list[Record]:
        """Return a bounded number of the versions that lack a copy which the cluster could hold."""
        items: list[_Item] = []
        for kind in self._rules.kinds:
            for group in self._groups_below(kind, self._possible_copies(kind)):
                items += islice(group.values(), _SLICE)  # These were counted longest ago.
                items += islice(reversed(group.values()), _SLICE // 4)  # These have just had a new version.
        return [item.record for item in items]

    def _cycle_interval(self) -> float:
        """Return the seconds between cycles: the shortest interval of our plans."""
        shortest = min(self._rules.plan(kind).interval for kind in self._rules.kinds)
        return shortest if shortest < NEVER else _DEFAULT_INTERVAL

    def _items_of_cycle(self) -> Iterable[_Item]:
        """Return the under-replicated versions among those that this cycle has scanned."""
        if self._cycle_versions is None:
            return self._items.values()
        return [self._items[record.key] for record in self._cycle_versions if record.key in self._items]

    def _offer_again(self, now: float) -> Out:
        """Offer this cycle's under-replicated versions, the most endangered first, each once per interval."""
        out: Out = []
        offered = 0
        for item in _by_risk(self._items_of_cycle(), now):
            plan = self._rules.plan(item.record.kind)
            is_kind_repaired = plan.interval != NEVER
            if offered >= _MAX_OFFERS_PER_CYCLE or not is_kind_repaired:
                continue
            was_just_offered = now < item.offered_at + _MIN_PAUSE_SHARE * plan.interval
            if was_just_offered:
                continue
            missing = self._copies_to_make(item)
            if missing > 0:
                out += self._offer(item, plan, missing, now)
                offered += 1
        return out

    def _offer(self, item: _Item, plan: Plan, missing: int, now: float) -> Out:
        """Offer a version that lacks `missing` copies.

        The offers go to the chosen holders. They go to other peers too (`insist`) if the chosen ones seem
        unreachable, or if urgent copies are missing.
        """
        item.tried.clear()
        item.offered_at = now
        if self._chosen_holders_seem_unreachable(item, plan, now):
            return self._offering.offer(item.record, missing, item.tried, insist=True, linked=True)
        missing_urgent = plan.copies - item.copies
        if missing_urgent > 0:
            return self._offering.offer(item.record, missing_urgent, item.tried, insist=True)
        members_at_keep_limit = self._rules.census(item.record.kind).at_keep_limit
        if members_at_keep_limit:
            # Any further copy of a version beyond `keep:` would be evicted again.
            return self._offering.offer(item.record, missing, item.tried, insist=False)
        return self._offering.offer(item.record, max(1, plan.fanout), item.tried, insist=False)

    def _offer_outside_zone(self) -> Out:
        """Offer the versions that have lacked a copy outside their author's zone for a cycle.

        The chosen holder in another zone usually downloads a version unasked. If it has not, perhaps because
        of its `keep:` limits, it gets an offer. After two offers, any node outside the zone may get the next,
        unless that node is ephemeral.
        """
        offer_numbers = self._only_in_zone
        self._only_in_zone = {}
        due = []
        for record, number in offer_numbers.items():
            if number == _JUST_FOUND:
                offer_numbers[record] = 1  # Its first offer is due in the next cycle.
            elif not self._serving.is_pulled(record.root):
                due.append(record)
        # The least offered first, so that versions that are always declined do not hold up the others.
        due.sort(key=lambda record: offer_numbers[record])
        out: Out = []
        for record in due[:_MAX_OFFERS_PER_CYCLE]:
            out += self._offering.offer_outside(record, insist=offer_numbers[record] > _WIDEN_AFTER_CYCLES)
            offer_numbers[record] += 1
        self._only_in_zone_before = offer_numbers
        return out

    def _chosen_holders_seem_unreachable(self, item: _Item, plan: Plan, now: float) -> bool:
        """Return whether the chosen holders seem unable to download this version.

        Two peers that both cannot accept connections never link. We suspect that if the shortage lasts while
        no peer is downloading. The caller then offers the version to any eligible linked peer, from which the
        chosen holders can download it.
        """
        cycles = _WIDEN_AFTER_CYCLES if item.copies else _WIDEN_ONLY_COPY_AFTER_CYCLES
        timeout = plan.interval * cycles
        # Check every version that we hold. A peer's first download of a database stays with the version that
        # it began with, even if many newer ones are published meanwhile.
        held = self._versions.held_with_claims(item.record.key)
        is_pulled = any(self._serving.is_pulled(version.root) for version in held)
        return now >= item.overdue_since + timeout and not is_pulled

    # --- the alarm -------------------------------------------------------------------------------------

    def _update_alarms(self, now: float) -> Out:
        """Emit `CopiesMissing` once for each kind that has lacked copies for `alarm_after` cycles.

        `CopiesComplete` follows when the shortage is over. A version that has all `_possible_copies` raises
        no alarm, even if its target is higher: the cluster is too small for more.
        """
        out: Out = []
        timeout = self._settings.alarm_after * self._cycle_interval()
        for kind in self._rules.kinds:
            possible = self._possible_copies(kind)
            if kind in self._alarmed:
                self._alarmed[kind] = possible
                out += self._clear_alarm(kind)
                continue
            ages = [now - item.overdue_since for item in self._items_to_repair(kind, possible)]
            if ages and max(ages) >= timeout:
                out.append(Emit(CopiesMissing(kind, len(ages), max(ages))))
                self._alarmed[kind] = possible
        return out

    def problems(self, now: float) -> list[Problem]:
        """Return our artifacts that have no other copy, and the targets that the cluster cannot meet."""
        return self._only_copy_problems(now) + self._cluster_size_problems() + self._zone_problems()

    def _only_copy_problems(self, now: float) -> list[Problem]:
        """Return a problem if artifacts of ours have long had no other copy."""
        alone = self.long_without_other_copy(now)
        if not alone:
            return []
        longest_alone, seconds = alone[0]
        artifact = longest_alone.key.text
        if len(alone) == 1:
            subject = f"{artifact} has"
        else:
            subject = f"{artifact} and {len(alone) - 1} more have"
        text = f"{subject} had no other copy for {seconds / 60:.0f} min although a member could hold one"
        return [problem("no_other_copy", text, explain_advice(artifact))]

    def _cluster_size_problems(self) -> list[Problem]:
        """Return a problem if some kinds should have more copies than the cluster can hold."""
        sample_by_kind: dict[str, Record] = {}
        for (kind, _), group in self._by_copies.items():
            if group:
                last_counted = next(reversed(group.values()))
                sample_by_kind[kind] = last_counted.record
        kinds = [
            kind
            for kind, record in sample_by_kind.items()
            if self._copy_counts.wanted(record) > self._placement.max_copies(kind)
        ]
        if not kinds:
            return []
        text = f"the cluster is too small for the target number of copies of {names_text(sorted(kinds))}"
        bucket = self._placement.bucket
        has_bucket = bool(bucket.newest or bucket.key_holders.ours)  # files, or members with keys
        if has_bucket:
            remedy = "add nodes, or lower `copies`: a bucket counts as one copy of the kinds that it takes"
        else:
            remedy = "add nodes or a bucket, or lower `copies`"
        if all(self._rules.settings.copies_of(kind) == DEFAULT_COPIES for kind in kinds):
            remedy = f"{USUAL_IN_A_SMALL_CLUSTER}; otherwise {remedy}"
        return [problem("cluster_too_small", text, remedy)]

    def _zone_problems(self) -> list[Problem]:
        """Return a problem if some kinds that we publish can get no lasting copy outside our zone."""
        zone = self._rules.zone
        if not zone:
            return []
        kinds = [
            kind
            for kind, record in self._own_sample_by_kind.items()
            if self._rules.census_of(record).has_no_holder_outside(zone)
        ]
        if not kinds:
            return []
        text = f"no lasting node outside zone {zone} can hold this node's {names_text(sorted(kinds))}"
        return [problem("one_zone", text, "add one in another `zone:` to survive the loss of this zone")]

    def shortage_ages(self, now: float) -> list[float]:
        """Return the age of each shortage of copies, except where the cluster is too small for more."""
        ages = []
        for kind in self._rules.kinds:
            for item in self._items_to_repair(kind, self._possible_copies(kind)):
                ages.append(now - item.overdue_since)
        return ages

    def count_under_replicated(self) -> int:
        """Return how many artifacts lack a copy that the cluster could hold, even if a holder is awaited."""
        count = 0
        for kind in self._rules.kinds:
            for group in self._groups_below(kind, self._possible_copies(kind)):
                count += len(group)
        return count

    def longest_shortage(self, now: float) -> float:
        """Return the highest age of `shortage_ages`; 0 if there is none."""

        def earliest_start() -> float:
            ages = self.shortage_ages(now)
            if not ages:
                return NEVER
            return now - max(ages)

        # Cache the start of the shortage, so that its age keeps growing.
        since = self._overdue_since_cache.get(earliest_start, count=self.count_under_replicated(), now=now)
        return max(0.0, now - since)

    def _possible_copies(self, kind: str) -> int:
        """Return how many copies of a kind the cluster could hold besides ours.

        That is at least 1 if any other member is known. With no item to compare it to, it is simply 0.
        """
        if not self._items:
            return 0
        at_least = 1 if self._placement.knows_others() else 0
        return max(at_least, self._placement.max_copies(kind))

    def _groups_below(self, kind: str, target: int) -> list[dict[ArtifactKey, _Item]]:
        """Return the items of a kind that have fewer than `target` copies, grouped by their number."""
        return [
            group
            for (group_kind, copies), group in self._by_copies.items()
            if group_kind == kind and copies < target
        ]

    def _items_to_repair(self, kind: str, target: int) -> Iterator[_Item]:
        """Yield the items of a kind that have fewer than `target` copies, and await no holder."""
        for group in self._groups_below(kind, target):
            for item in group.values():
                if not item.is_awaited and self._copies_to_make(item) > 0:
                    yield item

    def _items_without_copy(self) -> Iterator[_Item]:
        """Yield the items of which we hold the only copy."""
        for kind in self._rules.kinds:
            yield from self._by_copies.get((kind, 0), {}).values()

    def _clear_alarm(self, kind: str) -> Out:
        """End a kind's alarm with `CopiesComplete`, if none of its versions is short any more."""
        if kind not in self._alarmed:
            return []
        if any(self._items_to_repair(kind, self._alarmed[kind])):
            return []
        del self._alarmed[kind]
        return [Emit(CopiesComplete(kind))]

    def long_without_other_copy(self, now: float) -> list[tuple[Record, float]]:
        """Return our own artifacts that have long had no other copy although a member could hold one.

        Each comes with the seconds since it last had one, the longest first.
        """
        our_name = self._rules.myself().name
        alone = []
        for item in self._items_without_copy():
            if now < item.copied_at + _ONLY_COPY_TIMEOUT or item.record.origin != our_name:
                continue
            is_kind_repaired = self._rules.plan(item.record.kind).interval != NEVER
            if is_kind_repaired:
                alone.append(item)
        # The catalog groups artifacts into sets for which the same members are eligible: check one per set.
        set_of = self._rules.catalog.set_of
        sample_by_set = {set_of(item.record): item.record for item in alone}
        copyable_sets = {
            set_ for set_, record in sample_by_set.items() if self._copy_counts.attainable(record)
        }
        copyable = [item for item in alone if set_of(item.record) in copyable_sets]
        copyable.sort(key=lambda item: now - item.copied_at, reverse=True)
        return [(item.record, now - item.copied_at) for item in copyable]

    def under_replicated(self, now: float) -> list[UnderReplicated]:
        """Return the under-replicated versions, the most endangered first."""
        return self._describe(_by_risk(self._items.values(), now), now)

    def shortage(self, now: float) -> Shortage:
        """Return a summary of the under-replicated versions.

        With very many of them, the oldest and the worst come from a cache. Their number is always current.
        """

        def worst_and_earliest_start() -> tuple[list[_Item], float]:
            items = self._items.values()
            earliest_start = min((item.since for item in items), default=now)
            return _by_risk(items, now, MAX_WORST), earliest_start

        cached_worst, since = self._worst_cache.get(worst_and_earliest_start, count=len(self._items), now=now)
        # Refresh the cached list: add versions that have no copy at all, and leave out those since repaired.
        without_copy = islice(self._items_without_copy(), MAX_WORST)
        candidates = dict.fromkeys([*cached_worst, *without_copy])
        still_tracked = (item for item in candidates if self._items.get(item.record.key) is item)
        worst = _by_risk(still_tracked, now, MAX_WORST)
        return Shortage(artifacts=len(self._items), oldest=now - since, worst=self._describe(worst, now))

    def _describe(self, items: Iterable[_Item], now: float) -> list[UnderReplicated]:
        """Return a row of a report for each item."""
        return [
            UnderReplicated(
                artifact=item.record.key.text,
                sequence=item.record.sequence,
                copies=item.copies,
                wanted=self._copy_counts.wanted(item.record),
                quality=item.quality,
                age=now - item.since,
            )
            for item in items
        ]

    def short_since(self, key: ArtifactKey, now: float) -> float:
        """Return since when an artifact has lacked copies; `now` if it is not known to."""
        item = self._items.get(key)
        if item is None:
            return now
        return item.since

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._scan_at


def _by_risk(items: Iterable[_Item], now: float, limit: int | None = None) -> list[_Item]:
    """Sort items, the most endangered first: by fewest copies, highest quality, then longest shortage."""

    def danger(item: _Item) -> tuple[int, float, float]:
        return risk_sort_key(item.copies, item.quality, now - item.since)

    if limit is None:
        return sorted(items, key=danger)
    return nsmallest(limit, items, key=danger)
