"""Ask what is at a path, without taking an error for the answer "nothing".

`Path.exists`, `is_dir` and `is_file` return False on every error. A bucket on a stale NFS
mount then "does not exist", and an unreadable key is replaced by a new one. Use these functions where the
answer decides a deletion, an overwrite or a message. They follow symlinks, and raise `OSError` if they cannot
tell.
"""

import errno
import os
import stat

_NOTHING_THERE = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def _mode(path: str | os.PathLike[str]) -> int | None:
    try:
        return os.stat(path).st_mode  # noqa: PTH116
    except ValueError:  # No file can have this name: it contains NUL, or cannot be encoded.
        return None
    except OSError as error:
        if error.errno in _NOTHING_THERE:
            return None
        raise


def exists(path: str | os.PathLike[str]) -> bool:
    """Return whether anything is at `path`."""
    return _mode(path) is not None


def is_dir(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` is a folder."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: str | os.PathLike[str]) -> bool:
    """Return whether `path` is a regular file."""
    return stat.S_ISREG(_mode(path) or 0)
