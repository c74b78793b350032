"""The journal and the private file copies of one shared folder, kept in `commits/` of the data folder.

When `commit` returns, the program may overwrite its files, although no other node may have them yet. So the
commit copies them first, as reflinks where possible. A restarted peer goes on from the journal, a JSON file
with the state of the commits.

The store sends such a copy to other nodes, but treats it as a user's file and never deletes it: `tidy` does.
Everything here blocks.
"""

import errno
import json
import os
import sqlite3
from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.signature import Signature
from ringgossip.checkpoints.commits.listing import folder_state
from ringgossip.checkpoints.rules.commits import FileState
from ringgossip.checkpoints.rules.copies.previews import MAX_PREVIEWS, PREVIEW_FROM
from ringgossip.config import ShareFolder
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.kinds.games import open_reading, size_with_wal
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.sharing.selection import excluded_inside
from ringgossip.identity.files import PRIVATE, write_atomic
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import clone, copy_for_sync, set_mtime, sync_folder
from ringgossip.storage.files.folders import remove_all, scan
from ringgossip.storage.files.group_sync import GroupSync
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES, is_database_file
from ringgossip.storage.published.opening import open_source

COMMITS: Final = "commits"  # the subfolder of the data folder
PREFIX_BYTES: Final = 4  # random, for each commit. A copy is named `{prefix in hex}-{number}-{file name}`.
_ATTEMPTS: Final = 3  # to copy a file that is rewritten all the time, such as a heartbeat


class CommitCopies:
    """The files of one `share:` entry. Methods raise `OSError`."""

    def __init__(self, share: ShareFolder, store: Store) -> None:
        entry = f"{share.kind} {share.folder.absolute()} {share.match}"
        self.folder = store.data / COMMITS / hash_bytes(os.fsencode(entry))[:8].hex()
        self.journal = self.folder.with_suffix(".json")
        self._share = share
        self._store = store

    def read_journal(self) -> Any:
        """Return what was last written; None if nothing was. Also raises `ValueError`."""
        with suppress(FileNotFoundError):
            return json.loads(self.journal.read_bytes())
        return None

    def write_journal(self, state: Mapping[str, Any]) -> None:
        """Replace the journal, durably."""
        write_atomic(self.journal, json.dumps(state).encode(), PRIVATE)

    def make(
        self, files: Mapping[str, FileState], names: Sequence[str], prefix: str, first: int
    ) -> dict[str, FileState]:
        """Copy the `names` among a commit's `files`, and return `files` with the state that each copy has.

        The copies are numbered from `first`, and are durable only after `sync`. A file that has vanished
        since the scan is left out. One that does not fit keeps its empty `copy`. May raise `ArtifactRefused`.
        """
        if not self.folder.exists():
            self.folder.mkdir(parents=True, exist_ok=True)
            sync_folder(self._store.data)
        next_save = self._next_save(files)
        copied = dict(files)
        for number, name in enumerate(names, first):
            source = self._share.folder / name
            target = self.folder / f"{prefix}-{number}-{source.name}"
            try:
                copied[name] = self._copy(name, files[name], target, next_save)._replace(copy=target.name)
            except (OSError, ArtifactRefused) as error:
                remove_all(target)
                if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                    continue
                if os.path.lexists(source):
                    raise
                del copied[name]
        return copied

    def room_needed(self, files: Mapping[str, FileState]) -> int:
        """Return the free bytes that `make` needs for the files that have no copy yet."""
        return sum(file.signature.size for file in files.values() if not file.copy) + self._next_save(files)

    def _next_save(self, files: Mapping[str, FileState]) -> int:
        """Return the bytes to leave free for the program's next save; 0 if that goes to another disk."""
        is_same_disk = self.folder.stat().st_dev == self._share.folder.stat().st_dev
        return sum(file.signature.size for file in files.values()) if is_same_disk else 0

    def _copy(self, name: str, file: FileState, target: Path, spare: int) -> FileState:
        """Copy a file, folder or open database to `target`, and return the state that was copied.

        The copy of a symlink is a file with the path that it leads to. `spare` bytes are to stay free.
        """
        source = self._share.folder / name
        if file.link_to:
            target.write_bytes(file.link_to.encode())
        elif name.endswith("/"):
            return self._copy_folder(name, target, spare)
        elif is_database_file(source) and _may_be_open(source):
            # A plain copy could be torn, or lack what is in the WAL, so SQLite makes this one.
            self._require_room(size_with_wal(source), spare)
            _back_up(source, target)
            # The backup's bytes differ from the user's file. As for a growing log, this flag makes the store
            # go on sending the copy, and never switch to the user's file.
            file = file._replace(is_growing=True)
        else:
            return self._copy_file(source, target, spare)
        set_mtime(target, file.modified_ns)
        return file

    def _copy_file(self, source: Path, target: Path, spare: int) -> FileState:
        """Copy a regular file, and return the state that it had when the copy began.

        A file that only grows meanwhile, such as a log, is copied up to that length. One that is rewritten is
        tried again, and after `_ATTEMPTS` this raises `ArtifactRefused`.
        """
        for _ in range(_ATTEMPTS):
            with ExitStack() as stack:
                fd, before = open_source(source, self._share.folder)
                stack.callback(os.close, fd)
                copy = stack.enter_context(target.open("wb", buffering=0)).fileno()
                # A reflink needs no room. It includes any bytes appended since `before`, so truncate it.
                if clone(fd, copy):
                    os.ftruncate(copy, before.size)
                else:
                    self._require_room(before.size, spare)
                    copy_for_sync(fd, before.size, copy)
                after = Signature.of(os.fstat(fd))
            if after.same_file(before) or after.has_grown_from(before):
                set_mtime(target, before.mtime)
                is_growing = after.size > before.size or bool(has_writer(source))
                return FileState(before, max(0, before.mtime), is_growing=is_growing)
        raise ArtifactRefused(f"{source} is being rewritten: commit when its writer is done")

    def _copy_folder(self, name: str, target: Path, spare: int) -> FileState:
        """Copy a folder that is published as a single artifact, and return its state before the copy."""
        source = self._share.folder / name
        before = folder_state(self._share, name, source)
        if before is None:
            raise ArtifactRefused(f"{source} is being deleted: commit when that is done")
        for entry, _ in scan(source, excluded_inside(self._share, source)):
            path = target / entry.path
            (path if entry.is_folder else path.parent).mkdir(parents=True, exist_ok=True)
            if entry.target:
                path.symlink_to(entry.target)
            elif entry.is_file:
                self._copy_file(source / entry.path, path, spare)
        return before

    def _require_room(self, size: int, spare: int) -> None:
        """Raise `ENOSPC` unless `size` bytes fit and leave `spare` bytes for the program's next save.

        A file below 1 % of `spare` only has to fit. A small log, say, hardly takes room from that save, and
        needs a copy because the program goes on writing it.
        """
        is_small = size * 100 < spare
        if size + (0 if is_small else spare) > self._store.room():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def sync(self, files: Mapping[str, FileState]) -> None:
        """Flush the copies of these files to disk, with all inside them and the folder that lists them."""
        copies = [self.folder / file.copy for file in files.values() if file.copy]
        inner = (
            path for copy in copies if copy.is_dir() for path in copy.rglob("*") if not path.is_symlink()
        )
        paths = [*inner, *copies, self.folder]
        group = GroupSync(self.folder, len(paths))
        for path in paths:
            with open_fd(path, os.O_RDONLY | os.O_CLOEXEC) as fd:
                group.sync(fd)

    def names(self) -> list[str]:
        """Return the names of all copies."""
        with suppress(FileNotFoundError):
            return [entry.name for entry in os.scandir(self.folder)]
        return []

    def tidy(self, names: Collection[str]) -> None:
        """Delete the named copies, except those from which the store still serves a version."""
        for path in self._store.release_sources(self._share.kind, {self.folder / name for name in names}):
            remove_all(path)


def copying_order(files: Mapping[str, FileState]) -> tuple[list[str], list[str]]:
    """Return the names that have no copy yet: the small ones, and those that are worth a preview.

    Both are sorted by size, so that as many as possible get a copy if space runs out.
    """
    sizes = {name: file.signature.size for name, file in files.items() if not file.copy}
    names = sorted(sizes, key=sizes.__getitem__)
    large = [name for name in names[-MAX_PREVIEWS:] if sizes[name] >= PREVIEW_FROM]
    return names[: len(names) - len(large)], large


def of_other_entries(data: Path, ours: Collection[Path]) -> list[Path]:
    """Return the folders that have copies, except `ours`, which belong to the current `share:` entries."""
    return sorted({copy.parent for copy in (data / COMMITS).glob("*/*")}.difference(ours))


def _may_be_open(database: Path) -> bool:
    """Return whether a program may be writing a database. Unknown (`has_writer` is None) counts as yes."""
    has_journal = any(os.path.lexists(f"{database.resolve()}{suffix}") for suffix in JOURNAL_SUFFIXES)
    return has_journal or has_writer(database) is not False


def _back_up(database: Path, target: Path) -> None:
    """Copy an SQLite database as of its last transaction, even while a program has it open."""
    try:
        with closing(open_reading(database)) as source, closing(sqlite3.connect(target)) as copy:
            source.execute("BEGIN")  # `backup` itself would wait for a lock without a timeout.
            source.execute("SELECT count(*) FROM sqlite_master").fetchall()
            source.backup(copy)
            copy.execute("PRAGMA journal_mode=DELETE")
    except sqlite3.Error as error:
        raise ArtifactRefused(f"{database} cannot be copied: {error}") from None
