"""Run slow work in long-lived threads, and bring the results back to trio's thread cheaply.

Threads take jobs from queues. Results come back through one mailbox that wakes trio
once for as many results as there are: a wake-up per chunk costs more than hashing the
chunk. Work that comes in large numbers says so, and waits a moment for more of its kind.

A peer has one pool for each class of slow work. Classes do not wait for each other: a
database that is synced for seconds holds up neither chunks nor records. Threads start
when they are first needed.
"""

import contextlib
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Generic, TypeVar

import trio

from ringgossip.errors import OperationFailed, PeerGone

T = TypeVar("T")
A = TypeVar("A")
Call = Callable[[], None]

# How long what is posted for later waits at most: half of what links are given to do ahead.
PAUSE = 0.010
_BATCH = 64


class Mailbox:
    """Calls that threads want made in trio's thread, in the order in which they were posted."""

    def __init__(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._calls: deque[Call] = deque()
        self._ringing = False
        self._patient = False  # something was posted for later, so more of it is likely
        self._pausing = False
        self._bell = trio.Event()
        self.pause = PAUSE
        self.contain: Callable[[str, Exception], None] = _raise

    def post(self, call: Call) -> None:
        """Have `call` made soon; from any thread. Dropped when trio has ended."""
        self._calls.append(call)
        if not self._ringing:
            self._wake()

    def post_here(self, call: Call) -> None:
        """The same from trio's thread, which need not be woken."""
        self._calls.append(call)
        self._ringing = True
        self._bell.set()

    def post_later(self, call: Call) -> None:
        """Have `call` made soon, or in `PAUSE` if others of its kind were made just now; from any thread."""
        self._patient = True
        self._calls.append(call)
        if not self._ringing and not self._pausing:
            self._wake()

    def _wake(self) -> None:
        self._ringing = True
        try:
            self._token.run_sync_soon(self._ring)
        except trio.RunFinishedError:
            self._calls.clear()

    def _ring(self) -> None:
        self._bell.set()

    async def run(self, around: Callable[[Call], None]) -> None:
        """Make the calls for ever; each batch is one call of `around`, so that what follows is done once."""
        while True:
            await self._bell.wait()
            self._bell = trio.Event()
            # Before the calls are taken: whoever posts from now on rings again.
            self._pausing, self._patient = self._patient, False
            self._ringing = False
            around(self.deliver)
            if self._pausing:
                with trio.CancelScope(deadline=trio.current_time() + self.pause):
                    await self._bell.wait()
                # In this order: who saw a pause has posted before we look.
                self._pausing = False
                if self._calls:
                    self._bell.set()

    def deliver(self) -> None:
        """Make all calls that are there now, but none that these cause to be posted."""
        for _ in range(len(self._calls)):
            call = self._calls.popleft()
            try:
                call()
            except Exception as error:
                self.contain("what a thread had done", error)


def _raise(what: str, error: Exception) -> None:
    raise error


class TurnLock:
    """Lets threads work one after the other. Nobody waits for one that hangs, say on a file server."""

    def __init__(self, patience: float = 0.5) -> None:
        self._patience = patience
        self._lock = threading.Lock()
        self._taken_at = 0.0

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Wait for the others, but not for a turn that has lasted `patience` seconds."""
        ours = self._lock.acquire(blocking=False)
        while not ours and (left := self._taken_at + self._patience - time.monotonic()) > 0:
            ours = self._lock.acquire(timeout=left)
        if ours:
            self._taken_at = time.monotonic()
        try:
            yield
        finally:
            if ours:
                self._lock.release()


class Workers:
    """Threads that share one queue. Started when first needed, at most `threads`."""

    def __init__(self, name: str, threads: int, mailbox: Mailbox, *, patient: bool = False) -> None:
        """`patient`: results come in numbers, and none is waited for."""
        self._name = name
        self._most = threads
        self.mailbox = mailbox
        self._post = mailbox.post_later if patient else mailbox.post
        self._jobs: queue.SimpleQueue[Call | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self._waiting = 0  # jobs that were submitted and are not done; touched in trio's thread only
        self._closed = False

    @property
    def waiting(self) -> int:
        """How many jobs are not done yet."""
        return self._waiting

    def submit(
        self, job: Callable[[], T], done: Callable[[T], None], failed: Callable[[Exception], None]
    ) -> None:
        """Run `job` in a thread, then `done(result)` or `failed(error)` in trio's thread.

        Jobs of one pool of one thread run in order.
        """
        if self._closed:
            return
        self._waiting += 1
        if self._waiting > len(self._threads) < self._most and not self._start_thread():
            refusal = OperationFailed("no thread can be started: raise the limits of processes and memory")
            self._post(lambda: self._finish(failed, refusal))
            return

        def work() -> None:
            try:
                result = job()
            except Exception as error:
                self._post(lambda error=error: self._finish(failed, error))  # type: ignore[misc]
            else:
                self._post(lambda: self._finish(done, result))

        self._jobs.put(work)

    async def call(self, job: Callable[[], T], unwanted: Callable[[T], None] | None = None) -> T:
        """Run `job` in a thread and return its result or raise its error.

        A cancelled wait does not stop the job; its result goes to `unwanted` then, in trio's thread.
        """
        answer: list[Any] = []
        ready = trio.Event()
        given_up = False

        def settle(good: bool, value: Any) -> None:
            answer[:] = [good, value]
            ready.set()
            if given_up and good and unwanted is not None:
                unwanted(value)

        if self._closed:
            raise PeerGone("this peer was closed")
        self.submit(job, lambda result: settle(True, result), lambda error: settle(False, error))
        try:
            await ready.wait()
        except trio.Cancelled:
            given_up = True
            if answer:
                settle(*answer)
            raise
        good, value = answer
        if not good:
            raise value
        result: T = value
        return result

    def _finish(self, deliver: Callable[[Any], None], value: Any) -> None:
        self._waiting -= 1
        deliver(value)

    def _start_thread(self) -> bool:
        """Start one more; False if there is none at all then. A container may allow only so many."""
        number = len(self._threads) + 1
        # Daemons: a disk that hangs must not keep a program from ending.
        thread = threading.Thread(target=self._run, name=f"ringgossip-{self._name}-{number}", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return bool(self._threads)
        self._threads.append(thread)
        return True

    def _run(self) -> None:
        while True:
            job = self._jobs.get()
            if job is None:
                return
            job()

    def close(self) -> None:
        """Let the threads end after the jobs they have; does not wait."""
        self._closed = True
        for _ in self._threads:
            self._jobs.put(None)

    def join(self, seconds: float) -> bool:
        """Wait for the threads to end; blocks. Return whether they all did."""
        for thread in self._threads:
            thread.join(seconds)
        return not any(thread.is_alive() for thread in self._threads)


class Batches(Generic[A, T]):
    """Work that is cheaper for many at once: what comes while one batch is under way is the next."""

    def __init__(self, workers: Workers, work: Callable[[list[A]], Sequence[T | Exception]]) -> None:
        """`work` runs in a thread, and returns a result or an error for each item."""
        self._workers = workers
        self._work = work
        self._waiting: list[tuple[A, Callable[[T], None], Callable[[Exception], None]]] = []
        self._running = False

    def submit(self, item: A, done: Callable[[T], None], failed: Callable[[Exception], None]) -> None:
        """As `Workers.submit`; items are worked on in the order in which they came."""
        self._waiting.append((item, done, failed))
        if not self._running:
            self._running = True
            self._workers.mailbox.post_here(self._begin)  # after what else this turn brings

    def _begin(self) -> None:
        batch, self._waiting = self._waiting[:_BATCH], self._waiting[_BATCH:]
        self._running = bool(batch)

        def ended(results: Sequence[T | Exception]) -> None:
            for (_, done, failed), result in zip(batch, results, strict=True):
                try:
                    failed(result) if isinstance(result, Exception) else done(result)
                except Exception as error:
                    self._workers.mailbox.contain("what a thread had done", error)
            self._begin()

        if batch:
            items = [item for item, _, _ in batch]
            self._workers.submit(lambda: self._work(items), ended, lambda error: ended([error] * len(batch)))


def one_by_one(jobs: list[Callable[[], Any]]) -> list[Any]:
    """Return what each job returns or raises: the work of `Batches` that saves only the way to a thread."""
    results = []
    for job in jobs:
        try:
            results.append(job())
        except Exception as error:
            results.append(error)
    return results


# --- the pools of a peer -------------------------------------------------------------------

_BOOKKEEPERS = 8


class ThreadPools:
    """All threads of one peer."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.post = mailbox.post
        self._mailbox = mailbox
        cores = os.cpu_count() or 2
        # Reading and proving chunks: hashes release the GIL, so as many as cores, within reason.
        self.readers = Workers("read", max(2, min(4, cores)), mailbox, patient=True)
        # The same for those who speak HTTP: each waits for its next chunks while it sends those before.
        self.downloads = Workers("give", 2, mailbox)
        self.writers = Workers("write", max(2, min(4, cores)), mailbox, patient=True)
        self.index = Workers("index", 1, mailbox)
        self.signatures = Workers("verify", 1, mailbox)
        self.copiers = Workers("copy", 2, mailbox)
        self.finishers = Workers("finish", 4, mailbox)
        # Tiny files, many at a time: some are begun while others wait for the disk.
        self.tiny = Workers("tiny", 2, mailbox)
        self.publishers = Workers("publish", 2, mailbox)
        self.names = Workers("names", 2, mailbox)
        self.folders = Workers("folders", 1, mailbox)
        self.chores = Workers("chores", 1, mailbox)
        # Reading what others put on a shared disk; that may hang, and nothing else with it.
        self.shared = Workers("shared", 1, mailbox)
        self._of_folders: list[Workers] = []
        # Work on one content stays in order; work on several contents shares the index's commits.
        self._bookkeepers = [Workers(f"books{number}", 1, mailbox) for number in range(_BOOKKEEPERS)]

    def for_folder(self) -> tuple[Workers, Workers, Workers]:
        """Return threads that look through one shared folder, that read its files, and its tiny files.

        Its own: it may lie on a file server that does not answer, for which no thread can cease to wait.
        """
        number = len(self._of_folders)
        pools = (
            Workers(f"look{number}", 1, self._mailbox),
            Workers(f"share{number}", 2, self._mailbox),
            Workers(f"tiny{number}", 1, self._mailbox),
        )
        self._of_folders += pools
        return pools

    def bookkeeper(self, root: bytes) -> Workers:
        """Return the one thread that does the bookkeeping of this content, in order."""
        return self._bookkeepers[root[0] % _BOOKKEEPERS]

    def all(self) -> list[Workers]:
        """Return every pool."""
        return [
            self.readers,
            self.downloads,
            self.writers,
            self.index,
            self.signatures,
            self.copiers,
            self.finishers,
            self.tiny,
            self.publishers,
            self.names,
            self.folders,
            self.chores,
            self.shared,
            *self._of_folders,
            *self._bookkeepers,
        ]

    def close(self) -> None:
        """Let all threads end after what they are doing."""
        for workers in self.all():
            workers.close()

    def join(self, seconds: float) -> None:
        """Wait for them, at most so long for each; blocks."""
        for workers in self.all():
            workers.join(seconds)
