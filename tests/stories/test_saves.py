"""Programs that save several files into a simulated mirror. `play` fails if a reader sees a torn save."""

import pytest
import yaml

from ringgossip.checkpoints.rules import save_manifests
from ringgossip.checkpoints.rules.mirror.holds import Holds
from ringgossip.errors import ConfigError
from ringgossip.simulation.stories.schema import story_of
from tests.helpers.lifecycle_stories import Ending, play, short

PEERS = "peers: [{name: a, share: [{kind: models, mirror: true}]}, {name: b, deliver: [{kind: models}]}]"
STEPS = 'by: a, size: 4 KiB, files: ["step-{n}/model", "step-{n}/state"], pointer: latest'
IN_PLACE = "by: a, size: 4 KiB, files: [model, state, rest]"
KILLED = f"""
{PEERS}
workload:
  - checkpoints: {{{STEPS}, keep: 1, at: 5.5, writing: 2}}
  - kill: {{by: a, at: 22.5}}
"""


def delivered(ending: Ending) -> list[str]:
    return sorted(map(short, ending.chores("b").delivered.values()))


def test_reader_keeps_the_last_whole_save_of_a_killed_program() -> None:
    ending = play(KILLED)
    assert delivered(ending) == ["a/latest@1", "a/step-1/model@1", "a/step-1/state@1"]
    assert ending.user("a").files.all["models", "step-2/state"].failed_check


def test_save_that_leaves_beside_a_truncated_file_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Holds, "update", lambda holds, now: None)
    with pytest.raises(AssertionError, match="grouped wrongly"):
        play(KILLED)


def test_save_that_is_published_without_partners_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    story = f"""
        {PEERS}
        workload: [checkpoints: {{{IN_PLACE}, saves: 1}}]
    """
    play(story)
    monkeypatch.setattr(save_manifests, "pack_save", lambda *_, **__: {})
    assert play(story, wrong_groupings=1).run.measures["wrong_groupings"] == 1


@pytest.mark.parametrize(("skip", "pointer"), [("false", "a/latest@3"), ("true", "a/latest@2")])
def test_restarted_program_replaces_what_it_had_saved(skip: str, pointer: str) -> None:
    ending = play(KILLED.replace("at: 22.5", f"at: 22.5, seconds: 8, skip: {skip}") + "safety: 65")
    assert delivered(ending) == [pointer, "a/step-3/model@1", "a/step-3/state@1"]


def test_time_of_writing_is_no_pause_between_saves_that_leave_no_quiet() -> None:
    ending = play(f"""
        {PEERS}
        safety: 70
        workload: [{{checkpoints: {{{IN_PLACE}, pointer: done, at: 5.5, saves: 5, writing: 3, every: 2}}}}]
    """)
    # Two saves show when one is complete.
    assert delivered(ending) == ["a/done@3", "a/model@3", "a/rest@3", "a/state@3"]


def test_drain_between_two_files_sends_no_part_of_a_usual_save() -> None:
    ending = play(f"""
        {PEERS}
        safety: 50
        workload:
          - checkpoints: {{{IN_PLACE}, at: 5.5, saves: 2, writing: 1, pause: 3.5}}
          - drain: {{peers: a, at: 26.2, seconds: 15}}
    """)
    assert delivered(ending) == ["a/model@2", "a/rest@2", "a/state@2"]


@pytest.mark.parametrize(
    ("program", "down_for"),
    [("writing: 0.1, pause: 2.5, saves: 1", 2), ("writing: 3, pause: 2.5, saves: 2, every: 7", 20)],
    ids=["between two files", "just before the next save"],
)
def test_peer_that_starts_while_its_program_saves_sends_no_part(program: str, down_for: int) -> None:
    ending = play(f"""
        {PEERS}
        safety: 55
        workload: [{{checkpoints: {{{IN_PLACE}, at: 5.5, {program}}}}}]
        faults: [{{crash: {{peer: a, at: 4, seconds: {down_for}}}}}]
    """)
    assert delivered(ending) == ["a/model@1", "a/rest@1", "a/state@1"]


def test_truncated_file_holds_the_files_of_its_save_from_before_the_start() -> None:
    ending = play(f"""
        {PEERS}
        safety: 55
        workload:
          - checkpoints: {{{IN_PLACE}, at: 5.5, writing: 2, pause: 2.5}}
          - kill: {{by: a, at: 11.5}}
        faults: [{{crash: {{peer: a, at: 4, seconds: 4.5}}}}]
    """)
    assert delivered(ending) == []


def test_truncated_file_holds_the_unsent_save_whose_file_it_has_overwritten() -> None:
    ending = play(f"""
        {PEERS}
        safety: 60
        workload:
          - checkpoints: {{by: a, size: 4 KiB, files: [r0, r1], pointer: p, at: 13.15, every: 2, writing: 3}}
          - kill: {{by: a, at: 30.53}}
    """)
    assert delivered(ending) == []


def test_killed_save_stays_although_the_restarted_program_saves_at_once() -> None:
    files = 'by: a, size: 4 KiB, files: ["model-{n}", "state-{n}"], writing: 0.5, pause: 0.3'
    ending = play(f"""
        {PEERS}
        workload:
          - checkpoints: {{{files}, at: 5, every: 12}}
          - kill: {{by: a, at: 19.3, seconds: 1, skip: true}}
    """)
    assert delivered(ending) == ["a/model-1@1", "a/model-3@1", "a/state-1@1", "a/state-3@1"]


def test_time_that_a_file_was_held_does_not_make_the_next_save_overdue() -> None:
    files = 'by: a, size: 4 KiB, files: [config, "{word}/model", "{word}/state"], writing: 3, saves: 1'
    ending = play(f"""
        {PEERS}
        safety: 110
        workload:
          - checkpoints: {{{files}, at: 5.5}}
          - kill: {{by: a, at: 10, seconds: 70}}
    """)
    assert [name.rpartition("/")[2] for name in delivered(ending)].count("state@1") == 1


def test_saves_from_before_the_start_teach_what_a_truncated_file_holds() -> None:
    files = 'files: ["s-{n}/r0", "s-{n}/r1", "s-{n}/r2"], size: 4 KiB, saves: 4, every: 7'
    ending = play(f"""
        {PEERS}
        safety: 90
        workload:
          - checkpoints: {{by: a, {files}, at: 10.57, writing: 0.6, pause: 2.5}}
          - kill: {{by: a, at: 38.72, seconds: 8, skip: true}}
          - kill: {{by: a, at: 50.36}}
        faults: [{{crash: {{peer: a, at: 4, seconds: 33.7}}}}]
    """)
    assert {name.split("/")[1] for name in delivered(ending)} == {"s-1", "s-2"}


def test_last_file_of_a_save_names_those_that_left_before_a_restart() -> None:
    files = 'files: ["a{n}", "b{n}", "c{n}", "d{n}"], pointer: p, size: 64 KiB, chunk_size: 16 KiB'
    ending = play(
        f"""
        peers:
          - {{name: a, share: [{{kind: models, mirror: true}}]}}
          - {{name: b, deliver: [{{kind: models}}], down: 15 KB/s}}
        safety: 150
        workload:
          - checkpoints: {{by: a, {files}, at: 22.68, every: 12, writing: 0.1, pause: 2.5}}
          - kill: {{by: a, at: 53.22, seconds: 8, skip: true}}
        faults: [{{crash: {{peer: a, at: 71.3, seconds: 2}}}}]
    """,
        wrong_groupings=2,
    )
    assert {"a/d3@1", "a/p@2"} <= set(delivered(ending))


def test_deleted_save_goes_after_its_successor_if_both_are_due_at_once() -> None:
    ending = play(f"""
        {PEERS}
        workload: [{{checkpoints: {{{STEPS}, keep: 1, at: 5.5, saves: 2}}}}]
    """)
    keys = ending.chores("b")._deliveries._planner.all_keys()
    assert [key.name for key in keys[:5]] == [
        "latest",
        "step-2/model",
        "step-2/state",
        "step-1/model",
        "step-1/state",
    ]


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ("files: [x, x]", "a name occurs twice"),
        ("files: [x], pointer: x", "a name occurs twice"),
        ("files: [x], delete_first: true", "deletes nothing without `keep`"),
        ("files: [../x]", "cannot be published"),
        ("files: []", "at least 1"),
    ],
)
def test_inconsistent_program_is_refused(keys: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        story_of(yaml.safe_load(f"workload: [{{checkpoints: {{by: 0, {keys}}}}}]"))
