"""Chunks: hash them, cut files into them, and compress them for their way."""

from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, NewType, Protocol

from blake3 import blake3

from ringgossip.errors import ArtifactRefused, PeerMisbehaved, UsageError

if TYPE_CHECKING:
    from typing_extensions import Buffer

# --- the hash ---------------------------------------------------------------------------------
#
# A chunk's hash is plain BLAKE3 of its bytes, so that any tool can check it. A hash over other hashes is
# BLAKE3 in its key-derivation mode with a context that names its purpose: a chunk that happens to look like a
# page of hashes can then never be taken for one. Source: the BLAKE3 paper (O'Connor, Aumasson, Neves,
# Wilcox-O'Hearn 2020), section 2.3.

HASH_BYTES: Final = 32

ChunkHash = NewType("ChunkHash", bytes)
RootHash = NewType("RootHash", bytes)


def hash_bytes(data: "Buffer") -> bytes:
    """Return the 32-byte BLAKE3 hash of `data`, computed on this thread; long inputs release the GIL."""
    return blake3(data).digest()


def hash_tagged(context: str, *parts: "Buffer") -> bytes:
    """Return a 32-byte hash of `parts`, joined, that no other `context` can give.

    Parts are not delimited: give all but the last a fixed length.
    """
    hasher = blake3(derive_key_context=context)
    for part in parts:
        hasher.update(part)
    return hasher.digest()


# --- cutting ----------------------------------------------------------------------------------
#
# Chunks have a fixed size, a power of two; only the last one may be shorter. Fixed cuts, because databases
# change their pages in place, and zipped tensors gain nothing from cuts that follow the content. Source:
# design section 4.

MIN_CHUNK_SIZE: Final = 4 * 1024  # A page of SQLite and of most file systems.
MAX_CHUNK_SIZE: Final = 16 * 1024 * 1024  # A receiver holds some whole chunks in memory.
MAX_SIZE: Final = 2**53 - 1  # What JSON carries exactly.
MAX_CHUNKS: Final = 2**32 - 1  # A chunk's index fits four bytes.

TINY_BYTES: Final = 64 * 1024  # Up to here a file costs its bookkeeping, and its bytes next to nothing.

# One read serves many small chunks: fewer system calls.
_READ_BYTES: Final = 1024 * 1024


class Readable(Protocol):
    """A binary file, as `open(path, "rb", buffering=0)` gives it."""

    def readinto(self, buffer: memoryview, /) -> int | None: ...


def chunk_size_problem(chunk_size: int) -> str | None:
    """Return why `chunk_size` cannot be used, or None when it can."""
    if MIN_CHUNK_SIZE <= chunk_size <= MAX_CHUNK_SIZE and chunk_size & (chunk_size - 1) == 0:
        return None
    return f"chunk size {chunk_size} is no power of two from 4096 to 16777216"


def check_chunk_size(chunk_size: int) -> int:
    """Return `chunk_size` if it is a power of two from 4 KiB to 16 MiB, else raise `UsageError`."""
    problem = chunk_size_problem(chunk_size)
    if problem is not None:
        raise UsageError(problem)
    return chunk_size


def chunk_count(size: int, chunk_size: int) -> int:
    """Return into how many chunks `size` bytes fall: 0 for an empty file."""
    return -(-size // chunk_size)


def chunk_length(index: int, size: int, chunk_size: int) -> int:
    """Return the length of chunk `index`; raise `IndexError` where there is none."""
    if not 0 <= index < chunk_count(size, chunk_size):
        raise IndexError(f"chunk {index} of {chunk_count(size, chunk_size)}")
    return min(chunk_size, size - index * chunk_size)


def hash_stream(source: Readable | Callable[[memoryview], int | None], size: int, chunk_size: int) -> bytes:
    """Read `size` bytes and return the hashes of their chunks, 32 bytes each, joined.

    `source` is a binary file or a function that reads into a buffer and returns
    how many bytes it read, 0 at the end. Takes one buffer of at most 16 MiB and
    the hashes, whatever the size. Bytes beyond `size` are not read.

    Raises `ArtifactRefused` when the source ends early: somebody cut the file
    while it was read. Whoever calls looks at the file again afterwards.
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
                    raise ArtifactRefused(
                        f"the file ended {remaining - filled} bytes early: it was cut while it was read; "
                        "publish it when its writer has finished"
                    )
                filled += got
            for start in range(0, wanted, chunk_size):
                hashes += hash_bytes(buffer[start : min(start + chunk_size, wanted)])
            remaining -= wanted
    assert len(hashes) == HASH_BYTES * chunk_count(size, chunk_size)
    return bytes(hashes)


# --- compression ------------------------------------------------------------------------------
#
# Make a chunk shorter for its way: compressed, or as a patch for who has an older version of it.
#
# Both are one zstd frame. For a patch the older chunk is the dictionary, its bytes as they are: the frame
# then names what both have in common by its place there, and costs little more than what is new. Whoever has
# the older chunk opens both kinds with it: one that is no patch does not refer to it.
#
# A frame from a stranger must say how long its content is, and that must be the length of the chunk: no more
# memory is taken, and nothing else is begun. What comes out is proven by the chunk's hash. Sources: RFC 8878;
# zstd's manual, `ZSTD_CCtx_refPrefix`.


def _find_zstd() -> Any:
    """Return the module, of the standard library or its backport; None where neither is installed."""
    for name in ("compression.zstd", "backports.zstd"):
        try:
            return import_module(name)
        except ImportError:
            continue
    return None


zstd: Any = _find_zstd()

# Level 1 looks for matches in too small a table to find an older chunk of 1 MiB; for 64 KiB it is as good.
_LARGE: Final = 2**18
_LEVEL, _LEVEL_OF_LARGE = 1, 3
_LEAST_MATCH: Final = 7  # bytes; shorter matches in ids and numbers cost more than they save: 4 % of games
_MAGIC: Final = bytes.fromhex("28b52ffd")
_LEAST_BASE: Final = 8  # bytes; zstd takes no shorter dictionary
_WINDOW_LOG: Final = 25  # the longest chunk, 16 MiB, and one before it
_SAMPLES, _SAMPLE_BYTES = 16, 2048
_LEAST_GAIN: Final = 1 / 16  # of a chunk's length; a frame that saves less is not worth opening


def can_compress() -> bool:
    """Tell whether this Python has zstd."""
    return zstd is not None


def looks_compressed(body: memoryview) -> bool:
    """Tell whether a body begins as a frame does; a chunk as it is may begin so too."""
    return body[:4] == _MAGIC


def compress(chunk: memoryview, base: memoryview | None = None, least_gain: float = 0.0) -> bytes | None:
    """Return a frame that is clearly shorter than the chunk, or None; `base` is what the receiver has.

    It saves at least the share `least_gain` of the chunk's length.
    """
    if zstd is None or not chunk:
        return None
    least_gain = max(least_gain, _LEAST_GAIN)
    if base is None and len(chunk) >= _LARGE and not _may_shrink(chunk, least_gain):
        return None
    level = _LEVEL if len(chunk) < _LARGE else _LEVEL_OF_LARGE
    options = {zstd.CompressionParameter.compression_level: level}
    if base is None:
        options[zstd.CompressionParameter.min_match] = _LEAST_MATCH
    compressor = zstd.ZstdCompressor(options=options, zstd_dict=_prefix(base))
    frame: bytes = compressor.compress(chunk, zstd.ZstdCompressor.FLUSH_FRAME)
    return frame if len(frame) < len(chunk) * (1 - least_gain) else None


def _may_shrink(chunk: memoryview, least_gain: float) -> bool:
    """Tell from samples, at a tenth of the price: most large chunks are compressed already, or noise."""
    places = range(0, len(chunk), len(chunk) // _SAMPLES)
    sample = b"".join(chunk[at : at + _SAMPLE_BYTES] for at in places)
    # A quarter will do: samples miss the matches that lie far apart.
    return len(zstd.compress(sample, _LEVEL)) < len(sample) * (1 - least_gain / 4)


def decompress(frame: memoryview, length: int, base: memoryview | None = None) -> bytes:
    """Return the chunk of `length` bytes that a frame holds.

    Raises `PeerMisbehaved` if it holds anything else. What a false `base` gives has another hash.
    """
    if zstd is None:
        raise PeerMisbehaved("sent a compressed chunk that nobody asked for")
    try:
        announced = zstd.get_frame_info(frame).decompressed_size
        if announced != length:
            raise PeerMisbehaved(f"sent a frame of {announced} bytes for a chunk of {length}")
        options = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG}
        opener = zstd.ZstdDecompressor(_prefix(base), options)
        chunk: bytes = opener.decompress(frame, length + 1)
    except zstd.ZstdError as problem:
        raise PeerMisbehaved(f"sent a chunk that cannot be decompressed: {problem}") from None
    if len(chunk) != length or not opener.eof or opener.unused_data:
        raise PeerMisbehaved("sent a compressed chunk that ends too early or too late")
    return chunk


def _prefix(base: memoryview | None) -> Any:
    if base is None or len(base) < _LEAST_BASE:
        return None
    if len(base) >= _LARGE:
        _keep_freed_memory()
    return zstd.ZstdDict(base, is_raw=True).as_prefix


@cache
def _keep_freed_memory() -> None:
    """Have glibc reuse the 4 MiB that a patch of a large chunk takes: fresh memory doubles its cost.

    It keeps up to twice the largest block that was freed. Source: mallopt(3), "dynamic mmap threshold".
    """
    bytes(4 * 2**20)
