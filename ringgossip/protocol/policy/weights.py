"""Choose partners for gossip and pushes: the strategy says how many, and the weights of peers say who."""

from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import replace
from heapq import nsmallest
from math import ceil, fsum, log
from typing import Generic, TypeVar

from ringgossip.config.settings import PRIORITIES
from ringgossip.content.record import Record
from ringgossip.frozen import frozen
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draw
from ringgossip.protocol.policy.eligibility import Candidate
from ringgossip.strategies import NEVER, PLANS, Plan

# --- weights ----------------------------------------------------------------------------------
#
# Two questions, two functions. `drain_urgency`: how urgently must what this peer has be brought to safety?
# `holder_worth`: how good a place is it for a copy? A machine that may vanish raises the first and lowers the
# second. Both return their parts, so that `explain` can name the factor that decided.
#
# `Weighing` adds what we exchanged with the members that we know.
#
# Source: reference, "Priority Scoring"; field notes, section 1 (scores, age factor, quality factor, priority
# words).

AGE_CAP = 10.0
QUALITY_WEIGHT = 10.0
UNKNOWN_QUALITY = 0.5
HEADROOM = 20.0
TRAINING = 50.0
EPHEMERAL = 30.0  # drain urgency
PRIORITY_NODE = 20.0

# As a receiver; from the owners' code.
HOLDER_BASE = 50.0
HOLDER_EPHEMERAL = -15.0

# A weight of 0 would be never: nobody eligible starves.
LEAST = 1.0

# Words of a request as shares of a thin uplink.
SHARES = {"background": 0.25, "low": 0.5, "normal": 1.0, "high": 1.5, "critical": 2.0}


@frozen
class Weight:
    """A weight and what it is made of."""

    parts: tuple[tuple[str, float], ...]

    @property
    def value(self) -> float:
        """The weight: at least `LEAST`."""
        # Exact, because `sum` of floats is another on Python 3.12 than before it, and runs must replay.
        return max(LEAST, fsum(points for _, points in self.parts))

    def __str__(self) -> str:
        named = " ".join(f"{name} {points:+g}" for name, points in self.parts if points)
        return f"{self.value:g} ({named or 'nothing counts'})"


def age_factor(seconds: float | None, cap: float = AGE_CAP) -> float:
    """Return the points for the time since the last sync: an hour is worth the cap; None, never, too."""
    return cap if seconds is None else min(cap, cap * max(0.0, seconds) / 3600)


def quality_factor(quality: float | None, weight: float = QUALITY_WEIGHT) -> int:
    """Return the points for the quality of the data, 0 to 1."""
    return int(weight * (UNKNOWN_QUALITY if quality is None else min(1.0, max(0.0, quality))))


def headroom_factor(peer: Candidate) -> float:
    """Return the points for free space, in quarters: finer steps would move copies at every write.

    An unknown disk counts as half full.
    """
    free = 0.5 if peer.disk is None else 1 - peer.disk.share
    return HEADROOM * int(free * 4 + 0.5) / 4


def _training_factor(peer: Candidate) -> float:
    # A run under way needs fresh data now, whatever the node's role is.
    return TRAINING * (peer.trains + peer.training)


def drain_urgency(
    peer: Candidate, *, since_sync: float | None = None, quality: float | None = None
) -> Weight:
    """Return how urgently what `peer` has must be copied elsewhere; `since_sync` in seconds, None: never."""
    return Weight(
        (
            ("training", _training_factor(peer)),
            ("ephemeral", EPHEMERAL * peer.ephemeral),
            ("disk headroom", headroom_factor(peer)),
            ("last sync", age_factor(since_sync)),
            ("quality", quality_factor(quality)),
            ("priority node", PRIORITY_NODE * peer.priority),
        )
    )


def holder_worth(peer: Candidate) -> Weight:
    """Return how good a place `peer` is for a copy. Only what its card says counts: all peers agree on it."""
    return Weight(
        (
            ("base", HOLDER_BASE),
            ("ephemeral", HOLDER_EPHEMERAL * peer.ephemeral),
            ("disk headroom", headroom_factor(peer)),
        )
    )


def push_weight(peer: Candidate, *, since_sync: float | None = None, quality: float | None = None) -> Weight:
    """Return how much `peer` counts when we choose whom to tell first of something new."""
    return Weight(
        (
            *holder_worth(peer).parts,
            ("training", _training_factor(peer)),
            ("priority node", PRIORITY_NODE * peer.priority),
            ("last sync", age_factor(since_sync)),
            ("quality", quality_factor(quality)),
        )
    )


def kind_rank(kind: str) -> int:
    """Return which kind goes first: the smallest number. What is here may be of a kind that is no more."""
    row = KINDS.get(kind)
    return 1 if row is None else row.rank


def rank_of(kind: str, priority: str) -> int:
    """Return the order of kinds, and within a kind of priority words: smaller goes first."""
    return kind_rank(kind) * 8 + len(PRIORITIES) - 1 - PRIORITIES.index(priority)


def share_of(priority: str) -> float:
    """Return the share that a priority word buys; two requests divide an uplink as their shares."""
    return SHARES[priority]


def endangerment(copies: int, quality: float | None, age: float) -> tuple[int, float, float]:
    """Return a sort key: what is lost first when this peer vanishes, and hurts most, comes first.

    `copies` at other peers, then `quality`, then `age` in seconds (the oldest first).
    """
    return (copies, -(UNKNOWN_QUALITY if quality is None else quality), -age)


class Weighing:
    """Weights of the members we know; those that are asked for with every message are remembered."""

    def __init__(self, candidate: Callable[[PeerId], Candidate | None]) -> None:
        self._candidate = candidate
        self._partners: dict[PeerId, float] = {}
        self._sources: dict[PeerId, Candidate | None] = {}
        self._given: dict[PeerId, float] = {}  # when a member last took something of ours
        self._saved: dict[PeerId, float] = {}  # when something that a member holds last came here

    def cards_changed(self) -> None:
        """Weights are made anew."""
        self._partners.clear()
        self._sources.clear()

    def gone(self, peer: PeerId) -> None:
        """A member left: if it comes again, it is as one that never synced."""
        self._given.pop(peer, None)
        self._saved.pop(peer, None)

    def given(self, peer: PeerId, now: float) -> None:
        """It took something of ours: it is not the one that waits longest any more."""
        self._given[peer] = now

    def saved(self, holders: Iterable[PeerId], now: float) -> None:
        """Something that these hold came here."""
        self._saved |= dict.fromkeys(holders, now)

    def partner(self, peer: PeerId) -> float:
        """Return how much a peer counts as a partner and as one who asks."""
        weight = self._partners.get(peer)
        if weight is None:
            candidate = self._candidate(peer)
            weight = self._partners[peer] = 1.0 if candidate is None else push_weight(candidate).value
        return weight

    def push(self, candidate: Candidate, record: Record, now: float) -> float:
        """Return how much a peer counts when we choose whom to tell first of something of ours."""
        since = _since(self._given.get(candidate.peer), now)
        return push_weight(candidate, since_sync=since, quality=quality_of(record)).value

    def urgency(
        self, record: Record, holders: Iterable[PeerId], now: float
    ) -> tuple[Candidate, Weight] | None:
        """Return how urgently a version must be brought to safety, and whose drain urgency says so."""
        least: tuple[Candidate, Weight] | None = None
        quality = quality_of(record)
        for peer in holders:
            if peer not in self._sources:
                self._sources[peer] = self._candidate(peer)
            source = self._sources[peer]
            if source is None:
                continue
            weight = drain_urgency(source, since_sync=_since(self._saved.get(peer), now), quality=quality)
            if least is None or weight.value < least[1].value:
                least = source, weight
        return least


def quality_of(record: Record) -> float | None:
    """Return what its origin says of the quality of the data, if it is a number."""
    quality = record.metadata.get("quality")
    return quality if isinstance(quality, int | float) and not isinstance(quality, bool) else None


def _since(last: float | None, now: float) -> float | None:
    return None if last is None else now - last


# --- partners ---------------------------------------------------------------------------------
#
# Choose whom to gossip with and whom to push to, by strategy and weight.
#
# Twice the weight, twice the chance, and nobody starves: who was passed over for too long goes first. With
# weights alone a light peer among heavy ones would wait without a bound.
#
# The rows of the strategies are in `ringgossip/strategies.py`. `auto` is asked again whenever the kind of
# node or of data changes: nothing here is remembered.
#
# Sources: exponential races, the same distribution as drawing one after the other without replacement:
# Efraimidis, Spirakis 2006, "Weighted random sampling with a reservoir"; reference, "Sync Strategies" (the
# AUTO table); field notes, section 1.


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
    """Return the plan of a node for one kind.

    `strategy` is a plan's name, or `auto`: then the kind's row says which. A coordinator
    spreads nothing but what it takes (`receive`). `interval` is what the node's settings say
    instead of the row, `ephemeral_interval` the same for plans made for ephemeral nodes.
    """
    name = strategy
    if strategy == "auto":
        row = KINDS[kind]
        if role == "coordinator":
            name = row.strategy if receive is not None and kind in receive else "skip"
        else:
            name = row.ephemeral_strategy if ephemeral else row.strategy
    plan = PLANS[name]
    if plan.interval == NEVER:
        return plan
    if plan.persistent_first:
        short = plan.interval if ephemeral_interval is None else ephemeral_interval
        interval = short if interval is None else min(interval, short)
    return plan if interval is None else replace(plan, interval=interval)


def is_pushed(kind: str, games: int | None, min_games: int) -> bool:
    """Tell whether a publication is worth telling anybody at once; otherwise gossip brings it in time.

    `games` is the number of completed games in it; None: unknown, and no reason to wait.
    """
    return kind != "games" or games is None or games >= min_games


# --- whom ------------------------------------------------------------------------

Key = TypeVar("Key", bound=Hashable)

# Waiting five times as long as one's weight promises happens to one turn in 150 by chance alone,
# so going first then bends the shares by less than 1 %.
PATIENCE = 5


def sample(weights: Mapping[Key, float], count: int, rng: Draw) -> list[Key]:
    """Return up to `count` different keys, drawn one after the other in proportion to their weights.

    Weights are 0 or more; what weighs nothing is never drawn. One number is
    drawn for each key, so a change of weights does not shift later draws.
    """
    races = [(-log(1 - rng.random()), weight, place) for place, weight in enumerate(weights.values())]
    keys = list(weights)
    ends = [(time / weight, place) for time, weight, place in races if weight > 0]
    return [keys[place] for _, place in nsmallest(count, ends)]


class Turns(Generic[Key]):
    """Draws partners again and again, and remembers how long everybody waits."""

    def __init__(self) -> None:
        self._waited: dict[Key, int] = {}

    def draw(self, weights: Mapping[Key, float], count: int, rng: Draw) -> list[Key]:
        """Return up to `count` of the keys of `weights`; those overdue come first, the longest wait first."""
        chosen = self.order(weights, count, rng)[:count]
        self.note(weights, chosen)
        return chosen

    def order(self, weights: Mapping[Key, float], count: int, rng: Draw) -> list[Key]:
        """Return all keys that weigh something in the order of this draw, of which `count` will be taken."""
        total = fsum(weights.values())
        drawn = sample(weights, len(weights), rng)
        if count <= 0:
            return drawn

        def overdue(key: Key) -> int:
            waited = self._waited.get(key, 0)
            return -waited if waited >= patience(weights[key], total, count) else 0

        return sorted(drawn, key=overdue)

    def note(self, weights: Mapping[Key, float], chosen: Iterable[Key]) -> None:
        """Remember who of the keys was taken. Who is no candidate now has no claim later."""
        taken = set(chosen)
        self._waited = {key: 0 if key in taken else self._waited.get(key, 0) + 1 for key in weights}


def patience(weight: float, total: float, count: int) -> int:
    """Return after how many draws without success a peer goes first.

    Several may be overdue at once, so nobody waits longer than this plus the
    number of candidates over `count`.
    """
    return ceil(PATIENCE * total / (weight * count))


def push_targets(
    plan: Plan,
    candidates: Iterable[Candidate],
    weight: Callable[[Candidate], float],
    turns: "Turns[PeerId]",
    rng: Draw,
) -> list[Candidate]:
    """Return whom to tell first of a new publication, the first first.

    `candidates` are reachable peers that may receive it, ourselves not among
    them. Of peers that share a disk one is told. With `everyone` all are told,
    heavier ones earlier by chance.
    """
    pool = {candidate.peer: candidate for candidate in candidates}
    weights = {peer: weight(candidate) for peer, candidate in pool.items()}
    count = len(pool) if plan.everyone else plan.fanout
    order = [pool[peer] for peer in turns.order(weights, count, rng)]
    if plan.persistent_first:
        order.sort(key=lambda candidate: candidate.ephemeral)
    chosen: dict[tuple[str, str | PeerId], Candidate] = {}
    for candidate in order:
        if len(chosen) < count:
            chosen.setdefault(candidate.place, candidate)
    turns.note(weights, [candidate.peer for candidate in chosen.values()])
    return list(chosen.values())
