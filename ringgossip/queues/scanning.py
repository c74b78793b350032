"""Find out what has changed in an outbox: files and their writers, and the folders that have appeared.

An event shows that a folder was renamed in. Without one, as after a restart, the folder is only *found*. It
counts as renamed if its times show that, or if this outbox has had folders renamed in at that depth. Any
other may be one that a program goes on writing to. Its files travel together, but it is never removed.
"""

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.progress import advancing
from ringgossip._base.signature import Signature
from ringgossip.content.order import folders_above
from ringgossip.queues.host import FolderWatch
from ringgossip.queues.rules.finishing import Finishing, Found, NewFolder
from ringgossip.queues.rules.sent import SentItems
from ringgossip.queues.rules.writers import Event, History, Writers
from ringgossip.queues.sources import has_journal, signature_of, writer_of
from ringgossip.storage.files import inotify
from ringgossip.storage.files.sqlite_files import is_journal
from ringgossip.storage.published.finished_files import SAMPLE_BYTES, is_log

_EVENTS: Final = {
    inotify.OPEN: Event.OPENED,
    inotify.MODIFY: Event.WRITTEN,
    inotify.CLOSE_WRITE: Event.CLOSED_BY_WRITER,
    inotify.CLOSE_NOWRITE: Event.CLOSED_BY_READER,
    inotify.MOVED_FROM: Event.MOVED_AWAY,
    inotify.MOVED_TO: Event.MOVED_HERE,
    inotify.DELETE: Event.DELETED,
}
_NEWS: Final = inotify.MODIFY | inotify.CLOSE_WRITE | inotify.MOVED_TO
_SAMPLE_OFFSETS: Final = (0, *(4**power for power in range(3, 14)))
_SAMPLE_LENGTH: Final = 64
# Of a folder that was only found. It may be a backlog, which has to flow also through a small disk.
_MAX_DOUBTFUL_BYTES: Final = 256 << 20


@dataclass(slots=True)
class Scan:
    """What one scan has found."""

    found: dict[str, Found] = field(default_factory=dict)
    settled: list[str] = field(default_factory=list)  # paths with nothing to send
    special: dict[str, Signature] = field(default_factory=dict)  # such as symlinks
    folders: list[NewFolder] = field(default_factory=list)
    moved: dict[str, str] = field(default_factory=dict)  # files of JSON Lines: the old path, and the new


class Scanner:
    """Scans one outbox. The call that `begin` returns blocks, and only reads `finishing` and `items`."""

    def __init__(
        self, top: Path, watch: FolderWatch, finishing: Finishing, items: SentItems, wake: Callable[[], None]
    ) -> None:
        self.writers = Writers()
        self.depths: set[int] = set()  # at which folders were renamed in
        self._top = top
        self._watch = watch
        self._finishing = finishing
        self._items = items
        self._wake = wake
        self._paths: dict[str, None] = {}  # to check at the next scan
        self._new_folders: dict[str, bool] = {}  # since the last scan: whether it was renamed in, or made
        self._folders: dict[str, int | None] = {}  # those that are not new, with their inodes
        watch.listen(sum(_EVENTS), self._on_event)

    def _on_event(self, path: str, mask: int) -> None:
        if mask & inotify.OVERFLOW:
            self.writers.forget_below("")
        elif not mask & inotify.ISDIR:
            if (event := _EVENTS.get(mask)) is not None:
                self.writers.on_event(path, event)
            if mask & _NEWS and self._watch.selects(path):
                self.check(path)
        elif mask & (inotify.CREATE | inotify.MOVED_TO):
            self._new_folders[path] = bool(mask & inotify.MOVED_TO)
            self._wake()
        elif mask & inotify.MOVED_FROM:
            self.writers.forget_below(path)

    def check(self, path: str) -> None:
        """Have the next scan look at a path."""
        self._paths[path] = None
        self._wake()

    def note_sent(self, paths: Iterable[str]) -> None:
        """Note files from before the start. Their folders are not new."""
        for path in paths:
            self._folders |= dict.fromkeys(_folders_of(path))

    def begin(self, now: float) -> Callable[[], Scan]:
        changed_paths = self._watch.begin_scan()
        paths, self._paths = self._paths, {}
        new_folders, self._new_folders = self._new_folders, {}
        paths |= dict.fromkeys(self._finishing.to_check(now))
        renamed = {folder for folder, is_renamed in new_folders.items() if is_renamed}
        if renamed:  # A poll may have seen their files before the event.
            paths |= dict.fromkeys(path for path in self._finishing.unsent() if _outermost(path, renamed))

        def scan() -> Scan:
            self._folders |= dict.fromkeys(new_folders.keys() - renamed)
            result = Scan()
            for path in advancing(dict.fromkeys(changed_paths()) | paths):
                self._examine(path, renamed, result)
            self._group(renamed, result)
            return result

        return scan

    # --- files ------------------------------------------------------------------------------------

    def _examine(self, path: str, renamed: set[str], result: Scan) -> None:
        file = self._top / path
        history = self.writers.of(path)  # before our own opening shows in it
        status = _lstat(file)
        if path in self._folders:
            self._follow_folder(path, status)
        if status is None or stat.S_ISDIR(status.st_mode) or not self._is_selected(path):
            result.settled.append(path)
            return
        if not stat.S_ISREG(status.st_mode):
            result.special[path] = Signature.of(status)
            return
        with_journal = has_journal(file)
        signature = signature_of(file, status, with_journal=with_journal)
        is_in_renamed = bool(renamed and _outermost(path, renamed))
        if self._items.is_known(path, signature):
            result.settled.append(path)
        elif is_in_renamed or not self._finishing.is_known(path, signature):
            self._note_move(path, signature, result)
            is_renamed = history.is_renamed or (is_in_renamed and history == History())
            seems_renamed = history == History() and signature.ctime > signature.mtime
            writer = writer_of(file, history, with_journal=with_journal)
            found = Found(signature, writer, with_journal, is_renamed, seems_renamed)
            result.found[path] = found if is_renamed else _with_content(found, file)

    def _is_selected(self, path: str) -> bool:
        return self._watch.selects(path) and not is_journal(f"{self._top}/{path}")

    def _note_move(self, path: str, signature: Signature, result: Scan) -> None:
        """A program rotates `rollouts.jsonl`, some of whose lines were sent under that name."""
        old = self._items.path_of_lines(signature.inode)
        latest = None if old is None or old == path else self._items.latest(old)
        if old is None or latest is None:
            return
        status = _lstat(self._top / old)
        has_left = status is None or Signature.of(status).inode != signature.inode
        # A deleted file leaves its inode to the next one.
        is_same = signature.size > latest.item.end or signature.mtime == latest.item.modified_ns
        if has_left and is_same:
            result.moved[old] = path

    # --- folders ----------------------------------------------------------------------------------

    def _follow_folder(self, path: str, status: os.stat_result | None) -> None:
        if status is None or self._folders[path] not in (None, status.st_ino):
            del self._folders[path]
        else:
            self._folders[path] = status.st_ino

    def _group(self, renamed: set[str], result: Scan) -> None:
        """Add the folders that are new, each with its files."""
        seen: dict[str, bool] = {}  # the new folders: whether each seems to be renamed in
        folders: dict[str, NewFolder] = {}
        for path in result.found:
            above = _outermost(path, renamed)
            new = [folder for folder in _folders_of(path) if folder not in self._folders]
            for folder in new:
                if folder not in seen:
                    seen[folder] = self._seems_renamed(folder)
            top = above or next(filter(seen.__getitem__, new), new[0] if new else "")
            if top and top not in folders:
                folders[top] = NewFolder(top, bool(above) or seen[top], bool(above), {})
            if top:
                folders[top].files[path] = None
        self._folders |= dict.fromkeys(seen)
        result.folders = [folder for folder in folders.values() if self._travels_together(folder, result)]

    def _travels_together(self, folder: NewFolder, result: Scan) -> bool:
        signatures = [result.found[path].signature for path in folder.files]
        if folder.is_certain:
            self.depths.add(folder.path.count("/"))
        elif (status := _lstat(self._top / folder.path)) is not None:
            # No file has changed since a rename. In a folder that a program has made, the last one has.
            folder.is_renamed &= status.st_ctime_ns >= max(signature.ctime for signature in signatures)
        return folder.is_renamed or sum(signature.size for signature in signatures) <= _MAX_DOUBTFUL_BYTES

    def _seems_renamed(self, folder: str) -> bool:
        """A rename in the same tick as the last write leaves no trace in the times."""
        status = _lstat(self._top / folder)
        has_trace = status is not None and status.st_ctime_ns > status.st_mtime_ns
        return has_trace or folder.count("/") in self.depths


def _folders_of(path: str) -> list[str]:
    return [folder[:-1] for folder in folders_above(path)] if "/" in path else []


def _outermost(path: str, folders: set[str]) -> str:
    return next((folder for folder in _folders_of(path) if folder in folders), "")


def _lstat(path: Path) -> os.stat_result | None:
    try:
        return path.lstat()
    except FileNotFoundError, NotADirectoryError:
        return None


def _with_content(found: Found, file: Path) -> Found:
    """Add what tells text from other data, and a file that is rewritten from one that grows."""
    size = found.signature.size
    with suppress(OSError), open_fd(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
        head = os.pread(fd, SAMPLE_BYTES, 0)
        tail = os.pread(fd, SAMPLE_BYTES, max(0, size - SAMPLE_BYTES))
        samples = tuple(os.pread(fd, _SAMPLE_LENGTH, offset) for offset in _SAMPLE_OFFSETS if offset < size)
        return found._replace(
            has_whole_lines=tail.endswith(b"\n") and is_log("", head, tail), samples=samples
        )
    return found
