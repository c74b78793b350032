"""One bad game or database costs only itself, and a rebuild is correct whatever was deleted."""

import os
import shutil
import sqlite3
import tracemalloc
from contextlib import closing
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from ringgossip.games.collecting import process
from ringgossip.games.collecting.games import Rules
from ringgossip.games.collecting.merging import Merger
from ringgossip.games.collecting.reading import Collected
from ringgossip.games.collecting.source import Reading, SourceReplaced
from tests.helpers.collected import ask, collect, ids, make, source
from tests.helpers.facts import says

LIMIT = Rules(max_game_bytes=100_000)
TOO_LARGE = "it is larger than `collect.max_game_bytes`"


def skipped(folder: Path, path: Path, rules: Rules = LIMIT) -> list[tuple[str, str]]:
    with Merger(folder, rules) as merger:
        list(merger.merge(source(path)))
        return merger.progress.skipped(source(path).key, 100)


@pytest.mark.parametrize(
    ("change", "name", "reason"),
    [
        ("UPDATE game_moves SET move_json = zeroblob(200000) WHERE game_id = 'g3'", "g3", TOO_LARGE),
        ("UPDATE game_moves SET move_json = zeroblob(30000) WHERE game_id = 'g3'", "g3", TOO_LARGE),
        ("UPDATE games SET note = zeroblob(200000) WHERE game_id = 'g3'", "g3", TOO_LARGE),
        ("CREATE TABLE extra AS SELECT 'g3' AS game_id, zeroblob(200000) AS big", "g3", TOO_LARGE),
        ("UPDATE games SET game_id = NULL WHERE game_id = 'g3'", "rowid 4", "its id is NULL"),
        (
            "UPDATE games SET game_id = CAST(x'67fc' AS TEXT) WHERE game_id = 'g3'",
            "g\\udcfc",
            "its id is not valid UTF-8",
        ),
    ],
)
def test_bad_game_is_skipped_and_named(tmp_path: Path, change: str, name: str, reason: str) -> None:
    path = make(tmp_path / "a.db", range(8), ", note", change)
    assert skipped(tmp_path / "collected", path) == [(name, reason)]
    assert ids(tmp_path / "collected") == {f"g{number}" for number in range(8)} - {"g3"}


def test_skipped_game_is_collected_after_the_limit_is_raised(tmp_path: Path) -> None:
    path = make(tmp_path / "a.db", range(3), ", note", "UPDATE games SET note = zeroblob(200000)")
    assert len(skipped(tmp_path / "collected", path)) == 3
    assert skipped(tmp_path / "collected", path, Rules()) == []
    assert len(ids(tmp_path / "collected")) == 3


@pytest.mark.slow
def test_memory_is_bounded_when_games_are_larger_than_estimated(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.games.collecting.source.BATCH_BYTES", 100_000)
    grow = "UPDATE game_moves SET move_json = '\"' || hex(randomblob(8000)) || '\"'"
    path = make(tmp_path / "a.db", range(100), "", grow)  # 8 MB in one batch
    tracemalloc.start()
    try:
        assert skipped(tmp_path / "collected", path) == []
        assert tracemalloc.get_traced_memory()[1] < 2_000_000
    finally:
        tracemalloc.stop()
    assert len(ids(tmp_path / "collected")) == 100


def destroy_page_with(path: Path, text: bytes) -> None:
    content = bytearray(path.read_bytes())
    start = content.rindex(text) // 4096 * 4096
    content[start : start + 4096] = b"\xff" * 4096
    path.write_bytes(content)


def test_damaged_page_of_a_source_costs_only_its_games(tmp_path: Path) -> None:
    path = make(tmp_path / "a.db", range(300))
    destroy_page_with(path, b"[150, 2]")
    lost = dict(skipped(tmp_path / "collected", path))
    assert "malformed" in lost["g150"]
    assert len(lost) < 50
    assert ids(tmp_path / "collected") == {f"g{number}" for number in range(300)} - lost.keys()


def test_source_modified_while_it_is_read_contributes_nothing(tmp_path: Path, monkeypatch) -> None:
    path, stage = make(tmp_path / "a.db", range(3)), Reading.stage

    def modify(*given: Any) -> Any:
        with path.open("ab") as file:
            file.write(bytes(4096))
        return stage(*given)

    monkeypatch.setattr(Reading, "stage", modify)
    with Merger(tmp_path / "collected") as merger, pytest.raises(SourceReplaced):
        list(merger.merge(source(path)))
    assert ask(tmp_path / "collected", "SELECT * FROM collected_games") == []


def test_source_modified_since_it_was_verified_is_not_read(tmp_path: Path) -> None:
    path = make(tmp_path / "a.db", range(3))
    verified = replace(source(path), verified=(path.stat().st_size, path.stat().st_mtime_ns))
    collect(tmp_path / "first", verified)
    os.utime(path, ns=(1, 1))
    with pytest.raises(SourceReplaced, match="since it was verified"):
        collect(tmp_path / "second", verified)


def test_unreadable_databases_are_reported_and_others_collected(tmp_path: Path, monkeypatch) -> None:
    rewrite = (
        "PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = sql || ' FUTURE' WHERE name = 'games'"
    )
    (tmp_path / "junk.db").write_bytes(b"junk" * 2000)
    paths = [make(tmp_path / "new.db", [1], "", rewrite), tmp_path / "junk.db", make(tmp_path / "ok.db", [2])]
    reports: list[dict[str, Any]] = []
    monkeypatch.setattr(process, "_send", reports.append)
    monkeypatch.setattr(process, "_MAX_BACKOFF", 0.0)
    orders = process._Orders(sources={each.key: each for each in map(source, paths)})
    settings = {"min_free_bytes": 0, "games_at_once": 10, "tables": []}
    collecting = process.Collecting(tmp_path / "collected", settings, orders)
    with collecting._mergers[0]:
        collecting._merge_all()
        collecting._merge_all()
        collecting._report(0)
    troubles = [report["troubles"] for report in reports if "troubles" in report][-1]
    assert troubles.pop("junk/games.db") == "file is not a database"
    assert says(troubles.pop("new/games.db"), "schema is newer ... SQLite 3.")
    assert not troubles
    assert ids(tmp_path / "collected") == {"g2"}


FILES = ("hex8_2p.db", "hex8_2p.db-wal", "hex8_2p.db-shm", ".games.progress", ".games.progress-wal")
DELETED = [*(each for size in (1, 2) for each in combinations(FILES, size)), ("",)]


@pytest.mark.slow
@pytest.mark.parametrize("running", [True, False], ids=["running", "after a crash"])
@pytest.mark.parametrize("deleted", DELETED, ids=" ".join)
def test_rebuild_is_complete_and_since_skips_nothing(tmp_path: Path, deleted, running: bool) -> None:
    folder = tmp_path / "live" / "collected"
    sources = [source(make(tmp_path / f"{at}.db", range(at, at + 10))) for at in (0, 10, 20)]
    merger = Merger(folder)
    for each in sources[1:]:
        list(merger.merge(each))
        merger.settle()
    cursor = Collected(folder / "hex8_2p.db").sequence
    assert cursor == 20
    if not running:
        folder = shutil.copytree(folder.parent, tmp_path / "crashed") / "collected"
        merger.close()
    for name in deleted:
        (folder / name).unlink() if name else shutil.rmtree(folder)
    with merger if running else Merger(folder) as merger:
        merger.check_files()
        for each in filter(merger.is_due, sources):
            list(merger.merge(each))
        merger.settle()
        assert ask(folder, "PRAGMA integrity_check") == [("ok",)]
        assert len(ids(folder)) == 30
        since = {game.game_id for game in Collected(folder / "hex8_2p.db").since(cursor)}
        assert since >= {f"g{number}" for number in range(10)}


def test_database_deleted_during_a_pass_loses_no_game(tmp_path: Path) -> None:
    folder, games = tmp_path / "collected", source(make(tmp_path / "a.db", range(9)))
    with Merger(folder, batch=2) as merger:
        for number, _ in enumerate(merger.merge(games)):
            if number == 1:
                (folder / "hex8_2p.db").unlink()
            merger.settle()
        assert merger.is_due(games)
        list(merger.merge(games))
    assert len(ids(folder)) == 9


def test_damage_inside_the_collected_database_is_not_blamed_on_games(tmp_path: Path) -> None:
    folder = tmp_path / "collected"
    sources = [source(make(tmp_path / f"{at}.db", [at])) for at in (1, 2)]
    collect(folder, sources[0])
    destroy_page_with(folder / "hex8_2p.db", b"[1, 2]")
    with Merger(folder) as merger:
        with pytest.raises(Exception, match="is damaged and will be rebuilt"):
            list(merger.merge(sources[1]))
        merger.check_files()
        for each in filter(merger.is_due, sources):
            list(merger.merge(each))
    assert ids(folder) == {"g1", "g2"}
    assert (folder / "hex8_2p.db.damaged").exists()


def test_locked_database_skips_no_game(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.games.collecting.target.BUSY_SECONDS", 0.0)
    folder, games = tmp_path / "collected", source(make(tmp_path / "a.db", range(4)))
    with Merger(folder, batch=2) as merger:
        steps = merger.merge(games)
        next(steps)
        merger.settle()
        with closing(sqlite3.connect(folder / "hex8_2p.db")) as user:
            user.execute("BEGIN IMMEDIATE")
            with pytest.raises(sqlite3.OperationalError, match="locked"):
                next(steps)
        list(merger.merge(games))
    assert len(ids(folder)) == 4
