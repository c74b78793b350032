"""When SQLite's `quick_check` reads a whole snapshot. In between, `damage.py` inspects the changed pages."""

import math
from typing import Final

SHARE_OF_CORE: Final = 0.01  # for the checks of all databases together


class CheckPacer:
    """Spaces the checks of one database by what the last one has cost."""

    def __init__(self) -> None:
        self.checked_at = -math.inf
        self._cost = 0.0

    def is_due(self, now: float, databases: int) -> bool:
        """Return whether to check now. This many `databases` have had a snapshot since the last check."""
        return now >= self.checked_at + self._cost * databases / SHARE_OF_CORE

    def begin(self) -> None:
        """Keep the check due until it passes, or the next version would publish the damage that it finds."""
        self.checked_at = -math.inf

    def passed(self, now: float, cpu_seconds: float) -> None:
        """Note that a check has found no damage."""
        self.checked_at = now
        self._cost = cpu_seconds
