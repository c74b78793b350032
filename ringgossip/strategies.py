"""The strategies that `strategy:` may name: how a node spreads what it publishes, a row of numbers each.

Every strategy rests on the same gossip. Its row only says who is told at once, how
many copies are urgent, and how often what has too few copies is offered again. `auto`
chooses a row by the kind of data and of node: see `protocol/policy/weights.py`.

A program adds a strategy of its own before it starts or opens a peer:


    register_strategy(Plan("careful", fanout=1, interval=20.0, copies=4))

Source: reference, "Sync Strategies"; field notes, section 1.
"""

from dataclasses import dataclass
from typing import Final

from ringgossip.errors import UsageError

NEVER = float("inf")


@dataclass(frozen=True, slots=True)
class Plan:
    """One row. `interval` in seconds, `copies` beside our own."""

    name: str
    fanout: int  # peers that are linked and told at once; gossip tells the others a moment later
    interval: float  # main cycle: what is below its copies by then is offered again
    copies: int  # write-through: urgent until so many others hold it, even if `copies:` says fewer
    persistent_first: bool = False  # ephemeral peers are told only when no other is left
    everyone: bool = False  # every eligible peer is told at once, whatever `fanout` says


PLANS: Final[dict[str, Plan]] = {
    plan.name: plan
    for plan in (
        #    name         fanout  interval  copies  persistent_first  everyone
        Plan("hybrid", 3, 60.0, 0, False, False),
        # Two copies: one more machine may vanish in the same minute.
        Plan("ephemeral", 3, 30.0, 2, True, False),
        Plan("broadcast", 3, 60.0, 0, False, True),
        # What coordinators do with kinds that they do not take; no word for users.
        Plan("skip", 0, NEVER, 0, False, False),
    )
}


_OURS: Final = tuple(PLANS)


def register_strategy(plan: Plan) -> None:
    """Add a strategy, before a peer starts; the same row may be added again. Raises `UsageError`."""
    if PLANS.get(plan.name) == plan:
        return
    if plan.name in PLANS or plan.name == "auto" or not plan.name.isidentifier():
        raise UsageError(f"{plan.name!r} cannot name a new strategy: it is taken, or no plain word")
    if plan.fanout < 0 or plan.copies < 0 or not plan.interval > 0:
        raise UsageError(f"strategy {plan.name}: fanout and copies are 0 or more, the interval is above 0")
    PLANS[plan.name] = plan


def added_strategies() -> tuple[Plan, ...]:
    """Return the strategies that programs have added."""
    return tuple(plan for plan in PLANS.values() if plan.name not in _OURS)


def strategy_words() -> tuple[str, ...]:
    """Return what `strategy:` may say."""
    return (*(name for name in PLANS if name != "skip"), "auto")
