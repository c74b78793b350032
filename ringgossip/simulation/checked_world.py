"""The `World` for users' own tests, which checks all promises automatically as time advances.

The base class checks only what each step touched. Membership, table sizes, rates and rules need periodic
checks. Stories schedule those themselves; this class runs them inside `run`.
"""

from collections.abc import Sequence
from typing import Any

from ringgossip.simulation import world
from ringgossip.simulation.checks.periodic import BoundChecks, MemberChecks, RuleChecks
from ringgossip.simulation.specs import PeerSpec

_CHECK_INTERVAL = 0.5  # minimum virtual seconds between checks; longer in large clusters, to save CPU


class World(world.World):
    """A simulated cluster that raises `PromiseBroken` as soon as a promise is violated."""

    def __init__(
        self,
        peers: int | Sequence[PeerSpec] = 5,
        *,
        check: bool = True,
        no_false_death: bool = False,
        **more: Any,
    ) -> None:
        """See `world.World`. With `no_false_death`, declaring a reachable, running peer dead is an error."""
        super().__init__(peers, check=check, **more)
        self._periodic: list[MemberChecks | BoundChecks | RuleChecks] = []
        if check:
            members = MemberChecks(self, self.checks, no_false_death=no_false_death)
            self._periodic = [members, BoundChecks(self, self.checks), RuleChecks(self, self.checks)]
        self._check_interval = max(_CHECK_INTERVAL, len(self.nodes) / 128)
        self._next_check = self._check_interval

    def run(self, seconds: float) -> None:
        """Advance virtual time, running the periodic checks along the way."""
        until = self.now + seconds
        while self.now < until:
            super().run(min(until, self._next_check) - self.now)
            if self.now >= self._next_check:
                for checks in self._periodic:
                    checks.check()
                self._next_check = self.now + self._check_interval
        if not seconds:
            super().run(0.0)
