"""An embedded peer joins with only a token, from an environment variable or an argument."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import ringgossip
from ringgossip.config import environment
from ringgossip.errors import PeerGone, UsageError
from ringgossip.facade import SyncFacade
from ringgossip.identity.authority import DAY, EARLIER
from ringgossip.identity.tokens import make_token, read_token
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.processes import children_of, read_proc
from tests.helpers.waiting import TIMEOUT, until

pytestmark = pytest.mark.slow


@pytest.fixture
def seed(tmp_path: Path) -> Iterator[PeerProcess]:
    make_cluster(tmp_path, "seed")
    peer = PeerProcess(write_config(tmp_path, "seed")).ready()
    yield peer
    peer.kill()


@pytest.fixture
def token(seed: PeerProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a join token, and set it in this process's environment."""
    text = make_token(tmp_path / "authority", "spot-*", seeds=(str(seed.address),)).text()
    monkeypatch.setattr(environment, "_taken", "")
    monkeypatch.setenv("RINGGOSSIP_JOIN", text)
    monkeypatch.setenv("RINGGOSSIP_DATA", str(tmp_path / "spot"))
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    monkeypatch.chdir(tmp_path)
    return text


def secret_in_processes(token: str, pid: int) -> bool:
    """Return whether the token is in the environment or command line of the peer or its children."""
    return any(
        token.encode() in read_proc(each, file)
        for each in (pid, *children_of(pid))
        for file in ("environ", "cmdline")
    )


def test_one_variable_makes_a_program_a_member(seed: PeerProcess, token: str, tmp_path: Path) -> None:
    (tmp_path / "best.pth").write_bytes(b"weights" * 1000)
    seed.client.publish("models", tmp_path / "best.pth")
    with ringgossip.run_in_thread() as peer:
        name = peer.name
        assert name.startswith("spot-")
        assert peer.wait_for("models", "best.pth", timeout=TIMEOUT).complete
        assert not secret_in_processes(token, peer.status()["pid"])
        # The host program's children do not inherit the token either, and share the same peer.
        code = (
            "import os, ringgossip; assert 'RINGGOSSIP_JOIN' not in os.environ\n"
            "with ringgossip.run_in_thread() as peer: print(peer.name, ringgossip.connect().status()['pid'])"
        )
        worker = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
        assert worker.stdout.split() == [name, str(peer.status()["pid"])], worker.stderr
        assert (peer.config.node, token in repr(peer.config)) == (name, False)
    with ringgossip.run_in_thread() as peer:
        assert peer.name == name, "the same node when it is opened again"


def test_a_token_may_be_an_argument(token: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv("RINGGOSSIP_JOIN")
    (tmp_path / "node.yaml").write_text("role: selfplay\ndata: here\n")
    with ringgossip.run_in_thread("node.yaml", join=token) as peer:
        until(lambda: len(peer.members()) == 2)
        assert (peer.config.role, peer.config.data) == ("selfplay", tmp_path / "here")
        with (
            pytest.raises(UsageError, match="a PeerConfig has its own credentials"),
            ringgossip.run_in_thread(peer.config, join=token),
        ):
            pass


def test_workers_that_start_at_once_are_one_node(token: str) -> None:
    code = (
        "import ringgossip\n"
        "with ringgossip.run_in_thread() as peer: print(peer.name, peer.status()['pid'], flush=True); input()"
    )
    workers = [
        subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for _ in range(4)
    ]
    said = {worker.stdout.readline() for worker in workers if worker.stdout}
    for worker in workers:
        worker.communicate(b"\n", timeout=60)
    assert len(said) == 1 and said != {b""}


def test_the_facade_joins_too(token: str) -> None:
    try:
        health = SyncFacade.get_instance().health_check()
        assert health.healthy, health
        assert any(member["name"].startswith("spot-") for member in ringgossip.connect().members())
        assert "RINGGOSSIP_JOIN" not in os.environ
    finally:
        SyncFacade.reset_instance()


def test_new_token_in_the_file_is_taken_while_the_program_runs(
    seed: PeerProcess, token: str, tmp_path: Path
) -> None:
    file = tmp_path / "token"
    file.write_text(token)
    with ringgossip.run_in_thread(join=f"@{file}") as peer:
        name, first = peer.name, read_token(token).grant
        until(lambda: time.time() >= first.not_before + EARLIER + 1, "the next second")
        new = make_token(tmp_path / "authority", "spot-*", validity=30 * DAY, seeds=(str(seed.address),))
        file.write_text(new.text())
        until(restarted, "the peer to rejoin")
        assert (peer.status()["node"], peer.status()["certificate_ends"]) == (name, new.grant.not_after)


def restarted() -> bool:
    """Return whether the peer runs with the new token, which no call of its program has caused."""
    with contextlib.suppress(PeerGone), ringgossip.connect(os.environ["RINGGOSSIP_DATA"]) as client:
        return client.status()["certificate_ends"] > time.time() + 20 * DAY
    return False
