"""Whole peers on loopback: sockets, threads, disks and the real core."""

import math
import os
import socket
import sqlite3
import ssl
from collections import Counter
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from ringgossip.cli.status import _text
from ringgossip.config import PeerConfig, ShareFolder
from ringgossip.config.settings import DiskRules
from ringgossip.errors import (
    CredentialsError,
    OperationFailed,
    PeerGone,
    SnapshotPostponed,
    StoreError,
    TimedOut,
    UsageError,
)
from ringgossip.events import ArtifactCompleted, EventsMissed, PeerJoined, StrangerRefused
from ringgossip.identity import Address
from ringgossip.identity.authority import create_cluster, enroll
from ringgossip.kinds import KINDS
from ringgossip.net.links import Links
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from ringgossip.protocol.catalog.authorship import ALONE
from ringgossip.runtime.event_listeners import EventBus, EventQueue
from ringgossip.runtime.store import Store
from tests.helpers.games import large_games
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio


@pytest.fixture
def config(nodes, tmp_path):
    def make(name: str, *seeds: Address) -> PeerConfig:
        return PeerConfig(
            cluster="ringrift",
            node=name,
            data=tmp_path / "data" / name,
            credentials=getattr(nodes, name),
            listen=Address("127.0.0.1", 0),
            seeds=seeds,
            gossip_interval_seconds=1.0,
            want=tuple(KINDS),
            disk=DiskRules(stop_percent=100),
        )

    return make


@asynccontextmanager
async def two_peers(config):
    async with (
        open_runtime_peer(config("alice"), embedded=False) as alice,
        open_runtime_peer(config("bob", alice.address), embedded=False) as bob,
    ):
        await know_each_other(alice, bob)
        yield alice, bob


async def know_each_other(*peers: Peer) -> None:
    def alive(peer: Peer) -> int:
        return sum(member.state == "alive" for member in peer.members())

    await until_async(lambda: all(alive(peer) >= len(peers) for peer in peers))


def model(folder: Path, size: int = 3_000_000, name: str = "canonical_hex8_2p.pth") -> Path:
    path = folder / name
    path.write_bytes(os.urandom(size))
    return path


async def test_published_model_is_replicated_byte_for_byte(config, tmp_path) -> None:
    async with two_peers(config) as (alice, bob):
        path = model(tmp_path)
        receipt = await alice.publish(
            "checkpoint", path, board_type="hex8", num_players=2, copies=1, timeout=TIMEOUT
        )
        assert (receipt.holders, receipt.missing, receipt.fulfilled) == (("bob",), (), True)
        [artifact] = bob.artifacts("models", board_type="hex8")
        assert (artifact.origin, artifact.sequence, artifact.complete) == ("alice", 1, True)
        assert artifact.holders == ("alice", "bob")
        assert Path(artifact.path).read_bytes() == path.read_bytes()
        assert bob.status()["counters"]["chunk_bytes_received"] == path.stat().st_size
        assert bob.artifacts("models", config_key="square8_2p") == []


async def test_status_names_a_member_that_reached_a_limit(config, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.replicas.holdings.replica_map.MAX_PER_PEER", 0)
    async with two_peers(config) as (alice, bob):
        assert bob.status()["limits"] == []
        await alice.publish("models", model(tmp_path, 1000))
        with trio.fail_after(TIMEOUT):
            while not (limits := bob.status()["limits"]):
                await trio.sleep(0.05)
        assert (limits[0]["member"], limits[0]["limit"]) == ("alice", "copies that it says it holds")
        assert limits[0]["times"] >= 1 and 0 <= limits[0]["seconds_ago"] < TIMEOUT
        text = _text(bob.status())
        assert "reached its limit of" in text and "copies that it says it holds" in text


@pytest.mark.slow
@pytest.mark.usefixtures("publishes_at_once")
async def test_a_database_that_is_locked_is_published_when_its_writer_has_committed(config, tmp_path) -> None:
    source = tmp_path / "games.db"
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:
        writer.execute("CREATE TABLE games(game_id)")
        writer.execute("PRAGMA journal_mode=MEMORY")
        writer.execute("BEGIN EXCLUSIVE")
        writer.execute("INSERT INTO games VALUES (1)")
        async with (
            open_runtime_peer(config("alice"), embedded=False) as alice,
            trio.open_nursery() as nursery,
        ):
            with pytest.raises(SnapshotPostponed, match="locked by another program"):
                await alice.publish("games", source, timeout=0.5)

            async def commit_later() -> None:
                await trio.sleep(1.5)
                writer.execute("COMMIT")

            nursery.start_soon(commit_later)
            receipt = await alice.publish("games", source, timeout=TIMEOUT)
            assert receipt.artifact.metadata["games_total"] == 1


@pytest.mark.slow
async def test_a_live_database_arrives_as_a_whole_snapshot(config, tmp_path) -> None:
    async with two_peers(config) as (alice, bob):
        source = tmp_path / "games.db"
        writer = sqlite3.connect(source, isolation_level=None)
        writer.execute("PRAGMA journal_mode=WAL")
        writer.execute("CREATE TABLE games(game_id TEXT PRIMARY KEY, game_status TEXT)")
        writer.executemany("INSERT INTO games VALUES (?, 'completed')", [(str(n),) for n in range(500)])
        await alice.publish("games", source, copies=1, timeout=TIMEOUT)
        writer.execute("INSERT INTO games VALUES ('one more', 'completed')")
        await alice.publish("games", source)
        artifact = await bob.wait_for("games", "games.db", newer_than=1, timeout=TIMEOUT)
        with sqlite3.connect(artifact.path) as replica:
            assert replica.execute("PRAGMA integrity_check").fetchone() == ("ok",)
            assert replica.execute("SELECT count(*) FROM games").fetchone() == (501,)
        writer.close()


async def test_receipt_is_unfulfilled_with_too_few_copies(config, tmp_path) -> None:
    async with two_peers(config) as (alice, _):
        path = model(tmp_path)
        await alice.publish("models", path, copies=1, timeout=TIMEOUT)
        receipt = await alice.publish("models", path, copies=2, timeout=2)
        assert not receipt.fulfilled
        assert receipt.as_dict()["receipt"]["wanted"] == 2
        assert receipt.copies == 1


async def test_publish_waits_for_copies_until_its_timeout(config, tmp_path, clock) -> None:
    receipts = []

    async def publish() -> None:
        receipts.append(await alice.publish("models", model(tmp_path), copies=1, timeout=10_000))

    async with open_runtime_peer(config("alice"), embedded=False) as alice, trio.open_nursery() as nursery:
        nursery.start_soon(publish)
        await trio.testing.wait_all_tasks_blocked()
        clock.jump(ALONE)
        await until_async(alice.artifacts)
        clock.jump(9000.0)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert not receipts
        clock.jump(1000.0)
        [receipt] = await until_async(lambda: receipts)
        assert (receipt.copies, receipt.fulfilled) == (0, False)


async def test_close_takes_two_seconds_when_links_never_flush(config, monkeypatch, clock) -> None:
    async with two_peers(config) as (alice, _):
        monkeypatch.setattr(alice._engine.links, "flushed", lambda: False)
        clock.rate, clock.autojump_threshold = 0.0, 0.0
        began = clock.current_time()
        await alice.close()
        took = clock.current_time() - began
        clock.rate, clock.autojump_threshold = 1.0, math.inf
    assert took == pytest.approx(2.0)


async def test_unchanged_bytes_are_the_same_version_and_other_metadata_a_new_one(config, tmp_path) -> None:
    async with two_peers(config) as (alice, bob):
        path = model(tmp_path)
        first = await alice.publish("models", path, copies=1)
        again = await alice.publish("models", path)
        assert (again.unchanged, again.artifact.sequence) == (True, 1)
        told = await alice.publish("models", path, quality=0.9, copies=1)
        assert (told.artifact.sequence, told.artifact.root) == (2, first.artifact.root)
        moved = bob.status()["counters"]["chunk_bytes_received"]
        assert moved == path.stat().st_size


async def test_advice_for_one_name_in_two_shared_folders_works(config, tmp_path) -> None:
    folders = tmp_path / "games", tmp_path / "selfplay"
    for folder in folders:
        (folder / "run").mkdir(parents=True)
        (folder / "run/job.jsonl").write_text(f'{{"id": "{folder.name}"}}\n')
    share = tuple(ShareFolder(kind="games", folder=folder) for folder in folders)

    def sharing(name: str, *seeds: Address) -> PeerConfig:
        return replace(config(name, *seeds), share=share if name == "alice" else ())

    async with two_peers(sharing) as (alice, bob):
        await until_async(lambda: alice.status()["shared"]["files"])
        [refused] = alice.status()["shared"]["files"]
        assert refused["reason"].endswith("rename this file")  # Renaming the other does not free the name.
        path = Path(refused["path"])
        path.rename(path.with_name("other.jsonl"))
        await bob.wait_for("games", "run/other.jsonl", timeout=TIMEOUT)


async def test_a_name_belongs_to_one_source_unless_replaced(config, tmp_path) -> None:
    async with two_peers(config) as (alice, _):
        one, other = model(tmp_path, 1000, "one.pth"), model(tmp_path, 1000, "other.pth")
        await alice.publish("models", one, name="best.pth", timeout=TIMEOUT)
        with pytest.raises(OperationFailed, match="was published from"):
            await alice.publish("models", other, name="best.pth")
        receipt = await alice.publish("models", other, name="best.pth", replace=True)
        assert receipt.artifact.sequence == 2
        with pytest.raises(OperationFailed, match=r"conflicts with best\.pth"):
            await alice.publish("models", one, name="best.pth/inside")
        with pytest.raises(UsageError):
            await alice.publish("models", one, name="../outside.pth")


async def test_wait_for_an_unpublished_name_times_out_with_the_reason(config) -> None:
    async with open_runtime_peer(config("alice")) as alice:
        with pytest.raises(TimedOut, match="no node has published it"):
            await alice.wait_for("models", "none.pth", timeout=0.05)


async def test_events_are_delivered_and_listening_ends_with_the_peer(config, tmp_path) -> None:
    async with open_runtime_peer(config("alice"), embedded=False) as alice:
        async with open_runtime_peer(config("bob", alice.address), embedded=False) as bob:
            await know_each_other(alice, bob)
            async with bob.listen() as events:
                await alice.publish("models", model(tmp_path, 1000), copies=1)
                await bob.close()
                told = [type(event) async for event in events]
        assert ArtifactCompleted in told
        await until_async(
            lambda: [member.state for member in alice.members() if member.name == "bob"] == ["left"]
        )
    assert PeerJoined not in told


async def test_slow_listener_drops_the_oldest_events_and_gets_their_count() -> None:
    listener = EventQueue(most=2)
    for number in range(5):
        listener.put(PeerJoined(str(number), ""))
    listener.close()
    assert [event async for event in listener] == [
        EventsMissed(3),
        PeerJoined("3", ""),
        PeerJoined("4", ""),
    ]


async def test_opening_listener_also_gets_events_from_startup() -> None:
    event_bus = EventBus()
    event_bus.emit(PeerJoined("bob", ""))
    late, whole = event_bus.add(), event_bus.add(opening=True)
    event_bus.opened()
    after = event_bus.add(opening=True)
    event_bus.emit(PeerJoined("carol", ""))
    event_bus.close()
    assert [event.name async for event in whole] == ["bob", "carol"]
    assert [event.name async for event in late] == [event.name async for event in after] == ["carol"]


async def test_after_a_restart_nothing_is_fetched_again(config, tmp_path) -> None:
    async with open_runtime_peer(config("alice"), embedded=False) as alice:
        async with open_runtime_peer(config("bob", alice.address), embedded=False) as bob:
            await know_each_other(alice, bob)
            await alice.publish("models", model(tmp_path), copies=1, timeout=TIMEOUT)
        async with open_runtime_peer(config("bob", alice.address), embedded=False) as bob:
            artifact = await bob.wait_for("models", "canonical_hex8_2p.pth", timeout=TIMEOUT)
            await know_each_other(alice, bob)
            assert artifact.complete
            assert bob.status()["counters"]["chunk_bytes_received"] == 0


@pytest.mark.slow
async def test_late_joiner_downloads_everything(config, tmp_path) -> None:
    async with two_peers(config) as (alice, _):
        for number in range(30):
            await alice.publish("models", model(tmp_path, 5000, f"{number}.pth"), timeout=TIMEOUT)
        async with open_runtime_peer(config("carol", alice.address), embedded=False) as carol:
            await until_async(lambda: sum(artifact.complete for artifact in carol.artifacts()) >= 30)


async def test_second_peer_on_the_same_store_is_refused(config) -> None:
    async with open_runtime_peer(config("alice")):
        with pytest.raises(StoreError):
            async with open_runtime_peer(config("alice")):
                pass


async def test_credentials_of_another_node_are_refused_in_one_line(config, nodes) -> None:
    wrong = PeerConfig(
        cluster="ringrift", node="bob", data=config("bob").data, credentials=nodes.alice,
        listen=Address("127.0.0.1", 0),
    )  # fmt: skip
    with pytest.raises(CredentialsError, match="belongs to node alice"):
        async with open_runtime_peer(wrong):
            pass


async def test_user_exception_propagates_unwrapped(config) -> None:
    with pytest.raises(ZeroDivisionError):
        async with open_runtime_peer(config("alice")):
            _ = 1 // 0


async def test_a_bug_in_the_core_ends_the_peer_with_one_clear_error(config) -> None:
    with pytest.raises(OperationFailed, match="a bug in ringgossip stopped"):
        async with open_runtime_peer(config("alice")) as alice:

            def broken(now: float) -> list[object]:
                raise LookupError("no such thing")

            alice._engine.core.wake = broken
            alice._engine.core.next_wakeup = lambda: 0.0
            await trio.sleep(TIMEOUT)


async def test_closed_peer_raises_peer_gone(config, tmp_path) -> None:
    async with open_runtime_peer(config("alice")) as alice:
        await alice.close()
        with pytest.raises(PeerGone):
            await alice.publish("models", model(tmp_path))
        assert not alice.health_check().healthy


@pytest.mark.slow
async def test_member_with_an_expired_certificate_leaves_and_its_files_stay(
    config, tmp_path, monkeypatch, set_date_ahead
):
    monkeypatch.setattr("ringgossip.runtime.wall_clock._CALENDAR_INTERVAL", 0.1)
    monkeypatch.setattr("ringgossip.net.links._WATCH_INTERVAL", 0.1)
    create_cluster(tmp_path / "authority", "ringrift")
    here = [enroll(tmp_path / "authority", name) for name in ("alice", "bob")]
    late = enroll(tmp_path / "authority", "carol", validity=600)
    settings = [
        replace(config(name), credentials=folder)
        for name, folder in zip(("alice", "bob", "carol"), (*here, late))
    ]
    async with open_runtime_peer(settings[0], embedded=False) as alice:
        seeds = (alice.address,)
        async with (
            open_runtime_peer(replace(settings[1], seeds=seeds), embedded=False) as bob,
            open_runtime_peer(replace(settings[2], seeds=seeds), embedded=False) as carol,
        ):
            await know_each_other(alice, bob, carol)
            assert (await carol.publish("models", model(tmp_path), copies=2, timeout=TIMEOUT)).fulfilled
            async with alice.listen() as events:
                set_date_ahead(601.0)
                await until_async(lambda: {state(peer, "carol") for peer in (alice, bob)} == {"left"})
                # Carol keeps probing. Each packet is refused and counted, but the reports are rate-limited.
                before = alice.counters.get("strangers_refused", 0)
                await until_async(lambda: alice.counters.get("strangers_refused", 0) >= before + 3)
                reasons = []
                with trio.move_on_after(0.2):
                    async for event in events:
                        reasons += [event.reason] if isinstance(event, StrangerRefused) else []
            assert sum("is a clock wrong?): enroll it again" in reason for reason in reasons) >= 1
            # At most one report as dialler and one as acceptor, however many attempts and ports there were.
            assert max(Counter(reasons).values()) <= 2, reasons
            assert state(alice, "bob") == state(bob, "alice") == "alive"
            [artifact] = alice.artifacts("models")
            assert (artifact.origin, artifact.complete) == ("carol", True)


async def test_refusals_of_many_unauthenticated_peers_are_aggregated(config, monkeypatch, clock) -> None:
    monkeypatch.setattr("ringgossip.protocol.event_throttle.STRANGERS_INTERVAL", 3600.0)
    async with open_runtime_peer(config("alice"), embedded=False) as alice, alice.listen() as events:
        for number in range(300):
            with socket.socket(type=socket.SOCK_DGRAM) as stranger:
                stranger.bind((f"127.0.{number // 250 + 1}.{number % 250 + 1}", 0))
                stranger.sendto(b"junk" * 30, tuple(alice.address))
        for _ in range(3):
            with socket.create_connection(tuple(alice.address)) as stranger:
                stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")
            await trio.sleep(0.05)
        await until_async(lambda: alice.counters.get("strangers_refused", 0) >= 303)
        told = []
        clock.jump(3600.0)
        with trio.fail_after(TIMEOUT):
            async for event in events:
                told += [event] if isinstance(event, StrangerRefused) else []
                if sum(event.count for event in told) >= 303:
                    break
    assert sum(event.count for event in told) == 303
    assert len(told) <= 3
    assert max(event.addresses for event in told) >= 200
    assert "it spoke plain HTTP, not TLS" in told[-1].reason


async def test_certificate_is_hidden_from_a_client_without_the_server_name(config) -> None:
    def shown(address: Address) -> bytes:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with socket.create_connection(tuple(address), timeout=TIMEOUT) as plain:
            try:
                with context.wrap_socket(plain) as tls:
                    return tls.getpeercert(binary_form=True) or b""
            except ssl.SSLError:
                return b""

    async with open_runtime_peer(config("alice"), embedded=False) as alice:
        assert not await trio.to_thread.run_sync(shown, alice.address)
        assert not await trio.to_thread.run_sync(shown, alice.address)
    async with open_runtime_peer(config("alice"), embedded=False) as alice:
        await trio.sleep(0.3)
        assert not await trio.to_thread.run_sync(shown, alice.address)


def state(peer: Peer, name: str) -> str:
    return next((member.state for member in peer.members() if member.name == name), "unknown")


@pytest.mark.slow
async def test_a_receipt_counts_holders_with_which_no_link_is_possible(config, tmp_path, monkeypatch):
    listen = Links.listen

    async def only_alice(self: Links, sock: socket.socket) -> None:
        if self._handshaker._credentials.name == "alice":
            await listen(self, sock)
        await trio.sleep_forever()

    monkeypatch.setattr(Links, "listen", only_alice)
    async with (
        open_runtime_peer(config("alice"), embedded=False) as alice,
        open_runtime_peer(config("bob", alice.address), embedded=False) as bob,
        open_runtime_peer(config("carol", alice.address), embedded=False) as carol,
    ):
        await know_each_other(alice, bob, carol)
        receipt = await bob.publish("models", model(tmp_path), copies=2, timeout=TIMEOUT)
        assert receipt.holders == ("alice", "carol")
        assert {link.peer for link in bob._engine.links.all()} == {alice._engine.core.me}


@pytest.mark.slow
@pytest.mark.usefixtures("publishes_at_once")
async def test_full_snapshot_is_kept_only_in_a_storage_group(config, tmp_path, monkeypatch) -> None:
    """Members of a storage group open our snapshot file directly; elsewhere a delta is enough."""
    monkeypatch.setattr("ringgossip.node.opening.Store.open", partial(Store.open, changes_from=0))
    # A frequent version that changes a tenth of the file would be stored in full.
    monkeypatch.setattr("ringgossip.live.snapshots.snapshot_store.LiveDatabases._is_recent", lambda *_: False)
    source = large_games(tmp_path / "g.db", 20)
    for group in (None, "nfs"):
        settings = replace(config("alice"), storage_group=group, data=tmp_path / str(group))
        async with open_runtime_peer(settings, embedded=False) as peer:
            await peer.publish("games", source)
            with closing(sqlite3.connect(source)) as database, database:
                database.execute("UPDATE games SET body = randomblob(40000) WHERE game_id = 1")
            await peer.publish("games", source)
            [artifact] = peer.artifacts("games")
            assert artifact.sequence == 2 and artifact.complete
            assert (artifact.path is not None) == (group is not None)
