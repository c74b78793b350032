"""Search a prepared version for secrets: the very bytes that would be sent, and not the user's path.

A log may be cleared, or a script replaced, between its snapshot and this search. Chunks that a listed version
has at the same index have left already and are skipped, so a growing log costs only its new bytes.
"""

import os
from functools import partial

from ringgossip.content.chunks import chunk_length
from ringgossip.content.manifest import changed_chunks
from ringgossip.storage.files.disk import ChunkChanged, ChunkMissing, Signature, read_bytes
from ringgossip.storage.files.secret_scopes import Scope
from ringgossip.storage.files.secret_search import HEAD_BYTES, KeyTest, Secret, search
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.published.opening import unreadable
from ringgossip.storage.published.prepared import Prepared
from ringgossip.storage.published.reading import Unfinished
from ringgossip.storage.published.unsigned import Unsigned


class PreparedSearch:
    """Searches the files that wait for their record. Thread-safe."""

    def __init__(self, *, holdings: Holdings, unsigned: Unsigned) -> None:
        self._holdings = holdings
        self._unsigned = unsigned

    def secret_in(
        self, prepared: Prepared, scope: Scope, is_gossip_key: KeyTest, searched: bytes | None
    ) -> Secret | None:
        """Return a secret in a prepared file, given the root of a version that was found to have none.

        Raises `Unfinished` if the content is gone by now, `ArtifactRefused` and `StoreError`.
        """
        waiting = self._unsigned.waiting_for(prepared)
        assert waiting is not None
        stored = waiting.stored
        if stored.root == searched:
            return None
        is_users = stored.kind is StoredFileKind.USER
        read = partial(self._read_in_place if is_users else self._read_copy, stored)
        try:
            return search(read, stored.size, scope, is_gossip_key, self._new_parts(stored, searched))
        except ChunkChanged, ChunkMissing, FileNotFoundError:
            raise Unfinished(f"{waiting.source} changed while it was read") from None
        except OSError as problem:
            raise unreadable(stored.path, problem) from None

    def _new_parts(self, stored: StoredFile, searched: bytes | None) -> list[range] | None:
        """Return the bytes in the chunks that differ from those of `searched`; None for all."""
        if searched is None or stored.size <= HEAD_BYTES:
            return None
        old = self._holdings.manifests.get(searched)
        new = self._holdings.manifests.get(stored.root)
        if old is None or new is None or old.chunk_size != new.chunk_size:
            return None
        parts: list[range] = []
        for index in changed_chunks(new.hashes, old.hashes):
            start = index * new.chunk_size
            end = start + new.chunk_size
            if parts and parts[-1].stop == start:
                start = parts.pop().start
            parts.append(range(start, end))
        return parts

    def _read_in_place(self, stored: StoredFile, length: int, offset: int) -> bytes:
        """Read the user's file, which must still be as it was when it was hashed."""
        with self._holdings.files.get(stored) as fd:
            assert isinstance(fd, int)
            data = read_bytes(fd, length, offset)
            if len(data) < length or not Signature.of(os.fstat(fd)).same_file(stored.signature):
                raise ChunkChanged(f"{stored.path} was changed")
        return data

    def _read_copy(self, stored: StoredFile, length: int, offset: int) -> bytes:
        """Read a snapshot, a delta or a clone, chunk by chunk."""
        first, skipped = divmod(offset, stored.chunk_size)
        chunks = []
        for index in range(first, -(-(offset + length) // stored.chunk_size)):
            chunk = bytearray(chunk_length(index, stored.size, stored.chunk_size))
            self._holdings.reader.read_stored(stored, index, memoryview(chunk))
            chunks.append(chunk)
        return b"".join(chunks)[skipped : skipped + length]
