"""What the publisher needs from `checkpoints/` in order to check a save, and to describe it."""

from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import NamedTuple, Protocol

from ringgossip.content.record import Record
from ringgossip.content.saves import SavedFile, Statement
from ringgossip.filters import InnerExclusions
from ringgossip.protocol.peer import PeerCore
from ringgossip.storage.published.prepared import Prepared


class Expectation(NamedTuple):
    """What a shared folder knows about one of its models."""

    name: str
    predecessor: Record | None  # for a file, by any author; for a folder, our own version of this name
    is_checkpoint: bool  # A folder's files are to be compared with those of other saves.
    is_next_run: bool = False  # The predecessor came from another folder.
    last_file: str = ""  # what completes a folder
    was_empty_before: bool = False  # An earlier save of its mirror has left such a file empty too.
    may_be_a_marker: bool = True  # Under `as:`, a marker would become a version of the model.
    may_be_overridden: bool = False  # Our version has this file's time. With its content too, it passes.
    kind: str = "models"


class StatementRules(Protocol):
    """Makes the statements for files that this node is about to publish together."""

    def __init__(self, core: PeerCore, kind: str) -> None: ...
    def of(
        self,
        files: list[SavedFile],
        earlier: Iterable[str],
        may_be_older: Collection[str],
        overwritten: Collection[str],
    ) -> dict[str, Statement]: ...
    def of_commit(self, files: list[SavedFile], earlier: Iterable[str]) -> dict[str, Statement]: ...
    def may_be_older(self, name: str, modified_ns: int) -> bool: ...


class SaveChecks(NamedTuple):
    """`node/opening.py` passes these in, and each describes itself."""

    check_save: Callable[[Path, Expectation, InnerExclusions], tuple[bytes, bytes]]
    with_named_path: Callable[[Prepared, Path, Path, Record | None], Prepared]
    statements: type[StatementRules]
