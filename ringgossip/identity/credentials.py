"""This node's credentials, used to authenticate itself and to verify other members.

`Credentials.load` reads and checks everything that `enroll` or a token wrote, and its errors say which
command fixes the problem. Links use mutual TLS 1.3. The certificate identifies the peer, so host names are
not checked.
"""

import base64
import hashlib
import hmac
import re
import socket
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ringgossip._base.paths import is_dir
from ringgossip._base.text import quoted
from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity import PeerId
from ringgossip.identity.authority import AUTHORITY_CERTIFICATE, GOSSIP_KEYS, NODE_CERTIFICATE, NODE_KEY
from ringgossip.identity.certificate import AuthorityCertificate, NodeCertificate, expired
from ringgossip.identity.extension import Extension
from ringgossip.identity.files import first_pem, not_accessible, private_key_from_pem, read_file
from ringgossip.identity.keyring import KeyRing
from ringgossip.identity.renewals import Renewals

# --- the server name --------------------------------------------------------------------------
# The dialing peer uses the TLS server name (SNI) to prove that it knows the cluster.
#
# In TLS 1.3 the server sends its certificate first, which reveals the node and cluster names. To hide them
# from unauthenticated peers, the client sends as server name an HMAC keyed with the authority's public key,
# and the server aborts the handshake if it is wrong. Enrolled nodes and token nodes both have that key,
# gossip key rotation does not change it, and it is never sent in the clear. A former member still has the
# key, but it only gets to see the certificate.
#
# A server name is valid for its month and the two adjacent months, because clocks may differ by weeks. During
# that time an eavesdropper can replay a recorded name to see a member's certificate, but nothing more.
# Sources: RFC 6066 section 3, RFC 5869.

_MONTH = 30 * 86400
_HASH_BYTES = 15  # Bytes of the HMAC that a server name contains; they encode to 24 base32 characters.


def name_key(authority: bytes) -> bytes:
    """Derive the HMAC key for server names from the authority's public key."""
    return HKDF(algorithm=SHA256(), length=32, salt=None, info=b"ringgossip server name 2").derive(authority)


def server_name(key: bytes, wall: float) -> str:
    """Return the server name to send at time `wall` (Unix seconds)."""
    return _label(key, int(wall) // _MONTH)


def is_known(name: str | None, key: bytes, wall: float) -> bool:
    """Return whether `name` was derived from `key` for the previous, current or next month."""
    month = int(wall) // _MONTH
    return name is not None and name.lower() in [_label(key, each) for each in (month - 1, month, month + 1)]


def _label(key: bytes, month: int) -> str:
    hashed = hmac.digest(key, month.to_bytes(8, "big", signed=True), "sha256")[:_HASH_BYTES]
    return base64.b32encode(hashed).decode().lower()


# --- credentials ------------------------------------------------------------------------------

ALPN = "ringgossip/1"
_NO_SECRET = b"ringgossip joined by a token 1\0"

# X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name. Source: OpenSSL, X509_VERIFY_PARAM_set_flags(3).
_NO_CHECK_TIME = 0x200000


@dataclass(frozen=True, slots=True)
class Credentials:
    """A node's certificate, keys and TLS contexts. Create it with `load`."""

    certificate: NodeCertificate
    authority: AuthorityCertificate
    gossip_keys: KeyRing  # A token node has none of the cluster's keys, only a random key of its own.
    name_key: bytes = field(repr=False)  # The HMAC key from which `server_name` derives TLS server names.
    _key: Ed25519PrivateKey = field(repr=False)
    _client: ssl.SSLContext = field(repr=False)
    _server: ssl.SSLContext = field(repr=False)

    @property
    def cluster(self) -> str:
        return self.authority.cluster

    @property
    def name(self) -> str:
        return self.certificate.name

    @property
    def peer_id(self) -> PeerId:
        return self.certificate.peer_id

    @classmethod
    def load(
        cls, folder: Path, wall: Callable[[], float] = time.time, *, extendable: bool = False
    ) -> Credentials:
        """Load a folder written by `enroll` or by joining with a token.

        With `extendable`, an expired token is accepted, and the caller finds out whether it was extended.
        Raises `CredentialsError` with a one-line message that says how to fix the problem.
        """
        again = "copy here all files that `ringgossip enroll` wrote for this node on the authority's machine"
        try:
            if not is_dir(folder):
                raise CredentialsError.because(f"no credentials in {folder}", again)
        except PermissionError:
            raise not_accessible(folder, folder) from None
        authority = _certificate(AuthorityCertificate.parse, folder / AUTHORITY_CERTIFICATE, again)
        certificate = _certificate(NodeCertificate.parse, folder / NODE_CERTIFICATE, again)
        again = (
            f"run `ringgossip enroll DIR --node {quoted(certificate.name)} -o NEW` "
            "on the authority's machine, "
            f"and copy the files in NEW to {folder}"
        )
        if certificate.grant is not None:
            again = "join again with a new token"
        reason = authority.verify(certificate)
        if reason is None and certificate.retires:
            reason = "it is a retirement order, not a node certificate"
        if reason is not None:
            raise CredentialsError.because(f"{folder / NODE_CERTIFICATE}: {reason}", again)
        early = wall() < certificate.not_before
        if early or (expired(certificate, wall()) and not (extendable and certificate.grant is not None)):
            state = "is not valid yet (is this machine's clock right?)" if early else "has expired"
            raise CredentialsError.because(f"{folder / NODE_CERTIFICATE} {state}", again)
        key_path = folder / NODE_KEY
        key = private_key_from_pem(read_file(key_path, secret=True, remedy=again), key_path, again)
        if key.public_key().public_bytes_raw() != certificate.public_key_bytes:
            raise CredentialsError.because(f"{key_path} does not belong to the certificate beside it", again)
        try:
            if certificate.grant is None:
                text = read_file(folder / GOSSIP_KEYS, secret=True, remedy=again).decode("ascii")
                gossip_keys = KeyRing.parse(text)
            else:
                gossip_keys = KeyRing.generate()
        except UsageError, UnicodeDecodeError:
            raise CredentialsError.because(f"{folder / GOSSIP_KEYS} is damaged", again) from None
        try:
            # Create both contexts now: the files may be gone by the time of the first link.
            client, server = (_context(folder, authority, side) for side in (False, True))
        except (ssl.SSLError, OSError) as error:
            raise CredentialsError.because(
                f"{folder}: TLS refuses these credentials ({error})", again
            ) from error
        shown = name_key(authority.public_key_bytes)
        return cls(certificate, authority, gossip_keys, shown, key, client, server)

    def sign(self, data: bytes) -> bytes:
        """Return this node's 64-byte signature of `data`. Takes about 30 us."""
        return self._key.sign(data)

    def keys_with(self, other: NodeCertificate) -> KeyRing:
        """Return the gossip keys that we share with this member.

        A token node shares no secret with other nodes. If either side is one, the key is derived from the
        authority's public key, and only the certificates authenticate the link.
        """
        if self.certificate.grant is None and other.grant is None:
            return self.gossip_keys
        return KeyRing([hashlib.sha256(_NO_SECRET + self.authority.public_key_bytes).digest()])

    def ssl_context(self, server: bool) -> ssl.SSLContext:
        """Return the shared TLS context for inbound (`server`) or outbound links."""
        return self._server if server else self._client

    def peer_certificate(self, tls: ssl.SSLSocket | ssl.SSLObject) -> NodeCertificate:
        """Return the certificate of the peer on an established link, verified like `member_certificate`.

        Raises `PeerMisbehaved` with the reason.
        """
        der = tls.getpeercert(binary_form=True)
        if not der:
            raise PeerMisbehaved("showed no certificate")
        if tls.selected_alpn_protocol() != ALPN:
            raise PeerMisbehaved(f"does not speak {ALPN}")
        return self.member_certificate(der)

    def read_extension(self, packed: bytes) -> Extension:
        """Parse an order that extends a token; raise `PeerMisbehaved` unless our authority signed it."""
        return Extension.read(packed, self.cluster, self.authority.verify_signature)

    def read_renewals(self, packed: bytes) -> Renewals:
        """Parse a list of renewed tokens; raise `PeerMisbehaved` unless our authority signed it."""
        return Renewals.read(packed, self.cluster, self.authority.verify_signature)

    def member_certificate(self, der: bytes) -> NodeCertificate:
        """Parse a certificate, and check its authority, cluster and name instead of relying on TLS.

        The caller must check the validity period, which an extension may prolong. Raises `PeerMisbehaved`.
        """
        certificate = NodeCertificate.parse(der)
        reason = self.authority.verify(certificate)
        if reason is not None:
            raise PeerMisbehaved(reason)
        if certificate.retires:
            raise PeerMisbehaved("presented a retirement order instead of a node certificate")
        return certificate


def why_out_of_date(certificate: NodeCertificate, wall: float) -> str | None:
    """Return why a peer's certificate is not valid at time `wall`, for the log; None if it is valid."""
    if wall < certificate.not_before:
        return "its certificate is not valid yet (is a clock wrong?)"
    return "its certificate has expired" if wall > certificate.not_after else None


def why_refused(error: Exception) -> str:
    """Return a one-line explanation of a failed TLS handshake, for the log."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not of this cluster ({error.verify_message})"
    if isinstance(error, ssl.SSLEOFError | ConnectionError | socket.timeout):
        return "it ended the connection during the handshake"
    if rejected_server_name(error):
        return "it belongs to another cluster"
    reason = getattr(error, "reason", None) or str(error)
    alert = _ALERT.search(reason.upper())
    word = alert[1].replace(" ", "_") if alert else ""
    known = _TLS_ALERTS.get(word) if alert else _TLS_REASONS.get(reason)
    return known or f"TLS handshake failed ({reason})"


def rejected_server_name(error: Exception) -> bool:
    """Return whether the server rejected our server name, and therefore sent no certificate."""
    return "UNRECOGNIZED_NAME" in str(getattr(error, "reason", "")).upper().replace(" ", "_")


_TLS_REASONS = {
    "CALLBACK_FAILED": "it did not show that it knows this cluster: it is not a member",
    "HTTP_REQUEST": "it spoke plain HTTP, not TLS",
    "WRONG_VERSION_NUMBER": "it spoke plain text, not TLS",
    "UNSUPPORTED_PROTOCOL": "it offered an older TLS than 1.3",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate",
    "NO_APPLICATION_PROTOCOL": f"it does not speak {ALPN}",
}

# Match alerts by their TLS names. OpenSSL changes the prefix between major releases (SSLV3_ALERT_...,
# TLS_ALERT_...), and for a prefix that it does not know, Python reports only OpenSSL's message text.
_ALERT = re.compile(r"ALERT[ _]([A-Z]+(?:[ _][A-Z]+)*)")
_TLS_ALERTS = {
    "CERTIFICATE_REQUIRED": "it wants a certificate and saw none",
    "UNKNOWN_CA": "it belongs to another cluster: it does not know our authority",
    "CERTIFICATE_EXPIRED": "it says that our certificate has expired (is a clock wrong?)",
    "BAD_CERTIFICATE": "it does not accept our certificate (is a clock wrong?)",
    "DECRYPT_ERROR": "it belongs to another cluster of the same name",
    "PROTOCOL_VERSION": "it cannot speak TLS 1.3",
    "NO_APPLICATION_PROTOCOL": f"it does not speak {ALPN}",
}


def _certificate[T](parse: Callable[[bytes], T], path: Path, remedy: str) -> T:
    content = read_file(path, secret=False, remedy=remedy)
    try:
        return parse(first_pem(content))
    except (PeerMisbehaved, ValueError) as error:
        raise CredentialsError.because(f"{path} is damaged", remedy) from error


def trust(context: ssl.SSLContext, authority: AuthorityCertificate) -> None:
    """Make `context` accept the authority's certificates, whatever their dates: TLS knows no extensions."""
    context.load_verify_locations(cadata=authority.anchor)
    context.verify_flags |= _NO_CHECK_TIME


def _context(folder: Path, authority: AuthorityCertificate, server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # a peer is identified by its certificate, not its address
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET
    if server:
        # Links are long-lived, and a resumed session would skip the certificate check.
        context.num_tickets = 0
    trust(context, authority)
    # A password-protected key must fail here instead of prompting on an unattended terminal.
    context.load_cert_chain(folder / NODE_CERTIFICATE, folder / NODE_KEY, password=lambda: b"")
    context.set_alpn_protocols([ALPN])
    return context
