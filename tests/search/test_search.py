"""The search on real peers: its stored stories, and that its oracle notices planted faults."""

import errno
import os
import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
import trio
import yaml

from ringgossip.bucket import restore
from ringgossip.content.record import Record
from ringgossip.folders.rules.delivery.planner import Planner
from ringgossip.folders.writing.delivery import Delivery
from ringgossip.games.collecting import extracting
from ringgossip.games.rules.deleted_games import hidden_deletions, missed_games
from ringgossip.live.snapshots.jsonl import GrowingSource, JsonlSource
from ringgossip.live.updates import in_place
from ringgossip.node.gone_nodes import GoneNodes
from ringgossip.node.verbs.syncing import SyncVerbs
from ringgossip.protocol.catalog.retention_rules import RetentionRules
from ringgossip.protocol.replicas.redundancy.drain_coverage import DrainCoverage
from ringgossip.results import DrainResult
from ringgossip.runtime.randomness import BufferedRandom
from ringgossip.simulation.explore.drawing import Data
from ringgossip.storage.layout import Space
from tests.helpers.known_failures import KnownFailure, expected_to_fail
from tests.helpers.virtual.files import bytes_in, labels_in, labels_in_bucket
from tests.helpers.virtual.history import History
from tests.helpers.virtual.machine import Machine
from tests.helpers.virtual.programs import Programs
from tests.helpers.virtual.virtual_time import Jobs
from tests.search.__main__ import LONG_RUN, SITUATIONS, discount_races, main, play, summarize
from tests.search.drawing import draw
from tests.search.fixed import KNOWN, RUNS
from tests.search.playing import Play
from tests.search.seeding import seeded
from tests.search.steps import Steps

pytestmark = pytest.mark.linux
STORIES = Path(__file__).with_name("stories")


def stored(name: str) -> Data:
    return {"faults": []} | yaml.safe_load((STORIES / f"{name}.yaml").read_text())


@pytest.mark.parametrize("name", sorted(path.stem for path in STORIES.glob("*.yaml")))
def test_stored_story_passes(name: str) -> None:
    for _ in range(RUNS):
        findings, reached = play(stored(name), 0)
        if not (findings and all(finding.is_guess for finding in findings)):
            break
    assert findings == []
    assert any(one.endswith(("vouched", "committed")) or one.startswith("read") for one in reached)


@pytest.mark.slow
def test_checkpoint_that_is_gone_excuses_no_lost_one() -> None:
    findings, _ = play(stored("checkpoint_ends_during_a_wait_for_all"), 700095)  # This seed has the timing.
    assert [finding for finding in findings if not finding.is_guess] == []


@pytest.mark.parametrize("known", [*map(expected_to_fail, KNOWN)])
def test_known_failure(known: KnownFailure) -> None:
    for seed in range(known.seed, known.seed + 5):  # A race need not go wrong in every run.
        findings, _ = play({"faults": []} | known.story, seed)
        known.judge({finding.fault for finding in findings if not finding.is_guess})


def test_seed_gives_the_same_node_names() -> None:
    def names(seed: int) -> set[str]:
        run = Play(stored("player_loses_its_data_folder") | {"workload": []}, seed)
        run.run()
        return set(run.history.stopped_at)

    assert names(1) == names(1) != names(2)


def test_seed_gives_the_protocol_the_same_numbers() -> None:
    def number(seed: int) -> float:
        with seeded(seed):
            return BufferedRandom().random()

    assert number(1) == number(1) != number(2)


def test_drain_that_always_succeeds_is_found_and_shrunk(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    async def drain(*_: object) -> DrainResult:
        return DrainResult(True, 0, (), 0.0)

    monkeypatch.setattr(SyncVerbs, "drain", drain)
    (tmp_path / "story.yaml").write_text("""
        peers: [{name: a, share: [{kind: games}]}]
        workload:
          - save: {at: 1, by: a, kind: games, name: one.jsonl}
          - gc: {at: 2, by: a}
          - give_back: {at: 3, by: a}
    """)
    assert main([str(tmp_path / "story.yaml"), "--shrink"]) == 1
    printed = capsys.readouterr().out
    assert "lost after drain: one.jsonl" in printed
    assert [word for step in yaml.safe_load(printed)["workload"] for word in step] == ["save", "give_back"]


def test_delivery_that_silently_stops_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "mark", lambda *_: None)
    findings, _ = play(stored("offloaded_name_is_reused"), 0)
    assert [finding[:3] for finding in findings] == [("not delivered", "b", "best.pth")]


def assert_found(fault: str, story: str) -> None:
    findings = Play(stored(story), sought=fault).run()
    assert fault in {finding.fault for finding in findings if not finding.is_guess}


def test_delivery_that_fails_with_a_warning_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(delivery: Delivery) -> Iterator[None]:
        yield from ()
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(Delivery, "run", fail)
    assert_found("not delivered", "player_stops_after_its_last_game")


def test_history_that_is_switched_off_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RetentionRules, "_allows_undo", lambda *_: False)
    monkeypatch.setattr(RetentionRules, "_allows_history", lambda *_: False)
    assert_found("not in the history", "checkpoints_rotate")


def test_half_a_line_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JsonlSource, "_end", GrowingSource._end)
    assert_found("unfinished file", "player_dies_in_the_middle_of_a_line")


def test_update_in_place_that_skips_a_chunk_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = in_place._apply

    def skip_last_chunk(fd: int, record: Record, source: Path, chunks: int, *rest: int) -> None:
        apply(fd, record, source, chunks ^ (1 << chunks.bit_length() - 1), *rest)

    monkeypatch.setattr(in_place, "_apply", skip_last_chunk)
    assert_found("unfinished file", "large_database_is_followed")


def test_spare_that_stays_on_a_short_disk_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Space, "stays_plenty", lambda *_: True)
    assert_found("short disk keeps a spare", "disk_with_a_spare_runs_short")


def test_clean_up_that_new_games_hide_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(missed_games, "has_deleted_games_of", lambda *_: True)
    monkeypatch.setattr(hidden_deletions, "has_deleted_games_of", lambda *_: True)
    assert_found("deleted games dropped", "window_of_games_rolls")


def test_author_that_drops_unsent_games_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hidden_deletions.HiddenDeletions, "_keep_unsent", lambda *_: [])
    assert_found("unsent games dropped", "window_turns_without_the_trainer")


def test_extract_that_lacks_rows_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(extracting, "_verify", lambda *_: None)
    monkeypatch.setattr(extracting, "_copy", lambda *_: None)
    assert_found("lost after extraction", "games_are_deleted_on_a_tight_disk")


def test_stop_that_covers_only_its_own_data_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DrainCoverage, "is_exempt", lambda coverage, record: not coverage.is_own(record))
    assert_found("lost after stop", "last_holder_stops")


def test_absence_that_is_counted_too_long_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = GoneNodes.nodes
    monkeypatch.setattr(
        GoneNodes, "nodes", lambda gone: [node.read(node | {"seconds": 1e6}) for node in nodes(gone)]
    )
    assert_found("retired too early", "gone_players_are_retired")


def test_last_checkpoint_that_vanishes_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    async def withdraw_unasked(steps: Steps, machine: Machine, keys: Data) -> None:
        await machine.peer.withdraw("models/a/best.pth")
        await trio.sleep(5)
        for path in machine.disk.parent.glob("b/**/best.pth"):
            path.unlink()

    monkeypatch.setattr(Steps, "wait", withdraw_unasked)
    story = stored("large_database_is_followed")
    save = {"at": 1, "by": "a", "kind": "models", "name": "best.pth"}
    story["workload"] = [{"save": save}, {"wait": save | {"at": 15}}]
    assert ("no whole checkpoint left", "b") in {finding[:2] for finding in play(story, 0)[0]}


@pytest.mark.parametrize(("crashes", "expected"), [(False, ["queued", "closing"]), (True, ["closing"])])
def test_only_a_crash_drops_queued_jobs(crashes: bool, expected: list[str]) -> None:
    jobs, done = Jobs(Random(0)), list[str]()

    async def stop() -> None:
        jobs("write", lambda: done.append("queued"))
        if crashes:
            await jobs.freeze()
        await jobs.close()
        jobs("write", lambda: done.append("closing"))

    trio.run(stop)
    assert done == expected


@pytest.mark.parametrize(
    "damage",
    [
        "DELETE FROM game_moves",
        "INSERT INTO game_moves SELECT * FROM game_moves",
        "UPDATE game_moves SET move_json = ''",
    ],
)
def test_game_with_wrong_moves_counts_as_missing(damage: str, tmp_path: Path) -> None:
    trio.run(Programs("a", tmp_path, History()).save, path := tmp_path / "one.db", {"games": 2})
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(f"{damage} WHERE game_id = 1")
    assert labels_in(path) == {"<a:one.db:2>"}


def test_file_that_vanishes_after_its_listing_is_left_out(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "stays").write_text("<a:stays:1>")
    monkeypatch.setattr(os, "walk", lambda top: [(top, [], ["vanished", "stays"])])
    assert (bytes_in(tmp_path), labels_in(tmp_path)) == (11, {"<a:stays:1>"})


def test_bucket_that_is_pruned_after_its_listing_is_listed_again(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (files := tmp_path / "bucket/files").mkdir(parents=True)
    (files / "stays").write_text("<a:stays:1>")
    chain = [
        restore.BucketVersion(2, "new", "old", files / "patch"),
        restore.BucketVersion(1, "old", "", files / "base"),
    ]
    listings = [{"games/a/one.db": chain}, {}]
    monkeypatch.setattr(restore, "versions", lambda _: listings.pop(0))
    assert labels_in_bucket(files.parent) == {"<a:stays:1>"} and not listings


@pytest.mark.parametrize(
    ("text", "cause"), [("# 1 stories, 0 failed", "no story"), ("{peers: [], workload: [svae: {}]}", "svae")]
)
def test_file_without_a_valid_story_is_refused(
    text: str, cause: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "story.yaml").write_text(text)
    with pytest.raises(SystemExit, match="2"):
        main([str(tmp_path / "story.yaml")])
    assert cause in capsys.readouterr().err


def test_stories_without_time_are_counted_as_skipped(capsys: pytest.CaptureFixture[str]) -> None:
    main(["1..3", "--seconds=-1"])
    assert "skipped 3 of 3" in capsys.readouterr().out


def test_every_step_is_drawn() -> None:
    words = {word for seed in range(LONG_RUN) for step in draw(seed)["workload"] for word in step}
    assert words == {name for name in vars(Steps) if not name.startswith("_")}


def test_some_stories_have_a_named_folder() -> None:
    shares = (entry for seed in range(100) for peer in draw(seed)["peers"] for entry in peer.get("share", ()))
    assert {"files", "logs"} <= {entry["kind"] for entry in shares}


def test_half_of_the_stories_have_a_wal_database() -> None:
    workloads = [draw(seed)["workload"] for seed in range(40)]
    assert sum(any(keys.get("wal") for step in steps for keys in step.values()) for steps in workloads) >= 20


def test_most_stories_have_only_the_commands_and_flags_of_the_readme() -> None:
    clusters = [draw(seed)["peers"] for seed in range(40)]
    started = [peers for peers in clusters if peers[0].get("command") == "start"]
    assert len(started) > len(clusters) / 2
    for peer in (peer for peers in started for peer in peers):
        of_volume = {"volume", "disk"} if "volume" in peer else set()
        assert peer.keys() - {"may"} - of_volume == {"name", "command", "share", "deliver"}
        assert all(entry.keys() <= {"kind", "folder", "mirror"} for entry in peer["share"] + peer["deliver"])


def test_only_a_long_run_must_reach_every_situation() -> None:
    assert summarize(Counter(SITUATIONS, played=LONG_RUN)) == 0
    assert summarize(Counter(SITUATIONS[1:], played=LONG_RUN)) == 1
    assert summarize(Counter(SITUATIONS[1:], played=LONG_RUN - 1)) == 0


def test_wrong_groupings_fail_only_above_their_count() -> None:
    counts = Counter(played=20, misgrouped=2)
    assert [summarize(counts), summarize(counts, 2), summarize(counts, 1)] == [0, 0, 1]


@pytest.mark.parametrize(
    ("limit", "replays", "expected"),
    [
        (1, [], "played misgrouped"),
        (0, ["played"], "played"),
        (0, ["played misgrouped", "played"], "played"),
        (0, ["played misgrouped", "played misgrouped"], "played misgrouped"),
        (0, ["played failed"], "played failed"),
        (0, ["", ""], "played misgrouped"),  # `--seconds` ran out.
    ],
)
def test_excess_wrong_grouping_counts_only_if_it_repeats(
    limit: int, replays: list[str], expected: str
) -> None:
    reached, runs = {"played", "misgrouped"}, iter(replays)
    discount_races({1: reached, 2: {"played"}}, limit, lambda _: set(next(runs).split()))
    assert reached == set(expected.split())
