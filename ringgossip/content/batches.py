"""How the items of a queue travel: in batches, whose names are used again, and with signed receipts.

A worker sends millions of rollouts, and the catalog never forgets a name. So an outbox packs its finished
files, the *items*, into a *batch*: one artifact, under the lowest *slot* number that is free.

    batch   = the items' bytes, msgpack [number, [item, ...]], the length of that in 4 bytes
    item    = [path, size, mtime in nanoseconds, inode, is executable, BLAKE3 of its bytes, start]

An item is a whole file, or the lines from byte `start` on, if earlier items have those before.

An inbox states which items its program has taken. One record has the *receipts* for a page of an author's
slots. It is a tombstone, so nothing is downloaded, and it needs no right to publish.

    attrs.receipts = msgpack [[the start of a batch's root, taken, skipped], ...]    two bit sets of items
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgpack

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.names import is_reserved
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused

MAX_ITEMS: Final = 64  # in a batch, so that its receipt has two integers
SLOTS_PER_PAGE: Final = 16  # Their receipts fill half of a record.
CHUNK_BYTES: Final = 1 << 20
LENGTH_BYTES: Final = 4
MAX_TRAILER_BYTES: Final = MAX_ITEMS * 8192
_ID_BYTES: Final = 8
_BATCH: Final = re.compile(r"outbox\.ringgossip/[^/]+/([0-9]{1,9})", re.ASCII)
_RECEIPTS: Final = "inbox.ringgossip"
HEARTBEAT_NAME: Final = f"{_RECEIPTS}/heartbeat"  # By it, a worker that starts knows of an absent inbox.


class Item(NamedTuple):
    """One file of a batch."""

    path: str  # below the outbox
    size: int
    modified_ns: int
    inode: int
    is_executable: bool
    digest: bytes
    start: int

    @property
    def file_size(self) -> int:
        return self.start + self.size

    @property
    def id(self) -> bytes:
        """What identifies the file, also if a worker that has lost its data folder sends it again."""
        return hash_bytes(msgpack.packb(_encoded(self)))[:16]


class Receipt(NamedTuple):
    """What one inbox has done with the items of a batch, as bit sets."""

    taken: int = 0
    skipped: int = 0  # Its rules leave them out, or another inbox had them taken before this one began.


# --- names ----------------------------------------------------------------------------------------


def batch_name(author: str, slot: int) -> str:
    """Return the name of a slot. It includes the author, because a cutoff ends a name of all authors."""
    return f"outbox.ringgossip/{author}/{slot}"


def is_batch(name: str) -> bool:
    return name.startswith("outbox.") and _BATCH.fullmatch(name) is not None


def slot_of(batch: Record) -> int:
    return int(batch.name.rpartition("/")[2])


def page_name(batch: Record) -> str:
    """Return the name of the record in which each inbox has its receipt for a batch."""
    return f"{_RECEIPTS}/{batch.origin}/{slot_of(batch) // SLOTS_PER_PAGE}"


def is_page(record: Record) -> bool:
    """Return whether a record has receipts or is a heartbeat."""
    return record.withdrawn and record.name.startswith(f"{_RECEIPTS}/")


def has_receipts(record: Record) -> bool:
    return is_page(record) and record.name != HEARTBEAT_NAME and bool(record.attrs.receipts)


# --- a batch's record -----------------------------------------------------------------------------


def batch_metadata(number: int, items: int) -> dict[str, int]:
    """`number` counts an author's batches, so that an inbox can keep their order."""
    return {"number": number, "items": items}


def batch_id(batch: Record) -> bytes:
    return batch.root[:_ID_BYTES]


def number_of(batch: Record) -> int:
    number = batch.metadata.get("number")
    return number if isinstance(number, int) else 0


def all_items(batch: Record) -> int:
    """Return the bit set of a batch's items."""
    count = batch.metadata.get("items")
    is_valid = isinstance(count, int) and 0 < count <= MAX_ITEMS
    return (1 << count) - 1 if isinstance(count, int) and is_valid else 1


# --- a batch's content ----------------------------------------------------------------------------


def pack_trailer(number: int, items: Iterable[Item]) -> bytes:
    """Return what follows the bytes of a batch's items."""
    packed: bytes = msgpack.packb((number, list(map(_encoded, items))))
    return packed + len(packed).to_bytes(LENGTH_BYTES, "big")


def _encoded(item: Item) -> tuple[object, ...]:
    return item.path.encode(errors="surrogateescape"), *item[1:]


def unpack_items(packed: bytes, batch: Record) -> list[Item]:
    """Read an untrusted trailer, without its length. Raises `ArtifactRefused`."""
    try:
        _, rows = msgpack.unpackb(packed)
        items = [Item(path.decode(errors="surrogateescape"), *rest) for path, *rest in rows]
    except ValueError, TypeError, AttributeError, msgpack.UnpackException:
        raise ArtifactRefused(f"{batch.key.text} is no batch of an outbox") from None
    if not all(map(_is_valid, items)):
        raise ArtifactRefused(f"{batch.key.text} has an item with an invalid path or size")
    size = sum(item.size for item in items) + len(packed) + LENGTH_BYTES
    if size != batch.size or len(items) != all_items(batch).bit_length():
        raise ArtifactRefused(f"{batch.key.text} has other items than its record states")
    return items


def _is_valid(item: Item) -> bool:
    if list(map(type, item)) != [str, int, int, int, bool, bytes, int]:
        return False
    components = item.path.split("/")
    leads_out = any(part in ("", ".", "..") or is_reserved(part) for part in components)
    return item.size >= 0 and abs(item.modified_ns) < 2**63 and not leads_out and "\0" not in item.path


# --- receipts -------------------------------------------------------------------------------------


def pack_receipts(receipts: Mapping[bytes, Receipt]) -> bytes:
    """Return `VersionAttributes.receipts` for a page; empty without any."""
    rows = [(id_, *receipt) for id_, receipt in sorted(receipts.items()) if receipt != Receipt()]
    return msgpack.packb(rows) if rows else b""


def receipts_in(page: Record) -> dict[bytes, Receipt]:
    """Return a page's receipts by batch id; none if they are malformed."""
    try:
        rows = msgpack.unpackb(page.attrs.receipts)
        return {id_: Receipt(taken | 0, skipped | 0) for id_, taken, skipped in rows}
    except ValueError, TypeError, msgpack.UnpackException:
        return {}
