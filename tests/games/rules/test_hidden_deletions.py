"""Which versions a holder keeps when games are deleted and their number does not fall."""

import pytest

from ringgossip._base.disk_use import DiskUse
from ringgossip.games.rules.deleted_games import extraction, hidden_deletions
from ringgossip.live.rules.announcing import only_content_changed
from ringgossip.live.updates.changed_replicas import Kept, ReplicaFate, judge
from ringgossip.protocol.core import Cause, RemoveCopy
from ringgossip.protocol.replicas.removal.removal_conditions import Unmet
from tests.games.rules.cleanup_holder import ROOMY, Holder
from tests.helpers.artifacts import Origin, manifest_of

FULL = DiskUse(used=10**12, free=10**6)


@pytest.fixture(autouse=True)
def any_size(monkeypatch):
    monkeypatch.setattr(extraction, "MIN_BYTES", 1)
    monkeypatch.setattr(hidden_deletions, "MIN_BYTES", 1)


@pytest.mark.parametrize(("step", "turn"), [(1, 10), (3, 9)])
def test_rolling_window_keeps_one_version_per_turn_also_if_versions_are_skipped(step, turn):
    node = Holder(games=10)
    for _ in range(180 // step):
        node.receive([node.roll() for _ in range(step)][-1])
    assert node.kept() == list(range(1, 181, turn))
    assert not node.warns() and node.begin(reserved=0) is None


def test_rolling_window_does_not_fill_a_disk_to_its_limit():
    node = Holder(games=10, disk=DiskUse(used=65 * 10**8, free=35 * 10**8))
    for _ in range(30):
        node.receive(node.roll())
    assert node.kept() == [1] and node.warns()


def test_rolling_window_is_not_gossiped():
    node = Holder()
    assert only_content_changed(node.roll(), node.roll())


def test_frequent_deletions_of_recent_games_keep_a_bounded_number_of_copies():
    node = Holder()
    for _ in range(30):
        node.receive(node.roll(-1))
    assert len(node.kept()) == 9 and node.warns()
    for _ in range(4):
        node.cores["here"].extracted(node.begin(reserved=0), None, 0.0)
    assert node.begin(1.0, reserved=0) is None and node.begin(400.0, reserved=0)


def test_version_arrives_with_a_warning_if_the_store_has_no_room_for_both():
    node = Holder(disk=FULL)
    assert node.m.hidden_deletions.finalise_download(node.roll()).keep_predecessor
    node.cores["here"].rejected(node.last, "no room", False, 0.0)
    assert not node.receive(node.last) and node.warns()
    node.m.rules.disk = ROOMY
    assert node.receive(node.roll())


def test_copy_that_no_extract_would_replace_stays_within_the_limits():
    node = Holder(games=2, disk=FULL)
    assert not node.receive(node.roll()) and node.warns()


def test_copies_exceed_the_limits_only_a_few_times():
    node = Holder(disk=FULL)
    assert [node.receive(node.roll(-1)) for _ in range(5)] == [True] * 4 + [False]


def test_predecessor_stays_if_more_of_its_games_are_deleted_during_a_comparison():
    node = Holder()
    node.receive(node.roll())
    job = node.begin()
    node.m.hidden_deletions.finalise_download(node.roll())
    node.cores["here"].extracted(job, None, 0.0)
    assert node.kept() == [1] and node.begin(1.0) is None
    assert node.obstacle(node.first, Cause.REDUNDANT, within=(job.successor,)) == Unmet.NOT_CONTAINED
    node.cores["here"].rejected(node.last, "no room", False, 0.0)
    assert not node.obstacle(node.first, Cause.REDUNDANT, within=(job.successor,))


@pytest.mark.parametrize(
    "need_room",
    [
        lambda node: setattr(node.m.rules, "disk", FULL),
        lambda node: node.know("a.db", "games", metadata={"games_total": 5}),
    ],
)
def test_extracts_of_a_rolling_window_are_paced_until_their_room_is_needed(need_room):
    node = Holder()
    for _ in range(4):
        node.receive(node.roll())
        node.cores["here"].extracted(node.begin(), None, 0.0)
    assert node.receive(node.roll()) and node.begin(10.0) is None
    need_room(node)
    assert node.begin(11.0)


@pytest.mark.parametrize("has_predecessor", [False, True])
def test_predecessor_stands_in_for_a_changed_replica(has_predecessor):
    node = Holder()
    if has_predecessor:
        node.receive(node.roll())
    changed = node.last
    node.cores["here"].copy_lost(changed, "it was changed", 0.0)
    node.receive(node.roll())
    assert node.m.versions.is_comparison_stale(node.first, changed) == has_predecessor


@pytest.mark.parametrize(
    ("missed", "is_wanted", "warns"), [(10, True, False), (11, True, True), (11, False, False)]
)
def test_trainer_warns_if_it_has_missed_a_whole_turn(missed, is_wanted, warns, monkeypatch):
    node = Holder(games=10)
    monkeypatch.setattr(node.m.rules, "takes", lambda _: is_wanted)
    assert node.receive([node.roll() for _ in range(missed)][-1])
    assert node.warns() == warns


@pytest.mark.parametrize(
    ("games", "position", "has_room", "copies", "last"),
    [
        (3, 0, True, 10, ReplicaFate.COVERED),
        (1000, -1, True, 9, ReplicaFate.TOO_MANY),
        (3, 0, False, 0, ReplicaFate.NO_ROOM),
    ],
)
def test_changed_replicas_cost_one_copy_per_turn_and_do_not_pile_up(games, position, has_room, copies, last):
    node, kept = Holder(games), []
    for _ in range(30):
        changed = node.last
        verdict = judge(changed, node.roll(position), kept, has_room=has_room)
        if verdict is ReplicaFate.KEEP:
            kept.append(Kept(changed.sequence, changed.attrs.deleted_games))
    assert (len(kept), verdict) == (copies, last)


@pytest.mark.parametrize(("percent", "keeps"), [(50, True), (65, False)])
def test_author_keeps_unsent_games_only_well_below_its_limits(percent, keeps):
    node = Holder(disk=DiskUse(used=percent * 10**9, free=(100 - percent) * 10**9))
    node.m.unsent_versions.on_version_published(node.hold("own.db", "games", by="here"), 0.0)
    record = node.sign("own.db", "games", by="here", deleted_games=1, deleted_since=1)
    assert node.m.hidden_deletions.persist_own_version(record)[-1].keep_predecessor == keeps
    assert node.warns() != keeps


@pytest.mark.parametrize(
    ("step", "disk", "refusal"), [(1, ROOMY, "not_wanted"), (30, ROOMY, ""), (30, FULL, "disk")]
)
def test_collector_takes_another_holders_turn_only_if_it_missed_it_and_has_room(step, disk, refusal):
    node = Holder(games=10)
    versions = []
    for _ in range(30 // step):
        versions += [node.roll() for _ in range(step)]
        node.receive(node.last)
    node.m.rules.disk = disk
    assert node.m.hidden_deletions.consider_offer(versions[14], node.last) == refusal
    assert (node.m.hidden_deletions._database(node.last.key).not_kept is not None) == (refusal == "disk")


def test_collector_does_not_fetch_again_a_turn_that_it_has_evicted():
    node = Holder(games=10)
    for _ in range(10):
        node.roll()
    node.receive(node.last)
    node.m.versions.on_copy_lost(node.first, let_go=True)
    assert node.m.older_version_repair.wants(node.first)
    node.m.older_version_repair.on_copy_removed(RemoveCopy(node.first, Cause.KEEP, "it is beyond `keep:`"))
    assert not node.m.older_version_repair.wants(node.first)


def test_collector_trusts_no_count_of_deleted_games_from_another_data_folder():
    node = Holder(games=10)
    offered = node.roll()
    newest = node.roll()
    assert node.m.hidden_deletions.consider_offer(offered, newest) == "not_wanted"
    from_other_folder = Origin("author", store=b"replaced").record(
        manifest_of(1),
        "a.db",
        "games",
        sequence=newest.sequence,
        metadata=newest.metadata,
        attrs=newest.attrs,
    )
    assert node.m.hidden_deletions.consider_offer(offered, from_other_folder) == ""
