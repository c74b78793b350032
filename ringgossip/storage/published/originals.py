"""A user's own file or folder that `offload` is to delete: who writes it, and whether it has changed.

`/proc` names the writers among the processes that we may inspect. For the others, the first row that applies
decides:

| situation | evidence |
|---|---|
| our own file on a local disk | a read lease (fcntl(2)), which any writer prevents, also in a container |
| a database in WAL mode | SQLite's lock, which a connection keeps from its first query until it closes |
| another user owns or may write the file | none, so the file stays |
| only our user may write it, on a volume | none but `/proc`: a remote writer shows only as a change |
"""

import contextlib
import grp
import os
import pwd
import stat
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from ringgossip.content.kinds.jsonl import SKIPPED_BYTES
from ringgossip.content.record import Record, is_jsonl_metadata
from ringgossip.errors import OperationFailed, UsageError
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.files.folders import list_source
from ringgossip.storage.files.openers import has_writer
from ringgossip.storage.files.secret_scopes import area_of
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES, is_database_file
from ringgossip.storage.published.prepared import Prepared

_PROC = Path("/proc")


class WriterUnknown(OperationFailed):
    """Another user may write the file, and nothing shows whether a program has it open."""


class Original:
    """The state of a file or folder at one moment. Every method blocks."""

    def __init__(self, path: Path, is_database: bool, has_connection: Callable[[Path], bool | None]) -> None:
        """Record the current state; raise `UsageError` if the path cannot be offloaded.

        `has_connection` is that of `SnapshotHelper`.
        """
        self.path = path
        self._has_connection = has_connection
        self._journals = [Path(f"{path}{suffix}") for suffix in JOURNAL_SUFFIXES] if is_database else []
        try:
            self.is_folder = stat.S_ISDIR(path.lstat().st_mode)
            self._files = self._scan()
        except OSError as error:
            raise UsageError(f"{error.filename} cannot be read: {error.strerror}") from None

    @property
    def size(self) -> int:
        """The total size of the files in bytes."""
        return sum(signature.size for signature in self._files.values())

    @property
    def paths(self) -> list[Path]:
        """The files that `delete` removes, without a database's empty journals."""
        return list(self._files)

    @property
    def signature(self) -> Signature | None:
        """That of the file; None for a folder."""
        return self._files.get(self.path)

    def _scan(self) -> dict[Path, Signature]:
        found = {}
        for path in _walk(self.path) if self.is_folder else [self.path]:
            status = path.lstat()
            if not stat.S_ISREG(status.st_mode):
                raise UsageError(f"{path} is a symbolic link or a special file: offload only regular files")
            found[path] = Signature.of(status)
        for path in self._journals:
            # Readers create empty journals and write the -shm. SQLite run by root also chowns them.
            with contextlib.suppress(FileNotFoundError):
                if not path.name.endswith("-shm") and (status := path.stat()).st_size:
                    found[path] = Signature.of(status).without_ctime()
        return found

    def require_unused(self) -> None:
        """Raise `OperationFailed` if a program may have it open for writing, or if it has changed."""
        try:
            if writer := _writer(self._files):
                raise OperationFailed(f"{writer}: close it there, then offload it again")
            # This comes last: closing a descriptor would drop the POSIX locks of a writer in this process.
            for path in self._files:
                self._require_no_hidden_writer(path)
            unchanged = self._scan() == self._files
        except OSError, UsageError:
            unchanged = False
        if not unchanged:
            raise OperationFailed(f"{self.path} changed meanwhile: offload it again when its writer is done")

    def _require_no_hidden_writer(self, path: Path) -> None:
        is_open = has_writer(path)
        if is_open is None and path in self._journals:
            return  # Its writer also has the database open.
        if is_open is None and is_database_file(path):
            is_open = self._has_connection(path)
        if is_open:
            raise OperationFailed(f"a program has {path} open: close it there, then offload it again")
        if is_open is None and _others_may_write(path):
            raise WriterUnknown(f"another user may be writing {path}, which this peer cannot see")

    def require_covered(self, published: Collection[str]) -> None:
        """Raise `OperationFailed` if the folder has a file that is not among the `published` paths."""
        for path in self._files:
            if path.relative_to(self.path).as_posix() not in published:
                raise OperationFailed(f"{path} is not part of the published folder: move or delete it first")

    def require_whole(self, read: Prepared, source: Path) -> None:
        """Raise `OperationFailed` unless all of it was read for publication, and it is still unused.

        `source` is the path under which it was published.
        """
        self.require_unused()
        if self.is_folder:
            try:
                listing, _ = list_source(area_of(read.kind, read.name, source), self.path, read.chunk_size)
            except OSError as error:
                raise OperationFailed(f"{error.filename} cannot be read: {error.strerror}") from None
            self.require_covered({entry.path for entry in listing.entries})
        elif is_jsonl_metadata(read.kind, read.metadata):
            self.require_content(read)

    def require_content(self, record: Record | Prepared) -> None:
        """Raise `OperationFailed` unless a version of a JSON Lines file has all its bytes."""
        if skipped := record.metadata.get(SKIPPED_BYTES):
            raise OperationFailed(
                f"{self.path} has {skipped} bytes before its first game, which are not published: "
                "remove them, then offload it again"
            )
        if self.size > record.size:
            raise OperationFailed(
                f"{self.path} ends with an unfinished line of {self.size - record.size} bytes, which is not "
                "published: complete or remove it, then offload it again"
            )

    def delete(self) -> None:
        """Delete exactly the files that were checked, after checking them once more."""
        self.require_unused()
        try:
            for path in (*self._files, *self._journals):
                path.unlink(missing_ok=True)
            for folder, _, _ in os.walk(self.path, topdown=False) if self.is_folder else ():
                Path(folder).rmdir()
        except OSError as error:
            raise OperationFailed(
                f"the copies are verified, but {error.filename} cannot be deleted: {error.strerror}"
            ) from None


def _walk(folder: Path) -> Iterator[Path]:
    for path in folder.iterdir():
        yield from _walk(path) if stat.S_ISDIR(path.lstat().st_mode) else [path]


def can_find_writers() -> bool:
    """Return whether this system shows which processes write a file. `offload` needs that; macOS does not."""
    return (_PROC / "self" / "fdinfo").is_dir()


def _writer(paths: Collection[Path]) -> str:
    """Describe a visible process that has one of these files open for writing; return "" if there is none."""
    if not can_find_writers():
        raise OperationFailed(
            "this system has no /proc, so writers of the file cannot be detected: "
            "close it, check its copies with `ringgossip artifacts`, and delete it yourself"
        )
    resolved = {str(path.resolve()): path for path in paths}
    for process in _PROC.glob("[0-9]*"):
        with contextlib.suppress(OSError):
            for descriptor in (process / "fd").iterdir():
                with contextlib.suppress(OSError):
                    path = resolved.get(str(descriptor.readlink()))
                    if path is not None and _writes(process / "fdinfo" / descriptor.name):
                        name = (process / "comm").read_text(errors="replace").strip()
                        return f"process {process.name} ({name}) has {path} open for writing"
    return ""


def _others_may_write(path: Path) -> bool:
    """Return whether a user other than ours and root may write this file."""
    status = path.stat()
    if status.st_uid != os.geteuid() or status.st_mode & stat.S_IWOTH:
        return True
    if not status.st_mode & stat.S_IWGRP:
        return False
    with contextlib.suppress(OSError):
        if "system.posix_acl_access" in os.listxattr(path):
            return True  # The group's bits then stand for all users that the ACL names.
    return not _is_private_group(status.st_gid)


def _is_private_group(gid: int) -> bool:
    """Return whether this is our user's own group. Ubuntu gives each user one, and a umask of 002."""
    with contextlib.suppress(KeyError):
        user, group = pwd.getpwuid(os.geteuid()), grp.getgrgid(gid)
        # Containers often run other users with the group 0.
        return gid != 0 and {group.gr_name, *group.gr_mem} == {user.pw_name}
    return False


def _writes(fdinfo: Path) -> bool:
    flags = next(line.split()[1] for line in fdinfo.read_text().splitlines() if line.startswith("flags:"))
    return int(flags, 8) & os.O_ACCMODE != os.O_RDONLY
