"""A peer runs wherever a worker does: passed to other processes, with inherited signals, in any locale."""

import copy
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ringgossip
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

pytestmark = pytest.mark.slow

POOL = """
import multiprocessing, sys, ringgossip

def play(peer):
    return type(peer).__name__, peer.status()["node"]

if __name__ == "__main__":
    with ringgossip.run_peer(sys.argv[1]) as peer, multiprocessing.get_context("spawn").Pool(1) as pool:
        print(*pool.apply(play, (peer,)))
"""


def test_peer_arrives_in_a_worker_as_a_client(node: Path, program: Callable[..., Any]) -> None:
    main = program(POOL, node, script=node.with_name("main.py"))
    assert main.end() == (0, "Client host")


def test_copy_within_the_process_is_still_a_peer(node: Path) -> None:
    with ringgossip.run_peer(node) as peer:
        assert copy.copy(peer).config == peer.config


INHERITED = """
import os, signal, sys
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
"""
EMBEDS = """
import ringgossip
with ringgossip.run_peer(sys.argv[1]) as peer:
    status = open(f"/proc/{peer.status()['pid']}/status").read()
    print(int(status.partition("SigBlk:")[2].split()[0], 16))
    [blocked] = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    print(signal.getsignal(signal.SIGCHLD).name, blocked.name)
"""


@pytest.mark.linux
def test_embedded_peer_resets_signals_only_in_its_own_process(
    node: Path, program: Callable[..., Any]
) -> None:
    assert program(INHERITED + EMBEDS, node).end() == (0, "0\nSIG_IGN SIGTERM")


def test_standalone_peer_starts_and_stops_despite_inherited_signals(tmp_path: Path) -> None:
    make_cluster(tmp_path, "solo")
    launcher = [sys.executable, "-c", f"{INHERITED}os.execv(sys.argv[1], sys.argv[1:])"]
    peer = PeerProcess(write_config(tmp_path, "solo"), within=launcher)
    try:
        peer.ready().process.terminate()
        assert peer.end() == 0
    finally:
        peer.kill()


RUNS_A_COMMAND = """
import threading, ringgossip.cli
sys.argv[1:] = ["--version"]
thread = threading.Thread(target=lambda: print(ringgossip.cli.main()))
thread.start(), thread.join()
print(signal.getsignal(signal.SIGCHLD).name, ringgossip.cli.main())
[blocked] = signal.pthread_sigmask(signal.SIG_BLOCK, [])
print(signal.getsignal(signal.SIGCHLD).name, blocked.name)
"""


def test_other_commands_reset_only_sigchld_and_work_in_a_thread(program: Callable[..., Any]) -> None:
    code, output = program(INHERITED + RUNS_A_COMMAND).end()
    lines = [line for line in output.splitlines() if not line.startswith("ringgossip")]
    assert (code, lines) == (0, ["0", "SIG_IGN 0", "SIG_DFL SIGTERM"])


@pytest.fixture
def latin1(tmp_path: Path) -> dict[str, str]:
    """The variables of a Latin-1 locale."""
    if not shutil.which("localedef") or not Path("/usr/share/i18n/locales/en_US").exists():
        pytest.skip("needs localedef and the sources of the locales")
    subprocess.run(["localedef", "-i", "en_US", "-f", "ISO-8859-1", tmp_path / "latin1"], check=True)
    return {"LOCPATH": str(tmp_path), "LC_ALL": "latin1", "PYTHONUTF8": "0"}


def run(variables: dict[str, str], *words: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "ringgossip", *map(str, words)],
        env=os.environ | variables | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)},
        capture_output=True,
        encoding="latin-1",
        timeout=TIMEOUT,
        check=False,
    )


@pytest.fixture
def trainer(tmp_path: Path) -> Iterator[PeerProcess]:
    """A peer in UTF-8, with a model to publish."""
    make_cluster(tmp_path, "trainer", "player")
    (tmp_path / "模型.bin").write_bytes(b"weights")
    peer = PeerProcess(write_config(tmp_path, "trainer"))
    try:
        yield peer.ready()
    finally:
        peer.kill()


def test_peer_in_latin1_warns_once_there_are_names_beyond_ascii(
    trainer: PeerProcess, tmp_path: Path, latin1: dict[str, str]
) -> None:
    config = write_config(tmp_path, "player", seeds=[trainer.address])
    player = PeerProcess(config, within=["env", *map("=".join, latin1.items())])

    def is_warned(peer: PeerProcess) -> bool:
        return any(found["code"] == "locale_not_utf8" for found in peer.client.status()["problems"])

    def doctors_warnings() -> int:
        checks = json.loads(run(latin1, "doctor", "--config", config, "--json").stdout)["checks"]
        return sum(check["code"] == "locale_not_utf8" and check["ok"] for check in checks)

    try:
        assert not is_warned(player.ready()) and doctors_warnings() == 1
        trainer.client.publish("models", tmp_path / "模型.bin")
        until(lambda: is_warned(player))
        assert not is_warned(trainer) and doctors_warnings() == 1
    finally:
        player.kill()


def test_command_escapes_a_name_for_people_but_not_for_scripts(trainer: PeerProcess, tmp_path: Path) -> None:
    trainer.client.publish("models", tmp_path / "模型.bin")
    output = {"PYTHONIOENCODING": "latin-1"}
    listing = run(output, "artifacts", "--data", trainer.data)
    assert listing.returncode == 0 and r"\u6a21\u578b.bin" in listing.stdout
    path = run(output, "wait", "models", "模型.bin", "--data", trainer.data)
    assert (path.returncode, path.stdout) == (1, "")
    assert path.stderr.startswith("error: ") and "PYTHONUTF8=1" in path.stderr
