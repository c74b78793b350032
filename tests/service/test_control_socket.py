"""The control socket: access control, requests and replies, and its path."""

import json
import os
import select
import shutil
import socket
import stat
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing

from ringgossip.api.connection import Connection, PeerNotRunning
from ringgossip.config import PeerConfig
from ringgossip.node.peer import Peer
from ringgossip.service.calls import CALLS, HangUp, _reporting
from ringgossip.service.control_socket import (
    MAX_CONNECTIONS,
    _Connection,
    _Talk,
    control_socket,
)
from ringgossip.service.host import open_peer
from ringgossip.service.socket_path import bound_socket
from ringgossip.wire.control import MAX_REQUEST, Lines
from tests.helpers.facts import says
from tests.helpers.waiting import TIMEOUT

Make = Callable[..., PeerConfig]


class Program:
    """A raw connection to the socket, without the client's validation."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._buffer = b""

    async def say(self, call: object, **arguments: Any) -> None:
        await self.stream.send_all(json.dumps({"call": call, "with": arguments}).encode() + b"\n")

    async def hear(self) -> dict[str, Any]:
        """Return the next message; an empty one when the peer hung up."""
        with trio.fail_after(TIMEOUT):
            while b"\n" not in self._buffer:
                data = await self.stream.receive_some()
                if not data:
                    return {}
                self._buffer += data
        line, _, self._buffer = self._buffer.partition(b"\n")
        answer: dict[str, Any] = json.loads(line)
        return answer

    async def ask(self, call: object, **arguments: Any) -> dict[str, Any]:
        await self.say(call, **arguments)
        return await self.hear()


async def program(data: Path) -> Program:
    return Program(await trio.open_unix_socket((data / "socket").read_text().strip()))


@asynccontextmanager
async def opened(config: PeerConfig) -> AsyncIterator[Peer]:
    async with open_peer(config) as peer:
        yield peer


@pytest.mark.trio
async def test_one_connection_serves_many_calls(config: Make) -> None:
    async with opened(config()) as peer:
        requester = await program(peer.config.data)
        for _ in range(3):
            assert (await requester.ask("status"))["result"]["node"] == "alice"
        [part, end] = [await requester.ask("members"), await requester.hear()]
        assert [entry["name"] for entry in part["part"]] == ["alice"]
        assert end == {"result": None}


@pytest.mark.parametrize(
    ("call", "arguments", "text"),
    [
        ("fly", {}, "this peer knows no call 'fly'"),
        (7, {}, "this peer knows no call '7'"),
        (["status"], {}, "this peer knows no call"),
        ("status", {"loud": True}, "'loud' ... not an argument"),
        ("publish", {}, "kind is missing"),
        ("publish", {"kind": "models", "path": "a.pth"}, "a.pth must be an absolute path"),
        ("publish", {"kind": "models", "path": "/a", "copies": True}, "copies ... int ... True"),
        ("drain", {"deadline": 10**400}, "deadline must be of type float"),
        ("publish", {"kind": "models", "path": "/a", "timeout": -1}, "timeout must be from 0 to"),
        ("wait_for", {"kind": "models", "name": "a", "timeout": 1e400}, "timeout must be from 0 to"),
        ("artifacts", {"filters": []}, "filters must be of type dict"),
        ("artifacts", {"filters": {"kind": "npz"}}, "filters must not contain 'kind'"),
        ("sync", {"targets": [7]}, "targets must be names, not [7]"),
        ("retire", {"order": "xyz"}, "order must be hex-encoded"),
        ("reload", {"config": "abcd"}, "config must be a PeerConfig"),
        ("listen", {"opening": 1}, "opening must be of type bool"),
        ("artifacts", {"kind": "modles"}, "did you mean 'models'"),
    ],
)
@pytest.mark.trio
async def test_invalid_call_gets_a_specific_error(
    config: Make, call: object, arguments: dict[str, Any], text: str
) -> None:
    async with opened(config()) as peer:
        requester = await program(peer.config.data)
        assert says((await requester.ask(call, **arguments))["error"]["text"], text)
        assert "result" in await requester.ask("status")


@pytest.mark.parametrize(
    "sent", [b"hello\n", b"[]\n", b"x" * (MAX_REQUEST + 1), b"\xff\n", b"[" * 60_000 + b"\n"]
)
@pytest.mark.trio
async def test_malformed_request_closes_only_its_connection(config: Make, sent: bytes) -> None:
    async with opened(config()) as peer:
        vandal, requester = await program(peer.config.data), await program(peer.config.data)
        await vandal.stream.send_all(sent)
        try:
            assert await vandal.hear() == {}
        except trio.BrokenResourceError:
            pass
        assert "result" in await requester.ask("status")


@pytest.mark.trio
async def test_an_idle_connection_makes_room_for_a_new_one(config: Make) -> None:
    async with opened(config()) as peer:
        programs = [await program(peer.config.data) for _ in range(MAX_CONNECTIONS)]
        for each in programs:
            await each.ask("health_check")
        newcomer = await program(peer.config.data)
        assert "result" in await newcomer.ask("status")
        assert await programs[0].hear() == {}  # it was idle longest
        assert "result" in await programs[1].ask("status")


@pytest.mark.trio
async def test_busy_connections_are_bounded_and_a_hang_up_ends_its_call(config: Make) -> None:
    async with opened(config()) as peer:
        programs = [await program(peer.config.data) for _ in range(MAX_CONNECTIONS)]
        for each in programs:
            await each.say("wait_for", kind="models", name="never.pth", timeout=600)
        await trio.sleep(0.2)
        refused = await program(peer.config.data)
        assert "are busy: try again later" in (await refused.hear())["error"]["text"]
        await programs[0].stream.aclose()
        with trio.fail_after(TIMEOUT):
            while True:
                newcomer = await program(peer.config.data)
                if "result" in await newcomer.ask("status"):
                    break


@pytest.mark.trio
async def test_client_that_floods_during_a_call_is_disconnected(config: Make) -> None:
    async with opened(config()) as peer:
        vandal = await program(peer.config.data)
        await vandal.say("wait_for", kind="models", name="never.pth", timeout=600)
        with pytest.raises(trio.BrokenResourceError), trio.fail_after(TIMEOUT):
            while True:
                await vandal.stream.send_all(b"x" * 65536)


class Thing:
    """A minimal stand-in for an artifact."""

    def as_dict(self) -> dict[str, int]:
        return {"size": 1}


class Odd:
    """A fake peer with a bug in `status`, and more artifacts than fit in one message."""

    def __init__(self) -> None:
        self.faults: list[str] = []

    def note_fault(self, what: str, error: Exception) -> None:
        self.faults.append(what)

    def status(self) -> dict[str, object]:
        raise ZeroDivisionError("a bug")

    def artifacts(self, kind: str | None, **filters: object) -> list[Thing]:
        return [Thing()] * 450


@asynccontextmanager
async def odd_program(data: Path) -> AsyncIterator[Program]:
    async with trio.open_nursery() as nursery, control_socket(cast("Peer", Odd()), data, nursery):
        yield await program(data)
        nursery.cancel_scope.cancel()


@pytest.mark.trio
async def test_a_long_list_comes_in_parts(tmp_path: Path) -> None:
    async with odd_program(tmp_path) as requester:
        await requester.say("artifacts")
        parts = [await requester.hear() for _ in range(4)]
        assert [len(message.get("part", ())) for message in parts] == [200, 200, 50, 0]
        assert parts[-1] == {"result": None}


@pytest.mark.trio
async def test_client_that_does_not_read_cannot_block_shutdown(tmp_path: Path) -> None:
    with trio.fail_after(TIMEOUT):
        async with odd_program(tmp_path) as requester:
            await requester.stream.send_all(b'{"call": "artifacts"}\n' * 500)
            await trio.testing.wait_all_tasks_blocked(0.05)


@pytest.mark.trio
async def test_exception_in_a_call_is_reported_and_contained(tmp_path: Path) -> None:
    async with odd_program(tmp_path) as requester:
        error = (await requester.ask("status"))["error"]
        assert error["kind"] == "OperationFailed"
        assert says(error["text"], "bug in status ... ZeroDivisionError: a bug")
        assert "part" in await requester.ask("artifacts")


@pytest.mark.trio
async def test_listen_acknowledges_and_then_streams_events(config: Make) -> None:
    async with opened(config()) as peer:
        requester = await program(peer.config.data)
        assert await requester.ask("listen") == {"progress": {}}
        stranger = await trio.open_tcp_stream(peer.address.host, peer.address.port)
        await stranger.send_all(b"GET / HTTP/1.1\r\n\r\n")
        [event] = (await requester.hear())["part"]
        assert (event["event"], event["reason"]) == ("StrangerRefused", "it spoke plain HTTP, not TLS")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can pretend to be somebody else")
@pytest.mark.linux
@pytest.mark.trio
async def test_other_user_is_refused_despite_an_open_file_mode(config: Make) -> None:
    async with opened(config()) as peer:
        path = Path((peer.config.data / "socket").read_text().strip())
        path.chmod(0o777)
        path.parent.chmod(0o711)
        stranger = socket.socket(socket.AF_UNIX)
        folder = os.open(path.parent, os.O_RDONLY)
        child = os.fork()
        if child == 0:
            code = 1
            try:
                os.fchdir(folder)
                os.setuid(65534)
                stranger.connect(path.name)
                stranger.sendall(b'{"call": "status"}\n')
                code = 0 if stranger.recv(100) == b"" else 2
            except ConnectionError:
                code = 0
            except BaseException:
                code = 3
            finally:
                os._exit(code)
        status = await trio.to_thread.run_sync(os.waitpid, child, 0)
        assert os.waitstatus_to_exitcode(status[1]) == 0
        stranger.close()
        os.close(folder)


@pytest.mark.trio
async def test_every_call_has_a_method_of_the_client_or_of_the_facade() -> None:
    from ringgossip.client import Client
    from ringgossip.facade.local_peer import LocalPeer

    assert set(CALLS) - set(dir(Client)) == {"hurry_downloads"}
    assert hasattr(LocalPeer, "hurry_downloads")


@pytest.mark.trio
async def test_disconnect_during_progress_logs_no_error(caplog) -> None:
    ours, theirs = trio.testing.memory_stream_pair()
    talk = _Talk(_Connection(cast(trio.SocketStream, ours), trio.CancelScope(), Lines(MAX_REQUEST)))

    async def publish(peer: Peer, given: Any, talk: Any) -> None:
        async with _reporting(talk, quiet=False) as note:
            await theirs.aclose()
            note("hash", 1, 2)
            await trio.sleep_forever()

    # Disable the disconnect watcher, so that the progress reporter hits the closed socket first.
    talk._watch = lambda scope: trio.sleep_forever()  # type: ignore[method-assign]
    with pytest.raises(HangUp), trio.fail_after(TIMEOUT):
        await talk.during("publish", publish, cast(Peer, None), {})
    assert not caplog.records


# --- the socket's path ----------------------------------------------------------------------------


def named(data: Path) -> Path:
    return Path((data / "socket").read_text().strip())


def test_the_socket_is_named_reachable_and_private(tmp_path: Path) -> None:
    with bound_socket(tmp_path), socket.socket(socket.AF_UNIX) as program:
        program.connect(str(named(tmp_path)))
        assert stat.S_IMODE(named(tmp_path).stat().st_mode) == 0o600
    assert not (tmp_path / "socket").exists()


def test_a_path_that_is_too_long_for_the_kernel_gets_a_private_folder_elsewhere(tmp_path: Path) -> None:
    data = tmp_path / ("x" * 100) / ("y" * 100)
    data.mkdir(parents=True)
    with bound_socket(data), socket.socket(socket.AF_UNIX) as program:
        path = named(data)
        assert data not in path.parents
        assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
        program.connect(str(path))
    assert not path.parent.exists()


def leave_behind(data: Path) -> Path:
    """Bind the socket in a child that exits without cleanup; return the stale path."""
    child = os.fork()
    if child == 0:
        try:
            context = bound_socket(data)
            context.__enter__()
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    return named(data)


@pytest.mark.parametrize("depth", [0, 2])
def test_stale_socket_is_replaced(tmp_path: Path, depth: int) -> None:
    data = tmp_path.joinpath(*["z" * 100] * depth)
    data.mkdir(parents=True, exist_ok=True)
    left = leave_behind(data)
    assert left.exists()
    with bound_socket(data), socket.socket(socket.AF_UNIX) as program:
        program.connect(str(named(data)))
    assert not left.exists()


def test_pointer_file_naming_a_regular_file_deletes_nothing(tmp_path: Path) -> None:
    precious = tmp_path / "control.sock"
    data = tmp_path / "data"
    data.mkdir()
    precious.write_text("mine")
    (data / "socket").write_text(str(precious))
    with bound_socket(data):
        pass
    assert precious.read_text() == "mine"


@pytest.mark.parametrize("is_taken", [True, False], ids=["another peer's folder", "no folder"])
def test_client_reaches_the_peer_of_a_folder_that_has_another_path_for_it(is_taken: bool) -> None:
    with tempfile.TemporaryDirectory() as top, ExitStack() as stack:
        inside, outside = Path(top, "inside"), Path(top, "outside")

        def start() -> socket.socket:
            inside.mkdir()
            (inside / "lock").touch()
            return stack.enter_context(bound_socket(inside))

        listener = start()
        inside.rename(outside)
        if is_taken:
            start()
        with closing(Connection(str(outside))):
            assert select.select([listener], [], [], 0)[0]


def test_client_of_a_copied_folder_does_not_reach_the_original() -> None:
    with tempfile.TemporaryDirectory() as original, tempfile.TemporaryDirectory() as copy:
        Path(original, "lock").touch()
        with bound_socket(Path(original)):
            shutil.copy(Path(original, "socket"), copy)
            with pytest.raises(PeerNotRunning, match="no peer runs"):
                Connection(copy)
