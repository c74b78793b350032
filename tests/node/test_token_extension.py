"""Real peers accept a token's nodes after its original end, once the authority has extended it."""

import http.client
import io
import socket
import ssl
import time
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.errors import CredentialsError, UsageError
from ringgossip.identity import Address
from ringgossip.identity.authority import DAY, create_cluster, enroll, extend_token, retire
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.tokens import Token, join, make_token
from ringgossip.net.sockets import connect
from ringgossip.net.tls import Handshaker, Refused, Verified
from ringgossip.node import token_start
from ringgossip.node.opening import open_runtime_peer
from ringgossip.runtime import wall_clock
from ringgossip.service.host import open_peer
from tests.helpers.facts import says
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.trio


@pytest.fixture
def authority(nodes) -> Path:
    return nodes.alice.parent.parent


@pytest.fixture
def token(authority, monkeypatch) -> Token:
    monkeypatch.setattr(wall_clock, "_CALENDAR_INTERVAL", 0.1)
    monkeypatch.setattr(token_start, "_MIN_WAIT", 0.0)
    return make_token(authority, "spot-*", validity=600.0, seeds=("127.0.0.1:9",))


@pytest.fixture
def machine(config, token, tmp_path):
    """Return a function that joins a new machine with the token, and returns its configuration."""

    def make(label: str, *seeds: Address) -> PeerConfig:
        name = join(token, tmp_path / label, extendable=True).name
        return config(
            "carol", *seeds, node=name, credentials=tmp_path / label, data=tmp_path / f"{label}-data"
        )

    return make


def sees(peer, other) -> bool:
    alive = any(one.name == other.name and one.state == "alive" for one in peer.members())
    return alive and any(link["peer"] == other.name for link in peer.status()["links"])


def https_client(peer, credentials: Path) -> http.client.HTTPSConnection:
    context = ssl.create_default_context(cafile=peer.config.data / "https/certificate.pem")
    context.load_cert_chain(credentials / "node.crt", credentials / "node.key")
    return http.client.HTTPSConnection(
        "localhost", peer.contents.port.address.port, context=context, timeout=60
    )


def get(client: http.client.HTTPSConnection) -> int:
    client.request("GET", "/")
    with client.getresponse() as response:
        response.read()
        return response.status


@pytest.mark.slow
async def test_token_is_reported_ends_and_comes_back_when_extended(
    config, authority, token, machine, set_date_ahead, tmp_path
) -> None:
    name = token.grant.token
    async with open_peer(config("alice", chunks=Address("127.0.0.1", 0))) as alice:
        assert alice.health_check().status == "healthy"  # No node uses the token yet.
        first = machine("first", alice.address)
        async with open_peer(first) as spot:
            await until_async(lambda: sees(alice, spot))
            [ending] = alice.health_check().problems
            assert (ending["code"], ending["about"]) == ("token_ends", name)
            top = await alice.cluster()
            assert top["mood"] == "trouble"
            assert [one["code"] for one in top["problems"]] == ["token_ends"]
            assert [one["node"] for one in top["trouble"]] == [name]

            set_date_ahead(700.0)
            await until_async(lambda: not sees(alice, spot) and not alice.status()["links"])
            assert alice.health_check().message.startswith(f"{name} ended at ")
            assert await trio.to_thread.run_sync(get, https_client(alice, first.credentials)) == 403
            late = machine("late", alice.address)
            with pytest.raises(CredentialsError, match=f"{name} expired on .* `ringgossip extend`"):
                async with open_peer(late):
                    pass

            answer = alice.extend(extend_token(authority, name, 30 * DAY).packed)
            assert (answer.token, answer.too_old) == (name, [])
            await until_async(lambda: sees(alice, spot) and sees(spot, alice))
            await until_async(lambda: spot.status()["certificate_ends"] == answer.not_after)
            assert alice.health_check().status == spot.health_check().status == "healthy"
            assert alice.extend(extend_token(authority, name, DAY).packed).not_after == answer.not_after

        # A new machine joins with the old token, and its records count.
        async with open_peer(late) as spot:
            await until_async(lambda: sees(alice, spot))
            (tmp_path / "a.npz").write_bytes(npz())
            assert (await spot.publish("npz", tmp_path / "a.npz", copies=1, timeout=60)).copies == 1

        # A revocation wins, and closes an open HTTPS connection.
        client = https_client(alice, first.credentials)
        assert await trio.to_thread.run_sync(get, client) == 200
        alice.retire(retire(authority, name)[0])
        assert await trio.to_thread.run_sync(client.sock.recv, 1) == b""
        client.close()
        with pytest.raises(UsageError, match="was revoked"):
            alice.extend(extend_token(authority, name, 60 * DAY).packed)
        with pytest.raises(CredentialsError, match="was revoked"):
            async with open_peer(machine("last", alice.address)):
                pass

    # The first machine restarts from its stored order, and passes it to a member that was offline.
    async with open_peer(config("bob")) as bob, open_peer(replace(first, seeds=(bob.address,))) as spot:
        await until_async(lambda: sees(bob, spot))


def npz() -> bytes:
    buffer = io.BytesIO()
    np.savez(buffer, x=np.arange(10))
    return buffer.getvalue()


async def test_order_of_another_authority_is_refused(config, tmp_path) -> None:
    create_cluster(tmp_path / "other", "ringrift")
    foreign = make_token(tmp_path / "other", seeds=("127.0.0.1:9",))
    async with open_runtime_peer(config("alice")) as alice:
        with pytest.raises(UsageError, match="not signed by the cluster's authority"):
            alice.extend(extend_token(tmp_path / "other", foreign.grant.token, DAY).packed)


@pytest.mark.parametrize("dates", [{"validity": -60.0}, {"not_before": time.time() + 10 * DAY}])
@pytest.mark.parametrize("side", ["client", "server"])
async def test_out_of_date_certificate_is_refused_and_told_so(
    nodes, authority, tmp_path, dates, side
) -> None:
    folder = enroll(authority, "veteran", tmp_path / "veteran", **dates)
    stale = Credentials.load(folder, lambda: dates.get("not_before", time.time() - DAY) + 1)
    results = await handshake(*(stale, Credentials.load(nodes.alice))[:: 1 if side == "client" else -1])
    its, ours = results[:: 1 if side == "client" else -1]
    assert isinstance(ours, Refused) and ours.reason.startswith("its certificate ")
    assert isinstance(its, Refused) and says(its.reason, "our certificate has expired")


async def test_order_for_another_token_does_not_admit(
    nodes, authority, token, machine, set_date_ahead
) -> None:
    folder = machine("first").credentials
    other = make_token(authority, seeds=("127.0.0.1:9",))
    set_date_ahead(700.0)
    spot, alice = Credentials.load(folder, extendable=True), Credentials.load(nodes.alice)
    for named, expected in ((other, Refused), (token, Verified)):
        order = extend_token(authority, named.grant.token, DAY)
        assert type((await handshake(spot, alice, order))[1]) is expected


async def handshake(client: Credentials, server: Credentials, order=None) -> list[Verified | Refused]:
    """Return the client's and the server's result. The client presents `order`."""
    results: dict[bool, Verified | Refused] = {}

    async def run(handshaker: Handshaker, sock, serves: bool) -> None:
        results[serves] = await handshaker.run_handshake(sock, address, serves)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = Address(*listener.getsockname())
        dialled = await connect(address)
        accepted, _ = listener.accept()
        accepted.setblocking(False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, Handshaker(client, lambda _: order), dialled, False)
            nursery.start_soon(run, Handshaker(server), accepted, True)
    for result in results.values():
        if isinstance(result, Verified):
            result.stream.close()
    return [results[False], results[True]]
