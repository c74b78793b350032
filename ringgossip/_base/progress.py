"""Let a blocking job show that it advances, so that a slow disk can be told from one that hangs.

A hard NFS mount blocks a system call for as long as its server is away, and reports no error. A copy of 50 GB
blocks its thread for minutes too. So the loops that read, write and list files call `advanced`, and a
`ThreadProgress` measures the time since the last such call.
"""

import threading
from collections.abc import Callable, Iterable, Iterator

from ringgossip._base.clock import monotonic


class ThreadProgress:
    """The jobs of one thread. `idle_seconds` may be called from any other."""

    def __init__(self) -> None:
        self.advanced_at: float | None = None  # None between two jobs

    def run[T](self, job: Callable[[], T]) -> T:
        """Run a job in this thread, and follow its calls of `advanced`."""
        self.advanced_at = monotonic()
        _running.progress = self
        try:
            return job()
        finally:
            _running.progress = None
            self.advanced_at = None

    def idle_seconds(self) -> float:
        """Return for how long the running job has not advanced; 0 if none runs."""
        advanced_at = self.advanced_at
        return 0.0 if advanced_at is None else monotonic() - advanced_at


class _Running(threading.local):
    progress: ThreadProgress | None = None


_running = _Running()


def advanced() -> None:
    """Note that this thread's job has completed a step. It does nothing outside `ThreadProgress.run`."""
    progress = _running.progress
    if progress is not None:
        progress.advanced_at = monotonic()


def advancing[T](items: Iterable[T]) -> Iterator[T]:
    """Yield the items, and count each of them and their end as a step."""
    for item in items:
        advanced()
        yield item
    advanced()
