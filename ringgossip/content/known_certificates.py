"""The certificates in a catalog, and the authority's orders that retire them.

Credentials are revoked when a newer certificate for the same name is known, or when the authority
has retired the name or the token that the node joined with. Their holder is no longer a member.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from ringgossip.content.chunks import hash_bytes, hash_tagged
from ringgossip.content.sets import CERTIFICATES, JOINED, Sets
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity import PeerId

if TYPE_CHECKING:
    from ringgossip.identity.certificate import NodeCertificate

_CERTIFICATE_CONTEXT: Final = "ringgossip certificate key"


class Certificates:
    """All certificates that one member knows. `on_added` is called for each new one."""

    def __init__(self, cluster: str, sets: Sets, on_added: Callable[[], None]) -> None:
        self.may_unlist = False  # whether there is any order, or any certificate with restricted rights
        self._cluster = cluster
        self._sets = sets
        self._on_added = on_added
        self._certificates: dict[PeerId, NodeCertificate] = {}
        self._certificate_keys: dict[bytes, PeerId] = {}
        # By node name, the certificate and the retirement order with the highest generation.
        self._newest: dict[str, NodeCertificate] = {}
        self._orders: dict[str, NodeCertificate] = {}
        self._joined: dict[str, list[str]] = {}  # token -> the name in each of its certificates

    def __getitem__(self, peer_id: PeerId) -> "NodeCertificate":
        return self._certificates[peer_id]

    def get(self, peer_id: PeerId) -> "NodeCertificate | None":
        return self._certificates.get(peer_id)

    def all(self) -> "Iterator[NodeCertificate]":
        """Yield all certificates in arrival order. Do not add certificates meanwhile."""
        yield from self._certificates.values()

    def by_hash(self, key_hash: bytes) -> "NodeCertificate | None":
        """Return the certificate that the digest lists under this key."""
        peer_id = self._certificate_keys.get(key_hash)
        return None if peer_id is None else self._certificates[peer_id]

    def joined_by(self, token: str) -> int:
        """Return the number of known certificates that were issued with this token."""
        return len(self._joined.get(token, ()))

    def tokens(self) -> list[str]:
        """Return the tokens with which any node has joined."""
        return list(self._joined)

    def nodes_of(self, name: str) -> list[str]:
        """Return the nodes that an order for this name concerns: those of a token, or that one node."""
        return list(dict.fromkeys(self._joined.get(name, [name])))

    def newest(self, name: str) -> "NodeCertificate | None":
        """Return the node's certificate with the highest generation."""
        return self._newest.get(name)

    def retired(self, name: str) -> int:
        """Return the highest retired generation of a name, or 0 if it was never retired."""
        order = self._orders.get(name)
        return 0 if order is None else order.generation

    def revocation(self, certificate: "NodeCertificate") -> "NodeCertificate | None":
        """Return the retirement order or newer certificate that revokes `certificate`, or None.

        Expiry is not checked here: each peer checks it against its own clock.
        """
        order = self.order_against(certificate)
        if order is not None:
            return order
        newest = self._newest.get(certificate.name)
        return newest if newest is not None and certificate.generation < newest.generation else None

    def order_against(self, certificate: "NodeCertificate") -> "NodeCertificate | None":
        """Return the order that retires this node or the token that it joined with, if any."""
        order = self._orders.get(certificate.name)
        if order is not None and certificate.generation <= order.generation:
            return order
        return None if certificate.grant is None else self._orders.get(certificate.grant.token)

    def is_retired(self, peer_id: PeerId) -> bool:
        """Return whether an order has retired a known certificate."""
        signer = self._certificates.get(peer_id)
        return signer is not None and self.order_against(signer) is not None

    def retired_certificates(self, name: str) -> int:
        """Return how many certificates of a node are retired, by its name or by their token."""
        if not self._orders:
            return 0
        return sum(one.name == name and bool(self.order_against(one)) for one in self._certificates.values())

    def add(self, certificate: "NodeCertificate") -> None:
        """Add a verified certificate. Raises `PeerMisbehaved` if it belongs to another cluster."""
        if certificate.cluster != self._cluster:
            raise PeerMisbehaved(f"a certificate of cluster {certificate.cluster!r} in {self._cluster!r}")
        peer_id = certificate.peer_id
        if peer_id in self._certificates:
            return
        key_hash = hash_tagged(_CERTIFICATE_CONTEXT, peer_id)
        self._on_added()
        self._certificates[peer_id] = certificate
        self._certificate_keys[key_hash] = peer_id
        set_ = CERTIFICATES if certificate.grant is None else JOINED[CERTIFICATES]
        self._sets.changing(set_).insert(key_hash, hash_bytes(certificate.der))
        if certificate.grant is not None:
            self._joined.setdefault(certificate.grant.token, []).append(certificate.name)
        self.may_unlist |= certificate.may is not None or bool(certificate.retires)
        latest = self._orders if certificate.retires else self._newest
        known = latest.get(certificate.name)
        if known is None or (certificate.generation, peer_id) > (known.generation, known.peer_id):
            latest[certificate.name] = certificate

    def copy_from(self, other: Certificates) -> None:
        """Replace these certificates by those of another catalog."""
        self._certificates = dict(other._certificates)
        self._certificate_keys = dict(other._certificate_keys)
        self._sets.copy_certificates(other._sets)
        self._newest = dict(other._newest)
        self._orders = dict(other._orders)
        self._joined = {token: list(names) for token, names in other._joined.items()}
        self.may_unlist = other.may_unlist
