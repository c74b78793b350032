"""Replace a file by a rename, so that readers see the old content or the new, and never a part."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file


@contextmanager
def replacing(path: Path, temporary: Path | None = None, *, sync: bool = True) -> Iterator[Path]:
    """Yield a temporary path to write, and then rename it to `path`. An error deletes it instead.

    The default is a hidden name beside `path`, which is safe for one writer at a time. With `sync`, a power
    cut leaves a whole file, but perhaps the old one: to rule that out, the caller syncs the folder.
    """
    temporary = temporary or path.with_name(f".{path.name}.new")
    try:
        yield temporary
        if sync:
            with open_fd(temporary, os.O_RDONLY | os.O_CLOEXEC) as descriptor:
                sync_file(descriptor)
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
