"""Virtual time for real peers: a clock that jumps while all tasks wait, and a stand-in for worker threads."""

import math
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from pathlib import Path
from random import Random
from threading import Condition, get_ident
from unittest.mock import patch

import trio
from trio.to_thread import run_sync

from ringgossip._base import clock
from ringgossip.net.thread_pools import Mailbox

_MIN_JUMP = 0.1  # Timers that are this close fire together, which saves turns of the event loop.
_KERNEL_TICK = 0.012
_BUCKET = "bucket"  # This pool's jobs wait for the event loop, so they need a thread.
_SYNCING = ("index", "books", "finish", "update", "tiny")
_POLLING = ("look", "chores")  # These pools have most jobs, so they get a task only for a delayed one.
_THREAD_POLL = 0.1  # real seconds after which a waiting thread reads the clock again


@dataclass
class WallClock:
    """One machine's wall clock. A task reads the one in `OWN_CLOCK`, which its children and jobs inherit.

    A thread that a store starts by itself has no such context, and reads the right time.
    """

    error: float = 0.0  # seconds that it is ahead


OWN_CLOCK = ContextVar[WallClock | None]("own clock", default=None)


class _VirtualClock(clock.Clock, trio.abc.Clock, trio.abc.Instrument):
    """The clock of both trio and the peers. Unlike trio's `MockClock`, it stands while a thread works."""

    def __init__(self, offset: float) -> None:
        self._now = 0.0
        self._start = int(time.time()) + offset  # Records round some times to whole seconds.
        self._has_polled = False  # the sockets, since the last step of a task

    def monotonic(self) -> float:
        return self._now

    current_time = monotonic

    def wall_time(self) -> float:
        own = OWN_CLOCK.get()
        return self._start + self._now + (own.error if own else 0.0)

    def wait(self, condition: Condition, seconds: float) -> None:
        condition.wait(min(seconds, _THREAD_POLL))

    def start_clock(self) -> None:
        self._threads = trio.to_thread.current_default_thread_limiter()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._has_polled = False

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the real seconds to wait for I/O, now that no task can run. Jump if a poll found none."""
        if deadline <= self._now:
            return 0
        if self._threads.borrowed_tokens or deadline == math.inf:  # Without a deadline, a process is awaited.
            return math.inf
        if self._has_polled:
            self._now = max(self._now + _MIN_JUMP, deadline)
        self._has_polled = True
        return 0


def run(main: Callable[[], Awaitable[None]], offset: float) -> None:
    """Like `trio.run`, in virtual time from 0. The wall clock starts `offset` seconds after the real one."""
    virtual = _VirtualClock(offset)
    with clock.use(virtual), _direct_results(), _without_syncs():
        trio.run(main, clock=virtual, instruments=[virtual])


def _direct_results() -> AbstractContextManager[object]:
    """Let a job that ran in the event loop report its result without trio's wakeup socket."""
    loop_thread = get_ident()
    wake_from_thread = Mailbox._wake

    def wake(mailbox: Mailbox) -> None:
        if get_ident() == loop_thread:
            mailbox._ringing = True
            mailbox._ring()
        else:
            wake_from_thread(mailbox)

    return patch.object(Mailbox, "_wake", wake)


def _without_syncs() -> AbstractContextManager[object]:
    """Skip fsync, since no machine loses power here. A closed descriptor still raises."""
    syncs = [name for name in ("fsync", "fdatasync") if hasattr(os, name)]
    return patch.multiple(os, **dict.fromkeys(syncs, os.fstat))


def without_threads() -> AbstractContextManager[object]:
    """Let peers open and close their stores in the event loop, so that no other peer gets ahead by chance."""

    async def run_here(call: Callable[..., object], *arguments: object, **_: object) -> object:
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    return patch.object(trio.to_thread, "run_sync", run_here)


async def real_sleep(seconds: float) -> None:
    """Let real time pass, for the kernel's file times and for helper processes."""
    await run_sync(time.sleep, seconds)


async def next_tick() -> None:
    """Wait until both the kernel and the virtual clock give a file another time."""
    time.sleep(_KERNEL_TICK)
    await trio.sleep(_KERNEL_TICK)


def touch(path: Path) -> None:
    """Give a file that was just written its virtual modification time."""
    os.utime(path, (clock.wall_time(),) * 2)


class Jobs:
    """The executor of one peer. It delays each job at random, so that the pools overtake each other."""

    def __init__(self, random: Random) -> None:
        self.extra_delay = 0.0  # of some jobs
        self.sync_delay = 0.0  # of each job that waits for the index or a sync
        self._random = random
        self._queues: dict[str, deque[Callable[[], None]]] = {}
        self._closed = False
        self._is_frozen = False
        self._in_thread = trio.Lock()
        self._context = copy_context()  # with the machine's clock

    def __call__(self, pool: str, job: Callable[[], None]) -> None:
        if self._closed:
            if pool != _BUCKET:
                job()
            return
        if pool in self._queues:
            self._queues[pool].append(job)
            return
        delay = self._draw_delay(pool)
        if pool.startswith(_POLLING) and not delay and not self._is_frozen:
            job()
        else:
            self._queues[pool] = deque([job])
            trio.lowlevel.spawn_system_task(self._work, pool, delay, context=self._context.copy())

    def _draw_delay(self, pool: str) -> float:
        delay = self._random.choice((0, 0, 0, 0, 0, 0, self.extra_delay, _MIN_JUMP))
        if pool.startswith(_SYNCING):
            delay += self.sync_delay
        return delay

    async def _work(self, pool: str, delay: float) -> None:
        queue = self._queues[pool]
        while queue:
            if delay:
                await trio.sleep(delay)
            if self._closed or self._is_frozen:
                return
            if pool == _BUCKET:
                async with self._in_thread:
                    await run_sync(queue.popleft())
            else:
                queue.popleft()()
            if queue:
                delay = self._draw_delay(pool)
        del self._queues[pool]

    async def freeze(self) -> None:
        """Begin no more jobs, as in a killed process. `close` will drop them."""
        self._is_frozen = True
        await self._await_thread()

    @property
    def queued(self) -> int:
        return sum(map(len, self._queues.values()))

    async def close(self) -> None:
        """Run all jobs at once from now on: a closing peer joins its threads before it closes its store."""
        self._closed = True
        for pool, queue in self._queues.items():
            while queue and pool != _BUCKET and not self._is_frozen:
                queue.popleft()()
        await self._await_thread()

    async def _await_thread(self) -> None:
        with trio.CancelScope(shield=True):
            async with self._in_thread:
                pass
