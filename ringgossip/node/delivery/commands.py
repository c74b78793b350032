"""Run the `run:` commands of `deliver:`, one at a time, without holding up deliveries."""

import contextlib
import math
import os
import shlex
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip.config import DeliverRule
from ringgossip.content.record import ArtifactKey

_KILL_SECONDS: Final = 2.0  # from SIGTERM to SIGKILL
_EARLY_POLL: Final = 0.1
_STDERR: Final = 2
_NOT_INHERITED: Final = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC")  # systemd's, for the peer alone


class Run(NamedTuple):
    """One pending run. `ended` is called unless the peer stops first."""

    rule: Callable[[], DeliverRule | None]  # returns the rule in effect, which a reload may change
    path: Path
    key: ArtifactKey
    sequence: int
    ended: Callable[[], None]
    age: tuple[int, int, str] = (0, 0, "")  # Smaller ones run first.
    is_early: Callable[[], bool] = lambda: False  # It stays in the queue while this returns True.


class Commands:
    """The queue of commands, oldest source first. A path that is delivered again meanwhile gets one run."""

    def __init__(self, rules: Callable[[], tuple[DeliverRule, ...]]) -> None:
        """`rules` returns the rules in effect."""
        self._rules = rules
        self._waiting: dict[Path, Run] = {}
        self._failures: dict[DeliverRule, str] = {}
        self._added = trio.Event()

    def add(self, run: Run) -> None:
        """Queue a run."""
        self._waiting[run.path] = run
        self._added.set()

    @property
    def waiting(self) -> int:
        """The number of runs that have not started."""
        return len(self._waiting)

    def failures(self) -> list[str]:
        """Return a line for each rule whose last run failed."""
        return [text for rule, text in self._failures.items() if rule in self._rules()]

    async def run(self) -> None:
        """Work through the queue until cancelled."""
        while True:
            self._added = trio.Event()
            due = (one for one in self._waiting.values() if not one.is_early())
            if (run := min(due, key=lambda one: one.age, default=None)) is None:
                with trio.move_on_after(_EARLY_POLL if self._waiting else math.inf):
                    await self._added.wait()
                continue
            del self._waiting[run.path]
            if (rule := run.rule()) is not None and rule.run:
                self._note(rule, run.path, await _execute(rule, run))
            run.ended()

    def _note(self, rule: DeliverRule, path: Path, problem: str) -> None:
        self._failures.pop(rule, None)
        if problem:
            self._failures[rule] = f"`{shlex.join(rule.run)}` for {path} {problem}"
            log.warning("%s", self._failures[rule])


async def _execute(rule: DeliverRule, run: Run) -> str:
    """Run a command to its end; return what went wrong, or an empty string."""
    environment = {name: value for name, value in os.environ.items() if name not in _NOT_INHERITED}
    environment |= {
        "RINGGOSSIP_PATH": str(run.path),
        "RINGGOSSIP_KIND": run.key.kind,
        "RINGGOSSIP_NAME": run.key.name.removesuffix("/"),
        "RINGGOSSIP_ORIGIN": run.key.origin,
        "RINGGOSSIP_SEQUENCE": str(run.sequence),
    }
    try:
        # No pipes: a program that the command starts in the background would inherit them, and get SIGPIPE.
        process = await trio.lowlevel.open_process(
            rule.run,
            stdin=subprocess.DEVNULL,
            stdout=_STDERR,
            cwd=rule.folder,
            env=environment,
            start_new_session=True,
        )
    except (OSError, ValueError) as error:
        return f"cannot be started: {getattr(error, 'strerror', None) or error}; correct `run:`"
    try:
        with trio.move_on_after(rule.run_timeout_seconds):
            code = await process.wait()
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            return f"failed with {how}; its output is in the peer's log" if code else ""
        return f"was killed after {rule.run_timeout_seconds:g} s; see `run_timeout_seconds`"
    finally:
        if process.returncode is None:
            await _kill_group(process)


async def _kill_group(process: trio.Process) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, number)
        with trio.CancelScope(deadline=trio.current_time() + _KILL_SECONDS, shield=True):
            await process.wait()
