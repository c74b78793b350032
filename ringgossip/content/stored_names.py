"""Stand-ins for the components of a name that a data folder or a bucket cannot hold as they are.

Both append `@SEQUENCE` to a name, which takes room, and must not make `pass` look like `pass@1`. A stand-in
has a reserved prefix, so it equals no component of a user's.
"""

import re
from typing import Final

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.names import MAX_COMPONENT_BYTES

_MAX_BYTES: Final = MAX_COMPONENT_BYTES - len(f"@{2**53}")
_SEQUENCE: Final = re.compile(r"@[0-9]+\Z")
_PADDED_SEQUENCE: Final = re.compile(r"@[0-9]{16}\Z")
# S3 lists keys in XML, which cannot carry control characters. Some stores take a backslash for a slash.
_UNFIT_FOR_KEYS: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\\\\]")
_SHOWN: Final = 40  # characters of the original


def in_data_folder(component: str) -> str:
    """Return what a component of an artifact's name is called below `replicas/`."""
    if _SEQUENCE.search(component) or len(component.encode()) > _MAX_BYTES:
        return _stand_in(component)
    return component


def name_in_bucket(name: str) -> str:
    """Return an artifact's name as a bucket's keys have it."""
    components = (
        _stand_in(part) if _PADDED_SEQUENCE.search(part) or len(part.encode()) > _MAX_BYTES else part
        for part in name.split("/")
    )
    return path_in_bucket("/".join(components))


def path_in_bucket(path: str) -> str:
    """Return the path of a folder's file as a bucket's keys have it."""
    return "/".join(_stand_in(part) if _UNFIT_FOR_KEYS.search(part) else part for part in path.split("/"))


def _stand_in(component: str) -> str:
    readable = re.sub(r"[^A-Za-z0-9._-]", "_", component[-_SHOWN:])
    return f".ringgossip-{hash_bytes(component.encode())[:16].hex()}-{readable}"
