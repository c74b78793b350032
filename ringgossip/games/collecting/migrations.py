"""The formats of a collected database, and of the collector's progress. Until 0.12.0 both had format 0."""

import sqlite3
from typing import Final

from ringgossip._base.migrations import FormatNumber, Migration, statements
from ringgossip.games.collecting.faults import SKIPPED


def _add_layouts(database: sqlite3.Connection) -> None:
    if "layout" not in {row[1] for row in database.execute("PRAGMA table_info(collected_games)")}:
        database.execute("ALTER TABLE collected_games ADD COLUMN layout INTEGER")


# A collected database is the user's too, and so is its `user_version`.
COLLECTED_FORMAT: Final = FormatNumber(
    "SELECT value FROM collected_state WHERE key = 'format'",
    "UPDATE collected_state SET value = {} WHERE key = 'format'",
)
COLLECTED_MIGRATIONS: Final = (Migration("noting which columns each game has", _add_layouts),)

PROGRESS_MIGRATIONS: Final = (
    Migration(
        "creating its tables",
        statements(
            """CREATE TABLE IF NOT EXISTS sources(
            source TEXT PRIMARY KEY, version INTEGER, checked INTEGER, anchors TEXT, refused TEXT)
            WITHOUT ROWID""",
            """CREATE TABLE IF NOT EXISTS left_out(
            source TEXT, id, reason TEXT, waits INTEGER, PRIMARY KEY(source, id)) WITHOUT ROWID""",
            "CREATE INDEX IF NOT EXISTS reasons ON left_out(source, reason)",
            "CREATE INDEX IF NOT EXISTS waiting ON left_out(source, waits) WHERE waits > 0",
            "CREATE TABLE IF NOT EXISTS epochs(source TEXT PRIMARY KEY, epoch TEXT) WITHOUT ROWID",
            """CREATE TABLE IF NOT EXISTS targets(
            name TEXT, source TEXT, PRIMARY KEY(name, source)) WITHOUT ROWID""",
            """CREATE TABLE IF NOT EXISTS written(
            name TEXT PRIMARY KEY, identity TEXT, commits INTEGER) WITHOUT ROWID""",
            "CREATE TABLE IF NOT EXISTS numbers(name TEXT PRIMARY KEY, sequence INTEGER) WITHOUT ROWID",
        ),
    ),
    Migration(
        "queueing the games of the boards that 0.2.0 did not know",
        statements(
            f"""UPDATE left_out SET reason = '{SKIPPED}' || reason
            WHERE reason = 'no board or number of players that is known'"""
        ),
    ),
)
