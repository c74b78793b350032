"""Parse and verify node and authority certificates.

Certificates are minimal X.509 with Ed25519 keys (about 270 bytes), because they are replicated to every
member. In the subject, `O` is the cluster, `CN` the node, and `serialNumber` the generation, which `enroll`
increments when a name is issued again. A node certificate has no standard extensions, so it works for both
TLS client and server and cannot sign other certificates.

A retirement order has the same form, with `OU` set to "retired" and the authority's own public key. It
unlists the records that the named node signed with this generation or an earlier one. It cannot be used to
open a link.

A token node issues its own certificate, with the token's grant in an extension. The grant is the authority's
certificate for the token's key, and states the name prefix and expiry of the nodes that it admits. A token
node's name ends in a hash of its key, so no node can take another node's name.

A second extension, in the certificate or the grant, lists what a node may publish. Without it, the node may
publish everything. A third lists in the same way what it may read. Only the authority's signature counts for
both: those in the certificate that a token node signs are ignored. Releases that do not know an extension
ignore it.

Everything here is a pure function of bytes. In particular, `verify` does not read the clock: members must
accept the same records even if their clocks differ.

Sources: RFC 5280; RFC 8410 (Ed25519 in X.509).
"""

import base64
import datetime as dt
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

from ringgossip._base.tree_names import is_tree_part
from ringgossip.errors import PeerMisbehaved, UsageError
from ringgossip.identity import PEER_ID_BYTES, PeerId, check_cluster_name, check_node_name
from ringgossip.kind_names import misspelt_kind
from ringgossip.kinds import KINDS, is_kind_name

# --- rights -----------------------------------------------------------------------------------
# Rights say which kinds, and which names within a kind, a node may publish or read. As text: `games,npz`
# or `models:draft-*`, where `*` matches any characters.
#
# Publishing rights decide which records are listed, never which records a catalog stores. Members on a
# release without rights therefore hold the same records.

Rights = tuple[str, ...] | None  # None allows everything, as for certificates that predate rights.

NOTHING: Rights = ()
BUNDLE_SUFFIX = ".sidecars"  # The artifact `NAME.sidecars` holds the sidecars of `NAME`.
_MAX_RIGHTS = 16
_MAX_RIGHT_LENGTH = 100


def read_rights(texts: Iterable[str], option: str = "a list of rights") -> Rights:
    """Parse the values of an option; `all`, like no value at all, allows everything. Raises `UsageError`."""
    rights: list[str] = []
    for text in texts:
        # An empty value, such as an unset shell variable, must not allow everything.
        if not (parts := [part.strip() for part in text.split(",") if part.strip()]):
            raise UsageError(f"{option} is empty: name kinds such as models, or write all or none")
        rights += parts
    if set(rights) in ({"all"}, {"none"}):
        return None if "all" in rights else NOTHING
    for right in rights:
        kind, colon, pattern = right.partition(":")
        if kind.lower() in ("all", "none"):
            raise UsageError(f"{option}: write {kind.lower()} alone and in lower case, or name kinds instead")
        meant = misspelt_kind(kind)
        if meant or not is_kind_name(kind):
            hint = f"; did you mean {meant!r}?" if meant else f": write {', '.join(KINDS)}"
            raise UsageError(f"{right!r} is not a valid right: there is no kind {kind!r}{hint}")
        if colon and not pattern:
            raise UsageError(f"{right!r} allows no name: write {kind}, or {kind}:draft-* for some names")
        if len(right) > _MAX_RIGHT_LENGTH:
            raise UsageError(
                f"{right[:20]!r}... is too long: a right has at most {_MAX_RIGHT_LENGTH} characters"
            )
    if len(rights) > _MAX_RIGHTS:
        raise UsageError(f"{len(rights)} rights are too many for a certificate: at most {_MAX_RIGHTS}")
    return tuple(dict.fromkeys(rights)) or None


def rights_text(rights: Rights) -> str:
    """Return rights as `--may` and `--reads` take them."""
    return "all" if rights is None else ",".join(rights) or "none"


def pack_rights(rights: Sequence[str]) -> bytes:
    """Encode rights for a certificate extension. Later versions may append to the outer array."""
    packed: bytes = msgpack.packb([list(rights)])
    return packed


def unpack_rights(packed: bytes | None) -> Rights:
    """Decode the rights extension. An unknown format allows nothing, but the certificate stays valid."""
    if packed is None:
        return None
    try:
        rights = msgpack.unpackb(packed, use_list=False)[0]
    except ValueError, TypeError, LookupError, msgpack.UnpackException:
        return NOTHING
    if type(rights) is not tuple or not all(type(right) is str for right in rights):
        return NOTHING
    return rights


def allows(rights: Rights, kind: str, name: str) -> bool:
    """Return whether `rights` cover an artifact with this kind and name.

    The right to a name also covers a folder of that name, and the sidecars of a file. A part of a tree may
    hold any file of its kind, so it needs the right to all names.
    """
    if rights is None:
        return True
    if is_tree_part(name):
        return kind in rights or f"{kind}:*" in rights
    names = (
        (name, name.removesuffix(BUNDLE_SUFFIX))
        if name.endswith(BUNDLE_SUFFIX)
        else (name.removesuffix("/"),)
    )
    for right in rights:
        its_kind, colon, pattern = right.partition(":")
        if its_kind == kind and (not colon or any(_matches(one, pattern) for one in names)):
            return True
    return False


def allows_kind(rights: Rights, kind: str) -> bool:
    """Return whether `rights` cover any name of this kind."""
    return rights is None or any(right.partition(":")[0] == kind for right in rights)


def _matches(name: str, pattern: str) -> bool:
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
TOKEN_NAMES = "token-"  # prefix of token names
# A UUID as an object identifier (ITU-T X.667), which needs no registration.
EXTENSION = ObjectIdentifier("2.25.65873065694340335073402252310159224479")
RIGHTS = ObjectIdentifier(f"{EXTENSION.dotted_string}.1")
READ_RIGHTS = ObjectIdentifier(f"{EXTENSION.dotted_string}.2")
NAME_HASH_CHARACTERS = 12  # 60 bits, which makes it infeasible to brute-force a key for a given name
# Max number of cached certificates, about 2 KB each. The cache helps because the same certificate arrives
# repeatedly: with links, node metadata and records.
_CACHE_SIZE = 128

# AlgorithmIdentifier for Ed25519, and a BIT STRING of 64 bytes with no unused bits.
_AFTER_BODY = bytes.fromhex("300506032b6570") + bytes.fromhex("034100")


@dataclass(frozen=True, slots=True)
class Grant:
    """The authority's permission for the holder of a token's key to admit nodes until an expiry date."""

    der: bytes
    token: str  # the token's name in the ledger; not a secret
    prefix: str
    public_key_bytes: bytes
    subject_der: bytes
    not_before: int
    not_after: int
    may: Rights = None  # what the admitted nodes may publish
    reads: Rights = None  # what they may read
    is_renewed: bool = False  # It was made for a peer to extend every day: the user chose no lifetime.

    @classmethod
    def parse(cls, der: bytes) -> Grant:
        """Parse a grant without verifying it. Raises `PeerMisbehaved` if it is malformed."""
        parts = _parts(der)
        items = _unpacked(parts.extension)
        if not parts.may_sign or len(items) < 1 or type(items[0]) is not str:
            raise PeerMisbehaved("certificate contains an invalid token grant")
        return cls(
            der=der,
            token=parts.only(NameOID.ORGANIZATIONAL_UNIT_NAME, "token"),
            prefix=items[0],
            public_key_bytes=parts.public_key,
            subject_der=parts.subject_der,
            not_before=parts.not_before,
            not_after=parts.not_after,
            may=unpack_rights(parts.rights),
            reads=unpack_rights(parts.read_rights),
            is_renewed=len(items) > 1 and items[1] is True,
        )

    def name_of(self, public_key: bytes) -> str:
        """Return the name that a node with this key gets when it joins with this token."""
        digest = hashlib.sha256(_NAME_DOMAIN + public_key).digest()
        return self.prefix + base64.b32encode(digest).decode().lower()[:NAME_HASH_CHARACTERS]

    def join_signed_bytes(self, generation: int) -> bytes:
        """Return the bytes that a joining node signs, so that other token holders cannot replace it."""
        return _JOIN_DOMAIN + generation.to_bytes(4, "big") + self.der

    def fault_of(self, certificate: NodeCertificate, consent: bytes) -> str | None:
        """Return how a certificate signed with the token's key violates this grant, or None."""
        if certificate.name != self.name_of(certificate.public_key_bytes):
            return "its name is not derived from its key"
        if (certificate.not_before, certificate.not_after) != (self.not_before, self.not_after):
            return "its validity period differs from its token's"
        if not certificate.verify_signature(consent, self.join_signed_bytes(certificate.generation)):
            return "it lacks the named node's own signature"
        return None


_NAME_DOMAIN = b"ringgossip name 1\0"
_JOIN_DOMAIN = b"ringgossip join 1\0"


@dataclass(frozen=True, slots=True)
class NodeCertificate:
    """A node's certificate. Create it with `parse`; trust it only after `AuthorityCertificate.verify`."""

    der: bytes
    peer_id: PeerId
    name: str
    cluster: str
    generation: int
    public_key_bytes: bytes
    not_before: int
    not_after: int
    retires: bool = False  # True for a retirement order, which is not a node's certificate
    grant: Grant | None = None  # set for a token node, None for an enrolled node
    may: Rights = None  # what the node may publish
    reads: Rights = None  # what it may read, besides its own publications

    @classmethod
    def parse(cls, der: bytes) -> NodeCertificate:
        """Parse an untrusted certificate of at most 1024 bytes, without verifying it.

        Times are Unix seconds. Raises `PeerMisbehaved` if it is malformed.
        """
        parts = _parts(der)
        name = parts.only(NameOID.COMMON_NAME, "name")
        generation = parts.only(NameOID.SERIAL_NUMBER, "generation")
        # Accept only the canonical decimal form, because the fingerprint depends on the spelling.
        if not (generation.isascii() and generation.isdecimal() and len(generation) <= 10):
            raise PeerMisbehaved(f"certificate has an invalid generation number: {generation!r:.40}")
        number = int(generation)
        if str(number) != generation or not 1 <= number <= MAX_GENERATION:
            raise PeerMisbehaved(f"certificate has an invalid generation number: {generation!r:.40}")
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
            reads=unpack_rights(parts.read_rights) if grant is None else grant.reads,
        )

    @property
    def renewal(self) -> str:
        """Advice for the user on how to renew this certificate after it expires."""
        return "enroll it again" if self.grant is None else "start it again with a new token"

    def verify_signature(self, signature: bytes, data: bytes) -> bool:
        """Return whether this node's key signed `data`. Takes about 150 us."""
        return _signed_by(self.public_key_bytes, signature, data)


@dataclass(frozen=True, slots=True)
class AuthorityCertificate:
    """The root certificate that all members of a cluster trust."""

    der: bytes
    cluster: str
    public_key_bytes: bytes
    subject_der: bytes

    @classmethod
    def known_by(cls, public_key: bytes, grant: bytes) -> AuthorityCertificate:
        """Reconstruct the authority's certificate from its public key and a grant that it signed."""
        return cls.parse(_anchor(x509.load_der_x509_certificate(grant).issuer, public_key))

    @property
    def anchor(self) -> bytes:
        """The TLS trust anchor in DER: the authority's name and key, with a path length of 1.

        The authority's own certificate has a path length of 0, so TLS would reject token nodes, whose grant
        is an intermediate certificate.
        """
        return _anchor(x509.load_der_x509_certificate(self.der).subject, self.public_key_bytes)

    @classmethod
    def parse(cls, der: bytes) -> AuthorityCertificate:
        """Parse an authority's certificate. Raises `PeerMisbehaved` for anything else."""
        parts = _parts(der)
        if not parts.may_sign:
            raise PeerMisbehaved("certificate is not a CA certificate")
        return cls(
            der=der,
            cluster=parts.only(NameOID.ORGANIZATION_NAME, "cluster"),
            public_key_bytes=parts.public_key,
            subject_der=parts.subject_der,
        )

    def verify_signature(self, signature: bytes, data: bytes) -> bool:
        """Return whether the authority's key signed `data`."""
        return _signed_by(self.public_key_bytes, signature, data)

    def verify(self, certificate: NodeCertificate) -> str | None:
        """Return why `certificate` is not valid for this cluster, or None if it is. Takes about 150 us.

        Expiry is not checked. It applies to links and membership (`expired`), but a record stays valid after
        its author's certificate expires.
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
        return None if fault is None else f"certificate of {certificate.name!r} is invalid: {fault}"

    def _signed(self, parts: _Parts) -> bool:
        return parts.issuer_der == self.subject_der and _issued(self.public_key_bytes, parts)


def _anchor(name: x509.Name, public_key: bytes) -> bytes:
    """Return a trust anchor with this name and key, signed with a dummy key.

    OpenSSL does not check the signature of a trust anchor by default (see X509_V_FLAG_CHECK_SS_SIGNATURE).
    """
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(Ed25519PublicKey.from_public_bytes(public_key))
        .serial_number(1)
        .not_valid_before(dt.datetime(1970, 1, 1, tzinfo=dt.UTC))
        # This date means "no expiry" (RFC 5280, 4.1.2.5).
        .not_valid_after(dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC))
        .add_extension(x509.BasicConstraints(ca=True, path_length=1), critical=True)
    )
    return builder.sign(Ed25519PrivateKey.from_private_bytes(bytes(32)), None).public_bytes(Encoding.DER)


def expired(certificate: NodeCertificate, wall_now: float) -> bool:
    """Return whether the certificate has expired or is not valid yet at `wall_now` (Unix seconds)."""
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
    read_rights: bytes | None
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


@lru_cache(_CACHE_SIZE)
def _parts(der: bytes) -> _Parts:
    """Extract every field now: the X.509 parser is lazy and would otherwise raise at a later access."""
    if len(der) > MAX_CERTIFICATE_BYTES:
        raise PeerMisbehaved(f"certificate of {len(der)} bytes, at most {MAX_CERTIFICATE_BYTES} are allowed")
    try:
        parsed = x509.load_der_x509_certificate(der)
        # Reject changes to the unsigned bytes. A peer that forwards a certificate could otherwise give it a
        # new fingerprint, and so a new peer id. The current parser rejects such changes too, but does not
        # guarantee it.
        content = parsed.tbs_certificate_bytes + _AFTER_BODY + parsed.signature
        if len(parsed.signature) != SIGNATURE_BYTES or not der.endswith(content):
            raise ValueError("its encoding is not canonical")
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
            read_rights=next((value.value for value in unknown if value.oid == READ_RIGHTS), None),
            signed=parsed.tbs_certificate_bytes,
            signature=parsed.signature,
        )
    except Exception as error:  # a third-party parser may raise anything on untrusted input
        reason = " ".join(str(error).split()) or type(error).__name__
        raise PeerMisbehaved(f"certificate is damaged: {reason:.100}") from error


def _unpacked(extension: bytes | None) -> tuple[Any, ...]:
    """Return the array in our extension, or () if malformed. Later versions may append to the array."""
    try:
        items = msgpack.unpackb(extension or b"", use_list=False)
    except ValueError, msgpack.UnpackException:
        items = ()
    return items if type(items) is tuple else ()


def _joined(extension: bytes | None) -> tuple[bytes, bytes]:
    """Return (the node's own signature, the grant) from a token node's extension."""
    items = _unpacked(extension)
    if len(items) < 2 or type(items[0]) is not bytes or type(items[1]) is not bytes:
        raise PeerMisbehaved("certificate has an extension that is not known here")
    return items[0], items[1]


def _issued(issuer: bytes, parts: _Parts) -> bool:
    return _verified(issuer, parts.signature, parts.signed)


@lru_cache(_CACHE_SIZE)
def _verified(issuer: bytes, signature: bytes, body: bytes) -> bool:
    return _signed_by(issuer, signature, body)


def _signed_by(public_key: bytes, signature: bytes, data: bytes) -> bool:
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, data)
    except InvalidSignature, ValueError:
        return False
    return True
