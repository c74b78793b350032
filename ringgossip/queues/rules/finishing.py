"""Decide which files of an outbox are finished, and in which order they leave.

| a file | is finished |
|---|---|
| that was renamed into place, alone or with its folder | once no program has it open for writing |
| any other | once it is closed, and has not changed for the settle time |
| of JSON Lines | also a settle time after its first unsent change, even if it is open |
| of other text, or one that is rewritten | also at each close from then on |

A binary file that a program extends, and closes in between, waits until that ends: its states would repeat
each other's data.

A finished file waits for closed files that were written earlier and have yet to settle, so that a manifest
follows its data. One that goes on changing does not, since it would always be the latest. The files of a
folder leave together.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from ringgossip._base.signature import Signature
from ringgossip.queues.rules.items import is_json_lines
from ringgossip.queues.rules.writers import Writer

QUIET_SECONDS: Final = (
    3600.0  # after which an unchanged file counts as closed, if nothing shows whether it is
)
OVERDUE_SECONDS: Final = 60.0  # after which `status` names what waits
HALF_LINE: Final = "its last line is incomplete, and only the lines before it were sent"
_WRITER_POLL: Final = 0.5  # seconds
_BRIEFLY: Final = 0.5  # A temporary file that had a `chmod` looks like a renamed one, but does not stay.


class Found(NamedTuple):
    """What a check of a path has found."""

    signature: Signature
    writer: Writer
    has_journal: bool = False
    is_renamed: bool = False  # into place, and not written since
    seems_renamed: bool = (
        False  # There was no event, as in a new subfolder, and its ctime is after its mtime.
    )
    has_whole_lines: bool = False  # It is text, and ends with a line break.
    samples: tuple[bytes, ...] = ()  # a few of its bytes, from fixed offsets

    @property
    def turn(self) -> tuple[int, int]:
        return self.signature.ctime, self.signature.mtime


@dataclass(slots=True, eq=False)
class NewFolder:
    """A folder that has appeared with files in it. Those that are finished wait for the others."""

    path: str
    is_renamed: bool
    is_certain: bool  # An event has shown the rename.
    files: dict[str, Found | None]  # None: not finished


class Ready(NamedTuple):
    """What leaves together: one file, or those of a folder."""

    files: Mapping[str, Found]
    folder: NewFolder | None = None


class _Unfinished(NamedTuple):
    found: Found
    last_closed: Found | None
    settles_at: float
    changed_at: float
    check_at: float
    is_open: bool


class Finishing:
    """The files of one outbox that have no number yet, by their paths."""

    def __init__(self, settle_seconds: float) -> None:
        self._settle_seconds = settle_seconds
        self._unfinished: dict[str, _Unfinished] = {}
        self._finished: dict[str, Found] = {}  # in the order in which they are to be sent
        self._unordered: set[str] = set()  # those of them that leave although they go on changing
        self._first_seen: dict[str, float] = {}  # the first state that is not sent
        self._folders: dict[str, NewFolder] = {}  # by the path of each file
        self._rewritten_at: dict[str, float] = {}  # of the names that are rewritten all the time
        self._refused: dict[str, tuple[Signature, str]] = {}
        self._half_lines: dict[str, float] = {}  # since when all else of such a file is sent

    # --- what is in the folder --------------------------------------------------------------------

    def is_known(self, path: str, signature: Signature) -> bool:
        """Return whether this state of a file is finished, or was refused."""
        if path in self._finished:
            return self._finished[path].signature == signature
        return path in self._refused and self._refused[path][0] == signature

    def add_folder(self, folder: NewFolder) -> None:
        """Note a folder before its files are `found`."""
        for path in folder.files:
            self.gone(path)
            self._folders[path] = folder

    def found(self, files: Mapping[str, Found], now: float) -> None:
        """Note states of files. Those that are finished join the queue in the order of their changes."""
        has_late_ones = not self._unfinished.keys().isdisjoint(files)
        for path in sorted(files, key=lambda path: files[path].turn):
            self._judge(path, files[path], now)
        if has_late_ones:
            self._finished = dict(sorted(self._finished.items(), key=lambda file: file[1].turn))
        recent = self._rewritten_at.items()
        self._rewritten_at = {path: at for path, at in recent if now < at + OVERDUE_SECONDS}

    def _judge(self, path: str, found: Found, now: float) -> None:
        before = self._unfinished.pop(path, None)
        missed = self._finished.pop(path, None)
        if missed is not None and found.is_renamed and missed.signature.inode != found.signature.inode:
            self._rewritten_at[path] = now  # It was replaced while it waited for company.
        self._refused.pop(path, None)
        self._unordered.discard(path)
        first_seen = self._first_seen.setdefault(path, now)
        if before is not None and before.found.signature == found.signature:
            changed_at = before.changed_at
            settles_at = before.settles_at
        else:
            is_brief = found.seems_renamed and before is None
            changed_at = now
            settles_at = now + (min(_BRIEFLY, self._settle_seconds) if is_brief else self._settle_seconds)
        is_open = found.writer is Writer.CERTAIN
        if found.writer is Writer.LIKELY:
            is_open = now < changed_at + QUIET_SECONDS
        if before is not None and (is_open or changed_at == now):
            self._leave_doubtful_folder(path)

        last_closed = None if before is None else before.last_closed
        overdue_at = first_seen + self._settle_seconds
        is_rewritten = not is_open and last_closed is not None and _is_rewritten(last_closed, found)
        is_busy_name = path in self._rewritten_at or (is_rewritten and now >= overdue_at)
        if is_open:
            is_finished = now >= overdue_at and is_json_lines(path) and path not in self._folders
        elif is_busy_name and found.signature.size:
            self._rewritten_at[path] = now
            is_finished = True
        else:
            has_lines = found.has_whole_lines or is_json_lines(path)
            is_finished = found.is_renamed or now >= settles_at or (has_lines and now >= overdue_at)

        if path in self._folders:
            self._folders[path].files[path] = found if is_finished else None
        if is_finished:
            self._finished[path] = found
            if is_open or is_busy_name or not (found.is_renamed or now >= settles_at):
                self._unordered.add(path)
            return
        check_at = now + _WRITER_POLL if is_open else settles_at
        if now < overdue_at:
            check_at = min(check_at, overdue_at)
        last_closed = last_closed if is_open else found
        self._unfinished[path] = _Unfinished(found, last_closed, settles_at, changed_at, check_at, is_open)

    def _leave_doubtful_folder(self, path: str) -> None:
        """A program is writing in this folder. Unless we saw it renamed in, it is an ordinary one."""
        folder = self._folders.get(path)
        if folder is not None and not folder.is_certain:
            folder.is_renamed = False
            self._leave_folder(path)

    def _leave_folder(self, path: str) -> None:
        if (folder := self._folders.pop(path, None)) is not None:
            del folder.files[path]

    def gone(self, path: str) -> None:
        """Note that a path has nothing to send, or no longer."""
        self._unfinished.pop(path, None)
        self._finished.pop(path, None)
        self._refused.pop(path, None)
        self._half_lines.pop(path, None)
        self._unordered.discard(path)
        self._first_seen.pop(path, None)
        self._leave_folder(path)

    def keep_half_line(self, path: str, now: float) -> None:
        """Note that all of a file is sent but its last line, which is incomplete."""
        self.gone(path)
        self._half_lines[path] = now

    def refuse(self, path: str, signature: Signature, why: str) -> None:
        """Note that a file cannot be sent as it is."""
        self.gone(path)
        self._refused[path] = signature, why

    def hold_back(self, path: str, signature: Signature, why: str) -> None:
        """Like `refuse`, but its folder waits. Without a reason, the file only has to be checked again."""
        del self._finished[path]
        self._folders[path].files[path] = None
        if why:
            self._refused[path] = signature, why

    def to_check(self, now: float) -> list[str]:
        """Return the files that may be finished by now."""
        return [path for path, file in self._unfinished.items() if now >= file.check_at]

    def next_check(self) -> float:
        return min((file.check_at for file in self._unfinished.values()), default=math.inf)

    # --- what leaves ------------------------------------------------------------------------------

    def ready(self) -> Iterator[Ready]:
        """Yield what may leave, in order. It stays here until each file is `gone` or refused."""
        settling = (file.found.turn for file in self._unfinished.values() if not file.is_open)
        first_settling = min(settling, default=None)
        seen: set[NewFolder] = set()
        for path, found in self._finished.items():
            if first_settling is not None and found.turn >= first_settling and path not in self._unordered:
                continue
            folder = self._folders.get(path)
            if folder is None:
                yield Ready({path: found})
            elif folder not in seen:
                seen.add(folder)
                files = {path: file for path, file in sorted(folder.files.items()) if file is not None}
                if len(files) == len(folder.files):
                    yield Ready(files, folder)

    def is_busy_name(self, path: str) -> bool:
        return path in self._rewritten_at

    # --- for people -------------------------------------------------------------------------------

    def unsent(self) -> list[str]:
        return [*self._finished, *self._unfinished]

    def refusals(self) -> dict[str, str]:
        return {path: why for path, (_, why) in self._refused.items()}

    def half_lines(self) -> list[str]:
        return [
            path for path in self._half_lines if path not in self._finished and path not in self._unfinished
        ]

    def overdue(self, now: float) -> dict[str, str]:
        """Return why each file has been unfinished for long."""
        stuck = (path for path, since in self._half_lines.items() if now >= since + OVERDUE_SECONDS)
        reasons = dict.fromkeys(stuck, HALF_LINE)
        for path, file in self._unfinished.items():
            if now >= self._first_seen[path] + max(OVERDUE_SECONDS, self._settle_seconds):
                why = "a program has it open for writing" if file.is_open else "a program keeps changing it"
                if path in self._folders:
                    why += ", and the rest of its folder waits for it"
                reasons[path] = why
        return reasons


def _is_rewritten(before: Found, after: Found) -> bool:
    """Return whether a program has replaced a file's data, and not added to it or updated a header."""
    if before.signature == after.signature or not before.signature.size:
        return False
    if after.signature.size < before.signature.size:
        return True
    pairs = list(zip(before.samples, after.samples))
    changed = sum(not new.startswith(old) for old, new in pairs)
    return 2 * changed > len(pairs)
