"""Snapshot a growing file, such as JSON Lines or a log, at the cost of the appended bytes.

The previous version's manifest supplies the hashes of the chunks that were already there. They are trusted
if the file has the same inode, has grown, and a sample of those chunks is unchanged. Otherwise the whole file
is read, as it also is for the first change in each hour, which finds an edit that the sample missed. Every
chunk that is copied is hashed, so a snapshot always matches its manifest.
"""

import os
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip.content.chunks import HASH_BYTES, chunk_count, hash_bytes
from ringgossip.content.kinds.jsonl import (
    SKIPPED_BYTES,
    count_games,
    find_start,
    is_whole_value,
    why_not_lines,
)
from ringgossip.content.manifest import Manifest, changed_chunks
from ringgossip.content.record import FILE_EPOCH, JSONL_EPOCH
from ringgossip.errors import ArtifactRefused, SnapshotPostponed
from ringgossip.live.snapshots.delta_writer import MAX_SHARE
from ringgossip.live.snapshots.helper import SnapshotTaken
from ringgossip.storage.files.dense import prepare_target
from ringgossip.storage.files.disk import AnyFile, NoRoom, Signature, bypass_cache, read_bytes, write_at
from ringgossip.storage.index.tables import SourceRow
from ringgossip.storage.published.reading import Reading, Unfinished

_SAMPLE: Final = 8  # chunks, evenly spread
_ARCHIVES: Final = (b"PK\3\4", b"PAR1")  # Zip and Parquet files cannot be read without their ends.
_READ_ALL_NS: Final = 3600 * 10**9
_MAX_PARSED: Final = 32 << 20  # A longer last line is complete only with its newline.


@dataclass(frozen=True, slots=True)
class Previous:
    """The last snapshot of the same path."""

    row: SourceRow
    manifest: Manifest


class _Rewritten(Exception):
    """A chunk whose hash was trusted has other bytes."""


class GrowingSource:
    """An open file, up to the size that it had when it was opened. Blocks.

    Methods raise `OSError`, `ArtifactRefused` if the file cannot be published as it is, and
    `SnapshotPostponed` if it is truncated or rewritten while it is read.
    """

    _EPOCH = FILE_EPOCH

    def __init__(
        self, path: Path, *, fd: int, found: Signature, chunk_size: int, last: Previous | None, how: Reading
    ) -> None:
        self._started = time.monotonic()
        self._path = path
        self._fd = fd
        self._chunk_size = chunk_size
        usable = last and last.manifest.chunk_size == chunk_size and last.row.facts.get(self._EPOCH)
        self._previous = last if usable else None
        self._signature = found
        self._syncs = not how.in_batch
        self._start = self._find_start()  # All other offsets count from here.
        bypass_cache(fd)
        self.size = self._end()
        self._appended = self.is_sampled = False
        self.has_no_new_line = False  # Nothing, or only an unfinished line, was written since `last`.
        continues = last is None if self._previous is None else self._compare(self._previous, how.thorough)
        may_be_torn = how.guarded and how.finished != (found.size, found.mtime)
        if may_be_torn and (not continues or read_bytes(fd, 4, 0) in _ARCHIVES):
            raise Unfinished(f"{path} is being saved")
        self._extends = False  # whether the snapshot begins with all bytes of the previous one

    def _read(self, offset: int, length: int) -> bytes:
        data = read_bytes(self._fd, length, self._start + offset)
        if len(data) < length:
            raise SnapshotPostponed(f"{self._path} was truncated while it was read")
        return data

    def _chunk(self, index: int, size: int | None = None) -> bytes:
        """Return a chunk of the file's first `size` bytes."""
        offset = index * self._chunk_size
        return self._read(offset, min(self._chunk_size, (size or self.size) - offset))

    def _find_start(self) -> int:
        return 0

    def _end(self) -> int:
        return self._signature.size

    def _begin_count(self, tail: bytes) -> None:
        """Called before the first chunk that is read; `tail` is its part of the previous snapshot."""

    def _count(self, chunk: bytes) -> None:
        """Called with each chunk that is read, in order."""

    def _compare(self, previous: Previous, thorough: bool) -> bool:
        """Decide how much has to be read. Return whether the file seems to begin with the last snapshot."""
        old = previous.manifest
        then = Signature.unpack(previous.row.signature)
        now = self._signature
        is_same = then in (now, now.without_ctime())
        if self.size < old.size:
            return False
        if not is_same and now.size <= then.size:
            return False  # It was written, but not appended to.
        if thorough:
            count = old.chunk_count
        elif then == now:
            count = 0
        else:
            count = min(old.chunk_count, _SAMPLE)
        sample = ((old.chunk_count - 1) * step // max(1, count - 1) for step in range(count))
        if any(hash_bytes(self._chunk(index, old.size)) != old.chunk_hash(index) for index in sample):
            return False
        same_hour = now.mtime // _READ_ALL_NS == then.mtime // _READ_ALL_NS
        self._appended = bool(old.size) and now.has_grown_from(then) and (same_hour or thorough)
        keeps_hashes = is_same or self._appended
        self.has_no_new_line = self.size == old.size and keeps_hashes
        self.is_sampled = 0 < count < old.chunk_count and keeps_hashes
        return True

    def facts(self, root: bytes) -> dict[str, str | int]:
        """Return the metadata of the snapshot, which has this root."""
        epoch = "" if self._previous is None else str(self._previous.row.facts[self._EPOCH])
        if not self._extends:
            epoch = hash_bytes(epoch.encode() + root).hex()[:12]
        return {self._EPOCH: epoch}

    def snapshot(
        self,
        target: Path,
        *,
        base: bytes,
        there: bytes,
        room: int | None = None,
        overlay: bool = False,
        dense: bool = False,
        **_: object,
    ) -> SnapshotTaken:
        """Write the snapshot and sync it; the arguments are those of `SnapshotHelper.snapshot`."""
        if overlay and self._start:  # An overlay reads the user's file at the offsets of the version.
            return self.snapshot(target, base=b"", there=b"", room=None if room is None else 0)
        count = chunk_count(self.size, self._chunk_size)
        shared = self._chunks_to_share(base)
        if base and not shared:
            base = there = b""  # A recycled delta file lacks the chunks of its base.
        if not overlay and room is not None and self.size - shared * self._chunk_size > room:
            raise NoRoom(f"no room for a snapshot of {self._path}")
        with open_fd(target, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o666) as fd:
            is_dense = dense and (overlay or bool(base))
            output = prepare_target(
                fd, self.size, self._chunk_size, is_dense=is_dense, keeps_chunks=bool(there)
            )
            # Appending overwrites nothing, so an overlay needs no chunk of its own.
            copy = partial(self._copy, None if overlay else output, base)
            try:
                hashes = copy(there)
            except _Rewritten:
                self._appended = False
                hashes = copy(b"")
            if self._syncs:
                sync_file(fd)
        for index in {0, count - 1} if count else ():
            if not hashes.startswith(hash_bytes(self._chunk(index)), index * HASH_BYTES):
                raise SnapshotPostponed(f"{self._path} was rewritten while it was read")
        seconds = time.monotonic() - self._started
        return SnapshotTaken(
            size=self.size,
            hashes=hashes,
            seconds=seconds,
            cost=seconds,
            source_signature=self._signature.pack(),
            only_changes=bool(base),
            overlay=() if overlay else None,
            is_synced=self._syncs,
        )

    def _chunks_to_share(self, base: bytes) -> int:
        """Return how many chunks a delta is likely to find in `base`; 0 if a full file is better."""
        if not base or not self.size or self._previous is None:
            return 0
        previous = self._previous.manifest
        shared = previous.chunk_count - len(changed_chunks(previous.hashes, base))
        if shared < (1 - MAX_SHARE) * chunk_count(self.size, self._chunk_size):
            return 0
        if not base.startswith(hash_bytes(self._chunk(0))):
            return 0  # The file was recreated.
        return shared

    def _copy_trusted(self, fd: AnyFile, trusted: bytes, base: bytes, there: bytes) -> None:
        """Of the chunks with the hashes `trusted`, write those that neither `base` nor `there` has."""
        for index in sorted({*changed_chunks(trusted, base)} & {*changed_chunks(trusted, there)}):
            chunk = self._chunk(index)
            if not trusted.startswith(hash_bytes(chunk), index * HASH_BYTES):
                raise _Rewritten
            write_at(fd, memoryview(chunk), index * self._chunk_size)

    def _copy(self, fd: AnyFile | None, base: bytes, there: bytes) -> bytes:
        """Write the chunks that neither `base` nor `there` has, and return all hashes."""
        step = self._chunk_size
        old = None if self._previous is None else self._previous.manifest
        # The appended bytes begin in or after the last old chunk.
        trusted = old.hashes[:-HASH_BYTES] if old is not None and self._appended else b""
        if fd is not None:
            self._copy_trusted(fd, trusted, base, there)
        hashes = bytearray(trusted)
        self._extends = old is not None and not old.size
        self._begin_count(b"")
        for index in range(len(trusted) // HASH_BYTES, chunk_count(self.size, step)):
            chunk = self._chunk(index)
            if old is not None and index == old.chunk_count - 1:
                tail = chunk[: old.size - index * step]
                self._extends = hashes + hash_bytes(tail) == old.hashes
                if self._appended:
                    if not self._extends:
                        raise _Rewritten
                    self._begin_count(tail)
            hash_ = hash_bytes(chunk)
            at = index * HASH_BYTES
            if fd is not None and not base.startswith(hash_, at) and not there.startswith(hash_, at):
                write_at(fd, memoryview(chunk), index * step)
            hashes += hash_
            self._count(chunk)
        return bytes(hashes)


class JsonlSource(GrowingSource):
    """An open JSON Lines file, up to the last line that was complete when it was opened."""

    _EPOCH = JSONL_EPOCH

    def _find_start(self) -> int:
        return find_start(self._fd)

    def _end(self) -> int:
        size = end = max(0, self._signature.size - self._start)
        first = self._read(0, min(self._chunk_size, size))
        if first.strip() and (problem := why_not_lines(first)):
            raise ArtifactRefused(f"{self._path} {problem}")
        while end:
            start = max(0, end - self._chunk_size)
            found = self._read(start, end - start).rfind(b"\n") + 1
            end = start + found
            if found:
                break
        if size - end <= _MAX_PARSED and is_whole_value(self._read(end, size - end)):
            end = size
        if not first[:end].strip():
            cause = ": its lines end with CR, and JSON Lines needs LF" if b"\r" in first.strip() else ""
            raise ArtifactRefused(f"{self._path} has no complete line yet{cause}")
        return end

    def _begin_count(self, tail: bytes) -> None:
        # A tail of only spaces continues the game that began in an earlier chunk.
        self._games = 0
        self._in_game = bool(tail) and not tail.strip() and b"\n" not in tail
        if tail and self._previous is not None:
            self._games = (
                int(self._previous.row.facts["games_total"] or 0) - count_games(tail, self._in_game)[0]
            )

    def _count(self, chunk: bytes) -> None:
        games, self._in_game = count_games(chunk, self._in_game)
        self._games += games

    def facts(self, root: bytes) -> dict[str, str | int]:
        """Return the metadata of the snapshot, which has this root."""
        skipped = {SKIPPED_BYTES: self._start} if self._start else {}
        return {"games_total": self._games, **skipped, **super().facts(root)}
