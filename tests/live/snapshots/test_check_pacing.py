"""How often a snapshot gets `quick_check`."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.errors import ArtifactRefused
from ringgossip.live.snapshots import check_pacing, process, wal_follower
from ringgossip.live.snapshots.check_pacing import CheckPacer


@pytest.mark.parametrize(("databases", "due_at"), [(1, 37.0), (4, 127.0)])
def test_checks_of_all_databases_take_a_hundredth_of_the_time(databases: int, due_at: float) -> None:
    pacer = CheckPacer()
    assert pacer.is_due(0.0, databases)
    pacer.passed(7.0, 0.3)
    assert not pacer.is_due(due_at - 0.1, databases) and pacer.is_due(due_at + 0.1, databases)


def test_check_that_has_not_passed_stays_due() -> None:
    pacer = CheckPacer()
    pacer.passed(7.0, 0.3)
    pacer.begin()
    assert pacer.is_due(7.0, 1)


@pytest.fixture
def add_game(tmp_path: Path) -> Iterator[Callable[[], None]]:
    """Commit a game, and take a snapshot into the file of the last one."""
    path, target = tmp_path / "games.db", tmp_path / "snapshot"
    hashes = b""

    def add() -> None:
        nonlocal hashes
        writer.execute("INSERT INTO games VALUES(NULL, randomblob(?))", (10 if hashes else 2_000_000,))
        _, hashes = process.take_snapshot(
            str(path), str(target), chunk_size=1 << 16, max_stall=60, lock_timeout=60, check_up_to=1 << 30,
            renewed=bool(hashes), often=True, earlier="", base=b"", there=hashes,
        )  # fmt: skip

    with closing(sqlite3.connect(path, isolation_level=None)) as writer:
        writer.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(game_id INTEGER PRIMARY KEY, body)")
        yield add
    wal_follower.forget(path)


@pytest.mark.linux
def test_followed_version_is_checked_only_when_that_is_due(add_game, tmp_path, monkeypatch) -> None:
    def damaged(*_: object) -> str:
        raise ArtifactRefused("it is damaged")

    monkeypatch.setattr(check_pacing, "SHARE_OF_CORE", 1e-12)
    add_game()
    known = wal_follower.followed[tmp_path / "games.db"]
    if known.report()[0] is not None:
        pytest.skip("databases cannot be followed here")
    monkeypatch.setattr(process, "_check", damaged)
    add_game()
    monkeypatch.setattr(check_pacing, "SHARE_OF_CORE", 1e12)
    with pytest.raises(ArtifactRefused, match="damaged"):
        add_game()


@pytest.mark.linux
def test_version_that_reads_the_whole_file_is_always_checked(add_game, tmp_path, monkeypatch) -> None:
    checked = []
    monkeypatch.setattr(CheckPacer, "is_due", lambda *_: False)
    monkeypatch.setattr(process, "_check", lambda *paths: checked.append(paths) or "ok")
    add_game()
    wal_follower.followed[tmp_path / "games.db"].tracker.miss()
    add_game()
    assert len(checked) == 2
