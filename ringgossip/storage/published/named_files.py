"""Read a file under a name of the user's own, in the way that `finished_files.py` chooses."""

import io
import os
import time
from pathlib import Path
from typing import Any

from ringgossip._base.text import quoted
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds import Inspection
from ringgossip.content.kinds.formats import judge
from ringgossip.content.record import FILE_EPOCH
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import Kind
from ringgossip.storage.files.disk import Handle, Signature, read_bytes
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.sqlite_files import is_database_file, is_open_database
from ringgossip.storage.files.stored_files import StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index.tables import SourceRow
from ringgossip.storage.published.files import FileReader
from ringgossip.storage.published.finished_files import SAMPLE_BYTES, FileFacts, Method, choose_method, is_log
from ringgossip.storage.published.opening import open_source, unreadable
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead
from ringgossip.storage.published.reading import Reading, StillOpen, TruncatedSave, Unfinished
from ringgossip.storage.published.source_rows import SourceRows
from ringgossip.storage.published.unsigned import Unsigned


class NamedFileReader:
    """Reads finished files in place, and refuses unfinished ones. Thread-safe."""

    def __init__(
        self, *, holdings: Holdings, files: FileReader, rows: SourceRows, unsigned: Unsigned
    ) -> None:
        self._holdings = holdings
        self._files = files
        self._rows = rows
        self._unsigned = unsigned

    def read(
        self,
        rules: Kind,
        path: Path,
        name: str,
        progress: ProgressCallback | None,
        inside: Path | None,
        reading: Reading,
    ) -> SourceRead | None:
        """Read a finished file; return None if it needs a snapshot. Raises `Unfinished` if it must wait."""
        is_database = is_database_file(path)
        last = self._rows.last(rules, path)
        if is_database and is_open_database(path):  # Closing it would drop this process's locks on it.
            facts = FileFacts(is_open=True, is_settled=False, is_log=True, has_just_grown=False)
            _choose(path, reading, facts)
            return None
        fd, found = open_source(path, inside)
        handle = Handle(fd)
        try:
            is_open = has_writer(path)  # None if this disk does not show writers
            facts = FileFacts(
                is_open=bool(is_open),
                is_restless=reading.is_restless and is_open is False,
                is_settled=reading.finished == (found.size, found.mtime),
                is_log=is_database or _is_log(path, fd, found.size),
                has_just_grown=not reading.thorough and _has_grown(found, last, is_database=is_database),
            )
            method = _choose(path, reading, facts)
            # An unchanged file has passed before, or the user has sent it with `publish`.
            is_unchanged = last is not None and last.signature in (found.pack(), found.without_ctime().pack())
            if not (is_database or is_unchanged):
                _refuse_if_truncated(rules, path, name, fd, found, facts, self._had_content(last))
            if method is Method.SNAPSHOT:
                handle.close()
                return None
            known = last and self._unsigned.find_and_reserve(last.root, path, found)
            if last and known and known.kind is StoredFileKind.USER:
                handle.close()
                return SourceRead(known, last, known=True)
            try:
                stored, _ = self._files.hash(rules, path, fd, handle, found, progress)
            except ArtifactRefused:  # The kind has no checks, so the file has changed meanwhile.
                raise Unfinished(f"{path} is being saved again") from None
        except OSError as problem:
            handle.close()
            raise unreadable(path, problem) from None
        except BaseException:
            handle.close()
            raise
        epoch = "" if is_database else _epoch_of(stored.root, last)
        row = self._rows.remember(rules, path, found.pack(), stored, Inspection({FILE_EPOCH: epoch}))
        return SourceRead(stored, row)

    def _had_content(self, last: SourceRow | None) -> bool:
        manifest = None if last is None else self._holdings.manifests.get(last.root)
        return manifest is not None and manifest.size > 0


def _choose(path: Path, reading: Reading, facts: FileFacts) -> Method:
    method = choose_method(facts)
    if method is not Method.WAIT:
        return method
    if facts.is_open:
        raise StillOpen(f"a program has {path} open for writing")
    raise Unfinished(f"{path} is being saved")


def _is_log(path: Path, fd: int, size: int) -> bool:
    head = os.pread(fd, SAMPLE_BYTES, 0)
    tail = os.pread(fd, SAMPLE_BYTES, size - SAMPLE_BYTES) if size > SAMPLE_BYTES else b""
    return is_log(path.name, head, tail)


def _has_grown(found: Signature, last: SourceRow | None, *, is_database: bool) -> bool:
    if last is None:
        return False
    if is_database:  # It is changed in place, and the row of a snapshot has no signature to compare.
        return last.signature != found.pack()
    return bool(last.facts.get(FILE_EPOCH)) and found.has_grown_from(Signature.unpack(last.signature))


def _epoch_of(root: bytes, last: SourceRow | None) -> str:
    """Return the last version's epoch for the same bytes, and otherwise a new one, as a snapshot would."""
    earlier = "" if last is None else str(last.facts.get(FILE_EPOCH, ""))
    if earlier and last is not None and last.root == root:
        return earlier
    return hash_bytes(earlier.encode() + root).hex()[:12]


def _refuse_if_truncated(
    rules: Kind, path: Path, name: str, fd: int, found: Signature, facts: FileFacts, had_content: bool
) -> None:
    """Judge the bytes that the file had when it was opened, although it may grow meanwhile."""
    started = time.monotonic()
    file = io.BufferedReader(_Prefix(fd, found.size))
    flaw = judge(file, found.size, path.name, replaces_content=had_content).flaw
    if not flaw:
        return
    if not facts.is_settled:
        unfinished = Unfinished(f"{path} is being saved")
        unfinished.seconds = time.monotonic() - started
        raise unfinished
    command = quoted("ringgossip", "publish", rules.name, str(path), "--name", name)
    raise TruncatedSave(f"{path} {flaw}, and is sent once it is complete; to send it now, run `{command}`")


class _Prefix(io.RawIOBase):
    """The first `size` bytes of an open file, read in the way that `bypass_cache` requires."""

    def __init__(self, fd: int, size: int) -> None:
        self._fd = fd
        self._size = size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def readinto(self, buffer: Any) -> int:
        length = min(len(buffer), self._size - self._position)
        data = read_bytes(self._fd, length, self._position) if length > 0 else b""
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
