"""The README's two commands, with all folders of both machines on a real MooseFS.

The test runs this file as a program, in the namespaces that have the volume.
"""

import json
import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.errors import StoreError
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.storage.index.connection import Index
from tests.helpers import moosefs
from tests.helpers.waiting import until

TOP = Path(__file__).parents[2]
DATABASES = 16


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.skipif(not moosefs.is_available(), reason="needs root, /dev/fuse and MooseFS")
@pytest.mark.parametrize("disk", ["{size_bytes: 100 GB}", "{size_bytes: 100 GB, private: true}"])
def test_readme_commands_on_moosefs(disk):
    variables = os.environ | {"PYTHONPATH": str(TOP)}
    subprocess.run(
        [sys.executable, moosefs.__file__, sys.executable, __file__, disk], env=variables, check=True
    )


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.skipif(not moosefs.is_available(), reason="needs root, /dev/fuse and MooseFS")
@pytest.mark.timeout(1800)  # It runs thirteen slow tests.
def test_tracker_misses_no_page_on_a_private_moosefs():
    tests = [
        "tests/live/snapshots/test_wal_tracker.py",
        "tests/live/snapshots/test_wal_follower.py::test_random_writers_give_only_committed_states",
        "tests/live/snapshots/test_wal_follower.py::test_version_at_rest_is_what_a_fresh_connection_reads",
    ]
    script = '"$0" -m pytest -q -m "" --basetemp "$VOLUME/tests" "$@"'
    command = [sys.executable, moosefs.__file__, "sh", "-c", script, sys.executable, *tests]
    subprocess.run(command, cwd=TOP, check=True)


def check_that_files_are_writable_after_a_quota(folder):
    def write(database):
        database.execute("REPLACE INTO meta VALUES ('test', randomblob(1000000))")

    def fails(action):
        try:
            action()
        except StoreError:
            return True
        return False

    folder.mkdir()
    index, ledger = Index.open(folder / "index.db", b"store"), Ledger(folder / "ledger.db")
    actions = lambda: index.ask(write), lambda: ledger.apply_rules([os.urandom(100_000).hex()], 0.0)
    for quota, is_full in ("1000", True), ("1000000000", False):
        subprocess.run(["mfssetquota", "-L", quota, folder], check=True)
        until(lambda is_full=is_full: list(map(fails, actions)) == [is_full] * 2, f"a quota of {quota}")


class Machine:
    def __init__(self, verb, port):
        self.home = Path(os.environ["VOLUME"], verb)
        self.home.mkdir()
        self._words = re.search(rf"^ringgossip ({verb} .*)", (TOP / "README.md").read_text(), re.M)[1].split()
        self._variables = os.environ | {
            "RINGGOSSIP_DATA": str(self.home / "data"),
            "RINGGOSSIP_LISTEN": f"127.0.0.1:{port}",
            "RINGGOSSIP_DISK": sys.argv[1],
        }

    def _spawn(self, *words, **more):
        command = [sys.executable, "-m", "ringgossip", *words]
        return subprocess.Popen(command, cwd=self.home, env=self._variables, text=True, **more)

    def start(self):
        """The peer ends with the namespaces."""
        self._spawn(*self._words)
        until(lambda: self._spawn("members").wait() == 0)

    def run(self, *words):
        process = self._spawn(*words, stdout=subprocess.PIPE)
        output, _ = process.communicate()
        assert process.returncode == 0, output
        return output


def play(path):
    with closing(sqlite3.connect(path, timeout=60)) as database:
        database.executescript(
            "PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(game_id INTEGER PRIMARY KEY);"
            "INSERT INTO games VALUES (NULL)"
        )


def games_in(folder):
    total = 0
    for path in folder.glob("*/*.db"):
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as database:
            total += database.execute("SELECT count(*) FROM games").fetchone()[0]
    return total


def main():
    check_that_files_are_writable_after_a_quota(Path(os.environ["VOLUME"], "quota"))
    trainer, player = Machine("start", 7946), Machine("join", 7947)
    trainer.start()
    trainer.run("token", "-o", player.home / "join.token")
    player.start()
    saved, loaded = trainer.home / "checkpoints", player.home / "checkpoints"

    for step in 1, 2, 3:
        (saved / f"step-{step}.pth").write_bytes(weights := os.urandom(5_000_000))
        (saved / f"step-{step - 1}.pth").unlink(missing_ok=True)
        for number in 3 * list(
            range(DATABASES)
        ):  # Most of these commits leave the size and times as they were.
            play(player.home / f"games/{number}.db")
        player.run("wait", "models", f"step-{step}.pth", "--delivered", "--timeout", "120")
        assert (loaded / f"step-{step}.pth").read_bytes() == weights
        until(lambda step=step: games_in(trainer.home / "games") == 3 * step * DATABASES, "all games")
    until(lambda: [path.name for path in loaded.glob("step-*")] == ["step-3.pth"], "the deletions")
    assert all(json.loads(machine.run("status", "--json"))["healthy"] for machine in (trainer, player))

    play(player.home / "games/0.db")
    (player.home / "games/0.db").rename(player.home / "0.db")
    player.run("drain")
    until(lambda: games_in(trainer.home / "games") == 9 * DATABASES + 1, "the moved file's last game")


if __name__ == "__main__":
    main()
