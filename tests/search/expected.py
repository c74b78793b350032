"""Known faults of ringgossip. The search counts them, but does not fail for them.

Each has a story in `stories/expected/` that must still show it. When you fix one, delete it here, and move
its story one folder up.
"""

from collections.abc import Callable

from ringgossip.simulation.explore.drawing import Data
from tests.search.history import Finding


def _has_step(story: Data, word: str, **keys: object) -> bool:
    return any(keys.items() <= step[word].items() for step in story["workload"] if word in step)


def short_disk_keeps_a_backup_copy(story: Data, found: Finding) -> bool:
    """A player keeps other players' games, which the trainer has too, while it has no room for a model."""
    return found.fault == "short disk keeps a backup copy"


def archive_without_tensors_is_published(story: Data, found: Finding) -> bool:
    """What Ctrl-C leaves of `torch.save` is delivered, and replaces the last whole checkpoint."""
    if found.fault == "unfinished file":
        return found.detail == "interrupted"
    is_interrupted = any(_has_step(story, word, how="until Ctrl-C") for word in ("save", "train"))
    return found.fault == "no whole checkpoint left" and is_interrupted


EXPECTED: list[Callable[[Data, Finding], bool]] = [
    short_disk_keeps_a_backup_copy,
    archive_without_tensors_is_published,
]


def known_fault(story: Data, found: Finding) -> str | None:
    """Return the name of the known fault that explains a finding."""
    return next((explains.__name__ for explains in EXPECTED if explains(story, found)), None)
