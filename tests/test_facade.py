"""The sync daemon facade, from asyncio and trio, with a running peer or one that it starts."""

import asyncio
import json
import pickle
import sqlite3
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import ringgossip
from ringgossip.config import load_config
from ringgossip.embedded.loops import in_thread, sleep
from ringgossip.errors import PeerGone, TimedOut, UsageError
from ringgossip.facade import (
    AutoSyncConfig,
    AutoSyncDaemon,
    DaemonStatus,
    DataType,
    SyncCoordinator,
    SyncFacade,
    SyncRequest,
    SyncRouter,
    SyncStrategy,
    get_auto_sync_daemon,
    get_sync_facade,
    reset_auto_sync_daemon,
    subscribe,
    sync,
)
from ringgossip.facade.errors import builtin_errors
from ringgossip.facade.shapes import Nodes
from tests.helpers.facts import says
from tests.helpers.peers import CLUSTER, PeerProcess, make_cluster, write_config
from tests.helpers.waiting import TIMEOUT, until

Run = Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]

in_both_loops = pytest.mark.parametrize(
    "run", [lambda main: asyncio.run(main()), lambda main: trio.run(main)], ids=["asyncio", "trio"]
)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[PeerProcess, PeerProcess]]:
    folder = tmp_path_factory.mktemp("facade")
    make_cluster(folder, "one", "two")
    quiet = {"copies": 0, "want": ["games"]}
    one = PeerProcess(write_config(folder, "one", **quiet)).ready()
    two = PeerProcess(write_config(folder, "two", seeds=[one.address], **quiet)).ready()
    until(lambda: all(len(peer.client.members()) == 2 for peer in (one, two)))
    until(lambda: one.client.status()["links"])
    yield one, two
    one.kill()
    two.kill()


@pytest.fixture(autouse=True)
def forget() -> Iterator[None]:
    yield
    SyncFacade.reset_instance()
    reset_auto_sync_daemon()


@pytest.mark.slow
@in_both_loops
def test_a_sync_moves_data_from_either_loop(
    run: Run,
    pair: tuple[PeerProcess, PeerProcess],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> None:
    one, two = pair
    name = f"{request.node.callspec.id}.safetensors"
    (tmp_path / name).write_bytes(name.encode() * 1000)
    one.client.publish("models", tmp_path / name)
    monkeypatch.setenv("RINGGOSSIP_DATA", str(one.data))

    async def main() -> None:
        facade = SyncFacade.get_instance()
        assert facade is SyncFacade.get_instance()
        response = await facade.sync(
            data_type="models", targets=["two"], priority="high", bandwidth_limit_mbps=100
        )
        assert response.success and response.nodes_synced == ("two",)
        assert "moved" in {item["outcome"] for item in response.details["items"]}
        again = await sync("models", targets=["all"])
        assert again.success and again.bytes_transferred == 0
        assert facade.health_check().healthy
        refused = await sync("models", targets=["nobody"])
        assert not refused.success and "nobody" in refused.errors[0]
        with pytest.raises(UsageError, match="bandwidth_limit must be above 0"):
            await sync("models", bandwidth_limit_mbps=0)

    run(main)
    assert two.client.artifacts("models", name=name)[0].complete


@in_both_loops
def test_a_priority_sync_pulls_from_the_source(
    run: Run,
    pair: tuple[PeerProcess, PeerProcess],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> None:
    one, two = pair
    name = f"priority-{request.node.callspec.id}.safetensors"
    (tmp_path / name).write_bytes(name.encode() * 1000)
    one.client.publish("models", tmp_path / name, board_type="hex8", num_players=2)
    monkeypatch.setenv("RINGGOSSIP_DATA", str(two.data))

    async def main() -> None:
        response = await SyncFacade.get_instance().trigger_priority_sync(
            reason="orphan_games_recovery", source_node="one", config_key="hex8_2p", data_type="models"
        )
        assert response.success, response

    run(main)
    assert two.client.artifacts("models", name=name)[0].complete


@pytest.mark.slow
@in_both_loops
def test_daemon_starts_a_peer_if_none_runs(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path, "solo")
    monkeypatch.delenv("RINGGOSSIP_DATA", raising=False)
    monkeypatch.setenv("RINGGOSSIP_CONFIG", str(write_config(tmp_path, "solo")))

    async def main() -> None:
        daemon = AutoSyncDaemon(strategy=SyncStrategy.EPHEMERAL)
        assert daemon.health_check().status is DaemonStatus.STOPPED
        await daemon.start()
        assert AutoSyncDaemon.get_instance() is daemon
        health = daemon.health_check()
        assert (health.healthy, health.status) == (True, DaemonStatus.RUNNING)
        client = ringgossip.connect(tmp_path / "solo-data")
        assert client.status()["sync"]["strategy"] == "ephemeral"
        response = await daemon.sync_now()
        assert response.success and "nothing to move" in response.details["message"]
        assert (await sync("models")).success, "the same peer serves the facade"
        await daemon.stop()

    run(main)


@pytest.mark.slow
def test_environment_variables_suffice_to_run_a_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path, "solo")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RINGGOSSIP_CONFIG", raising=False)
    said = {"CLUSTER": CLUSTER, "NODE": "solo", "DATA": "data", "CREDENTIALS": "solo"}
    said["LISTEN"] = "127.0.0.1:0"
    for key, value in said.items():
        monkeypatch.setenv(f"RINGGOSSIP_{key}", value)

    async def main() -> None:
        daemon = AutoSyncDaemon()
        await daemon.start()
        assert daemon.health_check().healthy
        await daemon.stop()

    trio.run(main)


def test_daemon_warns_if_running_peer_has_another_strategy(
    pair: tuple[PeerProcess, PeerProcess], recwarn: pytest.WarningsRecorder
) -> None:
    for strategy in (None, "auto", SyncStrategy.BROADCAST):
        assert not recwarn.list
        daemon = AutoSyncDaemon(strategy, data=pair[0].data)
        trio.run(daemon.start)
        trio.run(daemon.stop)
    [warned] = recwarn.list
    assert says(str(warned.message), "strategy auto ... broadcast")


def test_missing_peer_error_names_the_variable_to_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RINGGOSSIP_DATA", raising=False)
    monkeypatch.delenv("RINGGOSSIP_CONFIG", raising=False)
    monkeypatch.chdir(tmp_path)
    with pytest.raises(UsageError, match="RINGGOSSIP_DATA"):
        trio.run(sync, "models")
    assert not SyncFacade.get_instance().health_check().healthy
    with pytest.raises(UsageError, match="carrier_pigeon"):
        AutoSyncDaemon(strategy="carrier_pigeon")


# --- as the sync daemon's programs call it --------------------------------------------------------

Pair = tuple[PeerProcess, PeerProcess]


def add_games(path: Path, count: int) -> Path:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS games (game_id INTEGER PRIMARY KEY, moves TEXT)")
        database.executemany("INSERT INTO games (moves) VALUES (?)", [("e4",)] * count)
    return path


def test_nodes_are_names_and_a_count() -> None:
    nodes = Nodes(("a", "b"))
    assert nodes == ("a", "b") and nodes == 2 and nodes != 3 and 0 < nodes <= 2.5 and not Nodes() > 0
    assert (sum([nodes, nodes]), int(nodes), f"{nodes:d}", json.dumps(nodes)) == (4, 2, "2", '["a", "b"]')
    assert nodes + ("c",) == ("a", "b", "c") and hash(nodes) == hash(("a", "b"))  # noqa: RUF005


def test_requests_responses_and_stats(pair: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one, _ = pair
    monkeypatch.setenv("RINGGOSSIP_DATA", str(one.data))
    (tmp_path / "request.bin").write_bytes(bytes(range(200)))
    for kind, file in (
        ("games", add_games(tmp_path / "request.db", 3)),
        ("models", tmp_path / "request.bin"),
    ):
        one.client.publish(kind, file, board_type="square8", num_players=4)
    facade = get_sync_facade()

    async def main() -> None:
        response = await facade.sync(SyncRequest("model", ["two"], board_type="square8", num_players=4))
        assert response.get("success") and response.nodes_synced == 1 and response.get("error", "") == ""
        refused = await facade.sync({"data_type": "games", "targets": ["nobody"]})
        assert "nobody" in refused.get("error")
        fresh = await facade.trigger_priority_sync("stale", config_key="square8_4p", data_type="training")
        assert fresh.success and fresh.details["counts"] == {"already_present": 1}

    asyncio.run(main())
    stats = facade.get_stats()
    assert [stats[key] for key in ("total_syncs", "total_errors", "total_bytes")] == [3, 1, 200]
    assert (stats["status"], stats["healthy_hosts"]) == ("running", 2)


@pytest.mark.slow
def test_only_wanted_games_are_pending(tmp_path: Path) -> None:
    make_cluster(tmp_path, "author", "reader")
    with ExitStack() as stack:
        author = PeerProcess(write_config(tmp_path, "author", copies=0)).ready()
        stack.callback(author.kill)
        reader = PeerProcess(
            write_config(tmp_path, "reader", seeds=[author.address], want=[], copies=0)
        ).ready()
        stack.callback(reader.kill)
        author.client.publish("games", add_games(tmp_path / "played.db", 5))
        until(lambda: reader.client.artifacts("games"))
        daemon = AutoSyncDaemon(data=reader.data)
        assert daemon.get_status()["pending_games"] == 0
        author.kill()
        reader.client.reload(load_config(write_config(tmp_path, "reader", want=["games"], copies=0)))
        assert daemon.get_status()["pending_games"] == 5


def test_daemon_answers_supervisors_and_monitors(pair: Pair, tmp_path: Path) -> None:
    one, two = pair
    daemon = AutoSyncDaemon(config=AutoSyncConfig(exclude_hosts=["two"]), data=one.data)
    assert get_auto_sync_daemon() is daemon and not daemon.is_running and not daemon.is_running()
    games = add_games(tmp_path / "by-file.db", 5)

    async def main() -> None:
        with pytest.warns(UserWarning, match="no effect on exclude_hosts"):
            await daemon.start()
        assert daemon.is_running and daemon.is_running() is True and daemon._running
        with one.client.listen(TIMEOUT) as events:
            await daemon.trigger_sync()
            assert any(event.event_type == "NODE_RECOVERED" for event in events)
        assert not daemon.is_ephemeral and await daemon.on_game_complete({}, games)
        assert not one.client.artifacts(name=games.name)
        assert await asyncio.gather(*(daemon.sync_file(games) for _ in range(100))) == [True] * 100
        await daemon.stop()

    asyncio.run(main())
    assert not daemon.is_running
    assert two.client.artifacts("games", name=games.name)[0].complete
    observer = AutoSyncDaemon(data=two.data)
    status = observer.get_status()
    assert (status["node_id"], status["running"]) == ("two", True) and status["stats"]["games_synced"] >= 5
    assert observer.get_metrics()["sync_count"] > 0 < observer.get_metrics()["total_bytes_synced"]


def test_monitoring_starts_no_peer(tmp_path: Path) -> None:
    make_cluster(tmp_path, "solo")
    daemon = AutoSyncDaemon(
        AutoSyncConfig.from_config_file(write_config(tmp_path, "solo")), data=tmp_path / "x"
    )
    assert daemon.get_status()["running"] is False and daemon.get_metrics()["sync_count"] == 0
    assert daemon._facade.get_stats()["status"] == "stopped"
    assert not (tmp_path / "solo-data").exists()


def test_router_follows_the_member_list(pair: Pair) -> None:
    router = SyncRouter(SyncFacade(pair[0].data))
    assert router.should_sync_to_node("two", DataType.GAME)
    assert not router.should_sync_to_node("one", "game") and not router.should_sync_to_node("nobody", "game")
    assert router.get_sync_targets(DataType.NPZ) == [("two", 1, "its role is selfplay")]
    assert router.get_sync_targets("game", exclude_nodes=["two"]) == []
    assert router.get_sync_targets("game", size_bytes=10**18) == []
    assert asyncio.run(router.select_targets(count=3)) == ["two"]
    router.update_training_active_nodes({"two", "nobody"})
    until(lambda: router.get_sync_targets("game")[0].priority == 3)
    router.update_training_active_nodes(set())
    until(lambda: router.get_sync_targets("game")[0].priority == 1)


@in_both_loops
def test_subscriber_hears_background_downloads_in_its_loop(
    run: Run, pair: Pair, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    one, two = pair
    games = tmp_path / f"heard-{request.node.callspec.id}.db"
    heard: list[tuple[str, Any, Any, threading.Thread]] = []

    async def bus(event_type: str, payload: dict[str, Any]) -> None:
        await sleep(0)
        if payload.get("artifact", "").endswith(games.name):
            heard.append((event_type, payload["config"], payload["games_synced"], threading.current_thread()))
        raise RuntimeError("a bug of the program must not end the subscription")

    async def main() -> None:
        with SyncFacade(two.data).subscribe(bus):
            for count in (3, 2):
                add_games(games, count)
                await in_thread(
                    lambda: one.client.publish("games", games, board_type="hex8", num_players=2, copies=1)
                )
            await in_thread(lambda: until(lambda: len(heard) >= 4))

    run(main)
    here = threading.current_thread()
    assert heard == [
        ("DATA_SYNC_STARTED", "hex8_2p", 0, here),
        ("DATA_SYNC_COMPLETED", "hex8_2p", 3, here),
        ("DATA_SYNC_STARTED", "hex8_2p", 0, here),
        ("DATA_SYNC_COMPLETED", "hex8_2p", 2, here),
    ]


def test_subscription_outlives_its_loop_and_the_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_cluster(tmp_path, "solo")
    config, heard = write_config(tmp_path, "solo"), []
    monkeypatch.setenv("RINGGOSSIP_DATA", str(tmp_path / "solo-data"))
    monkeypatch.delenv("RINGGOSSIP_CONFIG", raising=False)
    with pytest.raises(UsageError, match="must take two arguments"):
        subscribe(heard.append)

    def hear(event_type: OnlyForTypeCheckers, payload: Any) -> None:  # noqa: F821
        heard.append(event_type)

    async def set_up() -> Any:
        return subscribe(hear)

    def is_heard(peer: PeerProcess) -> bool:
        peer.client.sync("npz", ["nobody"])
        return "DATA_SYNC_FAILED" in heard

    with asyncio.run(set_up()):
        for _ in range(2):
            peer = PeerProcess(config).ready()
            try:
                heard.clear()
                until(partial(is_heard, peer))
            finally:
                peer.kill()
    until(lambda: "ringgossip events" not in [thread.name for thread in threading.enumerate()])


@pytest.mark.slow
def test_priority_sync_without_a_source_leaves_out_what_the_node_does_not_want(
    pair: Pair, tmp_path: Path
) -> None:
    one, two = pair
    (tmp_path / "unwanted.bin").write_bytes(b"weights")
    one.client.publish("models", tmp_path / "unwanted.bin", board_type="square19", num_players=3)
    until(lambda: two.client.artifacts("models", name="unwanted.bin"))
    selection: dict[str, Any] = {"config_key": "square19_3p", "data_type": "models"}

    response = asyncio.run(SyncFacade(two.data).trigger_priority_sync("training", **selection))
    assert response.success and response.details["items"] == []
    assert two.client.trigger_priority_sync(**selection).details["counts"] == {"moved": 1}


CALLS_THAT_NEED_A_PEER: dict[str, Callable[[Path], Any]] = {
    "sync": lambda data: asyncio.run(SyncFacade(data).sync("models")),
    "priority": lambda data: asyncio.run(SyncFacade(data).trigger_priority_sync()),
    "start": lambda data: asyncio.run(AutoSyncDaemon(data=data).start()),
    "sync_now": lambda data: asyncio.run(AutoSyncDaemon(data=data).sync_now("models")),
    "trigger_sync": lambda data: AutoSyncDaemon(data=data).trigger_sync(),
    "sync_file": lambda data: asyncio.run(AutoSyncDaemon(data=data).sync_file("a.db")),
    "sync_games": lambda data: asyncio.run(SyncCoordinator(SyncFacade(data)).sync_games()),
    "sync_training_data": lambda data: asyncio.run(SyncCoordinator(SyncFacade(data)).sync_training_data()),
    "full_cluster_sync": lambda data: asyncio.run(SyncCoordinator(SyncFacade(data)).full_cluster_sync()),
    "should_sync_to_node": lambda data: SyncRouter(SyncFacade(data)).should_sync_to_node("a", "games"),
    "select_targets": lambda data: asyncio.run(SyncRouter(SyncFacade(data)).select_targets()),
    "training_nodes": lambda data: SyncRouter(SyncFacade(data)).update_training_active_nodes(["a"]),
}


@pytest.mark.parametrize("name", CALLS_THAT_NEED_A_PEER)
def test_stopped_peer_raises_a_connection_error(name: str, tmp_path: Path) -> None:
    with pytest.raises(ConnectionError, match="no peer") as raised:
        CALLS_THAT_NEED_A_PEER[name](tmp_path)
    assert isinstance(raised.value, PeerGone)


@pytest.mark.parametrize(
    ("ours", "builtin"), [(PeerGone, ConnectionError), (TimedOut, TimeoutError), (UsageError, ValueError)]
)
def test_error_gains_builtin_bases_and_can_be_pickled(ours: Any, builtin: type[Exception]) -> None:
    @builtin_errors
    def fail() -> None:
        raise ours.because("why", "what to do")

    with pytest.raises(RuntimeError) as raised:
        fail()
    for error in raised.value, pickle.loads(pickle.dumps(raised.value)):
        assert isinstance(error, builtin) and isinstance(error, ours)
        assert (str(error), error.remedy) == ("why: what to do", "what to do")
    assert not issubclass(ours, OSError | RuntimeError)
