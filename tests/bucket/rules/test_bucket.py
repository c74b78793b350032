"""Who uploads to the bucket and who fetches from it, in simulated clusters with every promise checked."""

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from ringgossip.bucket import layout
from ringgossip.bucket.backend import BucketError
from ringgossip.bucket.rules.jobs import Rebase, Uploaded
from ringgossip.config.bucket import Bucket
from ringgossip.config.settings import Keep, RetentionRule
from ringgossip.content.pointers import Target
from ringgossip.content.record import ArtifactKey, Record
from ringgossip.events import ArtifactCompleted, ArtifactLost, BucketRecovered, BucketTrouble
from ringgossip.filters import Filter
from ringgossip.protocol.catalog.version_choice import Slot, WhenMissing
from ringgossip.protocol.core import UseBucket
from ringgossip.protocol.replicas.holdings.bucket_holder import BUCKET
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from ringgossip.protocol.requests.answers import WaitRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation.bucket import BucketJobs
from ringgossip.simulation.faults.builtin import BucketOutage
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.world import EPOCH, World
from ringgossip.wire.messages import BucketNews
from tests.bucket.rules.bucket_worlds import (
    KEYS,
    MB,
    bucket_of,
    give_back,
    publish,
    spec,
    started,
    uploads,
)
from tests.helpers.cores import act, core, drain, give_input, holders, request, told
from tests.helpers.facts import says
from tests.helpers.lifecycle_stories import play


def receipt(world: World, index: int, record: Record) -> tuple[str, ...]:
    return core(world, index).query.receipt(record).holders


# --- uploading ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_one_writer_uploads_for_a_node_without_keys_and_its_receipt_counts_the_bucket() -> None:
    world = started(*(spec(f"w{n}", KEYS, want=()) for n in range(3)), spec("rented", joined=True, want=()))
    record = publish(world, 3, "models", "net.pt", wait=2000.0)
    [(writer, _, _)] = uploads(world)
    assert receipt(world, 3, record) == ("(bucket)", writer)
    assert "The bucket has it" in str(core(world, 3).query.explain(record.key, "rented", world.now))


def test_database_is_uploaded_once_per_interval_and_at_once_for_a_drain() -> None:
    world = started(spec("alice", KEYS, copies=2))
    for _ in range(30):
        record = publish(world, 0, "games", "games.db", changed=0.1)
    assert len(uploads(world)) == 3, "in 150 s"
    report = drain(world, 0, seconds=5.0)
    assert (report.below, uploads(world)[-1][2]) == ((), record.sequence)


def test_patches_and_a_drain_do_not_wait_for_a_new_base(monkeypatch: pytest.MonkeyPatch) -> None:
    world = started(spec("alice", replace(KEYS, interval_seconds=0), copies=2))
    real, bases = BucketJobs.perform, []

    def perform(self: BucketJobs, effect: UseBucket) -> None:
        """Let every base take for ever."""
        bases.append(effect.job.record.sequence) if isinstance(effect.job, Rebase) else real(self, effect)

    upload = BucketJobs._upload
    monkeypatch.setattr(BucketJobs, "perform", perform)
    monkeypatch.setattr(BucketJobs, "_upload", lambda *given: upload(*given) and Uploaded(False, "", True))
    for _ in range(3):
        record = publish(world, 0, "games", "games.db", changed=0.1)
    assert drain(world, 0, seconds=5.0).below == () and bucket_of(world).has(record) and bases == [1]


@pytest.mark.parametrize("is_first_upload", [True, False])
def test_patch_does_not_wait_behind_whole_databases(is_first_upload: bool) -> None:
    world = started(spec("alice", replace(KEYS, interval_seconds=0)))
    others = [f"other-{number}.db" for number in range(4)]
    for name in ["live.db"] if is_first_upload else ["live.db", *others]:
        publish(world, 0, "games", name, size=50 * MB)
    bucket_of(world).bytes_per_second = 200_000
    for name in others:
        publish(world, 0, "games", name, size=50 * MB, wait=1.0)
    record = publish(
        world, 0, "games", "live.db", size=50 * MB, changed=0.01, wait=8.0 if is_first_upload else 20.0
    )
    assert bucket_of(world).has(record) and len(uploads(world)) == (2 if is_first_upload else 6)


def test_delay_is_the_age_of_the_oldest_change_that_the_bucket_lacks() -> None:
    world = started(spec("alice", KEYS))
    view = core(world, 0).query.bucket_view
    for _ in range(30):
        publish(world, 0, "games", "games.db", changed=0.1, wait=10.0)
        assert view(world.now).delay is None, "it keeps up, though it never has the newest version for long"
    world.run(60.0)
    bucket_of(world).bytes_per_second = 10_000
    for _ in range(15):
        publish(world, 0, "games", "games.db", size=2 * MB, wait=10.0)
    assert view(world.now).delay == (
        pytest.approx(150, abs=2),
        "games/alice/games.db",
        "it is still being uploaded",
    )
    world.run(400.0)
    assert view(world.now).delay is None


def test_writer_uploads_a_deleted_source_before_it_releases_its_copy() -> None:
    world = started(spec("alice", KEYS, want=()), spec("bob"))
    for _ in range(2):
        record = publish(world, 0, "games", "games.db", changed=0.1)
    for is_held in (True, False):
        give_input(world.nodes[0], core(world, 0).source_deleted, record)
        world.run(5.0)
        assert bucket_of(world).has(record) and core(world, 0).query.holds(record) == is_held


def test_drain_waits_for_the_version_after_a_running_upload() -> None:
    world = started(spec("alice", KEYS))
    bucket_of(world).bytes_per_second = 100_000
    for _ in range(2):
        record = publish(world, 0, "games", "games.db", wait=1.0, changed=0.1)
    assert drain(world, 0, seconds=30.0).below == () and bucket_of(world).has(record)


@pytest.mark.parametrize("write", [True, False])
def test_drain_does_not_rely_on_a_record_without_its_file(write: bool) -> None:
    world = started(spec("old", KEYS), spec("last", replace(KEYS, write=write), copies=2))
    lost, _ = (publish(world, 0, "models", name) for name in ("lost.pt", "intact.pt"))
    give_back(world, 0)
    world.run(60.0)
    del bucket_of(world).objects[layout.file_key(lost)]
    below = [short.artifact for short in drain(world, 1, seconds=10.0).below]
    assert (below, bucket_of(world).has(lost)) == ([] if write else [lost.key.text], write)


def test_drain_does_not_rely_on_a_bucket_that_has_gone_unnoticed() -> None:
    world = started(spec("alice", KEYS, copies=2))
    record = publish(world, 0, "models", "net.pt")
    assert drain(world, 0, seconds=5.0).below == ()
    bucket_of(world).outage = "the folder does not exist"
    assert [short.artifact for short in drain(world, 0, seconds=5.0).below] == [record.key.text]


def test_token_node_cannot_vouch_for_a_drain_or_an_offload() -> None:
    world = started(spec("home", copies=3), spec("rented", KEYS, want=(), joined=True))
    record = publish(world, 0, "models", "net.pt")
    assert "(bucket)" in receipt(world, 0, record) and drain(world, 0, seconds=5.0).below
    act(world, 0, lambda m, now: m.bucket.verify(record, now))
    world.run(5.0)
    machines = core(world, 0).machines
    assert not machines.bucket.is_verified(record, world.now) and not machines.placement.bucket.takes_offload(
        "models"
    )


def test_token_node_is_not_believed_about_a_kind_that_an_enrolled_node_handles() -> None:
    world = started(spec("home", replace(KEYS, kinds=("models",))), spec("rented", KEYS, joined=True))
    world.nodes[0].bucket_jobs.outage = "its server has an error"
    record, bucket = publish(world, 0, "models", "net.pt", wait=0.5), core(world, 0).machines.bucket
    bucket.receive(BucketNews(entry_of(record), b""), core(world, 1).me, world.now)
    assert not bucket.contents.has(record)


def test_last_node_without_keys_drains_through_a_writer() -> None:
    world = started(spec("writer", KEYS, want=()), spec("rented", copies=3, want=()))
    for _ in range(2):
        record = publish(world, 1, "games", "games.db", changed=0.1)
    assert not bucket_of(world).has(record)
    assert drain(world, 1, seconds=8.0).below == () and bucket_of(world).has(record)


@pytest.mark.slow
def test_version_is_kept_during_a_long_upload_and_not_uploaded_twice_when_a_writer_joins() -> None:
    world = started(spec("rented"), *(spec(f"w{n}", KEYS) for n in range(6)), first=2)
    bucket_of(world).bytes_per_second = 10_000
    first = publish(world, 0, "games", "games.db", wait=10.0)
    world.start(*range(2, 7))
    for _ in range(3):
        publish(world, 0, "games", "games.db", changed=0.05)
    world.run(400.0)
    assert uploads(world)[0] == ("w0", "games.db", first.sequence)
    assert [sequence for _, _, sequence in uploads(world)] == [1, 4]


@pytest.mark.slow
def test_kinds_and_write_limit_what_is_uploaded() -> None:
    world = started(spec("a", replace(KEYS, kinds=("models",))), spec("b", replace(KEYS, write=False)))
    publish(world, 1, "games", "games.db")
    publish(world, 1, "models", "net.pt", wait=2000.0)
    assert uploads(world) == [("a", "net.pt", 1)]
    assert [key for key in bucket_of(world).objects if key.startswith("members/")] == ["members/a"]


def test_token_node_cannot_take_uploads_from_an_enrolled_writer() -> None:
    world = started(spec("home", KEYS, want=()), spec("rented", KEYS, joined=True))
    publish(world, 1, "models", "net.pt")
    assert uploads(world) == [("home", "net.pt", 1)]


def test_enrolled_writer_without_the_read_right_says_so_also_beside_a_token_node() -> None:
    world = started(spec("player", KEYS, reads=("games",)), spec("rented", KEYS, joined=True), spec("author"))
    publish(world, 2, "models", "net.pt", wait=100.0)
    assert says(core(world, 0).query.bucket_view(world.now).faults[0], "cannot be uploaded ... read rights")


def test_writer_that_may_not_receive_a_kind_says_so() -> None:
    world = started(spec("boss", KEYS, want=(), role="coordinator"), spec("rented"))
    publish(world, 1, "games", "games.db", wait=100.0)
    assert says(core(world, 0).query.bucket_view(world.now).faults[0], "no node ... may receive games")


# --- fetching -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("with_keys", [1, 9])
def test_nine_new_nodes_cost_one_download(with_keys: int) -> None:
    new = [spec(f"n{n}", KEYS if n < with_keys else None, want=("models",) * (n > 0)) for n in range(9)]
    world = started(spec("old", KEYS), *new, first=1, seeds=() if with_keys == 9 else (1,))
    publish(world, 0, "models", "net.pt", size=40 * MB)
    give_back(world, 0)
    world.start(*range(1, 10))
    world.run(60.0)
    assert holders(world, "models", "old", "net.pt") >= {f"n{n}" for n in range(1, 9)}
    assert bucket_of(world).bytes_downloaded == 40 * MB


def test_nothing_is_fetched_while_a_member_holds_it() -> None:
    world = started(spec("holder"), spec("old", KEYS), spec("new", KEYS), first=2)
    publish(world, 1, "models", "net.pt")
    give_back(world, 1)
    world.start(2)
    world.run(300.0)
    assert "new" in holders(world, "models", "old", "net.pt") and not bucket_of(world).bytes_downloaded


def test_version_in_the_bucket_is_used_when_the_newest_died_with_its_author() -> None:
    world = started(
        spec("reader", replace(KEYS, write=False), want=()), spec("old", KEYS), spec("new"), first=2
    )
    for _ in range(2):
        publish(world, 1, "games", "games.db", changed=0.1)
    give_back(world, 1)
    world.start(2)
    world.run(120.0)
    assert "new" in holders(world, "games", "old", "games.db", sequence=1)
    assert not told(world, 0, ArtifactLost)


def test_damaged_version_gives_way_to_an_older_one_until_a_holder_repairs_it() -> None:
    world = started(spec("old", KEYS), spec("new", KEYS), first=1, seeds=())
    records = [publish(world, 0, "models", "net.pt") for _ in range(2)]
    world.crash(0)
    del bucket_of(world).objects[layout.file_key(records[1])]
    world.start(1)
    world.run(60.0)
    assert "new" in holders(world, "models", "old", "net.pt", sequence=1)
    assert "net.pt@2 is damaged" in core(world, 1).query.bucket_view(world.now).faults[0]
    world.restart(0)
    world.run(60.0)
    assert bucket_of(world).has(records[1]) and not core(world, 1).query.bucket_view(world.now).faults


@pytest.mark.parametrize("skipped", [(2,), (2, 3)])
def test_games_from_before_a_database_shrank_come_back_too(skipped: tuple[int, ...]) -> None:
    world = started(spec("old", KEYS), spec("new", KEYS), first=1, seeds=())
    for sequence, games in enumerate((10, 100, 5, 200), 1):
        wait = 5.0 if sequence in (1, *skipped) else 130.0  # The upload interval is 60 s.
        publish(world, 0, "games", "games.db", wait=wait, metadata={"games_total": games})
    give_back(world, 0)
    world.start(1)
    world.run(60.0)
    held = core(world, 1).query.claimed_versions(ArtifactKey("games", "old", "games.db"))
    assert [record.metadata["games_total"] for record in held] == [200, 100]


def recreated(world: World, index: int, wait: float = 70.0) -> Record:
    """Give a node a new disk, and let it publish a new database under the old name."""
    world.crash(index, machine=True)
    world.wipe(index)
    world.restart(index)
    return publish(world, index, "games", "games.db", wait=wait)


def collector(bucket: Bucket | None) -> PeerSpec:
    return PeerSpec("collector", rules=RuleSettings(bucket=bucket, want=("games",), copies=0, collects=True))


@pytest.mark.parametrize(("collects", "expected"), [(False, [5, 4, 2]), (True, [5, 4, 3, 2, 1])])
def test_only_a_collector_fetches_a_copy_for_every_clean_up(collects: bool, expected: list[int]) -> None:
    world = started(spec("old", KEYS), collector(KEYS) if collects else spec("new", KEYS), first=1, seeds=())
    for games in (9, 8, 7, 6, 5):
        if games == 7:
            world.crash(0, machine=True)
            world.wipe(0)
            world.restart(0)
            world.run(10.0)
        record = publish(world, 0, "games", "games.db", wait=70.0, metadata={"games_total": games})
    give_back(world, 0)
    world.start(1)
    world.run(60.0)
    assert [held.sequence for held in core(world, 1).query.claimed_versions(record.key)] == expected


@pytest.mark.slow
@pytest.mark.parametrize("keys", [KEYS, None])
def test_collector_gets_an_earlier_epoch_from_the_bucket_while_a_member_holds_the_newest(
    keys: Bucket | None,
) -> None:
    world = started(spec("worker", KEYS), collector(keys), first=1)
    epochs = [publish(world, 0, "games", "games.db"), *(recreated(world, 0, wait=15.0) for _ in range(8))]
    world.start(1)
    world.run(20.0)
    assert set(core(world, 1).query.claimed_versions(epochs[0].key)) == set(epochs)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [KEYS, None])
def test_collector_gets_the_newest_intact_version_of_a_damaged_epoch(keys: Bucket | None) -> None:
    world = started(spec("worker", KEYS, want=()), collector(keys), first=1)
    first, second = (publish(world, 0, "games", "games.db", wait=70.0) for _ in range(2))
    recreated(world, 0)
    objects, key = bucket_of(world).objects, layout.file_key(second)
    missing = objects.pop(key)
    world.start(1)
    world.run(60.0)
    assert first in core(world, 1).query.claimed_versions(first.key)
    objects[key] = missing
    world.run(1400.0)
    assert second in core(world, 1).query.claimed_versions(first.key)


@pytest.mark.slow
@pytest.mark.parametrize("survives", [True, False])
@pytest.mark.parametrize("size", [1000, 1001, 1002, 1003])  # Hashes decide which of the two records wins.
def test_equal_sequence_from_a_new_data_folder_hides_no_games(size: int, survives: bool) -> None:
    world = started(spec("worker", want=()), spec("writer", KEYS, want=()), collector(KEYS), first=2)
    old = publish(world, 0, "games", "games.db", size=size)
    world.crash(1, machine=True)
    world.wipe(1)
    new = recreated(world, 0)
    assert old.sequence == new.sequence
    world.restart(1)
    world.run(100.0)
    if not survives:
        give_back(world, 0, 1)
    world.start(2)
    world.run(120.0)
    assert {one.root for one in core(world, 2).query.claimed_versions(old.key)} >= {old.root, new.root}


@pytest.mark.parametrize("keys", [KEYS, None])
def test_earlier_epoch_that_the_bucket_lacks_is_uploaded_for_a_drain(keys: Bucket | None) -> None:
    world = started(spec("worker", KEYS, want=()), spec("holder", keys))
    world.nodes[0].bucket_jobs.outage = world.nodes[1].bucket_jobs.outage = "its server has an error"
    old = publish(world, 0, "games", "games.db")
    new = recreated(world, 0)
    assert bucket_of(world).has(new)
    world.nodes[1].bucket_jobs.outage = ""
    world.run(300.0)
    assert drain(world, 1, seconds=60.0).below == () and bucket_of(world).has(old)


def test_drain_audits_an_earlier_epoch() -> None:
    world = started(spec("worker", want=()), spec("holder", KEYS))
    old, _ = publish(world, 0, "games", "games.db"), recreated(world, 0)
    give_back(world, 0)
    del bucket_of(world).objects[layout.file_key(old)]
    assert drain(world, 1, seconds=60.0).below == () and bucket_of(world).has(old)


def test_node_without_keys_lists_and_gets_an_older_version() -> None:
    world = started(spec("writer", KEYS), spec("rented"))
    first, _ = (publish(world, 0, "models", "net.pt") for _ in range(2))
    node, peer = world.nodes[1], core(world, 1)
    act(world, node.index, lambda m, now: m.older_versions.request_missing_records(first.key, now))
    world.run(2.0)
    assert peer.machines.older_versions.available_versions(first.key)[-1] == (first, [BUCKET])
    for _ in range(20):
        act(world, node.index, lambda m, now: m.older_versions.fetch(first, now))
        world.run(1.0)
    assert peer.query.holds(first)


def test_node_without_read_rights_causes_no_fetch() -> None:
    world = started(
        spec("reader", KEYS, want=()), spec("old", KEYS), spec("rented", reads=("models",)), first=2
    )
    record = publish(world, 1, "games", "games.db")
    give_back(world, 1)
    world.start(2)
    world.run(60.0)
    fetches = core(world, 0).machines.bucket.fetches
    assert fetches.requested(entry_of(record), core(world, 2).me, world.now) == []
    world.run(60.0)
    assert not bucket_of(world).bytes_downloaded


@pytest.mark.slow
def test_cutoff_reaches_the_bucket_although_its_checkpoint_never_did() -> None:
    series = (RetentionRule(kind="models", match="step-*", newest=2, authors="all"),)
    rules = RuleSettings(want=("models",), copies=1, retention=series)
    trainers = [PeerSpec(name, rules=rules) for name in ("old", "next")]
    world = started(spec("store", KEYS), *trainers, spec("new", KEYS), first=3)
    for step in (1, 2):
        publish(world, 1, "models", f"step-{step}", size=1000)
    give_back(world, 1)
    bucket_of(world).outage = "it is gone"
    for step in range(3, 8):
        publish(world, 2, "models", f"step-{step}", wait=20.0, size=1000)
    bucket_of(world).outage = ""
    world.run(400.0)
    give_back(world, 0, 2)
    world.start(3)
    world.run(60.0)
    assert sorted(record.name for record in core(world, 3).query.listed()) == ["step-6", "step-7"]


def test_withdrawals_and_retirements_survive_in_the_bucket() -> None:
    world = started(spec("a", KEYS), spec("b"), spec("new", KEYS), first=2)
    for index, name in ((0, "withdrawn.pt"), (0, "stays.pt"), (1, "retired.pt")):
        publish(world, index, "models", name)
    world.withdraw(0, "models", "withdrawn.pt")
    world.retire("b", by=0)
    world.run(5.0)
    assert len(uploads(world)) == 3 and all(bucket_of(world).has(one) for _, one in bucket_of(world).uploads)
    give_back(world, 0, 1)
    world.start(2)
    world.run(30.0)
    assert [record.name for record in core(world, 2).query.listed()] == ["stays.pt"]


def test_records_of_a_token_node_outlive_its_certificate() -> None:
    world = started(
        spec("a", KEYS), spec("b", joined=True, certificate_life=100.0), spec("new", KEYS), first=2
    )
    publish(world, 1, "games", "games.db")
    give_back(world, 0, 1)
    world.run(1000.0)
    world.start(2)
    world.run(30.0)
    assert "new" in holders(world, "games", "b", "games.db")


def test_expired_token_publishes_nothing_until_it_is_extended() -> None:
    world = started(spec("a", KEYS), spec("rented", KEYS, joined=True, certificate_life=100.0))
    world.run(200.0)
    ticket = world.publish(1, "games", "games.db")
    world.run(5.0)
    assert world.publications[ticket].record is None and not uploads(world)
    give_input(world.nodes[1], core(world, 1).extension_found, world.authority.extend(EPOCH + 10**6).packed)
    assert publish(world, 1, "games", "games.db").sequence == 1


def test_token_extension_survives_in_the_bucket_and_junk_beside_it_is_reported() -> None:
    world = started(spec("a", KEYS), spec("new", KEYS), first=1, seeds=())
    order = world.authority.extend(EPOCH + 10**6).packed
    give_input(world.nodes[0], core(world, 0).extension_found, order)
    world.run(1.0)
    give_back(world, 0)
    bucket_of(world).put(f"orders/{0:032}", [b"junk"], 4)
    world.start(1)
    world.run(2.0)
    assert list(core(world, 1).query.extension_orders()) == [order]
    assert "is not an order" in core(world, 1).query.bucket_view(world.now).faults[0]


def test_renewal_list_and_games_of_a_member_with_a_lease_survive_in_the_bucket() -> None:
    rented = spec("rented", KEYS, joined=True, certificate_life=100.0)
    world = started(spec("a", KEYS), rented, spec("new", KEYS), first=2)
    renewals = world.authority.list_renewals("first", {"token-simulated": EPOCH + 100}, EPOCH)
    give_input(world.nodes[0], core(world, 0).extension_found, renewals.packed)
    world.run(200.0)
    publish(world, 1, "games", "games.db")
    give_back(world, 0, 1)
    world.start(2)
    world.run(30.0)
    assert "new" in holders(world, "games", "rented", "games.db")
    assert core(world, 2).query.renewals() == renewals


def test_forged_member_is_not_dialled() -> None:
    world = started(spec("a", KEYS), spec("new", KEYS), first=1, seeds=())
    data, at = bucket_of(world).objects["members/a"]
    bucket_of(world).objects["members/a"] = data[:5] + bytes([data[5] ^ 1]) + data[6:], at
    world.start(1)
    world.run(2.0)
    assert core(world, 1).query.seeds() == 0


def test_node_with_a_new_data_folder_continues_its_sequence() -> None:
    world = started(spec("alice", KEYS), seeds=())
    for _ in range(3):
        publish(world, 0, "models", "net.pt")
    world.crash(0)
    world.wipe(0)
    bucket_of(world).latency = 8.0
    world.restart(0)
    assert publish(world, 0, "models", "net.pt", wait=70.0).sequence == 4


@pytest.mark.parametrize("before", [1, 3])
def test_version_from_a_new_data_folder_during_an_outage_reaches_the_bucket(before: int) -> None:
    world = started(spec("alice", KEYS, copies=1), seeds=())
    for _ in range(before):
        publish(world, 0, "models", "net.pt")
    world.crash(0)
    world.wipe(0)
    bucket_of(world).outage = "its server has an error"
    world.restart(0)
    record = publish(world, 0, "models", "net.pt", wait=20.0)
    bucket_of(world).outage = ""
    world.run(120.0)
    newest = bucket_of(world).uploads[-1][1]
    assert newest.root == record.root and newest.sequence > before


# --- a new machine --------------------------------------------------------------------------------


def new_machine(checkpoints: int, **rules: Any) -> World:
    """Start node 2 on a bucket with two trainers' best.pt, which are older than all their checkpoints."""
    new = PeerSpec("new", rules=RuleSettings(bucket=KEYS, want=("models",), copies=0, **rules))
    world = started(spec("first", KEYS, want=()), spec("second", KEYS, want=()), new, first=2, seeds=())
    for index in range(2):
        publish(world, index, "models", "best.pt", size=1000)
    give_back(world, 0)
    for step in range(checkpoints):
        publish(world, 1, "models", f"step-{step:03}.pt", wait=0.05, size=1000)
    world.run(10.0)
    give_back(world, 1)
    bucket_of(world).latency = 1.0
    world.start(2)
    return world


def completed(world: World) -> list[str]:
    return [event.artifact.removeprefix("models/") for event in told(world, 2, ArtifactCompleted)]


@pytest.mark.slow
def test_awaited_name_is_read_and_fetched_before_the_history() -> None:
    world = new_machine(300)
    bucket, requests = core(world, 2).machines.bucket, world.nodes[2].bucket_jobs.backend.requests
    bucket.prioritise_name("models", "best.pt", world.now)
    while bucket.first_read.is_reading("models", "best.pt"):
        world.run(0.1)
    assert [record.origin for record in core(world, 2).query.listed()] in (
        ["first", "second"],
        ["second", "first"],
    )
    assert bucket.first_read.is_reading("models", "step-000.pt") and not bucket.has_loaded()
    while not completed(world):
        world.run(0.1)
    assert completed(world) == ["second/best.pt"] and sum(requests.values()) < 30
    world.run(40.0)
    assert bucket.has_loaded() and completed(world)[1:4] == [f"second/step-{n}.pt" for n in (299, 298, 297)]


@pytest.mark.slow
def test_name_that_a_pattern_selects_is_fetched_before_the_history() -> None:
    world = new_machine(100, want_filters=(Filter("models", "best.*"),))
    world.run(15.0)
    assert completed(world)[:2] == ["second/best.pt", "first/best.pt"]


def test_delivery_waits_until_the_first_read_has_the_name() -> None:
    world = started(spec("a"), spec("new", KEYS), first=1)
    record = publish(world, 0, "models", "best.pt", size=1000)
    bucket_of(world).latency = 20.0
    world.start(1)
    world.run(15.0)
    delivery = partial(core(world, 1).query.delivery, Slot("models", "", "best.pt"), None)
    assert delivery(world.now) is WhenMissing.LATER
    world.run(200.0)
    assert delivery(world.now) == record


@pytest.mark.slow
def test_what_keep_would_evict_is_not_fetched() -> None:
    world = new_machine(100, keep=(Keep(kind="models", newest=2),))
    world.run(120.0)
    assert completed(world) == ["second/step-099.pt", "second/step-098.pt"]
    assert bucket_of(world).bytes_downloaded == 2000


@pytest.mark.parametrize(
    ("outage", "seconds", "why"), [("", 30.0, "not answered"), ("it is gone", 1.0, "gone")]
)
def test_callers_go_on_with_a_warning_if_the_first_read_stalls_or_fails(
    outage: str, seconds: float, why: str
) -> None:
    world = World([spec("new", KEYS)], seed=3, wire="real", seeds=())
    bucket_of(world).outage, bucket_of(world).latency = outage, 1.0 if outage else 40.0
    world.start(0)
    bucket = core(world, 0).machines.bucket
    world.run(seconds - 0.5)
    assert bucket.first_read.is_reading("models", "best.pt") and not bucket.first_read_warning(world.now)
    world.run(1.0)
    assert not bucket.first_read.is_reading("models", "best.pt") and why in bucket.first_read_warning(
        world.now
    )
    bucket_of(world).outage = ""
    world.run(20.0)
    assert bucket.has_loaded() and not bucket.first_read_warning(world.now)


def test_node_whose_keys_fail_relies_on_the_first_read_of_a_member() -> None:
    world = started(spec("a", KEYS), spec("new", KEYS), first=1)
    world.start(1)
    world.nodes[1].bucket_jobs.outage = "this node has no keys"
    world.run(30.0)
    assert core(world, 1).machines.knows_catalog() and not core(world, 1).query.first_read_warning(world.now)


def test_version_that_could_not_be_read_is_fetched_when_it_is_back() -> None:
    world = started(spec("old", KEYS), spec("new", KEYS), first=1, seeds=())
    key = layout.file_key(publish(world, 0, "models", "net.pt"))
    give_back(world, 0)
    archived = bucket_of(world).objects.pop(key)
    world.start(1)
    world.run(100.0)
    assert "is damaged" in core(world, 1).query.bucket_view(world.now).faults[0]
    bucket_of(world).objects[key] = archived
    world.run(200.0)
    assert "new" in holders(world, "models", "old", "net.pt")
    assert not core(world, 1).query.bucket_view(world.now).faults


def test_folder_markers_and_foreign_keys_are_no_fault() -> None:
    world = started(spec("a", KEYS), spec("new", KEYS), first=1, seeds=())
    for key in ("orders/", "orders/.DS_Store", "members/", "records/", "records/notes.txt"):
        bucket_of(world).put(key, [b"x" * ("." in key)], 0)
    world.start(1)
    world.run(5.0)
    assert not core(world, 1).query.bucket_view(world.now).faults and len(core(world, 1).query.alive()) == 2


# --- meeting, failing, idling ---------------------------------------------------------------------


@pytest.mark.slow
def test_nodes_without_seeds_meet_and_then_make_few_requests() -> None:
    world = started(*(spec(f"n{n}", KEYS) for n in range(2)), seeds=())
    assert all(len(core(world, index).query.alive()) == 2 for index in range(2))
    publish(world, 0, "games", "games.db", wait=60.0)
    before = [sum(node.bucket_jobs.backend.requests.values()) for node in world.nodes]
    world.run(3600.0)
    after = [sum(node.bucket_jobs.backend.requests.values()) for node in world.nodes]
    assert all(0 < new - old <= 36 for old, new in zip(before, after, strict=True))


@pytest.mark.slow
def test_outage_is_reported_once_retried_with_backoff_and_caught_up() -> None:
    world = started(spec("a", KEYS), spec("b"))
    bucket_of(world).outage = "its server has an error"
    before = sum(world.nodes[0].bucket_jobs.backend.requests.values())
    record = publish(world, 1, "models", "net.pt")
    assert receipt(world, 1, record) == ("a",)
    world.run(3600.0)
    assert sum(world.nodes[0].bucket_jobs.backend.requests.values()) - before < 40
    assert core(world, 0).query.bucket_view(world.now).problem == "its server has an error"
    bucket_of(world).outage = ""
    world.run(400.0)
    assert receipt(world, 1, record) == ("(bucket)", "a")
    assert len(told(world, 0, BucketTrouble)) <= 2 and len(told(world, 0, BucketRecovered)) == 1


def test_another_writer_takes_over_from_one_whose_keys_fail() -> None:
    world = started(spec("a", KEYS), spec("b", KEYS))
    world.nodes[0].bucket_jobs.outage = "its keys are refused"
    record = publish(world, 0, "models", "net.pt", wait=40.0)
    assert uploads(world) == [("b", "net.pt", 1)] and "(bucket)" in receipt(world, 0, record)


@pytest.mark.slow
def test_objects_that_vanish_are_uploaded_again() -> None:
    world = started(spec("a", KEYS), spec("b"))
    record = publish(world, 1, "models", "net.pt")
    for key in [key for key in bucket_of(world).objects if not key.startswith(layout.IDENTITY)]:
        bucket_of(world).delete(key)
    world.run(1400.0)
    assert bucket_of(world).has(record)


def test_deleted_files_whose_records_remain_are_uploaded_again() -> None:
    world = started(spec("a", KEYS))
    records = [publish(world, 0, "models", f"{number}.pt", wait=1.0) for number in range(8)]
    for record in records:
        del bucket_of(world).objects[layout.file_key(record)]
    world.run(610.0)
    assert all(map(bucket_of(world).has, records))


def test_unmounted_bucket_counts_for_nobody_until_it_is_back() -> None:
    world = started(spec("a", KEYS), spec("b"))
    old = publish(world, 1, "models", "old.pt")
    bucket_of(world).is_unmounted = True
    new = publish(world, 1, "models", "new.pt")
    assert receipt(world, 1, old) == receipt(world, 1, new) == ("a",)
    assert "its marker is gone" in core(world, 0).query.bucket_view(world.now).problem
    bucket_of(world).is_unmounted = False
    world.run(40.0)
    assert receipt(world, 1, old) == receipt(world, 1, new) == ("(bucket)", "a")


@pytest.mark.parametrize("restarts", [False, True])
def test_drain_retries_a_failing_bucket_at_once(restarts: bool) -> None:
    world = started(spec("a", KEYS, copies=2))
    publish(world, 0, "models", "old.pt")
    bucket_of(world).is_unmounted = True
    record = publish(world, 0, "games", "games.db")
    if restarts:
        world.crash(0, machine=False)
        world.start(0)
    world.run(1000.0)
    report = drain(world, 0, seconds=8.0)
    assert report.below and report.duration < 8.0
    bucket_of(world).is_unmounted = False
    assert drain(world, 0, seconds=8.0).below == () and bucket_of(world).has(record)


@pytest.mark.parametrize("before", [0.0, 1000.0])
@pytest.mark.parametrize("since_restart", [None, 0.0, 20.0])
def test_drain_waits_for_the_end_of_an_outage(before: float, since_restart: float | None) -> None:
    world = started(spec("a", KEYS, copies=2))
    bucket = bucket_of(world)
    back_at = world.now + before + 100.0

    def require_up() -> None:
        if world.now < back_at:
            raise BucketError("its server has an error")

    bucket._require_up = require_up
    record = publish(world, 0, "models", "net.pt", wait=before + 1.0)
    if since_restart is not None:
        world.crash(0, machine=False)
        world.start(0)
        world.run(since_restart)
    assert drain(world, 0, seconds=110.0).below == () and bucket.has(record)


def test_one_folder_at_two_paths_is_one_bucket() -> None:
    world = started(spec("a", Bucket(url="file:///nas")), spec("b", Bucket(url="file:///mnt/nas")))
    assert core(world, 0).query.bucket_view(world.now).writers == ("a", "b")


@pytest.mark.parametrize("author", [0, 1])
def test_pointer_reaches_the_bucket_after_its_target(author: int) -> None:
    world = started(spec("a", KEYS), spec("b"))
    bucket = bucket_of(world)
    bucket.bytes_per_second = MB / 100
    model = publish(world, author, "models", "1.pt")
    target = Target.of("models", "1.pt", model.root.hex())
    pointer = publish(world, author, "models", "latest", wait=30.0, size=4, metadata=target.metadata)
    assert not bucket.has(model) and not bucket.has(pointer)
    give_back(world, 1)
    assert drain(world, 0, seconds=200.0).below == ()
    assert [name for _, name, _ in uploads(world)] == ["1.pt", "latest"]


def test_outage_fault_ends() -> None:
    world = started(spec("a", KEYS))
    world.plan([BucketOutage(world.now, seconds=20.0)])
    record = publish(world, 0, "models", "net.pt", wait=15.0)
    assert world.problems() == ["L1: the bucket lacks models/a/net.pt 1"]
    world.run(40.0)
    assert bucket_of(world).has(record) and not world.problems()


def test_database_that_is_published_during_a_drain_is_uploaded_at_once() -> None:
    world = started(spec("alice", KEYS, copies=2))
    publish(world, 0, "games", "games.db")
    give_input(world.nodes[0], core(world, 0).drain, ticket=1000, seconds=30.0, awaits_more=True)
    assert bucket_of(world).has(publish(world, 0, "games", "games.db", changed=0.1))


def newcomer_beside_bucket(downtime: float, clock_error: float = 0.0) -> World:
    """Return a world in which only `new` runs, and the bucket has `brief` (for 300 s) and `lasting`."""
    author = spec("author", KEYS)
    rule = RetentionRule(kind="models", match="brief", seconds=300)
    author = replace(author, rules=replace(author.rules, retention=(rule,)))
    world = started(author, spec("new", KEYS), first=1)
    for name in ("brief", "lasting"):
        publish(world, 0, "models", name)
    world.crash(0)
    world.run(downtime)
    world.nodes[1].clock.wall_offset += clock_error
    world.start(1)
    world.run(60.0)
    assert "new" in holders(world, "models", "author", "lasting")
    return world


@pytest.mark.parametrize("is_overdue", [False, True])
def test_lone_node_fetches_what_has_passed_its_lifetime_only_on_request(is_overdue: bool) -> None:
    world = newcomer_beside_bucket(400.0 * is_overdue)
    assert ("new" in holders(world, "models", "author", "brief")) != is_overdue
    assert ("lifetime" in request(world, 1, WaitRequest("models", "brief")).why) == is_overdue
    world.run(200.0)
    assert "new" in holders(world, "models", "author", "brief")


@pytest.mark.parametrize("is_corrected", [False, True])
def test_wrong_clock_delays_a_download_until_it_is_corrected_or_contradicted(is_corrected: bool) -> None:
    world = newcomer_beside_bucket(0.0, clock_error=86400.0)
    assert "new" not in holders(world, "models", "author", "brief")
    if is_corrected:
        world.nodes[1].clock.wall_offset -= 86400.0
    else:
        world.restart(0)
    world.run(90.0)
    assert "new" in holders(world, "models", "author", "brief")


def test_rename_is_stored_after_the_new_name() -> None:
    ending = play("""
        peers: [{name: a, share: [{kind: models}], bucket: {url: "s3://bucket"}}, {name: b}]
        workload: [save: {by: a, at: 5, size: 200 MiB, chunk_size: 4 MiB}, rename: {by: a, to: new, at: 20}]
    """)
    stored = filter(None, map(layout.RecordObject.parse, bucket_of(ending.world).objects))
    assert [one.form.value for one in stored] == ["file", "file", "withdrawn"]
