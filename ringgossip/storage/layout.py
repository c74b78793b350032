"""The data folder: where everything lies in it, and how much space is left."""

import contextlib
import fcntl
import os
import shutil
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count
from pathlib import Path
from threading import RLock
from typing import IO, Final

from ringgossip.content.record import ArtifactKey
from ringgossip.errors import StoreError
from ringgossip.processes import close_in_children
from ringgossip.storage.disk import NoRoom, free_bytes, sync_folder, trouble
from ringgossip.storage.folders import remove_all
from ringgossip.storage.index import is_index

# --- paths ------------------------------------------------------------------------------------
#
#     <data>/lock                 one process per store
#     <data>/stopped              why the last peer here ended by itself; for people
#     <data>/index.db             what we know
#     <data>/replicas/<kind>/<origin>/<name>[@<sequence>]
#         a folder lies in <name>@<sequence>, and <name> is a link to the newest
#     <data>/partial/<root>.part  files in progress, and folders
#     <data>/published/           clones of users' files, where the file system can
#     <data>/snapshots/           snapshots of live databases
#     <data>/damaged/             damaged copies: the latest of each artifact, and all that may be the last
#     <data>/rescued/             users' own files from received folders; never deleted by us
#
# Rule of this file: a name is checked again here, although admission did, and every folder on the way is
# opened without following links. Whatever else is broken, nothing outside the data folder is touched.

_FOLDERS = ("replicas", "partial", "published", "snapshots", "damaged")
_PATHS = 256
_OPEN_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class Layout:
    """The data folder, made if missing; its path is resolved once, since links inside are not followed."""

    def __init__(self, data: Path) -> None:
        try:
            _refuse_what_is_not_ours(data)
            _make_folder(data)
            self.data = data.resolve(strict=True)
            for name in _FOLDERS:
                folder = self.data / name
                # Replicas are for others to read, as far as the umask allows; the rest is private.
                folder.mkdir(mode=0o777 if name == "replicas" else 0o700, exist_ok=True)
                if not stat.S_ISDIR(folder.lstat().st_mode):
                    raise StoreError(f"{folder} is not a folder: move it away")
            sync_folder(self.data)
        except FileExistsError as problem:
            raise StoreError(
                f"{problem.filename} is not a folder: move it away, or choose another `data:`"
            ) from None
        except NotADirectoryError:
            raise StoreError(f"{data} lies below what is no folder: choose another `data:`") from None
        except OSError as problem:
            raise trouble(problem, f"the data folder {data} cannot be used") from None
        self._prefix = f"{self.data}".rstrip("/") + "/"
        # A version on its way asks for its paths a dozen times, and a `Path` is dear to make.
        self.replica_path = lru_cache(_PATHS)(self._replica_path)
        self.part = lru_cache(_PATHS)(self._part)
        self.index = self.data / "index.db"
        self.partial = self.data / "partial"
        self.published = self.data / "published"
        self.snapshots = self.data / "snapshots"
        self.damaged = self.data / "damaged"
        self.rescued = self.data / "rescued"

    # --- one process per store ----------------------------------------------------------

    def lock(self) -> IO[bytes]:
        """Lock the store until the returned file is closed; raise `StoreError` that names who has it."""
        path = self.data / "lock"
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        except OSError as problem:
            raise trouble(problem, f"{path} cannot be opened") from None
        file = os.fdopen(fd, "r+b", buffering=0)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = file.read(32).decode("ascii", "replace").strip()
            file.close()
            who = f"process {holder}" if holder.isdigit() else "another process"
            raise StoreError(f"{self.data} is in use by {who}: stop it, or choose another `data:`") from None
        except OSError as problem:
            file.close()
            raise trouble(problem, f"{path} cannot be locked") from None
        close_in_children(file)
        with contextlib.suppress(OSError):
            # Only for whoever is refused; on a full disk the peer must start all the same.
            file.truncate(0)
            file.write(f"{os.getpid()}\n".encode())
        return file

    def last_words(self, why: str | None) -> None:
        """Leave a line for whoever asks why no peer runs here, or, with None, take it back."""
        # A disk that refuses is no reason to end otherwise, or not to start.
        with contextlib.suppress(OSError):
            path = self.data / "stopped"
            path.unlink(missing_ok=True)
            if why is not None:
                fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
                with os.fdopen(fd, "w", encoding="utf-8") as file:
                    file.write(f"{why}\n")

    # --- names and paths ------------------------------------------------------------------

    def _replica_path(self, kind: str, origin: str, name: str, kept: int | None = None) -> Path:
        """Return where a replica, or a kept version of it, lies; raise `StoreError` for a hostile name."""
        folders, base = _components(kind, origin, name, kept)
        return self.data.joinpath(*folders, base)

    @contextmanager
    def replica_folder(self, kind: str, origin: str, name: str, *, create: bool) -> Iterator[tuple[int, str]]:
        """Give a descriptor of the folder in which a replica lies, and the replica's name in it.

        Folders on the way are made, and synced, if `create`. Raises `StoreError` when
        one is a link or no folder, `FileNotFoundError` when it is missing.
        """
        folders, base = _components(kind, origin, name, None)
        fd = os.open(self.data, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            for folder in folders:
                inner = self._enter(fd, folder, create)
                os.close(fd)
                fd = inner
            yield fd, base
        finally:
            os.close(fd)

    def _enter(self, fd: int, folder: str, create: bool) -> int:
        if create:
            with contextlib.suppress(FileExistsError):
                os.mkdir(folder, dir_fd=fd)
                sync_folder(fd)
        try:
            return os.open(folder, _OPEN_FOLDER, dir_fd=fd)
        except FileNotFoundError:
            raise
        except OSError as problem:
            raise StoreError(
                f"{folder!r} in {self.data / 'replicas'} is not a folder ({problem.strerror}): move it away"
            ) from None

    def shown(self, path: Path) -> str:
        """Return `path` as the index keeps it: relative inside the data folder, which may be moved."""
        return str(path).removeprefix(self._prefix)

    def found(self, shown: str) -> Path:
        """Undo `shown`."""
        return self.data / shown

    def _part(self, root: bytes) -> Path:
        """Return the path of a file in progress."""
        return self.partial / f"{root.hex()}.part"

    def has_files(self) -> bool:
        """Tell whether an earlier peer left copies here."""
        return any(any((self.data / name).iterdir()) for name in ("replicas", "published", "snapshots"))

    def set_aside(self, path: Path, slot: ArtifactKey | None = None, *, in_place: bool = False) -> Path:
        """Move a file or folder of ours to damaged/ and return its new path.

        With `slot` it replaces that artifact's earlier copy; without, it is never replaced.
        With `in_place` a file also keeps its old name, so that a rename can replace it atomically.
        """
        if not path.is_relative_to(self.data):
            raise StoreError(f"{path} is not ours to move")
        self.damaged.mkdir(mode=0o700, exist_ok=True)
        if slot is not None:
            # No artifact's name ends in @0, and the hash tells apart names that flatten alike.
            target = self.damaged / f"{_flat(slot.text.rstrip('/'))}.{slot.hash.hex()[:8]}@0"
            remove_all(target)
        else:
            flat = _flat(str(path.relative_to(self.data)))
            targets = (self.damaged / (f"{flat}.{number}" if number else flat) for number in count())
            target = next(one for one in targets if not os.path.lexists(one))
        if not in_place or not stat.S_ISREG(path.lstat().st_mode):
            shutil.move(path, target)  # `replicas` may be another disk
            return target
        try:
            os.link(path, target)
        except OSError:
            try:
                shutil.copyfile(path, target)
            except OSError:
                remove_all(target)
                shutil.move(path, target)
        return target


def _flat(path: str) -> str:
    """Return a file name for a relative path."""
    return os.fsencode(path.replace("/", "-"))[-200:].decode(errors="ignore")


class ReplicaFolders(contextlib.ExitStack):
    """Folders into which replicas are renamed: each is opened once, and synced once for all of them."""

    def __init__(self, layout: Layout) -> None:
        super().__init__()
        self._layout = layout
        self._open: dict[tuple[str, str, str], int] = {}
        self._synced: dict[int, OSError | None] = {}

    def of(self, kind: str, origin: str, name: str) -> int:
        """Return a descriptor of the folder of this replica, which is made if need be."""
        key = (kind, origin, name.removesuffix("/").rpartition("/")[0])
        if key not in self._open:
            self._open[key], _ = self.enter_context(
                self._layout.replica_folder(kind, origin, name, create=True)
            )
        return self._open[key]

    def sync(self, folder: int) -> None:
        """Make its names survive a power cut, when all are given. A failure is raised for each who asks."""
        if folder not in self._synced:
            self._synced[folder] = None
            try:
                sync_folder(folder)
            except OSError as problem:
                self._synced[folder] = problem
        if (failure := self._synced[folder]) is not None:
            raise failure


def _make_folder(data: Path) -> None:
    """Make the data folder, and what is missing above it; a power cut leaves it there."""
    missing = [data]
    while not missing[-1].parent.exists():
        missing.append(missing[-1].parent)
    for folder in reversed(missing):
        if not folder.is_dir():
            folder.mkdir(exist_ok=True)
            sync_folder(folder.parent)


def _refuse_what_is_not_ours(data: Path) -> None:
    """Raise `StoreError` for a folder in which somebody else keeps files under names of ours.

    They would be taken for our own, and deleted or moved as such. What a peer
    once ran on has its lock; without it, its index says whose it is.
    """
    index = data / "index.db"
    if (data / "lock").exists() or is_index(index):
        return
    for name in _FOLDERS:
        if (data / name).is_dir() and any((data / name).iterdir()):
            raise StoreError(
                f"{data / name} was not made by ringgossip: choose another `data:`; in a copy of a peer's "
                "data folder its `lock`, or its `index.db` and `index.db-wal`, are missing: copy them too"
            )
    if index.exists() and index.stat().st_size:
        raise StoreError(f"{index} was not made by ringgossip: choose another `data:`")


def _components(kind: str, origin: str, name: str, kept: int | None) -> tuple[list[str], str]:
    *folders, base = name.removesuffix("/").split("/")
    parts = ["replicas", kind, origin, *folders, base]
    for part in parts:
        if part in ("", ".", "..") or any(sign in part for sign in "/\\\0") or len(os.fsencode(part)) > 255:
            raise StoreError(f"{name[:80]!r} of {origin[:80]!r} cannot be stored: it would leave the store")
    if "/" in kind or "/" in origin:
        raise StoreError(f"{origin[:80]!r} cannot be stored: it would leave the store")
    if kept is not None:
        base = f"{base}@{kept}"
    return parts[:-1], base


# --- space ------------------------------------------------------------------------------------
#
# Account for disk space: what is free, less what was promised and not yet written.
#
# `statvfs` counts what lies on the disk: replicas, snapshots, and of a partial file the blocks it has. What
# partial files will still grow by was promised to them, so nobody else gets it.

_PLENTY: Final = 0.1  # A guess: this share of the disk stays free, or spares go.


def allocated(path: Path) -> int:
    """Return how many bytes of the disk a file, or a folder, takes, 0 if there is none."""
    try:
        found = os.lstat(path)
        length = found.st_blocks * 512
        if stat.S_ISDIR(found.st_mode):
            with os.scandir(path) as entries:
                length += sum(allocated(Path(entry.path)) for entry in entries)
    except OSError:
        return 0
    return length


@dataclass(slots=True)
class Space:
    """Promises of bytes. Thread-safe."""

    folder: Path
    min_free_bytes: int
    _promised: dict[bytes, tuple[int, Path]] = field(default_factory=dict)
    _lock: RLock = field(default_factory=RLock)

    def reserve(
        self, root: bytes, size: int, path: Path, make_room: Callable[[int], bool] | None = None
    ) -> None:
        """Promise `size` bytes to the file at `path`, or raise `NoRoom` with the reason.

        `make_room(bytes)` may delete what nobody needs; True if it did.
        """
        with self._lock:
            # As a rule there is room although nothing is written yet: then no file need be looked at.
            promised = sum([length for length, _ in self._promised.values()])
            if size + promised + self.min_free_bytes <= free_bytes(self.folder):
                self._promised[root] = (size, path)
                return
            while True:
                room = self._room(but=root)
                needed = size - allocated(path)
                if needed <= room:
                    self._promised[root] = (size, path)
                    return
                if make_room is None or not make_room(needed - room):
                    break
        raise NoRoom(
            f"no room for {size} bytes below {self.folder}: {max(0, room)} can be used, "
            f"{self.min_free_bytes} stay free; free some, it is tried again"
        )

    def move(self, root: bytes, path: Path, make_room: Callable[[int], bool] | None = None) -> None:
        """What was promised to a root is for the file at `path` now; raises `NoRoom` as `reserve`."""
        with self._lock:
            size, before = self._promised.get(root, (0, path))
            if before != path:
                self.reserve(root, size, path, make_room)

    def is_plenty(self) -> bool:
        """Tell whether there is room for what only saves work; False if the disk does not tell."""
        try:
            with self._lock:
                whole = os.statvfs(self.folder)
                return self._room(but=b"") >= _PLENTY * whole.f_blocks * whole.f_frsize
        except OSError:
            return False

    def release(self, root: bytes) -> None:
        """Give a promise back, or forget it because the file is complete."""
        with self._lock:
            self._promised.pop(root, None)

    def _room(self, but: bytes) -> int:
        outstanding = sum(
            max(0, size - allocated(path)) for root, (size, path) in self._promised.items() if root != but
        )
        return free_bytes(self.folder) - self.min_free_bytes - outstanding
