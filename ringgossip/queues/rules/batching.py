"""Decide when an outbox publishes a batch, with which items, and when a batch ends.

Each batch costs a download, and a record on every member, so finished files wait briefly for company. That
pause grows with the square root of the busy workers. It also grows with the batches that are not yet done: an
absent trainer must not use up the author's names. And as in Nagle's algorithm, a batch that is not full waits
until the one before it has arrived, so batches grow when the trainer or a link is busy.

An open item that no usable batch has is packed, whether it is new or its batch was damaged or lost. If a
program takes most of a batch and leaves the rest, that rest is packed again, so that it keeps only itself.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from ringgossip.content.record import Record
from ringgossip.queues.rules.items import numbers_of
from ringgossip.queues.rules.numbers import Block
from ringgossip.queues.rules.sent import Sent, SentItems

FULL_BYTES: Final = 16 << 20
FULL_ITEMS: Final = 1024
_MIN_PAUSE: Final = 0.22  # seconds between a lone worker's batches that are not full; gossip is no faster
_PAUSE_PER_BATCH: Final = 0.001
MAX_WAIT: Final = 2.0  # seconds, for the batch before to arrive
_IDLE_SECONDS: Final = 10.0  # without a take, before the rest of a batch is packed again
_SMALL_BYTES: Final = 64 << 10  # Such rests are merged, so that they do not keep a name each.
_WINDOW_BYTES: Final = 2 * FULL_BYTES  # of batches, which a full disk may still have


@dataclass(slots=True, eq=False)
class OwnBatch:
    """A batch of ours that we have not ended."""

    record: Record
    age: int  # Later batches have a higher one.
    changed_at: float  # when an item of it was last done
    open: int = -1  # its numbers that are not done, as of `changed_at`
    partly_done_at: float = math.inf
    is_here: bool = True
    is_elsewhere: bool = False
    is_unknown: bool = False  # It is from a lost data folder, and we do not know its items.

    @property
    def block(self) -> Block:
        return numbers_of(self.record).block

    @property
    def bits(self) -> int:
        return numbers_of(self.record).bits


def pause(authors: int, open_batches: int) -> float:
    """Return the seconds between two batches that are not full."""
    return _MIN_PAUSE * math.sqrt(max(1, authors)) + _PAUSE_PER_BATCH * open_batches


def unpacked(items: SentItems, batches: Iterable[OwnBatch]) -> dict[Block, int]:
    """Return the open numbers that no usable batch has."""
    lacking = dict(items.open)
    for batch in batches:
        if (batch.is_here or batch.is_elsewhere) and batch.block in lacking:
            lacking[batch.block] &= ~batch.bits
    return {block: bits for block, bits in lacking.items() if bits}


def first_batch(items: Iterable[Sent], max_bytes: int) -> list[Sent]:
    """Return as many of these items as fit. One that is larger travels alone."""
    chosen: list[Sent] = []
    size = 0
    for sent in items:
        size += sent.item.size
        if chosen and size > max_bytes:
            break
        chosen.append(sent)
    return chosen


def allowance(*, room: int, free: int, cached: int) -> int:
    """Return how many bytes of new batches the disk takes. `room` is what is `free` above its floor.

    The program's files stay too, so our copies may take only half of the room. But only sending empties a
    full disk, so a few batches at a time may go below the floor.
    """
    below_floor = free // 2 if not cached else min(free // 2, _WINDOW_BYTES - cached)
    return max(0, room - cached, below_floor)


def obsolete(batches: Iterable[OwnBatch]) -> Iterator[OwnBatch]:
    """Yield the batches whose items are each done, or in a later batch that is as safe."""
    elsewhere: dict[Block, int] = {}
    anywhere: dict[Block, int] = {}
    for batch in sorted(batches, key=lambda batch: -batch.age):
        block = batch.block
        later = elsewhere if batch.is_elsewhere else anywhere
        if not batch.open & ~later.get(block, 0):
            yield batch
            continue
        if batch.is_elsewhere:
            elsewhere[block] = elsewhere.get(block, 0) | batch.bits
        if batch.is_elsewhere or batch.is_here:
            anywhere[block] = anywhere.get(block, 0) | batch.bits


def rests(items: SentItems, batches: Iterable[OwnBatch], now: float) -> list[Sent]:
    """Return the items of one block that are worth packing again, or none.

    Only a batch that is at least half done qualifies, so all this writes no more than the first batches did.
    """
    wasteful: dict[Block, int] = {}
    small: dict[Block, int] = {}
    repacked: dict[Block, int] = {}
    for batch in sorted(batches, key=lambda batch: -batch.age):
        block = batch.block
        rest = batch.open & ~repacked.get(block, 0)
        repacked[block] = repacked.get(block, 0) | batch.bits
        if not rest or batch.is_unknown or now < batch.changed_at + _IDLE_SECONDS:
            continue
        if batch.record.size <= _SMALL_BYTES:
            small[block] = small.get(block, 0) | rest
        if rest != batch.bits and _is_wasteful(batch, items.items(block, rest)):
            wasteful[block] = wasteful.get(block, 0) | rest
    for block, bits in wasteful.items():
        return items.items(block, bits | small.get(block, 0))
    return []


def _is_wasteful(batch: OwnBatch, rest: list[Sent]) -> bool:
    """The trailer counts too, so that a batch of empty files is not packed again for each take."""
    share_of_items = len(rest) / batch.bits.bit_count()
    size = sum(sent.item.size for sent in rest)
    is_mostly_data = batch.record.size > 1024 * batch.bits.bit_count()
    return 2 * size <= batch.record.size if is_mostly_data else share_of_items <= 0.5
