"""Bring an SQLite store to its current format, by numbered migrations.

Each store lists its migrations in a module `migrations.py`; the nth one makes format n. They run when the
store is opened, so no other code meets an old format. All that are due share one transaction with the new
format number: after a kill or a full disk, the store is as before, and the next start begins again.
"""

import logging
import sqlite3
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from ringgossip._base.text import printable

# The peer's log shows only warnings, but a user who waits for a slow start must see why.
_progress: Final = logging.getLogger("ringgossip.migrations")
_progress.setLevel(logging.INFO)


class Migration(NamedTuple):
    """One step. `run` must not commit, so it cannot use `executescript`."""

    description: str
    run: Callable[[sqlite3.Connection], object]


class FormatNumber(NamedTuple):
    """The SQL that reads a store's format, and that which writes it, with `{}` for the number."""

    query: str
    update: str


USER_VERSION: Final = FormatNumber("PRAGMA user_version", "PRAGMA user_version = {}")


def migrate(
    database: sqlite3.Connection,
    path: Path,
    migrations: Sequence[Migration],
    number: FormatNumber = USER_VERSION,
) -> None:
    """Run the migrations that are due; all of them in an empty file.

    The connection must be in autocommit mode. A later format raises `sqlite3.OperationalError`.
    """
    is_new = not database.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
    found = 0 if is_new else database.execute(number.query).fetchone()[0]
    current = len(migrations)
    if found == current:
        return
    if found not in range(current):
        reason = f"it has format {found}, and this program reads up to {current}"
        raise sqlite3.OperationalError(f"{reason}: upgrade ringgossip")
    with database:  # commits, or rolls back after an error
        database.execute("BEGIN IMMEDIATE")
        for step, migration in enumerate(migrations[found:], found + 1):
            if not is_new:
                text = f"migrating {path}, step {step} of {current}: {migration.description}"
                _progress.info("%s", printable(text))
            migration.run(database)
        database.execute(number.update.format(current))


def statements(*sql: str) -> Callable[[sqlite3.Connection], None]:
    """Return the `run` of a migration that executes these statements."""

    def run(database: sqlite3.Connection) -> None:
        for statement in sql:
            database.execute(statement)

    return run
