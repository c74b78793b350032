"""`ringgossip demo` passes, its checks can fail, and it leaves no processes behind."""

import json
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

import pytest

import ringgossip
from ringgossip.cli.demo import cluster as demo_cluster
from ringgossip.cli.demo.data import add_games, count_committed, create_games_db, write_checkpoint, write_npz
from ringgossip.cli.demo.story import Check, all_games_once, same_bytes, same_records, whole_databases
from ringgossip.client import Artifact
from ringgossip.content.kinds import inspect_source
from ringgossip.errors import OperationFailed
from tests.helpers.facts import Saying
from tests.helpers.processes import processes_of
from tests.helpers.waiting import TIMEOUT, until

GAMES = "games/node-1/g.db"


def artifact(path: Path | None, name: str = "g.db", sequence: int = 1) -> Artifact:
    text = None if path is None else str(path)
    return Artifact("games", "node-1", name, sequence, 1, "00", {}, text, path is not None, ())


def views(*paths: Path | None) -> dict[str, Mapping[str, Artifact]]:
    """Return the catalogs of nodes that hold one artifact at these paths."""
    return {f"node-{number}": {GAMES: artifact(path)} for number, path in enumerate(paths, 1)}


def database(path: Path, games: int) -> tuple[int, int]:
    """Write a database in the form of a replica: one file, no WAL."""
    connection = create_games_db(path, "delete")
    add_games(connection, games, random.Random(1))
    count = count_committed(connection)
    connection.close()
    return count


def test_differing_records_are_detected(tmp_path: Path) -> None:
    same = views(tmp_path, tmp_path, tmp_path)
    assert same_records(same).passed
    older = {**same, "node-2": {GAMES: artifact(tmp_path, sequence=2)}}
    assert same_records(older) == Check("same records everywhere", False, "node-2 differ from the first")
    assert not same_records({**same, "node-3": {}}).passed
    assert not same_records({"node-1": {}, "node-2": {}}).passed


def test_differing_or_missing_files_are_detected(tmp_path: Path) -> None:
    one, two, odd = (tmp_path / name for name in ("one", "two", "odd"))
    for path, content in ((one, b"same"), (two, b"same"), (odd, b"sane")):
        path.write_bytes(content)
    [good] = same_bytes(views(one, two), {})
    assert good.passed
    for nodes, sources in (
        (views(one, odd), {}),
        (views(one, None), {}),
        (views(one, tmp_path / "nowhere"), {}),
        (views(one, two), {GAMES: odd}),
        (views(None, None), {}),
    ):
        [bad] = same_bytes(nodes, sources)
        assert not bad.passed
        assert bad.detail


def test_uncommitted_count_and_damaged_replica_are_detected(tmp_path: Path) -> None:
    path = tmp_path / "g.db"
    count = database(path, 200)
    nodes = views(path)
    assert whole_databases(nodes, GAMES, lambda: [(0, 0), count]).passed
    assert not whole_databases(nodes, GAMES, lambda: [(0, 0)]).passed
    assert not whole_databases(views(path, None), GAMES, lambda: [count]).passed
    content = bytearray(path.read_bytes())
    content[4096 * 20 : 4096 * 21] = bytes(4096)
    path.write_bytes(content)
    assert not whole_databases(nodes, GAMES, lambda: [count]).passed


def test_missing_or_incomplete_collected_game_is_detected(tmp_path: Path) -> None:
    replica, collected = tmp_path / "g.db", tmp_path / "hex8_2p.db"
    database(replica, 5)
    database(collected, 5)
    nodes = views(replica)
    assert all_games_once(collected, nodes, "node-1", {}).detail == Saying(
        "5 games ... 1 nodes ... none twice"
    )
    assert not all_games_once(collected, nodes, "node-1", {"node-2": ["another"]}).passed
    assert not all_games_once(tmp_path / "none.db", nodes, "node-1", {}).passed
    for broken in (
        "DELETE FROM game_moves WHERE game_id = (SELECT min(game_id) FROM games)",
        "DELETE FROM games",
    ):
        with closing(sqlite3.connect(collected)) as connection, connection:
            connection.execute(broken)
        assert not all_games_once(collected, nodes, "node-1", {}).passed


def test_demo_files_are_valid_for_their_kinds(tmp_path: Path) -> None:
    write_checkpoint(tmp_path / "m.pth", 9_000_000)
    write_npz(tmp_path / "a.npz", 100)
    assert 9_000_000 <= (tmp_path / "m.pth").stat().st_size < 9_100_000
    for kind, name in (("models", "m.pth"), ("npz", "a.npz")):
        assert inspect_source(kind, tmp_path / name).warnings == ()
    numpy = pytest.importorskip("numpy")
    with numpy.load(tmp_path / "a.npz") as arrays:
        assert arrays["policy"].shape == (100, 96)
        assert set(arrays.files) == {"features", "policy", "values"}


# --- end to end -----------------------------------------------------------------------------------


def demo(*options: str, folder: Path) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "ringgossip", "demo", "--keep", str(folder), *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)},
    )


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """The demo's folder. Peers that a failed test leaves behind are killed."""
    yield tmp_path / "demo"
    for process in processes_of(tmp_path / "demo"):
        os.kill(process, signal.SIGKILL)


@pytest.mark.release
def test_the_demo_passes_and_leaves_nothing_running(folder: Path) -> None:
    process = demo("--json", "--seconds", "5", folder=folder)
    out, err = process.communicate(timeout=180)
    assert process.returncode == 0, out + err
    shown = json.loads(out)
    assert shown["passed"] is True
    assert (shown["peers"], shown["artifacts"]) == (5, 3)
    assert shown["bytes_moved"] > 2 * 4 * 40_000_000 * 0.9
    assert len(shown["checks"]) >= 12
    assert all(check["passed"] and check["detail"] for check in shown["checks"])
    assert "killed with SIGKILL when it had" in err
    assert processes_of(folder) == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.slow
def test_an_interrupted_demo_leaves_nothing_running(folder: Path, number: signal.Signals) -> None:
    process = demo(folder=folder)
    try:
        until(lambda: len(processes_of(folder)) >= 4)
        time.sleep(0.5)
        process.send_signal(number)
        _, err = process.communicate(timeout=TIMEOUT)
    finally:
        process.kill()
    assert process.returncode == 130
    assert "Traceback" not in err
    assert err.splitlines()[-1] == "error: stopped"
    until(lambda: processes_of(folder) == [])


@pytest.mark.slow
def test_a_killed_demo_leaves_no_process_and_no_folder(request: pytest.FixtureRequest) -> None:
    folder = Path(tempfile.mkdtemp())  # As TMPDIR, `tmp_path` is too long for a socket.
    request.addfinalizer(lambda: shutil.rmtree(folder))
    command = [sys.executable, "-m", "ringgossip", "demo", "--peers", "3"]
    environment = os.environ | {
        "TMPDIR": str(folder),
        "PYTHONPATH": str(Path(ringgossip.__file__).parents[1]),
    }
    with subprocess.Popen(command, env=environment) as process:
        try:
            until(lambda: any(folder.rglob("data.log")) or process.poll() is not None, "the writer")
            assert process.returncode is None
            assert len(processes_of(folder)) >= 4
        finally:
            process.kill()
    until(lambda: processes_of(folder) == [])
    until(lambda: not any(folder.glob("ringgossip-demo-*")), "the removal of its folder")


def test_startup_timeout_says_how_to_keep_the_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(demo_cluster, "_READY_SECONDS", 0.05)
    node = demo_cluster.Node("node-1", tmp_path)
    (tmp_path / "events-0.jsonl").touch()
    node.process = subprocess.Popen(["sleep", "60"])
    try:
        with pytest.raises(OperationFailed, match="see its log with --keep DIR"):
            node.wait_ready()
    finally:
        node.kill()


@pytest.mark.slow
def test_demo_prints_progress_and_stay_keeps_the_page_open(folder: Path) -> None:
    process = demo("--stay", "--seconds", "1", "--peers", "3", folder=folder)
    try:
        assert process.stderr is not None and process.stdout is not None
        assert "starting 3 peers on this machine" in process.stderr.readline()
        assert "node-1 listens at 127.0.0.1:" in process.stderr.readline()
        # Drain stderr, so that the demo does not block on a full pipe.
        threading.Thread(target=process.stderr.read, daemon=True).start()
        outcome = next(line for line in process.stdout if "FAILED" in line or "checks passed" in line)
        assert outcome == "All checks passed.\n"
        verdict = next(line for line in process.stdout if "Ctrl-C ends it" in line)
        page = verdict.split(" and ")[1].split()[0]
        with urllib.request.urlopen(page, timeout=TIMEOUT) as shown:
            assert b"<html" in shown.read()
        assert len(processes_of(folder)) >= 4
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 0
    finally:
        process.kill()
    until(lambda: processes_of(folder) == [])


def test_a_folder_that_is_in_use_is_not_touched(tmp_path: Path) -> None:
    (tmp_path / "mine").write_text("x")
    process = demo(folder=tmp_path)
    _, err = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 2
    assert err == Saying(f"error: {tmp_path} ... exists ... --keep")
    assert (tmp_path / "mine").read_text() == "x"
