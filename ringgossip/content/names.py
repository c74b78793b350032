"""The rules for paths that come from other nodes: the names of artifacts, and the entries of a folder.

A path is relative and separated by '/', and cannot lead out of its folder. Otherwise it may be any UTF-8 that
Linux allows. A reader whose disk ignores case, or forbids a character, refuses that one file.

Catalog admission uses these checks, so every peer must get the same result. Client programs import this
module too, so keep its imports cheap.
"""

import re
from functools import lru_cache
from typing import Final
from unicodedata import ucd_3_2_0

from ringgossip._base.folder_markers import marked_folder
from ringgossip.errors import UsageError

MAX_NAME_BYTES: Final = 600  # A record must fit into a datagram.
MAX_DEPTH: Final = 32
MAX_COMPONENT_BYTES: Final = 255  # the limit of Linux's file systems

_RESERVED: Final = re.compile(r"\.ringgossip(-|\Z|\.tmp\Z)", re.IGNORECASE)


def path_problem(path: str, max_bytes: int) -> str | None:
    """Return why a path is not allowed, as a sentence without its subject; or None."""
    if len(path) > max_bytes:  # Each character takes at least a byte.
        return f"is longer than {max_bytes} bytes"
    try:
        encoded = path.encode()
    except UnicodeEncodeError:
        return "is not valid UTF-8"
    if len(encoded) > max_bytes:
        return f"is longer than {max_bytes} bytes"
    if not encoded:
        return "is empty"
    if b"\0" in encoded:
        return "has a zero byte"
    if encoded.startswith(b"/"):
        return "is absolute"
    components = encoded.split(b"/")
    if len(components) > MAX_DEPTH:
        return f"is more than {MAX_DEPTH} levels deep"
    for component in components:
        if component in (b"", b".", b".."):
            return f"has the component '{component.decode()}'"
        if len(component) > MAX_COMPONENT_BYTES:
            return f"has a component of more than {MAX_COMPONENT_BYTES} bytes"
    return None


def check_artifact_name(name: str) -> str | None:
    """Return why `name` is not a valid artifact name, or None. A name that ends in '/' is a folder."""
    if len(name) > MAX_NAME_BYTES:  # The cache must not keep it.
        return f"it is longer than {MAX_NAME_BYTES} bytes"
    return _name_problem(name)


@lru_cache(maxsize=4096)  # called at each step of a publication and each scan of a shared folder
def _name_problem(name: str) -> str | None:
    path = marked_folder(name) or name.removesuffix("/") or name
    if (problem := path_problem(path, MAX_NAME_BYTES)) is not None:
        return f"it {problem}"
    if any(map(is_reserved, path.split("/"))):
        return "'.ringgossip', and components that start with '.ringgossip-', are reserved"
    return None


def require_artifact_name(name: str) -> str:
    """Return `name` if it is a valid artifact name, else raise `UsageError` with the reason."""
    problem = check_artifact_name(name)
    if problem is not None:
        shown = name if len(name) <= 80 else name[:77] + "..."
        raise UsageError(f"{shown!r} cannot name an artifact: {problem}; give another one with --name")
    return name


def is_reserved(component: str) -> bool:
    """Return whether only the peer may give a file this name, as it does to staged files and backups."""
    return _RESERVED.match(component) is not None


def is_folder_name(name: str) -> bool:
    """Return whether `name` names a folder artifact."""
    return name.endswith("/")


def fold_name(name: str) -> str:
    """Return `name` as a case-insensitive file system compares it."""
    return ucd_3_2_0.normalize("NFC", name.casefold())
