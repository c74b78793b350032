"""Byte quotas per origin and per token, in simulated clusters of full peers."""

from dataclasses import replace
from pathlib import Path

import pytest

import ringgossip
from ringgossip._base.disk_use import DiskUse
from ringgossip.config.settings import DiskRules, Quota
from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.events import TransferStalled
from ringgossip.protocol.policy.quotas import Account
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import World
from tests.helpers.cores import KB, ask, core, give_input, rows, sync, told, world_of

HUB, ONE, TWO, ENROLLED = range(4)


def cluster(**quota: int) -> World:
    """Start a hub that takes all npz, two token nodes and an enrolled node."""
    quiet = RuleSettings(want=(), copies=0)
    hub = RuleSettings(want=("npz",), copies=0, quota=Quota(**quota), disk=DiskRules(floor_bytes=0))
    return world_of(
        PeerSpec("hub", rules=hub),
        PeerSpec("one", rules=quiet, joined=True),
        PeerSpec("two", rules=quiet, joined=True),
        PeerSpec("enrolled", rules=quiet),
    )


def publish(world: World, index: int, name: str, size: int, **more: object) -> None:
    world.publish(index, "npz", name, size=size * KB, **more)
    world.run(8.0)


def held(world: World) -> list[str]:
    """Return the versions on the hub, as `origin/name kilobytes`."""
    return sorted(
        f"{one.origin}/{one.name} {one.size // KB}" for one in core(world, HUB).query.inventory_versions()
    )


def set_quota(world: World, **quota: int) -> None:
    hub = core(world, HUB)
    give_input(world.nodes[HUB], hub.change_rules, replace(hub.query.rule_settings(), quota=Quota(**quota)))
    world.run(8.0)


def test_manual_shows_the_keys_of_the_model() -> None:
    text = (Path(ringgossip.__file__).parent / "docs/reference/security.md").read_text()
    assert "quota: {bytes_per_origin: 200 GB, bytes_per_token: 2 TB}" in text
    assert Quota(bytes_per_origin="200 GB", bytes_per_token="2 TB").bytes_per_token == 2 * 10**12


def test_origin_at_its_quota_waits_while_others_arrive_and_resumes_when_it_is_raised() -> None:
    world = cluster(bytes_per_origin=250 * KB)
    for name in "abcd":
        publish(world, ONE, name, 100)
    publish(world, TWO, "a", 200)
    assert held(world) == ["one/a 100", "one/b 100", "two/a 200"]
    assert core(world, HUB).query.full_quotas() == [(Account("one"), 200 * KB, 250 * KB, ("one",), 2)]
    assert [left for _, left in core(world, HUB).machines.transfer.progress.lacked()] == [100 * KB] * 2, (
        "for `top`"
    )
    assert len(told(world, HUB, TransferStalled)) == 1, "one line per origin, not per file"
    assert core(world, HUB).query.explain(ArtifactKey("npz", "one", "c"), "hub", world.now).code == "quota"
    assert "quota" in rows(sync(world, ONE, data_type="npz", targets=("hub",)))["c", "hub"]

    set_quota(world, bytes_per_origin=300 * KB)
    assert held(world) == ["one/a 100", "one/b 100", "one/c 100", "two/a 200"]
    set_quota(world, bytes_per_origin=KB)
    assert len(held(world)) == 4, "a quota never evicts"
    set_quota(world)
    assert len(held(world)) == 5 and core(world, HUB).query.full_quotas() == []


def test_requested_version_that_does_not_fit_is_explained_by_the_quota() -> None:
    world = cluster(bytes_per_origin=50 * KB)
    world.publish(ONE, "games", "a.db", size=100 * KB)
    world.run(8.0)
    hub = core(world, HUB)
    record = hub.query.record(ArtifactKey("games", "one", "a.db"))
    ask(world, HUB, record)
    world.run(8.0)
    assert held(world) == [] and "quota.bytes_per_origin" in hub.machines.explainer.why_not_here(
        record, world.now
    )


def test_new_version_counts_only_its_growth_and_a_smaller_one_makes_room() -> None:
    world = cluster(bytes_per_origin=250 * KB)
    for size in (200, 240, 260):
        publish(world, ONE, "a", size)
    assert held(world) == ["one/a 240"]
    publish(world, ONE, "b", 100)
    publish(world, ONE, "a", 150)
    world.run(8.0)
    assert held(world) == ["one/a 150", "one/b 100"]
    set_quota(world, bytes_per_origin=KB)
    publish(world, ONE, "a", 149)
    assert held(world) == ["one/a 149", "one/b 100"]


def test_versions_that_stay_count_in_full() -> None:
    world = cluster(bytes_per_origin=250 * KB)
    for games in (9, 8, 7):  # Each has fewer games, so its predecessor is kept.
        publish(world, ONE, "a", 100 + games, metadata={"games_total": games})
    for index, versions in ((TWO, 100), (ENROLLED, 2)):
        author, attrs = core(world, index), VersionAttributes(versions=versions)
        author.publish = lambda draft, now, go=author.publish, attrs=attrs: go(
            replace(draft, attrs=attrs), now
        )
        for size in range(101, 105):
            publish(world, index, "a", size)
    assert held(world) == [
        "enrolled/a 103",
        "enrolled/a 104",
        "one/a 108",
        "one/a 109",
        "two/a 101",
        "two/a 102",
    ]


def test_nodes_of_one_token_share_its_quota_also_after_a_restart() -> None:
    world = cluster(bytes_per_token=250 * KB)
    publish(world, ONE, "a", 200)
    world.crash(HUB)
    world.restart(HUB)
    world.run(30.0)
    publish(world, TWO, "a", 100)
    publish(world, ENROLLED, "a", 900)
    assert held(world) == ["enrolled/a 900", "one/a 200"]
    [full] = core(world, HUB).query.full_quotas()
    assert full.account.is_token and (full.used, full.origins) == (200 * KB, ("two",))


def test_by_default_only_token_nodes_are_limited_to_half_the_disk() -> None:
    world = cluster()
    give_input(world.nodes[HUB], core(world, HUB).disk_changed, DiskUse(100 * KB, 900 * KB))
    publish(world, ONE, "a", 501)
    publish(world, TWO, "a", 500)
    publish(world, ENROLLED, "a", 600)
    assert held(world) == ["enrolled/a 600", "two/a 500"]


@pytest.mark.slow
def test_downloads_that_are_never_completed_cannot_fill_the_disk() -> None:
    world = cluster(bytes_per_origin=5000 * KB)
    serving, partials = core(world, ONE).machines.serving, world.nodes[HUB].disk.partials
    serving._heard_get_chunks = lambda *_: []  # It serves manifests, but no chunk.
    for name in "aaaaabcd":
        publish(world, ONE, name, 2000)
        world.run(40.0)
    assert len(partials) == 3, "two versions of a, and b"
    for name in "abcd":
        world.withdraw(ONE, "npz", name)
    world.run(20.0)
    assert not partials and not core(world, HUB).machines.quotas._used


def test_folder_counts_with_the_blocks_that_its_files_take() -> None:
    world = cluster(bytes_per_origin=250 * KB)
    for name, on_disk in (("a/", 200 * KB), ("b/", 200 * KB), ("c/", "much")):
        publish(world, ONE, name, 10, metadata={"disk_bytes": on_disk})
    assert held(world) == ["one/a/ 10", "one/c/ 10"]
