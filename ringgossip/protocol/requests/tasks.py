"""Run the requests that take several steps, such as `wait` and `gc`, inside the core.

A task is a generator without I/O. It yields a `Pause` with its effects, and is resumed when the peer's state
has changed, when its deadline is due, or with the result that it awaits. What it returns, or the
`RinggossipError` that it raises, answers the request. `protocol/peer/verbs/` has the tasks.
"""

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from ringgossip.errors import RinggossipError
from ringgossip.protocol.core import NEVER, Answered, Out

_GATHER: Final = 0.005  # Changes within this many seconds resume a task once.


class Pause(NamedTuple):
    """Carry out `out`, and resume at `until` at the latest."""

    out: Out
    until: float
    awaits_result: bool = False  # Resume with the result of `out`, and not after other changes.


type Task[T] = Generator[Pause, Any, T]


@dataclass(slots=True)
class _Running:
    task: Task[Any]
    until: float
    awaits_result: bool = False
    result: Any = None


class Tasks:
    """The state machine that resumes tasks."""

    def __init__(self) -> None:
        self.running: dict[int, _Running] = {}  # by ticket
        self.now = -NEVER  # the time of the step in progress
        self.changed = False  # whether the peer's state may have changed since the last step
        self._due = NEVER

    def start(self, ticket: int, task: Task[Any], now: float) -> None:
        """Add a task, which takes its first step at the next wakeup."""
        self.running[ticket] = _Running(task, now)
        self._due = min(self._due, now)

    def resume(self, ticket: int, result: object, now: float) -> None:
        """Give a task the result that it awaits. An error is raised in the task."""
        running = self.running.get(ticket)
        if running is not None and running.awaits_result:
            running.until, running.result = now, result
            self._due = min(self._due, now)

    def cancel(self, ticket: int) -> None:
        """End a task without an answer. The downloads and offers that it started continue."""
        if (running := self.running.pop(ticket, None)) is not None:
            running.task.close()

    def wake(self, now: float) -> Out:
        """Let each task that is due take one step."""
        self.now = now
        out: Out = []
        for ticket, running in list(self.running.items()):
            if now < running.until and (running.awaits_result or not self.changed):
                continue
            result, running.result = running.result, None
            try:
                step = running.task.throw if isinstance(result, RinggossipError) else running.task.send
                more, running.until, running.awaits_result = step(result)
            except (StopIteration, RinggossipError) as end:
                del self.running[ticket]
                more = [Answered(ticket, end.value if isinstance(end, StopIteration) else end)]
            out += more
        self._due = min((task.until for task in self.running.values()), default=NEVER)
        return out

    def next_wakeup(self) -> float:
        """Return the nearest deadline."""
        if not self.running:
            return NEVER
        return min(self._due, self.now + _GATHER) if self.changed else self._due
