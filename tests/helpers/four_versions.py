"""Four versions of a database that is large enough for a spare, and their download into a store."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from ringgossip.content.record import Record
from ringgossip.runtime.store import Store
from tests.helpers.stores import content, fill, manifest_of, record_of

CHUNK = 64 * 1024


def versions() -> Iterator[bytes]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as database:
        database.execute("CREATE TABLE games(moves)")
        database.executemany("INSERT INTO games VALUES(?)", ((content(3000, n),) for n in range(1100)))
        for n in range(1, 5):
            yield database.serialize()
            database.execute("UPDATE games SET moves = ? WHERE rowid = ?", (content(3000, 2000 + n), 200 * n))
            database.execute("INSERT INTO games VALUES(?)", (content(CHUNK, 3000 + n),))


DATA = dict(enumerate(versions(), 1))


def download(store: Store, /, sequence: int, data: bytes = b"", **changes: Any) -> Record:
    manifest = manifest_of(data := data or DATA[sequence], CHUNK)
    record = record_of(manifest, "selfplay.db", sequence, kind="games", **changes)
    fill(store, record, manifest, data)
    return record


def replica(data: Path) -> Path:
    return data / "replicas/games/alice/selfplay.db"


def version(sequence: int) -> Record:
    return record_of(manifest_of(DATA[sequence], CHUNK), "selfplay.db", sequence, kind="games")


def follow(store: Store, *, sequences: list[int]) -> None:
    for sequence in sequences:
        assert store.finalise(download(store, sequence)).read_bytes() == DATA[sequence]
        if sequence > 1:
            store.drop(version(sequence - 1), superseded=True)
