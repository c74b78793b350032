"""Published sources: their file time, delta bases across names, and what their deletion frees."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from ringgossip.content.record import VersionAttributes
from ringgossip.protocol.policy.persisted_flags import EVICTED
from ringgossip.runtime.store import Store
from ringgossip.storage.published import sources
from tests.helpers.checkpoints import folder_content, write
from tests.helpers.stores import MIB, content, manifest_of, publish, read_all, receive, record_of

SHARD = content(2 * MIB + 5)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store.open(tmp_path / "data") as opened:
        yield opened


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    now = [0.0]
    for module in ("storage.published.sources", "runtime.store"):
        monkeypatch.setattr(f"ringgossip.{module}.monotonic", lambda: now[0])
    return now


def test_a_replica_gets_the_time_of_its_source_also_when_only_that_changed(store: Store) -> None:
    first, path = receive(store, SHARD, attrs=VersionAttributes(modified_ns=5 * 10**9))
    assert path.stat().st_mtime == 5 and store.is_intact(first)
    second = record_of(manifest_of(SHARD), sequence=2, attrs=VersionAttributes(modified_ns=6 * 10**9))
    assert store.finalise(second).stat().st_mtime == 6 and store.is_intact(second)


def test_all_files_of_a_folder_get_that_time_and_a_version_sharing_them_stays_intact(store: Store) -> None:
    records = []
    for number in (1, 2):
        data = folder_content({"shard": SHARD, "step": bytes([number])}, MIB)
        record, path = receive(
            store, data, "ckpt/", number, attrs=VersionAttributes(modified_ns=number * 10**9)
        )
        assert [file.stat().st_mtime for file in path.iterdir()] == [number, number]
        records.append(record)
    assert all(map(store.is_intact, records))


def test_the_delta_base_of_a_new_name_is_the_authors_latest_that_differs_only_in_digits(store: Store) -> None:
    latest, _ = receive(store, content(MIB, 1), "step-90.pth", stamp=2)
    earlier, _ = receive(store, content(MIB, 2), "step-80.pth", stamp=1)
    receive(store, content(MIB, 3), "step-95.pth", stamp=3, origin="bob")
    receive(store, content(MIB, 4), "other-95.pth", stamp=3)

    def base_of(name: str) -> bytes | None:
        base = store.older(record_of(manifest_of(content(MIB, 9)), name, stamp=4))
        return None if base is None else base.root

    assert base_of("step-100.pth") == latest.root and base_of("step.pth") is None
    store.drop(latest, evicted=True)
    assert base_of("step-100.pth") == earlier.root


def test_a_deleted_folder_is_served_and_reported_once_it_is_no_delta_base(
    store: Store, tmp_path: Path, clock: list[float]
) -> None:
    files = {"shard": SHARD, "state.json": b"{}"}
    old = publish(store, write(tmp_path / "step-1", files), name="step-1/")
    new = publish(store, write(tmp_path / "step-2", {"shard": content(2 * MIB, 1)}), name="step-2/")
    shutil.rmtree(tmp_path / "step-1")
    assert store.deleted_sources(100) == [] and read_all(store, old) == folder_content(files, MIB)
    clock[0] += sources.GRACE_SECONDS
    assert store.find_chunk(manifest_of(SHARD).chunk_hash(0), new.root, 0) == SHARD[:MIB]
    assert store.deleted_sources(100) == []
    clock[0] += sources.GRACE_SECONDS
    assert store.deleted_sources(100) == [old]


def test_a_deleted_predecessor_stops_being_the_delta_base(
    store: Store, tmp_path: Path, clock: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.storage.layout.Space.is_plenty", lambda _: True)
    write(tmp_path, {"1.bin": SHARD, "2.bin": content(MIB, 1)})
    old, new = (publish(store, tmp_path / f"{number}.bin", name="net", sequence=number) for number in (1, 2))
    store.drop(old, superseded=True)
    (tmp_path / "1.bin").unlink()
    assert store.deleted_sources(100) == [] and read_all(store, old) == SHARD
    clock[0] += sources.GRACE_SECONDS
    assert store.deleted_sources(100) == []
    assert store.find_chunk(manifest_of(SHARD).chunk_hash(0), new.root, 0) is None


def test_dropped_versions_are_forgotten_faster_than_a_sweep_checks_them(
    store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sources, "_MIN_STALE", 4)
    previous = None
    for sequence in range(1, 61):
        write(tmp_path, {f"{sequence}.bin": content(100, sequence)})
        record = publish(store, tmp_path / f"{sequence}.bin", name="net", sequence=sequence)
        if previous is not None:
            store.drop(previous, superseded=True)
        previous = record
        if sequence % 3 == 0:
            store.deleted_sources(1)
    assert previous in store._sources._paths and len(store._sources._paths) <= 12


def test_an_older_deleted_version_does_not_lower_the_eviction_flag(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.storage.published.files.clone", lambda *_: False)
    write(tmp_path, {"net.bin": SHARD})
    with Store.open(tmp_path / "data") as store:
        record = publish(store, tmp_path / "net.bin")
        store.remember(record.key, EVICTED, 2)
    (tmp_path / "net.bin").unlink()
    with Store.open(tmp_path / "data") as store:
        assert (record.key, EVICTED, 2) in store.restored.flags


def test_a_file_deleted_while_no_peer_ran_is_not_downloaded_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.storage.published.files.clone", lambda *_: False)
    write(tmp_path, {"net.bin": SHARD})
    with Store.open(tmp_path / "data") as store:
        record = publish(store, tmp_path / "net.bin")
    (tmp_path / "net.bin").unlink()
    with Store.open(tmp_path / "data") as store:
        assert (record.key, EVICTED, 1) in store.restored.flags
