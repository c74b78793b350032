"""Keys and certificates in files: PEM, written whole or not at all, secrets for their owner only."""

import base64
import os
import secrets
import ssl
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from ringgossip.errors import CredentialsError

# --- writing ----------------------------------------------------------------------------------

PRIVATE = 0o600
PUBLIC = 0o644
MAX_FILE_BYTES = 1 << 20


def write_whole(path: Path, content: bytes, mode: int) -> None:
    """Put `content` at `path` with exactly `mode`, replacing what is there.

    After a crash there is the old file or the new one. Raises `OSError`.
    """
    beside = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(descriptor, mode)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        beside.rename(path)
    except BaseException:
        beside.unlink(missing_ok=True)
        raise
    sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Make renames in `folder` last. Raises `OSError`."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_file(path: Path, *, secret: bool, remedy: str) -> bytes:
    """Return the bytes of a small file.

    Raises `CredentialsError` ending in `remedy` if it is missing, unreadable or
    too big, and, for a `secret`, if every user of the machine can read or change it.
    """
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        raise CredentialsError(f"{path} is missing: {remedy}") from None
    except OSError as error:
        raise CredentialsError(f"cannot read {path} ({error.strerror}): {remedy}") from error
    if secret and mode & 0o007:
        raise CredentialsError(f"{path} is a secret, and every user here can read it: run `chmod 600 {path}`")
    if len(content) > MAX_FILE_BYTES:
        raise CredentialsError(f"{path} is far too big for what it should be: {remedy}")
    return content


# --- PEM --------------------------------------------------------------------------------------
#
# One thing a file; only who joined by a token has behind its certificate the grant that let it sign that.

_BEGIN, _END = "-----BEGIN CERTIFICATE-----", "-----END CERTIFICATE-----"


def pem_of(der: bytes) -> bytes:
    """Return a certificate's PEM text."""
    return ssl.DER_cert_to_PEM_cert(der).encode()


def single_pem(content: bytes) -> bytes:
    """Return the DER bytes of the one certificate in `content`; raises `ValueError`."""
    text = content.decode("ascii").strip()
    if not (text.startswith(_BEGIN) and text.endswith(_END)) or text.count("-----BEGIN") != 1:
        raise ValueError("it does not hold exactly one certificate")
    return base64.b64decode("".join(text[len(_BEGIN) : -len(_END)].split()), validate=True)


def first_pem(content: bytes) -> bytes:
    """Return the DER bytes of the first certificate, which others may follow; raises `ValueError`."""
    end = content.find(_END.encode()) + len(_END)
    return single_pem(content[:end])


def private_pem(key: Ed25519PrivateKey) -> bytes:
    """Return a private key's PEM text, unencrypted: the file's mode guards it."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def private_key_from_pem(content: bytes, path: Path, remedy: str) -> Ed25519PrivateKey:
    """Read an Ed25519 private key; raises `CredentialsError` that names `path` and ends in `remedy`."""
    try:
        key = load_pem_private_key(content, password=None)
    except TypeError:
        raise CredentialsError(f"{path} has a password, which a peer cannot ask for: {remedy}") from None
    except (ValueError, UnsupportedAlgorithm):
        raise CredentialsError(f"{path} is damaged: {remedy}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise CredentialsError(f"{path} is not an Ed25519 key: {remedy}")
    return key
