"""Find out for the core whether other versions on this disk have all games of an old one."""

import math
import sqlite3
from functools import partial

import trio

from ringgossip._base.text import names_text, printable
from ringgossip.content.kinds.jsonl import is_start_of_any
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.containment import OtherVersion, dropped_columns, missing_game
from ringgossip.games.collecting.faults import describe
from ringgossip.kinds import KINDS
from ringgossip.live.snapshots.samples import has_rows_of_its_own
from ringgossip.protocol.core import CompareGames, GameId
from ringgossip.runtime.engine import Engine


class Comparisons:
    """Performs `CompareGames`."""

    def __init__(self, engine: Engine) -> None:
        self._host = engine
        self._store = engine.store
        self._pools = engine.pools
        self._copies = engine.copies

    async def compare(self, effect: CompareGames) -> None:
        """Look for a game of a predecessor that the other versions lack."""
        try:
            missing = await self._missing(effect)
            problem = await self._dropped_columns(effect, missing) if missing else ""
        except (sqlite3.Error, OSError, OperationFailed, UnicodeError) as error:
            missing, problem = None, describe(error)
        self._host.perform(self._host.core.games_compared(missing, problem, trio.current_time()))

    async def _missing(self, effect: CompareGames) -> GameId | None:
        record, paths = effect.record, []
        for each in (record, *effect.others):
            if not await self._copies.verify(each, math.inf):
                return None
            if (path := self._store.path_of(each)) is None:
                if each == record:
                    return None  # It is being made whole; the next round tries again.
                raise OperationFailed(f"version {each.sequence} is stored as a delta")
            paths.append(path)
        if record.is_jsonl or not KINDS[record.kind].has_games:  # The whole file is the only witness.
            is_start = await self._pools.copiers.call(
                partial(is_start_of_any, paths[0], paths[1:], self._copies.stop.is_set)
            )
            # After a rotation, a version is kept under another path, and we may have read the next file.
            now_at = map(self._store.path_of, effect.others)
            if any(path not in (None, compared) for path, compared in zip(now_at, paths[1:], strict=True)):
                return None
            return () if is_start else ("",)
        pairs = zip(paths[1:], effect.others, strict=True)
        versions = [OtherVersion(path, other.sequence > record.sequence) for path, other in pairs]
        compare = partial(missing_game, paths[0], versions, effect.witness, self._copies.stop.is_set)
        if missing := await self._pools.copiers.call(compare):
            return missing
        # A table may hold the data of games without naming them.
        has_own_rows = await self._pools.copiers.call(
            partial(has_rows_of_its_own, paths[0], paths[1:], self._copies.stop.is_set)
        )
        return ("",) if has_own_rows else ()

    async def _dropped_columns(self, effect: CompareGames, missing: GameId) -> str:
        """Return a sentence if a game counts as missing only because a migration has dropped a column."""
        record = effect.record
        path = self._store.path_of(record)
        if path is None or missing == ("",):
            return ""
        versions = []
        for other in effect.others:
            if other_path := self._store.path_of(other):
                versions.append(OtherVersion(other_path, other.sequence > record.sequence))
        try:
            columns = await self._pools.copiers.call(
                partial(dropped_columns, path, versions, missing[0], self._copies.stop.is_set)
            )
        except sqlite3.Error, OSError, OperationFailed, UnicodeError:
            return ""  # The other version was replaced meanwhile. The result of the comparison stands.
        if not columns:
            return ""
        noun = "column" if len(columns) == 1 else "columns"
        names = names_text([printable(column)[:100] for column in columns])
        return f"it has the {noun} {names}, which the other versions of its games here lack"
