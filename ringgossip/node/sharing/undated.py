"""Find the files whose age is unknown, because they were put into a folder before any peer watched it.

`scp` and `git clone` give an old model a new time, so a new trainer cannot tell it from a new save. An
extended attribute of the folder says since when it is watched. Without attributes, all times are trusted.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_XATTR: Final = "user.ringgossip.since"
_SAME_MOMENT: Final = 10**9  # nanoseconds between a file's last write and its rename


def undated(folder: Path, names: Iterable[str]) -> set[str]:
    """Return the names that predate the first call for this folder, and brought no time along. Blocks."""
    since = _watched_since(folder)
    found = set()
    for name in names:
        with suppress(OSError):
            state = (folder / name).stat()
            if state.st_mtime_ns <= since and abs(state.st_ctime_ns - state.st_mtime_ns) < _SAME_MOMENT:
                found.add(name)
    return found


def _watched_since(folder: Path) -> int:
    with suppress(OSError, AttributeError, ValueError):  # macOS has no `listxattr`.
        if _XATTR not in os.listxattr(folder):
            os.setxattr(folder, _XATTR, b"0")  # This sets the ctime, by the file system's own clock.
            os.setxattr(folder, _XATTR, b"%d" % folder.stat().st_ctime_ns)
        return int(os.getxattr(folder, _XATTR))
    return 0
