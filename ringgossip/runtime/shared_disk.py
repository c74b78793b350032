"""Find a file that another node put on a shared disk, and verify it against its signed record.

Nodes may mount the disk at different paths, so they exchange paths relative to its root:
`shared_folder`, or else the mount point of the data folder. A path from another node is
untrusted. It must be under that root and name a regular file of the right size, and every
byte is verified before the path is shown to a program. A verified file is not read again
while its size, times and inode are unchanged.
"""

import os
import stat
from pathlib import Path

from ringgossip._base.bounded import put_newest
from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.storage.files.disk import Handle, Signature, store_error
from ringgossip.storage.files.folders import (
    FolderFiles,
    combine_signatures,
    folder_signature,
    list_folder,
    list_source,
)
from ringgossip.storage.files.secret_scopes import area_of

_MAX_VERIFIED = 50_000  # cache size; an evicted file is verified again

_OPEN = os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK | os.O_NOCTTY


class SharedDisk:
    """This node's view of the shared disk. `verify` blocks, and must be called by one thread at a time."""

    def __init__(self, folder: Path | None, data: Path) -> None:
        self._root = folder if folder is not None else mount_of(data)
        self._resolved = self._root.resolve()
        self._verified: dict[bytes, tuple[Path, Signature]] = {}

    def relative_path(self, path: Path | None) -> str:
        """Return `path` relative to the shared disk's root; empty if it is not on that disk."""
        for root in (self._resolved, self._root):
            if path is not None and path.is_relative_to(root):
                return str(path.relative_to(root))
        return ""

    def verify(self, record: Record, relative: str) -> Path:
        """Verify the copy at a path `relative` to the root; return its local path. Raises `StoreError`."""
        path = self._root / relative
        if relative.startswith("/") or "\0" in relative or ".." in Path(relative).parts:
            raise StoreError("its path leaves the shared disk")
        try:
            if record.is_folder:
                self._verify_folder(record, path)
                return path
            with Handle(os.open(path, _OPEN)) as fd:
                self._verify_file(record, path, fd)
        except OSError as problem:
            raise store_error(problem, f"{path} cannot be read") from None
        return path

    def _verify_folder(self, record: Record, path: Path) -> None:
        try:
            listing, signatures = list_folder(path, record.chunk_size)
            if listing.size != record.size:  # Unlike a replica, the author's own folder may have secrets.
                area = area_of(record.kind, record.name, path)
                listing, signatures = list_source(area, path, record.chunk_size)
            before = combine_signatures(path, listing, signatures)
            if self._verified.get(record.root) == (path, before):
                return
            if listing.size != record.size:
                raise StoreError(f"{path} is not the folder that was published: it has other files")
            with Handle(FolderFiles(path, listing)) as files:
                at = 0

                def read(view: memoryview) -> int:
                    nonlocal at
                    count = files.read_at(view, at)
                    at += count
                    return count

                hashes = hash_stream(read, record.size, record.chunk_size)
            now = folder_signature(path, listing)
        except ArtifactRefused as problem:
            raise StoreError(f"{path}: {problem}") from None
        if Manifest(record.size, record.chunk_size, hashes).root != record.root or now != before:
            raise StoreError(f"{path} is damaged, or was replaced")
        put_newest(self._verified, record.root, (path, before), _MAX_VERIFIED)

    def _verify_file(self, record: Record, path: Path, fd: int) -> None:
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode) or found.st_size != record.size:
            self._verified.pop(record.root, None)
            raise StoreError(f"{path} is not the file that was published: its size or file type differs")
        before = Signature.of(found)
        if self._verified.get(record.root) == (path, before):
            return
        with os.fdopen(os.dup(fd), "rb", buffering=0) as file:
            try:
                hashes = hash_stream(file, record.size, record.chunk_size)
            except ArtifactRefused as problem:
                raise StoreError(f"{path}: {problem}") from None
        if Manifest(record.size, record.chunk_size, hashes).root != record.root:
            raise StoreError(f"{path} is damaged, or was replaced")
        if Signature.of(os.fstat(fd)) != before:
            raise StoreError(f"{path} was changed while it was read")
        put_newest(self._verified, record.root, (path, before), _MAX_VERIFIED)


def mount_of(folder: Path) -> Path:
    """Return the mount point of the filesystem that contains `folder`."""
    folder = folder.resolve()
    return next((above for above in (folder, *folder.parents) if above.is_mount()), Path("/"))
