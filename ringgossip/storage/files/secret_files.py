"""Recognise the files that must not leave this machine: credentials by name, tokens and keys by content.

A user runs `ringgossip token -o trainer.token` in a mirrored run folder, which also has the job's `.env`.
Workers are rented, and must get neither. A file's mode shows nothing, because `mkstemp` makes every file 600.

A key counts only if it is the whole file, or a whole value of a JSON object, because a corpus may quote one.
A token also counts inside a text, such as a job script with `ringgossip join TOKEN`, or that script's log.
Only the start of a file is read, whatever its size: a log that was withheld stays so when it grows.
"""

import codecs
import json
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from fnmatch import fnmatchcase, translate
from pathlib import Path
from typing import Final

from ringgossip.storage.files.sqlite_files import first_bytes, is_database_file

# The last components of their paths. Other hidden files travel, because zarr and git need theirs.
_CREDENTIAL_FILES: Final = (
    ".env",
    ".env.*",
    ".envrc",
    ".netrc",
    ".pgpass",
    ".pypirc",
    ".npmrc",
    ".s3cfg",
    ".git-credentials",
    ".git/config",
    ".git/modules/*/config",
    ".aws/*",
    ".ssh/*",
    ".kube/config",
    ".docker/config.json",
    "huggingface/token",
    "huggingface/stored_tokens",
    "application_default_credentials.json",
    "kaggle.json",
    "rclone.conf",
    "gossip.keys",
)
CREDENTIALS: Final = "files of this name usually hold credentials"

_MIN_BYTES: Final = 64  # one gossip key
_HEAD_BYTES: Final = 64 << 10  # A private key with its chain of certificates has a few KiB.
_SMALLEST_PAGE: Final = 512
_TOKEN: Final = re.compile(r"ringgossip\d+_[\w-]{100}", re.ASCII)
_WRAPPED_TOKEN: Final = re.compile(r"""["']?ringgossip\d+_[\w\s-]{100,}["']?""", re.ASCII)
_PEM_BLOCK: Final = re.compile(r"-----BEGIN [A-Z0-9 ]+-----.*?(-----END [A-Z0-9 ]+-----|\Z)", re.DOTALL)
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY")
# What `openssl pkcs12` writes between the blocks.
_PEM_ATTRIBUTE: Final = re.compile(r"(Bag|Key) Attributes.*|(subject|issuer)=.*|\s+[\w. ]+:.*|\s*")


_CREDENTIAL_PATH: Final = re.compile(f"/(?:{'|'.join(map(translate, _CREDENTIAL_FILES))})")


class CredentialNames:
    """The usual credential files in a folder called `top`, by their paths below it.

    A glob such as `*/.env.example` spells out a credential's name. What it matches is not among them.
    """

    def __init__(self, globs: Iterable[str] = (), top: str = "") -> None:
        self._top = top
        self._spelled_out = [glob for glob in globs if self._spells_out(glob)]

    def __contains__(self, path: str) -> bool:
        return self._is_usual(path) and not any(fnmatchcase(path, glob) for glob in self._spelled_out)

    def _spells_out(self, glob: str) -> bool:
        return bool(glob.strip("*/")) and (self._is_usual(glob) or self._is_usual(glob.rstrip("*")))

    def _is_usual(self, path: str) -> bool:
        return _CREDENTIAL_PATH.search(f"/{self._top}/{path}") is not None


def secret_in(content: bytes, is_gossip_key: Callable[[str], bool] = lambda _: False) -> str:
    """Return which secret this content is, as a reason not to send it; empty if it is none."""
    if _is_binary(content):
        return ""  # A checkpoint that has stored its program's arguments must still travel.
    text = content.decode("utf-8-sig", errors="replace").strip()
    if _TOKEN.search(text) or _WRAPPED_TOKEN.fullmatch(text):
        return "it has a token that admits machines to a cluster"
    if _PRIVATE_KEY.search(text) and any(map(_is_private_key, [text, *_json_strings(text)])):
        return "it is a private key"
    if is_gossip_key(text.partition("\n")[0].strip()):
        return "it holds this cluster's gossip keys"
    return ""


def _is_binary(content: bytes) -> bool:
    """A log has zero bytes too, once it was cleared while its writer kept its offset."""
    if b"\0" not in content:
        return False
    try:
        codecs.getincrementaldecoder("utf-8")().decode(content)  # It may end inside a character.
    except UnicodeDecodeError:
        return True
    return False


def _is_private_key(text: str) -> bool:
    between_blocks = _PEM_BLOCK.sub("\n", text).splitlines()
    return bool(_PRIVATE_KEY.search(text)) and all(map(_PEM_ATTRIBUTE.fullmatch, between_blocks))


def _json_strings(text: str) -> list[str]:
    """Return the string values of all objects in a JSON text, such as the key of a service account."""
    objects: list[dict[str, object]] = []
    with suppress(ValueError, RecursionError):
        json.loads(text, object_hook=objects.append)
        return [value for found in objects for value in found.values() if isinstance(value, str)]
    return []


def secret_at(path: Path, size: int, is_gossip_key: Callable[[str], bool] = lambda _: False) -> str:
    """Like `secret_in`, for the start of a file of this size. Blocks."""
    if size < _MIN_BYTES:
        return ""
    if size % _SMALLEST_PAGE == 0 and is_database_file(path):
        return ""  # Closing a descriptor of it would drop the locks of a connection in this process.
    return secret_in(first_bytes(str(path), _HEAD_BYTES), is_gossip_key)


def secret_inside(folder: Path, path: str, size: int) -> str:
    """Return why a file is left out of a folder that is sent whole; empty if it is sent. Blocks."""
    return CREDENTIALS if path in CredentialNames(top=folder.name) else secret_at(folder / path, size)
