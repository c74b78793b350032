"""Delete superseded folder versions after a delay, and rescue the files that users put into them.

The delay is for programs that have begun to load a folder and have not opened all its files yet.
The index keeps the file names of each waiting folder, so that a restart can still tell ours from the user's.
"""

import glob
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from threading import Lock
from typing import Final

from ringgossip._base.clock import monotonic
from ringgossip._base.paths import exists, is_dir
from ringgossip.content.folders import Listing
from ringgossip.content.record import ArtifactKey
from ringgossip.storage.files.disk import store_error
from ringgossip.storage.files.folders import FolderFiles, as_stored, remove_all
from ringgossip.storage.files.stored_files import StoredFile
from ringgossip.storage.index import tables
from ringgossip.storage.index.connection import Index
from ringgossip.storage.layout import Layout

# Seconds before a superseded folder is deleted (estimates). The most recently superseded one gets
# `LINGER_LAST`, because it may be a large model that is still being loaded. Older ones get `LINGER`: versions
# that follow each other quickly are also loaded quickly.
LINGER: Final = 20.0
LINGER_LAST: Final = 600.0
LINGER_READ: Final = 3600.0  # Maximum seconds that deletion waits while one of the folder's files is open.


@dataclass(frozen=True, slots=True)
class _Old:
    since: float
    listing: Listing
    damaged: bool  # If set, the folder is moved to damaged/ instead of being deleted.
    # The artifact whose earlier copy in damaged/ it replaces; None replaces nothing.
    slot: ArtifactKey | None


class OldFolders:
    """The folders that wait to be deleted. Thread-safe."""

    def __init__(self, layout: Layout, index: Index, on_problem: Callable[[str], None]) -> None:
        self._layout = layout
        self._index = index
        self._on_problem = on_problem
        self._lock = Lock()
        self._waiting: dict[Path, _Old] = {}

    def add(self, stored: StoredFile, *, damaged: bool = False, slot: ArtifactKey | None = None) -> None:
        """Schedule the deletion of a folder that no longer stores any version that we hold."""
        assert stored.listing is not None
        with self._lock:
            self._waiting[stored.path] = _Old(monotonic(), stored.listing, damaged, slot)
        if not damaged:
            shown = self._layout.shown(stored.path)
            self._index.call(partial(tables.put_old_folder, path=shown, listing=stored.listing))

    def delete_due(self, *, is_room: bool = True, at_once: bool = False) -> bool:
        """Delete the folders whose delay is over, or `at_once` all; return whether there were any."""
        with self._lock:
            waiting = dict(self._waiting)
        last = {str(path).rpartition("@")[0]: path for path in waiting}
        gone = False
        for path, old in waiting.items():
            age = monotonic() - old.since
            is_last = last[str(path).rpartition("@")[0]] == path
            stays_long = is_last and is_room and _has_successor(path, waiting)
            if not at_once and age < (LINGER_LAST if stays_long else LINGER):
                continue
            if not at_once and age < LINGER_READ and FolderFiles(path, old.listing).is_read():
                continue
            self.delete(path)
            gone = True
        return gone

    def delete(self, path: Path) -> None:
        """Delete a folder now, if it is waiting."""
        with self._lock:
            old = self._waiting.pop(path, None)
        if old is not None:
            self.remove(path, old.listing, damaged=old.damaged, slot=old.slot)

    def remove(
        self, path: Path, listing: Listing, *, damaged: bool = False, slot: ArtifactKey | None = None
    ) -> None:
        """Move files that are not in `listing` to rescued/, then delete the folder; report any failure."""
        try:
            if os.path.lexists(path):
                self.rescue(path, listing)
                if damaged:
                    self._layout.set_aside(path, slot)
                else:
                    self._delete(path, listing)
            link = path.with_name(path.name.rpartition("@")[0])
            if link.is_symlink() and not exists(link):
                link.unlink()
        except OSError as problem:
            self._on_problem(str(store_error(problem, f"{path} cannot be deleted")))
            return
        self._layout.remove_empty(path.parent)
        self._index.call(partial(tables.drop_old_folder, path=self._layout.shown(path)))

    def _delete(self, path: Path, listing: Listing) -> None:
        gone = self._layout.partial / f"{os.urandom(8).hex()}.gone"
        try:
            path.rename(gone)  # Readers see the whole folder or none.
        except OSError:
            gone = path  # The rename failed, as across file systems, so delete the folder where it is.
        else:
            self.rescue(gone, listing, path)  # Also rescue files that a user created since the first rescue.
        remove_all(gone)

    def rescue(self, top: Path, listing: Listing, known_as: Path | None = None) -> None:
        """Move everything below `top` that `listing` does not name to rescued/. Raises `OSError`."""
        known_as = known_as or top
        foreign = list(_foreign(top, as_stored(top, listing))) if is_dir(top) and not top.is_symlink() else []
        if not foreign:
            return
        first = self._layout.rescued / self._layout.shown(known_as).removeprefix("replicas/")
        candidates = (Path(f"{first}.{number}") if number else first for number in count())
        target = next(path for path in candidates if not os.path.lexists(path))
        for name in foreign:
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.move(top / name, target / name)
        names = ", ".join(foreign[:10]) + (f" and {len(foreign) - 10} more" if foreign[10:] else "")
        self._on_problem(f"{known_as} contained files that were not published ({names}): moved to {target}")


def _foreign(top: Path, listing: Listing) -> Iterator[str]:
    """Yield the relative paths of the outermost files and folders that `listing` does not name."""
    leaves = {entry.path for entry in listing.entries if not entry.is_folder}
    folders = {entry.path for entry in listing.entries if entry.is_folder}
    for entry in listing.entries:
        above = entry.path
        while (above := above.rpartition("/")[0]) and above not in folders:
            folders.add(above)
    pending = [""]
    while pending:
        below = pending.pop()
        with os.scandir(top / below) as found:
            for one in found:
                name, is_folder = below + one.name, one.is_dir()
                if name not in (folders if is_folder else leaves):
                    yield name
                elif is_folder:
                    pending.append(f"{name}/")


def _has_successor(path: Path, waiting: dict[Path, _Old]) -> bool:
    """Return whether another version of this folder is kept; if not, the artifact expired or was evicted."""
    versions = path.parent.glob(f"{glob.escape(path.name.rpartition('@')[0])}@*")
    return any(version not in waiting for version in versions)
