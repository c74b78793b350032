"""Publish the last games of a file that is moved out of its shared folder, or deleted, between two versions.

The files that changed last, and their WALs, are held by `O_PATH` descriptors (open(2)). Closing one drops no
POSIX lock of this process, and `/proc` leads from it to the file, wherever that is now. The scan that misses
a file publishes it once more, before a new file of its name, and closes the descriptors. So a deleted file
keeps its space only for one scan and one snapshot. Files on NFS are not held: it would keep a deleted one
under a hidden name, and its folder could not be removed.

If the file cannot be read safely, `status` names it, and a drain fails while it is where it was moved to. If
it was not held, nothing shows what was written after the last scan, or whether the file still exists. Then a
drain fails until it is back, or a new file of its name continues it. If all that the scans saw of such a file
was published, it is only in doubt: that is what an ordinary clean-up looks like, so a stop merely warns.
"""

import resource
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from heapq import nlargest
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.content.descent import Descent, descent
from ringgossip.content.names import check_artifact_name
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.node.sharing.attempts import Attempts
from ringgossip.node.sharing.open_handles import Held, inode_at
from ringgossip.node.sharing.selection import selection_of
from ringgossip.node.sharing.stray_wals import HeldWal
from ringgossip.problems import Problem, problem
from ringgossip.storage.published.originals import can_find_writers

_MIN_FILES: Final = 64  # The files that changed last are followed, however long ago that was.
# Further ones are followed for this long after a change, because a large machine has a writer on each core.
_ACTIVE_SECONDS: Final = 3600.0
_MAX_FILES: Final = 512  # Each whole scan checks each of them.
_DESCRIPTORS_PER_FILE: Final = 8  # A file takes two, and together they may take a quarter of our limit.
_MAX_WARNINGS: Final = 20
_WARNING_SECONDS: Final = 86400.0  # for a file that cannot come back


@dataclass(slots=True)
class _GameFile:
    """A file of games, as of the last scan that found it."""

    inode: int
    signature: Signature
    main: Held | None
    wal: HeldWal | None
    changed_at: float = field(default_factory=monotonic)  # when a scan noticed that
    done: Signature | None = None  # `Seen.done`, from an attempt that still found the file
    version: Record | None = None  # of its name, from before that scan

    def state(self) -> Signature:
        """Return the signature that a scan would find now."""
        if self.main is None:
            return self.signature
        return self.main.state() if self.wal is None else self.main.state().with_wal(self.wal.state())


class _Fate(Enum):
    STAYS = auto()  # It is in the folder, perhaps under a name that no scan has found yet.
    CONTINUED = auto()  # Another name or file in the folder carries its games on.
    LEFT = auto()


class _Departure(NamedTuple):
    name: str
    state: Signature
    done: Signature | None
    inode: int
    location: Path | None = None
    readable_at: Path | None = None
    obstacle: str = ""
    is_followed: bool = True
    is_in_doubt: bool = False  # It was not followed, and its last known state was published.
    version: Record | None = None


class Departures:
    """Follows the files of one `share:` entry of games out of their folder."""

    def __init__(self, attempts: Attempts) -> None:
        self._attempts = attempts
        self._listed = attempts.records.listed
        self._folder = attempts.share.folder
        self._selection = selection_of(attempts.share)
        self._found: dict[str, Signature] = {}
        self._files: dict[str, _GameFile] = {}  # the one that changed last is last
        self._max_files = _max_files()
        self._leaving: list[_GameFile] = []
        self._departures: list[tuple[_Departure, _GameFile]] = []
        self._unpublished: dict[_Departure, float] = {}  # with the time of the failure

    def scanned(self, found: dict[str, Signature], examined: Collection[str] | None = None) -> None:
        """Note the files that have left, and hold those that have changed. Blocks.

        A partial scan passes the names that it has `examined`.
        """
        empty = self._attempts.scanner.odd.empty
        files = (
            self._states_of_empty(empty if examined is None else filter(empty.__contains__, examined)) | found
        )
        changed = [name for name in files if files[name] != self._found.get(name)]
        for name in [name for name in (self._found if examined is None else examined) if name not in files]:
            self._found.pop(name, None)
        self._found.update(files)
        for name in self._names_to_check(examined):
            file = self._files[name]
            seen = self._attempts.settling.seen.get(name)
            done = None if seen is None else seen.done
            fate = self._fate(name, file, changed)
            if fate is _Fate.STAYS:
                file.done = done
                continue
            del self._files[name]
            if fate is _Fate.LEFT:
                self._leaving.append(file)
                self._departures.append((self._departure(name, file), file))
            else:
                self._note_stray_wal(name, file)
        self._attempts.stray_wals.scanned(self._attempts.scanner.top, found)
        files.update(found)
        for name in reversed(nlargest(self._max_files, changed, key=lambda name: files[name].mtime)):
            with suppress(OSError):
                self._follow(name, files[name])
        self._release_idle_files()
        self._unpublished = {
            departure: at
            for departure, at in self._unpublished.items()
            if departure.location is None or inode_at(departure.location) == departure.inode
            if departure.is_followed or not self._is_back(departure)
        }

    def _names_to_check(self, examined: Collection[str] | None) -> list[str]:
        """Return the followed files that may have left. A partial scan must not cost a call for each."""
        names = list(self._files)
        if examined is None:
            return names
        earlier = set(names[:-_MIN_FILES]).intersection(examined)
        return [*sorted(earlier), *names[-_MIN_FILES:]]

    def _release_idle_files(self) -> None:
        active_since = monotonic() - _ACTIVE_SECONDS
        for name in list(self._files)[:-_MIN_FILES]:
            if self._files[name].changed_at >= active_since:
                return
            del self._files[name]

    def _is_back(self, departure: _Departure) -> bool:
        """The next file may get the inode of one that was moved to another disk, but begins smaller."""
        same = (file for file in self._files.values() if file.inode == departure.inode)
        return any(file.signature.size >= departure.state.size for file in same)

    def _states_of_empty(self, names: Iterable[str]) -> dict[str, Signature]:
        """A writer that buffers may fill its file only when it closes it, just before the move."""
        files = {}
        for name in names:
            with suppress(OSError):
                files[name] = Signature.of((self._folder / name).lstat())
        return files

    def _note_stray_wal(self, name: str, file: _GameFile) -> None:
        if file.main is not None and (wal := self._hold_wal(name, file.inode) or file.wal) is not None:
            self._attempts.stray_wals.renamed(file.main, wal, file.signature)

    def _follow(self, name: str, signature: Signature) -> None:
        path = self._folder / name
        found = path.lstat()
        if stat.S_ISREG(found.st_mode) and not self._is_delivered(name):
            inode = Signature.of(found).inode
            before = self._files.get(name)
            known = before if before is not None and before.inode == inode else None
            main = self._hold(path, Held) if known is None else known.main
            wal = self._attempts.stray_wals.by_name.get(name) or self._hold_wal(name, inode)
            if known is not None and inode_at(path) != inode:
                wal = wal or known.wal  # It has left just now, perhaps while it was open.
            if main is None or main.inode == inode:  # Otherwise the name was reused just now.
                put_newest(self._files, name, _GameFile(inode, signature, main, wal), self._max_files)

    def _hold_wal(self, name: str, inode: int) -> HeldWal | None:
        """Hold the WAL of a name, unless it may belong to another database than `inode`.

        A worker may rename its database and begin the next between any two of our calls. The next one exists
        before its WAL does, so the name is checked after the WAL is held.
        """
        wal = self._hold(self._folder / f"{name}-wal", HeldWal)
        return wal if inode_at(self._folder / name) in (inode, None) else None

    def _hold[H: Held](self, path: Path, kind: type[H]) -> H | None:
        with suppress(OSError, ArtifactRefused, AttributeError):  # Only Linux has `O_PATH`.
            held = kind(self._folder, path)
            return held if held.is_usable else None
        return None

    def _is_delivered(self, name: str) -> bool:
        return self._attempts.deliveries.knows(self._attempts.scanner.top / name)

    def _fate(self, name: str, file: _GameFile, changed: list[str]) -> _Fate:
        if inode_at(f"{self._folder}/{name}") == file.inode:  # Each scan asks this of each file.
            return _Fate.STAYS
        if self._is_delivered(name):
            return _Fate.CONTINUED  # Its author publishes it.
        if any(inode_at(self._folder / other) == file.inode for other in changed):
            return _Fate.CONTINUED  # See `renamed_games.py`.
        location = None if file.main is None else file.main.location()
        if location is not None:
            return _Fate.STAYS if self._is_shared(location) else _Fate.LEFT
        with suppress(OSError):
            if file.main is not None and (self._folder / name).stat().st_size >= file.state().size:
                return _Fate.CONTINUED  # Its writer saves by renaming a new file over it.
        return _Fate.LEFT

    def _is_shared(self, path: Path) -> bool:
        top = self._attempts.scanner.top
        if not path.is_relative_to(top):
            return False
        name = str(path.relative_to(top))
        is_selected = self._selection.matches(name) and not self._selection.ignores_any(name)
        return is_selected and not check_artifact_name(name)

    def _departure(self, name: str, file: _GameFile) -> _Departure:
        departure = _Departure(name, file.state(), file.done, file.inode)
        if file.main is None or not file.main.is_usable:
            return departure._replace(obstacle="this disk or system cannot follow a file", is_followed=False)
        location = file.main.location()
        departure = departure._replace(location=location)
        if file.wal is None:
            file.wal = self._hold_wal(name, file.inode)  # It may have come after the last scan.
            departure = departure._replace(state=file.state())
        if file.wal is not None and _has_lost_wal(file.main, file.wal):
            return departure._replace(obstacle="it was separated from its -wal file")
        return departure._replace(readable_at=location or file.main.path)

    async def publish(self) -> None:
        """Publish the files that the last scan has missed, and let them go."""
        for name, file in self._files.items():
            file.version = self._listed(name)
        self._unpublished = self._unresolved()
        while self._departures:
            failed = await self._publish(*self._departures.pop(0))
            if failed is not None:
                put_newest(self._unpublished, failed, trio.current_time(), _MAX_WARNINGS)
                if failed.is_followed or failed.name not in self._found:
                    log.warning("%s", self._problem(failed).text)
        if self._leaving:
            await self._attempts.workers.call(self._leaving.clear)

    async def _publish(self, departure: _Departure, file: _GameFile) -> _Departure | None:
        """Return the departure with its obstacle, if there is one."""
        is_published = self._is_published(departure)
        if (is_published and departure.is_followed) or self._is_offloaded(departure):
            return None
        while departure.readable_at is not None:
            obstacle = await self._attempts.publish_departed(departure.name, departure.readable_at)
            if not obstacle:
                return None
            # It may have been moved again since the scan, or compressed and deleted.
            current = await self._attempts.workers.call(partial(self._departure, departure.name, file))
            if current.location == departure.location:
                return departure._replace(obstacle=obstacle)
            departure = current
        version = file.version or self._listed(departure.name)
        return departure._replace(version=version, is_in_doubt=is_published)

    def _unresolved(self) -> dict[_Departure, float]:
        return {gone: at for gone, at in self._unpublished.items() if not self._is_continued(gone, at)}

    def _is_continued(self, gone: _Departure, at: float) -> bool:
        """A writer may save by renaming a new file over the last. Without a hold, only content shows it."""
        seen, later = self._attempts.settling.seen.get(gone.name), self._listed(gone.name)
        if gone.is_followed or gone.version is None or later is None or seen is None or seen.done_at < at:
            return False
        return seen.content is not None and descent(gone.version, later) is Descent.CONTINUES

    def _is_published(self, departure: _Departure) -> bool:
        """Return whether the file's last known state needs no attempt."""
        attempts, state = self._attempts, departure.state
        # If the name has another file now, the last attempt may have read that one.
        seen = None if departure.name in self._found else attempts.settling.seen.get(departure.name)
        published = seen.done if seen is not None and seen.content is not None else None
        return not state.size or any(map(state.same_file, filter(None, (published, departure.done))))

    def _is_offloaded(self, departure: _Departure) -> bool:
        """Return whether `offload` has removed the file, which publishes it first."""
        record = self._listed(departure.name)
        return (
            record is not None
            and record.attrs.has_offloaded_games
            and record.attrs.modified_ns >= departure.state.mtime
        )

    def close(self) -> None:
        """Release all files."""
        self._attempts.stray_wals.close()
        self._files, self._leaving, self._departures, self._found = {}, [], [], {}

    def stranded(self) -> list[Path]:
        """Return the moved files whose last games would be lost with this machine."""
        left = (gone for gone in self._unresolved() if gone.location or not gone.is_followed)
        return [gone.location or self._folder / gone.name for gone in left if not gone.is_in_doubt]

    def in_doubt(self) -> list[Path]:
        """Return the files that may have got more games between the last scan and their departure."""
        return [self._folder / gone.name for gone in self._unresolved() if gone.is_in_doubt]

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each file that left with changes which could not be published."""
        for departure, at in self._unresolved().items():
            if departure.location or not departure.is_followed or trio.current_time() < at + _WARNING_SECONDS:
                yield self._problem(departure)

    def _problem(self, departure: _Departure) -> Problem:
        if not departure.is_followed:
            advice = "; next time, use `ringgossip offload`" if can_find_writers() else ""
            return problem(
                "games_in_doubt" if departure.is_in_doubt else "not_published",
                f"{self._folder / departure.name} is gone, perhaps with unsent games: {departure.obstacle}",
                f"put it back, or restart the peer to give it up{advice}",
            )
        how = "was removed" if departure.location is None else f"was moved to {departure.location}"
        return problem(
            "not_published",
            f"{self._folder / departure.name} {how} before its last changes were published: "
            f"{departure.obstacle}",
            "put it back if you still have it; next time, close it and remove it with `ringgossip offload`",
        )


def _max_files() -> int:
    allowed, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if allowed == resource.RLIM_INFINITY:
        return _MAX_FILES
    return max(_MIN_FILES, min(_MAX_FILES, allowed // _DESCRIPTORS_PER_FILE))


def _has_lost_wal(main: Held, wal: Held) -> bool:
    """Return whether the WAL may have commits that cannot be read with the main file."""
    if not wal.state().size:
        return False
    if wal.location() is not None:
        return wal.location() != Path(f"{main.location()}-wal")
    return wal.state().mtime > main.state().mtime  # SQLite checkpoints before it deletes a WAL.
