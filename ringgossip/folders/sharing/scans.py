"""The two ways in which a `share:` entry learns the state of its folder.

Most entries judge each file by itself, so they examine only what has changed in a kept listing (`tree.py`).
Whole subfolders and pointers judge a file by the others, so each of their scans lists everything. So does a
mirror while that is cheap, because it then needs no event to see that its folder is not quiet.
"""

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, Protocol

import trio

from ringgossip._base import clock
from ringgossip._base.signature import Signature
from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.folder_events import SAVES, FolderEvents, Reported
from ringgossip.folders.sharing.interfaces import Follower
from ringgossip.folders.sharing.tree import Tree
from ringgossip.kinds import KINDS

_MAX_SCAN_DUTY: Final = 0.1  # of the time; scanning 100,000 files is slow
MAX_SAVE_DUTY: Final = 0.25  # for going through the unsent files of a large save again and again
MANY_FILES: Final = 2000  # from which a mirror keeps a listing
_MAX_RETRIED: Final = 32  # skipped files that each scan examines again, because the cause may lie elsewhere
_MAX_FOLDERS_FOR_TOUCHES: Final = 32  # Each takes an inotify watch, and a system call in each scan.


def needs_whole_scans(share: ShareFolder, entries: Iterable[ShareFolder]) -> bool:
    """Return whether an entry cannot use a kept listing. A pointer waits for all entries of its folder."""
    has_pointers = any(entry.after and entry.folder == share.folder for entry in entries)
    return share.mirror or share.has_folders or has_pointers


def may_keep_listing(share: ShareFolder, entries: Iterable[ShareFolder]) -> bool:
    """Return whether a mirror can change to a kept listing. That has only the files which `match` selects."""
    has_pointers = any(entry.after and entry.folder == share.folder for entry in entries)
    is_all_listed = not share.has_folders or (share.match == "*" and share.folders is not True)
    return share.sends_saves and is_all_listed and not has_pointers


def judges_touches(share: ShareFolder) -> bool:
    """Return whether it matters if a file was written or touched. Equal bytes make no version of a log."""
    return not KINDS[share.kind].live


@dataclass(slots=True)
class Scan:
    """What one scan has found."""

    found: dict[str, Signature] = field(default_factory=dict)
    gone: list[str] | None = None  # Set if the scan was partial: the names that it did not find.
    skipped: dict[str, str] = field(default_factory=dict)  # name -> reason, for the whole folder
    error: OSError | RuntimeError | None = None  # The folder itself is unreadable, or a symlink loop.
    cooldown: float = 0.0  # seconds until the next scan may begin
    sweep: int = 0  # `Tree.sweeps_done`

    @property
    def examined(self) -> list[str] | None:
        """The names that a partial scan has covered; None for a whole scan."""
        return None if self.gone is None else [*self.found, *self.gone]


class Scans(Protocol):
    """One way to learn the state of a folder. `PartialScans` describes its methods."""

    events: FolderEvents

    def start(self, nursery: trio.Nursery) -> None: ...
    def demand_sweep(self) -> int: ...
    def idle_seconds(self) -> float: ...
    async def scan(self, *, is_first: bool) -> Scan: ...


class DutyCycle:
    """Limits repeated work to a share of the time."""

    def __init__(self, share: float, last_seconds: float = 0.0) -> None:
        self._share = share
        self._last_seconds = last_seconds

    def cooldown(self, began: float) -> float:
        """Return the pause after work that has lasted since `began`.

        One scan waits two minutes for a file server that hangs. The next must not be twenty minutes later.
        """
        seconds = clock.monotonic() - began
        usual = min(seconds, self._last_seconds)
        self._last_seconds = seconds
        return usual / self._share


class WholeScans:
    """Lists the whole folder each time. Events only cover the folders where the last saves were."""

    def __init__(self, attempts: Attempts, follower: Follower) -> None:
        self.events = FolderEvents(SAVES)
        self._attempts = attempts
        self._follower = follower
        self._judges_touches = judges_touches(attempts.share)
        self._latest_folders: list[str] = []
        self._duty = DutyCycle(_MAX_SCAN_DUTY, last_seconds=math.inf)
        self._running = trio.CancelScope()

    def start(self, nursery: trio.Nursery) -> None:
        if self._attempts.share.finishes_early or self._judges_touches:
            self.events.open(self._attempts.share.folder)
            self._running = trio.CancelScope()  # A bug may have ended an earlier run.
            nursery.start_soon(self._run_events)

    async def _run_events(self) -> None:
        with self._running:
            await self.events.run()

    def stop(self) -> None:
        self._running.cancel()

    def demand_sweep(self) -> int:
        return 0  # Each scan is one.

    def idle_seconds(self) -> float:
        return 0.0

    async def scan(self, *, is_first: bool) -> Scan:
        self.events.discard()
        return await self._attempts.workers.call(self._scan)

    def _scan(self) -> Scan:
        """Blocks. It times itself, or a busy event loop would pause the scans for ten times as long."""
        share, scanner = self._attempts.share, self._attempts.scanner
        began, scan = clock.monotonic(), Scan()
        self.events.watch_only(share.folder, ["", *scanner.active_folders], self._latest_folders)
        try:
            scan.found, scan.skipped = scanner.scan(self._attempts.settling.seen)
        except (OSError, RuntimeError) as error:
            scan.error = error
        if self._judges_touches:
            self._latest_folders = scanner.latest_folders(scan.found, _MAX_FOLDERS_FOR_TOUCHES)
        # This also follows an error, because the whole folder may have been moved.
        self._follower.listed(scan.found, None, has_events=lambda _: False)
        scan.cooldown = self._duty.cooldown(began)
        return scan


class PartialScans:
    """Examines what a `Tree` reports, and the files that are still undecided. `wake` asks for a scan."""

    def __init__(self, attempts: Attempts, follower: Follower, tree: Tree, wake: Callable[[], None]) -> None:
        self.events = tree.events
        self._attempts = attempts
        self._follower = follower
        self._tree = tree
        self._subscription = tree.subscribe(attempts.scanner.selection)
        self._subscription.wake = wake
        self._skipped: dict[str, str] = {}  # the least recently examined first
        self._retries_all = False
        self._duty = DutyCycle(MAX_SAVE_DUTY)

    def start(self, nursery: trio.Nursery) -> None:
        """The tree's owner runs its events."""

    def demand_sweep(self) -> int:
        """Have the whole folder checked afresh; return the `Scan.sweep` that shows the end of that."""
        self._retries_all = True
        return self._tree.demand_sweep()

    def idle_seconds(self) -> float:
        """Return for how long only an event needs to start a scan."""
        if self._tree.needs_polls or self._subscription.paths or self.events.has_news:
            return 0.0
        return max(0.0, self._tree.idle_poll_at - clock.monotonic())

    async def scan(self, *, is_first: bool) -> Scan:
        """With `is_first`, examine all files of the listing."""
        attempts = self._attempts
        names = list(attempts.settling.seen) if is_first else attempts.settling.to_examine()
        if attempts.share.sends_saves:
            # A save also depends on its files that are being read. If they are many, events have to do.
            names += islice(attempts.settling.open_names(), MANY_FILES)
        names += self._follower.to_examine() + attempts.scanner.vanished
        names += islice(self._skipped, None if self._retries_all else _MAX_RETRIED)
        self._retries_all = False
        scan = await attempts.workers.call(partial(self._scan, self.events.take(), names, is_first))
        self._skipped = scan.skipped
        for subscription in self._tree.subscriptions:
            if subscription.paths:  # Our update has found them for another entry.
                subscription.wake()
        return scan

    def _scan(self, reported: Reported, undecided: list[str], is_first: bool) -> Scan:
        attempts, tree, scan = self._attempts, self._tree, Scan()
        try:
            tree.update(reported)
        except (OSError, RuntimeError) as error:
            scan.error = error
        scan.sweep = tree.sweeps_done
        names = self._subscription.take() | dict.fromkeys(undecided)
        if is_first:
            names |= dict.fromkeys(tree.listing.walk())
        seen = attempts.settling.seen
        began = clock.monotonic()
        scan.found, scan.skipped, scan.gone = attempts.scanner.examine(tree.listing, names, seen)
        if attempts.share.sends_saves:
            scan.cooldown = self._duty.cooldown(began)
        self._follower.listed(scan.found, names, tree.listing.has_events)
        return scan
