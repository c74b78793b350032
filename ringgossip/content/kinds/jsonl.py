"""Games as JSON Lines: a text file with one game per line, which a writer appends to.

A version is the file up to its last complete line. Its metadata has an *epoch*, which stays the same as long
as each version begins with all bytes of the one before, and changes when the file is truncated, replaced or
rewritten. Holders then keep the previous version, because its games may be in no other.
"""

import codecs
import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from ringgossip.content.kinds import open_steady
from ringgossip.errors import ArtifactRefused, OperationFailed

_START_BYTES: Final = 4096
_BLOCK_BYTES: Final = 1 << 16  # Small, because most files that are compared differ in their first line.


def check_start(start: bytes) -> str | None:
    """Return why a file that begins with these bytes is not JSON Lines, or None. Lines are not parsed."""
    if start[:_START_BYTES].removeprefix(codecs.BOM_UTF8).lstrip()[:1] in (b"{", b"["):
        return None
    return "does not begin with a JSON object or array"


def check_arrival(path: Path) -> str | None:
    """Return why a downloaded replica is not JSON Lines, or None."""
    try:
        with open_steady(path) as (file, _):
            problem = check_start(file.read(_START_BYTES))
    except ArtifactRefused as refusal:
        return str(refusal)
    return problem and f"it {problem}"


def is_whole_value(line: bytes) -> bool:
    """Return whether a line without a newline is complete: an object or array that cannot be continued."""
    if not line.rstrip().endswith((b"}", b"]")):
        return False
    try:
        json.loads(line)
    except (ValueError, RecursionError):
        return False
    return True


def is_start_of_any(path: Path, others: Iterable[Path], stopped: Callable[[], bool]) -> bool:
    """Return whether one of the other files begins with all bytes of `path`. Raises `OSError`."""
    size = path.stat().st_size
    for other in others:
        if other.stat().st_size < size:
            continue
        with path.open("rb") as ours, other.open("rb") as theirs:
            while (block := ours.read(_BLOCK_BYTES)) and block == theirs.read(len(block)):
                if stopped():
                    raise OperationFailed("the peer is stopping")
            if not block:
                return True
    return False
