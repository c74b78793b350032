"""Background checks of replicas, the disk and the certificate, with real peers on loopback."""

import os
import time
from pathlib import Path

import pytest
import trio

from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules, Scrub
from ringgossip.errors import CredentialsError
from ringgossip.events import CertificateExpires, Event, ReceivingChanged, StorageTrouble
from ringgossip.identity.authority import enroll
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.tokens import join, make_token
from ringgossip.node import housekeeping
from ringgossip.node.opening import open_runtime_peer
from ringgossip.node.peer import Peer
from tests.helpers.facts import says
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import TIMEOUT, until_async

pytestmark = pytest.mark.trio


async def gather(peer: Peer, heard: list[Event], task_status=trio.TASK_STATUS_IGNORED) -> None:
    async with peer.listen() as events:
        task_status.started()
        async for event in events:
            heard.append(event)


async def test_corrupt_replica_is_found_and_downloaded_again(config, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(housekeeping, "SCRUB_INTERVAL", 0.1)
    scrub = Scrub(rest_seconds=0.1)
    path = tmp_path / "best.pth"
    path.write_bytes(os.urandom(3_000_000))
    heard: list[Event] = []
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("bob", alice.address, scrub=scrub)) as bob,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(gather, bob, heard)
        await alice.publish("models", path, copies=1, timeout=TIMEOUT)
        replica = Path(bob.artifacts("models")[0].path)
        with replica.open("r+b") as file:
            file.seek(2_500_000)
            byte = file.read(1)
            file.seek(2_500_000)
            file.write(bytes([byte[0] ^ 1]))
        await until_async(lambda: bob.counters.get("damaged_copies"))
        await until_async(lambda: [a.complete for a in bob.artifacts("models")] == [True])
        assert replica.read_bytes() == path.read_bytes()
        [trouble] = [event for event in heard if isinstance(event, StorageTrouble)]
        assert says(trouble.reason, "not what was signed ... stays")
        nursery.cancel_scope.cancel()
    assert len(list((tmp_path / "data" / "bob" / "damaged").iterdir())) == 1


async def test_scrub_rate_of_zero_disables_scrubbing(config, monkeypatch) -> None:
    monkeypatch.setattr(housekeeping, "SCRUB_INTERVAL", 0.01)
    async with (
        open_runtime_peer(config("alice", scrub=Scrub(bytes_per_second=0))) as alice,
        open_runtime_peer(config("bob")) as bob,
    ):
        await until_async(lambda: bob.counters.get("scrub_rounds"))
        assert "scrub_rounds" not in alice.counters


async def test_freed_memory_is_released_again_and_again(config, monkeypatch) -> None:
    releases: list[None] = []
    monkeypatch.setattr(housekeeping, "_RELEASE_INTERVAL", 0.01)
    monkeypatch.setattr(housekeeping, "release_free_memory", lambda: releases.append(None))
    async with open_runtime_peer(config("alice")):
        await until_async(lambda: len(releases) >= 2)


async def test_certificate_expiry_warns_ahead_and_closes_links(
    config, nodes, tmp_path, monkeypatch, set_date_ahead
) -> None:
    monkeypatch.setattr(housekeeping, "CERTIFICATE_INTERVAL", 0.2)
    folder = enroll(nodes.alice.parent.parent, "carol", tmp_path / "short", validity=600.0)
    heard: list[Event] = []
    async with (
        open_runtime_peer(config("alice")) as alice,
        open_runtime_peer(config("carol", alice.address, credentials=folder)) as carol,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(gather, carol, heard)
        await until_async(lambda: alice.status()["links"])

        def told() -> list[str]:
            return [event.reason for event in heard if isinstance(event, CertificateExpires)]

        await until_async(told)
        assert says(told()[0], "carol ... less than a day ... `ringgossip enroll")
        set_date_ahead(601.0)
        await until_async(lambda: len(told()) > 1)
        assert says(told()[1], "has expired ... refuse")
        await until_async(lambda: not alice.status()["links"])
        await until_async(lambda: alice.counters.get("strangers_refused"))
        nursery.cancel_scope.cancel()
    monkeypatch.undo()
    folder = enroll(nodes.alice.parent.parent, "carol", tmp_path / "expired", validity=-1.0)
    with pytest.raises(CredentialsError, match="has expired: run `ringgossip enroll DIR --node carol"):
        async with open_runtime_peer(config("carol", credentials=folder)):
            pass


async def test_token_node_membership_expires_with_the_token(
    nodes, config, tmp_path, monkeypatch, set_date_ahead
) -> None:
    monkeypatch.setattr(housekeeping, "CERTIFICATE_INTERVAL", 0.2)
    async with open_runtime_peer(config("alice")) as alice, trio.open_nursery() as nursery:
        authority = nodes.alice.parent.parent
        token = make_token(authority, "spot-*", validity=600.0, seeds=(str(alice.address),))
        folder = tmp_path / "spot"
        name = join(token, folder).name
        heard: list[Event] = []
        async with open_runtime_peer(config("carol", alice.address, node=name, credentials=folder)) as spot:
            await nursery.start(gather, spot, heard)
            await until_async(lambda: alice.status()["links"])

            def told() -> list[str]:
                return [event.reason for event in heard if isinstance(event, CertificateExpires)]

            await until_async(told)
            assert says(told()[0], "less than a day ... `ringgossip extend token-")
            set_date_ahead(601.0)
            await until_async(lambda: "has expired" in told()[-1])
            await until_async(lambda: not alice.status()["links"])
            nursery.cancel_scope.cancel()
    with pytest.raises(CredentialsError, match=r"expired.*new token"):
        Credentials.load(folder, time.time)


async def test_expiry_message_counts_days(nodes) -> None:
    certificate = Credentials.load(nodes.alice).certificate
    assert housekeeping.expiry(certificate, certificate.not_after - time.time(), Path("/x")) is None
    assert "in 20 days" in housekeeping.expiry(certificate, 20 * 86400.0, Path("/x")).text
    assert "in a day" in housekeeping.expiry(certificate, 86500.0, Path("/x")).text
    codes = [housekeeping.expiry(certificate, left, Path("/x")).code for left in (1.0, 0.0)]
    assert codes == ["certificate_expires", "certificate_expired"]


async def test_removed_data_folder_is_reported(config, monkeypatch) -> None:
    monkeypatch.setattr(housekeeping, "FOLDER_INTERVAL", 0.05)
    heard: list[Event] = []
    async with open_runtime_peer(config("alice")) as alice, trio.open_nursery() as nursery:
        await nursery.start(gather, alice, heard)
        await trio.sleep(0.2)
        assert not any(isinstance(event, StorageTrouble) for event in heard)
        data = alice.config.data
        data.rename(data.with_name("elsewhere"))
        await until_async(lambda: any("restart this peer" in getattr(event, "reason", "") for event in heard))
        data.mkdir()
        (data / "lock").touch()
        await trio.sleep(0.2)
        heard.clear()  # drop the events from before the lock file existed
        await until_async(
            lambda: any("removed or replaced" in getattr(event, "reason", "") for event in heard)
        )
        nursery.cancel_scope.cancel()


async def test_peer_stops_receiving_when_its_disk_fills_up(config, monkeypatch) -> None:
    rules = DiskRules(stop_percent=50, resume_percent=40, min_free_bytes=10**9)
    use = [DiskUse(10**9, 9 * 10**9)]
    monkeypatch.setattr("ringgossip.runtime.store.disk_use", lambda _: use[0])
    heard: list[Event] = []
    async with (
        open_runtime_peer(config("alice", disk=rules, interval_seconds=0.1)) as alice,
        trio.open_nursery() as nursery,
    ):
        await nursery.start(gather, alice, heard)
        use[0] = DiskUse(95 * 10**8, 5 * 10**8)
        await until_async(
            lambda: any(isinstance(event, ReceivingChanged) and event.reason for event in heard)
        )
        nursery.cancel_scope.cancel()
