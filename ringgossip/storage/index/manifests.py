"""Store manifests so that versions share equal pages, and find a chunk by its hash.

A page is a block of a manifest's hashes. Pages are keyed by their own hash and shared between contents; a
content lists its pages by position (column `place`). `chunk_pages` maps the first 8 bytes of a chunk's hash
to the pages that contain it, so any version with such a page can supply the chunk. Versions differ in few
hashes, so similar pages are grouped into a family whose common hashes are indexed once: the cost of a new
version is proportional to its new chunks.

A large manifest gets a sparse index instead, `sampled_chunks`: one hash in 64 maps to its page, and the
others are found by searching that page. A span of 200 chunks is found 96 times in 100, a single chunk rarely.
Source: Lillibridge et al. 2009, "Sparse indexing".

Scattered row updates change nearly every page of a large database's manifest slightly. Such a page is stored
as a delta of its previous version, in a short chain that starts with a full page; only the full page is
sampled.

All functions are run by `Index`, and take its connection.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

from ringgossip.content.chunks import HASH_BYTES
from ringgossip.content.manifest import (
    HASHES_PER_PAGE,
    Manifest,
    changed_chunks,
    changed_page,
    level_lengths,
    page_changes,
)

_PREFIX: Final = Struct(">q")
# How many of a content's hashes are looked up to decide whether to look up all of them.
_SAMPLE: Final = 256
_SEARCHED: Final = 64  # Up to this many hashes, search a page for each; above, a set is faster.
# Manifests with at least this many chunks (a database of 2 GiB) get the sparse index.
SPARSE_FROM: Final = 32768
# A hash goes into the sparse index if its first byte is below this. Stored indexes depend on this value.
_SAMPLED_BELOW: Final = 4
# A page's chain of deltas is limited to 1 to 2 times this length. The limit varies by page, so that the pages
# are not all stored in full again at the same time.
_CHAIN: Final = 8
_DELTA_BYTES: Final = 2048  # A page with a larger delta is stored in full.


def put(database: sqlite3.Connection, manifest: Manifest, older: Manifest | None = None) -> list[int]:
    """Store a manifest; return the ids of the new pages that `put_chunks` must still index.

    `older` is a similar version, used as the delta base for pages.
    """
    root = manifest.root
    if has(database, root):
        return []
    fresh = []
    for level in range(manifest.level_count):
        pages = max(1, -(-level_lengths(manifest.size, manifest.chunk_size)[level] // HASHES_PER_PAGE))
        for position in range(pages):
            hash_ = manifest.identity(level, position) or root  # An empty file's page has no hash.
            row = database.execute("SELECT id FROM pages WHERE hash = ?", (hash_,)).fetchone()
            if row is not None:
                page = row[0]
            elif level == 0 and manifest.chunk_count >= SPARSE_FROM:
                page = _put_chained(database, hash_, manifest.page(0, position), position, older)
            else:
                page = _insert(database, hash_, manifest.page(level, position))
                if level == 0:
                    fresh.append(page)
            database.execute("INSERT INTO content_pages VALUES(?, ?, ?, ?)", (root, level, position, page))
    database.execute("INSERT INTO contents VALUES(?, ?, ?)", (root, manifest.size, manifest.chunk_size))
    return fresh


def _insert(database: sqlite3.Connection, hash_: bytes, data: bytes) -> int:
    return database.execute("INSERT INTO pages(hash, data) VALUES(?, ?)", (hash_, data)).lastrowid or 0


def _put_chained(
    database: sqlite3.Connection, hash_: bytes, data: bytes, position: int, older: Manifest | None
) -> int:
    """Store a page of a large manifest, as a delta if that is short and its chain has room; return its id."""
    if older is not None:
        query = "SELECT id, room FROM pages JOIN page_chains ON page = id WHERE hash = ? AND room > 0"
        row = database.execute(query, (older.identity(0, position),)).fetchone()
        if row is not None and len(delta := page_changes(older.page(0, position), data)) <= _DELTA_BYTES:
            base, room = row
            page = _insert(database, hash_, delta)
            database.execute("INSERT OR REPLACE INTO page_chains VALUES(?, ?, ?)", (page, base, room - 1))
            return page
    page = _insert(database, hash_, data)
    room = _CHAIN + position % _CHAIN
    database.execute("INSERT OR REPLACE INTO page_chains VALUES(?, NULL, ?)", (page, room))
    database.executemany("INSERT OR IGNORE INTO sampled_chunks VALUES(?, ?)", _sample_rows(page, data))
    return page


def _read(database: sqlite3.Connection, page: int) -> bytes:
    """Return a page's data with its deltas applied; empty if the chain is damaged."""
    query = "SELECT data, base FROM pages LEFT JOIN page_chains ON page = id WHERE id = ?"
    deltas: list[bytes] = []
    while len(deltas) <= 2 * _CHAIN and (row := database.execute(query, (page,)).fetchone()) is not None:
        data, base = row
        if base is None:
            for delta in reversed(deltas):
                data = changed_page(data, delta) or b""
            return bytes(data)
        deltas.append(data)
        page = base
    return b""


def _sample_rows(page: int, data: bytes) -> list[tuple[int, int]]:
    """Return the rows of a page in the sparse index."""
    find, rows = data[::HASH_BYTES].find, []
    for first in range(_SAMPLED_BELOW):
        position = -1
        while (position := find(first, position + 1)) >= 0:
            rows.append((_PREFIX.unpack_from(data, position * HASH_BYTES)[0], page))
    return rows


def put_chunks(database: sqlite3.Connection, page: int) -> None:
    """Index the chunks of one page by hash. Takes a millisecond, or less if a similar page is stored."""
    row = database.execute("SELECT data FROM pages WHERE id = ?", (page,)).fetchone()
    if row is None:
        return
    family, fresh = _relative(database, page, row[0])
    if family != page:
        database.execute("INSERT OR REPLACE INTO page_families VALUES(?, ?)", (page, family))
    database.executemany(
        "INSERT OR IGNORE INTO chunk_pages VALUES(?, ?)", ((_prefix(hash_), family) for hash_ in fresh)
    )


def _relative(database: sqlite3.Connection, page: int, data: bytes) -> tuple[int, list[bytes]]:
    """Return the family that a page belongs to, and those of its hashes that are new there."""
    count = len(data) // HASH_BYTES
    for hash_ in dict.fromkeys(_hashes_at(data, (0, count // 2, count - 1))) if count > 1 else ():
        query = "SELECT page FROM chunk_pages WHERE prefix = ? LIMIT 4"
        for (family,) in database.execute(query, (_prefix(hash_),)).fetchall():
            for other, known in _members(database, family):
                fresh = changed_chunks(data, known)
                if other != page and 2 * len(fresh) <= count:
                    return family, _hashes_at(data, fresh)
    return page, _hashes_at(data, range(count))


def _members(database: sqlite3.Connection, family: int) -> Iterator[tuple[int, bytes]]:
    """Yield (id, data) of each page in a family, newest first."""
    query = """SELECT id FROM pages WHERE id IN (SELECT page FROM page_families WHERE family = ?)
               OR (id = ? AND id NOT IN (SELECT page FROM page_families))"""
    for (page,) in sorted(database.execute(query, (family, family)), reverse=True):
        yield page, database.execute("SELECT data FROM pages WHERE id = ?", (page,)).fetchone()[0]


def _release(database: sqlite3.Connection, page: int | None, level: int) -> None:
    """Delete a page that no content or delta uses, then its bases if they become unused."""
    used = "SELECT 1 FROM content_pages WHERE page = ? UNION ALL SELECT 1 FROM page_chains WHERE base = ?"
    query = "SELECT data, room, base FROM pages LEFT JOIN page_chains ON page = id WHERE id = ?"
    while page is not None and database.execute(used, (page, page)).fetchone() is None:
        if (row := database.execute(query, (page,)).fetchone()) is None:
            return  # The page is already deleted, because the manifest used it at several positions.
        data, room, base = row
        database.execute("DELETE FROM pages WHERE id = ?", (page,))
        if room is not None:
            database.execute("DELETE FROM page_chains WHERE page = ?", (page,))
            rows = _sample_rows(page, data) if base is None else []
            database.executemany("DELETE FROM sampled_chunks WHERE prefix = ? AND page = ?", rows)
        elif level == 0:
            _drop_chunks(database, page, data)
        page = base


def _drop_chunks(database: sqlite3.Connection, page: int, data: bytes) -> None:
    """Remove a deleted page's hashes from the index, except those that its family still has."""
    row = database.execute("SELECT family FROM page_families WHERE page = ?", (page,)).fetchone()
    family = page if row is None else row[0]
    database.execute("DELETE FROM page_families WHERE page = ?", (page,))
    relatives = [known for _, known in _members(database, family)]
    gone = _hashes_at(data, changed_chunks(data, relatives[-1] if relatives else b""))
    for known in relatives:
        if len(gone) > _SEARCHED:
            gone = list(set(gone).difference(_hashes_at(known, range(len(known) // HASH_BYTES))))
        else:
            firsts = known[::HASH_BYTES]
            gone = [hash_ for hash_ in gone if _offset(known, hash_, firsts) < 0]
    rows = ((_prefix(hash_), family) for hash_ in gone)
    database.executemany("DELETE FROM chunk_pages WHERE prefix = ? AND page = ?", rows)


def has(database: sqlite3.Connection, root: bytes) -> bool:
    """Return whether the complete manifest of this root is stored."""
    return database.execute("SELECT 1 FROM contents WHERE root = ?", (root,)).fetchone() is not None


def length(database: sqlite3.Connection, root: bytes) -> int:
    """Return the size in bytes of a content's chunk hashes, or 0 if it is not stored."""
    row = database.execute("SELECT size, chunk_size FROM contents WHERE root = ?", (root,)).fetchone()
    return 0 if row is None else level_lengths(*row)[0] * HASH_BYTES


def get(database: sqlite3.Connection, root: bytes) -> Manifest | None:
    """Return a manifest."""
    row = database.execute("SELECT size, chunk_size FROM contents WHERE root = ?", (root,)).fetchone()
    if row is None:
        return None
    query = "SELECT page FROM content_pages WHERE root = ? AND level = 0 ORDER BY place"
    hashes = b"".join(_read(database, page) for (page,) in database.execute(query, (root,)))
    # Pad or truncate damaged data: the root then differs, which callers check.
    whole = level_lengths(*row)[0] * HASH_BYTES
    return Manifest(row[0], row[1], hashes[:whole].ljust(whole, b"\0"))


def page_of(database: sqlite3.Connection, root: bytes, level: int, position: int) -> bytes | None:
    """Return one page of a content."""
    query = "SELECT page FROM content_pages WHERE root = ? AND level = ? AND place = ?"
    row = database.execute(query, (root, level, position)).fetchone()
    return None if row is None else _read(database, row[0])


def find_pages(database: sqlite3.Connection, hashes: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the stored pages with these hashes, from any content."""
    found = {}
    for hash_ in hashes:
        row = database.execute("SELECT id FROM pages WHERE hash = ?", (hash_,)).fetchone()
        if row is not None:
            found[hash_] = _read(database, row[0])
    return found


def drop(database: sqlite3.Connection, root: bytes) -> None:
    """Delete a manifest unless a copy, partial file or delta needs it; shared pages stay."""
    query = """SELECT 1 FROM holdings WHERE root = ? UNION ALL SELECT 1 FROM partials WHERE root = ?
               UNION ALL SELECT 1 FROM changes WHERE base = ?"""
    if database.execute(query, (root, root, root)).fetchone() is not None:
        return
    pages = database.execute("SELECT page, level FROM content_pages WHERE root = ?", (root,)).fetchall()
    database.execute("DELETE FROM content_pages WHERE root = ?", (root,))
    database.execute("DELETE FROM contents WHERE root = ?", (root,))
    database.execute("DELETE FROM folders WHERE root = ?", (root,))
    database.execute("DELETE FROM headers WHERE root = ?", (root,))
    for page, level in pages:
        _release(database, page, level)


def drop_unused(database: sqlite3.Connection) -> None:
    """Delete every manifest that no copy, partial file or delta needs."""
    query = """SELECT root FROM contents WHERE root NOT IN (SELECT root FROM holdings)
               AND root NOT IN (SELECT root FROM partials) AND root NOT IN (SELECT base FROM changes)"""
    for (root,) in database.execute(query).fetchall():
        drop(database, root)


def sample_of(hashes: list[bytes], count: int) -> list[bytes]:
    """Return about `count` evenly spaced hashes, plus about `count` that a sparse index would contain."""
    sparse = [hash_ for hash_ in hashes if hash_[0] < _SAMPLED_BELOW]
    return hashes[:: max(1, len(hashes) // count)] + sparse[:: max(1, len(sparse) // count)]


def worth_searching(database: sqlite3.Connection, hashes: list[bytes]) -> bool:
    """Estimate from a sample whether any of these chunks are stored locally.

    This avoids one lookup per chunk for a large file that is entirely new.
    """
    query = (
        "SELECT 1 FROM chunk_pages WHERE prefix = ? UNION ALL SELECT 1 FROM sampled_chunks WHERE prefix = ?"
    )
    prefixes = map(_prefix, sample_of(hashes, _SAMPLE))
    return any(database.execute(query, (prefix, prefix)).fetchone() for prefix in prefixes)


def find_chunks(
    database: sqlite3.Connection, hashes: list[bytes], but: bytes
) -> dict[bytes, list[tuple[bytes, int]]]:
    """Return some locations (root, index) of each of these chunks, excluding the content `but`."""
    members: dict[int, list[tuple[bytes, list[tuple[bytes, int]]]]] = {}  # family -> [(page data, uses)]
    found = _find_by_samples(database, hashes, but)
    for hash_ in hashes:
        query = "SELECT page FROM chunk_pages WHERE prefix = ? LIMIT 8"
        for (family,) in database.execute(query, (_prefix(hash_),)).fetchall():
            if family not in members:
                if len(members) > 64:  # limits the cache to a few MiB
                    members.clear()
                members[family] = [
                    (data, _uses(database, page, but)) for page, data in _members(database, family)
                ]
            for data, positions in members[family]:
                offset = _offset(data, hash_) if positions else -1
                if offset >= 0:
                    found.setdefault(hash_, []).extend(
                        (root, position * HASHES_PER_PAGE + offset) for root, position in positions
                    )
    return found


def _find_by_samples(
    database: sqlite3.Connection, hashes: list[bytes], but: bytes
) -> dict[bytes, list[tuple[bytes, int]]]:
    """Look for all of these chunks in the pages that the sparse index names for any of them."""
    query = """WITH RECURSIVE chain(id) AS (
                   SELECT * FROM (SELECT page FROM sampled_chunks WHERE prefix = ? LIMIT 8)
                   UNION SELECT page FROM page_chains JOIN chain ON base = id)
               SELECT id FROM chain"""
    prefixes = (_prefix(hash_) for hash_ in hashes if hash_[0] < _SAMPLED_BELOW)
    pages = {page for prefix in prefixes for (page,) in database.execute(query, (prefix,))}
    wanted = set(hashes)
    found: dict[bytes, list[tuple[bytes, int]]] = {}
    for page in sorted(pages, reverse=True):
        if not (uses := _uses(database, page, but)):
            continue
        data = _read(database, page)
        offsets = {hash_: at for at, hash_ in enumerate(_hashes_at(data, range(len(data) // HASH_BYTES)))}
        for hash_, offset in offsets.items():
            if hash_ in wanted:
                found.setdefault(hash_, []).extend((root, at * HASHES_PER_PAGE + offset) for root, at in uses)
    return found


def _uses(database: sqlite3.Connection, page: int, but: bytes) -> list[tuple[bytes, int]]:
    """Return (root, page position) for up to 8 contents, other than `but`, that use this page."""
    query = "SELECT root, place FROM content_pages WHERE page = ? AND level = 0 AND root <> ? LIMIT 8"
    return database.execute(query, (page, but)).fetchall()


def _offset(page: bytes, hash_: bytes, firsts: bytes = b"") -> int:
    """Return the position of a hash in a page, or -1. Scans only the first byte of each hash."""
    firsts, position = firsts or page[::HASH_BYTES], -1
    while (position := firsts.find(hash_[0], position + 1)) >= 0:
        if page.startswith(hash_, position * HASH_BYTES):
            break
    return position


def _prefix(hash_: bytes) -> int:
    return int(_PREFIX.unpack_from(hash_)[0])


def _hashes_at(page: bytes, positions: Iterable[int]) -> list[bytes]:
    return [page[position * HASH_BYTES : (position + 1) * HASH_BYTES] for position in positions]
