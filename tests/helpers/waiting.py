"""Wait for a condition instead of sleeping, so that a test passes on a machine of any speed.

`TIMEOUT` only keeps a broken test from hanging; it is never the claim of a test. Claims about
time belong in virtual time: the sans-I/O core, the simulator, or trio's `MockClock`.
"""

import itertools
import time
from collections.abc import Callable, Iterator

import trio

TIMEOUT = 120.0


def _pauses(longest: float) -> Iterator[float]:
    """Yield the pauses between polls: short at first, so that a brief state is not missed.

    Then longer: most conditions ask a peer, and would take the CPU time that it needs to fulfil them.
    """
    yield from (0.001, 0.002, 0.004, 0.008)
    yield from itertools.repeat(0.02, 10)
    yield from itertools.repeat(0.1, 15)
    yield from itertools.repeat(longest)


def until[T](condition: Callable[[], T], what: str = "the condition") -> T:
    """Poll `condition` and return its first true result. `what` names it in the failure."""
    deadline, pauses = time.monotonic() + TIMEOUT, _pauses(longest=0.25)
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {TIMEOUT:g} s for {what}"
        time.sleep(next(pauses))
    return result


async def until_async[T](condition: Callable[[], T], what: str = "the condition") -> T:
    """Like `until`, for trio tests: other tasks run between the polls."""
    deadline, pauses = trio.current_time() + TIMEOUT, _pauses(longest=0.1)
    while not (result := condition()):
        assert trio.current_time() < deadline, f"waited {TIMEOUT:g} s for {what}"
        await trio.sleep(next(pauses))
    return result
