"""The table of archived records stays in step with the records, whichever release writes them."""

import sqlite3
from contextlib import closing
from pathlib import Path

from ringgossip.content.archive import ArchiveReason, entry_for
from ringgossip.content.record import Record
from ringgossip.runtime.store import Store
from tests.helpers.artifacts import Origin, manifest_of

ALICE = Origin()


def ended(name: str, sequence: int = 2, **more: object) -> Record:
    return ALICE.record(manifest_of(1), name, sequence=sequence, withdrawn=True, **more)


def archive(store: Store, *records: Record) -> list[Record]:
    return store.archive.write([(one, entry_for(one, "games", ArchiveReason.WITHDRAWN)) for one in records])


def test_archived_records_are_not_restored_but_can_be_read(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.storage.index.archive._PAGE", 2)
    records = [ended(f"n{number}") for number in range(6)]
    with Store.open(tmp_path) as store:
        store.persist_batch(records[:3])
        assert archive(store, *records[1:]) == records[1:]
    with Store.open(tmp_path) as store:
        assert store.restored.records == (records[0],)
        assert [entry[0] for entry in store.archive.entries()] == sorted(one.key.hash for one in records[1:])
        assert [store.archive.record(one.hash) for one in records] == records


def test_later_or_conflicting_record_ends_the_entry(tmp_path: Path) -> None:
    first, later = [ended("a"), ended("b")], [ended("a", 3), ended("b", stamp=5)]
    with Store.open(tmp_path) as store:
        archive(store, *first)
        store.persist_batch(later)  # as older releases do: it does not mention the archive
        assert archive(store, *first) == []
    with Store.open(tmp_path) as store:
        assert not list(store.archive.entries())
        assert set(store.restored.records) == {*later, first[1]}


def test_damaged_record_is_reported_and_not_returned(tmp_path: Path) -> None:
    record, problems = ended("a"), list[str]()
    with Store.open(tmp_path) as store:
        archive(store, record)
    with closing(sqlite3.connect(tmp_path / "index.db")) as database, database:
        database.execute("UPDATE records SET packed = ?", (ended("b").packed,))
    with Store.open(tmp_path, on_problem=problems.append) as store:
        assert store.archive.record(record.hash) is None and "damaged" in problems[0]
        store.persist_batch([record])
        assert store.archive.record(record.hash) == record


def test_unknown_files_name_their_artifacts(tmp_path: Path) -> None:
    Store.open(tmp_path).close()
    (tmp_path / "replicas/models/alice/run/step@3").mkdir(parents=True)
    (tmp_path / "replicas/models/alice/run/m.pth").write_bytes(b"x")
    with Store.open(tmp_path) as store:
        assert sorted(key.text for key in store.stray_keys()) == [
            "models/alice/run/m.pth",
            "models/alice/run/step/",
        ]
