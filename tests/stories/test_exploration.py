"""The simulator's search: what it draws, and that the faults which it has found stay fixed."""

import pytest

from ringgossip.content.saves import partners_of
from ringgossip.protocol.peer import dispatch
from ringgossip.protocol.replicas.redundancy.drain_coverage import DrainCoverage
from ringgossip.simulation.explore.drawing import draw
from ringgossip.simulation.explore.search import drawn
from ringgossip.simulation.stories.schema import TASKS
from ringgossip.simulation.sweep import run_seed
from ringgossip.wire.messages import Batch
from tests.helpers.lifecycle_stories import play, short

SEEDS = range(1, 181)


def test_fixed_seeds_draw_every_lifecycle_task_and_feature() -> None:
    stories = [draw(seed) for seed in SEEDS]
    tasks = {word for story in stories for step in story["workload"] for word in step}
    assert set(TASKS) - tasks == {"train", "retire", "fill", "day", "sync", "signal"}
    features = {key for story in stories for peer in story["peers"] for key in peer}
    assert {
        "retention",
        "keep",
        "share",
        "deliver",
        "collect",
        "joined",
        "reads",
        "down",
        "bucket",
        "zone",
    } <= features
    rules = [rule for story in stories for peer in story["peers"] for rule in peer.get("deliver", ())]
    assert {"once", "by_node"} <= {key for rule in rules for key in rule}


@pytest.mark.slow
def test_fleet_stories_spread_routine_versions_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    batched, receive = [], dispatch.receive

    def noting(machines, message, *rest):
        batched.extend(message.records if isinstance(message, Batch) else ())
        return receive(machines, message, *rest)

    monkeypatch.setattr(dispatch, "receive", noting)
    for seed in 8, 20, 25:
        assert run_seed(drawn(seed), seed).passed
        if batched:
            break
    assert batched


def test_drain_that_ignores_earlier_epochs_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    story = """
        peers: [{name: a}, {name: b, want: all}, {name: c, want: all, stay: {at: 80}}]
        copies: 1
        safety: 100
        workload:
          - publish: {by: a, kind: games, games: 30}
          - publish: {by: a, kind: games, games: 10, begin_again: true, at: 8}
          - terminate: {peers: a, at: 12}
          - drain: {peers: b, at: 85}
    """
    assert play(story).held("c") == ["a/file@1", "a/file@2"]
    monkeypatch.setattr(DrainCoverage, "must_secure", lambda self, item: not item.is_exact)
    with pytest.raises(AssertionError, match=r"drain .*only copy"):
        play(story)


# Shrunk from failing seeds. `play` fails if a guarantee is broken.
FOUND = {
    "pin_after_offload_downloads_nothing": (
        """
        peers: [{name: a, want: all}, {name: b}, {name: c}]
        workload:
          - publish: {by: a, kind: games, games: 12}
          - offload: {by: a, kind: games}
          - pin: {by: a, kind: games, at: 16}
        """,
        {"a": [], "b": ["a/file@3"]},
    ),
    "lasting_author_keeps_games_that_only_spots_hold": (
        """
        peers: [{name: a}, {name: b, want: all, ephemeral: true}, {name: c, want: all, ephemeral: true}]
        workload:
          - publish: {by: a, kind: games, games: 12}
          - delete: {by: a, kind: games}
          - publish: {by: a, kind: games, games: 12, at: 25}
        """,
        {"a": ["a/file@1", "a/file@2"]},
    ),
    "second_rollback_on_a_slow_node": (
        """
        peers: [{name: a}, {name: b}, {name: c, down: 12 KB/s}]
        network: {carrier: fluid}
        workload:
          - publish: {by: a, size: 64 KiB, keep_versions: 2, every: 1, until: 6}
          - rollback: {by: c, at: 7}
          - rollback: {by: c, at: 7.5}
        """,
        {},
    ),
    "rollback_whose_last_source_goes_falls_back": (
        """
        peers: [{name: a}, {name: b}, {name: c, down: 25 KB/s}]
        network: {latency: 0.1, carrier: fluid}
        workload:
          - publish: {by: a, size: 64 KiB}
          - publish: {by: a, size: 64 KiB, at: 15}
          - rollback: {by: b, at: 18.2}
        """,
        {"b": ["a/file@2"]},
    ),
    "corrected_stamp_takes_no_place_in_the_history": (
        """
        peers: [{name: a}, {name: b, retention: [{kind: models, versions: 2}]}]
        network: {latency: 0.1}
        workload:
          - publish: {by: b, size: 4 KiB}
          - publish: {by: a, size: 4 KiB, at: 16}
          - publish: {by: b, size: 4 KiB, at: 20.3}
        faults: [{crash: {at: 15, peer: b, seconds: 5}}]
        """,
        {"a": ["a/file@2", "b/file@1", "b/file@3"]},
    ),
    "last_checkpoint_still_expires_by_age": (
        """
        peers:
          - {name: a, retention: [{kind: models, newest: 1, authors: all, seconds: 20}]}
          - {name: b, retention: [{kind: models, newest: 1, authors: all}]}
          - {name: c, want: all, reads: ["models:old"]}
        workload: [{publish: {by: a, name: old}}, {publish: {by: b, name: new, at: 12}}]
        """,
        {"c": []},
    ),
    "new_epoch_with_fewer_versions_shortens_the_history": (
        """
        peers: [{name: a}, {name: b}]
        workload:
          - publish: {by: a, kind: games, games: 10, keep_versions: 3, every: 2, until: 7}
          - publish: {by: a, kind: games, games: 10, begin_again: true, at: 12}
        """,
        {"b": ["a/file@2", "a/file@3"]},
    ),
    "power_cut_after_offload_downloads_nothing": (
        """
        peers: [{name: a, want: all}, {name: b}, {name: c}]
        network: {latency: 0.002}
        workload: [{publish: {by: a, kind: games, games: 10, size: 4 KiB}}, {offload: {by: a, kind: games}}]
        faults: [{crash: {peer: a, at: 10.1, machine: true}}]
        """,
        {"a": []},
    ),
    "hidden_version_is_not_delivered_while_its_successor_arrives": (
        """
        peers:
          - {name: a}
          - {name: b, retention: [{kind: models, newest: 1}]}
          - {name: c, deliver: [{kind: models}], down: 25 KB/s}
        network: {carrier: fluid}
        workload:
          - publish: {by: a, size: 4 KiB}
          - publish: {by: b, size: 4 KiB, at: 8}
          - publish: {by: b, name: next, size: 4 KiB, at: 12}
          - publish: {by: a, size: 64 KiB, at: 20}
        """,
        {"c": ["a/file@4", "b/next@1"]},
    ),
    "two_clocks_that_disagree_are_reported": (
        """
        peers: [{name: a}, {name: b}]
        workload: [{publish: {by: a, expires: 10, at: 35}}]
        faults: [{wall_clock: {at: 0, peer: b, by: -28800}}]
        """,
        {"b": ["a/file@1"]},
    ),
    "earlier_epoch_that_arrives_late_is_kept": (
        """
        peers: [{name: a, want: all}, {name: b, want: all, ephemeral: true}]
        workload:
          - publish: {by: a, kind: games, games: 12, size: 4 KiB}
          - replace: {peers: a}
          - publish: {by: a, kind: games, games: 12, size: 4 KiB, at: 15.1}
        """,
        {"a": ["a/file@1", "a/file@2"]},
    ),
}


@pytest.mark.parametrize("name", FOUND)
def test_fault_that_the_search_found_stays_fixed(name: str) -> None:
    story, held = FOUND[name]
    ending = play(story)
    assert {node: ending.held(node) for node in held} == held


def test_files_found_after_the_clock_was_set_back_count_by_their_steps() -> None:
    assert run_seed(drawn(9040), 9040).passed


def test_offloading_an_unchanged_model_leaves_another_authors_later_one_current() -> None:
    ending = play("""
        peers: [{name: a}, {name: b}, {name: c}]
        workload:
          - publish: {by: a, name: best.pth}
          - publish: {by: b, name: best.pth, at: 12}
          - offload: {by: a, name: best.pth, at: 24}
    """)
    assert ending.node("c").core.query.latest("models", "best.pth").origin == "b"


def test_author_may_keep_as_many_names_as_the_largest_newest_of_its_series() -> None:
    ending = play("""
        peers:
          - {name: a, retention: [{kind: models, match: step-*, newest: 2, authors: all}]}
          - {name: b, retention: [{kind: models, match: step-*, newest: 1, authors: all}]}
        workload:
          - publish: {by: b, name: step-1}
          - publish: {by: a, name: step-2, at: 12}
          - publish: {by: b, name: step-3, at: 24}
    """)
    assert ending.held("b") == ["a/step-2@1", "b/step-1@1", "b/step-3@1"]


def test_newest_acts_once_a_drained_holder_counts_again() -> None:
    ending = play("""
        peers: [{name: a, retention: [{kind: models, match: step-*, newest: 1}]}, {name: b}]
        copies: 1
        safety: 120
        workload:
          - drain: {peers: b, seconds: 8, at: 8}
          - publish: {by: a, name: step-1, at: 20}
          - publish: {by: a, name: step-2, at: 25}
    """)
    assert ending.listed("a") == ["a/step-2@1"]


@pytest.mark.parametrize("reader", ["a", "c"])
def test_version_is_obtainable_when_no_node_holds_its_amendment(reader: str) -> None:
    ending = play(f"""
        peers:
          - {{name: a, retention: [{{kind: models, versions: 2}}], share: [{{kind: models}}]}}
          - {{name: b}}
          - {{name: c, keep: [{{kind: models, seconds: 8}}]}}
        copies: 3
        safety: 100
        network: {{latency: 0.002}}
        workload:
          - publish: {{by: a, name: best.pth, at: 13.5}}
          - save: {{by: a, name: best.pth, size: 4 KiB, at: 29.5}}
          - offload: {{by: a, name: best.pth, at: 56.5}}
          - drain: {{peers: b, seconds: 15, destroy: true, at: 57}}
          - wait: {{by: {reader}, name: best.pth, at: 90}}
        faults: [wall_clock: {{peer: a, by: -20, at: 21.5}}]
    """)
    [answer] = ending.answers(reader, "wait")
    assert answer.record.size == 4096


def test_pin_of_an_expired_checkpoint_displaces_no_later_save_of_its_name() -> None:
    rules = "retention: [{kind: models, match: step-*, newest: 2, authors: all}], share: [{kind: models}]"
    ending = play(f"""
        peers: [{{name: a, {rules}}}, {{name: b, {rules}}}]
        safety: 130
        workload:
          - save: {{by: a, name: step-1, at: 27}}
          - save: {{by: b, name: step-1, at: 38}}
          - save: {{by: a, name: step-2, at: 86}}
          - save: {{by: b, name: step-3, at: 89}}
          - pin: {{by: a, name: step-1, origin: a, at: 113}}
    """)
    assert ending.node("a").core.query.latest("models", "step-1").origin == "b"


def test_uploader_gives_up_a_surplus_copy_with_its_history() -> None:
    ending = play("""
        peers:
          - {name: a, retention: [{kind: models, versions: 2}]}
          - {name: b, want: [], bucket: {url: 'file:///bucket'}}
          - {name: c}
        copies: 1
        safety: 100
        workload:
          - publish: {by: a, name: best.pth, at: 22}
          - publish: {by: a, name: best.pth, at: 24}
    """)
    assert (ending.held("b"), ending.held("c")) == ([], ["a/best.pth@1", "a/best.pth@2"])


def test_offload_is_refused_until_a_removed_lifetime_is_signed_away() -> None:
    ending = play("""
        peers:
          - {name: a, retention: [{kind: models, seconds: 3600}], share: [{kind: models}]}
          - {name: b}
          - {name: c}
        workload:
          - save: {by: a, name: best.pth, size: 4 KiB, at: 13}
          - change: {peers: a, retention: [], at: 16}
          - offload: {by: a, name: best.pth, at: 16.03}
          - offload: {by: a, name: best.pth, at: 20}
    """)
    refusal, holders = ending.answers("a", "offload")
    assert "will expire" in str(refusal)
    assert holders == ["b", "c"]


def test_pointer_follows_the_author_whose_checkpoint_replaced_its_target() -> None:
    rules = "share: [{kind: files, match: latest, after: step-*}, {kind: models}]"
    play(f"""
        peers:
          - {{name: a, {rules}}}
          - {{name: b, {rules}}}
          - {{name: c, deliver: [{{kind: files}}, {{kind: models}}]}}
        workload:
          - save: {{by: b, name: step-4, at: 10}}
          - save: {{by: b, kind: files, name: latest, size: 100, at: 12}}
          - save: {{by: a, name: step-4, at: 20}}
          - save: {{by: a, kind: files, name: latest, size: 100, at: 22}}
          - take: {{by: c, kind: files, name: latest, at: 30}}
    """)


def test_save_during_a_drain_stands_in_for_the_model_that_it_replaces() -> None:
    ending = play("""
        peers: [{name: a, retention: [{kind: models, versions: 2}]}, {name: b}, {name: c}]
        network: {latency: 0.002}
        safety: 90
        workload:
          - publish: {by: a, name: best.pth, size: 4 KiB, at: 9}
          - offload: {by: a, name: best.pth, at: 10}
          - publish: {by: a, name: best.pth, size: 4 KiB, at: 14}
          - terminate: {peers: b, at: 43}
          - publish: {by: a, name: best.pth, size: 4 KiB, at: 67}
          - drain: {peers: c, seconds: 15, at: 67}
    """)
    assert ending.held("a") == ["a/best.pth@2", "a/best.pth@4"]  # the offloaded version, and the newest


BUCKET = "bucket: {url: 'file:///bucket', interval_seconds: 5}"


@pytest.mark.parametrize("terms", ["newest: 1, authors: all", "seconds: 15"])
def test_checkpoint_that_ends_with_its_pin_stays_ended_after_a_restore(terms: str) -> None:
    rules = f"retention: [{{kind: models, match: step-*, {terms}}}]"
    ending = play(f"""
        peers: [{{name: a, {rules}}}, {{name: b, {rules}}}, {{name: c, want: all, {BUCKET}}}]
        safety: 90
        workload:
          - publish: {{by: b, name: step-1, size: 4 KiB}}
          - pin: {{by: b, name: step-1, at: 8}}
          - publish: {{by: a, name: step-2, size: 4 KiB, at: 12}}
          - publish: {{by: a, name: step-3, size: 4 KiB, at: 14}}
          - publish: {{by: b, name: step-4, size: 4 KiB, at: 16}}
          - publish: {{by: a, name: step-5, size: 4 KiB, at: 20}}
          - unpin: {{by: b, name: step-1, at: 30}}
          - terminate: {{peers: [a, b], at: 60}}
          - replace: {{peers: c, at: 60}}
    """)
    assert ending.listed("c")
    assert not [version for version in ending.listed("c") if "step-1" in version]


def test_pointer_that_is_published_without_a_target_is_delivered_despite_keep() -> None:
    story = """
        peers:
          - {name: a, share: [{kind: models, match: latest, after: step-*}, {kind: models}]}
          - {name: b, share: [{kind: models}]}
          - {name: c}
          - {name: d, deliver: [{kind: models, by_node: true}], keep: [{kind: models, bytes: 1 KiB}]}
        safety: 64
        workload:
          - save: {by: a, name: step-4, size: 4 KiB, at: 31.53}
          - save: {by: a, name: latest, size: 100, at: 33.53}
          - save: {by: b, name: step-5, size: 4 KiB, at: 35.53}
          - offload: {by: a, name: latest, at: 38.53}
    """
    assert "a/latest@2" in map(short, play(story, seed=12903).chores("d").delivered.values())


def test_bucket_need_not_store_what_only_a_node_with_a_wrong_clock_still_lists() -> None:
    story = f"""
        peers:
          - {{name: a, want: [models], {BUCKET}}}
          - {{name: c}}
          - {{name: d, {BUCKET}}}
          - {{name: e, retention: [{{kind: models, seconds: 15}}], share: [{{kind: models}}]}}
        copies: 1
        safety: 90
        workload:
          - save: {{by: e, name: step-4, size: 4 KiB, at: 44.09}}
          - save: {{by: e, name: step-5, size: 4 KiB, at: 48.09}}
        faults: [{{wall_clock: {{at: 28, peer: d, by: 28800}}}}, {{bucket_outage: {{at: 42, seconds: 30}}}}]
    """
    ending = play(story, seed=20096)
    assert ending.listed("d") and not ending.listed("a")
    assert ending.chores("d").shown().explains_expiry


def test_version_that_is_lost_with_its_author_gives_way_to_the_one_before() -> None:
    ending = play("""
        peers: [{name: a}, {name: b, want: all}, {name: c, want: all}]
        network: {latency: 0.1}
        safety: 70
        workload:
          - publish: {by: a, size: 4 KiB}
          - publish: {by: a, size: 4 KiB, at: 15}
          - terminate: {peers: a, at: 15.15}
    """)
    assert "VersionLost" in ending.run.history.seen
    assert ending.held("b") == ["a/file@1"]


@pytest.mark.slow
def test_version_that_arrives_after_an_eviction_stays_behind_a_later_predecessor() -> None:
    assert run_seed(drawn(42121), 42121).passed


def test_offloaded_log_leaves_its_emptied_path_to_another_author() -> None:
    ending = play("""
        peers:
          - {name: a, want: [files], share: [{kind: files}], deliver: [{kind: files}]}
          - {name: b, want: [files], share: [{kind: files}]}
        safety: 50
        workload:
          - publish: {by: a, kind: files, name: train.log, size: 4 KiB, at: 4}
          - offload: {by: a, kind: files, name: train.log, copies: 1, force: true, at: 10}
          - take: {by: a, kind: files, name: train.log, at: 17}
          - save: {by: b, kind: files, name: train.log, size: 4 KiB, at: 23}
    """)
    assert [record.origin for record in ending.chores("a").delivered.values()] == ["b"]


def test_lone_new_node_delivers_a_model_although_another_authors_has_outlived_its_lifetime() -> None:
    ending = play(f"""
        peers:
          - {{name: a}}
          - {{name: b, retention: [{{kind: models, seconds: 15}}]}}
          - {{name: c, want: [models], deliver: [{{kind: models}}], {BUCKET}}}
        safety: 100
        workload:
          - publish: {{by: a, name: step-8, size: 4 KiB, at: 10}}
          - publish: {{by: b, name: step-8, size: 4 KiB, at: 20}}
          - terminate: {{peers: [a, b], at: 60}}
          - replace: {{peers: c, at: 60}}
    """)
    assert [record.origin for record in ending.chores("c").delivered.values()] == ["a"]


def test_save_stays_one_after_its_author_has_lost_its_data_folder() -> None:
    ending = play("""
        peers:
          - {name: a, share: [{kind: models, mirror: true}]}
          - {name: b, want: [models], deliver: [{kind: models}]}
        safety: 110
        workload:
          - checkpoints: {by: a, files: ['step-{n}/model', 'step-{n}/state'], size: 4 KiB, saves: 1, at: 5}
          - replace: {peers: a, seconds: 1, keep_files: true, at: 24}
          - replace: {peers: b, seconds: 1, at: 90}
    """)
    partners = {record.name: [*partners_of(record)] for record in ending.chores("b").delivered.values()}
    assert partners == {"step-1/model": ["step-1/state"], "step-1/state": ["step-1/model"]}
    assert all(map(ending.node("a").core.query.holds, ending.chores("b").delivered.values()))


def test_later_model_still_counts_after_its_author_has_lost_its_data_folder() -> None:
    ending = play("""
        peers:
          - {name: a, share: [{kind: models}]}
          - {name: b, share: [{kind: models}]}
          - {name: c, want: [models], deliver: [{kind: models}]}
        safety: 110
        workload:
          - save: {by: b, name: best.pth, size: 4 KiB, at: 20.2}
          - save: {by: a, name: best.pth, size: 4 KiB, at: 20.4}
          - publish: {by: b, name: best.pth, size: 4 KiB, at: 20.6}
          - replace: {peers: a, seconds: 1, keep_files: true, at: 50}
    """)
    assert [record.origin for record in ending.chores("c").delivered.values()] == ["a"]


def test_file_that_was_truncated_and_is_written_again_leaves_with_its_save() -> None:
    ending = play("""
        peers:
          - {name: a, share: [{kind: models, mirror: true}]}
          - {name: b, want: [models], deliver: [{kind: models}]}
        safety: 110
        workload:
          - checkpoints:
              {by: a, files: ['r0_{n}', 'r1_{n}', 'r2_{n}'], size: 64 KiB, saves: 4,
               every: 2, writing: 0.6, at: 7.22}
          - kill: {by: a, seconds: 8, at: 12.19}
          - kill: {by: a, at: 28.33}
    """)
    [rewritten] = (record for record in ending.chores("b").delivered.values() if record.name == "r1_2")
    assert {"r0_2", "r2_2"} <= partners_of(rewritten).keys()


def test_deleted_file_is_not_replaced_by_its_own_partner() -> None:
    ending = play("""
        peers: [{name: a, share: [{kind: models, mirror: true}]}, {name: b, want: [models]}]
        safety: 70
        workload:
          - checkpoints:
              {by: a, files: ['r0_{n}', 'r1_{n}'], size: 4 KiB, saves: 2,
               every: 7, writing: 0.1, pause: 0.3, keep: 1, at: 12.79}
          - kill: {by: a, seconds: 20, at: 13.04}
    """)
    [end] = (record for record in ending.node("b").disk.records.values() if record.name == "r0_1")
    assert end.withdrawn and partners_of(end).keys() & {"r0_2", "r1_2"}


def test_model_keeps_its_lifetime_after_its_author_has_lost_its_data_folder() -> None:
    ending = play("""
        peers:
          - {name: a, share: [{kind: models}], retention: [{kind: models, seconds: 3600}]}
          - {name: b, want: [models]}
        safety: 90
        workload:
          - save: {by: a, name: best.pth, size: 4 KiB, at: 5}
          - change: {peers: a, retention: [{kind: models, seconds: 15}], at: 20}
          - replace: {peers: a, seconds: 1, keep_files: true, at: 50}
    """)
    assert ending.listed("b")


def test_checkpoint_that_a_mirror_ends_for_an_older_renamed_one_can_be_brought_back() -> None:
    ending = play("""
        peers:
          - name: a
            share: [{kind: models, mirror: true}]
            retention: [{kind: models, match: step-*, newest: 1, authors: all}]
          - {name: b, deliver: [{kind: models}]}
        safety: 70
        workload:
          - save: {by: a, name: step-10, size: 4 KiB, at: 7.53}
          - save: {by: a, name: step-11, size: 4 KiB, at: 8.03}
          - rename: {by: a, name: step-10, to: old-step-10, at: 11.03}
          - delete: {by: a, name: step-11, at: 19.03}
          - rollback: {by: a, name: step-11, back: 0, at: 50}
        faults: [crash: {peer: a, at: 7.5, seconds: 2.5}]
    """)
    assert "a/step-11@3" in map(short, ending.chores("b").delivered.values())  # The second was its tombstone.


def test_pin_that_has_not_left_is_lost_with_its_authors_disk() -> None:
    ending = play("""
        peers: [{name: a, retention: [{kind: models, seconds: 15}]}, {name: b}]
        network: {latency: 0.1}
        workload: [publish: {by: a, at: 11}, pin: {by: a, at: 15}, replace: {peers: a, at: 16}]
        faults: [partition: {group: [a], at: 14, seconds: 3}]
    """)
    assert ending.listed("b") == []


def test_unpin_during_a_publication_does_not_give_it_the_lifetime_of_the_version_before() -> None:
    ending = play("""
        peers: [{name: a}, {name: b}]
        safety: 90
        workload:
          - publish: {by: a, size: 4 KiB, expires: 30, at: 10}
          - pin: {by: a, at: 15}
          - publish: {by: a, size: 4 KiB, at: 20}
          - unpin: {by: a, at: 20}
    """)
    assert ending.listed("b") == ["a/file@4"]
    assert not ending.node("b").core.query.latest("models", "file").attrs.pinned


def test_download_that_is_cancelled_as_it_is_announced_keeps_no_copy_on_a_neighbour() -> None:
    # The returning author starts two timers of one second on d: a rescan, which cancels the download of
    # step-2, and the delay after which that download is announced to b.
    story = """
        peers:
          - {name: a, retention: [{kind: models, match: step-*, newest: 1}]}
          - {name: b}
          - {name: d, keep: [{kind: models, newest: 1}], down: 12 KB/s}
        network: {latency: 0.002, carrier: fluid}
        safety: 73
        workload:
          - replace: {peers: a, backup: 10.38, seconds: 1, at: 11.53}
          - publish: {by: a, name: step-2, size: 64 KiB, chunk_size: 16 KiB, at: 19.53}
          - publish: {by: a, name: step-3, size: 64 KiB, at: 24.53}
        faults: [{partition: {at: 11.5, group: [a], seconds: 15}}]
    """
    assert play(story, seed=98).held("b") == ["a/step-3@1"]
