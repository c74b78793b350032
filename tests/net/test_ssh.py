"""Links through a real sshd, and each way in which a login can fail."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import SshHost
from ringgossip.identity import Address, PeerId
from ringgossip.net.routes import Ranking, RouteDown
from ringgossip.net.routes.ssh import SshRoute, command_of
from ringgossip.node.opening import open_runtime_peer
from ringgossip.protocol.core import Dial
from ringgossip.service.host import open_peer
from tests.helpers.peers import CLUSTER
from tests.helpers.sshd import AVAILABLE, Sshd, there
from tests.helpers.waiting import TIMEOUT, until_async

BOB = PeerId(b"b" * 32)
NOWHERE = Address("127.0.0.1", 9)


@pytest.fixture
def sshd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sshd]:
    if not AVAILABLE:
        pytest.skip("needs OpenSSH, and a user with a login shell")
    made = Sshd(tmp_path / "sshd")
    monkeypatch.setenv("PATH", f"{made.bin}:{os.environ['PATH']}")
    try:
        yield made
    finally:
        made.close()


def host_of(sshd: Sshd, **more: object) -> SshHost:
    said = {"node": "bob", "host": "127.0.0.1", "port": sshd.port, "key": sshd.key, "command": there()}
    return SshHost(**said | more)  # type: ignore[arg-type]


def route_of(host: SshHost, nursery: trio.Nursery, linked: tuple[str, ...] = ()) -> SshRoute:
    return SshRoute([host], Path("/no/data"), lambda peer: "bob", linked.__contains__, nursery)


def test_command_runs_the_users_ssh_in_batch_mode() -> None:
    host = SshHost(node="gpu-7", host="ssh5.example", port=31022, user="root", key=Path("/k"))
    command = command_of(host, Path("/data/our own"))
    assert command[0] == "ssh" and "BatchMode=yes" in command
    login = ["-p", "31022", "-l", "root", "-i", "/k", "--", "ssh5.example"]
    assert command[-8:] == [*login[:-1], "ssh5.example", "ringgossip link --data '/data/our own'"][-8:]
    assert command_of(SshHost(node="gpu-7", data=Path("/d")), Path("/x"))[-3:] == [
        "--",
        "gpu-7",
        "ringgossip link --data /d",
    ]


@pytest.mark.trio
async def test_ssh_is_the_last_resort_and_needs_a_configured_login() -> None:
    host = SshHost(node="bob", host="box.example")
    async with trio.open_nursery() as nursery:
        route = route_of(host, nursery)
        assert route.rank(Dial(NOWHERE, BOB)) is None
        assert route.rank(Dial(NOWHERE, BOB, last_resort=True)) == 30
        assert route.rank(Dial(NOWHERE, None)) is None
        assert route.rank(Dial(Address("box.example", 7946), None)) == 30
        assert route_of(host, nursery, ("bob",)).rank(Dial(Address("box.example", 7946), None)) is None
        # Back off after a failed login: repeated failures can get us banned.
        ranks = Ranking([route, route])
        dial = Dial(NOWHERE, BOB, last_resort=True)
        ranks.failed(route, dial, "Permission denied", 0.0)
        assert (ranks.order(dial, 1.0), ranks.resting(dial, 1.0)) == ([], {"ssh": "Permission denied"})
        assert ranks.order(dial, 61.0) and not ranks.resting(dial, 61.0)


@pytest.mark.slow
@pytest.mark.trio
async def test_a_login_that_fails_is_one_line_and_leaves_nothing(sshd: Sshd, tmp_path: Path) -> None:
    dial = Dial(NOWHERE, BOB, last_resort=True)
    other = tmp_path / "other"
    sshd.make_key(other)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        cases = {
            "Permission denied": host_of(sshd, key=other),
            "Connection refused": host_of(sshd, port=closed.getsockname()[1]),
            "not found": host_of(sshd, command="no-such-ringgossip"),
            "^there is no folder": host_of(sshd, data=tmp_path / "nobody"),
        }
        async with trio.open_nursery() as nursery:
            for reason, host in cases.items():
                with pytest.raises(OSError, match=reason) as caught:
                    await route_of(host, nursery).open(dial)
                assert "\n" not in str(caught.value)
            sshd.trust(other)
            with pytest.raises(OSError, match="its host key has changed"):
                await route_of(host_of(sshd), nursery).open(dial)
            sshd.known.write_text("")
            with pytest.raises(OSError, match="Host key verification failed"):
                await route_of(host_of(sshd), nursery).open(dial)
            await until_async(lambda: not nursery.child_tasks)


@pytest.mark.trio
async def test_why_a_login_fails_is_logged_once(monkeypatch: pytest.MonkeyPatch, caplog, tmp_path) -> None:
    (tmp_path / "ssh").write_text("#!/bin/sh\necho Host key verification failed >&2\n")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    async with trio.open_nursery() as nursery:
        route = route_of(SshHost(node="bob"), nursery)
        for _ in range(2):
            with pytest.raises(OSError, match="Host key"):
                await route.open(Dial(NOWHERE, BOB, last_resort=True))
    assert caplog.text.count("cannot reach bob over ssh: Host key verification failed") == 1


@pytest.mark.trio
async def test_missing_ssh_binary_marks_the_route_down(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    async with trio.open_nursery() as nursery:
        with pytest.raises(RouteDown, match="cannot start ssh: No such file"):
            await route_of(SshHost(node="bob"), nursery).open(Dial(NOWHERE, BOB, last_resort=True))


@pytest.mark.slow
@pytest.mark.trio
async def test_peers_transfer_over_ssh_when_no_other_route_works(sshd: Sshd, nodes, tmp_path: Path) -> None:
    def config(name: str, **more: object) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            **more,  # type: ignore[arg-type]
        )

    # Nothing listens at the seed's port, and its host matches the ssh host.
    async with open_peer(config("bob")) as bob:
        login = host_of(sshd, data=tmp_path / "bob")
        seed = Address("127.0.0.1", 9)
        closed = (Address("127.77.0.2", 9),)  # Else bob may dial alice too, and his link may stay.
        async with open_runtime_peer(config("alice", seeds=(seed,), ssh=(login,), advertise=closed)) as alice:
            for number, origin in enumerate((alice, bob)):
                file = tmp_path / f"model-{number}.pth"
                file.write_bytes(os.urandom(3 << 20))
                receipt = await origin.publish("models", file, copies=1, timeout=TIMEOUT)
                assert len(receipt.holders) == 1
            [link] = [link for link in alice.status()["links"] if link["dialled"]]
            assert (link["peer"], link["route"]) == ("bob", "ssh")
            assert link["failed"] == {"direct": "connection refused"}
            # This link prevents a second login. A relayed link does not, because ssh would be the shorter
            # route.
            [ssh] = [route for route in alice._engine.links._ranking._routes if route.name == "ssh"]
            assert ssh._is_linked("bob")
            for each in alice._engine.links.all():
                each.is_relayed = True
            assert not ssh._is_linked("bob")
