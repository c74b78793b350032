"""Parse and verify the certificate of a node, and that of the authority that signed it.

X.509 with Ed25519 keys, and nothing that is not needed (about 270 bytes),
because certificates are replicated to every member: subject `O` is the
cluster, `CN` the node, `serialNumber` the generation, which `enroll` raises
when a name is given out again. A node's certificate has no extensions, so
it serves both ends of TLS and cannot sign others.

An order that retires a name has the same form, `OU` "retired" and the
authority's own key: the records of that name that certificates of this or an
earlier generation signed are listed no more. Nobody can open a link with it.

A node that joined by a token made its certificate itself. That holds, in an
extension, the grant: a certificate of the authority for the token's key, which says
what the names of such nodes begin with and until when they are members. Such a node's
name ends in a hash of its own key, so nobody can take another's.

What a node may publish stands in a second extension, of its certificate or of its
grant; without it, everything (`identity/certificate.py`). Who knows no extension ignores it.
Source: RFC 5280; RFC 8410 (Ed25519 in X.509).

Everything here is a pure function of bytes. In particular `verify` asks no
clock: members whose clocks differ must admit the same records.
"""

import base64
import datetime as dt
import difflib
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import msgpack
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID, ObjectIdentifier

from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import PEER_ID_BYTES, PeerId, check_cluster_name, check_node_name
from ringgossip.kinds import KINDS, is_kind_name

# --- rights -----------------------------------------------------------------------------------
#
# The rights in a certificate: which kinds, and which names of a kind, a node may publish.
#
# As text: `games,npz` or `models:draft-*`, where an asterisk stands for any characters. Rights decide what is
# listed, never what a catalog takes in: members that know of no rights hold the same records.

Rights = tuple[str, ...] | None  # None: everything, as it was before there were rights

NOTHING: Rights = ()
_MOST = 16
_MOST_CHARACTERS = 100


def read_rights(texts: Iterable[str]) -> Rights:
    """Return the rights that a person wrote, None for nothing; raise `UsageError` for what is no right."""
    rights = [part.strip() for text in texts for part in text.split(",") if part.strip()]
    for right in rights:
        kind, colon, pattern = right.partition(":")
        close = difflib.get_close_matches(kind, KINDS, n=1)
        if not is_kind_name(kind) or (kind not in KINDS and close):
            hint = f"; did you mean {close[0]!r}?" if close else f": write {', '.join(KINDS)}"
            raise UsageError(f"{right!r} is no right to publish: there is no kind {kind!r}{hint}")
        if colon and not pattern:
            raise UsageError(f"{right!r} allows no name: write {kind}, or {kind}:draft-* for some names")
        if len(right) > _MOST_CHARACTERS:
            raise UsageError(
                f"{right[:20]!r}... is too long: a right has at most {_MOST_CHARACTERS} characters"
            )
    if len(rights) > _MOST:
        raise UsageError(f"{len(rights)} rights are too many for a certificate: at most {_MOST}")
    return tuple(dict.fromkeys(rights)) or None


def pack_rights(rights: Sequence[str]) -> bytes:
    """Return what a certificate holds; later versions may append to the outer array."""
    packed: bytes = msgpack.packb([list(rights)])
    return packed


def unpack_rights(packed: bytes | None) -> Rights:
    """Read what a certificate holds. What is not known here allows nothing, and is no reason to refuse."""
    if packed is None:
        return None
    try:
        rights = msgpack.unpackb(packed, use_list=False)[0]
    except (ValueError, TypeError, LookupError, msgpack.UnpackException):
        return NOTHING
    if type(rights) is not tuple or not all(type(right) is str for right in rights):
        return NOTHING
    return rights


def allows(rights: Rights, kind: str, name: str) -> bool:
    """Tell whether who has these rights may publish an artifact of this kind under this name.

    A right to a name is one to a folder of that name too.
    """
    if rights is None:
        return True
    name = name.removesuffix("/")
    for right in rights:
        its_kind, colon, pattern = right.partition(":")
        if its_kind == kind and (not colon or _fits(name, pattern)):
            return True
    return False


def _fits(name: str, pattern: str) -> bool:
    first, *others = pattern.split("*")
    if not others:
        return name == first
    if not name.startswith(first):
        return False
    at = len(first)
    for part in others[:-1]:
        at = name.find(part, at)
        if at < 0:
            return False
        at += len(part)
    return name.endswith(others[-1]) and at + len(others[-1]) <= len(name)


# --- certificates -----------------------------------------------------------------------------

MAX_CERTIFICATE_BYTES = 1024
MAX_GENERATION = 2**32 - 1
SIGNATURE_BYTES = 64
RETIRED = "retired"
TOKEN_NAMES = "token-"  # what the names of tokens begin with
# A UUID as an object identifier (ITU-T X.667), which needs no registration.
EXTENSION = ObjectIdentifier("2.25.65873065694340335073402252310159224479")
RIGHTS = ObjectIdentifier(f"{EXTENSION.dotted_string}.1")
NAME_HASH_CHARACTERS = 12  # 60 bits: too many keys to try for whoever wants a certain name
_REMEMBERED = 128  # certificates, about 2 KB each: one comes on a link, with a card and with records

# AlgorithmIdentifier for Ed25519, and a BIT STRING of 64 bytes with no unused bits.
_AFTER_BODY = bytes.fromhex("300506032b6570") + bytes.fromhex("034100")


@dataclass(frozen=True, slots=True)
class Grant:
    """What an authority allows to whoever holds a token's key: to let in nodes, until a day."""

    der: bytes
    token: str  # what the authority calls it; no secret
    prefix: str
    public_key_bytes: bytes
    subject_der: bytes
    not_before: int
    not_after: int
    may: Rights = None  # what such nodes may publish

    @classmethod
    def parse(cls, der: bytes) -> "Grant":
        """Read a grant; nothing is trusted yet. Raises `PeerMisbehaved` with the reason."""
        parts = _parts(der)
        said = _unpacked(parts.extension)
        if not parts.may_sign or len(said) < 1 or type(said[0]) is not str:
            raise PeerMisbehaved("certificate holds something that is no grant of a token")
        return cls(
            der=der,
            token=parts.only(NameOID.ORGANIZATIONAL_UNIT_NAME, "token"),
            prefix=said[0],
            public_key_bytes=parts.public_key,
            subject_der=parts.subject_der,
            not_before=parts.not_before,
            not_after=parts.not_after,
            may=unpack_rights(parts.rights),
        )

    def name_of(self, public_key: bytes) -> str:
        """Return what the node with this key is called when it joins by this token."""
        digest = hashlib.sha256(_NAME_DOMAIN + public_key).digest()
        return self.prefix + base64.b32encode(digest).decode().lower()[:NAME_HASH_CHARACTERS]

    def joining_words(self, generation: int) -> bytes:
        """Return what a node signs with its own key: else others with the token could replace it."""
        return _JOIN_DOMAIN + generation.to_bytes(4) + self.der

    def fault_of(self, certificate: "NodeCertificate", consent: bytes) -> str | None:
        """Return why this certificate, signed with the token's key, is not as granted; None: it is."""
        if certificate.name != self.name_of(certificate.public_key_bytes):
            return "its name is not the one that belongs to its key"
        if (certificate.not_before, certificate.not_after) != (self.not_before, self.not_after):
            return "it is valid at another time than its token"
        if not certificate.verify_signature(consent, self.joining_words(certificate.generation)):
            return "the node that it names did not ask for it"
        return None


_NAME_DOMAIN = b"ringgossip name 1\0"
_JOIN_DOMAIN = b"ringgossip join 1\0"


@dataclass(frozen=True, slots=True)
class NodeCertificate:
    """What an authority says of one node. `parse` it; trust it only after `verify`."""

    der: bytes
    peer_id: PeerId
    name: str
    cluster: str
    generation: int
    public_key_bytes: bytes
    not_before: int
    not_after: int
    retires: bool = False  # no node's certificate: an order by which its name ends
    grant: Grant | None = None  # it joined by a token; None: it was enrolled
    may: Rights = None  # what it may publish

    @classmethod
    def parse(cls, der: bytes) -> "NodeCertificate":
        """Read a certificate of at most 1024 bytes; nothing is trusted yet.

        Times are Unix seconds. Raises `PeerMisbehaved` with the reason: the
        bytes may be anybody's.
        """
        parts = _parts(der)
        name = parts.only(NameOID.COMMON_NAME, "name")
        generation = parts.only(NameOID.SERIAL_NUMBER, "generation")
        # One spelling for one number, because a fingerprint covers the spelling.
        if not (generation.isascii() and generation.isdecimal() and len(generation) <= 10):
            raise PeerMisbehaved(f"certificate has no generation: {generation!r:.40}")
        number = int(generation)
        if str(number) != generation or not 1 <= number <= MAX_GENERATION:
            raise PeerMisbehaved(f"certificate has no generation: {generation!r:.40}")
        grant = None if parts.extension is None else Grant.parse(_joined(parts.extension)[1])
        return cls(
            der=der,
            peer_id=fingerprint_prefix(der),
            name=name,
            cluster=parts.only(NameOID.ORGANIZATION_NAME, "cluster"),
            generation=number,
            public_key_bytes=parts.public_key,
            not_before=parts.not_before,
            not_after=parts.not_after,
            retires=parts.unit == RETIRED,
            grant=grant,
            may=unpack_rights(parts.rights) if grant is None else grant.may,
        )

    @property
    def renewal(self) -> str:
        """What to do with this node when its certificate has ended."""
        return "enroll it again" if self.grant is None else "start it again with a new token"

    def verify_signature(self, signature: bytes, data: bytes) -> bool:
        """Say whether this node's key signed exactly `data`. About 150 us."""
        return _signed_by(self.public_key_bytes, signature, data)


@dataclass(frozen=True, slots=True)
class AuthorityCertificate:
    """The one certificate that all members of a cluster trust."""

    der: bytes
    cluster: str
    public_key_bytes: bytes
    subject_der: bytes

    @classmethod
    def known_by(cls, public_key: bytes, grant: bytes) -> "AuthorityCertificate":
        """Return the authority that signed a grant, of which no more than the public key is known."""
        return cls.parse(_anchor(x509.load_der_x509_certificate(grant).issuer, public_key))

    @property
    def anchor(self) -> bytes:
        """What TLS is to trust, in DER: our name and key, also for the holders of tokens.

        The first authorities' certificates say that whom they let in lets in nobody.
        """
        return _anchor(x509.load_der_x509_certificate(self.der).subject, self.public_key_bytes)

    @classmethod
    def parse(cls, der: bytes) -> "AuthorityCertificate":
        """Read an authority's certificate; raises `PeerMisbehaved` if it is none."""
        parts = _parts(der)
        if not parts.may_sign:
            raise PeerMisbehaved("certificate is not an authority's")
        return cls(
            der=der,
            cluster=parts.only(NameOID.ORGANIZATION_NAME, "cluster"),
            public_key_bytes=parts.public_key,
            subject_der=parts.subject_der,
        )

    def verify_signature(self, signature: bytes, data: bytes) -> bool:
        """Say whether the authority's key signed exactly `data`."""
        return _signed_by(self.public_key_bytes, signature, data)

    def verify(self, certificate: NodeCertificate) -> str | None:
        """Return why `certificate` is not a member's of this cluster; None: it is.

        Time is left out: expiry binds links and membership (`expired`), but a
        record stays valid when its author's certificate ends. About 150 us.
        """
        parts = _parts(certificate.der)
        if certificate.cluster != self.cluster:
            return f"certificate is of cluster {certificate.cluster!r}, not {self.cluster!r}"
        try:
            check_cluster_name(certificate.cluster)
            check_node_name(certificate.name)
        except UsageError as error:
            return f"certificate names no node: {error}"
        foreign = f"certificate of {certificate.name!r} is not signed by this cluster's authority"
        grant = certificate.grant
        if grant is None:
            return None if self._signed(parts) else foreign
        if not self._signed(_parts(grant.der)):
            return foreign
        if parts.issuer_der != grant.subject_der or not _issued(grant.public_key_bytes, parts):
            return f"certificate of {certificate.name!r} is not signed with the key of its token"
        fault = grant.fault_of(certificate, _joined(parts.extension)[0])
        return None if fault is None else f"certificate of {certificate.name!r} is false: {fault}"

    def _signed(self, parts: "_Parts") -> bool:
        return parts.issuer_der == self.subject_der and _issued(self.public_key_bytes, parts)


def _anchor(name: x509.Name, public_key: bytes) -> bytes:
    """Return a certificate with this name and key that any key signed.

    Nobody looks at the signature of what is trusted already: see X509_V_FLAG_CHECK_SS_SIGNATURE of OpenSSL.
    """
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(Ed25519PublicKey.from_public_bytes(public_key))
        .serial_number(1)
        .not_valid_before(dt.datetime(1970, 1, 1, tzinfo=dt.UTC))
        .not_valid_after(dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC))  # none: RFC 5280, 4.1.2.5
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
    )
    return builder.sign(Ed25519PrivateKey.from_private_bytes(bytes(32)), None).public_bytes(Encoding.DER)


def expired(certificate: NodeCertificate, wall_now: float) -> bool:
    """Say whether `wall_now`, in Unix seconds, lies outside the certificate's time, at either end."""
    return not certificate.not_before <= wall_now <= certificate.not_after


def fingerprint_prefix(der: bytes) -> PeerId:
    """Return the first half of the SHA-256 of a certificate: the peer's identity."""
    return PeerId(hashlib.sha256(der).digest()[:PEER_ID_BYTES])


@dataclass(frozen=True, slots=True)
class _Parts:
    subject: list[tuple[ObjectIdentifier, str | bytes]]
    subject_der: bytes
    issuer_der: bytes
    public_key: bytes
    not_before: int
    not_after: int
    may_sign: bool
    extension: bytes | None
    rights: bytes | None
    signed: bytes
    signature: bytes

    @property
    def unit(self) -> str | bytes | None:
        units = [value for oid, value in self.subject if oid == NameOID.ORGANIZATIONAL_UNIT_NAME]
        return units[0] if len(units) == 1 else None

    def only(self, attribute: ObjectIdentifier, what: str) -> str:
        values = [value for oid, value in self.subject if oid == attribute]
        if len(values) != 1 or not isinstance(values[0], str):
            raise PeerMisbehaved(f"certificate has {len(values)} {what}s instead of one")
        return values[0]


@lru_cache(_REMEMBERED)
def _parts(der: bytes) -> _Parts:
    """Take a certificate apart, here and completely: the parser is lazy, and raises late."""
    if len(der) > MAX_CERTIFICATE_BYTES:
        raise PeerMisbehaved(f"certificate of {len(der)} bytes, at most {MAX_CERTIFICATE_BYTES} are allowed")
    try:
        parsed = x509.load_der_x509_certificate(der)
        # Whoever relays a certificate must not be able to make a second one of it
        # (another fingerprint, hence another peer) by changing what no signature covers.
        # Today's parser refuses that too, but does not promise to.
        content = parsed.tbs_certificate_bytes + _AFTER_BODY + parsed.signature
        if len(parsed.signature) != SIGNATURE_BYTES or not der.endswith(content):
            raise ValueError("it is not in the one form that the authority writes")
        key = parsed.public_key()
        if not isinstance(key, Ed25519PublicKey):
            raise ValueError("its key is not Ed25519")
        extensions = [extension.value for extension in parsed.extensions]
        constraints = [value for value in extensions if isinstance(value, x509.BasicConstraints)]
        unknown = [value for value in extensions if isinstance(value, x509.UnrecognizedExtension)]
        return _Parts(
            subject=[(attribute.oid, attribute.value) for attribute in parsed.subject],
            subject_der=parsed.subject.public_bytes(),
            issuer_der=parsed.issuer.public_bytes(),
            public_key=key.public_bytes_raw(),
            not_before=int(parsed.not_valid_before_utc.timestamp()),
            not_after=int(parsed.not_valid_after_utc.timestamp()),
            may_sign=any(constraint.ca for constraint in constraints),
            extension=next((value.value for value in unknown if value.oid == EXTENSION), None),
            rights=next((value.value for value in unknown if value.oid == RIGHTS), None),
            signed=parsed.tbs_certificate_bytes,
            signature=parsed.signature,
        )
    except Exception as error:  # whatever a third-party parser makes of foreign bytes
        reason = " ".join(str(error).split()) or type(error).__name__
        raise PeerMisbehaved(f"certificate is damaged: {reason:.100}") from error


def _unpacked(extension: bytes | None) -> tuple[Any, ...]:
    """Return the array that our extension holds; later versions may append to it."""
    try:
        said = msgpack.unpackb(extension or b"", use_list=False)
    except (ValueError, msgpack.UnpackException):
        said = ()
    return said if type(said) is tuple else ()


def _joined(extension: bytes | None) -> tuple[bytes, bytes]:
    """Return what the extension of a node that joined by a token holds: its own signature, and the grant."""
    said = _unpacked(extension)
    if len(said) < 2 or type(said[0]) is not bytes or type(said[1]) is not bytes:
        raise PeerMisbehaved("certificate has an extension that is not known here")
    return said[0], said[1]


def _issued(issuer: bytes, parts: _Parts) -> bool:
    return _verified(issuer, parts.signature, parts.signed)


@lru_cache(_REMEMBERED)
def _verified(issuer: bytes, signature: bytes, body: bytes) -> bool:
    return _signed_by(issuer, signature, body)


def _signed_by(public_key: bytes, signature: bytes, data: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, data)
    except (InvalidSignature, ValueError):
        return False
    return True
