"""Run blocking work in long-lived threads, and return the results to trio's thread cheaply.

Threads take jobs from queues. Results return through one mailbox, which wakes trio once per batch: a wakeup
per chunk would cost more than hashing the chunk. High-volume results are posted with `post_later`, which
delays them briefly to form larger batches.

A peer has one pool for each class of blocking work, so that classes do not block each other: a database sync
that takes seconds delays neither chunks nor records. Threads start on first use.
"""

import queue
import threading
from collections import deque
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import trio

from ringgossip._base.cores import usable_cores
from ringgossip._base.progress import ThreadProgress
from ringgossip.errors import OperationFailed, PeerGone

Call = Callable[[], None]
# Replaces the threads: it gets a pool's name and a job, and runs each pool's jobs in order.
Executor = Callable[[str, Call], None]

# Usual maximum delay of `post_later` in seconds: half of the 20 ms of work that links are granted ahead.
PAUSE = 0.010
_BATCH = 64


class Mailbox:
    """A FIFO queue of calls that other threads post for execution in trio's thread."""

    def __init__(self, executor: Executor | None = None) -> None:
        self.executor = executor
        self._token = trio.lowlevel.current_trio_token()
        self._calls: deque[Call] = deque()
        self._ringing = False
        self._patient = False  # `post_later` was used, so more such calls are likely.
        self._pausing = False
        self._bell = trio.Event()
        self.pause = PAUSE
        self.contain: Callable[[str, Exception], None] = _raise

    def post(self, call: Call) -> None:
        """Schedule `call` from any thread. It is dropped if trio has exited."""
        self._calls.append(call)
        if not self._ringing:
            self._wake()

    def post_here(self, call: Call) -> None:
        """Like `post`, but from trio's thread, which needs no wakeup."""
        self._calls.append(call)
        self._ringing = True
        self._bell.set()

    def post_later(self, call: Call) -> None:
        """Like `post`, but during a burst of such calls, delay by up to `pause` to batch them."""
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
        """Run posted calls forever; each batch is wrapped in one call of `around`, for per-batch work."""
        while True:
            await self._bell.wait()
            self._bell = trio.Event()
            # Reset before draining, so that any later post triggers a new wakeup.
            self._pausing, self._patient = self._patient, False
            self._ringing = False
            around(self.deliver)
            if self._pausing:
                with trio.CancelScope(deadline=trio.current_time() + self.pause):
                    await self._bell.wait()
                # Order matters: a thread that saw `_pausing` set has posted before this check.
                self._pausing = False
                if self._calls:
                    self._bell.set()

    def deliver(self) -> None:
        """Run the calls queued so far, but not those that they post in turn."""
        for _ in range(len(self._calls)):
            call = self._calls.popleft()
            try:
                call()
            except Exception as error:
                self.contain("a worker's callback", error)


def _raise(what: str, error: Exception) -> None:
    raise error


class Workers:
    """A pool of at most `threads` threads that share one queue and start on demand."""

    def __init__(self, name: str, threads: int, mailbox: Mailbox, *, patient: bool = False) -> None:
        """With `patient`, results are batched (`post_later`); for frequent, non-urgent ones."""
        self._name = name
        self._max_threads = threads if mailbox.executor is None else 0
        self.mailbox = mailbox
        self._post = mailbox.post_later if patient else mailbox.post
        self._jobs: queue.SimpleQueue[Call | None] = queue.SimpleQueue()
        self._threads: list[threading.Thread] = []
        self.waiting = 0  # jobs that were submitted and are not done; touched in trio's thread only
        self.progress: ThreadProgress | None = None  # Set it on a pool of one thread to follow its jobs.
        self._closed = False

    def submit[T](
        self, job: Callable[[], T], done: Callable[[T], None], failed: Callable[[Exception], None]
    ) -> None:
        """Run `job` in a thread, then `done(result)` or `failed(error)` in trio's thread.

        In a single-thread pool, jobs run in order.
        """
        if self._closed:
            return
        self.waiting += 1
        if self.waiting > len(self._threads) < self._max_threads and not self._start_thread():
            refusal = OperationFailed("no thread can be started: raise the limits of processes and memory")
            self._post(lambda: self._finish(failed, refusal))
            return

        def work() -> None:
            try:
                result = job() if self.progress is None else self.progress.run(job)
            except Exception as error:
                self._post(lambda error=error: self._finish(failed, error))  # type: ignore[misc]
            else:
                self._post(lambda: self._finish(done, result))

        if self.mailbox.executor is None:
            self._jobs.put(work)
        else:
            self.mailbox.executor(self._name, work)

    async def call[T](self, job: Callable[[], T], unwanted: Callable[[T], None] | None = None) -> T:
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
        self.waiting -= 1
        deliver(value)

    def _start_thread(self) -> bool:
        """Try to start a thread (containers may limit them); return whether the pool has any."""
        number = len(self._threads) + 1
        # A daemon thread, so that a hung disk cannot keep the program from exiting.
        thread = threading.Thread(target=self._run, name=f"ringgossip-{self._name}-{number}", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return bool(self._threads)
        self._threads.append(thread)
        return True

    def _run(self) -> None:
        for job in iter(self._jobs.get, None):
            job()

    def close(self) -> None:
        """Let the threads exit after the queued jobs; does not wait."""
        self._closed = True
        for _ in self._threads:
            self._jobs.put(None)

    def join(self, seconds: float) -> bool:
        """Wait for the threads to end; blocks. Return whether they all did."""
        for thread in self._threads:
            thread.join(seconds)
        return not any(thread.is_alive() for thread in self._threads)


class Batches[A, T]:
    """Batches work items: those submitted while one batch runs form the next."""

    def __init__(self, workers: Workers, work: Callable[[list[A]], Sequence[T | Exception]]) -> None:
        """`work` runs in a thread, and returns a result or an error for each item."""
        self._workers = workers
        self._work = work
        self._waiting: list[tuple[A, Callable[[T], None], Callable[[Exception], None]]] = []
        self._running = False

    def submit(self, item: A, done: Callable[[T], None], failed: Callable[[Exception], None]) -> None:
        """Like `Workers.submit`; items are processed in submission order."""
        self._waiting.append((item, done, failed))
        if not self._running:
            self._running = True
            self._workers.mailbox.post_here(self._begin)  # Defer, to collect this iteration's other items.

    def _begin(self) -> None:
        batch, self._waiting = self._waiting[:_BATCH], self._waiting[_BATCH:]
        self._running = bool(batch)

        def ended(results: Sequence[T | Exception]) -> None:
            for (_, done, failed), result in zip(batch, results, strict=True):
                try:
                    failed(result) if isinstance(result, Exception) else done(result)
                except Exception as error:
                    self._workers.mailbox.contain("a worker's callback", error)
            self._begin()

        if batch:
            items = [item for item, _, _ in batch]
            self._workers.submit(lambda: self._work(items), ended, lambda error: ended([error] * len(batch)))


def one_by_one(jobs: list[Callable[[], Any]]) -> list[Any]:
    """Return each job's result or exception; a `Batches` function that only saves thread handoffs."""
    results = []
    for job in jobs:
        try:
            results.append(job())
        except Exception as error:
            results.append(error)
    return results


# --- the pools of a peer -------------------------------------------------------------------

_BOOKKEEPERS = 8


class Watched(NamedTuple):
    """The thread that works in a user's folder."""

    folder: Path
    activity: str  # such as "a scan of", for messages
    progress: ThreadProgress


class ThreadPools:
    """All threads of one peer."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.post = mailbox.post
        self._mailbox = mailbox
        self._all: list[Workers] = []
        self.watched: list[Watched] = []
        hashers = max(2, min(8, usable_cores()))
        # Read and verify chunks. Hashing releases the GIL, so use one thread per core, from 2 to 8.
        self.readers = self._add("read", hashers, patient=True)
        # Read chunks for HTTP clients, ahead of the ones being sent.
        self.downloads = self._add("give", 2)
        self.writers = self._add("write", hashers, patient=True)
        self.index = self._add("index", 1)
        self.signatures = self._add("verify", 1)
        self.copiers = self._add("copy", 2)
        self.finishers = self._add("finish", 4)
        # The work of both for small changes, which must not wait for the checks of four large arrays.
        # One thread for each slot of an update: on a busy disk they all wait for syncs, and share them.
        self.updaters = self._add("update", 12)
        # Batches of tiny files; one batch starts while another waits for the disk.
        self.tiny = self._add("tiny", 2)
        self.publishers = self._add("publish", 2)
        self.names = self._add("names", 2)
        self.folders = self._add("folders", 1)
        self.chores = self._add("chores", 1)
        self.history = self._add("history", 1)
        self.loans = self._add("loans", 1)
        # Read other nodes' files on a shared disk; separate, because that may hang.
        self.shared = self._add("shared", 1)
        self._folder_numbers = count()
        # Work on one content stays in order; work on several contents shares the index's commits.
        self._bookkeepers = [self._add(f"books{number}", 1) for number in range(_BOOKKEEPERS)]

    def for_folder(self, extra_readers: int = 0) -> tuple[Workers, Workers, Workers]:
        """Return pools for one shared folder: to scan it, to read its files, and for its tiny files.

        Each folder has its own, because an unresponsive file server blocks threads indefinitely.
        """
        number = next(self._folder_numbers)
        readers = self._add(f"share{number}", 2 + extra_readers)
        return self._add(f"look{number}", 1), readers, self._add(f"tiny{number}", 1)

    def watch(self, thread: Workers, folder: Path, activity: str) -> None:
        """Follow the jobs of a folder's thread, for `node/monitoring/stalled_folders.py`."""
        thread.progress = ThreadProgress()
        self.watched.append(Watched(folder, activity, thread.progress))

    def _add(self, name: str, threads: int, *, patient: bool = False) -> Workers:
        self._all.append(Workers(name, threads, self._mailbox, patient=patient))
        return self._all[-1]

    def bookkeeper(self, root: bytes) -> Workers:
        """Return the one thread that does the bookkeeping of this content, in order."""
        return self._bookkeepers[root[0] % _BOOKKEEPERS]

    def close(self) -> None:
        """Let all threads exit after their queued jobs."""
        for workers in self._all:
            workers.close()

    def join(self, seconds: float) -> None:
        """Block until the threads exit, for at most `seconds` each."""
        for workers in self._all:
            workers.join(seconds)
