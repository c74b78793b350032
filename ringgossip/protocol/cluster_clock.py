"""Wall-clock time that the cluster agrees on, for timestamps in records and for expiry by age.

Enrolled members send their wall clock when a link opens, and again when it steps. Each reading is
stored as an offset from our monotonic clock, so it stays valid without further messages. Token nodes
have no vote: one token can create any number of them.
"""

from typing import Final

from ringgossip.identity import PeerId
from ringgossip.protocol.core import LINK, Out, Send
from ringgossip.protocol.links.connections import Dialing
from ringgossip.protocol.membership.membership import Membership
from ringgossip.protocol.membership.node_metadata import JOINED
from ringgossip.wire.messages import WallClock

MAX_SKEW: Final = 600.0  # seconds from the median beyond which a clock is wrong
# Clock changes of up to this many seconds are rounding or drift. Ignoring them keeps timestamps in order.
_STEP: Final = 2.0


class ClusterClock:
    """Our wall clock, checked against the median of the living enrolled members."""

    def __init__(self, enrolled: bool, membership: Membership, dialing: Dialing) -> None:
        self._enrolled = enrolled
        self._membership = membership
        self._dialing = dialing
        self._own: float | None = None  # wall clock minus monotonic clock; None before the first reading
        self._offsets: dict[PeerId, float] = {}  # other enrolled members' wall clocks minus our monotonic one

    def read(self, wall: float, now: float) -> Out:
        """Take a reading of our wall clock; after a step, send it to every neighbour."""
        if self._own is not None and abs(wall - now - self._own) <= _STEP:
            return []
        self._own = wall - now
        return [effect for peer in self._dialing.peers() for effect in self.greeted(peer, now)]

    def greeted(self, peer: PeerId, now: float) -> Out:
        """Send our wall clock to a neighbour that has just introduced itself."""
        member = self._membership.member(peer)
        if not self._enrolled or self._own is None or member is None:
            return []
        return [Send(peer, WallClock(max(0, int(now + self._own))), LINK)]

    def heard(self, peer: PeerId, message: WallClock, now: float) -> None:
        """Store the clock of an enrolled member."""
        self._offsets[peer] = message.seconds - now

    def _living(self) -> list[float]:
        return [self._offsets[peer] for peer in self._membership.alive() if peer in self._offsets]

    def _medians(self, own: float) -> tuple[float, float]:
        """Return the low and the high median offset; they differ for an even number of clocks."""
        offsets = self._living()
        offsets = sorted([*offsets, own] if self._enrolled or not offsets else offsets)
        return offsets[(len(offsets) - 1) // 2], offsets[len(offsets) // 2]

    def wall(self, now: float) -> float:
        """Return Unix seconds: our own clock, or the median if ours is wrong. 0 before the first reading."""
        if self._own is None:
            return 0.0
        low, high = self._medians(self._own)
        nearest = min(max(self._own, low), high)
        return now + (self._own if abs(nearest - self._own) <= MAX_SKEW else nearest)

    def confirmed(self, now: float) -> float | None:
        """Return Unix seconds if the cluster confirms our clock; None if we are alone, or ours is wrong."""
        return None if self._own is None or self.doubt(now) else now + self._own

    def uncontested(self, now: float) -> float:
        """Return Unix seconds by our own clock if no living member has sent its clock; otherwise 0."""
        return 0.0 if self._own is None or self._living() else now + self._own

    def doubt(self, now: float) -> str:
        """Return why the cluster does not confirm our clock; empty if it does."""
        if self._own is None or len(self._membership.alive()) <= 1:
            return "no other member is there to confirm this node's clock"
        if not self._living() and not self._is_only_enrolled():
            return "only enrolled members can confirm the clock, and none is connected; start one"
        if any(abs(median - self._own) > MAX_SKEW for median in self._medians(self._own)):
            return "the clocks of this node and of the others are over ten minutes apart; correct them"
        return ""

    def _is_only_enrolled(self) -> bool:
        """Return whether we are enrolled and no other living member is going to send its clock."""
        others = (peer for peer in self._membership.alive() if peer != self._membership.me)
        members = (self._membership.member(peer) for peer in others)
        return self._enrolled and not any(
            member is not None and JOINED not in member.facts.abilities for member in members
        )
