"""Run a kind's checks on a source before publication, and on a file after download.

Kinds are defined in `ringgossip/kinds.py`. The module named by a kind's `checks` provides
`inspect_source(path)` and `check_arrival(path)`. The modules for the built-in kinds are in this package.

A source is inspected once, on the publishing node, as thoroughly as its kind allows. A download was already
verified chunk by chunk against the signed root, so only its structure is checked. No check unpickles anything
or uses memory that grows with the file.

Whether a file is whole or truncated, whatever its kind, is decided in `formats.py`.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO

from ringgossip.content.user_metadata import Value
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import KINDS

# --- reading a source -------------------------------------------------------------------------
# Another program may still be writing the source.
#
# The file is opened non-blocking, so that a FIFO in a shared folder cannot hang us, and must be a regular
# file. Its size and timestamps are compared before and after reading. A file that changed is refused, because
# the results of the checks would not apply to it.

_BUFFER_BYTES = 8192  # With default buffering, Python makes an extra system call to check for a terminal.
MAX_READ_BYTES = 1 << 30  # for a format that shows its end only to a reader of the whole file


class Verdict(Enum):
    """What a file's bytes show about its end."""

    WHOLE = auto()
    TRUNCATED = auto()
    UNKNOWN = auto()  # Its format is not known, or leaves a doubt. Such a file is sent.

    @staticmethod
    def whole_if(has_end: bool) -> Verdict:
        return Verdict.WHOLE if has_end else Verdict.TRUNCATED


@dataclass(frozen=True, slots=True)
class Inspection:
    """The result of inspecting a source: `facts` to add to its metadata, and warnings for its author."""

    facts: Mapping[str, Value] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()


@contextmanager
def open_steady(path: Path) -> Iterator[tuple[BinaryIO, int]]:
    """Open `path` for reading and yield the file and its size in bytes.

    Raises `ArtifactRefused` if it is unreadable or not a regular file, and on exit if it has changed.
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
            # A growing file looks truncated: report that it is still being written instead.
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
    """Fully check a file that is no longer being written. Raises `ArtifactRefused`."""
    found = _run(kind, "inspect_source", path)
    return Inspection() if found is None else found


def check_arrival(kind: str, path: Path) -> str | None:
    """Return why a downloaded file must not become visible, or None."""
    reason: str | None = _run(kind, "check_arrival", path)
    return reason


def _run(kind: str, check: str, path: Path) -> Any:
    module = KINDS[kind].checks
    if not module:
        return None
    try:
        return getattr(_checks(module), check)(path)
    except ArtifactRefused, OSError:
        raise
    except Exception as problem:
        if module.startswith(f"{__name__}."):
            raise
        # A bug in a third-party check refuses the file, but must not crash the peer.
        raise ArtifactRefused(
            f"{path} cannot be checked: {check} of {module} raised {type(problem).__name__}: {problem}"
        ) from problem
