"""The history as deltas: every version reads back right, or not at all, whatever happens to the store."""

import errno
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ringgossip._base import disks
from ringgossip.content.chunks import hash_bytes
from ringgossip.content.record import Record, VersionAttributes
from ringgossip.errors import StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage.files.disk import NoRoom
from ringgossip.storage.holdings import history
from ringgossip.storage.upkeep import packing
from tests.helpers.checkpoints import folder_content
from tests.helpers.floats import trained
from tests.helpers.stores import MIB, content, flip, manifest_of, publish, read_all, receive, record_of

CHUNK = 2**14
SIZE = 3 * CHUNK + 5002


class RoomyDisks(disks.Disks):
    """Files of a few chunks count as large."""

    free = 10**12

    def threshold(self, size: int) -> int:
        return size // 32 if size == MIB else size

    def usage(self, path: Path) -> disks.Usage:
        return disks.Usage(10**12, 10**12 - self.free, self.free)


@pytest.fixture(autouse=True, scope="module")
def _small_files_are_packed() -> Iterator[None]:
    with disks.use(RoomyDisks()):
        yield


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with Store.open(tmp_path / "data") as opened:
        yield opened


def weights(step: int, size: int = SIZE) -> bytes:
    return trained(step, size)


def files(step: int) -> dict[str, bytes]:
    return {"net.bin": weights(step), "state/step.json": b"%d" % step, "empty": b""}


def saved(step: int, name: str) -> bytes:
    return folder_content(files(step), CHUNK) if name.endswith("/") else weights(step)


def is_intact(store: Store, records: list[Record]) -> bool:
    return all(read_all(store, record) == saved(record.sequence, record.name) for record in records)


def save(store: Store, step: int, data: bytes | None = None, name: str = "net.bin") -> Record:
    attrs = VersionAttributes(published_at=1000 * step, undoable=True)
    return receive(store, data or saved(step, name), name.format(step), step, chunk_size=CHUNK, attrs=attrs)[
        0
    ]


def pack(store: Store, records: list[Record]) -> None:
    for _ in range(2):  # A version that is encoded again may free another's base.
        store.packing.begin()
        while store.packing.step(records, (), is_busy=False):
            pass
    store._holdings.old_folders.delete_due(at_once=True)


def packed_saves(store: Store, count: int, name: str = "net.bin") -> list[Record]:
    records = [save(store, step, name=name) for step in range(1, count + 1)]
    pack(store, records[:-1])
    assert all(map(store.packing.is_packed, records[:-1]))
    return records


def file_bytes(store: Store) -> int:
    files = (path for folder in ("replicas", "history") for path in (store.data / folder).rglob("*"))
    return sum(path.stat().st_size for path in files if path.is_file())


@pytest.mark.parametrize("name", ["net.bin", "step-{}/net.bin", "step-{}/", "policy/"])
def test_earlier_saves_take_little_room_and_outlast_a_restart(tmp_path: Path, name: str) -> None:
    with Store.open(tmp_path / "data") as store:
        records = packed_saves(store, 8, name)
        assert file_bytes(store) < 1.2 * SIZE
        assert [store.path_of(record) is not None for record in records] == [False] * 7 + [True]
    shutil.copytree(tmp_path / "data", tmp_path / "moved", symlinks=True, copy_function=shutil.copyfile)
    for folder in ("data", "moved"):
        with Store.open(tmp_path / folder) as store:
            assert is_intact(store, records)
            assert store.restored.packed.keys() == set(records[:-1])
            assert not store.stray_paths()


def test_requested_version_gets_its_file_back(store: Store) -> None:
    first, second, _ = packed_saves(store, 3)
    store.packing.make_whole(second)
    assert store.path_of(second).read_bytes() == weights(2)
    assert store.path_of(second).name == "net.bin@2"
    assert read_all(store, first) == weights(1)
    store.packing.step([second], (), is_busy=False)
    assert not store.packing.is_packed(second), "the core's answer was older than the request"


@pytest.mark.parametrize("still_waits", [False, True])
def test_requested_folder_gets_its_files_back(store: Store, still_waits: bool) -> None:
    old, _ = (save(store, step, name="step-{}/") for step in (1, 2))
    path = store.path_of(old)
    store.packing.step([old], (), is_busy=False)
    assert store.packing.is_packed(old) and path.exists(), "a program may be loading it"
    if not still_waits:
        pack(store, [])
    store.packing.make_whole(old)
    pack(store, [])
    assert store.path_of(old) == path and is_intact(store, [old])
    assert {name: (path / name).read_bytes() for name in files(1)} == files(1)


def test_users_files_in_packed_and_dropped_folders_are_rescued(store: Store) -> None:
    old, new = records = [save(store, step, name="step-{}/") for step in (1, 2)]
    for record in records:
        (store.path_of(record) / "scores.txt").write_text("0.5")
    pack(store, [old])
    store.drop(new, evicted=True)
    assert store.packing.is_packed(old) and is_intact(store, [old])
    assert len(list((store.data / "rescued").rglob("scores.txt"))) == 2


def test_folder_with_a_hard_link_is_no_base(store: Store, tmp_path: Path) -> None:
    old, new = (save(store, step, name="step-{}/") for step in (1, 2))
    os.link(store.path_of(new) / "net.bin", tmp_path / "mine")
    pack(store, [old])
    assert not store.packing.is_packed(old)


def test_packing_gives_way_to_transfers_for_a_while(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    old, _ = save(store, 1), save(store, 2)
    for now, is_packed in ((0.0, False), (5.0, False), (15.0, True)):
        monkeypatch.setattr(packing, "monotonic", lambda now=now: now)
        store.packing.step([old], (), is_busy=True)
        assert store.packing.is_packed(old) == is_packed


def test_rollback_needs_no_download(store: Store) -> None:
    records = packed_saves(store, 3)
    again = record_of(manifest_of(weights(1), CHUNK), sequence=4, attrs=VersionAttributes(published_at=4000))
    assert store.finalise(again).read_bytes() == weights(1)
    pack(store, records[1:])
    assert [read_all(store, record) for record in records[1:]] == [weights(2), weights(3)]


@pytest.mark.parametrize("gone", [1, 3])
@pytest.mark.parametrize("name", ["step-{}.bin", "step-{}/"])
def test_dependants_are_encoded_again_before_their_base_goes(tmp_path: Path, name: str, gone: int) -> None:
    with Store.open(tmp_path / "data") as store:
        records = packed_saves(store, 4, name)
        store.drop(records.pop(gone), evicted=True)
        assert sum(store.history.sizes().values()) > (SIZE if gone == 3 else 0)
    with Store.open(tmp_path / "data") as store:
        assert is_intact(store, records)
        pack(store, [])
        assert {path.suffix for path in store.history.paths()} == {".version"}
        assert is_intact(store, records)
        for record in records:
            store.drop(record, evicted=True)
        pack(store, [])
        assert file_bytes(store) == 0


@pytest.mark.parametrize("growth", [0, 64])
def test_chains_are_bounded(store: Store, monkeypatch: pytest.MonkeyPatch, growth: int) -> None:
    monkeypatch.setattr(history, "MAX_CHAIN", 8)
    saves = {step: bytes(growth * step) + weights(step) for step in range(1, 13)}
    records = [save(store, step, data) for step, data in saves.items()]
    pack(store, records[:-1])
    entries = {stored.root: stored.entry for stored in store.history.versions()}
    assert [not entries[record.root].base for record in records[:-1]].count(True) == (3 if growth else 1)
    assert [read_all(store, record) for record in records] == list(saves.values())


@pytest.mark.parametrize("case", ["noise", "hard link", "full disk", "shared disk", "wrong frame"])
def test_version_stays_whole(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: str) -> None:
    with Store.open(tmp_path / "data", shared=case == "shared disk") as store:
        old = save(store, 1, content(SIZE) if case == "noise" else None)
        new = save(store, 2)
        if case == "hard link":
            os.link(store.path_of(new), tmp_path / "mine")
        if case == "full disk":
            monkeypatch.setattr(RoomyDisks, "free", 0)
        if case == "wrong frame":
            monkeypatch.setattr(packing.encodings, "encode", lambda chunk, *_: bytes(len(chunk))[:20])
        pack(store, [old])
        assert store.path_of(old).stat().st_size == SIZE and not store.history.paths()


def test_version_stays_packed_if_its_file_does_not_fit(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    old, _ = packed_saves(store, 2)
    monkeypatch.setattr(RoomyDisks, "free", 0)
    with pytest.raises(NoRoom):
        store.packing.make_whole(old)
    assert read_all(store, old) == weights(1)


@given(st.floats(0, 1, exclude_max=True), st.booleans())
@settings(max_examples=10, deadline=None)
@pytest.mark.slow
def test_damaged_entry_costs_no_later_version(position: float, restarts: bool) -> None:
    with tempfile.TemporaryDirectory() as folder:
        store = Store.open(Path(folder))
        records = packed_saves(store, 4)
        path = store.history.version_path(records[1])
        flip(path, int(position * path.stat().st_size))
        if restarts:
            store.close()
            store = Store.open(Path(folder))
        with store:
            for record in records[:2]:
                with suppress(StoreError):
                    assert read_all(store, record) == weights(record.sequence)
            pack(store, [])
            assert [read_all(store, record) for record in records[2:]] == [weights(3), weights(4)]


def test_unreadable_version_is_reported_as_lost(tmp_path: Path) -> None:
    lost = []
    with Store.open(tmp_path / "data", on_lost=lambda record, _: lost.append(record)) as store:
        records = packed_saves(store, 3)
        path = store.history.version_path(records[1])
        flip(path, path.stat().st_size - 20)
        with pytest.raises(StoreError):
            store.packing.make_whole(records[1])
        for _ in range(2):
            pack(store, [])
        assert lost == [records[1], records[0]] and not store.history.paths()


def scrub_round(store: Store) -> tuple[int, int]:
    """Return the bytes that a round of scrubbing has hashed, and how many copies it found damaged."""
    steps = [store.scrub_next(CHUNK)]
    while not steps[-1].round_done:
        steps.append(store.scrub_next(CHUNK))
    return sum(step.length for step in steps), sum(len(step.damaged) for step in steps)


def test_scrubbing_decodes_each_delta_of_a_chain_once(store: Store) -> None:
    packed_saves(store, 8)
    assert [scrub_round(store) for _ in range(2)] == [(8 * SIZE, 0)] * 2


def test_scrubbing_finds_a_damaged_delta_and_spares_later_versions(tmp_path: Path) -> None:
    lost = []
    with Store.open(tmp_path / "data", on_lost=lambda record, _: lost.append(record)) as store:
        records = packed_saves(store, 4)
        path = store.history.version_path(records[1])
        flip(path, path.stat().st_size - 20)
        assert scrub_round(store)[1] == 2
        assert lost == records[:2] and is_intact(store, records[2:])


def test_scrubbing_blames_a_damaged_base_and_not_its_deltas(tmp_path: Path) -> None:
    lost = []
    with Store.open(tmp_path / "data", on_lost=lambda record, _: lost.append(record)) as store:
        records = packed_saves(store, 3)
        flip(store.path_of(records[2]), CHUNK)
        scrub_round(store)
        assert lost == records[2:]
        save(store, 3)
        assert is_intact(store, records)


def test_delta_on_a_bad_sector_is_reported_as_lost(tmp_path: Path, monkeypatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    lost = []
    with Store.open(tmp_path / "data", on_lost=lambda record, _: lost.append(record)) as store:
        old, _ = packed_saves(store, 2)
        monkeypatch.setattr(history.Entry, "frames", fail)
        scrub_round(store)
        assert lost == [old]


def test_history_returns_with_its_repaired_base(tmp_path: Path) -> None:
    lost = []
    with Store.open(tmp_path / "data", on_lost=lambda record, _: lost.append(record)) as store:
        old, new = packed_saves(store, 2)
        flip(store.path_of(new), CHUNK)
        with pytest.raises(StoreError):
            read_all(store, old)
        pack(store, [])
        pack(store, [])
        assert lost == [new]
        save(store, 2)
        assert read_all(store, old) == weights(1)


def test_version_is_given_up_if_its_base_does_not_return(store: Store, monkeypatch) -> None:
    old, new = packed_saves(store, 2)
    store.path_of(new).unlink()
    store.sweep_next(100)
    monkeypatch.setattr(packing, "_REPAIR_SECONDS", 0)
    pack(store, [])
    assert not store.packing.is_packed(old) and not store.history.paths()


# --- kills ----------------------------------------------------------------------------------------


def act(store: Store, action: str, record: Record, held: list[Record]) -> None:
    if action == "drop":
        held.remove(record)
        store.drop(record, evicted=True)
    elif action == "unpack":
        store.packing.make_whole(record)
    else:
        pack(store, [one for one in held if one.sequence <= record.sequence < 5])


@given(
    actions=st.lists(st.tuples(st.sampled_from(["pack", "unpack", "drop"]), st.integers(0, 4)), max_size=5),
    full_from=st.none() | st.integers(0, 60),
)
@settings(max_examples=3, deadline=None)
@pytest.mark.parametrize("name", ["net.bin", "step-{}/net.bin", "step-{}/"])
@pytest.mark.slow
def test_kill_or_full_disk_at_any_call_loses_no_version(actions, name: str, full_from: int | None) -> None:
    """Before each call that changes the disk, copy the data folder as a kill would leave it."""
    with tempfile.TemporaryDirectory() as top, pytest.MonkeyPatch.context() as patch:
        data = Path(top, "data")
        left: list[tuple[Path, list[Record]]] = []

        def watched(call):
            def run(*arguments, **options):
                if call.__name__ != "pwrite":
                    copy = Path(top, str(len(left)))
                    left.append((copy_folder(data, copy), list(held)))
                elif full_from is not None and 2 * len(left) >= full_from:
                    raise OSError(errno.ENOSPC, "full")
                return call(*arguments, **options)

            return run

        with Store.open(data) as store:
            records = [save(store, step, name=name) for step in range(1, 6)]
            held = list(records)
            with patch.context() as watching:
                for call in ("rename", "unlink", "pwrite"):
                    watching.setattr(os, call, watched(getattr(os, call)))
                for action, number in [("pack", 2), *actions, ("pack", 3)]:
                    if records[number] in held:
                        with suppress(NoRoom):
                            act(store, action, records[number], held)
        for folder, kept in [*left, (data, held)]:
            with Store.open(folder) as store:
                assert is_intact(store, kept)


def copy_folder(source: Path, target: Path) -> Path:
    return shutil.copytree(source, target, symlinks=True, copy_function=copy_if_there)


def copy_if_there(source: str, target: str) -> None:
    with suppress(FileNotFoundError):
        shutil.copy2(source, target)


# --- the author's earlier saves -------------------------------------------------------------------


@pytest.mark.parametrize("name", ["net.bin", "step-{}.bin"])
def test_author_has_the_base_of_a_worker_that_missed_saves(store: Store, tmp_path, monkeypatch, name) -> None:
    records: list[Record] = []
    for step in range(1, 6):
        (tmp_path / "saving").write_bytes(weights(step, MIB + 5000))
        path = (tmp_path / "saving").replace(tmp_path / name.format(step))
        records.append(publish(store, path, sequence=step))
        if step > 1:
            store.drop(records[-2], superseded=True)
            pack(store, [])
            store._holdings.copies.forget_all_previous(0)
    first = weights(1, MIB + 5000)
    assert store.find_chunk(hash_bytes(first[:MIB]), records[-1].root, 0, True) == first[:MIB]
    assert store.find_neighbour(hash_bytes(first[:MIB]), records[-1].root, 0, 1) == first[MIB:]
    assert 0 < store.stored(lambda _: False).reserve_bytes < MIB / 10
    monkeypatch.setattr(RoomyDisks, "free", 10**9)
    store.release_reserve_if_short()
    assert not store.history.paths()
