"""Check that a zip archive is intact: its central directory, member offsets and CRCs.

npz files and `torch.save` checkpoints are zips. Nothing is unpickled or extracted to disk, and every size in
the archive is checked against a limit before memory is allocated. The standard `zipfile` is not used, because
it reads directories of any length and accepts archives whose first bytes are missing.

Limits: a directory of 32 MiB (about 400,000 members) and 16 GiB of inflated data. Deflated members beyond
that are reported as unchecked. Stored members need no limit, since they cannot exceed the file's size.
Source: PKWARE APPNOTE 6.3.9, sections 4.3 to 4.5.
"""

import io
import os
import struct
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO

from isal import igzip_lib, isal_zlib

from ringgossip._base.cores import usable_cores
from ringgossip.content.kinds import Verdict
from ringgossip.errors import ArtifactRefused

MAX_DIRECTORY_BYTES = 32 << 20
MAX_INFLATED_BYTES = 16 << 30
STEP_BYTES = 1 << 20

_DEFLATED_STEP = 1 << 17  # Arrays grow about sevenfold, and should still be in the cache for their CRC.
_LARGE_BYTES = 8 << 20
_MAX_THREADS = 4  # The machine is training meanwhile.
STORED = 0
DEFLATED = 8

_END = struct.Struct("<4s4H2LH")
_LOCATOR = struct.Struct("<4sLQL")
_END64 = struct.Struct("<4sQ2H2L4Q")
_ENTRY = struct.Struct("<4s4B4HL2L5H2L")
_LOCAL = struct.Struct("<4s5H3L2H")
_TRAILER64 = _END64.size + _LOCATOR.size + _END.size
_MAX_ARCHIVES = 1_000_000

_ReadAt = Callable[[int, int], bytes]  # (length, offset), as for `os.pread`


@dataclass(slots=True)
class ZipMember:
    """One file in an archive: its offset, sizes in bytes and expected CRC."""

    name: str
    method: int
    encrypted: bool
    crc: int
    stored_size: int
    size: int
    data_offset: int

    @property
    def readable(self) -> bool:
        """Whether the member is unencrypted and uses a compression method that we support."""
        return not self.encrypted and self.method in (STORED, DEFLATED)


def check(file: BinaryIO, size: int) -> Verdict:
    """Look only for the end record: the directory of a data set may have millions of members."""
    for at, _, is_last in _end_records(file, size):
        end = at + _END.size
        is_own = _length_of_archive(file, end) == end  # Otherwise it may end a member that is a zip too.
        if is_last:
            return Verdict.WHOLE if is_own else Verdict.UNKNOWN
        if is_own:
            # A signature may follow an archive. In a shard of torch.distributed.checkpoint, another one does.
            file.seek(end)
            return Verdict.TRUNCATED if file.read(2) == b"PK" else Verdict.UNKNOWN
    return Verdict.TRUNCATED


def read_directory(file: BinaryIO, size: int) -> list[ZipMember]:
    """Return the members of the zip in `file`, which has `size` bytes, sorted by offset.

    Raises `ArtifactRefused` if parts are missing, overlap or exceed a limit.
    """
    count, length, start = _find_directory(file, size)
    if length > MAX_DIRECTORY_BYTES:
        raise ArtifactRefused(f"the zip's directory has {length} bytes, more than {MAX_DIRECTORY_BYTES}")
    file.seek(start)
    directory = file.read(length)
    entries = []
    at = 0
    while at < len(directory):
        entry, at = _read_entry(directory, at)
        entries.append(entry)
        if len(entries) > count:
            break
    if len(entries) != count:
        raise ArtifactRefused(f"the zip's directory lists {len(entries)} members or more and states {count}")
    entries.sort(key=lambda entry: entry.data_offset)
    _resolve_offsets(file, entries, start)
    return entries


def read_head(file: BinaryIO, member: ZipMember, length: int) -> bytes:
    """Return up to `length` bytes from the start of the member's uncompressed data."""
    file.seek(member.data_offset)
    stored = file.read(min(length, member.stored_size))
    if member.method == STORED:
        return stored
    try:
        return zlib.decompressobj(-zlib.MAX_WBITS).decompress(stored, length)
    except zlib.error as problem:
        raise ArtifactRefused(f"member {member.name!r} is damaged: {problem}") from None


def _stored_pieces(read_at: _ReadAt, member: ZipMember, step: int) -> Iterator[bytes]:
    offset, end = member.data_offset, member.data_offset + member.stored_size
    while offset < end:
        if not (piece := read_at(min(step, end - offset), offset)):
            raise ArtifactRefused(f"member {member.name!r} is truncated")
        offset += len(piece)
        yield piece


def _inflated_pieces(read_at: _ReadAt, member: ZipMember) -> Iterator[bytes]:
    inflater = igzip_lib.IgzipDecompressor(igzip_lib.DECOMP_DEFLATE)
    try:
        for piece in _stored_pieces(read_at, member, _DEFLATED_STEP):
            yield inflater.decompress(piece, STEP_BYTES)
            while not (inflater.eof or inflater.needs_input):
                yield inflater.decompress(b"", STEP_BYTES)
            if inflater.eof:
                return
        while not inflater.eof and (rest := inflater.decompress(b"", STEP_BYTES)):
            yield rest  # It may hold output back after it has consumed all input.
    except igzip_lib.IsalError as problem:  # type: ignore[misc]  # Its stub declares an instance.
        raise ArtifactRefused(f"member {member.name!r} is damaged: {problem}") from None
    if not inflater.eof:
        raise ArtifactRefused(f"member {member.name!r} is truncated")


def _pieces(read_at: _ReadAt, member: ZipMember) -> Iterator[bytes]:
    is_deflated = member.method == DEFLATED
    return _inflated_pieces(read_at, member) if is_deflated else _stored_pieces(read_at, member, STEP_BYTES)


class _MemberReader(io.RawIOBase):
    def __init__(self, pieces: Iterator[bytes]) -> None:
        self._pieces = pieces
        self._piece = b""
        self._piece_at = self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._position = offset + (self._position if whence == os.SEEK_CUR else 0)
        assert whence != os.SEEK_END and self._position >= self._piece_at
        return self._position

    def readinto(self, buffer: Any) -> int:
        while self._position >= self._piece_at + len(self._piece):
            if (piece := next(self._pieces, None)) is None:
                return 0
            self._piece_at, self._piece = self._piece_at + len(self._piece), piece
        start = self._position - self._piece_at
        data = self._piece[start : start + len(buffer)]
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)


def open_member(file: BinaryIO, member: ZipMember) -> BinaryIO:
    """Return a member's content as a file that seeks only forward. Reads raise `ArtifactRefused`."""

    def read_at(length: int, offset: int) -> bytes:
        file.seek(offset)
        return file.read(length)

    return io.BufferedReader(_MemberReader(_pieces(read_at, member)))


def check_crc(fd: int, member: ZipMember) -> None:
    """Read `member` in steps of 1 MiB; raise `ArtifactRefused` unless its size and CRC match."""
    produced = crc = 0
    for piece in _pieces(partial(os.pread, fd), member):
        crc, produced = isal_zlib.crc32(piece, crc), produced + len(piece)
        if produced > member.size:
            break
    if produced != member.size:
        raise ArtifactRefused(f"member {member.name!r} does not have the {member.size} bytes it states")
    if crc != member.crc:
        raise ArtifactRefused(f"member {member.name!r} is damaged: its CRC does not match")


def _check_crcs(fd: int, members: list[ZipMember]) -> None:
    """Inflate large members side by side. One deflate stream cannot be split, so each takes one core."""
    with ThreadPoolExecutor(min(_MAX_THREADS, usable_cores()), "ringgossip-inflate") as pool:
        jobs = []
        for member in members:
            job = partial(check_crc, fd, member)
            if member.method == DEFLATED and member.size > _LARGE_BYTES:
                with suppress(RuntimeError):  # If no thread can be started, this one does it.
                    job = partial(pool.submit(job).result)
            jobs.append(job)
        try:
            for job in jobs:
                job()
        finally:
            pool.shutdown(cancel_futures=True)


def check_members(file: BinaryIO, members: list[ZipMember]) -> tuple[str, ...]:
    """Check the CRC of every member; return one warning if some could not be checked.

    Raises `ArtifactRefused` for the first that is damaged.
    """
    inflated = 0
    checked, unchecked = [], []
    for member in members:
        if member.method == DEFLATED:
            inflated += member.size
        if not member.readable or (member.method == DEFLATED and inflated > MAX_INFLATED_BYTES):
            unchecked.append(member.name)
        else:
            checked.append(member)
    _check_crcs(file.fileno(), checked)
    if not unchecked:
        return ()
    return (
        f"{len(unchecked)} members were not checked (encrypted, an unknown compression, "
        f"or beyond {MAX_INFLATED_BYTES >> 30} GiB inflated), the first is {unchecked[0][:80]!r}",
    )


def is_concatenation(file: BinaryIO, size: int) -> bool:
    """Return whether a file is several archives end to end, as a shard of torch.distributed.checkpoint is."""
    end = size
    for count in range(_MAX_ARCHIVES):
        if end == 0:
            return count > 1
        length = _length_of_archive(file, end)
        if length is None or length > end:
            return False
        end -= length
    return False


def _length_of_archive(file: BinaryIO, end: int) -> int | None:
    """Return the length of the archive that ends at this offset without a comment; None if none does."""
    file.seek(max(0, end - _TRAILER64))
    trailer = file.read(min(end, _TRAILER64)).rjust(_TRAILER64, b"\0")
    signature, *_, length, offset, _ = _END.unpack(trailer[-_END.size :])
    if signature != b"PK\x05\x06":
        return None
    if not trailer.startswith(b"PK\x06\x06"):
        return int(offset + length + _END.size)
    *_, length, offset = _END64.unpack_from(trailer)
    return int(offset + length + _TRAILER64)


def _end_records(file: BinaryIO, size: int) -> Iterator[tuple[int, tuple[Any, ...], bool]]:
    """Yield what looks like an end record, from the back: its offset, its fields, and whether it is last."""
    tail_start = max(0, size - _END.size - 65535)
    file.seek(tail_start)
    tail = file.read(size - tail_start)
    padding_at = len(tail.rstrip(b"\0"))
    at = len(tail) - _END.size + 1
    while at > 0 and (at := tail.rfind(b"PK\x05\x06", 0, at + 3)) >= 0:
        fields = _END.unpack_from(tail, at)
        # Only the archive comment may follow the end record, plus zero padding from a pipe or disk. This
        # rules out a signature inside the comment.
        yield tail_start + at, fields, padding_at <= at + _END.size + fields[7] <= len(tail)


def _find_directory(file: BinaryIO, size: int) -> tuple[int, int, int]:
    """Return the declared member count, and the central directory's length and offset."""
    last = next(((at, fields) for at, fields, is_last in _end_records(file, size) if is_last), None)
    if last is None:
        raise ArtifactRefused("the zip has no end: it is truncated or still being written")
    end, (_, disk, directory_disk, here, count, length, start, _) = last
    wide = _read_end64(file, end)
    if wide:
        end, disk, directory_disk, here, count, length, start = wide
    if disk or directory_disk or here != count:
        raise ArtifactRefused("the zip is part of a multi-volume archive")
    if start + length != end:
        raise ArtifactRefused("the zip's directory is not where its end says: bytes were lost or added")
    return count, length, start


def _read_end64(file: BinaryIO, end: int) -> tuple[int, int, int, int, int, int, int] | None:
    """Return the offset and fields of the ZIP64 end record, or None if no locator precedes `end`.

    The record is used whenever it exists: torch writes one in every checkpoint, even if all values fit in the
    ordinary end record.
    """
    file.seek(max(0, end - _LOCATOR.size))
    locator = file.read(_LOCATOR.size)
    if end < _LOCATOR.size or locator[:4] != b"PK\x06\x07":
        return None
    at = _LOCATOR.unpack(locator)[2]
    if at <= end - _LOCATOR.size - _END64.size:
        file.seek(at)
        signature, _, _, _, *numbers = _END64.unpack(file.read(_END64.size))
        if signature == b"PK\x06\x06":
            disk, directory_disk, here, count, length, start = numbers
            return at, disk, directory_disk, here, count, length, start
    raise ArtifactRefused("the zip's 64-bit end record is missing or damaged")


def _read_entry(directory: bytes, at: int) -> tuple[ZipMember, int]:
    """Parse the entry at `at`; return it and the offset of the next entry.

    Its `data_offset` points at the local header until `_resolve_offsets` corrects it.
    """
    broken = "the zip's directory is damaged"
    if at + _ENTRY.size > len(directory):
        raise ArtifactRefused(broken)
    fields = _ENTRY.unpack_from(directory, at)
    flags, method, crc, stored_size, size = fields[5], fields[6], fields[9], fields[10], fields[11]
    name_length, extra_length, comment_length, offset = fields[12], fields[13], fields[14], fields[18]
    name_at = at + _ENTRY.size
    following = name_at + name_length + extra_length + comment_length
    if fields[0] != b"PK\x01\x02" or following > len(directory):
        raise ArtifactRefused(broken)
    raw_name = directory[name_at : name_at + name_length]
    name = raw_name.decode("utf-8" if flags & 0x800 else "cp437", "replace")
    extra = directory[name_at + name_length : name_at + name_length + extra_length]
    if 0xFFFFFFFF in (size, stored_size, offset):
        wide = _wide_fields(extra)
        try:
            size = wide.pop(0) if size == 0xFFFFFFFF else size
            stored_size = wide.pop(0) if stored_size == 0xFFFFFFFF else stored_size
            offset = wide.pop(0) if offset == 0xFFFFFFFF else offset
        except IndexError:
            raise ArtifactRefused(broken) from None
    if method == STORED and not flags & 1 and size != stored_size:
        raise ArtifactRefused(f"member {name[:80]!r} is stored with two sizes")
    return ZipMember(name, method, bool(flags & 1), crc, stored_size, size, offset), following


def _wide_fields(extra: bytes) -> list[int]:
    """Return the 64-bit numbers of an entry's extra field, in their order (APPNOTE 4.5.3)."""
    at = 0
    while at + 4 <= len(extra):
        tag, length = struct.unpack_from("<HH", extra, at)
        if tag == 1:
            count = min(length, len(extra) - at - 4) // 8
            return list(struct.unpack_from(f"<{count}Q", extra, at + 4))
        at += 4 + length
    return []


def _resolve_offsets(file: BinaryIO, entries: list[ZipMember], directory_start: int) -> None:
    """Set each entry's `data_offset` from its local header, and check that no members overlap."""
    free_from = 0
    for entry in entries:
        offset = entry.data_offset
        if offset < free_from or offset + _LOCAL.size > directory_start:
            raise ArtifactRefused(f"member {entry.name[:80]!r} overlaps another or is outside the archive")
        file.seek(offset)
        local = _LOCAL.unpack(file.read(_LOCAL.size))
        data = offset + _LOCAL.size + local[9] + local[10]
        free_from = data + entry.stored_size
        if local[0] != b"PK\x03\x04":
            raise ArtifactRefused(f"member {entry.name[:80]!r} is not where the directory says")
        if free_from > directory_start:
            raise ArtifactRefused(f"member {entry.name[:80]!r} is truncated")
        entry.data_offset = data
