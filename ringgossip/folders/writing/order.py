"""What a path of a delivery folder should hold, and the errors that say why it does not."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from typing import Final

from ringgossip.content.folders import Listing
from ringgossip.content.record import Record
from ringgossip.errors import OperationFailed, StoreError
from ringgossip.filters import NOTHING_EXCLUDED, InnerExclusions
from ringgossip.protocol.catalog.delivered import Files
from ringgossip.storage.files.appending import Chunks

RACED: Final = "another program changed it during the delivery"


class Blocked(OperationFailed):
    """Something that is not ours is in the way. The message completes "PATH is not delivered: ..."."""


class Unsettled(Blocked):
    """A user's file is in the way, and has changed too recently to be replaced or reported."""


class SourceChanged(StoreError):
    """Our copy of `record` is gone, or is not what was published."""

    def __init__(self, record: Record, path: Path) -> None:
        super().__init__(f"{path} is gone, or is not what was published")
        self.record = record


@dataclass(frozen=True, slots=True)
class LocalCopy:
    """A version, and where it can be read."""

    record: Record
    path: Path
    listing: Listing | None = None  # of a folder; None: list it now
    header: bytes = b""  # of a database, as published
    chunks: Chunks | None = None  # Read instead of `path` if that is not a file, or for a part of a folder.


@dataclass(frozen=True, slots=True)
class OverUsersFile:
    """How to deliver to a path that has a file of the user's. By default, that file blocks the delivery."""

    replace: bool = False  # Rename it to a backup, instead of raising `Blocked`.
    lines: Callable[[], Chunks | None] | None = None  # Set if an old copy of these JSON Lines gives way.
    settle: float = 0.0  # seconds for which it must be unchanged before either of these
    equal_paths: frozenset[str] = frozenset()  # of other names with this content; a symlink to one stays
    stays: str = ""  # Set if it may be live and ours, so that `replace` cannot help: the advice.
    may_publish: bool = True  # whether this node has the right to that name, for the advice


@dataclass(frozen=True, slots=True)
class IntoShare:
    """How to deliver into a folder that this node also shares, where a user's file may be a save."""

    mirrored: bool = False  # Note what a program is seen to delete, instead of delivering it again.
    suffixes: tuple[str, ...] = ()  # Files with these suffixes are sidecars, delivered or not.
    published: Record | None = None  # our own newest version of this name
    # Set if our own folder of this name was published without excluded files: the files that were sent.
    published_files: Files | None = None
    # Further seconds for a user's file to be published, unless it has the content of `published`, and no
    # later version has been at the path.
    grace: float = 0.0
    copied: Record | None = None  # Nor does a file wait that `dedupe` has taken for a copy of this version.
    supersedes: bool = False  # A file with the published content gives way, even without `replace`.
    # Set if a file with the content of `published` needs no backup: see `own_saves.py`.
    keep_in_store: Callable[[], dict[str, bytes] | None] | None = None


@dataclass(frozen=True, slots=True)
class WithSave:
    """How to deliver a file together with the others of its save."""

    is_of_a_save: bool = False  # A new folder appears with all such files of the batch in it.
    index: str = ""  # a shard's index, which is removed just before the shard changes


@dataclass(frozen=True, slots=True)
class Order:
    """What one path should hold. By default, that is a copy of one version in a folder that is only ours."""

    path: str
    source: LocalCopy
    bundle: LocalCopy | None = None  # its sidecars
    excluded: InnerExclusions = NOTHING_EXCLUDED  # of a folder
    link: bool = False
    # `Loans.lend`, if the path may get our own file.
    borrow: Callable[[str, Path], bytes | None] | None = None
    once: bool = False  # Note what a program takes away, instead of delivering it again.
    run: bool = False  # Set `run_due` in the entry if anything changes.
    is_heir: bool = False  # A decision has given it this path, so the lines that it lacks have another.

    users_file: OverUsersFile = OverUsersFile()
    share: IntoShare = IntoShare()
    save: WithSave = WithSave()


def is_independent(path: str, others: Iterable[str]) -> bool:
    """Return whether `path` may be in a batch with these: none is above another, or can be its sidecar."""
    known = tuple(others)
    return not path.startswith(known) and not any(map(str.startswith, known, repeat(path)))
