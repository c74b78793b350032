"""Wait for a condition instead of sleeping, so that a test passes on a machine of any speed.

`TIMEOUT` only keeps a broken test from hanging; it is never the claim of a test. Claims about
time belong in virtual time: the sans-I/O core, the simulator, or trio's `MockClock`.
"""

import time
from collections.abc import Callable
from typing import TypeVar

import trio

TIMEOUT = 120.0
_POLL_INTERVAL = 0.02

_T = TypeVar("_T")


def until(condition: Callable[[], _T], what: str = "the condition") -> _T:
    """Poll `condition` and return its first true result. `what` names it in the failure."""
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {TIMEOUT:g} s for {what}"
        time.sleep(_POLL_INTERVAL)
    return result


async def until_async(condition: Callable[[], _T], what: str = "the condition") -> _T:
    """Like `until`, for trio tests: other tasks run between the polls."""
    deadline = trio.current_time() + TIMEOUT
    while not (result := condition()):
        assert trio.current_time() < deadline, f"waited {TIMEOUT:g} s for {what}"
        await trio.sleep(_POLL_INTERVAL)
    return result
