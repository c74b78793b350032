"""Turn our copy of a database and its journal into one file that needs no journal."""

import os
import sqlite3
import struct
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from ringgossip._base.sqlite_errors import sqlite_code
from ringgossip.content.kinds.games import HEADER_BYTES, schema_too_new
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.live.snapshots.wal import Generation, checksum


def recover(source: Path, copy: Path, wal: Path | None) -> None:
    """Have SQLite checkpoint our copy's WAL, or roll back its journal; this reads little of `copy`."""
    # With SQLite's checksum VFS, pages in the WAL have no checksum until they are checkpointed.
    unsummed = _pages_in(wal) if wal and _has_checksums(copy) else ()
    try:
        with closing(sqlite3.connect(copy, isolation_level=None)) as database:
            # This ignores errors in the schema, which a later check reports.
            database.execute("PRAGMA writable_schema=ON")
            database.execute("PRAGMA synchronous=OFF")
            database.execute("PRAGMA locking_mode=EXCLUSIVE")
            database.execute("PRAGMA schema_version").fetchone()
            if database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
                raise StoreError(f"the copy of {source} could not be recovered")
    except sqlite3.Error as problem:
        code = sqlite_code(problem)
        if code == "SQLITE_FULL":
            raise StoreError(f"the disk of {copy.parent} is full") from None
        if code == "SQLITE_IOERR":
            raise StoreError(f"copying {source} to {copy.parent} failed: {problem}") from None
        if reason := schema_too_new(problem):
            raise ArtifactRefused(f"{source}: {reason}") from None
        raise ArtifactRefused(f"{source} is damaged: {problem}") from None
    _renew_checksums(copy, unsummed)


def make_standalone(copy: Path) -> int:
    """Apply `standalone_start` to our copy, and return its size."""
    with copy.open("r+b", buffering=0) as file:
        size = os.fstat(file.fileno()).st_size
        header = file.read(HEADER_BYTES)
        page_size = page_size_of(header)
        if len(header) < HEADER_BYTES or page_size < 512:
            return size  # Damaged; a later check reports it.
        first_page, size = standalone_start(os.pread(file.fileno(), page_size, 0), size)
        os.pwrite(file.fileno(), first_page, 0)
        file.truncate(size)
        return size


def standalone_start(first_page: bytes, size: int) -> tuple[bytes, int]:
    """Return the first page and the size with which a database file is published.

    The header is in rollback mode, so that readers create no journals. It has the page count, and the file
    ends there: SQLite may grow files in steps, and old versions did not record the count.
    Source: SQLite's file format, section 1.3.
    """
    page_size = max(512, page_size_of(first_page))
    page = bytearray(first_page)
    page[18:20] = b"\1\1"
    if page[24:28] != page[92:96] or not any(page[28:32]):
        page[28:32] = (size // page_size).to_bytes(4, "big")
        page[92:96] = page[24:28]
    if has_checksum(first_page):
        page[-8:] = page_checksum(page)
    return bytes(page), min(size, int.from_bytes(page[28:32], "big") * page_size)


def page_size_of(header: bytes) -> int:
    stated = int.from_bytes(header[16:18], "big")
    return 65536 if stated == 1 else stated


def has_checksum(first_page: bytes) -> bool:
    """Return whether a database was written through SQLite's checksum VFS."""
    return first_page[20:21] == b"\x08" and first_page[-8:] == page_checksum(first_page)


def _has_checksums(copy: Path) -> bool:
    with copy.open("rb", buffering=0) as file:
        return has_checksum(os.pread(file.fileno(), page_size_of(file.read(HEADER_BYTES)), 0))


def _pages_in(wal: Path) -> set[int]:
    with wal.open("rb", buffering=0) as file:
        return {frame.page for frame in Generation(file.fileno()).frames() if frame.page}


def _renew_checksums(copy: Path, pages: Iterable[int]) -> None:
    with copy.open("r+b", buffering=0) as file:
        page_size = page_size_of(file.read(HEADER_BYTES))
        for page in pages:
            data = os.pread(file.fileno(), page_size, (page - 1) * page_size)
            if len(data) == page_size:
                os.pwrite(file.fileno(), page_checksum(data), page * page_size - 8)


def page_checksum(page: bytes | bytearray) -> bytes:
    """Return what SQLite's checksum VFS keeps in the last 8 bytes of this page.

    Source: SQLite, "The Checksum VFS Shim", section 3.
    """
    return struct.pack("<II", *checksum(page[:-8], "<"))
