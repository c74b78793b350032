"""The cluster's certificate authority: create a cluster and enroll its nodes.

`create_cluster` writes the authority's folder: its private key (never copied elsewhere), its certificate, the
gossip keys and a ledger of all issued names.

`enroll` writes one node's credentials. Enrolling a name again increments its generation, and peers prefer the
certificate with the higher generation. The ledger is written first, so a crash can skip a generation but
never repeat one. The ledger is signed, so corruption is detected.

`retire` signs an order that retires a name. `sign_grant` signs the grant inside a join token, which admits
nodes without enrolling them (`identity/tokens.py`). Token names are in the ledger too and are retired in the
same way. `extend_token` signs an order that moves the end of a token, and `list_renewals` the list of the
tokens that a peer keeps extending.
"""

import base64
import datetime as dt
import difflib
import fcntl
import json
import os
import re
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import msgpack
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from ringgossip._base.descriptors import open_fd
from ringgossip._base.paths import exists, is_dir, is_file
from ringgossip.errors import CredentialsError, PeerMisbehaved, UsageError
from ringgossip.identity import check_cluster_name, check_node_name
from ringgossip.identity.certificate import (
    EXTENSION,
    MAX_CERTIFICATE_BYTES,
    MAX_GENERATION,
    NAME_HASH_CHARACTERS,
    READ_RIGHTS,
    RETIRED,
    RIGHTS,
    TOKEN_NAMES,
    AuthorityCertificate,
    Grant,
    NodeCertificate,
    Rights,
    pack_rights,
)
from ringgossip.identity.extension import Extension
from ringgossip.identity.files import (
    PRIVATE,
    PUBLIC,
    make_private_folder,
    pem_of,
    private_key_from_pem,
    private_pem,
    read_file,
    single_pem,
    sync_folder,
    write_atomic,
)
from ringgossip.identity.keyring import KEY_BYTES, KeyOrder, KeyRing, key_id
from ringgossip.identity.renewals import Renewals

AUTHORITY_KEY = "authority.key"
AUTHORITY_CERTIFICATE = "authority.crt"
GOSSIP_KEYS = "gossip.keys"
LEDGER = "ledger.json"
NODE_KEY = "node.key"
NODE_CERTIFICATE = "node.crt"

DAY = 86400.0
# Certificates are backdated so that a node with a slow clock accepts a newly enrolled peer.
EARLIER = 7 * DAY
NODE_VALIDITY = 2 * 365 * DAY
MAX_TOKEN_VALIDITY = 90 * DAY
AUTHORITY_VALIDITY = 20 * 365 * DAY

_TOKEN_NODE_SUFFIX = re.compile(f"[a-z2-7]{{{NAME_HASH_CHARACTERS}}}$")  # suffix of a token node's name
_LEDGER_DOMAIN = b"ringgossip ledger 1\0"


def create_cluster(folder: Path, cluster: str) -> AuthorityCertificate:
    """Create the authority of a new cluster in `folder` (mode 0700, parents included).

    Raises `UsageError` for an invalid name, and `CredentialsError` if the folder is not empty: it may hold
    the only copy of a running cluster's key.
    """
    check_cluster_name(cluster)
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if any(folder.iterdir()):
            raise CredentialsError(f"{folder} is not empty: give `ringgossip init` a new folder")
        with suppress(OSError):  # Some volumes have no modes; reading the key then warns.
            folder.chmod(0o700)
        key = Ed25519PrivateKey.generate()
        der = _authority_der(key, cluster)
        write_atomic(folder / GOSSIP_KEYS, KeyRing.generate().text().encode(), PRIVATE)
        write_atomic(folder / AUTHORITY_CERTIFICATE, pem_of(der), PUBLIC)
        _write_ledger(folder, key, {})
        write_atomic(folder / AUTHORITY_KEY, private_pem(key), PRIVATE)
        sync_folder(folder.parent)
    except OSError as error:
        raise CredentialsError(f"cannot make a cluster in {folder}: {error.strerror}") from error
    return AuthorityCertificate.parse(der)


def enroll(
    folder: Path,
    node: str,
    output: Path | None = None,
    *,
    not_before: float | None = None,
    validity: float = NODE_VALIDITY,
    may: Rights = None,
    reads: Rights = None,
) -> Path:
    """Write the credentials of `node` and return their folder (default: `<folder>/nodes/<node>`).

    `not_before` is in Unix seconds (default: 7 days ago), `validity` is in seconds from now, and `may` and
    `reads` are what the node may publish and read (None: everything). Enrolling a name again replaces that
    node's credentials with the next generation. Other credentials are never overwritten.

    Raises `UsageError` for an invalid name and `CredentialsError` for other failures.
    """
    check_node_name(node)
    target = folder / "nodes" / node if output is None else output
    now = time.time()
    try:
        with _authority(folder) as authority:
            _refuse_foreign(target, folder, authority.certificate, node)
            make_private_folder(target, folder)
            generation = authority.next_generation(node)
            key = Ed25519PrivateKey.generate()
            start = now - EARLIER if not_before is None else not_before
            der = authority.sign_node(key, node, generation, start, now + validity, may, reads)
            # Write the certificate first: a later run reads it to see which node owns the folder.
            write_atomic(target / NODE_CERTIFICATE, pem_of(der), PUBLIC, folder)
            write_atomic(target / AUTHORITY_CERTIFICATE, pem_of(authority.certificate.der), PUBLIC, folder)
            write_atomic(target / GOSSIP_KEYS, authority.gossip_keys, PRIVATE, folder)
            write_atomic(target / NODE_KEY, private_pem(key), PRIVATE, folder)
    except OSError as error:
        raise CredentialsError(f"cannot enroll {node} into {target}: {error.strerror}") from error
    return target


def retire(folder: Path, node: str, *, replaced: bool = False) -> tuple[bytes, int]:
    """Sign an order that retires all issued generations of a name; return (DER, highest generation).

    With `replaced`, the newest generation stays valid. The order does not cover generations that are enrolled
    later. A token node is not in the ledger and its name is derived from its key, so its name is retired
    permanently.

    Raises `UsageError` for an invalid name and `CredentialsError` for a name that was never enrolled.
    """
    check_node_name(node)
    try:
        with _authority(folder) as authority:
            generation = authority.generations.get(node)
            close = difflib.get_close_matches(node, authority.generations, n=1)
            if generation is None and not replaced and _is_token_node(node, close):
                generation = MAX_GENERATION
            if generation is None:
                hint = f"; did you mean {close[0]!r}?" if close else ""
                raise CredentialsError(f"{node} was never enrolled with {folder}{hint}")
            if replaced:
                generation -= 1
            if not generation:
                raise CredentialsError(f"{node} was enrolled only once: it has no replaced credentials")
            start = time.time() - EARLIER
            order = authority.sign_retirement(node, generation, start, start + AUTHORITY_VALIDITY)
            return order, generation
    except OSError as error:
        raise CredentialsError(f"cannot retire {node} with {folder}: {error.strerror}") from error


def _is_token_node(name: str, similar: list[str]) -> bool:
    """Return whether `name` ends in a key's hash, and is not just a typo of the enrolled names `similar`."""
    endings = [each[-NAME_HASH_CHARACTERS:] for each in similar]
    suffix = _TOKEN_NODE_SUFFIX.search(name)
    return suffix is not None and not difflib.get_close_matches(suffix[0], endings, cutoff=0.75)


def order_gossip_key(folder: Path) -> KeyOrder:
    """Sign an order for a new gossip key. Call `keep_gossip_key` once a peer has accepted the order."""
    with _authority(folder) as authority:
        # Time in milliseconds, so later orders have higher numbers unless the clock is set back.
        number = time.time_ns() // 1_000_000
        used = KeyRing.parse(authority.gossip_keys.decode("ascii", "replace")).used
        key = secrets.token_bytes(KEY_BYTES)
        while key_id(key) == used:  # Packets name their key by a 2-byte id, so the new id must differ.
            key = secrets.token_bytes(KEY_BYTES)
        return KeyOrder.sign(authority.certificate.cluster, number, key, authority.key.sign)


def keep_gossip_key(folder: Path, order: KeyOrder) -> None:
    """Store the new key and the previous one, for nodes that are enrolled from now on."""
    try:
        with _authority(folder) as authority:
            before = KeyRing.parse(authority.gossip_keys.decode("ascii"))
            used = before.get(before.used)
            assert used is not None  # a ring always holds the key in use
            write_atomic(folder / GOSSIP_KEYS, KeyRing([order.key, used]).text().encode(), PRIVATE, folder)
    except (UsageError, UnicodeDecodeError) as error:
        raise CredentialsError(f"{folder / GOSSIP_KEYS} is damaged: restore it from a backup") from error
    except OSError as error:
        raise CredentialsError(f"cannot write the new gossip key into {folder}: {error.strerror}") from error


def extend_token(folder: Path, token: str, validity: float) -> Extension:
    """Sign an order that keeps the token of this name valid for `validity` seconds from now.

    Raises `UsageError` for an invalid validity, and `CredentialsError` if the authority made no such token.
    """
    check_token_validity(validity)
    with _authority(folder) as authority:
        if token not in (tokens := authority.tokens()):
            close = difflib.get_close_matches(token, tokens, n=1, cutoff=0.8)
            hint = (
                f"did you mean {close[0]!r}?" if close else "give the token itself, or its name (token-...)"
            )
            raise CredentialsError(f"{folder} made no token named {token[:64]!r}; {hint}")
        end = int(time.time() + validity)
        return Extension.sign(authority.certificate.cluster, token, end, authority.key.sign)


def list_renewals(folder: Path, node: str, ends: Mapping[str, int], signed_at: int) -> Renewals:
    """Sign that the peer `node` extends these tokens, and no others. Raises `CredentialsError`."""
    with _authority(folder) as authority:
        return Renewals.sign(authority.certificate.cluster, signed_at, node, ends, authority.key.sign)


def issued_tokens(folder: Path) -> list[str]:
    """Return the names of all tokens that the authority has made. Raises `CredentialsError`."""
    with _authority(folder) as authority:
        return authority.tokens()


def check_token_validity(seconds: float) -> None:
    """Raise `UsageError` unless a token may be valid for this long from now."""
    if not 0 < seconds <= MAX_TOKEN_VALIDITY:
        days = MAX_TOKEN_VALIDITY / DAY
        raise UsageError(f"a token is valid for at most {days:.0f} days: use a shorter --expires")


def sign_grant(
    folder: Path,
    prefix: str,
    key: Ed25519PrivateKey,
    validity: float,
    may: Rights = None,
    reads: Rights = None,
    check: Callable[[Grant, AuthorityCertificate], None] = lambda *_: None,
    *,
    is_renewed: bool = False,
) -> tuple[Grant, AuthorityCertificate]:
    """Let the holder of `key` admit nodes whose names start with `prefix`, for `validity` seconds.

    `may` and `reads` are what those nodes may publish and read (None: everything). Returns the grant and the
    authority's certificate. If `check` raises, no token is recorded. Raises `CredentialsError`.
    """
    token = TOKEN_NAMES + base64.b32encode(secrets.token_bytes(5)).decode().lower()
    try:
        with _authority(folder) as authority:
            now = time.time()
            # The grant has no node name, so no release mistakes it for a node certificate.
            subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, token)])
            issuer = _authority_name(authority.certificate.cluster)
            builder = certificate_builder(subject, issuer, key, now - EARLIER, now + validity)
            builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            extension = x509.UnrecognizedExtension(EXTENSION, msgpack.packb([prefix, is_renewed]))
            builder = builder.add_extension(extension, critical=False)
            der = _with_rights(builder, may, reads).sign(authority.key, None).public_bytes(Encoding.DER)
            grant = Grant.parse(der)
            check(grant, authority.certificate)
            authority.next_generation(token)
            return grant, authority.certificate
    except OSError as error:
        raise CredentialsError(f"cannot make a token with {folder}: {error.strerror}") from error


@dataclass(slots=True)
class _Authority:
    folder: Path
    key: Ed25519PrivateKey
    certificate: AuthorityCertificate
    gossip_keys: bytes
    generations: dict[str, int]

    def tokens(self) -> list[str]:
        """Return the names of the tokens in the ledger."""
        return [name for name in self.generations if name.startswith(TOKEN_NAMES)]

    def next_generation(self, node: str) -> int:
        """Increment the generation of `node`, write the ledger to disk and return the new generation."""
        alike = next((name for name in self.generations if name.lower() == node.lower()), node)
        if alike != node:
            # Origin names are used as folder names, and some filesystems are case-insensitive.
            raise CredentialsError(f"{node} differs from enrolled node {alike} only in case: choose another")
        generation = self.generations.get(node, 0) + 1
        if generation > MAX_GENERATION:
            raise CredentialsError(f"{node} was enrolled too often: choose another name")
        self.generations[node] = generation
        _write_ledger(self.folder, self.key, self.generations)
        return generation

    def sign_node(
        self,
        key: Ed25519PrivateKey,
        node: str,
        generation: int,
        start: float,
        end: float,
        may: Rights,
        reads: Rights,
    ) -> bytes:
        """Return a DER node certificate for `key`."""
        if end <= start:
            raise CredentialsError("a certificate must end after it starts")
        der = self._signed(self._subject(node, generation), key, start, end, may, reads)
        if len(der) > MAX_CERTIFICATE_BYTES:
            raise UsageError(
                f"these rights make a certificate of {len(der)} bytes: give fewer or shorter ones"
            )
        return der

    def sign_retirement(self, node: str, generation: int, start: float, end: float) -> bytes:
        """Return the order in DER. It holds the authority's key, so no node can authenticate with it."""
        unit = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, RETIRED)
        return self._signed([*self._subject(node, generation), unit], self.key, start, end)

    def _subject(self, node: str, generation: int) -> list[x509.NameAttribute[str]]:
        return [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, self.certificate.cluster),
            x509.NameAttribute(NameOID.COMMON_NAME, node),
            x509.NameAttribute(NameOID.SERIAL_NUMBER, str(generation)),
        ]

    def _signed(
        self,
        subject: list[x509.NameAttribute[str]],
        key: Ed25519PrivateKey,
        start: float,
        end: float,
        may: Rights = None,
        reads: Rights = None,
    ) -> bytes:
        issuer = _authority_name(self.certificate.cluster)
        builder = certificate_builder(x509.Name(subject), issuer, key, start, end)
        return _with_rights(builder, may, reads).sign(self.key, None).public_bytes(Encoding.DER)


def require_authority(folder: Path) -> None:
    """Raise `CredentialsError` unless `folder` has an authority's key."""
    if not is_file(folder / AUTHORITY_KEY):
        raise CredentialsError(
            f"there is no authority in {folder} ({AUTHORITY_KEY} is missing): run this on the machine "
            "that has it, usually the one that runs `ringgossip start`, or name its folder"
        )


@contextmanager
def _authority(folder: Path) -> Iterator[_Authority]:
    """Open the authority's folder for one change, under an exclusive lock."""
    remedy = f"{folder} must be a folder made by `ringgossip init`"
    damaged = "is damaged: restore it from a backup"
    require_authority(folder)
    with open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        key = private_key_from_pem(
            read_file(folder / AUTHORITY_KEY, secret=True, remedy=remedy), folder / AUTHORITY_KEY, remedy
        )
        pem = read_file(folder / AUTHORITY_CERTIFICATE, secret=False, remedy=remedy)
        try:
            certificate = AuthorityCertificate.parse(single_pem(pem))
        except (PeerMisbehaved, ValueError) as error:
            raise CredentialsError(f"{folder / AUTHORITY_CERTIFICATE} {damaged}") from error
        if certificate.public_key_bytes != key.public_key().public_bytes_raw():
            raise CredentialsError(f"{folder / AUTHORITY_KEY} does not match its certificate: {remedy}")
        gossip_keys = read_file(folder / GOSSIP_KEYS, secret=True, remedy=remedy)
        yield _Authority(folder, key, certificate, gossip_keys, _read_ledger(folder, key))


def _refuse_foreign(target: Path, folder: Path, authority: AuthorityCertificate, node: str) -> None:
    """Raise unless `target` is absent, holds no credentials, or holds the credentials of `node`."""
    if not exists(target):
        return
    if not is_dir(target):
        raise CredentialsError(f"{target} is not a folder: give -o another folder")
    if target.resolve() == folder.resolve():
        raise CredentialsError(f"{target} holds the authority's key: give -o another folder")
    ours = (NODE_CERTIFICATE, NODE_KEY, AUTHORITY_KEY, AUTHORITY_CERTIFICATE, GOSSIP_KEYS)
    if not any(exists(target / name) for name in ours):
        return
    elsewhere = "give -o another folder"
    try:
        held = NodeCertificate.parse(single_pem((target / NODE_CERTIFICATE).read_bytes()))
    except FileNotFoundError, PeerMisbehaved, ValueError:
        raise CredentialsError(f"{target} holds credentials that cannot be read: {elsewhere}") from None
    if authority.verify(held) is not None:
        raise CredentialsError(f"{target} holds credentials of another cluster, {held.cluster}: {elsewhere}")
    if held.name != node:
        raise CredentialsError(f"{target} holds the credentials of node {held.name}: {elsewhere}")


def _authority_name(cluster: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster)])


def _authority_der(key: Ed25519PrivateKey, cluster: str) -> bytes:
    now = time.time()
    name = _authority_name(cluster)
    builder = certificate_builder(name, name, key, now - EARLIER, now + AUTHORITY_VALIDITY)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    return builder.sign(key, None).public_bytes(Encoding.DER)


def certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: Ed25519PrivateKey, start: float, end: float
) -> x509.CertificateBuilder:
    """Return a builder with the fields that all our certificates share. Times are Unix seconds."""
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(secrets.randbits(63) | 1)
        .not_valid_before(dt.datetime.fromtimestamp(int(start), dt.UTC))
        .not_valid_after(dt.datetime.fromtimestamp(int(end), dt.UTC))
    )


def _with_rights(builder: x509.CertificateBuilder, may: Rights, reads: Rights) -> x509.CertificateBuilder:
    """Add the rights as non-critical extensions, which TLS libraries ignore."""
    for oid, rights in ((RIGHTS, may), (READ_RIGHTS, reads)):
        if rights is not None:
            builder = builder.add_extension(
                x509.UnrecognizedExtension(oid, pack_rights(rights)), critical=False
            )
    return builder


def _write_ledger(folder: Path, key: Ed25519PrivateKey, generations: dict[str, int]) -> None:
    signature = key.sign(_LEDGER_DOMAIN + _canonical(generations))
    text = json.dumps({"generations": generations, "signature": signature.hex()}, indent=1, sort_keys=True)
    write_atomic(folder / LEDGER, text.encode() + b"\n", PRIVATE, folder)


def _read_ledger(folder: Path, key: Ed25519PrivateKey) -> dict[str, int]:
    remedy = "restore it from a backup, or an old name could come back with an old generation"
    content = read_file(folder / LEDGER, secret=False, remedy=remedy)
    try:
        ledger = json.loads(content)
        generations = dict(ledger["generations"])
        key.public_key().verify(bytes.fromhex(ledger["signature"]), _LEDGER_DOMAIN + _canonical(generations))
    except ValueError, KeyError, TypeError, InvalidSignature:
        raise CredentialsError(f"{folder / LEDGER} is damaged: {remedy}") from None
    return generations


def _canonical(generations: dict[str, int]) -> bytes:
    return json.dumps(generations, sort_keys=True, separators=(",", ":")).encode()
