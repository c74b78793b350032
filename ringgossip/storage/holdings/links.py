"""Give each file of a delivered database a name of its own, so that no two versions share their journals.

SQLite names `-wal`, `-shm` and `-journal` after the path with all symlinks resolved. A reader of an old
version would take the journal of a new one at the same path for its own ("How To Corrupt An SQLite Database
File", section 2.5). So a delivered link leads to the replica like this:

    delivered path -> linked/ARTIFACT/current -> linked/ARTIFACT/TOKEN/NAME, a hard link of the replica

A name keeps its file for as long as that is current, or any process has it open. Then it is *released*: it
becomes a symlink to `current`, for programs that resolved the path once, until a later file reuses it.

A reader may have resolved a name without having opened it yet, and SQLite opens no symlink at that point. So
a name whose file is needed within `_GRACE_SECONDS` becomes a hard link of the current file first.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from secrets import token_hex
from threading import RLock
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.disks import threshold
from ringgossip._base.log import log
from ringgossip._base.paths import exists
from ringgossip.content.record import ArtifactKey
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import remove, store_error
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.openers import has_opener
from ringgossip.storage.holdings.table import StoredFiles
from ringgossip.storage.layout import Layout

WAL_FROM: Final = 4 * 2**20  # An estimate: a smaller database is hashed in a few milliseconds.
_GRACE_SECONDS: Final = 5.0
_TOP: Final = "linked"
_CURRENT: Final = "current"
_HASH_DIGITS: Final = 32


def current_path(data: Path, key: ArtifactKey) -> Path:
    """Return the target of an artifact's delivered links."""
    return data / _TOP / f"{key.kind}@{key.origin}@{key.hash.hex()[:_HASH_DIGITS]}" / _CURRENT


def key_of_link(data: Path, target: Path, path: str) -> ArtifactKey | None:
    """Return the artifact that was delivered to `path` as a link to `target`, also if `data` is gone."""
    kind, _, origin = target.parent.name.rpartition("@")[0].partition("@")
    keys = (ArtifactKey(kind, origin, name) for name in (path, path.partition("/")[2]))
    return next((key for key in keys if origin and current_path(data, key) == target), None)


class Links:
    """The names in `linked/`. Thread-safe; methods block, and raise no `OSError`."""

    def __init__(self, *, table: StoredFiles, layout: Layout) -> None:
        self._table = table
        self._layout = layout
        self._top = layout.data / _TOP
        self._lock = RLock()
        # For each linked artifact: the names that await their release, and since when.
        self._replaced: dict[ArtifactKey, dict[Path, float]] = {}
        self._has_warned = False

    def __contains__(self, key: ArtifactKey) -> bool:
        return key in self._replaced

    def _folder(self, key: ArtifactKey) -> Path:
        return current_path(self._layout.data, key).parent

    def _names(self, key: ArtifactKey) -> list[Path]:
        """Return all names of an artifact, also the released ones."""
        if key in self._replaced:
            base = key.name.rpartition("/")[2]
            with contextlib.suppress(OSError), os.scandir(self._folder(key)) as entries:
                return [Path(entry.path, base) for entry in entries if entry.is_dir(follow_symlinks=False)]
        return []

    def names_of(self, key: ArtifactKey, file: Path) -> list[Path]:
        """Return our hard links of this file."""
        return [name for name in self._names(key) if _is_same(name, file)]

    def journals(self, key: ArtifactKey, file: Path) -> list[Path]:
        """Return the journals of the readers that reach this file through a delivered link."""
        return [journal for name in self.names_of(key, file) for journal in sqlite_files.journals_of(name)]

    def stays_in_wal_mode(self, key: ArtifactKey, size: int, header: bytes) -> bool:
        """Return whether the version after the one with this header is to be stored in WAL mode.

        Only hashing tells a reader's `PRAGMA journal_mode=WAL` from a write. In WAL mode it changes nothing.
        """
        return key in self._replaced and size >= threshold(WAL_FROM) and sqlite_files.is_in_wal_mode(header)

    # --- naming the current file ------------------------------------------------------------------

    def target(self, key: ArtifactKey) -> Path:
        """Return where a delivered link should point, in order to follow the replica from now on."""
        with self._lock:
            if key not in self._replaced:
                replaced = self._replaced[key] = {}
                replaced.update((name, monotonic()) for name in self._names(key) if not name.is_symlink())
            self.follow(key)
        return self._folder(key) / _CURRENT if key in self._replaced else self._layout.replica_path(*key)

    def follow(self, key: ArtifactKey) -> None:
        """Point `current` at the replica's file, if the artifact is linked."""
        if key not in self._replaced:
            return
        with self._lock:
            try:
                self._follow(key)
            except OSError as problem:
                self._warn(problem)
                self._remove(key)  # The delivery then links to the replica's path.

    def _follow(self, key: ArtifactKey) -> None:
        replica = self._layout.replica_path(*key)
        current = self._folder(key) / _CURRENT
        before = current.parent / current.readlink() if current.is_symlink() else None
        if not exists(replica) or (before is not None and before != replica and _is_same(before, replica)):
            return
        # A folder inherits the setgid bit by itself, and systemd's `RestrictSUIDSGID` refuses to pass it.
        self._top.mkdir(mode=(self._layout.data / "replicas").stat().st_mode & 0o777, exist_ok=True)
        current.parent.mkdir(exist_ok=True)
        try:
            name = self._new_name(key, replica).relative_to(current.parent)
        except OSError as problem:  # The file system has no hard links, or `replicas/` is another one.
            self._warn(problem)
            name = replica
        _replace(current, partial(os.symlink, name))
        if before is not None and before.is_relative_to(current.parent):
            self._replaced.get(key, {})[before] = monotonic()

    def _new_name(self, key: ArtifactKey, replica: Path) -> Path:
        free = (name for name in self._names(key) if name.is_symlink() or not exists(name))
        name = next(free, self._folder(key) / token_hex(4) / replica.name)
        name.parent.mkdir(exist_ok=True)
        with self._keeping_ctimes(key):
            _link(replica, name)
        return name

    def _warn(self, problem: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            why = store_error(problem, f"no link can be made in {self._top}")
            log.warning("%s; open delivered databases read-only, since their versions share journals", why)

    @contextlib.contextmanager
    def _keeping_ctimes(self, key: ArtifactKey) -> Iterator[None]:
        """Keep a new or removed hard link from counting as another program's change."""
        untouched = [stored for stored in self._table.versions(key) if stored.has_own_ctime()]
        yield
        for stored in untouched:
            stored.note_own_ctime()

    # --- releasing --------------------------------------------------------------------------------

    def pending(self) -> list[ArtifactKey]:
        """Return the artifacts that may have a name to release."""
        return [key for key, names in list(self._replaced.items()) if names]

    def release(self, key: ArtifactKey, *, at_once: bool) -> list[Path]:
        """Let go of the replaced files that no process has open; return their names, which are not synced."""
        if not self._replaced.get(key):
            return []
        released = []
        with self._lock:
            current = Path(os.path.realpath(self._folder(key) / _CURRENT))
            for name, since in list(self._replaced.get(key, {}).items()):
                is_due = monotonic() >= since + _GRACE_SECONDS
                if not (is_due or at_once) or _is_same(name, current):
                    continue
                with contextlib.suppress(OSError):  # The next call retries.
                    if is_open := has_opener(name):
                        continue  # This spares a check of all versions, and a rotated name has hundreds.
                    with self._keeping_ctimes(key):
                        released += self._release(key, name, current, is_open, is_due)
        return released

    def _release(
        self, key: ArtifactKey, name: Path, current: Path, is_open: bool | None, is_due: bool
    ) -> list[Path]:
        match is_open, is_due:
            case False, False:
                _link(current, name)
                return [name]
            case False, True:
                sqlite_files.remove_journals(sqlite_files.journals_of(name))
                _replace(name, partial(os.symlink, f"../{_CURRENT}"))
            case None, True:  # It may have readers, so no later file may get this name.
                remove_all(name.parent)
            case _:
                return []
        self._replaced.get(key, {}).pop(name, None)
        return [name]

    def forget_if_gone(self, key: ArtifactKey) -> None:
        """Delete an artifact's names if it has no replica. A reader then gets an error, not an empty file."""
        if key in self._replaced:
            with self._lock:
                if not os.path.isfile(self._layout.replica_path(*key)):  # noqa: PTH113  It never raises.
                    self._remove(key)

    def _remove(self, key: ArtifactKey) -> None:
        self._replaced.pop(key, None)
        with contextlib.suppress(OSError):
            remove_all(self._folder(key))

    def restore(self, databases: Iterable[ArtifactKey]) -> None:
        """At startup, take over the names of these artifacts, and delete those without a replica."""
        keys = {self._folder(key): key for key in databases}
        for folder in self._top.glob("*@" + "[0-9a-f]" * _HASH_DIGITS):
            if folder in keys:
                self.target(keys[folder])
                continue
            with contextlib.suppress(OSError):  # After the index was lost, a replica may still be adopted.
                if not exists(folder / _CURRENT) or (folder / _CURRENT).stat().st_nlink == 1:
                    remove_all(folder)


def _link(file: Path, name: Path) -> None:
    """Make a name that no reader uses a hard link of `file`."""
    sqlite_files.remove_journals(sqlite_files.journals_of(name))
    if os.path.lexists(f"{file}-wal"):
        sqlite_files.provide_wal_files(name)
    _replace(name, partial(os.link, file))


def _replace(path: Path, create: Callable[[Path], None]) -> None:
    temporary = path.with_name(".ringgossip.tmp")
    remove(temporary)
    create(temporary)
    temporary.rename(path)


def _is_same(name: Path, file: Path) -> bool:
    try:
        return os.path.samestat(name.lstat(), file.lstat())
    except OSError:
        return False
