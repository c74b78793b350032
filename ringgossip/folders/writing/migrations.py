"""The formats of a delivery ledger, and of the entries that no migration reaches.

Those are in the labels of users' files, and in the ledgers of other data folders.
"""

import json
import sqlite3
from typing import Any, Final

from ringgossip._base.migrations import Migration, statements
from ringgossip.content.record import ArtifactKey
from ringgossip.folders.writing.entries import entry_from_json, entry_to_json
from ringgossip.protocol.catalog.delivered import DeliveredPath

# Until 0.12.0 an entry was an array of these fields. Earlier releases stopped after fewer of them.
_POSITIONS: Final = (
    "key", "sequence", "stamp", "contents", "signature", "subject", "run_due", "saved_ns", "taken", "placing",
    "target", "epoch", "appending", "root", "is_away", "prefixes", "displaced", "additions", "listed_beside",
)  # fmt: skip


def entry_of_any_format(stored: Any) -> DeliveredPath:
    """Like `entry_from_json`, but also read an array."""
    if not isinstance(stored, list):
        return entry_from_json(stored)
    fields = dict(zip(_POSITIONS, stored, strict=False))
    listed_beside = fields.pop("listed_beside", "")
    entry = entry_from_json(fields)
    if listed_beside and not entry.subject:  # A checksum file was stored under its own name.
        key = ArtifactKey(entry.key.kind, entry.key.origin, entry.key.name.rpartition(".")[0])
        entry = entry._replace(key=key, subject=listed_beside)
    if not entry.root and entry.contents and entry.signature:
        entry = entry._replace(root=entry.contents[0].root)
    return entry


def _name_fields(database: sqlite3.Connection) -> None:
    def converted(text: str) -> str:
        return json.dumps(entry_to_json(entry_of_any_format(json.loads(text))))

    rows = database.execute("SELECT path, entry FROM delivered").fetchall()
    changes = ((converted(text), path) for path, text in rows)
    database.executemany("UPDATE delivered SET entry = ? WHERE path = ?", changes)


# The ledgers of 0.12.0 and older have format 0.
MIGRATIONS: Final = (
    Migration(
        "creating its tables",
        statements(
            "CREATE TABLE IF NOT EXISTS delivered (path TEXT PRIMARY KEY, entry TEXT) WITHOUT ROWID",
            "CREATE TABLE IF NOT EXISTS rules (rule TEXT PRIMARY KEY, since REAL)",
        ),
    ),
    Migration("storing each entry's fields by name", _name_fields),
)
