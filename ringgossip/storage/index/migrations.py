"""The schema of index.db, as the migrations that build it.

Its format stands for the whole data folder: the index is opened first, and a release refuses a later format.
"""

import sqlite3
from typing import Final

import msgspec

from ringgossip import __version__
from ringgossip._base.migrations import FormatNumber, Migration, statements

FORMAT_NUMBER: Final = FormatNumber(
    "SELECT value FROM meta WHERE key = 'format'", "REPLACE INTO meta VALUES('format', {})"
)
_FULL_SAMPLE_FIELDS: Final = 18  # those of `snapshots/samples.py` in 0.12.0

_FIRST_TABLES: Final = """
CREATE TABLE meta(key TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE records(
    hash BLOB PRIMARY KEY, kind TEXT, origin TEXT, name TEXT, sequence INTEGER, store BLOB, packed BLOB);
CREATE INDEX records_by_key ON records(kind, origin, name, sequence);
CREATE INDEX records_by_store ON records(store);
CREATE TABLE certificates(hash BLOB PRIMARY KEY, der BLOB) WITHOUT ROWID;
CREATE TABLE contents(root BLOB PRIMARY KEY, size INTEGER, chunk_size INTEGER) WITHOUT ROWID;
CREATE TABLE pages(id INTEGER PRIMARY KEY, hash BLOB UNIQUE, data BLOB);
CREATE TABLE content_pages(
    root BLOB, level INTEGER, place INTEGER, page INTEGER, PRIMARY KEY(root, level, place)) WITHOUT ROWID;
CREATE INDEX contents_of_page ON content_pages(page);
CREATE TABLE chunk_pages(prefix INTEGER, page INTEGER, PRIMARY KEY(prefix, page)) WITHOUT ROWID;
CREATE TABLE holdings(
    record BLOB PRIMARY KEY, root BLOB, place TEXT, path TEXT, size INTEGER, mtime INTEGER, ctime INTEGER,
    inode INTEGER, pinned INTEGER);
CREATE INDEX holdings_of_root ON holdings(root);
CREATE TABLE partials(root BLOB PRIMARY KEY, record BLOB, inode INTEGER, have BLOB);
CREATE TABLE sources(kind TEXT, path TEXT, signature BLOB, root BLOB, found TEXT, PRIMARY KEY(kind, path));
CREATE TABLE publications(kind TEXT, name TEXT, path TEXT, PRIMARY KEY(kind, name));
"""

# An index of format 1 or 2 may have any of these.
_LATER_TABLES: Final = (
    """CREATE TABLE IF NOT EXISTS marks(
    kind TEXT, origin TEXT, name TEXT, mark TEXT, sequence INTEGER, PRIMARY KEY(kind, origin, name, mark))
    WITHOUT ROWID""",
    # Delta files: the chunks that each stores itself, and the base file that has the rest.
    """CREATE TABLE IF NOT EXISTS changes(
    root BLOB PRIMARY KEY, own BLOB, base BLOB, path TEXT, size INTEGER, mtime INTEGER, ctime INTEGER,
    inode INTEGER) WITHOUT ROWID""",
    # Overlays, by their path: the chunks that each stores itself, and the user's file that has the rest.
    "CREATE TABLE IF NOT EXISTS overlays(root BLOB, path TEXT, own BLOB, source TEXT, UNIQUE(root, path))",
    # Groups manifest pages that share most hashes; a page without a row is the first of its family.
    "CREATE TABLE IF NOT EXISTS page_families(page INTEGER PRIMARY KEY, family INTEGER)",
    "CREATE INDEX IF NOT EXISTS pages_by_family ON page_families(family)",
    # Like `chunk_pages`, for large manifests: indexes only a sample of their hashes.
    """CREATE TABLE IF NOT EXISTS sampled_chunks(
    prefix INTEGER, page INTEGER, PRIMARY KEY(prefix, page)) WITHOUT ROWID""",
    # The pages of large manifests. One with a `base` is stored as a delta of that page.
    "CREATE TABLE IF NOT EXISTS page_chains(page INTEGER PRIMARY KEY, base INTEGER, room INTEGER)",
    "CREATE INDEX IF NOT EXISTS pages_by_base ON page_chains(base)",
    # The listing of each folder; for a user's own folder, also its files' signatures (`looks`).
    "CREATE TABLE IF NOT EXISTS folders(root BLOB PRIMARY KEY, listing BLOB, looks BLOB)",
    # The listings of superseded folders that are not deleted yet.
    """CREATE TABLE IF NOT EXISTS old_folders(
    path TEXT PRIMARY KEY, listing BLOB, size INTEGER, chunk_size INTEGER)""",
    # The first 100 bytes of each database, as published (`files/sqlite_files.py`).
    "CREATE TABLE IF NOT EXISTS headers(root BLOB PRIMARY KEY, header BLOB) WITHOUT ROWID",
    # A few games of the database that we last published under each name (`snapshots/samples.py`).
    """CREATE TABLE IF NOT EXISTS samples(
    kind TEXT, name TEXT, root BLOB, sample BLOB, PRIMARY KEY(kind, name))""",
    # What `stat` showed of a database and its journal when it had the fingerprint that `sources` stores.
    """CREATE TABLE IF NOT EXISTS source_states(
    kind TEXT, path TEXT, signature BLOB, state BLOB, PRIMARY KEY(kind, path))""",
    # The user's files that equal another author's version, each with its record (`copy_rows.py`).
    "CREATE TABLE IF NOT EXISTS copies(path BLOB PRIMARY KEY, state BLOB, root BLOB, record BLOB)",
    # Our listed versions of games whose files are gone (`lost_files.py`).
    """CREATE TABLE IF NOT EXISTS lost_files(
    kind TEXT, name TEXT, root BLOB, inode TEXT, successor TEXT, PRIMARY KEY(kind, name)) WITHOUT ROWID""",
    "CREATE INDEX IF NOT EXISTS lost_files_by_inode ON lost_files(inode, root)",
    # The archived rows of `records` (`archive.py`). The triggers remove an entry whose record is replaced or
    # deleted.
    """CREATE TABLE IF NOT EXISTS archive(
    key BLOB PRIMARY KEY, record BLOB UNIQUE, summary BLOB) WITHOUT ROWID""",
    """CREATE TRIGGER IF NOT EXISTS archive_replaced AFTER INSERT ON records BEGIN
    DELETE FROM archive WHERE record IN (SELECT hash FROM records
        WHERE kind = NEW.kind AND origin = NEW.origin AND name = NEW.name AND sequence <= NEW.sequence);
    END""",
    """CREATE TRIGGER IF NOT EXISTS archive_deleted AFTER DELETE ON records BEGIN
    DELETE FROM archive WHERE record = OLD.hash;
    END""",
)


def _create(database: sqlite3.Connection) -> None:
    statements(*_FIRST_TABLES.split(";"))(database)
    facts = [("boot", 0), ("created_by", __version__)]
    database.executemany("INSERT INTO meta VALUES(?, ?)", facts)


def _mark_short_samples(database: sqlite3.Connection) -> None:
    """A short sample shows fewer deletions. A new one reads the whole database, so it waits until needed."""
    database.execute("ALTER TABLE samples ADD COLUMN is_outdated INTEGER")
    rows = database.execute("SELECT kind, name, sample FROM samples").fetchall()
    short = [(kind, name) for kind, name, sample in rows if _is_short(sample)]
    database.executemany("UPDATE samples SET is_outdated = 1 WHERE kind = ? AND name = ?", short)


def _is_short(sample: bytes) -> bool:
    try:
        return len(msgspec.msgpack.decode(sample, type=list[msgspec.Raw])) < _FULL_SAMPLE_FIELDS
    except msgspec.DecodeError:
        return False


# Before 0.11.0, the first release with `created_by`, a replaced machine never got the games of its name back.
# Its user may have merged them into other files, where no sample would find them.
_HIDE_OWN_GAMES: Final = """INSERT INTO meta SELECT 'hides_own_games', 1
    WHERE NOT EXISTS (SELECT * FROM meta WHERE key = 'created_by')"""

# `folders/sharing/sent_secrets.py` does that check, because it must sign withdrawals.
_CHECK_SECRETS: Final = """REPLACE INTO meta SELECT 'unchecked_secrets', 1
    WHERE EXISTS (SELECT * FROM publications)"""

# See `unsent_rows.py`.
_UNSENT_TABLES: Final = (
    "CREATE TABLE active_games(path BLOB PRIMARY KEY, state BLOB) WITHOUT ROWID",
    "CREATE TABLE unsent_games(path BLOB, state BLOB, entry BLOB, PRIMARY KEY(path, state)) WITHOUT ROWID",
)

MIGRATIONS: Final = (
    Migration("creating its tables", _create),
    Migration("allowing manifest pages that are deltas", statements()),
    Migration("creating further tables", statements(*_LATER_TABLES)),
    Migration("marking short samples of games", _mark_short_samples),
    Migration("noting whether this node gets its predecessors' games", statements(_HIDE_OWN_GAMES)),
    Migration("deleting unused flags", statements("DELETE FROM marks WHERE mark IN ('can sni', 'stopped')")),
    Migration("scheduling a check for secrets that were sent", statements(_CHECK_SECRETS)),
    Migration("creating the tables of unsent games", statements(*_UNSENT_TABLES)),
    Migration("scheduling a check for common tokens that were sent", statements(_CHECK_SECRETS)),
)
