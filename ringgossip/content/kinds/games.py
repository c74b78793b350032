"""Check a game database: whether it is intact and safe to copy, and how many games it has.

Databases are opened read-only through SQLite, which leaves the file, its journals (`-wal`, `-shm`,
`-journal`) and its journal mode unchanged. A database is never read without its `-wal` or `-journal`. An idle
WAL-mode database is opened with `immutable=1`, because SQLite would otherwise create journals.

Caution: closing any descriptor of a file drops all POSIX locks that the process holds on it. SQLite works
around this, so a database that this process has open is accessed only through SQLite here. If a program links
a second copy of SQLite, run these checks in another process, as peers do for every live database
(`live/snapshots/process.py`).
"""

import os
import re
import sqlite3
import urllib.parse
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Protocol

from ringgossip._base.paths import exists, is_file
from ringgossip._base.sqlite_errors import sqlite_code
from ringgossip.content.kinds import Inspection, open_steady
from ringgossip.content.user_metadata import Value
from ringgossip.errors import ArtifactRefused
from ringgossip.filters import ANY_CONFIG, CONFIGS, Config, read_configs, write_configs

COMPLETED = ("completed", "finished")
HEADER_BYTES = 100
_MAX_CONFIGS = 64  # more than fit in a record
# Seconds to wait for a database lock, which another program's commit may hold for a moment.
BUSY_TIMEOUT = 5.0
# Without readonly_shm, even a reader writes its read marks to the -shm file.
LIVE_READING = "readonly_shm=1"
# Older writers create a `.writing` marker file next to a database. It is ignored after this age.
WRITING_MARK_SECONDS = 300.0
# How SQLite reports a schema that it cannot parse. The error code is that of a damaged file.
_UNKNOWN_SYNTAX = re.compile(
    r"unsupported file format|malformed database schema .* - "
    r".*(syntax error|unknown table option|unrecognized token|no such function)",
    re.DOTALL,
)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a check, with its reason. Truthy if the check passed.

    It also unpacks as `(passed, errors)`, which the older sync daemon returned.
    """

    passed: bool
    reason: str

    def __bool__(self) -> bool:
        return self.passed

    def __getitem__(self, index: int) -> Any:
        return (self.passed, [] if self.passed else [self.reason])[index]

    def __iter__(self) -> Iterator[Any]:
        return iter((self[0], self[1]))


@dataclass(frozen=True, slots=True)
class GameCounts:
    """The number of games in a database. A count is None if the schema lacks it; `note` then says why."""

    total: int | None
    completed: int | None
    note: str = ""
    configs: str = field(default="", compare=False)  # the games' boards and player counts: see `filters`


@dataclass(frozen=True, slots=True)
class CountVerdict:
    """The result of comparing a game count with the expected one. Truthy if they match."""

    passed: bool
    counts: GameCounts
    reason: str

    def __bool__(self) -> bool:
        return self.passed


def check_sqlite_integrity(
    path: str | os.PathLike[str],
    timeout_seconds: float | None = None,
    use_quick_check: bool = False,
    use_fast_check: bool = False,
) -> Verdict:
    """Run SQLite's `integrity_check`, which reads the entire file. It fails after `timeout_seconds`.

    `use_quick_check` does not compare indexes with their tables. `use_fast_check` reads only the header and
    the schema: it finds a truncated file, but no damaged rows.
    """
    query, intact = "PRAGMA integrity_check(1)", "every page, row and index is intact"
    if use_fast_check:
        query, intact = (
            "SELECT 'ok' FROM (SELECT count(*) FROM sqlite_master)",
            "its header and schema are intact",
        )
    elif use_quick_check:
        query, intact = "PRAGMA quick_check(1)", "every page and row is intact"
    try:
        with closing(open_reading(Path(path))) as database:
            if timeout_seconds is not None:
                deadline = datetime.now(UTC).timestamp() + timeout_seconds
                database.set_progress_handler(lambda: datetime.now(UTC).timestamp() >= deadline, 1000)
            found = [str(row[0]) for row in database.execute(query)]
    except (sqlite3.Error, ArtifactRefused) as problem:
        if sqlite_code(problem) == "SQLITE_INTERRUPT":
            return Verdict(
                False, f"{path}: the check timed out after {timeout_seconds:g} s; it may be intact"
            )
        return Verdict(False, f"{path}: {problem}")
    if found == ["ok"]:
        return Verdict(True, intact)
    return Verdict(False, f"{path}: {found[0] if found else 'no answer'}")


def is_database_safe_to_sync(path: str | os.PathLike[str]) -> Verdict:
    """Return whether the file at `path` is safe to copy by itself: no writer and no journal with data.

    An unsafe database can still be published, because `publish` takes a snapshot. A `<db>.writing` marker
    file younger than 300 s counts as a writer.
    """
    path = Path(path).resolve()
    try:
        for suffix, meaning in (("-wal", "committed pages"), ("-journal", "an unfinished transaction")):
            if _size(path, suffix):
                return Verdict(False, f"{path}{suffix} may hold {meaning}: publish it, do not copy it")
        if _marked_as_written(path):
            return Verdict(False, f"{path}.writing says that it is being written")
        if exists(Path(f"{path}-shm")):
            return Verdict(False, f"{path} may be open in another program: publish it, do not copy it")
        with closing(open_reading(path, timeout=0.0)) as database:
            database.execute("SELECT count(*) FROM sqlite_master").fetchone()
    except OSError as problem:
        return Verdict(False, f"{path} cannot be read: {problem.strerror}")
    except (sqlite3.Error, ArtifactRefused) as problem:
        return Verdict(False, f"{path}: {problem}")
    return Verdict(True, "it has no writer and no sidecar files with data")


def verify_game_count(path: str | os.PathLike[str], expected: int) -> CountVerdict:
    """Return whether the database at `path` holds `expected` games, including unfinished ones."""
    try:
        with closing(open_reading(Path(path))) as database:
            counts = count_games(database)
    except (sqlite3.Error, ArtifactRefused) as problem:
        return CountVerdict(False, GameCounts(None, None, str(problem)), f"{path}: {problem}")
    if counts.total is None:
        return CountVerdict(False, counts, f"{path}: {counts.note}")
    return CountVerdict(counts.total == expected, counts, f"{counts.total} games, {expected} expected")


class Queryable(Protocol):
    """A connection that is used only for queries, such as `sqlite3.Connection`."""

    def execute(self, query: str, parameters: Sequence[Any] = ..., /) -> Any: ...


def count_games(database: Queryable, rowids: tuple[int, int] | None = None) -> GameCounts:
    """Count the games, or those in a range of rowids. Raises `sqlite3.Error` if the database is damaged."""
    table = "games"
    if rowids is not None:
        table = f"(SELECT * FROM games NOT INDEXED WHERE _rowid_ BETWEEN {rowids[0]} AND {rowids[1]})"
    kind = database.execute("SELECT type FROM sqlite_master WHERE name = 'games'").fetchone()
    if kind is None or kind[0] not in ("table", "view"):
        return GameCounts(None, None, "it has no table 'games', so its games are not counted")
    total = int(database.execute(f"SELECT count(*) FROM {table}").fetchone()[0])
    columns = {row[1] for row in database.execute("PRAGMA table_info(games)")}
    configs = _configs(database, columns, table)
    if "game_status" not in columns:
        note = "its games have no game_status, so completed games are not counted"
        return GameCounts(total, None, note, configs)
    query = f"SELECT count(*) FROM {table} WHERE game_status IN (?, ?)"
    return GameCounts(total, int(database.execute(query, COMPLETED).fetchone()[0]), "", configs)


def add_counts(parts: list[GameCounts]) -> GameCounts:
    """Combine the counts of separate ranges of one table."""
    total, completed = sum(one.total or 0 for one in parts), sum(one.completed or 0 for one in parts)
    texts = {one.configs for one in parts if one.configs}
    found = {config for text in texts for config in read_configs(text)}
    configs = ANY_CONFIG if ANY_CONFIG in texts or len(found) > _MAX_CONFIGS else write_configs(list(found))
    return GameCounts(total, None if parts[0].completed is None else completed, parts[0].note, configs)


def _configs(database: Queryable, columns: set[str], table: str) -> str:
    """Return the boards and player counts of the games; empty if the games state none."""
    if columns.isdisjoint(("board_type", "num_players")):
        return ""
    board, players = (name if name in columns else "NULL" for name in ("board_type", "num_players"))
    # The inner query can use an index. The outer one bounds the values, which may not be valid text.
    query = (
        "SELECT hex(substr(b, 1, 65)), CAST(p AS INTEGER) FROM "
        f"(SELECT DISTINCT {board} AS b, {players} AS p FROM {table} LIMIT {_MAX_CONFIGS + 1})"
    )
    try:
        rows = database.execute(query).fetchall()
    except sqlite3.OperationalError:
        return ""  # The columns need a collation or function of the program that wrote them.
    encoding = database.execute("PRAGMA encoding").fetchone()[0]
    found: list[Config] = [
        (bytes.fromhex(text).decode(encoding, "replace") or None, count if 0 < (count or 0) < 10**9 else None)
        for text, count in rows
    ]
    if len(rows) > _MAX_CONFIGS or any(name and (len(name) > 64 or "," in name) for name, _ in found):
        return ANY_CONFIG
    return write_configs([each for each in found if each != (None, None)])


def schema_too_new(error: Exception) -> str:
    """Return the reason to report if `error` means that this SQLite cannot parse a schema; else nothing."""
    if not _UNKNOWN_SYNTAX.match(str(error)):
        return ""
    detail = str(error).removeprefix("malformed database schema ")
    return (
        f"its schema is newer than this peer's SQLite {sqlite3.sqlite_version}, which cannot parse it: "
        f"{detail}; run the peer on a Python with a newer SQLite"
    )


def inspection_of(counts: GameCounts) -> Inspection:
    """Convert game counts to record metadata, with a warning if some could not be counted."""
    facts: dict[str, Value] = {}
    if counts.total is not None:
        facts["games_total"] = counts.total
    if counts.completed is not None:
        facts["games_completed"] = counts.completed
    if counts.configs:
        facts[CONFIGS] = counts.configs
    return Inspection(facts, (counts.note,) if counts.note else ())


def check_arrival(path: Path) -> str | None:
    """Return why a downloaded replica is not a complete database, or None. Reads only 100 bytes.

    Bypassing SQLite is safe here, because nothing else has the new file open.
    """
    try:
        with open_steady(path) as (file, size):
            return check_header(file.read(HEADER_BYTES), size)
    except ArtifactRefused as refusal:
        return str(refusal)


def check_header(header: bytes, size: int) -> str | None:
    """Return why these first 100 bytes cannot begin a published database of `size` bytes, or None.

    Source: SQLite's file format, section 1.3.
    """
    if len(header) < HEADER_BYTES or not header.startswith(b"SQLite format 3\0"):
        return "it does not begin like an SQLite database"
    stated = int.from_bytes(header[16:18], "big")
    page = 65536 if stated == 1 else stated
    if page < 512 or page & (page - 1):
        return f"its page size {page} is impossible"
    pages = int.from_bytes(header[28:32], "big")
    # The file may be longer, because SQLite can preallocate space.
    if size < pages * page:
        return f"it has {size} bytes where {pages} pages of {page} are stated"
    if header[18:20] != b"\x01\x01":
        return "it was not published from a snapshot: reading it would make sidecars"
    return None


def open_reading(path: Path, timeout: float = BUSY_TIMEOUT) -> sqlite3.Connection:
    """Open a database without changing anything on disk, waiting up to `timeout` seconds for locks.

    Raises `ArtifactRefused` if reading it would create or change a journal.
    """
    try:
        return sqlite3.connect(_reading_uri(path), uri=True, timeout=timeout, isolation_level=None)
    except sqlite3.Error as problem:
        raise ArtifactRefused(str(problem)) from None


def _reading_uri(path: Path) -> str:
    """Return the read-only URI that suits the database's current state. Raises like `open_reading`."""
    if not is_file(path):
        raise ArtifactRefused("no such file")
    path = path.resolve()  # journals are next to the real file, not next to a symlink
    shared = exists(Path(f"{path}-shm"))
    if _size(path, "-wal") and not shared:
        raise ArtifactRefused("it has a -wal but no -shm: publish it, which recovers it in a snapshot")
    at_rest = not shared and not _size(path, "-journal") and not _open_in_this_process(path)
    options = "immutable=1" if at_rest and _is_wal_mode(path) else LIVE_READING
    return f"{uri_of(path)}?mode=ro&{options}"


def uri_of(path: Path) -> str:
    """Return the start of an SQLite URI for `path`, to which options may be added."""
    # Include the empty authority, because a path may start with two slashes.
    return "file://" + urllib.parse.quote(os.fsencode(path.absolute()))


def _is_wal_mode(path: Path) -> bool:
    with open_steady(path) as (file, _):
        return file.read(HEADER_BYTES)[18:19] == b"\2"


def _open_in_this_process(path: Path) -> bool:
    """Return whether this process has `path` open, in which case a raw read would drop its locks."""
    wanted = path.stat()
    for descriptor in Path("/dev/fd").iterdir():
        try:
            found = os.fstat(int(descriptor.name))
        except OSError, ValueError:
            continue
        if (found.st_dev, found.st_ino) == (wanted.st_dev, wanted.st_ino):
            return True
    return False


def size_with_wal(path: Path) -> int:
    """Return how many bytes a copy of a live database may need."""
    # The WAL is next to the real file, not next to a symlink.
    return path.stat().st_size + _size(path.resolve(), "-wal")


def _size(path: Path, suffix: str) -> int:
    # No separate existence check: a journal may disappear at any moment.
    try:
        return Path(f"{path}{suffix}").stat().st_size
    except OSError:
        return 0


def _marked_as_written(path: Path) -> bool:
    try:
        marked = path.with_name(path.name + ".writing").stat().st_mtime
    except OSError:
        return False
    # An mtime is wall-clock time, so the monotonic clock cannot be used here.
    return datetime.now(UTC).timestamp() - marked < WRITING_MARK_SECONDS
