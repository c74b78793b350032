"""File descriptors that last for a `with` block."""

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

# No more, because the programs of `run:` inherit it, and may close each possible one. macOS refuses as many.
_WANTED_LIMIT = 65536 if sys.platform == "linux" else 4096


@contextmanager
def open_fd(path: str | os.PathLike[str], flags: int, mode: int = 0o777) -> Iterator[int]:
    """Yield the result of `os.open`, and close it afterwards."""
    fd = os.open(path, flags, mode)
    try:
        yield fd
    finally:
        os.close(fd)


def raise_descriptor_limit() -> None:
    """Raise the soft limit, as far as the hard one allows.

    Linux starts a process with 1,024 descriptors, too few to follow the files of 200 writers. macOS gives it
    256, too few for fifty other peers.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _WANTED_LIMIT
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
