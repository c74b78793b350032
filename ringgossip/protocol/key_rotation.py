"""Change the gossip key everywhere, and lose nobody who is away meanwhile.

The authority's order goes from link to link, to members that were enrolled, and to
who comes back. Each peer takes three steps: it opens packets sealed with the new key,
soon seals with it, and at last opens none sealed with older keys. Links still accept
those, for the certificate has proven who comes: so a member that was away hears of
the new key. Nobody seals with it while a member is there that cannot hear of it.
"""

from collections.abc import Callable, Sequence

from ringgossip.identity import PeerId
from ringgossip.identity.keyring import KeyOrder
from ringgossip.protocol.core import LINK, NEVER, ChangeKeys, KeyStep, Notary, Out, Send
from ringgossip.wire.messages import NewGossipKey

USE_AFTER = 10.0  # seconds: an order reaches all that are linked in one or two
END_AFTER = 60.0  # a packet that is on its way, or a partition that heals at once, loses nothing
_LOOK = 10.0


class KeyRotation:
    """The machine that takes these steps in time."""

    def __init__(
        self,
        notary: Notary,
        kept: tuple[bytes, KeyStep],
        links: Callable[[], Sequence[PeerId]],
        hears: Callable[[PeerId], bool],
        deaf: Callable[[], Sequence[str]],
        now: float,
    ) -> None:
        """`kept`: the last order, if any, and the step taken before the peer was started.

        `hears` says whether a member may be told of a key, `deaf` who is there and cannot be.
        """
        self._notary = notary
        self._links = links
        self._hears = hears
        self._deaf = deaf
        packed, self._step = kept
        self._order = notary.read_key_order(packed) if packed else None
        self._due = now + USE_AFTER if packed and self._step is not KeyStep.END else NEVER

    def ordered(self, packed: bytes, sender: PeerId | None, now: float) -> Out:
        """Take an order, and pass it on; raises `PeerMisbehaved` for one that is not the authority's."""
        order = self._notary.read_key_order(packed)
        if self._order is not None and order.number <= self._order.number:
            return []
        self._order, self._step, self._due = order, KeyStep.OPEN, now + USE_AFTER
        others = [peer for peer in self._links() if peer != sender and self._hears(peer)]
        return [ChangeKeys(packed, KeyStep.OPEN), *[self._told(peer, order) for peer in others]]

    def greeted(self, peer: PeerId) -> Out:
        """A member is linked, and its card is known: perhaps it was away."""
        return [] if self._order is None or not self._hears(peer) else [self._told(peer, self._order)]

    def _told(self, peer: PeerId, order: KeyOrder) -> Send:
        return Send(peer, NewGossipKey(order.packed), LINK)

    def wake(self, now: float) -> Out:
        """Take the next step, unless somebody would hear us no more."""
        if now < self._due or self._order is None:
            return []
        if self._deaf():
            self._due = now + _LOOK
            return []
        self._step = KeyStep.USE if self._step is KeyStep.OPEN else KeyStep.END
        self._due = now + END_AFTER if self._step is KeyStep.USE else NEVER
        return [ChangeKeys(self._order.packed, self._step)]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
