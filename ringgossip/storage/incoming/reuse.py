"""Find the chunks of a new version that are already stored locally, and copy them into its partial file.

Other versions of the same artifact are compared by position first, since databases change pages in place. A
user's file that seems to be equal is next, and the remaining chunks are looked up by hash in the whole store.

The kernel copies spans of adjacent chunks, sharing blocks where the file system can, while a second thread
reads them back and hashes them. This verifies the new file itself, whatever happens to the old one. Measured
for 1 GiB: 1.7 CPU seconds on two cores, against 2.6 on one core when copying through our own memory.
"""

import errno
import os
import stat
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial as bound
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from time import monotonic
from typing import Final

from ringgossip._base.bit_set import BitSet, bits_of, full_set, set_of
from ringgossip._base.descriptors import open_fd
from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.errors import StoreError
from ringgossip.storage.files.disk import (
    AnyFile,
    ChunkMissing,
    Handle,
    copy_range,
    prefetch,
    read_at,
    read_bytes,
    store_error,
    write_at,
)
from ringgossip.storage.files.folders import ArrivingFolder
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.partial import Partial
from ringgossip.storage.index import manifests

_PIECE: Final = 1 * 2**20
_REPORT_BYTES: Final = 64 * 2**20
_REPORT_SECONDS: Final = 0.1
_SLICE: Final = 2048  # hashes looked up per index operation
_SAMPLE: Final = 32
_VERSIONS: Final = 4
_LISTING_SECONDS: Final = 10.0  # How long to wait for a folder's listing; only an optimisation.

_Result = tuple[Sequence[int], Sequence[int]]  # (chunks verified and written, chunks that failed)


@dataclass(slots=True)
class Span:
    """Adjacent chunks of the new file and their source: an open file, or another content."""

    first: int
    count: int
    source: Handle[AnyFile] | None  # an open file with the same chunk size
    source_first: int  # index of the span's first chunk in the source
    root: bytes = b""  # without `source`: the content to read from, chunk by chunk
    in_place: bool = False  # The chunks are already in the new file and only need verifying.


class Reuse:
    """The plan for filling one partial file from local data; `copy` executes it."""

    def __init__(
        self,
        holdings: Holdings,
        partial: Partial,
        orphan: Path | None,
        siblings: Sequence[Partial] = (),
        users_files: Iterable[str] = (),
    ) -> None:
        """Build the plan.

        `orphan` is an unindexed file at the replica's path. `siblings` are partial files of other versions;
        they are closed when the copying ends. `users_files` may have the same content.
        """
        self._holdings = holdings
        self._partial = partial
        self._opened: list[Handle[AnyFile] | Partial] = list(siblings)
        self._kernel_copies = True
        # Inode of the unindexed file at the replica's path, while that file may equal the new version.
        self.orphan_inode: int | None = None
        self.spans: list[Span] = []
        self.planned = BitSet(partial.written.length)
        try:
            self._plan(orphan, siblings, users_files)
        except BaseException:
            self.close()
            raise

    def _plan(self, orphan: Path | None, siblings: Sequence[Partial], users_files: Iterable[str]) -> None:
        partial = self._partial
        wanted = list(bits_of(full_set(partial.written.length) ^ partial.have))
        missing = self._by_version(wanted) if wanted else []
        for sibling in siblings if missing else ():
            missing = self._by_sibling(missing, sibling)
        if orphan is not None and missing:
            missing = self._by_orphan(missing, orphan)
        missing = self._by_claim(missing)
        if missing and any(self._by_users_file(missing, path) for path in users_files):
            missing = []
        if partial.is_update:
            self._prefetch(wanted)
        if missing and not partial.manifest.is_tiny:
            self._by_hash(missing)
        for span in self.spans:
            for index in range(span.first, span.first + span.count):
                self.planned.add(index)

    # --- planning -------------------------------------------------------------------------------

    def _prefetch(self, wanted: list[int]) -> None:
        """Start read-ahead of the chunks that an in-place update replaces, and of their delta bases."""
        partial = self._partial
        with partial.handle() as fd:
            prefetch(fd, wanted, partial.record.chunk_size)
        if (base := self._holdings.manifests.cached(partial.base)) is not None:
            self._holdings.reader.prefetch(
                base.root, [at for at in wanted if not partial.began_with(base, at)]
            )

    def _by_version(self, missing: list[int]) -> list[int]:
        """Plan the chunks found at the same position in another version; return those still missing."""
        record, manifest = self._partial.record, self._partial.manifest
        seen = set()
        candidates = [
            *self._holdings.table.versions(record.key)[:_VERSIONS],
            *self._holdings.table.stored_files(record.root),
        ]
        # Every copied chunk is hashed, so the good ones of a damaged file can be used.
        candidates += self._holdings.damage.all_of(record.key).values()
        for stored in candidates:
            if not missing:
                break
            is_partial = stored.own is not None and stored.entry is None
            if stored.root in seen or stored.chunk_size != record.chunk_size or is_partial:
                continue
            seen.add(stored.root)
            other = self._holdings.manifests.get(stored.root)
            if other is None:
                continue
            same, missing = _split(missing, manifest, other)
            if stored.gaps is not None:
                missing = sorted([*missing, *filter(stored.lacks, same)])
                same = list(filter(stored.stores, same))
            handle: Handle[AnyFile] | None
            try:
                if stored.entry is not None:
                    handle = None  # Its chunks are decoded one by one.
                elif stored.kind is StoredFileKind.USER:
                    handle = self._holdings.files.get(stored)
                else:
                    # Our own descriptor stays open if the file turns out to be damaged meanwhile.
                    self._opened.append(handle := stored.open())
            except OSError, StoreError:
                handle = None
            self._add(same, handle, stored.root)
        return missing

    def _by_sibling(self, missing: list[int], sibling: Partial) -> list[int]:
        """Plan chunks from the partial file of another version; return those still missing."""
        same, _ = _split(missing, self._partial.manifest, sibling.manifest)
        there = [index for index in same if index in sibling.written or index in sibling.claimed]
        self._add(there, sibling.handle())
        return sorted(set(missing).difference(there))

    def _by_claim(self, missing: list[int]) -> list[int]:
        """Plan to verify the chunks that an earlier process may have written; return the others."""
        claimed = self._partial.claimed
        for first, count in _spans([index for index in missing if index in claimed]):
            self.spans.append(Span(first, count, None, first, in_place=True))
        return [index for index in missing if index not in claimed]

    def _add(self, indices: list[int], handle: Handle[AnyFile] | None, root: bytes = b"") -> None:
        for first, count in _spans(indices):
            self.spans.append(Span(first, count, handle, first, root))

    def _by_orphan(self, missing: list[int], orphan: Path) -> list[int]:
        """Plan chunks from an unindexed file at the replica's path; return those still missing."""
        try:
            fd = os.open(orphan, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        except OSError:
            return missing
        handle = Handle(fd)
        self._opened.append(handle)
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode):
            return missing
        partial = self._partial
        record = partial.record
        ends = {index: index * record.chunk_size + partial.length(index) for index in missing}
        inside = [index for index in missing if ends[index] <= found.st_size]
        if len(inside) == partial.written.length and found.st_size == record.size:
            self.orphan_inode = found.st_ino
        self._add(inside, handle)
        return [index for index in missing if ends[index] > found.st_size]

    def _by_users_file(self, missing: list[int], path: str) -> bool:
        """Plan all missing chunks from a user's file if it seems to be equal; return whether it does.

        Every save of a model has the same size, so two chunks are compared too. They are not from the
        beginning, because readers change a database's header.
        """
        partial, record = self._partial, self._partial.record
        with suppress(OSError):
            found = os.stat(path)  # noqa: PTH116
            if not stat.S_ISREG(found.st_mode) or found.st_size != record.size:
                return False
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
            self._opened.append(handle := Handle(fd))
            for index in dict.fromkeys((missing[len(missing) // 2], missing[-1])):
                chunk = read_bytes(fd, partial.length(index), index * record.chunk_size)
                if hash_bytes(chunk) != partial.manifest.chunk_hash(index):
                    return False
            self._add(missing, handle)
            return True
        return False

    def _by_hash(self, missing: list[int]) -> None:
        manifest, root = self._partial.manifest, self._partial.record.root
        by_hash: dict[bytes, list[int]] = {}
        for index in missing:
            by_hash.setdefault(manifest.chunk_hash(index), []).append(index)
        hashes = list(by_hash)
        read = self._holdings.index.read
        # A stale read suffices: it misses only queued manifests, such as this download's own.
        if not read(lambda database: manifests.worth_searching(database, hashes), stale=True):
            return
        # An in-place update's own manifest is already indexed and matches every hash, so sample again without
        # it.
        if self._partial.is_update:
            sample = manifests.sample_of(hashes, _SAMPLE)
            if not read(bound(manifests.find_chunks, hashes=sample, but=root), stale=True):
                return
        for start in range(0, len(hashes), _SLICE):
            some = hashes[start : start + _SLICE]
            found = read(bound(manifests.find_chunks, hashes=some, but=root), stale=True)
            for hash_, locations in found.items():
                usable = [location for location in locations if self._files_with(*location)]
                if usable:
                    other, at = max(usable, key=self._is_in_replica)
                    for index in by_hash[hash_]:
                        self._extend(index, other, at)

    def _files_with(self, root: bytes, index: int) -> list[StoredFile]:
        chunk_size = self._partial.manifest.chunk_size
        files = self._holdings.table.stored_files(root)
        fitting = (file for file in files if file.chunk_size == chunk_size and not file.lacks(index))
        return [file for file in fitting if index * chunk_size < file.size]

    def _is_in_replica(self, location: tuple[bytes, int]) -> bool:
        """An earlier version of that replica has most chunks too, but may go while they are copied."""
        return any(file.kind is StoredFileKind.REPLICA for file in self._files_with(*location))

    def _extend(self, index: int, root: bytes, at: int) -> None:
        last = self.spans[-1] if self.spans else None
        if (
            last is not None
            and last.root == root
            and last.source is None
            and last.first + last.count == index
            and last.source_first + last.count == at
        ):
            last.count += 1
        else:
            self.spans.append(Span(index, 1, None, at, root))

    # --- copying ----------------------------------------------------------------------------------

    def copy(self) -> Iterator[tuple[int, int]]:
        """Copy and verify, periodically yielding (copied, failed) bit sets.

        Raises `StoreError` if the file cannot be written.
        """
        done, failed = list[int](), list[int]()
        most = _REPORT_BYTES // self._partial.record.chunk_size
        reported_at = monotonic()
        buffer = memoryview(bytearray(max(_PIECE, self._partial.record.chunk_size)))
        pieces = self._update(buffer) if self._partial.is_update else self._copy_and_verify(buffer)
        with closing(self), closing(pieces):
            for good, bad in pieces:
                if bad:
                    self.orphan_inode = None
                done += good
                failed += bad
                if len(done) >= most or monotonic() - reported_at >= _REPORT_SECONDS:
                    yield set_of(done), set_of(failed)
                    done, failed, reported_at = [], [], monotonic()
            if done or failed:
                yield set_of(done), set_of(failed)

    def _update(self, buffer: memoryview) -> Generator[_Result]:
        """Verify each chunk before writing it; an in-place update reads it into memory anyway."""
        partial = self._partial
        for span in self.spans:
            for step, index in enumerate(range(span.first, span.first + span.count)):
                view = buffer[: partial.length(index)]
                got = self._read(span, span.source_first + step, view)
                if got == len(view) and hash_bytes(view) == partial.manifest.chunk_hash(index):
                    partial.write(index, view)
                    yield (index,), ()
                else:
                    yield (), (index,)

    def _copy_and_verify(self, buffer: memoryview) -> Generator[_Result]:
        """Copy piece by piece, yielding the verification results of earlier pieces."""
        per_piece = len(buffer) // self._partial.record.chunk_size
        with closing(_Verifier(self._partial)) as verifier:
            if self._partial.folder is not None:
                yield from self._find_files(self._partial.folder, verifier, buffer)
            for span in self.spans:
                for start in range(0, span.count, per_piece):
                    count = min(per_piece, span.count - start)
                    if self._partial.has(span.first + start, count):
                        # Already written: the file was reused from an older version of the folder.
                        yield range(span.first + start, span.first + start + count), ()
                        continue
                    self._copy_span(span, start, count, buffer)
                    verifier.submit(span.first + start, count)
                    yield from verifier.verified()
            yield from verifier.rest()

    def _find_files(
        self, folder: ArrivingFolder, verifier: _Verifier, buffer: memoryview
    ) -> Iterator[_Result]:
        """Copy the end of a folder first: without the listing, other chunks would be written twice."""
        end = self._partial.written.length - 2
        for span in self.spans:
            for at in range(max(0, end - span.first), span.count):
                self._copy_span(span, at, 1, buffer)
                verifier.submit(span.first + at, 1)
        yield from verifier.rest()
        folder.known.wait(_LISTING_SECONDS)

    def close(self) -> None:
        for handle in self._opened:
            handle.close()
        self._opened.clear()

    def _copy_span(self, span: Span, start: int, count: int, buffer: memoryview) -> None:
        """Copy chunks of a span into the file, unverified, skipping those downloaded meanwhile."""
        try:
            if not self._fill(span, start, count, buffer):
                for one in range(start, start + count):
                    self._fill(span, one, 1, buffer)
        except OSError as problem:
            raise store_error(problem, f"{self._partial.record.key.text} cannot be written") from None

    def _fill(self, span: Span, start: int, count: int, buffer: memoryview) -> bool:
        partial, first = self._partial, span.first + start
        if span.in_place:
            if not partial.moved:
                # After a failed sync, Linux marks the lost pages as clean, so write them again.
                view = buffer[: partial.span(first, count)]
                got = partial.read_back(first, view)
                return partial.fill(first, count, lambda fd, at, _: write_at(fd, view[:got], at))
            return True
        if span.source is not None and self._kernel_copies:
            try:
                with span.source as source:
                    there = (span.source_first + start) * partial.record.chunk_size
                    return partial.fill(
                        first, count, lambda fd, at, length: copy_range(source, there, length, fd, at)
                    )
            except ChunkMissing:
                pass  # It was closed meanwhile.
            except OSError as problem:
                if problem.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # The kernel copy failed, so use read and write: after EIO for this run only, else from now
                # on.
                self._kernel_copies = problem.errno == errno.EIO
        view = buffer[: partial.span(first, count)]
        got = self._read(span, span.source_first + start, view)
        return partial.fill(first, count, lambda fd, at, _: write_at(fd, view[:got], at))

    def _read(self, span: Span, first: int, view: memoryview) -> int:
        """Read from the span's file, or else from any copy of its content; return the bytes read."""
        chunk_size = self._partial.record.chunk_size
        if span.source is not None:
            try:
                with span.source as fd:
                    return read_at(fd, view, first * chunk_size)
            except OSError, StoreError:
                pass
        if not span.root:
            return 0
        for at in range(0, len(view), chunk_size):
            chunk = view[at : at + chunk_size]
            try:
                self._holdings.reader.read(span.root, first + at // chunk_size, chunk)
            except StoreError:
                # This chunk will fail verification; the following ones may be intact.
                chunk[:] = bytes(len(chunk))
        return len(view)


def twin(path: Path | None, partial: Partial) -> int | None:
    """Return the inode of `path` if it has exactly the content of a complete partial file, else None."""
    if path is None:
        return None
    with suppress(OSError), open_fd(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK) as fd:
        found, record = os.fstat(fd), partial.record
        if not stat.S_ISREG(found.st_mode) or found.st_size != record.size:
            return None
        buffer = memoryview(bytearray(record.chunk_size))
        for index in range(partial.manifest.chunk_count):
            view = buffer[: partial.length(index)]
            got = read_at(fd, view, index * record.chunk_size)
            if got < len(view) or hash_bytes(view) != partial.manifest.chunk_hash(index):
                return None
        return found.st_ino
    return None


class _Verifier:
    """A thread that reads copied chunks back and hashes them, in parallel with the copying.

    If no thread can be started, the caller's thread does the hashing.
    """

    def __init__(self, partial: Partial) -> None:
        self._partial = partial
        self._jobs: SimpleQueue[tuple[int, int] | None] = SimpleQueue()
        self._results: SimpleQueue[_Result | Exception] = SimpleQueue()
        self._pending = 0
        self._closed = False
        self._buffer = memoryview(bytearray(max(_PIECE, partial.record.chunk_size)))
        # A daemon thread, so that a hung disk cannot keep the program from exiting.
        self._thread: Thread | None = Thread(target=self._run, name="ringgossip-prove", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._thread = None

    def submit(self, first: int, count: int) -> None:
        """Queue chunks that are in the file for verification."""
        self._pending += 1
        self._jobs.put((first, count))
        if self._thread is None:
            self._verify_next()

    def verified(self) -> Iterator[_Result]:
        """Yield the results that are ready; re-raises errors from the thread."""
        while not self._results.empty():
            yield self._next()

    def rest(self) -> Iterator[_Result]:
        """Like `verified`, but wait for all results."""
        while self._pending:
            yield self._next()

    def _next(self) -> _Result:
        result = self._results.get()
        self._pending -= 1
        if isinstance(result, Exception):
            raise result
        return result

    def close(self) -> None:
        """Stop the thread, discarding queued jobs."""
        self._closed = True
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while self._verify_next():
            pass

    def _verify_next(self) -> bool:
        """Run one job; return False when closed."""
        job = self._jobs.get()
        if job is None or self._closed:
            return False
        try:
            self._results.put(self._verify(*job, self._buffer))
        except Exception as problem:
            self._results.put(problem)
        return True

    def _verify(self, first: int, count: int, buffer: memoryview) -> _Result:
        partial = self._partial
        view = buffer[: partial.span(first, count)]
        got = partial.read_back(first, view)
        amount, written, bad = 0, list[int](), list[int]()
        for number in range(count):
            at = number * partial.record.chunk_size
            chunk = view[at : at + partial.record.chunk_size]
            if at + len(chunk) <= got and hash_bytes(chunk) == partial.manifest.chunk_hash(first + number):
                written.append(first + number)
                amount += len(chunk)
            else:
                bad.append(first + number)
        partial.note_written(written, amount)
        return written, bad


def _split(missing: list[int], manifest: Manifest, other: Manifest) -> tuple[list[int], list[int]]:
    """Split `missing` into the chunks that `other` has at the same position, and the rest."""
    ours, theirs = manifest.hashes, other.hashes
    same, rest = [], []
    for index in missing:
        at = index * HASH_BYTES
        if ours[at : at + HASH_BYTES] == theirs[at : at + HASH_BYTES]:
            same.append(index)
        else:
            rest.append(index)
    return same, rest


def _spans(indices: list[int]) -> Iterator[tuple[int, int]]:
    """Yield (first, count) for each span of adjacent values in the ascending `indices`."""
    first = count = 0
    for index in indices:
        if count and index == first + count:
            count += 1
            continue
        if count:
            yield first, count
        first, count = index, 1
    if count:
        yield first, count
