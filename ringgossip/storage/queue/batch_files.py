"""Write and read the file of a batch (`content/batches.py`). Functions block, and may raise `OSError`."""

import os
import stat
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from blake3 import blake3

from ringgossip._base.signature import Signature
from ringgossip.content.batches import LENGTH_BYTES, MAX_TRAILER_BYTES, Item, pack_trailer, unpack_items
from ringgossip.content.kinds.formats import judge
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.storage.published.opening import open_source

_STEP_BYTES: Final = 1 << 20


class Packed(NamedTuple):
    """The outcome of `pack`."""

    items: list[Item]
    changed: list[str]  # They are no longer the finished files.
    refused: dict[str, str]  # with the reason


def pack(
    target: Path,
    number: int,
    outbox: Path,
    files: Mapping[str, Signature],
    why_secret: Callable[[Path, int], str],
) -> Packed:
    """Write a batch of those files of an outbox that still have these signatures, and may be sent."""
    packed = Packed([], [], {})
    with target.open("xb") as batch:
        for path, signature in files.items():
            start = batch.tell()
            try:
                item = _append(batch, outbox, path, signature, why_secret)
            except ArtifactRefused as error:
                item = None
                packed.refused[path] = str(error).removeprefix(f"{outbox / path} ")
            if item is not None:
                packed.items.append(item)
                continue
            batch.truncate(batch.seek(start))
            if path not in packed.refused:
                packed.changed.append(path)
        batch.write(pack_trailer(number, packed.items))
    return packed


def _append(
    batch: BinaryIO, outbox: Path, path: str, signature: Signature, why_secret: Callable[[Path, int], str]
) -> Item | None:
    source = outbox / path
    if not os.path.lexists(source):
        return None
    fd, found = open_source(source, outbox)
    with os.fdopen(fd, "rb") as file:
        if found != signature:
            return None
        if secret := why_secret(source, found.size):
            raise ArtifactRefused(secret)
        if flaw := judge(file, found.size, source.name).flaw:
            raise ArtifactRefused(f"it {flaw}")
        file.seek(0)
        digest = copy_hashed(file, found.size, batch.write)
        after = os.fstat(fd)
    if not Signature.of(after).same_file(found):
        return None
    return Item(path, found.size, found.mtime, found.inode, bool(after.st_mode & stat.S_IXUSR), digest)


def copy_hashed(source: BinaryIO, size: int, write: Callable[[bytes], object] = len) -> bytes:
    """Pass the next `size` bytes of a file to `write`, and return their hash."""
    hashing = blake3()
    while size and (data := source.read(min(size, _STEP_BYTES))):
        hashing.update(data)
        write(data)
        size -= len(data)
    return hashing.digest()


def read_items(file: Path, batch: Record) -> list[Item]:
    """Return the items in our copy of a batch. Also raises `ArtifactRefused`."""
    with file.open("rb") as opened:
        opened.seek(max(0, batch.size - LENGTH_BYTES))
        length = min(int.from_bytes(opened.read(LENGTH_BYTES), "big"), MAX_TRAILER_BYTES)
        opened.seek(max(0, batch.size - LENGTH_BYTES - length))
        return unpack_items(opened.read(length), batch)


def has_content(path: Path, item: Item) -> bool:
    """Return whether a regular file has an item's size, time and bytes."""
    found = path.lstat()
    if not stat.S_ISREG(found.st_mode) or (found.st_size, found.st_mtime_ns) != (item.size, item.modified_ns):
        return False
    with path.open("rb") as file:
        return copy_hashed(file, item.size) == item.digest
