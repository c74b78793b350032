"""Encode a chunk of floating-point numbers, alone or as its difference from an older version.

A training step changes the low bits of many weights, so zstd finds few matches in the older chunk. This codec
subtracts that chunk instead (`float_planes.py`). It is lossless for any bytes.

    "RGF" | mode | width | skip | shift | check | the bytes outside whole numbers | one zstd frame of planes

No file format is parsed. A sample shows the `width` of the numbers, and the `skip` bytes before the first.
If a pickle before the tensors has grown, the old numbers are `shift` bytes away, partly in a neighbouring
chunk. A request names only the chunk at the same position, so `check` is a short hash of the shifted bytes.

The history stores these frames, so every later release has to read them. numpy is loaded for the first chunk
that looks like numbers.
"""

from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import cache
from struct import Struct
from typing import TYPE_CHECKING, Final, NamedTuple

from ringgossip._base.backoff import Backoff
from ringgossip._base.lazy_numpy import load_numpy
from ringgossip.content.chunks import decompress_up_to, hash_bytes, keep_freed_memory, zstd
from ringgossip.errors import PeerMisbehaved

if TYPE_CHECKING:
    from ringgossip.weights.float_planes import Planes

_Bytes = bytes | memoryview
# Returns the older version's chunk at this distance from ours: -1, 0 or 1. It is empty if there is none.
Older = Callable[[int], _Bytes]

_MAGIC: Final = b"RGF"
HEADER: Final = Struct("<3sBBBi4s")
_NO_CHECK: Final = bytes(4)
_WIDTHS: Final = (1, 2, 4)
_MAX_PLANE_RATIO: Final = 3  # Gaps and differences take at most twice a chunk's length, and counts the rest.
_MIN_LENGTH: Final = 4096
_PIECES: Final = 16  # of a sample, which is spread evenly over its chunk
_PIECE_BYTES: Final = 1024
_LANE_SAMPLE: Final = 512  # bytes of each lane whose distinct values are counted
_ALL_BYTES: Final = bytes(range(256))
_MIN_DROP: Final = 40  # Of 512 noisy bytes, 220 are distinct; of the high bytes of fp16, under 120.
# Shares of equal high bytes. Unrelated weights have about a fifth.
_RELATED: Final = 0.5
_SURELY_RELATED: Final = 0.9
_NEEDLES: Final = 4
_NEEDLE_NUMBERS: Final = 16  # Their high bytes have about 40 bits of entropy.
_MAX_REST: Final = 64  # chunks without a search, after searches have failed
# Chance matches in a plane cost more than its literals, so use the smallest match table. Runs remain.
_HUFFMAN: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.min_match: 7,
    zstd.CompressionParameter.hash_log: 6,
}
_SORT_BYTES: Final = 8 * 2**20  # what sorting the numbers of a chunk allocates
_MIN_BLOCK: Final = 64  # bytes; a shorter piece shares the next one's Huffman table


class Mode(IntEnum):
    """How the numbers of a frame are encoded."""

    ALONE = 0  # without a base
    FAST = 1  # as differences
    SMALL = 2  # as differences, grouped by exponent: a fifth smaller, and a third as fast
    UNDO = 3  # as in `FAST`, but the differences are subtracted: see `frames.py`


class OtherBase(PeerMisbehaved):
    """The sender's older version has the chunk that we named, but another neighbour."""


class Layout(NamedTuple):
    """Where the numbers of a chunk are."""

    width: int
    skip: int

    def numbers(self, data: _Bytes) -> memoryview:
        """Return the part of `data` that consists of whole numbers."""
        rest = memoryview(data)[self.skip :]
        return rest[: len(rest) - len(rest) % self.width]

    def high_bytes(self, data: bytes) -> bytes:
        """Return each number's byte with the sign and exponent, which most steps leave as it is."""
        return data[self.skip + self.width - 1 :: self.width]


_BYTES: Final = Layout(1, 0)  # as of quantised weights


class Encoded(NamedTuple):
    """A frame, and whether every part of the chunk was found in the base."""

    frame: bytes
    is_aligned: bool


class ShiftSearch:
    """Finds how far the chunks of one file have moved. Threads may share it, at the cost of a search."""

    def __init__(self) -> None:
        self._last = 0
        self._cooldown = Backoff(1, _MAX_REST)
        self._resting = 0

    def find(self, chunk: memoryview, older: Older, layout: Layout) -> int:
        """Return the shift at which the older version is most like `chunk`."""
        ours = layout.high_bytes(_sample(chunk))

        @cache
        def likeness(shift: int) -> float:
            return _likeness(ours, layout.high_bytes(_sample(_window(older, shift, len(chunk)))))

        if likeness(0) >= _SURELY_RELATED:
            return 0
        best = max((0, self._last), key=likeness)
        if likeness(best) >= _SURELY_RELATED:
            return best
        if self._resting > 0:  # Another model, or a moment of Adam, is nowhere in the older version.
            self._resting -= 1
            return best
        for shift in _candidates(chunk, older, layout):
            if likeness(shift) > max(_RELATED, likeness(best)):
                self._last = shift
                self._cooldown.reset()
                return shift
        self._resting = int(self._cooldown.failed())
        return best


# --- encoding -------------------------------------------------------------------------------------


def encode(
    chunk: memoryview, older: Older | None, small_above: float = 1.0, search: ShiftSearch | None = None
) -> Encoded | None:
    """Encode a chunk; return None if it does not look like numbers.

    `Mode.SMALL` is used if `Mode.FAST` would leave more than the share `small_above` of a chunk of 16-bit
    numbers. Its time goes by their count, so half of that share suffices for 32 bits.
    """
    if len(chunk) < _MIN_LENGTH:
        return None
    sample = _sample(chunk)
    layout = _layout_of(sample)
    if older is None:
        return None if layout is None else Encoded(pack(chunk, Mode.ALONE, layout), is_aligned=False)
    if layout is not None and small_above >= 1 and (frame := _pack_if_sparse(chunk, older(0), layout)):
        return Encoded(frame, is_aligned=True)
    shift = 0 if layout is None else (search or ShiftSearch()).find(chunk, older, layout)
    base = _window(older, shift, len(chunk))
    old_sample = _sample(base)
    if layout is None:
        if not _is_aligned(sample, old_sample, _BYTES) or _likeness(sample, old_sample) > 1 - 1 / 256:
            return None  # zstd is as good for a few changes, and better for text that has moved.
        layout = _BYTES
    mode = _mode_for(sample, old_sample, layout, small_above)
    if mode is Mode.ALONE:
        return Encoded(pack(chunk, mode, layout), is_aligned=False)
    return Encoded(pack(chunk, mode, layout, base, shift), _is_aligned(sample, old_sample, layout))


def encode_if_sparse(chunk: memoryview, base: _Bytes) -> bytes | None:
    """Return the frame that `encode` makes if few numbers have changed in place; otherwise None."""
    layout = _layout_of(_sample(chunk)) if len(chunk) >= _MIN_LENGTH else None
    return None if layout is None else _pack_if_sparse(chunk, base, layout)


def has_smaller_mode(frame: _Bytes, length: int, small_above: float) -> bool:
    """Return whether `encode` would prefer `Mode.SMALL` to this frame of a chunk with `length` bytes."""
    _, mode, width, _, _, _ = HEADER.unpack_from(frame)
    return mode == Mode.FAST and width > 1 and _is_large(len(frame) / length, width, small_above)


def _is_large(share: float, width: int, small_above: float) -> bool:
    return small_above < 1 and share > small_above * 2 / width


def pack(chunk: _Bytes, mode: Mode, layout: Layout, base: _Bytes = b"", shift: int = 0) -> bytes:
    """Return the frame of a chunk. `base` is as long: the bytes of the older version from `shift` on."""
    _load()
    from ringgossip.weights import float_planes

    numbers = layout.numbers(chunk)
    match mode:
        case Mode.ALONE:
            pieces = float_planes.write_alone(numbers, layout.width)
        case Mode.FAST:
            pieces = float_planes.write_changes(numbers, layout.numbers(base), layout.width)
        case Mode.UNDO:
            pieces = float_planes.write_changes(layout.numbers(base), numbers, layout.width)
        case Mode.SMALL:
            pieces = float_planes.write_grouped(numbers, layout.numbers(base), layout.width)
    return _frame(chunk, HEADER.pack(_MAGIC, mode, *layout, shift, _check(base, shift)), layout, pieces)


def _pack_if_sparse(chunk: memoryview, base: _Bytes, layout: Layout) -> bytes | None:
    """Return the frame of a chunk in which few numbers have changed, which needs none of the samples."""
    if len(base) != len(chunk):
        return None
    _load()
    from ringgossip.weights import float_planes

    pieces = float_planes.write_if_sparse(layout.numbers(chunk), layout.numbers(base), layout.width)
    if pieces is None:
        return None
    return _frame(chunk, HEADER.pack(_MAGIC, Mode.FAST, *layout, 0, _NO_CHECK), layout, pieces)


def _frame(chunk: _Bytes, header: bytes, layout: Layout, pieces: Iterable[_Bytes]) -> bytes:
    edges = chunk[: layout.skip], chunk[layout.skip + len(layout.numbers(chunk)) :]
    return b"".join((header, *edges, *_compressed(pieces)))


def _compressed(pieces: Iterable[_Bytes]) -> Iterator[bytes]:
    compressor = zstd.ZstdCompressor(options=_HUFFMAN)
    for piece in pieces:
        if len(piece) < _MIN_BLOCK:
            yield compressor.compress(piece)
        else:
            yield compressor.compress(piece, compressor.FLUSH_BLOCK)
    yield compressor.flush()


def _mode_for(sample: bytes, old_sample: bytes, layout: Layout, small_above: float) -> Mode:
    is_related = _likeness(layout.high_bytes(sample), layout.high_bytes(old_sample)) >= _SURELY_RELATED
    has_choice = small_above < 1 and layout != _BYTES
    if is_related and not has_choice:
        return Mode.FAST
    size = len(pack(sample, Mode.FAST, layout, old_sample))
    if not is_related and len(pack(sample, Mode.ALONE, layout)) <= size:
        return Mode.ALONE
    if has_choice and _is_large(size / len(sample), layout.width, small_above):
        return Mode.SMALL
    return Mode.FAST


def _sample(data: _Bytes) -> bytes:
    """Return pieces from all over a chunk, each at a multiple of every width."""
    step = len(data) // _PIECES & -4
    length = min(step, _PIECE_BYTES)
    return b"".join([data[piece * step : piece * step + length] for piece in range(_PIECES)])


def _layout_of(sample: bytes) -> Layout | None:
    """Find the high bytes: they have far fewer distinct values than the noisy bytes before them."""
    stride = 4 * max(1, len(sample) // (4 * _LANE_SAMPLE))
    distinct = [_count_distinct(sample[lane::stride]) for lane in range(4)]
    drops = [distinct[lane - 1] - distinct[lane] for lane in range(4)]
    high = drops.index(max(drops))
    if drops[high] < _MIN_DROP:
        return None
    width = 2 if 2 * drops[high - 2] > drops[high] else 4
    return Layout(width, skip=(high + 1) % width)


def _count_distinct(data: bytes) -> int:
    """Return `len(set(data))`, in a tenth of the time. Other threads wait for the GIL meanwhile."""
    return len(_ALL_BYTES) - len(_ALL_BYTES.translate(None, delete=data))


def _likeness(one: bytes, other: bytes) -> float:
    """Return the share of equal bytes."""
    changes = int.from_bytes(one, "little") ^ int.from_bytes(other, "little")
    return changes.to_bytes(len(one), "little").count(0) / len(one)


def _is_aligned(sample: bytes, old_sample: bytes, layout: Layout) -> bool:
    ours = layout.high_bytes(sample)
    theirs = layout.high_bytes(old_sample)
    step = len(ours) // _PIECES
    pieces = (slice(piece * step, (piece + 1) * step) for piece in range(_PIECES))
    return all(_likeness(ours[piece], theirs[piece]) >= _RELATED for piece in pieces)


def _candidates(chunk: memoryview, older: Older, layout: Layout) -> Iterator[int]:
    """Yield the shifts at which the older version has a run of this chunk's high bytes."""
    width = layout.width
    before = older(-1)
    around = bytearray().join((before, older(0), older(1)))
    lanes = [around[lane::width] for lane in range(width)]
    for needle in range(_NEEDLES):
        start = (len(chunk) * (2 * needle + 1) // (2 * _NEEDLES) & -4) + layout.skip + width - 1
        run = bytes(chunk[start : start + _NEEDLE_NUMBERS * width : width])
        for lane, haystack in enumerate(lanes):
            if (found := haystack.find(run)) >= 0:
                yield lane + found * width - len(before) - start


# --- decoding -------------------------------------------------------------------------------------


def is_frame(body: _Bytes) -> bool:
    """Return whether `body` starts like a frame. An uncompressed chunk may do so too."""
    return len(body) >= HEADER.size and body[: len(_MAGIC)] == _MAGIC


def distances(frame: _Bytes) -> tuple[int, ...]:
    """Return which chunks of the older version a frame needs, as arguments of `Older`."""
    _, mode, _, _, shift, _ = HEADER.unpack_from(frame)
    if mode == Mode.ALONE:
        return ()
    if shift == 0:
        return (0,)
    return (-1, 0) if shift < 0 else (0, 1)


def decode(frame: memoryview, length: int, older: Older | None) -> memoryview:
    """Decode a frame into a chunk of `length` bytes, or raise `PeerMisbehaved`.

    A wrong base may go unnoticed here; the caller's hash check catches it.
    """
    if not is_frame(frame):
        raise PeerMisbehaved("sent a chunk in an unknown encoding")
    _, mode, width, skip, shift, check = HEADER.unpack_from(frame)
    if mode > max(Mode) or width not in _WIDTHS or skip >= min(width, length):
        raise PeerMisbehaved("sent a chunk in an unknown encoding")
    if mode == Mode.SMALL and width == 1:
        raise PeerMisbehaved("sent bytes that are grouped by exponent")
    planes_at = HEADER.size + skip + (length - skip) % width
    edges = frame[HEADER.size : planes_at]
    planes = _planes(frame[planes_at:], length, width)
    if mode == Mode.ALONE:
        numbers = planes.read_alone(length - len(edges))
    elif older is None:
        raise PeerMisbehaved("sent a delta for a chunk that has no delta base")
    else:
        base = _window(older, shift, length)
        if check != _check(base, shift):
            raise OtherBase("sent a delta against another version")
        old = Layout(width, skip).numbers(base)
        if mode == Mode.SMALL:
            numbers = planes.read_grouped(old)
        else:
            numbers = planes.read_changes(old, subtracts=mode == Mode.UNDO)
    if not edges:
        return numbers
    return memoryview(b"".join((edges[:skip], numbers, edges[skip:])))


def pack_sum(steps: Iterable[_Bytes], length: int, width: int) -> bytes:
    """Add up frames of this `width` for which `frames.is_reversible` holds. Raises `PeerMisbehaved`."""
    if width not in _WIDTHS:
        raise PeerMisbehaved("sent a chunk in an unknown encoding")
    _load()
    from ringgossip.weights import float_planes

    changes = (
        _planes(memoryview(frame)[HEADER.size :], length, width).read_differences(
            length, negated=HEADER.unpack_from(frame)[1] == Mode.UNDO
        )
        for frame in steps
    )
    header = HEADER.pack(_MAGIC, Mode.FAST, width, 0, 0, _NO_CHECK)
    return b"".join((header, *_compressed(float_planes.write_sum(changes, length, width))))


def _planes(compressed: memoryview, length: int, width: int) -> "Planes":
    pieces = decompress_up_to(compressed, _MAX_PLANE_RATIO * max(length, _MIN_LENGTH))
    _load()
    from ringgossip.weights.float_planes import Planes

    return Planes(pieces, width)


# --- both -----------------------------------------------------------------------------------------


@cache
def _load() -> None:
    load_numpy()
    keep_freed_memory(_SORT_BYTES)


def _window(older: Older, shift: int, length: int) -> _Bytes:
    """Return `length` bytes of the older version, from `shift` bytes after our chunk's start.

    Bytes beyond its ends, or beyond the neighbouring chunks, are zeros.
    """
    here = memoryview(older(0))
    if shift == 0 and len(here) >= length:
        return here[:length]
    parts: list[_Bytes]
    if shift == 0:
        parts = [here]
    elif shift > 0:
        parts = [here[shift:], memoryview(older(1))[max(0, shift - len(here)) : shift + length - len(here)]]
    else:
        before = memoryview(older(-1))[shift:]
        parts = [bytes(min(length, -shift - len(before))), before, here[: max(0, length + shift)]]
    return b"".join(parts)[:length].ljust(length, b"\0")


def _check(base: _Bytes, shift: int) -> bytes:
    return hash_bytes(base)[: len(_NO_CHECK)] if shift else _NO_CHECK
