"""Does a peer say what it waits for, why, and when it tries again, also after a restart?"""

import os
from dataclasses import replace
from pathlib import Path

import pytest
import trio
from peers import CLUSTER
from waiting import until_async

from ringgossip.cli.status import _text, waiting_table
from ringgossip.config import PeerConfig
from ringgossip.identity import Address
from ringgossip.node.opening import open_runtime_peer
from ringgossip.storage.disk import NoRoom
from ringgossip.storage.store import Store

pytestmark = pytest.mark.trio


@pytest.fixture
def config(nodes, tmp_path: Path):
    def make(name: str, *seeds: Address) -> PeerConfig:
        return PeerConfig(
            cluster=CLUSTER,
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            want=("models",) if name == "bob" else (),
        )

    return make


async def test_what_waits_is_told_with_the_reason_and_the_next_try(
    config, tmp_path: Path, monkeypatch
) -> None:
    file = tmp_path / "model.pth"
    file.write_bytes(os.urandom(3_000_000))

    def refuse(*_: object) -> None:
        raise NoRoom("the disk has 1 MB left")

    async with open_runtime_peer(config("alice"), embedded=False) as alice:
        with monkeypatch.context() as patch:
            patch.setattr(Store, "reserve", refuse)
            async with open_runtime_peer(config("bob", alice.address)) as bob:
                assert bob.status()["queue"] == {"waiting": 0, "first": []}
                await alice.publish("models", file)
                await until_async(lambda: bob.status()["queue"]["first"])
                queue = bob.status()["queue"]
                [entry] = queue["first"]
                assert queue["waiting"] == 1
                assert (entry["artifact"], entry["version"]) == ("models/alice/model.pth", 1)
                assert entry["reason"] == "the disk has 1 MB left" and entry["next_try_seconds"] > 0
                assert "the disk has 1 MB left" in _text(bob.status())
                said = bob.explain("models/alice/model.pth", "bob").sentence
                assert "could not be stored here (the disk has 1 MB left); it is tried again in " in said
            # It survives a restart.
            async with open_runtime_peer(config("bob", alice.address)) as bob:
                [entry] = bob.status()["queue"]["first"]
                assert entry["reason"] == "our disk refused it before this peer started"
        await alice.close()
    # Nobody has it: it still waits, and says for whom.
    async with open_runtime_peer(config("bob")) as bob:
        bob._engine.perform(bob._engine.core.transfer.retry(trio.current_time()))
        await until_async(lambda: "alice" in str(bob.status()["queue"]["first"]))
        [entry] = bob.status()["queue"]["first"]
        assert entry["artifact"] == "models/alice/model.pth"
        address = bob.address
        # As soon as she is back it comes.
        async with open_runtime_peer(replace(config("alice", address))):
            await bob.wait_for("models", "model.pth", timeout=90)
            assert bob.status()["queue"] == {"waiting": 0, "first": []}


async def test_a_long_queue_is_counted_and_its_beginning_shown() -> None:
    entry = {"artifact": "models/a/b", "size": 10, "reason": "others go first", "next_try_seconds": None}
    text = waiting_table({"waiting": 1000, "first": [entry] * 100}, 5)
    assert text.count("models/a/b") == 5 and "and 995 more" in text
    assert waiting_table({}) == waiting_table({"waiting": 0, "first": []}) == ""
