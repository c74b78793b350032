"""Read and write PEM keys and certificates. Writes are atomic, and only the owner can read secrets."""

import base64
import contextlib
import functools
import os
import secrets
import ssl
import tempfile
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip._base.log import log
from ringgossip._base.replacing import replacing
from ringgossip._base.text import quoted
from ringgossip.errors import CredentialsError

# --- writing ----------------------------------------------------------------------------------

PRIVATE = 0o600
PUBLIC = 0o644
MAX_FILE_BYTES = 1 << 20


def write_atomic(path: Path, content: bytes, mode: int, authority: Path | None = None) -> None:
    """Atomically replace `path` with `content` and set its permissions to `mode`.

    A crash leaves either the old file or the new one. Raises `OSError`.
    `authority` is the folder whose key signed the content: see `_give_to_owner`.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    with replacing(path, temporary, sync=False):
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, PRIVATE)
        with os.fdopen(descriptor, "wb") as file:
            with contextlib.suppress(OSError):  # Some volumes have no modes; see `ignores_modes`.
                os.fchmod(descriptor, mode)
            if authority is not None:
                _give_to_owner(descriptor, path.parent, authority)
            file.write(content)
            file.flush()
            sync_file(descriptor)  # The file may be another user's by now, so we do not open it again.
    sync_folder(path.parent)


def make_private_folder(folder: Path, authority: Path) -> None:
    """Create a folder for credentials, with its parents. Raises `OSError`."""
    for missing in reversed([path for path in (folder, *folder.parents) if not path.exists()]):
        missing.mkdir(mode=0o700 if missing == folder else 0o777, exist_ok=True)
        with open_fd(missing, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC) as descriptor:
            _give_to_owner(descriptor, missing.parent, authority)


def _give_to_owner(descriptor: int, parent: Path, authority: Path) -> None:
    """What root makes from a user's authority, in a folder of that user, is for that user's peer to read."""
    with contextlib.suppress(OSError):  # Some volumes have no owners.
        owner = authority.stat()
        if os.geteuid() == 0 != owner.st_uid and parent.stat().st_uid == owner.st_uid:
            os.fchown(descriptor, owner.st_uid, owner.st_gid)


def sync_folder(folder: Path) -> None:
    """Fsync `folder` so that renames in it are durable. Raises `OSError`."""
    with open_fd(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as descriptor:
        sync_file(descriptor)


def not_accessible(path: Path, folder: Path) -> CredentialsError:
    """Return the error for `path`, in or equal to `folder`, that this user may not read."""
    try:
        folder.stat()
    except OSError:
        remedy = "a folder above it is closed; move it elsewhere, or run ringgossip as its owner"
    else:
        command = f"sudo chown -R {os.geteuid():d} {quoted(folder)} && chmod -R u+rX {quoted(folder)}"
        remedy = f"run `{command}`, or run ringgossip as its owner"
    return CredentialsError.because(f"{path} is not accessible to this user", remedy)


def read_file(path: Path, *, secret: bool, remedy: str) -> bytes:
    """Return the bytes of a small file.

    Raises `CredentialsError` if the file is missing, unreadable or too large (the message ends in `remedy`),
    or if it is a `secret` that all users of the machine can access although `chmod` could prevent that.
    """
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        raise CredentialsError.because(f"{path} is missing", remedy) from None
    except PermissionError:
        raise not_accessible(path, path.parent) from None
    except OSError as error:
        raise CredentialsError.because(f"cannot read {path} ({error.strerror})", remedy) from error
    if secret and mode & 0o007:
        if not ignores_modes(path.parent):
            problem = f"{path} is a secret, and every user here can read it"
            raise CredentialsError.because(problem, f"run `chmod 600 {quoted(path)}`")
        _warn_of_open_volume()
    if len(content) > MAX_FILE_BYTES:
        raise CredentialsError.because(f"{path} is too large for a credentials file", remedy)
    return content


def ignores_modes(folder: Path) -> bool:
    """Return whether a file in `folder` stays open to all users after `chmod 600`, as on some FUSE mounts."""
    with contextlib.suppress(OSError), tempfile.NamedTemporaryFile(dir=folder, prefix=".mode-") as probe:
        with contextlib.suppress(OSError):
            os.fchmod(probe.fileno(), PRIVATE)
        return bool(os.fstat(probe.fileno()).st_mode & 0o007)
    return False


@functools.cache  # once per process
def _warn_of_open_volume() -> None:
    log.warning("the volume with this node's secrets ignores chmod: every user who can open it can read them")


# --- PEM --------------------------------------------------------------------------------------
# Each file holds one PEM block, except that a token node's certificate is followed by its grant.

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
    """Return the DER bytes of the first certificate in `content`; raises `ValueError`."""
    end = content.find(_END.encode()) + len(_END)
    return single_pem(content[:end])


def private_pem(key: PrivateKeyTypes) -> bytes:
    """Return a private key as unencrypted PEM. Only the file permissions protect it."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def private_key_from_pem(content: bytes, path: Path, remedy: str) -> Ed25519PrivateKey:
    """Read an Ed25519 private key; raises `CredentialsError` that names `path` and ends in `remedy`."""
    try:
        key = load_pem_private_key(content, password=None)
    except TypeError:
        raise CredentialsError.because(
            f"{path} has a password, which a peer cannot ask for", remedy
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise CredentialsError.because(f"{path} is damaged", remedy) from None
    if not isinstance(key, Ed25519PrivateKey):
        raise CredentialsError.because(f"{path} is not an Ed25519 key", remedy)
    return key
