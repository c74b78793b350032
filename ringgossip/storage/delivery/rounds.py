"""Let the deliveries of one batch share their waits for the disk (group commit).

The deliveries run in lockstep (`disk.in_step`). Each joins the current round with the paths that it needs
synced and the ledger entry that may be written after that. The round then syncs every path once, and writes
all entries in one transaction.
"""

import contextlib
import os
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

from ringgossip.errors import StoreError
from ringgossip.storage.delivery.ledger import Entry, Ledger
from ringgossip.storage.disk import Steps, begin_to_write
from ringgossip.storage.folders import MAX_FSYNCS, sync_file_system


@dataclass(slots=True)
class _Member:
    unsynced: Collection[Path]
    path: str
    entry: Entry
    durable: bool
    error: OSError | StoreError | None = None


class Rounds:
    """The rounds of one batch. Not thread-safe."""

    def __init__(self, ledger: Ledger) -> None:
        # Set to a folder whose file system holds all paths, if one syncfs may stand for their fsyncs.
        self.file_system: Path | None = None
        self._ledger = ledger
        self._members: list[_Member] = []

    def commit(self, unsynced: Collection[Path], path: str, entry: Entry, *, durable: bool) -> Steps[None]:
        """Sync these files and folders, then store the entry of `path`. Raises `OSError` or `StoreError`."""
        members, member = self._members, _Member(unsynced, path, entry, durable)
        members.append(member)
        yield
        if members is self._members:  # The first to resume does the work of all.
            self._members = []
            self._finish(members)
        if member.error is not None:
            raise member.error

    def _finish(self, members: list[_Member]) -> None:
        for member in members:  # so that none goes on if a bug interrupts this method
            member.error = StoreError("its batch was interrupted")
        failures = self._sync({path for member in members for path in member.unsynced})
        errors: list[OSError | StoreError | None] = [
            next((failures[path] for path in member.unsynced if path in failures), None) for member in members
        ]
        synced = [member for member, error in zip(members, errors, strict=True) if error is None]
        try:
            entries = {member.path: member.entry for member in synced}
            self._ledger.put_all(entries, durable=any(member.durable for member in synced))
        except StoreError as problem:
            errors = [error or problem for error in errors]
        for member, error in zip(members, errors, strict=True):
            member.error = error

    def _sync(self, paths: set[Path]) -> dict[Path, OSError]:
        """Sync each path once, because a second sync would hide the failure of the first; return failures."""
        try:
            if len(paths) > MAX_FSYNCS and self.file_system and sync_file_system(self.file_system):
                return {}
        except OSError as error:
            return dict.fromkeys(paths, error)
        for path in paths if len(paths) > 1 else ():
            with contextlib.suppress(OSError):  # Start all first, so one journal commit covers most of them.
                _with_descriptor(path, begin_to_write)
        failures = {}
        for path in paths:
            try:
                sync_path(path)
            except OSError as error:
                failures[path] = error
        return failures


def sync_path(path: Path) -> None:
    """Fsync a file or folder, unless a program has already moved it away."""
    with contextlib.suppress(FileNotFoundError):
        _with_descriptor(path, os.fsync)


def _with_descriptor(path: Path, call: Callable[[int], None]) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        call(fd)
    finally:
        os.close(fd)
