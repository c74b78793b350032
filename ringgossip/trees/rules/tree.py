"""The entries of one tree, in sorted pages that stay compressed in memory.

A million entries take about 50 MB. An edit rewrites only the pages that it touches, as in a B-tree: a full
page is split, and a nearly empty one joins the page before it.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import batched, groupby
from typing import Final, NamedTuple

from ringgossip.trees.rules.format import MAX_PAGE_ENTRIES, Entry, Part, decode_page, encode_page

PAGE_ENTRIES = MAX_PAGE_ENTRIES // 2  # after a split. One changed file sends its page, of about 100 KB.
_MERGE_FRACTION: Final = 8

_entries_of = lru_cache(maxsize=6)(decode_page)


class Page(NamedTuple):
    """A page with its bytes. `part` is None until it is published."""

    first: str
    entries: int
    data: bytes
    part: Part | None = None


class Tree:
    """Immutable, so any thread may use it."""

    def __init__(self, pages: Iterable[Page] = ()) -> None:
        self.pages = tuple(pages)
        self._firsts = [page.first for page in self.pages]

    def __len__(self) -> int:
        return sum(page.entries for page in self.pages)

    def __iter__(self) -> Iterator[Entry]:
        for page in self.pages:
            yield from _entries_of(page.data).values()

    def _page_of(self, path: str) -> int:
        return max(0, bisect_right(self._firsts, path) - 1)

    def get(self, path: str) -> Entry | None:
        if not self.pages:
            return None
        return _entries_of(self.pages[self._page_of(path)].data).get(path)

    def select(self, paths: Iterable[str]) -> Iterator[Entry]:
        """Yield the entries that exist of these sorted paths."""
        for number, group in groupby(paths if self.pages else (), self._page_of):
            yield from filter(None, map(_entries_of(self.pages[number].data).get, group))

    def below(self, folder: str) -> Iterator[Entry]:
        """Yield the entries in a folder, at any depth."""
        start, end = f"{folder}/", f"{folder}0"  # "0" follows "/".
        pages = self.pages[self._page_of(start) : self._page_of(end) + 1]
        return (entry for entry in Tree(pages) if start <= entry.path < end)

    def changed_since(self, earlier: Tree) -> Iterator[str]:
        """Yield the paths whose entries differ. A path comes twice only if it has moved between pages."""
        shared = {page.data for page in self.pages} & {page.data for page in earlier.pages}
        new = Tree(page for page in self.pages if page.data not in shared)
        old = Tree(page for page in earlier.pages if page.data not in shared)
        yield from (entry.path for entry in new if old.get(entry.path) != entry)
        yield from (entry.path for entry in old if new.get(entry.path) is None)

    def edited(self, changes: Mapping[str, Entry | None]) -> tuple[Tree, list[Entry]]:
        """Return the tree with these paths set or removed, and the entries that they had."""
        by_page = {number: list(group) for number, group in groupby(sorted(changes), self._page_of)}
        pages: list[Page] = []
        replaced: list[Entry] = []
        for number in range(max(1, len(self.pages))):
            if number not in by_page:
                pages += self.pages[number : number + 1]
                continue
            before = _entries_of(self.pages[number].data) if self.pages else {}
            entries = dict(before)
            for path in by_page[number]:
                if path in entries:
                    replaced.append(entries.pop(path))
                if (entry := changes[path]) is not None:
                    entries[path] = entry
            if entries == before:
                pages += self.pages[number : number + 1]
                continue
            if pages and 0 < len(entries) < PAGE_ENTRIES // _MERGE_FRACTION:
                entries |= _entries_of(pages.pop().data)
            pages += _paged(sorted(entries.values()))
        return Tree(pages), replaced


def _paged(entries: Sequence[Entry]) -> Iterator[Page]:
    if not entries:
        return
    count = max(1, len(entries) // PAGE_ENTRIES)
    for rows in batched(entries, -(-len(entries) // count), strict=False):
        yield Page(rows[0].path, len(rows), encode_page(rows))
