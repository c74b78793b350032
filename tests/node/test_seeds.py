"""Real peers find each other through remembered members, reloaded seeds and every address of a name."""

import socket
from dataclasses import replace

import pytest
import trio

from ringgossip.cli.doctor import check_peer, check_seeds
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.service.host import open_peer
from tests.helpers.facts import says
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.trio


def has_met(peer, name: str) -> bool:
    return any(member.name == name and member.state == "alive" for member in peer.members())


async def test_reloaded_seed_is_dialled_and_remembered_after_a_restart(config) -> None:
    async with open_runtime_peer(config("alice")) as alice:
        lonely = config("bob", Address("127.0.0.1", 9))
        async with open_peer(lonely) as bob:
            [finding] = check_peer(bob.status() | {"status": "healthy", "verdict": ""})
            assert (finding.ok, finding.text) == (False, "no seed has answered yet")
            assert bob.reload(replace(lonely, seeds=(alice.address,))) == (("seeds",), ())
            await until_async(lambda: has_met(bob, "alice"))
            assert not bob.status()["awaits_seeds"]
        async with open_runtime_peer(lonely) as bob:
            await until_async(lambda: has_met(bob, "alice"))


async def test_every_address_of_a_name_is_dialled(config, monkeypatch) -> None:
    real = socket.getaddrinfo

    def two_addresses(host, *more, **named):
        hosts = ("127.0.0.77", "127.0.0.1") if host == "seeds.test" else (host,)
        return [row for each in hosts for row in real(each, *more, **named)]

    monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
    async with open_runtime_peer(config("alice")) as alice:
        settings = config("bob", Address("seeds.test", alice.address.port))
        [finding] = await trio.to_thread.run_sync(check_seeds, settings)
        assert finding.ok and f"alice at {alice.address} answered" in finding.text
        async with open_runtime_peer(settings) as bob:
            await until_async(lambda: has_met(bob, "alice"))


async def test_copied_advertise_is_named_and_the_peer_still_joins(config) -> None:
    async with open_runtime_peer(config("alice")) as alice:
        copied = config("bob", alice.address, advertise=(alice.address,))
        [finding] = await trio.to_thread.run_sync(check_seeds, copied)
        assert not finding.ok and "node.yaml was probably copied" in finding.text
        async with open_peer(copied) as bob:
            await until_async(lambda: has_met(bob, "alice"))
            await until_async(lambda: bob.health_check().status == "degraded")
            worst = bob.status()["problems"][0]
            assert worst["code"] == "address_taken" and says(worst["text"], f"alice ... {alice.address}")
