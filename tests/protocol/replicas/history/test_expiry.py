"""Retention rules, expiry by age and by count, pins, and wrong clocks, in simulated clusters."""

from dataclasses import replace

import pytest
import yaml

from ringgossip.config import RetentionRule, load_config
from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactExpired
from ringgossip.kinds import KINDS
from ringgossip.protocol.core import Draft, RemoveCopy
from ringgossip.protocol.settings import RuleSettings, rules_of
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, give_input, long_world_of, told
from tests.helpers.manual import TEXTS

DAY = 86400
KEY = ArtifactKey("games", "n0", "g.db")


def cluster(*rules, count=3, ephemeral=()):
    """Return peers that take everything; only the first has retention rules."""
    usual = RuleSettings(want=tuple(KINDS), copies=1)
    return long_world_of(
        *[
            PeerSpec(
                f"n{index}",
                ephemeral=index in ephemeral,
                rules=replace(usual, retention=rules) if index == 0 else usual,
            )
            for index in range(count)
        ]
    )


def aging(count=3):
    """Return a cluster in which every node holds a database that expires after 300 seconds."""
    world = cluster(RetentionRule(kind="games", seconds=300), count=count)
    world.publish(0, "games", "g.db", size=100 * KB)
    world.run(5.0)
    assert [held(world, index) for index in range(count)] == [["g.db"]] * count
    return world


def held(world, index):
    return sorted(key.name for key, _ in world.nodes[index].disk.holdings)


def state(world, index, key=KEY):
    catalog = core(world, index).machines.catalog
    return catalog.unlisted(catalog.get(key))


def pin(world, index, key=KEY, pinned=True):
    give_input(world.nodes[index], core(world, index).pin, ticket=0, key=key, pinned=pinned)
    world.run(3.0)


def set_clock(world, index, by):
    world.nodes[index].clock.wall_offset += by
    world.run(31.0)


def checkpoints(world, steps):
    for step in steps:
        world.publish(0, "models", f"checkpoint-{step}", size=100 * KB)
        world.run(4.0)


def test_older_version_of_the_same_epoch_lives_as_long_as_the_newest():
    world = aging()
    query, ended_versions = core(world, 1).query, core(world, 1).machines.ended_versions
    first = query.record(KEY)
    for _ in range(2):
        assert not ended_versions.is_expired_earlier_file(first)
        world.run(170.0)
        world.publish(0, "games", "g.db", size=query.record(KEY).size + KB)
        world.run(5.0)
    assert not ended_versions.is_expired_earlier_file(first)


def test_manual_example_is_a_valid_configuration(tmp_path):
    example = yaml.safe_load(TEXTS["roll-back-and-free-space.md"].split("```yaml\n")[1].split("```")[0])
    (tmp_path / "node.yaml").write_text(yaml.safe_dump({"cluster": "c", "node": "n", "data": "d"} | example))
    assert rules_of(load_config(tmp_path / "node.yaml", {})).retention == (
        RetentionRule(kind="models", match="best.pth", versions=5),
        RetentionRule(kind="models", match="checkpoint-*", newest=3, authors="all"),
        RetentionRule(kind="games", seconds=30 * DAY),
    )


def test_artifact_expires_everywhere_after_its_author_is_gone():
    world = aging()
    world.publish(1, "games", "other.db", size=100 * KB)
    world.run(2.0)
    world.crash(0, machine=True)
    world.run(280.0)
    assert state(world, 1) == "" and held(world, 1) == ["g.db", "other.db"]
    world.run(20.0)
    for index in (1, 2):
        assert state(world, index) == "expired"
        assert held(world, index) == ["other.db"], "a rule affects only its author's artifacts"
        assert [event.artifact for event in told(world, index, ArtifactExpired)] == [KEY.text]


def test_new_version_restarts_the_lifetime():
    world = aging()
    world.run(200.0)
    world.publish(0, "games", "g.db", size=100 * KB)
    world.run(200.0)
    assert held(world, 1) == ["g.db"]
    world.run(110.0)
    assert [held(world, index) for index in range(3)] == [[], [], []]


def test_restart_alone_does_not_relist_what_expired():
    world = aging()
    world.run(310.0)
    for index in range(3):
        world.crash(index)
    world.restart(1)
    assert state(world, 1) == "expired"


def test_node_that_was_down_keeps_its_copy_if_a_newer_version_exists():
    world = aging()
    world.crash(2)
    world.run(250.0)
    world.publish(0, "games", "g.db", size=100 * KB, changed=0.1)
    world.run(100.0)
    world.restart(2)
    core(world, 2).machines.anti_entropy.receive = lambda *message: []  # The catalog exchange is slow.
    world.run(10.0)
    assert state(world, 2) == "expired" and held(world, 2) == ["g.db"]
    del core(world, 2).machines.anti_entropy.receive
    assert world.run_until(lambda: not held(world, 2), 120.0, 0.1) is None
    assert world.nodes[2].disk.holds(KEY, 2)


def test_node_that_is_alone_expires_nothing_by_age():
    world = aging()
    world.crash(0)
    world.crash(1)
    world.run(900.0)
    assert state(world, 2) == "" and held(world, 2) == ["g.db"]
    world.restart(1)
    world.run(120.0)
    assert held(world, 1) == held(world, 2) == []


@pytest.mark.parametrize("count", [2, 3])
def test_node_with_a_wrong_clock_expires_nothing_by_age(count):
    world = aging(count)
    set_clock(world, 1, DAY)
    assert [held(world, index) for index in range(count)] == [["g.db"]] * count
    world.run(400.0)
    assert held(world, 1) == ["g.db"]
    assert held(world, 0) == ([] if count == 3 else ["g.db"]), "two clocks that disagree have no majority"


def test_author_with_a_wrong_clock_stamps_its_records_with_the_median():
    world = cluster(RetentionRule(kind="games", seconds=300))
    set_clock(world, 0, -DAY / 2)
    world.publish(0, "games", "g.db", size=100 * KB)
    world.run(5.0)
    published_at = core(world, 1).machines.catalog.get(KEY).attrs.published_at / 1000
    assert published_at == pytest.approx(world.nodes[1].clock.wall() - 5, abs=3)
    assert held(world, 1) == ["g.db"]


def test_corrected_clocks_let_new_publications_live():
    world = aging()
    for by in (DAY, -DAY):
        for index in range(3):
            world.nodes[index].clock.wall_offset += by
        world.run(70.0)
    world.publish(0, "games", "new.db", size=100 * KB)
    world.run(10.0)
    assert held(world, 1) == ["new.db"]


def test_count_rule_expires_older_names_and_spares_the_rest():
    world = cluster(RetentionRule(kind="models", match="checkpoint-*", newest=2))
    world.publish(0, "models", "best.pth", size=100 * KB)
    checkpoints(world, (8, 9, 10, 11))
    assert held(world, 1) == held(world, 2) == ["best.pth", "checkpoint-10", "checkpoint-11"]
    assert state(world, 2, ArtifactKey("models", "n0", "checkpoint-8")) == "expired"
    world.checks.user_files_untouched()


def test_count_rule_waits_until_the_successors_are_safe():
    world = cluster(RetentionRule(kind="models", newest=1), ephemeral=(1, 2))
    world.crash(2)
    world.run(60.0)
    checkpoints(world, (1, 2))
    world.run(60.0)
    assert held(world, 1) == ["checkpoint-1", "checkpoint-2"], "one ephemeral holder is not safe"
    world.restart(2)
    world.run(30.0)
    assert held(world, 1) == held(world, 2) == ["checkpoint-2"]


def test_count_rule_orders_by_source_mtime():
    world = cluster(RetentionRule(kind="models", newest=1))
    author = core(world, 0)
    publish, times = author.publish, iter((2 * 10**9, 10**9))
    author.publish = lambda draft, now: publish(
        replace(draft, attrs=draft.attrs._replace(modified_ns=next(times))), now
    )
    checkpoints(world, ("new", "old"))
    assert held(world, 1) == ["checkpoint-new"]


def test_scan_does_not_revive_expired_content_but_publish_does():
    world = aging()
    record = core(world, 0).machines.catalog.get(KEY)
    world.run(310.0)
    same = ("games", "g.db", record.size, record.chunk_size, record.root, record.metadata)
    give_input(world.nodes[0], core(world, 0).publish, Draft(98, *same, revive=False))
    world.run(5.0)
    assert state(world, 1) == "expired"
    world.publish(0, "games", "g.db", size=100 * KB, same_as="g.db")
    world.run(5.0)
    assert state(world, 1) == "" and held(world, 1) == ["g.db"]
    assert core(world, 1).machines.catalog.get(KEY).attrs.since == 1


def test_rule_added_later_reaches_what_was_published_before():
    world = cluster()
    world.publish(0, "games", "g.db", size=100 * KB)
    world.run(100.0)
    before = core(world, 1).machines.catalog.get(KEY)
    rules = replace(
        core(world, 0).machines.rules.settings, retention=(RetentionRule(kind="games", seconds=200),)
    )
    give_input(world.nodes[0], core(world, 0).change_rules, rules)
    world.run(90.0)
    after = core(world, 1).machines.catalog.get(KEY)
    assert (after.sequence, after.stamp, after.root) == (2, before.stamp, before.root)
    world.run(20.0)
    assert held(world, 1) == []


def test_withdrawal_does_not_postpone_expiry():
    world = aging()
    world.run(200.0)
    world.withdraw(0, "games", "g.db")
    world.run(10.0)
    assert state(world, 1) == "withdrawn" and held(world, 1) == ["g.db"]
    world.run(100.0)
    assert held(world, 1) == []


def test_pin_on_a_holder_keeps_only_its_copy_also_over_a_restart():
    world = aging()
    pin(world, 1)
    world.crash(1)
    world.restart(1)
    world.run(400.0)
    assert (held(world, 1), held(world, 2)) == (["g.db"], [])
    pin(world, 1, pinned=False)
    assert held(world, 1) == []


def test_pin_on_the_author_holds_everywhere_and_for_later_versions():
    world = aging()
    pin(world, 0)
    world.publish(0, "games", "g.db", size=100 * KB)
    world.run(5.0)
    world.crash(0)
    world.run(400.0)
    assert state(world, 2) == "" and held(world, 2) == ["g.db"]
    world.restart(0)
    world.run(20.0)
    pin(world, 0, pinned=False)
    assert held(world, 2) == []


def test_pin_does_not_change_which_version_counts_and_is_not_counted():
    world = cluster(RetentionRule(kind="models", newest=1))
    checkpoints(world, (1,))
    world.publish(1, "models", "checkpoint-1", size=100 * KB)
    world.run(4.0)
    pin(world, 0, ArtifactKey("models", "n0", "checkpoint-1"))
    assert core(world, 2).machines.catalog.latest("models", "checkpoint-1").origin == "n1"
    checkpoints(world, (2, 3))
    assert held(world, 2) == ["checkpoint-1", "checkpoint-1", "checkpoint-3"]


def test_expired_artifacts_leave_no_deadline():
    world = aging()
    world.run(400.0)
    for index in range(3):
        peer = core(world, index)
        assert (
            peer.machines.expiry.next_wakeup() == peer.machines.retention_rules.next_wakeup() == float("inf")
        )


def test_newest_counts_the_names_of_all_listed_patterns_together():
    world = cluster(RetentionRule(kind="models", match=["*-1", "*-3", "*-4"], newest=2))
    checkpoints(world, [1, 2, 3, 4])
    world.run(60.0)
    assert held(world, 1) == ["checkpoint-2", "checkpoint-3", "checkpoint-4"]


def test_explain_says_that_expiry_removes_replicas():
    world = aging()
    world.run(330.0)
    text = str(core(world, 1).query.explain(KEY, "n1", world.now))
    assert "removed" in text and "stay where they are" not in text


def test_expired_copy_goes_although_an_upload_began_between_its_sweep_and_its_removal():
    world = aging()
    machines = core(world, 1).machines
    record, wake = machines.catalog.get(KEY), machines.expiry.wake

    def wake_before_the_bucket(now):
        out = wake(now)
        if any(isinstance(notice, RemoveCopy) for notice in out):
            machines.versions.retain(record)
            del machines.expiry.wake
        return out

    machines.expiry.wake = wake_before_the_bucket
    world.run(305.0)
    assert held(world, 1) == ["g.db"]
    machines.versions.release(record)
    world.run(10.0)
    assert held(world, 1) == []
