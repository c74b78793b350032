"""Keep the listing of a shared folder current, at a cost that follows its changes and not its size.

All entries of one folder share a `Tree`, which gives each the paths that it has to examine again.

| what is checked | when |
|---|---|
| a path that an event has named | at the next update |
| what has changed lately, and its parents | twice a second where events are missing, otherwise every 5 s |
| everything, by a sweep | a slice at each of those polls |

A sweep hurries after lost events, and runs without a pause for a drain. A small folder is a single slice.

Watchman and git's fsmonitor keep a listing in the same way. Syncthing adds a full scan each hour.
"""

import errno
import math
import os
from collections.abc import Callable, Iterable, Iterator
from heapq import nlargest
from itertools import islice
from pathlib import Path
from typing import Final

from ringgossip._base import clock
from ringgossip._base.bounded import put_newest
from ringgossip.folders.sharing.folder_events import CHANGES, FolderEvents, Reported, WatchBudget
from ringgossip.folders.sharing.listing import Change, FolderTree, parent_of, subject_of
from ringgossip.folders.sharing.selection import Selection

IDLE_POLL_INTERVAL: Final = 5.0
_POLL_INTERVAL: Final = 0.4  # Each entry asks twice a second, and one poll serves them all.
_MAX_POLL_DUTY: Final = 0.1  # the fraction of time for polls, which wait for the network on a volume
_SLICE: Final = 250  # paths
_HURRIED_SLICE: Final = 2500
_MAX_RECENT: Final = 100  # of new paths, and again of rewritten ones and of symlinks
_MAX_PREFERRED: Final = 2048  # of the changes of one update; only their folders take the watches of others


class Subscription:
    """The paths that one entry has yet to examine. `wake` is for the event loop to call."""

    def __init__(self) -> None:
        self.paths: dict[str, None] = {}
        self.wake: Callable[[], None] = lambda: None

    def take(self) -> dict[str, None]:
        paths, self.paths = self.paths, {}
        return paths


class Tree:
    """One shared folder. `update` blocks, and always runs in the same thread."""

    def __init__(self, folder: Path, budget: WatchBudget | None = None) -> None:
        self.events = FolderEvents(CHANGES, budget)
        self.subscriptions: list[Subscription] = []
        self._selections: list[Selection] = []
        self.listing = FolderTree(folder, self._selections, self.events)
        self.sweeps_begun = 0
        self.sweeps_done = 0  # the number of the last sweep that was completed
        self.idle_poll_at = -math.inf
        self._folder = folder
        self._sweep: Iterator[str] | None = None
        self._demanded = 0  # the number of the sweep that a drain waits for
        self._hurried = 0  # the same, after lost events or a deletion
        self._poll_at = -math.inf
        # Three tables, so that a burst of new files does not displace the database that is being written.
        self._new: dict[str, None] = {}
        self._rewritten: dict[str, None] = {}
        self._links: dict[str, None] = {}
        self._recent: list[str] = []  # all these, with their parents
        self._polled: list[str] = []  # those of them without events
        self._missing: dict[str, tuple[int, int]] = {}  # path -> its inode, and the sweep that may find it

    def subscribe(self, selection: Selection) -> Subscription:
        """Add an entry, before the first update."""
        self._selections.append(selection)
        self.subscriptions.append(Subscription())
        return self.subscriptions[-1]

    def demand_sweep(self) -> int:
        """Have everything checked afresh; return the value that `sweeps_done` has then. Does not block."""
        self._demanded = self.sweeps_begun + 1
        return self._demanded

    @property
    def is_demanded(self) -> bool:
        """Whether the next update should follow at once."""
        return self.sweeps_done < self._demanded

    @property
    def needs_polls(self) -> bool:
        """Whether an update is needed before the next event, or `idle_poll_at`."""
        return bool(self._polled) or self.sweeps_done < self._hurried

    def update(self, reported: Reported) -> None:
        """Check what events have named and what is due, and add the changes to each subscription.

        Raises `OSError` or `RuntimeError` if the shared folder itself cannot be read; all its files are gone.
        """
        try:
            self._check_top()
        except OSError, RuntimeError:
            self.listing.clear()
            self._begin_sweep()
            self._end_sweep()
            self._announce([*self._missing, *self.listing.changes])
            self._missing, self.listing.changes = {}, {}
            raise
        for path in reported.paths:
            self.listing.check(path, relist=True)
        if reported.has_gaps:
            self._hurry()
        self._poll(has_gaps=reported.has_gaps)
        self._process_changes()
        if self._missing and self._sweep is None and self.sweeps_done < self._hurried:
            self._advance_sweep(_HURRIED_SLICE)  # In a small folder, this settles them at once.
            self._process_changes()
        self._release_missing()
        self._require_top()

    def _process_changes(self) -> None:
        while self.listing.changes:  # A folder that gets a watch is checked again.
            changes, self.listing.changes = self.listing.changes, {}
            self._note_recent(changes)
            self._announce([path for path, change in changes.items() if not self._withhold(path, change)])

    def _check_top(self) -> None:
        """List a new or replaced shared folder. No event reports the rename of a folder above it."""
        listing, top = self.listing, self._folder.resolve(strict=True)
        if top != listing.top:
            listing.clear()
            listing.top = top
        if not listing.is_folder(""):
            self._begin_sweep()
            listing.check("")
            self._end_sweep()
        self._require_top()

    def _require_top(self) -> None:
        listing = self.listing
        if not listing.is_folder("") or listing.error_of(""):
            raise OSError(errno.EIO, listing.error_of("") or os.strerror(errno.ENOTDIR))

    # --- polls and sweeps -------------------------------------------------------------------------

    def _poll(self, *, has_gaps: bool) -> None:
        began = clock.monotonic()
        is_new_demand = self.sweeps_begun < self._demanded
        is_idle_poll = began >= self.idle_poll_at or is_new_demand or has_gaps
        is_due = is_idle_poll or began >= self._poll_at
        for path in self._recent if is_idle_poll else self._polled if is_due else self._links:
            (self.listing.check if has_gaps else self.listing.poll)(path)
        if is_new_demand:
            self._begin_sweep()
        if self.is_demanded or (is_due and self.sweeps_done < self._hurried):
            self._advance_sweep(_HURRIED_SLICE)
        elif is_idle_poll or (is_due and not self.listing.links.issuperset(self._polled)):
            self._advance_sweep(_SLICE)
        if is_due:
            self._poll_at = began + max(_POLL_INTERVAL, (clock.monotonic() - began) / _MAX_POLL_DUTY)
        if is_idle_poll:
            self.idle_poll_at = began + IDLE_POLL_INTERVAL

    def _hurry(self) -> int:
        """Have a sweep begin after now, and soon; return its number."""
        if self.sweeps_done >= max(self._hurried, self._demanded):
            self._sweep = None  # The slow one is given up.
        self._hurried = self.sweeps_begun + 1
        return self._hurried

    def _begin_sweep(self) -> Iterator[str]:
        self.sweeps_begun += 1
        self._sweep = self.listing.walk()
        return self._sweep

    def _end_sweep(self) -> None:
        self._sweep, self.sweeps_done = None, self.sweeps_begun

    def _advance_sweep(self, count: int) -> None:
        for path in islice(self._sweep or self._begin_sweep(), count):
            self.listing.check(path, relist=True)
            count -= 1
        if count:
            self._end_sweep()

    def _note_recent(self, changes: dict[str, Change]) -> None:
        """Remember the latest changes for the polls, and watch their folders."""
        listing = self.listing
        present = (path for path, change in changes.items() if not change.is_gone)
        latest = nlargest(_MAX_PREFERRED, present, key=lambda path: changes[path].ctime)
        for path in reversed(latest):
            if path in listing.links:
                table = self._links
            else:
                table = self._new if changes[path].is_new or listing.is_folder(path) else self._rewritten
            put_newest(table, path, None, _MAX_RECENT)
        for path in reversed(_with_parents(latest)):
            listing.prefer(path)
        recent = _with_parents([*self._new, *self._rewritten, *self._links])
        self._recent = [path for path in recent if listing.is_folder(path) or listing.has_file(path)]
        self._polled = [path for path in self._recent if not listing.has_events(path)]

    # --- what the entries learn -------------------------------------------------------------------

    def _withhold(self, path: str, change: Change) -> bool:
        """Keep a deletion back if it may be a rename; return whether it was.

        A job moves its database to `done/`, a folder without events. The entry recognises the rename only if
        it learns of both names at once. Otherwise the games would count twice.
        """
        self._missing.pop(path, None)
        is_informed = self.listing.has_all_events and self.sweeps_done >= self._hurried
        if (
            not change.is_gone
            or is_informed
            or subject_of(path) != path
            or self.listing.has_inode(change.inode)
        ):
            return False
        self._missing[path] = change.inode, self._hurry()
        return True

    def _release_missing(self) -> None:
        released = [
            path
            for path, (inode, sweep) in self._missing.items()
            if self.sweeps_done >= sweep or self.listing.has_inode(inode)
        ]
        for path in released:
            del self._missing[path]
        self._announce(released)

    def _announce(self, paths: list[str]) -> None:
        names = dict.fromkeys([*paths, *map(subject_of, paths)])
        for subscription in self.subscriptions:
            subscription.paths.update(names)


def _with_parents(paths: Iterable[str]) -> list[str]:
    """Return these paths and the folders above them, each once."""
    found = {"": None}
    for path in paths:
        above = path
        while above not in found:
            found[above] = None
            above = parent_of(above)
    return list(found)
