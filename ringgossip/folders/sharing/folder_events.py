"""Report the paths that programs change below a shared folder (inotify(7)).

An event says where to check, and whether a file was written or only touched. Events miss writes through a
mapping, through a hard link in another folder, and by other machines, so their users also poll.
"""

import errno
import os
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

import trio

from ringgossip._base.log import log
from ringgossip.folders.rules.sharing.touches import Touches
from ringgossip.storage.files import inotify

SAVES: Final = inotify.CLOSE_WRITE | inotify.MOVED_TO
CHANGES: Final = (
    SAVES
    | inotify.MODIFY
    | inotify.ATTRIB
    | inotify.MOVED
    | inotify.CREATE
    | inotify.DELETE
    | inotify.MOVE_SELF
)

_READ_INTERVAL: Final = 0.05  # A program that writes all the time must not keep the event loop busy.
_READ_BYTES: Final = 1 << 18
_MAX_PATHS: Final = 1 << 16  # that wait to be taken, for example while a file server hangs
_SHARE_OF_WATCHES: Final = 0.25  # of the user's limit. Editors, systemd and TensorBoard need watches too.
_MIN_WATCHES: Final = 64  # A small folder gets these even if a large one has used up the budget.


class WatchBudget:
    """Limits the watches of all shared folders of one peer."""

    def __init__(self, limit: int | None = None) -> None:
        self._limit = int(_SHARE_OF_WATCHES * inotify.max_user_watches()) if limit is None else limit
        self.users: list[FolderEvents] = []

    def exhausted(self) -> None:
        """Note that the user has no watch left. From now on we reuse ours, and give a tenth of them back."""
        self._limit = min(self._limit, int(0.9 * self._used()))

    def _used(self) -> int:
        return sum(user.watch_count for user in self.users)

    @property
    def is_spent(self) -> bool:
        return self._used() >= self._limit


class Reported(NamedTuple):
    """The paths that events have named. With `has_gaps`, some events were lost."""

    paths: Iterable[str] = ()
    has_gaps: bool = False


class FolderEvents:
    """One inotify instance. Paths are relative to the shared folder, which is "".

    `run` and `take` belong to the event loop. The methods that add and remove watches block, and belong to
    the one thread that scans the folder.
    """

    def __init__(self, mask: int, budget: WatchBudget | None = None) -> None:
        self.listeners: list[Callable[[str, bool], None]] = []  # get a path, and whether it was just saved
        self.mask_listeners: list[Callable[[str, int], None]] = []  # get a path, and inotify's mask
        self._ordered_listeners: list[Callable[[str, int], None]] = []
        self.gaps = 0  # how often events were lost
        self._reported_mask = mask | inotify.IGNORED  # The kernel sends that unasked when a watch ends.
        self._mask = mask
        self._touches: list[Touches] = []
        self._only_for_touches: frozenset[str] = frozenset()  # folders whose events no listener gets
        self._budget = budget or WatchBudget()
        self._budget.users.append(self)
        self._fd: int | None = None
        self._closing = Lock()
        self._descriptors: OrderedDict[str, int] = (
            OrderedDict()
        )  # by folder, the least recently changed first
        self._folders: dict[int, str] = {}
        self._paths: dict[str, None] = {}
        self._has_gaps = False
        self._has_warned = False

    # --- events -----------------------------------------------------------------------------------

    def open(self, top: Path) -> None:
        """Create the instance. If that fails, no folder can be watched."""
        try:
            self._fd = inotify.open_instance()
        except OSError as error:
            self._warn(top, error)

    def add_touches(self, touches: Touches) -> None:
        """Pass writes and new attributes on to `touches`. Call this before any folder is watched."""
        self._touches.append(touches)
        self._mask |= inotify.MODIFY | inotify.ATTRIB

    def listen_in_order(self, mask: int, listener: Callable[[str, int], None]) -> None:
        """Pass each single event to `listener`, also those of `mask`. Call this before the first watch."""
        self._ordered_listeners.append(listener)
        self._mask |= mask

    def close(self) -> None:
        with self._closing:
            if self._fd is not None:
                os.close(self._fd)
            self._fd = None

    async def run(self) -> None:
        """Notify the listeners until cancelled, and then close the instance."""
        try:
            while self._fd is not None:
                await trio.lowlevel.wait_readable(self._fd)
                self.read()
                await trio.sleep(_READ_INTERVAL)
        finally:
            self.close()

    @property
    def has_news(self) -> bool:
        return bool(self._paths)

    def take(self) -> Reported:
        """Return what was reported since the last call."""
        self.read()
        reported = Reported(self._paths, self._has_gaps)
        self.discard()
        return reported

    def discard(self) -> None:
        self._paths, self._has_gaps = {}, False

    def read(self) -> None:
        """Handle the events that the kernel has queued."""
        try:
            data = b"" if self._fd is None else os.read(self._fd, _READ_BYTES)
        except BlockingIOError:
            return
        # The events of a name are merged, up to each removal: the later ones are about another file.
        masks: dict[tuple[int, bytes, int], int] = {}
        removals: Counter[tuple[int, bytes]] = Counter()
        for descriptor, mask, name in inotify.parse_events(data):
            for listener in self._ordered_listeners:
                if (folder := self._folders.get(descriptor)) is not None or mask & inotify.OVERFLOW:
                    listener(f"{folder or ''}/{os.fsdecode(name)}".strip("/"), mask)
            if mask & (inotify.OPEN | inotify.CLOSE_NOWRITE):
                continue
            file = descriptor, name, removals[descriptor, name]
            masks[file] = mask | masks.get(file, 0)
            if mask & inotify.REMOVED:
                removals[descriptor, name] += 1
        for (descriptor, name, _), mask in masks.items():
            if mask & inotify.OVERFLOW or len(self._paths) >= _MAX_PATHS:
                self._on_events_lost()
            elif (folder := self._folders.get(descriptor)) is not None:
                self._on_event(folder, f"{folder}/{os.fsdecode(name)}".strip("/"), mask)

    def _on_events_lost(self) -> None:
        self._has_gaps = True
        self.gaps += 1
        self._report("", is_save=False)
        for touches in self._touches:
            touches.on_events_lost()

    def _on_event(self, folder: str, path: str, mask: int) -> None:
        for touches in self._touches:
            if mask & inotify.MODIFY:  # Not a rename or a new link: those would bring an old model back.
                touches.on_write(path)
            elif mask & inotify.ATTRIB:
                touches.on_new_attributes(path)
        for listener in self.mask_listeners:
            listener(path, mask)
        if mask & self._reported_mask and folder not in self._only_for_touches:
            self._report(path, is_save=bool(mask & SAVES))

    def _report(self, path: str, *, is_save: bool) -> None:
        self._paths[path] = None
        for listener in self.listeners:
            listener(path, is_save)

    # --- watches ----------------------------------------------------------------------------------

    @property
    def watch_count(self) -> int:
        return len(self._descriptors)

    def is_watched(self, folder: str) -> bool:
        return self._fd is not None and folder in self._descriptors

    def watch(self, top: Path, folder: str) -> bool:
        """Watch the folder that has this path now, if the budget allows; return whether its watch is new."""
        before = self._descriptors.get(folder)
        if before is None and self._is_full():
            return False
        try:
            with self._instance() as fd:
                descriptor = inotify.add_watch(fd, f"{top}/{folder}", self._mask)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                self._budget.exhausted()
            self._warn(top, error)
            self.unwatch(folder)
            return False
        if descriptor == before:
            return False
        self.unwatch(folder)
        if descriptor in self._folders:  # The folder was renamed, and has kept its watch.
            del self._descriptors[self._folders[descriptor]]
        self._folders[descriptor] = folder
        self._descriptors[folder] = descriptor
        return True

    def prefer(self, top: Path, folder: str) -> bool:
        """Like `watch`, for a folder that has just changed: it may take the watch of the quietest one."""
        if folder in self._descriptors:
            self._descriptors.move_to_end(folder)
            return False
        while self._is_full():
            self.unwatch(next(iter(self._descriptors)))
        return self.watch(top, folder)

    def watch_only(self, top: Path, reported: list[str], for_touches: Iterable[str] = ()) -> None:
        """Watch these folders as they are now, and no others. Listeners get only the `reported` ones."""
        self._only_for_touches = frozenset(for_touches).difference(reported)
        folders = [*reported, *sorted(self._only_for_touches)]
        for folder in self._descriptors.keys() - set(folders):
            self.unwatch(folder)
        for folder in folders:
            self.watch(top, folder)

    def unwatch(self, folder: str) -> None:
        if (descriptor := self._descriptors.pop(folder, None)) is not None:
            del self._folders[descriptor]
            with suppress(OSError), self._instance() as fd:
                inotify.remove_watch(fd, descriptor)

    def _is_full(self) -> bool:
        return self.watch_count >= _MIN_WATCHES and self._budget.is_spent

    @contextmanager
    def _instance(self) -> Iterator[int]:
        """Yield a duplicate of our descriptor, so that a hung mount does not block `close`."""
        with self._closing:
            if self._fd is None:
                raise OSError(errno.EBADF, "there is no inotify instance")
            fd = os.dup(self._fd)
        try:
            yield fd
        finally:
            os.close(fd)

    def _warn(self, top: Path, error: OSError) -> None:
        """Report a limit once. The scan reports a folder that cannot be read."""
        if error.errno in (errno.EMFILE, errno.ENOSPC) and not self._has_warned:
            self._has_warned = True
            log.warning("some changes in %s are found later, by polling: %s", top, error.strerror)
