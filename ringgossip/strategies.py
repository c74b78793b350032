"""The values of `strategy:`, which decide how a node distributes what it publishes.

All strategies use the same gossip. A strategy's `Plan` only sets which peers are notified at once, how many
copies are urgent, and how often under-replicated artifacts are offered again. `auto` picks a plan by the kind
of artifact and node; see `protocol/policy/push_plans.py`.

To add a strategy, register it before you start or open a peer:

    from ringgossip.strategies import Plan, register_strategy

    register_strategy(Plan("careful", fanout=1, interval=20.0, copies=4))
"""

from dataclasses import dataclass
from typing import Final

from ringgossip.errors import UsageError

NEVER = float("inf")


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one strategy. `interval` is in seconds; `copies` excludes the origin's own."""

    name: str
    fanout: int  # peers that are dialed and notified at once; gossip reaches the others shortly after
    interval: float  # how often under-replicated artifacts are offered again
    copies: int  # A new version is urgent until this many other nodes hold it, even if `copies:` is lower.
    persistent_first: bool = False  # notify ephemeral peers only when no persistent peer is left
    everyone: bool = False  # notify every eligible peer at once, ignoring `fanout`


PLANS: Final[dict[str, Plan]] = {
    plan.name: plan
    for plan in (
        #    name         fanout  interval  copies  persistent_first  everyone
        Plan("hybrid", 3, 60.0, 0, False, False),
        # `ephemeral` wants two urgent copies, because a node that holds one may be terminated at the same
        # time.
        Plan("ephemeral", 3, 30.0, 2, True, False),
        Plan("broadcast", 3, 60.0, 0, False, True),
        # `skip` is internal: coordinator nodes use it for the kinds that they do not receive.
        Plan("skip", 0, NEVER, 0, False, False),
    )
}


_BUILT_IN: Final = tuple(PLANS)


def register_strategy(plan: Plan) -> None:
    """Register a strategy before a peer starts. Idempotent for an equal `Plan`. Raises `UsageError`."""
    if PLANS.get(plan.name) == plan:
        return
    if plan.name in PLANS or plan.name == "auto" or not plan.name.isidentifier():
        raise UsageError(f"{plan.name!r} cannot name a new strategy: it is taken or not an identifier")
    if plan.fanout < 0 or plan.copies < 0 or not plan.interval > 0:
        raise UsageError(f"strategy {plan.name}: fanout and copies must be 0 or more, and interval above 0")
    PLANS[plan.name] = plan


def added_strategies() -> tuple[Plan, ...]:
    """Return the strategies that programs have added."""
    return tuple(plan for plan in PLANS.values() if plan.name not in _BUILT_IN)


def strategy_words() -> tuple[str, ...]:
    """Return the valid values of `strategy:`."""
    return (*(name for name in PLANS if name != "skip"), "auto")
