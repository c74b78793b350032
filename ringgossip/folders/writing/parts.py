"""Identify what is left of a folder when a rule's `exclude` leaves out some of its files.

A delivery is verified, and later recognised, by the root of its stream. A part has no signed root, so it gets
one that is derived from the version: the full chunks of a file have the same hashes in both streams, and the
remaining bytes are read from verified chunks.
"""

from functools import lru_cache

from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.folders import Listing, Part
from ringgossip.content.manifest import Manifest
from ringgossip.storage.files.appending import Chunks


def root_of_part(part: Listing, whole: Listing, chunks: Chunks) -> str:
    """Return the root of `part`, in hex, given the `chunks` of the `whole` version. Blocks."""
    step = whole.chunk_size
    first_chunks = {whole.entries[file].path: first for file, first, _ in whole.whole_chunks()}
    ends = {entry.path: spans[-1][1] for entry, spans in zip(whole.entries, whole.entry_ranges()) if spans}
    chunk = lru_cache(maxsize=2)(lambda index: bytes(chunks.verified(index)))

    def read(piece: Part) -> bytes:
        """Return bytes of the listing, or of the end of a file, which spans at most two chunks."""
        if piece.file < 0:
            return part.packed[piece.offset : piece.offset + piece.length]
        entry = part.entries[piece.file]
        index, start = divmod(ends[entry.path] - entry.size + piece.offset, step)
        head = chunk(index)[start : start + piece.length]
        return head if len(head) == piece.length else head + chunk(index + 1)[: piece.length - len(head)]

    hashes = bytearray()
    for file, _, count in part.whole_chunks():
        first = first_chunks[part.entries[file].path]
        hashes += chunks.manifest.hashes[first * HASH_BYTES : (first + count) * HASH_BYTES]
    for start in range(len(hashes) // HASH_BYTES * step, part.size, step):
        hashes += hash_bytes(b"".join(map(read, part.parts(start, step))))
    return Manifest(part.size, step, bytes(hashes)).root.hex()
