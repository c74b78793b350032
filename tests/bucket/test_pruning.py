"""What a `Prune` job deletes from a bucket, and which versions of a database it must keep."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from ringgossip.bucket import upload
from ringgossip.bucket.backend import BucketError
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.rules import jobs
from ringgossip.bucket.rules.jobs import FailureSource, Uploaded
from ringgossip.bucket.worker import Worker
from ringgossip.content.record import VersionAttributes
from tests.bucket.worker_nodes import CHUNK, history, kept, pair
from tests.helpers.stores import content


def test_prune_leaves_two_bases_of_a_model_and_nothing_of_an_expired_one(
    folder: Path, tmp_path: Path
) -> None:
    writer, reader = pair(folder, tmp_path)
    records = [writer.publish(content(CHUNK, seed), "net.pt", "models") for seed in range(4)]
    assert writer.worker.run(jobs.Prune(records[-1], expired=False)) is None
    assert reader.newest(records[0], history=True).records == (records[3], records[2])
    assert len(writer.keys("files")) == 2
    writer.worker.run(jobs.Prune(records[-1], expired=True))
    assert writer.keys("files") == writer.keys("records") == []


def test_prune_deletes_nothing_if_the_newest_version_is_damaged(folder: Path, tmp_path: Path) -> None:
    writer, _ = pair(folder, tmp_path)
    records = [writer.publish(content(CHUNK, seed), "net.pt", "models") for seed in range(3)]
    (folder / writer.keys("files")[-1]).unlink()
    assert writer.worker.run(jobs.Prune(records[-1], expired=False)).cause is FailureSource.OBJECT
    assert len(writer.keys("files")) == 2


PLAYED = """
CREATE TABLE games(game_id INTEGER PRIMARY KEY, game_status TEXT, winner);
CREATE TABLE game_moves(game_id REFERENCES games, move_number, move_json, PRIMARY KEY(game_id, move_number));
INSERT INTO games VALUES(1, 'completed', 1), (2, 'active', NULL), (3, 'completed', 1);
INSERT INTO game_moves VALUES(1, 0, 'a'), (1, 1, 'b'), (2, 0, 'c');
"""
ADD = "INSERT INTO games VALUES(9, 'completed', 1); INSERT INTO game_moves VALUES(9, 0, 'x')"
FINISH = "UPDATE games SET game_status = 'completed', winner = 2 WHERE game_id = 2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("second", "third", "is_lost"),
    [
        (ADD, "VACUUM", False),
        ("INSERT INTO game_moves VALUES(2, 1, 'd')", FINISH, False),
        ("UPDATE games SET winner = 2 WHERE game_id = 1", "ALTER TABLE game_moves ADD elo", False),
        (ADD, "DELETE FROM games WHERE game_id = 9", True),
        (ADD, "UPDATE game_moves SET move_json = 'y' WHERE game_id = 9", True),
        ("INSERT INTO game_moves VALUES(2, 1, 'd')", "DELETE FROM game_moves WHERE move_json = 'd'", True),
        ("", "UPDATE games SET winner = 2 WHERE game_id = 3", True),
        ("INSERT INTO games VALUES(8, 'active', NULL)", "DELETE FROM games WHERE game_id = 8", True),
    ],
)
def test_prune_keeps_exactly_the_chain_that_lost_a_game_and_downloads_no_content(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, second: str, third: str, is_lost: bool
) -> None:
    writer, reader = pair(folder, tmp_path)
    monkeypatch.setattr(upload, "_MAX_PATCHES", 3)
    history(writer, tmp_path / "games.db", PLAYED, second, third, *[""] * 7)
    assert reader.worker.run(jobs.Prune(writer.last, expired=True)) is None
    assert writer.bases() == [1, 4, 7, 10]
    is_unproven = is_lost and not kept(reader, writer.last)
    assert reader.worker.run(jobs.Prune(writer.last, expired=False)) == (
        jobs.Unproven(1) if is_unproven else None
    )
    assert writer.bases() == [1] * is_lost + [7, 10]
    assert len(writer.keys("patches")) == 3 + 3 * is_lost
    assert reader.backend.bytes_downloaded < writer.last.size
    assert isinstance(reader.fetch(writer.last), bytes)


@pytest.mark.parametrize(("status", "result"), [("active", None), ("done", jobs.Unproven(2))])
def test_without_a_table_of_moves_only_running_games_may_change(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: str, result: jobs.Unproven | None
) -> None:
    writer, _ = pair(folder, tmp_path)
    monkeypatch.setattr(upload, "_MAX_PATCHES", 3)
    step = f"UPDATE games SET game_status = 'completed'; INSERT INTO games VALUES(NULL, '{status}')"
    history(
        writer, tmp_path / "games.db", "CREATE TABLE games(id INTEGER PRIMARY KEY, game_status)", *[step] * 9
    )
    assert writer.worker.run(jobs.Prune(writer.last, expired=False)) == result
    assert writer.bases() == ([1, 4, 7, 10] if result else [7, 10])


def finished(*ids: int, move: str = "x") -> str:
    return ";".join(
        f"INSERT INTO games VALUES({one}, 'completed', 1); INSERT INTO game_moves VALUES({one}, 0, '{move}')"
        for one in ids
    )


def deleted(where: str) -> str:
    return f"DELETE FROM games WHERE game_id {where}; DELETE FROM game_moves WHERE game_id {where};"


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        (finished(30), []),
        (deleted("> 9") + finished(*range(30, 60)), [2]),
        (deleted("> 9") + finished(*range(10, 40), move="y"), [2]),
        (deleted("= 2"), []),  # an unfinished game
    ],
    ids=["grown", "deleted", "ids reused", "unfinished"],
)
def test_version_is_kept_if_the_next_lacks_a_game_although_the_count_grows(
    folder: Path, tmp_path: Path, third: str, expected: list[int]
) -> None:
    writer, reader = pair(folder, tmp_path)
    history(writer, tmp_path / "games.db", PLAYED, finished(*range(10, 30)))
    second = writer.last
    history(writer, tmp_path / "games.db", third)
    assert writer.result == Uploaded(is_base=False, kept=second if expected else None)
    history(writer, tmp_path / "games.db", finished(99))
    assert kept(reader, writer.last) == expected
    assert reader.worker.run(jobs.Scan()).heads[0].kept == len(expected)


def test_rolling_window_of_games_keeps_one_version_per_turnover(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.is_urgent = True
    steps = [deleted(f"= {10 + step}") + finished(15 + step) for step in range(12)]
    history(writer, tmp_path / "games.db", PLAYED + finished(*range(10, 15)), *steps)
    assert kept(reader, writer.last) == [1, 6, 11]


def test_lost_game_is_remembered_when_the_upload_fails(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, reader = pair(bucket := FolderBackend(folder), tmp_path)
    history(writer, tmp_path / "games.db", PLAYED)
    with monkeypatch.context() as patch, pytest.raises(AssertionError, match="Failed"):
        patch.setattr(bucket, "put", Mock(side_effect=BucketError("it cannot be reached")))
        history(writer, tmp_path / "games.db", deleted("= 1") + ADD)
    history(writer, tmp_path / "games.db", "")
    assert kept(reader, writer.last) == [1]


def test_prune_keeps_a_chain_with_a_version_that_its_writer_never_saw(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = pair(folder, tmp_path)
    monkeypatch.setattr(upload, "_MAX_PATCHES", 3)
    history(first, tmp_path / "games.db", PLAYED, ADD)
    second.last = first.last
    history(second, tmp_path / "games.db", "DELETE FROM games WHERE game_id = 9", *[""] * 7)
    assert second.worker.run(jobs.Prune(second.last, expired=False)) == jobs.Unproven(1)
    assert second.bases() == [1, 7, 10]


@pytest.mark.parametrize(("gone", "left"), [(1, [1, 3]), (2, [1, 2])])
def test_prune_relies_only_on_bases_that_are_there(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gone: int, left: list[int]
) -> None:
    writer, _ = pair(folder, tmp_path)
    monkeypatch.setattr(upload, "_MAX_PATCHES", 1)
    history(writer, tmp_path / "games.db", PLAYED, "", "")
    (folder / writer.keys("files")[gone]).unlink()
    writer.worker.run(jobs.Prune(writer.last, expired=False))
    assert writer.bases() == left


def test_prune_keeps_the_last_chain_of_each_epoch_of_json_lines(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, _ = pair(folder, tmp_path)
    monkeypatch.setattr(upload, "_MAX_PATCHES", 2)
    for epoch, lines in (("a", 4), ("b", 7)):
        for count in range(1, lines + 1):
            writer.publish(f'"{epoch}"\n'.encode() * count, "games.jsonl", metadata={"jsonl_epoch": epoch})
    assert writer.bases() == [1, 3, 5, 7, 9, 11]
    assert writer.worker.run(jobs.Prune(writer.last, expired=False)) is None
    assert writer.bases() == [3, 9, 11]


def test_upload_that_only_seemed_to_fail_is_not_pruned(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    record = writer.publish(b"weights", "best.pt", "models")
    assert writer.worker.run(jobs.Prune(record, expired=False, is_abandoned=True)) is None
    assert reader.fetch(record) == b"weights"


def test_offloaded_version_is_spared_and_found_behind_a_long_history(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.publish(b"final", "final.pt", "models")
    offloaded = writer.publish(b"final", "final.pt", "models", attrs=VersionAttributes(offloaded=True))
    for number in range(35):
        last = writer.publish(b"%d" % number, "final.pt", "models")
    assert offloaded in reader.newest(last, history=True).records
    writer.worker.run(jobs.Prune(last, expired=False))
    assert writer.bases() == [1, 36, 37]
    writer.worker.run(jobs.Prune(last, expired=True))
    assert writer.bases() == [1] and reader.fetch(offloaded) == b"final"


def test_prune_leaves_what_this_cluster_did_not_sign(folder: Path, tmp_path: Path) -> None:
    writer, _ = pair(folder, tmp_path)
    first, last = (writer.publish(data, "best.pt", "models") for data in (b"theirs", b"ours"))
    worker = Worker(writer.backend, "alice", writer, tmp_path, lambda one, _: "no" if one == first else None)
    worker.run(jobs.Prune(last, expired=True))
    assert writer.bases() == [1]


def test_expired_log_is_pruned_and_goes_up_whole_if_it_grows_again(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    for lines in (1, 2):
        last = writer.publish(b"line\n" * lines, "run.log", "files")
    writer.worker.run(jobs.Prune(last, expired=True))
    assert writer.keys("files") == writer.keys("patches") == []
    assert reader.fetch(writer.publish(b"line\n" * 3, "run.log", "files")) == b"line\n" * 3
