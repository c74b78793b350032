"""Peer weights, and the choice of gossip and push partners.

The strategy sets how many partners there are, and the weights decide which.
"""

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from enum import Enum, auto
from heapq import nsmallest
from math import ceil, fsum, inf, log
from typing import Generic, TypeVar

from ringgossip._base.frozen import frozen
from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draw
from ringgossip.protocol.policy.eligibility import Candidate
from ringgossip.strategies import NEVER, PLANS, Plan

# --- weights ----------------------------------------------------------------------------------
# `drain_urgency` scores how urgently a peer's data must be copied elsewhere, and `holder_worth` how good the
# peer is as a holder. Being ephemeral raises the first and lowers the second. Both return their components,
# so that `explain` can name the deciding factor.
#
# `Weighing` adds the time since we last exchanged data with each member.

AGE_CAP = 10.0  # points for a peer with which we have not synced for `_AGE_CAP_SECONDS`
_AGE_CAP_SECONDS = 3600
QUALITY_WEIGHT = 10.0  # points for data of quality 1
UNKNOWN_QUALITY = 0.5  # the quality of data that states none
HEADROOM = 20.0  # points for an empty disk
TRAINING = 50.0  # points for a training node, and again for a training run in progress
EPHEMERAL = 30.0  # points that an ephemeral node adds to its drain urgency
PRIORITY_NODE = 20.0  # points for a node in `priority_nodes`

# Points that make up a peer's score as a holder of copies (`holder_worth`).
HOLDER_BASE = 50.0
HOLDER_EPHEMERAL = -15.0

# What `rank_of` adds to a download's rank. Each step exceeds all that the smaller ones can add up to.
_BULK_STEP = 1
_PRIORITY_STEP = 2
_KIND_STEP = 16
_NON_UPDATE_STEP = 2**40
_BACKUP_STEP = 2**41
_UNKNOWN_KIND_RANK = 1

# One game changes a few dozen chunks of 64 KiB, which travel as far smaller deltas.
SMALL_BYTES = 8 * 2**20
_CATCH_UP_SHARE = 0.25

# The minimum weight. A peer with weight 0 would never be chosen.
MIN_WEIGHT = 1.0

# Relative share of a saturated uplink for each request priority.
SHARES = {"background": 0.25, "low": 0.5, "normal": 1.0, "high": 1.5, "critical": 2.0}


@frozen
class Weight:
    """A weight and its named components."""

    parts: tuple[tuple[str, float], ...]

    @property
    def value(self) -> float:
        """The sum of the components, at least `MIN_WEIGHT`."""
        # `fsum` keeps replays deterministic: `sum` of floats rounds differently since Python 3.12.
        return max(MIN_WEIGHT, fsum(points for _, points in self.parts))

    def __str__(self) -> str:
        named = " ".join(f"{name} {points:+g}" for name, points in self.parts if points)
        return f"{self.value:g} ({named or 'nothing counts'})"


def age_factor(seconds: float | None) -> float:
    """Return points for the time since the last sync: `AGE_CAP` after an hour, or if never (None)."""
    if seconds is None:
        return AGE_CAP
    points = AGE_CAP * max(0.0, seconds) / _AGE_CAP_SECONDS
    return min(AGE_CAP, points)


def quality_factor(quality: float | None) -> int:
    """Return points for the quality of the data; `quality` ranges from 0 to 1."""
    if quality is None:
        return int(QUALITY_WEIGHT * UNKNOWN_QUALITY)
    clamped = min(1.0, max(0.0, quality))
    return int(QUALITY_WEIGHT * clamped)


def headroom_factor(peer: Candidate) -> float:
    """Return the points for free space, in quarters: finer steps would move copies at every write.

    An unknown disk counts as half full.
    """
    free_share = 0.5 if peer.disk is None else 1 - peer.disk.share
    free_quarters = int(free_share * 4 + 0.5)  # rounded to the nearest
    return HEADROOM * free_quarters / 4


def _training_factor(peer: Candidate) -> float:
    points = 0.0
    if peer.trains:
        points += TRAINING
    if peer.training:
        points += TRAINING  # A training run in progress needs fresh data, whatever the node's role.
    return points


def _priority_factor(peer: Candidate) -> float:
    return PRIORITY_NODE if peer.priority else 0.0


def drain_urgency(
    peer: Candidate, *, since_sync: float | None = None, quality: float | None = None
) -> Weight:
    """Return how urgently `peer`'s data must be copied. `since_sync` is in seconds; None means never."""
    return Weight(
        (
            ("training", _training_factor(peer)),
            ("ephemeral", EPHEMERAL if peer.ephemeral else 0.0),
            ("disk headroom", headroom_factor(peer)),
            ("last sync", age_factor(since_sync)),
            ("quality", quality_factor(quality)),
            ("priority node", _priority_factor(peer)),
        )
    )


def holder_worth(peer: Candidate) -> Weight:
    """Return how good `peer` is as a holder. Uses only its metadata, so all peers agree."""
    return Weight(
        (
            ("base", HOLDER_BASE),
            ("ephemeral", HOLDER_EPHEMERAL if peer.ephemeral else 0.0),
            ("disk headroom", headroom_factor(peer)),
        )
    )


def push_weight(peer: Candidate, *, since_sync: float | None = None, quality: float | None = None) -> Weight:
    """Return the weight of `peer` as a push target for a new publication."""
    return Weight(
        (
            *holder_worth(peer).parts,
            ("training", _training_factor(peer)),
            ("priority node", _priority_factor(peer)),
            ("last sync", age_factor(since_sync)),
            ("quality", quality_factor(quality)),
        )
    )


def kind_rank(kind: str) -> int:
    """Return a kind's rank; lower goes first. Stored data may have a kind that is not registered."""
    registered = KINDS.get(kind)
    if registered is None:
        return _UNKNOWN_KIND_RANK
    return registered.rank


class Lane(Enum):
    """How a download's size affects its turn."""

    UPDATE = auto()  # A small change of a file that we have. It goes before all kinds, in a slot of its own.
    SMALL = auto()  # It goes before the bulk of its kind's rank.
    BULK = auto()  # first in, first out


def lane_of(size: int, missing: int, *, has_earlier_version: bool) -> Lane:
    """Return the lane of a version with `size` bytes, of which `missing` have to be sent."""
    if missing <= SMALL_BYTES:
        return Lane.UPDATE if has_earlier_version else Lane.SMALL
    # The trainer was away for an hour. Those games are more than a small change, but if they queued behind
    # another player's whole database, so would all later games of this player.
    if has_earlier_version and missing <= _CATCH_UP_SHARE * size:
        return Lane.SMALL
    return Lane.BULK


def rank_of(kind: str, priority: str, *, is_backup: bool = False, lane: Lane = Lane.BULK) -> int:
    """Return the order of a download; lower goes first.

    All backup copies go last. Otherwise updates go first, and then the order is by kind, priority and lane.
    """
    higher_priorities = len(PRIORITIES) - 1 - PRIORITIES.index(priority)
    rank = kind_rank(kind) * _KIND_STEP + higher_priorities * _PRIORITY_STEP
    if is_backup:
        rank += _BACKUP_STEP
    if lane is not Lane.UPDATE:
        rank += _NON_UPDATE_STEP
    if lane is Lane.BULK:
        rank += _BULK_STEP
    return rank


def is_rank_of_update(rank: int) -> bool:
    """Return whether `rank_of` gave this rank to a download in `Lane.UPDATE`."""
    without_backup_step = rank % _BACKUP_STEP
    return without_backup_step < _NON_UPDATE_STEP


def share_of(priority: str) -> float:
    """Return a priority's relative share of the uplink."""
    return SHARES[priority]


def risk_sort_key(copies: int, quality: float | None, age: float) -> tuple[int, float, float]:
    """Return a sort key that puts first the artifacts most at risk if this peer disappears.

    The order is fewest `copies` on other peers, then highest `quality`, then greatest `age` in seconds.
    """
    if quality is None:
        quality = UNKNOWN_QUALITY
    return copies, -quality, -age


class Weighing:
    """Computes the weights of known members, and caches those needed for every message."""

    def __init__(self, candidate: Callable[[PeerId], Candidate | None]) -> None:
        self._candidate = candidate
        self._partner_weights: dict[PeerId, float] = {}
        self._holder_candidates: dict[PeerId, Candidate | None] = {}
        self._last_pulled_at: dict[PeerId, float] = {}  # when each member last pulled from us
        self._last_received_at: dict[PeerId, float] = {}  # when we last got a version that each member holds

    def on_metadata_changed(self) -> None:
        """Invalidate the caches after node metadata changed."""
        self._partner_weights.clear()
        self._holder_candidates.clear()

    def on_member_gone(self, peer: PeerId) -> None:
        """Forget a member that is gone; if it returns, it counts as never synced."""
        self._last_pulled_at.pop(peer, None)
        self._last_received_at.pop(peer, None)

    def on_member_pulled(self, peer: PeerId, now: float) -> None:
        """Record that a member pulled from us, which resets its age factor."""
        self._last_pulled_at[peer] = now

    def on_version_received(self, holders: Iterable[PeerId], now: float) -> None:
        """Record that we received a version that these members hold."""
        self._last_received_at |= dict.fromkeys(holders, now)

    def partner_weight(self, peer: PeerId) -> float:
        """Return a peer's weight as a gossip partner and as a requester."""
        weight = self._partner_weights.get(peer)
        if weight is None:
            candidate = self._candidate(peer)
            weight = MIN_WEIGHT if candidate is None else push_weight(candidate).value
            self._partner_weights[peer] = weight
        return weight

    def target_weight(self, candidate: Candidate, record: Record, now: float) -> float:
        """Return a peer's weight as a push target for `record`."""
        since = _seconds_since(self._last_pulled_at.get(candidate.peer), now)
        return push_weight(candidate, since_sync=since, quality=quality_of(record)).value

    def least_urgent_holder(
        self, record: Record, holders: Iterable[PeerId], now: float
    ) -> tuple[Candidate, Weight] | None:
        """Return the holder of a version with the lowest drain urgency, and that urgency."""
        least_urgent: tuple[Candidate, Weight] | None = None
        lowest_value = inf
        quality = quality_of(record)
        for peer in holders:
            if peer not in self._holder_candidates:
                self._holder_candidates[peer] = self._candidate(peer)
            holder = self._holder_candidates[peer]
            if holder is None:
                continue
            since_sync = _seconds_since(self._last_received_at.get(peer), now)
            weight = drain_urgency(holder, since_sync=since_sync, quality=quality)
            value = weight.value
            if value < lowest_value:
                lowest_value = value
                least_urgent = holder, weight
        return least_urgent


def quality_of(record: Record) -> float | None:
    """Return the `quality` in a record's metadata, if it is a number."""
    quality = record.metadata.get("quality")
    if isinstance(quality, int | float) and not isinstance(quality, bool):
        return quality
    return None


def _seconds_since(last: float | None, now: float) -> float | None:
    return None if last is None else now - last


# --- partners ---------------------------------------------------------------------------------
# Partners are drawn with probability proportional to weight. A peer that has been skipped for too long goes
# first: with weights alone, a light peer among heavy ones could wait without bound.
#
# The strategies are defined in `ringgossip/strategies.py`. `plan_for` is stateless, so `auto` follows changes
# in the node's role and the kind of data.
#
# Source: sampling uses exponential races, which equal successive draws without replacement (Efraimidis and
# Spirakis 2006, "Weighted random sampling with a reservoir").


def plan_for(
    strategy: str,
    kind: str,
    role: str,
    *,
    ephemeral: bool = False,
    receive: tuple[str, ...] | None = None,
    interval: float | None = None,
    ephemeral_interval: float | None = None,
) -> Plan:
    """Return a node's plan for one kind.

    `strategy` is the name of a plan, or `auto` for the kind's default. With `auto`, a coordinator spreads
    only the kinds in `receive`. `interval` overrides the plan's interval, and `ephemeral_interval` does the
    same for plans meant for ephemeral nodes.
    """
    if strategy == "auto":
        strategy = _default_strategy(kind, role, ephemeral, receive)
    plan = PLANS[strategy]
    if plan.interval == NEVER:
        return plan
    if plan.persistent_first:
        # This plan is meant for ephemeral nodes, so `interval` can only shorten its interval.
        if ephemeral_interval is None:
            ephemeral_interval = plan.interval
        if interval is None or ephemeral_interval < interval:
            return replace(plan, interval=ephemeral_interval)
    if interval is None:
        return plan
    return replace(plan, interval=interval)


def _default_strategy(kind: str, role: str, ephemeral: bool, receive: tuple[str, ...] | None) -> str:
    """Return the name of the plan that `auto` stands for."""
    defaults = KINDS[kind]
    if role == "coordinator":
        if receive is None or kind not in receive:
            return "skip"
        return defaults.strategy
    if ephemeral:
        return defaults.ephemeral_strategy
    return defaults.strategy


def is_pushed(kind: str, games: int | None, min_games: int) -> bool:
    """Return whether to push a publication immediately rather than leave it to gossip.

    `games` is the number of completed games in it; if that is unknown (None), the publication is pushed.
    """
    if kind != "games" or games is None:
        return True
    return games >= min_games


# --- weighted sampling ----------------------------------------------------------------------------

Key = TypeVar("Key", bound=Hashable)

# A peer is overdue after this many times its expected wait. That happens by chance in one turn of 150, so
# moving it to the front skews the shares by less than 1 %.
OVERDUE_FACTOR = 5


def sample(weights: Mapping[Key, float], count: int, rng: Draw) -> list[Key]:
    """Return up to `count` distinct keys, sampled by weight without replacement.

    Weights must not be negative, and a key with weight 0 is never drawn. One random number is consumed per
    key, so a change of weights does not shift later draws.
    """
    # An exponential race: each key finishes after a random time whose rate is its weight.
    finish_times: dict[Key, float] = {}
    for key, weight in weights.items():
        exponential = -log(1 - rng.random())
        if weight > 0:
            finish_times[key] = exponential / weight
    return nsmallest(count, finish_times, key=lambda key: finish_times[key])


class Turns(Generic[Key]):
    """Repeated weighted sampling that tracks how long each key has waited, to prevent starvation."""

    def __init__(self) -> None:
        self._missed_draws: dict[Key, int] = {}

    def draw(self, weights: Mapping[Key, float], count: int, rng: Draw) -> list[Key]:
        """Return up to `count` keys of `weights`; overdue keys come first, longest wait first."""
        chosen = self.order(weights, count, rng)[:count]
        self.note(weights, chosen)
        return chosen

    def order(self, weights: Mapping[Key, float], count: int, rng: Draw) -> list[Key]:
        """Return all keys with positive weight in draw order; the caller will take `count` of them."""
        total = fsum(weights.values())
        drawn = sample(weights, len(weights), rng)
        if count <= 0:
            return drawn

        def wait_if_overdue(key: Key) -> int:
            missed = self._missed_draws.get(key, 0)
            if missed >= max_missed_draws(weights[key], total, count):
                return missed
            return 0

        # The sort is stable, so the keys that are not overdue stay in the order of the draw.
        return sorted(drawn, key=wait_if_overdue, reverse=True)

    def note(self, weights: Mapping[Key, float], chosen: Iterable[Key]) -> None:
        """Record which keys were chosen. Keys missing from `weights` lose their waiting time."""
        chosen_keys = set(chosen)
        missed_draws = {}
        for key in weights:
            if key in chosen_keys:
                missed_draws[key] = 0
            else:
                missed_draws[key] = self._missed_draws.get(key, 0) + 1
        self._missed_draws = missed_draws


def max_missed_draws(weight: float, total: float, count: int) -> int:
    """Return the number of missed draws after which a peer is overdue.

    Several peers may be overdue at once, so the longest wait is this plus the number of candidates divided by
    `count`.
    """
    return ceil(OVERDUE_FACTOR * total / (weight * count))


def push_targets(
    plan: Plan,
    candidates: Iterable[Candidate],
    weight: Callable[[Candidate], float],
    turns: "Turns[PeerId]",
    rng: Draw,
) -> list[Candidate]:
    """Return the peers to push a new publication to, in order.

    `candidates` are the other reachable peers that may receive it. At most one peer per shared disk is
    chosen. With `plan.everyone` there is no fanout limit, and heavier peers tend to come earlier.
    """
    pool = {candidate.peer: candidate for candidate in candidates}
    weights = {peer: weight(candidate) for peer, candidate in pool.items()}
    count = len(pool) if plan.everyone else plan.fanout
    order = [pool[peer] for peer in turns.order(weights, count, rng)]
    if plan.persistent_first:
        order.sort(key=lambda candidate: candidate.ephemeral)
    first_by_disk: dict[tuple[str, str | PeerId], Candidate] = {}
    for candidate in order:
        if len(first_by_disk) >= count:
            break
        first_by_disk.setdefault(candidate.place, candidate)
    targets = list(first_by_disk.values())
    turns.note(weights, [target.peer for target in targets])
    return targets
