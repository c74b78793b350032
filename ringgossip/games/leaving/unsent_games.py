"""Remember the files that have left a shared folder with games that may never have been published.

A drain fails for each of them, also after a restart. That ends when a later version of the file has its
games, because the user has put it back, or when the user dismisses it. Dismissing changes no artifact.
"""

import math
import os
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.text import names_text, quoted
from ringgossip.games.leaving.unsent_rows import UnsentFile, UnsentRows
from ringgossip.problems import Problem, problem
from ringgossip.runtime.engine import Engine

_MAX_WARNINGS: Final = 20
_BEFORE_START: Final = -math.inf

_Key = tuple[bytes, bytes]


def path_of(file: UnsentFile) -> Path:
    """Return where a user would look for a file: where it was moved to, or else where it was."""
    return Path(os.fsdecode(file.moved_to or file.path))


class UnsentGames:
    """The list of one peer. It outlasts the `share:` entry through which a file has come."""

    def __init__(self, engine: Engine) -> None:
        self._pool = engine.pools.index
        self.rows = UnsentRows(engine.store.index)
        self._files: dict[_Key, UnsentFile] = {}
        self._added_at: dict[_Key, float] = {}
        self.being_sent: set[_Key] = set()  # They are stored in case of a crash, but are no problem yet.
        for file in self.rows.unsent():
            self._note(file, _BEFORE_START)

    def add(self, file: UnsentFile) -> None:
        """Add a file, or replace what is known of it."""
        self._note(file, trio.current_time())
        self._store(partial(self.rows.put_unsent, file))

    def _note(self, file: UnsentFile, now: float) -> None:
        self._files[file.key] = file
        self._added_at.setdefault(file.key, now)

    def remove(self, files: Iterable[UnsentFile]) -> None:
        """Forget files that were published after all."""
        known = [file for file in files if file.key in self._files]
        for file in known:
            del self._files[file.key]
            del self._added_at[file.key]
        self._store(partial(self.rows.forget_unsent, known))

    def _store(self, write: Callable[[], None]) -> None:
        """A disk that fails is reported by the next publication, and the list stays in memory."""
        self._pool.submit(write, lambda _: None, lambda _: None)

    async def dismiss(self, path: Path) -> list[str]:
        """Forget the files that were at or below a path, or were moved there; return where they were."""
        paths = {path, Path(await self._pool.call(partial(os.path.realpath, path)))}
        files = [file for file in self._given_up() if any(_is_below(file, top) for top in paths)]
        self.remove(files)
        await self._pool.call(self.rows.commit)
        return sorted({os.fsdecode(file.path) for file in files})

    def _given_up(self) -> list[UnsentFile]:
        return [file for key, file in self._files.items() if key not in self.being_sent]

    def __bool__(self) -> bool:
        return bool(self._files)

    def below(self, folder: Path) -> list[tuple[str, UnsentFile, float]]:
        """Return the given-up files of a folder, each with its name there and the time when it was added."""
        top = os.fsencode(f"{folder}/")
        files = (file for file in self._given_up() if file.path.startswith(top))
        return [(os.fsdecode(file.path[len(top) :]), file, self._added_at[file.key]) for file in files]

    def paths(self, *, fails_stop: bool) -> list[str]:
        """Return the files for which a stop fails too, or else the others.

        A stop fails only for writes that this run has seen. Otherwise each clean-up on NFS would fail it.
        """
        files = (file for file in self._files.values() if self._is_known_now(file) == fails_stop)
        return sorted({str(path_of(file)) for file in files})

    def _is_known_now(self, file: UnsentFile) -> bool:
        return not file.is_in_doubt and self._added_at[file.key] != _BEFORE_START

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each cause."""
        by_cause: dict[tuple[bool, str], list[UnsentFile]] = {}
        for file in self._given_up():
            by_cause.setdefault((file.is_in_doubt, file.obstacle), []).append(file)
        for files in list(by_cause.values())[-_MAX_WARNINGS:]:
            yield warning_of(files)


def warning_of(files: list[UnsentFile]) -> Problem:
    """Return the warning for files that have one obstacle."""
    first = files[0]
    paths = [os.fsdecode(file.path) for file in files]
    how = f"was moved to {path_of(first)}" if first.moved_to and len(files) == 1 else "left the shared folder"
    command = f"ringgossip status --dismiss {quoted(os.path.commonpath(paths))}"
    remedy = f"put back what you still have, or give those games up with `{command}`"
    if first.is_in_doubt:
        text = f"{names_text(paths)} {how}, perhaps with unsent games: {first.obstacle}"
        return problem("games_in_doubt", text, remedy)
    text = f"{names_text(paths)} {how} before the last changes were published: {first.obstacle}"
    return problem("not_published", text, remedy)


def _is_below(file: UnsentFile, top: Path) -> bool:
    return any(Path(os.fsdecode(path)).is_relative_to(top) for path in (file.path, file.moved_to) if path)
