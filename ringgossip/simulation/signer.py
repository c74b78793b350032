"""Cheap fake certificates and signatures that are still verified.

A fake certificate has the fields of a real one plus a MAC from its authority, and a fake signature is a short
keyed hash. Neither can be made without the key, so forgeries are rejected as with Ed25519, at a hundredth of
the cost.
"""

import hashlib
from collections.abc import Mapping
from functools import lru_cache

from ringgossip.content.record import Record, record_signed_bytes, signer_problem
from ringgossip.errors import PeerMisbehaved
from ringgossip.identity.certificate import RETIRED, Grant, NodeCertificate, Rights, fingerprint_prefix
from ringgossip.identity.extension import Extension
from ringgossip.identity.keyring import KeyOrder
from ringgossip.identity.renewals import Renewals

_MARK = b"simulated certificate\0"
_MAY, _READS = "may ", "reads "
_JOINED = "joined"
_YEAR = 365 * 86400


def _pop_rights(fields: list[str], mark: str) -> Rights:
    if not fields or not fields[-1].startswith(mark):
        return None
    return tuple(filter(None, fields.pop().removeprefix(mark).split(",")))


def _keyed(key: bytes, data: bytes, size: int) -> bytes:
    return hashlib.blake2b(data, key=key, digest_size=size).digest()


class Authority:
    """Issues one cluster's certificates. Unlike a real authority, it knows every node's secret key."""

    def __init__(self, cluster: str, seed: int = 0) -> None:
        self.cluster = cluster
        self._key = hashlib.blake2b(f"authority {cluster} {seed}".encode(), digest_size=32).digest()
        self._secrets: dict[bytes, bytes] = {}
        self._certificates: dict[bytes, NodeCertificate] = {}

    def enroll(
        self,
        name: str,
        generation: int = 1,
        not_after: int | None = None,
        may: Rights = None,
        joined: bool = False,
        reads: Rights = None,
    ) -> FakeSigner:
        """Issue a node's certificate and key. A later generation of a name replaces an earlier one.

        With `joined`, the certificate is that of a token node, created from the simulation's only token.
        """
        secret = _keyed(self._key, f"{name}\0{generation}".encode(), 32)
        public = _keyed(secret, b"public", 32)
        self._secrets[public] = secret
        more = [_JOINED] if joined else []
        more += [] if not_after is None else [str(not_after)]
        more += [] if may is None else [_MAY + ",".join(may)]
        more += [] if reads is None else [_READS + ",".join(reads)]
        fields = "\0".join((name, self.cluster, str(generation), *more)).encode()
        body = _MARK + public + fields
        certificate = self.read(body + _keyed(self._key, body, 64))
        return FakeSigner(self, certificate, secret)

    def retire(self, name: str, generation: int = 1) -> NodeCertificate:
        """Sign the order that retires a name up to this generation."""
        fields = "\0".join((name, self.cluster, str(generation), RETIRED)).encode()
        body = _MARK + bytes(32) + fields
        return self.read(body + _keyed(self._key, body, 64))

    def order_key(self, number: int) -> KeyOrder:
        """Sign the order for a new gossip key; later orders have higher numbers."""
        key = _keyed(self._key, f"gossip key {number}".encode(), 32)
        return KeyOrder.sign(self.cluster, number, key, lambda data: _keyed(self._key, data, 64))

    def read_key_order(self, packed: bytes) -> KeyOrder:
        """Return an order that this authority signed, or raise `PeerMisbehaved`."""
        return KeyOrder.read(packed, self.cluster, lambda mark, data: _keyed(self._key, data, 64) == mark)

    def extend(self, not_after: int, token: str = "token-simulated") -> Extension:
        """Sign the order that extends a token, by default the one that simulated token nodes use."""
        return Extension.sign(self.cluster, token, not_after, lambda data: _keyed(self._key, data, 64))

    def read_extension(self, packed: bytes) -> Extension:
        """Return an order that this authority signed, or raise `PeerMisbehaved`."""
        return Extension.read(packed, self.cluster, lambda mark, data: _keyed(self._key, data, 64) == mark)

    def list_renewals(self, node: str, ends: Mapping[str, int], signed_at: int) -> Renewals:
        """Sign that the peer `node` extends these tokens, and no others."""
        return Renewals.sign(self.cluster, signed_at, node, ends, lambda data: _keyed(self._key, data, 64))

    def read_renewals(self, packed: bytes) -> Renewals:
        """Return a list that this authority signed, or raise `PeerMisbehaved`."""
        return Renewals.read(packed, self.cluster, lambda mark, data: _keyed(self._key, data, 64) == mark)

    def read(self, der: bytes) -> NodeCertificate:
        """Return the certificate in `der`, or raise `PeerMisbehaved` if this authority has not signed it."""
        known = self._certificates.get(der)
        if known is not None:
            return known
        body, mark = der[:-64], der[-64:]
        if not body.startswith(_MARK) or _keyed(self._key, body, 64) != mark:
            raise PeerMisbehaved("its certificate is not signed by this cluster's authority")
        public = body[len(_MARK) : len(_MARK) + 32]
        name, cluster, generation, *more = body[len(_MARK) + 32 :].decode().split("\0")
        grant = _GRANT if more[:1] == [_JOINED] else None
        more = more[1:] if grant else more
        retires = more == [RETIRED]
        reads, may = _pop_rights(more, _READS), _pop_rights(more, _MAY)
        not_after = int(more[0]) if more and not retires else 100 * _YEAR
        certificate = NodeCertificate(
            der,
            fingerprint_prefix(der),
            name,
            cluster,
            int(generation),
            public,
            0,
            not_after,
            retires,
            grant,
            may,
            reads,
        )
        self._certificates[der] = certificate
        return certificate

    def verify(self, certificate: NodeCertificate, signature: bytes, data: bytes) -> bool:
        """Return whether the holder of `certificate` signed `data`."""
        secret = self._secrets.get(certificate.public_key_bytes)
        return secret is not None and _signature(secret, data) == signature


_GRANT = Grant(b"", "token-simulated", "", b"", b"", 0, 100 * _YEAR)


@lru_cache(maxsize=8192)
def _signature(secret: bytes, data: bytes) -> bytes:
    return _keyed(secret, data, 64)


class FakeSigner:
    """The `Signer` of one simulated peer."""

    def __init__(self, authority: Authority, certificate: NodeCertificate, secret: bytes) -> None:
        self._authority = authority
        self.certificate = certificate
        self._secret = secret

    def sign(self, data: bytes) -> bytes:
        """Sign with this node's key."""
        return _signature(self._secret, data)

    def read_certificate(self, der: bytes) -> NodeCertificate:
        """Return a certificate of our cluster, or raise `PeerMisbehaved`."""
        return self._authority.read(der)

    def read_key_order(self, packed: bytes) -> KeyOrder:
        """Return an order of our authority, or raise `PeerMisbehaved`."""
        return self._authority.read_key_order(packed)

    def read_extension(self, packed: bytes) -> Extension:
        """Return an order of our authority, or raise `PeerMisbehaved`."""
        return self._authority.read_extension(packed)

    def read_renewals(self, packed: bytes) -> Renewals:
        """Return a list of our authority, or raise `PeerMisbehaved`."""
        return self._authority.read_renewals(packed)

    def verify(self, certificate: NodeCertificate, signature: bytes, data: bytes) -> bool:
        """Return whether the holder of `certificate` signed `data`."""
        return self._authority.verify(certificate, signature, data)

    def verify_record(self, record: Record, der: bytes) -> str | None:
        """Return why the record fails verification against this certificate, or None if it passes."""
        try:
            certificate = self._authority.read(der)
        except PeerMisbehaved as error:
            return str(error)
        problem = signer_problem(record, self._authority.cluster, certificate)
        if problem is not None:
            return problem
        signed = record_signed_bytes(self._authority.cluster, record.body)
        if not self.verify(certificate, record.signature, signed):
            return f"the signature on {record.key.text} is not {certificate.name}'s"
        return None
