"""Decide which files of an outbox are finished, and which of them make the next batch.

A file is finished when no program has it open for writing, and it was renamed into place or has settled.
Text and databases are no exception. It then waits for closed files that were written earlier and have yet to
settle, so that a manifest follows its data.

Each state of a path is an item of its own, or only its new lines are.

Each batch costs a download, a receipt, and a record on every member, so finished files wait briefly for
company. That pause grows with the busy workers, so that all together sign about 25 batches a second. It also
grows with the batches that are not yet done: an absent trainer must not use up the author's names.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import islice, takewhile
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.content.batches import MAX_ITEMS, Item

_MIN_PAUSE: Final = 0.2  # seconds between batches that are not full; gossip sends no more often
_PAUSE_PER_AUTHOR: Final = 0.04
_PAUSE_PER_BATCH: Final = 0.001
_FULL_BYTES: Final = 16 << 20
_WRITER_POLL: Final = 0.5  # seconds
_BRIEFLY: Final = 0.5  # A temporary file that had a `chmod` looks like a renamed one, but does not stay.


class Found(NamedTuple):
    """What a check of a path has found."""

    signature: Signature
    is_renamed: bool  # into place, and not written since
    seems_renamed: bool  # There was no event, as in a new subfolder, and its ctime is after its mtime.
    is_open: bool  # for writing


class _Unfinished(NamedTuple):
    signature: Signature
    since: float
    wait: float
    check_at: float
    is_open: bool


class OutboxFiles:
    """The files of one outbox, by their paths."""

    def __init__(self, settle_seconds: float) -> None:
        self._settle_seconds = settle_seconds
        self._unfinished: dict[str, _Unfinished] = {}
        self._finished: dict[str, Signature] = {}  # in the order in which they are to be sent
        self._packed: dict[str, Item] = {}  # the latest item of each path, until that is done
        self._inodes: dict[str, int] = {}  # of those files in this run. A volume's may change at a restart.
        self._refused: dict[str, tuple[Signature, str]] = {}
        self._packed_at = -math.inf
        self.authors = 0  # that have listed batches of this kind

    # --- what is in the folder --------------------------------------------------------------------

    def is_known(self, path: str, signature: Signature) -> bool:
        """Return whether this state of a file is packed, waits for that, or was refused."""
        if self._finished.get(path) == signature or self._refused.get(path, (None,))[0] == signature:
            return True
        item = self._packed.get(path)
        if item is None or (item.file_size, item.modified_ns) != (signature.size, signature.mtime):
            return False
        return self._inodes.setdefault(path, signature.inode) == signature.inode

    def found(self, files: dict[str, Found], now: float) -> None:
        """Note new states of files. Those that are finished join the queue in the order of their changes."""
        has_late_ones = not self._unfinished.keys().isdisjoint(files)
        for path in sorted(files, key=lambda path: _turn_of(files[path].signature)):
            signature, is_renamed, seems_renamed, is_open = files[path]
            before = self._unfinished.get(path)
            since = before.since if before is not None and before.signature == signature else now
            wait = min(_BRIEFLY, self._settle_seconds) if seems_renamed else self._settle_seconds
            if before is not None:
                wait = before.wait if before.signature == signature else self._settle_seconds
            self.gone(path)
            if not is_open and (is_renamed or now >= since + wait):
                self._finished[path] = signature
            else:
                check_at = now + _WRITER_POLL if is_open else since + wait
                self._unfinished[path] = _Unfinished(signature, since, wait, check_at, is_open)
        if has_late_ones:
            self._finished = dict(sorted(self._finished.items(), key=lambda file: _turn_of(file[1])))

    def unchanged(self, path: str) -> None:
        """Note that a path has a known state, perhaps again: a program may put a file back."""
        self._unfinished.pop(path, None)

    def gone(self, path: str) -> None:
        """Note that a path has no file to send."""
        self._unfinished.pop(path, None)
        self._finished.pop(path, None)
        self._refused.pop(path, None)

    def refuse(self, path: str, signature: Signature, why: str) -> None:
        """Note that a file cannot be sent as it is."""
        self.gone(path)
        self._refused[path] = signature, why

    def to_check(self, now: float) -> list[str]:
        """Return the files that may be finished by now."""
        return [path for path, file in self._unfinished.items() if now >= file.check_at]

    def refusals(self) -> dict[str, str]:
        return {path: why for path, (_, why) in self._refused.items()}

    def unsent(self) -> list[str]:
        """Return the files that are yet to be packed."""
        return [*self._finished, *self._unfinished]

    def oldest_change(self) -> float:
        """Return the earliest mtime of a file that is not done, in Unix seconds."""
        waiting = [*self._finished.values(), *(file.signature for file in self._unfinished.values())]
        times = [*(file.mtime for file in waiting), *(item.modified_ns for item in self._packed.values())]
        return min(times, default=math.inf) / 1e9

    # --- batches ----------------------------------------------------------------------------------

    def next_batch(self, open_batches: int, now: float) -> dict[str, Signature]:
        """Return the files to pack now. They stay in the queue until `packed`, `gone` or `refuse`."""
        files: dict[str, Signature] = {}
        size = 0
        for path, signature in islice(self._sendable(), MAX_ITEMS):
            if files and size + signature.size > _FULL_BYTES:
                return files
            files[path] = signature
            size += signature.size
        is_reused = any(path in self._packed for path in files)  # The program may soon replace it again.
        is_due = len(files) == MAX_ITEMS or is_reused or now >= self._batch_at(open_batches)
        return files if is_due else {}

    def _sendable(self) -> Iterator[tuple[str, Signature]]:
        settling = (_turn_of(file.signature) for file in self._unfinished.values() if not file.is_open)
        first = min(settling, default=None)
        return takewhile(lambda file: first is None or _turn_of(file[1]) < first, self._finished.items())

    def _batch_at(self, open_batches: int) -> float:
        pause = max(_MIN_PAUSE, _PAUSE_PER_AUTHOR * self.authors)
        return self._packed_at + pause + _PAUSE_PER_BATCH * open_batches

    def next_wakeup(self, open_batches: int) -> float:
        """Return when a batch or a check is due."""
        checks = (file.check_at for file in self._unfinished.values())
        return min(
            self._batch_at(open_batches) if any(self._sendable()) else math.inf, min(checks, default=math.inf)
        )

    def packed(self, items: Iterable[Item], now: float) -> None:
        """Note the items of a batch that was just signed."""
        self._packed_at = now
        for item in items:
            self.gone(item.path)
            self._packed[item.path] = item
            self._inodes[item.path] = item.inode

    def restore(self, items: Iterable[Item]) -> None:
        """Note the items of a batch from before the start. Call this for the oldest batch first."""
        self._packed |= {item.path: item for item in items}

    def latest(self, paths: Iterable[str]) -> dict[str, Item]:
        """Return the last item of each of these paths, unless it is done with."""
        return {path: self._packed[path] for path in paths if path in self._packed}

    def is_latest(self, item: Item) -> bool:
        """Return whether no later item has this path, so that the file may still be this one."""
        return self._packed.get(item.path) is item

    def forget(self, item: Item) -> None:
        """Note that an item is done, or that its batch has ended. A file at its path is then a new item."""
        if self.is_latest(item):
            del self._packed[item.path]
            self._inodes.pop(item.path, None)


def _turn_of(signature: Signature) -> tuple[int, int]:
    return signature.ctime, signature.mtime
