"""Warn when one node's file of games appears to continue that of a node that is gone.

A machine that loses its data folder joins as a new node, and publishes its games again. Equal names prove
nothing, because all players may write `selfplay.db`, so a node that holds both files compares samples.
That is still a guess: nothing is deleted or hidden, and the user decides.

A reader may have written to the old file, whose node can no longer repair it. Programs still find that file,
so it is compared too.
"""

import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import trio

from ringgossip._base.locations import AUTHORITY
from ringgossip._base.passes import SMALL_BYTES, rest_after
from ringgossip._base.text import names_text, quoted
from ringgossip.content.extracts import is_extract
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.folders.sharing.continuations import possible_continuations
from ringgossip.kinds import KINDS
from ringgossip.node.engine import Engine
from ringgossip.node.polling import Poll
from ringgossip.problems import Problem, problem
from ringgossip.storage.published.sources import is_missing
from ringgossip.storage.snapshots.samples import Overlap, overlap_of_copies

CHECK_INTERVAL = 5.0
_MAX_FILES: Final = 5000
_MAX_PAIRS: Final = 200  # comparisons in one round
_MAX_WARNINGS: Final = 5
_SAMPLE_BYTES: Final = 1 << 16  # at each end of JSON Lines


class _Continuation(NamedTuple):
    key: ArtifactKey
    overlap: Overlap


class ContinuedGames:
    """Compares each file of a gone node, once, with the later files that may continue it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._query = engine.core.query
        self._compared: dict[Record, set[ArtifactKey]] = {}  # the files that do not continue it
        self._continued: dict[Record, _Continuation] = {}
        self._delivered: dict[Record, Path] = {}  # of the continued files; `retire` leaves these in place
        data = engine.store.data
        self._authority = data if (data / AUTHORITY).is_dir() else "AUTHORITY"

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each node whose games seem to be listed twice."""
        by_node = {old.origin: old for old, new in self._continued.items() if self._is_double(old, new.key)}
        for old in islice(by_node.values(), _MAX_WARNINGS):
            new = self._continued[old]
            text = f"{new.key.text} appears to continue {old.key.text}, whose node is gone"
            if new.overlap is Overlap.NEWEST:
                text += ": its newest games count twice, and only the old file has its oldest"
            else:
                text += ": these games count twice"
            yield problem("games_continued", text, self._remedy(old, new.key))

    def _remedy(self, old: Record, new: ArtifactKey) -> str:
        path = self._delivered.get(old)
        delete = "delete its delivered files" if path is None else f"`rm {quoted(path)}`"
        if not self._query.is_current_name(old.key):
            return f"the old one has ended, but is still delivered: {delete}"
        if old.origin == new.origin:  # It went before it could end the old name. `retire` would end both.
            names = names_text(self._renamed_on(old.origin))
            return f"start that node again if it renamed the file; else have your programs skip {names}"
        return (
            f"`ringgossip retire {quoted(self._authority)} --node {quoted(old.origin)}` "
            "unlists all files of that node, "
            f"so check with --dry-run first; then {delete}"
        )

    def _renamed_on(self, node: str) -> list[str]:
        """Return the names of a gone node whose games it has also published under a later name."""
        return sorted(
            old.name
            for old, new in self._continued.items()
            if old.origin == new.key.origin == node and self._is_double(old, new.key)
        )

    def _is_double(self, old: Record, new: ArtifactKey) -> bool:
        if self._query.visible(old.key) != old and old not in self._changed():
            return False  # It has a later version, which was not compared.
        is_read = self._query.is_current_name(old.key) or old in self._delivered
        return (
            is_read
            and self._query.is_current_name(new)
            and not self._query.is_living(old.origin, trio.current_time())
        )

    def _changed(self) -> list[Record]:
        """Return the versions whose replicas a program has changed, and that are still at their paths."""
        changed = self._engine.store.awaiting_repair()
        return [record for record in changed if self._query.visible(record.key) is None]

    async def run(self) -> None:
        """Compare until cancelled."""
        poll = Poll(CHECK_INTERVAL, max_factor=2)
        while True:
            await self._compare(self._due())
            if self._continued:
                find = partial(self._find_deliveries, list(self._continued))
                self._delivered = await self._engine.pools.folders.call(find)
            await trio.sleep(rest_after(self._query.inventory_count()))
            await poll.wait(has_work=bool(self._compared))

    def _find_deliveries(self, records: list[Record]) -> dict[Record, Path]:
        """Return where programs still find these files. Blocks."""
        rules = [rule for rule in self._engine.config.deliver if rule.is_by_node]
        paths = ((old, rule.folder / old.origin / old.name) for old in records for rule in rules)
        return {old: path for old, path in paths if not is_missing(str(path))}

    def _due(self) -> list[tuple[Record, list[Record]]]:
        """Return the files of gone nodes, each with the later files that it has not been compared with."""
        self._continued = {old: new for old, new in self._continued.items() if self._is_double(old, new.key)}
        before, self._compared = self._compared, {}
        due = []
        room = _MAX_PAIRS
        for old, later in self._gone_files():
            compared = self._compared[old] = before.get(old, set())
            if room and old not in self._continued:
                fitting = (new for new in later if new.key not in compared)
                if candidates := list(islice(fitting, room)):
                    due.append((old, candidates))
                    room -= len(candidates)
        return due

    def _gone_files(self) -> Iterator[tuple[Record, list[Record]]]:
        held = [*self._query.all_visible(), *self._changed()]
        if rest_after(len(held)):  # Of very many files, leave out the small ones that were written only once.
            held = [record for record in held if record.sequence > 1 or record.size >= SMALL_BYTES]
            del held[:-_MAX_FILES]
        games = (record for record in held if KINDS[record.kind].has_games)
        current = (record for record in games if record.size and self._query.is_current_name(record.key))
        delivered = (record for record in current if not is_extract(record.key))
        return possible_continuations(delivered, partial(self._query.is_living, now=trio.current_time()))

    async def _compare(self, due: Sequence[tuple[Record, list[Record]]]) -> None:
        for old, candidates in due:
            for candidate in candidates:
                new = self._query.visible(candidate.key) or candidate
                found = await self._engine.pools.chores.call(partial(self._overlap, old, new))
                if found is not Overlap.NONE:
                    self._continued[old] = _Continuation(new.key, found)
                    break
                if self._query.visible(new.key) == new:  # Otherwise it was replaced while we read it.
                    self._compared[old].add(new.key)

    def _file_of(self, record: Record) -> Path | None:
        return self._engine.store.path_of(record) or self._engine.store.changed_file(record)

    def _overlap(self, old: Record, new: Record) -> Overlap:
        """Return which samples of `old` are in `new`. Blocks."""
        old_file = self._file_of(old)
        new_file = self._file_of(new)
        if old_file is None or new_file is None:
            return Overlap.NONE
        with suppress(OSError, sqlite3.Error, UnicodeError):
            if not old.is_jsonl:
                return overlap_of_copies(old_file, new_file, by_common_columns=True)
            if _has_lines(old_file, new_file, old.size):
                return Overlap.ALL
        return Overlap.NONE


def _has_lines(old: Path, new: Path, size: int) -> bool:
    length = min(size, _SAMPLE_BYTES)
    with old.open("rb") as earlier, new.open("rb") as later:
        return all(
            os.pread(earlier.fileno(), length, offset) == os.pread(later.fileno(), length, offset)
            for offset in (0, size - length)
        )
