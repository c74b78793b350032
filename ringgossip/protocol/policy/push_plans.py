"""How a node pushes a new version: by which plan, whether at once, and to which of the candidates.

The plans are defined in `ringgossip/strategies.py`. A plan sets how many targets there are, and `weights.py`
decides which. These functions keep no state, so the strategy `auto` follows changes in the node's role.
`target_selection.py` applies them to the present members.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace

from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import RandomSource
from ringgossip.protocol.policy.receiving_rules import Candidate
from ringgossip.protocol.policy.weighted_sampling import FairSampler
from ringgossip.strategies import NEVER, PLANS, Plan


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
    if not KINDS[kind].rescues_games or games is None:
        return True
    return games >= min_games


def push_targets(
    plan: Plan,
    candidates: Iterable[Candidate],
    weight: Callable[[Candidate], float],
    sampler: FairSampler[PeerId],
    rng: RandomSource,
) -> list[Candidate]:
    """Return the peers to push a new publication to, in order.

    `candidates` are the other reachable peers that may receive it. At most one peer per shared disk is
    chosen. With `plan.everyone` there is no fanout limit, and heavier peers tend to come earlier.
    """
    pool = {candidate.peer: candidate for candidate in candidates}
    weights = {peer: weight(candidate) for peer, candidate in pool.items()}
    count = len(pool) if plan.everyone else plan.fanout
    order = [pool[peer] for peer in sampler.order(weights, count, rng)]
    if plan.persistent_first:
        order.sort(key=lambda candidate: candidate.ephemeral)
    first_by_disk: dict[tuple[str, str | PeerId], Candidate] = {}
    for candidate in order:
        if len(first_by_disk) >= count:
            break
        first_by_disk.setdefault(candidate.failure_domain, candidate)
    targets = list(first_by_disk.values())
    sampler.note(weights, [target.peer for target in targets])
    return targets
