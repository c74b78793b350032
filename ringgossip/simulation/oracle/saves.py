"""What a reader's folder shows of a program that saves into a mirror.

The program reports when it has finished a save. With commits it tells its peer too, and a reader must have
exactly a committed state.

Without commits the peer has to guess. It still promises: no truncated file arrives, no file goes which
the author has, the last save arrives if the program has finished it, and what it has rotated away goes.
`history.py` checks that the state before stays.
 Any other save that a reader sees in part is a *wrong grouping*. Those are counted, whether or
not a peer could have known better, so nothing here depends on names, pauses or warnings.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from ringgossip.content.record import ArtifactKey, Record
from ringgossip.simulation.oracle.folders import Folder
from ringgossip.simulation.oracle.safety import Oracle, Violation, label

_GUARANTEE: Final = "saves_whole"
_KIND: Final = "models"


@dataclass(slots=True, eq=False)
class Written:
    """One finished content of a file."""

    role: str  # the same for the corresponding files of all saves
    name: str
    root: bytes
    attempt: int  # counts the saves, killed ones included
    save: list[Written] | None = None  # None unless the program has finished that save


@dataclass(slots=True)
class SaveHistory:
    """What one program has done."""

    author: str
    is_judged: bool = True  # False if its folder is no mirror, or anything else handles its files.
    contents: dict[bytes, Written] = field(default_factory=dict)
    names: set[str] = field(default_factory=set)
    on_disk: dict[str, bytes | None] = field(default_factory=dict)  # None: truncated
    whole: list[list[Written]] = field(default_factory=list)  # the saves that it has finished
    commits: list[dict[str, bytes]] = field(default_factory=list)  # if it commits: its folder at each
    unnoticed: set[str] = field(default_factory=set)  # deleted after the last commit, and before a start
    has_lost_disk: bool = False
    is_irregular: bool = False  # The program was killed, or its peer was restarted after it began.
    is_interrupted: bool = False  # A file was written after the last finished save.
    misgrouped: set[int] = field(default_factory=set)  # the attempts that a reader saw in part
    _current: list[Written] = field(default_factory=list)
    _attempt: int = 0
    _is_writing: bool = False

    @property
    def is_saving(self) -> bool:
        """Whether a save has begun, and has neither been finished nor killed."""
        return self._is_writing or bool(self._current)

    def wrote(self, role: str, name: str, root: bytes | None) -> None:
        """Note that a file is finished; without `root`, that it is begun."""
        self._is_writing, self.is_interrupted = root is None, True
        self.names.add(name)
        self.on_disk[name] = root
        if root is not None:
            self.contents[root] = Written(role, name, root, self._attempt)
            self._current.append(self.contents[root])

    def peer_started(self) -> None:
        """Note the uncommitted deletions, which a peer that starts now cannot know of."""
        self.is_irregular |= bool(self.names)
        self.unnoticed.update(
            name for state in self.commits[-1:] for name in state if name not in self.on_disk
        )

    def committed(self, state: dict[str, bytes]) -> None:
        """Note the root of each file at a commit that has succeeded."""
        self.commits.append(state)

    def deleted(self, name: str) -> None:
        """Note that the program has deleted a file."""
        self.on_disk.pop(name, None)

    def finished(self) -> None:
        """Note the end of a save."""
        self.whole.append(self._current)
        self.is_interrupted = False
        for file in self._current:
            file.save = self._current
        self._begin_next()

    def discard_last(self) -> None:
        """Note that the user has deleted the last save, so that the one before it counts."""
        self.whole.pop()

    def killed(self) -> None:
        """Note that the program has stopped."""
        self.is_irregular = True
        self._begin_next()

    def _begin_next(self) -> None:
        self._current, self._is_writing = [], False
        self._attempt += 1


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

    def require_whole(self, placed: Record) -> None:
        """Judge a file after the batch that delivered it."""
        file = self._history.contents.get(placed.root)
        if file is None:
            raise self._violation("a truncated file was delivered", label(placed))
        if file.save is None or self._lacking(file.save):
            self._history.misgrouped.add(file.attempt)

    def require_replaced(self, removed: Record) -> None:
        """Judge the removal of a file, with those that were saved and deleted with it."""
        file = self._history.contents[removed.root]
        if self._is_excused(file):
            return
        if file.name in self._history.on_disk:
            raise self._violation("a file was removed that its author still has", label(removed))
        deleted = (other for other in file.save or () if other.name not in self._history.on_disk)
        if not all(self._is_replaced(other) or self._is_excused(other) for other in deleted):
            self._history.misgrouped.add(file.attempt)

    def _lacking_at_rest(self) -> list[Written]:
        """Return what the folder lacks of the last whole save that is still to be had."""
        author = self._oracle.machines.get(self._history.author)
        files = author.files if author is not None and author.running else {}
        for save in reversed(self._history.whole):
            if all(files.get(file.name) == file.root for file in save) or all(map(self._is_obtainable, save)):
                return self._lacking(save)
        return []

    def note_end(self) -> None:
        """Count the last whole save as wrongly grouped if it is still held back when the run ends."""
        if not self._history.commits:
            self._history.misgrouped.update(file.attempt for file in self._lacking_at_rest())

    def violations(self) -> Iterator[Violation]:
        """Yield what the folder lacks at rest, unless a killed program has left a part of a save behind."""
        if not self._history.is_interrupted and None not in self._history.on_disk.values():
            for file in self._lacking_at_rest():
                yield self._violation("the last whole save is not delivered", file.name)
        for file in self._surplus_at_rest():
            yield self._violation("a deleted checkpoint stays", file.name)

    def _surplus_at_rest(self) -> list[Written]:
        """Return what the folder has beyond its author's, if the program and its peer ran undisturbed."""
        history = self._history
        author = self._oracle.machines.get(history.author)
        if author is None or not author.running or history.is_irregular or history.is_saving:
            return []
        deleted = (file for file in self._shown if file.name not in history.on_disk)
        return [file for file in deleted if not self._is_excused(file)]


class CommitView(ReaderView):
    """The same for a program that commits. No timing, name or warning excuses anything."""

    def _taken(self, state: Mapping[str, bytes]) -> set[tuple[str, bytes]]:
        return {
            (name, root) for name, root in state.items() if not self._is_excused(self._history.contents[root])
        }

    def require_whole(self, placed: Record) -> None:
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
