"""Write a peer's log from a thread, so that a reader that has stopped cannot stop the peer.

A write blocks after Ctrl-S, in an ssh session that hangs, and on a full pipe. Normally the caller waits for
its line, which keeps the order of the two output streams, and loses nothing in a crash. Once a write has
timed out, callers no longer wait until the reader has caught up.
"""

from collections.abc import Callable
from queue import Full, Queue
from threading import Event, Thread

WRITE_TIMEOUT = 1.0
MAX_LINES = 10_000  # that wait for the reader; later ones are lost


class LogWriter:
    """Runs writes in order. Any thread may call `submit`."""

    def __init__(self, report_lost: Callable[[int], None]) -> None:
        """`report_lost` writes the number of lost lines. Neither it nor a write may raise."""
        self._report_lost = report_lost
        self._queue: Queue[tuple[Callable[[], None], Event] | None] = Queue(MAX_LINES)
        self._overdue: Event | None = None  # of the last line for which its caller did not wait
        self._lost = 0
        self._thread = Thread(target=self._run, name="ringgossip log", daemon=True)
        self._thread.start()

    def submit(self, write: Callable[[], None]) -> None:
        """Queue a write, and wait for it unless the reader is behind."""
        is_behind = self._overdue is not None and not self._overdue.is_set()
        written = Event()
        try:
            self._queue.put_nowait((write, written))
        except Full:
            self._lost += 1
            return
        if is_behind or not written.wait(WRITE_TIMEOUT):
            self._overdue = written

    def close(self) -> None:
        """Wait until all lines are written."""
        self._queue.put(None)
        self._thread.join()
        self._flush_lost()

    def _run(self) -> None:
        while (line := self._queue.get()) is not None:
            write, written = line
            write()
            written.set()
            if self._queue.empty():
                self._flush_lost()

    def _flush_lost(self) -> None:
        if lost := self._lost:
            self._lost -= lost
            self._report_lost(lost)
