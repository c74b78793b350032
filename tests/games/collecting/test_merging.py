"""Merging databases: each finished game appears once and complete, for any schema, after any crash."""

import json
import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count, zip_longest
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip.games.collecting.games import Rules, Shape, index_rows, read_shape
from ringgossip.games.collecting.merging import Merger, ProgressStore
from ringgossip.games.collecting.target import CollectedDatabase, Source
from tests.helpers.processes import open_files
from tests.helpers.release_cases import at_release
from tests.helpers.selfplay import NEWEST, Selfplay, moves_of

versions = count(1)


def source(selfplay: Selfplay, origin: str = "node-1", version: int | None = None) -> Source:
    return Source(origin, "selfplay.db", next(versions) if version is None else version, selfplay.path)


def collect(folder: Path, *sources: Source, compare: bool = False) -> None:
    """Run all merges that are due, as after a start."""
    with Merger(folder, batch=3) as merger:
        merger.check_files()
        for each, following in zip_longest(sources, sources[1:]):
            list(merger.merge(each, following))
        for each in sources if compare else ():
            list(merger.compare(each))
            if merger.is_due(each):
                list(merger.merge(each))


def ask(folder: Path, query: str, *given: Any, name: str = "hex8_2p") -> list[Any]:
    with closing(sqlite3.connect(folder / f"{name}.db")) as database:
        return database.execute(query, given).fetchall()


def games(folder: Path, name: str = "hex8_2p") -> dict[str, list[Any]]:
    """Return each collected game's moves, without the fields that do not identify the game."""
    found: dict[str, list[Any]] = {}
    rows = ask(
        folder,
        "SELECT game_id, move_json FROM games LEFT JOIN game_moves USING(game_id) ORDER BY 1, move_number",
        name=name,
    )
    for id_, move in rows:
        kept = {key: value for key, value in json.loads(move).items() if key not in ("id", "thinkTime")}
        found.setdefault(id_, []).append(kept)
    return found


def test_finished_games_of_two_nodes_are_merged(tmp_path: Path) -> None:
    one, two = Selfplay(tmp_path / "1.db", version=4), Selfplay(tmp_path / "2.db")
    for number in range(10):
        one.play(f"a{number}", number)
        two.play(f"b{number}", 100 + number)
    collect(tmp_path / "collected", source(one), source(two, "node-2"))
    expected = {f"a{number}": moves_of(number) for number in range(10)}
    assert games(tmp_path / "collected") == expected | {
        f"b{number}": moves_of(100 + number) for number in range(10)
    }


@pytest.mark.parametrize("newest_first", [False, True])
def test_every_column_and_child_table_of_any_schema_is_carried(tmp_path: Path, newest_first: bool) -> None:
    old, new = Selfplay(tmp_path / "1.db", version=1), Selfplay(tmp_path / "2.db")
    new.ask("ALTER TABLE games ADD COLUMN my_own_mark TEXT")
    old.play("old", 1)
    new.play("new", 2, my_own_mark="mine", parity_status="failed")
    both = [source(old), source(new, "node-2")]
    folder = tmp_path / "collected"
    collect(folder, *(reversed(both) if newest_first else both))
    rows = ask(
        folder,
        "SELECT game_id, my_own_mark, parity_status, schema_version, excluded_from_training "
        "FROM games ORDER BY 1",
    )
    assert rows == [("new", "mine", "failed", NEWEST, 0), ("old", None, "pending", 1, 0)]
    for table, rows_of_new in (
        ("game_history_entries", 1),
        ("game_nnue_features", 2),
        ("game_initial_state", 1),
    ):
        [(held,)] = ask(folder, f"SELECT count(*) FROM {table} WHERE game_id = 'new'")
        assert (table, held) == (table, rows_of_new)
    assert ask(folder, "SELECT value FROM schema_metadata WHERE key = 'schema_version'") == [(str(NEWEST),)]
    assert (
        ask(folder, "SELECT name FROM sqlite_master WHERE type = 'trigger' OR name = 'orphaned_games'") == []
    )


def test_incomplete_games_are_skipped_with_a_reason_until_complete(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    node.play("whole", 1)
    node.play("being played", 2, game_status="active", total_moves=0)
    node.play("cut off", 3, game_status="active")
    node.play("abandoned", 4, game_status="abandoned")
    node.play("lost moves", 5, total_moves=60)
    node.play("short", 6, total_moves=4)
    node.play("no board", 7, board_type="")
    folder = tmp_path / "collected"
    collect(folder, source(node))
    assert set(games(folder)) == {"whole"}
    with closing(ProgressStore(folder / ".games.progress")) as progress:
        assert progress.reasons() == {
            "unfinished": 2,
            "cut off at the move limit": 1,
            "other than as many moves as it says": 1,
            "fewer than 5 moves": 1,
            "no valid board or number of players": 1,
        }
    node.ask(
        "UPDATE games SET game_status = 'completed', total_moves = 6 "
        "WHERE game_id IN ('being played', 'lost moves')"
    )
    collect(folder, source(node))
    assert set(games(folder)) == {"whole", "being played", "lost moves"}
    with closing(ProgressStore(folder / ".games.progress")) as progress:
        assert sum(progress.reasons().values()) == 4


def test_one_file_with_several_boards_is_split_and_aliases_are_one_board(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    node.play("a", 1, board_type="hex")
    node.play("b", 2, board_type="hexagonal")
    node.play("c", 3, board_type="square8", num_players=4)
    collect(tmp_path / "collected", source(node))
    assert set(games(tmp_path / "collected", "hexagonal_2p")) == {"a", "b"}
    assert set(games(tmp_path / "collected", "square8_4p")) == {"c"}
    boards = ask(tmp_path / "collected", "SELECT DISTINCT board_type FROM games", name="hexagonal_2p")
    assert boards == [("hexagonal",)]


def test_duplicates_are_merged_and_id_collisions_are_renamed(
    tmp_path: Path,
) -> None:
    one, two = Selfplay(tmp_path / "1.db"), Selfplay(tmp_path / "2.db")
    one.play("same", 1)
    one.play("clash", 2)
    two.play("gpu_hex8_same", 1)
    two.play("clash", 3)
    folder = tmp_path / "collected"
    collect(folder, source(one), source(two, "node-2"))
    assert games(folder) == {"same": moves_of(1), "clash": moves_of(2), "clash~node-2": moves_of(3)}
    aliases = ask(
        folder, "SELECT source_id, game_id FROM collected_copies WHERE source_id != game_id ORDER BY 1"
    )
    assert aliases == [("clash", "clash~node-2"), ("gpu_hex8_same", "same")]
    assert ask(folder, "SELECT origin, games, copies, renamed FROM collected_origins") == [
        ("node-1", 2, 2, 0),
        ("node-2", 1, 2, 1),
    ]


def test_only_its_origin_changes_a_game_and_readers_marks_stay(tmp_path: Path) -> None:
    one, two = Selfplay(tmp_path / "1.db"), Selfplay(tmp_path / "2.db")
    one.play("game", 1)
    two.play("game", 1)
    folder = tmp_path / "collected"
    collect(folder, source(one), source(two, "node-2"))
    ask_writing(folder, "ALTER TABLE games ADD COLUMN seen_by_trainer INTEGER")
    ask_writing(folder, "UPDATE games SET seen_by_trainer = 7")
    two.ask("UPDATE games SET parity_status = 'wrong'")
    collect(folder, source(one), source(two, "node-2"), compare=True)
    assert ask(folder, "SELECT parity_status FROM games") == [("pending",)]
    one.ask("UPDATE games SET parity_status = 'passed'")
    collect(folder, source(one), source(two, "node-2"), compare=True)
    assert ask(folder, "SELECT parity_status, seen_by_trainer FROM games") == [("passed", 7)]
    one.play("game", 9)
    collect(folder, source(one), source(two, "node-2"), compare=True)
    assert games(folder) == {"game": moves_of(9)}
    assert ask(folder, "SELECT revision, sequence > 1 FROM collected_games") == [(3, 1)]


def ask_writing(folder: Path, query: str) -> None:
    with closing(sqlite3.connect(folder / "hex8_2p.db", isolation_level=None)) as database:
        database.execute(query)


def test_what_a_trainer_excluded_stays_excluded(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    node.ask("ALTER TABLE games ADD COLUMN excluded_from_training INTEGER DEFAULT 0")
    node.play("a", 1)
    node.play("b", 2, excluded_from_training=1)
    folder = tmp_path / "collected"
    collect(folder, source(node))
    ask_writing(folder, "UPDATE games SET excluded_from_training = 1 WHERE game_id = 'a'")
    node.ask("UPDATE games SET parity_status = 'passed'")
    collect(folder, source(node), compare=True)
    rows = ask(folder, "SELECT game_id, excluded_from_training, parity_status FROM games ORDER BY 1")
    assert rows == [("a", 1, "passed"), ("b", 1, "passed")]


def test_a_richer_copy_fills_in_and_the_first_node_stays_the_owner(tmp_path: Path) -> None:
    poor, rich = Selfplay(tmp_path / "1.db", version=2), Selfplay(tmp_path / "2.db")
    for order, name in (((poor, rich), "a"), ((rich, poor), "b")):
        for node in order:
            node.play(name, 1 if name == "a" else 2)
            collect(tmp_path / "collected", source(node, "poor" if node is poor else "rich"))
    found = ask(tmp_path / "collected", "SELECT game_id, origin, revision FROM collected_games ORDER BY 1")
    assert found == [("a", "poor", 2), ("b", "rich", 1)]
    assert ask(tmp_path / "collected", "SELECT game_id FROM game_history_entries ORDER BY 1") == [
        ("a",),
        ("b",),
    ]


def test_deleted_prefetched_source_does_not_block_others(tmp_path: Path) -> None:
    nodes = [Selfplay(tmp_path / f"{number}.db") for number in range(3)]
    for number, node in enumerate(nodes):
        node.play(f"g{number}", number)
    first, gone, last = (source(node, f"node-{number}") for number, node in enumerate(nodes))
    folder = tmp_path / "collected"
    with Merger(folder) as merger:
        nodes[1].path.unlink()
        assert sum(merger.merge(first, gone)) == 1
        with pytest.raises(OSError, match=r"1\.db"):
            list(merger.merge(gone, last))
        assert sum(merger.merge(last, first)) == 1
        # A newer version arrived before the prefetched one was merged.
        nodes[0].play("later", 9)
        assert sum(merger.merge(source(nodes[0], "node-0"))) == 1
        merger.let_go()
    assert set(games(folder)) == {"g0", "g2", "later"}


def version_of(node: Selfplay, number: int) -> Source:
    """Copy the database to a new file for this version, like a snapshot."""
    return Source("node-1", "selfplay.db", number, shutil.copy(node.path, node.path.with_stem(f"v{number}")))


def test_a_newer_version_takes_over_after_a_batch_and_each_pass_brings_games(tmp_path: Path) -> None:
    node, folder = Selfplay(tmp_path / "live.db"), tmp_path / "collected"
    for number in range(4):
        node.play(f"playing{number}", number, game_status="active")
    for number in range(6):
        node.play(f"g{number}", number)
    found = []
    with Merger(folder, batch=2, newest=lambda old: replace(old, version=old.version + 1)) as merger:
        for number in (1, 2, 3):
            version = version_of(node, number)
            list(merger.merge(version))
            merger.settle()
            found.append((len(games(folder)), merger.is_due(version)))
    assert found == [(2, True), (4, True), (6, False)]


@pytest.mark.linux
def test_a_comparison_goes_on_in_the_newer_version_and_closes_the_old_one(tmp_path: Path) -> None:
    node, folder = Selfplay(tmp_path / "live.db"), tmp_path / "collected"
    for number in range(6):
        node.play(f"g{number}", number)
    newest = first = version_of(node, 1)
    with Merger(folder, batch=2, newest=lambda _: newest) as merger:
        list(merger.merge(first))
        steps = merger.compare(first)
        assert next(steps) == 2 and not open_files(first.path)
        with closing(node.open()) as database:
            database.execute("UPDATE games SET winner = 7")
        newest = version_of(node, 2)
        assert next(steps) == 2 and not open_files(first.path)
        assert list(steps) == [2]
        list(merger.merge(newest))
        # The first two were compared before they changed.
        assert merger.is_unchecked(newest)
        list(merger.compare(newest))
        list(merger.merge(newest))
    assert ask(folder, "SELECT winner FROM games") == [(7,)] * 6


def test_a_database_that_was_deleted_is_built_again(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    node.play("a", 1)
    folder = tmp_path / "collected"
    with Merger(folder) as merger:
        known = source(node)
        list(merger.merge(known))
        merger.settle()
        assert not merger.is_due(known)
        for path in folder.glob("hex8_2p.db*"):
            path.unlink()
        merger.check_files()
        assert merger.is_due(known)
        list(merger.merge(known))
    assert set(games(folder)) == {"a"}
    # Sequences continue, so a reader whose cursor is at 1 misses nothing.
    assert ask(folder, "SELECT sequence FROM collected_games") == [(2,)]
    shutil.copy(folder / "hex8_2p.db", tmp_path / "backup.db")
    node.play("b", 2)
    collect(folder, source(node))
    shutil.copy(tmp_path / "backup.db", folder / "hex8_2p.db")
    collect(folder, source(node))
    assert set(games(folder)) == {"a", "b"}
    (folder / "hex8_2p.db").write_bytes(b"no database" * 1000)
    collect(folder, source(node))
    assert set(games(folder)) == {"a", "b"}
    assert (folder / "hex8_2p.db.damaged").exists()


def test_reused_rowids_hide_no_game(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    for number in range(8):
        node.play(f"g{number}", number)
    folder = tmp_path / "collected"
    collect(folder, source(node))
    node.ask("DELETE FROM games WHERE game_id IN ('g6', 'g7')")
    node.play("h6", 16)
    node.play("h7", 17)
    collect(folder, source(node))
    assert set(games(folder)) == {*(f"g{number}" for number in range(8)), "h6", "h7"}


def test_game_corrected_into_a_duplicate_is_merged(tmp_path: Path) -> None:
    """A copy of the corrected game arrives from another node before the origin's correction."""
    author, importer = Selfplay(tmp_path / "1.db"), Selfplay(tmp_path / "2.db")
    author.play("game", 1)
    importer.play("game", 2)
    folder = tmp_path / "collected"
    collect(folder, source(author), source(importer, "node-2"))
    assert len(games(folder)) == 2
    author.play("game", 2)
    collect(folder, source(author), source(importer, "node-2"), compare=True)
    assert games(folder) == {"game": moves_of(2)}
    assert ask(folder, "SELECT sum(games), sum(copies) FROM collected_origins") == [(1, 2)]


@pytest.mark.parametrize(
    ("made", "reason"),
    [
        ("CREATE TABLE ratings(id INTEGER PRIMARY KEY)", "it has no table 'games'"),
        ("CREATE TABLE games(game_id TEXT PRIMARY KEY, moves TEXT)", "has no board_type"),
        (
            "CREATE TABLE games(game_id TEXT PRIMARY KEY, board_type, num_players, game_status, total_moves)",
            "it has no table 'game_moves' with move_json",
        ),
    ],
)
def test_database_without_games_is_refused_with_a_reason(tmp_path: Path, made: str, reason: str) -> None:
    with closing(sqlite3.connect(tmp_path / "1.db")) as database:
        database.execute(made)
    with Merger(tmp_path / "collected") as merger:
        list(merger.merge(Source("node-1", "elo.db", 1, tmp_path / "1.db")))
        [(name, found)] = merger.progress.refused().items()
    assert name == "node-1/elo.db"
    assert reason in found


# --- crashes and random histories -----------------------------------------------------------------


class Crash(Exception):
    """Simulates the death of the process."""


def crashing(monkeypatch: pytest.MonkeyPatch, after: int) -> None:
    """Raise `Crash` after `after` steps, between two transactions."""
    left = iter(range(after))

    def dies(method: Callable[..., Any]) -> Callable[..., Any]:
        def called(*given: Any) -> Any:
            if next(left, None) is None:
                raise Crash
            result = method(*given)
            if next(left, None) is None:
                raise Crash
            return result

        return called

    monkeypatch.setattr(CollectedDatabase, "take", dies(CollectedDatabase.take))
    monkeypatch.setattr(ProgressStore, "read", dies(ProgressStore.read))
    monkeypatch.setattr(ProgressStore, "wrote", dies(ProgressStore.wrote))


NODES = 3
steps = st.one_of(
    st.tuples(st.just("play"), st.integers(0, NODES - 1), st.integers(0, 30), st.integers(0, 12)),
    st.tuples(st.just("begin"), st.integers(0, NODES - 1), st.integers(0, 30), st.integers(0, 12)),
    st.tuples(st.just("finish"), st.integers(0, NODES - 1)),
    st.tuples(st.just("abort"), st.integers(0, NODES - 1)),
    st.tuples(st.just("mark"), st.integers(0, NODES - 1), st.integers(0, 30)),
    st.tuples(st.just("vacuum"), st.integers(0, NODES - 1)),
    st.tuples(st.just("collect"), st.integers(0, 12)),
)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [20, *at_release(50)])
def test_random_history_collects_each_finished_game_once(
    tmp_path_factory: pytest.TempPathFactory, examples: int
) -> None:
    @settings(max_examples=examples)
    @given(
        schemas=st.lists(st.integers(1, NEWEST), min_size=NODES, max_size=NODES),
        happens=st.integers(1, 25).flatmap(lambda size: st.lists(steps, min_size=size, max_size=size)),
    )
    def check(schemas: list[int], happens: list[tuple[Any, ...]]) -> None:
        folder = tmp_path_factory.mktemp("games")
        nodes = [Selfplay(folder / f"{number}.db", version) for number, version in enumerate(schemas)]
        played: set[tuple[int, str]] = set()

        def sources() -> Iterator[Source]:
            return (source(node, f"node-{number}") for number, node in enumerate(nodes))

        for what, *how in happens:
            if what == "collect":
                with pytest.MonkeyPatch.context() as patched:
                    crashing(patched, how[0])
                    try:
                        collect(folder / "collected", *sources(), compare=True)
                    except Crash:
                        pass
                continue
            node = nodes[how[0]]
            if what in ("play", "begin"):
                # A node never reuses an id.
                if (how[0], f"g{how[1]}") not in played:
                    played.add((how[0], f"g{how[1]}"))
                    unfinished = {"game_status": "active", "total_moves": 0} if what == "begin" else {}
                    node.play(f"g{how[1]}", how[2], **unfinished)
            elif what == "finish":
                node.ask(
                    "UPDATE games SET game_status = 'completed', total_moves = 6 WHERE game_status = 'active'"
                )
            elif what == "abort":
                node.ask(
                    "DELETE FROM game_moves WHERE game_id IN "
                    "(SELECT game_id FROM games WHERE game_status = 'active')"
                )
                node.ask("DELETE FROM games WHERE game_status = 'active'")
            elif what == "mark":
                node.ask("UPDATE games SET winner = ifnull(winner, 0) + 1 WHERE game_id = ?", f"g{how[1]}")
            else:
                node.ask("VACUUM")
        collect(folder / "collected", *sources(), compare=True)

        expected = {}
        for node in nodes:
            for (move,) in node.ask(
                "SELECT json_extract(move_json, '$.to') FROM game_moves JOIN games USING(game_id) "
                "WHERE game_status = 'completed' AND move_number = 0"
            ):
                expected[move] = next(moves for moves in map(moves_of, range(13)) if moves[0]["to"] == move)
        found = games(folder / "collected") if expected else {}
        assert sorted(moves[0]["to"] for moves in found.values()) == sorted(expected)
        assert all(expected[moves[0]["to"]] == moves for moves in found.values())
        for game, origin in (
            ask(folder / "collected", "SELECT game_id, origin FROM collected_games") if found else ()
        ):
            # The collected row matches the origin's latest values.
            [(theirs,)] = ask(folder / "collected", "SELECT winner FROM games WHERE game_id = ?", game)
            seen = "SELECT source_id FROM collected_copies JOIN collected_origins USING(source) "
            ids = ask(folder / "collected", f"{seen} WHERE game_id = ? AND origin = ?", game, origin)
            said = [
                nodes[int(origin[-1])].ask("SELECT winner FROM games WHERE game_id = ?", id_)[0]
                for (id_,) in ids
            ]
            assert (theirs,) in said
        shutil.rmtree(folder)

    check()


changes = st.one_of(
    st.tuples(st.just("play"), st.integers(0, NODES - 1), st.integers(0, 3), st.integers(0, 5)),
    st.tuples(st.just("collect"), st.integers(0, 12)),
)


@pytest.mark.slow
@pytest.mark.parametrize("examples", [20, *at_release(50)])
def test_changed_games_stay_unique_and_match_their_origin(
    tmp_path_factory: pytest.TempPathFactory, examples: int
) -> None:
    @settings(max_examples=examples)
    @given(happens=st.integers(1, 16).flatmap(lambda size: st.lists(changes, min_size=size, max_size=size)))
    def check(happens: list[tuple[Any, ...]]) -> None:
        folder = tmp_path_factory.mktemp("games")
        nodes = [Selfplay(folder / f"{number}.db") for number in range(NODES)]

        def sources() -> list[Source]:
            return [source(node, f"node-{number}") for number, node in enumerate(nodes)]

        for what, *how in happens:
            if what == "play":
                nodes[how[0]].play(f"g{how[1]}", how[2])  # May replace an earlier game with this id.
                continue
            with pytest.MonkeyPatch.context() as patched:
                crashing(patched, how[0])
                try:
                    collect(folder / "collected", *sources(), compare=True)
                except Crash:
                    pass
        collect(folder / "collected", *sources(), compare=True)
        if not any(what == "play" for what, *_ in happens):
            return
        found = games(folder / "collected")
        contents = [moves[0]["to"] for moves in found.values()]
        assert len(set(contents)) == len(contents)
        said = "SELECT game_id, json_extract(move_json, '$.to') FROM game_moves WHERE move_number = 0"
        theirs = {(f"node-{at}", id_): to for at, node in enumerate(nodes) for id_, to in node.ask(said)}
        copies = ask(
            folder / "collected",
            "SELECT origin, source_id, game_id FROM collected_copies JOIN collected_origins USING(source)",
        )
        assert {(origin, id_) for origin, id_, _ in copies} == theirs.keys()
        assert {game for *_, game in copies} == found.keys()
        for game, origin in ask(folder / "collected", "SELECT game_id, origin FROM collected_games"):
            of_origin = {theirs[who, id_] for who, id_, copied in copies if (who, copied) == (origin, game)}
            assert found[game][0]["to"] in of_origin
        [(counted,)] = ask(folder / "collected", "SELECT sum(games) FROM collected_origins")
        assert counted == len(found)
        shutil.rmtree(folder)

    check()


def test_other_tables_are_collected_from_their_root(tmp_path: Path) -> None:
    schema = """
        CREATE TABLE episodes(id INTEGER PRIMARY KEY, env TEXT NOT NULL, reward REAL);
        CREATE TABLE steps(id INTEGER PRIMARY KEY, episode INTEGER REFERENCES episodes(id), action TEXT);
        CREATE TABLE runs(id INTEGER PRIMARY KEY, host TEXT);
    """
    sources = []
    for number, actions in enumerate((["left", "up"], ["right", "up"])):
        path = tmp_path / f"{number}.db"
        with closing(sqlite3.connect(path)) as database, database:
            database.executescript(schema)
            for episode, action in enumerate(actions, 1):
                database.execute("INSERT INTO episodes VALUES(?, 'cart', ?)", (episode, number))
                database.executemany(
                    "INSERT INTO steps(episode, action) VALUES(?, ?)", [(episode, action), (episode, "end")]
                )
        sources.append(Source(f"node-{number}", "runs.db", 1, path))
    folder = tmp_path / "collected"
    with Merger(folder, Rules("episodes", ("env",))) as merger:
        for each in sources:
            list(merger.merge(each))
    rows = ask(
        folder,
        "SELECT episodes.id, group_concat(action) FROM "
        "(SELECT * FROM steps ORDER BY id) JOIN episodes ON episode = episodes.id "
        "GROUP BY 1 ORDER BY 1",
        name="episodes_cart",
    )
    # Episode 2 is identical in both sources; episode 1 is not.
    assert rows == [(1, "left,end"), (2, "up,end"), ("1~node-1", "right,end")]
    tables = {row[0] for row in ask(folder, "SELECT name FROM sqlite_master", name="episodes_cart")}
    assert "runs" not in tables


NESTED = """
    CREATE TABLE episodes(id INTEGER PRIMARY KEY, env TEXT, best INTEGER REFERENCES steps);
    CREATE TABLE steps(id INTEGER PRIMARY KEY, episode INTEGER REFERENCES episodes(id), action TEXT,
        after INTEGER REFERENCES steps(id));
    CREATE TABLE frames(frame TEXT PRIMARY KEY, step INTEGER NOT NULL REFERENCES steps, view BLOB);
    CREATE TABLE labels(frame TEXT REFERENCES frames(frame), word TEXT);
    CREATE TABLE words(word TEXT PRIMARY KEY);
"""
STORY = """
    SELECT episodes.id, group_concat(action || ifnull(before, '-') || ifnull(view, '') || ifnull(word, '')
        || (steps.id = best), ' ')
    FROM episodes JOIN steps ON episode = episodes.id
    LEFT JOIN (SELECT id, action AS before FROM steps) AS befores ON befores.id = after
    LEFT JOIN frames ON step = steps.id LEFT JOIN labels USING(frame)
    GROUP BY 1 ORDER BY 1, steps.id
"""


def play_nested(path: Path, episodes: dict[int, str], frame: str = "") -> None:
    """Write episodes whose steps are letters, each with a frame that has a label."""
    with closing(sqlite3.connect(path)) as database, database:
        if not database.execute("SELECT 1 FROM sqlite_master").fetchone():
            database.executescript(NESTED)
        for episode, actions in episodes.items():
            for table, where in (
                ("labels", "frame IN (SELECT frame FROM frames JOIN steps ON step = id WHERE episode = ?)"),
                ("frames", "step IN (SELECT id FROM steps WHERE episode = ?)"),
                ("steps", "episode = ?"),
                ("episodes", "id = ?"),
            ):
                database.execute(f"DELETE FROM {table} WHERE {where}", (episode,))
            last = None
            for position, action in enumerate(actions):
                step = "INSERT INTO steps(episode, action, after) VALUES(?, ?, ?)"
                last = database.execute(step, (episode, action, last)).lastrowid
                name = f"{frame}{episode}-{position}"
                database.execute("INSERT INTO frames VALUES(?, ?, ?)", (name, last, action.upper()))
                database.execute("INSERT INTO labels VALUES(?, ?)", (name, str(position)))
            database.execute("INSERT INTO episodes VALUES(?, 'cart', ?)", (episode, last))


def test_nested_child_rows_are_collected_and_replaced_with_their_root(tmp_path: Path) -> None:
    folder, one, two = tmp_path / "collected", tmp_path / "1.db", tmp_path / "2.db"
    play_nested(one, {1: "ab", 2: "c"})
    play_nested(two, {7: "xyz", 2: "c", 1: "de"})

    def collected(*sources: tuple[str, Path]) -> list[Any]:
        with Merger(folder, Rules("episodes", ("env",)), batch=2) as merger:
            merger.check_files()
            for name, path in sources:
                for work in (merger.merge, merger.compare, merger.merge):
                    list(work(Source(name, "runs.db", next(versions), path)))
        for table, column in (("steps", "id"), ("frames", "frame")):
            [(held, different)] = ask(
                folder, f"SELECT count(*), count(DISTINCT {column}) FROM {table}", name="episodes_cart"
            )
            assert held == different  # so that joins find the right row
        return ask(folder, STORY, name="episodes_cart")

    first, second = (1, "a-A00 baB11"), (2, "c-C01")
    assert collected(("node-1", one)) == [first, second]
    others = [(7, "x-X00 yxY10 zyZ21"), ("1~node-2", "d-D00 edE11")]
    assert collected(("node-2", two)) == [first, second, *others]
    play_nested(one, {1: "fgh"})
    changed = (1, "f-F00 gfG10 hgH21")
    assert collected(("node-1", one)) == [changed, second, *others]
    for table, rows in (("steps", 9), ("frames", 9), ("labels", 9)):
        assert ask(folder, f"SELECT count(*) FROM {table}", name="episodes_cart") == [(rows,)]
    assert ask(folder, "SELECT name FROM sqlite_master WHERE name = 'words'", name="episodes_cart") == []


def test_child_tables_of_game_moves_are_collected(tmp_path: Path) -> None:
    node = Selfplay(tmp_path / "1.db")
    node.ask(
        "CREATE TABLE move_notes(id INTEGER PRIMARY KEY, game TEXT, at INTEGER, note TEXT, "
        "FOREIGN KEY(game, at) REFERENCES game_moves(game_id, move_number))"
    )
    node.ask("CREATE TABLE note_votes(note INTEGER REFERENCES move_notes, vote INTEGER)")
    for number in range(3):
        node.play(f"g{number}", number)
        node.ask("INSERT INTO move_notes(game, at, note) VALUES(?, 2, 'good')", f"g{number}")
        node.ask("INSERT INTO note_votes SELECT max(id), ? FROM move_notes", number)
    collect(tmp_path / "collected", source(node))
    rows = ask(
        tmp_path / "collected",
        "SELECT game_id, at, move_notes.note, vote FROM game_moves JOIN move_notes "
        "ON game = game_id AND at = move_number JOIN note_votes ON note_votes.note = id ORDER BY 1",
    )
    assert rows == [(f"g{number}", 2, "good", number) for number in range(3)]


def test_rows_are_found_without_a_scan_for_each_batch(tmp_path: Path) -> None:
    """Users seldom index their foreign key columns."""
    play_nested(tmp_path / "1.db", {1: "ab"})
    with closing(sqlite3.connect(tmp_path / "1.db")) as database:
        shape = read_shape(database, "episodes")
        assert isinstance(shape, Shape)
        index_rows(database, "main", shape)
        database.execute("CREATE TEMP TABLE plan(source_id)")
        for table in shape.tables():
            steps = database.execute(f"EXPLAIN QUERY PLAN SELECT * FROM {shape.rows(table, 'main')}")
            first, *others = [step[3] for step in steps]
            assert "SCAN" in first and others  # only the wanted games are scanned
            assert all("SEARCH" in step and "AUTOMATIC" not in step for step in others), others
