"""A real peer serves its control socket and status pages while it runs, and closes them afterwards."""

import base64
import hashlib
import json
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import ringgossip
from ringgossip.cli.demo.data import write_npz
from ringgossip.config import PeerConfig
from ringgossip.config.settings import Bandwidth
from ringgossip.errors import OperationFailed, PeerGone, StoreError
from ringgossip.identity import Address
from ringgossip.net.ports import open_ports
from ringgossip.service.pages import policy
from tests.helpers.cluster import free_port
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = [pytest.mark.slow, pytest.mark.trio]

Make = Callable[..., PeerConfig]

in_process = partial(ringgossip.open_peer, embedded=False)  # It saves the start of an interpreter.


def free_address() -> Address:
    return Address("127.0.0.1", free_port("127.0.0.1"))


async def fetch(
    address: Address, path: str, host: str = "localhost", method: str = "GET"
) -> tuple[int, bytes]:
    with trio.fail_after(TIMEOUT):
        async with await trio.open_tcp_stream(address.host, address.port) as stream:
            await stream.send_all(
                f"{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode()
            )
            answer = b"".join([part async for part in stream])
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]), body


async def test_the_status_address_shows_health_status_and_metrics(config: Make) -> None:
    address = free_address()
    async with ringgossip.open_peer(config(status=address)) as peer:
        code, body = await fetch(address, "/health")
        health = json.loads(body)
        assert (code, health["status"]) == (200, "healthy")
        assert health["message"] == peer.health_check().message == peer.status()["verdict"]
        code, body = await fetch(address, "/status")
        whole = json.loads(body)
        assert code == 200
        assert {"artifacts", "missing", "transfers"} <= set(whole["sync"])
        assert whole["process"]["resident_bytes"] > 0
        code, body = await fetch(address, "/metrics")
        assert code == 200
        assert b"ringgossip_members_alive 1.0" in body
        assert b"ringgossip_chunk_bytes_received_total 0.0" in body
        await peer.close()
        assert (await fetch(address, "/health"))[0] == 503
        code, body = await fetch(address, "/cluster")
        assert code == 200 and json.loads(body)["mood"] == "trouble"


async def test_every_page_answers_and_has_its_row_in_the_manual(config: Make) -> None:
    address = free_address()
    async with in_process(config(status=address)):
        code, body = await fetch(address, "/none")
        assert code == 404
        pages = [word for word in body.decode().split() if word.startswith("/")]
        # Use HEAD, because the live feed streams.
        codes = [(await fetch(address, page, method="HEAD"))[0] for page in pages]
        assert codes == [200] * len(pages)
    manual = (
        Path(ringgossip.__file__).parent / "docs" / "guides/monitor-and-run-as-a-service.md"
    ).read_text()
    assert re.findall(r"^\| `(/[\w/]*)` \|", manual, re.MULTILINE) == pages


async def test_page_allows_only_its_own_script_and_known_hosts(config: Make) -> None:
    address = free_address()
    async with in_process(config(status=address)):
        for page in ("/", "/cluster", "/cluster/live", "/cluster/artifacts"):
            assert (await fetch(address, page, "evil.example"))[0] == 421, page
        code, body = await fetch(address, "/")
    text = body.decode()
    headers = dict(policy(text))
    [script] = re.findall("<script>(.*?)</script>", text, re.DOTALL)
    own = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    assert code == 200 and f"script-src 'sha256-{own}';" in headers["content-security-policy"]
    # The page never interprets data as HTML, and loads nothing external.
    assert not re.search(
        r"innerHTML|outerHTML|insertAdjacent|document\.write|eval\(|https?://(?!www\.w3\.org)", text
    )


async def test_public_status_address_warns_and_accepts_node_names(config: Make) -> None:
    port = free_address().port
    here = Address("127.0.0.1", port)
    settings = config(status=Address("0.0.0.0", port), status_names=("peer.example",))
    async with in_process(settings) as peer:
        assert [one["code"] for one in peer.status()["problems"]] == ["status_port_open"]
        for host, code in (
            ("alice", 200),
            ("10.0.0.7:8790", 200),
            ("peer.example", 200),
            ("other.example", 421),
        ):
            assert (await fetch(here, "/status", host))[0] == code, host
            for page in ("/health", "/metrics"):
                assert (await fetch(here, page, host))[0] == 200, (page, host)
    async with in_process(config(status=here)) as peer:
        assert peer.status()["warnings"] == []


async def test_status_reports_how_long_artifacts_are_missing(config: Make, tmp_path: Path) -> None:
    slow = Bandwidth(send_bytes_per_second=500_000)
    path = tmp_path / "large.npz"
    async with (
        in_process(config(bandwidth=slow)) as alice,
        in_process(config("bob", seeds=(alice.address,))) as bob,
    ):
        write_npz(path, 1000)
        await alice.publish("npz", path)
        with trio.fail_after(TIMEOUT):
            while (status := bob.status()["sync"])["missing_seconds"] < 0.5:
                await trio.sleep(0.1)
        assert status["missing"] == 1
        await bob.wait_for("npz", "large.npz")
        await until_async(lambda: not bob.status()["sync"]["missing_seconds"])


async def test_a_peer_whose_only_seed_is_itself_waits_for_none(config: Make) -> None:
    address = free_address()
    settings = replace(config(), listen=address, seeds=(Address("localhost", address.port),))
    async with in_process(settings) as peer:
        await until_async(lambda: "no seeds" in peer.health_check().message)


async def test_an_embedded_peer_is_seen_from_the_command_line_too(config: Make) -> None:
    settings = config()
    async with ringgossip.open_peer(settings):
        client = await trio.to_thread.run_sync(ringgossip.connect, settings.data)
        assert (await trio.to_thread.run_sync(client.status))["node"] == "alice"
    with pytest.raises(PeerGone, match="no peer runs on"):
        client.status()
    assert not (settings.data / "socket").exists()


async def test_a_node_yaml_is_enough(config: Make, tmp_path: Path) -> None:
    settings = config()
    path = tmp_path / "node.yaml"
    path.write_text(
        f"cluster: {settings.cluster}\nnode: alice\ndata: {settings.data}\n"
        f"credentials: {settings.credentials}\nlisten: 127.0.0.1:0\n"
    )
    async with ringgossip.open_peer(str(path)) as peer:
        assert peer.name == "alice"


async def test_exceptions_in_the_block_propagate_unchanged(config: Make) -> None:
    with pytest.raises(KeyError, match="mine"):
        async with ringgossip.open_peer(config()):
            raise KeyError("mine")
    with pytest.raises(ExceptionGroup) as caught:
        async with ringgossip.open_peer(config()), trio.open_nursery():
            raise KeyError("mine")
    assert isinstance(caught.value.exceptions[0], KeyError)


async def test_second_peer_on_one_folder_is_refused(config: Make) -> None:
    settings = config()
    async with ringgossip.open_peer(settings) as peer:
        with pytest.raises(StoreError):
            async with ringgossip.open_peer(settings):
                pass
        # The failed second peer must not remove the control socket.
        client = await trio.to_thread.run_sync(ringgossip.connect, settings.data)
        assert (await trio.to_thread.run_sync(client.status))["pid"] == peer.status()["pid"]


async def test_a_status_port_in_use_is_one_line_and_the_peer_is_gone(config: Make) -> None:
    settings: dict[str, Any] = {"status": free_address()}
    ports = open_ports(settings["status"])
    try:
        with pytest.raises(OperationFailed, match="status: cannot listen on"):
            async with ringgossip.open_peer(config(**settings)):
                pass
    finally:
        ports.close()
    async with ringgossip.open_peer(config()):
        pass
