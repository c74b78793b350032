"""Incremental snapshots: read and store only what changed since the previous snapshot.

The new snapshot is a sparse file with the changed chunks at their original offsets. The other chunks are read
from an earlier full snapshot, the base, which is kept as long as it is needed (`storage/holdings/`). A base
is never modified, so a later snapshot cannot corrupt a published one. An older snapshot file that is no
longer needed is updated in the same way: chunks that it is known to contain are neither read nor written.
Where holes cost room, the file is dense instead (`storage/files/dense.py`).

If the WAL shows which pages changed since the last snapshot (`changed_pages.py`), only those are read, and
what the target lacks. Otherwise every chunk is read and hashed, and written only if it differs. Meanwhile the
games are counted in the same committed state (`state.py`, `reader.py`).

A pass over the database need not see one state. If the file was written meanwhile, the next pass reads only
the pages that changed since the previous one began, until a pass is short enough to be undisturbed.
"""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from ringgossip.content.chunks import HASH_BYTES, chunk_count, hash_bytes
from ringgossip.content.kinds.games import Queryable
from ringgossip.content.manifest import changed_chunks
from ringgossip.live.snapshots.counting import ReadPage
from ringgossip.live.snapshots.damage import DamageCheck
from ringgossip.live.snapshots.reader import reading
from ringgossip.live.snapshots.state import CommittedState
from ringgossip.live.snapshots.wal import CommitReader
from ringgossip.storage.files.dense import prepare_target
from ringgossip.storage.files.disk import AnyFile, NoRoom, prefetch, write_at, write_changed
from ringgossip.storage.published.reading import PassNotDue

# Above this fraction of changed chunks, a full snapshot is kept and becomes the next base.
MAX_SHARE: Final = 0.5
# If one version changes more than this fraction of the chunks, store it in full: that would soon be needed
# anyway, and a full file is cheap to recycle.
_MAX_SHARE_PER_VERSION: Final = 0.1
# Beyond this, or a quarter of its room, an overlay leaves changed chunks in the user's file too.
_MAX_OVERLAY_BYTES: Final = 256 << 20
READERS: Final = 2
_STEP_BYTES: Final = 1 << 20
_CHECK_BYTES: Final = 8 << 20
_STALE: Final = b"\xff" * HASH_BYTES  # The target's chunk must be written again.


class DeltaWriter:
    """Copies the chunks that differ from `base` (a full snapshot's chunk hashes) into a sparse file.

    Without a base, the result is a full file. An `overlay` never is: it stores the chunks that the main file
    lacks and, as far as they fit, those that differ from `base`, which the writer may soon overwrite again.
    """

    def __init__(
        self,
        *,
        base: bytes,
        chunk_size: int,
        examine: Callable[[Queryable, ReadPage], None],  # called with the state being copied
        invalidate: Callable[[set[int] | None], None],  # called before that, with the changed pages
        damage: DamageCheck,  # is shown the changed chunks
        commits: CommitReader,
        before: bytes,  # the last snapshot's chunk hashes, if any
        there: bytes,  # chunk hashes of the recycled target file, or of its base where it has holes
        often: bool,  # More snapshots will follow soon and will recycle earlier files.
        audit: set[int],  # chunks to read although they should equal `before`
        room: int | None,  # if a full file does not fit, the bytes that may be written
        overlay: bool,
        may_pass: bool,  # If not, `PassNotDue` is raised instead of reading every chunk.
        dense: bool,  # A delta or an overlay is a dense file, and so is a recycled delta.
    ) -> None:
        self._dense = dense
        self._base = base
        self._chunk_size = chunk_size
        self._examine = examine
        self._invalidate = invalidate
        self._damage = damage
        self.commits = commits
        self.before = before
        self._recycled = there
        self._often = often
        self._audit = audit
        self.room = room
        self._overlay = overlay
        self.may_pass = may_pass
        # Of the current pass:
        self._there = b""  # chunk hashes of what the target has
        self._required: set[int] = set()  # chunks to write even if they seem unchanged
        # Results:
        self.size = 0
        self.hashes = bytearray()
        self.stored: set[int] = set()  # the chunks of an overlay, or those that count against `room`
        self.full_pass = False  # Every chunk was read.
        self.whole = False  # So much changed that a full snapshot was written.
        self.resumable = False  # The target holds a complete pass, which the next one can bring up to date.

    def gather(
        self, state: CommittedState, target: Path, pages: set[int] | None, check: Callable[[int, int], None]
    ) -> None:
        """Fill `target`, a new or recycled file, from `state`.

        `pages` are all pages that may differ from the state `before` or, if `resumable`, from the last pass;
        None if unknown.

        The result is one state only if the main file is not written meanwhile. `check(done, total)` may raise
        to abort the pass. An error of `examine` is raised only after the pass, because a write can cause it.
        """
        self._invalidate(pages)
        self._damage.begin(state, pages or ())
        wanted = self._plan(state, target, pages)
        if wanted is None:
            if not self.may_pass:
                raise PassNotDue(f"all of {state.path} has to be read")
            self.full_pass = True
        self._require_room(state.path)
        with target.open("r+b", buffering=0) as file, ThreadPoolExecutor(READERS) as readers:
            output = prepare_target(
                file.fileno(),
                self.size,
                self._chunk_size,
                is_dense=self._is_dense,
                keeps_chunks=bool(self._there),
            )
            if wanted is not None:
                prefetch(state.fd, wanted, self._chunk_size)
                if self._there and not self._base:  # A delta file is mostly holes.
                    prefetch(output, wanted, self._chunk_size)
            shares = _shares(wanted, self._total)
            results = [readers.submit(self._gather, state, output, spans, check) for spans in shares]
            try:
                with reading(state) as database:
                    self._examine(database, state.read_page)
            finally:
                for result in results:
                    result.result()
                self._require_room(state.path)
                self.whole = self._should_be_whole()
                if self.whole and self._base:
                    self._complete_file(state, file.fileno())
                self.resumable = True
        if self._damage.has_suspects:
            with reading(state) as database:
                self._damage.judge(state, database)

    def forget_target(self) -> None:
        """Note that the target is about to be overwritten, so that a retry would find it half written."""
        self._recycled = b""
        self.resumable = False

    def passes_audit(self) -> bool:
        """Return whether the audited chunks were unchanged. Only an undisturbed pass can show that."""
        return all(self.hashes[slot] in (self.before[slot], b"") for slot in map(_slot, self._audit))

    @property
    def _is_dense(self) -> bool:
        return self._dense and (self._overlay or bool(self._base))

    @property
    def _total(self) -> int:
        return chunk_count(self.size, self._chunk_size)

    # --- planning a pass --------------------------------------------------------------------------

    def _plan(self, state: CommittedState, target: Path, pages: set[int] | None) -> list[int] | None:
        """Set up a pass; return the chunks that it must read, or None for all."""
        self.size = state.size
        total = self._total
        touched = _chunks_of(pages or set(), state.page_size, self._chunk_size)
        is_resumed = self.resumable and pages is not None
        known = self._resume(touched) if is_resumed else self._start_over(target)
        self.forget_target()

        self._required = {0, total - 1}  # The header and the length change without a frame.
        if self._overlay:
            self._required |= _chunks_of(state.pages_outside_main(), state.page_size, self._chunk_size)
        self.stored = {index for index in self.stored | self._required if index < total}
        self.hashes = bytearray(known[: total * HASH_BYTES].ljust(total * HASH_BYTES, b"\0"))
        if pages is None or not known:
            self._audit = set()
            return None

        wanted = self._required | touched
        self._audit -= wanted
        wanted.update(changed_chunks(known, self._there or self._base))  # The target lacks them.
        wanted.update(range(len(known) // HASH_BYTES - 1, total))  # The database has grown.
        if not is_resumed:
            wanted |= self._audit
        in_order = sorted(index for index in wanted if index < total)
        return in_order if len(in_order) <= MAX_SHARE * total else None

    def _resume(self, touched: set[int]) -> bytes:
        """Go on from the last pass, and return its chunk hashes."""
        if self.whole:
            self._base = b""  # The target is a full file already.
        there = bytearray(self.hashes)
        for index in touched:
            if index * HASH_BYTES < len(there):
                there[_slot(index)] = _STALE
        self._there = bytes(there)
        return bytes(self.hashes)

    def _start_over(self, target: Path) -> bytes:
        """Go on from the last snapshot, and return its chunk hashes."""
        self.stored = set()
        self._there = self._recycled
        if self._base and 512 * target.stat().st_blocks > MAX_SHARE * self.size:
            os.truncate(target, 0)  # Empty the recycled file, because a delta would reuse little of its data.
            self._there = b""
        return self.before

    # --- copying ----------------------------------------------------------------------------------

    def _gather(
        self, state: CommittedState, target: AnyFile, spans: list[range], check: Callable[[int, int], None]
    ) -> None:
        """Hash these chunks, and write those that the target lacks."""
        total = sum(map(len, spans))
        per_check = max(1, _CHECK_BYTES // self._chunk_size)
        is_new_copy = not (self._base or self._there or self._overlay) and self.room is None
        chunks = self._read_chunks(state, spans, copy_to=target if is_new_copy else None)
        for done, (index, chunk) in enumerate(chunks, 1):
            slot = _slot(index)
            hash_ = hash_bytes(chunk)
            self.hashes[slot] = hash_
            if hash_ != (self.before or self._base)[slot]:
                self._damage.inspect(state, chunk, index * self._chunk_size)
            if not is_new_copy and self._stores(index, hash_):
                if self._overlay or self.room is not None:
                    self.stored.add(index)
                if self._is_full():
                    return
                is_hole = self._there[slot] in (b"", self._base[slot])
                write = write_at if is_hole else write_changed
                write(target, chunk, index * self._chunk_size)
            if done % per_check == 0 or done == total:
                check(done, total)

    def _read_chunks(
        self, state: CommittedState, spans: list[range], copy_to: AnyFile | None = None
    ) -> Iterator[tuple[int, memoryview]]:
        """Yield each chunk's index and bytes, which are valid until the next.

        `copy_to` gets all of them. A few large writes take less time than one for each chunk.
        """
        chunk_size = self._chunk_size
        per_step = max(1, _STEP_BYTES // chunk_size)
        buffer = memoryview(bytearray(per_step * chunk_size))
        for span in spans:
            for first in span[::per_step]:
                end = min(first + per_step, span.stop)
                view = buffer[: min(end * chunk_size, self.size) - first * chunk_size]
                state.read_into(view, first * chunk_size)
                if copy_to is not None:
                    write_at(copy_to, view, first * chunk_size)
                for index in range(first, end):
                    yield index, view[(index - first) * chunk_size :][:chunk_size]

    def _stores(self, index: int, hash_: bytes) -> bool:
        """Return whether a chunk with this hash is to be written to the target."""
        slot = _slot(index)
        if not self._overlay:
            return index in self._required or hash_ not in (self._base[slot], self._there[slot])
        if index in self.stored:
            return True
        if not self._base or hash_ == self._base[slot]:
            return False
        limit = _MAX_OVERLAY_BYTES if self.room is None else min(_MAX_OVERLAY_BYTES, self.room // 4)
        return len(self.stored) * self._chunk_size < limit

    def _require_room(self, source: Path) -> None:
        if self._is_full():
            raise NoRoom(f"no room for the changes of {source}: free some space (it will be retried)")

    def _is_full(self) -> bool:
        return self.room is not None and len(self.stored) * self._chunk_size > self.room

    def _should_be_whole(self) -> bool:
        """Return whether the version is better stored as a full file than as a delta."""
        if self._overlay or self.room is not None:
            return False
        if not self._base:
            return True
        hashes = bytes(self.hashes)
        if len(self._required.union(changed_chunks(hashes, self._base))) > MAX_SHARE * self._total:
            return True
        if self._often and self.before:
            return len(changed_chunks(hashes, self.before)) > _MAX_SHARE_PER_VERSION * self._total
        return False

    def _complete_file(self, state: CommittedState, target: int) -> None:
        """Add the chunks that equal the base's. A dense file has none at its offset, so it needs all."""
        own = self._required.union(changed_chunks(bytes(self.hashes), self._base))
        if self._is_dense:
            own = set()
            os.ftruncate(target, 0)
        missing = [index for index in range(self._total) if index not in own]
        for index, chunk in self._read_chunks(state, list(_spans(missing))):
            write_at(target, chunk, index * self._chunk_size)


def _slot(index: int) -> slice:
    """Return where a list of hashes has this chunk's."""
    return slice(index * HASH_BYTES, (index + 1) * HASH_BYTES)


def _shares(wanted: list[int] | None, total: int) -> list[list[range]]:
    """Divide the wanted chunks, or all, among the reader threads."""
    if wanted is None:
        step = max(1, -(-total // READERS))
        return [[range(first, min(total, first + step))] for first in range(0, total, step)]
    spans = list(_spans(wanted))
    return [spans[first::READERS] for first in range(READERS)]


def _spans(indices: list[int]) -> Iterator[range]:
    """Yield a range for each span of adjacent indices."""
    first = 0
    for end, index in enumerate(indices, 1):
        if end == len(indices) or indices[end] != index + 1:
            yield range(indices[first], index + 1)
            first = end


def _chunks_of(pages: set[int], page_size: int, chunk_size: int) -> set[int]:
    """Return the chunks that overlap these pages, which count from 1."""
    return {
        index
        for page in pages
        if page
        for index in range((page - 1) * page_size // chunk_size, (page * page_size - 1) // chunk_size + 1)
    }
