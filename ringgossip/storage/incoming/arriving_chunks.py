"""Decode a chunk or a span that has arrived, verify it, and write it to its partial file."""

from functools import cache

from ringgossip.content.chunk_spans import SpanDamaged, chunks_in_body, split_span
from ringgossip.content.chunks import chunk_length, hash_bytes
from ringgossip.errors import PeerMisbehaved, StoreError
from ringgossip.storage.files.disk import ChunkMissing
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.incoming.partial import Partial
from ringgossip.weights import encodings, floats, frames
from ringgossip.weights.scratch import scratch

_MIN_DELTA_RATIO = 4  # An estimate: deltas this many times smaller justify keeping the previous version.


def write_chunk(
    holdings: Holdings, partial: Partial, index: int, data: memoryview, hash_: bytes | None
) -> bool | None:
    """Return True if the chunk was written, False if it is wrong, and None if its delta base is gone."""
    if len(chunks_in_body(index, len(data), partial.record.size, partial.record.chunk_size)) > 1:
        return _write_span(partial, index, data, hash_)
    if index >= partial.manifest.chunk_count or len(data) > partial.length(index):
        return False
    if hash_ not in (None, partial.manifest.chunk_hash(index)):
        return False
    if len(data) == partial.length(index):
        return _write_valid(partial, index, data)
    try:
        return _write_encoded(holdings, partial, index, data)
    except floats.OtherBase:
        return None


def _write_encoded(holdings: Holdings, partial: Partial, index: int, frame: memoryview) -> bool | None:
    # The download may get another base meanwhile, and the history must not store a frame for the wrong one.
    base = holdings.manifests.get(partial.base) if partial.base and frames.is_delta(frame) else None
    is_right = _decode_and_write(holdings, partial, index, frame)
    if is_right and base is not None and base.root == partial.base and index < base.chunk_count:
        holdings.frames.put(partial.record.root, index, base.chunk_hash(index), frame, is_verified=True)
    return is_right


def _decode_and_write(holdings: Holdings, partial: Partial, index: int, frame: memoryview) -> bool | None:
    # In an in-place update the file usually holds the base chunk, so one read serves both purposes.
    base = holdings.manifests.cached(partial.base)
    if base is not None and partial.began_with(base, index) and encodings.distances(frame) == (0,):
        old = partial.old_chunk(index)
        right = _write_valid(partial, index, _unpack(partial, index, frame, lambda _: old), old)
        if right or hash_bytes(old) == base.chunk_hash(index):
            return right
    try:
        chunk = _unpack(partial, index, frame, _older(holdings, partial.base, index))
    except StoreError:
        # The chunk is then requested again without a base, and may well come compressed.
        return _write_valid(partial, index, _unpack(partial, index, frame, None)) or None
    if _write_valid(partial, index, chunk):
        return True
    return None if _has_damaged_base(holdings, partial.base, index, frame) else False


def _has_damaged_base(holdings: Holdings, base: bytes, index: int, frame: memoryview) -> bool:
    """Hash the chunks that a frame was decoded with, before its sender is blamed. Damage starts a repair."""
    manifest = holdings.manifests.get(base) if base else None
    if manifest is None:
        return False
    needed = [index + distance for distance in encodings.distances(frame)]
    for at in filter(range(manifest.chunk_count).__contains__, needed):
        chunk = memoryview(bytearray(chunk_length(at, manifest.size, manifest.chunk_size)))
        try:
            holdings.reader.read(base, at, chunk)
            if hash_bytes(chunk) != manifest.chunk_hash(at):
                for stored in holdings.table.stored_files(base):
                    stored.unverified()
                holdings.reader.read(base, at, chunk)
                return True
        except StoreError:
            return True
    return False


def _write_span(partial: Partial, first: int, span: memoryview, hashes: bytes | None) -> bool:
    """Write the correct chunks of a span; raise `SpanDamaged` if there are others."""
    manifest = partial.manifest
    chunks = dict(split_span(first, span, manifest.chunk_size))
    if hashes is not None and hashes != b"".join(map(manifest.chunk_hash, chunks)):
        return False
    wrong = tuple(index for index, chunk in chunks.items() if hash_bytes(chunk) != manifest.chunk_hash(index))
    if not wrong and partial.write_span(list(chunks), span):
        return True
    for index, chunk in chunks.items():
        if index not in wrong:
            partial.write(index, chunk)
    if wrong:
        raise SpanDamaged(wrong)
    return True


def _older(holdings: Holdings, base: bytes, index: int) -> floats.Older | None:
    """Return a reader of the delta base around chunk `index`; None if there is none, or it is too short."""
    if not base:
        return None
    manifest = holdings.manifests.get(base)
    if manifest is None:
        raise ChunkMissing("the older version is gone")
    if index >= manifest.chunk_count:
        return None

    @cache
    def read(distance: int) -> memoryview:
        if not 0 <= index + distance < manifest.chunk_count:
            return memoryview(b"")
        length = chunk_length(index + distance, manifest.size, manifest.chunk_size)
        chunk = memoryview(bytearray(length)) if distance else scratch("base", length)
        holdings.reader.read(base, index + distance, chunk)
        return chunk

    return read


def _unpack(partial: Partial, index: int, frame: memoryview, older: floats.Older | None) -> memoryview | None:
    """Decode a chunk; return None if the frame is invalid. Raises `OtherBase`, and what `older` raises."""
    length = partial.length(index)
    if older is not None and encodings.distances(frame):
        # A sender subtracts only where that beats the other encodings, so its base is worth keeping.
        partial.patched |= floats.is_frame(frame) or _MIN_DELTA_RATIO * len(frame) < length
    try:
        return encodings.decode(frame, length, older)
    except floats.OtherBase:
        raise
    except PeerMisbehaved:
        return None


def _write_valid(partial: Partial, index: int, chunk: memoryview | None, old: bytes | None = None) -> bool:
    if chunk is None or hash_bytes(chunk) != partial.manifest.chunk_hash(index):
        return False
    partial.write(index, chunk, old)
    return True
