"""File descriptors that last for a `with` block."""

import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_USUAL_LIMIT = 1024  # No more, because the programs of `run:` inherit it, and may use `select`.


@contextmanager
def open_fd(path: str | os.PathLike[str], flags: int, mode: int = 0o777) -> Iterator[int]:
    """Yield the result of `os.open`, and close it afterwards."""
    fd = os.open(path, flags, mode)
    try:
        yield fd
    finally:
        os.close(fd)


def raise_descriptor_limit() -> None:
    """macOS starts a process with 256 descriptors, fewer than a peer needs for fifty others."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < _USUAL_LIMIT:
        with suppress(OSError, ValueError):
            resource.setrlimit(
                resource.RLIMIT_NOFILE, (hard if 0 <= hard < _USUAL_LIMIT else _USUAL_LIMIT, hard)
            )
