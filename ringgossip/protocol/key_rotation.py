"""Rotate the gossip key across the cluster without losing members that are offline meanwhile.

The authority's signed order is forwarded over links to enrolled members, including those that return later.
Each peer takes three steps: accept datagrams encrypted with the new key, then encrypt with it, and finally
reject older keys. Links still accept older keys, because the certificate authenticates the peer; that is how
a returning member learns the new key.
"""

from collections.abc import Callable, Sequence

from ringgossip.identity import PeerId
from ringgossip.identity.keyring import KeyOrder
from ringgossip.protocol.core import LINK, NEVER, ChangeKeys, KeyStep, Out, Send, Signer
from ringgossip.wire.messages import NewGossipKey

# Seconds from accepting a new key to encrypting with it. The rotation order reaches all linked members in one
# or two seconds.
USE_AFTER = 10.0
# Seconds from encrypting with a new key to rejecting older ones. This covers packets in flight and brief
# partitions.
END_AFTER = 60.0


class KeyRotation:
    """The state machine that times the steps of a key rotation."""

    def __init__(
        self,
        *,
        signer: Signer,
        kept: tuple[bytes, KeyStep],
        links: Callable[[], Sequence[PeerId]],
        hears: Callable[[PeerId], bool],
        now: float,
    ) -> None:
        """`kept` is the persisted last order (empty if none) and the step reached before this start.

        `hears` returns whether a member may be sent the key.
        """
        self._signer = signer
        self._links = links
        self._hears = hears
        packed, self._step = kept
        self._order = signer.read_key_order(packed) if packed else None
        self._due = now + USE_AFTER if packed and self._step is not KeyStep.END else NEVER

    def ordered(self, packed: bytes, sender: PeerId | None, now: float) -> Out:
        """Apply and forward an order; raise `PeerMisbehaved` unless the authority signed it."""
        order = self._signer.read_key_order(packed)
        if self._order is not None and order.number <= self._order.number:
            return []
        self._order, self._step, self._due = order, KeyStep.OPEN, now + USE_AFTER
        others = [peer for peer in self._links() if peer != sender and self._hears(peer)]
        return [ChangeKeys(packed, KeyStep.OPEN), *[self._send_order(peer, order) for peer in others]]

    def greeted(self, peer: PeerId) -> Out:
        """Send the latest order to a newly linked member, which may have missed it."""
        return [] if self._order is None or not self._hears(peer) else [self._send_order(peer, self._order)]

    def _send_order(self, peer: PeerId, order: KeyOrder) -> Send:
        return Send(peer, NewGossipKey(order.packed), LINK)

    def wake(self, now: float) -> Out:
        """Take the next step if it is due."""
        if now < self._due or self._order is None:
            return []
        self._step = KeyStep.USE if self._step is KeyStep.OPEN else KeyStep.END
        self._due = now + END_AFTER if self._step is KeyStep.USE else NEVER
        return [ChangeKeys(self._order.packed, self._step)]

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        return self._due
