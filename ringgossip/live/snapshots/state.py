"""One committed state of a live database, read in place from its main file and its WAL.

The bytes are those of a checkpointed copy after `make_standalone`. Nothing is copied or locked, so a read
costs the same however long the WAL is.

The state holds while the main file is not written, which the caller checks. A reset of the WAL does no harm:
SQLite resets only a WAL that is fully checkpointed, so its pages are then read from the main file.
"""

import os
from pathlib import Path
from typing import Final

from ringgossip.content.kinds.games import HEADER_BYTES
from ringgossip.errors import ArtifactRefused
from ringgossip.live.snapshots.standalone import has_checksum, page_checksum, page_size_of, standalone_start
from ringgossip.live.snapshots.wal import Commits
from ringgossip.storage.files.disk import read_at

_LOCK_PAGE_BYTES: Final = 65536  # at most; SQLite never writes the page that holds its locks


class CommittedState:
    """The database at `path`, open as `fd`, after the `commits` of its WAL. Thread-safe.

    Raises `ArtifactRefused` if the two files do not make up a database.
    """

    def __init__(self, path: Path, fd: int, commits: Commits | None) -> None:
        self.path = path
        self.fd = fd
        self._commits = commits
        self._main_size = os.fstat(fd).st_size
        self.page_size = page_size_of(os.pread(fd, HEADER_BYTES, 0))
        if self.page_size.bit_count() != 1 or not 512 <= self.page_size <= self._main_size:
            raise ArtifactRefused(f"{path} is damaged: it has no first page of {self.page_size} bytes")
        size = self._main_size
        if commits is not None:
            size = commits.database_pages * self.page_size
            available = self._main_size + commits.frames * self.page_size + _LOCK_PAGE_BYTES
            if commits.generation.page_size != self.page_size or size > available:
                raise ArtifactRefused(f"{path} is damaged: it is truncated, or has another database's WAL")
        first_page = os.pread(fd, self.page_size, 0)
        self._has_checksums = has_checksum(first_page)
        self._first_page, self.size = standalone_start(self._from_wal(1) or first_page, size)

    def pages_outside_main(self) -> set[int]:
        """Return the pages that may differ in the main file, or are beyond its end."""
        pages = {1, *range(self._main_size // self.page_size + 1, self.size // self.page_size + 1)}
        return pages if self._commits is None else pages.union(self._commits.latest)

    def read_page(self, page: int, length: int) -> bytes:
        """Return at most `length` bytes from the start of a page."""
        length = min(length, self.page_size)
        if replacement := self._replacement(page):
            return replacement[:length]
        return os.pread(self.fd, length, max(0, page - 1) * self.page_size)

    def read_into(self, view: memoryview, offset: int) -> None:
        """Fill `view` with the bytes at `offset`. Pages that were never written are zeros."""
        found = read_at(self.fd, view, offset)
        view[found:] = bytes(len(view) - found)
        end = offset + len(view)
        pages = range(offset // self.page_size + 1, (end - 1) // self.page_size + 2)
        replaced = set() if self._commits is None else self._commits.latest.keys() & pages
        if 1 in pages:
            replaced.add(1)
        for page in replaced:
            start = (page - 1) * self.page_size
            # After a reset this reads the main file again: the checkpoint may have followed the read above.
            part = self.read_page(page, end - start)[max(0, offset - start) :]
            view[max(0, start - offset) :][: len(part)] = part

    def _replacement(self, page: int) -> bytes | None:
        return self._first_page if page == 1 else self._from_wal(page)

    def _from_wal(self, page: int) -> bytes | None:
        data = None if self._commits is None else self._commits.read_page(page)
        if data is not None and self._has_checksums:
            return data[:-8] + page_checksum(data)  # The checksum VFS does this in a checkpoint.
        return data
