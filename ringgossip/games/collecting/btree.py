"""Read the b-tree pages of an SQLite file, as far as needed to tell which rows a page has.

Source: SQLite, "Database File Format", sections 1.3, 1.6 and 2.1.
"""

import os
import struct
from typing import Final, NamedTuple

from ringgossip.content.sqlite_pages import (
    INDEX_INTERIOR,
    INDEX_LEAF,
    INTERIORS,
    TABLE_INTERIOR,
    TABLE_LEAF,
    cells_of,
    children_of,
    local_bytes,
    varint,
)

_INTEGER_BYTES: Final = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}  # by serial type
_FLOAT, _ZERO, _ONE, _FIRST_STRING = 7, 8, 9, 12
_ENCODINGS: Final = {2: "utf-16-le", 3: "utf-16-be"}

Key = int | float | str | bytes


class UnknownPage(Exception):
    """A page is damaged, or has a key that this module does not read."""


class Node(NamedTuple):
    """What one page holds."""

    children: list[int]
    rowids: tuple[int, int] | None  # the first and the last, in a leaf of a table with rowids
    keys: list[Key]  # the first column of each row, in a table without


class PageFile:
    """An open database file that no program writes to."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        header = os.pread(fd, 100, 0)
        stated = int.from_bytes(header[16:18], "big")
        self.page_bytes = 65536 if stated == 1 else stated
        self.pages = os.fstat(fd).st_size // self.page_bytes
        self._usable = self.page_bytes - header[20]
        self._encoding = _ENCODINGS.get(header[59], "utf-8")

    def read(self, number: int) -> bytes:
        """Return a page. They are numbered from 1."""
        return os.pread(self._fd, self.page_bytes, (number - 1) * self.page_bytes)

    def parse(self, page: bytes) -> Node:
        """Decode any page but the first. Raises `UnknownPage`."""
        try:
            return self._node(page)
        except (IndexError, struct.error, UnicodeError) as error:
            raise UnknownPage(str(error)) from None

    def _node(self, page: bytes) -> Node:
        type_, cells = page[:1], cells_of(page)
        is_interior = type_ in INTERIORS
        children = children_of(page, cells) if is_interior else []
        if type_ == TABLE_INTERIOR:
            return Node(children, None, [])
        if type_ == TABLE_LEAF:
            return Node([], (_rowid(page, cells[0]), _rowid(page, cells[-1])) if cells else None, [])
        if type_ in (INDEX_INTERIOR, INDEX_LEAF):
            return Node(children, None, [self._key(page, at + 4 if is_interior else at) for at in cells])
        raise UnknownPage(f"a page has the type {page[0]}")

    def _key(self, page: bytes, cell: int) -> Key:
        length, start = varint(page, cell)
        record = page[start : start + local_bytes(length, self._usable, is_index=True)]
        body, first_type = varint(record, 0)
        serial, _ = varint(record, first_type)
        if serial in (_ZERO, _ONE):
            return serial - _ZERO
        if serial == _FLOAT:
            return float(struct.unpack_from(">d", record, body)[0])
        size = _INTEGER_BYTES.get(serial, (serial - _FIRST_STRING) // 2)
        value = record[body : body + size]
        if len(value) != size:
            raise UnknownPage("a key does not fit into its page")
        if serial in _INTEGER_BYTES:
            return int.from_bytes(value, "big", signed=True)
        return value.decode(self._encoding) if serial % 2 else value


def _rowid(page: bytes, cell: int) -> int:
    _, after_length = varint(page, cell)
    return varint(page, after_length)[0]
