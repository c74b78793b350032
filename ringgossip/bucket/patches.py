"""Page patches of databases, and the local digests from which the changed pages are found.

A patch is a gzip stream of: `RGPATCH1`, the new size of the file (8 bytes), and then for each span of changed
pages its offset (8 bytes), its length (4 bytes) and its bytes. Integers are big endian. `restore.py` reads
the same format.

The previously uploaded version is usually gone from the store when the next one is due, so the uploader
remembers a digest of each of its pages, in 0.3 % of the database's size. That cache checks itself: if it is
stale, damaged or absent, whole chunks go into the patch instead of pages.
"""

import contextlib
import gzip
import os
import struct
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from ringgossip.bucket.backend import Bytes
from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import PeerMisbehaved

PAGE_BYTES: Final = 4096
MAGIC: Final = b"RGPATCH1"
_SPAN: Final = struct.Struct(">QI")
_MAX_SPAN: Final = 16 * 2**20  # the largest chunk
_DIGEST: Final = 8
_UNUSED: Final = 7 * 86400.0


class PatchWriter:
    """Writes a patch to an open binary file."""

    def __init__(self, file: Any, size: int) -> None:
        # No name and no time, so that equal changes give equal bytes.
        self._stream = gzip.GzipFile("", "wb", 6, file, mtime=0)
        self._stream.write(MAGIC + size.to_bytes(8, "big"))

    def add(self, offset: int, chunk: Bytes, digests: bytes, before: bytes) -> None:
        """Add the pages of a chunk whose digests differ from `before`."""
        for page, at in enumerate(range(0, len(digests), _DIGEST)):
            if digests[at : at + _DIGEST] != before[at : at + _DIGEST]:
                data = chunk[page * PAGE_BYTES : (page + 1) * PAGE_BYTES]
                self._stream.write(_SPAN.pack(offset + page * PAGE_BYTES, len(data)) + data)

    def close(self) -> None:
        self._stream.close()


def read_patch(file: Any, size: int) -> Iterator[tuple[int, bytes]]:
    """Yield (offset, bytes) from a patch to a file of `size` bytes. Raises `PeerMisbehaved`.

    Spans must be whole pages in ascending order, so a patch never expands to more than `size` bytes.
    """
    try:
        with gzip.GzipFile(fileobj=file, mode="rb") as stream:
            if stream.read(len(MAGIC) + 8) != MAGIC + size.to_bytes(8, "big"):
                raise PeerMisbehaved("it is not a patch for this version")
            end = 0
            while header := stream.read(_SPAN.size):
                offset, length = _SPAN.unpack(header)
                if not (end <= offset < offset + length <= size and length <= _MAX_SPAN):
                    raise PeerMisbehaved("its pages are out of order or outside the file")
                end = offset + length
                if offset % PAGE_BYTES or (end % PAGE_BYTES and end != size):
                    raise PeerMisbehaved("it changes part of a page")
                if len(data := stream.read(length)) != length:
                    raise PeerMisbehaved("it is truncated")
                yield offset, data
    except gzip.BadGzipFile, zlib.error, EOFError, struct.error:
        raise PeerMisbehaved("it is truncated or corrupt") from None


def page_digests(chunk: Bytes) -> bytes:
    """Return the concatenated digests of a chunk's pages."""
    return b"".join(
        hash_bytes(chunk[at : at + PAGE_BYTES])[:_DIGEST] for at in range(0, len(chunk), PAGE_BYTES)
    )


def remove_unused_digests(folder: Path) -> None:
    """Delete the caches of databases that have not been uploaded for a week. Never raises."""
    with contextlib.suppress(OSError):
        for path in folder.iterdir():
            if (
                path.suffix in (".hashes", ".pages", ".games")
                and path.stat().st_mtime < time.time() - _UNUSED
            ):
                path.unlink()


class DigestCache:
    """The chunk hashes and page digests of the last uploaded version of one database. Never raises."""

    def __init__(self, folder: Path, record: Record) -> None:
        self._digest_bytes = record.chunk_size // PAGE_BYTES * _DIGEST
        self._row_bytes = _DIGEST + self._digest_bytes
        self._files: list[int] = []
        with contextlib.suppress(OSError):
            folder.mkdir(exist_ok=True)
            for suffix in ("hashes", "pages"):
                self._files.append(
                    os.open(folder / f"{record.key.hash.hex()}.{suffix}", os.O_RDWR | os.O_CREAT, 0o644)
                )

    def _read(self, file: int, length: int, offset: int) -> bytes:
        with contextlib.suppress(OSError, IndexError):
            return os.pread(self._files[file], length, offset)
        return b""

    def manifest(self, record: Record) -> Manifest | None:
        """Return the manifest of this version if it is the cached one."""
        hashes = self._read(0, -(-record.size // record.chunk_size) * HASH_BYTES, 0)
        with contextlib.suppress(ValueError):
            if (manifest := Manifest(record.size, record.chunk_size, hashes)).root == record.root:
                return manifest
        return None

    def digests(self, index: int, chunk_hash: bytes) -> bytes:
        """Return the page digests of the chunk with this index and hash; empty if they are not cached."""
        row = self._read(1, self._row_bytes, index * self._row_bytes)
        return row[_DIGEST:] if row[:_DIGEST] == hash_bytes(chunk_hash + row[_DIGEST:])[:_DIGEST] else b""

    def put(self, index: int, chunk_hash: bytes, digests: bytes) -> None:
        """Remember one chunk."""
        digests = digests.ljust(self._digest_bytes, b"\0")
        with contextlib.suppress(OSError, IndexError):
            os.pwrite(self._files[0], chunk_hash, index * HASH_BYTES)
            os.pwrite(
                self._files[1], hash_bytes(chunk_hash + digests)[:_DIGEST] + digests, index * self._row_bytes
            )

    def put_manifest(self, manifest: Manifest) -> None:
        """Remember all chunk hashes."""
        with contextlib.suppress(OSError, IndexError):
            os.pwrite(self._files[0], manifest.hashes, 0)

    def close(self) -> None:
        for file in self._files:
            os.close(file)
