"""`keep` evicts a copy only when enough peers have pledged to keep theirs, and never a user's file."""

from dataclasses import replace

from pytest import MonkeyPatch

from ringgossip.config.settings import Keep
from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.events import ArtifactEvicted
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Send, SendPledges
from ringgossip.protocol.policy.persisted_flags import PersistedFlags
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec, World
from ringgossip.wire.messages import Pledged, PledgeWanted
from tests.helpers.artifacts import Origin, manifest_of
from tests.helpers.cores import KB, core, give_input, holders, long_world_of, publish_with, sync, told
from tests.helpers.facts import says


def keepers(*rules: Keep | None, copies: int = 1, groups: dict[int, str] | None = None) -> World:
    """Return peers that want every kind, each with its own `keep` rule. The first peer publishes."""
    specs = [
        PeerSpec(
            f"n{index}",
            storage_group=(groups or {}).get(index),
            rules=RuleSettings(want=tuple(KINDS), copies=copies, keep=() if rule is None else (rule,)),
        )
        for index, rule in enumerate(rules)
    ]
    return long_world_of(*specs)


def fill(world: World, count: int = 5) -> None:
    for number in range(count):
        world.publish(0, "models", f"{number}.pth", size=100 * KB)
        world.run(2.0)


def held(world: World, index: int) -> list[str]:
    return sorted(key.name for key, _ in world.nodes[index].disk.holdings)


def test_older_copies_are_evicted_and_reported_with_remaining_holders() -> None:
    world = keepers(None, Keep(kind="models", newest=2), None)
    fill(world)
    world.run(200.0)
    assert held(world, 1) == ["3.pth", "4.pth"]
    events = told(world, 1, ArtifactEvicted)
    assert [event.artifact for event in events] == [f"models/n0/{number}.pth" for number in range(3)]
    assert events[0].holders and "n1" not in events[0].holders
    assert held(world, 2) == held(world, 0) == [f"{number}.pth" for number in range(5)]


def test_changed_keep_rule_applies_within_seconds() -> None:
    world = keepers(None, None, None)
    fill(world)
    world.run(20.0)
    assert len(held(world, 1)) == 5
    settings = replace(core(world, 1).machines.rules.settings, keep=(Keep(kind="models", newest=2),))
    give_input(world.nodes[1], core(world, 1).change_rules, settings)
    world.run(4.0)
    assert len(held(world, 1)) == 2


def test_evicted_artifact_is_not_downloaded_again_unless_requested() -> None:
    world = keepers(None, Keep(kind="models", newest=1), None)
    fill(world, 2)
    world.run(200.0)
    assert held(world, 1) == ["1.pth"]
    world.crash(1)
    world.restart(1)
    world.run(100.0)
    assert held(world, 1) == ["1.pth"]
    answer = core(world, 1).query.explain(ArtifactKey("models", "n0", "0.pth"), "n1", world.now)
    assert (answer.code, answer.wanted, answer.held) == ("evicted", False, False)
    assert says(answer.sentence, "n1 does not get ... `keep:`")
    report = sync(world, 1, data_type="models", targets=("n1",))
    assert report.success
    assert held(world, 1) == ["0.pth", "1.pth"]


def test_a_new_version_of_what_was_evicted_is_wanted_again() -> None:
    world = keepers(None, Keep(kind="models", newest=1), None)
    fill(world, 2)
    world.run(200.0)
    world.publish(0, "models", "0.pth", size=100 * KB)
    world.run(5.0)
    assert "0.pth" in held(world, 1)


def test_concurrent_evictions_do_not_drop_below_the_copy_target() -> None:
    world = keepers(None, Keep(kind="models", newest=1), Keep(kind="models", newest=1), copies=2)
    fill(world, 3)
    world.run(1000.0)
    for number in range(3):
        assert len(holders(world, "models", "n0", f"{number}.pth")) == 3, "each needs the two others"


def test_copies_that_share_a_disk_count_once() -> None:
    groups = {0: "nfs", 2: "nfs"}
    world = keepers(None, Keep(kind="models", newest=1), None, copies=2, groups=groups)
    fill(world, 3)
    world.run(300.0)
    assert len(held(world, 1)) == 3


def test_age_and_size_limits_evict() -> None:
    world = keepers(None, Keep(kind="models", seconds=100.0), Keep(kind="models", bytes=250 * KB))
    fill(world, 4)
    world.run(90.0)
    assert len(held(world, 2)) == 2
    world.run(300.0)
    assert held(world, 1) == ["0.pth", "1.pth"], "beside their author's own they are the only copies"


def test_user_files_are_never_evicted() -> None:
    world = keepers(Keep(kind="models", newest=1), None, None)
    fill(world, 3)
    world.run(300.0)
    assert held(world, 0) == ["0.pth", "1.pth", "2.pth"]


def test_a_copy_that_was_deleted_unnoticed_is_not_pledged() -> None:
    world = keepers(None, Keep(kind="models", newest=1), None)
    fill(world, 2)
    world.crash(0)
    world.nodes[2].disk.write_error = "the disk is full"
    world.nodes[2].disk.lose(
        next(one for one in core(world, 2).machines.versions.all_visible() if one.name == "0.pth")
    )
    world.run(200.0)
    assert held(world, 1) == ["0.pth", "1.pth"]
    assert [record.name for record in core(world, 2).machines.versions.all_visible()] == ["1.pth"]


def test_pledging_and_evicting_are_mutually_exclusive() -> None:
    world = keepers(None, Keep(kind="models", newest=1), None)
    fill(world, 2)
    peer, now = core(world, 1), world.nodes[1].clock()
    record = next(record for record in peer.machines.versions.all_visible() if record.name == "0.pth")
    entry = entry_of(record)

    def answer() -> list[bool]:
        out = peer.machines.eviction.receive(PledgeWanted(entry), core(world, 2).me, now)
        return [isinstance(effect, SendPledges) for effect in out]

    assert answer() == [True]
    peer.machines.eviction._scan_at = now
    peer.machines.eviction.wake(now)
    assert entry[:32] not in peer.machines.eviction._pending, "it pledged to keep it"
    peer.machines.guard._pledges.clear()
    peer.machines.eviction._scan_at = now
    peer.machines.eviction.wake(now)
    assert answer() == [False]


def test_author_does_not_pledge_a_file_that_it_is_offloading() -> None:
    world = keepers(None, None)

    def is_pledged(name: str, offloaded: bool) -> bool:
        request = PledgeWanted(
            entry_of(publish_with(world, 0, "models", name, attrs=VersionAttributes(offloaded=offloaded)))
        )
        out = core(world, 0).machines.eviction.receive(request, core(world, 1).me, world.nodes[0].clock())
        return any(isinstance(effect, SendPledges) for effect in out)

    assert is_pledged("kept.pth", offloaded=False)
    assert not is_pledged("moved.pth", offloaded=True)


def test_when_copies_fall_short_an_evicted_one_comes_back() -> None:
    world = keepers(None, Keep(kind="models", newest=1), None)
    fill(world, 2)
    world.run(200.0)
    assert held(world, 1) == ["1.pth"]
    world.crash(2, machine=True)
    world.run(300.0)
    assert "0.pth" in held(world, 1)


def lose_games(world: World, versions: int) -> None:
    """Publish a database `versions` times, each time with fewer games."""
    for number in range(versions):
        games = {"games_completed": 1000 - number}
        world.publish(0, "games", "games.db", size=100 * KB, metadata=games)
        world.run(4.0)


def versions(world: World, index: int) -> list[int]:
    return sorted(sequence for _, sequence in world.nodes[index].disk.holdings)


def test_kept_older_versions_count_against_the_limit() -> None:
    world = keepers(None, Keep(kind="games", bytes=250 * KB), None)
    lose_games(world, 6)
    assert versions(world, 1) == versions(world, 2) == [1, 2, 3, 4, 5, 6]
    world.run(200.0)
    assert versions(world, 1) == [5, 6] and versions(world, 2) == [1, 2, 3, 4, 5, 6]
    answer = core(world, 1).query.explain(ArtifactKey("games", "n0", "games.db"), "n1", world.now)
    assert answer.held and answer.wanted, "the newest is as it was"


def test_the_last_copies_of_kept_versions_stay() -> None:
    """Every holder wants to evict them, but a later version with fewer games does not replace them."""
    rule = Keep(kind="games", newest=1)
    world = keepers(None, rule, rule, rule)
    lose_games(world, 5)
    world.run(1500.0)
    for sequence in range(1, 5):
        holder_indices = [index for index in (1, 2, 3) if sequence in versions(world, index)]
        assert len(holder_indices) == 1, sequence


def test_later_version_does_not_satisfy_an_exact_pledge() -> None:
    world = keepers(None, None, None)
    lose_games(world, 2)
    peer, now = core(world, 1), world.nodes[1].clock()
    [kept] = peer.machines.versions.kept_older_versions()

    def pledges(exact: bool) -> bool:
        [answer] = peer.machines.eviction.receive(PledgeWanted(entry_of(kept), exact), core(world, 2).me, now)
        return isinstance(answer, SendPledges)

    assert pledges(exact=True)
    peer.machines.versions.on_copy_lost(kept)
    assert not pledges(exact=True) and pledges(exact=False)


def test_unsolicited_pledge_is_ignored() -> None:
    world = keepers(None, Keep(kind="models", newest=2), None, None)
    fill(world)
    machine, node = core(world, 1).machines.eviction, world.nodes[1]
    machine.on_pin_changed(node.clock())
    out = machine.wake(node.clock() + 4.0)
    asked = [effect.to for effect in out if isinstance(effect, Send)]
    assert asked
    leaving = next(iter(machine._pending.values()))
    [keeper] = leaving.asked
    [other] = {core(world, 2).me, core(world, 3).me} - {keeper}
    pledge = Pledged(entry_of(leaving.removal.record), granted=True)
    assert machine.receive(pledge, other, node.clock() + 4.1) == []
    assert machine.receive(pledge, keeper, node.clock() + 4.1) != []


def test_eviction_flags_have_their_own_larger_limit(monkeypatch: MonkeyPatch) -> None:
    monkeypatch.setattr("ringgossip.protocol.policy.persisted_flags._MAX_ENTRIES", 2)
    monkeypatch.setattr("ringgossip.protocol.policy.persisted_flags._MAX_EVICTED", 3)
    flags, origin = PersistedFlags(), Origin()
    gone = [origin.record(manifest_of(1), f"{number}.db") for number in range(4)]
    for record in gone[:3]:
        flags.mark_evicted(record)
    assert all(map(flags.is_evicted, gone[:3]))
    flags.mark_evicted(gone[3])
    assert [flags.is_evicted(record) for record in gone] == [False, True, True, True]


def test_pledged_or_leased_copy_is_not_overwritten() -> None:
    world = keepers(None, None, None)
    fill(world, 1)
    peer, now = core(world, 1), world.nodes[1].clock()
    [record] = peer.machines.versions.all_visible()
    peer.machines.guard.pledge(record, now + 60, now)
    assert peer.query.overwrite_obstacle(record.key, now)
    assert not peer.query.overwrite_obstacle(record.key, now + 60)
    peer.machines.versions.lease(record, now)
    assert peer.query.overwrite_obstacle(record.key, now + 60)
