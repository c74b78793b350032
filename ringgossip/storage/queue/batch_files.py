"""Write and read the file of a batch (`content/batches.py`). Functions block, and may raise `OSError`."""

import os
import stat
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from blake3 import blake3

from ringgossip._base.signature import Signature
from ringgossip.content.batches import LENGTH_BYTES, MAX_TRAILER_BYTES, Item, pack_trailer, unpack_items
from ringgossip.content.kinds.formats import judge
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.sharing.finished_files import SAMPLE_BYTES, is_log
from ringgossip.storage.files.disk import read_bytes
from ringgossip.storage.files.secret_scopes import Area, scope_in
from ringgossip.storage.files.secret_search import KeyTest, search
from ringgossip.storage.published.opening import open_source

_STEP_BYTES: Final = 1 << 20


class Packed(NamedTuple):
    """The outcome of `pack`."""

    items: list[Item]
    changed: list[str]  # They are no longer the finished files.
    refused: dict[str, str]  # with the reason
    secret_reasons: set[str]  # those of these reasons that name a secret


class _HasSecret(Exception):
    """An item has a token or a key of ringgossip."""


def pack(
    target: Path,
    number: int,
    outbox: Path,
    files: Mapping[str, Signature],
    earlier: Mapping[str, Item],
    is_gossip_key: KeyTest,
) -> Packed:
    """Write a batch of those files of an outbox that still have these signatures, and may be sent.

    `earlier` has the last item of each path that is not done.
    """
    packed = Packed([], [], {}, set())
    with target.open("xb") as batch:
        for path, signature in files.items():
            start = batch.tell()
            try:
                item = _append(batch, outbox, path, signature, earlier.get(path), is_gossip_key)
            except _HasSecret as error:
                item = None
                packed.refused[path] = str(error)
                packed.secret_reasons.add(str(error))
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
    batch: BinaryIO,
    outbox: Path,
    path: str,
    signature: Signature,
    earlier: Item | None,
    is_gossip_key: KeyTest,
) -> Item | None:
    source = outbox / path
    if not os.path.lexists(source):
        return None
    fd, found = open_source(source, outbox)
    with os.fdopen(fd, "rb") as file:
        if found != signature:
            return None
        if flaw := judge(file, found.size, source.name).flaw:
            raise ArtifactRefused(f"it {flaw}")
        start = earlier.file_size if earlier is not None and _has_more_lines(file, found, earlier) else 0
        parts = [range(start, found.size)]
        scope = scope_in(Area.DATA_SET, path)
        if secret := search(partial(read_bytes, fd), found.size, scope, is_gossip_key, parts):
            raise _HasSecret(secret.reason)
        file.seek(start)
        digest = copy_hashed(file, found.size - start, batch.write)
        after = os.fstat(fd)
    if not Signature.of(after).same_file(found):
        return None
    is_executable = bool(after.st_mode & stat.S_IXUSR)
    return Item(path, found.size - start, found.mtime, found.inode, is_executable, digest, start)


def _has_more_lines(file: BinaryIO, found: Signature, earlier: Item) -> bool:
    """Return whether a program has appended to the text of an item. Sending it whole would repeat lines."""
    if found.inode != earlier.inode or found.size <= earlier.file_size:
        return False
    file.seek(max(0, earlier.file_size - SAMPLE_BYTES))
    tail = file.read(earlier.file_size - file.tell())
    if not tail.endswith(b"\n") or not is_log("", tail, b""):
        return False
    file.seek(earlier.start)
    return copy_hashed(file, earlier.size) == earlier.digest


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


def has_content(path: Path, item: Item, start: int = 0) -> bool:
    """Return whether a regular file has an item's time, and from `start` on exactly its bytes."""
    found = path.lstat()
    state = found.st_size - start, found.st_mtime_ns
    if not stat.S_ISREG(found.st_mode) or state != (item.size, item.modified_ns):
        return False
    with path.open("rb") as file:
        file.seek(start)
        return copy_hashed(file, item.size) == item.digest
