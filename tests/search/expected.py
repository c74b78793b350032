"""Known faults of ringgossip. The search counts them, but does not fail for them.

Each has a story in `stories/expected/` that must still show it. When you fix one, delete it here, and move
its story one folder up.
"""

from collections.abc import Callable

from ringgossip.simulation.explore.drawing import Data
from tests.search.history import Finding

EXPECTED: list[Callable[[Data, Finding], bool]] = []


def known_fault(story: Data, found: Finding) -> str | None:
    """Return the name of the known fault that explains a finding."""
    return next((explains.__name__ for explains in EXPECTED if explains(story, found)), None)
