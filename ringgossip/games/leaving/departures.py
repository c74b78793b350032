"""Publish the last games of a file that is moved out of its shared folder, or deleted, between two versions.

A file that was held (`followed_files.py`) is published once more, before any new file of its name, and is
then closed. So a deleted file keeps its space only until its last snapshot. Whatever cannot be published goes
on the list of `unsent_games.py`.

`unsent_writes.py` decides whether a file needs that, `whereabouts.py` finds it and its WAL, and
`active_files.py` covers the files that leave while the peer is down.
"""

import os
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec
import trio

from ringgossip._base import clock
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.errors import ArtifactRefused, PeerGone
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.folders.sharing.interfaces import Follower
from ringgossip.games.leaving.active_files import ActiveFiles
from ringgossip.games.leaving.followed_files import Change, FollowedFiles, GameFile
from ringgossip.games.leaving.last_writes import LastWrites
from ringgossip.games.leaving.renamed_games import RenamedGames
from ringgossip.games.leaving.unsent_games import UnsentGames, warning_of
from ringgossip.games.leaving.unsent_rows import UnsentFile
from ringgossip.games.leaving.unsent_writes import UnsentWrites
from ringgossip.games.leaving.whereabouts import Whereabouts, whereabouts, with_their_wals
from ringgossip.runtime.engine import Engine

_TASKS: Final = 4  # They leave threads for the files that are still in the folder.
_TRIES: Final = 3  # A deleted file must free its space soon, also on a disk that is too full for a snapshot.
_RETRY_SECONDS: Final = 2.0
# A program may rename new files over one name faster than we publish them. Each would keep its space.
_MAX_WAITING: Final = 3  # files of one name
_BRIEF_SECONDS: Final = 5.0  # A file that has existed for less than this may be skipped in silence.
_REVIEW_SECONDS: Final = 2.0
_FLUSH_POLL: Final = 0.05

_INTERRUPTED: Final = "the peer had no time to publish it"


class _Departure(NamedTuple):
    file: GameFile
    entry: UnsentFile  # on the list, until the file is published


class Departures(Follower):
    """Follows the files of one `share:` entry of games out of their folder. `renames` follows them inside."""

    def __init__(
        self, attempts: Attempts, engine: Engine, unsent: UnsentGames, renames: RenamedGames
    ) -> None:
        self.files = FollowedFiles(attempts)
        self._attempts = attempts
        self._unsent = unsent
        self._settling = attempts.settling
        self._listed = attempts.records.listed
        self._folder = attempts.share.folder.absolute()
        self._writes = LastWrites(lambda name: name in self.files.found)
        self._events: FolderEvents | None = None
        self.active = ActiveFiles(attempts, engine, self.files, unsent.rows)
        self._verdicts = UnsentWrites(attempts, engine, self.files)
        self._waiting: dict[str, deque[_Departure]] = {}  # by name; the first may be being published
        self._ready: deque[str] = deque()  # those of these names that no task has taken
        self._free_tasks = _TASKS
        self._review_at = 0.0
        self._renames = renames
        renames.add_entry(attempts.settling)
        attempts.shared_paths = renames.shared_paths

    async def restore(self) -> None:
        await self.active.restore()

    def listen_to(self, events: FolderEvents) -> None:
        self._events = events
        events.mask_listeners.append(self._writes.on_event)

    # --- judging a scan ---------------------------------------------------------------------------

    def begin_scan(self) -> None:
        self._writes.begin_scan()

    def to_examine(self) -> list[str]:
        return self.files.stray_wals.names

    def listed(
        self, found: dict[str, Signature], examined: Collection[str] | None, has_events: Callable[[str], bool]
    ) -> None:
        self.files.scanned(found, examined, has_events)

    async def before_settling(self, found: Mapping[str, Signature], gone: Collection[str]) -> None:
        await self._renames.scanned(self._settling, found, gone, self._attempts.workers)

    async def scanned(self, examined: Iterable[str], nursery: trio.Nursery) -> None:
        """Act on what a scan has found, before `Settling` does."""
        if self._events is not None:
            self._events.read()  # The scan may have missed a file whose events are still queued.
        findings = self.files.take()
        closing = [change.file for change in findings.changes if not self._judge(change)]
        self._writes.end_scan(examined)
        self._note_followed(findings.followed, findings.released)
        while self._ready and self._free_tasks:
            self._free_tasks -= 1
            nursery.start_soon(self._publish_waiting, self._ready.popleft())
        if held := [file for file in closing if file.main is not None]:
            await self._attempts.workers.call(partial(_release, held))
        if self._unsent and trio.current_time() >= self._review_at:
            await self._review()

    def _judge(self, change: Change) -> bool:
        """List a file that has left with unsent writes; return whether it is going to be published."""
        if change.file.main is None:
            event_gaps = None if self._events is None else self._events.gaps
            if entry := self._verdicts.of_unheld(change, self._writes.removal_of(change.name), event_gaps):
                self._give_up(entry)
            return False
        if self._verdicts.is_published(change) or self._verdicts.is_offloaded(change):
            return False
        waiting = self._waiting.get(change.name, ())
        if len(waiting) >= _MAX_WAITING:
            if clock.monotonic() >= change.file.found_at + _BRIEF_SECONDS:
                self._give_up(self._verdicts.entry(change, "files of its name were replaced too quickly"))
            return False
        entry = self._verdicts.entry(change, _INTERRUPTED)
        self._unsent.being_sent.add(entry.key)
        self._unsent.add(entry)
        if not waiting:
            self._ready.append(change.name)
        self._waiting.setdefault(change.name, deque()).append(_Departure(change.file, entry))
        self._settling.departing.add(change.name)
        return True

    def _give_up(self, entry: UnsentFile) -> None:
        self._unsent.add(entry)
        name = os.path.relpath(os.fsdecode(entry.path), self._folder)
        if not (entry.is_in_doubt and name in self.files.found):  # The next version may well continue it.
            log.warning("%s", warning_of([entry]).text)

    def _note_followed(self, followed: dict[str, GameFile], released: Collection[str]) -> None:
        """Tell the attempts which files they may read."""
        inodes = self._attempts.held_inodes
        for name in (*released, *followed):
            inodes.pop(name, None)
        for name, file in followed.items():
            file.version = self._listed(name)
            file.event_gaps = self._events.gaps if self._events is not None and file.is_active else None
            if file.main is not None:
                inodes[name] = file.inode
        self.active.note_followed(followed, released)

    # --- publishing -------------------------------------------------------------------------------

    async def _publish_waiting(self, name: str) -> None:
        """Publish the files of one name in order, and go on with further names."""
        while True:
            waiting = self._waiting[name]
            while waiting:
                await self._publish(name, waiting[0])
                waiting.popleft()
            del self._waiting[name]
            self._settling.departing.discard(name)
            if not self._ready:
                self._free_tasks += 1
                return
            name = self._ready.popleft()

    async def _publish(self, name: str, departure: _Departure) -> None:
        file, entry = departure
        try:
            obstacle, found = await self._attempt(name, file)
        except PeerGone:
            return  # It stays on the list.
        self._unsent.being_sent.discard(entry.key)
        if obstacle:
            moved_to, wal = os.fsencode(found.moved_to or ""), os.fsencode(found.wal or "")
            self._give_up(msgspec.structs.replace(entry, obstacle=obstacle, moved_to=moved_to, wal=wal))
        else:
            self._unsent.remove([entry])
        await self._attempts.workers.call(file.release)

    async def _attempt(self, name: str, file: GameFile) -> tuple[str, Whereabouts]:
        """Return why a file's games are not published, if they are not, and where it is."""
        locate = partial(self._attempts.workers.call, partial(whereabouts, file))
        found, tries = await locate(), 0
        while found.reading is not None:
            error = await self._attempts.publish_departed(name, found.reading)
            if error is None:
                return "", found
            before, found = found, await locate()
            if found != before:
                continue  # It was moved again since the scan, or compressed and deleted.
            obstacle = str(error).replace(found.reading.moved_to, "it") if found.reading else ""
            if isinstance(error, ArtifactRefused) and self._listed(name) is None and file.wal is None:
                log.info("%s has left, and was never published: %s", self._folder / name, obstacle)
                return "", found  # It was no file of games.
            if isinstance(error, ArtifactRefused) or (tries := tries + 1) == _TRIES:
                return obstacle, found
            await trio.sleep(_RETRY_SECONDS)
        return found.obstacle, found

    async def flush(self) -> None:
        """Wait until the files that have left by now are published or given up, and update the list."""
        keys = [departure.entry.key for waiting in self._waiting.values() for departure in waiting]
        while keys:
            if keys[-1] in self._unsent.being_sent:
                await trio.sleep(_FLUSH_POLL)
            else:
                keys.pop()
        await self._review()
        await self._renames.flush()

    def close(self) -> None:
        """Release all files. Those that still wait stay on the list."""
        for waiting in self._waiting.values():
            self._unsent.being_sent.difference_update(departure.entry.key for departure in waiting)
        self.files.close()
        self._attempts.held_inodes.clear()
        self._settling.departing.clear()
        self._waiting, self._ready, self._free_tasks = {}, deque(), _TASKS

    # --- files that come back ---------------------------------------------------------------------

    async def _review(self) -> None:
        """Take the files off the list whose games a later version has."""
        self._review_at = trio.current_time() + _REVIEW_SECONDS
        listed = self._unsent.below(self._folder)
        back = [entry for name, entry, added_at in listed if self._verdicts.is_back(name, entry, added_at)]
        if back:
            self._unsent.remove(await self._attempts.workers.call(partial(with_their_wals, back)))


def _release(files: list[GameFile]) -> None:
    for file in files:
        file.release()
