"""A program that saves checkpoints of several files, one after the other, and may be killed meanwhile."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from string import ascii_lowercase
from typing import Final
from zlib import crc32

from ringgossip.simulation.oracle.saves import SaveHistory
from ringgossip.simulation.stories.story import Checkpoints
from ringgossip.simulation.users.files import File, Files
from ringgossip.simulation.world import World

_KIND: Final = "models"
_POINTER_BYTES: Final = 100
_WORD_LETTERS: Final = 6
_GROWS_EVERY: Final = 2.0  # seconds, at most, between two writes to an open file

_Steps = Iterator[float]  # the seconds until the program's next step


class Program:
    """Carries out one `checkpoints` task on one machine, and reports each step to `history`."""

    def __init__(
        self,
        task: Checkpoints,
        world: World,
        index: int,
        files: Files,
        history: SaveHistory,
        random: Random,
        commit: Callable[[], bool] | None = None,
    ) -> None:
        """It calls `commit` after each save, which returns whether that worked."""
        self._commit = commit
        self.history = history
        self._task = task
        self._world = world
        self._index = index
        self._files = files
        self._random = random
        self._number = 1  # of the save that is being written, or comes next
        self._kept: list[list[str]] = []  # the new names of each finished save, with those of killed ones
        self._begun: list[str] = []  # the new names since the last finished save
        self._open: str | None = None
        self._process: _Steps | None = None

    def start(self) -> None:
        """Start the program, unless it is running."""
        if self._process is None:
            self._process = self._run()
            self._step(self._process)

    def kill(self, restart_after: float | None = None, *, skips: bool = False) -> None:
        """Kill the program if it is running. With `skips`, it does not repeat an interrupted save."""
        if self._process is None:
            return
        self._process = None
        if self._open is not None and (file := self._files.all.get((_KIND, self._open))) is not None:
            self._files.write((_KIND, self._open), replace(file, is_open=False))
        self._open = None
        self._number += skips and self.history.is_saving
        self.history.killed()
        if restart_after is not None:
            self._world.kernel.after(restart_after, self.start)

    def _step(self, process: _Steps) -> None:
        if self._index in self._world.gone:
            self.kill()
        if process is not self._process:
            return
        if (seconds := next(process, None)) is None:
            self._process = None
        else:
            self._world.kernel.after(seconds, self._step, process)

    def _run(self) -> _Steps:
        task = self._task
        while self._number <= task.saves:
            if task.keep is not None and task.delete_first:
                self._rotate(task.keep - 1)
            yield from self._save()
            self._number += 1
            self._kept.append(self._begun)
            self._begun = []
            if task.keep is not None:
                self._rotate(task.keep)
            if self._commit is not None:
                self._commit_save(self._commit)
            yield task.every
        if task.diverges and len(self._kept) > 1:
            self._delete(self._kept.pop())
            self.history.discard_last()

    def _commit_save(self, commit: Callable[[], bool]) -> None:
        for name in [name for name, root in self.history.on_disk.items() if root is None]:
            self._files.delete((_KIND, name))  # What a kill has left would make each commit fail.
            self.history.deleted(name)
        found = ((name, self._files.all.get((_KIND, name))) for name in sorted(self.history.names))
        state: dict[str, bytes] = {name: file.manifest.root for name, file in found if file is not None}
        if commit():
            self.history.committed(state)

    def _save(self) -> _Steps:
        task = self._task
        word = "".join(ascii_lowercase[int(self._random.random() * 26)] for _ in range(_WORD_LETTERS))
        for position, spelled in enumerate(task.files):
            if position:
                yield task.pause
            name = spelled.replace("{n}", str(self._number)).replace("{word}", word)
            self._begun += [name] if name != spelled else []
            self._open = name
            steps = max(1, math.ceil(task.writing / _GROWS_EVERY))
            for step in range(1, steps + 1):
                self._write(spelled, name, max(1, task.size * step // (steps + 1)), is_finished=False)
                yield task.writing / steps
            self._open = None
            self._write(spelled, name, task.size, is_finished=True)
        if task.pointer is not None:
            yield task.pause
            self._write(task.pointer, task.pointer, _POINTER_BYTES, is_finished=True)
        self.history.finished()

    def _write(self, spelled: str, name: str, size: int, *, is_finished: bool) -> None:
        manifest = self._world.next_content(self._index, _KIND, name, size, self._task.chunk_size)
        file = File(manifest, self._files.time(), inode=crc32(name.encode()))
        self._files.write((_KIND, name), replace(file, is_open=not is_finished, failed_check=not is_finished))
        self.history.wrote(spelled, name, manifest.root if is_finished else None)

    def _rotate(self, keep: int) -> None:
        while len(self._kept) > keep:
            self._delete(self._kept.pop(0))

    def _delete(self, names: list[str]) -> None:
        for name in names:
            self._files.delete((_KIND, name))
            self.history.deleted(name)
