"""Signatures and certificates for a real peer's core."""

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.extension import Extension
from ringgossip.identity.keyring import KeyOrder


class CredentialsSigner:
    """The `Signer` of a real peer, backed by its credentials."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials

    @property
    def certificate(self) -> NodeCertificate:
        """Our own certificate."""
        return self._credentials.certificate

    def sign(self, data: bytes) -> bytes:
        """Sign with our node key; about 30 us."""
        return self._credentials.sign(data)

    def read_certificate(self, der: bytes) -> NodeCertificate:
        """Parse a certificate; raise `PeerMisbehaved` unless our authority signed it. Takes about 200 us."""
        certificate = NodeCertificate.parse(der)
        reason = self._credentials.authority.verify(certificate)
        if reason is not None:
            raise PeerMisbehaved(reason)
        return certificate

    def read_key_order(self, packed: bytes) -> KeyOrder:
        """Parse a key rotation order; raise `PeerMisbehaved` unless our authority signed it."""
        return KeyOrder.read(packed, self._credentials.cluster, self._credentials.authority.verify_signature)

    def read_extension(self, packed: bytes) -> Extension:
        """Parse an order that extends a token; raise `PeerMisbehaved` unless our authority signed it."""
        return self._credentials.read_extension(packed)

    def verify(self, certificate: NodeCertificate, signature: bytes, data: bytes) -> bool:
        """Return whether the holder of `certificate` signed `data`."""
        return certificate.verify_signature(signature, data)
