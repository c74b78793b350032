"""Programs written for the original sync daemon run with only their imports changed.

There is one test per code example in that daemon's documentation, on real peers with the same node names.
"""

import json
import random
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio

from ringgossip import events, facade
from ringgossip.config import load_config
from ringgossip.errors import UsageError
from ringgossip.facade import (
    AutoSyncDaemon,
    DaemonStatus,
    SyncFacade,
    SyncScheduler,
    SyncStrategy,
    check_sqlite_integrity,
    is_database_safe_to_sync,
    should_sync_to_node,
    sync,
    verify_game_count,
)
from tests.helpers.cluster import free_port
from tests.helpers.games import add_games, create_games_db
from tests.helpers.peers import PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

NAMES = ("node-1", "node-2", "vast-12345")


def games_at(path: Path, count: int) -> None:
    """Create and close a database of `count` games."""
    with closing(create_games_db(path, "delete")) as database:
        add_games(database, count, random.Random(1))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, PeerProcess]]:
    """Peers that replicate only on request; the rented node holds the games."""
    folder = tmp_path_factory.mktemp("reference")
    make_cluster(folder, *NAMES, "boss")
    quiet = {"copies": 0, "want": []}
    status = f"127.0.0.1:{free_port('127.0.0.1')}"
    peers = {"node-1": PeerProcess(write_config(folder, "node-1", status=status, **quiet)).ready()}
    seeds = [peers["node-1"].address]
    for name, role in (("node-2", "training"), ("vast-12345", "selfplay"), ("boss", "coordinator")):
        peers[name] = PeerProcess(write_config(folder, name, seeds=seeds, role=role, **quiet)).ready()
    until(lambda: all(len(peer.client.members()) == 4 for peer in peers.values()))
    for peer in peers.values():  # Two peers that dial each other at once have two links for a while.
        until(lambda peer=peer: len({link["peer"] for link in peer.client.status()["links"]}) == 3)
    games_at(folder / "hex8.db", 20)
    peers["vast-12345"].client.publish("games", folder / "hex8.db", board_type="hex8", num_players=2)
    until(lambda: peers["node-1"].client.artifacts("games"))
    yield peers
    for peer in peers.values():
        peer.kill()


@pytest.fixture(autouse=True)
def on_node_1(cluster: dict[str, PeerProcess], monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("RINGGOSSIP_DATA", str(cluster["node-1"].data))
    yield
    SyncFacade.reset_instance()
    AutoSyncDaemon._instance = None


@pytest.mark.slow
def test_programmatic_sync(cluster: dict[str, PeerProcess]) -> None:
    async def main() -> None:
        instance = SyncFacade.get_instance()
        recovered = await instance.trigger_priority_sync(
            reason="orphan_games_recovery", source_node="vast-12345", config_key="hex8_2p"
        )
        assert recovered.success and recovered.bytes_transferred > 0, recovered
        synced = await instance.sync(
            data_type="games", targets=["node-1", "node-2"], board_type="hex8", priority="high"
        )
        assert synced.success and set(synced.nodes_synced) == {"node-1", "node-2"}, synced
        assert (await sync("models", targets=["all"])).success

    trio.run(main)
    assert all(cluster[name].client.artifacts("games")[0].complete for name in ("node-1", "node-2"))


@pytest.mark.parametrize("strategy", [None, *SyncStrategy])
@pytest.mark.filterwarnings("ignore:the peer that runs here has strategy")
def test_daemon_usage_with_each_strategy(strategy: SyncStrategy | None) -> None:
    async def main() -> None:
        daemon = AutoSyncDaemon() if strategy is None else AutoSyncDaemon(strategy=strategy)
        await daemon.start()
        assert daemon.health_check().healthy
        await daemon.stop()
        assert daemon.health_check().status is DaemonStatus.STOPPED

    trio.run(main)


def test_health_check_in_a_new_process_reports_the_running_peer() -> None:
    program = (
        "from ringgossip.facade import AutoSyncDaemon\n"
        "health = AutoSyncDaemon.get_instance().health_check()\n"
        "print(health.healthy, health.status.name, health.message)\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.stdout.startswith("True RUNNING node-1 is healthy"), done.stdout + done.stderr


def test_a_health_check_starts_no_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path, "solo")
    monkeypatch.setenv("RINGGOSSIP_DATA", str(tmp_path / "solo-data"))
    monkeypatch.setenv("RINGGOSSIP_CONFIG", str(write_config(tmp_path, "solo")))
    assert AutoSyncDaemon.get_instance().health_check().status is DaemonStatus.STOPPED
    assert not (tmp_path / "solo-data").exists()


def test_node_eligibility() -> None:
    assert should_sync_to_node("node-2", "games")
    assert not should_sync_to_node("boss", "games"), "a coordinator is given nothing"
    assert not should_sync_to_node("node-1", "games"), "it has its own data"
    with pytest.raises(UsageError, match="no node nobody is known"):
        should_sync_to_node("nobody", "games")


def test_integrity_checks(tmp_path: Path) -> None:
    db_path = tmp_path / "games.db"
    games_at(db_path, 7)
    assert check_sqlite_integrity(db_path)
    assert is_database_safe_to_sync(db_path)
    assert verify_game_count(db_path, 7) and not verify_game_count(db_path, 8)
    db_path.write_bytes(db_path.read_bytes()[:5000])
    assert not check_sqlite_integrity(db_path)


def test_the_status_endpoint(cluster: dict[str, PeerProcess]) -> None:
    status = load_config(cluster["node-1"].config).status
    with urllib.request.urlopen(f"http://{status}/status", timeout=TIMEOUT) as page:
        assert json.load(page)["sync"]["strategy"] == "auto"
    with urllib.request.urlopen(f"http://{status}/health", timeout=TIMEOUT) as page:
        assert json.load(page)["healthy"]


def test_sync_emits_the_legacy_event_names(cluster: dict[str, PeerProcess]) -> None:
    with cluster["node-1"].client.listen(TIMEOUT) as heard:
        trio.run(sync, "models", ["node-2"])
        names = []
        for event in heard:
            names.append(event.event_type)
            if isinstance(event, events.DataSyncCompleted):
                break
    assert "DATA_SYNC_STARTED" in names and names[-1] == "DATA_SYNC_COMPLETED"
    assert {signal(node_id="x").event_type for signal in events.SIGNALS.values()} == set(events.SIGNALS)


def test_deprecated_scheduler_syncs_and_warns() -> None:
    async def main() -> None:
        with pytest.warns(DeprecationWarning, match='await sync\\("games"'):
            assert (await SyncScheduler().schedule_sync(["node-2"])).success

    trio.run(main)


def test_hosts_file_can_disable_auto_sync(tmp_path: Path) -> None:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text("auto_sync: {enabled: false}\nhosts: {a: {role: gpu_training}}\n")
    config = load_config(path, node="a", data=tmp_path, credentials=tmp_path, token={"cluster": "ringrift"})
    assert (config.want, config.copies) == ((), 0)


def test_every_facade_name_resolves() -> None:
    assert all(getattr(facade, name) for name in facade.__all__)
