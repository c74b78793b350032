"""Read the batches, receipts and inbox ledgers of 0.13.0, whose items had no numbers.

Each such batch counts as a stream of its own, whose id is the start of its root, and whose items have the
numbers from 0. Its records can stay in a bucket for ever, so they are translated whenever they are read.

    metadata       = {number: counts the author's batches, items: count}
    trailer        = msgpack [number, [[path, size, mtime, inode, is executable, digest, start], ...]]
    attrs.receipts = msgpack [[the start of a batch's root, taken, skipped], ...]
"""

import json
from collections.abc import Iterator
from typing import Any, Final

import msgpack

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record
from ringgossip.queues.rules.numbers import STREAM_BYTES, Block, Marks, Numbers

_MAX_ITEMS: Final = 64
_FIRST_TURN: Final = -(2**62)  # They come before all numbered items.
_PLACING_OR_WAITING: Final = (1, 2)
_TAKEN: Final = 3


def numbers_of_unnumbered(batch: Record) -> Numbers:
    """Also gives a batch with malformed metadata some numbers. Its trailer is then refused."""
    number, count = batch.metadata.get("number"), batch.metadata.get("items")
    if not (isinstance(number, int) and isinstance(count, int) and 0 < count <= _MAX_ITEMS):
        number, count = 0, 1
    block = Block(batch.origin, batch.root[:STREAM_BYTES], 0)
    return Numbers(block, (1 << count) - 1, _FIRST_TURN + number * _MAX_ITEMS)


def numbered_rows(rows: list[list[Any]]) -> list[list[Any]]:
    """Return the rows of a trailer, each with its number."""
    return [[*row, number] for number, row in enumerate(rows)]


def marks_in_page(author: str, rows: list[Any]) -> dict[Block, Marks]:
    """Raises `TypeError` or `ValueError`."""
    return {Block(author, bytes(id_), 0): Marks(taken | 0, skipped | 0) for id_, taken, skipped in rows}


def first_id(fields: tuple[object, ...]) -> bytes:
    """Return the id that an inbox has stored for the item with these encoded fields. It covers the inode."""
    return hash_bytes(msgpack.packb(fields[:7]))[:16]


def delivered_items(batch_id: bytes, text: str) -> Iterator[tuple[str, int, bool, dict[str, Any]]]:
    """Yield each delivered item in a ledger's row: its author, number, whether it is taken, and more."""
    (_, author, name), store, _, rows = json.loads(text)
    for number, (id_, folder, path, state) in enumerate(rows):
        if state == _TAKEN or state in _PLACING_OR_WAITING:
            lane = (int.from_bytes(batch_id) << 8) + number
            batch = [name, batch_id.hex(), store]
            details = {"id": id_, "batch": batch, "folder": folder, "path": path, "lane": lane}
            yield author, number, state == _TAKEN, details
