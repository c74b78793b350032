"""Spans: adjacent chunks of one request that travel as one body.

A body costs the same scheduling and system calls whatever its size, and for a chunk of 64 KiB that is more
than its copy costs. A span is the uncompressed bytes of its chunks, sent under the index of the first. Its
length identifies it: a body that is shorter than its chunk is compressed, and a longer one is a span. Each
chunk is still verified against its own hash.
"""

from collections.abc import Iterator
from typing import Final

from ringgossip.content.chunks import chunk_count

MAX_SPAN_BYTES: Final = 2**20  # Part of the protocol. A longer body would leave the CPU's cache.


class SpanDamaged(Exception):
    """The chunks `wrong` of a span failed verification; the others were written."""

    def __init__(self, wrong: tuple[int, ...]) -> None:
        super().__init__(f"chunks {wrong} do not match the manifest")
        self.wrong = wrong


def chunks_in_body(first: int, length: int, size: int, chunk_size: int) -> range:
    """Return the chunks that a body of `length` bytes carries: only `first`, unless it is a valid span."""
    end = first * chunk_size + length
    ends_with_a_chunk = end == size or (end < size and length % chunk_size == 0)
    is_span = chunk_size < length <= MAX_SPAN_BYTES and ends_with_a_chunk
    return range(first, chunk_count(end, chunk_size) if is_span else first + 1)


def split_span(first: int, span: memoryview, chunk_size: int) -> Iterator[tuple[int, memoryview]]:
    """Yield the index and the bytes of each chunk of a span."""
    for index, start in enumerate(range(0, len(span), chunk_size), first):
        yield index, span[start : start + chunk_size]
