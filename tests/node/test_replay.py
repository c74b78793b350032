"""The core is deterministic: the same inputs give the same outputs in the runtime and the simulator.

The tests record every input and output of each core, once with real peers (sockets, threads, disks, SQLite,
TLS) and once in the simulator, and replay the inputs on fresh cores.
"""

import sqlite3
from collections import Counter

import pytest
import trio

from ringgossip.config import PeerConfig
from ringgossip.config.settings import DiskRules
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.node.opening import open_runtime_peer
from ringgossip.simulation.faults.builtin import BadWeather
from ringgossip.simulation.world import World
from tests.helpers.replaying import RecordedCore, differences, recorder
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.slow

SEEN = {
    *("start", "wake", "leave", "receive", "link_opened", "link_broken", "publish", "record_persisted"),
    *("records_verified", "reserved", "partial_ready", "body_arrives", "chunk_stored", "chunk_sent"),
    *("finalised", "dial_failed", "day_changed", "clock_read", "packet_refused"),
}


def assert_replays(cores: list[RecordedCore]) -> None:
    for core in cores:
        assert next(differences(core), None) is None


@pytest.mark.trio
async def test_inputs_recorded_from_real_peers_replay_identically(nodes, tmp_path, monkeypatch) -> None:
    cores: list[RecordedCore] = []
    monkeypatch.setattr("ringgossip.runtime.engine.PeerCore", recorder(cores))

    def config(name: str, *seeds: Address) -> PeerConfig:
        return PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            gossip_interval_seconds=1.0,
            want=tuple(KINDS),
            disk=DiskRules(stop_percent=100),
        )

    games = tmp_path / "selfplay.db"
    with sqlite3.connect(games) as database:
        database.execute("PRAGMA journal_mode = wal")
        database.execute("CREATE TABLE games (game_id TEXT PRIMARY KEY, game_status TEXT, moves BLOB)")
        database.executemany(
            "INSERT INTO games VALUES (?, 'completed', randomblob(2000))", [(str(n),) for n in range(300)]
        )
    model = tmp_path / "best.pth"
    async with open_runtime_peer(config("alice"), embedded=False) as alice:
        seeds = (alice.address, Address("127.0.0.1", 1))
        async with open_runtime_peer(config("bob", *seeds), embedded=False) as bob:
            for round_ in range(2):
                model.write_bytes(bytes([round_]) * 100 + bytes(range(256)) * 10_000)
                async with open_runtime_peer(config("carol", *seeds), embedded=False):
                    await until_async(lambda: sum(member.state == "alive" for member in alice.members()) >= 3)
                    for peer, kind, path in ((alice, "models", model), (bob, "games", games)):
                        assert (await peer.publish(kind, path, copies=2, timeout=TIMEOUT)).fulfilled
                with sqlite3.connect(games) as database:
                    database.execute(
                        "INSERT INTO games VALUES (?, 'completed', randomblob(9000))", [f"later {round_}"]
                    )
            bob._engine.links.all()[0].abort("cut by the test")
            with trio.fail_after(TIMEOUT):
                async with await trio.open_tcp_stream("127.0.0.1", alice.address.port) as stranger:
                    await stranger.send_all(b"hello\n")
                    await until_async(lambda: alice.counters.get("strangers_refused"))
    assert [core.name for core in cores] == ["alice", "bob", "carol", "carol"]
    seen = Counter(step.method for core in cores for step in core.steps)
    assert SEEN - set(seen) == set()
    assert_replays(cores)


def test_inputs_recorded_from_simulated_peers_replay_identically(monkeypatch) -> None:
    cores: list[RecordedCore] = []
    monkeypatch.setattr("ringgossip.simulation.world.PeerCore", recorder(cores))
    world = World(5, seed=3, wire="real")
    world.plan([BadWeather(at=0.0, loss=0.1, duplication=0.05, seconds=20.0)])
    world.start()
    world.run(5)
    world.publish(0, "models", "best.pth", size=4_000_000)
    world.run(1)
    world.crash(3)
    world.publish(1, "games", "games.db", size=2_000_000)
    world.run(20)
    world.restart(3)
    assert world.settle(within=60) is not None
    assert len(cores) == 6
    assert_replays(cores)
