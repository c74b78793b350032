"""Known faults of ringgossip. The search counts them, but does not fail for them.

Each has a story in `stories/expected/` that must still show it. When you fix one, delete it here, and move
its story one folder up.
"""

from collections.abc import Callable

from ringgossip.simulation.explore.drawing import Data
from tests.search.history import Finding


def _steps_before_repeated_games(story: Data, found: Finding) -> set[str]:
    """Return the words and keys of the steps of the player whose games are delivered twice."""
    if found.fault != "games delivered twice":
        return set()
    player = found.detail[1]  # of the label
    steps = (item for step in story["workload"] for item in step.items())
    return {name for word, keys in steps if keys["by"] == player for name in (word, *keys)}


def changed_file_of_a_new_node_repeats_games(story: Data, found: Finding) -> bool:
    """After a lost data folder, `games_continued` misses a file that was also cleaned up or renamed."""
    steps = _steps_before_repeated_games(story, found)
    return "lose_data" in steps and bool(steps & {"delete_games", "rename"})


def renamed_file_with_a_past_repeats_games(story: Data, found: Finding) -> bool:
    """A name that also stands for deleted games stays delivered after a rename, and only the log says so."""
    return _steps_before_repeated_games(story, found) >= {"rename", "delete_games"}


EXPECTED: list[Callable[[Data, Finding], bool]] = [
    changed_file_of_a_new_node_repeats_games,
    renamed_file_with_a_past_repeats_games,
]


def known_fault(story: Data, found: Finding) -> str | None:
    """Return the name of the known fault that explains a finding."""
    return next((explains.__name__ for explains in EXPECTED if explains(story, found)), None)
