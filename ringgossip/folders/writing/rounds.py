"""Let the deliveries of one batch share their waits for the disk (group commit).

The deliveries run in lockstep (`disk.in_step`). Each joins the current round with the paths that it needs
synced and the ledger entry that may be written after that. The round then syncs every path once, and writes
all entries in one transaction.
"""

import os
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from ringgossip._base.descriptors import open_fd
from ringgossip._base.progress import advanced
from ringgossip.errors import StoreError
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.protocol.catalog.delivered import DeliveredPath
from ringgossip.storage.files.disk import Steps, write_back_in_steps
from ringgossip.storage.files.group_sync import GroupSync


@dataclass(slots=True)
class _Member:
    unsynced: Collection[Path]
    path: str
    entry: DeliveredPath
    durable: bool
    error: OSError | StoreError | None = None


class Rounds:
    """The rounds of one batch. Not thread-safe."""

    def __init__(self, folder: Path, ledger: Ledger) -> None:
        self._folder = folder
        self._ledger = ledger
        self._members: list[_Member] = []

    def commit(
        self, unsynced: Collection[Path], path: str, entry: DeliveredPath, *, durable: bool
    ) -> Steps[None]:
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
        synced = []
        for member in members:
            if errors := [failures[path] for path in member.unsynced if path in failures]:
                member.error = errors[0]
            else:
                synced.append(member)
        error = self._store(synced)
        for member in synced:
            member.error = error

    def _store(self, members: list[_Member]) -> StoreError | None:
        entries = {member.path: member.entry for member in members}
        try:
            self._ledger.put_all(entries, durable=any(member.durable for member in members))
        except StoreError as error:
            return error
        return None

    def _sync(self, paths: set[Path]) -> dict[Path, OSError]:
        """Sync each path once, because a second sync would hide the failure of the first; return failures."""
        group = GroupSync(self._folder, len(paths))
        failures: dict[Path, OSError] = {}

        def begin(fd: int) -> None:
            write_back_in_steps(fd)
            if len(paths) > 1:
                group.begin(fd)

        for step in begin, group.sync:
            for path in paths - failures.keys():
                try:
                    with open_fd(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC) as fd:
                        step(fd)
                except FileNotFoundError:
                    continue  # A program has already moved it away.
                except OSError as error:
                    failures[path] = error
                advanced()
        return failures
