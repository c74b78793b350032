"""Wait for a condition, with a timeout and pauses that suit an emulated machine."""

import time
from collections.abc import Callable

TIMEOUT = 300  # seconds. It only ends a scenario that has failed.


def until[T](condition: Callable[[], T], what: str) -> T:
    """Poll `condition`, and return its first true result. `what` names it in the failure."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {TIMEOUT} s for {what}"
        time.sleep(1)
    return result
