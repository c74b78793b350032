"""Spread and store the authority's orders that extend join tokens, and its list of the renewed ones.

A new order or list is flooded over the links, and every new link carries those that we have, so members that
were offline catch up. They are persisted as flags. `identity/extension.py` and `identity/renewals.py` have
the formats.
"""

from collections.abc import Sequence
from contextlib import suppress

from ringgossip.errors import PeerMisbehaved
from ringgossip.events import TokenExtended
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.extension import Extension, claimed_by, extended
from ringgossip.identity.renewals import Renewals, claimed_time
from ringgossip.protocol import flag_rows
from ringgossip.protocol.core import LINK, Emit, Out, Send, Signer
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
        self.renewals: Renewals | None = None  # the latest list
        for packed in flag_rows.renewal_lists(flags):
            with suppress(PeerMisbehaved):
                self._add_renewals(packed)

    def extension_of(self, certificate: NodeCertificate) -> Extension | None:
        """Return the order that extends the token of this certificate, if there is one."""
        return None if certificate.grant is None else self._orders.get(certificate.grant.token)

    def extended(self, certificate: NodeCertificate) -> NodeCertificate:
        """Return `certificate` with the end of its token. `Leases.extended` may give the node longer."""
        return (
            certificate
            if certificate.grant is None
            else extended(certificate, self.extension_of(certificate))
        )

    def orders(self) -> list[bytes]:
        """Return the packed orders."""
        return [order.packed for order in self._orders.values()]

    def packed_renewals(self) -> bytes:
        """Return the latest renewal list, packed; empty if there is none."""
        return b"" if self.renewals is None else self.renewals.packed

    def received(
        self, message: Extensions, sender: PeerId | None, linked: Sequence[PeerId]
    ) -> tuple[Out, str]:
        """Store and forward what is new. Return the effects, and what is wrong with the message, if any."""
        before, problem = dict(self._orders), ""
        old_renewals = self.packed_renewals()
        try:
            if message.renewals:
                self._add_renewals(message.renewals)
            for packed in message.orders:
                self._add(packed)
        except PeerMisbehaved as error:
            problem = str(error)
        new = [order for token, order in self._orders.items() if before.get(token) is not order]
        new_renewals = b"" if self.packed_renewals() == old_renewals else self.packed_renewals()
        if not new and not new_renewals:
            return [], problem
        out: Out = []
        if new_renewals:
            out.append(flag_rows.store_renewal_list(new_renewals, True))
        if new_renewals and old_renewals:
            out.append(flag_rows.store_renewal_list(old_renewals, False))
        out += [flag_rows.store_extension_order(order.packed, True) for order in new]
        out += [
            flag_rows.store_extension_order(old.packed, False)
            for old in before.values()
            if self._orders.get(old.token) is not old
        ]
        out += [Emit(TokenExtended(order.token, order.not_after)) for order in new]
        news = Extensions(tuple(order.packed for order in new), new_renewals)
        out += [Send(peer, news, LINK) for peer in linked if peer != sender]
        return out, problem

    def greeted(self, peer: PeerId, leases: tuple[tuple[bytes, int], ...]) -> Out:
        """Send a newly linked member all orders, the list and our `leases`.

        They go in one message: with only a part, a peer that was off for months would declare members gone.
        An order that has ended still shows that the user chose that end.
        """
        message = Extensions(tuple(self.orders()), self.packed_renewals(), leases)
        return [] if message == Extensions(()) else [Send(peer, message, LINK)]

    def _add_renewals(self, packed: bytes) -> None:
        known, signed_at = self.renewals, claimed_time(packed)
        if (
            known is not None
            and signed_at is not None
            and (signed_at, packed) <= (known.signed_at, known.packed)
        ):
            return
        self.renewals = self._signer.read_renewals(packed)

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
