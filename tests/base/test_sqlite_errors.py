"""Real errors of SQLite get their primary result codes."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip._base.sqlite_errors import sqlite_code

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"


@pytest.fixture
def database(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("a.db", timeout=0, isolation_level=None)) as opened:
        opened.executescript("PRAGMA synchronous=OFF; CREATE TABLE t(x); INSERT INTO t VALUES (1), (2), (3)")
        yield opened


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("ATTACH 'a.db' AS again; BEGIN EXCLUSIVE", "BUSY"),
        ("ATTACH 'no/such.db' AS other", "CANTOPEN"),
        ("ATTACH 'damaged.db' AS other; SELECT * FROM other.t", "CORRUPT"),
        ("ATTACH 'schema.db' AS other", "CORRUPT"),
        ("ATTACH 'text.db' AS other", "NOTADB"),
        ("SELECT * FROM 'database disk image is malformed'", "ERROR"),
        ("SELECT y FROM t", "ERROR"),
        ("PRAGMA max_page_count=2; INSERT INTO t VALUES (zeroblob(9000))", "FULL"),
        (ENDLESS, "INTERRUPT"),
        ("PRAGMA query_only=ON; DELETE FROM t", "READONLY"),
        ("SELECT zeroblob(3000000000)", "TOOBIG"),
        (
            "CREATE TRIGGER no BEFORE DELETE ON t BEGIN SELECT raise(ABORT, 'file is not a database'); END;"
            "DELETE FROM t",
            "CONSTRAINT",
        ),
    ],
)
def test_real_error_gives_its_code(database, script: str, code: str) -> None:
    image = Path("a.db").read_bytes()
    Path("damaged.db").write_bytes(image[:4096] + bytes(4096))
    Path("schema.db").write_bytes(image.replace(b"CREATE", b"??????"))
    Path("text.db").write_text("text" * 100)
    database.set_progress_handler(lambda: True, 10_000)
    with pytest.raises(sqlite3.Error) as caught:
        database.executescript(script)
    assert sqlite_code(caught.value) == f"SQLITE_{code}"


@pytest.mark.parametrize("error", [sqlite3.DatabaseError("a new text"), OSError("file is not a database")])
def test_unknown_error_has_no_code(error: Exception) -> None:
    assert sqlite_code(error) == ""
