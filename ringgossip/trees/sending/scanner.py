"""Compare a mirrored folder with what is known of it, one subfolder at a time. Methods block.

Nothing is kept in memory for an unchanged file, and no pattern is tried on it: it costs one `lstat`, and one
row of the ledger. Events say which paths to check. A *sweep* checks all, for the writes that have no event.
"""

import os
import stat
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from ringgossip._base.progress import advanced
from ringgossip.config import ShareFolder
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.storage.files.openers import is_local
from ringgossip.storage.files.sqlite_files import JOURNALS
from ringgossip.trees.ledgers import MirrorLedger
from ringgossip.trees.rules.changes import (
    EMPTY_FOLDER,
    FILLED_FOLDER,
    GONE,
    OF_FILE,
    OF_LINK,
    UNREADABLE,
    Changes,
    pack_state,
)
from ringgossip.trees.rules.format import is_valid_path

_SLICE: Final = 10_000  # paths, after which events get their turn
_OF_FOLDER: Final = (EMPTY_FOLDER, FILLED_FOLDER, UNREADABLE)


def state_of(found: os.stat_result) -> bytes:
    """Return the state of anything but a folder. A socket or a device counts as absent."""
    if stat.S_ISREG(found.st_mode):
        return pack_state(OF_FILE, found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino)
    if stat.S_ISLNK(found.st_mode):
        return pack_state(OF_LINK, found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_ino)
    return GONE


def _state_by(read: Callable[..., os.stat_result]) -> bytes:
    try:
        return state_of(read(follow_symlinks=False))
    except FileNotFoundError, NotADirectoryError:
        return GONE
    except OSError, struct.error:  # The second is for a time after the year 2262.
        return UNREADABLE


def _join(folder: str, name: str) -> str:
    return f"{folder}/{name}" if folder else name


class FolderScanner:
    """Finds the changed paths that a mirror selects. Always call it in the same thread."""

    def __init__(
        self, share: ShareFolder, ledger: MirrorLedger, changes: Changes, events: FolderEvents
    ) -> None:
        self.top = share.folder  # with symlinks resolved
        self.has_kept_a_file = False  # whether any file was found as the ledger has it
        self.has_all_events = False
        self._folder = share.folder
        self._selection = selection_of(share)
        self._ledger = ledger
        self._changes = changes
        self._events = events
        self._urgent: dict[str, None] = {}  # folders that an event has named, and those below them
        self._sweep: dict[str, None] = {}
        self._sweep_has_events = True
        self._is_local: dict[int, bool] = {}  # by device
        self._found: dict[str, bytes] = {}

    @property
    def is_sweeping(self) -> bool:
        return bool(self._sweep)

    @property
    def has_new_folders(self) -> bool:
        """Whether changes are known to be still unseen."""
        return bool(self._urgent)

    def step(self, paths: Iterable[str], *, begins_sweep: bool) -> dict[str, bytes]:
        """Check these paths and some folders; return the new states.

        Raises `OSError` or `RuntimeError` if the folder itself cannot be read. That deletes nothing.
        """
        self._found = {}
        if begins_sweep:
            self._sweep = {"": None}
            self._sweep_has_events = True
        try:
            self.top = self._folder.resolve(strict=True)
            self._check_all(paths)
            count = 0
            while count < _SLICE and (queue := self._urgent or self._sweep):
                count += self._list(queue.popitem()[0], queue)
        except BaseException:
            self._sweep = {}
            self._urgent = {}
            raise
        if not self._sweep:
            self.has_all_events = self._sweep_has_events
        return self._found

    def has_a_file(self) -> bool:
        """Return whether the folder has any file that the mirror selects."""
        for above, folders, files in self.top.walk():
            below = "/".join(above.relative_to(self.top).parts)
            paths = (_join(below, name) for name in files)
            if any(self._selection.selects(path) and not (self.top / path).is_symlink() for path in paths):
                return True
            folders[:] = [name for name in folders if not self._selection.ignores(_join(below, name))]
        return False

    # --- paths that events have named -------------------------------------------------------------

    def _check_all(self, paths: Iterable[str]) -> None:
        parents: dict[str, bool] = {}  # whether each is a real folder that the mirror enters
        for path in paths:
            advanced()
            parent = path.rpartition("/")[0]
            if parent not in parents:
                parents[parent] = self._is_entered(parent)
            if not path:
                self._urgent[path] = None
            elif parents[parent]:
                self._check(path)
        for parent, is_entered in parents.items():
            if is_entered and parent:
                with suppress(OSError), os.scandir(self.top / parent) as entries:
                    self._compare(parent, EMPTY_FOLDER if next(entries, None) is None else FILLED_FOLDER)

    def _is_entered(self, folder: str) -> bool:
        path = str(self.top / folder)
        return not folder or (not self._selection.ignores_any(folder) and os.path.realpath(path) == path)

    def _check(self, path: str) -> None:
        file = self.top / path
        if os.path.isdir(file) and not os.path.islink(file):  # noqa: PTH112, PTH114  These never raise.
            if not self._selection.ignores(path):
                self._urgent[path] = None
        else:
            self._compare(path, _state_by(file.stat))

    def _compare(self, path: str, state: bytes) -> None:
        known = self._changes.state(path)
        if known is None:
            known = self._ledger.state(path) if is_valid_path(path) else GONE
        self._note(path, known, state)

    # --- whole folders ----------------------------------------------------------------------------

    def _known_in(self, folder: str) -> dict[str, bytes]:
        seen = dict(self._changes.states_in(folder))  # First, because states move from there to the ledger.
        return (self._ledger.states_in(folder) if not folder or is_valid_path(folder) else {}) | seen

    def _list(self, folder: str, queue: dict[str, None]) -> int:
        """Compare a folder's entries, and queue its subfolders; return how many entries it has."""
        advanced()
        self._events.watch(self.top, folder)  # First, so that no change is missed.
        try:
            fd = os.open(self.top / folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
            try:
                count = self._compare_entries(folder, fd, queue)
            finally:
                os.close(fd)
        except OSError as error:
            if not folder:
                raise
            if not isinstance(error, FileNotFoundError | NotADirectoryError):  # Its parent shows a deletion.
                self._compare(folder, UNREADABLE)
            return 1
        if folder:
            self._compare(folder, FILLED_FOLDER if count else EMPTY_FOLDER)
        return count + 1

    def _compare_entries(self, folder: str, fd: int, queue: dict[str, None]) -> int:
        device = os.fstat(fd).st_dev
        if device not in self._is_local:
            self._is_local[device] = is_local(fd)
        if not (self._is_local[device] and self._events.is_watched(folder)):
            self._sweep_has_events = self.has_all_events = False
        known = self._known_in(folder)
        count = 0
        with os.scandir(fd) as entries:
            for count, entry in enumerate(entries, 1):
                before = known.pop(entry.name, GONE)
                if entry.is_dir(follow_symlinks=False):
                    if not self._selection.ignores(path := _join(folder, entry.name)):
                        queue[path] = None
                elif (state := _state_by(entry.stat)) != before:
                    self._note(_join(folder, entry.name), before, state)
                elif not self.has_kept_a_file:
                    self.has_kept_a_file = (
                        state != GONE and self._changes.state(_join(folder, entry.name)) is None
                    )
                if not count % _SLICE:
                    advanced()
        for name, before in known.items():
            self._note(_join(folder, name), before, GONE)
        return count

    def _note(self, path: str, before: bytes, state: bytes) -> None:
        """Report a new state. So a changed `match` neither publishes nor deletes what it leaves out."""
        if state == before:
            return
        if before in _OF_FOLDER and state not in _OF_FOLDER:
            self._events.unwatch(path)
            for name, inner in self._known_in(path).items():
                self._note(_join(path, name), inner, GONE)
            state = state if self._selection.matches(path) else GONE
        if self._is_reported(path, before, state):
            self._found[path] = state

    def _is_reported(self, path: str, before: bytes, state: bytes) -> bool:
        if self._selection.ignores_any(path) if state == GONE else self._selection.ignores(path):
            return False
        if state in _OF_FOLDER or before in _OF_FOLDER or self._selection.matches(path):
            return True
        # A journal shows that its database has changed.
        return path.endswith(JOURNALS) and self._selection.matches(path.rpartition("-")[0])
