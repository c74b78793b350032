"""Drive the scanner of a mirror: check what events name, and sweep the whole folder now and then."""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from ringgossip._base import clock
from ringgossip.errors import StoreError
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.net.thread_pools import Workers
from ringgossip.trees.sending.scanner import FolderScanner

_EVENT_DELAY: Final = 0.1  # A log that is written all the time must not keep the thread busy.
# The pause between two sweeps, and their share of the time: where events report all changes, and elsewhere.
_WITH_EVENTS: Final = (5.0, 0.002)
_WITHOUT_EVENTS: Final = (0.5, 0.1)


class Watching:
    """`on_found` gets the new states of each step, perhaps none."""

    def __init__(
        self, events: FolderEvents, thread: Workers, on_found: Callable[[dict[str, bytes]], None]
    ) -> None:
        self.events = events
        self.error: OSError | RuntimeError | StoreError | None = None  # The folder itself cannot be read.
        self.sweeps_done = 0
        self._thread = thread
        self._on_found = on_found
        self._sweeps_begun = 0
        self._demanded = 1
        self._known_until = -math.inf
        self._sweep_at = -math.inf
        self._has_events = False  # They report all changes.
        self._is_current = False  # Likewise, and no change is left to check.
        self._to_check: list[str] = []
        self._wake = trio.Event()
        self._stepped = trio.Event()
        events.listeners.append(lambda path, is_save: self._wake.set())

    def known_until(self) -> float:
        """Return a time before which all changes have been seen."""
        return trio.current_time() if self._is_current and not self.events.has_news else self._known_until

    def check(self, paths: list[str]) -> None:
        """Have paths checked as if an event had named them."""
        self._to_check += paths
        self._wake.set()

    def demand_sweep(self) -> int:
        """Have everything checked afresh; return the value that `sweeps_done` has then."""
        self._demanded = self._sweeps_begun + 1
        self._wake.set()
        return self._demanded

    def confirm(self, since: float) -> None:
        """Have `known_until` pass this time soon."""
        if self._known_until < since and self._sweeps_begun == self.sweeps_done and not self._has_events:
            self.demand_sweep()

    async def swept(self, number: int = 1) -> None:
        while self.sweeps_done < number:
            await self._stepped.wait()

    async def run(self, scanner: FolderScanner) -> None:
        """Scan until cancelled."""
        began_at, seconds, is_suspect = -math.inf, 0.0, False
        self._sweeps_begun = self.sweeps_done
        while True:
            self._wake = trio.Event()
            reported = self.events.take()
            if reported.has_gaps or "" in reported.paths:
                is_suspect = True
                self.demand_sweep()
            is_due = self._demanded > self._sweeps_begun or trio.current_time() >= self._sweep_at
            begins_sweep = is_due and not scanner.is_sweeping
            if begins_sweep:
                self._sweeps_begun += 1
                began_at, seconds = trio.current_time(), 0.0
            paths, self._to_check = [*filter(None, reported.paths), *self._to_check], []
            self._is_current &= not (paths or is_suspect)
            started, taken_at = clock.monotonic(), trio.current_time()
            found = await self._step(partial(scanner.step, paths, begins_sweep=begins_sweep))
            seconds += clock.monotonic() - started
            self._has_events = scanner.has_all_events and self.error is None
            if not scanner.is_sweeping and self.sweeps_done < self._sweeps_begun:
                pause, duty = _WITH_EVENTS if self._has_events else _WITHOUT_EVENTS
                self.sweeps_done = self._sweeps_begun
                self._known_until = max(self._known_until, began_at)
                self._sweep_at = trio.current_time() + max(pause, seconds / duty)
                is_suspect &= self._demanded > self._sweeps_begun
            self._is_current = self._has_events and not (is_suspect or scanner.has_new_folders)
            if self._is_current:
                self._known_until = taken_at
            self._on_found(found)
            self._stepped.set()
            self._stepped = trio.Event()
            if not (scanner.is_sweeping or scanner.has_new_folders or self._demanded > self._sweeps_begun):
                with trio.move_on_at(self._sweep_at):
                    await self._wake.wait()
                    await trio.sleep(0 if self._demanded > self._sweeps_begun else _EVENT_DELAY)

    async def _step(self, step: Callable[[], dict[str, bytes]]) -> dict[str, bytes]:
        try:
            found = await self._thread.call(step)
        except (OSError, RuntimeError, StoreError) as error:  # A symlink loop raises `RuntimeError`.
            self.error = error
            return {}
        self.error = None
        return found
