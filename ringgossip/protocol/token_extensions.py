"""Spread and store the authority's orders that extend join tokens (`identity/extension.py`).

A new order is flooded over the links, and every new link carries the orders in force, so members that were
offline catch up. Orders are persisted as flags.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import TokenExtended
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.extension import Extension, claimed_by, extended
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import LINK, Emit, Out, Send, Signer
from ringgossip.protocol.membership.member_states import LENIENT
from ringgossip.wire.messages import MAX_EXTENSIONS, Extensions


class TokenExtensions:
    """The latest order for each token; beyond `MAX_EXTENSIONS`, the order that ends first is dropped."""

    def __init__(
        self,
        *,
        signer: Signer,
        flags: flag_rows.FlagRows,
    ) -> None:
        """`flags` are the persisted flags of earlier runs."""
        self._signer = signer
        self._orders: dict[str, Extension] = {}
        for packed in flag_rows.extension_orders(flags):
            with suppress(PeerMisbehaved):  # Other members send a damaged order again.
                self._add(packed)

    def extension_of(self, certificate: NodeCertificate) -> Extension | None:
        """Return the order that extends the token of this certificate, if there is one."""
        return None if certificate.grant is None else self._orders.get(certificate.grant.token)

    def extended(self, certificate: NodeCertificate) -> NodeCertificate:
        """Return `certificate` with the end that is in force."""
        return (
            certificate
            if certificate.grant is None
            else extended(certificate, self.extension_of(certificate))
        )

    def orders(self) -> list[bytes]:
        """Return the packed orders."""
        return [order.packed for order in self._orders.values()]

    def received(
        self, orders: Iterable[bytes], sender: PeerId | None, linked: Sequence[PeerId]
    ) -> tuple[Out, str]:
        """Store and forward the new orders. Return the effects, and what is wrong with an order, if any."""
        before, problem = dict(self._orders), ""
        try:
            for packed in orders:
                self._add(packed)
        except PeerMisbehaved as error:
            problem = str(error)
        new = [order for token, order in self._orders.items() if before.get(token) is not order]
        if not new:
            return [], problem
        out: Out = [flag_rows.store_extension_order(order.packed, True) for order in new]
        out += [
            flag_rows.store_extension_order(old.packed, False)
            for old in before.values()
            if self._orders.get(old.token) is not old
        ]
        out += [Emit(TokenExtended(order.token, order.not_after)) for order in new]
        message = Extensions(tuple(order.packed for order in new))
        out += [Send(peer, message, LINK) for peer in linked if peer != sender]
        return out, problem

    def greeted(self, peer: PeerId, wall: float) -> Out:
        """Send a newly linked member the orders that have not ended by any member's clock."""
        orders = tuple(order.packed for order in self._orders.values() if order.not_after + LENIENT > wall)
        return [Send(peer, Extensions(orders), LINK)] if orders else []

    def _add(self, packed: bytes) -> None:
        # Verify only an order that would be stored, so that known ones cost no signature check.
        token, not_after = claimed_by(packed)
        replaced = self._orders.get(token)
        if replaced is None and len(self._orders) >= MAX_EXTENSIONS:
            replaced = min(self._orders.values(), key=lambda order: order.not_after)
        if replaced is None or replaced.not_after < not_after:
            order = self._signer.read_extension(packed)
            if replaced is not None:
                del self._orders[replaced.token]
            self._orders[token] = order
