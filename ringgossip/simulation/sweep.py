"""Run many seeds of a story, and report failures, nondeterminism and conditions never reached.

Seeds are submitted to an executor a few at a time, and return as small outcomes. One seed in twenty runs
twice, and both runs must have the same hash. A `sometimes` condition that no seed reaches fails the batch,
because a story that never reaches its subject tests nothing. Any `concurrent.futures.Executor` works: a local
process pool, or Dask when one machine is too small.
"""

import logging
import signal
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Executor, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from importlib import import_module
from math import fsum
from multiprocessing import active_children, get_context
from threading import current_thread, main_thread
from time import monotonic
from typing import Any

from ringgossip.errors import UsageError
from ringgossip.simulation.kernel import derive
from ringgossip.simulation.stories.running import Progress, Run, run_story
from ringgossip.simulation.stories.story import Story

_RERUN_ONE_IN = 20
_POLL_INTERVAL = 0.5  # max seconds to wait for a result between progress callbacks


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one seed. `run` is set only on request."""

    seed: int
    passed: bool
    failure: str  # the first promise that broke; empty if none did
    detail: str
    hash: str
    measures: dict[str, float]
    seen: dict[str, int]
    seconds: float = 0.0  # wall-clock duration
    run: Run | None = None


@dataclass(slots=True)
class Batch:
    """The results of many seeds of one story."""

    story: str
    asked: Sequence[int]
    number: int = 0  # index of the story, if several are run
    peers: int = 1
    outcomes: dict[int, Outcome] = field(default_factory=dict)
    differing: list[int] = field(default_factory=list)  # seeds whose two runs differed
    twice: int = 0
    never: list[str] = field(default_factory=list)  # `sometimes` conditions that no seed reached
    interrupted: bool = False
    broken: str = ""  # the error that ended the workers, if any

    @property
    def failed(self) -> list[Outcome]:
        """The seeds that broke a promise."""
        return [self.outcomes[seed] for seed in sorted(self.outcomes) if not self.outcomes[seed].passed]

    @property
    def passed(self) -> bool:
        """Whether all seeds finished and all checks passed."""
        done = len(self.outcomes) == len(self.asked)
        return done and not (self.failed or self.differing or self.never)

    @property
    def resume_at(self) -> int | None:
        """The first seed that is not finished."""
        return next((seed for seed in self.asked if seed not in self.outcomes), None)

    def as_dict(self) -> dict[str, Any]:
        """Return the batch as JSON-compatible data."""
        return {
            "story": self.story,
            "seeds": len(self.asked),
            "finished": len(self.outcomes),
            "passed": self.passed,
            "failed": [
                {"seed": each.seed, "promise": each.failure, "detail": each.detail} for each in self.failed
            ],
            "differing": self.differing,
            "run_twice": self.twice,
            "never": self.never,
            "hashes": {str(seed): self.outcomes[seed].hash for seed in sorted(self.outcomes)},
        }


def seconds_left(batches: Sequence[Batch], elapsed: float) -> float | None:
    """Estimate the remaining seconds after `elapsed`, or return None if no run has finished.

    A story without a finished run is assumed to take as long per peer as the others.
    """
    took = [[outcome.seconds for outcome in batch.outcomes.values()] for batch in batches]
    spent = fsum(seconds for batch in took for seconds in batch)
    if not spent:
        return None
    by_peer = spent / sum(batch.peers * len(seconds) for batch, seconds in zip(batches, took))
    left = [
        (len(batch.asked) - len(seconds))
        * (fsum(seconds) / len(seconds) if seconds else by_peer * batch.peers)
        for batch, seconds in zip(batches, took)
    ]
    return fsum(left) * elapsed / spent


def is_run_twice(seed: int) -> bool:
    """Return whether this seed is among the one in twenty that run twice to check determinism."""
    return derive(seed, "twice") % _RERUN_ONE_IN == 0


def run_seed(story: Story, seed: int, keep: bool = False, progress: Progress | None = None) -> Outcome:
    """Run one seed. This is the workers' entry point."""
    began = monotonic()
    run = run_story(story, seed, timeline=keep, progress=progress)
    broken = [each for each in run.promises if each.broken]
    detail = run.crash or (broken[0].detail if broken else "")
    took, kept = monotonic() - began, run if keep else None
    return Outcome(
        seed, run.passed, run.failure, detail, run.hash, run.measures, run.history.seen, took, kept
    )


def sweep(
    story: Story,
    seeds: Sequence[int],
    executor: Executor,
    *,
    jobs: int = 1,
    keep: bool = False,
    heard: Callable[[Batch, Outcome], None] = lambda batch, outcome: None,
    waiting: Callable[[Batch], None] = lambda batch: None,
    progress: Progress | None = None,
) -> Batch:
    """Run all seeds of a story; see `sweep_stories`."""
    [batch] = sweep_stories(
        [story], seeds, executor,
        jobs=jobs, keep=keep, heard=heard, waiting=lambda batches: waiting(batches[0]), progress=progress,
    )  # fmt: skip
    return batch


def sweep_stories(
    stories: Sequence[Story],
    seeds: Sequence[int],
    executor: Executor,
    *,
    jobs: int = 1,
    keep: bool = False,
    done: Collection[tuple[int, int]] = (),
    heard: Callable[[Batch, Outcome], None] = lambda batch, outcome: None,
    waiting: Callable[[Sequence[Batch]], None] = lambda batches: None,
    progress: Progress | None = None,
) -> list[Batch]:
    """Run all seeds of several stories, and return one batch per story.

    All stories run with the first seed before any runs with the second. (story index, seed) pairs in `done`
    are skipped. On Ctrl-C, or if a worker is killed, the results so far are returned.

    `heard` is called after each finished run, and `waiting` periodically. `progress` reports progress within
    a run, but only if the run executes in this process.
    """
    batches = [
        Batch(story.name, [seed for seed in seeds if (number, seed) not in done], number, len(story.specs))
        for number, story in enumerate(stories)
    ]
    todo = (
        (batch, seed, again)
        for seed in seeds
        for batch in batches
        for again in (False, True)
        if (batch.number, seed) not in done and (not again or is_run_twice(seed))
    )
    in_flight: dict[Future[Outcome], tuple[Batch, int, bool]] = {}
    hashes: dict[tuple[int, int], str] = {}
    # An inline `submit` blocks until the run ends, so a second job would delay the first one's result.
    inside, room = (progress, 1) if isinstance(executor, Here) else (None, 2 * jobs)

    def take(future: Future[Outcome]) -> None:
        batch, seed, again = in_flight.pop(future)
        outcome = future.result()
        batch.twice += again
        if hashes.setdefault((batch.number, seed), outcome.hash) != outcome.hash:
            batch.differing.append(seed)
        if not again:
            batch.outcomes[seed] = outcome
            heard(batch, outcome)

    def step() -> bool:
        while len(in_flight) < room and (job := next(todo, None)) is not None:
            batch, seed, again = job
            future = executor.submit(run_seed, stories[batch.number], seed, keep and not again, inside)
            in_flight[future] = job
        if not in_flight:
            return False
        waiting(batches)
        finished, _ = wait(in_flight, timeout=_POLL_INTERVAL, return_when=FIRST_COMPLETED)
        # Keep submission order; `finished` is an unordered set.
        for future in [future for future in in_flight if future in finished]:
            take(future)
        return True

    try:
        more = True
        while more:
            with nullcontext() if isinstance(executor, Here) else _interrupt_deferred():
                more = step()
    except (KeyboardInterrupt, Exception) as error:
        if isinstance(error, Exception) and not is_lost(error):
            raise
        for batch in batches:
            batch.interrupted = isinstance(error, KeyboardInterrupt)
            batch.broken = "" if batch.interrupted else str(error)
        # Collect the results that are ready. Unfinished runs end with their workers.
        for future in [future for future in in_flight if future.done() and not future.cancelled()]:
            if future.exception() is None:
                take(future)
    for story, batch in zip(stories, batches):
        if len(batch.outcomes) == len(batch.asked):
            reached = {name for outcome in batch.outcomes.values() for name in outcome.seen}
            batch.never = [name for name in story.promises.sometimes if name not in reached]
    return batches


# --- executors ------------------------------------------------------------------------------------


class Here(Executor):
    """An executor that runs each job synchronously in this process."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


def is_lost(error: Exception) -> bool:
    """Return whether the error means that a worker died, as opposed to its job failing."""
    # Dask raises `KilledWorker` when a worker dies.
    return isinstance(error, BrokenExecutor) or type(error).__name__ == "KilledWorker"


@contextmanager
def _interrupt_deferred() -> Iterator[None]:
    """Raise `KeyboardInterrupt` for Ctrl-C only at the end of the block.

    Raised inside `concurrent.futures`, it can leave a future's lock held, and the pool then never shuts down.
    """
    if current_thread() is not main_thread() or signal.getsignal(signal.SIGINT) != signal.default_int_handler:
        yield
        return
    received: list[int] = []
    signal.signal(signal.SIGINT, lambda number, _: received.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        if received:
            raise KeyboardInterrupt


@contextmanager
def engine(name: str = "processes", jobs: int = 1, scheduler: str | None = None) -> Iterator[Executor]:
    """Yield an executor with `jobs` workers. Jobs still running on exit are stopped at once.

    With `dask`, use the workers of the `scheduler` at that address, or else a local cluster. Raises
    `UsageError` if Dask is not installed.
    """
    if name == "dask":
        yield from _dask(jobs, scheduler)
    elif jobs <= 1:
        yield Here()
    else:
        others = active_children()
        # Workers ignore Ctrl-C: it reaches the whole process group, and the parent handles it.
        ignore = (signal.SIGINT, signal.SIG_IGN)
        pool = ProcessPoolExecutor(jobs, get_context("forkserver"), signal.signal, initargs=ignore)
        try:
            yield pool
        finally:
            # A run cannot be interrupted, so terminate its process; the pool then drops pending jobs.
            for worker in active_children():
                if worker not in others:
                    worker.terminate()
            pool.shutdown()


def _dask(jobs: int, scheduler: str | None) -> Iterator[Executor]:
    try:
        distributed: Any = import_module("distributed")
    except ImportError:
        raise UsageError("--engine dask needs Dask: pip install distributed") from None
    if scheduler is not None:
        try:
            client = distributed.Client(scheduler)
        except (OSError, ValueError) as error:
            raise UsageError(f"no Dask scheduler answers at {scheduler!r}: {error}") from None
        with client:
            yield client.get_executor(pure=False)
        return
    # No dashboard: it would occupy a port that another program may need.
    here: dict[str, Any] = {"host": "127.0.0.1", "dashboard_address": None}
    # Ctrl-C reaches the workers too; without this each would print a traceback and warnings.
    here["silence_logs"] = logging.ERROR
    here["preload"] = ["import signal; signal.signal(signal.SIGINT, signal.SIG_IGN)"]
    with (
        distributed.LocalCluster(n_workers=jobs, threads_per_worker=1, processes=True, **here) as cluster,
        distributed.Client(cluster) as client,
    ):
        yield client.get_executor(pure=False)
