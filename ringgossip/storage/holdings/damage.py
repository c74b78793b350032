"""Handle stored files that fail their checksums.

Such a stored file is lost (`lose`), and so are its deltas. A replica stays at its path, as `damaged`, until a
download replaces it; the download copies the chunks that are still good. So does the file of a replaced
machine (`changed_predecessors.py`).
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from threading import RLock
from typing import Final

from ringgossip._base.bounded import put_newest
from ringgossip._base.clock import monotonic
from ringgossip._base.log import log
from ringgossip._base.paths import is_dir
from ringgossip.content.descent import Descent, descent
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.storage.files import sqlite_files
from ringgossip.storage.files.disk import ChunkChanged, Signature, remove, store_error
from ringgossip.storage.files.folders import remove_all
from ringgossip.storage.files.stored_files import StoredFile, StoredFileKind
from ringgossip.storage.holdings.copies import LocalCopies
from ringgossip.storage.holdings.table import StoredFiles, is_database
from ringgossip.storage.index import manifests, tables

DAMAGED_SIZE: Final = -1  # Marks the index row of a damaged replica: no file has this size.
_WRITTEN_SECONDS: Final = 600.0  # How long a write to a database is reported.
_MAX_WRITTEN: Final = 100


def damaged_slot(damaged: Record, successor: Record) -> ArtifactKey | None:
    """Return the key under which a replaced copy is stored in damaged/, overwriting the previous one.

    Returns None if the copy may be the last one of its data, and so must never be overwritten.
    """
    follows = damaged.store == successor.store and damaged.sequence <= successor.sequence
    follows = follows and descent(damaged, successor) is Descent.CONTINUES
    return damaged.key if follows else None


def _was_written(record: Record, stored: StoredFile) -> bool:
    """Return whether a lost file is a received database that a program changed, and not the disk."""
    if not is_database(record) or not stored.kind.is_received:
        return False
    try:
        return stored.unsure or not stored.is_unmodified(None)
    except OSError:
        return False


class Damage:
    """Takes lost files out of service, and tracks the replicas that await their repair. Thread-safe."""

    def __init__(
        self, *, table: StoredFiles, copies: LocalCopies, on_lost: Callable[[Record, str], None]
    ) -> None:
        self._table = table
        self._copies = copies
        self._on_lost = on_lost
        self._predecessors = copies.changed_predecessors
        self._lock = RLock()
        self._damaged: dict[ArtifactKey, tuple[Record, StoredFile]] = {}  # replicas that await their repair
        self._written: dict[ArtifactKey, float] = {}  # when a program last wrote to each database

    def lose(self, stored: StoredFile, reason: str, by_user: bool = False) -> None:
        """Stop serving a stored file and its deltas, and report the versions as lost; raises `ChunkChanged`.

        `by_user`: it is an overlay whose source was deleted or rewritten.
        """
        with self._copies.renaming:
            lost = [] if self._hand_over(stored) else self._table.take_out(stored)
            self._copies.files.forget(stored)
            # A user changing their own file is not a disk error; only `_on_lost` reports it.
            if lost and stored.kind is not StoredFileKind.USER and not by_user:
                reason = self._report(stored, lost[0][1], reason)
        if lost:
            for gone, records in lost:
                if gone is not stored or by_user:
                    self._copies.delete(gone)
                for record in records:
                    if self.awaiting_repair(record) is not gone:
                        self._copies.forget(record)
                    self._on_lost(record, reason)
            self._copies.index.call(partial(manifests.drop, root=stored.root))
            if stored.base is not None:
                self._copies.clear_base(stored.base)
        raise ChunkChanged(reason)

    def _report(self, stored: StoredFile, records: Sequence[Record], reason: str) -> str:
        """Quarantine a lost file; report and return what has happened to it."""
        was_written = any(_was_written(record, stored) for record in records)
        text = f"{reason}; {self.quarantine(stored, records)}"
        if was_written:
            log.warning("%s", text)  # The disk works, and `status` names the cause.
        else:
            self._copies.on_problem(text)
        return text

    def _hand_over(self, stored: StoredFile) -> bool:
        """Move the versions of a user's file to our private copy of it; return whether there is one."""
        copy = self._table.hand_over(stored)
        if copy is None:
            return False
        rows = [self._copies.row(record, copy) for record in list(copy.records)]
        for row in rows:
            self._copies.index.call(partial(tables.put_holding, row=row))
        return True

    def quarantine(self, stored: StoredFile, records: Sequence[Record]) -> str:
        """Keep, move or delete a lost file; return a description of that for the log."""
        record = max(records, key=lambda held: held.sequence, default=None)
        if stored.entry is not None:
            self._copies.history.take(stored)  # Its other chunks may still serve earlier versions.
            return "that version leaves the history"
        if not os.path.lexists(stored.path):
            return "it is downloaded again if a peer has it"
        if record is not None and record.is_jsonl:
            try:
                self._copies.written.watch_if_written(record, stored)
            except OSError:
                stored.predecessors.add(record)  # No later file may overwrite it in damaged/.
        elif record is not None and _was_written(record, stored):
            with self._lock:
                put_newest(self._written, record.key, monotonic(), _MAX_WRITTEN)
        is_replica = stored.kind is StoredFileKind.REPLICA
        if record is not None and (is_replica or self._is_of_replaced(record, stored)):
            self._await_repair(record, stored)
            return "it stays in place until it is repaired from a peer"
        try:
            if record is None and stored.kind is StoredFileKind.CLONE:
                remove_all(stored.path)
                return "it was only a cache"
            slot = record.key if record is not None and self._is_replaceable(record, stored) else None
            if stored.listing is not None:
                self._copies.old_folders.rescue(stored.path, stored.listing)
            return f"moved to {self._copies.layout.set_aside(stored.path, slot)}"
        except OSError as problem:
            return str(store_error(problem, "it could not be moved aside"))

    def _is_of_replaced(self, record: Record, stored: StoredFile) -> bool:
        """Return whether this is a kept file of games whose name another data folder has published since."""
        if stored.kind is not StoredFileKind.KEPT or record not in stored.predecessors:
            return False
        others = [held for other in self._table.versions(record.key) for held in list(other.records)]
        if (damaged := self.damaged(record.key)) is not None:
            others.append(damaged[0])
        later = (other for other in others if other.key == record.key and other.sequence > record.sequence)
        return KINDS[record.kind].has_games and any(other.store != record.store for other in later)

    def _await_repair(self, record: Record, stored: StoredFile) -> None:
        if stored.kind is StoredFileKind.REPLICA:
            with self._lock:
                self._damaged[record.key] = record, stored
        else:
            self._predecessors.add(record, stored)
        row = replace(self._copies.row(record, stored), signature=Signature(DAMAGED_SIZE, 0, 0, 0))
        self._copies.tidy(partial(tables.put_holding, row=row))

    def _is_replaceable(self, record: Record, stored: StoredFile) -> bool:
        """Return whether a later damaged copy may overwrite this one in damaged/."""
        if stored.kind is not StoredFileKind.KEPT:
            return True  # It can be made again from its source.
        if stored.predecessors:
            return False
        if self._table.versions(record.key):
            return True
        successor = self.damaged(record.key)  # A reader that writes to every version has damaged it too.
        return successor is not None and damaged_slot(record, successor[0]) is not None

    def clear_slot(self, repair: Record) -> bool:
        """Delete the copy in damaged/ that this download will overwrite; return whether there was one."""
        if not any(damaged_slot(damaged, repair) for damaged in self.all_of(repair.key)):
            return False
        try:
            self._copies.layout.damaged_slot(repair.key).unlink()
        except OSError:
            return False
        return True

    def written_databases(self) -> list[ArtifactKey]:
        """Return the databases to whose replicas a program has written lately."""
        with self._lock:
            return [key for key, at in self._written.items() if monotonic() < at + _WRITTEN_SECONDS]

    def damaged(self, key: ArtifactKey) -> tuple[Record, StoredFile] | None:
        """Return the replica of an artifact that awaits its repair, and its version."""
        with self._lock:
            return self._damaged.get(key)

    def all_of(self, key: ArtifactKey) -> dict[Record, StoredFile]:
        """Return the replica and the predecessors of an artifact that await their repair."""
        damaged = self.damaged(key)
        return self._predecessors.of(key) | ({} if damaged is None else {damaged[0]: damaged[1]})

    def awaiting_repair(self, record: Record) -> StoredFile | None:
        """Return the changed file of this version, if it is still at its path."""
        return self.all_of(record.key).get(record)

    def changed_file(self, record: Record) -> Path | None:
        """Return the path of `awaiting_repair`."""
        stored = self.awaiting_repair(record)
        return None if stored is None else stored.path

    def changed_predecessors(self) -> list[Record]:
        """Return the predecessors that await their repair."""
        return list(self._predecessors.all())

    def damaged_paths(self) -> set[Path]:
        """Return the paths of all files that await their repair."""
        with self._lock:
            replicas = {stored.path for _, stored in self._damaged.values()}
        return replicas | {stored.path for stored in self._predecessors.all().values()}

    def damaged_records(self) -> list[Record]:
        """Return the versions whose replicas await their repair."""
        with self._lock:
            return [record for record, _ in self._damaged.values()]

    def give_up_repair(self, record: Record, keep: bool) -> None:
        """Delete a damaged replica, or with `keep` move it to damaged/. Raises `OSError`."""
        with self._copies.renaming:
            stored = self.awaiting_repair(record)
            if stored is None:
                return
            if stored.listing is not None:
                self._copies.old_folders.remove(stored.path, stored.listing, damaged=keep)
            elif os.path.lexists(stored.path):
                self._copies.written.watch_if_written(record, stored)
                sqlite_files.remove_journals(self._copies.journals(record, stored.path))
                (self._copies.layout.set_aside if keep or is_dir(stored.path) else remove)(stored.path)
            if stored.kind is StoredFileKind.REPLICA:
                with self._lock:
                    self._damaged.pop(record.key, None)
            self._predecessors.discard(record)
        self._copies.forget(record)

    def repaired(self, record: Record) -> None:
        """Forget the damaged replica that this version has replaced."""
        with self._lock:
            before, stored = self._damaged.pop(record.key, (record, None))
        if stored is not None and stored.listing is not None and before.sequence != record.sequence:
            self._copies.old_folders.add(stored, damaged=True, slot=damaged_slot(before, record))
        if before != record:
            self._copies.forget(before)
