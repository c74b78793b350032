"""The server certificate and access token that the HTTPS port uses with browsers and curl.

Browsers do not accept our Ed25519 node certificates, which must also stay hidden from unauthenticated
clients. The port therefore has a separate self-signed certificate, which users configure their clients to
trust, and a token that grants read access. Both are stored in `https/` in the data folder. You can replace
the certificate there with one from a public CA.
"""

import datetime as dt
import ipaddress
import secrets
import ssl
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ringgossip._base.paths import exists
from ringgossip.errors import CredentialsError
from ringgossip.identity.certificate import AuthorityCertificate
from ringgossip.identity.credentials import trust
from ringgossip.identity.files import PRIVATE, PUBLIC, private_pem, read_file, write_atomic

FOLDER = "https"
CERTIFICATE, KEY, TOKEN = "certificate.pem", "key.pem", "token"
MIN_TOKEN_LENGTH = 16  # The minimum number of characters in an access token.
_OURS = "ringgossip"
# The certificate's lifetime, kept within the maximum that Apple accepts: https://support.apple.com/103769
_VALID = dt.timedelta(days=820)
_RENEW = dt.timedelta(days=60)


@dataclass(frozen=True, slots=True)
class WebIdentity:
    """The TLS context for browsers, and the access token that they authenticate with."""

    context: ssl.SSLContext = field(repr=False)
    token: str = field(repr=False)  # if empty, only cluster certificates are accepted


def load_web_identity(data: Path, authority: AuthorityCertificate, names: Sequence[str]) -> WebIdentity:
    """Load the certificate and token from the data folder, creating them if missing. Blocks.

    `names` are the host names and addresses that clients use for this machine. Raises `CredentialsError`.
    """
    folder = data / FOLDER
    again = f"remove {folder}, and a new certificate and token are made at the next start"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if not exists(folder / TOKEN):
            write_atomic(folder / TOKEN, f"{secrets.token_urlsafe(24)}\n".encode(), PRIVATE)
        if _is_due(folder, names):
            _make(folder, names)
    except OSError as error:
        raise CredentialsError(f"{folder} cannot be written: {error.strerror or error}") from error
    token = read_file(folder / TOKEN, secret=True, remedy=again).decode("ascii", "replace").strip()
    if token and (len(token) < MIN_TOKEN_LENGTH or not token.isascii() or not token.isprintable()):
        raise CredentialsError(
            f"{folder / TOKEN} must hold {MIN_TOKEN_LENGTH} or more letters and digits, or nothing: {again}"
        )
    read_file(folder / KEY, secret=True, remedy=again)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_OPTIONAL  # members may authenticate with their certificates
    context.options |= ssl.OP_NO_TICKET
    context.num_tickets = 0
    trust(context, authority)
    context.set_alpn_protocols(["http/1.1"])
    try:
        context.load_cert_chain(folder / CERTIFICATE, folder / KEY, password=lambda: b"")
    except (ssl.SSLError, OSError) as error:
        reason = getattr(error, "reason", None) or error.strerror or str(error)
        raise CredentialsError(
            f"{folder}: {CERTIFICATE} and {KEY} cannot be loaded ({reason}): {again}"
        ) from error
    return WebIdentity(context, token)


def _is_due(folder: Path, names: Iterable[str]) -> bool:
    """Return whether to generate a new certificate. A user-supplied certificate is never replaced."""
    try:
        found = x509.load_pem_x509_certificate((folder / CERTIFICATE).read_bytes())
    except FileNotFoundError:
        return True
    except ValueError:
        return False  # Loading it will fail with an error that the user sees.
    ours = [attribute.value for attribute in found.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)]
    if ours != [_OURS] or found.issuer != found.subject:
        return False
    if found.not_valid_after_utc - dt.datetime.now(dt.UTC) < _RENEW:
        return True
    covered = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return not set(_alternatives(names)) <= set(covered)


def _make(folder: Path, names: Iterable[str]) -> None:
    """Write a self-signed certificate. An existing key is reused, so clients that pin it keep working."""
    key = None
    with suppress(FileNotFoundError, ValueError, TypeError):
        key = load_pem_private_key((folder / KEY).read_bytes(), None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        key = ec.generate_private_key(ec.SECP256R1())  # Browsers do not accept Ed25519.
        write_atomic(folder / KEY, private_pem(key), PRIVATE)
    subject = x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, _OURS)])
    now = dt.datetime.now(dt.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - dt.timedelta(days=1))
        .not_valid_after(now + _VALID)
        .add_extension(x509.SubjectAlternativeName(_alternatives(names)), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, SHA256())
    )
    write_atomic(folder / CERTIFICATE, certificate.public_bytes(Encoding.PEM), PUBLIC)


def _alternatives(names: Iterable[str]) -> list[x509.GeneralName]:
    found: list[x509.GeneralName] = []
    for name in dict.fromkeys((*names, "localhost", "127.0.0.1", "::1")):
        try:
            found.append(x509.IPAddress(ipaddress.ip_address(name)))
        except ValueError:
            with suppress(ValueError):  # Skip a name that is not a valid DNS name.
                found.append(x509.DNSName(name.encode("idna").decode()))
    return found
