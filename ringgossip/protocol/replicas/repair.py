"""Make more copies of what this peer holds: repair, drain, and tracking of a strategy's initial pushes."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from ringgossip._base.text import names_text
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import (
    CopiesComplete,
    CopiesMissing,
    DataSyncCompleted,
    DataSyncFailed,
    DataSyncStarted,
    DrainCompleted,
)
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.problems import Problem, problem
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, DrainAnswered, Out, Tell
from ringgossip.protocol.policy.weights import endangerment
from ringgossip.protocol.replicas.earlier import EarlierVersions
from ringgossip.protocol.replicas.handover import Handover
from ringgossip.protocol.requests.answers import DrainReport, Short, config_key
from ringgossip.strategies import Plan

# --- repair -----------------------------------------------------------------------------------
# A new version is offered immediately to the peers that `rules` chooses. While it has too few copies it is
# offered again in each cycle of its plan, the most endangered version first: to its chosen holders, or under
# a write-through plan to any eligible peer. A drain suspends these cycles until its deadline, and keeps few
# offers in flight so that a slow uplink carries the most endangered data first.
#
# The chosen holders may be unreachable: two peers that both cannot accept connections never link. So if no
# peer is downloading a version, and it has no copy after half a cycle or too few after two cycles, it is
# offered to any eligible linked peer. The chosen holders then download it from there.
#
# This peer repairs another node's artifact only if that node is gone and no live holder has a smaller peer
# id, so exactly one holder is responsible.
#
# The chosen holder outside the author's zone usually downloads a version unasked. If it has not after a whole
# cycle, perhaps because of its `keep:`, it gets an offer; in later cycles, any lasting node outside does.

_MAX_OFFERS_PER_CYCLE = 200
_ONLY_HERE = 600.0  # seconds without another copy until our own artifact degrades the health verdict
# Cycles until a version is offered beyond its chosen holders. An estimate: longer than a restart, shorter
# than an operator's reaction to the alarm.
_OUT_OF_REACH_ALONE = 0.5
_OUT_OF_REACH = 2.0
# Limits on the artifacts and bytes in flight during a drain.
_DRAIN_ITEMS = 256
_DRAIN_BYTES = 2 * 2**20
_EARLIER_INTERVAL = 0.5


@dataclass(slots=True, eq=False)
class _Item:
    """A version with too few copies."""

    record: Record
    since: float
    copies: int
    quality: float | None
    tried: dict[PeerId, None] = field(default_factory=dict)
    declined: dict[PeerId, None] = field(default_factory=dict)  # the peers in `tried` that declined
    offered_at: float = -NEVER
    copied_at: float = -NEVER  # when another node last had, or confirmed, any version of the artifact

    def begin_round(self) -> None:
        """Start a new round of offers, in which every peer may be tried again."""
        self.tried.clear()
        self.declined.clear()


@dataclass(slots=True)
class _Drain:
    """A running drain. Requests that overlap share it, and each is answered by its own deadline."""

    began: float
    deadlines: dict[int, float] = field(default_factory=dict)  # by ticket
    awaits_more: dict[int, bool] = field(default_factory=dict)  # by ticket: more is about to be published
    copied: int = 0
    counted: set[ArtifactKey] = field(default_factory=set)  # the newest versions in `copied`
    window: dict[ArtifactKey, _Item] = field(default_factory=dict)
    bare_left: bool = False  # whether an artifact with no other copy is still waiting for a drain slot
    check_at: float = NEVER
    # The earlier versions of databases that lack copies, whether more are coming, and when to count again.
    earlier: list[Short] = field(default_factory=list)
    awaits_earlier: bool = False
    earlier_at: float = -NEVER


class Repair:
    """The state machine that offers under-replicated versions, raises copy alarms, and drains."""

    def __init__(self, context: Context, earlier: EarlierVersions, is_uploading: Callable[[], bool]) -> None:
        self._earlier = earlier
        self._handover = Handover(context)
        self._settings = context.settings.replicas
        self._placement = context.placement
        self._rules = context.rules
        self._versions = context.versions
        self._serving = context.serving
        self._rng = context.rng
        self._items: dict[ArtifactKey, _Item] = {}
        self._alarmed: dict[str, int] = {}  # kind -> the number of copies that clears the alarm
        self._drain: _Drain | None = None
        self._is_uploading = is_uploading  # to the bucket; a drain waits for that too
        self._scan: Iterator[Record] | None = None
        # Versions with no copy outside their author's zone -> 0 in the first cycle, then 1 + offers made.
        self._confined: dict[Record, int] = {}
        self._confined_before: dict[Record, int] = {}  # the same for the previous cycle
        self._ours: dict[str, Record] = {}  # kind -> one of our own versions
        self._scan_at = context.started_at + context.settings.replicas.first_offers

    # --- inputs -----------------------------------------------------------------------------------

    def published(self, record: Record, now: float) -> Out:
        """Handle a new version of ours, already announced as `rules` chose: start write-through offers."""
        item = self._recount(record, now)
        if item is None:
            return []
        missing = self._rules.plan(record.kind).copies - item.copies
        out = self._placement.offer(record, missing, item.tried, insist=True) if missing > 0 else []
        return out + self.continue_drain(now)

    def copied(self, key: ArtifactKey, now: float) -> Out:
        """Handle a peer's confirmation of a copy."""
        item = self._items.get(key)
        if item is None:
            return []
        item.copied_at = now
        self._recount(item.record, now)
        return self._clear_alarm(item.record.kind) + self.continue_drain(now)

    def refused(self, key: ArtifactKey, peer: PeerId, now: float) -> Out:
        """Handle a declined offer: offer to the next peer now if draining, else in the next cycle.

        Only the first refusal of a peer that we offered it to counts. Once all peers have declined, the next
        round waits for its timer.
        """
        self._handover.refused(key, peer)
        item = self._items.get(key)
        if item is None or peer not in item.tried or peer in item.declined:
            return []
        item.declined[peer] = None
        if self._drain is None:
            item.offered_at = -NEVER
        elif key in self._drain.window:
            return self._placement.offer(item.record, 1, item.tried, insist=True)
        return []

    def gone(self, key: ArtifactKey) -> None:
        """Stop tracking an artifact that we no longer hold, or that is no longer listed."""
        self._items.pop(key, None)

    def _recount(self, record: Record, now: float) -> _Item | None:
        """Count the copies of one version; return its item if it has too few."""
        placement, key = self._placement, record.key
        if record.signer == self._rules.me:
            self._ours[record.kind] = record
        item = self._items.get(key)
        if not placement.is_responsible_for(record):
            self._items.pop(key, None)
            return None
        copies = placement.copies(record)
        if item is not None:
            if item.copies:
                item.copied_at = now
            item.copies = copies
        if copies >= placement.wanted(record):
            self._items.pop(key, None)
            return None
        if item is None or item.record != record:
            quality = record.metadata.get("quality")
            known = quality if isinstance(quality, int | float) and not isinstance(quality, bool) else None
            # A new version of an under-replicated artifact inherits how long that has lasted.
            since, copied_at = (now, now) if item is None else (item.since, item.copied_at)
            item = self._items[key] = _Item(record, since, copies, known, copied_at=copied_at)
        return item

    # --- the cycle --------------------------------------------------------------------------------

    def wake(self, now: float) -> Out:
        """Scan the next batch of holdings, offer under-replicated versions, and continue a drain."""
        out: Out = []
        if now >= self._scan_at:
            out += self._cycle(now)
        return out + self.continue_drain(now)

    def _cycle(self, now: float) -> Out:
        if self._scan is None:
            self._scan = iter(self._versions.all_visible())
        for _ in range(self._settings.scan_batch):
            record = next(self._scan, None)
            if record is None:
                # Jitter, so that peers that started together do not scan in lockstep.
                self._scan, self._scan_at = None, now + self._interval() * (0.9 + 0.1 * self._rng.random())
                again = [] if self._drain is not None else self._offer_again(now)
                return again + self._offer_outside() + self._alarm(now)
            self._recount(record, now)
            if self._placement.outside_receivers(record):
                self._confined[record] = self._confined_before.get(record, 0)
        self._scan_at = now + self._settings.scan_pause
        return []

    def _interval(self) -> float:
        """Return the shortest cycle of our plans, or 60 s if no plan has one."""
        least = min(self._rules.plan(kind).interval for kind in KINDS)
        return least if least < NEVER else 60.0

    def _offer_again(self, now: float) -> Out:
        out: Out = []
        offered = 0
        for item in self._in_order(now):
            plan = self._rules.plan(item.record.kind)
            if offered >= _MAX_OFFERS_PER_CYCLE or plan.interval == NEVER:
                continue
            if now < item.offered_at + 0.9 * plan.interval:
                continue
            offered += 1
            item.begin_round()
            item.offered_at = now
            urgent = plan.copies - item.copies
            if self._out_of_reach(item, plan, now):
                missing = self._placement.wanted(item.record) - item.copies
                out += self._placement.offer(item.record, missing, item.tried, insist=True, linked=True)
            elif urgent > 0:
                out += self._placement.offer(item.record, urgent, item.tried, insist=True)
            else:
                out += self._placement.offer(item.record, max(1, plan.fanout), item.tried, insist=False)
        return out

    def _offer_outside(self) -> Out:
        """Offer the versions that have lacked a copy outside their author's zone for a cycle."""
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
        """Return whether the chosen holders seem unable to download this version."""
        timeout = plan.interval * (_OUT_OF_REACH if item.copies else _OUT_OF_REACH_ALONE)
        return now >= item.since + timeout and not self._serving.is_pulled(item.record.root)

    def _in_order(self, now: float, items: Iterable[_Item] | None = None) -> list[_Item]:
        """Return `items` (default: all under-replicated versions), the most endangered first."""

        def danger(item: _Item) -> tuple[int, float, float]:
            return endangerment(item.copies, item.quality, now - item.since)

        return sorted(self._items.values() if items is None else items, key=danger)

    # --- the alarm -------------------------------------------------------------------------------------

    def _alarm(self, now: float) -> Out:
        out: Out = []
        timeout = self._settings.alarm_after * self._interval()
        for kind in KINDS:
            most = self._expected(kind)
            ages = [now - item.since for item in self._short(kind, most)]
            if ages and max(ages) >= timeout and kind not in self._alarmed:
                out.append(Tell(CopiesMissing(kind, len(ages), max(ages))))
                self._alarmed[kind] = most
            elif kind in self._alarmed:
                self._alarmed[kind] = most
                out += self._clear_alarm(kind)
        return out

    def problems(self, now: float) -> list[Problem]:
        """Return our artifacts that have no other copy, and the targets that the cluster cannot meet."""
        found = []
        if alone := self.only_here(now):
            artifact, seconds = alone[0][0].key.text, alone[0][1]
            what = f"{artifact} and {len(alone) - 1} more have" if alone[1:] else f"{artifact} has"
            text = f"{what} had no other copy for {seconds / 60:.0f} min although a member could hold one"
            found.append(problem("no_other_copy", text, f"`ringgossip explain {artifact} NODE` says why"))
        samples = {item.record.kind: item.record for item in self._items.values()}
        wanted = self._placement.wanted
        if kinds := [kind for kind, one in samples.items() if wanted(one) > self._placement.max_copies(kind)]:
            text = f"the cluster is too small for the target number of copies of {names_text(sorted(kinds))}"
            remedy, bucket = "add nodes or a bucket, or lower `copies`", self._placement.bucket
            if bucket.newest or bucket.key_holders.ours:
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
        return [now - item.since for kind in KINDS for item in self._short(kind, self._expected(kind))]

    def _expected(self, kind: str) -> int:
        """Return the most copies to expect: what the cluster can hold; at least one, unless we are alone."""
        return (
            max(int(self._placement.knows_others()), self._placement.max_copies(kind)) if self._items else 0
        )

    def _short(self, kind: str, most: int) -> list[_Item]:
        """Return the under-replicated items of a kind that have fewer than `most` copies."""
        return [item for item in self._items.values() if item.record.kind == kind and item.copies < most]

    def _clear_alarm(self, kind: str) -> Out:
        if kind not in self._alarmed or self._short(kind, self._alarmed[kind]):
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
            for item in self._items.values()
            if not item.copies
            and now >= item.copied_at + _ONLY_HERE
            and item.record.origin == name
            and self._rules.plan(item.record.kind).interval != NEVER
        ]
        # Check one artifact per catalog set: the same members are eligible for all artifacts in a set.
        set_of = self._rules.catalog.set_of
        samples = {set_of(record): record for record, _ in found}
        possible = {set_: self._placement.attainable(record) for set_, record in samples.items()}
        return sorted((one for one in found if possible[set_of(one[0])]), key=lambda one: -one[1])

    def below(self, now: float) -> list[Short]:
        """Return the under-replicated versions, the most endangered first."""
        return [
            Short(
                item.record.key.text,
                item.record.sequence,
                item.copies,
                self._placement.wanted(item.record),
                item.quality,
                now - item.since,
            )
            for item in self._in_order(now)
        ]

    # --- the drain ---------------------------------------------------------------------------------------

    def drain(self, ticket: int, seconds: float, now: float, awaits_more: bool = False) -> Out:
        """Start copying our holdings to other peers; `DrainAnswered` follows when done or after `seconds`.

        With `awaits_more` the drain is not done before this is called again for the ticket, without it.
        """
        self._placement.spares_spots = False
        for record in self._versions.all_visible():
            self._recount(record, now)
        for item in self._items.values():
            item.begin_round()
            item.offered_at = -NEVER
        self._drain = self._drain or _Drain(now)
        self._drain.deadlines[ticket] = now + seconds
        self._drain.awaits_more[ticket] = awaits_more
        self._drain.earlier_at = now
        self._placement.leaving = True
        self._handover.begin()
        return self.continue_drain(now)

    @property
    def draining(self) -> bool:
        """Whether a drain is under way."""
        return self._drain is not None

    def continue_drain(self, now: float) -> Out:
        """Make the next offers of a drain, or end it; does nothing if there is none."""
        drain = self._drain
        if drain is None:
            return []
        for key in list(drain.window):
            item = self._items.get(key)
            if item is None or item.copies >= self._placement.attainable(item.record):
                del drain.window[key]
                drain.copied += 1
                drain.counted.add(key)
            else:
                drain.window[key] = item  # It may be a newer version by now.
        out: Out = []
        if now >= drain.earlier_at:
            before = len(drain.earlier)
            out, drain.earlier, drain.awaits_earlier = self._earlier.drain(now)
            drain.copied += max(0, before - len(drain.earlier))
            drain.earlier_at = now + _EARLIER_INTERVAL
            offers, handed_over = self._handover.advance(now)
            out += offers
            drain.copied += sum(key not in drain.counted and key not in drain.window for key in handed_over)
        if now >= max(drain.deadlines.values()):
            return self._end_drain(now)
        # Refill only a half-empty window: sorting is costly, and exact order gains little.
        bare = sum(not item.copies for item in drain.window.values()) if drain.bare_left else _DRAIN_ITEMS
        if min(len(drain.window), bare) < _DRAIN_ITEMS // 2:
            self._refill(drain)
            awaits_more = any(drain.awaits_more[ticket] for ticket in drain.deadlines)
            awaits_more = awaits_more or drain.awaits_earlier or self._handover.is_pending
            if not drain.window and not (awaits_more or self._is_uploading()):
                return self._end_drain(now)
        drain.check_at = drain.earlier_at
        window = self._in_order(drain.began, drain.window.values())
        out += self._serving.give_first([item.record.root for item in window], now)
        for item in window:
            if now >= item.offered_at + self._settings.drain_patience:
                out += self._offer_to_next(item)
                item.offered_at = now
            drain.check_at = min(drain.check_at, item.offered_at + self._settings.drain_patience)
        for ticket, deadline in list(drain.deadlines.items()):
            if now >= deadline:
                del drain.deadlines[ticket]
                out.append(DrainAnswered(ticket, self._report(drain, now)))
        return out

    def _report(self, drain: _Drain, now: float) -> DrainReport:
        return DrainReport(drain.copied, (*drain.earlier, *self.below(now)), now - drain.began)

    def _refill(self, drain: _Drain) -> None:
        # An artifact with one copy can spread from there, so it yields its slot to those with none.
        drain.window = {key: item for key, item in drain.window.items() if not item.copies}
        size = sum(item.record.size for item in drain.window.values())
        drain.bare_left = False
        for item in self._in_order(drain.began):
            if item.record.key in drain.window or item.copies >= self._placement.attainable(item.record):
                continue
            if len(drain.window) >= _DRAIN_ITEMS or size >= _DRAIN_BYTES:
                drain.bare_left = not item.copies
                return
            drain.window[item.record.key] = item
            size += 0 if item.copies else item.record.size

    def _offer_to_next(self, item: _Item) -> Out:
        """Offer an item to one more peer. After all were tried, start over: one may have space by now."""
        offers = self._placement.offer(item.record, 1, item.tried, insist=True)
        if not offers and item.tried:
            item.begin_round()
            offers = self._placement.offer(item.record, 1, item.tried, insist=True)
        return offers

    def _end_drain(self, now: float) -> Out:
        drain = self._drain
        assert drain is not None
        self._drain = None
        self._placement.leaving = False
        self._handover.end()
        over = self._serving.give_first([], now)
        report = self._report(drain, now)
        self._placement.spares_spots = True
        names = tuple(short.artifact for short in report.below)
        answers = (DrainAnswered(ticket, report) for ticket in drain.deadlines)
        return [*over, *answers, Tell(DrainCompleted(drain.copied, names))]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if self._drain is None:
            return self._scan_at
        return min(self._scan_at, self._drain.check_at, *self._drain.deadlines.values())


# --- pushes -----------------------------------------------------------------------------------
# Track the initial push of each new version, to emit the `DataSync*` events of the legacy sync daemon.
#
# A new version is first announced to a few target peers, which counts as one sync. It completes when every
# target has confirmed a copy of this or a later version, and fails if one has not within the sync timeout.

_MAX_PUSHES = 10_000


@dataclass(slots=True)
class _Push:
    record: Record
    plan: str
    targets: tuple[str, ...]
    missing: dict[str, None]
    began: float

    def common(self, node: str) -> tuple[str, str, tuple[str, ...], str, str, str]:
        """Return the leading fields that all events of this push share."""
        metadata = self.record.metadata
        board, players = metadata.get("board_type"), metadata.get("num_players")
        return self.plan, self.record.kind, self.targets, node, node, config_key(board, players)


class Pushes:
    """The state machine that emits the events of pushes. A newer version replaces an older one's push."""

    def __init__(self, node: str, timeout: float) -> None:
        self._node = node
        self._timeout = timeout
        self._pushes: dict[bytes, _Push] = {}  # key hash -> push, oldest first

    def began(self, record: Record, plan: str, targets: Sequence[str], now: float) -> Out:
        """Start tracking the push of one of our versions to `targets`."""
        self._pushes.pop(record.key.hash, None)
        if not targets or len(self._pushes) >= _MAX_PUSHES:
            return []
        push = _Push(record, plan, tuple(targets), dict.fromkeys(targets), now)
        self._pushes[record.key.hash] = push
        return [Tell(DataSyncStarted(*push.common(self._node)))]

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
        moved = (now - push.began, count, count * push.record.size)
        return [Tell(DataSyncCompleted(*push.common(self._node), target, *moved))]

    def wake(self, now: float) -> Out:
        """Report timed-out pushes as failed. Repair keeps offering those versions regardless."""
        out: Out = []
        while self._pushes and now >= self.next_wakeup():
            push = self._pushes.pop(next(iter(self._pushes)))
            done = len(push.targets) - len(push.missing)
            error = f"{push.record.key.text}: {', '.join(push.missing)} did not confirm a copy in time"
            moved = (now - push.began, done, done * push.record.size)
            first = next(iter(push.missing))
            out.append(Tell(DataSyncFailed(*push.common(self._node), first, *moved, error)))
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return next(iter(self._pushes.values())).began + self._timeout if self._pushes else NEVER
