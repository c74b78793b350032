"""The client, used from threads, forks and other processes, and across peer restarts."""

import contextlib
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import ringgossip
from ringgossip.client import Client
from ringgossip.errors import ArtifactRefused, PeerGone, RinggossipError, TimedOut, UsageError
from ringgossip.events import ArtifactCompleted
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("cluster")
    make_cluster(folder, "alice", "bob", "carol")
    return folder


@pytest.fixture(scope="module")
def pair(folder: Path) -> Iterator[tuple[Client, Client]]:
    """Clients of two connected peers."""
    alice = PeerProcess(write_config(folder, "alice", role="training"))
    try:
        alice.ready()
        bob = PeerProcess(write_config(folder, "bob", seeds=[alice.address]))
        try:
            bob.ready()
            until(lambda: sum(entry["state"] == "alive" for entry in alice.client.members()) == 2)
            yield ringgossip.connect(alice.data), ringgossip.connect(str(bob.data))
        finally:
            bob.kill()
    finally:
        alice.kill()


def model(folder: Path, name: str, size: int = 200_000) -> Path:
    path = folder / name
    path.write_bytes(os.urandom(size))
    return path


@pytest.mark.essential
@pytest.mark.slow
def test_published_file_reaches_a_waiting_client(pair: tuple[Client, Client], tmp_path: Path) -> None:
    alice, bob = pair
    heard: list[tuple[str, int, int]] = []
    path = model(tmp_path, "a.pth", 3_000_000)
    receipt = alice.publish(
        "checkpoint",
        path,
        board_type="hex8",
        num_players=2,
        copies=1,
        timeout=TIMEOUT,
        progress=lambda *said: heard.append(said),
    )
    assert (receipt.copies, receipt.holders, receipt.missing, receipt.fulfilled) == (1, ("bob",), (), True)
    assert receipt.artifact.text == "models/alice/a.pth"
    artifact = bob.wait_for("models", "a.pth", timeout=TIMEOUT)
    assert artifact.path is not None
    assert Path(artifact.path).read_bytes() == path.read_bytes()
    assert artifact.root == receipt.artifact.root
    assert {phase for phase, _, _ in heard} <= {"hash", "copies"}
    assert heard[-1] == ("copies", 1, 1)
    assert [entry.name for entry in bob.artifacts("models", board_type="hex8")] == ["a.pth"]
    assert bob.artifacts("models", board_type="square8") == []
    assert bob.artifacts("npz") == []


def test_query_methods_return_the_cli_json_schemas(pair: tuple[Client, Client]) -> None:
    alice, _ = pair
    members = {entry["name"]: entry for entry in alice.members()}
    assert members["alice"]["role"] == "training"
    assert members["bob"]["state"] == "alive"
    assert members["bob"]["addresses"][0].startswith("127.0.0.1:")
    assert alice.transfers() == []
    status = alice.status()
    assert (status["node"], status["healthy"]) == ("alice", True)
    assert {"verdict", "sync", "counters"} <= set(status)
    health = alice.health_check()
    assert set(health) == {"healthy", "status", "message", "timestamp", "details", "problems"}
    assert health["message"] == alice.status()["verdict"]


def test_errors_keep_their_class_and_fit_one_line(pair: tuple[Client, Client], tmp_path: Path) -> None:
    alice, _ = pair
    for kind, call in (
        (UsageError, lambda: alice.publish("modles", model(tmp_path, "x.pth"))),
        (UsageError, lambda: alice.publish("models", tmp_path / "x.pth", name="../x")),
        (ArtifactRefused, lambda: alice.publish("models", tmp_path / "none.pth")),
        (UsageError, lambda: alice.publish("models", tmp_path / "x.pth", copies="two")),
        (UsageError, lambda: alice.publish("models", "x" * 100_000)),
        (TimedOut, lambda: alice.wait_for("models", "nobody.pth", timeout=0.05)),
    ):
        with pytest.raises(RinggossipError) as caught:
            call()
        assert type(caught.value) is kind
        assert "\n" not in str(caught.value)
    assert alice.status()["healthy"]


def test_listener_receives_events_and_ends_on_timeout(
    pair: tuple[Client, Client], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, bob = pair
    with bob.listen(TIMEOUT) as events:
        alice.publish("models", model(tmp_path, "heard.pth"))
        done = next(event for event in events if isinstance(event, ArtifactCompleted))
    assert done.artifact == "models/alice/heard.pth"
    with alice.listen(1000.0) as events:
        now = 0.0

        def silence(seconds: float) -> None:
            nonlocal now
            now += seconds
            raise TimedOut("nothing came")

        # Virtual time, in which the peer is silent for as long as the listener waits.
        monkeypatch.setattr(
            sys.modules[type(events).__module__], "time", SimpleNamespace(monotonic=lambda: now)
        )
        monkeypatch.setattr(events, "_silence_timeout", 2000.0)
        monkeypatch.setattr(events._connection, "wait", silence)
        list(events)
    assert now == 1000.0


@pytest.mark.slow
def test_threads_share_one_client(pair: tuple[Client, Client]) -> None:
    alice, _ = pair
    with ThreadPoolExecutor(16) as pool:
        names = list(pool.map(lambda _: alice.status()["node"], range(200)))
    assert names == ["alice"] * 200
    assert len(alice._idle) <= 4


def test_a_client_is_pickled_and_survives_a_fork(pair: tuple[Client, Client]) -> None:
    alice, _ = pair
    assert pickle.loads(pickle.dumps(alice)).status()["node"] == "alice"
    alice.status()
    for method in ("fork", "spawn"):
        context = multiprocessing.get_context(method)
        with context.Pool(2) as pool:
            assert {status["node"] for status in pool.map(Client.status, [alice] * 8)} == {"alice"}
    assert alice.status()["node"] == "alice"


def test_forked_child_closes_inherited_connections(pair: tuple[Client, Client]) -> None:
    alice, _ = pair
    alice.status()
    [kept] = alice._idle[-1:]
    descriptor = kept._socket.fileno()
    child = os.fork()
    if child == 0:
        try:
            os.fstat(descriptor)
        except OSError:
            os._exit(0)
        os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_missing_peer_error_says_what_to_do(tmp_path: Path) -> None:
    with pytest.raises(PeerGone, match=r"no folder .*/none.*`data:`"):
        ringgossip.connect(tmp_path / "none")
    with pytest.raises(PeerGone, match=r"no peer runs .*`ringgossip peer --config"):
        ringgossip.connect(tmp_path)


@pytest.mark.linux
def test_client_reports_killed_peer_and_reconnects_after_restart(folder: Path) -> None:
    config = write_config(folder, "carol")
    peer = PeerProcess(config).ready()
    try:
        client = ringgossip.connect(peer.data)
        assert client.status()["node"] == "carol"
        with client.listen(TIMEOUT) as events:
            peer.kill()
            with pytest.raises(PeerGone):
                list(events)
        with pytest.raises(PeerGone, match="no peer runs on"):
            client.status()
        peer = PeerProcess(config).ready()
        assert client.status()["node"] == "carol"
        listens = Path((peer.data / "socket").read_text().strip())
        listens.rename(listens.with_name("removed"))
        with pytest.raises(PeerGone, match=f"process {peer.process.pid} has .*control socket was removed"):
            ringgossip.connect(peer.data).status()
        listens.with_name("removed").rename(listens)
        # A hung peer must not hang the client.
        impatient = ringgossip.connect(peer.data, patience=0.3)
        peer.send(signal.SIGSTOP)
        with pytest.raises(TimedOut, match=r"has not answered for 0\.3 s"):
            impatient.status()
        peer.send(signal.SIGCONT)

        def answer() -> str | None:
            with contextlib.suppress(TimedOut):
                return impatient.status()["node"]

        assert until(answer, "the same client to be answered again") == "carol"
    finally:
        peer.kill()


def test_importing_the_client_is_light() -> None:
    environment = os.environ | {"PYTHONPATH": str(Path(ringgossip.__file__).parent.parent)}
    code = (
        "import sys, ringgossip.client\n"
        "rss = next(int(l.split()[1]) for l in open('/proc/self/status') if l.startswith('VmHWM'))\n"
        "print(rss, *sys.modules)"
    )
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    resident, *modules = done.stdout.split()
    assert not {"trio", "msgpack", "cryptography", "pydantic", "numpy", "dataclasses", "asyncio"} & set(
        modules
    )
    assert int(resident) <= 18 * 1024


LISTENS = """
import os, socket
os.chmod(".", 0o777)
os.setuid(12345)
os.umask(0)
listener = socket.socket(socket.AF_UNIX)
listener.bind("control.sock")
listener.listen()
print("listens", flush=True)
while True:
    with listener.accept()[0] as program:
        if program.recv(1000):
            program.sendall(b'{"result": {"healthy": true}}\\n')
"""
ASKS = """
import os, socket, sys
from ringgossip.client import Client
if sys.argv[2] == "elsewhere":
    del socket.SO_PEERCRED
os.setuid(int(sys.argv[1]))
print(Client(".").status())
"""


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can pretend to be somebody else")
@pytest.mark.parametrize("system", ["linux", "elsewhere"])
def test_client_refuses_socket_owned_by_another_user(system: str) -> None:
    # Not below pytest's folders, which other users cannot enter.
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(
            [sys.executable, "-c", LISTENS],
            cwd=folder,
            stdout=subprocess.PIPE,
        ) as other,
    ):
        try:
            assert other.stdout is not None and other.stdout.readline() == b"listens\n"

            def ask(user: int) -> str:
                command = [sys.executable, "-c", ASKS, str(user), system]
                ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=60)
                return ran.stdout or ran.stderr.splitlines()[-1]

            for user in (0, 4242):
                assert "belongs to user 12345, neither to us" in ask(user)
            assert "healthy" in ask(12345)
            # Root may control a peer that runs as the folder's owner.
            os.chown(folder, 12345, -1)
            assert "healthy" in ask(0)
            assert "belongs to user 12345" in ask(4242)
        finally:
            other.kill()
