"""Run the `run:` commands of `deliver:`, one at a time, without holding up deliveries."""

import contextlib
import math
import os
import select
import signal
import subprocess
from collections.abc import Callable, Container
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip._base.text import quoted
from ringgossip.config import DeliverRule
from ringgossip.content.order import Position, position_at
from ringgossip.content.record import ArtifactKey
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.folders.writing.folder import DeliveryFolder
from ringgossip.kinds import KINDS
from ringgossip.net.thread_pools import Workers
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.protocol.catalog.version_choice import Slot

_KILL_SECONDS: Final = 2.0  # from SIGTERM to SIGKILL
_EARLY_POLL: Final = 0.1
# The newest match's command waits at most this long for older matches. After later ones it runs again.
_LAST_SECONDS: Final = 30.0
_DOWNLOAD_SECONDS: Final = 2.0  # of that time, for their download: the newest checkpoint arrives first
_STDERR: Final = 2
_MAX_LOGGED_BYTES: Final = 2000
_NOT_INHERITED: Final = ("NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC")  # systemd's, for the peer alone

_Age = tuple[bool, Position]


class Run(NamedTuple):
    """One pending run. `ended` is called unless the peer stops first."""

    rule: Callable[[], DeliverRule | None]  # returns the rule in effect, which a reload may change
    path: Path
    key: ArtifactKey
    sequence: int
    ended: Callable[[], None]
    age: _Age = (False, (0, (), 0, ""))  # Smaller ones run first.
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
            self._failures[rule] = f"`{quoted(*rule.run)}` for {path} {problem}"
            log.warning("%s", self._failures[rule])


class Announcer:
    """Queues the commands of one folder, so that the one for a rule's newest match comes last."""

    def __init__(
        self, planner: Planner, commands: Commands, thread: Workers, problems: Container[str]
    ) -> None:
        self._planner = planner
        self._commands = commands
        self._thread = thread
        self._problems = problems
        self.in_progress: list[Slot] = []  # the slots of the current batch
        self.announced: dict[str, object] = {}  # path -> a token for its last queued command
        self.newest: dict[DeliverRule, str] = {}  # the path of each rule's newest match
        # The slots that await their first version: its time, and until when to wait.
        self._coming: dict[Slot, tuple[int, float]] = {}

    async def queue(self, files: DeliveryFolder, rule: DeliverRule, slot: Slot) -> None:
        """Queue the slot's command if it is due, and after it that of a newer match, which must come last."""
        entry = self._planner.entry(slot)
        self._note_coming(slot, is_awaited=entry is None and bool(rule.run))
        if entry is None or not (rule.run and entry.run_due and entry.signature):
            return
        if slot.path in self.announced:
            return
        self._queue(files, rule, slot.path, entry)
        if KINDS[slot.kind].has_games or not entry.saved_ns:
            return  # These have no order.
        matches = [(slot.path, entry), *self._candidates(files, rule, slot.path)]
        newest, _ = max(matches, key=lambda match: _age(*match))
        self.newest[rule] = newest
        if newest != slot.path:
            await self._thread.call(partial(files.command_due, newest))
            self._queue(files, rule, newest, files.ledger.entries[newest])

    def _note_coming(self, slot: Slot, is_awaited: bool) -> None:
        _, until = self._coming.pop(slot, (0, trio.current_time() + _DOWNLOAD_SECONDS))
        listed = self._planner.query.versions_by_author(slot) if is_awaited else []
        if listed and slot.path not in self._planner.users:
            self._coming[slot] = DeliveredPath.of(listed[0]).saved_ns, until

    def _candidates(
        self, files: DeliveryFolder, rule: DeliverRule, changed: str
    ) -> list[tuple[str, DeliveredPath]]:
        """Return the deliveries that may be the rule's newest match, besides the `changed` one."""
        entries = files.ledger.entries
        known = self.newest.get(rule, "")
        if known != changed and known in entries and entries[known].contents:
            return [(known, entries[known])]
        return [
            (path, entry)
            for path, entry in list(entries.items())
            if entry.contents and not entry.subject and self._planner.rule_for(entry.key) == rule
            if path == self._planner.slot_under(rule, entry.key).path  # No command runs for a leftover.
        ]

    def _expects_older(self, rule: DeliverRule, entry: DeliveredPath) -> bool:
        """Return whether a match that may be older than `entry` is on its way here for the first time."""
        now = trio.current_time()
        older = (
            one
            for one, (saved_ns, until) in self._coming.items()
            if saved_ns <= entry.saved_ns and now < until
        )
        slots = chain(older, self._planner.dirty, self.in_progress)
        return any(self._is_unannounced(slot) and self._planner.rule_for(slot) == rule for slot in slots)

    def _is_unannounced(self, slot: Slot) -> bool:
        # The folder's thread writes an entry some time before its command is queued.
        entry = self._planner.entry(slot)
        is_due = entry is None or (entry.run_due and slot.path not in self.announced)
        return is_due and slot.path not in self._problems

    def _queue(self, files: DeliveryFolder, rule: DeliverRule, path: str, entry: DeliveredPath) -> None:
        deadline = trio.current_time() + _LAST_SECONDS
        turn = self.announced[path] = object()

        def ended() -> None:
            if self.announced.get(path) is turn:
                # Do not wait for the folder's thread, which may be busy with a large copy.
                self._thread.submit(partial(files.command_ran, path, entry), forget, forget)

        def forget(_: object) -> None:
            if self.announced.get(path) is turn:
                del self.announced[path]

        def is_early() -> bool:
            is_newest = self.newest.get(rule) == path
            return is_newest and trio.current_time() < deadline and self._expects_older(rule, entry)

        current, age = partial(self._planner.rule_for, entry.key), _age(path, entry)
        self._commands.add(Run(current, files.folder / path, entry.key, entry.sequence, ended, age, is_early))


def _age(path: str, entry: DeliveredPath) -> _Age:
    """Markers come first: a server that loads each path must end up with a model."""
    return not entry.is_marker, position_at(entry.saved_ns, path)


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
    output = _STDERR if _has_reader() else subprocess.DEVNULL
    captured = _captured_bytes()
    try:
        # No pipes: a program that the command starts in the background would inherit them, and get SIGPIPE.
        process = await trio.lowlevel.open_process(
            rule.run,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=rule.folder,
            env=environment,
            start_new_session=True,
        )
    except (OSError, ValueError) as error:
        return f"cannot be started: {getattr(error, 'strerror', None) or error}; correct `run:`"
    try:
        with trio.move_on_after(rule.run_timeout_seconds):
            code = await process.wait()
            if code:
                _log_captured(since=captured)
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            return f"failed with {how}; its output is in the peer's log" if code else ""
        return f"was killed after {rule.run_timeout_seconds:g} s; see `run_timeout_seconds`"
    finally:
        if process.returncode is None:
            await _kill_group(process)


def _has_reader() -> bool:
    """Return False if our terminal or pipe is closed: a command would then fail at its first output."""
    poll = select.poll()
    poll.register(_STDERR, select.POLLOUT)
    return not any(events & (select.POLLHUP | select.POLLERR) for _, events in poll.poll(0))


def _captured_bytes() -> int:
    """Return the size of our standard error if that is a file without a name, as in an embedded peer."""
    with contextlib.suppress(OSError):
        status = os.fstat(_STDERR)
        return 0 if status.st_nlink else status.st_size
    return 0


def _log_captured(since: int) -> None:
    """Log the end of a command's output, if the user could not read it otherwise."""
    end = _captured_bytes()
    start = max(since, end - _MAX_LOGGED_BYTES)
    if start < end:
        with contextlib.suppress(OSError):
            for line in os.pread(_STDERR, end - start, start).decode(errors="replace").splitlines():
                log.warning("run: %s", line)


async def _kill_group(process: trio.Process) -> None:
    for number in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, number)
        with trio.CancelScope(deadline=trio.current_time() + _KILL_SECONDS, shield=True):
            await process.wait()
