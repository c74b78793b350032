"""Merge new and changed games from source databases into the collected databases. SQLite only, no network.

Each source is read incrementally by rowid. A few remembered (rowid, game id) pairs, the anchors, show whether
the rowids are still valid; if not, all rows are compared. `compare` finds changes to older rows when the
collector is idle.
"""

import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from ringgossip._base.paths import exists
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.faults import SKIPPED, describe, is_corruption
from ringgossip.games.collecting.games import GameCopy, GameToRead, Rules
from ringgossip.games.collecting.progress import ProgressStore, Sequences, remove
from ringgossip.games.collecting.source import BATCH_BYTES, Anchors, GameRow, Reading, Source
from ringgossip.games.collecting.target import CollectedDatabase

BATCH: Final = 250  # games per transaction; users who write to a collected database wait for one batch
_MAX_ANCHORS: Final = 8
_NO_ROOM: Final = f"{SKIPPED}its database would exceed `collect.max_databases`"


class Merger:
    """Fills the collected databases in one folder according to one `Rules`. Not thread-safe.

    `newest` returns the current version of a source. An outdated version is closed early: while it is open,
    the peer cannot reuse its file for the next version and must write a whole new one.
    """

    def __init__(
        self,
        folder: Path,
        rules: Rules = Rules(),  # noqa: B008
        batch: int = BATCH,
        newest: Callable[[Source], Source] = lambda source: source,
    ) -> None:
        self._newest = newest
        self._folder = folder
        self._rules = rules
        self._batch = batch
        self.progress = ProgressStore(folder / f".{quote(rules.root, safe='')}.progress")
        self.progress.retry_skipped()
        self._sequences = Sequences(folder)
        self._targets: dict[str, CollectedDatabase] = {}
        self._reader = ThreadPoolExecutor(1, "ringgossip games")
        self._begun: _Pass | None = None  # the next source, opened for read-ahead

    def close(self) -> None:
        """Close all files."""
        self.let_go()
        self._reader.shutdown()
        for target in self._targets.values():
            target.close()
        self._targets.clear()
        self.progress.close()

    def __enter__(self) -> Merger:
        return self

    def __exit__(self, problem: object, *_: object) -> None:
        if problem is None:
            self.settle()
        self.close()

    def settle(self, after: float = 0.0) -> None:
        """Make new databases visible to readers once `after` seconds old. Call only between transactions."""
        for name, target in list(self._targets.items()):
            if target.is_intact():
                target.settle(after)
            current = self._target(name, check=True)
            self.progress.compare(name, current.identity, current.commits)

    def check_files(self) -> None:
        """Schedule a rebuild of collected databases that were deleted, are damaged, or lost commits.

        A deleted database returns only if a source still has games for it. Checks all databases, then raises
        the first error.
        """
        self.progress.reopen_if_deleted()
        errors = []
        for name in sorted(self._names()):
            try:
                target = self._targets.get(name)
                if (target is not None and target.is_intact()) or exists(self._path(name)):
                    self._target(name, check=True)
                    continue
                if target is not None:
                    self._targets.pop(name).close()
                remove(self._path(name))  # its -wal and -shm
                self.progress.forget(name)
            except (sqlite3.Error, OSError) as error:
                errors.append(OperationFailed(f"{name}.db cannot be opened: {describe(error)}"))
        if errors:
            raise errors[0]

    def is_due(self, source: Source) -> bool:
        """Return whether this version has not been read yet."""
        return self.progress.versions(source.key)[0] != source.version

    def is_unchecked(self, source: Source) -> bool:
        """Return whether this version's older rows have not been checked for changes yet."""
        return self.progress.versions(source.key)[1] != source.version

    # --- reading a source ---------------------------------------------------------------------

    def merge(self, source: Source, following: Source | None = None) -> Iterator[int]:
        """Merge the new games of a source; after each transaction, yield the number of rows processed.

        Stops early if a newer version arrives; the next call resumes there. `following` is the source to be
        merged next: it is read ahead while the last batch of this one is written.
        """
        begun, self._begun = self._begun, None
        if begun is None or begun.reading.source != source or begun.resets != self.progress.resets:
            self._end(begun)
            begun = self._begin(source)
        try:
            if not begun.reading.refusal:
                yield from self._merge(begun, following)
            else:
                self.progress.read(source.key, source.version, source.version, [], begun.reading.refusal)
        finally:
            for target in self._targets.values():
                target.detach()
            self._end(begun)

    def let_go(self) -> None:
        """Close the source that was opened for read-ahead, if any."""
        begun, self._begun = self._begun, None
        self._end(begun)

    def _begin(self, source: Source) -> _Pass:
        self.progress.enter_epoch(source.key, source.epoch)
        reading, progress = Reading(source, self._rules), self.progress
        begun = _Pass(reading, progress.resets, *progress.versions(source.key))
        try:
            if not reading.refusal:
                begun.anchors = progress.anchors(source.key)
                begun.start = reading.start(begun.anchors)
                if begun.start is None:
                    # No anchor is valid, so this pass reads all rows and also counts as the scan for changed
                    # rows.
                    begun.anchors, begun.checked = [], source.version
                begun.ahead = self._batches(begun)
                self._read_ahead(begun)
        except BaseException:
            self._end(begun)
            raise
        return begun

    def _end(self, begun: _Pass | None) -> None:
        if begun is not None:
            if begun.reads is not None:
                wait([begun.reads])
            begun.reading.close()

    def _read_ahead(self, begun: _Pass) -> None:
        """Start reading the source's next batch in the reader thread, if there is one."""
        batch = begun.batch = next(begun.ahead, None)
        begun.reads = None if batch is None else self._reader.submit(begun.reading.read, batch.games)

    def _batches(self, begun: _Pass) -> Iterator[_RowBatch]:
        reading = begun.reading
        waiting = self.progress.waiting(reading.source.key)
        while waiting:
            size = self._size(reading)
            ids, waiting = waiting[:size], waiting[size:]
            rows = reading.with_ids(ids)
            batch = self._sort(reading, rows)
            batch.taken += set(ids) - {row.id for row in rows}  # deleted from the source
            yield batch
        while rows := reading.after(begun.start, self._size(reading)):
            begun.start = rows[-1].position
            begun.anchors = _thinned([(begun.start, repr(rows[-1].id)), *begun.anchors])
            yield self._sort(reading, rows, begun.anchors)

    def _merge(self, begun: _Pass, following: Source | None) -> Iterator[int]:
        reading, source = begun.reading, begun.reading.source
        while begun.batch is not None and begun.reads is not None:
            batch = begun.batch
            for id_, copy in begun.reads.result():
                if isinstance(copy, str):
                    batch.left_out[id_] = copy
                else:
                    batch.copies.setdefault(copy.group, []).append(copy)
            # While one batch is written, the next one is read.
            self._read_ahead(begun)
            if begun.batch is None and following is not None:
                with suppress(Exception):  # The error is raised again when it is that source's turn.
                    self._begun = self._begin(following)
            if begun.resets != self.progress.resets:
                return
            self._take(reading, batch, begun.was_read, begun.checked)
            yield batch.size
            if begun.resets != self.progress.resets:
                # A collected database lost games, so this source must be read again from its first row.
                return
            # Stop only after a batch that had games, so that frequent versions cannot starve the merge.
            if batch.copies and begun.batch is not None and self._newest(source) != source:
                return
        anchors = begun.anchors if reading.has_rowids else []
        self.progress.read(source.key, source.version, begun.checked, anchors)

    def _size(self, reading: Reading) -> int:
        """Return the batch size in games, bounded by memory: one game can have megabytes."""
        return max(1, min(self._batch, BATCH_BYTES // reading.bytes_per_game))

    def compare(self, source: Source) -> Iterator[int]:
        """Scan a source's older rows for changes, and queue changed games for `merge`. Yields row counts."""
        reading = Reading(source, self._rules)
        try:
            start, changed = None, False
            while not reading.refusal and (rows := reading.after(start, self._batch)):
                start = rows[-1].position
                for game in self._sort(reading, rows).games:
                    self.progress.changed(source.key, game.id)
                    changed = True
                reading.close()  # The caller pauses here, and an open replica cannot be updated in place.
                yield len(rows)
                if (newest := self._newest(source)).epoch != source.epoch:
                    return  # `merge` reads all its rows.
                # The file may be newer than the peer's last report. `merge` checks what this scan queues.
                reading = Reading(replace(newest, verified=None) if newest.verified else newest, self._rules)
            was_read, _ = self.progress.versions(source.key)
            anchors = self.progress.anchors(source.key)
            self.progress.read(
                source.key, -1 if changed else was_read, source.version, anchors, reading.refusal
            )
        finally:
            reading.close()

    # --- batches ----------------------------------------------------------------------------------

    def _sort(self, reading: Reading, rows: list[GameRow], anchors: Anchors | None = None) -> _RowBatch:
        """Split rows into games to read, games that are known, and games that are left out."""
        source, batch = reading.source, _RowBatch(len(rows), anchors)
        found: dict[str, list[GameToRead]] = {}
        for row in rows:
            if isinstance(row.game, str):
                batch.left_out[row.id] = row.game
            else:
                found.setdefault(row.game.group, []).append(row.game)
        for name, games in found.items():
            if not self._has_room_for(name):
                batch.left_out |= {game.id: _NO_ROOM for game in games}
                continue
            batch.names.add(name)
            known = self._target(name).known(source, [game.id for game in games])
            for game in games:
                if known.get(game.id) == game.row:
                    batch.taken.append(game.id)
                else:
                    batch.games.append(game)
        return batch

    def _take(self, reading: Reading, batch: _RowBatch, was_read: int, checked: int) -> None:
        """Write a batch to the collected databases, and record the progress."""
        source, progress = reading.source, self.progress
        reading.verify()  # Do not skip games because another program modified the file.
        for name, copies in batch.copies.items():
            refused = self._target(name).take(reading, copies)
            batch.left_out |= refused
            batch.taken += [copy.id for copy in copies if copy.id not in refused]
        progress.begin()
        try:
            for name in sorted(batch.names):
                progress.goes_to(name, source.key)
                progress.wrote(name, self._targets[name].identity, self._targets[name].commits)
                progress.numbered(name, self._targets[name].sequence)
            for id_, reason in batch.left_out.items():
                progress.leave_out(source.key, id_, reason)
            progress.not_left_out(source.key, batch.taken)
            if batch.anchors is not None:
                progress.read(source.key, was_read, checked, batch.anchors)
        finally:
            progress.commit()

    # --- collected databases ----------------------------------------------------------------------

    def _names(self) -> set[str]:
        return {*self.progress.targets(), *self._targets}

    def _path(self, name: str) -> Path:
        return self._folder / f"{name}.db"

    def _has_room_for(self, name: str) -> bool:
        """Return whether this database exists, also beyond a limit that was lowered, or may be created."""
        if name in self._targets or exists(self._path(name)):
            return True
        limit = self._rules.max_databases
        return len(self._targets) < limit and len(self._names() - {name}) < limit

    def _target(self, name: str, *, check: bool = False) -> CollectedDatabase:
        """Return a collected database; with `check`, reopen it if its files were deleted or are damaged."""
        target, path = self._targets.get(name), self._path(name)
        if target is not None:
            if not check or target.is_intact():
                return target
            self._targets.pop(name).close()
            if target.is_damaged:
                _set_aside(path)
        self._sequences.advance(name, self.progress.last_number(name))
        try:
            target = CollectedDatabase(path, self._rules, self._sequences)
        except sqlite3.DatabaseError as error:
            if not is_corruption(error):
                raise
            _set_aside(path)
            target = CollectedDatabase(path, self._rules, self._sequences)
        self._targets[name] = target
        self.progress.compare(name, target.identity, target.commits)
        return target


@dataclass(slots=True)
class _RowBatch:
    """A batch of rows from a source, and the outcome for each."""

    size: int
    anchors: Anchors | None
    names: set[str] = field(default_factory=set)
    games: list[GameToRead] = field(default_factory=list)
    copies: dict[str, list[GameCopy]] = field(default_factory=dict)
    left_out: dict[Any, str] = field(default_factory=dict)
    taken: list[Any] = field(default_factory=list)


@dataclass(slots=True)
class _Pass:
    """The state of one pass over a source, including its next batch."""

    reading: Reading
    resets: int
    was_read: int
    checked: int
    start: Any = None
    anchors: Anchors = field(default_factory=list)
    ahead: Iterator[_RowBatch] = field(default_factory=lambda: iter(()))
    batch: _RowBatch | None = None
    reads: Future[list[tuple[Any, GameCopy | str]]] | None = None


def _set_aside(path: Path) -> None:
    """Rename a damaged database to `*.damaged`: users may want to recover what they wrote to it."""
    for suffix in ("", "-wal", "-shm"):
        beside = Path(f"{path}{suffix}")
        if exists(beside):
            beside.replace(f"{path}.damaged{suffix}")


def _thinned(anchors: Anchors) -> Anchors:
    """Return a subset of the anchors, at exponentially growing distances from the newest row.

    Most anchors stay near the end, because the newest rows are the likeliest to change.
    """
    kept = anchors[:1]
    for anchor in anchors[1:]:
        if anchors[0][0] - anchor[0] >= 4 * (anchors[0][0] - kept[-1][0]):
            kept.append(anchor)
    return kept[:_MAX_ANCHORS]
