"""Forget the holdings of members that are gone, once nothing waits for them.

Hundreds of rented machines pass through a cluster, and each has announced its copies. Those matter while
repair waits for the member (`holdings/absent_holders.py`). They also matter for as long as the only
trainer is away, because `status` measures its lag by them. A member that returns later lists its copies
again, as after our restart.
"""

from typing import Final

from ringgossip._base.passes import Worklist
from ringgossip.identity import PeerId
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.policy.census import wants_some
from ringgossip.protocol.timers import Deadlines, Name

_MARGIN: Final = 60.0  # seconds for the rescan that follows the wait, which reads those holdings
_ENTRIES_PER_WAKE: Final = 2000


def _deadline_name(peer: PeerId) -> Name:
    """Return the key of a member's deadline. Each has only one, so the label is empty."""
    return ("", peer)


class DepartedHolders:
    """The state machine that removes gone members from the replica map."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._rules = context.rules
        self._deadlines = Deadlines()
        self._gone_at: dict[PeerId, float] = {}
        self._remaining: dict[PeerId, Worklist[bytes]] = {}  # the entries of those that are being forgotten

    def on_member_down(self, peer: PeerId, now: float) -> None:
        """Begin the wait for a member that left or was declared dead."""
        self._gone_at[peer] = now
        self._deadlines.set(_deadline_name(peer), now + self._wait_seconds())

    def on_member_up(self, peer: PeerId) -> None:
        """Keep what we still know of a member. Its next digest shows whether anything is missing."""
        self._gone_at.pop(peer, None)
        self._remaining.pop(peer, None)
        self._deadlines.cancel(_deadline_name(peer))

    def _wait_seconds(self) -> float:
        """Return how long we keep the holdings of a member that is gone."""
        repair_wait = max(self._rules.settings.repair_after_seconds, self._context.settings.replicas.grace)
        return repair_wait + _MARGIN

    def _is_only_consumer(self, peer: PeerId) -> bool:
        """Return whether a gone member is expected back, and wants a kind that no living one wants."""
        member = self._rules.candidate(peer)
        if member is None or member.ephemeral or self._context.catalog.retired(member.name):
            return False
        candidates = map(self._rules.candidate, self._context.membership.alive())
        living = [candidate for candidate in candidates if candidate is not None]
        for kind in self._rules.kinds:
            if wants_some(member, kind) and not any(wants_some(other, kind) for other in living):
                return True
        return False

    def wake(self, now: float) -> Out:
        """Handle one member whose wait is over: wait again, or forget a batch of its entries."""
        deadline = self._deadlines.pop_due(now)
        if deadline is None:
            return []
        _, peer_bytes = deadline
        peer = PeerId(bytes(peer_bytes))
        is_awaited = now < self._gone_at[peer] + self._wait_seconds()  # A reload may have prolonged the wait.
        if is_awaited or self._context.dialing.linked(peer) or self._is_only_consumer(peer):
            self._deadlines.set(deadline, now + self._wait_seconds())
        else:
            self._forget_batch(peer, now)
        return []

    def _forget_batch(self, peer: PeerId, now: float) -> None:
        """Remove some of a member's entries from the replica map, and schedule the rest."""
        replica_map = self._context.replica_map
        if not self._remaining.get(peer):
            self._remaining[peer] = Worklist(replica_map.entries_held_by(peer))
        batch = self._remaining[peer].take(_ENTRIES_PER_WAKE)
        is_all_forgotten = replica_map.forget(peer, batch)
        if is_all_forgotten:
            del self._remaining[peer]
            del self._gone_at[peer]
        else:
            self._deadlines.set(_deadline_name(peer), now + self._context.settings.replicas.scan_pause)

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._deadlines.next() if self._gone_at else NEVER
