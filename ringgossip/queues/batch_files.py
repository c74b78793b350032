"""Write and read the file of a batch (`rules/items.py`). Functions block, and may raise `OSError`."""

import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import BinaryIO, NamedTuple

from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.queues.host import Store
from ringgossip.queues.rules.items import LENGTH_BYTES, MAX_TRAILER_BYTES, Item, pack_trailer, unpack_items
from ringgossip.queues.rules.sent import Sent
from ringgossip.queues.sources import copy_hashed, opened


class Origins(NamedTuple):
    """Where the bytes of the items are, in the order in which they are tried."""

    in_memory: Mapping[Sent, bytes]
    batches: Iterable[Record]  # ours, of the same block
    outbox: Path


def pack(target: Path, items: list[Sent], origins: Origins, store: Store) -> list[Sent]:
    """Write a batch of those items whose bytes are still somewhere, and return them."""
    in_batches: dict[int, list[tuple[Path, int]]] = {}
    for record in origins.batches:
        with suppress(OSError, ArtifactRefused):
            if (file := store.path_of(record)) is not None:
                for item, offset in read_items(file, record):
                    in_batches.setdefault(item.number, []).append((file, offset))
    packed = []
    with target.open("xb") as batch:
        for sent in items:
            copies = in_batches.get(sent.item.number, ())
            if sent in origins.in_memory:
                batch.write(origins.in_memory[sent])
                is_written = True
            else:
                is_written = any(_copy_from_batch(batch, sent, *copy) for copy in copies)
            if is_written or _copy_from_outbox(batch, sent, origins.outbox, store.temporary_path):
                packed.append(sent)
        batch.write(pack_trailer(os.urandom(8), [sent.item for sent in packed]))
    return packed


def _copy_from_batch(batch: BinaryIO, sent: Sent, file: Path, offset: int) -> bool:
    with suppress(FileNotFoundError), file.open("rb", buffering=0) as source:
        return _append(batch, source, offset, sent.item)
    return False


def _copy_from_outbox(batch: BinaryIO, sent: Sent, outbox: Path, temporary_path: Callable[[], Path]) -> bool:
    if not sent.source:
        return False
    snapshot = temporary_path() if sent.is_snapshot else None
    with suppress(ArtifactRefused), opened(outbox, sent.source, snapshot) as source:
        return _append(batch, source, sent.item.start, sent.item)
    return False


def _append(batch: BinaryIO, source: BinaryIO, offset: int, item: Item) -> bool:
    start = batch.tell()
    if copy_hashed(source, offset, item.size, batch.write) == item.digest:
        return True
    batch.truncate(batch.seek(start))
    return False


def read_items(file: Path, batch: Record) -> list[tuple[Item, int]]:
    """Return the items in our copy of a batch, each with its offset. Also raises `ArtifactRefused`."""
    with file.open("rb") as source:
        source.seek(max(0, batch.size - LENGTH_BYTES))
        length = min(int.from_bytes(source.read(LENGTH_BYTES)), MAX_TRAILER_BYTES)
        source.seek(max(0, batch.size - LENGTH_BYTES - length))
        items = unpack_items(source.read(length), batch)
    return list(zip(items, accumulate((item.size for item in items), initial=0)))


def is_intact(store: Store, batch: Record) -> bool:
    """Hash our copy of a batch. The store drops a damaged one, so that it is packed or fetched again."""
    try:
        store.rehash(batch, 0, batch.size + batch.chunk_size)
    except StoreError:
        return False
    return True
