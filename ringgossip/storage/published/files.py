"""Read a finished file, such as a model or an npz, for its publication.

It is served in place, or from a reflink where the file system supports one. It must be unchanged from before
hashing until after it, so a half-written file is never published.
"""

import os
import time
from functools import partial
from pathlib import Path
from typing import Final

from ringgossip._base.durable import sync_file
from ringgossip.content.kinds import Inspection, inspect_source
from ringgossip.content.manifest import Manifest
from ringgossip.errors import ArtifactRefused
from ringgossip.kinds import Kind
from ringgossip.storage.files.disk import (
    Handle,
    Signature,
    clone,
    copy_range,
    read_at,
    remove,
    store_error,
    sync_folder,
)
from ringgossip.storage.files.hashing import Hashing, hash_file
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings import Holdings
from ringgossip.storage.holdings.recently_hashed import mark_fresh
from ringgossip.storage.layout import Space
from ringgossip.storage.published.opening import open_source, unreadable
from ringgossip.storage.published.prepared import ProgressCallback, SourceRead, report_hashed
from ringgossip.storage.published.reading import Evidence, Reading, Unfinished
from ringgossip.storage.published.source_rows import SourceRows, to_store
from ringgossip.storage.published.unsigned import Unsigned, clear
from ringgossip.weights.save_encoder import SaveEncoder

_SMALL: Final = 2**20  # Below this size, a failed reflink attempt costs more than reading the file.


class FileReader:
    """Validates and hashes single files. Thread-safe."""

    def __init__(self, *, holdings: Holdings, space: Space, rows: SourceRows, unsigned: Unsigned) -> None:
        self._holdings = holdings
        self._space = space
        self._rows = rows
        self._unsigned = unsigned
        self._cloneless: set[int] = set()  # devices on which a reflink failed

    def temporary_path(self) -> Path:
        """Return an unused path in the data folder. The next start deletes what is left there."""
        return self._holdings.layout.published / f"{os.urandom(8).hex()}.tmp"

    def read(
        self,
        rules: Kind,
        path: Path,
        progress: ProgressCallback | None,
        inside: Path | None,
        reading: Reading,
        encoder: SaveEncoder | None,
    ) -> SourceRead:
        """Read a file, unless it is known to be unchanged."""
        fd, before = open_source(path, inside)
        handle = Handle(fd)
        try:
            last = self._rows.last(rules, path)
            if last is not None and last.signature == before.pack():
                stored = self._unsigned.find_and_reserve(last.root, path, before)
                if stored is not None:
                    handle.close()
                    return SourceRead(stored, last, known=True)
            is_settled = before.is_settled(time.time_ns())
            is_being_written = has_writer(path)
            if is_being_written and reading.finished not in (None, (before.size, before.mtime)):
                raise Unfinished(f"{path} is being saved again")
            evidence = Evidence.TIMES if is_being_written else Evidence.HASHES
            stored, inspection = self.hash(rules, path, fd, handle, before, progress, encoder)
            if is_settled and is_being_written is False:
                mark_fresh(stored)
            row = self._rows.remember(rules, path, to_store(before, evidence), stored, inspection)
            # Detect an overwrite from the index row. The holdings may lack the old version already: it is
            # dropped when a peer's download notices the overwrite.
            same_inode = last is not None and Signature.unpack(last.signature).inode == before.inode
            overwritten = same_inode and last is not None and last.root != row.root
            return SourceRead(stored, row, evidence, overwritten=overwritten)
        except OSError as problem:
            handle.close()
            raise unreadable(path, problem) from None
        except BaseException:
            handle.close()
            raise

    def read_log(self, rules: Kind, path: Path, inside: Path | None) -> SourceRead:
        """Publish a copy of what a log has now. Its next line would invalidate the file itself."""
        source, before = open_source(path, inside)
        temporary = self.temporary_path()
        try:
            if not self._space.allows_reserve(before.size):
                raise Unfinished(f"there is no room to copy {path}")
            with temporary.open("x+b", buffering=0) as copy:
                copy_range(source, 0, before.size, copy.fileno(), 0)
                after = Signature.of(os.fstat(source))
                if not (after.same_file(before) or after.has_grown_from(before)):
                    raise Unfinished(f"{path} was recreated")
                stored = self.adopt(temporary, copy.fileno(), before.size, rules.chunk_size)
        finally:
            os.close(source)
            remove(temporary)
        return SourceRead(stored, self._rows.remember(rules, path, before.pack(), stored, Inspection()))

    def read_link(self, rules: Kind, path: Path, target: str) -> SourceRead:
        """Publish a symlink, as a file that names its target."""
        return self._read_text(rules, path, Signature.of(path.lstat()), target)

    def read_marker(self, rules: Kind, path: Path) -> SourceRead:
        """Publish an empty folder, as an empty file that `path` names inside it."""
        return self._read_text(rules, path, Signature.of(path.parent.lstat())._replace(size=0), "")

    def _read_text(self, rules: Kind, path: Path, before: Signature, text: str) -> SourceRead:
        temporary = self.temporary_path()
        try:
            with temporary.open("x+b", buffering=0) as file:
                stored = self.adopt(temporary, file.fileno(), file.write(text.encode()), rules.chunk_size)
        finally:
            remove(temporary)
        return SourceRead(stored, self._rows.remember(rules, path, before.pack(), stored, Inspection()))

    def adopt(self, temporary: Path, fd: int, size: int, chunk_size: int) -> StoredFile:
        """Hash a file that we have written at a `temporary_path`, and keep it as our copy."""
        manifest = Manifest(size, chunk_size, hash_file(partial(read_at, fd), size, chunk_size))
        self._holdings.manifests.store(manifest)
        return self._keep_clone((temporary, os.dup(fd)), manifest)

    def hash(
        self,
        rules: Kind,
        path: Path,
        fd: int,
        handle: Handle[int],
        before: Signature,
        progress: ProgressCallback | None,
        encoder: SaveEncoder | None = None,
    ) -> tuple[StoredFile, Inspection]:
        """Check and hash an open file, and take over its handle. Raises `ArtifactRefused` if it changes."""
        cloned = self._clone(fd, before.size)
        try:
            readable = fd if cloned is None else cloned[1]
            if before.size >= _SMALL and hasattr(os, "posix_fadvise"):  # not on macOS
                os.posix_fadvise(readable, 0, 0, os.POSIX_FADV_SEQUENTIAL)
            on_chunk = None if encoder is None else encoder.add
            with Hashing(partial(read_at, readable), before.size, rules.chunk_size, 0, on_chunk) as hashing:
                inspection = inspect_source(rules.name, path)  # A zip's CRCs take longer than its hashes.
                hashes = hashing.result(partial(report_hashed, progress, before.size))
            try:
                at_path = Signature.of(path.stat())
            except OSError:
                at_path = None
            if not Signature.of(os.fstat(fd)) == before == at_path:
                raise ArtifactRefused(
                    f"{path} changed while it was read: publish it when its writer has closed it"
                )
            manifest = Manifest(before.size, rules.chunk_size, hashes)
            self._holdings.manifests.store(manifest)
            if encoder is not None:
                encoder.finish(manifest.root)
        except BaseException:
            if cloned is not None:
                os.close(cloned[1])
                remove(cloned[0])
            raise
        if cloned is None:
            stored = StoredFile(StoredFileKind.USER, path, before, manifest.root, rules.chunk_size)
            # The open descriptor keeps this version readable even if the user renames a file over it.
            self._holdings.files.put(stored, handle)
            self._unsigned.refresh(stored)
        else:
            handle.close()
            stored = self._keep_clone(cloned, manifest)
        return stored, inspection

    def _clone(self, fd: int, size: int) -> tuple[Path, int] | None:
        """Reflink the user's file; return (path, descriptor), or None if the file system cannot."""
        device = os.fstat(fd).st_dev
        if not size or (size < _SMALL and device in self._cloneless):
            return None
        path = self.temporary_path()
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        copy = None
        try:
            copy = os.open(path, flags, 0o666)
            if clone(fd, copy):
                return path, copy
        except OSError as problem:
            if copy is not None:
                os.close(copy)
            remove(path)
            raise store_error(problem, f"{path} cannot be created") from None
        self._cloneless.add(device)
        os.close(copy)
        remove(path)
        return None

    def _keep_clone(self, cloned: tuple[Path, int], manifest: Manifest) -> StoredFile:
        temporary, fd = cloned
        path = self._holdings.layout.published / f"{manifest.root.hex()}.{temporary.stem}"
        try:
            sync_file(fd)
            temporary.rename(path)
            sync_folder(path.parent)
            signature = Signature.of(os.fstat(fd))
        except OSError as problem:
            clear(temporary, path)
            raise store_error(problem, f"{path} cannot be kept") from None
        finally:
            os.close(fd)
        return StoredFile(StoredFileKind.CLONE, path, signature, manifest.root, manifest.chunk_size)
