"""How items are numbered, and how a record names a set of numbers.

An author draws a new *stream* at each start, so no number means two items, even after its data folder was
restored from a backup. Numbers go on from one stream to the next, which gives an author's items their order.

A record has room for a bit set of 1,024 numbers. So a batch, and a statement, concern one *block* of them.

    a batch's metadata = {stream: hex, first: number, items: count}, and `mask` in hex if there are gaps
    attrs.receipts     = msgpack [stream, the block's first number, bit set, bit set], in little endian
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

import msgpack

from ringgossip.content.record import Scalar

BLOCK_SIZE: Final = 1024
STREAM_BYTES: Final = 8


class Block(NamedTuple):
    """The numbers of a stream from `start`, which is a multiple of `BLOCK_SIZE`."""

    author: str
    stream: bytes
    start: int

    def numbers(self, bits: int) -> Iterator[int]:
        """Yield the numbers of a bit set, in order."""
        while bits:
            lowest = bits & -bits
            yield self.start + lowest.bit_length() - 1
            bits ^= lowest

    def between(self, first: int, last: int) -> int:
        """Return the bit set of those numbers from `first` to `last` that are in this block."""
        low = max(0, first - self.start)
        high = min(BLOCK_SIZE, last + 1 - self.start)
        return (1 << high) - (1 << low) if low < high else 0


class Numbers(NamedTuple):
    """The items of a batch."""

    block: Block
    bits: int
    turn: int  # orders the batches of an author


class Marks(NamedTuple):
    """What a statement says of a block, as bit sets."""

    taken: int = 0  # In the author's statement: done.
    # In an inbox's statement: its rules leave them out. In the author's: done, but the file is still in the
    # outbox, and would be sent again after a lost data folder.
    left: int = 0


def block_of(author: str, stream: bytes, number: int) -> Block:
    return Block(author, stream, number - number % BLOCK_SIZE)


def blocks_between(author: str, stream: bytes, first: int, last: int) -> Iterator[tuple[Block, int]]:
    """Yield the numbers from `first` to `last`, as a bit set for each block."""
    for start in range(first - first % BLOCK_SIZE, last + 1, BLOCK_SIZE):
        block = Block(author, stream, start)
        yield block, block.between(first, last)


def bit_of(number: int) -> int:
    return 1 << number % BLOCK_SIZE


def bits_of(numbers: Iterable[int]) -> int:
    return sum(map(bit_of, numbers))


def pack_bit_sets(sets: Mapping[Block, int]) -> bytes:
    packed: bytes = msgpack.packb([(*block, f"{bits:x}") for block, bits in sets.items()])
    return packed


def unpack_bit_sets(packed: bytes) -> dict[Block, int]:
    return {Block(*block): int(bits, 16) for *block, bits in msgpack.unpackb(packed)} if packed else {}


def batch_metadata(block: Block, bits: int) -> dict[str, Scalar]:
    first = next(block.numbers(bits))
    mask = bits >> (first - block.start)
    metadata: dict[str, Scalar] = {"stream": block.stream.hex(), "first": first, "items": mask.bit_count()}
    if mask.bit_count() < mask.bit_length():
        metadata["mask"] = f"{mask:x}"
    return metadata
