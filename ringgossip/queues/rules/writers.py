"""Tell from the order of events whether a program has a file open, where no lease says so.

A peer in a container gets no lease on another user's file, and none on ZFS or a network volume. It still
sees that a program opens, writes, closes or renames the file.
"""

from enum import Enum, auto
from typing import NamedTuple


class Writer(Enum):
    """What is known of the programs that may write to a file."""

    NONE = auto()
    CERTAIN = auto()  # by a lease or a lock
    LIKELY = auto()  # An event has shown an opening or a write, and none its end.
    UNKNOWN = auto()


class Event(Enum):
    OPENED = auto()
    WRITTEN = auto()
    CLOSED_BY_WRITER = auto()
    CLOSED_BY_READER = auto()
    MOVED_AWAY = auto()
    MOVED_HERE = auto()
    DELETED = auto()


class History(NamedTuple):
    """What the events of one file add up to."""

    openers: int = 0
    is_written: bool = False  # since the last close or rename
    is_closed: bool = False  # by its writer, or by a rename into place
    is_renamed: bool = False  # into place, and not written since

    @property
    def writer(self) -> Writer:
        """Events do not say whether a file is opened to be written, so one that was closed stays so."""
        if self.is_written or (self.openers and not self.is_closed):
            return Writer.LIKELY
        return Writer.NONE if self.is_closed else Writer.UNKNOWN


class Writers:
    """The histories of the files in one outbox, by path."""

    def __init__(self) -> None:
        self._files: dict[str, History] = {}
        self._moved = History()  # of the file whose rename is half reported

    def of(self, path: str) -> History:
        return self._files.get(path, History())

    def on_event(self, path: str, event: Event) -> None:
        history = self._files.pop(path, History())
        moved, self._moved = self._moved, History()
        fewer = max(0, history.openers - 1)
        match event:
            case Event.OPENED:
                history = history._replace(openers=history.openers + 1)
            case Event.WRITTEN:
                history = History(history.openers, is_written=True)
            case Event.CLOSED_BY_WRITER:
                history = History(fewer, is_closed=True, is_renamed=history.is_renamed)
            case Event.CLOSED_BY_READER:
                history = history._replace(openers=fewer)
            case Event.MOVED_HERE if moved.is_written and moved.openers:
                history = moved
            case Event.MOVED_HERE:
                history = History(moved.openers, is_closed=True, is_renamed=True)
            case Event.MOVED_AWAY:
                self._moved = history
                return
            case Event.DELETED:
                return
        if history != History():
            self._files[path] = history

    def forget_below(self, folder: str) -> None:
        """Note that a folder was moved away, or with "", that events were lost."""
        prefix = f"{folder}/" if folder else ""
        self._files = {path: history for path, history in self._files.items() if not path.startswith(prefix)}
