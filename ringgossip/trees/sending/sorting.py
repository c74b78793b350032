"""Sort each change in a mirror: it is pending for the tree, or its path goes singly."""

import math
from collections.abc import Callable, Iterable, Mapping

import trio

from ringgossip._base.folder_markers import marked_folder
from ringgossip.config import ShareFolder
from ringgossip.content.record import GROWING, Record
from ringgossip.folders.rules.sharing.early import has_checkpoint_suffix
from ringgossip.folders.sharing.file_formats import DATABASES
from ringgossip.runtime.engine import Engine
from ringgossip.storage.files.sqlite_files import JOURNAL_SUFFIXES
from ringgossip.trees.rules.changes import (
    EMPTY_FOLDER,
    FILLED_FOLDER,
    GONE,
    UNREADABLE,
    Changes,
    is_file,
    is_link,
    signature_of,
    size_of,
)
from ringgossip.trees.rules.deletions import Deletions
from ringgossip.trees.rules.format import SMALL_BYTES
from ringgossip.trees.rules.singles import MAX_COMPANIONS, MAX_LOGS, Limits, limits_of, single_by_name
from ringgossip.trees.sending.singles import Singles

_OF_SQLITE = (*DATABASES, *JOURNAL_SUFFIXES)


class Sorting:
    """What is known of one mirror's folder, beyond its ledger. It does no I/O."""

    def __init__(self, share: ShareFolder, engine: Engine, has_entry: Callable[[str], bool]) -> None:
        self.changes = Changes(share.settle_seconds)
        self.deletions = Deletions()
        self.singles = Singles(share.kind, engine.core.query)
        self.logs_left = MAX_LOGS
        self._share = share
        self._has_entry = has_entry
        self._engine = engine
        self._large_at = -math.inf  # when a large file, or a new checkpoint, was last written

    def limits(self) -> Limits:
        config = self._engine.config
        return limits_of(self._engine.core.query, self._share, config.share, config.retention)

    def note(self, states: Mapping[str, bytes]) -> None:
        """Take the result of a scan."""
        now = trio.current_time()
        singles, listed = self.singles, self.singles.listed()
        pending = {}
        for path, state in states.items():
            self.deletions.on_change(path)
            is_single = path in singles.paths or path in listed
            if state in (GONE, FILLED_FOLDER) or (state == EMPTY_FOLDER and not _is_marker(listed.get(path))):
                if is_single:
                    singles.remove(path)
                pending[path] = state
            elif (
                is_single or state == UNREADABLE or size_of(state) > SMALL_BYTES or path.endswith(_OF_SQLITE)
            ):
                self.send_singly(path, state)
                if size_of(state) > SMALL_BYTES and _is_new_save(path, state, listed.get(path)):
                    self._large_at = now
                    self.changes.disturb(now)
            else:
                pending[path] = state
        restless = self.changes.add(self.without_singles(pending), now)[: self.logs_left]
        self.logs_left -= len(restless)
        if len(self.changes) <= MAX_COMPANIONS and any(map(self._is_new_checkpoint, pending)):
            self._large_at = now
        is_with_large = now <= self._large_at + self._share.settle_seconds
        companions = list(self.changes) if is_with_large and len(self.changes) <= MAX_COMPANIONS else []
        self.send_files_singly([*restless, *companions])

    def _is_new_checkpoint(self, path: str) -> bool:
        """A small model is followed with `wait --after` like a large one, which needs its record."""
        return (
            has_checkpoint_suffix(path)
            and is_file(self.changes.state(path) or GONE)
            and not self._has_entry(path)
        )

    def without_singles(self, states: dict[str, bytes]) -> dict[str, bytes]:
        """Take out the paths that go singly because of their names."""
        if goes_singly := single_by_name(self._engine.core.query, self._share.kind, self.limits()):
            for path in [path for path, state in states.items() if state not in (GONE, FILLED_FOLDER)]:
                if goes_singly(path):
                    self.send_singly(path, states.pop(path))
        return states

    def send_files_singly(self, paths: Iterable[str]) -> None:
        for path in paths:
            if is_file(state := self.changes.state(path) or GONE):
                self.send_singly(path, state)

    def send_singly(self, path: str, state: bytes) -> None:
        self.changes.set_aside(path, state)
        self.singles.add(path, is_link=is_link(state))


def _is_marker(record: Record | None) -> bool:
    return record is not None and bool(marked_folder(record.name))


def _is_new_save(path: str, state: bytes, listed: Record | None) -> bool:
    """Return whether a large file was written, unlike a log that grows or one that a start finds again."""
    if path.endswith(_OF_SQLITE):
        return False
    if listed is None:
        return True
    return GROWING not in listed.metadata and listed.attrs.modified_ns != signature_of(state).mtime
