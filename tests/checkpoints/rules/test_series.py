"""Expiry by count across trainers, on slow nodes, and what it does to the version that counts."""

from dataclasses import replace

import pytest

from ringgossip.config.settings import RetentionRule
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, VersionAttributes
from ringgossip.errors import OperationFailed, TimedOut, UsageError
from ringgossip.protocol.catalog.version_choice import Slot
from ringgossip.protocol.requests.answers import GcRequest, RollbackRequest, WaitRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.world import PeerSpec
from tests.helpers.cores import KB, core, give_input, publish_with, request, world_of

TAKES = RuleSettings(want=("models",), copies=1)
OLD, NEW, READER = 0, 1, 2


def rule(newest=2, authors="all"):
    return replace(
        TAKES, retention=(RetentionRule(kind="models", match="c*", newest=newest, authors=authors),)
    )


def cluster(old, new, **successor):
    return world_of(
        PeerSpec("old", rules=old), PeerSpec("new", rules=new, **successor), PeerSpec("r", rules=TAKES)
    )


def save(world, index, *, steps, **attrs):
    for step in steps:
        modified = int(world.nodes[index].clock.wall() * 1e9)
        publish_with(
            world, index, "models", f"c{step}", attrs=VersionAttributes(modified_ns=modified, **attrs)
        )


def listed(world, index=READER):
    return sorted(f"{one.origin}/{one.name}" for one in core(world, index).query.listed())


def held(world, index=READER):
    return sorted(f"{one.origin}/{one.name}" for one in core(world, index).query.inventory_versions())


def taken_over(old, new, *, steps, **successor):
    world = cluster(old, new, **successor)
    save(world, OLD, steps=[1, 2])
    world.crash(OLD, machine=True)
    save(world, NEW, steps=steps)
    world.run(10.0)
    return world


def test_successor_expires_the_checkpoints_of_a_dead_trainer_one_by_one():
    world = taken_over(rule(), rule(), steps=[3])
    assert held(world) == listed(world) == ["new/c3", "old/c2"]
    save(world, NEW, steps=[4, 5, 6])
    world.crash(READER)
    world.restart(READER)
    world.run(20.0)
    assert held(world) == listed(world) == ["new/c5", "new/c6"], "an expired record still carries its cutoff"


@pytest.mark.parametrize(
    ("old", "new", "successor"),
    [
        (rule(authors="own"), rule(), {}),
        (rule(), rule(authors="own"), {}),
        (rule(), rule(), {"may": ("models:c3", "models:c4")}),
    ],
)
def test_cutoff_needs_consent_and_the_right_to_the_name(old, new, successor):
    assert held(taken_over(old, new, steps=[3, 4], **successor)) == ["new/c3", "new/c4", "old/c1", "old/c2"]


def test_largest_count_applies_until_its_names_have_expired():
    world = taken_over(rule(3), rule(1), steps=[3, 4])
    assert listed(world) == ["new/c3", "new/c4", "old/c2"]
    save(world, NEW, steps=[5])
    world.run(10.0)
    assert listed(world) == ["new/c5"]


def test_leftovers_raise_no_cutoff_and_pins_are_exempt():
    world = cluster(rule(), rule())
    save(world, OLD, steps=[1, 2])
    give_input(
        world.nodes[OLD], core(world, OLD).pin, ticket=0, key=ArtifactKey("models", "old", "c1"), pinned=True
    )
    save(world, NEW, steps=[3, 4], preexisting=True)
    assert len(listed(world)) == 4
    save(world, NEW, steps=[5, 6])
    assert listed(world) == ["new/c5", "new/c6", "old/c1"]


def test_successor_whose_clock_is_behind_loses_no_new_checkpoint():
    world = cluster(rule(), rule())
    world.nodes[NEW].clock.wall_offset -= 500
    world.run(31.0)
    save(world, OLD, steps=[1, 2])
    save(world, NEW, steps=[3, 4])
    assert listed(world) == ["new/c3", "new/c4"]


def ago(world, seconds):
    return int((world.nodes[READER].clock.wall() - seconds) * 1e9)


@pytest.mark.parametrize("authors", ["own", "all"])
def test_copied_run_is_ordered_by_its_numbers_also_across_a_restart(authors):
    world = cluster(rule(2, authors), TAKES)
    copied = ago(world, 100)
    for index, step in enumerate((10, 11, 8, 9)):
        attrs = VersionAttributes(modified_ns=copied + index * 10**9, preexisting=True)
        publish_with(world, OLD, "models", f"c{step}", attrs=attrs)
        world.crash(OLD)
        world.restart(OLD)
        world.run(15.0)
    assert listed(world) == ["old/c10", "old/c11"]
    save(world, OLD, steps=[1])
    assert listed(world) == ["old/c1", "old/c11"], "a run that begins again is newer"


@pytest.mark.parametrize("step", [1, 2])
@pytest.mark.parametrize("is_rewritten", [False, True])
def test_only_a_rewritten_folder_gets_a_new_position(step, is_rewritten):
    def write(step, *files):
        publish_with(
            world, OLD, "models", f"c{step}/", attrs=VersionAttributes(modified_ns=max(files)[0]), files=files
        )
        return files[0]

    world = cluster(rule(), TAKES)
    weights = {one: write(one, (ago(world, 0), 99 * KB)) for one in (1, 2, 3)}
    write(step, (ago(world, 0), 99 * KB) if is_rewritten else weights[step], (ago(world, 0), 20))
    write(4, (ago(world, 0), 99 * KB))
    assert listed(world) == [f"old/c{step if is_rewritten else 3}/", "old/c4/"]


def test_checkpoint_after_the_clock_was_set_back_is_the_newest():
    world = cluster(rule(1, "own"), TAKES)
    save(world, OLD, steps=[1])
    world.nodes[OLD].clock.wall_offset -= 500
    world.run(31.0)
    save(world, OLD, steps=[2])
    assert listed(world) == ["old/c2"]


@pytest.mark.parametrize("trainer", [OLD, NEW])
def test_target_stays_until_its_pointer_moves(trainer):
    def point(index, name):
        target = Target.of("models", name, core(world, index).query.latest("models", name).root.hex())
        publish_with(world, index, "models", "best", metadata=target.metadata)

    world = cluster(rule(1), rule(1))
    save(world, OLD, steps=[1])
    point(OLD, "c1")
    save(world, trainer, steps=[2, 3])
    assert "old/c1" in listed(world)
    point(NEW, "c3")
    assert [name[4:] for name in listed(world) if "best" not in name] == ["c3"]


@pytest.mark.parametrize("trainer", [OLD, NEW])
def test_files_of_one_checkpoint_count_and_end_together(trainer):
    world = cluster(rule(1), rule(1))
    save(world, OLD, steps=["1/a", "1/b"])
    save(world, trainer, steps=["2/a"])
    assert sorted(name[4:] for name in listed(world)) == ["c1/a", "c1/b", "c2/a"]
    save(world, trainer, steps=["2/b"])
    assert [name[4:] for name in listed(world)] == ["c2/a", "c2/b"]


def test_rule_without_a_pattern_groups_only_the_usual_checkpoint_folders():
    world = cluster(replace(TAKES, retention=(RetentionRule(kind="models", newest=2),)), TAKES)
    save(world, OLD, steps=["1/a", "1/b", "1/checkpoint-5/a", "1/checkpoint-5/b"])
    assert listed(world) == ["old/c1/b", "old/c1/checkpoint-5/a", "old/c1/checkpoint-5/b"]


def test_retiring_the_signer_cancels_its_cutoff():
    world = taken_over(rule(), rule(), steps=[3, 4])
    world.retire("new", READER)
    world.run(5.0)
    assert listed(world) == ["old/c1", "old/c2"]


@pytest.mark.parametrize("fields", [{"kind": "games", "newest": 1}, {"kind": "models", "seconds": 5}])
def test_authors_all_that_could_not_act_is_refused(fields):
    with pytest.raises(UsageError, match="authors: all"):
        RetentionRule(authors="all", **fields)


def test_expiry_by_count_uncovers_no_earlier_author_and_hides_no_later_one():
    world = cluster(rule(1, "own"), rule(1, "own"))
    save(world, OLD, steps=[2])
    save(world, NEW, steps=[2, 3])
    with pytest.raises(TimedOut, match="expired"):
        request(world, READER, WaitRequest("models", "c2", timeout=2.0))
    assert request(world, READER, WaitRequest("models", "c2", "old")).record.origin == "old"
    catalog = core(world, READER).machines.catalog
    assert catalog.newer_author(catalog.get(ArtifactKey("models", "old", "c2"))) == "new"
    save(world, OLD, steps=[3])
    save(world, NEW, steps=[4])
    assert request(world, READER, WaitRequest("models", "c3")).record.origin == "old"


def test_marker_does_not_replace_the_last_checkpoint_of_a_slow_node():
    slow = PeerSpec("r", rules=TAKES, down=400 * KB)
    world = world_of(PeerSpec("old", rules=rule(1)), PeerSpec("fast", rules=TAKES), slow)
    for name, size in (("c1", 100 * KB), ("c2.started", 0), ("c2", 40_000 * KB)):
        world.publish(OLD, "models", name, size=size)
        world.run(20.0)
    assert (listed(world), held(world)) == (["old/c2", "old/c2.started"], ["old/c1", "old/c2.started"])


def test_slow_node_finishes_and_keeps_one_checkpoint_until_gc_is_forced():
    world = world_of(
        PeerSpec("old", rules=rule(1)),
        PeerSpec("fast", rules=TAKES),
        PeerSpec("r", rules=TAKES, down=400 * KB),
    )
    for step in range(8):
        world.publish(OLD, "models", f"c{step}", size=4000 * KB)
        world.run(2.5)
    [record] = core(world, READER).query.inventory_versions()
    assert core(world, READER).query.is_unlisted(record.key)
    assert core(world, READER).query.delivery(Slot.of(record.key), None) == record
    [row] = request(world, READER, GcRequest())
    assert row.obstacle
    [row] = request(world, READER, GcRequest(force=True))
    assert not row.obstacle and not core(world, READER).query.holds(record)
    world.run(60.0)
    assert held(world) == held(world, 1) == ["old/c7"]


def test_renamed_file_can_be_rolled_back_before_its_next_version():
    world, key = cluster(TAKES, TAKES), ArtifactKey("models", "old", "best")
    good = publish_with(world, OLD, "models", "best", attrs=VersionAttributes(versions=3))
    publish_with(world, OLD, "models", "best", attrs=VersionAttributes(versions=3))
    give_input(world.nodes[OLD], core(world, OLD).withdraw, ticket=0, key=key, renamed=True)
    world.run(5.0)
    assert all(row.obstacle for row in request(world, READER, GcRequest()))
    request(world, READER, RollbackRequest("models", "best", good.sequence))
    assert request(world, NEW, WaitRequest("models", "best", newer_than=3)).record.root == good.root


def test_rollback_of_a_pointer_whose_target_has_expired_is_refused():
    world = cluster(rule(1), TAKES)
    for step in (1, 2):
        save(world, OLD, steps=[step])
        root = core(world, OLD).query.latest("models", f"c{step}").root
        named = Target.of("models", f"c{step}", root.hex())
        publish_with(
            world, OLD, "models", "latest", attrs=VersionAttributes(versions=3), metadata=named.metadata
        )
    with pytest.raises(OperationFailed, match="points to c1"):
        request(world, READER, RollbackRequest("models", "latest", 1))


def test_rollback_of_a_pointer_needs_the_content_that_it_named():
    world = cluster(TAKES, TAKES)
    for _ in range(2):
        save(world, OLD, steps=[1], versions=3)
        named = Target.of("models", "c1", core(world, OLD).query.latest("models", "c1").root.hex())
        publish_with(
            world, OLD, "models", "latest", attrs=VersionAttributes(versions=3), metadata=named.metadata
        )
    with pytest.raises(OperationFailed, match="points to c1"):
        request(world, READER, RollbackRequest("models", "latest", 1))
    request(world, READER, RollbackRequest("models", "c1", 1))
    assert request(world, READER, RollbackRequest("models", "latest", 1)).record.sequence == 3


def test_expiry_of_the_version_that_it_replaced_does_not_make_a_file_a_leftover():
    world = cluster(rule(1, "own"), TAKES)
    save(world, OLD, steps=[1])
    save(world, NEW, steps=[1], preexisting=True)
    save(world, OLD, steps=[2])
    assert request(world, READER, WaitRequest("models", "c1", timeout=5.0)).record.origin == "new"
