"""The last known state of the files and folders below a shared folder.

The listing changes only by `check`, which compares one path with the disk. So a file counts as deleted only
when its folder has been asked for it. `tree.py` decides which paths to check, and when.
"""

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from ringgossip._base import clock
from ringgossip._base.descriptors import open_fd
from ringgossip._base.progress import advanced, advancing
from ringgossip._base.signature import Signature
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.folders.sharing.scanning import leads_out
from ringgossip.folders.sharing.selection import Selection
from ringgossip.storage.files.openers import is_local
from ringgossip.storage.files.sqlite_files import JOURNALS, is_journal, with_journal

MAX_UNMATCHED: Final = 1000


class Change(NamedTuple):
    """What `check` has found at a path."""

    inode: int
    ctime: int = 0
    is_new: bool = False
    is_gone: bool = False


class _ListedFile(NamedTuple):
    inode: int
    state: int  # a hash of its signature
    is_link: bool


@dataclass(slots=True)
class _Folder:
    inode: int
    selections: Sequence[Selection]  # of the entries that do not exclude it
    children: dict[str, _ListedFile | None] = field(default_factory=dict)  # None: a subfolder
    state: int = 0
    # Until the file system's clock has ticked, a new file may leave the folder's times as they are.
    racy_until: float | None = None
    is_empty: bool = False
    error: str = ""  # why it cannot be listed


def parent_of(path: str) -> str:
    return path.rpartition("/")[0]


def subject_of(path: str) -> str:
    """Return the database of a journal; any other path as it is."""
    return path.rpartition("-")[0] if path.endswith(JOURNALS) else path


def _join(folder: str, name: str) -> str:
    return f"{folder}/{name}" if folder else name


class Listed(Protocol):
    """What `Scanner.examine` asks about a folder. `FolderTree` describes these methods."""

    top: Path

    def has_file(self, path: str) -> bool: ...
    def is_link(self, path: str) -> bool: ...
    def is_folder(self, path: str) -> bool: ...
    def is_empty_folder(self, path: str) -> bool: ...
    def error_of(self, path: str) -> str: ...
    def is_open_to(self, selection: Selection, folder: str) -> bool: ...


class FolderTree:
    """The folders, symlinks, selected files and their journals below `top`, which is "". Methods block."""

    def __init__(self, top: Path, selections: Sequence[Selection], events: FolderEvents) -> None:
        self.top = top
        self.changes: dict[str, Change] = {}  # for the owner to take
        self.links: set[str] = set()  # the symlinks that stay within `top`
        self.unmatched: set[str] = set()  # some of the files that no entry selects; they may be gone
        self._selections = selections
        self._events = events
        self._folders: dict[str, _Folder] = {}
        self._by_inode: dict[int, str] = {}  # of files
        self._is_local: dict[int, bool] = {}  # by device
        self._remote: set[str] = set()  # the folders that other machines may change
        self._pending: list[str] = []

    # --- queries ----------------------------------------------------------------------------------

    def has_file(self, path: str) -> bool:
        return self._file(path) is not None

    def is_link(self, path: str) -> bool:
        return (file := self._file(path)) is not None and file.is_link

    def has_inode(self, inode: int) -> bool:
        return inode in self._by_inode

    def is_folder(self, path: str) -> bool:
        return path in self._folders

    def is_empty_folder(self, path: str) -> bool:
        folder = self._folders.get(path)
        return folder is not None and folder.is_empty

    def error_of(self, path: str) -> str:
        """Return why a folder cannot be listed; "" if it can, or is none."""
        folder = self._folders.get(path)
        return "" if folder is None else folder.error

    def is_open_to(self, selection: Selection, folder: str) -> bool:
        """Return whether a folder is listed, and an entry excludes neither it nor one above it."""
        return folder in self._folders and selection in self._folders[folder].selections

    def has_events(self, path: str) -> bool:
        """Return whether events report the usual changes to a file, or in a folder."""
        folder = path if path in self._folders else parent_of(path)
        return self._events.is_watched(folder) and folder not in self._remote and path not in self.links

    @property
    def has_all_events(self) -> bool:
        return self.has_events("") and not self._remote and self._events.watch_count >= len(self._folders)

    def walk(self, top: str = "") -> Iterator[str]:
        """Yield all paths from `top` on, each folder before its children. They may change meanwhile."""
        pending = [top]
        while pending:
            yield (path := pending.pop())
            if (folder := self._folders.get(path)) is not None:
                pending += (_join(path, name) for name in folder.children)

    def _file(self, path: str) -> _ListedFile | None:
        above, _, name = path.rpartition("/")
        folder = self._folders.get(above)
        return None if folder is None else folder.children.get(name)

    # --- updates ----------------------------------------------------------------------------------

    def check(self, path: str, *, relist: bool = False) -> None:
        """Compare a path with the disk, and note the differences in `changes`.

        A folder is listed if its times have changed, after an error, or with `relist`. That finds the
        children which have come, gone or been replaced, at any depth, but not a write to one that stays.
        """
        self._check(path, relist)
        while self._pending:
            self._check(self._pending.pop(), False)

    def poll(self, path: str) -> None:
        """Like `check`, but leave the children of a folder to its events: it may have 100,000."""
        folder = self._folders.get(path)
        # No event reports the end of an I/O error, or of a lack of descriptors.
        if folder and not folder.error and self.has_events(path):
            with suppress(OSError):
                if os.lstat(f"{self.top}/{path}").st_ino == folder.inode:
                    return
        self.check(path)

    def prefer(self, path: str) -> None:
        """Give a folder a watch, because it has changed lately."""
        if path in self._folders and self._events.prefer(self.top, path):
            self._pending += (_join(path, name) for name in self._folders[path].children)
            self.check(path, relist=True)  # Any of them may have changed before the watch began.

    def clear(self) -> None:
        """Note that everything is gone."""
        self._remove("")

    def _check(self, path: str, relist: bool) -> None:
        advanced()
        parent = self._folders.get(parent_of(path)) if path else None
        if path and (parent is None or parent.error):
            return  # A late event, from a folder that is no longer listed.
        try:
            found = os.lstat(f"{self.top}/{path}")
        except FileNotFoundError, NotADirectoryError:
            self._remove(path)
        except OSError as error:
            if path in self._folders:
                self._set_unreadable(path, error)
            elif parent is not None:
                self._check_file(parent, path, None)  # The entries report it.
        else:
            if stat.S_ISDIR(found.st_mode):
                self._check_folder(parent, path, found, relist)
            elif parent is not None:
                self._check_file(parent, path, found)
            else:
                self.clear()

    def _check_file(self, parent: _Folder, path: str, found: os.stat_result | None) -> None:
        if path in self._folders:
            self._remove(path)
        name = path.rpartition("/")[2]
        before = parent.children.get(name)
        is_link = found is not None and stat.S_ISLNK(found.st_mode)
        if before is None and not self._is_wanted(parent, path, whatever_its_name=is_link or found is None):
            return
        signature = Signature(0, 0, 0, 0) if found is None else Signature.of(found)
        target = self._target_of(path) if is_link else ()
        if before is not None and before == self._describe(path, signature, target):
            return
        if before is not None:
            self._forget_file(path, before)
        if is_link and not leads_out(f"{self.top}/{path}", self.top):
            self.links.add(path)
        file = self._describe(path, signature, target)
        if (other := self._by_inode.get(file.inode)) is not None:
            self._pending.append(other)  # It was renamed, or has a hard link.
        self._by_inode[file.inode] = path
        parent.children[name] = file
        self.changes[path] = Change(file.inode, signature.ctime, is_new=before is None)

    def _target_of(self, link: str) -> tuple[int, ...]:
        """Return what identifies a symlink's target, or why it has none."""
        try:
            found = os.stat(f"{self.top}/{link}")  # noqa: PTH116
        except OSError as error:
            return (error.errno or 0,)
        return found.st_dev, found.st_ino, found.st_mode

    def _describe(self, path: str, signature: Signature, target: tuple[int, ...]) -> _ListedFile:
        """Include the state of a symlink's target only if that can be published, unlike a delivery."""
        content = None
        if path in self.links:
            with suppress(OSError):
                content = with_journal(Signature.of((self.top / path).stat()), f"{self.top}/{path}")
        return _ListedFile(signature.inode, hash((signature, target, content)), is_link=bool(target))

    def _is_wanted(self, parent: _Folder, path: str, *, whatever_its_name: bool) -> bool:
        """Return whether to list a new child of `parent`, and note it if it only fits no `match:`."""
        self._set_empty(parent_of(path), parent, is_empty=False)
        is_of_a_database = not whatever_its_name and is_journal(f"{self.top}/{path}")
        subject = subject_of(path) if is_of_a_database else path
        selections = [selection for selection in parent.selections if not selection.ignores(subject)]
        if not selections or whatever_its_name:
            return bool(selections)
        if is_of_a_database and not path.endswith(JOURNALS):
            return False
        is_selected = any(selection.matches(subject) for selection in selections)
        if not is_selected and len(self.unmatched) < MAX_UNMATCHED:
            self.unmatched.add(subject)
        return is_selected

    def _check_folder(self, parent: _Folder | None, path: str, found: os.stat_result, relist: bool) -> None:
        signature = Signature.of(found)
        folder = self._folders.get(path)
        if folder is None or folder.inode != signature.inode:
            self._remove(path)
            folder = self._add_folder(parent, path, found)
            if folder is None:
                return
        now = clock.monotonic()
        if folder.state != hash(signature):
            self.changes[path] = Change(signature.inode, signature.ctime, is_new=not folder.state)
            folder.state = hash(signature)
            folder.racy_until = now + signature.tick / 1e9
        if relist or folder.error or folder.racy_until is not None:
            self._list(path, folder)
        if folder.racy_until is not None and now >= folder.racy_until:
            folder.racy_until = None

    def _add_folder(self, parent: _Folder | None, path: str, found: os.stat_result) -> _Folder | None:
        """List a folder from now on, unless all entries exclude it."""
        selections = self._selections
        if parent is not None:
            self._set_empty(parent_of(path), parent, is_empty=False)
            inside = [selection for selection in parent.selections if not selection.ignores(path)]
            if not inside:
                return None
            selections = parent.selections if inside == parent.selections else inside  # Share the list.
            parent.children[path.rpartition("/")[2]] = None
        if found.st_dev not in self._is_local:
            with (
                suppress(OSError),
                open_fd(self.top / path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC) as fd,
            ):
                self._is_local[found.st_dev] = is_local(fd)
        if not self._is_local.get(found.st_dev):
            self._remote.add(path)
        folder = self._folders[path] = _Folder(Signature.of(found).inode, selections)
        return folder

    def _list(self, path: str, folder: _Folder) -> None:
        """Queue the children that differ from the listing. The watch comes first, so that none is missed."""
        was_unwatched = self._events.watch(self.top, path)
        try:
            entries = {entry.name: entry for entry in advancing(os.scandir(f"{self.top}/{path}"))}
        except FileNotFoundError, NotADirectoryError:
            self._remove(path)
            return
        except OSError as error:
            self._set_unreadable(path, error)
            return
        if folder.error:
            folder.error = ""
            self.changes.setdefault(path, Change(folder.inode))
        self._set_empty(path, folder, is_empty=not entries)
        self._pending += (_join(path, name) for name in folder.children if name not in entries)
        prefix = _join(path, "")
        for name, entry in entries.items():
            child = prefix + name
            known = folder.children.get(name) or self._folders.get(child)
            if known is None:
                differs = self._is_wanted(folder, child, whatever_its_name=not _is_plain_file(entry))
            else:
                differs = was_unwatched or known.inode != entry.inode()
            if differs:
                self._pending.append(child)

    def _set_empty(self, path: str, folder: _Folder, *, is_empty: bool) -> None:
        if folder.is_empty != is_empty:
            folder.is_empty = is_empty
            self.changes.setdefault(path, Change(folder.inode))

    def _set_unreadable(self, path: str, error: OSError) -> None:
        folder = self._folders[path]
        for name in list(folder.children):
            self._remove(_join(path, name))
        if not folder.error:
            self.changes.setdefault(path, Change(folder.inode))
        folder.error = str(error.strerror)

    def _remove(self, top: str) -> None:
        """Forget a path, and all below it."""
        above, _, name = top.rpartition("/")
        parent = self._folders.get(above)
        if parent is not None and parent.children.keys() == {name}:
            self._pending.append(above)  # It may be empty now.
        pending = [(top, None if parent is None else parent.children.pop(name, None))]
        while pending:
            path, file = pending.pop()
            self.unmatched.discard(path)
            if file is not None:
                self._forget_file(path, file)
                self.changes[path] = Change(file.inode, is_gone=True)
            elif (folder := self._folders.pop(path, None)) is not None:
                self._events.unwatch(path)
                self._remote.discard(path)
                self.changes[path] = Change(folder.inode, is_gone=True)
                pending += ((_join(path, name), child) for name, child in folder.children.items())

    def _forget_file(self, path: str, file: _ListedFile) -> None:
        self.links.discard(path)
        if self._by_inode.get(file.inode) == path:
            del self._by_inode[file.inode]


def _is_plain_file(entry: os.DirEntry[str]) -> bool:
    with suppress(OSError):
        return entry.is_file(follow_symlinks=False)
    return False
