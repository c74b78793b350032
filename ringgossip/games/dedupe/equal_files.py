"""Find a user's file that has the content of a version, among 200,000, and read as little as possible.

Each file is filed under the best that is known of it. A search refines only the files that could match:

| known | from |
|---|---|
| its size | a scan |
| a hash of its two ends | the first search for a version of that size |
| its root | its publication, or the first search for a version with those ends |

So no delivery has to wait until all old files are published.
"""

import os
from contextlib import suppress
from pathlib import Path
from threading import RLock
from typing import Final, NamedTuple

from ringgossip._base.descriptors import open_fd
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.folders.writing.contents import has_content
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.files.disk import bypass_cache, read_bytes
from ringgossip.storage.files.sqlite_files import HEADER_BYTES, journal_state, journals_of
from ringgossip.storage.index.copy_rows import CopyRows, content_state

_END_BYTES: Final = 1 << 16


class _Ends(NamedTuple):
    size: int
    digest: bytes


_Known = int | _Ends | bytes


class EqualFiles:
    """The user's files in all folders with `dedupe`, by absolute path. Thread-safe."""

    def __init__(self, rows: CopyRows, *, is_embedded: bool) -> None:
        self._is_embedded = is_embedded
        self._rows = rows
        self._known: dict[str, _Known] = {}
        self._paths: dict[_Known, dict[str, None]] = {}
        self._sampled_sizes: set[int] = set()
        self._hashed: dict[str, bytes] = {}  # the states of the files whose roots a search has found
        self._lock = RLock()

    def _file(self, path: str, known: _Known | None) -> bytes | None:
        """File a path under `known`, or under nothing; return the root that it thereby loses."""
        with self._lock:
            self._hashed.pop(path, None)
            before = self._known.pop(path, None)
            if before is not None:
                del self._paths[before][path]
                if not self._paths[before]:
                    del self._paths[before]
            if known is not None:
                self._known[path] = known
                self._paths.setdefault(known, {})[path] = None
        return before if isinstance(before, bytes) and before != known else None

    def _filed_under(self, known: _Known) -> list[str]:
        with self._lock:
            return list(self._paths.get(known, ()))

    def note_size(self, path: str, size: int) -> None:
        """Note a new or changed file. A known root stays until the file is read: it may only be touched."""
        with self._lock:
            if not isinstance(self._known.get(path), bytes):
                self._file(path, size)

    def note_root(self, path: str, root: bytes) -> bytes | None:
        """Note the content of a file whose changes the caller will report; return its earlier root."""
        return self._file(path, root)

    def forget(self, path: str) -> bytes | None:
        """Forget a file; return its root, if that was known."""
        return self._file(path, None)

    def is_unread(self, path: str) -> bool:
        """Return whether a file was found, and its root is unknown."""
        return isinstance(self._known.get(path), int | _Ends)

    def can_compare(self, path: str) -> bool:
        """Return whether we may open a file, and it has all of its content. Blocks.

        Closing a database would drop the locks of a program that embeds this peer, and has it open.
        """
        if self._is_embedded:
            return not any(map(os.path.lexists, journals_of(Path(path))))
        journal = journal_state(path)
        return journal is None or not journal.size

    def needs_polls(self, path: str) -> bool:
        """Return whether no scan reports the changes of a file, so that only `still_has` shows them."""
        return path in self._hashed or not isinstance(self._known.get(path), bytes)

    def still_has(self, path: str, root: bytes) -> bool:
        """Return whether a file is known to have this content. Blocks."""
        state = self._hashed.get(path)
        if self._known.get(path) != root:
            return False
        return Path(path).is_file() if state is None else bool(state) and state == content_state(path)

    def with_root(self, root: bytes) -> str | None:
        """Return a file that is known to have this content, without reading any. Blocks."""
        return next((path for path in self._filed_under(root) if self.still_has(path, root)), None)

    def find(self, record: Record, replica: Path, header: bytes) -> str | None:
        """Return a file that equals a version. Blocks."""
        if (known := self.with_root(record.root)) is not None:
            return known
        for path in filter(self.can_compare, self._filed_under(record.size)):
            self._sample(path, record.size)
        touched = [path for path in self._filed_under(record.root) if path in self._hashed]
        alike = self._filed_under(_ends(replica, record.size)) if record.size in self._sampled_sizes else []
        for path in (*touched, *alike):
            with suppress(OSError):
                if self._compare(path, record, header):
                    return path
        return self.with_root(record.root)  # A publication may have read it meanwhile.

    def _sample(self, path: str, size: int) -> None:
        self._sampled_sizes.add(size)
        try:
            ends = _ends(Path(path), size)
        except OSError:
            ends = None
        with self._lock:
            if self._known.get(path) == size:
                self._file(path, ends)

    def _compare(self, path: str, record: Record, header: bytes) -> bool:
        """Return whether a file equals a version, and remember that, so that a restart hashes nothing."""
        before, state = self._known.get(path), content_state(path)
        original = self._rows.original(path, state) if state else None
        if original is not None:
            is_equal = original.root == record.root
        else:
            is_equal = self.can_compare(path) and has_content(Path(path), Content.of(record, header))
        if is_equal and original is None:
            self._rows.put(path, state, record)
        size = Path(path).stat().st_size
        with self._lock:
            is_ours_to_file = isinstance(before, _Ends) or path in self._hashed
            if is_ours_to_file and self._known.get(path) == before:
                self._file(path, record.root if is_equal else size)
                self._hashed |= {path: state} if is_equal else {}
        return is_equal


def _ends(path: Path, size: int) -> _Ends:
    """Hash both ends of the first `size` bytes, without the header that a database's readers change."""
    length = max(0, min(_END_BYTES, size - HEADER_BYTES))
    with open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC | os.O_NOCTTY) as fd:
        bypass_cache(fd)
        if size < 2 * HEADER_BYTES:  # too small for a database
            return _Ends(size, hash_bytes(read_bytes(fd, size, 0)))
        return _Ends(
            size, hash_bytes(read_bytes(fd, length, HEADER_BYTES) + read_bytes(fd, length, size - length))
        )
