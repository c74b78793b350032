"""Ended records leave memory and still count, in simulated clusters."""

import pytest

from ringgossip.config import RetentionRule
from ringgossip.config.bucket import Bucket
from ringgossip.content.catalog import Catalog, CatalogLimits
from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.requests.answers import WaitRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.cores import KB, core, holders, long_world_of, request

KEY = ArtifactKey("models", "n0", "m.pth")


def cluster(seconds: int = 0, bucket: Bucket | None = None, want: tuple[str, ...] = ("models",)) -> World:
    retention = (RetentionRule(kind="models", seconds=seconds),) if seconds else ()
    author = RuleSettings(copies=0, retention=retention)
    world = long_world_of(
        PeerSpec("n0", rules=author), PeerSpec("n1", rules=RuleSettings(copies=0, want=want, bucket=bucket))
    )
    world.publish(0, "models", KEY.name, size=10 * KB)
    world.run(10.0)
    return world


def catalog(world: World, index: int) -> Catalog:
    return core(world, index).machines.catalog


def restart(world: World, index: int) -> None:
    world.crash(index)
    world.restart(index)
    world.run(20.0)


def test_expired_record_is_not_read_again_until_its_name_is_published_again() -> None:
    world = cluster(seconds=30)
    world.run(60.0)
    for index in (0, 1):
        restart(world, index)
    world.run(300.0)
    assert [(len(one.archive), one.archive.reads) for one in (catalog(world, 1),)] == [(1, 0)]
    assert catalog(world, 0).root == catalog(world, 1).root and not list(catalog(world, 1).records())
    world.publish(0, "models", KEY.name, size=20 * KB)
    world.run(5.0)
    assert holders(world, *KEY, sequence=2) == {"n0", "n1"} and not len(catalog(world, 1).archive)


def test_withdrawal_stays_in_memory_while_a_copy_is_held() -> None:
    world = cluster()
    world.withdraw(0, "models", KEY.name)
    world.run(60.0)
    assert holders(world, *KEY) >= {"n1"} and not len(catalog(world, 1).archive)


def test_records_stay_in_memory_while_the_disk_fails() -> None:
    world = cluster(want=("npz",))
    world.withdraw(0, "models", KEY.name)
    world.run(3.0)
    world.nodes[1].disk.write_error = "the disk is full"
    world.run(100.0)
    assert not len(catalog(world, 1).archive)
    world.nodes[1].disk.write_error = None
    world.run(100.0)
    assert len(catalog(world, 1).archive) == 1


@pytest.mark.slow
def test_bucket_scans_read_no_archived_record_and_a_missed_withdrawal_is_stored() -> None:
    world = cluster(bucket=Bucket(url="s3://bucket"))
    bucket = world.nodes[0].shared.bucket
    world.publish(0, "models", "other.pth", size=10 * KB)
    world.run(20.0)
    for record in core(world, 1).query.all_visible():
        world.nodes[1].disk.lose(record)
    world.withdraw(0, "models", "other.pth")
    world.run(20.0)
    bucket.outage = "HTTP 503"
    world.withdraw(0, "models", KEY.name)
    world.run(3.0)
    restart(world, 1)
    assert len(catalog(world, 1).archive) == 2
    bucket.outage = ""
    world.run(1500.0)
    assert core(world, 1).machines.bucket.contents.sequence(KEY) == 2
    assert len(catalog(world, 1).archive) == 2 and catalog(world, 1).archive.reads == 1


@pytest.mark.slow
def test_newcomer_gets_a_model_before_the_ended_records() -> None:
    rules = RuleSettings(copies=0, want=("models",))
    # At this rate the ended records take about ten seconds.
    world = World([PeerSpec(name, rules=rules, up=100 * KB) for name in ("n0", "n1")], check=False)
    gone = Origin("gone", world.authority)
    world.nodes[0].disk.put_certificate(gone.signer.certificate.der)
    for number in range(4000):
        record = gone.record(
            manifest_of(1), str(number), "models", cluster=world.authority.cluster, withdrawn=True
        )
        world.nodes[0].disk.put_record(record, ours=False)
    world.start(0)
    world.run(15.0)
    world.publish(0, "models", KEY.name, size=10 * KB)
    world.run(15.0)
    world.start(1)
    started = world.now
    assert request(world, 1, WaitRequest(kind="models", name=KEY.name, timeout=60.0)).record.key == KEY
    assert len(catalog(world, 1)) < 2000 and world.now < started + 9.0
    assert world.run_until(lambda: len(catalog(world, 1).archive) == 4000, 300.0, 1.0) is not None
    assert catalog(world, 0).root == catalog(world, 1).root and not catalog(world, 0).archive.reads


def test_author_is_warned_at_four_fifths_of_its_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.content.catalog.CatalogLimits", lambda: CatalogLimits(5))
    world = cluster(seconds=5)

    def remedies(index: int) -> list[str]:
        found = core(world, index).query.problems(world.now)
        return [one.remedy for one in found if one.code == "names_running_out"]

    for name in "abc":
        assert not remedies(0)
        world.publish(0, "models", name, size=KB)
        world.run(30.0)
    restart(world, 0)
    assert "`as:`" in remedies(0)[0] and "folders" in remedies(0)[0] and not remedies(1)
