"""Admission control for token nodes.

Anyone who obtains a join token can start any number of nodes, so their cost is limited.

Token nodes may use at most half of the link slots and half of the member table, so that an enrolled node
always finds room. Each token admits a fixed number of nodes immediately, then one per minute. A known node
is never displaced by a later one, and a waiting node is admitted eventually, so all catalogs converge.
"""

from collections.abc import Callable, Container, Sequence

from ringgossip.content.catalog import Catalog
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.problems import Problem, problem

PAUSE = 60.0  # seconds between admissions once a token has used up its immediate allowance
TOO_MANY = "nodes that join by it"
_WARN_SHARE = 0.8


class TokenAdmission:
    """Decides whether a token node may join the member table, and whether it may link."""

    def __init__(
        self, *, catalog: Catalog, linked: Callable[[], Sequence[PeerId]], max_links: int, at_once: int
    ) -> None:
        """`at_once` is the number of nodes per token that are admitted without delay."""
        self._catalog = catalog
        self._linked = linked
        self._max_links = max_links
        self._at_once = at_once
        self._next: dict[str, float] = {}  # token -> earliest time of its next admission

    def may_enter(self, certificate: NodeCertificate, now: float) -> bool:
        """Return whether a node with a new certificate may be admitted now."""
        if certificate.grant is None or self._catalog.joined_by(certificate.grant.token) < self._at_once:
            return True
        return now >= self._next.get(certificate.grant.token, now)

    def entered(self, certificate: NodeCertificate, now: float) -> None:
        """Record that a node was admitted."""
        if (
            certificate.grant is not None
            and self._catalog.joined_by(certificate.grant.token) >= self._at_once
        ):
            self._next[certificate.grant.token] = now + PAUSE

    def problems(self, in_use: Callable[[], Container[str]]) -> list[Problem]:
        """Return a warning for each token that nears its limit, and that is `in_use` by a living member."""
        joined_by = self._catalog.joined_by
        return [
            problem(
                "token_filling",
                f"{token} has admitted {joined_by(token):,} machines, and admits only one a minute "
                f"beyond {self._at_once:,}",
                "make a new one with `ringgossip token`, and hand it out: "
                "see `ringgossip help use-rented-machines`",
                about=token,
            )
            for token in self._catalog.tokens()
            if joined_by(token) >= _WARN_SHARE * self._at_once and token in in_use()
        ]

    def may_link(self, certificate: NodeCertificate) -> bool:
        """Return whether a link slot is available for this node."""
        linked = self._linked()
        if certificate.grant is None or len(linked) < self._max_links // 2:
            return True
        known = map(self._catalog.certificate, linked)
        return sum(other is not None and other.grant is not None for other in known) < self._max_links // 2
