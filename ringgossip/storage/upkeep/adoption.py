"""Adopt files in replicas/ that the index does not know, as after it was lost or restored from a backup.

When the record of such a file is known, the file is hashed. If that gives the record's root, it is
held again, and no other peer is needed.
"""

import contextlib
import os
import re
import sqlite3
from functools import partial
from pathlib import Path
from threading import Lock

from ringgossip.content.chunks import HASH_BYTES, hash_bytes
from ringgossip.content.folders import Listing
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import Signature, read_at
from ringgossip.storage.files.folders import combine_signatures, list_folder
from ringgossip.storage.files.hashing import hash_file
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.index import tables

_VERSION = re.compile(r"@[0-9]+\Z")


def is_decodable(stray: ArtifactKey) -> bool:
    """Return whether a path is text in our locale. One that was stored under Latin-1 may not be in UTF-8."""
    try:
        stray.text.encode()
    except UnicodeEncodeError:
        return False
    return True


class UnindexedFiles:
    """Files and folder versions found in replicas/ at startup that the index does not list. Thread-safe."""

    def __init__(self, holdings: Holdings) -> None:
        self._holdings = holdings
        self._lock = Lock()
        known = {
            str(path)
            for path in (*(one.path for one in holdings.table.all_files()), *holdings.damage.damaged_paths())
        }
        # For each unknown file's path, the root hash that the file was last compared with; empty if none yet.
        self._tried: dict[str, bytes] = {}
        pending = [str(holdings.layout.data / "replicas")]
        while pending:
            folder, is_empty = pending.pop(), True
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                for entry in entries:
                    is_empty = False
                    if entry.is_dir(follow_symlinks=False) and not _VERSION.search(entry.name):
                        pending.append(entry.path)
                    elif entry.path not in known and not entry.is_symlink():
                        self._tried[entry.path] = b""
            if is_empty:  # A crash or an earlier release left it.
                holdings.layout.remove_empty(Path(folder))

    def _path(self, record: Record) -> Path:
        kept = record.sequence if record.is_folder else None
        return self._holdings.layout.replica_path(*record.key, kept=kept)

    def keys(self) -> list[ArtifactKey]:
        """Return the artifact that each unknown path would be a replica of."""
        named = filter(is_decodable, self.paths())
        return [key._replace(name=_VERSION.sub("/", key.name)) for key in named]

    def paths(self) -> list[ArtifactKey]:
        """Return the unknown paths below replicas/. The name of a kept version or a folder ends in `@N`."""
        split = (self._holdings.layout.shown(Path(path)).split("/", 3)[1:] for path in list(self._tried))
        return [ArtifactKey(*parts) for parts in split if len(parts) == 3]

    def may_have(self, record: Record) -> bool:
        """Return whether `adopt` is worth calling; does no I/O."""
        try:
            return bool(self._tried) and self._tried.get(str(self._path(record)), record.root) != record.root
        except StoreError:
            return False

    def adopt(self, record: Record) -> StoredFile | None:
        """Adopt the unknown file at this version's path if its hash matches; return its `StoredFile`."""
        holdings = self._holdings
        with self._lock:
            if not self.may_have(record) or record.withdrawn:
                return None
            path = self._path(record)
            self._tried[str(path)] = record.root
        try:
            if holdings.table.versions(record.key):
                return None
            stored = _stored_file(record, path)
            if stored.size != record.size:
                return None
            manifest, first = _manifest(stored, record.root)
            if manifest.root != record.root or not stored.is_unmodified(None):
                return None
            if holdings.table.versions(record.key):
                return None  # A version arrived while the file was hashed.
        except OSError, ArtifactRefused:
            return None
        holdings.manifests.store(manifest)
        if sqlite_files.is_database(first):
            # Mark every chunk as verified except the first, whose database header a reader may have changed.
            stored.with_changed_header()

        def work(database: sqlite3.Connection) -> None:
            tables.put_holding(database, holdings.copies.row(record, stored))
            if sqlite_files.is_database(first):
                tables.put_header(database, record.root, bytes(first[: sqlite_files.HEADER_BYTES]))
            if stored.listing is not None:
                tables.put_folder(database, record.root, stored.listing.packed)

        holdings.index.ask(work)
        holdings.table.link(record, stored)
        with self._lock:
            self._tried.pop(str(path), None)
        return stored


def _stored_file(record: Record, path: Path) -> StoredFile:
    listing: Listing | None = None
    found = Signature.of(path.lstat())
    if record.is_folder:
        listing, signatures = list_folder(path, record.chunk_size)
        found = combine_signatures(path, listing, signatures)
    return StoredFile(StoredFileKind.REPLICA, path, found, record.root, record.chunk_size, listing=listing)


def _manifest(stored: StoredFile, root: bytes) -> tuple[Manifest, memoryview]:
    """Hash an unknown file; return its manifest and its first chunk.

    A reader's switch to WAL mode is undone in the header if that makes the hash equal `root`.
    """
    first = memoryview(bytearray(min(stored.size, stored.chunk_size)))
    with contextlib.closing(stored.open()) as handle, handle as file:
        hashes = hash_file(partial(read_at, file), stored.size, stored.chunk_size)
        read_at(file, first, 0)
    manifest = Manifest(stored.size, stored.chunk_size, hashes)
    for header in sqlite_files.headers_before_switch(first):
        if manifest.root == root:
            break
        sqlite_files.undo_mode_switch(first, header)
        manifest = Manifest(stored.size, stored.chunk_size, hash_bytes(first) + hashes[HASH_BYTES:])
    return manifest, first
