"""Warn when one node's file of games appears to continue that of a node that is gone.

A machine that loses its data folder joins as a new node, and publishes its games again. Equal names prove
nothing, because all players may write `selfplay.db`, so a node that holds both files compares samples.
That is still a guess: nothing is deleted or hidden, and the user decides.
"""

import os
import shlex
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from ringgossip._base.locations import AUTHORITY
from ringgossip.content.descent import has_fewer_games
from ringgossip.content.extracts import is_extract
from ringgossip.content.kinds.games import uri_of
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.kinds import KINDS
from ringgossip.node.engine import Engine
from ringgossip.problems import Problem, problem
from ringgossip.storage.snapshots.samples import has_sampled_rows, take_sample

CHECK_INTERVAL = 5.0
_MAX_DUTY: Final = 0.002  # of one core, for listing the pairs
_MAX_GONE: Final = 100  # of each name, only the files of the nodes that went last are compared
_MAX_PAIRS: Final = 200  # comparisons in one round
_MAX_WARNINGS: Final = 5
_SAMPLE_BYTES: Final = 1 << 16  # at each end of JSON Lines


class ContinuedGames:
    """Compares each file of a gone node, once, with the later files of the same name."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._compared: dict[Record, set[str]] = {}  # the origins whose files do not continue it
        self._continued: dict[Record, ArtifactKey] = {}
        data = engine.store.data
        self._authority = shlex.quote(str(data)) if (data / AUTHORITY).is_dir() else "AUTHORITY"

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each node whose games seem to be listed twice."""
        by_node = {
            old.origin: (old, new) for old, new in self._continued.items() if self._is_double(old, new)
        }
        for old, new in islice(by_node.values(), _MAX_WARNINGS):
            yield problem(
                "games_continued",
                f"{new.text} appears to continue {old.key.text}, whose node is gone: these games count twice",
                f"`ringgossip retire {self._authority} --node {old.origin}` unlists all files of that node, "
                "so check with --dry-run first; then delete its delivered files",
            )

    def _is_double(self, old: Record, new: ArtifactKey) -> bool:
        if self._query.visible(old.key) != old:
            return False  # It has a later version, which was not compared.
        is_listed = not (self._query.is_unlisted(old.key) or self._query.is_unlisted(new))
        return is_listed and not self._query.is_living(old.origin, trio.current_time())

    async def run(self) -> None:
        """Compare until cancelled."""
        while True:
            began = time.thread_time()
            due = self._due()
            seconds = time.thread_time() - began
            await self._compare(due)
            await trio.sleep(max(CHECK_INTERVAL, seconds / _MAX_DUTY))

    def _due(self) -> list[tuple[Record, list[Record]]]:
        """Return the files of gone nodes, each with the later files that it has not been compared with."""
        self._continued = {old: new for old, new in self._continued.items() if self._is_double(old, new)}
        before, self._compared = self._compared, {}
        due = []
        room = _MAX_PAIRS
        for old, later in self._gone_files():
            compared = self._compared[old] = before.get(old, set())
            if room and old not in self._continued:
                fitting = (
                    new for new in later if new.origin not in compared and not has_fewer_games(old, new)
                )
                if candidates := list(islice(fitting, room)):
                    due.append((old, candidates))
                    room -= len(candidates)
        return due

    def _gone_files(self) -> Iterator[tuple[Record, list[Record]]]:
        by_name: dict[tuple[str, str], list[Record]] = {}
        for record in self._query.all_visible():
            if is_extract(record.key):
                continue  # Several holders publish the same rows, and none is delivered.
            if KINDS[record.kind].has_games and not self._query.is_unlisted(record.key):
                by_name.setdefault((record.kind, record.name), []).append(record)
        now = trio.current_time()
        for records in by_name.values():
            records.sort(key=lambda record: -record.life.published_at)
            gone = (at for at in range(1, len(records)) if not self._query.is_living(records[at].origin, now))
            for at in islice(gone, _MAX_GONE):
                yield records[at], records[:at]

    async def _compare(self, due: Sequence[tuple[Record, list[Record]]]) -> None:
        for old, candidates in due:
            for candidate in candidates:
                new = self._query.visible(candidate.key) or candidate
                continues = await self._engine.pools.chores.call(partial(self._continues, old, new))
                if continues:
                    self._continued[old] = new.key
                    break
                if self._query.visible(new.key) == new:  # Otherwise it was replaced while we read it.
                    self._compared[old].add(new.origin)

    def _continues(self, old: Record, new: Record) -> bool:
        """Return whether samples of `old` are in `new`. Blocks."""
        old_file = self._engine.store.path_of(old)
        new_file = self._engine.store.path_of(new)
        if old_file is None or new_file is None:
            return False
        with suppress(OSError, sqlite3.Error):
            return _has_lines(old_file, new_file, old.size) if old.is_jsonl else _has_rows(old_file, new_file)
        return False


def _has_lines(old: Path, new: Path, size: int) -> bool:
    length = min(size, _SAMPLE_BYTES)
    with old.open("rb") as earlier, new.open("rb") as later:
        return all(
            os.pread(earlier.fileno(), length, offset) == os.pread(later.fileno(), length, offset)
            for offset in (0, size - length)
        )


def _has_rows(old: Path, new: Path) -> bool:
    with _opened(old) as database:
        sample = take_sample(database, "")
    with _opened(new) as database:
        return has_sampled_rows(database, sample)


def _opened(path: Path) -> "closing[sqlite3.Connection]":
    return closing(sqlite3.connect(f"{uri_of(path)}?mode=ro&immutable=1", uri=True))
