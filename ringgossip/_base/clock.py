"""The clocks that a peer reads besides trio's: the wall clock, and a monotonic one for worker threads.

A test that runs whole peers in virtual time replaces them with `use`. Code that waits for the kernel or for
another process, or checks a certificate as OpenSSL does, needs real time and uses the `time` module.
"""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Condition


class Clock:
    """The system's clocks."""

    def monotonic(self) -> float:
        return time.monotonic()

    def wall_time(self) -> float:
        return time.time()

    def wait(self, condition: Condition, seconds: float) -> None:
        condition.wait(seconds)


_clocks = [Clock()]


def monotonic() -> float:
    """Like `time.monotonic`. Its values cannot be compared with those of `trio.current_time`."""
    return _clocks[-1].monotonic()


def wall_time() -> float:
    """Like `time.time`."""
    return _clocks[-1].wall_time()


def wait(condition: Condition, seconds: float) -> None:
    """Like `condition.wait`, but it may return early."""
    _clocks[-1].wait(condition, seconds)


@contextmanager
def use(clock: Clock) -> Iterator[None]:
    """Make all threads of this process read `clock` for the duration of the block."""
    _clocks.append(clock)
    try:
        yield
    finally:
        _clocks.pop()
