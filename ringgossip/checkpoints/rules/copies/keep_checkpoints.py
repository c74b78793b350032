"""The window of `keep:` for models, which keeps or excludes each checkpoint as a whole.

A worker with `newest: 2` must get two checkpoints, and not two files of the last one. So each checkpoint
(`content/counted.py`) enters a `Window` as one entry: its largest file, with the bytes of all its files.
A change costs a few binary searches, plus the files of a checkpoint that crosses the limit.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from ringgossip.config.settings import Keep
from ringgossip.content.counted import Checkpoint, checkpoint_of, folders_of, has_weights, may_be_companion
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.protocol.replicas.removal.keep_window import Dated, Window

_MAX_COMPANIONS: Final = 64  # A folder with more such files is a collection, whose files count singly.

_GroupId = tuple[Checkpoint, int]  # with the number of later versions of its files that are here too


@dataclass(slots=True, eq=False)
class _Group:
    """The files of one checkpoint."""

    id: _GroupId
    files: list[Dated] = field(default_factory=list)  # in the order of `_rank`
    size: int = 0
    # The sizes of the files that went while it was beyond the limits, and their sum. They still count, or the
    # small files would fit once the weights are evicted, and stay as a part of a checkpoint.
    removed: dict[ArtifactKey, int] = field(default_factory=dict)
    removed_bytes: int = 0
    is_beyond: bool = False


def _rank(version: Dated) -> tuple[bool, int, Dated]:
    """Return the sort key that puts last the file which dates a checkpoint. A companion may be much older."""
    return has_weights(version.record), version.size, version


class CheckpointWindow:
    """Has the methods of `Window`, and like them takes and returns single versions."""

    def __init__(self, rules: Sequence[Keep], time: int) -> None:
        self._window = Window(rules, time)
        self._by_key: dict[ArtifactKey, Sequence[Dated]] = {}
        self._groups: dict[_GroupId, _Group] = {}
        self._group_of: dict[Record, _Group] = {}
        self._weights: dict[str, list[Dated]] = {}  # by folder: those in or below it, the newest last
        self._companions: dict[str, dict[Record, Dated]] = {}  # by folder
        self._hosts: dict[str, _GroupId] = {}  # by folder: the checkpoint that its companions have joined
        self._changed: dict[_Group, None] = {}
        self._joined: list[Dated] = []
        self.beyond: dict[Record, Dated] = {}

    def put(self, key: ArtifactKey, versions: Sequence[Dated]) -> list[Record]:
        """Replace the versions of an artifact. Return all that have crossed the limit, either way."""
        for version in self._by_key.pop(key, ()):
            self._remove(key, version)
        if versions:
            self._by_key[key] = versions
        earlier = Counter[Checkpoint]()
        for version in sorted(versions, key=lambda version: -version.record.sequence):
            checkpoint = checkpoint_of(version.record)
            self._add(version, (checkpoint, earlier[checkpoint]), is_newest=not earlier)
            earlier[checkpoint] += 1
        for folder in folders_of(key.name):
            self._move_companions(folder)
        return self._follow(self._update_entries())

    def advance(self, time: int) -> list[Record]:
        """Let the versions age until `time`; return those that have crossed the limit."""
        return self._follow(self._window.advance(time))

    def excludes(self, version: Dated) -> bool:
        """Return whether a version's checkpoint is beyond the limits. It need not have been `put` here."""
        group = self._group_of.get(version.record)
        return self._window.excludes(version) if group is None else group.is_beyond

    def reason(self, record: Record) -> str:
        """Return why a version is `beyond`, for people."""
        return self._window.reason(self._group_of[record].files[-1].record)

    # --- files and their groups -------------------------------------------------------------------

    def _add(self, version: Dated, group_id: _GroupId, *, is_newest: bool) -> None:
        record = version.record
        folders = folders_of(record.name)
        if version.counts and has_weights(record):
            for folder in folders:
                insort(self._weights.setdefault(folder, []), version)
        elif version.counts and is_newest and may_be_companion(record):
            self._companions.setdefault(folders[-1], {})[record] = version
            group_id = self._hosts.get(folders[-1], group_id)
        self._join(version, group_id)

    def _remove(self, key: ArtifactKey, version: Dated) -> None:
        folders = folders_of(key.name)
        if version.counts and has_weights(version.record):
            for folder in folders:
                weights = self._weights[folder]
                del weights[bisect_left(weights, version)]
                if not weights:
                    del self._weights[folder]
        companions = self._companions.get(folders[-1], {})
        if companions.pop(version.record, None) and not companions:
            del self._companions[folders[-1]]
        group = self._group_of[version.record]
        if self.beyond.pop(version.record, None) and not may_be_companion(version.record):
            group.removed_bytes += version.size - group.removed.get(key, 0)
            group.removed[key] = version.size
        self._leave(version)

    def _move_companions(self, folder: str) -> None:
        """Let a folder's companions join its newest weights, or count by themselves without any."""
        companions = self._companions.get(folder, {})
        host = None
        if folder in self._weights and 0 < len(companions) <= _MAX_COMPANIONS:
            host = self._group_of[self._weights[folder][-1].record].id
        if host == self._hosts.pop(folder, None):
            companions = {}
        if host is not None:
            self._hosts[folder] = host
        for version in companions.values():
            self._leave(version)
            self._join(version, host or (checkpoint_of(version.record), 0))

    def _join(self, version: Dated, group_id: _GroupId) -> None:
        group = self._groups.setdefault(group_id, _Group(group_id))
        insort(group.files, version, key=_rank)
        group.size += version.size
        group.removed_bytes -= group.removed.pop(version.record.key, 0)
        self._group_of[version.record] = group
        self._changed[group] = None
        self._joined.append(version)

    def _leave(self, version: Dated) -> None:
        group = self._group_of.pop(version.record)
        del group.files[bisect_left(group.files, _rank(version), key=_rank)]
        group.size -= version.size
        self._changed[group] = None

    # --- groups and the window --------------------------------------------------------------------

    def _update_entries(self) -> list[Record]:
        """Pass the changed groups to the window; return a file of each group that may have crossed."""
        groups = list(self._changed)
        self._changed = {}
        entries: dict[Hashable, list[Dated]] = {}
        for group in groups:
            if not group.files:
                del self._groups[group.id]
                entries[group.id] = []
                continue
            entries[group.id] = [replace(group.files[-1], size=group.size + group.removed_bytes)]
        crossed = self._window.put_all(entries)
        return crossed + [group.files[-1].record for group in groups if group.files]

    def _follow(self, entries: list[Record]) -> list[Record]:
        """Bring `beyond` into line with these entries of the window; return the files that have crossed."""
        files = self._joined
        self._joined = []
        for record in entries:
            group = self._group_of[record]
            is_beyond = record in self._window.beyond
            if is_beyond != group.is_beyond:
                group.is_beyond = is_beyond
                files += group.files
        crossed = []
        for version in files:
            is_beyond = self._group_of[version.record].is_beyond
            if is_beyond == (version.record in self.beyond):
                continue
            crossed.append(version.record)
            if is_beyond:
                self.beyond[version.record] = version
            else:
                del self.beyond[version.record]
        return crossed
