"""Limit what nodes may cost that joined by a token: whoever finds one can start any number of nodes.

Nodes that joined take at most half of the places for links and in the list of members, so
that a node that was enrolled always finds one. Of those who join by one token, so many are
known at once, and then one more each minute: nobody who is known loses his place to a later
one, and whoever has to wait is taken in some day, so that in the end all catalogs are equal.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ringgossip.content.catalog import Catalog
from ringgossip.identity import PeerId

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate

PAUSE = 60.0  # seconds between two nodes, once a token has let in as many as are known at once
TOO_MANY = "nodes that join by it"


class Guests:
    """Decides whether there is a place for one more."""

    def __init__(
        self, catalog: Catalog, linked: Callable[[], Sequence[PeerId]], most_links: int, at_once: int
    ) -> None:
        """`at_once`: how many nodes of one token are known without a pause."""
        self._catalog = catalog
        self._linked = linked
        self._most_links = most_links
        self._at_once = at_once
        self._next: dict[str, float] = {}  # by token: when the next of its nodes is taken in

    def may_enter(self, certificate: "NodeCertificate", now: float) -> bool:
        """Tell whether a node whose certificate is new here may be known now."""
        if certificate.grant is None or self._catalog.joined_by(certificate.grant.token) < self._at_once:
            return True
        return now >= self._next.get(certificate.grant.token, now)

    def entered(self, certificate: "NodeCertificate", now: float) -> None:
        """It is known from now on."""
        if (
            certificate.grant is not None
            and self._catalog.joined_by(certificate.grant.token) >= self._at_once
        ):
            self._next[certificate.grant.token] = now + PAUSE

    def may_link(self, certificate: "NodeCertificate") -> bool:
        """Tell whether there is a link for a node that has none."""
        linked = self._linked()
        if certificate.grant is None or len(linked) < self._most_links // 2:
            return True
        known = map(self._catalog.certificate, linked)
        return sum(one is not None and one.grant is not None for one in known) < self._most_links // 2
