"""Classify each copy of a game: a new game, a duplicate, or an update from the node that owns the game.

The node whose copy arrived first owns a game, and only that node can change it. Any other copy with the same
moves can only fill in columns and tables that the game's earlier sources lacked.
"""

import sqlite3
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ringgossip.games.collecting.games import GameCopy, fingerprint, moves_of, quoted, same
from ringgossip.games.collecting.rows import Copier
from ringgossip.games.collecting.source import Source, is_kept
from ringgossip.games.collecting.tables import Layouts

_MAX_PARAMETERS: Final = 500  # parameters per statement: SQLite may be built with a limit of 999
_SEEN: Final = "INSERT OR REPLACE INTO collected_copies VALUES(?, ?, ?, ?)"


@dataclass(slots=True)
class _Owner:
    """The source of a stored game's content, from its row in `collected_games`."""

    origin: str
    artifact: str
    layout: int | None
    revision: int
    content: bytes
    sketch: int


def among(database: sqlite3.Connection, query: str, values: Sequence[Any]) -> Iterator[Any]:
    """Append `IN (values)` to a query that ends with a column name, run it in batches, and yield the rows."""
    for start in range(0, len(values), _MAX_PARAMETERS):
        some = values[start : start + _MAX_PARAMETERS]
        yield from database.execute(f"{query} IN ({', '.join('?' * len(some))})", some)


class Merge:
    """Deduplicates and writes one batch of copies, within one transaction."""

    def __init__(
        self, database: sqlite3.Connection, source: Source, number: int, copier: Copier, group: str
    ) -> None:
        self._database = database
        self._execute = database.execute
        self._copier = copier
        self._shape = copier.shape
        self._layouts = Layouts(database)
        self._source = source
        self._number = number
        self._group = group
        self._games: Counter[tuple[str, str]] = Counter()
        self._copies = 0
        self._renamed = 0
        self._seen: dict[Any, tuple[int, Any, Any, bytes]] = {}
        # The games to write: id in the collected database -> (id in the source, whether the game is new).
        self._plan: dict[Any, tuple[Any, bool]] = {}
        self._texts: dict[Any, GameCopy] = {}  # The copies of the games in `_plan`, by collected id.

    def run(self, copies: Sequence[GameCopy]) -> None:
        """Classify all copies, and write the result."""
        for copy in self._decide_plain(copies):
            self._decide(copy)
        if self._plan or not copies:  # With no copies, this checks that the statements are valid.
            self._copier.write([(theirs, ours, is_new) for ours, (theirs, is_new) in self._plan.items()])
        self._count()

    def _decide_plain(self, copies: Sequence[GameCopy]) -> list[GameCopy]:
        """Fast path: handle clearly new games and exact duplicates in bulk; return the remaining copies."""
        ids = [copy.id for copy in copies]
        query = f"SELECT source_id FROM collected_copies WHERE source = {self._number} AND source_id"
        seen = {row[0] for row in among(self._database, query, ids)}
        query = "SELECT game_id, content, layout, origin FROM collected_games WHERE game_id"
        owners = {row[0]: row[1:] for row in among(self._database, query, ids)}
        others, new = [], []
        for copy in copies:
            owner = owners.get(copy.id)
            if copy.id in seen or (owner is not None and not self._adds_nothing(copy, *owner)):
                others.append(copy)
                continue
            seen.add(copy.id)
            if owner is None:
                new.append(copy)
            else:
                self._copies += 1
                self._seen[copy.id] = (self._number, copy.id, copy.id, copy.row)
        query = "SELECT sketch FROM collected_contents WHERE sketch"
        held = {row[0] for row in among(self._database, query, [copy.sketch() for copy in new])}
        plain = []
        for copy in new:
            if copy.sketch() in held:
                others.append(copy)
            else:
                held.add(copy.sketch())
                plain.append(copy)
                self._copies += 1
                self._seen[copy.id] = (self._number, copy.id, copy.id, copy.row)
        self._store([(copy, copy.id) for copy in plain])
        return others

    def _adds_nothing(self, copy: GameCopy, content: bytes, layout: int | None, origin: str) -> bool:
        is_covered = not self._layouts.missing(layout, self._copier.layout)
        return content == copy.quick and is_covered and origin != self._source.origin

    def _decide(self, copy: GameCopy) -> None:
        """Plan what to do with one copy, and record it as seen."""
        found = self._execute(
            "SELECT game_id, row FROM collected_copies WHERE source = ? AND source_id = ?",
            (self._number, copy.id),
        ).fetchone()
        if found is not None and found[1] == copy.row:
            return
        before = None if found is None else found[0]
        owner = None if before is None else self._owner(before)
        if owner is not None and self._may_change(owner):
            self._update(copy, before, owner)
            game = before
        else:
            game, is_past = self._find(copy)
            owner = None if game is None else self._owner(game)
            if is_past and owner and owner.origin == self._source.origin and is_kept(self._source.artifact):
                owner = None  # The origin began a new database and reused the id: these are two games.
            if owner is None:
                game = self._free_id(copy.id)
                self._renamed += game != copy.id
                self._store([(copy, game)])
            elif is_past:
                pass
            elif is_kept(owner.artifact) and self._may_change(owner):
                self._update(copy, game, owner)
            else:
                self._fill(copy, game, owner)
        self._copies += found is None
        self._seen[copy.id] = (self._number, copy.id, game, copy.row)

    def _may_change(self, owner: _Owner) -> bool:
        """Return whether this source may update the game. A kept version never overrides a current one."""
        source = self._source
        is_outdated = is_kept(source.artifact) and source.artifact != owner.artifact
        return owner.origin == source.origin and not is_outdated

    def _count(self) -> None:
        """Store the copies that were seen, and update the per-origin counts."""
        self._database.executemany(_SEEN, self._seen.values())
        for (origin, artifact), games in self._games.items():
            self._execute(
                "UPDATE collected_origins SET games = games + ? WHERE origin = ? AND artifact = ?",
                (games, origin, artifact),
            )
        self._execute(
            "UPDATE collected_origins SET copies = copies + ?, renamed = renamed + ? WHERE source = ?",
            (self._copies, self._renamed, self._number),
        )

    # --- identifying a game -----------------------------------------------------------------------

    def _find(self, copy: GameCopy) -> tuple[Any, bool]:
        """Return (id of the game with this copy's moves or None, whether those are only its former moves)."""
        owner = self._owner(copy.id)
        if owner is not None and owner.content == copy.quick:
            return copy.id, False
        past = None
        rows = self._execute(
            "SELECT game_id, fingerprint, past FROM collected_contents WHERE sketch = ?", (copy.sketch(),)
        ).fetchall()
        for game, theirs, is_past in rows:
            if (theirs or self._fingerprint(game)) == copy.fingerprint():
                if not is_past:
                    return game, False
                past = game
        return past, past is not None

    def _fingerprint(self, game: Any) -> bytes:
        """Return the fingerprint of a stored or planned game, and cache it in `collected_contents`."""
        made = self._texts.get(game)
        if made is not None:
            found = made.fingerprint()
        else:
            owner = self._owner(game)
            assert owner is not None
            moves = moves_of(self._shape)
            held: list[Any] = []
            if same(self._shape.root.name, "games") and moves is not None:
                rows = self._execute(
                    f"SELECT move_json FROM main.{quoted(moves.name)} WHERE {quoted(moves.link)} = ? "
                    "ORDER BY move_number",
                    (game,),
                )
                held = [row[0] for row in rows]
            found = fingerprint(self._group, held, owner.content)
        self._execute(
            "UPDATE collected_contents SET fingerprint = ? WHERE game_id = ? AND NOT past AND sketch = "
            "(SELECT sketch FROM collected_games WHERE game_id = ?)",
            (found, game, game),
        )
        return found

    def _owner(self, game: Any) -> _Owner | None:
        found = self._execute(
            "SELECT origin, artifact, layout, revision, content, sketch FROM collected_games "
            "WHERE game_id = ?",
            (game,),
        ).fetchone()
        return None if found is None else _Owner(*found)

    def _free_id(self, id_: Any) -> Any:
        free, number = id_, 1
        while self._owner(free) is not None:
            free = f"{id_}~{self._source.origin}" + (f"~{number}" if number > 1 else "")
            number += 1
        return free

    # --- storing a game ---------------------------------------------------------------------------

    def _store(
        self, games: Sequence[tuple[GameCopy, Any]], revision: int = 1, kept: int | None = None
    ) -> None:
        """Plan to write (copy, collected id) pairs. `kept` is the layout of the values to retain."""
        source = self._source
        self._games[source.origin, source.artifact] += len(games)
        layout = self._layouts.number(self._copier.layout | self._layouts.columns(kept))
        common = (revision, source.origin, source.artifact, source.version, layout)
        self._database.executemany(
            "INSERT INTO collected_games(game_id, content, sketch, revision, origin, artifact, version, "
            "layout) VALUES(?, ?, ?, ?, ?, ?, ?, ?)",
            [(game, copy.quick, copy.sketch(), *common) for copy, game in games],
        )
        self._database.executemany(
            "INSERT OR REPLACE INTO collected_contents VALUES(?, ?, NULL, 0)",
            [(copy.sketch(), game) for copy, game in games],
        )
        for copy, game in games:
            # If a source holds a game twice, the last copy wins.
            self._plan[game] = copy.id, revision == 1
            self._texts[game] = copy

    def _fill(self, copy: GameCopy, game: Any, owner: _Owner) -> None:
        """Fill in a game's missing columns and tables from a copy; a change gives it a new sequence."""
        missing = self._layouts.missing(owner.layout, self._copier.layout)
        if not missing:
            return
        changed = self._copier.fill(copy.id, game, missing)
        layout = self._layouts.number(self._layouts.columns(owner.layout) | missing)
        self._execute("UPDATE collected_games SET layout = ? WHERE game_id = ?", (layout, game))
        if changed:
            columns = "origin, artifact, version, content, sketch, layout"
            self._execute(
                f"REPLACE INTO collected_games(game_id, revision, {columns}) "
                f"SELECT game_id, revision + 1, {columns} FROM collected_games WHERE game_id = ?",
                (game,),
            )

    def _update(self, copy: GameCopy, game: Any, owner: _Owner) -> None:
        """Apply the owner's update to a game. Copies with its former moves still count as duplicates."""
        kept = owner.layout
        if copy.quick != owner.content and self._fingerprint(game) != copy.fingerprint():
            other, is_past = self._find(copy)
            if other is not None and other != game and not is_past:
                self._absorb(other, game)
            self._execute(
                "UPDATE OR REPLACE collected_contents SET past = 1 WHERE sketch = ? AND game_id = ?",
                (owner.sketch, game),
            )
            # Delete the rows that other copies added, because they describe the game's old moves.
            self._copier.delete(game, self._layouts.columns(kept), root=False)
            kept = None
        self._execute("DELETE FROM collected_games WHERE game_id = ?", (game,))
        self._games[owner.origin, owner.artifact] -= 1
        self._store([(copy, game)], owner.revision + 1, kept)

    def _absorb(self, other: Any, game: Any) -> None:
        """Merge `other` into `game`, whose origin has changed it to have the same moves."""
        self._database.executemany(_SEEN, self._seen.values())
        self._seen.clear()
        owner = self._owner(other)
        if owner is not None:
            self._games[owner.origin, owner.artifact] -= 1
            self._copier.delete(other, self._layouts.columns(owner.layout), root=True)
        self._execute("DELETE FROM collected_games WHERE game_id = ?", (other,))
        self._execute("DELETE FROM collected_contents WHERE game_id = ? AND NOT past", (other,))
        for name in ("collected_contents", "collected_copies"):
            self._execute(f"UPDATE OR REPLACE {name} SET game_id = ? WHERE game_id = ?", (game, other))
        self._plan.pop(other, None)
