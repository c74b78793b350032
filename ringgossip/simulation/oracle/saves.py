"""Whether a reader's folder shows whole saves of a program in a mirror: rules 2 to 5 of `docs/mirrors.md`.

The program reports when it has finished a save, which no peer can see. So nothing here depends on names.

The rules let a peer send less than such a save, and readers then see what the author's disk showed:

- the program is killed between two files, or pauses between them for the settle time;
- the peer is suspended in the middle of the save, which to it looks like such a pause;
- the program has got as far as such thinner saves did, and they are what is usual;
- no quiet moment has shown yet what is usual, and a minute has passed or the machine drains.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.simulation.oracle.folders import Folder
from ringgossip.simulation.oracle.safety import Oracle, Violation, label

_GUARANTEE: Final = "saves_whole"
_KIND: Final = "models"
_SETTLE_SECONDS: Final = 5.0
_SCAN_SECONDS: Final = 1.0  # A pause that exceeds the settle time by less may not be seen as quiet.
_LONGEST_WAIT: Final = 60.0


def has_distinct_saves(*, every: float, pause: float) -> bool:
    """Return whether timing shows where a save ends. If not, the manual promises nothing without commits."""
    return every >= _SETTLE_SECONDS or pause <= every


@dataclass(slots=True, eq=False)
class Written:
    """One finished content of a file."""

    role: str  # the same for the corresponding files of all saves
    name: str
    root: bytes
    attempt: int  # counts the saves, killed ones included
    period: int  # counts the quiet moments
    # Its save up to the first moment at which it may leave; None until then.
    save: list["Written"] | None = None


@dataclass(slots=True)
class SaveHistory:
    """What one program has done."""

    author: str
    is_judged: bool = True  # False if its folder is no mirror, or anything else handles its files.
    contents: dict[bytes, Written] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    on_disk: dict[str, bytes | None] = field(default_factory=dict)  # None: cut
    whole: list[list[Written]] = field(default_factory=list)  # the saves that it has finished
    commits: list[dict[str, bytes]] = field(default_factory=list)  # if it commits: its folder at each
    unnoticed: set[str] = field(default_factory=set)  # deleted after the last commit, and before a start
    has_lost_disk: bool = False
    _current: list[Written] = field(default_factory=list)
    _thinner: list[int] = field(default_factory=list)  # how many files each such save had
    _examples: int = 0  # the whole saves that the running peer has seen
    _attempt: int = 0
    _is_writing: bool = False
    _changed_at: float = -math.inf
    _has_paused: bool = False  # since then
    _is_unobserved: bool = False
    _period: int = 0
    _period_began: float = math.inf
    _knows_usual: bool = False  # The running peer has seen a quiet moment after a whole save.
    _periods: dict[str, int] = field(default_factory=dict)  # the period in which each file was last begun

    @property
    def is_saving(self) -> bool:
        """Whether a save has begun, and has neither been finished nor killed."""
        return self._is_writing or bool(self._current)

    def wrote(self, role: str, name: str, root: bytes | None, now: float) -> None:
        """Note that a file is finished; without `root`, that it is begun."""
        self.note_pause(now)
        if now >= self._changed_at + _SETTLE_SECONDS + _SCAN_SECONDS:
            self._period, self._period_began = self._period + 1, now
            self._knows_usual = self._examples > 0
        self._changed_at, self._has_paused, self._is_writing = now, False, root is None
        self._periods[name] = self._period
        self.names.add(name)
        self.on_disk[name] = root
        if root is not None:
            self.contents[root] = Written(role, name, root, self._attempt, self._period)
            self._current.append(self.contents[root])
            as_thin = sum(count <= len(self._current) for count in self._thinner)
            if as_thin > 1 or (as_thin and self._examples < 2):
                self._may_leave()

    def peer_started(self) -> None:
        """Note that the author's peer can learn what is usual only from what is still published."""
        self._examples, self._knows_usual = 0, False
        self.unnoticed.update(
            name for state in self.commits[-1:] for name in state if name not in self.on_disk
        )

    def committed(self, state: dict[str, bytes]) -> None:
        """Note the root of each file at a commit that has succeeded."""
        self.commits.append(state)

    def deleted(self, name: str) -> None:
        """Note that the program has deleted a file."""
        self.on_disk.pop(name, None)

    def note_pause(self, now: float) -> None:
        """Let the finished files leave if the program has done nothing for the settle time."""
        if now >= self._changed_at + _SETTLE_SECONDS and not self._has_paused:
            self._has_paused = True
            self._breaks_off()

    def note_peer(self, *, is_suspended: bool) -> None:
        """Note before a write whether the author's peer can see it."""
        if is_suspended and not self._is_unobserved:
            self._breaks_off()
        self._is_unobserved = is_suspended

    def note_sent(self, root: bytes, now: float, *, is_draining: bool) -> None:
        """Note that the peer signs a content. In a folder that is never quiet, it may go on its own."""
        is_overdue = is_draining or now >= self._period_began + _LONGEST_WAIT
        is_quiet = now >= self._changed_at + _SETTLE_SECONDS + _SCAN_SECONDS
        if (file := self.contents.get(root)) is None or is_quiet or not is_overdue:
            return
        if not self._knows_usual or "{word}" in file.role:  # Random names are never usual.
            file.save = [file]

    def may_be_held(self, file: Written) -> bool:
        """Return whether no quiet moment separates a file from one that is still cut."""
        return any(root is None and self._periods[name] == file.period for name, root in self.on_disk.items())

    def finished(self) -> None:
        """Note the end of a save."""
        self.whole.append(self._current)
        self._examples += not self._is_unobserved
        self._may_leave()
        self._begin_next()

    def killed(self) -> None:
        """Note that the program has stopped. A cut file holds back the rest of its save."""
        self._breaks_off()
        self._begin_next()

    def _breaks_off(self) -> None:
        if self._current and not self._is_writing:
            self._thinner.append(len(self._current))
            self._may_leave()

    def _begin_next(self) -> None:
        self._current, self._is_writing = [], False
        self._attempt += 1

    def _may_leave(self) -> None:
        for file in self._current:
            file.save = file.save or list(self._current)


class ReaderView:
    """Judges what one delivery folder shows of one program's files, at one moment."""

    def __init__(self, oracle: Oracle, folder: Folder, history: SaveHistory) -> None:
        self._oracle = oracle
        self._folder = folder
        self._history = history
        self._records: Mapping[str, Record] = {
            record.name: record for record in folder.present() if self.is_of_program(record)
        }
        shown = filter(None, (history.contents.get(record.root) for record in self._records.values()))
        self._shown = list(shown)

    def is_of_program(self, record: Record) -> bool:
        """Return whether a version is of one of the program's files."""
        return (record.kind, record.origin) == (_KIND, self._history.author) and (
            record.name in self._history.names
        )

    def _violation(self, fault: str, detail: str) -> Violation:
        return Violation(_GUARANTEE, fault, f"{detail} on {self._folder.machine}")

    def _is_replaced(self, file: Written) -> bool:
        return any(other.role == file.role and other.attempt > file.attempt for other in self._shown)

    def _is_excused(self, file: Written) -> bool:
        """Return whether the folder does not take a file, or a lifetime may have ended it."""
        rule, ledger = self._folder.rule(_KIND, file.name), self._oracle.ledger
        records = ledger.signed.get(ArtifactKey(_KIND, self._history.author, file.name), ())
        return rule is None or rule.once or any(map(ledger.may_be_aged, records))

    def _lacking(self, save: list[Written]) -> list[Written]:
        """A reader may skip a file for a later one, and cannot have one that was deleted before it left."""
        absent = (file for file in save if file not in self._shown and not self._is_excused(file))
        sent = (file for file in absent if file.name in self._history.on_disk or self._was_sent(file))
        return [file for file in sent if self._is_on_disk(file) or not self._is_replaced(file)]

    def _was_sent(self, file: Written) -> bool:
        return any(version.root == file.root for version in self._oracle.ledger.versions)

    def _is_on_disk(self, file: Written) -> bool:
        return self._history.on_disk.get(file.name) == file.root

    def _is_obtainable(self, file: Written) -> bool:
        running = (machine for machine in self._oracle.machines.values() if machine.running)
        return any(record.root == file.root for machine in running for record in machine.held)

    def require_whole(self, placed: Record, *, is_reported: bool) -> None:
        """Judge a file after the batch that delivered it. `is_reported`: `status` warns of its path."""
        file = self._history.contents.get(placed.root)
        if file is None:
            raise self._violation("a cut file was delivered", label(placed))
        if file.save is None:
            raise self._violation("a file of an unfinished save was delivered", label(placed))
        lacking = self._lacking(file.save)
        if lacking and not (is_reported and not all(map(self._is_obtainable, lacking))):
            raise self._violation("a save is torn", f"{label(placed)} came without its {lacking[0].name}")

    def require_replaced(self, removed: Record) -> None:
        """Judge the removal of a file, with those that were saved and deleted with it."""
        file = self._history.contents[removed.root]
        if self._is_excused(file):
            return
        if file.name in self._history.on_disk:
            raise self._violation("a file was removed that its author still has", label(removed))
        deleted = (other for other in file.save or () if other.name not in self._history.on_disk)
        if not all(self._is_replaced(other) or self._is_excused(other) for other in deleted):
            raise self._violation("a deleted save went before it was replaced", label(removed))

    def violations(self) -> Iterator[Violation]:
        """Yield what the folder lacks, at rest, of the last whole save that is still to be had."""
        author = self._oracle.machines.get(self._history.author)
        files = author.files if author is not None and author.running else {}
        for save in reversed(self._history.whole):
            is_in_folder = all(files.get(file.name) == file.root for file in save)
            is_due = is_in_folder and not any(map(self._history.may_be_held, save))
            if is_due or all(map(self._is_obtainable, save)):
                for file in self._lacking(save):
                    yield self._violation("the last whole save is not delivered", file.name)
                return


class CommitView(ReaderView):
    """The same for a program that commits. No timing, name or warning excuses anything."""

    def _taken(self, state: Mapping[str, bytes]) -> set[tuple[str, bytes]]:
        return {
            (name, root) for name, root in state.items() if not self._is_excused(self._history.contents[root])
        }

    def require_whole(self, placed: Record, *, is_reported: bool) -> None:
        if not any(state.get(placed.name) == placed.root for state in self._history.commits):
            raise self._violation("an uncommitted file was delivered", label(placed))

    def require_replaced(self, removed: Record) -> None:
        if (removed.name, removed.root) in self._taken(self._history.commits[-1]):
            raise self._violation("a file was removed that its author still has", label(removed))

    def violations(self) -> Iterator[Violation]:
        """Yield a violation unless the folder is a committed state: the last, while its author has that."""
        history = self._history
        author = self._oracle.machines.get(history.author)
        is_there = author is not None and author.running and not history.has_lost_disk
        shown = self._taken({file.name: file.root for file in self._shown})
        # By the manual, a deletion needs `expire` if the peer has missed it, or was lost before it was due.
        stay: set[tuple[str, bytes]] = set()
        for state in history.commits:
            files = self._taken(state)
            if files <= shown <= files | stay and (state is history.commits[-1] or not is_there):
                return
            stay.update(file for file in files if not is_there or file[0] in history.unnoticed)
        files_text = ", ".join(f"{file.name} of save {file.attempt + 1}" for file in self._shown)
        yield self._violation("a folder is not a committed state", files_text or "nothing")
