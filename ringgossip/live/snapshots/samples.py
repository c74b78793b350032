"""Detect that a database was recreated, from a small sample of the games that it had before.

A new database may reuse ids, so a sampled game is compared by content: by its last moves if `game_moves` has
them, else by the values of its row that were not NULL. A game in progress may change in any way; without
moves to compare, it counts only in a sample that has no other games.

Whether a changed row was edited or is another game depends on what the peer has seen meanwhile:

| `Continuity` | a changed row without moves |
|---|---|
| `INTERRUPTED` | in both of the last two finished games means a restore |
| `SAME_FILE` | counts only if most sampled games have changed, by their payload if they have one |
| `FOLLOWED` | likewise, by its payload, or else without flags. A restore can use the WAL too |

The *payload* is the columns whose values are long, and differ in all sampled rows.

Every query is an index lookup or has a limit, so the cost does not depend on the size of the database.
Without a table `games`, the same file continues the database, and so does another that has all sampled rows.
Without `game_moves`, any large table may hold the data of the games: see `deleted_rows`. Its rows are
also counted (`row_counts.py`), which finds deletions between the sampled ones.
"""

import contextlib
import copy
import fcntl
import math
import os
import sqlite3
from collections.abc import Callable, Sequence
from enum import Enum, IntEnum, auto
from functools import lru_cache, partial
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from ringgossip.content.chunks import hash_bytes
from ringgossip.content.descent import NO_DELETION, Deletion
from ringgossip.content.kinds.games import Queryable, uri_of
from ringgossip.live.snapshots.roster import IN_PROGRESS, FinishedGames, Run, quoted, read_game
from ringgossip.live.snapshots.row_counts import count_up_to

_SPREAD: Final = 12  # games at even distances
_NEWEST: Final = 4  # The newest games outlive the pruning of old ones.
_REWOUND: Final = 2  # The owner may edit or delete its last game; the loss of this many means a restore.
_FLAG_VALUES: Final = 2  # A column with no more different values in the sample counts as a flag.
_PAYLOAD_BYTES: Final = 65  # longer than an id, a time or a hash
_MAX_ROWS: Final = 2**30  # Rowids that are further apart are times, or random.
_MAX_SCANNED: Final = 1024  # rows of a table WITHOUT ROWID. With as many, it may have any size.
_MAX_SEARCHED: Final = 100_000  # rows that may have been added between two versions
_MAX_TABLES: Final = 64
_MIN_TABLE_SHARE: Final = 0.1  # of the largest table's bytes. A smaller table is taken for a queue or a log.
_MOVES: Final = 16  # The last moves are compared, because many games share an opening.
_MIN_MOVES: Final = 5  # Fewer moves do not identify a game.
_MAX_KEY_BYTES: Final = 1024
# Short rows can be equal by chance. Of the sampled ids that still exist, this share must be the same games.
_MIN_SAME: Final = 0.25
_GET_GENERATION: Final = 0x80087601  # FS_IOC_GETVERSION of linux/fs.h; `lsattr -v` prints this number

CountUpTo = Callable[[str, int], int]  # (table, rowid) -> the rows up to that one


class Continuity(IntEnum):
    """How closely a database was observed since an earlier version, from the least to the most."""

    INTERRUPTED = auto()  # The peer was off, or the file was replaced.
    SAME_FILE = auto()
    FOLLOWED = auto()  # Each write was seen in the WAL.


class Overlap(Enum):
    """What a file has of the sampled games of another."""

    NONE = auto()
    NEWEST = auto()  # Older ones were deleted.
    ALL = auto()


class _Game(msgspec.Struct, array_like=True):
    key: list[Any]
    in_progress: bool
    values: list[bytes | None]  # a digest for each of `Sample.columns`; None for NULL
    last_move: int | None = None  # None if the moves do not identify this game
    moves: bytes = b""  # a digest of the moves up to `last_move`
    long_values: list[int] = []  # their positions in `values`


class _Census(NamedTuple):
    up_to: int  # a rowid
    rows: int
    kept_rows: int  # those of them up to `Sample.kept_up_to`


class Sample(msgspec.Struct, array_like=True):
    """A few games of one version. Stored in the index: append new fields, with defaults."""

    file: str = ""  # see `file_identity`; empty if unknown
    games: list[_Game] | None = None  # None if the database has no usable table of games
    table: str = "games"
    key: list[str] = []
    columns: list[str] = []
    link: str = ""  # the column of `game_moves` with a game's key
    is_ordered: bool = False  # `games` begins with the newest
    tables: list[Sample] | None = None  # without a table `games`: a sample of each table
    finished: FinishedGames | None = None  # of all finished games
    played: FinishedGames | None = None  # unused, but stored samples have this position
    rowids: tuple[int, int] | None = None  # the first and the last, for one of `tables`
    kept_up_to: int | None = None  # the last rowid of the version that holders keep for deleted rows
    row_bytes: int = 1  # an estimate
    others: list[Sample] = []  # with `games` but without `game_moves`: a sample of each other table
    census: _Census | None = None  # of a large table, or of `games` beside one
    moves_rows: bool = False  # A row was seen to get a new rowid, as with `INSERT OR REPLACE`.
    counted: int | None = None  # see `count_rows`
    schema_version: int | None = None  # SQLite's count of changes to the schema; only in the outer sample

    @property
    def rows(self) -> int:
        """The table's rows, or an estimate."""
        if self.counted is not None:
            return self.counted
        return len(self.games or ()) if self.rowids is None else self.rowids[1] - self.rowids[0] + 1

    @property
    def size(self) -> int:
        """An estimate of the table's bytes."""
        return self.rows * self.row_bytes

    @property
    def large_tables(self) -> list[Sample]:
        """Other than `games`. A few rows are taken for settings or a state."""
        tables = [table for table in self.tables or self.others if table.rows >= _SPREAD]
        largest = max(table.size for table in (self, *tables))
        return [table for table in tables if table.has_any_size or table.size >= _MIN_TABLE_SHARE * largest]

    @property
    def has_any_size(self) -> bool:
        return self.rowids is None and self.counted == _MAX_SCANNED

    @property
    def largest_table(self) -> Sample | None:
        """Of a database without a table `games`."""
        return max(self.large_tables, key=lambda table: table.size, default=None) if self.tables else None

    @property
    def inode(self) -> int | None:
        return int(self.file.split()[0]) if self.file else None

    def oldest_rows(self) -> list[bytes]:
        """Return the first sampled row of each table, and then its id, which outlasts a change of the row.

        Numbers are left out, because each database has a game 1.
        """
        rows = [(table.table, table.games[-1]) for table in self.tables or [self] if table.games]
        ids = [(table, row.key) for table, row in rows if not isinstance(row.key[0], int)]
        return list(map(msgspec.msgpack.encode, [*rows, *ids]))

    def pack(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @staticmethod
    def unpack(packed: bytes) -> Sample:
        """Decode a sample. An unreadable one matches no database."""
        try:
            return msgspec.msgpack.decode(packed, type=Sample)
        except msgspec.DecodeError:
            return Sample()


def file_identity(path: Path) -> str:
    """Return a value that changes when the file is replaced. Closing the file drops this process's locks."""
    with path.open("rb", buffering=0) as file:
        generation = b""
        with contextlib.suppress(OSError):  # A new file often gets the inode of the one just deleted.
            generation = fcntl.ioctl(file, _GET_GENERATION, bytes(8))
        return f"{os.fstat(file.fileno()).st_ino} {generation.hex()}"


def take_sample(database: Queryable, file: str) -> Sample:
    """Return a sample of the games in `database`, whose file has the identity `file`."""
    sample = _sample_database(database, file)
    with contextlib.suppress(sqlite3.Error):
        sample.schema_version = _schema_version(database)
    return sample


def _schema_version(database: Queryable) -> int:
    version: int = database.execute("PRAGMA schema_version").fetchone()[0]
    return version


def _sample_database(database: Queryable, file: str) -> Sample:
    with contextlib.suppress(sqlite3.Error, UnicodeError):
        query = "SELECT lower(name) FROM sqlite_master WHERE type = 'table' AND rootpage > 0"
        tables = {name for (name,) in database.execute(query)}
        if not tables:
            return Sample(file, [])
        names = sorted(name for name in tables - {"games"} if not name.startswith("sqlite_"))
        if "games" in tables:
            return _sample_games(database, file, names[:_MAX_TABLES])
        if len(tables) <= _MAX_TABLES:
            return Sample(file, tables=[_sample_table(database, file, name) for name in names])
    return Sample(file)


def follow_renamed_columns(database: Queryable, file: str, earlier: Sample) -> None:
    """Give the columns in `earlier` the names that they have now, if this is the file that it was taken from.

    A migration renames `note` to `remark`. The sampled rows could then no longer be read, and would all seem
    to be gone.

    Equal values do not prove a rename: a rarely set flag may have been dropped, and another added with the
    same default. That takes at least two changes of the schema, so only a single change is followed.
    """
    if not file or file != earlier.file:
        return
    for table in [earlier, *(earlier.tables or earlier.others)]:
        with contextlib.suppress(sqlite3.Error, UnicodeError):
            if _schema_version(database) - 1 != earlier.schema_version:
                return
            renamed = _with_new_name(database, table)
            if renamed is not None:
                table.columns = renamed.columns
                table.key = renamed.key


def is_recreated(database: Queryable, file: str, earlier: Sample, continuity: Continuity) -> bool:
    """Return whether `database` does not continue the version that `earlier` was taken from."""
    if earlier.games is None:
        return file != earlier.file and not _has_rows(database, file, earlier)
    if continuity is Continuity.FOLLOWED:
        games = _reduced(earlier, _payload(earlier) or _without_flags(earlier))
    elif continuity is Continuity.SAME_FILE and (payload := _payload(earlier)):
        games = _reduced(earlier, payload)
    else:
        games = earlier.games
    settled = [game for game in games if not game.in_progress or game.last_move is not None]
    try:
        found = [_is_same(database, earlier, game, file) for game in settled or games]
        if _is_rewound(database, file, earlier, continuity):
            return True
    except sqlite3.Error, UnicodeError:
        return True
    present = [same for same in found if same is not None]
    return bool(found) and sum(present) < max(1, _MIN_SAME * len(present))


def begins_anew(database: Queryable, file: str, earlier: Sample) -> bool:
    """Return whether a database that `is_recreated` has taken the place of one with a table `games`.

    A recorder deletes `selfplay.db` and creates it again, or empties its table. Readers must then keep the
    old games. They must not if the user has only deleted the latest games, or has rewritten all rows in a
    migration. So the same file begins anew only if it has lost its newest game, and nearly all others.
    """
    if not earlier.games:
        return False
    if _has_renumbered_rows(database, earlier):
        return False
    if file != earlier.file or not _columns(database, earlier.table):
        return True
    try:
        found = [_is_same(database, earlier, game, file) for game in earlier.games]
    except sqlite3.Error, UnicodeError:
        return False  # A migration has dropped a column.
    equal_by_chance = 0 if tells_games_apart(earlier) else _MIN_SAME * len(found)
    return found[0] is None and found.count(True) <= equal_by_chance


def _has_renumbered_rows(database: Queryable, earlier: Sample) -> bool:
    """Return whether the newest sampled rows of a table without a key are among its last rows.

    A program deletes its oldest games and runs VACUUM, which gives each remaining row another rowid.
    """
    if earlier.key != ["rowid"] or not tells_games_apart(earlier):
        return False
    missing = {tuple(game.values) for game in (earlier.games or [])[:_NEWEST]}
    values = ", ".join(map(_tail, earlier.columns))
    query = f"SELECT {values} FROM {quoted(earlier.table)} AS t ORDER BY t._rowid_ DESC LIMIT {_MAX_SEARCHED}"
    with contextlib.suppress(sqlite3.Error, UnicodeError):
        for row in database.execute(query):
            missing.discard(tuple(map(_digest_of_value, row)))
            if not missing:
                return True
    return False


def is_sampled_file(path: Path, earlier: Sample) -> bool:
    """Return whether a user's file is the one that `earlier` was taken from, under another name.

    A new file may get the inode of a deleted one. Where no generation number shows that, the games do.
    """
    with contextlib.suppress(OSError, sqlite3.Error):
        if file_identity(path) != earlier.file:
            return False
        _inode, _, generation = earlier.file.partition(" ")
        if generation:
            return True
        with open_copy(path) as database:
            return overlap(database, earlier) is not Overlap.NONE
    return False


def lacks_sampled_game(database: Queryable, earlier: Sample) -> bool:
    """Return whether a finished game of the sample is gone. In doubt, it is."""
    finished = (game for game in earlier.games or () if not game.in_progress)
    try:
        return any(_row(database, earlier, game.key) is None for game in finished)
    except sqlite3.Error, UnicodeError:
        return True


def emptied_games(database: Queryable, earlier: Sample) -> Run:
    """Return the sampled finished games that have lost their moves or long values, each with the next newer.

    A clean-up often deletes the moves first. It may have reached any game before that next one.
    """
    if earlier.table != "games" or len(earlier.key) != 1:
        return b""
    finished = [game for game in earlier.games or () if _has_content(earlier, game) and not game.in_progress]
    found = b""
    with contextlib.suppress(sqlite3.Error, UnicodeError):
        for newer, game in pairwise(finished[:1] + finished):
            if not _is_emptied(database, earlier, game):
                continue
            if emptied := read_game(database, earlier.key[0], game.key[0]):
                found += emptied + read_game(database, earlier.key[0], newer.key[0])
    return found


def count_rows(sample: Sample, count: CountUpTo) -> None:
    """Count the tables whose sizes are compared. Their rowids may have any gaps, as times do."""
    for table in [sample, *sample.others] if sample.others else sample.tables or []:
        with contextlib.suppress(sqlite3.Error):  # WITHOUT ROWID
            table.counted = count(table.table, 2**63 - 1)


def add_census(sample: Sample, count: CountUpTo) -> None:
    """Count the rows of the large tables, for `deleted_rows` of the next version."""
    tables = sample.large_tables
    for table in [sample, *tables] if tables else []:
        if table.rowids is None:
            continue
        may_be_aborted = _NEWEST if sample.others and table is not sample else 0
        up_to = table.rowids[1] - may_be_aborted
        with contextlib.suppress(sqlite3.Error):
            table.census = _take_census(table, up_to, count)


def deleted_rows(
    database: Queryable,
    earlier: Sample,
    sample: Sample,
    sequence: int,
    continuity: Continuity,
    count: CountUpTo,
) -> Deletion:
    """Estimate what the large tables have lost since version `sequence`, and update `sample`.

    Holders compare the result with the number of games, so it is that number times the lost share.
    """
    tables = earlier.large_tables
    if not tables:
        return NO_DELETION
    largest = max(earlier, *tables, key=lambda table: table.size)
    games = (earlier.finished.games if earlier.finished else 0) or largest.rows
    later = {table.table: table for table in sample.tables or sample.others}
    went_with_games = lacks_sampled_game(database, earlier)
    # The roster decides about rows that went with their game, which may have been aborted.
    trusts_counts = not went_with_games and not _fewer_rows(earlier, sample, count)[0]
    found = NO_DELETION
    for before in tables:
        is_lost = _lost_rows(database, before, continuity)
        if earlier.others and not any(is_lost[_NEWEST:]):
            is_lost = []  # The newest rows may be those of an aborted game.
        after = later.get(before.table, Sample())
        deletion = _deleted_from(before, after, is_lost, sequence, only_window=went_with_games)
        after.moves_rows = before.moves_rows
        if trusts_counts:
            deletion = deletion.combined(_counted_deletion(database, earlier, before, after, sequence, count))
        rows, since = deletion
        found = found.combined(Deletion(math.ceil(games * rows * before.row_bytes / largest.size), since))
    return found


def has_rows_of_its_own(old: Path, others: Sequence[Path], stop: Callable[[], bool] = lambda: False) -> bool:
    """Return whether a key or sampled row of a large table is in no other copy. Raises `sqlite3.Error`."""
    with open_copy(old) as database:
        sample = take_sample(database, "")
        count_rows(sample, partial(count_up_to, database))
    tables = sample.large_tables
    by_copy = []
    for other in others:
        with open_copy(other) as database:
            by_table = [_lost_rows(database, table, Continuity.SAME_FILE) for table in tables]
        by_copy.append(chain.from_iterable(by_table))
    if any(map(all, zip(*by_copy, strict=True))):
        return True
    return any(_has_key_of_its_own(old, table, others, stop) for table in tables)


def overlap(database: sqlite3.Connection, sample: Sample) -> Overlap:
    """Return what `database` has of the finished games, or the rows, in the sample of another database."""
    found: list[bool | None] = []
    for table in sample.tables or [sample]:
        try:
            rows = [_is_same(database, table, row, "") for row in table.games or () if not row.in_progress]
        except sqlite3.Error, UnicodeError:
            return Overlap.NONE
        # The first rows of two unrelated databases may be equal by chance, and a clean-up spares the newest.
        has_newest = rows[:1] == [True] if table.is_ordered else any(rows)
        if False in rows or (rows and not has_newest):
            return Overlap.NONE
        found += rows
    if not found:
        return Overlap.NONE
    return Overlap.ALL if all(found) else Overlap.NEWEST


def has_any_game(database: sqlite3.Connection, sample: Sample) -> bool:
    """Return whether `database` has any game, or any row of a large table, that was sampled from another.

    Flags may have changed since. Where nothing else tells the games apart, an equal key is enough.
    """
    for table in sample.large_tables if sample.tables else [sample]:
        if missing := _missing_columns(database, table):  # A migration has added or dropped them.
            table = copy.deepcopy(table)
            _leave_out_columns(table, missing)
        games = _reduced(table, _payload(table) or _without_flags(table))
        # Another file's name: a game in progress must not match by its key alone.
        with contextlib.suppress(sqlite3.OperationalError):  # It has another schema.
            if any(_is_same(database, table, game, "another") for game in games):
                return True
    return False


def has_other_game(database: sqlite3.Connection, sample: Sample) -> bool:
    """Return whether `database` has another game under the key of a finished one in another's sample."""
    games = _reduced(sample, _payload(sample) or _without_flags(sample))
    with contextlib.suppress(sqlite3.OperationalError):  # It has another schema.
        return any(_is_same(database, sample, game, "") is False for game in games if not game.in_progress)
    return False


def tells_games_apart(sample: Sample) -> bool:
    """Return whether the sampled games differ in more than a running number. With too few, they may."""
    games = sample.games or []
    is_numbered = all(isinstance(part, int) for game in games for part in game.key)
    has_moves = bool(sample.link) or sample.table == "game_moves"
    return has_moves or len(games) < _NEWEST or not is_numbered or bool(_telling_apart(sample))


def overlap_of_copies(old: Path, new: Path) -> Overlap:
    """Like `overlap`, for two snapshots or replicas. Raises `sqlite3.Error`."""
    with open_copy(old) as earlier, open_copy(new) as later:
        sample = take_sample(earlier, "")
        found = overlap(later, sample)
        if found is not Overlap.NONE or (sample.table, sample.key) != ("game_moves", ["rowid"]):
            return found
        # After a clean-up, VACUUM renumbers moves that have no key. Equal rows of `games` alone prove little.
        of_games = overlap(later, _filled(earlier, _describe(earlier, "", "games")))
        return of_games if of_games is Overlap.NEWEST else Overlap.NONE


def open_copy(path: Path) -> contextlib.closing[sqlite3.Connection]:
    """Open a snapshot or a replica, without locks or journals."""
    return contextlib.closing(sqlite3.connect(f"{uri_of(path)}?mode=ro&immutable=1", uri=True))


# --- sampling -------------------------------------------------------------------------------------


def _sample_games(database: Queryable, file: str, others: list[str]) -> Sample:
    sample = _describe(database, file, "games")
    moves = {name.lower() for name, _ in _columns(database, "game_moves")}
    if _is_known_by_game_id(database, moves):
        sample.key = ["game_id"]  # `INSERT OR REPLACE` gives a game another surrogate key.
    links = [name for name in ("game_id", *sample.key) if name.lower() in moves]
    if links and {"move_number", "move_json"} <= moves:
        if len(sample.key) == 1 and sample.key != ["rowid"] and _is_indexed(database, "game_moves", links[0]):
            sample.link = links[0]
        elif _keys(database, of_moves := _describe(database, file, "game_moves"))[0]:
            sample = of_moves  # Finding one game's moves would scan the table, so sample single moves.
    elif others:
        with contextlib.suppress(sqlite3.Error, UnicodeError):  # The games are sampled all the same.
            _measure(database, sample)
            sample.others = [_sample_table(database, file, name) for name in others]
    return _filled(database, sample)


def _is_known_by_game_id(database: Queryable, columns_of_moves: set[str]) -> bool:
    """Return whether each game has a unique `game_id` beside its primary key, and any moves refer to that."""
    unique = """SELECT 1 FROM pragma_index_list('games') AS list, pragma_index_info(list.name) AS info
                WHERE list."unique" AND NOT list.partial AND list.origin != 'pk'
                GROUP BY list.name HAVING count(*) = 1 AND lower(info.name) = 'game_id'"""
    if not database.execute(unique).fetchall():
        return False
    if database.execute("SELECT 1 FROM games WHERE game_id IS NULL LIMIT 1").fetchall():
        return False
    if "game_id" not in columns_of_moves:
        return not columns_of_moves
    linked = "SELECT 1 FROM games WHERE game_id = (SELECT game_id FROM game_moves LIMIT 1)"
    return bool(database.execute(linked).fetchall())


def _sample_table(database: Queryable, file: str, table: str) -> Sample:
    sample = _filled(database, _describe(database, file, table))
    _measure(database, sample)
    return sample


def _measure(database: Queryable, sample: Sample) -> None:
    lengths = ", ".join(f"length({_column(name)})" for name in sample.columns)
    rows = database.execute(f"SELECT {lengths} FROM {quoted(sample.table)} AS t LIMIT {_SPREAD}").fetchall()
    sample.row_bytes = 1 + sum(length or 0 for row in rows for length in row) // max(1, len(rows))
    try:
        first, last = _rowid_range(database, sample.table)
    except sqlite3.OperationalError:  # WITHOUT ROWID
        query = f"SELECT count(*) FROM (SELECT 1 FROM {quoted(sample.table)} LIMIT {_MAX_SCANNED})"
        [sample.counted] = database.execute(query).fetchone()
    else:
        if isinstance(first, int) and isinstance(last, int) and last - first < max(first, _MAX_ROWS):
            sample.rowids = first, last


def _rowid_range(database: Queryable, table: str) -> list[Any]:
    queries = (f"SELECT {end}(_rowid_) FROM {quoted(table)}" for end in ("min", "max"))
    return [database.execute(query).fetchone()[0] for query in queries]


def _filled(database: Queryable, sample: Sample) -> Sample:
    keys, sample.is_ordered = _keys(database, sample)
    games = [_read(database, sample, key) for key in keys if len(repr(key)) <= _MAX_KEY_BYTES]
    found = [game for game in games if game is not None]
    sample.games = found if found or not keys else None
    return sample


def _describe(database: Queryable, file: str, table: str) -> Sample:
    columns = _columns(database, table)
    key = [name for name, position in sorted(columns, key=lambda column: column[1]) if position]
    if not key:
        key = ["game_id" if table == "games" and _is_indexed(database, table, "game_id") else "rowid"]
    return Sample(file, None, table, key, [name for name, _ in columns])


def _columns(database: Queryable, table: str) -> list[tuple[str, int]]:
    """Return each column's name and its position in the primary key, or 0."""
    return [(row[1], row[5]) for row in database.execute(f"PRAGMA table_info({quoted(table)})")]


def _is_indexed(database: Queryable, table: str, column: str) -> bool:
    query = """SELECT 1 FROM pragma_index_list(?) AS list, pragma_index_info(list.name) AS info
               WHERE NOT list.partial AND info.seqno = 0 AND lower(info.name) = lower(?)"""
    return database.execute(query, (table, column)).fetchone() is not None


def _keys(database: Queryable, sample: Sample) -> tuple[list[tuple[Any, ...]], bool]:
    """Return the keys of the rows to sample, and whether they are in order from the newest to the oldest."""
    run = database.execute
    table = quoted(sample.table)
    key = [_column(name) for name in sample.key]
    select = f"SELECT {', '.join(key)} FROM {table} AS t"
    try:
        rows = run(f"{select} ORDER BY t._rowid_ DESC LIMIT {_NEWEST}").fetchall()
    except sqlite3.OperationalError:  # WITHOUT ROWID: only the ends of the primary key are cheap to find.
        ends = (f"{select} ORDER BY {key[0]} {order} LIMIT {_SPREAD}" for order in ("DESC", "ASC"))
        rows = list(dict.fromkeys(row for query in ends for row in run(query)))
        return rows, all(isinstance(row[0], int) for row in rows)
    first, last = _rowid_range(database, sample.table)
    for step in reversed(range(_SPREAD if rows else 0)):
        # Rounding keeps the positions while the table grows by a few percent, so their pages stay cached.
        unit = 1 << max(0, (last - first).bit_length() - 6)
        position = first + (last - first) // unit * unit * step // _SPREAD
        rows += run(f"{select} WHERE t._rowid_ >= ? ORDER BY t._rowid_ LIMIT 1", (position,))
    return list(dict.fromkeys(rows)), True


def _read(database: Queryable, sample: Sample, key: Sequence[Any]) -> _Game | None:
    row = _row(database, sample, key)
    if row is None:
        return None
    status = [value for name, value in zip(sample.columns, row, strict=True) if name.lower() == "game_status"]
    # Without its zero bytes, the status is the same text in UTF-16.
    text = (status[0] or b"none").replace(b"\0", b"").decode("latin-1").lower() if status else ""
    game = _Game(list(key), text in IN_PROGRESS, list(map(_digest_of_value, row)))
    game.long_values = [column for column, value in enumerate(row) if len(value or b"") >= _PAYLOAD_BYTES]
    moves = _moves(database, sample, key[0], 2**63 - 1) if sample.link else []
    if len(moves) >= _MIN_MOVES and isinstance(moves[0][0], int):
        game.last_move, game.moves = moves[0][0], _digest(moves)
    return game


# --- comparing ------------------------------------------------------------------------------------


def _missing_columns(database: Queryable, sample: Sample) -> set[int]:
    """Return the positions of the sampled columns whose names the table no longer has."""
    names = {name.lower() for name, _ in _columns(database, sample.table)}
    return {position for position, name in enumerate(sample.columns) if name.lower() not in names}


def _with_new_name(database: Queryable, table: Sample) -> Sample | None:
    """Return the sample under today's column names; None unless one differs, and has its sampled values."""
    missing = _missing_columns(database, table)
    names = [name for name, _ in _columns(database, table.table)]
    if len(missing) != 1 or len(names) != len(table.columns):
        return None
    [position] = missing
    old_name = table.columns[position].lower()
    key = [names[position] if name.lower() == old_name else name for name in table.key]
    renamed = msgspec.structs.replace(table, columns=names, key=key)
    for game in table.games or ():
        now = None if game.in_progress else _row(database, renamed, game.key)
        if now is not None and _digest_of_value(now[position]) != game.values[position]:
            return None
    return renamed


def _leave_out_columns(sample: Sample, positions: set[int]) -> None:
    kept = [position for position in range(len(sample.columns)) if position not in positions]
    if set(sample.key).issuperset(sample.columns[position] for position in kept):
        return  # Equal keys alone prove nothing.
    sample.columns = [sample.columns[position] for position in kept]
    for game in sample.games or ():
        game.values = [game.values[position] for position in kept]
        game.long_values = [kept.index(position) for position in game.long_values if position in kept]


def _has_content(sample: Sample, game: _Game) -> bool:
    return game.last_move is not None if sample.link else bool(game.long_values)


def _is_emptied(database: Queryable, sample: Sample, game: _Game) -> bool:
    if sample.link:
        return not _moves(database, sample, game.key[0], 2**63 - 1)
    row = _row(database, sample, game.key)
    return row is not None and not any(row[column] for column in game.long_values)


def _lost_rows(database: Queryable, table: Sample, continuity: Continuity) -> list[bool]:
    """Return for each sampled row whether it is gone, or has another payload."""
    try:
        found = [_is_same(database, table, row, "") for row in _reduced(table, _payload(table))]
    except sqlite3.Error, UnicodeError:
        return [True] * len(table.games or ())
    if continuity is not Continuity.INTERRUPTED and False not in found[_NEWEST:]:
        return [same is None for same in found]  # The newest rows may still be written.
    return [not same for same in found]


def _deleted_from(
    before: Sample, after: Sample, is_lost: list[bool], sequence: int, *, only_window: bool
) -> Deletion:
    """Count one table's deleted rows. Rowids show when a window has moved beyond what holders keep."""
    lost = before.rows * sum(is_lost) // len(is_lost) if any(is_lost) else 0
    if before.rowids is None or after.rowids is None or after.rowids < before.rowids:
        return Deletion(lost, sequence) if lost and not only_window else NO_DELETION  # Rowids may be reused.
    first, last = before.rowids
    oldest_deleted = min(math.ceil((after.rowids[0] - first) * before.rows / (last - first + 1)), _MAX_ROWS)
    after.kept_up_to = before.kept_up_to
    is_window = oldest_deleted > 0 and is_lost == sorted(is_lost)
    if not lost or (only_window and not is_window):
        return NO_DELETION
    if is_window and before.kept_up_to is not None and after.rowids[0] <= before.kept_up_to + 1:
        return Deletion(oldest_deleted, 0)  # The record keeps the sequence that it has.
    after.kept_up_to = last
    return Deletion(oldest_deleted if is_window else lost, sequence)


def _take_census(table: Sample, up_to: int, count: CountUpTo) -> _Census:
    kept = 0 if table.kept_up_to is None else count(table.table, min(table.kept_up_to, up_to))
    return _Census(up_to, count(table.table, up_to), kept)


def _fewer_rows(before: Sample, after: Sample, count: CountUpTo) -> tuple[int, int]:
    """Return how many of a table's counted rowids are gone, and how many of those holders keep already."""
    then = before.census
    if then is not None and after.rowids is not None and after.table == before.table:
        with contextlib.suppress(sqlite3.Error):
            now = _take_census(before, then.up_to, count)
            return max(0, then.rows - now.rows), then.kept_rows - now.kept_rows
    return 0, 0


def _counted_deletion(
    database: Queryable, earlier: Sample, before: Sample, after: Sample, sequence: int, count: CountUpTo
) -> Deletion:
    """Return the rows that the table `before` of `earlier` has lost by its census, and update `after`."""
    gone, kept = _fewer_rows(before, after, count)
    if not gone or before.census is None or before.rowids is None or after.rowids is None:
        return NO_DELETION
    last = before.rowids[1]
    lost = gone
    if earlier.others:
        lost -= max(0, before.census.up_to - after.rowids[1])  # Its end may have been an aborted game.
    after.moves_rows = before.moves_rows or _has_moved_row(database, before, last)
    if after.moves_rows:
        lost -= max(0, after.rowids[1] - last)  # Each new rowid may be that of an old row.
    if lost <= 0:
        return NO_DELETION
    if gone == kept:
        return Deletion(lost, 0)  # The record keeps the sequence that it has.
    after.kept_up_to = min(last, after.rowids[1])
    return Deletion(lost, sequence)


def _has_moved_row(database: Queryable, table: Sample, last: int) -> bool:
    query = f"SELECT 1 FROM {quoted(table.table)} AS t WHERE {_by_key(table)} AND t._rowid_ > ?"
    with contextlib.suppress(sqlite3.Error):
        return any(database.execute(query, (*row.key, last)).fetchone() for row in table.games or ())
    return False


def _has_key_of_its_own(old: Path, table: Sample, others: Sequence[Path], stop: Callable[[], bool]) -> bool:
    name = quoted(table.table)
    same_key = " AND ".join(f"twin.{quoted(column)} IS {_column(column)}" for column in table.key)
    query = f"SELECT 1 FROM main.{name} AS t WHERE true"
    with open_copy(old) as database:
        database.set_progress_handler(stop, 100_000)
        for number, other in enumerate(others[-database.getlimit(sqlite3.SQLITE_LIMIT_ATTACHED) :]):
            database.execute(f"ATTACH ? AS other{number}", (f"{uri_of(other)}?mode=ro&immutable=1",))
            if database.execute(f"PRAGMA other{number}.table_info({name})").fetchall():
                query += f" AND NOT EXISTS (SELECT 1 FROM other{number}.{name} AS twin WHERE {same_key})"
        return database.execute(f"{query} LIMIT 1").fetchone() is not None


def _has_rows(database: Queryable, file: str, earlier: Sample) -> bool:
    """Return whether every row that was sampled from a database without games is still there."""
    with contextlib.suppress(sqlite3.Error, UnicodeError):
        return earlier.tables is not None and all(
            table.games is not None and all(_is_same(database, table, row, file) for row in table.games)
            for table in earlier.tables
        )
    return False


def _spreads(sample: Sample) -> list[int]:
    """Return how many different values each column has."""
    return [
        len({game.values[column] for game in sample.games or ()}) for column in range(len(sample.columns))
    ]


def _telling_apart(sample: Sample) -> set[int]:
    """Return the columns, other than the key, that differ in all sampled rows."""
    return {
        column
        for column, spread in enumerate(_spreads(sample))
        if spread == len(sample.games or ()) >= _NEWEST and sample.columns[column] not in sample.key
    }


def _payload(sample: Sample) -> set[int]:
    """Return the columns that are long in any row, provided that the rows have a payload."""
    long_values = [game.long_values for game in sample.games or ()]
    has_payload = _telling_apart(sample).intersection(*long_values)
    return {column for columns in long_values for column in columns} if has_payload else set()


def _without_flags(sample: Sample) -> set[int]:
    """Return the columns that do not look like flags; all of them unless one tells the games apart."""
    flag_values = _FLAG_VALUES if _telling_apart(sample) else 0
    return {column for column, spread in enumerate(_spreads(sample)) if spread > flag_values}


def _reduced(sample: Sample, columns: set[int]) -> list[_Game]:
    """Return the sampled games with all other columns blank."""
    return [
        msgspec.structs.replace(
            game, values=[value if column in columns else None for column, value in enumerate(game.values)]
        )
        for game in sample.games or ()
    ]


def _is_rewound(database: Queryable, file: str, earlier: Sample, continuity: Continuity) -> bool:
    """Return whether the newest finished games are gone or are other games, as after a restore."""
    of_moves = earlier.table == "game_moves"
    count = _NEWEST + 1 if of_moves else _REWOUND  # The newest moves all belong to one game.
    newest = [game for game in earlier.games or () if earlier.is_ordered and not game.in_progress][:count]
    for game in newest:
        same = _is_same(database, earlier, game, file)
        if same:
            return False
        is_only_row_changed = same is not None and game.last_move is None and not of_moves
        if is_only_row_changed and continuity is not Continuity.INTERRUPTED:
            return False  # Programs often set flags on their latest games.
    return len(newest) == count


def _is_same(database: Queryable, sample: Sample, game: _Game, file: str) -> bool | None:
    """Return whether the game with this key is still the sampled one; None if there is none."""
    row = _row(database, sample, game.key)
    if row is None:
        return None
    if game.last_move is not None:
        ends = (2**63 - 1, game.last_move)  # The new sample has usually made the first query already.
        return any(_digest(_moves(database, sample, game.key[0], last)) == game.moves for last in ends)
    if game.in_progress and sample.file in (file, ""):
        return True
    return all(then in (None, _digest(now)) for then, now in zip(game.values, row, strict=True))


def _row(database: Queryable, sample: Sample, key: Sequence[Any]) -> tuple[Any, ...] | None:
    values = ", ".join(map(_tail, sample.columns))
    query = f"SELECT {values} FROM {quoted(sample.table)} AS t WHERE {_by_key(sample)} LIMIT 1"
    rows: list[tuple[Any, ...]] = database.execute(query, key).fetchall()
    return rows[0] if rows else None


def _moves(database: Queryable, sample: Sample, game: Any, last: int) -> list[tuple[Any, ...]]:
    """Return the moves of a game that end with number `last`, the last one first."""
    query = f"""SELECT t.move_number, {_tail("move_json")} FROM game_moves AS t
                WHERE {_column(sample.link)} = ? AND t.move_number <= ? ORDER BY 1 DESC LIMIT {_MOVES}"""
    return list(database.execute(query, (game, last)))


def _by_key(sample: Sample) -> str:
    return " AND ".join(f"{_column(name)} = ?" for name in sample.key)


def _column(name: str) -> str:
    # Qualified, because SQLite reads an unknown name in double quotes as a string.
    return f"t.{quoted(name)}"


@lru_cache(maxsize=1024)
def _tail(column: str) -> str:
    """Return SQL for the end of a value, as bytes: a value may be huge, or invalid UTF-8."""
    return f"substr(CAST({_column(column)} AS BLOB), -4096)"


def _digest(value: object) -> bytes:
    return hash_bytes(msgspec.msgpack.encode(value))[:8]


def _digest_of_value(value: object) -> bytes | None:
    return None if value is None else _digest(value)
