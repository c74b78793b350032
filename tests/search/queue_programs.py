"""The programs at both ends of a queue, and what they know: each item that they wrote, and that they took.

An item is a file, one line of JSON Lines, or a folder. Its bytes start with its label, such as `<line-7>`.
"""

import json
import math
import os
import re
import shutil
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import BinaryIO

import trio

from tests.helpers.virtual.history import Finding, History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.queues import folder, paths, put
from tests.helpers.virtual.virtual_time import touch

LABEL = re.compile(r"<(?:file|line|folder)-\d+>")
TAKING = ("rmtree", "move", "files")  # what a trainer does with a folder
_EPISODE = "episode-"  # The name of each folder starts with it.


@dataclass
class Item:
    worker: str
    names: set[str]  # its paths in the outbox; a line has two after a rotation
    files: dict[str, str]  # the text by path in a folder; that of a file or a line has the key ""
    written_at: float  # infinite for a line whose second half is missing
    may_leave_folder: bool = False  # The worker's peer cannot know that this folder was renamed in.


@dataclass
class _Log:
    """A file of JSON Lines that a worker appends to."""

    path: Path
    file: BinaryIO | None = None
    half_line: str = ""  # the label of the line whose second half is missing


@dataclass
class Inbox:
    """What one trainer knows."""

    taken: Counter[str] = field(default_factory=Counter)  # by label
    last_lines: dict[str, int] = field(default_factory=dict)  # by path: the number of the last line read
    due_from: float = 0.0  # It must get the items that were written at this time or later.
    done_before: set[str] = field(default_factory=set)  # deleted from the outboxes before it started


def files_below(top: Path) -> set[str]:
    """Return the relative paths of a folder's files, without the peer's own."""
    found = (Path(parent, name) for parent, _, names in os.walk(top) for name in names)
    return {str(path)[len(str(top)) + 1 :] for path in found if not path.name.startswith(".ringgossip")}


def entries(machine: Machine) -> list[str]:
    """Return the paths of the files and of the folder items that an inbox or outbox holds."""
    top, found = folder(machine), []
    for parent, folders, names in os.walk(top):
        episodes = [name for name in folders if name.startswith(_EPISODE)]
        found += [Path(parent, name) for name in episodes if files_below(Path(parent, name))]
        found += [Path(parent, name) for name in names if not name.startswith(".ringgossip")]
        folders[:] = [name for name in folders if not name.startswith((_EPISODE, ".ringgossip"))]
    return sorted(str(path.relative_to(top)) for path in found)


def _text(path: Path) -> str:
    return path.read_text(errors="replace")


class QueuePrograms:
    def __init__(self, history: History) -> None:
        self.items: dict[str, Item] = {}  # by label
        self.folders: dict[str, str] = {}  # the label of each folder's name
        self.inboxes: defaultdict[str, Inbox] = defaultdict(Inbox)  # by trainer
        self._logs: dict[tuple[str, str], _Log] = {}  # by worker and name
        self._history = history

    def _report(self, fault: str, machine: str, name: str, detail: str = "") -> None:
        self._history.findings.append(Finding(fault, machine, name, detail))

    # --- workers ----------------------------------------------------------------------------------

    def write_files(self, worker: Machine, count: int, size: int) -> None:
        """Write files of at least `size` bytes. The first names are used again once they are free."""
        for _ in range(count):
            number = len(self.items)
            free = (name for name in ("r0", "r1", "r2") if not (folder(worker) / name).exists())
            name = next(free, f"step/{number}")
            label = f"<file-{number}>"
            text = label + Random(number).randbytes(size // 2).hex()
            self.items[label] = Item(worker.name, {name}, {"": text}, trio.current_time())
            put(worker, name, text)

    def write_folder(self, worker: Machine, count: int, *, is_nested: bool, is_built_inside: bool) -> str:
        """Build a folder of `count` files under a temporary name, rename it in, and return its name."""
        label, name = f"<folder-{len(self.items)}>", f"{_EPISODE}{len(self.items)}"
        parents = ("frames/left/", "", "frames/") if is_nested else ("",)
        files = {f"{parents[n % len(parents)]}{n}.bin": f"{label} {n}" for n in range(count)}
        temporary = (folder(worker) if is_built_inside else worker.work) / f"{name}.tmp"
        for path, text in files.items():
            (temporary / path).parent.mkdir(parents=True, exist_ok=True)
            (temporary / path).write_text(text)
            touch(temporary / path)
        for parent, _, _ in temporary.walk():
            touch(parent)
        temporary.rename(folder(worker) / name)
        self.folders[name] = label
        self.items[label] = Item(worker.name, {name}, files, trio.current_time(), worker.peer is None)
        return name

    def write_lines(self, worker: Machine, name: str, count: int, *, hold: bool, half: bool) -> None:
        """Complete the last line, and append `count` more. With `half`, the last of them stays incomplete."""
        log = self._logs.setdefault((worker.name, name), _Log(folder(worker) / name))
        self._complete_line(worker.name, log)
        for number in range(count):
            label = f"<line-{len(self.items)}>"
            line = json.dumps({"id": label, "reward": 1}) + "\n"
            self.items[label] = item = Item(worker.name, {name}, {"": line}, trio.current_time())
            if half and number == count - 1:
                log.half_line = label
                item.written_at = math.inf
                line = line[: len(line) // 2]
            self._append(worker.name, log, line)
        if not hold:
            self._close(log)

    def rotate_lines(self, worker: Machine, name: str) -> None:
        """Rename a file of lines within the outbox. A writer that has it open closes it only then."""
        if (log := self._logs.pop((worker.name, name), None)) is None:
            return
        self._complete_line(worker.name, log)
        if log.path.exists():
            self._history.reached["lines rotated"] += 1
            target = log.path.rename(log.path.with_stem(f"{log.path.stem}-{len(self.items)}"))
            for label in LABEL.findall(_text(target)):
                self.items[label].names.add(target.name)
        self._close(log)

    def finish_lines(self) -> None:
        """Complete every half line, and close every file."""
        for (worker, _), log in self._logs.items():
            self._complete_line(worker, log)
        self.close()

    def close(self) -> None:
        for log in self._logs.values():
            self._close(log)

    def _complete_line(self, worker: str, log: _Log) -> None:
        if not log.half_line:
            return
        if not log.path.exists():
            self._report("a half line was deleted", worker, log.path.name)
        item = self.items[log.half_line]
        item.written_at = trio.current_time()
        log.half_line = ""
        line = item.files[""]
        self._append(worker, log, line[len(line) // 2 :])

    def _append(self, worker: str, log: _Log, text: str) -> None:
        if log.file is not None and os.fstat(log.file.fileno()).st_nlink == 0:
            self._report("an open file was deleted", worker, log.path.name)
            self._close(log)
        if log.file is None:
            log.file = log.path.open("ab", buffering=0)
        log.file.write(text.encode())
        touch(log.path)

    def _close(self, log: _Log) -> None:
        if log.file is not None:
            log.file.close()
            log.file = None

    def in_outbox(self, worker: Machine) -> set[str]:
        """Return the labels of the items that a worker still has a file of."""
        labels = {label for name in paths(worker) for label in LABEL.findall(_text(folder(worker) / name))}
        return labels | {log.half_line for log in self._logs.values() if log.half_line}

    # --- trainers ---------------------------------------------------------------------------------

    def take(self, trainer: Machine, every: int = 1, how: str = "files") -> None:
        """Take each `every`-th entry of an inbox. `how` is one of `TAKING`."""
        for entry in entries(trainer)[::every]:
            path = folder(trainer) / entry
            if path.is_dir():
                self._take_folder(trainer, path, how)
                continue
            text = _text(path)
            path.unlink()
            if path.suffix == ".jsonl":
                self._read_lines(trainer, entry, text)
            else:
                self._count(trainer, entry, text)

    def is_whole(self, trainer: Machine, path: Path) -> bool:
        """Return whether a folder in an inbox has all its files; else report it."""
        label = self.folders.get(path.name, "")
        found, expected = files_below(path), self.items[label].files.keys() if label else set()
        if found != expected:
            self._report("a folder was seen in part", trainer.name, label, f"{len(found)} of {len(expected)}")
        return found == expected

    def _take_folder(self, trainer: Machine, path: Path, how: str) -> None:
        if not self.is_whole(trainer, path):
            return
        label = self.folders[path.name]
        files = self.items[label].files
        if any(_text(path / name) != text for name, text in files.items()):
            self._report("an item has wrong bytes", trainer.name, label)
        self._note_taken(trainer, label)
        self._history.reached[f"folder taken by {how}"] += 1
        if how == "files":
            for name in files:
                (path / name).unlink()
        elif how == "move":
            shutil.rmtree(path.rename(trainer.work / path.name))
        else:
            shutil.rmtree(path)

    def _read_lines(self, trainer: Machine, entry: str, text: str) -> None:
        last_lines = self.inboxes[trainer.name].last_lines
        for line in text.splitlines(keepends=True):
            if not line.endswith("\n"):
                self._report("a half line arrived", trainer.name, entry, line)
            elif label := self._count(trainer, entry, line):
                number = int(label.strip("<line->"))
                is_repeated = self.inboxes[trainer.name].taken[label] > 1
                if number < last_lines.get(entry, 0) and not is_repeated:
                    self._report("lines arrived out of order", trainer.name, entry, label)
                last_lines[entry] = number

    def _count(self, trainer: Machine, entry: str, text: str) -> str:
        """Count a file or a line as taken; return its label, or nothing if no worker wrote this text."""
        label = next(iter(LABEL.findall(text)), "")
        item = self.items.get(label)
        if item is None or item.files.get("") != text:
            self._report("an item has wrong bytes", trainer.name, entry, repr(text[:60]))
            return ""
        if entry not in {f"{item.worker}/{name}" for name in item.names}:
            self._report("an item has a wrong name", trainer.name, entry, label)
        self._note_taken(trainer, label)
        return label

    def _note_taken(self, trainer: Machine, label: str) -> None:
        inbox = self.inboxes[trainer.name]
        inbox.taken[label] += 1
        if inbox.taken[label] > 1:
            self._report("an item was taken twice", trainer.name, _sort_of(label), label)
        if label in inbox.done_before:
            self._report("a new inbox got an item that was done", trainer.name, _sort_of(label), label)

    def missing(self, trainer: Machine) -> list[str]:
        """Return the labels of the items that a trainer must get, and has not taken."""
        inbox = self.inboxes[trainer.name]
        due = (label for label, item in self.items.items() if inbox.due_from <= item.written_at < math.inf)
        return [label for label in due if label not in inbox.taken]


def _sort_of(label: str) -> str:
    """Return `file`, `line` or `folder`. A run keeps one finding for each fault and name."""
    return label[1:].partition("-")[0]
