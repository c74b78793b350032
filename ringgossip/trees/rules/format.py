"""The stored form of a tree. `bucket/restore.py` reads it too, with nothing but Python's own library.

    index   gzip of JSON: {"format": 1, "lineage", "generation", "pages", "packs", "after", "earlier"}
    page    gzip of JSON: the rows of `Entry`, sorted by path
    pack    the bytes of files, one after the other

A received tree is untrusted. Each path is a valid artifact name, so none leads out of its folder. So is a
symlink's target, which is relative to the top of the tree.
"""

import gzip
import json
import re
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from operator import lt
from posixpath import dirname, relpath
from typing import Any, Final, NamedTuple

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.manifest import root_hash
from ringgossip.content.names import MAX_NAME_BYTES, is_reserved, path_problem
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import FILES

SMALL_BYTES: Final = 1 << 20  # A larger file takes longer to send than its own record does.
MAX_ENTRIES: Final = 4_000_000
MAX_PAGE_ENTRIES: Final = 4096
MAX_INFLATED_BYTES: Final = 32 << 20  # of an index or a page
NO_PACK: Final = -1

# The types of entries.
FILE: Final = "f"
EXECUTABLE: Final = "x"
LINK: Final = "l"
FOLDER: Final = "d"  # an empty one
WHITEOUT: Final = "w"  # The author has deleted the file that a lost author's tree has at this path.

_FORMAT: Final = 1
_ROOT: Final = re.compile("[0-9a-f]{64}")
_NUMBERS: Final = range(2**63)
_TIMES: Final = range(-(2**63), 2**63)
_SLOTS: Final = range(10**9)


class Entry(NamedTuple):
    """One path of a tree."""

    path: str
    type: str
    content: str = ""  # a file's root in hex, as its own artifact would have it; a symlink's target
    size: int = 0
    modified_ns: int = 0
    version: int = 0  # the generation in which it last changed
    published_at: int = 0  # of that generation, in Unix milliseconds
    pack: int = NO_PACK
    offset: int = 0

    @property
    def is_file(self) -> bool:
        return self.type in (FILE, EXECUTABLE)

    @property
    def link_text(self) -> str:
        """What a symlink contains."""
        return relpath(f"/{self.content}", f"/{dirname(self.path)}")


class Part(NamedTuple):
    """The version of a page or a pack. The catalog never forgets a name, so slots are used again."""

    slot: int
    sequence: int
    root: str


class PageRef(NamedTuple):
    """A page has the entries from `first` up to the next page's."""

    part: Part
    first: str
    entries: int


class PackRef(NamedTuple):
    """A pack, and how much of it the entries still use."""

    part: Part
    size: int
    live_bytes: int
    live_files: int


class Index(NamedTuple):
    """One version of a tree."""

    # Random. An author that cannot read its last tree begins a new lineage, whose gaps are no deletions.
    lineage: int
    generation: int = 0  # at most the sequence of its record
    pages: tuple[PageRef, ...] = ()
    packs: Mapping[int, PackRef] = {}  # by slot
    after: tuple[tuple[str, int], ...] = ()  # the author's latest singles, with their sequences
    earlier: Index | None = None  # the last version that had left its author, in case this one never does


def content_root(data: bytes, size: int = FILES.chunk_size) -> str:
    """Return `Entry.content` for the bytes of a small file, whose chunks have this `size`."""
    if 0 < len(data) <= size:
        return root_hash(len(data), size, hash_bytes(data)).hex()
    hashes = b"".join([hash_bytes(data[start : start + size]) for start in range(0, len(data), size)])
    return root_hash(len(data), size, hashes).hex()


def is_valid_path(path: str) -> bool:
    """Return whether a tree may have this path."""
    if path_problem(path, MAX_NAME_BYTES) is not None:
        return False
    return ".ringgossip" not in path.casefold() or not any(map(is_reserved, path.split("/")))


# --- pages ----------------------------------------------------------------------------------------


def encode_page(entries: Iterable[Entry]) -> bytes:
    return _deflate(list(entries))


def decode_page(data: bytes) -> dict[str, Entry]:
    """Return the entries of a page that is ours, or has passed `check_page`, by path."""
    shared: dict[
        int, int
    ] = {}  # A reader may hold a million entries, with few distinct values in these fields.
    share = shared.setdefault
    return {
        path: Entry(
            path,
            kind,
            content,
            size,
            modified_ns,
            share(version, version),
            share(at, at),
            share(pack, pack),
            offset,
        )
        for path, kind, content, size, modified_ns, version, at, pack, offset in json.loads(
            gzip.decompress(data)
        )
    }


def check_page(data: bytes, page: PageRef) -> tuple[str, frozenset[int]]:
    """Return a page's last path, and the packs that it uses. Raises `ArtifactRefused` if it is invalid."""
    rows = _parse(data)
    if (
        type(rows) is not list
        or len(rows) != page.entries
        or not _has_valid_columns(rows)
        or not all(map(_is_entry, rows))
    ):
        raise ArtifactRefused("a page of its tree has an invalid entry")
    paths = [row[0] for row in rows]
    if paths[0] != page.first or not all(map(lt, paths, paths[1:])):
        raise ArtifactRefused("a page of its tree is out of order")
    return paths[-1], frozenset(row[7] for row in rows) - {NO_PACK}


def _has_valid_columns(rows: list[Any]) -> bool:
    """Checking whole columns takes a third of the time of checking each field."""
    if set(map(type, rows)) != {list} or set(map(len, rows)) != {len(Entry._fields)}:
        return False
    columns = list(zip(*rows, strict=True))
    if any(set(map(type, column)) != {str} for column in columns[:3]):
        return False
    ranges = range(SMALL_BYTES + 1), _TIMES, _NUMBERS, _NUMBERS, range(NO_PACK, _SLOTS.stop), _NUMBERS
    for column, allowed in zip(columns[3:], ranges, strict=True):
        if set(map(type, column)) != {int} or min(column) not in allowed or max(column) not in allowed:
            return False
    return all(map(is_valid_path, columns[0]))


def _is_entry(row: list[Any]) -> bool:
    _, kind, content, size, _, _, _, pack, _ = row
    if bool(size) != (pack != NO_PACK):
        return False
    if kind in (FILE, EXECUTABLE):
        return _ROOT.fullmatch(content) is not None
    if kind == LINK:
        return not size and is_valid_path(content)
    return kind in (FOLDER, WHITEOUT) and not (size or content)


# --- the index ------------------------------------------------------------------------------------


def encode_index(index: Index) -> bytes:
    return _deflate({"format": _FORMAT, **_fields(index)})


def _fields(index: Index) -> dict[str, Any]:
    earlier = None if index.earlier is None else _fields(index.earlier._replace(earlier=None))
    return index._asdict() | {"packs": list(index.packs.values()), "earlier": earlier}


def decode_index(data: bytes) -> Index:
    """Raises `ArtifactRefused` for an invalid index."""
    fields = _parse(data)
    if type(fields) is not dict or fields.get("format") != _FORMAT:
        raise ArtifactRefused("its tree has an unknown format: upgrade this node")
    try:
        earlier = None if fields["earlier"] is None else _index(fields["earlier"])
        return _index(fields)._replace(earlier=earlier)
    except KeyError, TypeError, ValueError:
        raise ArtifactRefused("the index of its tree is invalid") from None


def _index(fields: Any) -> Index:
    pages = tuple(
        PageRef(_part(part), _path(first), _number(count, range(1, MAX_PAGE_ENTRIES + 1)))
        for part, first, count in fields["pages"]
    )
    if sum(page.entries for page in pages) > MAX_ENTRIES:
        raise ArtifactRefused(f"its tree has more than {MAX_ENTRIES:,} entries")
    packs = [PackRef(_part(part), *map(_number, sizes)) for part, *sizes in fields["packs"]]
    return Index(
        lineage=_number(fields["lineage"], range(1, 2**63)),
        generation=_number(fields["generation"], range(2**62)),
        pages=pages,
        packs={pack.part.slot: pack for pack in packs},
        after=tuple((_path(name), _number(sequence)) for name, sequence in fields["after"]),
    )


def _part(row: Any) -> Part:
    slot, sequence, root = row
    if _ROOT.fullmatch(root) is None:
        raise ValueError(root)
    return Part(_number(slot, _SLOTS), _number(sequence, _NUMBERS[1:]), root)


def _number(value: Any, allowed: range = _NUMBERS) -> int:
    if type(value) is not int or value not in allowed:
        raise ValueError(value)
    return value


def _path(value: Any) -> str:
    if type(value) is not str or not is_valid_path(value):
        raise ValueError(value)
    return value


def _deflate(value: object) -> bytes:
    return gzip.compress(json.dumps(value, separators=(",", ":")).encode(), compresslevel=1, mtime=0)


def inflate(data: bytes) -> bytes:
    """Return the text of an index or a page. Raises `ArtifactRefused`."""
    inflater = zlib.decompressobj(zlib.MAX_WBITS | 16)
    with suppress(zlib.error):
        text = inflater.decompress(data, MAX_INFLATED_BYTES)
        if inflater.eof and not inflater.unused_data:
            return text
    raise ArtifactRefused("a part of its tree cannot be inflated")


def _parse(data: bytes) -> Any:
    try:
        return json.loads(inflate(data))
    except ValueError, RecursionError:
        raise ArtifactRefused("a part of its tree is not JSON") from None
