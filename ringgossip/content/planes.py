"""Encode chunks of floating-point numbers as byte planes, optionally XORed with their delta base.

A training step changes the low bits of every weight, so zstd finds no matches in the older chunk. XOR with
that chunk turns the unchanged high bits into zeros. Plane `i` holds bytes `i`, `i + width`, ... of the
result, which separates the predictable bytes from the noise.

    "RGP" | mode | one zstd frame of the concatenated planes

`mode` is the width, 2 or 4, plus 128 for XOR. The base is truncated or padded with zeros to the chunk's
length. The frame has no dictionary, and is bounded like any other (`chunks.decompress`).

No file format is parsed. A tensor that starts at an odd offset only rotates the planes, and a sample decides
the mode. Only the standard library is used: integers do the XOR, and slices the transposition.
"""

from typing import Final

from ringgossip.content.chunks import decompress, zstd
from ringgossip.errors import PeerMisbehaved

_MAGIC: Final = b"RGP"
_HEADER_BYTES: Final = len(_MAGIC) + 1
_WIDTHS: Final = (2, 4)
_XOR: Final = 128
# The sample is a 32nd of the chunk, in 16 pieces; a piece's length and offset are multiples of every width.
_PIECES, _SAMPLE_DIVISOR, _MIN_PIECE = 16, 32, 256
# Below this fraction of the chunk, a size limit leaves too little to save: the sample would cost more time.
_MIN_LIMIT: Final = 1 / 64


def is_planes(body: bytes | memoryview) -> bool:
    """Return whether `body` starts like an encoded chunk. An uncompressed chunk may do so too."""
    return len(body) >= _HEADER_BYTES and body[: len(_MAGIC)] == _MAGIC


def is_xor(body: bytes | memoryview) -> bool:
    """Return whether `body` is an encoded chunk that needs its delta base."""
    return is_planes(body) and body[len(_MAGIC)] >= _XOR


def encode(chunk: memoryview, base: memoryview | None, limit: float) -> bytes | None:
    """Encode `chunk` in the best mode for a sample; return None unless that takes under `limit` bytes."""
    length = len(chunk)
    if zstd is None or limit <= _MIN_LIMIT * length or length < _PIECES * _MIN_PIECE:
        return None
    samples = {0: _sample(chunk, length)}
    if base:
        samples[_XOR] = _xor(samples[0], _sample(base, length))
    size, flag, width = min(
        (len(_frame(sample, width)), flag, width) for flag, sample in samples.items() for width in _WIDTHS
    )
    if size * length >= limit * len(samples[0]):
        return None
    data = _xor(chunk, base) if flag and base else bytes(chunk)
    body = _MAGIC + bytes([flag + width]) + _frame(data, width)
    return body if len(body) < limit else None


def decode(body: memoryview, length: int, base: memoryview | None = None) -> bytes | bytearray:
    """Decode a body into a chunk of `length` bytes, or raise `PeerMisbehaved`.

    A wrong `base` goes unnoticed here; the caller's hash check catches it.
    """
    width = body[len(_MAGIC)] % _XOR if is_planes(body) else 0
    if width not in _WIDTHS:
        raise PeerMisbehaved("sent a chunk in an unknown encoding")
    if is_xor(body) and base is None:
        raise PeerMisbehaved("sent a delta for a chunk that has no delta base")
    planes = memoryview(decompress(body[_HEADER_BYTES:], length))
    data, start = bytearray(length), 0
    for plane in range(width):
        end = start + len(range(plane, length, width))
        data[plane::width], start = planes[start:end], end
    return _xor(data, base) if is_xor(body) and base else data


def _sample(data: memoryview, length: int) -> bytes:
    """Return the sample of a chunk of `length` bytes, or the same ranges of its base."""
    piece = max(_MIN_PIECE, length // _SAMPLE_DIVISOR // _PIECES) & -4
    step = length // _PIECES & -4
    return b"".join(data[at : at + piece] for at in range(0, _PIECES * step, step))


def _xor(data: bytes | bytearray | memoryview, base: bytes | memoryview) -> bytes:
    result = int.from_bytes(data, "little") ^ int.from_bytes(base[: len(data)], "little")
    return result.to_bytes(len(data), "little")


def _frame(data: bytes, width: int) -> bytes:
    """Compress the planes of `data`. Each ends a zstd block, so that no two share a Huffman table."""
    # Chance matches in a plane cost more than its literals, so use the smallest match table. Runs remain.
    parameter = zstd.CompressionParameter
    options = {parameter.compression_level: 1, parameter.min_match: 7, parameter.hash_log: 6}
    compressor = zstd.ZstdCompressor(options=options)
    compressor.set_pledged_input_size(len(data))
    blocks = [compressor.compress(data[plane::width], compressor.FLUSH_BLOCK) for plane in range(width)]
    return b"".join((*blocks, compressor.flush()))
