"""Check whether other versions of a database contain all games of one version.

A newer version contains a game if it has the game's id and all its moves; the origin may have finished the
game or changed other values since. An older version, or a schema without a moves table, must have all of the
game's rows. Matching ids are not enough, because a new database may reuse them for other games.
"""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from ringgossip.content.kinds.games import uri_of
from ringgossip.errors import OperationFailed
from ringgossip.games.collecting.games import (
    FINISHED,
    Shape,
    Table,
    index_rows,
    moves_of,
    quoted,
    read_shape,
    same,
)
from ringgossip.games.collecting.source import connect


class OtherVersion(NamedTuple):
    """Another version of the database."""

    path: Path
    is_newer: bool


def missing_game(
    path: Path,
    others: Sequence[OtherVersion],
    only: Sequence[Any] = (),
    stop: Callable[[], bool] = lambda: False,
) -> tuple[Any] | None:
    """Return the id (as a 1-tuple) of a game in `path` that none of `others` contains, or None.

    With `only`, just these ids are checked. Raises `OperationFailed` if the schema of `path` does not
    identify games, and `sqlite3.Error` if it cannot be read or `stop` returns True.
    """
    return _missing_game(path, others, only, stop, dropped=None)


def dropped_columns(
    path: Path, others: Sequence[OtherVersion], game: Any, stop: Callable[[], bool]
) -> list[str]:
    """Return the columns, as `table.column`, for lack of which none of `others` contains a missing game.

    Empty if the game differs in anything else, or is not there at all. This only explains a result of
    `missing_game`, and raises the same errors.
    """
    for other in others:
        dropped: list[str] = []
        if _missing_game(path, [other], [game], stop, dropped) is None:
            return dropped
    return []


def lacking_games(database: sqlite3.Connection, heir: Path) -> tuple[int, int] | None:
    """Put the ids of the games that a newer file lacks into `temp.plan`; count those, and all.

    Columns that it has dropped are ignored, and so is the state of a game that was in progress. Returns None
    if the schema does not identify games.
    """
    run = database.execute
    shape = read_shape(database, "games")
    if isinstance(shape, str):
        return None
    link = quoted(shape.root.link)
    run("CREATE TEMP TABLE unmatched(source_id UNIQUE)")
    run("CREATE TEMP TABLE plan(source_id UNIQUE)")
    total = run(f"INSERT OR IGNORE INTO temp.unmatched SELECT {link} FROM main.games").rowcount
    index_rows(database, "main", shape)
    with _attached(database, heir) as theirs:
        if theirs is not None:
            _match(database, shape, theirs, is_newer=True, compare=True, dropped=[])
        has_status = any(same(column.name, "game_status") for column in shape.root.columns)
        if theirs is not None and has_status and moves_of(shape) is None:
            run(
                f"DELETE FROM temp.unmatched WHERE source_id IN (SELECT {link} FROM main.games "
                f"WHERE lower(game_status) NOT IN {tuple(sorted(FINISHED))}) "
                f"AND source_id IN (SELECT {quoted(theirs.root.link)} FROM other.games)"
            )
    run("DELETE FROM temp.plan")
    return run("INSERT INTO temp.plan SELECT source_id FROM temp.unmatched").rowcount, total


def _missing_game(
    path: Path,
    others: Sequence[OtherVersion],
    only: Sequence[Any],
    stop: Callable[[], bool],
    dropped: list[str] | None,
) -> tuple[Any] | None:
    """If `dropped` is a list, ignore the columns that another version lacks, and append them to it."""
    with closing(connect(_uri(path), 2**31 - 1)) as database:
        run = database.execute
        database.set_progress_handler(stop, 100_000)
        shape = read_shape(database, "games")
        if isinstance(shape, str):
            raise OperationFailed(shape)
        run("CREATE TEMP TABLE unmatched(source_id UNIQUE)")
        run("CREATE TEMP TABLE plan(source_id UNIQUE)")
        ids = f"SELECT {quoted(shape.root.link)} FROM main.games"
        # Ids first: that usually finds a missing game without reading any moves.
        for compare in (False, True):
            run("DELETE FROM temp.unmatched")
            if only:
                database.executemany("INSERT INTO temp.unmatched VALUES(?)", [(id_,) for id_ in only])
            else:
                run(f"INSERT OR IGNORE INTO temp.unmatched {ids}")
            if compare:
                index_rows(database, "main", shape)
            for other in others:
                with _attached(database, other.path) as theirs:
                    if theirs is not None:
                        _match(database, shape, theirs, other.is_newer, compare, dropped)
            found: tuple[Any] | None = run("SELECT source_id FROM temp.unmatched LIMIT 1").fetchone()
            if found is not None:
                return found
    return None


def _uri(path: Path) -> str:
    return f"{uri_of(path)}?mode=ro&immutable=1"


@contextmanager
def _attached(database: sqlite3.Connection, path: Path) -> Iterator[Shape | None]:
    database.execute("ATTACH ? AS other", (_uri(path),))
    try:
        shape = read_shape(database, "games", "other")
        yield None if isinstance(shape, str) else shape
    finally:
        database.execute("DETACH other")


def _match(
    database: sqlite3.Connection,
    shape: Shape,
    other: Shape,
    is_newer: bool,
    compare: bool,
    dropped: list[str] | None,
) -> None:
    """Remove from `temp.unmatched` the games that the attached version has."""
    run = database.execute
    run("DELETE FROM temp.plan")
    run(
        "INSERT INTO temp.plan SELECT source_id FROM temp.unmatched "
        f"WHERE source_id IN (SELECT {quoted(other.root.link)} FROM other.games)"
    )
    if compare:
        moves = moves_of(shape)
        if is_newer and moves is not None:
            _drop_different(database, shape, other, moves, ["move_number", "move_json"], dropped)
            # A finished game that has no moves is compared by its row in `games` instead.
            unplayed = f"plan.source_id NOT IN (SELECT plan.source_id FROM {shape.rows(moves, 'main')})"
            if any(same(column.name, "game_status") for column in shape.root.columns):
                unplayed += f" AND lower(theirs.game_status) IN {tuple(sorted(FINISHED))}"
            _drop_different(database, shape, other, shape.root, shape.root.carried(), dropped, unplayed)
        else:
            for table in shape.tables():
                _drop_different(database, shape, other, table, table.carried(), dropped)
    run("DELETE FROM temp.unmatched WHERE source_id IN (SELECT source_id FROM temp.plan)")


def _drop_different(
    database: sqlite3.Connection,
    shape: Shape,
    other: Shape,
    table: Table,
    columns: Sequence[str],
    dropped: list[str] | None,
    where: str = "true",
) -> None:
    """Remove from `temp.plan` the games with a row in `table` that the attached version lacks."""
    twin = next((each for each in other.tables() if same(each.name, table.name)), None)
    names = set() if twin is None else {column.name.lower() for column in twin.columns}
    if dropped is not None and twin is not None:
        lacking = [name for name in columns if name.lower() not in names]
        has_rows = database.execute(
            f"SELECT 1 FROM {shape.rows(table, 'main')} WHERE {where} LIMIT 1"
        ).fetchone()
        if has_rows:
            dropped += [f"{table.name}.{name}" for name in lacking]
        columns = [name for name in columns if name not in lacking]
    if twin is not None and names.issuperset(map(str.lower, columns)) and twin.parent == table.parent:
        pairs = [(table.link, twin.link)] if not table.parent else []
        pairs += [(name, name) for name in columns]
        # A join, for which SQLite builds an automatic index if the table has none.
        equal = " AND ".join(f"twin.{quoted(there)} IS theirs.{quoted(here)}" for here, there in pairs)
        rows = f"{shape.rows(table, 'main')} LEFT JOIN other.{quoted(twin.name)} AS twin ON {equal}"
        where += f" AND twin.{quoted(twin.joins[0][0] if twin.joins else twin.link)} IS NULL"
    else:
        rows = shape.rows(table, "main")
    database.execute(
        f"DELETE FROM temp.plan WHERE source_id IN (SELECT plan.source_id FROM {rows} WHERE {where})"
    )
