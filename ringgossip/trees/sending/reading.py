"""Read the changed paths of a mirror, and write the bytes of new contents into a pack. Methods block.

Each file is read once, and checked in memory. One that is not plain goes singly, where it is held back,
followed or refused with a reason.
"""

import os
import stat
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from io import BytesIO
from itertools import groupby
from pathlib import Path
from typing import BinaryIO, Final

from ringgossip._base.descriptors import open_fd
from ringgossip.config import ShareFolder
from ringgossip.content.kinds.formats import judge
from ringgossip.folders.sharing.file_formats import DATABASES
from ringgossip.folders.sharing.scanning import Findings
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.storage.files.disk import bypass_cache, read_bytes
from ringgossip.storage.files.openers import has_leases, is_fuse, is_open_for_writing
from ringgossip.storage.files.secret_scopes import area_of_share, scope_in
from ringgossip.storage.files.secret_search import search
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES, is_database
from ringgossip.trees.rules.changes import is_link, signature_of, size_of
from ringgossip.trees.rules.format import EXECUTABLE, FILE, LINK, Entry, content_root, is_valid_path
from ringgossip.trees.rules.tree import Tree
from ringgossip.trees.rules.verdicts import content_of
from ringgossip.trees.sending.scanner import state_of

_READ: Final = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY | os.O_NOFOLLOW
_SMALLEST_PAGE: Final = 512  # of a database


class _Single(Exception):
    """The file goes singly."""


class _Changed(Exception):
    """The file is no longer as the scan saw it."""


@dataclass(slots=True)
class Read:
    """The result for some paths. Those that it does not name are unchanged."""

    entries: list[Entry] = field(default_factory=list)
    amended: dict[str, Entry | None] = field(default_factory=dict)  # without new bytes
    singles: list[str] = field(default_factory=list)
    changed: list[str] = field(default_factory=list)
    outdated: list[str] = field(default_factory=list)  # older than their entries, as after a restore


@dataclass(kw_only=True)
class Reader:
    """Reads the files of one version."""

    share: ShareFolder
    top: Path
    tree: Tree  # the version before
    version: int
    published_at: int
    lost_packs: Collection[int]
    logs_left: int  # how many files may still go singly because they were appended to
    was_seen: Callable[[str], bool]  # If not, a file with an older mtime may be from a backup.
    is_gossip_key: Callable[[str], bool]
    is_single_delivery: Callable[[str], bool] | None  # These two take a path, and are set if the folder
    delivered_content: Callable[[str], str] | None  # also gets deliveries.

    def __post_init__(self) -> None:
        self._selection = selection_of(self.share)
        self._area = area_of_share(self.share.kind, "x", self.share.folder / "x")
        self._findings = Findings(share=self.share, top=self.top, is_delivered=None, renamed={}, odd=None)

    def read(self, paths: Iterable[str], states: Mapping[str, bytes], slot: int, pack: BinaryIO) -> Read:
        """Read files and symlinks. Raises `OSError` only if the pack cannot be written."""
        result = Read()
        for folder, group in groupby(paths, lambda path: path.rpartition("/")[0]):
            with ExitStack() as stack:
                try:
                    fd = stack.enter_context(open_fd(self.top / folder, _READ | os.O_DIRECTORY))
                    is_inside = os.path.realpath(self.top / folder) == str(self.top / folder)
                except OSError:
                    is_inside = False
                if not is_inside:
                    result.changed += group
                    continue
                self._has_leases, self._is_fuse = has_leases(fd), is_fuse(fd)
                for path in group:
                    self._read_one(path, states[path], fd, slot, pack, result)
        return result

    def _read_one(
        self, path: str, state: bytes, folder: int, slot: int, pack: BinaryIO, result: Read
    ) -> None:
        before = self.tree.get(path)
        try:
            if not is_valid_path(path) or (self.is_single_delivery and self.is_single_delivery(path)):
                raise _Single
            entry, data = self._link(path, state) if is_link(state) else self._file(path, state, folder)
            if before is not None and before[:3] == entry[:3]:
                if before.pack not in self.lost_packs:
                    if before.is_file and before.modified_ns != entry.modified_ns:
                        result.amended[path] = before._replace(modified_ns=entry.modified_ns)
                    return
                entry = before
            elif self.delivered_content and self.delivered_content(path) == content_of(entry):
                if before is not None:  # Another author's file has replaced ours, which must not come back.
                    result.amended[path] = None
                return
            elif before is not None and entry.modified_ns < before.modified_ns and not self.was_seen(path):
                result.outdated.append(path)
                return
            elif entry.is_file:
                self._require_plain(path, data, before)
        except _Single:
            result.singles.append(path)
        except _Changed:
            result.changed.append(path)
        else:
            result.entries.append(Entry(*entry[:7], slot, pack.tell()) if data else entry)
            pack.write(data)

    def _link(self, path: str, state: bytes) -> tuple[Entry, bytes]:
        """One that leads out, or to a file that readers do not get, is refused or sent as a copy."""
        self._findings.examine(path, is_link=True, has_journal=False)
        target = self._findings.links.pop(path, "")
        if not is_valid_path(target):
            raise _Single
        return Entry(path, LINK, target, 0, signature_of(state).mtime, self.version, self.published_at), b""

    def _file(self, path: str, state: bytes, folder: int) -> tuple[Entry, bytes]:
        name, size = path.rpartition("/")[2], size_of(state)
        if path in self._selection.credentials or name.endswith((*DATABASES, *JOURNAL_SUFFIXES, ".wal")):
            raise _Single
        # Closing a descriptor of a database would drop the locks of a connection in this process.
        if not size % _SMALLEST_PAGE and os.access(f"{name}-wal", os.F_OK, dir_fd=folder):
            raise _Single
        try:
            fd = os.open(name, _READ, dir_fd=folder)
            try:
                data, found = self._contents(fd, size)
            finally:
                os.close(fd)
        except FileNotFoundError:
            raise _Changed from None
        except OSError:
            raise _Single from None
        if state_of(found) != state:
            raise _Changed
        if len(data) != size:
            raise _Single
        kind = EXECUTABLE if found.st_mode & stat.S_IXUSR else FILE
        entry = Entry(
            path, kind, content_root(data), size, found.st_mtime_ns, self.version, self.published_at
        )
        return entry, data

    def _contents(self, fd: int, size: int) -> tuple[bytes, os.stat_result]:
        if self._has_leases and is_open_for_writing(fd):
            raise _Single
        if self._is_fuse:
            bypass_cache(fd)
        return read_bytes(fd, size, 0), os.fstat(fd)

    def _require_plain(self, path: str, data: bytes, before: Entry | None) -> None:
        had_content = before is not None and before.size > 0
        if is_database(memoryview(data)):
            raise _Single
        if judge(BytesIO(data), len(data), path.rpartition("/")[2], replaces_content=had_content).flaw:
            raise _Single

        def read(length: int, offset: int) -> bytes:
            return data[offset : offset + length]

        if search(read, len(data), scope_in(self._area, path), self.is_gossip_key):
            raise _Single
        if before is not None and self.logs_left and _is_appended_to(data, before):
            self.logs_left -= 1
            raise _Single  # Readers that follow a log get it extended in place.


def _is_appended_to(data: bytes, before: Entry) -> bool:
    return 0 < before.size < len(data) and content_root(data[: before.size]) == before.content


def copy_entries(
    entries: Iterable[Entry], packs: Mapping[int, Path], slot: int, pack: BinaryIO
) -> list[Entry]:
    """Copy files from their packs into a new one; return the entries of those that are intact."""
    moved = []
    for old, group in groupby(entries, lambda entry: entry.pack):
        with ExitStack() as stack, suppress(FileNotFoundError):
            fd = stack.enter_context(open_fd(packs[old], _READ))
            for entry in group:
                data = read_bytes(fd, entry.size, entry.offset)
                if content_root(data) == entry.content:
                    moved.append(entry._replace(pack=slot, offset=pack.tell()))
                    pack.write(data)
    return moved
