"""Split files into chunks, hash them, and compress them for transfer."""

from collections.abc import Buffer, Callable
from functools import cache
from typing import Any, Final, NewType, Protocol

from blake3 import blake3

from ringgossip.errors import ArtifactRefused, OperationFailed, PeerMisbehaved, UsageError

try:
    from compression import zstd as zstd
except ImportError:  # pyenv builds Python without it if the machine lacks the headers.
    raise OperationFailed(
        "this Python has no compression.zstd, which ringgossip needs: "
        "install libzstd-dev or libzstd-devel and build Python again, or use a prebuilt one"
    ) from None

# --- hashing --------------------------------------------------------------------------------------
# A chunk's hash is plain BLAKE3 of its bytes, so any tool can check it. Hashes over other hashes use BLAKE3's
# key-derivation mode with a context string for domain separation, so a chunk can never be mistaken for a page
# of hashes. Source: the BLAKE3 paper (O'Connor, Aumasson, Neves, Wilcox-O'Hearn 2020), section 2.3.

HASH_BYTES: Final = 32

ChunkHash = NewType("ChunkHash", bytes)
RootHash = NewType("RootHash", bytes)


def hash_bytes(data: Buffer) -> bytes:
    """Return the 32-byte BLAKE3 hash of `data`, computed on this thread; long inputs release the GIL."""
    return blake3(data).digest()


def hash_tagged(context: str, *parts: Buffer) -> bytes:
    """Return the 32-byte hash of the concatenated `parts`, domain-separated by `context`.

    Parts are not delimited, so all but the last must have a fixed length.
    """
    hasher = blake3(derive_key_context=context)
    for part in parts:
        hasher.update(part)
    return hasher.digest()


# --- chunking -------------------------------------------------------------------------------------
# Chunks have a fixed size, a power of two; only the last one may be shorter. Content-defined chunking would
# not help: databases update their pages in place, and zipped tensors gain nothing from it.

MIN_CHUNK_SIZE: Final = 4 * 1024  # The page size of SQLite and of most file systems.
MAX_CHUNK_SIZE: Final = 16 * 1024 * 1024  # A receiver holds several whole chunks in memory.
MAX_SIZE: Final = 2**53 - 1  # The largest integer that JSON represents exactly.
MAX_CHUNKS: Final = 2**32 - 1  # A chunk index fits in four bytes.

TINY_BYTES: Final = 64 * 1024  # Up to this size, per-file overhead dominates the cost of a file.

# Read many small chunks at once, to save system calls.
_READ_BYTES: Final = 1024 * 1024


class Readable(Protocol):
    """A binary file, as returned by `open(path, "rb", buffering=0)`."""

    def readinto(self, buffer: memoryview, /) -> int | None: ...


def chunk_size_problem(chunk_size: int) -> str | None:
    """Return why `chunk_size` cannot be used, or None when it can."""
    if MIN_CHUNK_SIZE <= chunk_size <= MAX_CHUNK_SIZE and chunk_size & (chunk_size - 1) == 0:
        return None
    return f"chunk size {chunk_size} is not a power of two from 4096 to 16777216"


def check_chunk_size(chunk_size: int) -> int:
    """Return `chunk_size` if it is a power of two from 4 KiB to 16 MiB, else raise `UsageError`."""
    problem = chunk_size_problem(chunk_size)
    if problem is not None:
        raise UsageError(problem)
    return chunk_size


def chunk_count(size: int, chunk_size: int) -> int:
    """Return the number of chunks in `size` bytes: 0 for an empty file."""
    return -(-size // chunk_size)


def chunk_length(index: int, size: int, chunk_size: int) -> int:
    """Return the length of chunk `index`; raise `IndexError` if it is out of range."""
    if not 0 <= index < chunk_count(size, chunk_size):
        raise IndexError(f"chunk {index} of {chunk_count(size, chunk_size)}")
    return min(chunk_size, size - index * chunk_size)


def hash_chunks(data: memoryview, chunk_size: int) -> bytes:
    """Return the concatenated hashes of the chunks in `data`."""
    return b"".join([hash_bytes(data[at : at + chunk_size]) for at in range(0, len(data), chunk_size)])


def truncated(missing: int) -> ArtifactRefused:
    """Return the error for a file that ends `missing` bytes before its expected size."""
    return ArtifactRefused(
        f"the file ended {missing} bytes early: it was truncated during the read; "
        "publish it when its writer has finished"
    )


def hash_stream(source: Readable | Callable[[memoryview], int | None], size: int, chunk_size: int) -> bytes:
    """Read `size` bytes and return the concatenated 32-byte hashes of their chunks.

    `source` is a binary file or a `readinto` function. Memory use is one buffer of at most 16 MiB plus the
    hashes. Bytes beyond `size` are not read.

    Raises `ArtifactRefused` if the source ends early, which means that the file was truncated during the
    read. The caller must check afterwards that the file did not change.
    """
    check_chunk_size(chunk_size)
    read_into = source if callable(source) else source.readinto
    hashes = bytearray()
    remaining = size
    with memoryview(bytearray(min(max(chunk_size, _READ_BYTES), max(size, 1)))) as buffer:
        while remaining:
            wanted = min(len(buffer), remaining)
            filled = 0
            while filled < wanted:
                got = read_into(buffer[filled:wanted])
                if not got:
                    raise truncated(remaining - filled)
                filled += got
            hashes += hash_chunks(buffer[:wanted], chunk_size)
            remaining -= wanted
    assert len(hashes) == HASH_BYTES * chunk_count(size, chunk_size)
    return bytes(hashes)


# --- compression ------------------------------------------------------------------------------
# A chunk is sent compressed on its own, or as a delta if the receiver has an older version of it.
#
# Both forms are one zstd frame. For a delta, the older chunk (the delta base) is the raw dictionary, so the
# frame is little larger than the new data. A receiver can pass the base when it decompresses either form,
# because a plain frame does not refer to it.
#
# A received frame must declare its content size, and that must equal the chunk's length. This bounds memory
# use before decompression starts. The result is verified against the chunk's hash. Sources: RFC 8878; zstd's
# manual, `ZSTD_CCtx_refPrefix`.

# Chunks of at least this many bytes use zstd level 3. For 64 KiB, level 1 is as good.
_LARGE: Final = 2**18
_LEVEL, _LEVEL_OF_LARGE = 1, 3
_MIN_HASH_LOG: Final = 17  # as at level 3
# zstd's minimum match length in bytes. Shorter matches, in ids and numbers, make game data 4 % larger.
_MIN_MATCH: Final = 7
_MAGIC: Final = bytes.fromhex("28b52ffd")
_MIN_BASE: Final = 8  # bytes; zstd's minimum dictionary size
_WINDOW_LOG: Final = 25  # fits the largest chunk (16 MiB) and its delta base
_SAMPLES, _SAMPLE_BYTES = 16, 2048
MIN_GAIN: Final = 1 / 16  # Fraction of the chunk; a smaller saving is not worth decompressing.


def looks_compressed(body: memoryview) -> bool:
    """Return whether `body` starts with the zstd magic number. An uncompressed chunk may do so too."""
    return body[:4] == _MAGIC


def compress(chunk: memoryview, base: memoryview | None = None, least_gain: float = 0.0) -> bytes | None:
    """Compress `chunk` into a zstd frame, as a delta against `base` if the receiver has one.

    Returns None unless that saves the fraction `least_gain` of the chunk's length, and at least 1/16.
    """
    if not chunk:
        return None
    least_gain = max(least_gain, MIN_GAIN)
    if base is None and len(chunk) >= _LARGE and not _may_shrink(chunk, least_gain):
        return None
    compressor = zstd.ZstdCompressor(options=_options(len(chunk), base), zstd_dict=_prefix(base))
    frame: bytes = compressor.compress(chunk, zstd.ZstdCompressor.FLUSH_FRAME)
    return frame if len(frame) < len(chunk) * (1 - least_gain) else None


def _options(length: int, base: memoryview | None) -> dict[int, int]:
    key = zstd.CompressionParameter
    if base is None:
        level = _LEVEL if length < _LARGE else _LEVEL_OF_LARGE
        return {key.compression_level: level, key.min_match: _MIN_MATCH}
    if length < _LARGE:
        return {key.compression_level: _LEVEL}
    # Level 1 makes a delta as small as level 3 does, but only if its window and table reach the whole base.
    window_log = min(_WINDOW_LOG, (length + len(base) - 1).bit_length())
    hash_log = max(_MIN_HASH_LOG, window_log - 4)
    return {key.compression_level: _LEVEL, key.window_log: window_log, key.hash_log: hash_log}


def _may_shrink(chunk: memoryview, least_gain: float) -> bool:
    """Estimate compressibility from samples, at a tenth of the cost: most large chunks do not shrink."""
    # Require only a quarter of the gain, because samples miss long-distance matches.
    return sampled_share(chunk) < 1 - least_gain / 4


def sampled_share(chunk: memoryview) -> float:
    """Return the share of its length to which a sample of `chunk` is compressed."""
    offsets = range(0, len(chunk), max(_SAMPLE_BYTES, len(chunk) // _SAMPLES))
    sample = b"".join(chunk[at : at + _SAMPLE_BYTES] for at in offsets)
    return len(zstd.compress(sample, _LEVEL)) / len(sample)


def decompress(frame: memoryview, length: int, base: memoryview | None = None) -> bytes:
    """Decompress a frame into a chunk of `length` bytes, or raise `PeerMisbehaved`.

    A wrong `base` may go unnoticed here; the caller's hash check catches it.
    """
    try:
        announced = zstd.get_frame_info(frame).decompressed_size
        if announced != length:
            raise PeerMisbehaved(f"sent a frame of {announced} bytes for a chunk of {length}")
    except zstd.ZstdError as problem:
        raise PeerMisbehaved(f"sent a chunk that cannot be decompressed: {problem}") from None
    chunk = decompress_up_to(frame, length, base)
    if len(chunk) != length:
        raise PeerMisbehaved("sent a compressed chunk of the wrong length")
    return chunk


def decompress_up_to(frame: memoryview, limit: int, base: memoryview | None = None) -> bytes:
    """Decompress one frame of at most `limit` bytes, or raise `PeerMisbehaved`."""
    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG}
    try:
        decompressor = zstd.ZstdDecompressor(_prefix(base), options)
        data: bytes = decompressor.decompress(frame, limit + 1)
    except zstd.ZstdError as problem:
        raise PeerMisbehaved(f"sent a chunk that cannot be decompressed: {problem}") from None
    if len(data) > limit or not decompressor.eof or decompressor.unused_data:
        raise PeerMisbehaved("sent a compressed chunk of the wrong length")
    return data


def _prefix(base: memoryview | None) -> Any:
    if base is None or len(base) < _MIN_BASE:
        return None
    if len(base) >= _LARGE:
        keep_freed_memory()
    return zstd.ZstdDict(base, is_raw=True).as_prefix


@cache
def keep_freed_memory(length: int = 4 * 2**20) -> None:
    """Make glibc reuse the `length` bytes that a large delta allocates; fresh pages double the delta's cost.

    glibc retains up to twice the largest freed block. Source: mallopt(3), "dynamic mmap threshold".
    """
    bytes(length)
