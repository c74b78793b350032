"""Snapshots of growing JSON Lines files: complete lines only, at the cost of what was appended."""

import json
import os
import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content.descent import Descent, descent
from ringgossip.content.kinds.jsonl import count_games, is_start_of_any, is_whole_value, why_not_database
from ringgossip.content.record import FILE_EPOCH, JSONL_EPOCH, Record
from ringgossip.errors import ArtifactRefused, OperationFailed, SnapshotPostponed
from ringgossip.live.snapshots import jsonl
from ringgossip.runtime.store import Store
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.layout import Space
from ringgossip.storage.published.originals import Original
from tests.helpers.release_cases import seed_cases
from tests.helpers.stores import publish, read_all

pytestmark = pytest.mark.usefixtures("both_formats")

CHUNK = 64 << 10


def games(count: int, seed: int = 0, length: int = 5000) -> bytes:
    rng = random.Random(seed)
    return b"".join(json.dumps({"moves": rng.randbytes(length).hex()}).encode() + b"\n" for _ in range(count))


class Author:
    """Publishes successive versions and drops each predecessor, as the protocol does."""

    def __init__(self, store: Store, path: Path) -> None:
        self.store, self.path = store, path
        self.newest: Record | None = None

    def append(self, data: bytes) -> None:
        with self.path.open("ab") as file:
            file.write(data)

    def publish(self, recycle: bool = True, kind: str = "games") -> Record:
        before = self.newest
        sequence = before.sequence + 1 if before else 1
        self.newest = publish(self.store, self.path, kind, sequence=sequence, recycle=recycle)
        if before:
            self.store.drop(before, superseded=True)
        return self.newest


@pytest.fixture
def author(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Author]:
    monkeypatch.setattr(Space, "is_plenty", lambda _: True)
    monkeypatch.setattr(jsonl, "_READ_ALL_NS", 2**63)
    with Store.open(tmp_path / "data") as store:
        yield Author(store, tmp_path / "games.jsonl")


def store_deltas(author: Author) -> None:
    author.store._live.changes_from = 1


def test_only_complete_lines_are_published(author: Author) -> None:
    author.append(b'{"a": {}')
    with pytest.raises(ArtifactRefused, match="has no complete line yet"):
        author.publish()
    author.append(b'}\n{"b": "}')
    first = author.publish()
    assert first.is_jsonl and read_all(author.store, first) == b'{"a": {}}\n'
    author.append(b"more")
    again = author.store.prepare("games", author.path, "games.jsonl")
    assert (again.read, again.root, again.metadata) == (False, first.root, first.metadata)
    # A last line that lacks only its newline counts.
    author.append(b'"}')
    second = author.publish()
    assert read_all(author.store, second) == author.path.read_bytes()
    assert second.metadata == first.metadata | {"games_total": 2}


@pytest.mark.parametrize("start", [b"\x1f\x8b\x08", b"binary\0\n"])
def test_other_formats_are_refused(author: Author, start: bytes) -> None:
    author.append(start + games(1))
    with pytest.raises(ArtifactRefused, match="so it is not JSON Lines"):
        author.publish()


def test_file_that_is_truncated_under_its_writer_begins_an_epoch(author: Author) -> None:
    with author.path.open("wb", buffering=0) as writer:
        writer.write(games(20))
        first = author.publish()
        os.truncate(author.path, 0)
        writer.write(games(30, seed=1))
    second = author.publish()
    assert read_all(author.store, second) == games(30, seed=1)
    assert descent(first, second) is Descent.NEW_EPOCH


@pytest.mark.parametrize("start", [b"pygame 2.5\n[INFO] {}\n", b'7"}\n', bytes(CHUNK + 9) + b"]}\n"], ids=len)
def test_versions_begin_with_the_first_game(author: Author, start: bytes) -> None:
    author.append(start + games(2, length=CHUNK))
    first = author.publish()
    author.append(games(3))
    second = author.publish()
    assert start + read_all(author.store, second) == author.path.read_bytes()
    assert second.metadata == first.metadata | {"games_total": 5, "skipped_bytes": len(start)}
    with pytest.raises(OperationFailed, match="before its first game"):
        Original(author.path, False, has_connection=lambda _: None).require_content(second)


@pytest.mark.linux
@pytest.mark.parametrize("deltas", [False, True])
def test_append_costs_the_appended_bytes(author: Author, monkeypatch, deltas: bool) -> None:
    author.append(games(1000))
    with author.path.open() as file:
        if not has_leases(file.fileno()):
            pytest.skip("this file system does not know who reads a file")
    if deltas:
        store_deltas(author)
    read, written = [], []
    pread, write_at = jsonl.JsonlSource._read, jsonl.write_at
    monkeypatch.setattr(jsonl.JsonlSource, "_read", lambda *a: read.append(a[2]) or pread(*a))
    monkeypatch.setattr(jsonl, "write_at", lambda *a: written.append(len(a[1])) or write_at(*a))
    for number in range(12):
        read.clear()
        written.clear()
        author.append(games(10, number))
        record = author.publish()
        if number >= 3:  # The first versions fill the two files that later ones take turns in.
            assert sum(read) < 20 * CHUNK and sum(written) < 2 * 100_000 + 2 * CHUNK, number
    assert read_all(author.store, record) == author.path.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("seed", seed_cases(6, in_gate=3))
def test_any_history_gives_exact_snapshots_and_keeps_what_a_version_drops(author: Author, seed: int) -> None:
    rng = random.Random(seed)
    if seed % 2:
        store_deltas(author)
    author.append(games(60))
    before = author.publish()
    had = author.path.read_bytes()
    for step in range(1, 25):
        data, more = author.path.read_bytes(), games(rng.randrange(1, 30), 100 * seed + step)
        match rng.choice(["append"] * 5 + ["fill", "truncate", "rotate", "rewrite", "replace", "edit"]):
            case "append":
                author.append(more + b'{"half": ' * rng.randrange(2))
            case "fill":  # to the end of a chunk
                author.append(b" " * (-(len(data) + 1) % CHUNK) + b"\n")
            case "truncate":
                os.truncate(author.path, rng.randrange(min(len(data), 10_100), len(data) + 1))
            case "rotate":
                author.path.rename(author.path.with_suffix(".old"))
                author.append(more + data)
            case "rewrite":
                author.path.write_bytes(data[:10_014] + more + data[10_014:])
            case "replace":
                author.path.unlink()
                author.append(data + more)
            case "edit":
                middle = len(data) // 2
                author.path.write_bytes(data[:middle] + b"X" + data[middle + 1 :])
        os.utime(author.path, ns=(step, step))  # Steps can be quicker than the clock of the file system.
        record, data = author.publish(recycle=rng.random() < 0.8), author.path.read_bytes()
        has = read_all(author.store, record)
        assert has.rstrip(b"\n") == data[: data.rfind(b"\n")].rstrip(b"\n") or has == data
        assert record.metadata["games_total"] == sum(bool(line.strip()) for line in has.splitlines())
        assert (descent(before, record) is Descent.CONTINUES) == has.startswith(had)
        before, had = record, has


@pytest.mark.parametrize("seed", range(4))
def test_files_end_at_any_byte_and_change_their_epoch_unless_they_grew(author: Author, seed: int) -> None:
    rng = random.Random(seed)
    if seed % 2:
        store_deltas(author)
    author.append(b"")
    before, had = author.publish(kind="files"), b""
    for step in range(1, 30):
        if rng.random() < 0.3:
            os.truncate(author.path, rng.choice([0, len(had) // 2]))
        author.append(rng.randbytes(rng.choice([0, 1, CHUNK, 3 * CHUNK + 5])))
        os.utime(author.path, ns=(step, step))
        record, data = author.publish(kind="files"), author.path.read_bytes()
        assert read_all(author.store, record) == data and descent(before, record) is Descent.CONTINUES
        assert (record.metadata[FILE_EPOCH] == before.metadata[FILE_EPOCH]) == data.startswith(had)
        before, had = record, data


@pytest.mark.parametrize("found_by", ["copying", "the next hour"])
def test_edit_that_the_sample_misses_is_found_later(author: Author, monkeypatch, found_by: str) -> None:
    author.append(games(1000))
    if found_by == "the next hour":
        store_deltas(author)
    first = author.publish()
    with author.path.open("r+b") as file:
        file.seek(3 * CHUNK)
        file.write(b"X")
    if found_by == "the next hour":
        author.append(games(1))
        author.publish()
        assert read_all(author.store, author.newest) != author.path.read_bytes()
        monkeypatch.setattr(jsonl, "_READ_ALL_NS", 1)
    author.append(games(1))
    os.utime(author.path, ns=(1, 1))
    record = author.publish(recycle=False)
    assert read_all(author.store, record) == author.path.read_bytes()
    assert record.metadata[JSONL_EPOCH] != first.metadata[JSONL_EPOCH]


def test_truncation_during_a_snapshot_postpones_it(author: Author, monkeypatch) -> None:
    author.append(games(100))
    monkeypatch.setattr(jsonl, "write_at", lambda *_: os.truncate(author.path, 100))
    with pytest.raises(SnapshotPostponed, match="was truncated while it was read"):
        author.publish()
    assert list((author.store.data / "snapshots").iterdir()) == []


def test_restart_continues_the_epoch(tmp_path: Path) -> None:
    path, records = tmp_path / "games.jsonl", []
    for count in (20, 30):
        path.write_bytes(games(count))
        with Store.open(tmp_path / "data") as store:
            records.append(publish(store, path, "games", sequence=count))
    assert records[1].metadata == records[0].metadata | {"games_total": 30}


def test_offload_refuses_a_file_with_an_unfinished_line(author: Author) -> None:
    author.append(games(2))
    Original(author.path, True, has_connection=lambda _: None).require_content(author.publish())
    author.append(b'{"half')
    with pytest.raises(OperationFailed, match="unfinished line of 6 bytes"):
        Original(author.path, True, has_connection=lambda _: None).require_content(author.publish())


def test_predecessor_is_redundant_only_as_the_start_of_another_version(tmp_path: Path) -> None:
    short, long, other = paths = [tmp_path / name for name in "abc"]
    for path, data in zip(paths, (games(200), games(201), games(199) + games(5, 1))):
        path.write_bytes(data)
    assert is_start_of_any(short, [other, long], bool)
    assert not is_start_of_any(short, [other], bool) and not is_start_of_any(long, [short, other], bool)


@pytest.mark.parametrize("cut", range(12))
def test_blank_lines_are_not_counted_wherever_a_chunk_ends(cut: int) -> None:
    text = b"{1}\n\n \r\n{2}\n"
    first, in_game = count_games(text[:cut], False)
    assert first + count_games(text[cut:], in_game)[0] == 2


@pytest.mark.parametrize(
    ("start", "cause"),
    [
        (b"\x1f\x8b\x08", "compressed with gzip"),
        (b'[\n  {\n    "id": 1', "pretty-printed"),
        (b'{"id": 1,\n "moves": []}', "pretty-printed"),
        (b"anything", "not an SQLite database"),
    ],
)
def test_refusal_names_the_form_of_the_games(start: bytes, cause: str) -> None:
    assert cause in why_not_database(start)


@pytest.mark.parametrize(
    "start", [b"", b"[1]\n", b"pygame 2.5\n", b"\xef\xbb\xbf", bytes(CHUNK + 9)], ids=len
)
def test_lines_are_published_under_any_name(author: Author, start: bytes) -> None:
    author.path = author.path.with_name("games.jsonl.1")
    author.append(start + games(2))
    record = author.publish()
    assert record.is_jsonl and read_all(author.store, record).endswith(games(2))


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"[12:00:01] worker started\n" * 9, "is not an SQLite database"),
        (b'{\n  "board": "hex8"\n}\n', "is pretty-printed JSON"),
        (b"\x1f\x8b\x08" + bytes(200), "is compressed with gzip"),
        (b"\x1f\x8b\x08" + bytes(200), "a name of your own"),
        (b"PAR1" + bytes(200), "Parquet.*a name of your own"),
        (b"prompt,reward\r\ncaf\xe9,1\r\n" * 9, "but other text.*a name of your own"),
        (bytes(range(1, 200)), "is encrypted"),
    ],
)
def test_file_without_a_game_is_refused_under_another_name(author: Author, data: bytes, reason: str) -> None:
    author.path = author.path.with_name("worker.out")
    author.append(data)
    with pytest.raises(ArtifactRefused, match=reason):
        author.publish()


@pytest.mark.parametrize("value", [float("nan"), float("-inf"), "\ud800}", "\\udo", "😀]", [[], {}], 10**30])
def test_last_line_is_whole_only_with_its_last_byte(value: object) -> None:
    line = json.dumps({"game": [value]}).encode()
    assert [end for end in range(len(line) + 1) if is_whole_value(line[:end])] == [len(line)]


def test_long_last_line_is_checked_without_building_its_objects() -> None:
    line = b"[" + b"[1, 2], " * 200_000 + b"NaN]"
    tracemalloc.start()
    try:
        assert is_whole_value(line)
        assert tracemalloc.get_traced_memory()[1] < 3 * len(line)
    finally:
        tracemalloc.stop()


def test_endlessly_nested_last_line_waits_for_its_newline() -> None:
    assert not is_whole_value(b"[" * 10**6 + b"]")


def test_lines_that_end_with_cr_are_refused_with_that_cause(author: Author) -> None:
    author.append(b'{"a": 1}\r{"a": 2}\r')
    with pytest.raises(ArtifactRefused, match="end with CR"):
        author.publish()


def test_long_first_game_may_begin_with_a_space(author: Author) -> None:
    author.path = author.path.with_suffix(".txt")
    author.append(b'{ "moves": "%s" }\n' % (b"a" * 5_000_000))
    assert author.publish().is_jsonl
