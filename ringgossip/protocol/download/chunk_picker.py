"""Chunk sets, and the choice of the next chunk to request: rarest first, with random ties.

A chunk set is an integer used as a bit set. The number of holders of each chunk is kept in bit planes (a
vertical counter): plane k holds bit k of every chunk's count. Adding a holder is a ripple-carry addition over
the planes, and finding the rarest candidates walks down from the highest plane. Both take a few big-integer
operations regardless of the number of chunks: exact rarest first for a 50 GB database (800,000 chunks) takes
about a millisecond.

Source: Legout, Urvoy-Keller, Michiardi 2006, "Rarest first and choke algorithms are enough".
"""

from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Final, Protocol

_WINDOW: Final = (1 << 1024) - 1
_NOT_ZERO: Final = b"\0" + b"\1" * 255
_BITS_OF_BYTE: Final = tuple(tuple(bit for bit in range(8) if byte >> bit & 1) for byte in range(256))


class Bits(Protocol):
    """The part of `random.Random` that is used to break ties."""

    def getrandbits(self, k: int, /) -> int:
        """Return an integer of `k` random bits."""
        ...


def full_set(count: int) -> int:
    """Return the set of all chunks 0 .. count - 1."""
    return (1 << count) - 1


def bits_of(chunks: int) -> Iterator[int]:
    """Yield the members of a bit set in ascending order.

    Scans the bytes, because repeatedly extracting the lowest bit of a large integer takes quadratic time.
    """
    if not chunks & (chunks - 1):  # Fast path: at most one bit is set.
        if chunks:
            yield chunks.bit_length() - 1
        return
    packed = chunks.to_bytes((chunks.bit_length() + 7) // 8, "little")
    find, place = packed.translate(_NOT_ZERO).find, -1
    while (place := find(1, place + 1)) >= 0:
        for bit in _BITS_OF_BYTE[packed[place]]:
            yield 8 * place + bit


def set_of(chunks: Iterable[int]) -> int:
    """Return the bit set of these indices, building the large integer only once."""
    members = sorted(chunks)
    if len(members) < 2:
        return 1 << members[0] if members else 0
    first = members[0] >> 3
    packed = bytearray((members[-1] >> 3) - first + 1)
    for index in members:
        packed[(index >> 3) - first] |= 1 << (index & 7)
    return int.from_bytes(packed, "little") << 8 * first


def without(chunks: int, others: int) -> int:
    """Return the set difference; twenty times faster than `& ~others`, whose operand is negative."""
    return chunks ^ (chunks & others)


class ChunkSet:
    """A growing set of chunks with constant-time insertion and lookup."""

    __slots__ = ("_bytes", "_length", "count")

    def __init__(self, count: int, chunks: int = 0) -> None:
        """Start with `chunks`, all of them below `count`."""
        self.count = count
        self._bytes = bytearray(chunks.to_bytes((count + 7) // 8, "little"))
        self._length = chunks.bit_count()

    def __contains__(self, index: int) -> bool:
        return index < self.count and bool(self._bytes[index >> 3] >> (index & 7) & 1)

    def __len__(self) -> int:
        return self._length

    def add(self, index: int) -> None:
        """Add one chunk, which must be below `count`."""
        if index not in self:
            self._bytes[index >> 3] |= 1 << (index & 7)
            self._length += 1

    def add_all(self, chunks: int) -> None:
        """Add a bit set, whose members must be below `count`."""
        members = self.as_int() | chunks
        self._bytes[:] = members.to_bytes(len(self._bytes), "little")
        self._length = members.bit_count()

    def as_int(self) -> int:
        """Return the members as a bit set."""
        return int.from_bytes(self._bytes, "little")

    def bitmap(self) -> bytes:
        """Return the members as on the wire: least significant bit first."""
        return bytes(self._bytes)


class Availability:
    """The number of partial holders of each chunk.

    Peers with a complete copy add the same amount to every chunk, so they are not counted.
    """

    __slots__ = ("_planes",)

    def __init__(self) -> None:
        self._planes: list[int] = []

    def add(self, chunks: int) -> None:
        """Count one more holder for each of these chunks."""
        carry = chunks
        for level, plane in enumerate(self._planes):
            if not carry:
                return
            self._planes[level] = plane ^ carry
            carry &= plane
        if carry:
            self._planes.append(carry)

    def remove(self, chunks: int) -> None:
        """Count one holder fewer for each of these chunks, which must have been added before."""
        borrow = chunks
        for level, plane in enumerate(self._planes):
            if not borrow:
                break
            self._planes[level] = plane ^ borrow
            borrow = without(borrow, plane)
        while self._planes and not self._planes[-1]:
            self._planes.pop()

    def rarest(self, candidates: int) -> int:
        """Return those of `candidates` that have the fewest holders."""
        for plane in reversed(self._planes):
            scarcer = without(candidates, plane)
            if scarcer:
                candidates = scarcer
        return candidates


def every(count: int, step: int, first: int) -> int:
    """Return the set of `first`, `first + step`, ... below `count`."""
    chunks, length = 1, step
    while length < count:
        chunks |= chunks << length
        length *= 2
    return chunks << first & full_set(count)


def pick(candidates: int, count: int, limit: int, rng: Bits) -> list[int]:
    """Return up to `limit` of `candidates`, ascending from a random position and wrapping around.

    `count` is the total number of chunks. Adjacent chunks are picked together for sequential disk I/O.
    """
    if not candidates or limit <= 0:
        return []
    start = rng.getrandbits(32) * count >> 32
    above = candidates >> start
    if (near := above & _WINDOW).bit_count() >= limit:  # Fast path: avoids scanning the whole set.
        return [start + index for index in islice(bits_of(near), limit)]
    upwards = (start + index for index in bits_of(above))
    return list(islice(chain(upwards, bits_of(candidates & full_set(start))), limit))
