"""The threads that encode and decode chunks for all links of a process.

numpy, zstd and BLAKE3 release the GIL, so they run side by side. A peer's threads have the policy
`SCHED_BATCH`, and so never preempt a training job (`_base/scheduling.py`).
"""

from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from threading import Condition, Thread
from typing import Final

from ringgossip._base.cores import usable_cores

MAX_THREADS: Final = 8  # The Python between the calls holds the GIL, so more gain little.
MIN_CODEC_BYTES: Final = 256 << 10  # of a chunk; a smaller one does not repay the handover
_IDLE_SECONDS: Final = 5.0


class CodecThreads:
    """A pool that any thread may use. Its threads start on demand, and end when idle.

    Unlike those of `ThreadPoolExecutor`, they cannot keep a process from exiting when a disk hangs.
    """

    def __init__(self) -> None:
        # One thread of a core may wait for the disk: to read its base, or for its turn to write.
        self.size = min(2 * usable_cores(), MAX_THREADS)
        self._jobs: deque[Callable[[], None]] = deque()
        self._changed = Condition()
        self._running = 0
        self._idle = 0

    def submit[T](self, job: Callable[[], T]) -> Future[T] | None:
        """Start a job; return None, without running it, if the process may have no further thread."""
        future = Future[T]()

        def run() -> None:
            try:
                future.set_result(job())
            except Exception as error:
                future.set_exception(error)

        with self._changed:
            if len(self._jobs) >= self._idle and self._running < self.size:
                self._start_thread()
            if not self._running:
                return None
            self._jobs.append(run)
            self._changed.notify()
        return future

    def _start_thread(self) -> None:
        try:
            Thread(target=self._work, name="ringgossip-codec", daemon=True).start()
        except RuntimeError:  # Containers may limit threads.
            return
        self._running += 1

    def _work(self) -> None:
        while (job := self._next_job()) is not None:
            job()
            del job  # It holds a chunk.

    def _next_job(self) -> Callable[[], None] | None:
        with self._changed:
            self._idle += 1
            self._changed.wait_for(lambda: self._jobs, _IDLE_SECONDS)
            self._idle -= 1
            if self._jobs:
                return self._jobs.popleft()
            self._running -= 1
            return None
