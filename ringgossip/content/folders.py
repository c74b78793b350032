"""Represent a folder as one byte stream, with one manifest, one root and one signature.

The stream is the concatenation of:

    1. the full chunks of every file               each file starts at a chunk boundary
    2. the remaining bytes of those files
    3. files smaller than a chunk
    4. the listing: msgpack [[path, size, executable], [path, symlink target], [path of an empty folder]]
    5. the listing's length (8 bytes) and a magic number (8 bytes)

An unchanged shard yields the same chunks at any position, without padding, and transfer, storage and
comparison work as for a single file. The listing comes last, as in a zip, so that a longer listing shifts no
file data. A receiver requests the end of the stream first.

A reader that skips some files needs only the chunks of the others, and keeps a *thin copy*. A chunk may
cover the ends of two files, so each file that it lacks is a sparse file under a hidden name.

A received listing is untrusted. It is rejected unless every path stays inside the folder, is unique,
and passes through no symlink. A symlink target may only go up and then down
(`../../shards/a`), which keeps it inside the folder whatever other symlinks exist.
"""

import copy
import re
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from posixpath import dirname, join, normpath
from typing import Any, Final, NamedTuple

import msgpack

from ringgossip._base.bit_set import bits_of
from ringgossip.content.names import fold_name, path_problem
from ringgossip.errors import ArtifactRefused

MAX_FILES: Final = 100_000
MAX_PATH_BYTES: Final = 1024
MAX_LISTING_BYTES: Final = 32 * 2**20
BLOCK_BYTES: Final = 4096  # the usual unit in which file systems allocate
DISK_BYTES: Final = "disk_bytes"  # the metadata key of a folder whose copy takes much more than its size

GAP_PREFIX: Final = ".ringgossip-skipped-"  # followed by the number of an entry that a thin copy lacks

_MARK: Final = b"RGfolder"
TRAILER_BYTES: Final = 8 + len(_MARK)


class Entry(NamedTuple):
    """A file, a symlink or an empty folder. `path` is relative and uses '/'."""

    path: str
    size: int = 0
    executable: bool = False
    target: str = ""  # set for a symlink
    is_folder: bool = False

    @property
    def is_file(self) -> bool:
        return not (self.target or self.is_folder)


class Part(NamedTuple):
    """A byte range in the file with index `file`, or in the listing if `file` is -1."""

    file: int
    offset: int
    length: int


class Gaps(NamedTuple):
    """What a thin copy lacks."""

    paths: tuple[str, ...]
    chunks: int  # a bit set: those that have bytes of no other file


class Listing:
    """The entries of a folder, and the position of each file's bytes in its stream."""

    def __init__(self, entries: Iterable[Entry], chunk_size: int, *, may_be_empty: bool = False) -> None:
        """Build a listing from entries in any order. Raises `ArtifactRefused` for an invalid entry."""
        self.entries = tuple(sorted(entries))
        self.published = self.entries  # They differ from `entries` only in a thin copy.
        self.gaps: Gaps | None = None
        self.chunk_size = chunk_size
        if self.entries or not may_be_empty:
            _check(self.entries)
        listed: bytes = msgpack.packb([_packed(entry) for entry in self.entries])
        if len(listed) > MAX_LISTING_BYTES:
            raise ArtifactRefused(f"the names of its files take more than {MAX_LISTING_BYTES >> 20} MiB")
        self.packed = listed + len(listed).to_bytes(8, "big") + _MARK
        self._starts: list[int] = []
        self._parts: list[Part] = []
        self.size = 0
        self._lay_out()

    def _lay_out(self) -> None:
        files = [(number, entry.size) for number, entry in enumerate(self.entries) if entry.size]
        whole = {number: size - size % self.chunk_size for number, size in files}
        large = [(number, size) for number, size in files if whole[number]]
        for number, _ in large:
            self._add(Part(number, 0, whole[number]))
        for number, size in large:
            self._add(Part(number, whole[number], size - whole[number]))
        for number, size in files:
            if not whole[number]:
                self._add(Part(number, 0, size))
        self._add(Part(-1, 0, len(self.packed)))

    def _add(self, part: Part) -> None:
        if part.length:
            self._starts.append(self.size)
            self._parts.append(part)
            self.size += part.length

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Listing) and self.packed == other.packed

    def __hash__(self) -> int:
        return hash(self.packed)

    def disk_bytes(self) -> int:
        """Return the space that a copy takes: whole blocks, and at least one for each entry and folder."""
        folders = {entry.path[: at.start()] for entry in self.entries for at in re.finditer("/", entry.path)}
        blocks = sum(max(1, -(-entry.size // BLOCK_BYTES)) for entry in self.entries)
        return (blocks + len(folders)) * BLOCK_BYTES

    def parts(self, offset: int, length: int) -> Iterator[Part]:
        """Map a byte range of the stream to file ranges, in order. Bytes past the end are ignored."""
        at = bisect_right(self._starts, offset) - 1
        while length > 0 and at < len(self._parts):
            start, part = self._starts[at], self._parts[at]
            skip = offset - start
            count = min(length, part.length - skip)
            if count > 0:
                yield Part(part.file, part.offset + skip, count)
                offset, length = offset + count, length - count
            at += 1

    def entry_ranges(self) -> list[list[tuple[int, int]]]:
        """Return for each entry the (start, end) ranges of the stream that hold its bytes, in order."""
        found: list[list[tuple[int, int]]] = [[] for _ in self.entries]
        for start, part in zip(self._starts, self._parts, strict=True):
            if part.file >= 0:
                found[part.file].append((start, start + part.length))
        return found

    def chunks_of(self, is_taken: Callable[[int], bool]) -> int:
        """Return the bit set of the chunks with bytes of the listing, or of a taken file, given by index."""
        runs: list[list[int]] = []  # Setting the bits of each of 100,000 files would take quadratic time.
        for start, part in zip(self._starts, self._parts, strict=True):
            if part.file < 0 or is_taken(part.file):
                first = start // self.chunk_size
                end = -(-(start + part.length) // self.chunk_size)
                if runs and first <= runs[-1][1]:
                    runs[-1][1] = end
                else:
                    runs.append([first, end])
        return sum((1 << end) - (1 << first) for first, end in runs)

    def files_in(self, chunks: int) -> set[int]:
        """Return the indices of the files that have bytes in any of these chunks, given as a bit set."""
        parts = (self.parts(index * self.chunk_size, self.chunk_size) for index in bits_of(chunks))
        return {part.file for some in parts for part in some if part.file >= 0}

    def lacking(self, files: Collection[int]) -> Listing:
        """Return the listing of a copy that lacks the files with these indices. Its stream is the same."""
        stored = copy.copy(self)
        stored.entries = tuple(
            entry._replace(path=f"{GAP_PREFIX}{number}") if number in files else entry
            for number, entry in enumerate(self.published)
        )
        stored.gaps = None
        if files:
            absent = self.chunks_of(lambda _: True) ^ self.chunks_of(lambda number: number not in files)
            stored.gaps = Gaps(tuple(self.published[number].path for number in sorted(files)), absent)
        return stored

    @property
    def may_have_gaps(self) -> bool:
        """Whether the hidden names of a thin copy are free. An author may publish a copy of one."""
        return not any(entry.path.startswith(GAP_PREFIX) for entry in self.published)

    def without(self, is_excluded: Callable[[str], bool]) -> Listing:
        """Return the listing of another folder, which lacks the excluded entries and the symlinks to them."""
        entries = [
            entry
            for entry in self.published
            if not is_excluded(entry.path) and not (entry.target and is_excluded(_resolved(entry)))
        ]
        has_file = any(entry.is_file for entry in entries)
        return Listing(entries if has_file else (), self.chunk_size, may_be_empty=True)

    def whole_chunks(self) -> Iterator[tuple[int, int, int]]:
        """Yield (file index, first chunk, chunk count) for every file with at least one full chunk."""
        for start, part in zip(self._starts, self._parts, strict=True):
            if part.file < 0 or part.offset or part.length < self.chunk_size:
                return
            yield part.file, start // self.chunk_size, part.length // self.chunk_size


def listing_start(trailer: bytes, size: int) -> int:
    """Return the offset of the listing in a stream of `size` bytes that ends in `trailer`.

    Raises `ArtifactRefused` if the trailer is invalid.
    """
    length = int.from_bytes(trailer[:8], "big")
    if len(trailer) != TRAILER_BYTES or trailer[8:] != _MARK:
        raise ArtifactRefused("its content is not that of a folder")
    if length > min(MAX_LISTING_BYTES, size - TRAILER_BYTES):
        raise ArtifactRefused("the listing of its files is longer than allowed")
    return size - TRAILER_BYTES - length


def read_listing(packed: bytes, size: int, chunk_size: int) -> Listing:
    """Parse the end of a stream, from `listing_start` on. Raises `ArtifactRefused` if it is invalid."""
    try:
        rows = msgpack.unpackb(packed[:-TRAILER_BYTES], use_list=False, max_array_len=MAX_FILES)
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException) as error:
        raise ArtifactRefused(f"the listing of its files cannot be read: {type(error).__name__}") from None
    if type(rows) is not tuple:
        raise ArtifactRefused("the listing of its files is not a list")
    listing = Listing([_entry(row) for row in rows], chunk_size)
    if listing.packed != packed:
        raise ArtifactRefused("the listing of its files is not in canonical form")
    if listing.size != size:
        raise ArtifactRefused(f"its files and their listing add up to {listing.size} bytes, not {size}")
    return listing


def _resolved(link: Entry) -> str:
    return normpath(join(dirname(link.path), link.target))


def _packed(entry: Entry) -> tuple[Any, ...]:
    if entry.is_folder:
        return (entry.path,)
    return (entry.path, entry.target) if entry.target else (entry.path, entry.size, entry.executable)


def _entry(row: Any) -> Entry:
    match row:
        case (str(path),):
            return Entry(path, is_folder=True)
        case (str(path), str(target)) if target:
            return Entry(path, target=target)
        case (str(path), int(size), bool(executable)) if type(size) is int and size >= 0:
            return Entry(path, size, executable)
    raise ArtifactRefused("the listing of its files has an invalid entry")


# --- validation -----------------------------------------------------------------------------------


def _check(entries: tuple[Entry, ...]) -> None:
    if len(entries) > MAX_FILES:
        raise ArtifactRefused(f"it has more than {MAX_FILES} files")
    if not any(entry.is_file for entry in entries):
        raise ArtifactRefused("there is no file in it")
    known: dict[str, str] = {}
    for entry in entries:
        problem = path_problem(entry.path, MAX_PATH_BYTES)
        if problem is None and entry.target:
            problem = _target_problem(entry)
        if problem is not None:
            raise ArtifactRefused(f"{entry.path[:200]!r} {problem}")
        if entry.path in known:
            raise ArtifactRefused(f"{entry.path!r} is listed twice")
        known[entry.path] = entry.path
    if (conflict := _conflict(entries, known, str)) is not None:
        raise ArtifactRefused(f"{conflict[0]!r} conflicts with the entry {conflict[1]!r}")


def case_twins(listing: Listing) -> tuple[str, str] | None:
    """Return two entries that collide on a disk that ignores case, if there are any."""
    known: dict[str, str] = {}
    for entry in listing.entries:
        if (other := known.setdefault(fold_name(entry.path), entry.path)) != entry.path:
            return other, entry.path
    return _conflict(listing.entries, known, fold_name)


def _conflict(
    entries: tuple[Entry, ...], known: dict[str, str], key_of: Callable[[str], str]
) -> tuple[str, str] | None:
    """Return an entry that is below another one, with that one. `known` has all their paths by `key_of`."""
    clear: set[str] = set()  # parent folders known not to collide with a file or symlink
    for entry in entries:
        above = entry.path.rpartition("/")[0]
        while above and above not in clear:
            if (other := known.get(key_of(above))) is not None:
                return entry.path, other
            clear.add(above)
            above = above.rpartition("/")[0]
    return None


def _target_problem(link: Entry) -> str | None:
    """Return why a symlink's target is not allowed, or None.

    A target may go up from the symlink's folder and then down, but never out of the published folder.
    """
    parts = link.target.split("/")
    up = next((number for number, part in enumerate(parts) if part != ".."), len(parts))
    if link.target.startswith("/") or up > link.path.count("/"):
        return f"is a link that leads out of the folder, to {link.target[:200]!r}"
    if up == len(parts) or path_problem("/".join(parts[up:]), MAX_PATH_BYTES) is not None:
        return f"is a link to {link.target[:200]!r}: write its target as ../folder/file"
    return None
