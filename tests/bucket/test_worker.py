"""Uploading and fetching versions, what damage does, and the restore script."""

import random
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ringgossip.bucket import restore, upload
from ringgossip.bucket.backend import Backend, BucketError, Bytes, Missing, listing
from ringgossip.bucket.folder import FolderBackend
from ringgossip.bucket.rules import jobs
from ringgossip.bucket.rules.jobs import Failed, FailureSource, Uploaded
from ringgossip.content.record import VersionAttributes
from ringgossip.live.snapshots.helper import CHECK_UP_TO
from ringgossip.live.snapshots.process import BROKEN_RULE
from ringgossip.protocol.replicas.holdings.replica_map import entry_of
from tests.bucket.worker_nodes import ALICE, CHUNK, history, kept, pair
from tests.helpers.checkpoints import folder_content
from tests.helpers.games import large_games
from tests.helpers.stores import content, flip, manifest_of


def changed(data: bytes, page: int) -> bytes:
    return data[: page * 4096] + content(4096, seed=page + 1) + data[(page + 1) * 4096 :]


def play(path: Path, sql: str = "INSERT INTO games VALUES(NULL, 'completed', randomblob(9000))") -> bytes:
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(sql)
    return path.read_bytes()


@pytest.mark.slow
def test_checkpoint_is_a_plain_file_and_comes_back(backend: Backend, tmp_path: Path) -> None:
    writer, reader = pair(backend, tmp_path)
    data = content(9 * 2**20 + 5)
    record = writer.publish(data, "hex8/best.pt", "models")
    [key] = writer.keys("files")
    assert key == f"files/models/alice/hex8/best.pt@0000000000000001/{record.root[:8].hex()}/best.pt"
    assert backend.get(key, 0, len(data)) == data
    assert [head.entry for head in reader.worker.run(jobs.Scan()).heads] == [entry_of(record)]
    assert reader.newest(record).records == (record,)
    assert reader.fetch(record) == data


def test_folder_is_stored_as_its_files(backend: Backend, tmp_path: Path) -> None:
    writer, reader = pair(backend, tmp_path)
    files = {"config.json": b"{}", "empty": b"", "shards/a.bin": content(3 * CHUNK + 7), "z": content(900)}
    data = folder_content(files, CHUNK)
    record = writer.publish(data, "run/", "models")
    assert {key.split("/", 5)[5]: bytes(backend.get(key, 0, 2**20)) for key in writer.keys("files")} == files
    assert reader.fetch(record) == data


@pytest.mark.slow
def test_every_version_of_a_changing_file_comes_back(backend: Backend, tmp_path: Path) -> None:
    writer, reader = pair(backend, tmp_path)
    rng, data, versions = random.Random(5), content(5 * CHUNK), {}
    for step in range(12):
        size = max(512, len(data) + 512 * rng.randint(-200, 200)) if step % 3 else len(data)
        data = (data + content(200 * 512, seed=step))[:size]
        data = changed(data, rng.randrange(size // 4096 + 1))[:size] if step % 4 else data
        versions[writer.publish(data, metadata={"step": step})] = data
    assert len(writer.keys("files")) == 1
    assert isinstance(reader.worker.run(jobs.Audit(writer.last)), int)
    assert {record: reader.fetch(record) for record in versions} == versions


def test_patch_has_only_the_changed_pages_also_after_a_takeover(folder: Path, tmp_path: Path) -> None:
    first, second = pair(folder, tmp_path)
    first.publish(data := content(40 * CHUNK))
    first.publish(data := changed(data, 3))
    second.last = first.last
    second.publish(data := changed(data, 100))
    second.publish(data := changed(data, 200))
    pages = [one.size // 4096 for one in listing(first.backend, "patches")]
    assert pages == [1, 16, 1], "only the first patch after a takeover has whole chunks"


def test_reader_that_holds_an_older_version_downloads_only_patches(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.publish(data := content(40 * CHUNK))
    reader.held = writer.held
    record = writer.publish(data := changed(data, 3))
    assert reader.fetch(record) == data
    assert reader.backend.bytes_downloaded < CHUNK


def test_new_metadata_and_a_repeated_upload_send_no_content(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.publish(data := content(CHUNK), "net.pt", "models")
    record = writer.publish(data, "net.pt", "models", metadata={"elo": 1})
    assert reader.worker.run(jobs.Upload(record, ALICE.signer.certificate.der)) == Uploaded(False)
    assert (len(writer.keys("files")), reader.backend.requests["put"]) == (1, 0)
    assert reader.fetch(record) == data


@pytest.mark.slow
def test_long_chain_gets_a_new_base_and_a_scan_skips_it(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, reader = pair(folder, tmp_path)
    data = content(2 * CHUNK)
    records = [writer.publish(data := changed(data, step % 32) + b"x" * 512) for step in range(70)]
    assert len(writer.keys("files")) == 2
    for module in ("backend", "folder", "index"):
        monkeypatch.setattr(f"ringgossip.bucket.{module}.PAGE", 5)
    scanned = reader.worker.run(jobs.Scan())
    assert ([head.entry for head in scanned.heads], scanned.requests) == ([entry_of(records[-1])], 4)
    assert reader.fetch(records[-1]) == data


# --- damage ---------------------------------------------------------------------------------------

DAMAGE = {
    "flipped": lambda path: flip(path, path.stat().st_size - 12),
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:-9]),
    "deleted": lambda path: path.unlink(),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize(("top", "index", "intact"), [("patches", 1, 2), ("records", 1, 2), ("files", 0, 0)])
def test_damage_is_reported_and_the_newest_intact_version_is_used(
    folder: Path, tmp_path: Path, damage: str, top: str, index: int, intact: int
) -> None:
    writer, reader = pair(folder, tmp_path)
    data, versions = content(4 * CHUNK), {}
    for page in range(4):
        data = changed(data, 16 * page)
        versions[writer.publish(data)] = data
    DAMAGE[damage](folder / writer.keys(top)[index])
    failed = reader.fetch(writer.last)
    assert isinstance(failed, Failed) and failed.cause is FailureSource.OBJECT
    found = reader.newest(writer.last).records
    assert [record.sequence for record in found] == [intact] * bool(intact)
    assert all(reader.fetch(record) == versions[record] for record in found)

    repair = jobs.Upload(writer.last, ALICE.signer.certificate.der, repair=True)
    assert writer.worker.run(repair).is_base
    assert reader.fetch(writer.last) == data


def test_forged_record_with_a_higher_sequence_hides_nothing(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    record = writer.publish(content(CHUNK))
    writer.publish(content(CHUNK, 1), sign=lambda data: bytes(64))
    reader.worker.run(jobs.Scan())
    described = reader.worker.run(jobs.Describe((record.key.hash,)))
    assert described.artifacts[0].records == (record,) and "is invalid" in described.problems[0]
    assert [head.entry for head in reader.worker.run(jobs.Scan()).heads] == [entry_of(record)]


def test_writer_notices_that_its_base_was_deleted(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.publish(data := content(4 * CHUNK))
    (folder / writer.keys("files")[0]).unlink()
    monkeypatch.setattr(upload, "_RECHECK", 0.0)
    record = writer.publish(data := changed(data, 1))
    assert writer.result.is_base and writer.result.problem.endswith("games.db is missing")
    assert reader.fetch(record) == data


@pytest.mark.parametrize(
    ("name", "top", "estimate", "requests"),
    [("games.db", "patches", 5, 5), ("games.db", "files", 5, 5), ("run/", "files", 3, 7)],
)
def test_audit_finds_a_deleted_object_in_a_few_requests(
    folder: Path, tmp_path: Path, name: str, top: str, estimate: int, requests: int
) -> None:
    writer, reader = pair(folder, tmp_path)
    for seed in range(20):
        data = folder_content({"a": content(99, seed), "b": b"b"}, CHUNK)
        record = writer.publish(data, name, "models" if name.endswith("/") else "games")
    assert reader.worker.run(jobs.Audit(record)) == estimate
    assert sum(reader.backend.requests.values()) <= requests
    (folder / writer.keys(top)[-1]).unlink()
    assert reader.worker.run(jobs.Audit(record)).reason.endswith("is missing")


class Archiving(FolderBackend):
    """A bucket in which the objects below `archived` are listed, but cannot be read."""

    archived = "nothing"

    def get(self, key: str, start: int, length: int) -> Bytes:
        if key.startswith(self.archived):
            raise Missing(f"{key} is in an archive storage class")
        return super().get(key, start, length)


@pytest.mark.parametrize(("name", "top"), [("games.db", "files"), ("games.db", "patches"), ("run/", "files")])
def test_archived_object_fails_an_audit_and_is_tried_again_by_each_scan(
    folder: Path, tmp_path: Path, name: str, top: str
) -> None:
    writer, reader = pair(bucket := Archiving(folder), tmp_path)
    for seed in range(2):
        data = folder_content({"a": content(99, seed), "b": b""}, CHUNK)
        record = writer.publish(data, name, "models" if name.endswith("/") else "games")
    bucket.archived = top
    assert "archive" in reader.worker.run(jobs.Audit(record)).reason
    assert entry_of(record) not in [head.entry for head in reader.worker.run(jobs.Scan()).heads]
    bucket.archived = "nothing"
    scanned = reader.worker.run(jobs.Scan())
    assert (scanned.readable, scanned.heads[0].entry) == ((record.key.hash,), entry_of(record))


def test_names_are_listed_without_walking_a_long_history(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, reader = pair(folder, tmp_path)
    records = [writer.publish(content(9, seed), "best.pt", "models") for seed in range(12)]
    records.append(writer.publish(folder_content({"a": b"a"}, CHUNK), "hex8/run/", "models"))
    for module in ("folder", "index"):
        monkeypatch.setattr(f"ringgossip.bucket.{module}.PAGE", 3)
    names = reader.worker.run(jobs.ListNames("models")).names
    assert {("best.pt", records[0].key.hash), ("hex8/run", records[-1].key.hash)} < set(names)
    assert reader.backend.requests["list"] == 2


def test_patches_that_are_written_during_a_new_base_build_on_it(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer, reader = pair(folder, tmp_path)
    monkeypatch.setattr(upload, "_MAX_PATCHES", 1)
    writer.rebases = False
    writer.publish(data := content(4 * CHUNK))
    based, held = writer.publish(data := changed(data, 1)), writer.held
    record = writer.publish(data := changed(data, 2))
    assert writer.result == Uploaded(is_base=False, needs_base=True)
    writer.held |= held
    for job in (jobs.Rebase(based), jobs.Rebase(record)):  # The second was decided before the first ended.
        assert writer.worker.run(job) is None
    assert writer.bases() == [1, 2]
    (folder / writer.keys("files")[0]).unlink()
    assert reader.fetch(record) == data


@pytest.mark.parametrize("seeds", [(0, 1), (1, 0)])
def test_equal_sequence_from_a_new_data_folder_hides_no_version(
    folder: Path, tmp_path: Path, seeds: tuple[int, int]
) -> None:
    old, new = pair(folder, tmp_path)
    both = {node.publish(content(CHUNK, seed)) for node, seed in zip((old, new), seeds, strict=True)}
    assert set(old.newest(old.last, history=True).records) == both
    latest = new.publish(content(CHUNK, 2))
    assert set(old.newest(latest, history=True).records) == {latest, *both}


def test_earlier_epoch_that_is_uploaded_late_is_found(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.last = earlier = ALICE.record(manifest := manifest_of(data := content(CHUNK), CHUNK))
    newest = writer.publish(content(CHUNK, 1), earlier.name, earlier.kind)
    writer.held = {manifest.root: (data, manifest)}
    writer.worker.run(jobs.Upload(earlier, ALICE.signer.certificate.der, is_earlier=True))
    assert reader.worker.run(jobs.Scan()).heads == (jobs.Head(entry_of(newest), bases=2, kept=1),)
    assert reader.newest(newest, history=True).records == (newest, earlier)
    assert reader.fetch(earlier) == data


@pytest.mark.parametrize(("top", "index"), [("patches", 1), ("records", 3)])
def test_damaged_kept_version_gives_way_to_the_newest_intact_one_before(
    folder: Path, tmp_path: Path, top: str, index: int
) -> None:
    writer, reader = pair(folder, tmp_path)
    data, versions = content(4 * CHUNK), {}
    for page in range(4):
        data = changed(data, page)
        versions[writer.publish(data)] = data
    newest = writer.publish(content(CHUNK, 9), metadata={"jsonl_epoch": 5})
    (folder / writer.keys(top)[index]).unlink()  # of version 3
    assert isinstance(reader.fetch(reader.newest(newest, history=True).records[1]), Failed)
    _, intact = reader.newest(newest, history=True).records
    assert intact.sequence == 2 and reader.fetch(intact) == versions[intact]


@pytest.mark.parametrize("again", [{"store": b"new disk"}, {"metadata": {"jsonl_epoch": 2}}])
@pytest.mark.parametrize(("is_urgent", "is_similar"), [(False, True), (True, False), (True, True)])
def test_database_that_is_recreated_starts_a_base_unless_a_patch_shortens_a_drain(
    folder: Path, tmp_path: Path, again: dict[str, Any], is_urgent: bool, is_similar: bool
) -> None:
    writer, _ = pair(folder, tmp_path)
    writer.publish(data := content(4 * CHUNK))
    writer.is_urgent = is_urgent
    writer.publish(changed(data, 1) if is_similar else content(4 * CHUNK, 7), **again)
    assert writer.bases() == ([1] if is_urgent and is_similar else [1, 2])


def test_record_that_release_0_3_would_misread_has_a_key_that_it_skips(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    for count in (1, 2):
        record = writer.publish(b"{}\n" * count, "games.ndjson", metadata={"jsonl_epoch": "a"})
    assert all(key.endswith(".v2") for key in writer.keys("records"))
    assert reader.fetch(record) == b"{}\n{}\n"


def test_interrupted_upload_leaves_no_record(folder: Path, tmp_path: Path) -> None:
    writer, _ = pair(folder, tmp_path)
    record = ALICE.record(manifest_of(content(CHUNK), CHUNK))
    assert writer.worker.run(jobs.Upload(record, b"")) == Failed(FailureSource.LOCAL, "not here")
    assert writer.keys("records") == []


def test_database_that_shrank_names_the_versions_that_have_its_games(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    for seed, games in enumerate((5, 9, 1, 20)):
        record = writer.publish(content(CHUNK, seed), metadata={"games_total": games})
    found = reader.newest(record, history=True)
    assert [one.sequence for one in found.records] == [4, 2]


def test_kept_version_is_named_although_the_database_has_grown_again(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.publish(content(CHUNK), metadata={"games_total": 100})
    manifest = manifest_of(data := content(CHUNK, 1), CHUNK)
    writer.held = {manifest.root: (data, manifest)}
    record = ALICE.record(manifest, "games.db", "games", sequence=3, metadata={"games_total": 200})
    job = jobs.Upload(record, ALICE.signer.certificate.der, kept=(1,))
    assert not writer.worker.run(job).is_base
    assert [one.sequence for one in reader.newest(record, history=True).records] == [3, 1]


def test_reported_deletions_keep_one_version_per_turnover_without_fingerprints(
    folder: Path, tmp_path: Path
) -> None:
    writer, reader = pair(folder, tmp_path)
    writer.publish(data := content(32 * CHUNK))
    for step, since in enumerate((1, 1, 1, 2, 3, 4, 5), 1):
        writer.publish(
            data := changed(data, step), attrs=VersionAttributes(deleted_games=step, deleted_since=since)
        )
    assert (writer.bases(), kept(reader, writer.last)) == ([1], [1, 4, 7])


def test_clean_up_costs_a_patch_and_the_deleted_games_come_back(folder: Path, tmp_path: Path) -> None:
    writer, reader = pair(folder, tmp_path)
    before = writer.publish(data := content(8 * CHUNK), metadata={"games_total": 100})
    after = writer.publish(changed(data, 3), metadata={"games_total": 90})
    assert (writer.bases(), kept(reader, after)) == ([1], [1])
    assert (reader.fetch(before), reader.fetch(after)) == (data, changed(data, 3))


@pytest.mark.parametrize("refused", ["size", "put"])
def test_refusal_of_the_script_stops_no_upload(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    writer, _ = pair(bucket := FolderBackend(folder), tmp_path)
    real = getattr(bucket, refused)

    def request(key: str, *more: object) -> object:
        if key == "restore.py":
            raise BucketError("access is denied")
        return real(key, *more)

    monkeypatch.setattr(bucket, refused, request)
    assert writer.worker.run(jobs.Announce(b"metadata", b"certificate", ())) is None
    assert (folder / "restore.py").exists() == (refused == "size")


# --- the script -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_script_alone_restores_the_newest_intact_version(backend: Backend, tmp_path: Path) -> None:
    writer, _ = pair(backend, tmp_path)
    backend.put("restore.py", [b"older"], 5)
    writer.worker.run(jobs.Announce(b"metadata", b"certificate", ()))
    path, copy = large_games(tmp_path / "games.db", 5), tmp_path / "copy"
    versions = [play(path) for _ in range(4)]
    for data in versions:
        writer.publish(data, "hex8/games.db")
    for key in ("restore.py", *writer.keys("files"), *writer.keys("patches")):
        (copy / key).parent.mkdir(parents=True, exist_ok=True)
        (copy / key).write_bytes(backend.get(key, 0, 2**24))

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        # -I -S: no site-packages, so neither ringgossip nor any dependency.
        command = [sys.executable, "-I", "-S", copy / "restore.py", copy, *arguments]
        return subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False)

    name = "games/alice/hex8/games.db"
    assert run().stdout == f"{name}: versions up to 4, bases [1]\n"
    assert run(name, "a.db").returncode == 0 and (tmp_path / "a.db").read_bytes() == versions[3]
    assert "exists" in run(name, "a.db").stderr
    flip(copy / writer.keys("patches")[1], 200)
    assert "is damaged" in run(name, "b.db").stderr and (tmp_path / "b.db").read_bytes() == versions[1]
    assert run(f"{name}@1", "c.db").returncode == 0 and (tmp_path / "c.db").read_bytes() == versions[0]
    (copy / writer.keys("files")[0]).unlink()
    assert "no intact version" in run(name, "d.db").stderr and not list(tmp_path.glob("d.db*"))


def test_script_restores_jsonl_games(folder: Path, tmp_path: Path) -> None:
    writer, _ = pair(folder, tmp_path)
    for games in (1000, 2000):
        writer.publish(data := b'{"game_id": 1}\n' * games, "games.jsonl")
    assert list(restore.databases(restore.versions(folder))) == [
        "games/alice/games.jsonl: versions up to 2, bases [1]"
    ]
    assert restore.main([str(folder), "games/alice/games.jsonl", str(tmp_path / "out")]) is None
    assert (tmp_path / "out").read_bytes() == data


@pytest.mark.parametrize(
    ("schema", "warning"),
    [
        ("CREATE TABLE games(id, m NOT NULL)", "NULL value"),
        ("CREATE TABLE games(id, m) OF THE FUTURE", "malformed database schema"),
    ],
)
def test_script_restores_intact_pages_with_a_warning(
    folder: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], schema: str, warning: str
) -> None:
    changes = "CREATE TABLE games(id, m); INSERT INTO games VALUES(1, NULL); PRAGMA writable_schema = 1"
    history(
        pair(folder, tmp_path)[0], tmp_path / "g.db", f"{changes}; UPDATE sqlite_master SET sql = '{schema}'"
    )
    assert restore.main([str(folder), "games/alice/games.db", str(tmp_path / "out")]) is None
    assert (tmp_path / "out").read_bytes() == (tmp_path / "g.db").read_bytes()
    assert f"warning: version 1: {warning}" in capsys.readouterr().err


@pytest.mark.parametrize("journal", ["out-wal", "out-journal"])
def test_script_does_not_restore_beside_an_old_journal(folder: Path, tmp_path: Path, journal: str) -> None:
    pair(folder, tmp_path)[0].publish(large_games(tmp_path / "games.db", 5).read_bytes())
    (tmp_path / journal).touch()
    assert journal in str(restore.main([str(folder), "games/alice/games.db", str(tmp_path / "out")]))
    assert not (tmp_path / "out").exists()


def test_script_accepts_what_publish_accepts() -> None:
    assert (restore.BROKEN_RULE, restore.MAX_CHECKED) == (BROKEN_RULE, CHECK_UP_TO)
