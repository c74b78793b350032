"""The WAL tracker misses no changed page, however SQLite writes the database."""

import random
import sqlite3
from pathlib import Path
from typing import IO

import pytest

from ringgossip.live.snapshots.changed_pages import WalTracker
from tests.helpers.release_cases import at_release


class Writer:
    """Writes a database, with occasional rare operations such as VACUUM or a journal mode change."""

    def __init__(self, path: Path, rng: random.Random, page_size: int) -> None:
        self.path, self.rng = path, rng
        self.opened: list[IO[bytes]] = []  # Closing one would drop SQLite's locks.
        self.database = sqlite3.connect(path, isolation_level=None)
        self.database.execute(f"PRAGMA page_size={page_size}")
        self.prepare()
        self.database.execute("CREATE TABLE games(id INTEGER PRIMARY KEY, body BLOB)")
        for _ in range(5):
            self.insert()

    def prepare(self) -> None:
        self.database.execute("PRAGMA journal_mode=WAL")
        self.database.execute(f"PRAGMA wal_autocheckpoint={self.rng.choice((8, 20, 60))}")
        self.database.execute("PRAGMA synchronous=OFF")

    def insert(self) -> None:
        rows = self.rng.randint(1, 12)
        self.database.execute("BEGIN")
        for _ in range(rows):
            self.database.execute(
                "INSERT INTO games(body) VALUES(randomblob(?))", (self.rng.randint(1, 3000),)
            )
        self.database.execute("COMMIT" if self.rng.random() < 0.9 else "ROLLBACK")

    def update(self) -> None:
        self.database.execute(
            "UPDATE games SET body=randomblob(500) WHERE id % 17 = ?", (self.rng.randrange(17),)
        )

    def delete(self) -> None:
        self.database.execute("DELETE FROM games WHERE id % 5 = ?", (self.rng.randrange(5),))

    def rare(self) -> None:
        match self.rng.randrange(6):
            case 0:
                self.database.execute("VACUUM")
            case 1:
                self.database.execute(
                    f"PRAGMA wal_checkpoint({self.rng.choice(('FULL', 'RESTART', 'TRUNCATE'))})"
                )
            case 2:
                # The last limit falls exactly on a frame boundary.
                page_size = self.database.execute("PRAGMA page_size").fetchone()[0]
                limit = self.rng.choice((-1, 0, 10_000, 32 + 9 * (24 + page_size)))
                self.database.execute(f"PRAGMA journal_size_limit={limit}")
            case 3 | 4 as number:
                self.database.close()
                self.database = sqlite3.connect(self.path, isolation_level=None)
                if number == 4:
                    self.database.execute("PRAGMA locking_mode=EXCLUSIVE")
                self.prepare()
            case 5:
                self.database.execute("PRAGMA journal_mode=DELETE")
                self.insert()
                self.prepare()

    def act(self) -> None:
        self.rng.choice([self.insert] * 6 + [self.update, self.delete])()
        if self.rng.random() < 0.06:
            self.rare()

    def index(self) -> int | None:
        try:
            self.opened.append(Path(f"{self.path}-shm").open("rb"))  # noqa: SIM115
        except OSError:
            return None
        return self.opened[-1].fileno()

    def pages(self, page_size: int) -> list[bytes]:
        image = self.database.serialize()
        # Ignore the first page: SQLite updates counters in it at a checkpoint, and a snapshot always rereads
        # it.
        return [
            bytes(page_size),
            *(image[at : at + page_size] for at in range(page_size, len(image), page_size)),
        ]


def follow(path: Path, seed: int) -> int:
    """Run a random writer; return in how many rounds the tracker knew which pages changed."""
    rng = random.Random(seed)
    page_size = rng.choice((512, 1024, 4096))
    writer = Writer(path, rng, page_size)
    tracker = WalTracker(path)
    before: list[bytes] = []
    known = 0
    for _ in range(120):
        for _ in range(rng.choice((0, 1, 1, 2, 5))):
            writer.act()
            if seed % 2 or rng.random() < 0.2:
                tracker.catch_up(writer.index())
        tracker.begin(writer.index())
        now = writer.pages(page_size)
        changed = tracker.changed(writer.index())
        tracker.finish()
        if changed is not None:
            known += 1
            same = min(len(before), len(now))
            assert [at for at in range(same) if before[at] != now[at] and at + 1 not in changed] == [], seed
        before = now
    tracker.close()
    writer.database.close()
    for index in writer.opened:
        index.close()
    return known


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [6, *at_release(16)])
def test_no_changed_page_is_missed_and_many_are_known(tmp_path: Path, seeds: int) -> None:
    known = [follow(tmp_path / f"{seed}.db", seed) for seed in range(seeds)]
    assert sum(known) > seeds * 120 / 4
