"""Check that an npz file is a complete zip of complete numpy arrays.

Array headers of up to 10,000 bytes (numpy's default limit) are parsed with `ast.literal_eval`, so numpy is
not needed and nothing is unpickled. Source: numpy.lib.format, versions 1.0 to 3.0.
"""

import ast
import math
import re
from functools import lru_cache
from pathlib import Path
from typing import BinaryIO

from ringgossip.content.kinds import MAX_READ_BYTES, Inspection, Verdict, open_steady, zips
from ringgossip.content.kinds.pickles import STOP, has_end
from ringgossip.content.kinds.zips import (
    DEFLATED,
    MAX_INFLATED_BYTES,
    ZipMember,
    check_members,
    open_member,
    read_directory,
    read_head,
)
from ringgossip.errors import ArtifactRefused

MAX_HEADER_BYTES = 10_000
MAX_DIMENSIONS = 64
MAX_DEPTH = 8
# Array headers checked after a download. A few are enough, because every chunk is already verified.
ARRIVAL_HEADERS = 64

_MAX_HEAD_BYTES = MAX_HEADER_BYTES + 12
_PICKLED = "holds pickled objects: not opened, size unchecked"
_TYPE = re.compile(r"[<>|=]?([?bBhHiIlLqQefdgFDGSaUVOmMcu])([0-9]{0,9})(\[[^\]]{0,16}\])?\Z", re.ASCII)
_LONG = re.compile(r"(?<=[0-9])L(?=\s*[,)])")
_BYTES_OF_LETTER = {
    "?": 1, "b": 1, "B": 1, "c": 1, "h": 2, "H": 2, "e": 2, "i": 4, "I": 4, "f": 4, "l": 8, "L": 8, "q": 8,
    "Q": 8, "d": 8, "F": 8, "m": 8, "M": 8, "D": 16, "g": 16, "G": 32, "S": 0, "a": 0, "U": 0, "V": 0, "u": 8,
}  # fmt: skip


def inspect_source(path: Path) -> Inspection:
    """Check all of `path`, including CRCs, in memory that does not grow with the arrays' size.

    Raises `ArtifactRefused` if the file is truncated, damaged or not an npz.
    """
    with open_steady(path) as (file, size):
        try:
            members = read_directory(file, size)
            warnings = [*_check_arrays(file, members, limit=len(members)), *check_members(file, members)]
            _check_objects(file, members)
        except ArtifactRefused as refusal:
            raise ArtifactRefused(f"{path} is not a complete npz: {refusal}") from None
    return Inspection({"arrays": len(members)}, tuple(warnings))


def check_arrival(path: Path) -> str | None:
    """Return why a downloaded file is not a valid npz, or None. Checks the structure, not the CRCs."""
    try:
        with open_steady(path) as (file, size):
            _check_arrays(file, read_directory(file, size), limit=ARRIVAL_HEADERS)
    except ArtifactRefused as refusal:
        return str(refusal)
    return None


def check_array(file: BinaryIO, size: int) -> Verdict:
    """Check a `.npy` file. Another array may follow, as after two `numpy.save` to one file."""
    head = file.read(_MAX_HEAD_BYTES)
    try:
        needed, note = needed_bytes(head)
    except ArtifactRefused:
        return Verdict.UNKNOWN if b"\n" in head[10:] else Verdict.TRUNCATED  # A newline ends the header.
    if note != _PICKLED:
        return Verdict.UNKNOWN if note and size >= needed else Verdict.whole_if(size >= needed)
    file.seek(needed)
    if has_end(file, size):
        return Verdict.WHOLE
    return Verdict.UNKNOWN if size > MAX_READ_BYTES else Verdict.whole_if(_has_next_array(file, needed))


def check_archive(file: BinaryIO, size: int) -> Verdict:
    """Check a zip of arrays. After Ctrl-C, numpy closes it properly, with a part of the last array."""
    try:
        last = max(read_directory(file, size), key=lambda member: member.data_offset, default=None)
        if last is None or not last.readable:
            return Verdict.UNKNOWN
        needed, note = needed_bytes(read_head(file, last, _MAX_HEAD_BYTES))
        if note == _PICKLED and last.size <= MAX_READ_BYTES:
            return Verdict.whole_if(_has_all_objects(file, last, needed))
        return Verdict.whole_if(last.size >= needed)
    except ArtifactRefused:
        return zips.check(file, size)


def needed_bytes(head: bytes) -> tuple[int, str]:
    """Return (expected size in bytes, note) for the `.npy` array that starts with `head`.

    If the note is not empty, the size is only a lower bound and the note says why. `head` may extend past the
    header. Raises `ArtifactRefused`.
    """
    if head[:6] != b"\x93NUMPY" or len(head) < 10:
        raise ArtifactRefused("it does not begin like a numpy array")
    version = head[6]
    if version not in (1, 2, 3):
        raise ArtifactRefused(f"its numpy format {version} is unknown")
    prefix = 10 if version == 1 else 12
    length = int.from_bytes(head[8:prefix], "little")
    if length > MAX_HEADER_BYTES:
        # Skip a header this long (an array with hundreds of fields): parsing it would take hundreds of times
        # its size in memory.
        return prefix + length, f"has a header of {length} bytes: not read, size unchecked"
    text = head[prefix : prefix + length]
    if len(text) < length:
        raise ArtifactRefused("its header is truncated")
    data = _data_bytes(text.decode("latin-1" if version < 3 else "utf-8", "replace").strip())
    if data is None:
        return prefix + length, _PICKLED
    return prefix + length + data, ""


def _objects_at(head: bytes) -> int | None:
    """Return where the pickle begins in an array of objects; None for any other content."""
    try:
        offset, note = needed_bytes(head)
    except ArtifactRefused:
        return None
    return offset if note == _PICKLED else None


def _has_all_objects(file: BinaryIO, member: ZipMember, offset: int) -> bool:
    """Return whether the pickle at `offset` of a member has its end."""
    with open_member(file, member) as array:
        array.seek(offset)
        return has_end(array, member.size)


def _has_next_array(file: BinaryIO, offset: int) -> bool:
    """Return whether another array follows the pickle at `offset`, as after two `numpy.save` to one file."""
    boundary, tail = STOP + b"\x93NUMPY", b""
    file.seek(offset)
    while block := file.read(2**20):
        if boundary in tail + block:
            return True
        tail = block[-len(boundary) :]
    return False


def _check_objects(file: BinaryIO, members: list[ZipMember]) -> None:
    """Refuse a truncated array of objects. After Ctrl-C, numpy closes the zip properly, so all CRCs match."""
    inflated = 0
    for member in members:
        inflated += member.size if member.method == DEFLATED else 0
        if not member.readable or (member.method == DEFLATED and inflated > MAX_INFLATED_BYTES):
            continue  # `check_members` warns of it.
        offset = _objects_at(read_head(file, member, _MAX_HEAD_BYTES))
        if offset is not None and not _has_all_objects(file, member, offset):
            raise ArtifactRefused(f"array {member.name[:80]!r}: its pickled objects are truncated")


@lru_cache(maxsize=64)  # the arrays in one file usually share a few distinct headers
def _data_bytes(header: str) -> int | None:
    """Return how many bytes follow `header`, None if they are pickled objects."""
    try:
        fields = _literal(header)
    except ValueError, SyntaxError, TypeError, MemoryError, RecursionError:
        raise ArtifactRefused("its header cannot be read") from None
    if not isinstance(fields, dict) or set(fields) != {"descr", "fortran_order", "shape"}:
        raise ArtifactRefused("its header must have descr, fortran_order and shape")
    shape = fields["shape"]
    if not isinstance(fields["fortran_order"], bool) or not _is_shape(shape):
        raise ArtifactRefused("its header has an invalid shape")
    item_bytes = _item_bytes(fields["descr"], MAX_DEPTH)
    return None if item_bytes is None else item_bytes * math.prod(shape)


def _literal(text: str) -> object:
    """Evaluate a Python literal. Like numpy, accept Python 2 long integers such as `2L`."""
    try:
        return ast.literal_eval(text)
    except SyntaxError:
        return ast.literal_eval(_LONG.sub("", text))


def _check_arrays(file: BinaryIO, members: list[ZipMember], limit: int) -> list[str]:
    """Check the headers of the first `limit` arrays against their sizes; return warnings."""
    if not members:
        raise ArtifactRefused("it holds no arrays")
    warnings = []
    if len({member.name for member in members}) < len(members):
        raise ArtifactRefused("two of its arrays have the same name")
    for member in members[:limit]:
        if not member.readable:
            continue  # numpy also reads bzip2 and LZMA; `check_members` warns that these are unchecked
        if not member.name.endswith(".npy"):
            warnings.append(f"member {member.name[:80]!r} is not an array")
            continue
        try:
            needed, note = needed_bytes(read_head(file, member, _MAX_HEAD_BYTES))
            if member.size < needed or (member.size > needed and not note):
                raise ArtifactRefused(f"it has {member.size} bytes, its header needs {needed}")
        except ArtifactRefused as refusal:
            raise ArtifactRefused(f"array {member.name[:80]!r}: {refusal}") from None
        if note:
            warnings.append(f"array {member.name[:80]!r} {note}")
    # Limit the warnings: an unusual or malicious file could flood the log with 100,000.
    return warnings if len(warnings) <= 3 else [*warnings[:3], f"and {len(warnings) - 3} more like these"]


def _is_shape(shape: object) -> bool:
    return (
        isinstance(shape, tuple)
        and len(shape) <= MAX_DIMENSIONS
        and all(isinstance(n, int) and not isinstance(n, bool) and 0 <= n < 1 << 63 for n in shape)
    )


def _item_bytes(descr: object, depth: int) -> int | None:
    """Return the bytes of one item of a numpy type description, None if it holds Python objects."""
    if isinstance(descr, str):
        match = _TYPE.match(descr)
        if not match:
            raise ArtifactRefused(f"its type {descr[:40]!r} is unknown")
        letter, count, _unit = match.groups()
        if letter == "O":
            return None
        if letter == "U":
            return 4 * int(count or 0)
        return int(count) if count else _BYTES_OF_LETTER[letter]
    if depth and isinstance(descr, tuple) and len(descr) == 2 and _is_shape(descr[1]):
        inner = _item_bytes(descr[0], depth - 1)
        return None if inner is None else inner * math.prod(descr[1])
    if depth and isinstance(descr, list) and all(isinstance(f, tuple) and len(f) in (2, 3) for f in descr):
        total = 0
        for field in descr:
            inner = _item_bytes(tuple(field[1:]) if len(field) == 3 else field[1], depth - 1)
            if inner is None:
                return None
            total += inner
        return total
    raise ArtifactRefused("its type cannot be read")
