"""Score peers: as holders of copies, as push targets, and by how urgently their data must be copied.

Being ephemeral raises a peer's `drain_urgency`, and lowers its `holder_worth`. Each score keeps its
components, so that `explain` can name the deciding factor. `MemberWeights` adds the time since we last
exchanged data with each member.
"""

from collections.abc import Callable, Iterable
from math import fsum, inf

from ringgossip._base.frozen import frozen
from ringgossip.content.record import Record
from ringgossip.identity import PeerId
from ringgossip.protocol.policy.receiving_rules import Candidate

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

# The minimum weight. A peer with weight 0 would never be chosen.
MIN_WEIGHT = 1.0


@frozen
class Weight:
    """A weight and its named components."""

    parts: tuple[tuple[str, float], ...]

    @property
    def value(self) -> float:
        """The sum of the components, at least `MIN_WEIGHT`."""
        # `fsum` keeps replays deterministic: `sum` of floats may round differently in each Python.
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


def risk_sort_key(copies: int, quality: float | None, age: float) -> tuple[int, float, float]:
    """Return a sort key that puts first the artifacts most at risk if this peer disappears.

    The order is fewest `copies` on other peers, then highest `quality`, then greatest `age` in seconds.
    """
    if quality is None:
        quality = UNKNOWN_QUALITY
    return copies, -quality, -age


class MemberWeights:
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
