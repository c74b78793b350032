"""Join tokens: create and parse the one-line token, and use it to join a cluster."""

import base64
import contextlib
import fcntl
import hashlib
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgpack
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from ringgossip._base.paths import exists
from ringgossip._base.text import utc_text
from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity import Address, PeerId, check_node_name
from ringgossip.identity.authority import (
    AUTHORITY_CERTIFICATE,
    DAY,
    EARLIER,
    NODE_CERTIFICATE,
    NODE_KEY,
    certificate_builder,
    check_token_validity,
    sign_grant,
)
from ringgossip.identity.certificate import (
    EXTENSION,
    MAX_CERTIFICATE_BYTES,
    MAX_GENERATION,
    NAME_HASH_CHARACTERS,
    AuthorityCertificate,
    Grant,
    NodeCertificate,
    Rights,
)
from ringgossip.identity.extension import claimed_by
from ringgossip.identity.files import (
    PRIVATE,
    PUBLIC,
    first_pem,
    pem_of,
    private_key_from_pem,
    private_pem,
    read_file,
    write_atomic,
)

# --- the token --------------------------------------------------------------------------------
# A token contains a grant (`certificate.Grant`), the grant's private key, the authority's public key and the
# seed addresses, but no gossip key. Its holder can admit nodes until the grant expires, without contacting a
# server. Text format:
#
#     ringgossip1_  base64url( length 2 | checksum 4 | msgpack [grant, its key, authority's
#                              public key, seeds, ephemeral, ...] )
#
# Later versions may append to the array.

DEFAULT_NAMES = "node-*"
DEFAULT_RIGHTS: Rights = ("games", "npz")
DEFAULT_VALIDITY = 7 * DAY  # Pass a longer validity for an autoscaler image that is used for longer.
# Of a token that a peer extends every day. New machines can join for this long while that peer is off.
EXTENDED_VALIDITY = 30 * DAY

_PREFIX = "ringgossip1_"
_ANY_VERSION_PREFIX = re.compile(r"ringgossip\d+_")
_HEAD_BYTES = 6
_MAX_FILE_BYTES = 1 << 16
_COPY_ADVICE = "copy the whole line that `ringgossip token` printed"


@dataclass(frozen=True, slots=True)
class Token:
    """A parsed join token. Its repr omits the private key."""

    grant: Grant
    authority: AuthorityCertificate
    seeds: tuple[str, ...]
    ephemeral: bool
    key: Ed25519PrivateKey = field(repr=False)

    @property
    def names(self) -> str:
        """The name pattern of nodes that join with this token, such as `node-*`."""
        return f"{self.grant.prefix}*"

    def text(self) -> str:
        """Encode the token as one line of text."""
        body = msgpack.packb(
            [
                self.grant.der,
                self.key.private_bytes_raw(),
                self.authority.public_key_bytes,
                self.seeds,
                self.ephemeral,
            ]
        )
        head = len(body).to_bytes(2, "big") + _checksum(body)
        return _PREFIX + _encoded(head + body)


def make_token(
    folder: Path,
    names: str = DEFAULT_NAMES,
    *,
    validity: float | None = DEFAULT_VALIDITY,
    seeds: tuple[str, ...] = (),
    ephemeral: bool = False,
    may: Rights = DEFAULT_RIGHTS,
    reads: Rights = None,
) -> Token:
    """Create a token with the authority in `folder`, valid for `validity` seconds from now.

    With None, it is a token for a peer to extend every day. `may` and `reads` are what nodes that join with
    it may publish and read (None: everything).

    Raises `UsageError` for invalid arguments, and `CredentialsError` if `folder` holds no authority.
    """
    prefix = _prefix_of(names)
    seconds = EXTENDED_VALIDITY if validity is None else validity
    check_token_validity(seconds)
    if not seeds:
        raise UsageError("a token needs seed addresses: name running peers with --seeds HOST:PORT,HOST:PORT")
    for seed in seeds:
        Address.parse(seed)
    key = Ed25519PrivateKey.generate()

    def require_room(grant: Grant, authority: AuthorityCertificate) -> None:
        """Each node's certificate contains the grant."""
        largest = _certificate(Token(grant, authority, seeds, ephemeral, key), key, MAX_GENERATION)
        if len(largest) > MAX_CERTIFICATE_BYTES:
            raise UsageError("these rights are too long for a token: give fewer, or names with an asterisk")

    grant, authority = sign_grant(
        folder, prefix, key, seconds, may, reads, require_room, is_renewed=validity is None
    )
    return Token(grant, authority, seeds, ephemeral, key)


def is_token(text: str) -> bool:
    """Return whether `text` starts like a token of any version. It may still be invalid."""
    return _ANY_VERSION_PREFIX.match(text) is not None


def token_text(file: Path) -> str:
    """Return the contents of a token's file. Raises `UsageError`."""
    try:
        with file.open("rb") as opened:
            return opened.read(_MAX_FILE_BYTES).decode("utf-8-sig", errors="replace")
    except OSError as error:
        raise UsageError(f"{file} cannot be read ({error.strerror}): it must hold a token") from None


def read_token(text: str) -> Token:
    """Parse a token. Raises `UsageError`, whose message never quotes the token."""
    text = "".join(text.split()).strip("\"'")  # Windows' `echo` keeps the quotes.
    if not text:
        raise UsageError(f"there is no token: {_COPY_ADVICE}")
    if not text.startswith(_PREFIX):
        if is_token(text):
            raise UsageError("this token was made by a later version of ringgossip: upgrade this machine")
        raise UsageError(f"this is not a token (tokens begin with {_PREFIX}): {_COPY_ADVICE}")
    payload = text.removeprefix(_PREFIX)
    data = _decoded(payload)
    body = data[_HEAD_BYTES:]
    characters = _characters(_HEAD_BYTES + int.from_bytes(data[:2], "big"))
    if len(data) < _HEAD_BYTES or len(payload) < characters:
        raise UsageError(f"the end of this token is missing: {_COPY_ADVICE}")
    if len(payload) > characters:
        raise UsageError(f"something is appended to this token: {_COPY_ADVICE}")
    # Re-encode too: the checksum does not cover the padding bits of the last base64 character.
    if _checksum(body) != data[2:_HEAD_BYTES] or _encoded(data) != payload:
        raise UsageError(f"this token was changed since it was made: {_COPY_ADVICE}")
    try:
        return _token(*msgpack.unpackb(body, use_list=False)[:5])
    except ValueError, TypeError, KeyError, PeerMisbehaved, msgpack.UnpackException:
        # `from None`, because the original exception may quote the token.
        raise UsageError("this token has invalid contents: make a new one with `ringgossip token`") from None


def _token(grant: Any, key: Any, authority: Any, seeds: Any, ephemeral: Any) -> Token:
    if not all(type(seed) is str for seed in seeds):
        raise ValueError
    granted = Grant.parse(grant)
    return Token(
        granted,
        AuthorityCertificate.known_by(authority, grant),
        tuple(str(Address.parse(seed)) for seed in seeds),
        bool(ephemeral),
        Ed25519PrivateKey.from_private_bytes(key),
    )


def _characters(count: int) -> int:
    """Return the length of `count` bytes in unpadded base64."""
    return -(-count * 4 // 3)


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decoded(text: str) -> bytes:
    # Base64 never has this length: the token was truncated or has trailing characters.
    if len(text) % 4 == 1:
        text = text[:-1]
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raise UsageError(f"this token contains an invalid character: {_COPY_ADVICE}") from None


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:4]


def _prefix_of(names: str) -> str:
    prefix = names.removesuffix("*")
    if prefix == names or "*" in prefix or not prefix:
        raise UsageError(
            f"--names {names!r}: write how the names begin and an asterisk, for example 'vast-*'; "
            "the rest of a name comes from the node's own key"
        )
    check_node_name(prefix + "x" * NAME_HASH_CHARACTERS)
    return prefix


# --- joining ----------------------------------------------------------------------------------
# A machine joins by generating its own key and certificate, without contacting a server.
#
# The credentials are stored in the node's data folder. They differ from those of `enroll` in two ways: the
# node signs its certificate with the token's key, and there are no gossip keys. The node keeps its key, and
# so its name, as long as the folder exists.
#
# The newer of two tokens wins, so a stale token in the environment of an old image does not undo a renewal.
# Only a token that is revoked or has ended gives way to an older one.
# The token's non-secret settings are stored too, so the machine needs the token only once.

_TERMS = "token.json"


@dataclass(frozen=True, slots=True)
class Joined:
    """The identity and settings stored in a token node's credentials folder."""

    cluster: str
    name: str
    seeds: tuple[str, ...]
    ephemeral: bool
    certificate: NodeCertificate


@dataclass(frozen=True, slots=True)
class Orders:
    """What a node knows of the authority's orders about tokens. `extensions` are packed and verified."""

    is_revoked: Callable[[str], bool] = lambda _: False
    extensions: Sequence[bytes] = ()
    lease_of: Callable[[PeerId], int] = lambda _: 0  # when a node's lease ends, in Unix seconds

    def end_of(self, grant: Grant) -> int:
        """Return the end that is in force for a token, in Unix seconds."""
        ends = (end for token, end in map(claimed_by, self.extensions) if token == grant.token)
        return max((grant.not_after, *ends))

    def allow(self, grant: Grant, wall: float) -> bool:
        """Return whether a token is valid at time `wall`."""
        return not self.is_revoked(grant.token) and grant.not_before <= wall <= self.end_of(grant)

    def keep(self, certificate: NodeCertificate, wall: float) -> bool:
        """Return whether a token node is still a member at time `wall`, by its token or by its lease."""
        grant = certificate.grant
        assert grant is not None
        has_lease = wall <= self.lease_of(certificate.peer_id) and not self.is_revoked(grant.token)
        return has_lease or self.allow(grant, wall)


def join(
    token: Token,
    folder: Path,
    wall: float | None = None,
    *,
    extendable: bool = False,
    orders: Callable[[], Orders] = Orders,
) -> NodeCertificate:
    """Write credentials for this token to `folder`, unless it has some from the same or a newer token.

    `wall` is the time in Unix seconds (default: now). With `extendable`, an expired token is accepted, and
    the caller finds out whether it was extended. `orders` is called only if the token would change. Raises
    `CredentialsError` with a one-line message that says what is wrong and what to do.
    """
    wall = time.time() if wall is None else wall
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        key, last = _held(folder)
        if last is not None:
            _refuse_foreign(last, token, key, folder)
        if last is None or last.grant is None:
            _check_validity(token.grant, wall, extendable and last is None)
        elif last.grant == token.grant or not _replaces(token.grant, last, wall, extendable, orders()):
            _check_validity(last.grant, wall, extendable)
            terms = joined_before(folder)
            # Seeds are not signed, so the same token may come with other ones.
            if terms is None or (last.grant == token.grant and terms.seeds != token.seeds):
                _write_terms(token, folder)
            return last
        # The generation must increase even if the clock was set back.
        generation = max(int(wall), 0 if last is None else last.generation + 1)
        der = _certificate(token, key, min(generation, MAX_GENERATION))
        write_atomic(folder / NODE_KEY, private_pem(key), PRIVATE)
        write_atomic(folder / AUTHORITY_CERTIFICATE, pem_of(token.authority.der), PUBLIC)
        _write_terms(token, folder)
        # Write the certificate last: while it is missing or old, the next start repeats these steps.
        write_atomic(folder / NODE_CERTIFICATE, pem_of(der) + pem_of(token.grant.der), PUBLIC)
    except OSError as error:
        where = error.filename or folder
        raise CredentialsError(
            f"cannot write {where} ({error.strerror}): name a folder that this user may write with --data DIR"
        ) from error
    return NodeCertificate.parse(der)


def _replaces(new: Grant, old: NodeCertificate, wall: float, extendable: bool, orders: Orders) -> bool:
    """Return whether to change from `old` to `new`. Raises `CredentialsError` for a newer, invalid one."""
    if new.not_before <= old.not_before:
        return orders.allow(new, wall) and not orders.keep(old, wall)
    if orders.is_revoked(new.token):
        raise CredentialsError(f"{new.token} was revoked: make a new token with `ringgossip token`")
    if not orders.allow(new, wall):
        # Other members may know of an extension, but valid credentials are not given up for that chance.
        _check_validity(new, wall, extendable and not orders.keep(old, wall))
    return True


def joined_before(folder: Path, *, or_enrolled: bool = False) -> Joined | None:
    """Return the token node stored in `folder`, or None if the folder has none or is damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError, PeerMisbehaved):
        certificate = NodeCertificate.parse(first_pem((folder / NODE_CERTIFICATE).read_bytes()))
        if certificate.grant is None:
            return (
                Joined(certificate.cluster, certificate.name, (), False, certificate) if or_enrolled else None
            )
        payload = json.loads((folder / _TERMS).read_bytes())
        seeds = tuple(str(Address.parse(seed)) for seed in payload["seeds"])
        return Joined(certificate.cluster, certificate.name, seeds, bool(payload["ephemeral"]), certificate)
    return None


@contextlib.contextmanager
def alone(folder: Path) -> Iterator[None]:
    """Lock `folder`, to serialise processes that join with it at the same time."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # `join` reports folder errors with a better message
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _write_terms(token: Token, folder: Path) -> None:
    payload = json.dumps({"seeds": token.seeds, "ephemeral": token.ephemeral})
    write_atomic(folder / _TERMS, payload.encode(), PUBLIC)


def _held(folder: Path) -> tuple[Ed25519PrivateKey, NodeCertificate | None]:
    """Return the node's key, and its certificate from an earlier start if there is one."""
    path = folder / NODE_KEY
    remedy = "remove it, and this machine joins as a new node"
    if not exists(path):
        return Ed25519PrivateKey.generate(), None
    key = private_key_from_pem(read_file(path, secret=True, remedy=remedy), path, remedy)
    try:
        certificate = NodeCertificate.parse(first_pem((folder / NODE_CERTIFICATE).read_bytes()))
    except FileNotFoundError, PeerMisbehaved, ValueError:
        return key, None  # keep the key: the name is derived from it
    return key, certificate


def _refuse_foreign(last: NodeCertificate, token: Token, key: Ed25519PrivateKey, folder: Path) -> None:
    elsewhere = "give another folder with --data DIR"
    if last.cluster != token.authority.cluster or token.authority.verify(last) is not None:
        elsewhere += ", or leave that cluster with `ringgossip join --move`" if last.grant else ""
        raise CredentialsError(
            f"{folder} belongs to node {last.name} of another cluster, {last.cluster}: {elsewhere}"
        )
    name = token.grant.name_of(key.public_key().public_bytes_raw())
    if last.name != name:
        raise CredentialsError(
            f"{folder} belongs to node {last.name}, but this token admits only {token.names}: {elsewhere}, "
            "or make a token for such names"
        )


def why_expired(token: str, not_after: float, wall: float) -> str:
    """Return the error message for a token that has expired at time `wall`."""
    return (
        f"{token} expired on {utc_text(not_after)}, and this machine's clock says {utc_text(wall)}: make a "
        "new token with `ringgossip token`, or run `ringgossip extend` and make sure that a seed answers; or "
        "set the clock if it is wrong"
    )


def _check_validity(grant: Grant, wall: float, extendable: bool) -> None:
    """Raise `CredentialsError` unless the grant is valid at time `wall`, or may have been extended."""
    now = f"this machine's clock says {_day(wall)}"
    if wall > grant.not_after and not extendable:
        raise CredentialsError(why_expired(grant.token, grant.not_after, wall))
    if wall < grant.not_before:
        raise CredentialsError(
            f"{grant.token} was made on {_day(grant.not_before + EARLIER)}, and {now}: set the clock"
        )


def _day(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def _certificate(token: Token, key: Ed25519PrivateKey, generation: int) -> bytes:
    """Return this node's DER certificate, signed with the token's key and countersigned with `key`."""
    grant = token.grant
    name = grant.name_of(key.public_key().public_bytes_raw())
    subject = [
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, token.authority.cluster),
        x509.NameAttribute(NameOID.COMMON_NAME, name),
        x509.NameAttribute(NameOID.SERIAL_NUMBER, str(generation)),
    ]
    issuer = x509.load_der_x509_certificate(grant.der).subject
    builder = certificate_builder(x509.Name(subject), issuer, key, grant.not_before, grant.not_after)
    payload = msgpack.packb([key.sign(grant.join_signed_bytes(generation)), grant.der])
    builder = builder.add_extension(x509.UnrecognizedExtension(EXTENSION, payload), critical=False)
    return builder.sign(token.key, None).public_bytes(Encoding.DER)
