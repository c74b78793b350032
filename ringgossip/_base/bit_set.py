"""Sets of small numbers, such as chunk indices.

A plain integer, whose bit i is member i, suits operations on whole sets. `BitSet` suits a set that grows one
member at a time, where each step would copy the whole integer.
"""

from collections.abc import Iterable, Iterator
from typing import Final

_NOT_ZERO: Final = b"\0" + b"\1" * 255
_BITS_OF_BYTE: Final = tuple(tuple(bit for bit in range(8) if byte >> bit & 1) for byte in range(256))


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
    find, index = packed.translate(_NOT_ZERO).find, -1
    while (index := find(1, index + 1)) >= 0:
        for bit in _BITS_OF_BYTE[packed[index]]:
            yield 8 * index + bit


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


class BitSet:
    """A fixed-size bit set in which setting a bit takes constant time. `count` bits are set."""

    __slots__ = ("_bytes", "count", "length")

    def __init__(self, length: int, packed: bytes = b"") -> None:
        self.length = length
        self._bytes = bytearray((length + 7) // 8)
        if len(packed) == len(self._bytes):
            self._bytes[:] = packed
            if length % 8:
                self._bytes[-1] &= (1 << length % 8) - 1
        self.count = int.from_bytes(self._bytes, "little").bit_count()

    @classmethod
    def of(cls, length: int, members: int) -> BitSet:
        """Return the set for an integer whose bits are all below `length`."""
        return cls(length, members.to_bytes((length + 7) // 8, "little"))

    def __contains__(self, index: int) -> bool:
        return index < self.length and bool(self._bytes[index >> 3] >> (index & 7) & 1)

    def add(self, index: int) -> bool:
        """Set a bit below `length`; return whether it was clear."""
        if index in self:
            return False
        self._bytes[index >> 3] |= 1 << (index & 7)
        self.count += 1
        return True

    def add_all(self, members: int) -> None:
        """Set the bits of an integer, which must all be below `length`."""
        members |= self.as_int()
        self._bytes[:] = members.to_bytes(len(self._bytes), "little")
        self.count = members.bit_count()

    @property
    def full(self) -> bool:
        return self.count == self.length

    def missing(self) -> Iterator[int]:
        """Yield the bits that are clear, in ascending order."""
        first = 8 * (len(self._bytes) - len(self._bytes.lstrip(b"\xff")))
        return (index for index in range(first, self.length) if index not in self)

    def packed(self) -> bytes:
        """Return the set as on the wire and on disk: least significant bit first."""
        return bytes(self._bytes)

    def as_int(self) -> int:
        """Return the set as an integer whose bit i is member i."""
        return int.from_bytes(self._bytes, "little")
