"""The collecting process, started as a peer starts it."""

import json
import subprocess
import sys
from pathlib import Path

from ringgossip._base.processes import command
from ringgossip.games.collecting.process import Collecting, _Orders
from ringgossip.games.collecting.target import Source
from tests.helpers.selfplay import Selfplay
from tests.helpers.waiting import TIMEOUT


def test_process_exits_silently_when_its_peer_is_killed(tmp_path):
    pipe = subprocess.PIPE
    arguments = command("ringgossip.games.collecting.process")
    with subprocess.Popen(arguments, stdin=pipe, stdout=pipe, stderr=pipe, cwd="/") as process:
        process.stdout.close()
        settings = {"folder": str(tmp_path), "min_free_bytes": 0, "games_at_once": 100, "tables": []}
        process.stdin.write(json.dumps(settings).encode() + b"\n")
        process.stdin.flush()
        assert process.wait(TIMEOUT) == 0
        assert process.stderr.read() == b""


def test_process_switches_to_a_newer_version(tmp_path, monkeypatch):
    node = Selfplay(tmp_path / "games.db")
    for number in range(6):
        node.play(f"g{number}", number)
    old, new = (Source("node-1", "games.db", version, node.path) for version in (1, 2))
    orders = _Orders(sources={old.key: old})
    settings = {"min_free_bytes": 0, "games_at_once": 2, "tables": []}
    collecting = Collecting(tmp_path / "collected", settings, orders)
    # The newer version arrives during the report that follows the first batch.
    monkeypatch.setattr(collecting, "_report", lambda behind: orders.sources.update({new.key: new}))
    with collecting._mergers[0] as merger:
        collecting._merge_all()
        assert merger.is_due(old)
        collecting._merge_all()
        assert not merger.is_due(new)


def test_report_names_only_databases_that_can_be_opened(tmp_path, monkeypatch):
    node = Selfplay(tmp_path / "games.db")
    for number in range(6):
        node.play(f"g{number}", number)
    source = Source("node-1", "games.db", 1, node.path)
    settings = {"min_free_bytes": 0, "games_at_once": 2, "tables": []}
    collecting = Collecting(tmp_path / "collected", settings, _Orders(sources={source.key: source}))
    found = []

    def note(report):
        found.extend(Path(database["path"]).exists() for database in report.get("databases", ()))

    monkeypatch.setattr("ringgossip.games.collecting.process._send", note)
    monkeypatch.setattr("ringgossip.games.collecting.process._REPORT_SECONDS", 0)
    with collecting._mergers[0]:
        collecting._merge_all()
        collecting._mergers[0].settle()
        collecting._report(behind=0)
    assert found and all(found)


def test_package_is_found_beside_a_folder_with_the_same_name(tmp_path):
    (tmp_path / "ringgossip").mkdir()
    program = (
        "from ringgossip._base.processes import command; c = command('json'); print(c[c.index('-c') + 2])"
    )
    told = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert Path(told.stdout.strip()).is_file(), told.stderr
