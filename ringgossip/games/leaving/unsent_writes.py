"""Decide whether a file that has left its folder has games that were not published, or may have.

Such a file goes on the list of `unsent_games.py`, for which a drain fails:

| a file that has left | is listed |
|---|---|
| was held | if that last attempt fails |
| was not held | if a scan or an event has shown a write that was not published |
| the same, and a write would have had no event | as *in doubt*, if it had changed in the last hour |
| was being written when the peer crashed, and is gone at its start | as in doubt |
"""

import os
from typing import Final

import msgspec

from ringgossip._base.signature import Signature
from ringgossip.content.descent import Descent, descent
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, unpack_record
from ringgossip.folders.sharing.attempts import Attempts
from ringgossip.games.leaving.active_files import NOT_RUNNING
from ringgossip.games.leaving.followed_files import Change, Fate, FollowedFiles
from ringgossip.games.leaving.last_writes import Removal
from ringgossip.games.leaving.unsent_rows import UnsentFile
from ringgossip.runtime.engine import Engine

_NOT_HELD: Final = "the peer did not have it open: it was brief, idle for an hour, or beyond `ulimit -Hn`"


class UnsentWrites:
    """Answers that for the files of one `share:` entry. It changes nothing, and does no I/O."""

    def __init__(self, attempts: Attempts, engine: Engine, files: FollowedFiles) -> None:
        self._attempts = attempts
        self._engine = engine
        self._settling = attempts.settling
        self._listed = attempts.records.listed
        self._folder = attempts.share.folder.absolute()
        self._files = files

    def is_published(self, change: Change) -> bool:
        """Return whether the file's last known state needs no attempt."""
        # If the name has another file now, the last attempt may have read that one.
        seen = None if change.name in self._files.found else self._settling.seen.get(change.name)
        published = seen.done if seen is not None and seen.content is not None else None
        states = filter(None, (published, change.file.done))
        return not change.state.size or any(map(change.state.same_file, states))

    def is_offloaded(self, change: Change) -> bool:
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

    def of_unheld(self, change: Change, removal: Removal, event_gaps: int | None) -> UnsentFile | None:
        """Return the list's entry for a file that was not held; None if it needs none.

        `event_gaps` is `FolderEvents.gaps`, or None if no events report the folder's writes.
        """
        name, file, fate = change.name, change.file, change.fate
        # A new file often gets the inode of the one that was deleted just before.
        has_shrunk = name in self._files.found and self._files.found[name].size < change.state.size
        is_other_file = removal.was_deleted or (file.blind_spot == NOT_RUNNING and has_shrunk)
        if fate is Fate.DELIVERED or not (fate is Fate.LEFT or is_other_file):
            return None
        if self.is_offloaded(change) or (name in self._settling.refused and self._listed(name) is None):
            return None
        has_missed_events = event_gaps is not None and file.event_gaps not in (None, event_gaps)
        blind_spot = file.blind_spot or ("the kernel has dropped events" if has_missed_events else "")
        if removal.was_written or not self.is_published(change):
            return self.entry(change, file.blind_spot or _NOT_HELD)
        if blind_spot:
            return msgspec.structs.replace(self.entry(change, blind_spot), is_in_doubt=True)
        return None

    def entry(self, change: Change, obstacle: str) -> UnsentFile:
        """Return the list's entry for a file, with the reason why it is not published."""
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
        if change.file.main is not None or change.name not in self._files.found:
            return True
        seen, listed = self._settling.seen.get(change.name), self._listed(change.name)
        if seen is None or listed is None or seen.done != change.file.done:
            return False
        return seen.content == Target.of(listed.kind, listed.name, listed.root.hex())

    def is_back(self, name: str, entry: UnsentFile, added_at: float) -> bool:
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
