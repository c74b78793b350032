"""Options for reading a shared file into a new version, and the results that the store reports.

A program may still be writing a file when the store (this node's storage) reads it. That is harmless if it
appends to `train.log`, but if it rewrites `config.json`, the version could be half a file. `Reading` says
which precautions the store must take, and `Evidence` says how well the store has checked the version.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.content.record import Scalar
from ringgossip.errors import ArtifactRefused, SnapshotPostponed
from ringgossip.filters import NOTHING_EXCLUDED, InnerExclusions


class Reading(NamedTuple):
    """How to read a file that may be growing."""

    # Raise `Unfinished` for an archive or a rewritten file, unless its size and mtime equal `finished`.
    guarded: bool = False
    finished: tuple[int, int] | None = None  # (size, mtime) at which a scan judged it finished, if one did
    thorough: bool = False  # Hash the whole file, instead of trusting sampled chunks or file times.
    # Whether the store may read a whole database. If not, it reads only the changed pages, and raises
    # `PassNotDue` if it does not know which those are.
    may_pass: bool = True
    # If set, read this path instead: where a file of games was moved to, or the copy that `commit` has made.
    moved_to: str = ""
    stray_wal: str = ""  # If a database was renamed without its WAL: the path at which to read that WAL.
    inode: int | None = None  # Raise `Replaced` if the path has another file, or none.
    # Returns the paths of the shared files of games that have an inode. It is called in the reader's thread.
    shared_paths: Callable[[int | None], Iterable[str]] = lambda _: ()
    # Copy a growing log up to its current length, even in a kind such as `models` that refuses growing files.
    as_far_as_written: bool = False
    link_to: str = ""  # If set, the file is a symlink to this mirrored folder, and is published as a link.
    in_batch: bool = False  # The caller syncs the snapshots of several growing files to disk together.
    finished_only: bool = False  # Only a log is sent before it is finished: see `finished_files.py`.
    is_restless: bool = False  # It has not settled for a minute, and has changed since it was found closed.
    excluded: InnerExclusions = NOTHING_EXCLUDED  # of a folder


AS_IT_IS: Final = Reading()


class Evidence(Enum):
    """Why the store believes that a version equals the file from which it was read."""

    HASHES = auto()  # The whole file was hashed.
    SNAPSHOT = auto()  # The version is a consistent snapshot of an SQLite database.
    SAMPLES = auto()  # Only the appended bytes and a few older chunks were hashed.
    TIMES = auto()  # The file's times are unchanged, but it had a writer, whose `mmap` writes may not show.


class Unfinished(ArtifactRefused):
    """A file that is not just being appended to may be in the middle of a save."""

    seconds = 0.0  # how long it took to find that out


class StillOpen(Unfinished):
    """A file waits until its writer has closed it."""


class TruncatedSave(ArtifactRefused):
    """A file or folder looks like the remains of an interrupted save."""


class PassNotDue(SnapshotPostponed):
    """The next version requires reading the whole database, which `pacing.py` does not allow yet."""


class Replaced(SnapshotPostponed):
    """The file that the last scan found has left. Its last games go before those of the next file."""


class PublishedFile(NamedTuple):
    """The state of a user's file when it was published under its path relative to a folder."""

    signature: Signature
    root: bytes  # the hash of its content
    facts: Mapping[str, Scalar]  # metadata that was read from the file
