"""Older versions in a simulated cluster: holders keep them, and any peer can list and fetch them."""

from dataclasses import replace
from typing import Any

import pytest
from pytest import MonkeyPatch

from ringgossip.content.record import ArtifactKey, Record, VersionAttributes
from ringgossip.errors import OperationFailed
from ringgossip.events import ArtifactLost, ArtifactShrank, VersionLost
from ringgossip.protocol.core import LINK, Send
from ringgossip.protocol.peer.dispatch import finish
from ringgossip.protocol.replicas.holdings import older_records
from ringgossip.protocol.replicas.holdings.inventory import LEASE_SECONDS
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.requests.answers import RollbackRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import Records, VersionsWanted
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.cores import KB, act, core, give_input, request, told, world_of

KEY = ArtifactKey("models", "n0", "best.pth")


def cluster(*, wants: list[bool], **more: Any) -> World:
    """Start n0, the author, and a peer for each of `wants`: whether it takes models by itself."""
    rules = [RuleSettings(want=("models",) if want else (), copies=0) for want in (False, *wants)]
    return world_of(*(PeerSpec(f"n{index}", rules=one, **more) for index, one in enumerate(rules)))


def publish(world: World, count: int, versions: int = 3, size: int = 100 * KB, pause: float = 8.0) -> None:
    author = core(world, 0)
    plain = author.publish
    with MonkeyPatch.context() as patch:
        attrs = VersionAttributes(versions=versions)
        patch.setattr(author, "publish", lambda draft, now: plain(replace(draft, attrs=attrs), now))
        for _ in range(count):
            world.publish(0, "models", KEY.name, size=size)
            world.run(pause)


def on_disk(world: World, index: int) -> list[int]:
    return sorted(sequence for key, sequence in world.nodes[index].disk.holdings if key == KEY)


def listed(world: World, index: int) -> dict[int, list[str]]:
    """Return the holders of each version, as one peer finds them."""
    peer = core(world, index)
    act(world, index, lambda m, now: m.older_versions.request_missing_records(KEY, now))
    world.run(0.1)
    assert world.run_until(lambda: not peer.machines.older_versions.is_pending(KEY), 20.0) is not None
    return {
        record.sequence: sorted(map(peer.machines.membership.name_of, holders))
        for record, holders in peer.machines.older_versions.available_versions(KEY)
    }


def version(world: World, index: int, sequence: int) -> Record:
    listed(world, index)
    return next(
        one
        for one, _ in core(world, index).machines.older_versions.available_versions(KEY)
        if one.sequence == sequence
    )


def fetch(world: World, index: int, record: Record) -> None:
    peer = core(world, index)
    for _ in range(120):
        act(world, index, lambda m, now: m.older_versions.fetch(record, now))
        world.run(0.5)
        if record in peer.machines.versions.claimed_versions(KEY):
            return
    raise AssertionError(f"version {record.sequence} did not arrive")


def restart(world: World, index: int) -> None:
    world.crash(index)
    world.restart(index)
    world.run(10.0)


def test_holders_keep_the_last_versions_across_a_restart_and_the_author_keeps_none() -> None:
    world = cluster(wants=[True])
    publish(world, 5)
    assert (on_disk(world, 0), on_disk(world, 1)) == ([5], [3, 4, 5])
    restart(world, 1)
    assert on_disk(world, 1) == [3, 4, 5]
    publish(world, 1)
    assert on_disk(world, 1) == [4, 5, 6]
    publish(world, 1, versions=1)
    assert on_disk(world, 1) == [7]


def test_a_peer_that_missed_versions_finds_them_without_changing_its_catalog() -> None:
    world = cluster(wants=[True, True])
    world.crash(2)
    publish(world, 4)
    world.restart(2)
    world.run(20.0)
    late = core(world, 2)
    assert on_disk(world, 2) == [4], "older versions are not repaired"
    assert [record.sequence for record, _ in late.machines.older_versions.available_versions(KEY)] == [4]
    root = late.machines.catalog.root
    assert listed(world, 2) == {4: ["n0", "n1", "n2"], 3: ["n1"], 2: ["n1"]}
    assert late.machines.catalog.root == root == core(world, 1).machines.catalog.root


def test_versions_of_a_dead_holder_are_not_listed() -> None:
    world = cluster(wants=[True, False])
    publish(world, 3)
    assert list(listed(world, 2)) == [3, 2, 1]
    world.crash(1)
    world.run(60.0)
    assert listed(world, 2) == {3: ["n0"]}


def test_a_fetched_version_stays_beside_the_newest_until_its_lease_ends() -> None:
    world = cluster(wants=[True, True])
    world.crash(2)
    publish(world, 3)
    world.restart(2)
    world.run(20.0)
    for sequence in (2, 1):
        fetch(world, 2, version(world, 2, sequence))
    assert world.nodes[2].disk.holdings[KEY, 1].path.endswith("best.pth@1")
    publish(world, 1)
    assert (on_disk(world, 1), on_disk(world, 2)) == ([2, 3, 4], [1, 2, 3, 4])
    assert not told(world, 2, ArtifactShrank)
    world.run(LEASE_SECONDS)
    assert on_disk(world, 2) == [2, 3, 4]


def test_a_fetch_goes_ahead_of_the_newest_version_which_follows() -> None:
    world = cluster(wants=[True, True], down=1e6)
    world.crash(2)
    publish(world, 2)
    world.restart(2)
    world.run(20.0)
    publish(world, 1, size=40_000 * KB, pause=3.0)
    assert core(world, 2).machines.transfer.pulls()
    fetch(world, 2, version(world, 2, sequence=1))
    assert on_disk(world, 2) == [1, 2]
    world.run(90.0)
    assert on_disk(world, 2) == [1, 2, 3]


def test_a_peer_that_takes_no_models_fetches_only_the_requested_version() -> None:
    world = cluster(wants=[True, False])
    publish(world, 3)
    fetch(world, 2, version(world, 2, sequence=1))
    world.run(30.0)
    assert on_disk(world, 2) == [1]


def test_history_ends_at_a_withdrawal_also_for_a_peer_that_never_saw_it() -> None:
    world = cluster(wants=[True, False, False])
    publish(world, 2)
    fetch(world, 2, version(world, 2, sequence=2))
    for index in (1, 2, 3):
        world.crash(index)
    world.withdraw(0, "models", KEY.name)
    world.run(1.0)
    assert not listed(world, 0)
    publish(world, 1)
    for index in (1, 2, 3):
        world.restart(index)
    world.run(20.0)
    assert (on_disk(world, 1), on_disk(world, 2)) == ([4], [2])
    assert list(listed(world, 3)) == [4]


def test_a_record_with_a_false_signature_is_refused() -> None:
    world = cluster(wants=[True, False])
    world.crash(2)
    publish(world, 2)
    world.restart(2)
    world.run(20.0)
    holder, late = core(world, 1), core(world, 2)
    forged = replace(version(world, 1, sequence=1), signature=bytes(64))
    with MonkeyPatch.context() as patch:
        for peer in (holder, core(world, 0)):
            patch.setattr(
                peer.machines.older_versions,
                "on_versions_wanted",
                lambda _, to: [Send(to, Records((forged.packed,)), LINK)],
            )
        assert list(listed(world, 2)) == [2]
    assert late.counters["protocol_errors"]
    assert list(listed(world, 2)) == [2, 1]


def test_a_request_for_unknown_versions_gets_no_reply() -> None:
    world = cluster(wants=[True])
    publish(world, 1)
    unknown = entry_of(Origin().record(manifest_of(2, "unknown")))
    wrong_root = entry_of(version(world, 1, sequence=1))[:40] + bytes(32)
    assert (
        core(world, 1).machines.older_versions.on_versions_wanted(
            VersionsWanted(unknown + wrong_root), core(world, 0).me
        )
        == []
    )


@pytest.mark.slow
def test_the_cache_of_records_is_bounded(monkeypatch: MonkeyPatch) -> None:
    world = cluster(wants=[True, False])
    publish(world, 30, pause=1.0)
    assert len(core(world, 2).machines.older_records._cache[KEY]) <= 5
    monkeypatch.setattr(older_records, "MAX_CACHED", 8)
    for number in (*range(20), *range(20)):
        world.publish(0, "models", f"{number}.pth", size=KB)
        world.run(0.2)
    assert sum(map(len, core(world, 2).machines.older_records._cache.values())) == 8


def test_a_pin_by_the_author_does_not_push_a_version_out_of_the_history() -> None:
    world = cluster(wants=[True])
    publish(world, 3)
    give_input(world.nodes[0], core(world, 0).pin, ticket=900, key=KEY, pinned=True)
    world.run(8.0)
    assert on_disk(world, 1) == [1, 2, 4]


def test_expiry_removes_the_history_too() -> None:
    world = cluster(wants=[True])
    publish(world, 3)
    author = core(world, 0)
    give_input(
        world.nodes[0],
        lambda now: finish(
            author.machines,
            author.machines.authorship.withdraw(900, KEY, now, VersionAttributes(expired=True)),
            now,
        ),
    )
    world.run(120.0)
    assert on_disk(world, 1) == []


# --- rollback ---------------------------------------------------------------------------------


def roll_back(world: World, index: int, sequence: int) -> Record:
    target = version(world, index, sequence)
    request(world, index, RollbackRequest("models", KEY.name, sequence))
    record = core(world, index).machines.catalog.latest("models", KEY.name)
    assert record is not None and record.root == target.root
    return record


def test_a_rollback_is_served_by_a_holder_that_cannot_complete_it() -> None:
    world = cluster(wants=[True, False, False])
    publish(world, 2)
    holder = core(world, 1)
    give_input(
        world.nodes[1], holder.change_rules, replace(holder.machines.rules.settings, receive=(), want=())
    )
    world.run(5.0)
    record = roll_back(world, 2, sequence=1)
    world.run(30.0)
    assert core(world, 2).machines.inventory.holds(record) and not holder.machines.inventory.holds(record)


def test_a_rollback_is_not_lost_while_its_first_copy_is_being_made() -> None:
    world = cluster(wants=[True, False], down=1e6)
    world.crash(2)
    publish(world, 1, size=20_000 * KB, pause=40.0)
    publish(world, 1)
    world.restart(2)
    world.run(20.0)
    holder = core(world, 1)
    give_input(
        world.nodes[1], holder.change_rules, replace(holder.machines.rules.settings, receive=(), want=())
    )
    record = roll_back(world, 2, sequence=1)
    world.run(60.0)
    assert core(world, 2).machines.inventory.holds(record)
    assert not any(told(world, index, event) for index in range(3) for event in (ArtifactLost, VersionLost))


def test_an_author_on_a_shared_disk_gets_its_own_rollback() -> None:
    rules = RuleSettings(want=("models",), copies=0)
    groups = {"n0": "nfs", "n1": None, "n2": "nfs"}
    world = world_of(*(PeerSpec(name, rules=rules, storage_group=group) for name, group in groups.items()))
    publish(world, 2)
    record = roll_back(world, 0, sequence=1)
    world.run(60.0)
    assert core(world, 0).machines.inventory.holds(record)
    shown = core(world, 2).machines.shared_storage.shared_copy(KEY)
    assert shown is not None and shown.record == record


def test_a_node_without_the_right_to_the_name_cannot_roll_it_back() -> None:
    rules = RuleSettings(want=("models",), copies=0)
    world = world_of(PeerSpec("n0", rules=rules), PeerSpec("n1", rules=rules, may=("games",)))
    publish(world, 2)
    with pytest.raises(OperationFailed, match="may publish only games"):
        request(world, 1, RollbackRequest("models", KEY.name, 1))
