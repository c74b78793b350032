"""Turn our copy of a database and its journal into one file that needs no journal."""

import os
import sqlite3
import struct
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from ringgossip.content.kinds.games import HEADER_BYTES, schema_too_new
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.snapshots.changes import wal_pages


def recover(source: Path, copy: Path, wal: Path | None) -> None:
    """Have SQLite checkpoint our copy's WAL, or roll back its journal; this reads little of `copy`."""
    # With SQLite's checksum VFS, pages in the WAL have no checksum until they are checkpointed.
    unsummed = {page[:2] for page in wal_pages(wal)} if wal and _has_checksums(copy) else ()
    try:
        with closing(sqlite3.connect(copy, isolation_level=None)) as database:
            # This ignores errors in the schema, whose pages may be holes in a delta.
            database.execute("PRAGMA writable_schema=ON")
            database.execute("PRAGMA synchronous=OFF")
            database.execute("PRAGMA locking_mode=EXCLUSIVE")
            database.execute("PRAGMA schema_version").fetchone()
            if database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                raise StoreError(f"the copy of {source} could not be recovered")
    except sqlite3.Error as problem:
        name = getattr(problem, "sqlite_errorname", "")
        if name.startswith("SQLITE_FULL"):
            raise StoreError(f"the disk of {copy.parent} is full") from None
        if name.startswith("SQLITE_IOERR"):
            raise StoreError(f"copying {source} to {copy.parent} failed: {problem}") from None
        if reason := schema_too_new(problem):
            raise ArtifactRefused(f"{source}: {reason}") from None
        raise ArtifactRefused(f"{source} is damaged: {problem}") from None
    _renew_checksums(copy, unsummed)


def make_standalone(copy: Path) -> int:
    """Switch our copy's header to rollback mode, so that readers create no journals; return its size.

    Also truncate the file after its last page, and fill in the page count: SQLite may grow files in steps,
    and old versions did not record the count. Source: SQLite's file format, section 1.3.
    """
    with copy.open("r+b", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        header = file.read(HEADER_BYTES)
        page_size = _page_size(header)
        if len(header) < HEADER_BYTES or page_size < 512:
            return size  # Damaged; a later check reports it.
        has_checksum = _has_checksums(copy)
        first = bytearray(os.pread(file.fileno(), page_size, 0))
        first[18:20] = b"\1\1"
        if first[24:28] != first[92:96] or not any(first[28:32]):
            first[28:32] = (size // page_size).to_bytes(4, "big")
            first[92:96] = first[24:28]
        if has_checksum:
            first[-8:] = page_checksum(first)
        os.pwrite(file.fileno(), first, 0)
        size = min(size, int.from_bytes(first[28:32], "big") * page_size)
        file.truncate(size)
        return size


def _page_size(header: bytes) -> int:
    stated = int.from_bytes(header[16:18], "big")
    return 65536 if stated == 1 else stated


def _has_checksums(copy: Path) -> bool:
    with copy.open("rb", buffering=0) as file:
        page = os.pread(file.fileno(), _page_size(file.read(HEADER_BYTES)), 0)
        return page[20:21] == b"\x08" and page[-8:] == page_checksum(page)


def _renew_checksums(copy: Path, pages: Iterable[tuple[int, int]]) -> None:
    with copy.open("r+b", buffering=0) as file:
        for start, length in pages:
            page = os.pread(file.fileno(), length, start)
            if len(page) == length:
                os.pwrite(file.fileno(), page_checksum(page), start + length - 8)


def page_checksum(page: bytes | bytearray) -> bytes:
    """Return what SQLite's checksum VFS keeps in the last 8 bytes of this page.

    Source: SQLite, "The Checksum VFS Shim", section 3.
    """
    one = two = 0
    for first, second in struct.iter_unpack("<II", page[:-8]):
        one = (one + first + two) & 0xFFFFFFFF
        two = (two + second + one) & 0xFFFFFFFF
    return struct.pack("<II", one, two)
