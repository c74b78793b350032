"""Check that an HDF5, tar, gzip, JSON or msgpack file has its end. In doubt it has."""

import gzip
import re
import zlib
from contextlib import suppress
from typing import BinaryIO, Final

import msgpack

_HDF5: Final = b"\x89HDF\r\n\x1a\n"
# By the superblock's version: where it has the size of an address, its flags, and the end-of-file address.
_HDF5_FIELDS: Final = {b"\0": (13, 20, 40), b"\1": (13, 20, 44), b"\2": (9, 11, 28), b"\3": (9, 11, 28)}
_TAR_BLOCK: Final = 512
_GZIP: Final = b"\x1f\x8b\x08"
_JSON_OBJECT: Final = re.compile(rb'\{\s*"')
_SAMPLE_BYTES: Final = 1 << 16
_MAX_READ_BYTES: Final = 1 << 30  # gzip and msgpack show their end only to a reader of the whole file.
_MAX_VALUE_BYTES: Final = 128 << 20  # msgpack buffers the value that it skips.


def lacks_end(file: BinaryIO, size: int, suffix: str) -> bool:
    """Return whether a file is truncated. JSON and msgpack have no magic number, so their suffix counts."""
    file.seek(max(0, size - _TAR_BLOCK))
    tail = file.read(_TAR_BLOCK)
    file.seek(0)
    head = file.read(_SAMPLE_BYTES)
    file.seek(0)
    if head.startswith(_HDF5):
        return _is_truncated_hdf5(head, size)
    if head[257:263] in (b"ustar\0", b"ustar "):
        return bool(size % _TAR_BLOCK) or any(tail)
    if suffix == ".json" and _JSON_OBJECT.match(head):
        is_log = b"\n{" in head
        return not is_log and not tail.rstrip(b", \t\r\n").endswith(b"}")
    if size > _MAX_READ_BYTES:
        return False
    if head.startswith(_GZIP):
        return _is_truncated_gzip(file)
    return suffix == ".msgpack" and size > 0 and _is_truncated_msgpack(file)


def _is_truncated_hdf5(head: bytes, size: int) -> bool:
    """A killed writer leaves the end of its last flush in the superblock."""
    fields = _HDF5_FIELDS.get(head[8:9])
    if fields is None:
        return False
    width_at, flags_at, end_at = fields
    if len(head) < end_at + 8:
        return True
    if head[width_at] != 8:
        return False
    end = int.from_bytes(head[end_at : end_at + 8], "little")
    is_open = bool(head[flags_at] & 1)
    return size < end or (is_open and size > end)


def _is_truncated_gzip(file: BinaryIO) -> bool:
    with suppress(gzip.BadGzipFile, zlib.error), gzip.GzipFile(fileobj=file, mode="rb") as content:
        try:
            while content.tell() < _MAX_READ_BYTES and content.read(_SAMPLE_BYTES):
                pass
        except EOFError:
            return True
    return False


def _is_truncated_msgpack(file: BinaryIO) -> bool:
    with suppress(msgpack.UnpackException, ValueError):
        try:
            msgpack.Unpacker(file, max_buffer_size=_MAX_VALUE_BYTES).skip()
        except msgpack.OutOfData:
            return True
    return False
