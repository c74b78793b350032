"""The arithmetic of `floats.py`: turn arrays of numbers into byte planes, and back. Importing it loads numpy.

Floats of one sign sort like their bit patterns, so a training step is a small difference of integers. Zigzag
coding maps the differences 0, -1, 1, -2 to 0, 1, 2, 3, whose high bytes are zero. *Plane* `i` has byte `i` of
each number. That separates the predictable bytes from the noise, and each plane gets its own Huffman table.

    numbers  = one byte: how many planes follow | the planes; those left out are zero
    changes  = four bytes: how many have changed | numbers: the gaps between them | numbers: by how much
             | four bytes: all ones | numbers: every difference

A step moves a small weight by more units than a large one. So `Mode.SMALL` sorts the positions by the old
number's exponent, which both sides know, and has one `changes` for each group.
"""

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any, Final

import numpy
from numpy.typing import NDArray

from ringgossip.errors import PeerMisbehaved

_Array = NDArray[Any]
_Bytes = bytes | memoryview

_DENSE: Final = 2**32 - 1
_SPARSE: Final = 20  # numbers for each that has changed
_GAP_WIDTH: Final = 4
_MIN_GROUP: Final = 4096  # Fewer numbers do not pay for Huffman tables of their own.


# --- writing --------------------------------------------------------------------------------------
# Each function yields pieces, which the caller compresses one by one.


def write_alone(new: _Bytes, width: int) -> Iterator[_Bytes]:
    """Encode numbers without a base. Moving the sign to the lowest bit lets the exponent fill a byte."""
    return _write_numbers(_rotated(_array(new, width), 1))


def write_changes(new: _Bytes, old: _Bytes, width: int) -> Iterator[_Bytes]:
    """Encode the differences in their order."""
    return _write_differences(_array(new, width) - _array(old, width))


def write_if_sparse(new: _Bytes, old: _Bytes, width: int) -> Iterator[_Bytes] | None:
    """Like `write_changes`; None unless so few numbers have changed that no other form can be smaller."""
    after = _array(new, width)
    before = _array(old, width)
    is_changed = after != before
    if _SPARSE * numpy.count_nonzero(is_changed) > len(after):
        return None
    positions = numpy.flatnonzero(is_changed)
    return _write_some(positions, after.take(positions) - before.take(positions))


def write_grouped(new: _Bytes, old: _Bytes, width: int) -> Iterator[_Bytes]:
    """Encode the differences by exponent."""
    base = _array(old, width)
    order, cuts = _by_exponent(base)
    differences = (_array(new, width) - base).take(order)
    for start, end in pairwise(cuts):
        yield from _write_differences(differences[start:end])


def write_sum(steps: Iterable[tuple[_Array | slice, _Array]], length: int, width: int) -> Iterator[_Bytes]:
    """Like `write_changes`, for several results of `Planes.read_differences` in turn."""
    total = numpy.zeros(length // width, f"<u{width}")
    for positions, differences in steps:
        total[positions] += differences
    return _write_differences(total)


def _write_differences(differences: _Array) -> Iterator[_Bytes]:
    is_changed = differences != 0
    # A Huffman code spends at least a bit on each number, also on an unchanged one.
    if 2 * numpy.count_nonzero(is_changed) > len(differences):
        return _write_numbers(_zigzag(differences), _DENSE.to_bytes(4, "little"))
    positions = numpy.flatnonzero(is_changed)
    return _write_some(positions, differences.take(positions))


def _write_some(positions: _Array, differences: _Array) -> Iterator[_Bytes]:
    gaps = positions.astype("<u4")
    gaps[1:] -= gaps[:-1] + 1
    yield from _write_numbers(gaps, len(positions).to_bytes(4, "little"))
    yield from _write_numbers(_zigzag(differences))


def _write_numbers(numbers: _Array, prefix: bytes = b"") -> Iterator[_Bytes]:
    count = (int(numbers.max(initial=0)).bit_length() + 7) // 8
    yield prefix + bytes([count])
    for plane in range(count):
        yield (numbers >> 8 * plane if plane else numbers).astype("u1").data


# --- reading --------------------------------------------------------------------------------------


class Planes:
    """Reads what the functions above have written. Raises `PeerMisbehaved` for anything else."""

    def __init__(self, pieces: bytes, width: int) -> None:
        self._rest = memoryview(pieces)
        self._width = width

    def read_alone(self, length: int) -> memoryview:
        """Undo `write_alone`, for `length` bytes of numbers."""
        numbers = self._numbers(length // self._width, self._width)
        return self._finish(_rotated(numbers, 8 * self._width - 1))

    def read_changes(self, old: _Bytes, *, subtracts: bool = False) -> memoryview:
        """Undo `write_changes`. With `subtracts`, `old` has the new numbers, and the result the old ones."""
        numbers = _array(old, self._width).copy()
        positions, differences = self.read_differences(len(old), negated=subtracts)
        numbers[positions] += differences
        return numbers.view("u1").data

    def read_differences(self, length: int, *, negated: bool) -> tuple[_Array | slice, _Array]:
        """Return which numbers of `length` bytes `write_changes` has found changed, and by how much."""
        positions, differences = self._differences(length // self._width)
        self._require_end()
        return positions, -differences if negated else differences

    def read_grouped(self, old: _Bytes) -> memoryview:
        """Undo `write_grouped`."""
        numbers = _array(old, self._width).copy()
        order, cuts = _by_exponent(numbers)
        for start, end in pairwise(cuts):
            positions, differences = self._differences(end - start)
            changed = order[start:end][positions]
            numbers[changed] = numbers.take(changed) + differences
        return self._finish(numbers)

    def _differences(self, total: int) -> tuple[_Array | slice, _Array]:
        """Return which of the next `total` numbers have changed, and by how much."""
        count = int.from_bytes(self._take(4), "little")
        if count == _DENSE:
            return slice(None), _unzigzag(self._numbers(total, self._width))
        if count > total:
            raise PeerMisbehaved("sent more changes than a chunk has numbers")
        positions = self._numbers(count, _GAP_WIDTH).astype("i8")
        positions[1:] += 1
        positions.cumsum(out=positions)
        if count and positions[-1] >= total:
            raise PeerMisbehaved("sent a change beyond the end of its chunk")
        return positions, _unzigzag(self._numbers(count, self._width))

    def _numbers(self, count: int, width: int) -> _Array:
        planes = self._take(1)[0]
        if planes > width:
            raise PeerMisbehaved("sent numbers that are too wide")
        if not planes:
            return numpy.zeros(count, f"<u{width}")
        numbers = self._plane(count, width)
        for plane in range(1, planes):
            digits = self._plane(count, width)
            digits <<= 8 * plane
            numbers |= digits
        return numbers

    def _plane(self, count: int, width: int) -> _Array:
        return numpy.frombuffer(self._take(count), "u1").astype(f"<u{width}")

    def _take(self, length: int) -> memoryview:
        if length > len(self._rest):
            raise PeerMisbehaved("sent too few numbers for a chunk")
        taken = self._rest[:length]
        self._rest = self._rest[length:]
        return taken

    def _finish(self, numbers: _Array) -> memoryview:
        self._require_end()
        return numbers.view("u1").data

    def _require_end(self) -> None:
        if self._rest:
            raise PeerMisbehaved("sent too many numbers for a chunk")


# --- both -----------------------------------------------------------------------------------------


def _array(data: _Bytes, width: int) -> _Array:
    return numpy.frombuffer(data, f"<u{width}")


def _rotated(numbers: _Array, bits: int) -> _Array:
    rotated: _Array = numbers << bits
    rotated |= numbers >> (8 * numbers.itemsize - bits)
    return rotated


def _zigzag(differences: _Array) -> _Array:
    signs = differences.view(f"<i{differences.itemsize}") >> (8 * differences.itemsize - 1)
    coded: _Array = differences << 1
    coded ^= signs.view(differences.dtype)
    return coded


def _unzigzag(coded: _Array) -> _Array:
    """Undo `_zigzag`, in place."""
    signs = coded & 1
    coded >>= 1
    coded ^= numpy.negative(signs, out=signs)
    return coded


def _by_exponent(old: _Array) -> tuple[_Array, list[int]]:
    """Return the positions, sorted by the eight bits after the sign, and the bounds of their groups."""
    exponents = (old >> (8 * old.itemsize - 9)).astype("u1")
    order = exponents.argsort(kind="stable")
    cuts = [0]
    for end in exponents.searchsorted(numpy.arange(256, dtype="u1"), "right", order).tolist():
        if cuts[-1] + _MIN_GROUP <= end <= len(old) - _MIN_GROUP:
            cuts.append(end)
    return order, [*cuts, len(old)]
