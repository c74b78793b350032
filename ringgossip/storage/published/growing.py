"""Read a growing file for its publication: JSON Lines, or a file of the kind `files`."""

import io
import os
import time
from pathlib import Path
from typing import Any

from ringgossip._base.text import quoted
from ringgossip.content.kinds import Inspection
from ringgossip.content.kinds.formats import judge
from ringgossip.folders.sharing.reading import Evidence, PassNotDue, Reading, TruncatedSave, Unfinished
from ringgossip.kinds import Kind
from ringgossip.storage.files.disk import Signature, read_bytes
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.published.opening import open_source
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead
from ringgossip.storage.published.source_rows import SourceRows, to_store
from ringgossip.storage.published.unsigned import Unsigned
from ringgossip.storage.snapshots.jsonl import GrowingSource, JsonlSource, Previous
from ringgossip.storage.snapshots.snapshot_store import LiveDatabases


class GrowingReader:
    """Takes snapshots of files that their writers append to. Thread-safe."""

    def __init__(
        self, *, holdings: Holdings, live: LiveDatabases, rows: SourceRows, unsigned: Unsigned
    ) -> None:
        self._holdings = holdings
        self._live = live
        self._rows = rows
        self._unsigned = unsigned

    def read(
        self,
        rules: Kind,
        path: Path,
        name: str,
        progress: ProgressCallback | None,
        inside: Path | None,
        recycle: bool,
        reading: Reading,
    ) -> SourceRead:
        """Take a snapshot, unless the file has no new line."""
        if not reading.may_pass:
            raise PassNotDue(f"{path} has no WAL to follow")
        before = self._rows.last(rules, path)
        root = None if before is None else before.root
        manifest = None if root is None else self._holdings.manifests.get(root)
        previous = None if before is None or manifest is None else Previous(before, manifest)
        fd, found = open_source(Path(reading.moved_to or path), inside)
        try:
            evidence = Evidence.TIMES if has_writer(path) else Evidence.HASHES
            reader = GrowingSource if rules.appends else JsonlSource
            source = reader(path, fd=fd, found=found, chunk_size=rules.chunk_size, last=previous, how=reading)
            # An unchanged file has passed before, or the user has sent it with `publish`.
            if reading.whole_only and not source.has_no_new_line:
                had_content = manifest is not None and manifest.size > 0
                _refuse_if_truncated(rules, path, name, fd, found, reading, had_content)
            evidence = Evidence.SAMPLES if source.is_sampled else evidence
            state = to_store(found, evidence)
            stored = (
                self._unsigned.find_and_reserve(before.root, path, None)
                if before and source.has_no_new_line
                else None
            )
            if before and stored:
                if state != before.signature:
                    self._rows.remember(rules, path, state, stored, Inspection(before.facts))
                return SourceRead(stored, before, evidence, known=True)
            if progress is not None:
                progress("snapshot", 0, source.size)
            snapshot = self._live.take(
                (rules.name, name),
                None if reading.moved_to else path,
                source.snapshot,
                source.size,
                rules.chunk_size,
                root,
                lambda: None,
                recycle,
            )
        finally:
            os.close(fd)
        stored = self._unsigned.keep_snapshot(snapshot, path, root, progress)
        row = self._rows.remember(rules, path, state, stored, Inspection(source.facts(stored.root)))
        taken = snapshot.taken
        return SourceRead(stored, row, evidence, seconds=taken.seconds, cost=taken.cost, full_pass=True)


def _refuse_if_truncated(
    rules: Kind, path: Path, name: str, fd: int, found: Signature, how: Reading, had_content: bool
) -> None:
    """Judge the very bytes that the snapshot will have, although the file may grow meanwhile."""
    started = time.monotonic()
    file = io.BufferedReader(_Prefix(fd, found.size))
    flaw = judge(file, found.size, path.name, replaces_content=had_content).flaw
    if not flaw:
        return
    if how.finished != (found.size, found.mtime):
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
