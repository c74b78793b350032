"""Tokens: one line that makes a machine a member, and how a machine joins by it."""

import base64
import binascii
import contextlib
import fcntl
import hashlib
import json
import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgpack
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity import Address, check_node_name
from ringgossip.identity.authority import (
    AUTHORITY_CERTIFICATE,
    DAY,
    EARLIER,
    NODE_CERTIFICATE,
    NODE_KEY,
    certificate_builder,
    sign_grant,
)
from ringgossip.identity.certificate import (
    EXTENSION,
    MAX_GENERATION,
    NAME_HASH_CHARACTERS,
    AuthorityCertificate,
    Grant,
    NodeCertificate,
    Rights,
    pack_rights,
)
from ringgossip.identity.files import (
    PRIVATE,
    PUBLIC,
    first_pem,
    pem_of,
    private_key_from_pem,
    private_pem,
    read_file,
    write_whole,
)

# --- the token --------------------------------------------------------------------------------
#
# A token holds a grant of the authority with its key (see `certificate.Grant`), the authority's public key,
# and whom to ask first, but no gossip key. So whoever has it can let in nodes until the grant ends, and asks
# no server for it. As text:
#
#     ringgossip1_  base64url( length 2 | checksum 4 | msgpack [grant, its key, authority's
#                              public key, seeds, ephemeral, ...] )
#
# Later versions may append to the array.

DEFAULT_NAMES = "node-*"
DEFAULT_RIGHTS: Rights = ("games", "npz")
DEFAULT_VALIDITY = 7 * DAY  # an autoscaler's image outlives a week: then say so
LONGEST_VALIDITY = 90 * DAY

_BEGINNING = "ringgossip1_"
_ANY_BEGINNING = re.compile(r"ringgossip\d+_")
_HEAD_BYTES = 6
_MOST_RIGHTS_BYTES = 110  # the certificate of a node holds the whole grant, and has 1024 bytes
_AGAIN = "copy the whole line that `ringgossip token` printed"


@dataclass(frozen=True, slots=True)
class Token:
    """What a token says; its secrets do not show when it is printed."""

    grant: Grant
    authority: AuthorityCertificate
    seeds: tuple[str, ...]
    ephemeral: bool
    key: Ed25519PrivateKey = field(repr=False)

    @property
    def names(self) -> str:
        """What the names of nodes look like that join by it."""
        return f"{self.grant.prefix}*"

    def text(self) -> str:
        """Return the one line."""
        body = msgpack.packb(
            [
                self.grant.der,
                self.key.private_bytes_raw(),
                self.authority.public_key_bytes,
                self.seeds,
                self.ephemeral,
            ]
        )
        head = len(body).to_bytes(2) + _checksum(body)
        return _BEGINNING + _encoded(head + body)


def make_token(
    folder: Path,
    names: str = DEFAULT_NAMES,
    *,
    validity: float = DEFAULT_VALIDITY,
    seeds: tuple[str, ...] = (),
    ephemeral: bool = False,
    may: Rights = DEFAULT_RIGHTS,
) -> Token:
    """Make a token with the authority in `folder`, valid for so many seconds from now.

    `may` is what those who join by it may publish; None: everything.

    Raises `UsageError` for what may not be granted, `CredentialsError` for a folder that is no authority's.
    """
    prefix = _prefix_of(names)
    if not 0 < validity <= LONGEST_VALIDITY:
        raise UsageError(
            f"a token is valid for at most {LONGEST_VALIDITY / DAY:.0f} days: give --expires less"
        )
    if not seeds:
        raise UsageError(
            "whom does a new machine ask first? name running peers with --seeds HOST:PORT,HOST:PORT"
        )
    for seed in seeds:
        Address.parse(seed)
    if may is not None and len(pack_rights(may)) > _MOST_RIGHTS_BYTES:
        raise UsageError("these rights are too long for a token: give fewer, or names with an asterisk")
    key = Ed25519PrivateKey.generate()
    grant, authority = sign_grant(folder, prefix, key, validity, may)
    return Token(grant, authority, seeds, ephemeral, key)


def is_token(text: str) -> bool:
    """Tell whether this is meant as a token, whole or not."""
    return _ANY_BEGINNING.match(text) is not None


def read_token(text: str) -> Token:
    """Read a token; raises `UsageError` with what is wrong, without showing any of it."""
    text = "".join(text.split())
    if not text:
        raise UsageError(f"there is no token: {_AGAIN}")
    if not text.startswith(_BEGINNING):
        if is_token(text):
            raise UsageError("this token was made by a later version of ringgossip: update this machine's")
        raise UsageError(f"this is no token, which begins with {_BEGINNING}: {_AGAIN}")
    said = text.removeprefix(_BEGINNING)
    data = _decoded(said)
    body = data[_HEAD_BYTES:]
    characters = _characters(_HEAD_BYTES + int.from_bytes(data[:2]))
    if len(data) < _HEAD_BYTES or len(said) < characters:
        raise UsageError(f"the end of this token is missing: {_AGAIN}")
    if len(said) > characters:
        raise UsageError(f"something is appended to this token: {_AGAIN}")
    # The last character may have bits that belong to no byte, and so to no checksum.
    if _checksum(body) != data[2:_HEAD_BYTES] or _encoded(data) != said:
        raise UsageError(f"this token was changed since it was made: {_AGAIN}")
    try:
        return _token(*msgpack.unpackb(body, use_list=False)[:5])
    except (ValueError, TypeError, PeerMisbehaved, msgpack.UnpackException):
        # From None: what these say may quote the token.
        raise UsageError(
            "this token holds what no token can hold: make a new one with `ringgossip token`"
        ) from None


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
    """Return how many characters so many bytes take."""
    return -(-count * 4 // 3)


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decoded(text: str) -> bytes:
    # No number of bytes takes so many characters: the token was cut, or something is appended.
    if len(text) % 4 == 1:
        text = text[:-1]
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except (ValueError, binascii.Error):
        raise UsageError(f"this token has a character that no token has: {_AGAIN}") from None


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
#
# Make this machine a member by a token: with a key of its own, and no server that is asked.
#
# The credentials lie in a folder of the node's data, and are what `enroll` writes but for two things: the
# node signed its certificate itself, with the token's key, and there are no gossip keys. The node's key stays
# for as long as the folder does, and with it the name. Of two tokens the one that was made later counts, so
# that one in the environment of an old image does not undo a newer one. What else a token says, and is no
# secret, stays there too: so the machine needs the token only once.

_TERMS = "token.json"


@dataclass(frozen=True, slots=True)
class Joined:
    """What a folder of credentials tells that was made by a token."""

    cluster: str
    name: str
    seeds: tuple[str, ...]
    ephemeral: bool


@dataclass(frozen=True, slots=True)
class _Held:
    """What an earlier start left."""

    key: Ed25519PrivateKey
    certificate: NodeCertificate | None


def join(token: Token, folder: Path, wall: float | None = None) -> NodeCertificate:
    """Make `folder` hold credentials by this token, or leave newer ones as they are.

    `wall` is the time in Unix seconds, this machine's if not given. Raises
    `CredentialsError` with one line that says what is wrong and what to do.
    """
    wall = time.time() if wall is None else wall
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        held = _held(folder)
        last = held.certificate
        if last is not None:
            _refuse_foreign(last, token, held.key, folder)
            if last.grant is not None and last.grant.not_before >= token.grant.not_before:
                _refuse_other_time(last.grant, wall)
                if not (folder / _TERMS).exists():
                    _write_terms(token, folder)
                return last
        _refuse_other_time(token.grant, wall)
        # Later than the one before it also where a clock was put back.
        generation = max(int(wall), 0 if last is None else last.generation + 1)
        der = _certificate(token, held.key, min(generation, MAX_GENERATION))
        write_whole(folder / NODE_KEY, private_pem(held.key), PRIVATE)
        write_whole(folder / AUTHORITY_CERTIFICATE, pem_of(token.authority.der), PUBLIC)
        _write_terms(token, folder)
        # Last: without it, or with an older one, the next start does all this again.
        write_whole(folder / NODE_CERTIFICATE, pem_of(der) + pem_of(token.grant.der), PUBLIC)
    except OSError as error:
        where = error.filename or folder
        raise CredentialsError(
            f"cannot write {where} ({error.strerror}): name a folder that this user may write with --data DIR"
        ) from error
    return NodeCertificate.parse(der)


def joined_before(folder: Path) -> Joined | None:
    """Return who joined with this folder; None if no token made it, or it is damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError, KeyError, PeerMisbehaved):
        certificate = NodeCertificate.parse(first_pem((folder / NODE_CERTIFICATE).read_bytes()))
        said = json.loads((folder / _TERMS).read_bytes())
        seeds = tuple(str(Address.parse(seed)) for seed in said["seeds"])
        if certificate.grant is not None:
            return Joined(certificate.cluster, certificate.name, seeds, bool(said["ephemeral"]))
    return None


@contextlib.contextmanager
def alone(folder: Path) -> Iterator[None]:
    """Let programs that join on the same folder at once do so one after the other."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # whatever is wrong with the folder, `join` says in better words
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _write_terms(token: Token, folder: Path) -> None:
    said = json.dumps({"seeds": token.seeds, "ephemeral": token.ephemeral})
    write_whole(folder / _TERMS, said.encode(), PUBLIC)


def _held(folder: Path) -> _Held:
    path = folder / NODE_KEY
    remedy = "remove it, and this machine joins as a new node"
    if not path.exists():
        return _Held(Ed25519PrivateKey.generate(), None)
    key = private_key_from_pem(read_file(path, secret=True, remedy=remedy), path, remedy)
    try:
        certificate = NodeCertificate.parse(first_pem((folder / NODE_CERTIFICATE).read_bytes()))
    except (FileNotFoundError, PeerMisbehaved, ValueError):
        return _Held(key, None)  # the key is what the name comes from
    return _Held(key, certificate)


def _refuse_foreign(last: NodeCertificate, token: Token, key: Ed25519PrivateKey, folder: Path) -> None:
    elsewhere = "give another folder with --data DIR"
    if last.cluster != token.authority.cluster or token.authority.verify(last) is not None:
        raise CredentialsError(
            f"{folder} belongs to node {last.name} of another cluster, {last.cluster}: {elsewhere}"
        )
    name = token.grant.name_of(key.public_key().public_bytes_raw())
    if last.name != name:
        raise CredentialsError(
            f"{folder} belongs to node {last.name}, and this token lets in only {token.names}: {elsewhere}, "
            "or make a token for such names"
        )


def _refuse_other_time(grant: Grant, wall: float) -> None:
    """Refuse a grant that is not valid now by this machine's clock."""
    now = f"this machine's clock says {_day(wall)}"
    if wall > grant.not_after:
        raise CredentialsError(
            f"{grant.token} expired on {_day(grant.not_after)}, and {now}: make a new token with "
            "`ringgossip token`, or set the clock if it is wrong"
        )
    if wall < grant.not_before:
        raise CredentialsError(
            f"{grant.token} was made on {_day(grant.not_before + EARLIER)}, and {now}: set the clock"
        )


def _day(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.gmtime(seconds))


def _certificate(token: Token, key: Ed25519PrivateKey, generation: int) -> bytes:
    """Return our certificate, in DER: signed with the token's key, with our own consent."""
    grant = token.grant
    name = grant.name_of(key.public_key().public_bytes_raw())
    subject = [
        x509.NameAttribute(NameOID.ORGANIZATION_NAME, token.authority.cluster),
        x509.NameAttribute(NameOID.COMMON_NAME, name),
        x509.NameAttribute(NameOID.SERIAL_NUMBER, str(generation)),
    ]
    issuer = x509.load_der_x509_certificate(grant.der).subject
    builder = certificate_builder(x509.Name(subject), issuer, key, grant.not_before, grant.not_after)
    said = msgpack.packb([key.sign(grant.joining_words(generation)), grant.der])
    builder = builder.add_extension(x509.UnrecognizedExtension(EXTENSION, said), critical=False)
    return builder.sign(token.key, None).public_bytes(Encoding.DER)
