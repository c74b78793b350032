"""Notice when a file of games leaves its shared folder, and keep it readable until it is published.

The files that changed in the last hour, and their WALs, are held by `O_PATH` descriptors (open(2)). Closing
one drops no POSIX lock of this process, and `/proc` leads from it to the file, wherever that is now. Files on
NFS are not held: it would keep a deleted one under a hidden name, and its folder could not be removed. Nor
are those beyond our share of descriptors. For a file that is not held, scans report only whether its inode
is still in the folder, and `departures.py` judges the rest.
"""

import stat
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache
from heapq import nlargest
from itertools import islice, takewhile
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base import clock
from ringgossip._base.signature import Signature
from ringgossip.content.names import check_artifact_name
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.games.leaving.open_handles import Held, has_spare_descriptors, inode_at
from ringgossip.games.leaving.stray_wals import HeldWal, StrayWals

_MIN_FILES: Final = 64  # The files that changed last are held, however long ago that was.
_ACTIVE_SECONDS: Final = 3600.0  # Further ones are followed for this long after a change.


@dataclass(slots=True)
class GameFile:
    """A file of games, as of the last scan that found it."""

    inode: int
    signature: Signature
    main: Held | None = None
    wal: HeldWal | None = None
    wal_size: int = 0
    is_active: bool = False  # It has changed in the last hour.
    changed_at: float = 0.0
    found_at: float = 0.0  # when a scan first found this inode under this name
    # Why a write just before its removal might have no event; empty if it would have one.
    blind_spot: str = ""
    event_gaps: int | None = None  # `FolderEvents.gaps` at that scan, if it is active
    done: Signature | None = None  # `Seen.done`, from an attempt that still found the file
    version: Record | None = None  # of its name, from before that scan

    def state(self) -> Signature:
        """Return the signature that a scan would find now."""
        if self.main is None:
            return self.signature
        return self.main.state() if self.wal is None else self.main.state().with_wal(self.wal.state())

    def release(self) -> None:
        """Close its descriptors. Blocks while the space of a deleted file is freed."""
        self.main = None
        self.wal = None


class Fate(Enum):
    """Where a scan finds a file that it had found before."""

    STAYS = auto()  # It is in the folder, perhaps under a name that no scan has found yet.
    RENAMED = auto()  # Another name in the folder carries its games on: see `renamed_games.py`.
    DELIVERED = auto()  # A delivery has taken its place, whose author publishes it.
    LEFT = auto()


class Change(NamedTuple):
    """A file that has left, or that has changed while it was not held."""

    name: str
    file: GameFile
    fate: Fate
    state: Signature  # at the scan; for a file that was not held, at the one before
    moved_to: Path | None = None


@dataclass(slots=True)
class Findings:
    """What has happened since the last `take`."""

    changes: list[Change] = field(default_factory=list)
    followed: dict[str, GameFile] = field(default_factory=dict)  # the files that are new or have changed
    released: list[str] = field(default_factory=list)  # the names that are no longer followed


class FollowedFiles:
    """The files of one `share:` entry of games. `scanned` blocks, and runs in the thread that scans."""

    def __init__(self, attempts: Attempts) -> None:
        self._attempts = attempts
        self._folder = attempts.share.folder
        self._selection = selection_of(attempts.share)
        self.found: dict[str, Signature] = {}  # all files
        self.files: dict[str, GameFile] = {}  # the active ones; the one that changed last is last
        self._held: dict[str, None] = {}  # those of them with descriptors, in the same order
        self._findings = Findings()
        self._is_first_scan = True
        self.stray_wals = StrayWals()
        attempts.stray_wals = lambda: self.stray_wals.by_name

    def take(self) -> Findings:
        """Return the findings of the scans since the last call."""
        findings, self._findings = self._findings, Findings()
        return findings

    def restore(self, states: Mapping[str, Signature], blind_spot: str) -> None:
        """Expect the files that were being written when the last run ended. Call this before any scan."""
        for name, state in states.items():
            self.files[name] = GameFile(state.inode, state, blind_spot=blind_spot, done=state)

    def scanned(
        self, found: dict[str, Signature], examined: Collection[str] | None, has_events: Callable[[str], bool]
    ) -> None:
        """Note the files that have left, and hold those that have changed.

        A partial scan passes the names that it has `examined`.
        """
        empty = self._attempts.scanner.odd.empty
        files = (
            self._states_of_empty(empty if examined is None else filter(empty.__contains__, examined)) | found
        )
        changed = {name: None for name in files if files[name] != self.found.get(name)}
        gone = [name for name in (self.found if examined is None else examined) if name not in files]
        names_by_inode = cache(lambda: {inode_at(f"{self._folder}/{name}"): name for name in changed})
        for name, file in self._files_to_check(examined, [*gone, *changed]).items():
            is_unchanged = name in files and name not in changed
            fate = Fate.STAYS if is_unchanged else self._fate(name, file, names_by_inode)
            self._judge(name, file, fate, changed)
            if fate is Fate.STAYS:
                continue
            if name not in changed or inode_at(f"{self._folder}/{name}") is None:
                gone.append(name)  # The listing may not show that yet, but no scan must judge it again.
        active = {name for name in changed if self._is_active(name, files[name])}
        self.found.update(files)
        for name in gone:
            self.found.pop(name, None)
        self.stray_wals.scanned(self._attempts.scanner.top, found)
        files.update(found)
        latest = nlargest(_MIN_FILES, changed, key=lambda name: files[name].mtime)
        names = {*active, *latest, *(name for name in changed if name in self.files)}
        for name in sorted(names, key=lambda name: (name in active, files[name].mtime, name)):
            with suppress(OSError):
                self._follow(name, files[name], is_active=name in active, has_events=has_events(name))
        self._forget_idle_files()
        self._is_first_scan = False

    def _is_active(self, name: str, signature: Signature) -> bool:
        """Return whether a changed file is being written. A first scan may find 200,000 finished ones."""
        is_only_touched = name in self.found and signature.same_file(self.found[name])
        if not (self._is_first_scan or is_only_touched):
            return True
        return signature.mtime / 1e9 > clock.wall_time() - _ACTIVE_SECONDS

    def _files_to_check(self, examined: Collection[str] | None, touched: list[str]) -> dict[str, GameFile]:
        """Return the files that may have left. A partial scan must not cost a call for each active one."""
        names: Iterable[str] = self.files
        if examined is not None and not self._is_first_scan:
            names = (*examined, *islice(reversed(self._held), _MIN_FILES))
        files = {name: self.files[name] for name in names if name in self.files}
        for name in touched:
            if name in self.found and name not in files:
                files[name] = self._idle_file(name)
        return files

    def _idle_file(self, name: str) -> GameFile:
        """Describe a file that is not followed. Without an event, no program is taken to have written it."""
        seen = self._attempts.settling.seen.get(name)
        signature = self.found[name]
        return GameFile(signature.inode, signature, done=None if seen is None else seen.done)

    def _judge(self, name: str, file: GameFile, fate: Fate, changed: Collection[str]) -> None:
        if fate is Fate.STAYS and (file.main is not None or name not in changed):
            seen = self._attempts.settling.seen.get(name)
            file.done = file.done if seen is None else seen.done
            return
        if file.main is None:
            self._findings.changes.append(Change(name, file, fate, file.signature))
        elif fate is Fate.LEFT:
            file.wal = file.wal or self._hold_wal(name, file.inode)  # It may have come after the last scan.
            self._findings.changes.append(Change(name, file, fate, file.state(), file.main.location()))
        elif (wal := self._hold_wal(name, file.inode) or file.wal) is not None:
            self.stray_wals.renamed(file.main, wal, file.signature)
        if fate is not Fate.STAYS:
            self._forget(name)

    def _forget(self, name: str) -> None:
        self._held.pop(name, None)
        if self.files.pop(name, None) is not None:
            self._findings.released.append(name)

    def _forget_idle_files(self) -> None:
        active_since = clock.monotonic() - _ACTIVE_SECONDS
        for name in list(takewhile(lambda name: self.files[name].changed_at < active_since, self.files)):
            file = self.files[name]
            if len(self.files) > _MIN_FILES:
                self._forget(name)
            elif file.is_active:
                file.is_active = False
                self._findings.followed[name] = file

    def _states_of_empty(self, names: Iterable[str]) -> dict[str, Signature]:
        """A writer that buffers may fill its file only when it closes it, just before the move."""
        files = {}
        for name in names:
            with suppress(OSError):
                files[name] = Signature.of((self._folder / name).lstat())
        return files

    # --- holding ----------------------------------------------------------------------------------

    def _follow(self, name: str, signature: Signature, *, is_active: bool, has_events: bool) -> None:
        path = self._folder / name
        found = path.lstat()
        if not stat.S_ISREG(found.st_mode) or self._is_delivered(name):
            return
        inode, now = Signature.of(found).inode, clock.monotonic()
        before = self.files.get(name)
        if before is not None and before.main is not None and before.inode != inode:
            del self.found[name]  # It has left just now, which the next scan must notice.
            return
        known = GameFile(inode, signature, found_at=now)
        if before is not None and before.inode == inode:
            known = before
        if known.main is None:
            self._make_room()
        main = known.main or self._hold(path, Held)
        if main is not None and main.inode != inode:
            return  # The name was reused just now.
        file = GameFile(inode, signature, main, is_active=is_active, changed_at=now, found_at=known.found_at)
        if main is None:
            file.blind_spot = "this disk or system cannot follow a file"
        else:
            file.wal = self.stray_wals.by_name.get(name) or self._hold_wal(name, inode)
            file.blind_spot = "" if has_events else "the peer has too few descriptors to follow so many files"
        if inode_at(path) != inode:
            file.wal = file.wal or known.wal  # It has left just now, perhaps while it was open.
        file.wal_size = 0 if file.wal is None else file.wal.state().size
        self._put(name, file)

    def _put(self, name: str, file: GameFile) -> None:
        self.files.pop(name, None)
        self.files[name] = file
        self._held.pop(name, None)
        if file.main is not None:
            self._held[name] = None
        self._findings.followed[name] = file

    def _make_room(self) -> None:
        """Close the files that changed longest ago, until another can be held."""
        while len(self._held) >= _MIN_FILES and not has_spare_descriptors():
            name = next(iter(self._held))
            del self._held[name]
            self.files[name].release()
            self._findings.followed[name] = self.files[name]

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

    # --- where a file is now ----------------------------------------------------------------------

    def _is_delivered(self, name: str) -> bool:
        return self._attempts.deliveries.knows(self._attempts.scanner.top / name)

    def _fate(self, name: str, file: GameFile, changed_names: Callable[[], dict[int | None, str]]) -> Fate:
        present = inode_at(f"{self._folder}/{name}")  # Each scan asks this of many files.
        if present == file.inode:
            return Fate.STAYS
        if self._is_delivered(name):
            return Fate.DELIVERED
        if changed_names().get(file.inode, name) != name:  # It had its own name until a moment ago.
            return Fate.RENAMED
        location = None if file.main is None else file.main.location()
        new_name = "" if location is None else self._name_of(location)
        if not new_name:
            return Fate.LEFT
        return Fate.STAYS if present is None and new_name not in self.found else Fate.RENAMED

    def _name_of(self, path: Path) -> str:
        """Return the name under which this entry shares a path; empty if it does not."""
        top = self._attempts.scanner.top
        if not path.is_relative_to(top):
            return ""
        name = str(path.relative_to(top))
        is_selected = self._selection.matches(name) and not self._selection.ignores_any(name)
        return name if is_selected and not check_artifact_name(name) else ""

    def close(self) -> None:
        """Release all files."""
        self.stray_wals.close()
        self.found, self.files, self._held, self._findings = {}, {}, {}, Findings()
        self._is_first_scan = True
