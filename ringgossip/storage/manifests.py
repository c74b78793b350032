"""How are manifests kept, so that versions share what they share, and a chunk is found by its hash?

Pages are blobs keyed by their hash and shared between contents; a content names
its pages by place. `chunk_pages` leads from the first 8 bytes of a chunk's hash
to the pages that name it, so any version that has such a page can give the chunk.
Versions differ in few hashes, so pages that are nearly alike are a family, and what
they have in common is noted once: a new version costs as much as it has new chunks.

A large manifest gets a sparse index instead, `sampled_chunks`: one hash in 64 leads to its page, and
the others are found there. A run of 200 chunks is found 96 times in 100, a single one seldom.
Source: Lillibridge et al. 2009, "Sparse indexing".

All functions are run by `Index`, and take its connection.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final

from ringgossip.content.hashing import HASH_BYTES
from ringgossip.content.manifest import HASHES_PER_PAGE, Manifest, changed_chunks, level_lengths

_PREFIX: Final = Struct(">q")
# How many of a content's hashes are looked up to see whether looking for all is worth it.
_SAMPLE: Final = 256
_SEARCHED: Final = 64  # For so many hashes a page is searched; for more it is quicker to take it apart.
SPARSE_FROM: Final = 32768  # chunks: a database of 2 GiB
_SAMPLED_BELOW: Final = 4  # the first byte of the hashes in the sparse index; stored rows depend on it


def put(database: sqlite3.Connection, manifest: Manifest) -> list[int]:
    """Keep a manifest; return the ids of new pages whose chunks `put_chunks` has yet to make findable."""
    root = manifest.root
    if has(database, root):
        return []
    fresh = []
    for level in range(manifest.level_count):
        pages = max(1, -(-level_lengths(manifest.size, manifest.chunk_size)[level] // HASHES_PER_PAGE))
        for place in range(pages):
            hash_ = manifest.identity(level, place) or root  # the page of an empty file has none
            row = database.execute("SELECT id FROM pages WHERE hash = ?", (hash_,)).fetchone()
            if row is None:
                data = manifest.page(level, place)
                cursor = database.execute("INSERT INTO pages(hash, data) VALUES(?, ?)", (hash_, data))
                page = int(cursor.lastrowid or 0)
                if level == 0 and manifest.chunk_count >= SPARSE_FROM and (rows := _sample_rows(page, data)):
                    database.executemany("INSERT OR IGNORE INTO sampled_chunks VALUES(?, ?)", rows)
                elif level == 0:
                    fresh.append(page)
            else:
                page = row[0]
            database.execute("INSERT INTO content_pages VALUES(?, ?, ?, ?)", (root, level, place, page))
    database.execute("INSERT INTO contents VALUES(?, ?, ?)", (root, manifest.size, manifest.chunk_size))
    return fresh


def _sample_rows(page: int, data: bytes) -> list[tuple[int, int]]:
    """Return the rows of a page in the sparse index."""
    find, rows = data[::HASH_BYTES].find, []
    for first in range(_SAMPLED_BELOW):
        place = -1
        while (place := find(first, place + 1)) >= 0:
            rows.append((_PREFIX.unpack_from(data, place * HASH_BYTES)[0], page))
    return rows


def put_chunks(database: sqlite3.Connection, page: int) -> None:
    """Make the chunks of one page findable by hash: a millisecond, or less if a relative is here."""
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
    """Yield the pages of a family and what they say, the newest first."""
    query = """SELECT id FROM pages WHERE id IN (SELECT page FROM page_families WHERE family = ?)
               OR (id = ? AND id NOT IN (SELECT page FROM page_families))"""
    for (page,) in sorted(database.execute(query, (family, family)), reverse=True):
        yield page, database.execute("SELECT data FROM pages WHERE id = ?", (page,)).fetchone()[0]


def _drop_page(database: sqlite3.Connection, page: int) -> None:
    """Forget a page of chunk hashes, and of these what no relative has."""
    data = database.execute("SELECT data FROM pages WHERE id = ?", (page,)).fetchone()[0]
    database.execute("DELETE FROM pages WHERE id = ?", (page,))
    query = "DELETE FROM sampled_chunks WHERE prefix = ? AND page = ?"
    if database.executemany(query, _sample_rows(page, data)).rowcount > 0:
        return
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
    """Tell whether the whole manifest of this root is here."""
    return database.execute("SELECT 1 FROM contents WHERE root = ?", (root,)).fetchone() is not None


def length(database: sqlite3.Connection, root: bytes) -> int:
    """Return how many bytes the chunk hashes of a content take, 0 if it is not here."""
    row = database.execute("SELECT size, chunk_size FROM contents WHERE root = ?", (root,)).fetchone()
    return 0 if row is None else level_lengths(*row)[0] * HASH_BYTES


def get(database: sqlite3.Connection, root: bytes) -> Manifest | None:
    """Return a manifest."""
    row = database.execute("SELECT size, chunk_size FROM contents WHERE root = ?", (root,)).fetchone()
    if row is None:
        return None
    query = """SELECT data FROM content_pages JOIN pages ON id = page
               WHERE root = ? AND level = 0 ORDER BY place"""
    return Manifest(row[0], row[1], b"".join(page[0] for page in database.execute(query, (root,))))


def page_of(database: sqlite3.Connection, root: bytes, level: int, place: int) -> bytes | None:
    """Return one page of a content."""
    query = (
        "SELECT data FROM content_pages JOIN pages ON id = page WHERE root = ? AND level = ? AND place = ?"
    )
    row = database.execute(query, (root, level, place)).fetchone()
    return None if row is None else bytes(row[0])


def find_pages(database: sqlite3.Connection, hashes: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return those of the pages that are here, whichever content brought them."""
    found = {}
    for hash_ in hashes:
        row = database.execute("SELECT data FROM pages WHERE hash = ?", (hash_,)).fetchone()
        if row is not None:
            found[hash_] = bytes(row[0])
    return found


def drop(database: sqlite3.Connection, root: bytes) -> None:
    """Forget a manifest that no copy and no partial file needs; pages that others share stay."""
    query = """SELECT 1 FROM holdings WHERE root = ? UNION ALL SELECT 1 FROM partials WHERE root = ?
               UNION ALL SELECT 1 FROM changes WHERE base = ?"""
    if database.execute(query, (root, root, root)).fetchone() is not None:
        return
    pages = [
        (page, level)
        for page, level in database.execute("SELECT page, level FROM content_pages WHERE root = ?", (root,))
    ]
    database.execute("DELETE FROM content_pages WHERE root = ?", (root,))
    database.execute("DELETE FROM contents WHERE root = ?", (root,))
    database.execute("DELETE FROM folders WHERE root = ?", (root,))
    for page, level in pages:
        if database.execute("SELECT 1 FROM content_pages WHERE page = ?", (page,)).fetchone() is not None:
            continue
        if level == 0:
            _drop_page(database, page)
        else:
            database.execute("DELETE FROM pages WHERE id = ?", (page,))


def drop_unused(database: sqlite3.Connection) -> None:
    """Forget every manifest without a copy or a partial file."""
    query = """SELECT root FROM contents WHERE root NOT IN (SELECT root FROM holdings)
               AND root NOT IN (SELECT root FROM partials) AND root NOT IN (SELECT base FROM changes)"""
    for (root,) in database.execute(query).fetchall():
        drop(database, root)


def sample_of(hashes: list[bytes], count: int) -> list[bytes]:
    """Return about `count` of these hashes from all over, and as many that a sparse index would have."""
    sparse = [hash_ for hash_ in hashes if hash_[0] < _SAMPLED_BELOW]
    return hashes[:: max(1, len(hashes) // count)] + sparse[:: max(1, len(sparse) // count)]


def worth_searching(database: sqlite3.Connection, hashes: list[bytes]) -> bool:
    """Tell from a sample whether any of these chunks lie in our store.

    A large file of which we have nothing would otherwise cost a search per chunk.
    """
    query = (
        "SELECT 1 FROM chunk_pages WHERE prefix = ? UNION ALL SELECT 1 FROM sampled_chunks WHERE prefix = ?"
    )
    prefixes = map(_prefix, sample_of(hashes, _SAMPLE))
    return any(database.execute(query, (prefix, prefix)).fetchone() for prefix in prefixes)


def find_chunks(
    database: sqlite3.Connection, hashes: list[bytes], but: bytes
) -> dict[bytes, list[tuple[bytes, int]]]:
    """Return some places (root, index) for each of these chunks, leaving out the content `but`."""
    members: dict[int, list[tuple[bytes, list[tuple[bytes, int]]]]] = {}  # of a family: hashes, and where
    found = _find_by_samples(database, hashes, but)
    for hash_ in hashes:
        query = "SELECT page FROM chunk_pages WHERE prefix = ? LIMIT 8"
        for (family,) in database.execute(query, (_prefix(hash_),)).fetchall():
            if family not in members:
                if len(members) > 64:  # some MiB of pages
                    members.clear()
                members[family] = [
                    (data, _uses(database, page, but)) for page, data in _members(database, family)
                ]
            for data, places in members[family]:
                offset = _offset(data, hash_) if places else -1
                if offset >= 0:
                    found.setdefault(hash_, []).extend(
                        (root, place * HASHES_PER_PAGE + offset) for root, place in places
                    )
    return found


def _find_by_samples(
    database: sqlite3.Connection, hashes: list[bytes], but: bytes
) -> dict[bytes, list[tuple[bytes, int]]]:
    """Look for all of these chunks in the pages that the sparse index names for any of them."""
    query = "SELECT id FROM sampled_chunks JOIN pages ON id = page WHERE prefix = ? LIMIT 8"
    prefixes = (_prefix(hash_) for hash_ in hashes if hash_[0] < _SAMPLED_BELOW)
    pages = {page for prefix in prefixes for (page,) in database.execute(query, (prefix,))}
    wanted = set(hashes)
    found: dict[bytes, list[tuple[bytes, int]]] = {}
    for page in sorted(pages, reverse=True):
        if not (uses := _uses(database, page, but)):
            continue
        data = database.execute("SELECT data FROM pages WHERE id = ?", (page,)).fetchone()[0]
        offsets = {hash_: at for at, hash_ in enumerate(_hashes_at(data, range(len(data) // HASH_BYTES)))}
        for hash_, offset in offsets.items():
            if hash_ in wanted:
                found.setdefault(hash_, []).extend((root, at * HASHES_PER_PAGE + offset) for root, at in uses)
    return found


def _uses(database: sqlite3.Connection, page: int, but: bytes) -> list[tuple[bytes, int]]:
    """Return some contents other than `but` that have a page of chunk hashes, and its place in each."""
    query = "SELECT root, place FROM content_pages WHERE page = ? AND level = 0 AND root <> ? LIMIT 8"
    return database.execute(query, (page, but)).fetchall()


def _offset(page: bytes, hash_: bytes, firsts: bytes = b"") -> int:
    """Return the place of a hash in a page, or -1. Only first bytes are searched: a thirtieth of it."""
    firsts, place = firsts or page[::HASH_BYTES], -1
    while (place := firsts.find(hash_[0], place + 1)) >= 0:
        if page.startswith(hash_, place * HASH_BYTES):
            break
    return place


def _prefix(hash_: bytes) -> int:
    return int(_PREFIX.unpack_from(hash_)[0])


def _hashes_at(page: bytes, places: Iterable[int]) -> list[bytes]:
    return [page[place * HASH_BYTES : (place + 1) * HASH_BYTES] for place in places]
