"""Run the checks of a kind: of a source before it is published, and of a file that arrived.

What kinds there are says `ringgossip/kinds.py`. The module that a row names in
`checks` has two functions, `inspect_source(path)` and `check_arrival(path)`; those of
the built-in kinds are in this folder.

A source is inspected once, where it is published, as thoroughly as its kind
allows; what arrives was proven chunk by chunk against the signed root, so only
its structure is looked at. No check unpickles, and none needs memory that grows
with the file.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO

from ringgossip.content.metadata import Value
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS

# --- reading a source -------------------------------------------------------------------------
#
# Read a file that somebody may still be writing, and refuse it if it changes meanwhile.
#
# A file is opened without waiting (a FIFO in a shared folder must not hang us), must be a regular one, and is
# compared with itself afterwards: whoever changed while being read is refused, since nothing said about it
# would be true. Source: field notes, section 2, incident 14.

_BUFFER_BYTES = 8192  # Left open, Python asks the kernel whether the file is a terminal.


@dataclass(frozen=True, slots=True)
class Inspection:
    """What was found in a source: facts to add to its metadata, and what its author should know."""

    facts: Mapping[str, Value] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()


@contextmanager
def open_steady(path: Path) -> Iterator[tuple[BinaryIO, int]]:
    """Open `path` for reading and give the file and its size in bytes.

    Raises `ArtifactRefused` when it cannot be read or is not a regular file, and
    at the end when it changed meanwhile.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | getattr(os, "O_NOCTTY", 0))
    except OSError as problem:
        raise ArtifactRefused(f"{path} cannot be read: {problem.strerror}") from None
    before = os.fstat(descriptor)
    if not stat.S_ISREG(before.st_mode):
        os.close(descriptor)
        raise ArtifactRefused(f"{path} is not a regular file")
    with os.fdopen(descriptor, "rb", _BUFFER_BYTES) as file:
        try:
            yield file, before.st_size
        except OSError as problem:
            raise ArtifactRefused(f"{path} cannot be read: {problem.strerror}") from None
        except ArtifactRefused:
            # A file that grows looks torn; say what is the matter, not what it looks like.
            _refuse_if_changed(path, before, os.fstat(descriptor))
            raise
        _refuse_if_changed(path, before, os.fstat(descriptor))


def _refuse_if_changed(path: Path, before: os.stat_result, after: os.stat_result) -> None:
    if (before.st_size, before.st_mtime_ns, before.st_ctime_ns) != (
        after.st_size,
        after.st_mtime_ns,
        after.st_ctime_ns,
    ):
        raise ArtifactRefused(f"{path} is still being written: publish it when its writer has closed it")


# --- files ------------------------------------------------------------------------------------

__all__ = ["Inspection", "check_arrival", "inspect_source"]

_checks = cache(import_module)


def inspect_source(kind: str, path: Path) -> Inspection:
    """Check a file that nobody writes any more, whole; raises `ArtifactRefused`."""
    found = _run(kind, "inspect_source", path)
    return Inspection() if found is None else found


def check_arrival(kind: str, path: Path) -> str | None:
    """Return the reason why a file that has arrived must not become visible, or None."""
    reason: str | None = _run(kind, "check_arrival", path)
    return reason


def _run(kind: str, check: str, path: Path) -> Any:
    module = KINDS[kind].checks
    if not module:
        return None
    try:
        return getattr(_checks(module), check)(path)
    except (ArtifactRefused, OSError):
        raise
    except Exception as problem:
        if module.startswith(f"{__name__}."):
            raise
        # Somebody else's code: its faults refuse a file, and never end a peer.
        raise ArtifactRefused(
            f"{path} cannot be checked: {check} of {module} raised {type(problem).__name__}: {problem}"
        ) from problem
