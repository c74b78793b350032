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

from ringgossip.content.chunks import compress, decompress, zstd
from ringgossip.errors import PeerMisbehaved

_MAGIC: Final = b"RGP"
_HEADER_BYTES: Final = len(_MAGIC) + 1
_WIDTHS: Final = (2, 4)
_XOR: Final = 128
_XOR_BYTES: Final = 2**15  # Integers of this size stay in the cache, and hold the GIL only briefly.
# The sample is a 32nd of the chunk, in 16 pieces; a piece's length and offset are multiples of every width.
_PIECES, _SAMPLE_DIVISOR, _MIN_PIECE = 16, 32, 256
# Below this fraction of the chunk, a size limit leaves too little to save: the sample would cost more time.
_MIN_LIMIT: Final = 1 / 64
_MIN_DENSE_BYTES: Final = 2**18  # A smaller chunk gives too small a sample, and its zstd delta is cheap.
# Fraction of equal bytes from which a piece counts as changed in place. A training step keeps about a quarter
# of fp32; unrelated bf16 weights agree in under a tenth.
_MIN_EQUAL: Final = 1 / 8
_CLEAR_WIN: Final = 0.9  # size of the sample's planes, relative to its zstd delta


def is_planes(body: bytes | memoryview) -> bool:
    """Return whether `body` starts like an encoded chunk. An uncompressed chunk may do so too."""
    return len(body) >= _HEADER_BYTES and body[: len(_MAGIC)] == _MAGIC


def is_xor(body: bytes | memoryview) -> bool:
    """Return whether `body` is an encoded chunk that needs its delta base."""
    return is_planes(body) and body[len(_MAGIC)] >= _XOR


def is_dense(chunk: memoryview, base: memoryview) -> bool:
    """Return whether a sample shows a dense update, for which a zstd delta need not be tried."""
    length = len(chunk)
    if not _MIN_DENSE_BYTES <= length <= len(base):
        return False
    new, old = _sample(chunk, length), _sample(base, length)
    changes = _xor(new, old)
    piece = len(changes) // _PIECES
    if any(changes.count(0, at, at + piece) < _MIN_EQUAL * piece for at in range(0, len(changes), piece)):
        return False  # This piece may have moved, which only zstd finds.
    delta = compress(memoryview(new), memoryview(old)) or new
    if len(delta) <= _MIN_LIMIT * len(new):
        return False  # The sample has too few changes to judge by.
    return any(len(_frame(changes, width)) < _CLEAR_WIN * len(delta) for width in _WIDTHS)


def encode(chunk: memoryview, base: memoryview | None, limit: float) -> bytes | None:
    """Encode `chunk` in the best mode for a sample; return None unless that takes under `limit` bytes."""
    length = len(chunk)
    if limit <= _MIN_LIMIT * length or length < _PIECES * _MIN_PIECE:
        return None
    samples = {0: _sample(chunk, length)}
    if base:
        samples[_XOR] = _xor(samples[0], _sample(base, length))
    size, flag, width = min(
        (len(_frame(sample, width)), flag, width) for flag, sample in samples.items() for width in _WIDTHS
    )
    if size * length >= limit * len(samples[0]):
        return None
    data = _xor(chunk, base) if flag and base else bytearray(chunk)  # Slicing `bytes` is slower.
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


def _sample(data: memoryview, length: int) -> bytearray:
    """Return the sample of a chunk of `length` bytes, or the same ranges of its base."""
    piece = max(_MIN_PIECE, length // _SAMPLE_DIVISOR // _PIECES) & -4
    step = length // _PIECES & -4
    return bytearray().join(data[at : at + piece] for at in range(0, _PIECES * step, step))


def _xor(data: bytes | bytearray | memoryview, base: bytes | bytearray | memoryview) -> bytearray:
    result = bytearray(data)
    for at in range(0, len(result), _XOR_BYTES):
        block = slice(at, min(at + _XOR_BYTES, len(result)))
        number = int.from_bytes(data[block], "little") ^ int.from_bytes(base[block], "little")
        result[block] = number.to_bytes(block.stop - at, "little")
    return result


def _frame(data: bytearray, width: int) -> bytes:
    """Compress the planes of `data`. Each ends a zstd block, so that no two share a Huffman table."""
    # Chance matches in a plane cost more than its literals, so use the smallest match table. Runs remain.
    parameter = zstd.CompressionParameter
    options: dict[int, int] = {parameter.compression_level: 1, parameter.min_match: 7, parameter.hash_log: 6}
    compressor = zstd.ZstdCompressor(options=options)
    compressor.set_pledged_input_size(len(data))
    blocks = [compressor.compress(data[plane::width], compressor.FLUSH_BLOCK) for plane in range(width)]
    return b"".join((*blocks, compressor.flush()))
