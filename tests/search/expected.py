"""Known faults of ringgossip. The search counts them, but does not fail for them.

Each has a story in `stories/expected/` that must still show it. When you fix one, delete it here, and move
its story one folder up.
"""

from collections.abc import Callable

from ringgossip.simulation.explore.drawing import Data
from tests.search.oracle import Finding
from tests.search.programs import REPORT


def _has_step(story: Data, words: str, **wanted: object) -> bool:
    steps = (item for step in story["workload"] for item in step.items())
    return any(word in words.split() and wanted.items() <= keys.items() for word, keys in steps)


def folder_arrives_file_by_file(story: Data, found: Finding) -> bool:
    """Without `folders: true`, which no flag can set, the files of a checkpoint travel singly."""
    return found.fault == "unfinished folder" and {"kind": "models"} in (
        entry for peer in story["peers"] for entry in peer.get("share", ())
    )


def killed_save_is_published(story: Data, found: Finding) -> bool:
    """A folder counts as finished when it is quiet, also if its writer died."""
    name = found.name.removeprefix("old-")
    return found.fault == "unfinished folder" and _has_step(story, "save publish", name=name, how="and died")


def half_rewritten_file_is_published(story: Data, found: Finding) -> bool:
    """The kind `files` takes every file for a log, also an archive that is being saved."""
    is_slow = _has_step(story, "save publish", name=REPORT, how="slowly")
    return (found.fault, found.name) == ("unfinished file", REPORT) and is_slow


def rotated_checkpoints_pile_up(story: Data, found: Finding) -> bool:
    """What a trainer deletes stays on other nodes, and `status` does not say so."""
    return found.fault == "deleted checkpoints pile up" and _has_step(story, "save publish", rotate=2)


EXPECTED: list[Callable[[Data, Finding], bool]] = [
    folder_arrives_file_by_file,
    killed_save_is_published,
    half_rewritten_file_is_published,
    rotated_checkpoints_pile_up,
]


def known_fault(story: Data, found: Finding) -> str | None:
    """Return the name of the known fault that explains a finding."""
    return next((explains.__name__ for explains in EXPECTED if explains(story, found)), None)
