"""Keep a checkpoint unchanged while a worker loads it, although the next save overwrites its paths.

`versions/KIND/IDENTITY/` in the data folder has the checkpoint's files under their usual paths. Large ones
are hard links to our replicas. A folder appears and goes by one rename, and its name states its contents. So
a loader reads one checkpoint or gets an error, even if the folder is deleted and made again meanwhile.
"""

import errno
import os
import stat
from collections.abc import Container, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip.checkpoints.rules.candidates import ModelFile
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.folders import Listing
from ringgossip.content.loading import identity_of
from ringgossip.errors import StoreError
from ringgossip.folders.writing.contents import copy_file
from ringgossip.kinds import is_kind_name
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import ChunkChanged, ChunkMissing, exchange, free_bytes
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.holdings.version_links import VERSIONS

# A smaller file is copied, so that a program which rewrites its tokenizer cannot damage a replica.
_MIN_LINKED_BYTES: Final = 64 << 10
_MAX_FOLDERS_HASHED: Final = 8


class VersionFolders:
    """The kept versions of one kind. Methods block; use one thread at a time."""

    def __init__(self, store: Store, kind: str) -> None:
        self.top = store.data / VERSIONS / kind
        self._store = store
        self._staged = self.top / ".new"
        self._doomed = self.top / ".old"
        self._inner_hashes: dict[str, dict[str, bytes]] = {}  # by the root of a whole folder, and by path
        self._ranges: dict[str, dict[str, list[tuple[int, int]]]] = {}  # likewise
        # No folder is synced, so one from before a power cut may have wrong bytes.
        self._made: set[str] = set()

    def identity(self, files: Sequence[ModelFile], prefix: str) -> str:
        """Return a checkpoint's identity. `prefix` is what `by_node` has put before its names."""
        essential = (file for file in files if file.is_essential)
        return identity_of((file.path.removeprefix(prefix), self._hash(file)) for file in essential)

    def _hash(self, file: ModelFile) -> bytes:
        """Return a hash of a file's bytes. In a whole folder, it must not depend on the other files."""
        root = file.content.root
        if file.inner is None:
            return bytes.fromhex(root)
        hashes = self._inner_hashes.get(root, {})
        put_newest(self._inner_hashes, root, hashes, _MAX_FOLDERS_HASHED)
        if file.inner.path not in hashes:
            try:
                hashes[file.inner.path] = self._hash_inner(file)
            except StoreError:  # `keep:` has evicted the replica.
                hashes[file.inner.path] = bytes.fromhex(root)
        return hashes[file.inner.path]

    def _hash_inner(self, file: ModelFile) -> bytes:
        manifest = self._store.manifest_with(bytes.fromhex(file.content.root))
        if manifest is None:
            raise ChunkMissing("its manifest is gone")
        size = manifest.chunk_size
        hashes = []
        for start, end in self._ranges_of(file):
            if end - start >= size:  # The file's full chunks, which the manifest has hashed.
                hashes += [bytes(manifest.chunk_hash(index)) for index in range(start // size, end // size)]
            else:
                hashes.append(hash_bytes(b"".join(self._read(file, start, end))))
        return hash_bytes(b"".join(hashes))

    def _ranges_of(self, file: ModelFile) -> list[tuple[int, int]]:
        """Return where a file of a whole folder is in that folder's stream."""
        assert file.inner is not None
        root = file.content.root
        if root not in self._ranges:
            listing: Listing | None = self._store.listing_with(bytes.fromhex(root))
            if listing is None:
                raise ChunkMissing("its list of files is gone")
            paths = (entry.path for entry in listing.published)
            ranges = dict(zip(paths, listing.entry_ranges(), strict=True))
            put_newest(self._ranges, root, ranges, _MAX_FOLDERS_HASHED)
        return self._ranges[root].get(file.inner.path, [])

    def _read(self, file: ModelFile, start: int, end: int) -> Iterator[memoryview]:
        """Yield a range of a whole folder's stream, from verified chunks."""
        size = file.content.chunk_size
        for index in range(start // size, -(-end // size)):
            chunk = self._store.read_chunk(bytes.fromhex(file.content.root), index)
            yield chunk[max(0, start - index * size) : end - index * size]

    # --- making and deleting ----------------------------------------------------------------------

    def keep(self, identity: str, files: Sequence[ModelFile], delivered: Path) -> bool:
        """Make a version's folder, unless it is there; return False if the next save has come in between.

        `delivered` is the delivery folder. Raises `OSError`.
        """
        folder = self.top / identity
        if identity in self._made and all(_has(folder, file) for file in files if file.is_essential):
            return True
        remove_all(self._staged)
        self._staged.mkdir(parents=True)
        try:
            self._staged.chmod(_mode_like(delivered))
            # `onnx.load` refuses external data that has several hard links.
            may_link = not any(file.path.endswith(".onnx") for file in files)
            for file in files:
                if not self._add(file, delivered, may_link) and file.is_essential:
                    return False
            self._replace(folder)
        finally:
            remove_all(self._staged)
        self._made.add(identity)
        return True

    def _replace(self, folder: Path) -> None:
        if not (folder.exists() and exchange(folder, self._staged)):
            self._delete(folder)
            self._staged.rename(folder)

    def _add(self, file: ModelFile, delivered: Path, may_link: bool) -> bool:
        """Stage one file; return False if neither the store nor the delivery folder has it any more."""
        target = self._staged / file.path
        target.parent.mkdir(parents=True, exist_ok=True)
        inner = file.inner
        if inner is not None and inner.target:
            target.symlink_to(inner.target)
            return True
        root = bytes.fromhex(file.content.root)
        is_large = file.size >= _MIN_LINKED_BYTES
        if may_link and is_large and self._store.link_version(root, inner.path if inner else "", target):
            return True
        reserve = self._store.min_free_bytes if is_large else 0
        with suppress(FileNotFoundError, ChunkMissing, ChunkChanged):
            if inner is not None:
                self._copy_inner(file, target, reserve)
                return True
            if copy_file(delivered / file.path, target, file.content, 0, reserve):
                return True
        target.unlink(missing_ok=True)
        return False

    def _copy_inner(self, file: ModelFile, target: Path, reserve: int) -> None:
        if file.size + reserve > free_bytes(target.parent):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with target.open("xb") as copy:
            for start, end in self._ranges_of(file):
                copy.writelines(self._read(file, start, end))

    def identities(self) -> list[str]:
        """Return those that have a folder."""
        with suppress(OSError):
            return [path.name for path in self.top.iterdir() if path.is_dir() and path.name[0] != "."]
        return []

    def keep_only(self, identities: Container[str]) -> None:
        """Delete all other versions, and what a crash has left. Raises `OSError`."""
        remove_all(self._staged)
        remove_all(self._doomed)
        for identity in self.identities():
            if identity not in identities:
                self._made.discard(identity)
                self._delete(self.top / identity)

    def _delete(self, folder: Path) -> None:
        remove_all(self._doomed)
        with suppress(FileNotFoundError):
            folder.rename(self._doomed)
        remove_all(self._doomed)


def kinds_with_versions(data: Path) -> list[str]:
    """Return the kinds that a worker has waited for on this data folder."""
    return [folder.name for folder in (data / VERSIONS).glob("*/") if is_kind_name(folder.name)]


def _has(folder: Path, file: ModelFile) -> bool:
    with suppress(OSError):
        found = (folder / file.path).lstat()
        return stat.S_ISLNK(found.st_mode) or found.st_size == file.size
    return False


def _mode_like(delivered: Path) -> int:
    """Return a mode that lets in other accounts only if they can read the delivery folder too."""
    real = delivered.resolve()
    is_public = all(folder.stat().st_mode & stat.S_IXOTH for folder in (real, *real.parents))
    return 0o755 if is_public and real.stat().st_mode & stat.S_IROTH else 0o700
