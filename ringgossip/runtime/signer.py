"""Signatures and certificates for a real peer's core."""

from ringgossip.errors import PeerMisbehaved
from ringgossip.identity.certificate import NodeCertificate
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.keyring import KeyOrder


class CredentialsSigner:
    """The `Signer` of a real peer, backed by its credentials."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self.certificate = credentials.certificate
        self.sign = credentials.sign
        self.read_extension = credentials.read_extension
        self.read_renewals = credentials.read_renewals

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

    def verify(self, certificate: NodeCertificate, signature: bytes, data: bytes) -> bool:
        """Return whether the holder of `certificate` signed `data`."""
        return certificate.verify_signature(signature, data)
