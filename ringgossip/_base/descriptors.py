"""File descriptors that last for a `with` block."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def open_fd(path: str | os.PathLike[str], flags: int, mode: int = 0o777) -> Iterator[int]:
    """Yield the result of `os.open`, and close it afterwards."""
    fd = os.open(path, flags, mode)
    try:
        yield fd
    finally:
        os.close(fd)
