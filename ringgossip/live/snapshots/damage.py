"""Notice pages that were zeroed or overwritten in a snapshot that gets no `quick_check`.

Only changed chunks are inspected. A page is *odd* if it begins with zeros, or like neither a b-tree page nor
an overflow page. Free pages and the ends of blobs may be odd, so a page that has become odd outside the WAL
is only a suspect. It is damage if a b-tree has it as a node, or a row nearby continues beyond it. Finding
that out reads the interior pages, about one in a hundred. Damage inside a page is not noticed.

Source: SQLite, "Database File Format", sections 1.6 and 1.7.
"""

import re
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final

from ringgossip.content.kinds.games import Queryable
from ringgossip.content.sqlite_pages import (
    INTERIORS,
    LEAVES,
    TABLE_LEAF,
    cells_of,
    children_of,
    local_bytes,
    varint,
)
from ringgossip.errors import ArtifactRefused
from ringgossip.live.snapshots.state import CommittedState

_NO_NODE: Final = re.compile(b"[^\x02\x05\x0a\x0d]")  # as the first byte of a page
_ZEROS: Final = bytes(64)
_USUAL, _HARMLESS, _SUSPECT = range(3)
_NEAR: Final = 256  # pages; SQLite usually allocates a row's overflow close to its leaf
_MAX_ROW_READS: Final = 50_000  # Blobs that end in zeros can make suspects all over a file.


class DamageCheck:
    """Remembers the odd pages of one database, so that each is examined once."""

    def __init__(self) -> None:
        self._pages = bytearray()  # by page number
        self._written: Collection[int] = ()

    def begin(self, state: CommittedState, written: Collection[int]) -> None:
        """Prepare for a pass. `written` are the pages that are known to come from SQLite."""
        length = state.size // state.page_size + 1
        self._pages = self._pages[:length].ljust(length, b"\0")
        self._written = written

    def inspect(self, state: CommittedState, chunk: memoryview, offset: int) -> None:
        """Note the odd pages that begin in a changed chunk. Threads may inspect different chunks."""
        size = state.page_size
        skipped = -offset % size
        first = (offset + skipped) // size + 1
        before = self._pages[first : (offset + len(chunk) - 1) // size + 2]
        after = bytearray(len(before))
        for found in _NO_NODE.finditer(bytes(chunk[skipped::size])[: len(before)]):
            index = found.start()
            start = bytes(chunk[skipped + index * size :][: len(_ZEROS)])
            if first + index > 1 and (
                start == _ZEROS or int.from_bytes(start[:4], "big") >= len(self._pages)
            ):
                after[index] = before[index] or (_HARMLESS if first + index in self._written else _SUSPECT)
        self._pages[first : first + len(after)] = after

    @property
    def has_suspects(self) -> bool:
        return _SUSPECT in self._pages

    def judge(self, state: CommittedState, database: Queryable) -> None:
        """Raise `ArtifactRefused` if a suspect is damage. A concurrent write can cause that too."""
        roots = database.execute("SELECT rootpage FROM sqlite_master WHERE rootpage > 0").fetchall()
        regions = range(0, len(self._pages), _NEAR)
        is_near = [_SUSPECT in self._pages[max(0, at - _NEAR) : at + 2 * _NEAR] for at in regions]
        budget = _MAX_ROW_READS
        for node in _nodes(state, (root for (root,) in roots)):
            if self._pages[node] == _SUSPECT and _NO_NODE.match(state.read_page(node, 1)):
                raise _damaged(state, node)
            if budget > 0 and is_near[node // _NEAR]:
                budget -= _check_rows(state, node)
        self._pages = self._pages.replace(bytes([_SUSPECT]), bytes([_HARMLESS]))


def _damaged(state: CommittedState, page: int) -> ArtifactRefused:
    return ArtifactRefused(f"{state.path} is damaged: page {page} was overwritten")


def _nodes(state: CommittedState, roots: Iterable[int]) -> Iterator[int]:
    """Yield the pages of these b-trees, without reading most leaves."""
    pages = range(2, state.size // state.page_size + 1)
    pending = list(roots)
    visited = set()
    while pending:
        number = pending.pop()
        if number in visited or number not in pages:
            continue
        visited.add(number)
        yield number
        page = state.read_page(number, state.page_size)
        if page[:1] not in INTERIORS:
            continue
        children = children_of(page, _cells(page))
        if state.read_page(children[0], 1) in LEAVES:
            yield from filter(pages.__contains__, children)
        else:
            pending += children


def _cells(page: bytes) -> Sequence[int]:
    with suppress(struct.error):
        return cells_of(page)
    return ()


def _check_rows(state: CommittedState, leaf: int) -> int:
    """Raise if the overflow of a row ends too early; return how many cells and pages were read."""
    page = state.read_page(leaf, state.page_size)
    cells = _cells(page) if page[:1] == TABLE_LEAF else ()
    usable = state.page_size - state.read_page(1, 21)[20]
    last_page = state.size // state.page_size
    reads = 1 + len(cells)
    for cell in cells:
        try:
            length, rowid_at = varint(page, cell)
            local = local_bytes(length, usable, is_index=False)
            if not local < length <= state.size:
                continue
            _, payload_at = varint(page, rowid_at)
        except IndexError:
            continue  # Damage inside a page is for SQLite to report.
        current, link = leaf, page[payload_at + local :][:4]
        for _ in range(local, length, usable - 4):
            if not 1 < int.from_bytes(link, "big") <= last_page:
                raise _damaged(state, current)
            current = int.from_bytes(link, "big")
            link = state.read_page(current, 4)
            reads += 1
    return reads
