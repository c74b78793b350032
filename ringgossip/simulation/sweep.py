"""Run many seeds of one story: which fail, which differ when repeated, and what no seed ever reached.

Seeds go to the workers of an executor, a few at a time, and come back as
small outcomes. One in twenty is run twice: two runs of one seed must have the
same hash. A "sometimes" that no seed reached fails the batch: a story that
never reaches its subject tests nothing. Any `concurrent.futures.Executor` will do:
a pool of processes here, Dask's where one machine is too small.
"""

import logging
import signal
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Executor, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib import import_module
from math import fsum
from multiprocessing import active_children, get_context
from time import monotonic
from typing import Any

from ringgossip.errors import UsageError
from ringgossip.simulation.kernel import derive
from ringgossip.simulation.stories.running import Progress, Run, run_story
from ringgossip.simulation.stories.story import Story

_ONE_IN = 20
_BREATH = 0.5  # seconds between two looks at workers that have no results


@dataclass(frozen=True, slots=True)
class Outcome:
    """What came of one seed; `run` only if it was asked for."""

    seed: int
    passed: bool
    failure: str  # the first promise that broke; empty if none did
    detail: str
    hash: str
    measures: dict[str, float]
    seen: dict[str, int]
    seconds: float = 0.0  # that it took, on a real clock
    run: Run | None = None


@dataclass(slots=True)
class Batch:
    """What came of many seeds."""

    story: str
    asked: Sequence[int]
    number: int = 0  # of the story, where several are run
    peers: int = 1
    outcomes: dict[int, Outcome] = field(default_factory=dict)
    differing: list[int] = field(default_factory=list)  # seeds of which two runs were not alike
    twice: int = 0
    never: list[str] = field(default_factory=list)  # each "sometimes" that no seed reached
    interrupted: bool = False
    broken: str = ""  # what ended the workers, if something did

    @property
    def failed(self) -> list[Outcome]:
        """The seeds that broke a promise."""
        return [self.outcomes[seed] for seed in sorted(self.outcomes) if not self.outcomes[seed].passed]

    @property
    def passed(self) -> bool:
        """Whether everything was finished and held."""
        done = len(self.outcomes) == len(self.asked)
        return done and not (self.failed or self.differing or self.never)

    @property
    def resume_at(self) -> int | None:
        """The first seed that is not finished."""
        return next((seed for seed in self.asked if seed not in self.outcomes), None)

    def as_dict(self) -> dict[str, Any]:
        """Return it as plain data."""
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
    """Estimate how long the rest takes after `elapsed` seconds; None while nothing is finished.

    A story of which no run is finished takes as long for each peer as the others did.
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
    """Tell whether a seed is one of the twentieth that is compared with itself."""
    return derive(seed, "twice") % _ONE_IN == 0


def run_seed(story: Story, seed: int, keep: bool = False, progress: Progress | None = None) -> Outcome:
    """Run one seed; what a worker does."""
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
    """Run all seeds of several stories, and return a batch for each story.

    Every story is run with the first seed before any is with the second. Pairs of a
    story's number and a seed that are `done` are left out. Ctrl-C, or a worker that is
    killed, ends it with what is finished.

    `heard` is called for each run that is finished, `waiting` now and then, and `progress`
    hears how far a run is where that is told in this process.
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
    under_way: dict[Future[Outcome], tuple[Batch, int, bool]] = {}
    hashes: dict[tuple[int, int], str] = {}
    # Where `submit` tells a run before it returns, a second one in advance would only hide the first.
    inside, room = (progress, 1) if isinstance(executor, Here) else (None, 2 * jobs)

    def take(future: "Future[Outcome]") -> None:
        batch, seed, again = under_way.pop(future)
        outcome = future.result()
        batch.twice += again
        if hashes.setdefault((batch.number, seed), outcome.hash) != outcome.hash:
            batch.differing.append(seed)
        if not again:
            batch.outcomes[seed] = outcome
            heard(batch, outcome)

    try:
        while True:
            while len(under_way) < room and (job := next(todo, None)) is not None:
                batch, seed, again = job
                future = executor.submit(run_seed, stories[batch.number], seed, keep and not again, inside)
                under_way[future] = job
            if not under_way:
                break
            waiting(batches)
            finished, _ = wait(under_way, timeout=_BREATH, return_when=FIRST_COMPLETED)
            # In the order in which they were sent: a set has none.
            for future in [future for future in under_way if future in finished]:
                take(future)
    except (KeyboardInterrupt, Exception) as error:
        if isinstance(error, Exception) and not is_lost(error):
            raise
        for batch in batches:
            batch.interrupted = isinstance(error, KeyboardInterrupt)
            batch.broken = "" if batch.interrupted else str(error)
        # What is finished is kept, also if nobody had taken it yet. What is not ends with its worker.
        for future in [future for future in under_way if future.done() and not future.cancelled()]:
            if future.exception() is None:
                take(future)
    for story, batch in zip(stories, batches):
        if len(batch.outcomes) == len(batch.asked):
            reached = {name for outcome in batch.outcomes.values() for name in outcome.seen}
            batch.never = [name for name in story.promises.sometimes if name not in reached]
    return batches


# --- what runs the seeds --------------------------------------------------------------------------


class Here(Executor):
    """Does everything at once in this process."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> "Future[Any]":
        future: Future[Any] = Future()
        try:
            future.set_result(fn(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


def is_lost(error: Exception) -> bool:
    """Tell whether what failed is a worker, and not what it ran."""
    return isinstance(error, BrokenExecutor) or type(error).__name__ == "KilledWorker"  # as Dask calls it


def _ignore_interrupts() -> None:
    """Ctrl-C reaches the whole group of processes; the one that a person started decides."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)


@contextmanager
def engine(name: str = "processes", jobs: int = 1, scheduler: str | None = None) -> Iterator[Executor]:
    """Give an executor with `jobs` workers; what still runs at the end is stopped at once.

    With `dask`, workers are those of the `scheduler` at that address, or a cluster
    on this machine. Raises `UsageError` if Dask is not installed.
    """
    if name == "dask":
        yield from _dask(jobs, scheduler)
    elif jobs <= 1:
        yield Here()
    else:
        others = active_children()
        pool = ProcessPoolExecutor(jobs, mp_context=get_context("forkserver"), initializer=_ignore_interrupts)
        try:
            yield pool
        finally:
            # A run cannot be interrupted, so end its process; the pool then gives up what was left.
            for worker in active_children():
                if worker not in others:
                    worker.terminate()
            pool.shutdown()


def _dask(jobs: int, scheduler: str | None) -> Iterator[Executor]:
    try:
        distributed: Any = import_module("distributed")
    except ImportError:
        raise UsageError("--engine dask needs Dask: pip install 'ringgossip[dask]'") from None
    if scheduler is not None:
        try:
            client = distributed.Client(scheduler)
        except (OSError, ValueError) as error:
            raise UsageError(f"no Dask scheduler answers at {scheduler!r}: {error}") from None
        with client:
            yield client.get_executor(pure=False)
        return
    # No status pages: they would take a port that somebody else may need.
    here: dict[str, Any] = {"host": "127.0.0.1", "dashboard_address": None}
    # Ctrl-C reaches the workers too; without this each would print a traceback and warnings.
    here["silence_logs"] = logging.ERROR
    here["preload"] = ["import signal; signal.signal(signal.SIGINT, signal.SIG_IGN)"]
    with (
        distributed.LocalCluster(n_workers=jobs, threads_per_worker=1, processes=True, **here) as cluster,
        distributed.Client(cluster) as client,
    ):
        yield client.get_executor(pure=False)
