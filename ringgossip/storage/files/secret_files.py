"""Recognise the files at a user's paths that must not leave this machine: by name, or by content.

A user runs `ringgossip token -o trainer.token` in a mirrored run folder, which also has the job's `.env`.
Workers are rented, and must get neither. A file's mode shows nothing, because `mkstemp` makes every file 600.

Scans ask about the same files again and again, so the last search of each long text is remembered.
"""

import os
import re
import time
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase, translate
from functools import partial
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

from ringgossip._base.bounded import put_newest
from ringgossip._base.descriptors import open_fd
from ringgossip.content.chunks import hash_bytes
from ringgossip.storage.files.disk import Signature, bypass_cache, read_bytes
from ringgossip.storage.files.secret_scopes import Area, Scope, scope_in
from ringgossip.storage.files.secret_search import HEAD_BYTES, KeyTest, ReadAt, Secret, search
from ringgossip.storage.files.sqlite_files import is_database_file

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
_CREDENTIAL_PATH: Final = re.compile(f"/(?:{'|'.join(map(translate, _CREDENTIAL_FILES))})")

_SMALLEST_PAGE: Final = 512
_SAMPLE_BYTES: Final = 4096
_MAX_REMEMBERED: Final = 10_000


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


class _Searched(NamedTuple):
    """The last search of a path."""

    signature: Signature
    ends: bytes  # the hash of its first and last bytes
    secret: Secret | None
    is_exact: bool  # All of it was read, and a later write must change `signature`.


_searched: dict[tuple[Path, Scope], _Searched] = {}
_lock = Lock()


def secret_at(path: Path, scope: Scope, is_gossip_key: KeyTest | None = None) -> str:
    """Return why the content of a file must not be sent; empty if it may be, or cannot be read. Blocks.

    A file that has grown and has the same bytes at both of its old ends is taken for a log, and only its new
    bytes are searched. That is enough for a scan, because the publication searches what it sends.
    """
    try:
        return _reason_at(path, scope, is_gossip_key, exact=False)
    except OSError:
        return ""


def _reason_at(path: Path, scope: Scope, is_gossip_key: KeyTest | None, *, exact: bool) -> str:
    if _is_database(path):
        return ""
    with open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        signature = Signature.of(os.fstat(fd))
        read = partial(read_bytes, fd)
        bypass_cache(fd)
        if signature.size <= HEAD_BYTES:
            secret = search(read, signature.size, scope, is_gossip_key)
        else:
            searched = _search_again(
                read, signature, scope, is_gossip_key, _searched.get((path, scope)), exact
            )
            with _lock:
                put_newest(_searched, (path, scope), searched, _MAX_REMEMBERED)
            secret = searched.secret
    return "" if secret is None else secret.reason


def _search_again(
    read: ReadAt,
    signature: Signature,
    scope: Scope,
    is_gossip_key: KeyTest | None,
    last: _Searched | None,
    exact: bool,
) -> _Searched:
    """Search a long file, but only as much of it as the `last` search leaves open."""
    if last is not None and last.signature == signature and (last.is_exact or not exact):
        return last
    is_settled = signature.is_settled(time.time_ns())
    ends = _hash_ends(read, signature.size)
    search_in = partial(search, read, signature.size, scope, is_gossip_key)
    if last is not None and last.secret is not None:
        if secret := search_in([range(last.secret.offset, last.secret.offset + 1)]):
            return _Searched(signature, ends, secret, is_settled)
    elif last is not None and not exact and _was_appended_to(read, signature, last):
        secret = search_in([range(last.signature.size, signature.size)])
        return _Searched(signature, ends, secret, is_exact=False)
    return _Searched(signature, ends, search_in(None), is_settled)


def _was_appended_to(read: ReadAt, signature: Signature, last: _Searched) -> bool:
    return signature.has_grown_from(last.signature) and _hash_ends(read, last.signature.size) == last.ends


def _hash_ends(read: ReadAt, size: int) -> bytes:
    return hash_bytes(read(_SAMPLE_BYTES, 0) + read(_SAMPLE_BYTES, size - _SAMPLE_BYTES))


def _is_database(path: Path) -> bool:
    """Closing a descriptor of a database would drop the locks of a connection in this process."""
    return path.stat().st_size % _SMALLEST_PAGE == 0 and is_database_file(path)


def secret_in_start(path: Path, size: int, scope: Scope, is_gossip_key: KeyTest) -> str:
    """Like `secret_at`, for the first `size` bytes of a file, which are those of an earlier version."""
    with suppress(OSError):
        if not _is_database(path):
            with open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
                bypass_cache(fd)
                secret = search(
                    partial(read_bytes, fd), min(size, os.fstat(fd).st_size), scope, is_gossip_key
                )
                return "" if secret is None else secret.reason
    return ""


def secret_inside(area: Area, folder: Path, path: str, *, exact: bool = False) -> str:
    """Return why a file is left out of a folder that is sent whole; empty if it is sent. Blocks.

    A publication passes `exact`. Then no file is taken for a log, and an unreadable one raises `OSError`.
    """
    if path in CredentialNames(top=folder.name):
        return CREDENTIALS
    if exact:
        return _reason_at(folder / path, scope_in(area, path), None, exact=True)
    return secret_at(folder / path, scope_in(area, path))
