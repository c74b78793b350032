"""Get more copies made of the under-replicated versions that this peer holds.

A holder dies, and a model has one copy too few. `Repair` notices that in its next *cycle*, a periodic scan of
our copies. It sends *offers*, which invite peers to download the version, and raises an alarm if the shortage
lasts. `Pushes` only reports whether a new version has reached its first recipients.

A node repairs the artifacts that it published. If that *author* is gone, or no longer has the version, the
living holder with the lowest peer id takes over, so exactly one node is responsible.

Offers normally go to the *chosen holders*: the nodes that the placement rules select for a version. Each kind
of artifact has a *plan*, set by its replication strategy, with three numbers:

- `interval`: the seconds until a version that still lacks copies is offered again.
- `fanout`: how many chosen holders get each of those offers.
- `copies`: how many copies are *urgent* (write-through). Those are requested as soon as a version is
  published, from any eligible peer. A spot instance needs that, because it may vanish at any moment.

An *awaited* holder is offline, but expected back (`absent_holders.py`). Its copy is listed as missing, but causes
no offer and no alarm unless it is urgent.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import islice
from typing import NamedTuple

from ringgossip._base.passes import Survey, rest_after
from ringgossip._base.text import names_text, quoted
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import (
    CopiesComplete,
    CopiesMissing,
    DataSyncCompleted,
    DataSyncFailed,
    DataSyncStarted,
)
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out, Tell
from ringgossip.protocol.policy.weights import endangerment, quality_of
from ringgossip.protocol.requests.answers import Short, config_key
from ringgossip.strategies import Plan

# --- repair -----------------------------------------------------------------------------------

MAX_WORST = 10  # versions that a `Shortage` names
_SLICE = 250  # see `_select_for_cycle`
_MAX_OFFERS_PER_CYCLE = 200
_ONLY_HERE = 600.0  # seconds without another copy until our own artifact degrades the health verdict
# Cycles until a version is offered beyond its chosen holders. An estimate: longer than a restart, shorter
# than an operator's reaction to the alarm.
_OUT_OF_REACH_ALONE = 0.5  # if ours is the only copy
_OUT_OF_REACH = 2.0  # if there is another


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


class Shortage(NamedTuple):
    """A summary of the under-replicated versions."""

    artifacts: int
    oldest: float  # seconds
    worst: list[Short]  # the most endangered first


class Repair:
    """The state machine that offers under-replicated versions, and raises copy alarms."""

    def __init__(self, context: Context, *, due_at_backups: Callable[[Record, float], Record]) -> None:
        """`due_at_backups` returns the version that backup holders should have by now, given the newest.

        A *backup holder* has no use for an artifact, and keeps it only so that there are enough copies.
        """
        self._due_at_backups = due_at_backups
        self._settings = context.settings.replicas
        self._placement = context.placement
        self._rules = context.rules
        self._versions = context.versions
        self._serving = context.serving
        self._rng = context.rng
        self._items: dict[ArtifactKey, _Item] = {}
        # The same, by kind and number of copies, the least recently counted first. In a small cluster every
        # artifact is an item, and only those with the fewest copies matter.
        self._by_copies: dict[tuple[str, int], dict[ArtifactKey, _Item]] = {}
        self._held_count = context.inventory.count
        self._covered: list[Record] | None = None  # the versions that this cycle scans; None for all
        self._uncovered: list[Record] = []  # the versions that later cycles will scan, `_SLICE` at a time
        self._changed: dict[ArtifactKey, None] = {}  # those whose holders changed since this cycle began
        # With very many items, these two cache the results of `shortage` and `longest_shortage` for a while.
        self._worst = Survey[tuple[list[_Item], float]]()
        self._overdue = Survey[float]()
        self._alarmed: dict[str, int] = {}  # kind -> the number of copies that clears the alarm
        self._scan: Iterator[Record] | None = None
        # Versions with no copy outside their author's zone -> 0 in the first cycle, then 1 + offers made.
        self._confined: dict[Record, int] = {}
        self._confined_before: dict[Record, int] = {}  # the same for the previous cycle
        self._ours: dict[str, Record] = {}  # kind -> one of our own versions
        self._scan_at = context.started_at + context.settings.replicas.first_offers

    # --- inputs -----------------------------------------------------------------------------------

    def published(self, record: Record, now: float) -> Out:
        """Count the copies of a new version, and offer it at once if it lacks urgent copies.

        It is our own publication, or an older version that has become current because the newest was lost.
        """
        item = self._recount(record, now)
        if item is None:
            return []
        missing = self._rules.plan(record.kind).copies - item.copies
        return self._placement.offer(record, missing, item.tried, insist=True) if missing > 0 else []

    def copied(self, key: ArtifactKey, now: float) -> Out:
        """Handle a peer's confirmation of a copy."""
        item = self._items.get(key)
        if item is None:
            return []
        item.copied_at = now
        self._recount(item.record, now)
        return self._clear_alarm(item.record.kind)

    def refused(self, key: ArtifactKey, peer: PeerId) -> None:
        """Handle a declined offer: the next cycle offers the version again."""
        item = self._items.get(key)
        if item is not None and peer in item.tried:
            item.offered_at = -NEVER

    def gone(self, key: ArtifactKey) -> None:
        """Stop tracking an artifact that we no longer hold, or that is no longer listed."""
        if (item := self._items.pop(key, None)) is not None:
            del self._by_copies[key.kind, item.copies][key]

    def holders_changed(self, key: ArtifactKey) -> None:
        """Have the next cycle count an artifact, because a holder has dropped it, or has come or gone."""
        self._changed[key] = None

    def _recount(self, record: Record, now: float) -> _Item | None:
        """Count the copies of a version, and start, update or stop tracking it as under-replicated.

        Returns its item; None if it has enough copies, or if this peer is not responsible for it.
        """
        placement, key = self._placement, record.key
        if record.signer == self._rules.me:
            self._ours[record.kind] = record
        item = self._items.get(key)
        if not placement.is_responsible_for(record) or self._has_author_moved_on(record):
            self.gone(key)
            return None
        copies = placement.copies(record)
        due = self._due_at_backups(record, now)
        if due is not record and copies >= self._rules.plan(record.kind).copies:
            # Backup holders get a growing database only in batches, so they often lack its newest version.
            # Once the urgent copies exist, count the older version that they should have by now.
            copies = placement.copies(due)
        if copies >= placement.wanted(record):
            self.gone(key)
            return None
        if item is not None:
            if item.copies:
                item.copied_at = now
            del self._by_copies[key.kind, item.copies][key]
            item.copies = copies
        if item is None:
            item = self._items[key] = _Item(record, now, copies, quality_of(record), copied_at=now)
        elif item.record != record:
            # A new version of an under-replicated artifact inherits how long that has lasted.
            item.record, item.quality = record, quality_of(record)
            item.tried, item.offered_at = {}, -NEVER
        self._by_copies.setdefault((key.kind, copies), {})[key] = item
        item.is_awaited = not self._copies_to_make(item)
        if item.is_awaited:
            item.awaited_at = now
        return item

    def _copies_to_make(self, item: _Item) -> int:
        """Return how many copies repair has to make now.

        The copies of awaited holders are not replaced, unless the version then lacks urgent copies.
        """
        record, placement = item.record, self._placement
        wanted = placement.wanted(record)
        urgent = min(wanted, self._rules.plan(record.kind).copies)
        return max(0, max(urgent, wanted - placement.awaited_copies(record)) - item.copies)

    def _has_author_moved_on(self, record: Record) -> bool:
        """Return whether a growing file's author is alive, and holds this version or a later one.

        We hold version 40 of a database, and its author has replaced that with 41. A version that only
        continues a file is not gossiped to every node, so 40 may still be the newest in our catalog. It would
        look as if the author had dropped the newest version, and we would repair it needlessly.
        """
        is_growing_file = KINDS[record.kind].live
        # An artifact is in `fallbacks` if its newest version is known to have no living holder.
        if not is_growing_file or record.key in self._placement.fallbacks:
            return False
        return record.signer in self._placement.living(self._placement.confirmed(record))

    # --- the cycle --------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Count the copies of the next batch of versions; after the last batch, send offers and alarms."""
        if now < self._scan_at:
            return []
        if self._scan is None:
            self._covered = self._select_for_cycle()
            self._scan = iter(self._versions.all_visible() if self._covered is None else self._covered)
        for _ in range(self._settings.scan_batch):
            record = next(self._scan, None)
            if record is None:
                # Jitter, so that peers that started together do not scan in lockstep.
                self._scan, self._scan_at = None, now + self._interval() * (0.9 + 0.1 * self._rng.random())
                # A drain, which hands our data over before a shutdown, sends its own offers.
                again = [] if self._placement.draining else self._offer_again(now)
                return again + self._offer_outside() + self._alarm(now)
            self._recount(record, now)
            if self._placement.outside_receivers(record):
                self._confined[record] = self._confined_before.get(record, 0)
        self._scan_at = now + self._settings.scan_pause
        return []

    def _select_for_cycle(self) -> list[Record] | None:
        """Select the versions that the next cycle scans; return None for all.

        A cycle scans all if we hold few. Otherwise, to stay cheap, it scans:

        - the next `_SLICE` versions, so that each gets its turn;
        - those with no copy outside their author's zone, and some of the others that lack copies;
        - those whose holders have changed since the last cycle.
        """
        changed, self._changed = self._changed, {}
        if not rest_after(self._held_count()):
            self._uncovered = []
            return None
        self._uncovered = self._uncovered or self._versions.all_visible()
        records = [*self._uncovered[-_SLICE:], *self._confined_before]
        del self._uncovered[-_SLICE:]
        for kind in KINDS:
            for group in self._groups_below(kind, self._expected(kind)):
                # Take from both ends: the first items were counted longest ago, and the last ones have
                # just had a new version.
                items = (*islice(group.values(), _SLICE), *islice(reversed(group.values()), _SLICE // 4))
                records += (item.record for item in items)
        keys = changed | dict.fromkeys(record.key for record in records)
        return list(filter(None, map(self._versions.visible, keys)))

    def _interval(self) -> float:
        """Return the shortest cycle of our plans, or 60 s if no plan has one."""
        least = min(self._rules.plan(kind).interval for kind in KINDS)
        return least if least < NEVER else 60.0

    def _offer_again(self, now: float) -> Out:
        """Offer this cycle's under-replicated versions, the most endangered first, each once per interval.

        The offers go to the chosen holders. They go to other peers too (`insist`) if the chosen ones seem
        unreachable, or if urgent copies are missing.
        """
        out: Out = []
        offered = 0
        keys = self._items if self._covered is None else (record.key for record in self._covered)
        for item in _in_order(filter(None, map(self._items.get, keys)), now):
            plan = self._rules.plan(item.record.kind)
            if offered >= _MAX_OFFERS_PER_CYCLE or plan.interval == NEVER:
                continue
            if now < item.offered_at + 0.9 * plan.interval or not (missing := self._copies_to_make(item)):
                continue
            offered += 1
            item.tried.clear()
            item.offered_at = now
            urgent = plan.copies - item.copies
            if self._out_of_reach(item, plan, now):
                out += self._placement.offer(item.record, missing, item.tried, insist=True, linked=True)
            elif urgent > 0:
                out += self._placement.offer(item.record, urgent, item.tried, insist=True)
            elif self._rules.census(item.record.kind).limiters:
                # Any further copy of a version beyond `keep:` would be evicted again.
                out += self._placement.offer(item.record, missing, item.tried, insist=False)
            else:
                out += self._placement.offer(item.record, max(1, plan.fanout), item.tried, insist=False)
        return out

    def _offer_outside(self) -> Out:
        """Offer the versions that have lacked a copy outside their author's zone for a cycle.

        A *zone* is a group of nodes that may fail together. The chosen holder in another zone usually
        downloads a version unasked. If it has not, perhaps because of its `keep:` limits, it gets an offer.
        After two offers, any node outside the zone may get the next, unless that node is ephemeral.
        """
        confined, self._confined = self._confined, {}
        idle = (record for record, cycles in confined.items() if cycles)
        idle = (record for record in idle if not self._serving.is_pulled(record.root))
        out: Out = []
        # The least offered first, so that versions that are always declined do not hold up the others.
        for record in sorted(idle, key=confined.__getitem__)[:_MAX_OFFERS_PER_CYCLE]:
            out += self._placement.offer_outside(record, insist=confined[record] > _OUT_OF_REACH)
            confined[record] += 1
        self._confined_before = {record: max(1, cycles) for record, cycles in confined.items()}
        return out

    def _out_of_reach(self, item: _Item, plan: Plan, now: float) -> bool:
        """Return whether the chosen holders seem unable to download this version.

        Two peers that both cannot accept connections never link. We suspect that if the shortage lasts while
        no peer is downloading. The caller then offers the version to any eligible linked peer, from which the
        chosen holders can download it.
        """
        timeout = plan.interval * (_OUT_OF_REACH if item.copies else _OUT_OF_REACH_ALONE)
        # Check every version that we hold. A peer's first download of a database stays with the version that
        # it began with, even if many newer ones are published meanwhile.
        held = self._versions.claims(item.record.key)
        is_pulled = any(self._serving.is_pulled(version.root) for version in held)
        return now >= item.overdue_since + timeout and not is_pulled

    # --- the alarm -------------------------------------------------------------------------------------

    def _alarm(self, now: float) -> Out:
        """Emit `CopiesMissing` once for each kind that has lacked copies for `alarm_after` cycles.

        `CopiesComplete` follows when the shortage is over. A version with `_expected` copies raises no alarm,
        even if its target is higher: the cluster is too small for more.
        """
        out: Out = []
        timeout = self._settings.alarm_after * self._interval()
        for kind in KINDS:
            expected = self._expected(kind)
            if kind in self._alarmed:
                self._alarmed[kind] = expected
                out += self._clear_alarm(kind)
                continue
            ages = [now - item.overdue_since for item in self._short(kind, expected)]
            if ages and max(ages) >= timeout:
                out.append(Tell(CopiesMissing(kind, len(ages), max(ages))))
                self._alarmed[kind] = expected
        return out

    def problems(self, now: float) -> list[Problem]:
        """Return our artifacts that have no other copy, and the targets that the cluster cannot meet."""
        found = []
        if alone := self.only_here(now):
            longest_alone, seconds = alone[0]
            artifact = longest_alone.key.text
            what = f"{artifact} and {len(alone) - 1} more have" if alone[1:] else f"{artifact} has"
            text = f"{what} had no other copy for {seconds / 60:.0f} min although a member could hold one"
            found.append(
                problem("no_other_copy", text, f"`ringgossip explain {quoted(artifact)} NODE` says why")
            )
        samples = {
            kind: next(reversed(group.values())).record
            for (kind, _), group in self._by_copies.items()
            if group
        }
        wanted = self._placement.wanted
        if kinds := [kind for kind, one in samples.items() if wanted(one) > self._placement.max_copies(kind)]:
            text = f"the cluster is too small for the target number of copies of {names_text(sorted(kinds))}"
            remedy, bucket = "add nodes or a bucket, or lower `copies`", self._placement.bucket
            has_bucket = bool(bucket.newest or bucket.key_holders.ours)  # files, or members with keys
            if has_bucket:
                remedy = (
                    "add nodes, or lower `copies`: a bucket counts as one copy of the kinds that it takes"
                )
            found.append(problem("cluster_too_small", text, remedy))
        zone, census_of = self._rules.zone, self._rules.census_of
        if kinds := [kind for kind, one in self._ours.items() if zone and census_of(one).is_confined(zone)]:
            text = f"no lasting node outside zone {zone} can hold this node's {names_text(sorted(kinds))}"
            found.append(
                problem("one_zone", text, "add one in another `zone:` to survive the loss of this zone")
            )
        return found

    def missing_copies(self, now: float) -> list[float]:
        """Return the age of each shortage of copies, except where the cluster is too small for more."""
        return [
            now - item.overdue_since for kind in KINDS for item in self._short(kind, self._expected(kind))
        ]

    def count_short(self) -> int:
        """Return how many artifacts lack a copy that the cluster could hold, even if a holder is awaited."""
        return sum(len(group) for kind in KINDS for group in self._groups_below(kind, self._expected(kind)))

    def longest_shortage(self, now: float) -> float:
        """Return the highest age of `missing_copies`; 0 if there is none."""
        # Cache the start of the shortage, so that its age keeps growing. Without one, the start is `NEVER`.
        since = self._overdue.get(
            lambda: now - max(self.missing_copies(now), default=-NEVER), count=self.count_short(), now=now
        )
        return max(0.0, now - since)

    def _expected(self, kind: str) -> int:
        """Return how many copies of a kind the cluster could hold besides ours.

        That is at least 1 if any other member is known. With no item to compare it to, it is simply 0.
        """
        return (
            max(int(self._placement.knows_others()), self._placement.max_copies(kind)) if self._items else 0
        )

    def _groups_below(self, kind: str, expected: int) -> list[dict[ArtifactKey, _Item]]:
        """Return the items of a kind that have fewer than `expected` copies, grouped by their number."""
        return [group for (of, copies), group in self._by_copies.items() if of == kind and copies < expected]

    def _short(self, kind: str, expected: int) -> Iterator[_Item]:
        """Yield the items of a kind that have fewer than `expected` copies, and await no holder."""
        for group in self._groups_below(kind, expected):
            yield from (item for item in group.values() if not item.is_awaited and self._copies_to_make(item))

    def _clear_alarm(self, kind: str) -> Out:
        """End a kind's alarm with `CopiesComplete`, if none of its versions is short any more."""
        if kind not in self._alarmed or any(self._short(kind, self._alarmed[kind])):
            return []
        del self._alarmed[kind]
        return [Tell(CopiesComplete(kind))]

    def only_here(self, now: float) -> list[tuple[Record, float]]:
        """Return our own artifacts that have long had no other copy although a member could hold one.

        Each comes with the seconds since it last had one, the longest first.
        """
        name = self._rules.myself().name
        found = [
            (item.record, now - item.copied_at)
            for kind in KINDS
            for item in self._by_copies.get((kind, 0), {}).values()
            if now >= item.copied_at + _ONLY_HERE
            and item.record.origin == name
            and self._rules.plan(item.record.kind).interval != NEVER
        ]
        # The catalog groups artifacts into sets for which the same members are eligible: check one per set.
        set_of = self._rules.catalog.set_of
        samples = {set_of(record): record for record, _ in found}
        possible = {set_: self._placement.attainable(record) for set_, record in samples.items()}
        return sorted((one for one in found if possible[set_of(one[0])]), key=lambda one: -one[1])

    def below(self, now: float) -> list[Short]:
        """Return the under-replicated versions, the most endangered first."""
        return self._describe(_in_order(self._items.values(), now), now)

    def shortage(self, now: float) -> Shortage:
        """Return a summary of the under-replicated versions.

        With very many of them, the oldest and the worst come from a cache. Their number is always current.
        """

        def survey() -> tuple[list[_Item], float]:
            items = self._items.values()
            return _in_order(items, now, MAX_WORST), min((item.since for item in items), default=now)

        worst, since = self._worst.get(survey, count=len(self._items), now=now)
        # Refresh the cached list: add versions that have no copy at all, and leave out those since repaired.
        uncopied = (item for kind in KINDS for item in self._by_copies.get((kind, 0), {}).values())
        candidates = dict.fromkeys([*worst, *islice(uncopied, MAX_WORST)])
        current = (item for item in candidates if self._items.get(item.record.key) is item)
        return Shortage(
            len(self._items), now - since, self._describe(_in_order(current, now, MAX_WORST), now)
        )

    def _describe(self, items: Iterable[_Item], now: float) -> list[Short]:
        return [
            Short(
                item.record.key.text,
                item.record.sequence,
                item.copies,
                self._placement.wanted(item.record),
                item.quality,
                now - item.since,
            )
            for item in items
        ]

    def short_since(self, key: ArtifactKey, now: float) -> float:
        """Return since when an artifact has lacked copies; `now` if it is not known to."""
        return self._items[key].since if key in self._items else now

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._scan_at


def _in_order(items: Iterable[_Item], now: float, limit: int | None = None) -> list[_Item]:
    """Sort items, the most endangered first: by fewest copies, highest quality, then longest shortage."""

    def danger(item: _Item) -> tuple[int, float, float]:
        return endangerment(item.copies, item.quality, now - item.since)

    return sorted(items, key=danger) if limit is None else nsmallest(limit, items, key=danger)


# --- pushes -----------------------------------------------------------------------------------
# Track the initial push of each new version, to emit the `DataSync*` events of the legacy sync daemon.
#
# A new version is first announced to a few target peers, which counts as one sync. It completes when every
# target has confirmed a copy of this or a later version, and fails if one has not within the sync timeout.
# The first copy of a large database takes longer, so the timeout starts again while that makes progress.

_MAX_PUSHES = 10_000


@dataclass(slots=True)
class _Push:
    record: Record
    plan: str
    targets: tuple[str, ...]
    missing: dict[str, None]  # the targets that have not confirmed a copy yet
    began: float
    fails_at: float

    def common(self, node: str) -> tuple[str, str, tuple[str, ...], str, str, str]:
        """Return the leading fields that all events of this push share."""
        metadata = self.record.metadata
        board, players = metadata.get("board_type"), metadata.get("num_players")
        return self.plan, self.record.kind, self.targets, node, node, config_key(board, players)


class Pushes:
    """The state machine that emits the events of pushes. A newer version replaces an older one's push."""

    def __init__(
        self,
        node: str,
        timeout: float,
        is_receiving: Callable[[str, ArtifactKey, float], bool] = lambda node, key, since: False,
    ) -> None:
        """`is_receiving` returns whether a node's download of an artifact has advanced since a time."""
        self._is_receiving = is_receiving
        self._node = node
        self._timeout = timeout
        self._pushes: dict[bytes, _Push] = {}  # key hash -> push, the earliest `fails_at` first

    def began(self, record: Record, plan: str, targets: Sequence[str], now: float) -> Out:
        """Start tracking the push of one of our versions to `targets`."""
        self._pushes.pop(record.key.hash, None)
        if not targets or len(self._pushes) >= _MAX_PUSHES:
            return []
        push = _Push(record, plan, tuple(targets), dict.fromkeys(targets), now, now + self._timeout)
        self._pushes[record.key.hash] = push
        return [Tell(DataSyncStarted(*push.common(self._node)))]

    def cancel(self, record: Record) -> None:
        """Stop tracking the push of a version, if there is one, as when a newer version replaces it."""
        push = self._pushes.get(record.key.hash)
        if push is not None and push.record == record:
            del self._pushes[record.key.hash]

    def confirmed(self, key_hash: bytes, sequence: int, holder: str, now: float) -> Out:
        """Handle a node's confirmation of a verified copy."""
        push = self._pushes.get(key_hash)
        if push is None or sequence < push.record.sequence:
            return []
        push.missing.pop(holder, None)
        if push.missing:
            return []
        del self._pushes[key_hash]
        count = len(push.targets)
        target = push.targets[0] if count == 1 else ""
        seconds, byte_count = now - push.began, count * push.record.size
        return [Tell(DataSyncCompleted(*push.common(self._node), target, seconds, count, byte_count))]

    def wake(self, now: float) -> Out:
        """Report timed-out pushes as failed. Repair keeps offering those versions regardless."""
        out: Out = []
        while self._pushes and now >= self.next_wakeup():
            push = self._pushes.pop(next(iter(self._pushes)))
            if any(
                self._is_receiving(node, push.record.key, now - self._timeout / 2) for node in push.missing
            ):
                push.fails_at = now + self._timeout
                self._pushes[push.record.key.hash] = push
                continue
            done = len(push.targets) - len(push.missing)
            error = f"{push.record.key.text}: {', '.join(push.missing)} did not confirm a copy in time"
            seconds, byte_count = now - push.began, done * push.record.size
            first = next(iter(push.missing))
            failed = DataSyncFailed(*push.common(self._node), first, seconds, done, byte_count, error)
            out.append(Tell(failed))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return next(iter(self._pushes.values())).fails_at if self._pushes else NEVER
