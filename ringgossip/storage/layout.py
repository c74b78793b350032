"""The data folder: its layout, its lock, and accounting of free space."""

import contextlib
import fcntl
import os
import shutil
import stat
from collections import Counter
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from functools import lru_cache
from itertools import count
from pathlib import Path
from threading import Lock, RLock
from typing import IO, Final

from ringgossip._base import disks
from ringgossip._base.disk_use import DiskUse
from ringgossip._base.paths import exists, is_dir
from ringgossip._base.processes import close_in_children
from ringgossip.config.settings import DiskRules
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.content.stored_names import in_data_folder
from ringgossip.errors import StoreError
from ringgossip.protocol.policy.receiving_rules import disk_stops
from ringgossip.storage.files.disk import (
    NoRoom,
    disk_use,
    free_bytes,
    require_inodes,
    store_error,
    store_errors,
    sync_folder,
)
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.letter_case import is_spelled_differently
from ringgossip.storage.index.connection import is_index

# --- paths ------------------------------------------------------------------------------------
# Layout:
#
#     <data>/lock                 ensures one process per store
#     <data>/stopped              why the last peer stopped on its own; human-readable
#     <data>/index.db             records, holdings and manifests
#     <data>/replicas/<kind>/<origin>/<name>[@<sequence>]
#         `content/stored_names.py` has the few names that are spelled differently here
#         a folder is stored at <name>@<sequence>, and <name> is a symlink to the newest
#     <data>/linked/              the names under which delivered databases are opened
#     <data>/partial/<root>.part  files and folders being downloaded
#     <data>/published/           reflinks of users' files, where the file system supports them
#     <data>/snapshots/           snapshots of live databases
#     <data>/history/             earlier saves, as deltas; made when it is first needed
#     <data>/damaged/             damaged copies: the latest per artifact, and any that may be the last copy
#     <data>/written/             replicas of JSON Lines to which a program writes
#     <data>/rescued/             users' own files and lines from replicas; never deleted by us
#
# Names are validated again here, although admission has checked them, and every path component is opened
# without following symlinks. A bug elsewhere therefore cannot touch files outside the data folder.

SNAPSHOTS: Final = "snapshots"
_FOLDERS = ("replicas", "partial", "published", SNAPSHOTS, "damaged")
_PATHS = 256
_OPEN_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
# The sticky bit means nothing in a private folder. It shows that the peer has closed it, and not the user.
_CLOSED_BY_US: Final = stat.S_ISVTX | 0o700

# An estimate: enough for logs and the index to grow until an operator responds.
MIN_FREE_BYTES: Final = 256 * 2**20
COLLECTED: Final = "collected"  # the subfolder for the databases of `collect:`


class Layout:
    """The data folder, created if missing. Its path is resolved once; symlinks inside are not followed."""

    def __init__(self, data: Path) -> None:
        try:
            _refuse_what_is_not_ours(data)
            _make_folder(data)
            self.data = data.resolve(strict=True)
            for name in _FOLDERS:
                folder = self.data / name
                # Other users may read replicas, subject to the umask; the rest is private.
                folder.mkdir(mode=0o777 if name == "replicas" else 0o700, exist_ok=True)
                if not stat.S_ISDIR(folder.lstat().st_mode):
                    raise StoreError(f"{folder} is not a folder: move it away")
            sync_folder(self.data)
        except FileExistsError as problem:
            raise StoreError(
                f"{problem.filename} is not a folder: move it away, or choose another `data:`"
            ) from None
        except NotADirectoryError:
            raise StoreError(f"{data} has a parent that is not a folder: choose another `data:`") from None
        except OSError as problem:
            raise store_error(problem, f"the data folder {data} cannot be used") from None
        self._ignores_case = exists(self.data / "PARTIAL")
        self._prefix = f"{self.data}".rstrip("/") + "/"
        # A download needs its paths a dozen times, and building a `Path` is slow.
        self.replica_path = lru_cache(_PATHS)(self._replica_path)
        self.part = lru_cache(_PATHS)(self._part)
        self.index = self.data / "index.db"
        self.partial = self.data / "partial"
        self.undisclosed = self.partial / "undisclosed"
        self.published = self.data / "published"
        self.snapshots = self.data / SNAPSHOTS
        self.damaged = self.data / "damaged"
        self.history = self.data / "history"
        self.rescued = self.data / "rescued"
        self._entered: Counter[tuple[str, ...]] = Counter()  # the folders that `replica_folder` has open
        self._private_kinds: Container[str] = ()
        self._removing = Lock()
        self._creating = Lock()
        self._unsynced: dict[str, None] = {}  # the folders that have got a subfolder since their last sync

    # --- one process per store ----------------------------------------------------------

    def lock(self) -> IO[bytes]:
        """Lock the store until the returned file is closed; raise `StoreError` naming the current holder."""
        path = self.data / "lock"
        with store_errors(f"{path} cannot be opened"):
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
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
            raise store_error(problem, f"{path} cannot be locked") from None
        close_in_children(file)
        with contextlib.suppress(OSError):
            # The pid only improves the error above; a full disk must not prevent startup.
            file.truncate(0)
            file.write(f"{os.getpid()}\n".encode())
        return file

    def save_stop_reason(self, why: str | None) -> None:
        """Record why the peer stopped in the `stopped` file; with None, remove that file."""
        # A disk error here must not affect shutdown or startup.
        with contextlib.suppress(OSError):
            path = self.data / "stopped"
            path.unlink(missing_ok=True)
            if why is not None:
                fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
                with os.fdopen(fd, "w", encoding="utf-8") as file:
                    file.write(f"{why}\n")

    # --- names and paths ------------------------------------------------------------------

    def _replica_path(self, kind: str, origin: str, name: str, kept: int | None = None) -> Path:
        """Return the path of a replica, or of its version `kept`; raise `StoreError` for an unsafe name."""
        folders, base = _components(kind, origin, name, kept)
        return self.data.joinpath(*folders, base)

    @contextmanager
    def replica_folder(
        self, kind: str, origin: str, name: str, *, create: bool, syncs: bool = True
    ) -> Iterator[tuple[int, str]]:
        """Yield a descriptor of a replica's parent folder, and the replica's base name.

        With `create`, missing folders are created and synced. Raises `StoreError` if a component is a symlink
        or not a folder, and `FileNotFoundError` if one is missing. `remove_empty` spares the open folder.
        Without `syncs`, the caller calls `sync_new_folders` before it relies on them.
        """
        folders, base = _components(kind, origin, name, None)
        fd = os.open(self.data, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        entered = Counter([tuple(folders)])
        with self._removing:
            self._entered += entered
        try:
            for depth, folder in enumerate(folders):
                inner = self._enter(fd, folders[:depth], folder, create)
                os.close(fd)
                fd = inner
            if create and syncs:
                self.sync_new_folders()
            yield fd, base
        finally:
            os.close(fd)
            with self._removing:
                self._entered -= entered
            self._remove_empty(tuple(folders))

    def require_own_path(self, key: ArtifactKey) -> None:
        """Raise `StoreError` if this disk cannot tell an artifact's path from that of another replica."""
        if self._ignores_case and is_spelled_differently(self.data / "replicas", self.replica_path(*key)):
            raise StoreError(f"{key.text} cannot be stored: this disk ignores case, and has a name like it")

    def displaced_path(self, record: Record) -> Path:
        """Return where a version is kept once another name needs its path (`incoming/displacing.py`)."""
        name = f"{record.name.removesuffix('/').rpartition('/')[2][:40]}.{record.hash[:8].hex()}"
        return self.replica_path(record.kind, record.origin, name, kept=record.sequence)

    def keep_private(self, kinds: Container[str]) -> None:
        """Close `replicas/KIND` of these kinds to other accounts, and reopen what an earlier call closed."""
        with self._creating, contextlib.suppress(OSError):  # Some volumes have no modes.
            self._private_kinds = kinds
            replicas = self.data / "replicas"
            for folder in replicas.iterdir():
                if folder.name in kinds:
                    folder.chmod(_CLOSED_BY_US)
                elif stat.S_IMODE(folder.stat().st_mode) == _CLOSED_BY_US:
                    folder.chmod(stat.S_IMODE(replicas.stat().st_mode))

    def remove_empty(self, folder: Path) -> None:
        """Delete a folder below `replicas/<kind>` and then its parents, as far as they are empty."""
        self._remove_empty(tuple(self.shown(folder).split("/")))

    def _remove_empty(self, parts: tuple[str, ...]) -> None:
        with self._removing, contextlib.suppress(OSError):
            while len(parts) > 2 and parts[0] == "replicas":
                if any(entered[: len(parts)] == parts for entered in self._entered):
                    return
                with contextlib.suppress(FileNotFoundError):
                    os.rmdir(self._prefix + "/".join(parts))  # noqa: PTH106  Building a `Path` is slow.
                parts = parts[:-1]

    def sync_new_folders(self) -> None:
        """Make the folders durable that any thread has created. The folders of many jobs share one parent."""
        with self._creating:
            for parent in list(self._unsynced):
                with contextlib.suppress(FileNotFoundError):  # It was empty, and has been removed.
                    sync_folder(self.data / parent)
                del self._unsynced[parent]

    def _enter(self, fd: int, above: list[str], folder: str, create: bool) -> int:
        if create:
            with contextlib.suppress(OSError):
                return os.open(folder, _OPEN_FOLDER, dir_fd=fd)
            with self._creating, contextlib.suppress(FileExistsError):
                _unlink_ended_folder(fd, folder)
                is_private = above == ["replicas"] and folder in self._private_kinds
                os.mkdir(folder, _CLOSED_BY_US if is_private else 0o777, dir_fd=fd)
                self._unsynced["/".join(above)] = None
        try:
            return os.open(folder, _OPEN_FOLDER, dir_fd=fd)
        except FileNotFoundError:
            raise
        except OSError as problem:
            raise StoreError(
                f"{folder!r} in {self.data / 'replicas'} is not a folder ({problem.strerror}): move it away"
            ) from None

    def shown(self, path: Path) -> str:
        """Return `path` as stored in the index: relative to the data folder, so that the folder can move."""
        return str(path).removeprefix(self._prefix)

    def found(self, shown: str) -> Path:
        """Convert a path stored in the index to an absolute one; the inverse of `shown`."""
        return self.data / shown

    def _part(self, root: bytes) -> Path:
        """Return the path of a partial download."""
        return self.partial / f"{root.hex()}.part"

    def has_files(self) -> bool:
        """Return whether the folder contains copies from an earlier run."""
        return any(any((self.data / name).iterdir()) for name in ("replicas", "published", "snapshots"))

    def damaged_slot(self, key: ArtifactKey) -> Path:
        """Return the path in damaged/ that each damaged copy of an artifact takes from the one before."""
        # No artifact name ends in @0, and the hash distinguishes names that flatten to the same text.
        return self.damaged / f"{_flat(key.text.rstrip('/'))}.{key.hash.hex()[:8]}@0"

    def set_aside(self, path: Path, slot: ArtifactKey | None = None, *, in_place: bool = False) -> Path:
        """Move a file or folder of ours to damaged/ and return its new path.

        With `slot` it replaces that artifact's earlier copy; without, it is never replaced.
        With `in_place` a file also keeps its old name, so that a rename can replace it atomically.
        """
        if not path.is_relative_to(self.data):
            raise StoreError(f"{path} cannot be moved: it is outside the data folder")
        self.damaged.mkdir(mode=0o700, exist_ok=True)
        if slot is not None:
            target = self.damaged_slot(slot)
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
    """Destination folders of a batch of replicas; each is opened once and synced once."""

    def __init__(self, layout: Layout) -> None:
        super().__init__()
        self._layout = layout
        self._open: dict[tuple[str, str, str], int] = {}
        self._synced: dict[int, OSError | None] = {}

    def of(self, kind: str, origin: str, name: str) -> int:
        """Return a descriptor of this replica's parent folder, creating the folder if needed."""
        key = (kind, origin, name.removesuffix("/").rpartition("/")[0])
        if key not in self._open:
            self._open[key], _ = self.enter_context(
                self._layout.replica_folder(kind, origin, name, create=True, syncs=False)
            )
        return self._open[key]

    def sync(self, folder: int) -> None:
        """Fsync the folder once, after all renames. A failure is raised again on every call."""
        if folder not in self._synced:
            self._synced[folder] = None
            try:
                self._layout.sync_new_folders()
                sync_folder(folder)
            except OSError as problem:
                self._synced[folder] = problem
        if (failure := self._synced[folder]) is not None:
            raise failure


def _unlink_ended_folder(fd: int, name: str) -> None:
    """An author has ended `step-1/` to send its files singly. Our link to that replica would block them."""
    with contextlib.suppress(OSError):  # It is missing, or no link.
        if os.readlink(name, dir_fd=fd).startswith(f"{name}@"):
            os.unlink(name, dir_fd=fd)


def _make_folder(data: Path) -> None:
    """Create the data folder and its missing parents durably."""
    missing = [data]
    while not exists(missing[-1].parent):
        missing.append(missing[-1].parent)
    for folder in reversed(missing):
        if not is_dir(folder):
            folder.mkdir(exist_ok=True)
            sync_folder(folder.parent)


def _refuse_what_is_not_ours(data: Path) -> None:
    """Raise `StoreError` if the folder has foreign files under names that the store uses.

    The store would treat them as its own and delete or move them. A folder that a peer has used is recognised
    by its lock file or its index.
    """
    index = data / "index.db"
    if exists(data / "lock") or is_index(index):
        return
    for name in _FOLDERS:
        if is_dir(data / name) and any((data / name).iterdir()):
            raise StoreError(
                f"{data / name} was not made by ringgossip: choose another `data:`; in a copy of a peer's "
                "data folder its `lock`, or its `index.db` and `index.db-wal`, are missing: copy them too"
            )
    if exists(index) and index.stat().st_size:
        raise StoreError(f"{index} was not made by ringgossip: choose another `data:`")


def _components(kind: str, origin: str, name: str, kept: int | None) -> tuple[list[str], str]:
    *folders, base = map(in_data_folder, name.removesuffix("/").split("/"))
    parts = ["replicas", kind, origin, *folders, base]
    for part in parts:
        if part in ("", ".", "..") or any(sign in part for sign in "/\0") or len(os.fsencode(part)) > 255:
            raise StoreError(f"{name[:80]!r} of {origin[:80]!r} cannot be stored: it would leave the store")
    if kept is not None:
        base = f"{base}@{kept}"
    return parts[:-1], base


# --- space ------------------------------------------------------------------------------------
# Usable disk space is free space minus outstanding reservations.
#
# `statvfs` accounts for replicas, snapshots and the allocated blocks of partial files. The space that partial
# files still need is reserved for them.
#
# The history counts as free space, but only the core may delete it. So a writer that lacks room calls
# `request`, and tries again later. The next reading of the disk carries that request to
# `replicas/history/trash.py`.

_TIGHT_FRACTION: Final = 0.7
_MIN_FREE_FRACTION: Final = 0.1  # An estimate: spare files are deleted if less than this fraction is free.


def allocated(path: Path) -> int:
    """Return the disk space used by a file or folder, or 0 if it does not exist."""
    try:
        found = os.lstat(path)
        length = found.st_blocks * 512
        if stat.S_ISDIR(found.st_mode):
            with os.scandir(path) as entries:
                length += sum(allocated(Path(entry.path)) for entry in entries)
    except OSError:
        return 0
    return length


class Space:
    """Disk space reservations for downloads. Thread-safe."""

    def __init__(self, folder: Path, *, min_free_bytes: int) -> None:
        self.folder = folder
        self.min_free_bytes = min_free_bytes
        self._promised: dict[bytes, tuple[int, Path]] = {}  # root -> its size and its file
        self.rules: Callable[[], DiskRules | None] = lambda: None  # the limits of `disk:` in effect
        self.trash: Callable[[], int] = lambda: 0  # bytes that count as free for those limits
        self._wanted = 0
        self._lock = RLock()

    def reserve(
        self, root: bytes, size: int, path: Path, make_room: Callable[[int], bool] | None = None
    ) -> None:
        """Reserve `size` bytes for the file at `path`, or raise `NoRoom`.

        `make_room(bytes)` may delete unneeded files, and returns whether it did.
        """
        with self._lock:
            # Fast path: if all reservations fit in full, no file needs a `stat`.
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
            self._request_more(needed - room)
        raise NoRoom(
            f"no room for {size} bytes below {self.folder}: {max(0, room)} can be used, "
            f"{self.min_free_bytes} must stay free; free some space (it will be retried)"
        )

    def require_inodes(self, *, is_essential: bool) -> None:
        """Raise `NoRoom` if another download would take too many of the reserved inodes."""
        under_way = 2 * len(self._promised)  # Each is delivered too.
        require_inodes(self.folder, is_essential=is_essential, under_way=under_way)

    def request(self, size: int) -> bool:
        """Ask the history to make way for `size` bytes; return whether it will. Raises `OSError`.

        It will not if they fit already, or would not fit even without any history.
        """
        with self._lock:
            return self._request_more(size - self._room(but=b""))

    def request_free(self, free: int) -> bool:
        """Like `request`, for a writer with its own limit: ask that the disk has `free` bytes free."""
        with self._lock:
            return self._request_more(free - free_bytes(self.folder))

    def _request_more(self, lacking: int) -> bool:
        if not 0 < lacking <= self.trash():
            return False
        self._wanted = max(self._wanted, free_bytes(self.folder) + lacking)
        return True

    def take_requests(self) -> int:
        """Return the free bytes that the largest request needs, and forget all requests.

        A request that stayed would take as much history again, once its writer has used the room.
        """
        with self._lock:
            wanted, self._wanted = self._wanted, 0
        return wanted

    def move(self, root: bytes, path: Path, make_room: Callable[[int], bool] | None = None) -> None:
        """Transfer a root's reservation to the file at `path`; raises `NoRoom` like `reserve`."""
        with self._lock:
            size, before = self._promised.get(root, (0, path))
            if before != path:
                self.reserve(root, size, path, make_room)

    def is_plenty(self) -> bool:
        """Return whether there is enough free space for optional caches; False if it is unknown."""
        return self.stays_plenty(0)

    def stays_plenty(self, size: int) -> bool:
        """Like `is_plenty`, after `size` more bytes are written."""
        try:
            with self._lock:
                total = disks.usage(self.folder).total
                return self._room(but=b"") - size >= _MIN_FREE_FRACTION * total
        except OSError:
            return False

    def allows_reserve(self, size: int = 0) -> bool:
        """Like `stays_plenty`, and the disk also stays within the limits of `disk:`."""
        rules = self.rules()
        use = disk_use(self.folder)
        if (
            rules is not None
            and use is not None
            and disk_stops(False, DiskUse(use.used + size, use.free - size).without(self.trash()), rules)
        ):
            return False
        return self.stays_plenty(size)

    def is_above_floor(self) -> bool:
        """Return whether more is free than the floor below which this node receives nothing."""
        rules = self.rules()
        use = disk_use(self.folder)
        floor = self.min_free_bytes if rules is None else max(self.min_free_bytes, rules.floor_bytes)
        return use is not None and use.free > floor

    def is_tight(self, size: int = 0) -> bool:
        """Return whether over 70 % of the usable space is taken after `size` more bytes."""
        use = disk_use(self.folder)
        return use is not None and use.used - self.trash() + size > _TIGHT_FRACTION * (
            use.used + use.free - self.min_free_bytes
        )

    def room(self) -> int:
        """Return how many bytes can still be reserved. Raises `OSError`."""
        with self._lock:
            return max(0, self._room(but=b""))

    def release(self, root: bytes) -> None:
        """Release the reservation of a finished or cancelled download."""
        with self._lock:
            self._promised.pop(root, None)

    def _room(self, but: bytes) -> int:
        outstanding = sum(
            max(0, size - allocated(path)) for root, (size, path) in self._promised.items() if root != but
        )
        return free_bytes(self.folder) - self.min_free_bytes - outstanding
