"""Make a chunk shorter for its way: compressed, or as a patch for who has an older version of it.

Both are one zstd frame. For a patch the older chunk is the dictionary, its bytes as they are: the
frame then names what both have in common by its place there, and costs little more than what is new.
Whoever has the older chunk opens both kinds with it: one that is no patch does not refer to it.

A frame from a stranger must say how long its content is, and that must be the length of the chunk:
no more memory is taken, and nothing else is begun. What comes out is proven by the chunk's hash.
Sources: RFC 8878; zstd's manual, `ZSTD_CCtx_refPrefix`.
"""

from importlib import import_module
from typing import Any, Final

from ringgossip.errors import PeerMisbehaved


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
_LEAST_GAIN: Final = 16  # A frame must be a sixteenth shorter, or it is not worth to be opened.


def available() -> bool:
    """Tell whether this Python has zstd."""
    return zstd is not None


def looks_compressed(body: memoryview) -> bool:
    """Tell whether a body begins as a frame does; a chunk as it is may begin so too."""
    return body[:4] == _MAGIC


def compress(chunk: memoryview, base: memoryview | None = None) -> bytes | None:
    """Return a frame that is clearly shorter than the chunk, or None; `base` is what the receiver has."""
    if zstd is None or not chunk:
        return None
    if base is None and len(chunk) >= _LARGE and not _may_shrink(chunk):
        return None
    level = _LEVEL if len(chunk) < _LARGE else _LEVEL_OF_LARGE
    options = {zstd.CompressionParameter.compression_level: level}
    if base is None:
        options[zstd.CompressionParameter.min_match] = _LEAST_MATCH
    compressor = zstd.ZstdCompressor(options=options, zstd_dict=_prefix(base))
    frame: bytes = compressor.compress(chunk, zstd.ZstdCompressor.FLUSH_FRAME)
    return frame if len(frame) <= len(chunk) - len(chunk) // _LEAST_GAIN - 1 else None


def _may_shrink(chunk: memoryview) -> bool:
    """Tell from samples, at a tenth of the price: most large chunks are compressed already, or noise."""
    places = range(0, len(chunk), len(chunk) // _SAMPLES)
    sample = b"".join(chunk[at : at + _SAMPLE_BYTES] for at in places)
    return len(zstd.compress(sample, _LEVEL)) < len(sample) - len(sample) // (4 * _LEAST_GAIN)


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
    return None if base is None or len(base) < _LEAST_BASE else zstd.ZstdDict(base, is_raw=True).as_prefix
