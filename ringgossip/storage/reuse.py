"""Find the chunks of a new version that we have already, and copy them into it fast.

First versions of the same artifact are compared by position,
since databases change pages in place. Only what is left is
looked up by hash, wherever in the store it lies. Runs of adjacent chunks are
copied by the kernel, which shares blocks where the file system can, and read
back and hashed by a second thread meanwhile: what is proven is what lies in the
new file, whatever became of the old one. Why: through our memory 1 GiB cost 2.6
CPU seconds and one core at a time, so 1.7 on two (measured).
"""

import errno
import os
import stat
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial as bound
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from time import monotonic
from typing import Final

from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.errors import StoreError
from ringgossip.protocol.download.chunk_picker import bits_of, full_set, set_of
from ringgossip.storage import manifests
from ringgossip.storage.disk import (
    AnyFile,
    ChunkMissing,
    Handle,
    copy_range,
    prefetch,
    read_at,
    trouble,
    write_at,
)
from ringgossip.storage.folders import ArrivingFolder
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.partial import Partial
from ringgossip.storage.places import BitSet, PlaceKind

_PIECE: Final = 1 * 2**20
_TELL_BYTES: Final = 64 * 2**20
_TELL_SECONDS: Final = 0.1
_SLICE: Final = 2048  # hashes looked up in one turn of the index
_SAMPLE: Final = 32
_VERSIONS: Final = 4
_LISTING_SECONDS: Final = 10.0  # A guess; it only saves work.

_Proven = tuple[Sequence[int], Sequence[int]]  # chunks that are right and in place, and those that are not


@dataclass(slots=True)
class Run:
    """Adjacent chunks of the new file, and where they lie: in an open file, or in another content."""

    first: int
    count: int
    source: Handle[AnyFile] | None  # a file whose chunks have the same size...
    source_first: int  # ... and where in it the run begins, in chunks
    root: bytes = b""  # without a file: the content to read from, chunk by chunk
    in_place: bool = False  # they are in the new file already, and only need proof


class Reuse:
    """The plan for one partial file; `copy` carries it out."""

    def __init__(
        self, holdings: Holdings, partial: Partial, orphan: Path | None, siblings: Sequence[Partial] = ()
    ) -> None:
        """Plan; `orphan` is an unknown file where the replica belongs, `siblings` are partial older versions.

        The siblings are closed when the copying ends.
        """
        self._holdings = holdings
        self._partial = partial
        self._opened: list[Handle[AnyFile] | Partial] = list(siblings)
        self._kernel_copies = True
        # The orphan's inode, while it seems to be the whole new version.
        self.orphan_inode: int | None = None
        self.runs: list[Run] = []
        self.planned = BitSet(partial.written.length)
        try:
            self._plan(orphan, siblings)
        except BaseException:
            self.close()
            raise

    def _plan(self, orphan: Path | None, siblings: Sequence[Partial]) -> None:
        partial = self._partial
        wanted = _missing(partial)
        missing = self._by_version(wanted) if wanted else []
        for sibling in siblings if missing else ():
            same, missing = _split(missing, partial.manifest, sibling.manifest)
            there = {index for index in same if index in sibling.written or index in sibling.claimed}
            self._add([index for index in same if index in there], sibling.handle())
            missing = sorted(missing + [index for index in same if index not in there])
        if orphan is not None and missing:
            missing = self._by_orphan(missing, orphan)
        for first, count in _runs([index for index in missing if index in partial.claimed]):
            self.runs.append(Run(first, count, None, first, in_place=True))
        missing = [index for index in missing if index not in partial.claimed]
        if partial.is_update:
            self._prefetch(wanted)
        if missing and not partial.manifest.is_tiny:
            self._by_hash(missing)
        for run in self.runs:
            for index in range(run.first, run.first + run.count):
                self.planned.add(index)

    # --- planning -------------------------------------------------------------------------------

    def _prefetch(self, wanted: list[int]) -> None:
        """Have the disk read the chunks that an update replaces, and what it needs of the version before."""
        partial = self._partial
        with partial.handle() as fd:
            prefetch(fd, wanted, partial.record.chunk_size)
        if (base := self._holdings.manifests.cached(partial.base)) is not None:
            self._holdings.prefetch(base.root, [at for at in wanted if not partial.began_with(base, at)])

    def _by_version(self, missing: list[int]) -> list[int]:
        """Plan chunks that lie at the same position in another version of the artifact."""
        record, manifest = self._partial.record, self._partial.manifest
        seen = set()
        candidates = [*self._holdings.versions(record.key)[:_VERSIONS], *self._holdings.places(record.root)]
        if (damaged := self._holdings.damaged(record.key)) is not None:
            candidates.append(damaged[1])  # Every copied chunk is hashed, so the good ones can be used.
        for place in candidates:
            if not missing:
                break
            if place.root in seen or place.chunk_size != record.chunk_size or place.own is not None:
                continue
            seen.add(place.root)
            other = self._holdings.manifests.get(place.root)
            if other is None:
                continue
            same, missing = _split(missing, manifest, other)
            handle: Handle[AnyFile] | None
            try:
                if place.kind is PlaceKind.USER:
                    handle = self._holdings.files.get(place)
                else:
                    # Our own descriptor stays open if the place turns out to be damaged meanwhile.
                    self._opened.append(handle := place.open())
            except (OSError, StoreError):
                handle = None
            self._add(same, handle, place.root)
        return missing

    def _add(self, indices: list[int], handle: Handle[AnyFile] | None, root: bytes = b"") -> None:
        for first, count in _runs(indices):
            self.runs.append(Run(first, count, handle, first, root))

    def _by_orphan(self, missing: list[int], orphan: Path) -> list[int]:
        """Plan chunks from a file where the replica belongs, of which the index (a new one) knows nothing."""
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

    def _by_hash(self, missing: list[int]) -> None:
        manifest, root = self._partial.manifest, self._partial.record.root
        by_hash: dict[bytes, list[int]] = {}
        for index in missing:
            by_hash.setdefault(manifest.chunk_hash(index), []).append(index)
        hashes = list(by_hash)
        read = self._holdings.index.read
        # Whole contents have long been written; this one's own manifest, which is queued, is of no use.
        if not read(lambda database: manifests.worth_searching(database, hashes), stale=True):
            return
        if self._partial.is_update:  # Its own manifest is written then, and has all of them.
            sample = manifests.sample_of(hashes, _SAMPLE)
            if not read(bound(manifests.find_chunks, hashes=sample, but=root), stale=True):
                return
        for start in range(0, len(hashes), _SLICE):
            some = hashes[start : start + _SLICE]
            found = read(bound(manifests.find_chunks, hashes=some, but=root), stale=True)
            for hash_, places in found.items():
                for other, at in places:
                    if self._is_readable(other, at, manifest.chunk_size):
                        for index in by_hash[hash_]:
                            self._extend(index, other, at)
                        break

    def _is_readable(self, root: bytes, index: int, chunk_size: int) -> bool:
        places = self._holdings.places(root)
        return any(place.chunk_size == chunk_size and index * chunk_size < place.size for place in places)

    def _extend(self, index: int, root: bytes, at: int) -> None:
        last = self.runs[-1] if self.runs else None
        if (
            last is not None
            and last.root == root
            and last.source is None
            and last.first + last.count == index
            and last.source_first + last.count == at
        ):
            last.count += 1
        else:
            self.runs.append(Run(index, 1, None, at, root))

    # --- copying ----------------------------------------------------------------------------------

    def copy(self) -> Iterator[tuple[int, int]]:
        """Copy and verify; yield (copied, failed) sets of chunks as it goes.

        Raises `StoreError` when we cannot write.
        """
        done, failed = list[int](), list[int]()
        most = _TELL_BYTES // self._partial.record.chunk_size
        told = monotonic()
        buffer = memoryview(bytearray(self._piece))
        pieces = self._update(buffer) if self._partial.is_update else self._copy_and_prove(buffer)
        with closing(self), closing(pieces):
            for good, bad in pieces:
                if bad:
                    self.orphan_inode = None
                done += good
                failed += bad
                if len(done) >= most or monotonic() - told >= _TELL_SECONDS:
                    yield set_of(done), set_of(failed)
                    done, failed, told = [], [], monotonic()
            if done or failed:
                yield set_of(done), set_of(failed)

    def _update(self, buffer: memoryview) -> Generator[_Proven, None, None]:
        """Prove each chunk before it is written: it passes our memory anyway, to be compared."""
        partial = self._partial
        for run in self.runs:
            for step, index in enumerate(range(run.first, run.first + run.count)):
                view = buffer[: partial.length(index)]
                got = self._read(run, run.source_first + step, view)
                if got == len(view) and hash_bytes(view) == partial.manifest.chunk_hash(index):
                    partial.write(index, view)
                    yield (index,), ()
                else:
                    yield (), (index,)

    def _copy_and_prove(self, buffer: memoryview) -> Generator[_Proven, None, None]:
        with closing(_Prover(self._partial)) as prover:
            yield from self._pieces(prover, buffer)

    def _find_files(self, folder: ArrivingFolder, prover: "_Prover", buffer: memoryview) -> Iterator[_Proven]:
        """Copy the end of a folder first: the rest would be written twice while its files are not known."""
        end = self._partial.written.length - 2
        for run in self.runs:
            for at in range(max(0, end - run.first), run.count):
                self._bring(run, at, 1, buffer)
                prover.submit(run.first + at, 1)
        yield from prover.rest()
        folder.known.wait(_LISTING_SECONDS)

    @property
    def _piece(self) -> int:
        return max(_PIECE, self._partial.record.chunk_size)

    def _pieces(self, prover: "_Prover", buffer: memoryview) -> Iterator[_Proven]:
        """Copy piece by piece, and yield what was proven of those before."""
        per_piece = self._piece // self._partial.record.chunk_size
        if self._partial.folder is not None:
            yield from self._find_files(self._partial.folder, prover, buffer)
        for run in self.runs:
            for start in range(0, run.count, per_piece):
                count = min(per_piece, run.count - start)
                if self._partial.has(run.first + start, count):
                    # It came with a file that an older version of the folder has too.
                    yield range(run.first + start, run.first + start + count), ()
                    continue
                self._bring(run, start, count, buffer)
                prover.submit(run.first + start, count)
                yield from prover.proven()
        yield from prover.rest()

    def close(self) -> None:
        for handle in self._opened:
            handle.close()
        self._opened.clear()

    def _bring(self, run: Run, start: int, count: int, buffer: memoryview) -> None:
        """Put chunks of a run where they belong, unproven, but for those that came over a link meanwhile."""
        try:
            if not self._fill(run, start, count, buffer):
                for one in range(start, start + count):
                    self._fill(run, one, 1, buffer)
        except OSError as problem:
            raise trouble(problem, f"{self._partial.record.key.text} cannot be written") from None

    def _fill(self, run: Run, start: int, count: int, buffer: memoryview) -> bool:
        partial, first = self._partial, run.first + start
        if run.in_place:
            if not partial.moved:
                # After a sync that failed Linux takes what it lost for written: write it once more.
                view = buffer[: partial.span(first, count)]
                got = partial.read_back(first, view)
                return partial.fill(first, count, lambda fd, at, _: write_at(fd, view[:got], at))
            return True
        if run.source is not None and self._kernel_copies:
            try:
                with run.source as source:
                    there = (run.source_first + start) * partial.record.chunk_size
                    return partial.fill(
                        first, count, lambda fd, at, length: copy_range(source, there, length, fd, at)
                    )
            except ChunkMissing:
                pass  # It was closed meanwhile.
            except OSError as problem:
                if problem.errno in (errno.ENOSPC, errno.EDQUOT):
                    raise
                # Two file systems, one that cannot, or a disk that cannot read: by hand, and see.
                self._kernel_copies = problem.errno == errno.EIO
        view = buffer[: partial.span(first, count)]
        got = self._read(run, run.source_first + start, view)
        return partial.fill(first, count, lambda fd, at, _: write_at(fd, view[:got], at))

    def _read(self, run: Run, first: int, view: memoryview) -> int:
        """Read from the run's file, or from wherever its content can be read; return how many bytes."""
        chunk_size = self._partial.record.chunk_size
        if run.source is not None:
            try:
                with run.source as fd:
                    return read_at(fd, view, first * chunk_size)
            except (OSError, StoreError):
                pass
        if not run.root:
            return 0
        for at in range(0, len(view), chunk_size):
            chunk = view[at : at + chunk_size]
            try:
                self._holdings.read(run.root, first + at // chunk_size, chunk)
            except StoreError:
                # Its hash will tell; the chunks behind it may still be good.
                chunk[:] = bytes(len(chunk))
        return len(view)


def twin(path: Path | None, partial: Partial) -> int | None:
    """Return the inode of a file that has the very bytes of a whole partial file, None if it has others."""
    if path is None:
        return None
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return None
    try:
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
    except OSError:
        return None
    finally:
        os.close(fd)


class _Prover:
    """A thread that reads back what was copied and hashes it, so that both cores work.

    Where no thread can be started, whoever copies does that too.
    """

    def __init__(self, partial: Partial) -> None:
        self._partial = partial
        self._jobs: SimpleQueue[tuple[int, int] | None] = SimpleQueue()
        self._results: SimpleQueue[_Proven | Exception] = SimpleQueue()
        self._under_way = 0
        self._closed = False
        self._buffer = memoryview(bytearray(max(_PIECE, partial.record.chunk_size)))
        # A daemon, as all our threads: a disk that hangs must not keep a program from ending.
        self._thread: Thread | None = Thread(target=self._run, name="ringgossip-prove", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self._thread = None

    def submit(self, first: int, count: int) -> None:
        """Prove chunks that are in the file."""
        self._under_way += 1
        self._jobs.put((first, count))
        if self._thread is None:
            self._prove_next()

    def proven(self) -> Iterator[_Proven]:
        """Yield what is done; raises what went wrong."""
        while not self._results.empty():
            yield self._next()

    def rest(self) -> Iterator[_Proven]:
        """As `proven`, but wait for everything."""
        while self._under_way:
            yield self._next()

    def _next(self) -> _Proven:
        result = self._results.get()
        self._under_way -= 1
        if isinstance(result, Exception):
            raise result
        return result

    def close(self) -> None:
        """Leave out what is not proven yet."""
        self._closed = True
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while self._prove_next():
            pass

    def _prove_next(self) -> bool:
        """Do one job; False when there will be no more."""
        job = self._jobs.get()
        if job is None or self._closed:
            return False
        try:
            self._results.put(self._prove(*job, self._buffer))
        except Exception as problem:
            self._results.put(problem)
        return True

    def _prove(self, first: int, count: int, buffer: memoryview) -> _Proven:
        partial = self._partial
        view = buffer[: partial.span(first, count)]
        got = partial.read_back(first, view)
        amount, written, bad = 0, list[int](), list[int]()
        for place in range(count):
            at = place * partial.record.chunk_size
            chunk = view[at : at + partial.record.chunk_size]
            if at + len(chunk) <= got and hash_bytes(chunk) == partial.manifest.chunk_hash(first + place):
                written.append(first + place)
                amount += len(chunk)
            else:
                bad.append(first + place)
        partial.note_written(written, amount)
        return written, bad


def _missing(partial: Partial) -> list[int]:
    return list(bits_of(full_set(partial.written.length) ^ partial.have))


def _split(missing: list[int], manifest: Manifest, other: Manifest) -> tuple[list[int], list[int]]:
    """Tell which of the missing chunks are the same at the same position, and which are not."""
    ours, theirs = manifest.hashes, other.hashes
    same, rest = [], []
    for index in missing:
        at = index * HASH_BYTES
        if ours[at : at + HASH_BYTES] == theirs[at : at + HASH_BYTES]:
            same.append(index)
        else:
            rest.append(index)
    return same, rest


def _runs(indices: list[int]) -> Iterator[tuple[int, int]]:
    """Yield (first, count) of adjacent indices; `indices` ascend."""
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
