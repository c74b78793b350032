#!/usr/bin/env python3
"""Measure the collected games database: initial fill, incremental updates and freshness.

The initial fill is compared with a plain `INSERT ... SELECT` of the same unique games into a WAL
database with the same tables and indices. Games have 40 moves (24 KB), and half of them are common to
all replicas. Next, 50 games are added to one replica, with a small and with a large collected database,
and `since` is timed during collection. Finally, with two real peers, games are committed one at a time
at one peer and timed until they appear in the other's collected database.

    python benchmarks/collector_speed.py             40 replicas of 500 games; 10,000 and 100,000 collected
    python benchmarks/collector_speed.py --quick     small sizes: a self-check
"""

import argparse
import json
import random
import shutil
import sqlite3
import threading
import time
import uuid
from contextlib import ExitStack, closing
from itertools import zip_longest
from pathlib import Path
from statistics import median

from _cluster import cluster, scratch, table, wait_until

from ringgossip.collecting.merging import Merger
from ringgossip.collecting.reading import Collected
from ringgossip.collecting.target import Source

SCHEMA = """
CREATE TABLE games(game_id TEXT PRIMARY KEY, board_type TEXT NOT NULL, num_players INTEGER NOT NULL,
    created_at TEXT, completed_at TEXT, game_status TEXT, winner INTEGER, total_moves INTEGER,
    metadata_json TEXT);
CREATE INDEX idx_games_board ON games(board_type, num_players);
CREATE INDEX idx_games_completed ON games(completed_at);
CREATE TABLE game_players(game_id TEXT REFERENCES games ON DELETE CASCADE, player_number INTEGER,
    player_type TEXT, PRIMARY KEY(game_id, player_number));
CREATE TABLE game_initial_state(game_id TEXT PRIMARY KEY REFERENCES games ON DELETE CASCADE,
    initial_state_json TEXT);
CREATE TABLE game_moves(game_id TEXT REFERENCES games ON DELETE CASCADE, move_number INTEGER,
    player INTEGER, move_json TEXT, timestamp TEXT, think_time_ms INTEGER, move_probs TEXT,
    PRIMARY KEY(game_id, move_number));
"""
TABLES = ("games", "game_players", "game_initial_state", "game_moves")


def play(database: sqlite3.Connection, made: random.Random, games: int, moves: int = 40) -> None:
    """Write `games` finished games in one transaction."""
    rows: dict[str, list[tuple[object, ...]]] = {name: [] for name in TABLES}
    for _ in range(games):
        id_ = str(uuid.UUID(int=made.getrandbits(128), version=4))
        at = f"2026-01-{made.randrange(1, 29):02}"
        extra = json.dumps({"seed": made.random()})
        rows["games"].append((id_, "hex8", 2, at, at, "completed", 1, moves, extra))
        rows["game_players"] += [(id_, player, "ai") for player in (1, 2)]
        rows["game_initial_state"].append((id_, json.dumps([made.randrange(3) for _ in range(400)])))
        for number in range(moves):
            move = {"type": "place", "to": made.getrandbits(12), "id": f"{made.getrandbits(128):032x}"}
            chances = {str(made.getrandbits(8)): round(made.random(), 4) for _ in range(20)}
            rows["game_moves"].append(
                (id_, number, number % 2 + 1, json.dumps(move), at, made.randrange(900), json.dumps(chances))
            )
    with database:
        for name, wanted in rows.items():
            database.executemany(f"INSERT INTO {name} VALUES({','.join('?' * len(wanted[0]))})", wanted)


def make(path: Path, games: int, seed: int) -> Path:
    """Create a replica with `games` games."""
    with closing(sqlite3.connect(path)) as database:
        database.execute("PRAGMA synchronous = OFF")
        database.executescript(SCHEMA)
        made = random.Random(seed)
        for start in range(0, games, 500):
            play(database, made, min(500, games - start))
    return path


def make_crowd(path: Path, games: int) -> Path:
    """Quickly create a database of many short games, for cases where only their number matters."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA synchronous = OFF")
        database.executescript(f"""{SCHEMA} BEGIN;
            WITH RECURSIVE number(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM number WHERE n < {games})
            INSERT INTO games
            SELECT lower(hex(randomblob(16))), 'hex8', 2, '2026', '2026', 'completed', 1, 5, '' FROM number;
            WITH RECURSIVE number(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM number WHERE n < 4)
            INSERT INTO game_moves
            SELECT game_id, n, 1, '{{"to": ' || random() || '}}', '', 0, '' FROM games CROSS JOIN number;
            COMMIT;""")
    return path


def copy_plainly(replicas: list[Path], target: Path) -> int:
    """Merge the replicas with plain SQL, skipping duplicates; return the total number of games."""
    with closing(sqlite3.connect(target, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = NORMAL")
        database.executescript(SCHEMA)
        for replica in replicas:
            database.execute("ATTACH ? AS source", (str(replica),))
            database.execute("BEGIN IMMEDIATE")
            database.execute(
                "CREATE TEMP TABLE new AS SELECT game_id FROM source.games WHERE game_id NOT IN "
                "(SELECT game_id FROM main.games)"
            )
            for name in TABLES:
                database.execute(
                    f"INSERT INTO main.{name} SELECT theirs.* FROM temp.new "
                    f"CROSS JOIN source.{name} AS theirs USING(game_id)"
                )
            database.execute("DROP TABLE temp.new")
            database.execute("COMMIT")
            database.execute("DETACH source")
        return int(database.execute("SELECT count(*) FROM games").fetchone()[0])


def collect(merger: Merger, replicas: list[Path], version: int = 1) -> None:
    sources = [Source(f"node-{number}", "selfplay.db", version, path) for number, path in enumerate(replicas)]
    for source, following in zip_longest(sources, sources[1:]):
        list(merger.merge(source, following))


def measure_first_fill(folder: Path, nodes: int, games: int, rounds: int) -> list[str]:
    """Return a row of the table."""
    half = games // 2
    shared = make(folder / "shared.db", half, 0)
    replicas = []
    for number in range(nodes):
        path = Path(shutil.copy(shared, folder / f"{number}.db"))
        with closing(sqlite3.connect(path)) as database:
            database.execute("PRAGMA synchronous = OFF")
            play(database, random.Random(number + 1), games - half)
        replicas.append(path)
    plain, ours, less, more = [], [], [], []
    for _ in range(rounds):
        target = folder / "plain.db"
        begun, work = time.perf_counter(), time.process_time()
        unique = copy_plainly(replicas, target)
        plain.append(time.perf_counter() - begun)
        less.append(time.process_time() - work)
        target.unlink()
        begun, work = time.perf_counter(), time.process_time()
        with Merger(folder / "collected") as merger:
            collect(merger, replicas)
        ours.append(time.perf_counter() - begun)
        more.append(time.process_time() - work)
        with closing(sqlite3.connect(folder / "collected" / "hex8_2p.db")) as database:
            [(held, whole)] = database.execute(
                "SELECT (SELECT count(*) FROM games), (SELECT count(*) FROM game_moves)"
            )
        assert (held, whole) == (unique, unique * 40), f"{held} games and {whole} moves of {unique} games"
        shutil.rmtree(folder / "collected")
    for path in (shared, *replicas):
        path.unlink()
    ratio, work = (
        median(mine / theirs for mine, theirs in zip(*each, strict=True))
        for each in ((ours, plain), (more, less))
    )
    name = f"first fill, {nodes} replicas of {games} games, {unique} unique"
    return [
        name,
        f"{median(ours):.2f} s",
        f"plain copy: {median(plain):.2f} s, {ratio:.2f} times, CPU {work:.2f} times",
    ]


def measure_growth(folder: Path, sizes: tuple[int, int], rounds: int) -> list[list[str]]:
    """Time adding 50 games to a small and a large collected database, and `since` during writes."""
    # Other load affects CPU time less than wall time. Alternate the sizes so that it affects both alike.
    added: dict[int, list[float]] = {size: [] for size in sizes}
    worked: dict[int, list[float]] = {size: [] for size in sizes}
    with ExitStack() as open_files:
        mergers = {}
        for size in sizes:
            place = folder / str(size)
            place.mkdir()
            crowd, replica = make_crowd(place / "crowd.db", size), make(place / "replica.db", 500, 2)
            merger = mergers[size] = open_files.enter_context(Merger(place / "collected"))
            collect(merger, [crowd, replica])
            merger.settle()
        for version in range(2, 2 + rounds):
            for size, merger in mergers.items():
                replica = folder / str(size) / "replica.db"
                with closing(sqlite3.connect(replica)) as database:
                    play(database, random.Random(version * size), 50)
                begun, work = time.perf_counter(), time.process_time()
                list(merger.merge(Source("node-1", "selfplay.db", version, replica)))
                added[size].append(time.perf_counter() - begun)
                worked[size].append(time.process_time() - work)
        for size in sizes:
            collected = Collected(folder / str(size) / "collected" / "hex8_2p.db")
            assert collected.games == size + 500 + 50 * rounds
        asked = ask_while_writing(mergers[sizes[1]], collected, replica, rounds)
    for size in sizes:
        shutil.rmtree(folder / str(size))
    few, many = (median(added[size]) for size in sizes)
    less, more = (median(worked[size]) for size in sizes)
    return [
        [
            f"50 new games with {sizes[1]:,} collected",
            f"{many * 1e3:.0f} ms",
            f"with {sizes[0]:,}: {few * 1e3:.0f} ms, {many / few:.2f} times, CPU {more / less:.2f} times",
        ],
        [
            f"since(), {sizes[1]:,} games, while writing",
            f"{median(asked) * 1e3:.1f} ms",
            f"for the last 20 games; longest of {len(asked)}: {max(asked) * 1e3:.1f} ms",
        ],
    ]


def ask_while_writing(merger: Merger, collected: Collected, replica: Path, rounds: int) -> list[float]:
    """Return the latencies of `since` while 500 games are being collected."""
    with closing(sqlite3.connect(replica)) as database:
        play(database, random.Random(0), 500)
    ended = threading.Event()
    took = []

    def ask() -> None:
        while not ended.is_set() or len(took) < rounds:
            last = collected.sequence
            begun = time.perf_counter()
            assert len(list(collected.since(last - 20))) >= 20
            took.append(time.perf_counter() - begun)
            time.sleep(0.005)

    reader = threading.Thread(target=ask)
    reader.start()
    try:
        list(merger.merge(Source("node-1", "selfplay.db", 10**6, replica)))
    finally:
        ended.set()
        reader.join()
    return took


def measure_freshness(folder: Path, games: int, interval: float) -> list[str]:
    """Commit one game after the other at one peer, and wait for each in the other's collected database."""
    played = folder / "played"
    played.mkdir()
    make(played / "selfplay.db", 20, 3)
    with (
        cluster(folder, 2, only_first="collect: true\n") as peers,
        closing(sqlite3.connect(played / "selfplay.db")) as database,
    ):
        database.execute("PRAGMA journal_mode = WAL")
        collected = peers[0].client.collected("hex8", 2)
        peers[1].client.publish("games", str(played / "selfplay.db"))
        wait_until(lambda: collected.games == 20, 60.0, "the first games")
        took = []
        for number in range(games):
            play(database, random.Random(100 + number), 1)
            begun = time.perf_counter()
            time.sleep(random.random() * interval)  # Games end at random points of the publish interval.
            peers[1].client.publish("games", str(played / "selfplay.db"))
            wait_until(lambda wanted=21 + number: collected.games == wanted, 60.0, "a new game")
            took.append(time.perf_counter() - begun)
    return [
        f"from commit to readable elsewhere, published each {interval:g} s",
        f"{median(took):.1f} s",
        f"longest of {games}: {max(took):.1f} s",
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", choices=("fill", "growth", "freshness"))
    parser.add_argument("--nodes", type=int, default=40, help="replicas of the first fill")
    parser.add_argument("--collected", type=int, default=100_000, help="games collected before 50 are added")
    parser.add_argument("--rounds", type=int, default=3, help="rounds of the first fill")
    parser.add_argument("--folder", help="where to work; default: the temporary folder")
    given = parser.parse_args()
    parts = [given.only] if given.only else ["fill", "growth", "freshness"]
    rows = []
    with scratch(given.folder) as folder:
        if "fill" in parts:
            size = (4, 60, 1) if given.quick else (given.nodes, 500, given.rounds)
            rows.append(measure_first_fill(folder, *size))
        if "growth" in parts:
            sizes = (100, 1000) if given.quick else (given.collected // 10, given.collected)
            rows += measure_growth(folder, sizes, 3 if given.quick else 30)
        if "freshness" in parts:
            rows.append(measure_freshness(folder, *((2, 0.5) if given.quick else (6, 5.0))))
    print(table(["what", "measured", "compared with"], rows))
