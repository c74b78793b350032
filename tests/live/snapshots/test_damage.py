"""Overwritten pages in a database that is too large for SQLite's own check."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from ringgossip.errors import ArtifactRefused
from ringgossip.live.snapshots import damage, source, wal_follower
from ringgossip.live.snapshots.process import take_snapshot

PAGE = 4096
Snapshot = Callable[[], object]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "games.db"


@pytest.fixture(params=["in place", "from a copy"])
def snapshot(
    path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Snapshot]:
    if request.param == "from a copy":
        monkeypatch.setattr(source, "can_read", lambda: False)
    numbers = count()
    yield lambda: take_snapshot(
        str(path), f"{path}.{next(numbers)}", chunk_size=1 << 16, max_stall=60, lock_timeout=60,
        check_up_to=0, renewed=False, often=False, earlier="", base=b"", there=b"",
    )  # fmt: skip
    wal_follower.forget(path)


def write(path: Path, values: list[bytes], then: str = "") -> None:
    with closing(sqlite3.connect(path)) as database:
        database.executescript(
            "PRAGMA synchronous=OFF; PRAGMA auto_vacuum=INCREMENTAL; PRAGMA journal_mode=WAL;"
            "CREATE TABLE IF NOT EXISTS games(game_id); CREATE TABLE IF NOT EXISTS positions(board)"
        )
        database.executemany("INSERT INTO positions VALUES (?)", zip(values))
        database.executescript(then)


@pytest.mark.parametrize("length", [900, 100_000], ids=["leaves", "overflow"])
@pytest.mark.parametrize("filler", [b"\0", b"text"])
def test_overwritten_pages_are_refused_until_repaired(
    path: Path, snapshot: Snapshot, length: int, filler: bytes
) -> None:
    write(path, [length * b"x"] * (500_000 // length))
    snapshot()
    good = path.read_bytes()
    path.write_bytes(good[: 40 * PAGE] + (filler * PAGE)[:PAGE] + good[41 * PAGE :])
    for _ in range(2):
        with pytest.raises(ArtifactRefused, match="page 41 "):
            snapshot()
    path.write_bytes(good)
    snapshot()


def test_free_pages_and_blobs_of_zeros_are_examined_only_once(
    path: Path, snapshot: Snapshot, monkeypatch: pytest.MonkeyPatch
) -> None:
    lengths = [*range(4050, 4070), *range(8140, 8160), *range(0, 30_000, 701)]
    write(
        path, list(map(bytes, lengths)), "PRAGMA secure_delete=ON; DELETE FROM positions WHERE rowid % 9 = 0"
    )
    snapshot()
    monkeypatch.delattr(damage, "_nodes")
    write(path, [b"next"])
    snapshot()
