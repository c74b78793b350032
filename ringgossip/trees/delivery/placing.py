"""Put one round's files into a delivery folder. It takes these steps, and may be killed after any of them.

1. Write all new files below a staging folder, at the paths that they are going to have, and sync them.
2. Store their rows durably, each with the content that it replaces. Both contents are now ours.
3. Remove the deleted files.
4. Rename the new files into place in the order of their mtimes, and each new folder as a whole.
5. Sync, and note that the round is complete. After a crash, `recover` takes back the rows that were not
placed.

Methods block, and raise `OSError` or `OperationFailed`.
"""

import errno
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from ringgossip._base.descriptors import open_fd
from ringgossip._base.durable import sync_file
from ringgossip._base.progress import advanced
from ringgossip.errors import StoreError
from ringgossip.folders.writing.contents import copy_file, signature_at
from ringgossip.folders.writing.order import RACED
from ringgossip.folders.writing.swapping import back_up, displace, swap_in
from ringgossip.protocol.catalog.delivered import Content
from ringgossip.storage.files.disk import (
    free_bytes,
    read_bytes,
    rename_if_free,
    set_mtime,
    sync_folder,
    write_at,
)
from ringgossip.storage.files.folders import MAX_FSYNCS, sync_file_system
from ringgossip.storage.files.staging import Staging, StagingPaths
from ringgossip.trees.delivery.disk import ANY_SIZE, Disk
from ringgossip.trees.delivery.planning import Action, Failure
from ringgossip.trees.ledgers import DeliveryLedger
from ringgossip.trees.rules.format import EXECUTABLE, FOLDER, LINK, Entry, content_root
from ringgossip.trees.rules.verdicts import Row, Use, Verdict, row_of

BLOCK_BYTES: Final = 4096
_CREATE: Final = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
# These errors concern one path. Any other, such as a full disk, fails the round.
_OF_ONE_PATH: Final = (
    errno.EEXIST,
    errno.ENAMETOOLONG,
    errno.EINVAL,
    errno.EILSEQ,
    errno.EPERM,
    errno.EOPNOTSUPP,
)


class Damaged(StoreError):
    """Our copy of a pack or a single does not have the bytes that were signed."""


def recover(folder: Path, ledger: DeliveryLedger, staging: Staging) -> None:
    """Take back the rows of an interrupted round whose files were not placed, and delete what is staged."""
    lanes = staging.used()
    if number := ledger.fact("open round", 0):
        staged, placed = [Disk(lane.new) for lane in lanes], Disk(folder)
        unplaced = []
        for row in ledger.of_round(number):
            is_staged = any(_has(disk, row, row.content) for disk in staged)
            if is_staged or (row.before and row.before != row.content and _has(placed, row, row.before)):
                unplaced.append(row)
        replacing = (
            row._replace(content=row.before, size=ANY_SIZE, version=0, run_due=False)
            for row in unplaced
            if row.before
        )
        ledger.change(replacing, (row for row in unplaced if not row.before), open_round=0)
    for lane in lanes:
        lane.clear()


def _has(disk: Disk, row: Row, content: str) -> bool:
    found = disk.found_at(row.path, [(content, ANY_SIZE)])
    return found is not None and found.content == content


class Placing:
    """One round. `failures` gets the name and the reason for each path that it leaves as it is."""

    def __init__(
        self,
        folder: Path,
        ledger: DeliveryLedger,
        staging: Staging,
        floor_bytes: int,
        failures: dict[str, Failure],
    ) -> None:
        self._folder = folder
        self._ledger = ledger
        self._staging = staging
        self._floor_bytes = floor_bytes
        self._failures = failures
        self._staged: list[Action] = []
        self._made = {""}  # the folders below the staging folder
        self._changed_folders: set[str] = set()

    def begin(self, actions: Iterable[Action]) -> None:
        """Make the staging folder. Raises `OSError` if these files would fill the disk."""
        recover(self._folder, self._ledger, self._staging)
        self._staging.prepare()
        self._lane = self._staging.lane(0)
        needed = sum(action.offer.entry.size + BLOCK_BYTES for action in actions if action.offer)
        if needed and needed + self._floor_bytes > free_bytes(self._folder):
            raise NoRoom(needed)
        self._lane.new.mkdir()

    # --- step 1 -----------------------------------------------------------------------------------

    def stage(self, actions: Iterable[Action], source: Path | None) -> None:
        """Write files from one pack, the copy of a single, or what has no bytes. Raises `Damaged`."""
        staged = []
        with open_fd(source or os.devnull, os.O_RDONLY | os.O_CLOEXEC) as pack:
            for action in actions:
                assert action.offer is not None
                try:
                    self._make_folder(action.path.rpartition("/")[0])
                    self._stage(action, action.offer.entry, pack, source)
                except OSError as error:
                    if error.errno not in _OF_ONE_PATH:
                        raise
                    self._fail(action, f"it cannot be written here: {error.strerror}")
                else:
                    staged.append(action)
        self._staged += staged

    def _make_folder(self, folder: str) -> None:
        """This fails where a file or a symlink is staged, so nothing is written through a symlink."""
        if folder not in self._made:
            self._make_folder(folder.rpartition("/")[0])
            (self._lane.new / folder).mkdir()
            self._made.add(folder)

    def _stage(self, action: Action, entry: Entry, pack: int, source: Path | None) -> None:
        path = f"{self._lane.new}/{action.path}"
        mode = 0o777 if entry.type == EXECUTABLE else 0o666
        if entry.type == FOLDER:
            self._make_folder(action.path)
        elif entry.type == LINK:
            os.symlink(entry.link_text, path)  # noqa: PTH211
        elif source is not None and action.offer is not None and action.offer.record is not None:
            if not copy_file(
                source,
                Path(path),
                Content.of(action.offer.record),
                entry.modified_ns,
                self._floor_bytes,
                mode,
            ):
                raise Damaged(f"{source} is not what was published")
        else:
            data = read_bytes(pack, entry.size, entry.offset)
            if content_root(data) != entry.content:
                raise Damaged(f"a pack does not have the bytes of {entry.path}")
            fd = os.open(path, _CREATE, mode)
            try:
                write_at(fd, memoryview(data), 0)
                set_mtime(fd, entry.modified_ns)
            finally:
                os.close(fd)

    def _fail(self, action: Action, why: str) -> None:
        self._failures[action.path] = Failure(action.name, why)

    # --- the other steps --------------------------------------------------------------------------

    def finish(self, removals: Sequence[Action], forget_single: Callable[[str], None]) -> list[Row]:
        """Return the rows of what was placed."""
        ledger, staged = self._ledger, self._staged
        number = ledger.fact("last round", 0) + 1
        if staged:
            self._sync(self._lane.new, [action.path for action in staged], self._made)
            ledger.set_fact("last round", number)
            ledger.change((_intent(action, number) for action in staged), open_round=number)
        removed = [action for action in removals if self._attempt(action, self._remove)]
        failed = self._place_all()
        for action in (*removed, *staged):
            if action.found is not None and action.found.is_single and action.path not in self._failures:
                forget_single(action.path)
        gone = [action.row for action in removed if action.row] + [
            _intent(action, 0) for action in failed if not action.row
        ]
        self._prune(
            {action.path.rpartition("/")[0] for action in removed}, {action.path for action in removed}
        )
        ledger.change((action.row for action in failed if action.row), gone)
        self._sync(self._folder, [], self._changed_folders)
        ledger.change((), open_round=0)
        self._lane.clear()
        return [
            _intent(action, number)
            for action in staged
            if action.rule.run and action.path not in self._failures
        ]

    @property
    def has_changed(self) -> bool:
        return bool(self._changed_folders)

    def _sync(self, top: Path, files: Sequence[str], folders: Collection[str]) -> None:
        if len(files) + len(folders) > MAX_FSYNCS and sync_file_system(top):
            return
        for path in files:
            if (top / path).is_file() and not (top / path).is_symlink():
                with open_fd(top / path, os.O_RDONLY | os.O_CLOEXEC) as fd:
                    sync_file(fd, drive_cache=False)  # The folders come last.
        for folder in folders:
            with suppress(FileNotFoundError, NotADirectoryError):
                sync_folder(top / folder)

    def _attempt(self, action: Action, change: Callable[[Action], str]) -> bool:
        advanced()
        try:
            why = change(action)
        except OSError as error:
            why = f"it cannot be written: {error.strerror}"
        if why:
            self._fail(action, why)
        else:
            self._changed_folders.add(action.path.rpartition("/")[0])
        return not why

    def _remove(self, action: Action) -> str:
        target = self._folder / action.path
        if action.found is None:
            return ""
        if action.found.content == "/":
            with suppress(OSError):  # It has got files.
                target.rmdir()
            return ""
        if not displace(target, action.found.signature, self._lane.old, None):
            return RACED
        self._lane.old.unlink()
        return ""

    def _prune(self, folders: Iterable[str], removed: Collection[str]) -> None:
        """Remove the folders that deletions have emptied, unless the tree has them as entries."""
        disk = Disk(self._folder)

        def is_entry(folder: str) -> bool:
            return folder not in removed and self._ledger.at(folder) is not None

        for folder in sorted(folders, reverse=True):
            with suppress(OSError):
                while folder and not is_entry(folder) and disk.first_missing(folder) is not None:
                    with suppress(FileNotFoundError):
                        (self._folder / folder).rmdir()
                    folder = folder.rpartition("/")[0]
                    self._changed_folders.add(folder)

    def _place_all(self) -> list[Action]:
        """Take step 4; return the actions that failed."""
        disk, failed = Disk(self._folder), []
        units: dict[str, list[Action]] = {}  # by the path that one rename puts in place
        for action in self._staged:
            try:
                missing = disk.first_missing(action.path.rpartition("/")[0])
            except OSError as error:
                self._fail(action, f"its folder cannot be read: {error.strerror}")
                failed.append(action)
                continue
            if missing is None:
                self._fail(action, "a file or a symlink is in the place of its folder; make that a folder")
                failed.append(action)
            else:
                units.setdefault(missing or action.path, []).append(action)
        for path, actions in sorted(units.items(), key=lambda unit: max(map(_order, unit[1]))):
            if not self._attempt(actions[0], partial(self._place, path)):
                failed += actions
                for action in actions[1:]:
                    self._fail(action, self._failures[actions[0].path].why)
        return failed

    def _place(self, path: str, action: Action) -> str:
        self._changed_folders.add(path.rpartition("/")[0])
        staged, target, found = self._lane.new / path, self._folder / path, action.found
        if path != action.path or found is None:
            return "" if rename_if_free(staged, target) else RACED
        if found.content == "/":
            _remove_empty(target)
            return "" if rename_if_free(staged, target) else "it is a folder; move it away"
        if action.verdict is not Verdict.PUT:
            if signature_at(target) != found.signature:
                return RACED
            back_up(target, is_superseded=action.verdict is Verdict.SUPERSEDE)
            return "" if rename_if_free(staged, target) else RACED
        lane = StagingPaths(staged, self._lane.old)
        return "" if swap_in(lane, target, found.signature, signature_at(staged), None) else RACED


class NoRoom(OSError):
    def __init__(self, needed: int) -> None:
        super().__init__(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.needed = needed


def _order(action: Action) -> tuple[int, bool]:
    """`_SUCCESS` is empty, and may have the mtime of its last part."""
    assert action.offer is not None
    return action.offer.entry.modified_ns, not action.offer.entry.size


def _intent(action: Action, number: int) -> Row:
    assert action.offer is not None
    is_replaced = action.found is not None and action.verdict is Verdict.PUT and not action.found.is_single
    before = action.found.content if action.found is not None and is_replaced else ""
    return row_of(action.offer, action.subfolder, Use.OURS, number, before, bool(action.rule.run))


def _remove_empty(folder: Path) -> None:
    """Remove a folder that has nothing but empty folders."""
    with suppress(OSError):
        for above, _, _ in folder.walk(top_down=False):
            above.rmdir()
