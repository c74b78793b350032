"""A database that is recreated under its old name is recognised, and the earlier one stays."""

import random
import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from ringgossip.content.descent import ROWS as ROWS_FACT
from ringgossip.content.record import JSONL_EPOCH, Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.live.snapshots.helper import SnapshotHelper, SnapshotTaken
from ringgossip.live.snapshots.samples import (
    Continuity,
    Sample,
    follow_renamed_columns,
    has_rows_of_its_own,
    is_recreated,
    take_sample,
)
from ringgossip.runtime.store import Store
from ringgossip.storage.incoming import partial
from ringgossip.storage.index import tables
from tests.helpers.collected import make
from tests.helpers.games import add_games, create_games_db, large_games
from tests.helpers.old_formats import as_format_2
from tests.helpers.stores import fill, manifest_of, publish, read_all, receive, record_of
from tests.helpers.waiting import until
from tests.storage.sql_scripts import fill_sql, run

pytestmark = pytest.mark.slow


def with_moves(key: str, count: int = 200) -> str:
    return (
        "CREATE TABLE games(game_id INTEGER PRIMARY KEY, game_status, score);"
        f"CREATE TABLE game_moves(game_id, move_number, move_json{key});"
        + fill_sql("games", "i, 'completed', 0", count)
        + fill_sql("game_moves", "(i + 9) / 10, (i - 1) % 10, hex(randomblob(4))", 10 * count)
    )


KEYED = ", PRIMARY KEY(game_id, move_number)"
ROWS = fill_sql("games", "i, 'completed', randomblob(20), NULL")
SCHEMAS = {
    "moves": with_moves(KEYED),
    "moves without an index": with_moves(""),
    "rows": f"CREATE TABLE games(game_id INTEGER PRIMARY KEY, game_status, body, score); {ROWS}",
    "no key": f"CREATE TABLE games(game_id, game_status, body, score); {ROWS}",
    "no rowid": f"CREATE TABLE games(game_id PRIMARY KEY, game_status, body, score) WITHOUT ROWID; {ROWS}",
}
PLAYING = SCHEMAS["rows"].replace("completed", "active")


def verdict(
    before: str,
    change: str = "",
    *,
    new: bool = False,
    file: str = "one",
    seen: Continuity = Continuity.SAME_FILE,
) -> bool:
    """Sample the database that `before` makes; compare it after `change`, or with a `new` one."""
    with closing(sqlite3.connect(":memory:")) as first, closing(sqlite3.connect(":memory:")) as second:
        first.executescript(before)
        earlier = Sample.unpack(take_sample(first, "one").pack())
        after = second if new else first
        after.executescript(change)
        follow_renamed_columns(after, file, earlier)
        return is_recreated(after, file, earlier, seen)


@pytest.mark.parametrize("schema", SCHEMAS)
def test_new_games_under_the_same_ids_are_a_new_start(schema: str) -> None:
    assert verdict(SCHEMAS[schema], SCHEMAS[schema], new=True)
    assert verdict(SCHEMAS[schema], "CREATE TABLE other(x)", new=True)


@pytest.mark.parametrize("schema", SCHEMAS)
@pytest.mark.parametrize(
    "change",
    ["DELETE FROM games WHERE game_id < 199", "UPDATE games SET score = 3", "ALTER TABLE games ADD note"],
)
def test_pruning_scoring_and_migrating_are_no_new_start(schema: str, change: str) -> None:
    assert not verdict(SCHEMAS[schema], change, file="a copy")


@pytest.mark.parametrize("seen", Continuity)
@pytest.mark.parametrize("schema", SCHEMAS)
@pytest.mark.parametrize("column", ["score", "game_status", "game_id"])
def test_renamed_column_is_no_new_start(schema: str, column: str, seen: Continuity) -> None:
    assert not verdict(SCHEMAS[schema], f"ALTER TABLE games RENAME {column} TO other", seen=seen)


RENAME = "ALTER TABLE games RENAME body TO moves;"
SCORED = SCHEMAS["rows"] + "UPDATE games SET score = game_id;"


def test_renamed_column_beside_deleted_games_is_no_new_start() -> None:
    assert not verdict(SCORED, RENAME + "DELETE FROM games WHERE game_id < 99")


@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE games DROP score",
        "ALTER TABLE games DROP score; ALTER TABLE games ADD points",
        "ALTER TABLE games DROP body; ALTER TABLE games ADD moves",
        RENAME + "ALTER TABLE games DROP score",
        RENAME + "UPDATE games SET moves = 'other' WHERE game_id = 1",
        RENAME + "DELETE FROM games",
    ],
)
def test_doubtful_change_of_columns_is_a_new_start(change: str) -> None:
    assert verdict(SCORED, change)


def test_dropped_empty_column_is_not_taken_for_the_next_one() -> None:
    empty = SCHEMAS["rows"] + "ALTER TABLE games ADD note;"
    assert verdict(empty, "ALTER TABLE games DROP score; ALTER TABLE games ADD remark")


@pytest.mark.parametrize("default", ["NULL", "0"])
@pytest.mark.parametrize(
    "migration",
    [
        "ALTER TABLE games DROP flagged; ALTER TABLE games ADD reviewed DEFAULT {0}",
        # A rebuilt table: three changes of the schema, like one rename and two added columns.
        """CREATE TABLE new(id INTEGER PRIMARY KEY, body, reviewed DEFAULT {0}, a, b);
           INSERT INTO new(id, body) SELECT id, body FROM games;
           DROP TABLE games; ALTER TABLE new RENAME TO games""",
    ],
    ids=["altered", "rebuilt"],
)
def test_rarely_set_column_that_gives_way_to_another_is_a_new_start(migration: str, default: str) -> None:
    rare = f"CREATE TABLE games(id INTEGER PRIMARY KEY, body, flagged DEFAULT {default});"
    rare += fill_sql("games", f"i, randomblob(200), {default}")
    rare += "UPDATE games SET flagged = 1 WHERE id = 2"
    assert verdict(rare, migration.format(default))


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_snapshots_follow_an_empty_column_that_is_renamed(tmp_path: Path, mode: str) -> None:
    schema = f"PRAGMA journal_mode = {mode};" + SCHEMAS["rows"]
    scripts = [
        schema,
        "ALTER TABLE games RENAME score TO points",
        "ALTER TABLE games RENAME points TO reward",
    ]
    for using in (SnapshotHelper, Large):
        (folder := tmp_path / using.__name__).mkdir()
        assert not any(taken.recreated for taken in snapshots_after(folder, *scripts, using=using))


def test_renamed_column_in_another_file_is_a_new_start() -> None:
    assert verdict(SCORED, RENAME, file="another")


def test_games_in_progress_may_change() -> None:
    finish = "UPDATE games SET game_status = 'completed', body = 1"
    assert not verdict(PLAYING, finish)
    assert verdict(PLAYING, PLAYING, new=True, file="another")
    mixed = SCHEMAS["rows"] + "UPDATE games SET game_status = 'active' WHERE game_id > 100"
    assert verdict(mixed, mixed, new=True)
    assert not verdict(SCHEMAS["moves"], "INSERT INTO game_moves SELECT game_id, 10, 'x' FROM games")


@pytest.mark.parametrize("schema", ["moves", "rows", "no key", "no rowid"])
def test_loss_of_the_newest_games_is_a_new_start(schema: str) -> None:
    assert verdict(SCHEMAS[schema], "DELETE FROM games WHERE game_id > 198")
    assert not verdict(SCHEMAS[schema], "DELETE FROM games WHERE game_id = 200")


@pytest.mark.parametrize("key", [KEYED, ""])
def test_reuse_of_the_newest_ids_is_a_new_start_but_an_edit_is_not(key: str) -> None:
    replay = "UPDATE game_moves SET move_json = 'other' WHERE game_id "
    assert verdict(with_moves(key), replay + "> 170")
    assert not verdict(with_moves(key), replay + "IN (1, 100, 200)")


def test_flags_on_the_newest_games_are_no_new_start() -> None:
    assert not verdict(SCHEMAS["rows"], "UPDATE games SET body = 'exported' WHERE game_id > 170")


@pytest.mark.parametrize("seen", Continuity)
def test_other_newest_games_are_a_restore_only_after_an_interruption(seen: Continuity) -> None:
    replayed = "UPDATE games SET body = randomblob(20) WHERE game_id > 170"
    assert verdict(SCHEMAS["rows"], replayed, seen=seen) == (seen is Continuity.INTERRUPTED)


def test_followed_flag_on_all_games_is_no_new_start() -> None:
    assert not verdict(SCHEMAS["rows"], "UPDATE games SET game_status = 'used'", seen=Continuity.FOLLOWED)


@pytest.mark.parametrize("schema", SCHEMAS)
def test_other_games_are_a_new_start_even_through_the_wal(schema: str) -> None:
    assert verdict(SCHEMAS[schema], SCHEMAS[schema], new=True, seen=Continuity.FOLLOWED)


def test_without_games_another_file_must_have_the_sampled_rows() -> None:
    export = "CREATE TABLE t(x); CREATE TABLE [order](x); INSERT INTO [order] VALUES(1);" + fill_sql("t", "i")
    assert not verdict(export, "INSERT INTO t VALUES(1)", file="another")
    for loss in ("DELETE FROM t WHERE x = 200", "UPDATE [order] SET x = 2", "DROP TABLE t"):
        assert verdict(export, loss, file="another") and not verdict(export, loss)
    for empty in ("", "CREATE TABLE games(x)"):
        assert not verdict(empty, SCHEMAS["rows"], new=True, file="another")


@pytest.mark.parametrize("key", [KEYED, ""])
def test_sampling_does_not_scan(key: str) -> None:
    def steps(games: int) -> int:
        counted: list[None] = []
        with closing(sqlite3.connect(":memory:")) as database:
            database.executescript(with_moves(key, games))
            database.set_progress_handler(lambda: counted.append(None), 10)
            assert not is_recreated(database, "", take_sample(database, ""), Continuity.FOLLOWED)
        return len(counted)

    assert steps(5000) < 1.2 * steps(100)


# --- in the store ---------------------------------------------------------------------------------


class Large(SnapshotHelper):
    """Treats every database as large, so that deltas are built without a full copy."""

    def snapshot(self, source: Path, destination: Path, **options: Any) -> SnapshotTaken:
        return super().snapshot(source, destination, check_up_to=0, **options)


def recreated(store: Store, path: Path) -> bool:
    prepared = store.prepare("games", path, path.name)
    store.discard(prepared)
    return prepared.recreated


def as_delta(store: Store, path: Path) -> Record:
    """Publish two versions; return the second, which is a delta."""
    first = publish(store, large_games(path, 100), "games")
    run(path, "INSERT INTO games VALUES(100, 'completed', 'x')")
    second = publish(store, path, "games", sequence=2)
    store.drop(first)
    assert store.path_of(second) is None
    return second


@pytest.mark.parametrize(
    "how", ["edited", "peer off", "moved", pytest.param("copied", marks=pytest.mark.linux)]
)
def test_restore_is_found_although_the_count_grew(tmp_path: Path, how: str) -> None:
    path, other = tmp_path / "g.db", tmp_path / "other.db"
    run(path, SCHEMAS["rows"] + "PRAGMA journal_mode=WAL")
    other.write_bytes(path.read_bytes())
    replay = "DELETE FROM games WHERE game_id > 170;" + fill_sql("games", "NULL, 'completed', i, NULL", 40)
    run(other, replay)
    with ExitStack() as running:
        store = running.enter_context(Store.open(tmp_path / "data"))
        publish(store, path, "games")
        if how == "moved":
            other.replace(path)
        elif how == "copied":
            path.write_bytes(other.read_bytes())
        else:
            run(path, replay)
        if how == "peer off":
            running.close()
            store = running.enter_context(Store.open(tmp_path / "data"))
        assert [recreated(store, path) for _attempt in range(2)] == [how != "edited"] * 2


def test_new_start_is_reported_until_it_is_published(tmp_path: Path) -> None:
    path = tmp_path / "g.db"
    with Store.open(tmp_path / "data") as store:
        with closing(create_games_db(path)) as database:
            add_games(database, 20, random.Random(1))
            assert not recreated(store, path)
            first = publish(store, path, "games")
            add_games(database, 20, random.Random(2))
            assert not recreated(store, path)
        store.drop(first, evicted=True)
    make(path, range(50))
    with Store.open(tmp_path / "data") as store:
        publish(store, path, "games", "other.db")
        assert recreated(store, path) and recreated(store, path)
        publish(store, path, "games", sequence=2)
        assert not recreated(store, make(path, range(60)))


@pytest.mark.parametrize("is_held", [True, False])
def test_data_folder_without_samples_uses_its_snapshot(tmp_path: Path, is_held: bool) -> None:
    path = tmp_path / "g.db"
    with Store.open(tmp_path / "data", changes_from=0, helper=Large) as store:
        second = as_delta(store, path)
        if not is_held:
            store.drop(second, evicted=True)
    with closing(sqlite3.connect(tmp_path / "data/index.db")) as index, index:
        as_format_2(index)
        index.execute("DROP TABLE samples")
    with Store.open(tmp_path / "data", changes_from=0, helper=Large) as store:
        assert not recreated(store, path)
        run(path, "INSERT INTO games VALUES(101, 'completed', 'y')")
        assert recreated(store, path) is not is_held
        path.unlink()
        assert recreated(store, large_games(path, 120))


@pytest.mark.parametrize("restart", [False, True])
def test_author_keeps_a_delta_predecessor_as_a_whole_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restart: bool
) -> None:
    path, data = tmp_path / "g.db", tmp_path / "data"
    monkeypatch.setattr("ringgossip.storage.layout.Space.stays_plenty", lambda *_: True)
    with Store.open(data, changes_from=0, helper=Large) as store:
        kept = as_delta(store, path)
        content = read_all(store, kept)
        path.unlink()
        large_games(path, 120)
        versions = [kept]
        for sequence in (3, 4, 5):
            run(path, f"INSERT INTO games VALUES({200 + sequence}, 'completed', 'z')")
            epoch = {JSONL_EPOCH: 3}
            versions.append(publish(store, path, "games", sequence=sequence, metadata=epoch, recycle=True))
            assert store.drop(versions[-2], superseded=True) is (sequence > 3)
        if not restart:
            store.keep_copies()
            assert store.path_of(kept) is not None
    monkeypatch.setattr(partial, "TIDY_SECONDS", 0.01)
    with Store.open(data, changes_from=0, helper=Large) as store:
        assert store.restored.holdings == (kept, versions[-1]) and not store.restored.history
        whole = until(lambda: store.path_of(kept), "the whole file")
        assert whole.read_bytes() == content == read_all(store, kept)
        assert store.drop(kept, evicted=True) and not whole.exists()


@pytest.mark.parametrize("case", ["after the newest", "before the newest", "same content", "crash"])
def test_late_predecessor_is_restored_as_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    old = make(tmp_path / "old.db", [1]).read_bytes()
    new = old if case == "same content" else make(tmp_path / "new.db", [2]).read_bytes()
    late = record_of(manifest_of(old), "g.db", 1, kind="games")
    with Store.open(tmp_path / "data") as store:
        if case != "before the newest":
            newest, visible = receive(store, new, "g.db", 2, kind="games")
        fill(store, late, manifest_of(old), old)
        if case == "crash":
            with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
                patch.setattr(tables, "put_holding", lambda *_: 1 / 0)
                store.finalise(late, as_predecessor=True)
        else:
            path = store.finalise(late, as_predecessor=True)
            assert path.name == ("g.db" if case == "same content" else "g.db@1")
            assert not store.drop(late)
        if case == "before the newest":
            newest, visible = receive(store, new, "g.db", 2, kind="games")
    with Store.open(tmp_path / "data") as store:
        assert store.restored.holdings == (late, newest) and not store.restored.history
        assert visible.read_bytes() == new
        receive(store, make(tmp_path / "next.db", [3]).read_bytes(), "g.db", 3, kind="games")
        assert store.drop(newest) and read_all(store, late) == old


def test_earlier_epoch_that_is_overtaken_while_it_is_finalised_is_restored_as_a_predecessor(
    tmp_path: Path,
) -> None:
    old, new = (make(tmp_path / f"{number}.db", [number]).read_bytes() for number in (1, 2))
    late = record_of(manifest_of(old), "g.db", 1, kind="games", store=b"old disk")
    with Store.open(tmp_path / "data") as store:
        fill(store, late, manifest_of(old), old)
        newest, _ = receive(store, new, "g.db", 2, kind="games", metadata={"jsonl_epoch": 2})
        store.finalise(late)
    with Store.open(tmp_path / "data") as store:
        assert store.restored.holdings == (late, newest) and not store.restored.history


@pytest.mark.parametrize("helper", [SnapshotHelper, Large])
def test_games_count_as_deleted_once_their_moves_are(helper: type[SnapshotHelper], tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    run(path, "PRAGMA journal_mode=WAL;" + SCHEMAS["moves"])
    sample = b""
    since = []
    with closing(helper()) as snapshots:
        for sequence, moves in enumerate(("0", "move_number = 9 AND game_id = 1", "game_id < 5", "0")):
            run(path, f"DELETE FROM game_moves WHERE {moves}")
            taken = snapshots.snapshot(
                path, tmp_path / str(sequence), chunk_size=2**16, earlier=sample, version=("a.db", sequence)
            )
            sample = taken.sample
            since.append(taken.deletion.since)
    assert since == [0, 0, 1, 0]


@pytest.mark.parametrize("beside", ["", SCHEMAS["rows"]], ids=["alone", "beside games"])
def test_renamed_column_of_another_table_deletes_no_rows(tmp_path: Path, beside: str) -> None:
    positions = beside + "CREATE TABLE positions(id INTEGER PRIMARY KEY, board);"
    positions += fill_sql("positions", "i, randomblob(200)")
    changes = ["ALTER TABLE positions RENAME board TO state", "ALTER TABLE positions DROP state"]
    _, renamed, dropped = snapshots_after(tmp_path, positions, *changes)
    assert not renamed.recreated and not renamed.deletion.games
    assert dropped.deletion.games


def snapshots_after(
    folder: Path, *scripts: str, others: int = 0, using=SnapshotHelper
) -> list[SnapshotTaken]:
    """Take a snapshot after each script, and in between one each of some other databases."""
    path = folder / "a.db"
    taken: list[SnapshotTaken] = []
    with closing(using()) as helper:
        for sequence, script in enumerate(scripts):
            run(path, script)
            earlier = taken[-1].sample if taken else b""
            taken.append(
                helper.snapshot(
                    path,
                    folder / str(sequence),
                    chunk_size=2**16,
                    earlier=earlier,
                    version=("a.db", sequence),
                )
            )
            for number in range(0 if sequence else others):
                other = folder / f"{number}.db"
                other.write_bytes(path.read_bytes())
                helper.snapshot(other, other.with_suffix(".copy"), chunk_size=2**16)
    return taken


def test_small_database_notices_that_its_oldest_games_lose_their_moves(tmp_path: Path) -> None:
    taken = snapshots_after(tmp_path, SCHEMAS["moves"], "DELETE FROM game_moves WHERE game_id < 3")
    assert [snapshot.deletion.since for snapshot in taken] == [0, 1]


def test_displaced_database_keeps_its_roster(tmp_path: Path) -> None:
    mark = "UPDATE games SET game_status = '{}' WHERE game_id = 7".format
    _, taken = snapshots_after(tmp_path, SCHEMAS["moves"] + mark("active"), mark("completed"), others=32)
    assert not taken.deletion.games


EPISODES = "CREATE TABLE IF NOT EXISTS episodes(id INTEGER PRIMARY KEY, body, priority);" + fill_sql(
    "episodes", "NULL, randomblob(99), i", 100
)


def test_rows_of_another_table_count_as_games(tmp_path: Path) -> None:
    roll = f"{EPISODES} DELETE FROM episodes WHERE id <= (SELECT max(id) - 200 FROM episodes)"
    steps = [
        (EPISODES + "CREATE TABLE queue(job); INSERT INTO queue VALUES(1)", (0, 0)),
        (EPISODES + "UPDATE episodes SET priority = -id; DELETE FROM queue", (0, 0)),
        (roll, (100, 2)),
        (roll, (100, 0)),  # Version 2 has these too, so the record keeps that sequence.
        (roll, (100, 4)),
        (f"DROP TABLE episodes; {EPISODES}", (200, 5)),
        (f"DROP TABLE episodes; {EPISODES}", (100, 6)),
        ("DROP TABLE episodes", (100, 7)),
    ]
    taken = snapshots_after(tmp_path, *(script for script, _ in steps))
    assert [snapshot.deletion for snapshot in taken] == [deletion for _, deletion in steps]
    assert taken[3].inspection().facts == {ROWS_FACT: 200}


@pytest.mark.parametrize("column", ["priority", "body"])
@pytest.mark.parametrize("seen", Continuity)
def test_watched_games_are_known_by_their_payload(column: str, seen: Continuity) -> None:
    is_new = verdict(EPISODES.replace("episodes", "games"), f"UPDATE games SET {column} = -id", seen=seen)
    assert is_new == (column == "body" or seen is Continuity.INTERRUPTED)


RESULTS = "CREATE TABLE games(id INTEGER PRIMARY KEY, winner);" + fill_sql("games", "i, 1", 20)
QUEUE = "CREATE TABLE queue(job);" + fill_sql("queue", "1", 300)


@pytest.mark.parametrize(
    ("before", "change", "games"),
    [
        (EPISODES + RESULTS, "DELETE FROM episodes WHERE id <= 50", 10),
        (EPISODES + RESULTS, "DROP TABLE episodes", 20),
        (EPISODES + RESULTS, "DELETE FROM episodes WHERE id > 97", 0),
        (EPISODES + QUEUE, "DELETE FROM episodes", 100),
        (EPISODES + QUEUE, "DELETE FROM queue", 0),
        (QUEUE, EPISODES, 0),
        (EPISODES + "CREATE VIEW games AS SELECT * FROM episodes", "DELETE FROM episodes WHERE id < 4", 3),
        (EPISODES, "DELETE FROM episodes WHERE id = 3", 1),
        (EPISODES, "UPDATE episodes SET body = randomblob(200) WHERE id > 97", 0),
        (EPISODES.replace("episodes", "games"), "UPDATE games SET body = NULL WHERE id < 3", 2),
    ],
    ids=range(10),
)
def test_deletions_count_wherever_the_data_is(tmp_path: Path, before: str, change: str, games: int) -> None:
    _, taken = snapshots_after(tmp_path, before, change)
    assert taken.deletion == (games, 1 if games else 0)


def test_window_beside_the_games_needs_one_copy_for_each_turn(tmp_path: Path) -> None:
    roll = f"{EPISODES} DELETE FROM episodes WHERE id <= (SELECT max(id) - 200 FROM episodes)"
    taken = snapshots_after(tmp_path, RESULTS + 2 * EPISODES, roll, roll, roll)
    assert [snapshot.deletion for snapshot in taken] == [(0, 0), (10, 1), (10, 0), (10, 3)]


def test_rows_may_be_spread_over_an_older_and_a_newer_copy(tmp_path: Path) -> None:
    snapshots_after(tmp_path, RESULTS + EPISODES, EPISODES, "DELETE FROM episodes WHERE id < 50")
    older, middle, newer = (tmp_path / name for name in "012")
    assert has_rows_of_its_own(middle, [newer]) and has_rows_of_its_own(middle, [older])
    assert not has_rows_of_its_own(middle, [newer, older])


@pytest.mark.parametrize("helper", [SnapshotHelper, Large])
def test_each_deleted_row_beside_the_games_is_noticed(tmp_path: Path, helper: type[SnapshotHelper]) -> None:
    changes = (f"{EPISODES} DELETE FROM episodes WHERE id = {row}" for row in (3, 0, 5, 103))
    taken = snapshots_after(
        tmp_path, f"PRAGMA journal_mode=WAL; {RESULTS} {EPISODES}", *changes, using=helper
    )
    assert [snapshot.deletion for snapshot in taken[1:]] == [(1, 1), (0, 0), (1, 0), (1, 4)]
    assert has_rows_of_its_own(tmp_path / "0", [tmp_path / "1"])


def test_replaced_rows_and_those_of_an_aborted_game_are_no_deletion(tmp_path: Path) -> None:
    notes = "CREATE TABLE notes(name PRIMARY KEY, body);" + fill_sql("notes", "i, zeroblob(99)")
    abort = "DELETE FROM games WHERE game_id = 3; DELETE FROM notes WHERE name = 3"
    replace = "REPLACE INTO notes SELECT * FROM notes WHERE name IN ({})".format
    taken = snapshots_after(tmp_path, PLAYING + notes, abort, replace("5, 200"), replace(6))
    assert not any(snapshot.deletion.games for snapshot in taken)


TIMED = EPISODES.replace("NULL", f"{10**18} + i * {10**9}")


@pytest.mark.parametrize(
    ("before", "change", "games"),
    [
        (TIMED, "DELETE FROM episodes WHERE priority = 3", 1),
        (TIMED, "DELETE FROM episodes WHERE priority <= 20", 20),
        (EPISODES + QUEUE + "INSERT INTO queue(rowid) VALUES(3600000)", "DELETE FROM episodes", 100),
        (EPISODES + QUEUE + "INSERT INTO queue(rowid) VALUES(3600000)", "DELETE FROM queue", 0),
    ],
    ids=range(4),
)
def test_gaps_between_rowids_are_no_rows(tmp_path: Path, before: str, change: str, games: int) -> None:
    first, second = snapshots_after(tmp_path, before, change)
    assert first.rows == 100 and second.deletion.games == pytest.approx(games, rel=0.05)


def test_game_that_is_saved_again_keeps_its_game_id() -> None:
    schema = "CREATE TABLE games(id INTEGER PRIMARY KEY AUTOINCREMENT, game_id UNIQUE, body);"
    schema += fill_sql("games", "NULL, 'game' || i, randomblob(99)")
    again = "REPLACE INTO games SELECT NULL, game_id, body FROM games WHERE id > 195"
    assert not verdict(schema, again, seen=Continuity.FOLLOWED)
    assert verdict(schema, "DELETE FROM games WHERE id > 195", seen=Continuity.FOLLOWED)


def test_snapshot_stays_for_an_equal_database_that_is_being_published(tmp_path: Path) -> None:
    run(path := tmp_path / "a.db", RESULTS)
    with Store.open(tmp_path / "data") as store:
        first = publish(store, path, "games")
        snapshot = store.path_of(first)
        prepared = store.prepare("games", path, "b.db")
        store.drop(first)
        assert snapshot.exists()
        store.discard(prepared)
        assert not snapshot.exists()


def test_database_that_leaves_during_its_snapshot_is_no_disk_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_source(helper: SnapshotHelper, source: Path, destination: Path, **options: Any) -> None:
        source.unlink()
        raise StoreError("the snapshot failed")

    monkeypatch.setattr(SnapshotHelper, "snapshot", lose_source)
    run(path := tmp_path / "a.db", RESULTS)
    with Store.open(tmp_path / "data") as store, pytest.raises(ArtifactRefused):
        store.prepare("games", path, path.name, inside=tmp_path)


@pytest.mark.parametrize("rows", [500, 5000])
def test_log_does_not_hide_a_table_without_rowids(tmp_path: Path, rows: int) -> None:
    before = "CREATE TABLE episodes(id PRIMARY KEY, body) WITHOUT ROWID; CREATE TABLE log(line);"
    before += fill_sql("episodes", "i, randomblob(9)", rows) + fill_sql("log", "randomblob(40)", rows)
    _, taken = snapshots_after(tmp_path, before, "DELETE FROM episodes")
    assert taken.deletion.games
