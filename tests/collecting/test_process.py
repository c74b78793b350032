"""The collecting process, started as a peer starts it."""

import json
import subprocess
import sys
from pathlib import Path

from selfplay import Selfplay
from waiting import TIMEOUT

from ringgossip.collecting.process import Collecting, _Orders
from ringgossip.collecting.target import Source
from ringgossip.processes import command


def test_it_ends_in_silence_when_its_peer_was_killed(tmp_path):
    pipe = subprocess.PIPE
    arguments = command("ringgossip.collecting.process")
    with subprocess.Popen(arguments, stdin=pipe, stdout=pipe, stderr=pipe, cwd="/") as process:
        process.stdout.close()
        settings = {"folder": str(tmp_path), "min_free_bytes": 0, "games_at_once": 100, "tables": []}
        process.stdin.write(json.dumps(settings).encode() + b"\n")
        process.stdin.flush()
        assert process.wait(TIMEOUT) == 0
        assert process.stderr.read() == b""


def test_it_leaves_a_version_when_it_is_told_of_a_newer_one(tmp_path, monkeypatch):
    node = Selfplay(tmp_path / "games.db")
    for number in range(6):
        node.play(f"g{number}", number)
    old, new = (Source("node-1", "games.db", version, node.path) for version in (1, 2))
    orders = _Orders(sources={old.key: old})
    settings = {"min_free_bytes": 0, "games_at_once": 2, "tables": []}
    collecting = Collecting(tmp_path / "collected", settings, orders)
    # It reports after each batch; by then the newer version has come.
    monkeypatch.setattr(collecting, "_tell", lambda behind: orders.sources.update({new.key: new}))
    with collecting._mergers[0] as merger:
        collecting._merge_all()
        assert merger.is_due(old)
        collecting._merge_all()
        assert not merger.is_due(new)


def test_beside_a_clone_that_is_named_like_the_package_the_package_is_found(tmp_path):
    (tmp_path / "ringgossip").mkdir()
    program = "from ringgossip.processes import command; print(command('json')[4])"
    told = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert Path(told.stdout.strip()).is_file(), told.stderr
