"""The credentials of this node: it proves with them that it is a member, and verifies others.

Loads what `enroll` or a token wrote, once and completely, and says of everything that is
wrong what to run. A link is TLS 1.3 with certificates on both sides; who the
other one is stands in its certificate, so host names are not looked at.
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
from typing import TypeVar

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity import PeerId
from ringgossip.identity.authority import AUTHORITY_CERTIFICATE, GOSSIP_KEYS, NODE_CERTIFICATE, NODE_KEY
from ringgossip.identity.certificate import AuthorityCertificate, NodeCertificate, expired
from ringgossip.identity.files import first_pem, private_key_from_pem, read_file
from ringgossip.identity.keyring import KeyRing

# --- the server name --------------------------------------------------------------------------
#
# The server name (SNI) of a TLS handshake: whoever dials a member shows by it that it knows the cluster.
#
# TLS 1.3 shows the certificate of the side that was dialled first, and with it the names of node and cluster.
# So that strangers learn none, the dialler sends a hash as server name that is keyed with the public key of
# the cluster's authority, and without the right one the handshake ends. All members have that key, however
# they became one, and a change of gossip keys shuts nobody out; on the way it is never seen. Whoever was a
# member once still has it, and gets no further than this.
#
# A name holds for a month, the one before it and the one after it, since clocks may differ by weeks. Whoever
# records the beginning of a connection can repeat it for so long, and see the certificate of the member that
# he asks; he gets no further. Source: RFC 6066 section 3, RFC 5869.

_MONTH = 30 * 86400
_HASH_BYTES = 15  # 24 letters


def name_key(authority: bytes) -> bytes:
    """Return the key by which those show themselves who know this authority's public key."""
    return HKDF(algorithm=SHA256(), length=32, salt=None, info=b"ringgossip server name 2").derive(authority)


def server_name(key: bytes, wall: float) -> str:
    """Return what to send at this time, in Unix seconds."""
    return _label(key, int(wall) // _MONTH)


def is_known(name: str | None, key: bytes, wall: float) -> bool:
    """Tell whether whoever sent this name has the key."""
    month = int(wall) // _MONTH
    return name is not None and name.lower() in [_label(key, each) for each in (month - 1, month, month + 1)]


def _label(key: bytes, month: int) -> str:
    hashed = hmac.digest(key, month.to_bytes(8, "big", signed=True), "sha256")[:_HASH_BYTES]
    return base64.b32encode(hashed).decode().lower()


# --- credentials ------------------------------------------------------------------------------

ALPN = "ringgossip/1"
_NO_SECRET = b"ringgossip joined by a token 1\0"

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Credentials:
    """One node's proof of membership. `load` it."""

    certificate: NodeCertificate
    authority: AuthorityCertificate
    gossip_keys: KeyRing  # who joined by a token has none of the cluster's, but one that nobody shares
    name_key: bytes = field(repr=False)  # see `server_name`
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
    def load(cls, folder: Path, wall: Callable[[], float] = time.time) -> "Credentials":
        """Read a folder that `enroll` wrote.

        Raises `CredentialsError` with one line that says what to run.
        """
        again = f"write new credentials with `ringgossip enroll DIR --node NAME -o {folder}`"
        try:
            if not folder.is_dir():
                raise CredentialsError(f"no credentials in {folder}: {again}")
        except PermissionError:
            raise CredentialsError(
                f"{folder} may not be looked into by this user: run the peer as its owner, or change its mode"
            ) from None
        authority = _certificate(AuthorityCertificate.parse, folder / AUTHORITY_CERTIFICATE, again)
        certificate = _certificate(NodeCertificate.parse, folder / NODE_CERTIFICATE, again)
        again = f"run `ringgossip enroll DIR --node {certificate.name} -o {folder}`"
        if certificate.grant is not None:
            again = "join again with a new token"
        reason = authority.verify(certificate)
        if reason is None and certificate.retires:
            reason = "it is an order that retires a name, no node's certificate"
        if reason is not None:
            raise CredentialsError(f"{folder / NODE_CERTIFICATE}: {reason}: {again}")
        if expired(certificate, wall()):
            early = wall() < certificate.not_before
            state = "is not valid yet (is this machine's clock right?)" if early else "has expired"
            raise CredentialsError(f"{folder / NODE_CERTIFICATE} {state}: {again}")
        key_path = folder / NODE_KEY
        key = private_key_from_pem(read_file(key_path, secret=True, remedy=again), key_path, again)
        if key.public_key().public_bytes_raw() != certificate.public_key_bytes:
            raise CredentialsError(f"{key_path} does not belong to the certificate beside it: {again}")
        try:
            if certificate.grant is None:
                text = read_file(folder / GOSSIP_KEYS, secret=True, remedy=again).decode("ascii")
                gossip_keys = KeyRing.parse(text)
            else:
                gossip_keys = KeyRing.generate()
        except (UsageError, UnicodeDecodeError):
            raise CredentialsError(f"{folder / GOSSIP_KEYS} is damaged: {again}") from None
        try:
            # Both now and not at the first link: a file may be gone by then.
            client, server = (_context(folder, authority, side) for side in (False, True))
        except (ssl.SSLError, OSError) as error:
            raise CredentialsError(f"{folder}: TLS refuses these credentials ({error}): {again}") from error
        shown = name_key(authority.public_key_bytes)
        return cls(certificate, authority, gossip_keys, shown, key, client, server)

    def sign(self, data: bytes) -> bytes:
        """Return this node's signature, 64 bytes. About 30 us."""
        return self._key.sign(data)

    def keys_with(self, other: NodeCertificate) -> KeyRing:
        """Return the gossip keys that we share with this member.

        Whoever joined by a token shares no secret with others: there the certificates must do.
        """
        if self.certificate.grant is None and other.grant is None:
            return self.gossip_keys
        return KeyRing([hashlib.sha256(_NO_SECRET + self.authority.public_key_bytes).digest()])

    def ssl_context(self, server: bool) -> ssl.SSLContext:
        """Return the context for links that we accept (`server`) or dial; one for all links."""
        return self._server if server else self._client

    def peer_certificate(
        self, tls: ssl.SSLSocket | ssl.SSLObject, wall_now: float | None = None
    ) -> NodeCertificate:
        """Return who is at the other end of an established link.

        Does not rely on TLS having checked: authority, cluster, name, time and
        protocol are looked at again. Raises `PeerMisbehaved` with the reason.
        """
        der = tls.getpeercert(binary_form=True)
        if not der:
            raise PeerMisbehaved("showed no certificate")
        if tls.selected_alpn_protocol() != ALPN:
            raise PeerMisbehaved(f"does not speak {ALPN}")
        return self.member_certificate(der, wall_now)

    def member_certificate(self, der: bytes, wall_now: float | None = None) -> NodeCertificate:
        """Return whose certificate this is; raises `PeerMisbehaved` if it is no member's at this time."""
        certificate = NodeCertificate.parse(der)
        reason = self.authority.verify(certificate)
        if reason is not None:
            raise PeerMisbehaved(reason)
        if certificate.retires:
            raise PeerMisbehaved("showed an order of the authority, which is no node's certificate")
        if expired(certificate, time.time() if wall_now is None else wall_now):
            raise PeerMisbehaved(f"certificate of {certificate.name!r} has expired, or begins in the future")
        return certificate


def why_refused(error: Exception, joined: bool = False) -> str:
    """Return in plain words why a TLS handshake failed, for one line in a log.

    `joined`: our own certificate is that of a node that joined by a token.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        foreign = f"its certificate is not of this cluster ({error.verify_message})"
        return _VERIFY_CODES.get(error.verify_code, foreign)
    if isinstance(error, ssl.SSLEOFError | ConnectionError | socket.timeout):
        return "it ended the connection during the handshake"
    if knows_us_not(error):
        return "it belongs to another cluster"
    reason = getattr(error, "reason", None) or str(error)
    alert = _ALERT.search(reason.upper())
    word = alert[1].replace(" ", "_") if alert else ""
    if joined and word == "UNKNOWN_CA":
        return "it belongs to another cluster, or runs version 0.1.0, which knows no tokens: upgrade it"
    known = _TLS_ALERTS.get(word) if alert else _TLS_REASONS.get(reason)
    return known or f"TLS handshake failed ({reason})"


def knows_us_not(error: Exception) -> bool:
    """Tell whether the other side did not see that we know its cluster, and so showed no certificate."""
    return "UNRECOGNIZED_NAME" in str(getattr(error, "reason", "")).upper().replace(" ", "_")


_VERIFY_CODES = {
    9: "its certificate is not valid yet (is a clock wrong?)",
    10: "its certificate has expired",
}

_TLS_REASONS = {
    "CALLBACK_FAILED": "it did not show that it knows this cluster: it is a stranger, "
    "or runs version 0.1.0 where UDP is blocked: then upgrade it",
    "HTTP_REQUEST": "it spoke plain HTTP, not TLS",
    "WRONG_VERSION_NUMBER": "it spoke plain text, not TLS",
    "UNSUPPORTED_PROTOCOL": "it offered an older TLS than 1.3",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it showed no certificate",
    "NO_APPLICATION_PROTOCOL": f"it does not speak {ALPN}",
}

# By their names in TLS itself: OpenSSL puts another word before them in each major release, SSLV3_ALERT_...
# or TLS_ALERT_..., and Python hands over only its text where it does not know that word.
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


def _certificate(parse: Callable[[bytes], _T], path: Path, remedy: str) -> _T:
    content = read_file(path, secret=False, remedy=remedy)
    try:
        return parse(first_pem(content))
    except (PeerMisbehaved, ValueError) as error:
        raise CredentialsError(f"{path} is damaged: {remedy}") from error


def _context(folder: Path, authority: AuthorityCertificate, server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # identity is the key in the certificate, never an address
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.options |= ssl.OP_NO_TICKET
    if server:
        context.num_tickets = 0  # links live long: a ticket would only outlive the certificate's check
    context.load_verify_locations(cadata=authority.anchor)
    # A key with a password must fail here, not ask on a terminal that nobody reads.
    context.load_cert_chain(folder / NODE_CERTIFICATE, folder / NODE_KEY, password=lambda: b"")
    context.set_alpn_protocols([ALPN])
    return context
