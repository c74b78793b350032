"""Find the delta that a peer has requested, or the two chunks from which to make it. Nothing is hashed.

The peer verifies what it decodes. If it requests a chunk a second time, `net/outbox.py` does not come here,
and reads verified chunks instead. So damage without a trace in a file's times costs one request.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from functools import partial
from threading import Lock

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip.content.chunks import chunk_length
from ringgossip.content.record import Record
from ringgossip.errors import PeerMisbehaved, StoreError
from ringgossip.kinds import Kind
from ringgossip.storage.files.disk import Signature, read_at
from ringgossip.storage.files.history_entries import Entry
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.recently_hashed import shows_writes
from ringgossip.storage.holdings.table import lineage_name
from ringgossip.weights import frames
from ringgossip.weights.save_encoder import SaveEncoder
from ringgossip.weights.scratch import scratch

_MAX_ROOTS = 256
_MAX_LINEAGES = 4096
_WHOLE_FILES = (StoredFileKind.USER, StoredFileKind.CLONE, StoredFileKind.REPLICA, StoredFileKind.KEPT)


class WeightDeltas:
    """The deltas of one store. A `base` is the hash of the requester's older chunk. Thread-safe; blocks."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._last_bases: dict[bytes, bytes] = {}  # by root: the content that last had a requested base
        self._last_saves: dict[tuple[str, str], bytes] = {}  # roots of ours, by kind and lineage
        self._lock = Lock()

    def published(self, record: Record) -> None:
        """Note a new model of ours, as the base of the next save."""
        if self._holdings.table.neighbour(record, later=True) is not None:
            return  # An earlier step is published again, for example without its optimizer.
        with self._lock:
            put_newest(self._last_saves, (record.kind, lineage_name(record.name)), record.root, _MAX_LINEAGES)

    def encoder(self, rules: Kind, name: str) -> SaveEncoder | None:
        """Return an encoder for the next save with this name; None if we have published none like it."""
        root = self._last_saves.get((rules.name, lineage_name(name)))
        base = None if root is None else self._holdings.manifests.get(root)
        if base is None or base.chunk_size != rules.chunk_size:
            return None
        return SaveEncoder(base, partial(self._read_base, base.root), self._holdings.frames)

    def _read_base(self, root: bytes, index: int) -> memoryview | None:
        return self._first_readable(self._holdings.table.stored_files(root), index)

    def find(self, root: bytes, index: int, base: bytes) -> bytes | None:
        """Return a frame that was sent or received, or that follows from those of the history."""
        if (frame := self._holdings.frames.get(root, index, base)) is not None:
            return frame
        history = self._holdings.history
        with contextlib.suppress(OSError, StoreError, PeerMisbehaved):
            for entry in self._entries_with(root, index, base):
                if (
                    frame := history.forward_frame(entry, root, index, self._length(root, index))
                ) is not None:
                    return frame
        return None

    def _length(self, root: bytes, index: int) -> int:
        return self._holdings.reader.length(root, index) or 0

    def _entries_with(self, root: bytes, index: int, base: bytes) -> list[Entry]:
        """Return the entries of earlier saves that have the chunk `base`."""
        holdings = self._holdings
        if not holdings.history.is_base(root):
            return []
        sent = holdings.history.sent_with(holdings.table.records_with(root), index, base)
        packed = (stored.entry for stored in self._files_with(root, index, base) if stored.entry is not None)
        return list(dict.fromkeys([*sent, *packed]))

    def _files_with(self, root: bytes, index: int, base: bytes) -> Iterator[StoredFile]:
        """Yield the files of related contents that have the chunk `base`, the last one used first."""
        for other in self._related(root):
            if self._holdings.manifests.has_chunk(other, index, base):
                with self._lock:
                    put_newest(self._last_bases, root, other, _MAX_ROOTS)
                yield from self._holdings.table.stored_files(other)

    def _related(self, root: bytes) -> Iterator[bytes]:
        if (last_base := self._last_bases.get(root)) is not None:
            yield last_base  # Listing the others costs a tenth of what encoding a chunk does.
        yield from self._holdings.table.other_versions(root)

    def keep(self, root: bytes, index: int, base: bytes, frame: bytes, is_verified: bool) -> bool:
        """Keep a frame of differences for later requests; return False for any other, or without room."""
        return frames.is_delta(frame) and self._holdings.frames.put(root, index, base, frame, is_verified)

    def read_pair(self, root: bytes, index: int, base: bytes, into: memoryview) -> memoryview | None:
        """Fill `into` with a chunk, and return its base; None if either has to be read with verification."""
        older = self._first_readable(self._files_with(root, index, base), index)
        newer = self._holdings.table.stored_files(root)
        if older is None or not any(self._read(stored, index, into) for stored in newer):
            return None
        return older

    def _first_readable(self, bases: Iterable[StoredFile], index: int) -> memoryview | None:
        """Return a chunk from the first of these files that needs no hashing, in this thread's buffer."""
        for stored in bases:
            chunk = scratch("base", chunk_length(index, stored.size, stored.chunk_size))
            if self._read(stored, index, chunk):
                stored.used_as_base = monotonic()
                return chunk
        return None

    def _read(self, stored: StoredFile, index: int, view: memoryview) -> bool:
        """Fill `view` from a whole file; return False if a program may have written to that."""
        if stored.kind not in _WHOLE_FILES or stored.own is not None or stored.unsure or stored.lacks(index):
            return False
        if stored.kind is StoredFileKind.USER and not shows_writes(stored):
            return False
        # The verified read that follows a failure reports the error.
        with contextlib.suppress(OSError, StoreError), self._holdings.files.get(stored) as fd:
            if read_at(fd, view, index * stored.chunk_size) < len(view):
                return False
            if stored.kind is not StoredFileKind.USER or not isinstance(fd, int):
                return stored.is_unmodified(index)
            state = os.fstat(fd)
            found = Signature.of(state)
            # Renaming the next save over a file unlinks it, which changes its ctime.
            return found == stored.signature or (not state.st_nlink and found.same_file(stored.signature))
        return False
