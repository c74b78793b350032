"""Find out when all members have an ability, so that it can be demanded of everybody.

Somebody who is away may come back with an old version, and must be let in. So it is asked
of all only when every node with valid credentials was seen to have the ability. Who was is
remembered over a restart.
"""

from collections.abc import Callable, Iterable

from ringgossip.content.catalog import Catalog
from ringgossip.content.record import ArtifactKey
from ringgossip.identity import PeerId
from ringgossip.identity.certificate import expired
from ringgossip.protocol.core import Out, Remember
from ringgossip.results import Member


class Rollout:
    """One ability on its way through the cluster."""

    def __init__(
        self,
        ability: str,
        catalog: Catalog,
        members: Callable[[], Iterable[Member]],
        flags: Iterable[tuple[ArtifactKey, str, int]],
    ) -> None:
        """`flags` are those that `look` had remembered."""
        self.complete = False
        self._ability = ability
        self._flag = f"can {ability}"
        self._catalog = catalog
        self._members = members
        self._able = {PeerId(bytes.fromhex(key.origin)): None for key, flag, _ in flags if flag == self._flag}

    def look(self, wall: float) -> Out:
        """Look who can by now; `wall` is in Unix seconds."""
        catalog = self._catalog
        valid = {
            certificate.peer_id: None
            for certificate in catalog.certificates()
            if not (certificate.retires or expired(certificate, wall) or catalog.ended(certificate))
        }
        out: Out = []
        all_can = True
        for member in self._members():
            able = self._ability in member.facts.abilities
            if member.peer in valid:
                out += self._note(member.peer, able)
            elif not able and catalog.certificate(member.peer) is None:
                all_can = False  # its certificate is still on its way
        for peer in [peer for peer in self._able if peer not in valid]:
            out += self._note(peer, False)
        # Whoever is alone does not know who comes first.
        self.complete = all_can and len(valid) > 1 and all(peer in self._able for peer in valid)
        return out

    def _note(self, peer: PeerId, able: bool) -> Out:
        if able == (peer in self._able):
            return []
        if able:
            self._able[peer] = None
        else:
            del self._able[peer]
        return [Remember(ArtifactKey("", peer.hex(), ""), self._flag, int(able))]
