"""Find out from events whether a file was written between the last scan that found it and its removal.

A peer with 1,024 descriptors cannot hold the files of 600 writers. If one of the others is deleted, only an
event shows the difference between a last game and an ordinary clean-up.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from ringgossip.folders.sharing.listing import subject_of
from ringgossip.storage.files import inotify


class Removal(NamedTuple):
    """What events have shown of the file that a scan had found under a name."""

    was_written: bool = False
    was_deleted: bool = False  # or replaced by a rename. The next file may have its inode.


class LastWrites:
    """The events of one `share:` entry of games. It belongs to the event loop."""

    def __init__(self, is_known: Callable[[str], bool]) -> None:
        """`is_known` returns whether a scan has found a file of this name."""
        self._is_known = is_known
        self._scan = 0  # the number of the last scan that began
        self._written: dict[str, int] = {}  # with `_scan` at the last write
        self._removals: dict[str, tuple[Removal, int]] = {}  # likewise

    def on_event(self, path: str, mask: int) -> None:
        """Handle the events of one path, of which only the last may be a removal."""
        name = subject_of(path)
        if mask & inotify.MODIFY:
            self._written[name] = self._scan
        if name != path or not mask & inotify.REMOVED:
            return
        was_written = self._written.pop(name, None) is not None
        if self._is_known(name):
            removal = Removal(was_written, was_deleted=bool(mask & (inotify.DELETE | inotify.MOVED_TO)))
            self._removals.setdefault(name, (removal, self._scan))

    def begin_scan(self) -> None:
        """Note that a scan begins, which covers all earlier events of the names that it examines."""
        self._scan += 1

    def removal_of(self, name: str) -> Removal:
        """Return what has happened to a name's file. It has no event if it left with its folder."""
        if name in self._removals:
            return self._removals[name][0]
        return Removal(was_written=name in self._written)

    def end_scan(self, examined: Iterable[str]) -> None:
        """Forget the events that the scan has covered."""
        for name in examined:
            if self._written.get(name, self._scan) < self._scan:
                del self._written[name]
            if name in self._removals and self._removals[name][1] < self._scan:
                del self._removals[name]
