"""Check that an HDF5, Parquet, ONNX, tar, gzip, JSON or msgpack file has its end."""

import json
import os
from codecs import BOM_UTF8
from typing import BinaryIO, Final

import msgpack
from isal import isal_zlib

from ringgossip.content.kinds import MAX_READ_BYTES, Verdict

# By the superblock's version: where it has the size of an address, its flags, and the end-of-file address.
_HDF5_FIELDS: Final = {b"\0": (13, 20, 40), b"\1": (13, 20, 44), b"\2": (9, 11, 28), b"\3": (9, 11, 28)}
_MIN_HDF5_BYTES: Final = 52
_MIN_PARQUET_BYTES: Final = 12  # the magic number, the footer's length, and the magic number again
# The fields of ONNX's `ModelProto`: two numbers, and those that begin with their length.
_ONNX_NUMBERS: Final = (1, 5)
_ONNX_MESSAGES: Final = (2, 3, 4, 6, 7, 8, 14, 20, 25, 26)
_ONNX_GRAPH: Final = 7
_MAX_ONNX_FIELDS: Final = 100_000
_TAR_BLOCK: Final = 512
_FLUSH_MARK: Final = b"\0\0\xff\xff"  # the empty block of zlib's Z_SYNC_FLUSH
_GZIP_WBITS: Final = 31
_STEP_BYTES: Final = 1 << 16
_DEFLATED_STEP_BYTES: Final = 1 << 14  # It may inflate a thousandfold.
_MAX_JSON_BYTES: Final = 16 << 20
_MAX_VALUE_BYTES: Final = 128 << 20  # msgpack buffers the value that it skips.


def _tail(file: BinaryIO, size: int, length: int) -> bytes:
    file.seek(max(0, size - length))
    return file.read(length)


def check_hdf5(file: BinaryIO, size: int) -> Verdict:
    """A killed writer leaves the end of its last flush in the superblock."""
    head = file.read(_STEP_BYTES)
    if len(head) < _MIN_HDF5_BYTES:
        return Verdict.TRUNCATED
    fields = _HDF5_FIELDS.get(head[8:9])
    if fields is None:
        return Verdict.UNKNOWN
    width_at, flags_at, end_at = fields
    # These drivers spread one address space over several files.
    is_spread = b"NCSAfami" in head or b"NCSAmult" in head
    if head[width_at] != 8 or is_spread:
        return Verdict.UNKNOWN
    end = int.from_bytes(head[end_at : end_at + 8], "little")
    is_open = bool(head[flags_at] & 1)
    return Verdict.whole_if(size == end if is_open else size >= end)


def check_parquet(file: BinaryIO, size: int) -> Verdict:
    """The footer is written last, and ends with `PARE` if it is encrypted."""
    return Verdict.whole_if(size >= _MIN_PARQUET_BYTES and _tail(file, size, 4) in (b"PAR1", b"PARE"))


def check_onnx(file: BinaryIO, size: int) -> Verdict:
    """A model is one protobuf message, and its graph is one field with a length."""
    has_graph = False
    try:
        for _ in range(_MAX_ONNX_FIELDS):
            if file.tell() == size:
                return Verdict.WHOLE if has_graph else Verdict.UNKNOWN
            field, wire_type = divmod(_varint(file), 8)
            if wire_type == 0 and field in _ONNX_NUMBERS:
                _varint(file)
            elif wire_type == 2 and field in _ONNX_MESSAGES:
                length = _varint(file)
                if file.tell() + length > size:
                    return Verdict.TRUNCATED
                file.seek(length, os.SEEK_CUR)
                has_graph |= field == _ONNX_GRAPH
            else:
                break
    except EOFError:
        return Verdict.TRUNCATED
    return Verdict.UNKNOWN


def _varint(file: BinaryIO) -> int:
    value = 0
    for shift in range(0, 64, 7):
        byte = file.read(1)
        if not byte:
            raise EOFError
        value |= (byte[0] & 127) << shift
        if byte[0] < 128:
            break
    return value


def check_tar(file: BinaryIO, size: int) -> Verdict:
    """An archive ends with blocks of zeros."""
    return Verdict.whole_if(size % _TAR_BLOCK == 0 and not any(_tail(file, size, _TAR_BLOCK)))


def check_gzip(file: BinaryIO, size: int) -> Verdict:
    """Only inflating a member shows where it ends. Each `gzip.open` to append adds one."""
    if size > MAX_READ_BYTES:
        return Verdict.UNKNOWN
    if _tail(file, size, len(_FLUSH_MARK)) == _FLUSH_MARK:
        return Verdict.UNKNOWN  # A log that its writer has flushed, and keeps open.
    file.seek(0)
    inflater = isal_zlib.decompressobj(_GZIP_WBITS)
    inflated = 0
    while data := inflater.unused_data or file.read(_DEFLATED_STEP_BYTES):
        if inflated > MAX_READ_BYTES or (inflater.eof and not data.startswith(b"\x1f")):
            return Verdict.UNKNOWN  # Padding or a signature may follow the last member.
        if inflater.eof:
            inflater = isal_zlib.decompressobj(_GZIP_WBITS)
        try:
            inflated += len(inflater.decompress(data))
        except isal_zlib.error:  # type: ignore[misc]  # Its stub declares an instance.
            return Verdict.UNKNOWN
    return Verdict.whole_if(inflater.eof)


def check_json(file: BinaryIO, size: int) -> Verdict:
    """A file is truncated if its first value lacks its closing bracket.

    The values inside end with that bracket too, so only parsing shows a cut right after one of them.
    """
    start = file.read(_STEP_BYTES).removeprefix(BOM_UTF8)
    bracket = b"}" if start.startswith(b"{") else b"]"
    end = _tail(file, size, _STEP_BYTES).rstrip(b", \t\r\n")
    if end.endswith(b"\n" + bracket):
        return (
            Verdict.UNKNOWN
        )  # Inner brackets are indented. This spares each save's `tokenizer.json` a parse.
    looks_closed = end.endswith(bracket)
    if looks_closed and size > _MAX_JSON_BYTES:
        return Verdict.UNKNOWN
    file.seek(0)
    head = file.read(_MAX_JSON_BYTES).decode("utf-8-sig", errors="replace")
    if "\n{" in head:
        return Verdict.UNKNOWN  # JSON Lines or a trace, which are sent while they grow
    try:
        # The quote ends a string that was cut, so that the parser reaches the end of the file.
        json.JSONDecoder(object_hook=_discard).raw_decode(head + '"')
    except json.JSONDecodeError as error:
        has_other_syntax = error.pos < len(head)  # such as a comment
        return Verdict.UNKNOWN if looks_closed and has_other_syntax else Verdict.TRUNCATED
    except ValueError, RecursionError:
        return Verdict.UNKNOWN  # It is beyond the parser's limits.
    return Verdict.UNKNOWN  # Another value may follow.


def _discard(_parsed: object) -> None:
    """Keep no parsed object in memory."""


def check_msgpack(file: BinaryIO, size: int) -> Verdict:
    """Only the first value counts, so that a log of values is sent while it grows."""
    if size > MAX_READ_BYTES:
        return Verdict.UNKNOWN
    try:
        msgpack.Unpacker(file, read_size=_STEP_BYTES, max_buffer_size=_MAX_VALUE_BYTES).skip()
    except msgpack.OutOfData:
        return Verdict.TRUNCATED
    except msgpack.UnpackException, ValueError:
        return Verdict.UNKNOWN
    return Verdict.WHOLE
