"""The manifest: a Merkle tree over an artifact's chunks, which a receiver verifies page by page.

The concatenated 32-byte chunk hashes are split into pages of 1024 hashes (32 KiB, level 0). The hashes of
those pages are split into pages again (level 1), and so on until one top page is left. A page below the top
is identified by the hash of its bytes. The top page is identified by the root:

    root = hash("root", size, chunk size, bytes of the top page)

The root thus commits to the size and chunk size, and a top page from an untrusted peer can be verified at
once without any other hash. An empty file has one empty top page, and so a root too.

`ManifestBuilder` fetches from the top down and requests only pages that it can already verify. Pages shared
with an older version are reused instead of fetched. Source: Merkle 1987.
"""

from collections.abc import Collection
from dataclasses import dataclass
from itertools import islice
from typing import Final

from ringgossip.content.chunks import (
    HASH_BYTES,
    TINY_BYTES,
    ChunkHash,
    RootHash,
    check_chunk_size,
    chunk_count,
    hash_tagged,
)

HASHES_PER_PAGE: Final = 1024
PAGE_BYTES: Final = HASHES_PER_PAGE * HASH_BYTES

_NOT_ZERO: Final = b"\0" + b"\1" * 255
_PAGE_CONTEXT: Final = "ringgossip manifest page"
_ROOT_CONTEXT: Final = "ringgossip manifest root"


@dataclass(frozen=True, slots=True)
class PageId:
    """A page's position and expected hash. For the top page, the hash is the manifest's root."""

    level: int
    index: int
    hash: bytes


def level_lengths(size: int, chunk_size: int) -> tuple[int, ...]:
    """Return how many hashes each level holds, level 0 (the chunks) first; the last fits one page."""
    lengths = [chunk_count(size, chunk_size)]
    while lengths[-1] > HASHES_PER_PAGE:
        lengths.append(-(-lengths[-1] // HASHES_PER_PAGE))
    return tuple(lengths)


def page_hash(page: bytes) -> bytes:
    """Return the hash that identifies a page below the top."""
    return hash_tagged(_PAGE_CONTEXT, page)


def root_hash(size: int, chunk_size: int, top_page: bytes) -> RootHash:
    """Return a manifest's root, which commits to the size, the chunk size and every chunk."""
    return RootHash(
        hash_tagged(_ROOT_CONTEXT, size.to_bytes(8, "big"), chunk_size.to_bytes(4, "big"), top_page)
    )


def _page_length(lengths: tuple[int, ...], level: int, index: int) -> int:
    """Return a page's length in bytes: 0 if there is no such page or the file is empty."""
    if not (0 <= level < len(lengths) and index >= 0):
        return 0
    return max(0, min(HASHES_PER_PAGE, lengths[level] - index * HASHES_PER_PAGE)) * HASH_BYTES


class Manifest:
    """The chunk hashes of one file or folder. The upper levels and the root are computed lazily."""

    __slots__ = ("__weakref__", "_lengths", "_levels", "_root", "chunk_size", "hashes", "size")

    def __init__(self, size: int, chunk_size: int, hashes: bytes, page_hashes: bytes = b"") -> None:
        """Create a manifest from concatenated chunk hashes. Raises `ValueError` if their count is wrong.

        `page_hashes` is level 1, if the caller has already verified it.
        """
        check_chunk_size(chunk_size)
        if size < 0 or len(hashes) != chunk_count(size, chunk_size) * HASH_BYTES:
            raise ValueError(f"{len(hashes)} bytes of hashes do not fit a size of {size}")
        self.size = size
        self.chunk_size = chunk_size
        self.hashes = bytes(hashes)
        self._lengths = level_lengths(size, chunk_size)
        self._levels = [self.hashes, page_hashes] if page_hashes else [self.hashes]
        self._root: RootHash | None = None

    @property
    def chunk_count(self) -> int:
        return self._lengths[0]

    @property
    def is_tiny(self) -> bool:
        """Whether the content is under one chunk and too small to be worth deduplicating."""
        return self.size < min(self.chunk_size, TINY_BYTES)

    @property
    def level_count(self) -> int:
        return len(self._lengths)

    @property
    def root(self) -> RootHash:
        """The root hash, which identifies the content."""
        if self._root is None:
            self._root = root_hash(self.size, self.chunk_size, self.page(len(self._lengths) - 1, 0))
        return self._root

    def chunk_hash(self, index: int) -> ChunkHash:
        """Return the hash of chunk `index`; raise `IndexError` if it is out of range."""
        if not 0 <= index < self._lengths[0]:
            raise IndexError(f"chunk {index} of {self._lengths[0]}")
        return ChunkHash(self.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES])

    def page(self, level: int, index: int) -> bytes:
        """Return a page, at most 32 KiB; raise `IndexError` if there is no such page."""
        length = _page_length(self._lengths, level, index)
        if not length and (level, index, self.size) != (0, 0, 0):
            raise IndexError(f"no page {index} on level {level}")
        while len(self._levels) <= level:
            below = self._levels[-1]
            self._levels.append(
                b"".join(page_hash(below[at : at + PAGE_BYTES]) for at in range(0, len(below), PAGE_BYTES))
            )
        return self._levels[level][index * PAGE_BYTES : index * PAGE_BYTES + length]

    def find_page(self, level: int, index: int) -> bytes | None:
        """Return a page, or None if there is no such page."""
        return self.page(level, index) if _page_length(self._lengths, level, index) else None

    def identity(self, level: int, index: int) -> bytes | None:
        """Return the hash that identifies a page, or None if there is no such page."""
        if not _page_length(self._lengths, level, index):
            return None
        if level == len(self._lengths) - 1:
            return self.root
        self.page(level + 1, 0)  # Reading a page makes `_levels` compute that level.
        return self._levels[level + 1][index * HASH_BYTES : (index + 1) * HASH_BYTES]

    def pages_by_hash(self) -> dict[bytes, tuple[int, int]]:
        """Return (level, index) of every page below the top, by its hash."""
        found: dict[bytes, tuple[int, int]] = {}
        for above in range(1, len(self._lengths)):
            self.page(above, 0)  # Reading a page makes `_levels` compute that level.
            hashes = self._levels[above]
            for index in range(self._lengths[above]):
                found[hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]] = (above - 1, index)
        return found

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Manifest):
            return NotImplemented
        return (self.size, self.chunk_size, self.hashes) == (other.size, other.chunk_size, other.hashes)

    def __hash__(self) -> int:
        return hash(self.root)

    def __repr__(self) -> str:
        return f"Manifest({self.size} bytes, {self.chunk_count} chunks of {self.chunk_size})"


def changed_chunks(hashes: bytes, base: bytes) -> list[int]:
    """Return the indexes at which `hashes` differs from `base` or extends past it."""
    count, common = len(hashes) // HASH_BYTES, min(len(hashes), len(base)) // HASH_BYTES
    found: list[int] = []
    for first in range(0, common, HASHES_PER_PAGE):
        start, end = first * HASH_BYTES, min(common, first + HASHES_PER_PAGE) * HASH_BYTES
        if not hashes.startswith(base[start:end], start):
            _find_changes(hashes, base, first, end // HASH_BYTES, 0, found)
    return [*found, *range(common, count)]


def _find_changes(ours: bytes, theirs: bytes, first: int, last: int, byte: int, found: list[int]) -> None:
    """Append to `found` the indexes in [`first`, `last`) whose hashes differ.

    Comparing one byte of each hash finds 255 of 256 differences in one pass. The spans between them are
    compared in full, and a span that differs is searched again by the next byte.
    """
    column, view = slice(first * HASH_BYTES + byte, last * HASH_BYTES, HASH_BYTES), memoryview(theirs)
    differing = (int.from_bytes(ours[column], "big") ^ int.from_bytes(theirs[column], "big")).to_bytes(
        last - first, "big"
    )
    for equal in differing.translate(_NOT_ZERO).split(b"\1"):
        start = first * HASH_BYTES
        if equal and not ours.startswith(view[start : start + len(equal) * HASH_BYTES], start):
            _find_changes(ours, theirs, first, first + len(equal), byte + 1, found)
        first += len(equal) + 1
        if first <= last:
            found.append(first - 1)


def page_changes(old: bytes, new: bytes) -> bytes:
    """Encode page `new` as a delta against `old`: hash count, bitmap of changes, changed hashes.

    The bitmap has one bit per hash, least significant bit first.
    """
    count = len(new) // HASH_BYTES
    marked, changed = 0, []
    for index in changed_chunks(new, old):
        marked |= 1 << index
        changed.append(new[index * HASH_BYTES : (index + 1) * HASH_BYTES])
    return b"".join((count.to_bytes(2, "big"), marked.to_bytes((count + 7) // 8, "little"), *changed))


def changed_page(old: bytes, changes: bytes) -> bytes | None:
    """Apply a delta from `page_changes` to page `old`; return None if the delta is malformed."""
    count = int.from_bytes(changes[:2], "big")
    start = 2 + (count + 7) // 8
    marked = int.from_bytes(changes[2:start], "little")
    if count > HASHES_PER_PAGE or marked >> count:
        return None
    page = bytearray(old[: count * HASH_BYTES].ljust(count * HASH_BYTES, b"\0"))
    while marked:
        at = ((marked & -marked).bit_length() - 1) * HASH_BYTES
        page[at : at + HASH_BYTES] = changes[start : start + HASH_BYTES]
        start, marked = start + HASH_BYTES, marked & (marked - 1)
    return bytes(page) if len(changes) == start and len(page) == count * HASH_BYTES else None


class ManifestBuilder:
    """Assembles a manifest from untrusted pages, verifying each before storing it.

    Memory grows only with verified pages, so a record with a false size cannot exhaust it.
    """

    __slots__ = ("_chunk_pages", "_lengths", "_missing", "_wanted", "chunk_size", "size")

    def __init__(self, root: bytes, size: int, chunk_size: int) -> None:
        """Start from the fields of a signed record. Raises `UsageError` for an invalid chunk size."""
        check_chunk_size(chunk_size)
        self.size = size
        self.chunk_size = chunk_size
        self._lengths = level_lengths(size, chunk_size)
        self._chunk_pages: dict[int, tuple[bytes, bytes]] = {}  # index -> (page, its hash)
        # Missing pages whose hashes are known, in order of discovery.
        self._wanted: dict[tuple[int, int], bytes] = {(len(self._lengths) - 1, 0): root}
        self._missing = max(1, -(-self._lengths[0] // HASHES_PER_PAGE))
        if size == 0:
            self.add(0, 0, b"")

    @property
    def complete(self) -> bool:
        return self._missing == 0

    @property
    def begun(self) -> bool:
        """Whether the top page has arrived, which verifies the size and chunk size against the root."""
        return (len(self._lengths) - 1, 0) not in self._wanted

    def wanted(self, limit: int, asked: Collection[tuple[int, int]] = ()) -> list[PageId]:
        """Return up to `limit` pages to request next, skipping the (level, index) pairs in `asked`.

        Upper pages come first, because a page's children are known only after it was added.
        """
        open_pages = ((position, hash_) for position, hash_ in self._wanted.items() if position not in asked)
        return [PageId(level, index, hash_) for (level, index), hash_ in islice(open_pages, limit)]

    def add(self, level: int, index: int, data: bytes) -> bool:
        """Add a page if it is wanted and its hash matches; return whether it was added."""
        expected = self._wanted.get((level, index))
        if expected is None or len(data) != _page_length(self._lengths, level, index):
            return False
        if level == len(self._lengths) - 1:
            verified = root_hash(self.size, self.chunk_size, data) == expected
        else:
            verified = page_hash(data) == expected
        if not verified:
            return False
        del self._wanted[level, index]
        if level == 0:
            self._chunk_pages[index] = bytes(data), expected
            self._missing -= 1
            return True
        for offset in range(len(data) // HASH_BYTES):
            hash_ = bytes(data[offset * HASH_BYTES : (offset + 1) * HASH_BYTES])
            self._wanted[level - 1, index * HASHES_PER_PAGE + offset] = hash_
        return True

    def build(self) -> Manifest:
        """Return the manifest; raise `ValueError` while pages are missing."""
        if self._missing:
            raise ValueError(f"{self._missing} pages of the manifest are missing")
        pages, above = zip(
            *(self._chunk_pages[index] for index in range(len(self._chunk_pages))), strict=True
        )
        return Manifest(
            self.size, self.chunk_size, b"".join(pages), b"".join(above) if len(pages) > 1 else b""
        )
