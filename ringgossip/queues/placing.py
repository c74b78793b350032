"""Put items into an inbox, so that each appears whole and once. Functions block.

An item is staged under a hidden name, and stored in the ledger, before it is renamed into the folder. After a
kill, it was delivered exactly if its staged file is gone.
"""

import os
import stat
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from ringgossip._base.text import bytes_text
from ringgossip.content.record import Record
from ringgossip.errors import StoreError
from ringgossip.queues.batch_files import is_intact
from ringgossip.queues.host import Store
from ringgossip.queues.inbox_folder import InboxFolder
from ringgossip.queues.ledgers import InboxLedger
from ringgossip.queues.rules.planning import Placement
from ringgossip.queues.rules.received import Entry, Place
from ringgossip.queues.sources import copy_hashed, pieces
from ringgossip.storage.files.disk import require_inodes, set_mtime, store_error

_IN_THE_WAY = "a file of yours has that path: move it away"


@dataclass(slots=True)
class Placed:
    """The outcome of `Placer.place`."""

    new: list[Entry] = field(default_factory=list)
    found: list[Entry] = field(default_factory=list)  # They were there already, as after a lost data folder.
    failures: dict[Place, str] = field(default_factory=dict)
    lacks_room: bool = False


class Placer:
    """Places one round of items into one folder."""

    def __init__(self, folder: InboxFolder, ledger: InboxLedger, store: Store) -> None:
        self._folder = folder
        self._ledger = ledger
        self._store = store
        self._outcome = Placed()
        self._batches: dict[Record, BinaryIO | None] = {}
        self._files = ExitStack()
        self._staged_paths: list[Path] = []

    def place(self, due: list[Placement], floor_bytes: int, *, is_empty: bool) -> Placed:
        """Raises `OSError` or `StoreError` if the ledger, or the folder as a whole, cannot be written."""
        outcome = self._outcome
        require_inodes(self._folder.folder, is_essential=is_empty, under_way=0)
        with self._files:
            staged = self._stage_all(due, floor_bytes, is_empty=is_empty)
        entries = [entry for placement in staged for entry in placement.entries]
        if staged:
            self._folder.sync_staged(self._staged_paths)
        if entries or outcome.found:
            self._ledger.put([*outcome.found, *entries], durable=True)
        failed = [entry for placement in staged for entry in self._rename(placement)]
        self._folder.sync_placed(placement.place[1] for placement in staged)
        if failed:
            self._ledger.delete(failed, durable=True)  # Their staged files may go only after that.
        if outcome.failures:
            self._folder.clear_staged()
        outcome.new = [entry for entry in entries if entry not in failed] if failed else entries
        return outcome

    def _stage_all(self, due: list[Placement], floor_bytes: int, *, is_empty: bool) -> list[Placement]:
        room, free = self._folder.room(floor_bytes)
        staged: list[Placement] = []
        for planned in due:
            size = sum(entry.item.size for entry in planned.entries if entry.item is not None)
            # Downloads may have filled this disk to its floor, and only a take can free it again.
            is_last_resort = is_empty and not staged and size <= free // 2
            if size > room and not is_last_resort:
                self._outcome.lacks_room = True
                why = f"its {bytes_text(size)} would leave less than `disk: {{floor_bytes}}` free"
                self._outcome.failures[planned.place] = f"{why}: take some items, or free some space"
                break
            try:
                if (placement := self._without_present(planned)) is not None:
                    self._stage(placement)
                    staged.append(placement)
                    room -= size
            except OSError as error:
                self._outcome.failures[planned.place] = str(store_error(error, "it cannot be written"))
            except StoreError as error:
                self._outcome.failures[planned.place] = str(error)
        return staged

    def _without_present(self, placement: Placement) -> Placement | None:
        """Note the files that are there already. Raises `StoreError` if another file has one of the paths."""
        top = self._folder.folder
        if not os.path.lexists(f"{top}/{placement.place[1]}"):
            return placement
        absent, found = [], []
        for file in placement.files:
            try:
                found += _entries_in(top / file[0].path, file)
            except FileNotFoundError:
                absent.append(file)
        self._outcome.found += found
        return placement._replace(files=absent) if absent else None

    def _stage(self, placement: Placement) -> None:
        first = placement.files[0][0]
        lane = (int.from_bytes(first.block.stream) << 8) + first.number
        top = self._folder.staged(lane)
        paths: dict[Path, None] = {}
        folders: dict[Path, None] = {}
        for file in placement.files:
            for entry in file:
                entry.lane = lane
                entry.staged_from = placement.root
            path = staged_path(top, file[0])
            if placement.root and path.parent not in folders:
                path.parent.mkdir(parents=True, exist_ok=True)
                folders |= dict.fromkeys(parent for parent in path.parents if parent.is_relative_to(top))
            self._write(path, file)
            paths[path] = None
        self._staged_paths += [*paths, *folders]

    def _write(self, path: Path, entries: list[Entry]) -> None:
        is_executable = entries[0].item is not None and entries[0].item.is_executable
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        with os.fdopen(os.open(path, flags, 0o777 if is_executable else 0o666), "wb") as file:
            for entry in entries:
                self._copy(entry, file)
            file.flush()
            set_mtime(file.fileno(), entries[-1].modified_ns)

    def _copy(self, entry: Entry, target: BinaryIO) -> None:
        item, position = entry.item, target.tell()
        assert item is not None
        write: Callable[[bytes], object] = target.write if entry.spans is None else len
        for record, offset in entry.copies:
            if (batch := self._open(record)) is None:
                continue
            if copy_hashed(batch, offset, item.size, write) == item.digest:
                for span in entry.spans or ():
                    target.writelines(pieces(batch, offset + span.start, len(span)))
                return
            target.truncate(target.seek(position))
            is_intact(self._store, record)
        raise StoreError("this node's copy is damaged, and is downloaded again")

    def _open(self, batch: Record) -> BinaryIO | None:
        if batch not in self._batches:
            self._batches[batch] = None
            if (file := self._store.path_of(batch)) is not None:
                with suppress(FileNotFoundError):
                    self._batches[batch] = self._files.enter_context(file.open("rb", buffering=0))
                if self._batches[batch] is None:
                    is_intact(self._store, batch)
        return self._batches[batch]

    def _rename(self, placement: Placement) -> list[Entry]:
        """Return the entries that are not placed."""
        first = placement.files[0][0]
        try:
            if first.renamed_folder:
                with suppress(OSError):
                    (self._folder.folder / placement.root).rmdir()
            if self._folder.place(first.lane, placement.place[1]):
                return []
            self._outcome.failures[placement.place] = _IN_THE_WAY
        except OSError as error:
            self._outcome.failures[placement.place] = str(store_error(error, "it cannot be written"))
        return still_staged(placement.entries, {first.lane: self._folder.staged(first.lane)})


def staged_path(lane: Path, entry: Entry) -> Path:
    return lane / entry.path.removeprefix(f"{entry.staged_from}/") if entry.staged_from else lane


def still_staged(entries: Iterable[Entry], lanes: dict[int, Path]) -> list[Entry]:
    """Return those of these entries that were staged, and not placed."""
    in_lanes = (entry for entry in entries if entry.lane in lanes)
    return [entry for entry in in_lanes if os.path.lexists(staged_path(lanes[entry.lane], entry))]


def _entries_in(path: Path, entries: list[Entry]) -> list[Entry]:
    """Return the first of these entries, which a file consists of. Raises `StoreError` if it is another."""
    found = path.lstat()
    offset = 0
    if stat.S_ISREG(found.st_mode):
        with path.open("rb", buffering=0) as file:
            for count, entry in enumerate(entries, 1):
                if entry.item is None or copy_hashed(file, offset, entry.item.size) != entry.item.digest:
                    break
                offset += entry.item.size
                if (offset, entry.modified_ns) == (found.st_size, found.st_mtime_ns):
                    return entries[:count]
    raise StoreError(_IN_THE_WAY)
