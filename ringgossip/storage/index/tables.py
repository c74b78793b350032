"""The queries of index.db for records, copies, partial files and sources.

The schema is in `migrations.py`, and manifest queries are in `manifests.py`.
All functions are run by `Index`, and take its connection.
"""

import json
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from ringgossip._base.signature import FINE_TICK
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.folders import Listing, read_listing
from ringgossip.content.record import ArtifactKey, Record, unpack_record
from ringgossip.errors import PeerMisbehaved
from ringgossip.protocol.core import BudgetUsed
from ringgossip.storage.files.disk import Signature
from ringgossip.storage.published.reading import PublishedFile


@dataclass(frozen=True, slots=True)
class HoldingRow:
    """The index row of a copy; `path` is relative to the data folder if it is inside it."""

    record: Record
    stored_as: str  # a `StoredFileKind`; the column is `place`
    path: str
    signature: Signature
    is_predecessor: bool


@dataclass(frozen=True, slots=True)
class ChangesRow:
    """The index row of a delta file: its `own` chunks, and the root, path and signature of its base."""

    root: bytes
    own: bytes
    base: bytes
    path: str
    signature: Signature


@dataclass(frozen=True, slots=True)
class PartialRow:
    """The index row of a partial file: its inode and its synced chunks."""

    record: Record
    inode: int
    have: bytes


@dataclass(frozen=True, slots=True)
class SourceRow:
    """The signature, root and inspection result of a user's file when it was last published."""

    signature: bytes
    root: bytes
    facts: dict[str, Any]
    warnings: tuple[str, ...]


# --- the store itself ---------------------------------------------------------------


def store_id(database: sqlite3.Connection) -> bytes:
    """Return the store id: 8 random bytes chosen when this index was created."""
    return bytes(database.execute("SELECT value FROM meta WHERE key = 'store'").fetchone()[0])


def hides_own_games(database: sqlite3.Connection) -> bool:
    """Return whether this node must not get the games that earlier data folders published under its name."""
    return database.execute("SELECT * FROM meta WHERE key = 'hides_own_games'").fetchone() is not None


def may_have_sent_secrets(database: sqlite3.Connection) -> bool:
    return database.execute("SELECT * FROM meta WHERE key = 'unchecked_secrets'").fetchone() is not None


def note_secrets_checked(database: sqlite3.Connection) -> None:
    database.execute("DELETE FROM meta WHERE key = 'unchecked_secrets'")


def has_published(database: sqlite3.Connection, store: bytes) -> bool:
    """Return whether this store has published anything; until then it may have lost its history."""
    return database.execute("SELECT 1 FROM records WHERE store = ? LIMIT 1", (store,)).fetchone() is not None


def last_boot(database: sqlite3.Connection) -> int:
    """Return the last persisted boot number."""
    return int(database.execute("SELECT value FROM meta WHERE key = 'boot'").fetchone()[0])


def put_boot(database: sqlite3.Connection, boot: int) -> None:
    database.execute("UPDATE meta SET value = ? WHERE key = 'boot'", (boot,))


# --- records and certificates -----------------------------------------------------------


def put_record(database: sqlite3.Connection, record: Record) -> None:
    """Store a record, and delete older records of its artifact unless we hold their copy.

    As in the catalog, at most two different records are kept per sequence: two prove equivocation, and an
    origin that signs thousands for one sequence cannot fill the disk.
    """
    key, packed = record.key, record.packed
    query = "SELECT packed FROM records WHERE kind = ? AND origin = ? AND name = ? LIMIT 2"
    known = [row[0] for row in database.execute(query, key)]
    if packed not in known:
        database.execute(
            "INSERT OR REPLACE INTO records VALUES(?, ?, ?, ?, ?, ?, ?)",
            (record.hash, *key, record.sequence, record.store, packed),
        )
    if known not in ([], [packed]):
        _drop_older(database, key)


def _drop_older(database: sqlite3.Connection, key: ArtifactKey) -> None:
    database.execute(
        """DELETE FROM records WHERE kind = ? AND origin = ? AND name = ?
           AND (sequence < (SELECT max(sequence) FROM records WHERE kind = ? AND origin = ? AND name = ?)
               OR hash NOT IN (SELECT hash FROM records WHERE kind = ? AND origin = ? AND name = ?
                   ORDER BY sequence DESC, hash LIMIT 2))
           AND hash NOT IN (SELECT record FROM holdings)""",
        (*key, *key, *key),
    )


def records(database: sqlite3.Connection, known: Iterable[Record] = ()) -> tuple[Record, ...]:
    """Return the records that are not archived. Unreadable ones are skipped; peers will send them again.

    Those that are `known` are not decoded again, which would also double their memory.
    """
    by_hash = {record.hash: record for record in known}
    found = []
    # The inner query compares two indexes in one order, and reads no archived row.
    query = """SELECT hash, packed FROM records NOT INDEXED
               WHERE rowid IN (SELECT rowid FROM records WHERE hash NOT IN (SELECT record FROM archive))
               ORDER BY kind, origin, name, sequence"""
    for hash_, packed in database.execute(query):
        try:
            found.append(by_hash.get(hash_) or unpack_record(packed))
        except PeerMisbehaved:
            continue
    return tuple(found)


def put_certificate(database: sqlite3.Connection, der: bytes) -> None:
    database.execute("INSERT OR IGNORE INTO certificates VALUES(?, ?)", (hash_bytes(der), der))


def certificates(database: sqlite3.Connection) -> tuple[bytes, ...]:
    return tuple(bytes(der) for (der,) in database.execute("SELECT der FROM certificates"))


# --- flags and budgets ----------------------------------------------------------------------------


def put_flag(database: sqlite3.Connection, key: ArtifactKey, flag: str, sequence: int) -> None:
    """Store a flag; sequence 0 deletes it."""
    if sequence:
        database.execute("INSERT OR REPLACE INTO marks VALUES(?, ?, ?, ?, ?)", (*key, flag, sequence))
    else:
        database.execute(
            "DELETE FROM marks WHERE kind = ? AND origin = ? AND name = ? AND mark = ?", (*key, flag)
        )


def raise_flag(database: sqlite3.Connection, key: ArtifactKey, flag: str, sequence: int) -> None:
    """Store a flag, unless it has a higher sequence already."""
    where = "kind = ? AND origin = ? AND name = ? AND mark = ?"
    row = database.execute(f"SELECT * FROM marks WHERE {where}", (*key, flag)).fetchone()
    put_flag(database, key, flag, max(sequence, 0 if row is None else row[-1]))


def put_spent(database: sqlite3.Connection, spent: BudgetUsed) -> None:
    """Store how much of the byte budgets has been used."""
    numbers = json.dumps([spent.day, spent.today, spent.this_month])
    database.execute("INSERT OR REPLACE INTO meta VALUES('spent', ?)", (numbers,))


def spent(database: sqlite3.Connection) -> BudgetUsed:
    """Return how much of the byte budgets has been used."""
    row = database.execute("SELECT value FROM meta WHERE key = 'spent'").fetchone()
    return BudgetUsed() if row is None else BudgetUsed(*json.loads(row[0]))


def flags(database: sqlite3.Connection) -> tuple[tuple[ArtifactKey, str, int], ...]:
    """Return every persisted flag."""
    query = "SELECT kind, origin, name, mark, sequence FROM marks ORDER BY kind, origin, name, mark"
    return tuple((ArtifactKey(*row[:3]), row[3], row[4]) for row in database.execute(query))


# --- copies -------------------------------------------------------------------------------


def put_holding(database: sqlite3.Connection, row: HoldingRow) -> None:
    """Store a copy's row and its record."""
    database.execute(
        "INSERT OR REPLACE INTO holdings VALUES(?, ?, ?, ?, ?, ?, ?, ?, ?)",
        (row.record.hash, row.record.root, row.stored_as, row.path, *row.signature, row.is_predecessor),
    )
    put_record(database, row.record)


def pin_holding(database: sqlite3.Connection, record: Record) -> None:
    """Mark a copy as a kept predecessor."""
    database.execute("UPDATE holdings SET pinned = 1 WHERE record = ?", (record.hash,))


def drop_holding(database: sqlite3.Connection, record: Record) -> None:
    """Delete a copy's row, and its record unless that is the newest of its artifact."""
    database.execute("DELETE FROM holdings WHERE record = ?", (record.hash,))
    for table in ("changes", "overlays"):
        database.execute(
            f"DELETE FROM {table} WHERE root = ? AND root NOT IN (SELECT root FROM holdings)", (record.root,)
        )
    key = (record.kind, record.origin, record.name)
    database.execute(
        """DELETE FROM records WHERE hash = ? AND sequence <
           (SELECT max(sequence) FROM records WHERE kind = ? AND origin = ? AND name = ?)""",
        (record.hash, *key),
    )


def holdings(database: sqlite3.Connection) -> Iterator[HoldingRow]:
    """Yield every copy whose record is here, older versions first."""
    query = """SELECT packed, place, path, size, mtime, ctime, inode, pinned
               FROM holdings JOIN records ON hash = record ORDER BY sequence"""
    for packed, stored_as, path, size, mtime, ctime, inode, is_predecessor in database.execute(query):
        try:
            record = unpack_record(packed)
        except PeerMisbehaved:
            continue
        yield HoldingRow(record, stored_as, path, Signature(size, mtime, ctime, inode), bool(is_predecessor))


def put_changes(database: sqlite3.Connection, row: ChangesRow) -> None:
    """Store a delta file's row, which stays as long as any copy of its root does."""
    database.execute(
        "INSERT OR REPLACE INTO changes VALUES(?, ?, ?, ?, ?, ?, ?, ?)",
        (row.root, row.own, row.base, row.path, *row.signature),
    )


def changes(database: sqlite3.Connection) -> dict[bytes, ChangesRow]:
    """Return the rows of all delta files, by root."""
    query = "SELECT root, own, base, path, size, mtime, ctime, inode FROM changes"
    return {
        bytes(root): ChangesRow(bytes(root), bytes(own), bytes(base), path, Signature(*signature))
        for root, own, base, path, *signature in database.execute(query)
    }


def put_overlay(database: sqlite3.Connection, root: bytes, path: str, own: bytes, source: str) -> None:
    """Store an overlay's row, which stays as long as any copy of its root does."""
    database.execute("INSERT OR REPLACE INTO overlays VALUES(?, ?, ?, ?)", (root, path, own, source))


def overlays(database: sqlite3.Connection) -> dict[str, tuple[bytes, str]]:
    """Return the own chunks and the source of all overlays, by path."""
    query = "SELECT path, own, source FROM overlays"
    return {path: (bytes(own), source) for path, own, source in database.execute(query)}


def put_hashed(database: sqlite3.Connection, hashed: dict[tuple[bytes, Signature], int]) -> None:
    """Replace the stored bit sets of verified chunks, which are keyed by a file's root and signature."""
    rows = [(root.hex(), signature, hex(chunks)) for (root, signature), chunks in hashed.items()]
    database.execute("INSERT OR REPLACE INTO meta VALUES('hashed', ?)", (json.dumps(rows),))


def hashed(database: sqlite3.Connection) -> dict[tuple[bytes, Signature], int]:
    """Return what `put_hashed` stored."""
    row = database.execute("SELECT value FROM meta WHERE key = 'hashed'").fetchone()
    rows = [] if row is None else json.loads(row[0])
    return {(bytes.fromhex(root), Signature(*fields)): int(chunks, 16) for root, fields, chunks in rows}


def put_header(database: sqlite3.Connection, root: bytes, header: bytes) -> None:
    """Keep the header of a database for as long as its manifest."""
    database.execute("INSERT OR IGNORE INTO headers VALUES(?, ?)", (root, header))


def header(database: sqlite3.Connection, root: bytes) -> bytes | None:
    """Return the stored header of a database."""
    row = database.execute("SELECT header FROM headers WHERE root = ?", (root,)).fetchone()
    return None if row is None else bytes(row[0])


# --- folders --------------------------------------------------------------------------------


def put_folder(database: sqlite3.Connection, root: bytes, listing: bytes, signatures: bytes = b"") -> None:
    """Keep the listing of a folder for as long as its manifest; `signatures` are those of its files."""
    database.execute("INSERT OR REPLACE INTO folders VALUES(?, ?, ?)", (root, listing, signatures))


def folder(database: sqlite3.Connection, root: bytes) -> tuple[bytes, bytes] | None:
    """Return a folder's packed listing and file signatures."""
    row = database.execute("SELECT listing, looks FROM folders WHERE root = ?", (root,)).fetchone()
    return None if row is None else (bytes(row[0]), bytes(row[1]))


def put_old_folder(database: sqlite3.Connection, path: str, listing: Listing) -> None:
    row = (path, listing.packed, listing.size, listing.chunk_size)
    database.execute("INSERT OR REPLACE INTO old_folders VALUES(?, ?, ?, ?)", row)


def drop_old_folder(database: sqlite3.Connection, path: str) -> None:
    database.execute("DELETE FROM old_folders WHERE path = ?", (path,))


def old_folders(database: sqlite3.Connection) -> dict[str, Listing]:
    """Return the listings of the folders that wait to be deleted, by path."""
    rows = database.execute("SELECT path, listing, size, chunk_size FROM old_folders")
    return {path: read_listing(*listing) for path, *listing in rows}


def folder_keys(database: sqlite3.Connection) -> list[ArtifactKey]:
    """Return every folder of which we hold a version."""
    query = """SELECT DISTINCT kind, origin, name FROM holdings CROSS JOIN records ON hash = record
               WHERE name LIKE '%/'"""
    return [ArtifactKey(*key) for key in database.execute(query)]


# --- partial files --------------------------------------------------------------------------------


def put_partial(database: sqlite3.Connection, row: PartialRow) -> None:
    database.execute(
        "INSERT OR REPLACE INTO partials VALUES(?, ?, ?, ?)",
        (row.record.root, row.record.packed, row.inode, row.have),
    )


def set_have(database: sqlite3.Connection, root: bytes, have: bytes) -> None:
    """Record which chunks of a partial file are durable."""
    database.execute("UPDATE partials SET have = ? WHERE root = ?", (have, root))


def drop_partial(database: sqlite3.Connection, root: bytes) -> None:
    database.execute("DELETE FROM partials WHERE root = ?", (root,))


def partials(database: sqlite3.Connection) -> list[PartialRow]:
    """Return the rows of all partial files."""
    found = []
    for packed, inode, have in database.execute("SELECT record, inode, have FROM partials").fetchall():
        try:
            found.append(PartialRow(unpack_record(packed), inode, bytes(have)))
        except PeerMisbehaved:
            continue
    return found


# --- what users published -------------------------------------------------------------------


def put_source(database: sqlite3.Connection, kind: str, path: str, row: SourceRow) -> None:
    database.execute(
        "INSERT OR REPLACE INTO sources VALUES(?, ?, ?, ?, ?)",
        (kind, path, row.signature, row.root, json.dumps([row.facts, row.warnings])),
    )


def source(database: sqlite3.Connection, kind: str, path: str) -> SourceRow | None:
    """Return the state of the file at `path` when it was last published as this kind."""
    query = "SELECT signature, root, found FROM sources WHERE kind = ? AND path = ?"
    row = database.execute(query, (kind, path)).fetchone()
    if row is None:
        return None
    facts, warnings = json.loads(row[2])
    return SourceRow(bytes(row[0]), bytes(row[1]), facts, tuple(warnings))


def move_source(database: sqlite3.Connection, kind: str, old: str, new: str, state: bytes) -> None:
    update = "UPDATE OR REPLACE sources SET path = ?, signature = ? WHERE kind = ? AND path = ?"
    database.execute(update, (new, state, kind, old))


def drop_sources(database: sqlite3.Connection, kind: str, paths: list[str]) -> None:
    database.executemany("DELETE FROM sources WHERE kind = ? AND path = ?", [(kind, path) for path in paths])


def published_sources(database: sqlite3.Connection, kind: str, folder: str) -> dict[str, PublishedFile]:
    """Return the files below `folder` that are published under their relative path, by that name."""
    query = """SELECT name, signature, root, found FROM publications JOIN sources USING (kind, path)
               WHERE kind = ? AND path = ? || '/' || rtrim(name, '/')"""
    return {
        name: PublishedFile(Signature.unpack(signature), bytes(root), json.loads(found)[0])
        for name, signature, root, found in database.execute(query, (kind, folder))
    }


def put_source_state(
    database: sqlite3.Connection, kind: str, path: str, fingerprint: bytes, state: Signature
) -> None:
    database.execute(
        "INSERT OR REPLACE INTO source_states VALUES(?, ?, ?, ?)", (kind, path, fingerprint, state.pack())
    )


def unchanged_games(
    database: sqlite3.Connection, kind: str, folder: str, found: Mapping[str, Signature]
) -> dict[str, PublishedFile]:
    """Like `published_sources`, for the `found` files that are unchanged. Coarse times cannot show that."""
    query = """SELECT name, coalesce(state, signature), root, found
               FROM publications JOIN sources USING (kind, path)
               LEFT JOIN source_states USING (kind, path, signature)
               WHERE kind = ? AND path = ? || '/' || name"""
    return {
        name: PublishedFile(found[name], bytes(root), json.loads(facts)[0])
        for name, state, root, facts in database.execute(query, (kind, folder))
        if name in found and found[name].pack() == state and found[name].tick == FINE_TICK
    }


def set_publication(database: sqlite3.Connection, kind: str, name: str, path: str) -> None:
    database.execute("INSERT OR REPLACE INTO publications VALUES(?, ?, ?)", (kind, name, path))


def last_published(database: sqlite3.Connection, kind: str, name: str) -> Record | None:
    """Return the newest record of this name that this data folder signed."""
    # Skip from origin to origin in the index, instead of passing over every record of the kind.
    query = """WITH RECURSIVE origins(one) AS (
                   SELECT min(origin) FROM records WHERE kind = :kind UNION ALL
                   SELECT (SELECT min(origin) FROM records WHERE kind = :kind AND origin > one)
                   FROM origins WHERE one IS NOT NULL)
               SELECT packed FROM origins CROSS JOIN records INDEXED BY records_by_key
               WHERE kind = :kind AND origin = one AND name = :name AND store = :store
               ORDER BY sequence DESC LIMIT 1"""
    row = database.execute(query, {"kind": kind, "name": name, "store": store_id(database)}).fetchone()
    try:
        return None if row is None else unpack_record(row[0])
    except PeerMisbehaved:
        return None


def put_sample(database: sqlite3.Connection, record: Record, sample: bytes) -> None:
    row = (record.kind, record.name, record.root, sample)
    database.execute("INSERT OR REPLACE INTO samples VALUES(?, ?, ?, ?, NULL)", row)


def sample(database: sqlite3.Connection, record: Record) -> bytes | None:
    """Return the sample of this version's games, if it is the one that is stored for its name."""
    query = "SELECT sample FROM samples WHERE kind = ? AND name = ? AND root = ?"
    row = database.execute(query, (record.kind, record.name, record.root)).fetchone()
    return None if row is None else bytes(row[0])


def has_outdated_sample(database: sqlite3.Connection, record: Record) -> bool:
    """Return whether a migration has asked for a new sample of this version."""
    query = "SELECT * FROM samples WHERE kind = ? AND name = ? AND root = ? AND is_outdated"
    return database.execute(query, (record.kind, record.name, record.root)).fetchone() is not None


def publications_from(database: sqlite3.Connection, kind: str, path: str) -> list[str]:
    """Return the names that we last published from this path."""
    query = "SELECT name FROM publications WHERE kind = ? AND path = ? ORDER BY name"
    return [str(row[0]) for row in database.execute(query, (kind, path))]


def publications(database: sqlite3.Connection) -> dict[tuple[str, str], str]:
    """Return the path from which we last published each (kind, name)."""
    return {
        (kind, name): path
        for kind, name, path in database.execute("SELECT kind, name, path FROM publications")
    }


def publication(database: sqlite3.Connection, kind: str, name: str) -> str | None:
    """Return the path from which we last published this name."""
    query = "SELECT path FROM publications WHERE kind = ? AND name = ?"
    row = database.execute(query, (kind, name)).fetchone()
    return None if row is None else str(row[0])
