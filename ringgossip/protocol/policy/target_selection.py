"""Choose the peers to push a new version to, and the partners for gossip, by their weights."""

from collections.abc import Callable, Sequence

from ringgossip.content.record import Record
from ringgossip.events import PushRefused
from ringgossip.identity import PeerId
from ringgossip.identity.member import Member
from ringgossip.protocol.core import Choose, Emit, Out, RandomSource
from ringgossip.protocol.policy.census import wanted_kinds
from ringgossip.protocol.policy.push_plans import is_pushed, push_targets
from ringgossip.protocol.policy.receiving_rules import CODES, Candidate, Refusal, may_push, may_receive
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.policy.weighted_sampling import FairSampler

_MAX_POOL = 64  # gossip partners are drawn by weight from at most this many members
_RANDOM_BITS = 24  # drawn for each step of a shuffle


class TargetSelection:
    """Draws targets and partners, and remembers whose turn it is. `choose` overrides the partners."""

    def __init__(
        self,
        rules: Rules,
        *,
        holders: Callable[[Record], list[Candidate]],
        member: Callable[[PeerId], Member | None],
        alive: Callable[[], Sequence[PeerId]],
        rng: RandomSource,
        choose: Choose | None,
    ) -> None:
        """`holders` returns the members that pull a version without being asked to."""
        self._rules = rules
        self._holders = holders
        self._member = member
        self._alive = alive
        self._rng = rng
        self._choose = choose
        self._push_sampler: FairSampler[PeerId] = FairSampler()
        self._partner_sampler: FairSampler[PeerId] = FairSampler()
        self._reported_refusals: dict[tuple[PeerId, str], str] = {}  # the last code, by (peer, kind)

    def push_targets(self, record: Record, now: float) -> tuple[list[PeerId], Out]:
        """Return the peers to push a version of ours to, and events for peers that refuse it."""
        if not is_pushed(record.kind, _completed_games(record), self._rules.settings.min_games):
            return [], []
        me = self._rules.myself()
        candidates = []
        for candidate in self._holders(record):
            if candidate.peer == self._rules.me or self._rules.is_in_grace_period(candidate.peer):
                continue
            if may_push(me, candidate, record.kind):
                candidates.append(candidate)
        out = self._report_refusals(record.kind)

        def weight(candidate: Candidate) -> float:
            return self._rules.weights.target_weight(candidate, record, now)

        plan = self._rules.plan(record.kind)
        chosen = push_targets(plan, candidates, weight, self._push_sampler, self._rng)
        return [candidate.peer for candidate in chosen], out

    def forget_gone_members(self) -> None:
        """Forget the refusals of the peers that are no longer members, such as last week's spot instances."""
        self._reported_refusals = {
            (peer, kind): code
            for (peer, kind), code in self._reported_refusals.items()
            if self._member(peer) is not None
        }

    def _report_refusals(self, kind: str) -> Out:
        """Emit `PushRefused`, once per reason, for each peer that wants this kind but refuses it now."""
        out = Out()
        for peer in self._alive():
            if peer == self._rules.me:
                continue
            candidate = self._rules.candidate(peer)
            if candidate is None or kind not in wanted_kinds(candidate):
                continue
            verdict = may_receive(candidate, kind)
            if not isinstance(verdict, Refusal):
                self._reported_refusals[peer, kind] = ""  # Its next refusal is reported again.
                continue
            if verdict.code != self._reported_refusals.get((peer, kind), ""):
                out.append(Emit(PushRefused(candidate.name, kind, verdict.code, verdict.sentence)))
            self._reported_refusals[peer, kind] = verdict.code
        return out

    def on_refusal(self, peer: PeerId, kind: str, code: str) -> Out:
        """Handle a peer's refusal of a kind; emit `PushRefused` unless it was already reported."""
        member = self._member(peer)
        reported_code = self._reported_refusals.get((peer, kind), "")
        self._reported_refusals[peer, kind] = code
        if member is None or code == reported_code:
            return []
        sentence = f"{member.name}: {CODES.get(code, code)}"
        return [Emit(PushRefused(member.name, kind, code, sentence))]

    def partners(self, count: int) -> list[PeerId]:
        """Return up to `count` gossip partners, drawn with probability proportional to weight."""
        others = [peer for peer in self._alive() if peer != self._rules.me]
        if self._choose is not None:
            return self._partners_chosen_by(self._choose, others, count)
        # First draw a pool uniformly, and then the partners from that pool by weight.
        pool_size = self._pool_size(others, count)
        self._shuffle_front(others, pool_size)
        weights = {peer: self._rules.weights.partner_weight(peer) for peer in others[:pool_size]}
        are_weights_equal = len(set(weights.values())) <= 1
        if are_weights_equal:
            return others[:count]
        return self._partner_sampler.draw(weights, count, self._rng)

    def _partners_chosen_by(self, choose: Choose, others: list[PeerId], count: int) -> list[PeerId]:
        """Return the partners that `choose` selects from the names of the other members."""
        peer_by_name = {}
        for peer in others:
            member = self._member(peer)
            if member is not None:
                peer_by_name[member.name] = peer
        return [peer_by_name[name] for name in choose(list(peer_by_name), count)]

    def _pool_size(self, others: list[PeerId], count: int) -> int:
        """Return from how many members to draw `count` partners by weight."""
        distinct_weights = {self._rules.weights.partner_weight(peer) for peer in others[:_MAX_POOL]}
        if len(others) <= _MAX_POOL and len(distinct_weights) <= 1:
            return count  # All members weigh the same, so the uniform draw is enough.
        return _MAX_POOL

    def _shuffle_front(self, peers: list[PeerId], count: int) -> None:
        """Move `count` uniformly drawn peers to the front of the list: a partial Fisher-Yates shuffle."""
        for index in range(min(count, len(peers))):
            remaining = len(peers) - index
            offset = (self._rng.getrandbits(_RANDOM_BITS) * remaining) >> _RANDOM_BITS  # in range(remaining)
            drawn = index + offset
            peers[index], peers[drawn] = peers[drawn], peers[index]


def _completed_games(record: Record) -> int | None:
    """Return the number of completed games that a version's metadata states, if it does."""
    games = record.metadata.get("games_completed")
    return games if isinstance(games, int) else None
