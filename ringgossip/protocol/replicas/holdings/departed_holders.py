"""Forget the holdings of members that are gone, once nothing waits for them.

Hundreds of rented machines pass through a cluster, and each has announced its copies. Those matter while
repair waits for the member (`redundancy/absent_holders.py`). They also matter for as long as the only trainer is away, because
`status` measures its lag by them. A member that returns later lists its copies again, as after our restart.
"""

from typing import Final

from ringgossip._base.passes import Worklist
from ringgossip.identity import PeerId
from ringgossip.kinds import KINDS
from ringgossip.protocol.context import Context
from ringgossip.protocol.core import NEVER, Out
from ringgossip.protocol.policy.wanting import wants_some
from ringgossip.protocol.timers import Deadlines

_MARGIN: Final = 60.0  # seconds for the rescan that follows the wait, which reads those holdings
_BATCH: Final = 2000


class DepartedHolders:
    """The state machine that removes gone members from the replica map."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._rules = context.rules
        self._deadlines = Deadlines()
        self._gone_at: dict[PeerId, float] = {}
        self._remaining: dict[PeerId, Worklist[bytes]] = {}  # the entries of those that are being forgotten

    def member_down(self, peer: PeerId, now: float) -> None:
        """Begin the wait for a member that left or was declared dead."""
        self._gone_at[peer] = now
        self._deadlines.set(("", peer), now + self._wait())

    def member_up(self, peer: PeerId) -> None:
        """Keep what we still know of a member. Its next digest shows whether anything is missing."""
        self._gone_at.pop(peer, None)
        self._remaining.pop(peer, None)
        self._deadlines.cancel(("", peer))

    def _wait(self) -> float:
        return max(self._rules.settings.repair_after_seconds, self._context.settings.replicas.grace) + _MARGIN

    def _is_missed(self, peer: PeerId) -> bool:
        """Return whether a lasting member wants a kind that no living one wants."""
        member = self._rules.candidate(peer)
        if member is None or member.ephemeral or self._context.catalog.retired(member.name):
            return False
        living = list(filter(None, map(self._rules.candidate, self._context.membership.alive())))
        wanted = (kind for kind in KINDS if wants_some(member, kind))
        return any(not any(wants_some(other, kind) for other in living) for kind in wanted)

    def wake(self, now: float) -> Out:
        """Forget one batch of one member's entries."""
        if (name := self._deadlines.pop_due(now)) is None:
            return []
        peer, replica_map = PeerId(bytes(name[1])), self._context.replica_map
        is_awaited = now < self._gone_at[peer] + self._wait()  # A reload may have prolonged the wait.
        if is_awaited or self._context.dialing.linked(peer) or self._is_missed(peer):
            self._deadlines.set(name, now + self._wait())
            return []
        if not self._remaining.get(peer):
            self._remaining[peer] = Worklist(replica_map.held_by(peer))
        if replica_map.forget(peer, self._remaining[peer].take(_BATCH)):
            del self._remaining[peer], self._gone_at[peer]
        else:
            self._deadlines.set(name, now + self._context.settings.replicas.scan_pause)
        return []

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._deadlines.next() if self._gone_at else NEVER
