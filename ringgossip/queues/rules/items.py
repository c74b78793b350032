"""An item, and the format of the batch in which it travels.

    batch   = the items' bytes, the trailer, the trailer's length in 4 bytes
    trailer = msgpack [checksum, bin(msgpack [nonce, [item, ...]])]       the fields of `Item`, in order

The nonce gives a batch that is packed again another root, so that no peer holds the damage against it.
"""

from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgpack

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.names import is_reserved
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.queues.rules.first_format import first_id, numbered_rows, numbers_of_unnumbered
from ringgossip.queues.rules.numbers import BLOCK_SIZE, STREAM_BYTES, Numbers, block_of

LENGTH_BYTES: Final = 4
MAX_TRAILER_BYTES: Final = BLOCK_SIZE * 16384
NO_TEXT: Final = -1
_MAX_FOLDER_FILES: Final = 100_000_000
_FIELD_TYPES: Final = [str, int, int, int, bool, bytes, int, int, int, int]


class Folder(NamedTuple):
    """Files that appear in an inbox by one rename. They have the numbers from `first` to `last`."""

    path: str
    first: int
    last: int
    # False if the peer has only found the folder, which may be one that a program goes on writing to.
    is_renamed: bool


class Item(NamedTuple):
    """A file, or the lines of a text from byte `start` on, if earlier items have those before."""

    path: str  # below the outbox
    size: int
    modified_ns: int
    inode: int
    is_executable: bool
    digest: bytes  # BLAKE3
    start: int = 0
    number: int = 0
    # Of a text: the CRC-32 of its file up to `start`, and up to `end`. Unlike a hash, a CRC can be continued.
    crc_before: int = 0
    crc: int = NO_TEXT
    folder: Folder | None = None

    @property
    def end(self) -> int:
        return self.start + self.size

    @property
    def id(self) -> bytes:
        """What identifies the file, also if a worker that has lost its data folder sends it again."""
        return hash_bytes(msgpack.packb((_bytes(self.path), self.modified_ns, self.digest, self.start)))[:16]

    @property
    def first_id(self) -> bytes:
        """The id that 0.13.0 has given this item."""
        return first_id(encoded(self))


def is_json_lines(path: str) -> bool:
    return path.lower().endswith((".jsonl", ".ndjson"))


@lru_cache(maxsize=8192)
def numbers_of(batch: Record) -> Numbers:
    """Return the numbers that a batch's record states."""
    metadata = batch.metadata
    stream, first, count, mask = map(metadata.get, ("stream", "first", "items", "mask"))
    if not (
        isinstance(stream, str) and type(first) is int and type(count) is int and 0 < count <= BLOCK_SIZE
    ):
        return numbers_of_unnumbered(batch)
    try:
        block = block_of(batch.origin, bytes.fromhex(stream), first)
        bits = (int(mask, 16) if isinstance(mask, str) else (1 << count) - 1) << (first - block.start)
    except ValueError:
        return numbers_of_unnumbered(batch)
    is_valid = len(block.stream) == STREAM_BYTES and 0 <= first < 2**62 and 0 < bits < 1 << BLOCK_SIZE
    return Numbers(block, bits, first) if is_valid else numbers_of_unnumbered(batch)


# --- the trailer ----------------------------------------------------------------------------------


def _bytes(path: str) -> bytes:
    return path.encode(errors="surrogateescape")


def _text(path: bytes) -> str:
    return path.decode(errors="surrogateescape")


def encoded(item: Item) -> tuple[object, ...]:
    folder = None if item.folder is None else (_bytes(item.folder.path), *item.folder[1:])
    return _bytes(item.path), *item[1:-1], folder


def decoded(row: list[Any]) -> Item:
    item = Item(_text(row[0]), *row[1:])
    if item.folder is None:
        return item
    path, *rest = row[-1]
    return item._replace(folder=Folder(_text(path), *rest))


def pack_trailer(nonce: bytes, items: list[Item]) -> bytes:
    """Return what follows the bytes of a batch's items."""
    rows: bytes = msgpack.packb((nonce, list(map(encoded, items))))
    packed: bytes = msgpack.packb((hash_bytes(rows), rows))
    return packed + len(packed).to_bytes(LENGTH_BYTES)


def unpack_items(packed: bytes, batch: Record) -> list[Item]:
    """Read an untrusted trailer, without its length. Raises `ArtifactRefused`."""
    try:
        items = list(map(decoded, _rows_in(packed)))
    except ValueError, TypeError, LookupError, AttributeError, msgpack.UnpackException:
        raise ArtifactRefused("their list cannot be read") from None
    if not all(map(_is_valid, items)):
        raise ArtifactRefused("one has an invalid path or size")
    block, bits, _ = numbers_of(batch)
    size = sum(item.size for item in items) + len(packed) + LENGTH_BYTES
    if size != batch.size or [item.number for item in items] != list(block.numbers(bits)):
        raise ArtifactRefused("they are not those that were signed")
    return items


def _rows_in(packed: bytes) -> list[list[Any]]:
    checksum, content = msgpack.unpackb(packed)
    if isinstance(content, list):
        return numbered_rows(content)
    if hash_bytes(content) != checksum:
        raise ValueError("the trailer is damaged")
    _, rows = msgpack.unpackb(content)
    return list(rows)


def _is_valid(item: Item) -> bool:
    if list(map(type, item[:-1])) != _FIELD_TYPES:
        return False
    leads_out = any(part in ("", ".", "..") or is_reserved(part) for part in item.path.split("/"))
    if leads_out or "\0" in item.path or item.size < 0 or item.start < 0 or abs(item.modified_ns) >= 2**63:
        return False
    folder = item.folder
    if folder is None:
        return True
    if list(map(type, folder)) != [str, int, int, bool] or not item.path.startswith(f"{folder.path}/"):
        return False
    return 0 <= folder.first <= item.number <= folder.last < folder.first + _MAX_FOLDER_FILES
