"""Publish the last games of a file that is moved out of its shared folder, or deleted, between two versions.

A file that was held (`followed_files.py`) is published once more, before any new file of its name, and is
then closed. So a deleted file keeps its space only until its last snapshot. Whatever cannot be published goes
on the list of `unsent_games.py`, for which a drain fails:

| a file that has left | is listed |
|---|---|
| was held | if that last attempt fails |
| was not held | if a scan or an event has shown a write that was not published |
| the same, and a write would have had no event | as *in doubt*, if it had changed in the last hour |
| was being written when the peer crashed, and is gone at its start | as in doubt |
"""

import os
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from ringgossip._base import clock
from ringgossip._base.log import log
from ringgossip._base.signature import Signature
from ringgossip.content.descent import Descent, descent
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, unpack_record
from ringgossip.errors import ArtifactRefused, PeerGone, StoreError
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.folders.sharing.folder_events import FolderEvents
from ringgossip.folders.sharing.open_handles import inode_at
from ringgossip.folders.sharing.stray_wals import can_be_read_with, has_lost_wal
from ringgossip.games.leaving.followed_files import Change, Fate, FollowedFiles, GameFile
from ringgossip.games.leaving.last_writes import LastWrites
from ringgossip.games.leaving.unsent_games import UnsentGames, warning_of
from ringgossip.runtime.engine import Engine
from ringgossip.storage.index.unsent_rows import UnsentFile
from ringgossip.storage.published.reading import Reading

_TASKS: Final = 4  # They leave threads for the files that are still in the folder.
_TRIES: Final = 3  # A deleted file must free its space soon, also on a disk that is too full for a snapshot.
_RETRY_SECONDS: Final = 2.0
# A program may rename new files over one name faster than we publish them. Each would keep its space.
_MAX_WAITING: Final = 3  # files of one name
_BRIEF_SECONDS: Final = 5.0  # A file that has existed for less than this may be skipped in silence.
_REVIEW_SECONDS: Final = 2.0
_FLUSH_POLL: Final = 0.05

_INTERRUPTED: Final = "the peer had no time to publish it"
_NOT_HELD: Final = "the peer did not have it open: it was brief, idle for an hour, or beyond `ulimit -Hn`"
_NOT_RUNNING: Final = "the peer was not running"


class _Departure(NamedTuple):
    file: GameFile
    entry: UnsentFile  # on the list, until the file is published


class _Whereabouts(NamedTuple):
    """How to read a held file now."""

    moved_to: Path | None  # None if it was deleted
    reading: Reading | None = None
    obstacle: str = ""  # if it cannot be read safely
    wal: Path | None = None  # if that has stayed behind


class Departures:
    """Follows the files of one `share:` entry of games out of their folder."""

    def __init__(self, attempts: Attempts, engine: Engine, unsent: UnsentGames) -> None:
        self.files = FollowedFiles(attempts)
        self._attempts = attempts
        self._engine = engine
        self._unsent = unsent
        self._settling = attempts.settling
        self._listed = attempts.records.listed
        self._folder = attempts.share.folder.absolute()
        self._writes = LastWrites(lambda name: name in self.files.found)
        self._events: FolderEvents | None = None
        self._active: dict[str, int] = {}  # the inodes of our rows in `active_games`
        self._waiting: dict[str, deque[_Departure]] = {}  # by name; the first may be being published
        self._ready: deque[str] = deque()  # those of these names that no task has taken
        self._free_tasks = _TASKS
        self._review_at = 0.0

    def listen_to(self, events: FolderEvents) -> None:
        """Use the events of a folder that reports all writes."""
        self._events = events
        events.mask_listeners.append(self._writes.on_event)

    async def restore(self) -> None:
        """Expect the files that programs were writing when the last run ended without a stop."""
        with suppress(StoreError):
            read = partial(self._engine.store.unsent_rows.active_below, self._folder)
            states = await self._engine.pools.index.call(read)
            selects = self._attempts.scanner.selection.selects
            states = {name: state for name, state in states.items() if selects(name)}
            self.files.restore(states, _NOT_RUNNING)
            self._active = {name: state.inode for name, state in states.items()}

    # --- judging a scan ---------------------------------------------------------------------------

    def begin_scan(self) -> None:
        """Note that a scan begins."""
        self._writes.begin_scan()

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
            self._judge_unheld(change)
            return False
        if self._is_published(change) or self._is_offloaded(change):
            return False
        waiting = self._waiting.get(change.name, ())
        if len(waiting) >= _MAX_WAITING:
            if clock.monotonic() >= change.file.found_at + _BRIEF_SECONDS:
                self._give_up(self._entry(change, "files of its name were replaced too quickly"))
            return False
        entry = self._entry(change, _INTERRUPTED)
        self._unsent.being_sent.add(entry.key)
        self._unsent.add(entry)
        if not waiting:
            self._ready.append(change.name)
        self._waiting.setdefault(change.name, deque()).append(_Departure(change.file, entry))
        self._settling.departing.add(change.name)
        return True

    def _judge_unheld(self, change: Change) -> None:
        name, file, fate = change.name, change.file, change.fate
        removal = self._writes.removal_of(name)
        # A new file often gets the inode of the one that was deleted just before.
        has_shrunk = name in self.files.found and self.files.found[name].size < change.state.size
        is_other_file = removal.was_deleted or (file.blind_spot == _NOT_RUNNING and has_shrunk)
        if fate is Fate.DELIVERED or not (fate is Fate.LEFT or is_other_file):
            return
        if self._is_offloaded(change) or (name in self._settling.refused and self._listed(name) is None):
            return
        has_missed_events = self._events is not None and file.event_gaps not in (None, self._events.gaps)
        blind_spot = file.blind_spot or ("the kernel has dropped events" if has_missed_events else "")
        if removal.was_written or not self._is_published(change):
            self._give_up(self._entry(change, file.blind_spot or _NOT_HELD))
        elif blind_spot:
            self._give_up(msgspec.structs.replace(self._entry(change, blind_spot), is_in_doubt=True))

    def _entry(self, change: Change, obstacle: str) -> UnsentFile:
        version = self._listed(change.name) if self._is_listed_its_own(change) else change.file.version
        return UnsentFile(
            os.fsencode(self._folder / change.name),
            change.state._replace(inode=change.file.inode).pack(),
            obstacle,
            moved_to=os.fsencode(change.moved_to or ""),
            version=b"" if version is None else version.packed,
        )

    def _is_listed_its_own(self, change: Change) -> bool:
        """Without a hold, an attempt may have published the next file of this name already."""
        if change.file.main is not None or change.name not in self.files.found:
            return True
        seen, listed = self._settling.seen.get(change.name), self._listed(change.name)
        if seen is None or listed is None or seen.done != change.file.done:
            return False
        return seen.content == Target.of(listed.kind, listed.name, listed.root.hex())

    def _give_up(self, entry: UnsentFile) -> None:
        self._unsent.add(entry)
        name = os.path.relpath(os.fsdecode(entry.path), self._folder)
        if not (entry.is_in_doubt and name in self.files.found):  # The next version may well continue it.
            log.warning("%s", warning_of([entry]).text)

    def _is_published(self, change: Change) -> bool:
        """Return whether the file's last known state needs no attempt."""
        # If the name has another file now, the last attempt may have read that one.
        seen = None if change.name in self.files.found else self._settling.seen.get(change.name)
        published = seen.done if seen is not None and seen.content is not None else None
        states = filter(None, (published, change.file.done))
        return not change.state.size or any(map(change.state.same_file, states))

    def _is_offloaded(self, change: Change) -> bool:
        """Return whether `offload` has removed the file, which publishes it first.

        The name's record shows that also after a restart, but only until the next file is published. A
        script may offload that one too before our next scan.
        """
        record = self._listed(change.name)
        if record is None or not record.attrs.has_offloaded_games:
            return False
        offloaded_mtime = self._engine.offloaded_files.get((record.key, change.file.inode))
        if offloaded_mtime is not None and offloaded_mtime >= change.state.mtime:
            return True
        is_without_file = self._engine.core.query.is_detached(record.key)
        return is_without_file and record.attrs.modified_ns >= change.state.mtime

    def _note_followed(self, followed: dict[str, GameFile], released: Collection[str]) -> None:
        """Tell the attempts which files they may read, and store which are being written."""
        inodes = self._attempts.held_inodes
        states: dict[str, Signature | None] = {name: None for name in released if name in self._active}
        for name in released:
            inodes.pop(name, None)
            self._active.pop(name, None)
        for name, file in followed.items():
            file.version = self._listed(name)
            file.event_gaps = self._events.gaps if self._events is not None and file.is_active else None
            inodes.pop(name, None)
            if file.main is not None:
                inodes[name] = file.inode
            if file.is_active and self._active.get(name) != file.inode:
                self._active[name] = file.inode
                states[name] = file.signature._replace(inode=file.inode)
            elif not file.is_active and self._active.pop(name, None) is not None:
                states[name] = None
        self._store_active(states)

    def _store_active(self, states: dict[str, Signature | None]) -> None:
        if states:
            write = partial(self._engine.store.unsent_rows.change_active, self._folder, states)
            self._engine.pools.index.submit(write, lambda _: None, lambda _: None)

    def note_stop(self) -> None:
        """Let the next start take the published files for finished, unless a program has them open.

        The user has stopped the peer on purpose, and may well clean up before starting it again.
        """
        finished = [name for name in self._active if self._is_finished(name)]
        for name in finished:
            del self._active[name]
        self._store_active(dict.fromkeys(finished))

    def _is_finished(self, name: str) -> bool:
        seen, file = self._settling.seen.get(name), self.files.files.get(name)
        if seen is None or file is None:
            return True  # It is empty.
        is_open = (file.wal is not None and file.wal_size > 0) or seen.is_in_doubt
        return not is_open and (seen.done == seen.signature or self._settling.is_flushed(name))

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

    async def _attempt(self, name: str, file: GameFile) -> tuple[str, _Whereabouts]:
        """Return why a file's games are not published, if they are not, and where it is."""
        locate = partial(self._attempts.workers.call, partial(_whereabouts, file))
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
        back = [entry for name, entry, added_at in listed if self._is_back(name, entry, added_at)]
        if back:
            self._unsent.remove(await self._attempts.workers.call(partial(_with_their_wals, back)))

    def _is_back(self, name: str, entry: UnsentFile, added_at: float) -> bool:
        """Return whether a file was put back or renamed, or its writer has renamed a longer one over it."""
        core = self._engine.core
        later = core.query.record(ArtifactKey(self._attempts.share.kind, core.name, name))
        if later is None:
            return False
        if later.attrs.renamed:
            return bool(entry.version) and later.sequence > unpack_record(entry.version).sequence
        seen = self._settling.seen.get(name)
        if seen is None or seen.content is None or seen.done_at < added_at:
            return False
        if not entry.version:
            is_same_file = self._attempts.held_inodes.get(name) == Signature.unpack(entry.state).inode
            return is_same_file and bool(entry.moved_to)
        version = unpack_record(entry.version)
        has_the_writes = entry.is_in_doubt or later.root != version.root
        return has_the_writes and descent(version, later) is Descent.CONTINUES


def _whereabouts(file: GameFile) -> _Whereabouts:
    """Blocks."""
    main, wal = file.main, file.wal
    if main is None or not main.is_usable:
        return _Whereabouts(None, obstacle="this disk or system cannot follow a file")
    moved_to = main.location()
    reading = Reading(moved_to=str(moved_to or main.path))
    if wal is None or not has_lost_wal(main, wal):
        return _Whereabouts(moved_to, reading)
    if can_be_read_with(main, wal, file.signature):
        return _Whereabouts(moved_to, reading._replace(stray_wal=str(wal.path)), wal=wal.location())
    return _Whereabouts(moved_to, obstacle="it was separated from its -wal file", wal=wal.location())


def _with_their_wals(entries: list[UnsentFile]) -> list[UnsentFile]:
    """Leave out the databases whose WALs are still elsewhere, with their last games. Blocks."""
    return [
        entry
        for entry in entries
        if entry.wal in (b"", entry.path + b"-wal") or inode_at(os.fsdecode(entry.wal)) is None
    ]


def _release(files: list[GameFile]) -> None:
    for file in files:
        file.release()
