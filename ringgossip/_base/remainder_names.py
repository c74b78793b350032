"""The names of remainders (`content/successions.py`), such as `job/selfplay.earlier-3fa9c2d41b07.db`.

They keep the folder and the suffixes of their source, so that most rights cover both. Filters and delivery
rules judge a remainder by the name of its source.
"""

import re
from typing import Final

_MARK: Final = ".earlier-"
_MARKED: Final = re.compile(rf"(.[^.]*){re.escape(_MARK)}([0-9a-f]+)(\..*)?", re.DOTALL)
DIGITS: Final = 12


def remainder_name(name: str, digits: str) -> str:
    """Return a name with the mark of a remainder."""
    folder, slash, base = name.rpartition("/")
    stem, dot, suffixes = base[1:].partition(".")
    return f"{folder}{slash}{base[0]}{stem}{_MARK}{digits}{dot}{suffixes}"


def source_name(name: str, digits: int = DIGITS) -> str:
    """Undo `remainder_name`; return any other name unchanged."""
    if _MARK not in name:
        return name
    folder, slash, base = name.rpartition("/")
    parts = _MARKED.fullmatch(base)
    if parts is None or len(parts[2]) != digits:
        return name
    return f"{folder}{slash}{parts[1]}{parts[3] or ''}"


def is_second_path(path: str) -> bool:
    """Return whether a path has the form under which 0.11 and 0.12 delivered a replaced machine's games."""
    return first_path(path) != path


def first_path(path: str) -> str:
    """Return a second path without its mark, and any other path unchanged."""
    return source_name(path, digits=8)
