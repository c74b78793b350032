"""The ledger of a bucket's writer costs what a version has changed, and misses no deleted game."""

import random
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.games.collecting import ledger
from ringgossip.games.collecting.source import connect
from tests.helpers.artifacts import Origin
from tests.helpers.release_cases import at_release
from tests.helpers.stores import manifest_of

pytestmark = pytest.mark.slow

ALICE = Origin()
INDEXED = "game_moves(game_id {} REFERENCES games, move_number, move_json, PRIMARY KEY(game_id, move_number))"
SCHEMAS = {
    "text ids": ("games(game_id TEXT PRIMARY KEY, game_status)", INDEXED.format("TEXT")),
    "integer ids": ("games(game_id INTEGER PRIMARY KEY, game_status)", INDEXED.format("INT")),
    "without rowid": ("games(game_id INT PRIMARY KEY, game_status) WITHOUT ROWID", INDEXED.format("INT")),
    "text without rowid": (
        "games(game_id TEXT PRIMARY KEY, game_status) WITHOUT ROWID",
        INDEXED.format("TEXT"),
    ),
    "other moves": ("games(game_id INTEGER PRIMARY KEY, game_status)", "game_moves(game_id INT, ply, move)"),
    "no index": ("games(game_id TEXT, game_status)", "game_moves(game_id TEXT, move_number, move_json)"),
}
FIRST = 10_000  # Ids of one length have the same order as text.


class Games:
    """A database, and the ledger that sees its versions."""

    def __init__(self, folder: Path, schema: str) -> None:
        self._path = folder / "games.db"
        self.ledger = ledger.GameLedger(folder, lambda record: self._path, lambda record: self._manifest)
        self.records = []
        self._setup = "".join(f"CREATE TABLE IF NOT EXISTS {table};" for table in SCHEMAS[schema])

    def version(self, added: Iterable[int], deleted: Iterable[int] = (), then: str = "") -> int:
        """Change the database; return the sequence that the ledger keeps."""
        with closing(sqlite3.connect(self._path)) as database:
            database.executescript(f"PRAGMA page_size = 512; PRAGMA synchronous = OFF; {self._setup}")
            for game in deleted:
                for table in ("games", "game_moves"):
                    database.execute(f"DELETE FROM {table} WHERE game_id = ?", (game,))
            for game in added:
                database.execute("INSERT INTO games VALUES(?, 'completed')", (game,))
                database.executemany("INSERT INTO game_moves VALUES(?, ?, 'x')", [(game, 0), (game, 1)])
            database.executescript(then)
            [[total]] = database.execute("SELECT count(*) FROM games")
        stored = len(self.records)
        manifest = self._manifest = manifest_of(self._path.read_bytes(), 4096)
        self.records.append(
            ALICE.record(manifest, "games.db", "games", sequence=stored + 1, metadata={"games_total": total})
        )
        return self.ledger.add(self.records[-1], stored, is_urgent=False)

    def covered(self) -> list[int]:
        roots = self.ledger.covered(self.records[-1])
        return [record.sequence for record in self.records if record.root in roots]


@pytest.mark.parametrize("deleted", [3, *at_release(0)])
@pytest.mark.parametrize("schema", SCHEMAS)
def test_work_for_a_version_does_not_grow_with_the_database(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch, schema: str, deleted: int
) -> None:
    steps = []

    def counting(*arguments: object) -> sqlite3.Connection:
        database = connect(*arguments)
        database.set_progress_handler(lambda: steps.append(1), 20)
        return database

    monkeypatch.setattr(ledger, "connect", counting)

    def work(size: int) -> int:
        games = Games(tmp_path_factory.mktemp("games"), schema)
        ids = random.Random(1).sample(range(-(2**61), 2**61), size + 3)
        games.version(ids[:size])
        steps.clear()
        games.version(ids[size:], ids[: size : size // 3][:deleted])
        count = len(steps)
        assert games.covered() == ([2] if deleted else [1, 2])
        return count

    assert work(4000) < 2 * work(400)  # The b-trees get deeper.


@pytest.mark.parametrize("is_ordered", [True, False])
@pytest.mark.parametrize("schema", SCHEMAS)
def test_every_game_is_in_a_kept_version_or_in_the_newest(
    tmp_path: Path, schema: str, is_ordered: bool
) -> None:
    rng = random.Random(1)
    unused = list(range(FIRST + 200, FIRST, -1))
    if not is_ordered:
        rng.shuffle(unused)
    games = Games(tmp_path, schema)
    versions: list[set[int]] = [set()]
    kept: set[int] = set()
    last_loss = 1
    for sequence in range(1, 31):
        present = sorted(versions[-1])
        choices = [[], [], present[:2], present[-1:], present[3:5]] if 3 < sequence < 27 else [[]]
        deleted = rng.choice(choices)
        added = [unused.pop() for _ in range(rng.randint(1, 3))]
        versions.append({*present, *added} - {*deleted})
        kept |= versions[games.version(added, deleted, rng.choice(["", "", "VACUUM"]))]
        assert kept | versions[-1] == set().union(*versions)
        last_loss = sequence if deleted else last_loss
    assert games.covered() == list(range(last_loss, 31))


@pytest.mark.parametrize("schema", ["integer ids", "text without rowid", "no index"])
def test_ledger_has_exactly_the_games_while_pages_split_move_and_vanish(tmp_path: Path, schema: str) -> None:
    rng = random.Random(2)
    games = Games(tmp_path, schema)
    for _ in range(25):
        low = rng.randrange(10**17, 10**18)
        gone = f"game_id BETWEEN {low} AND {min(low + 10 ** rng.randrange(15, 19), 10**18 - 1)}"
        then = rng.choice(["", "", "", "", "VACUUM", "PRAGMA auto_vacuum = FULL; VACUUM"])
        script = f"DELETE FROM games WHERE {gone}; DELETE FROM game_moves WHERE {gone}; {then}"
        games.version(rng.sample(range(10**17, 10**18), rng.choice([1, 9, 600])), then=script)
        with closing(sqlite3.connect(tmp_path / "games.db")) as database:
            database.execute("ATTACH ? AS ledger", [str(next(tmp_path.glob("*.games")))])
            present = sorted(database.execute("SELECT game_id FROM main.games"))
            assert sorted(database.execute("SELECT id FROM ledger.ids")) == present
            assert sorted(database.execute("SELECT id FROM ledger.games WHERE top = 1")) == present


def test_key_that_overflows_its_page_makes_the_ledger_read_all_ids(tmp_path: Path) -> None:
    games = Games(tmp_path, "text without rowid")
    games.version(["short"])
    assert games.version(["long" * 200]) == 0
    assert games.version(["other"], ["long" * 200]) == 2
