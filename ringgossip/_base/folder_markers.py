"""An empty folder travels as an empty artifact inside it, its *marker*. Readers create only the folder.

So the artifact conflicts with no file that the folder gets later.
"""

from typing import Final

_MARKER: Final = ".ringgossip-empty"


def marker_of(folder: str) -> str:
    """Return the name under which an empty folder travels."""
    return f"{folder}/{_MARKER}"


def marked_folder(path: str) -> str:
    """Return the empty folder that a name or a path stands for; empty if it is no marker."""
    folder, _, base = path.rpartition("/")
    return folder if base == _MARKER else ""
