"""A folder is one artifact version and becomes visible atomically."""

import contextlib
import errno
import json
import os
import random
import shutil
from pathlib import Path

import msgpack
import pytest

from ringgossip.content.manifest import Manifest
from ringgossip.content.record import Record
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.runtime.store import Store
from ringgossip.storage import layout
from ringgossip.storage.files import folders
from ringgossip.storage.files.disk import Handle
from ringgossip.storage.files.folders import FolderFiles
from ringgossip.storage.files.openers import has_leases
from ringgossip.storage.holdings import old_folders
from tests.helpers.checkpoints import checkpoint, folder_content, tree, write
from tests.helpers.stores import MIB, content, fill, flip, manifest_of, publish, read_all, record_of


def move(source: Store, target: Store, record: Record, seed: int | None = None) -> list[int]:
    """Transfer a version between stores, chunk by chunk; return the indices that were fetched."""
    manifest = source._holdings.manifests.get(record.root)
    assert manifest is not None
    target.reserve(record)
    have, copying = target.begin_partial(record, manifest)
    missing = [index for index in range(manifest.chunk_count) if not (have | copying) >> index & 1]
    missing.sort(reverse=True)
    if seed is not None:
        random.Random(seed).shuffle(missing)
    for index in missing:
        assert target.verify_and_write(record.root, index, source.read_chunk(record.root, index), None)
    for copied, _ in target.copy_local(record.root):
        copying &= ~copied
    assert not copying
    return missing


def sent(source: Store, folder: Path, sequence: int = 1) -> Record:
    return publish(source, folder, name="ckpt/", sequence=sequence)


@pytest.mark.parametrize("seed", [None, 1, 2])
def test_a_folder_arrives_whole_in_whatever_order_its_chunks_come(tmp_path: Path, seed: int | None) -> None:
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        record = sent(one, checkpoint(tmp_path / "ckpt"))
        move(one, two, record, seed)
        assert not (tmp_path / "two/replicas/models").exists()
        path = two.finalise(record)
        assert tree(path) == tree(tmp_path / "ckpt")
        assert (path.parent / "ckpt").resolve() == path
        assert list((tmp_path / "two/partial").iterdir()) == []
        # The receiver can serve the folder in turn.
        with Store.open(tmp_path / "three") as three:
            move(two, three, record)
            assert tree(three.finalise(record)) == tree(tmp_path / "ckpt")


def received(one: Store, two: Store, folder: Path, sequence: int) -> tuple[Record, Path, list[int]]:
    """Publish a folder in one store and transfer it to the other."""
    record = sent(one, folder, sequence)
    fetched = move(one, two, record)
    return record, two.finalise(record), fetched


def test_unchanged_files_are_not_read_fetched_or_written_again(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        _, first, everything = received(one, two, folder, 1)
        (folder / "sub/deep/b.bin").write_bytes(content(2 * MIB, 77))
        read: list[str] = []
        real = FolderFiles._opened

        def opened(files: FolderFiles, number: int) -> Handle[int]:
            read.append(files.listing.entries[number].path)
            return real(files, number)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(FolderFiles, "_opened", opened)
            record = sent(one, folder, 2)
        assert "sub/deep/b.bin" in read
        fetched = move(one, two, record)
        assert len(everything) == 6 and len(fetched) == 2
        second = two.finalise(record)
        assert tree(second) == tree(folder)
        assert (second / "a.bin").stat().st_ino == (first / "a.bin").stat().st_ino
        assert (second / "sub/deep/b.bin").stat().st_ino != (first / "sub/deep/b.bin").stat().st_ino
        assert read_all(two, record) == read_all(one, record)


def test_a_file_that_changes_at_its_end_leaves_the_older_version_alone(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        _, first, _ = received(one, two, folder, 1)
        before = tree(first)
        with (folder / "a.bin").open("r+b") as file:
            file.seek(-1, 2)
            file.write(b"?")
        _, second, _ = received(one, two, folder, 2)
        assert tree(second) == tree(folder) != before == tree(first)


def test_invalid_folder_content_never_becomes_visible(tmp_path: Path) -> None:
    hostile = msgpack.packb([["../../stolen", 3, False]])
    for data in (content(3 * MIB), b"abc" + hostile + len(hostile).to_bytes(8, "big") + b"RGfolder"):
        with Store.open(tmp_path / "two") as two:
            manifest = manifest_of(data)
            record = record_of(manifest, "ckpt/")
            fill(two, record, manifest, data)
            with pytest.raises(ArtifactRefused, match=r"not that of a folder|has the component"):
                two.finalise(record)
            two.abandon(record.root, keep=False)
            assert list((tmp_path / "two/partial").iterdir()) == []
    assert not list(tmp_path.rglob("stolen"))


def test_a_folder_of_live_databases_is_refused_when_it_arrives(tmp_path: Path) -> None:
    data = folder_content({"games.db": content(9000)}, MIB)
    manifest = manifest_of(data)
    record = record_of(manifest, "all/", kind="games")
    with Store.open(tmp_path / "two") as two:
        fill(two, record, manifest, data)
        with pytest.raises(ArtifactRefused, match="as single files"):
            two.finalise(record)


def test_folder_creation_is_retried_after_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "full")

    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        record = sent(one, folder)
        with monkeypatch.context() as patch:
            patch.setattr(folders, "set_room_aside", full)
            with pytest.raises(StoreError, match="disk is full"):
                move(one, two, record)
            for index in range(6):
                with contextlib.suppress(StoreError):
                    two.verify_and_write(record.root, index, one.read_chunk(record.root, index), None)
            with pytest.raises(StoreError, match="disk is full"):
                two.finalise(record)
        assert tree(two.finalise(record)) == tree(folder)


def test_replicas_can_be_on_another_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, rename = checkpoint(tmp_path / "ckpt"), Path.rename

    def across(source: Path, target: Path) -> Path:
        if "replicas" in str(target) and "replicas" not in str(source):
            raise OSError(errno.EXDEV, "another disk")
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", across)
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        _, path, _ = received(one, two, folder, 1)
        assert tree(path) == tree(folder)
        assert sorted(found.name for found in path.parent.iterdir()) == ["ckpt", "ckpt@1"]
        assert list((tmp_path / "two/partial").iterdir()) == []


def test_reader_of_the_older_version_is_not_disturbed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        record, first, _ = received(one, two, folder, 1)
        before, link = tree(first), first.with_name("ckpt")
        (folder / "a.bin").write_bytes(content(3 * MIB, 78))
        _, second, _ = received(one, two, folder, 2)
        assert (link.resolve(), tree(link)) == (second, tree(folder))
        assert two.drop(record, superseded=True)
        two._holdings.old_folders.delete_due()
        assert tree(first) == before
        # The old folder is kept for as long as a reader has one of its files open.
        monkeypatch.setattr(old_folders, "LINGER_LAST", 0)
        with (first / "a.bin").open("rb") as file:
            if has_leases(file.fileno()):  # Linux with a local file system
                two._holdings.old_folders.delete_due()
                assert tree(first) == before
        two._holdings.old_folders.delete_due()
        assert not first.exists()
        assert tree(second) == tree(folder)


def test_only_a_superseded_folder_gets_the_long_delay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(old_folders, "LINGER", 0)
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        older, first, _ = received(one, two, folder, 1)
        (folder / "a.bin").write_bytes(content(3 * MIB, 78))
        newer, second, _ = received(one, two, folder, 2)
        two.drop(older, superseded=True)
        two._holdings.old_folders.delete_due()
        assert first.exists()
        two.drop(newer, evicted=True)
        two._holdings.old_folders.delete_due()
        assert not second.parent.exists()


def test_link_follows_the_highest_sequence_in_any_arrival_order(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        link = tmp_path / "two/replicas/models/alice/ckpt"
        trees, records = {}, {}
        for sequence in (1, 2, 3):
            (folder / "a.bin").write_bytes(
                content(3 * MIB, seed=sequence % 2)
            )  # version 3 has the same content as version 1
            trees[sequence], records[sequence] = tree(folder), sent(one, folder, sequence)
            if sequence == 2:
                move(one, two, records[2])
                two.finalise(records[2])
        move(one, two, records[3])
        # Version 1 finishes after version 2.
        late = record_of(Manifest(0, MIB, b""), "ckpt/", 1, size=records[3].size, root=records[3].root)
        path = two.finalise(late)
        assert (path.name, link.resolve().name) == ("ckpt@1", "ckpt@2")
        assert two.finalise(records[3]) == path  # the same files: only the record is new
        assert link.resolve() == path and tree(link) == trees[3] == trees[1]
        assert tree(link.with_name("ckpt@2")) == trees[2]
    with Store.open(tmp_path / "two") as two:
        assert link.resolve() == path and two.restored.holdings == (records[3],)


def test_superseded_folder_is_deleted_to_make_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        record, first, _ = received(one, two, folder, 1)
        (folder / "a.bin").write_bytes(content(3 * MIB, 78))
        received(one, two, folder, 2)
        two.drop(record, superseded=True)
        write(folder, {"more.bin": content(MIB, 79)})
        newer = sent(one, folder, 3)
        monkeypatch.setattr(
            layout, "free_bytes", lambda _: space_left + (0 if first.exists() else 2 * newer.size)
        )
        space_left = two._space.min_free_bytes + MIB
        two.reserve(newer)
        assert not first.exists()


def test_superseded_folder_is_deleted_at_the_next_start(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one, Store.open(tmp_path / "two") as two:
        record, _, _ = received(one, two, folder, 1)
        (folder / "a.bin").write_bytes(content(3 * MIB, 78))
        newer, second, _ = received(one, two, folder, 2)
        two.drop(record, superseded=True)
    with Store.open(tmp_path / "two") as two:
        assert two.restored.holdings == (newer,)
        assert (two.restored.holdings, two.path_of(newer)) == ((newer,), second)
        assert sorted(path.name for path in second.parent.iterdir()) == ["ckpt", "ckpt@2"]
        assert tree(second) == tree(folder)
        while not two.scrub_next(10 * MIB).round_done:
            pass
        assert tree(second) == tree(folder)


def test_interrupted_transfer_resumes(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one:
        record = sent(one, folder)
        manifest = one._holdings.manifests.get(record.root)
        assert manifest is not None
        for only in ([0, 1], [5, 4, 3], [2]):
            with Store.open(tmp_path / "two") as two:
                two.reserve(record)
                have, _ = two.begin_partial(record, manifest)
                for index in only:
                    assert not have >> index & 1
                    assert two.verify_and_write(record.root, index, one.read_chunk(record.root, index), None)
                if only == [2]:
                    for index in range(manifest.chunk_count):
                        two.verify_and_write(record.root, index, one.read_chunk(record.root, index), None)
                    assert tree(two.finalise(record)) == tree(folder)


def test_moved_data_folder_keeps_its_folder_replicas(tmp_path: Path) -> None:
    folder, other = checkpoint(tmp_path / "ckpt"), checkpoint(tmp_path / "other", seed=50)
    with Store.open(tmp_path / "one") as one:
        second = publish(one, other, name="other/")
        manifest = one._holdings.manifests.get(second.root)
        assert manifest is not None
        with Store.open(tmp_path / "two") as two:
            record, _, _ = received(one, two, folder, 1)
            two.reserve(second)
            two.begin_partial(second, manifest)
            for index in (5, 4, 1):
                assert two.verify_and_write(second.root, index, one.read_chunk(second.root, index), None)
        shutil.copytree(tmp_path / "two", tmp_path / "moved", symlinks=True)
        with Store.open(tmp_path / "moved") as moved:
            assert moved.restored.holdings == (record,)
            assert moved.unsure()[0] == 1
            path = moved.path_of(record)
            assert path is not None and path.is_relative_to(tmp_path / "moved") and tree(path) == tree(folder)
            while moved.unsure()[0]:
                moved.scrub_next(10 * MIB)
            assert sorted(move(one, moved, second)) == [0, 2, 3]
            assert tree(moved.finalise(second)) == tree(other)
        with Store.open(tmp_path / "moved") as moved:
            assert moved.unsure() == (0, 0) and len(moved.restored.holdings) == 2


def test_a_damaged_file_is_found_and_the_folder_fetched_again(tmp_path: Path) -> None:
    folder, told = checkpoint(tmp_path / "ckpt"), []
    with (
        Store.open(tmp_path / "one") as one,
        Store.open(tmp_path / "two", on_lost=lambda record, reason: told.append(reason)) as two,
    ):
        record, path, _ = received(one, two, folder, 1)
        flip(path / "sub/deep/b.bin", 5)
        assert two.scrub_next(10 * MIB).damaged
        assert "is not what was signed" in told[0]
        assert two.path_of(record) is None
        manifest = one._holdings.manifests.get(record.root)
        assert manifest is not None
        assert fill(two, record, manifest, read_all(one, record)) == [3]
        assert tree(two.finalise(record)) == tree(folder)


def test_changed_source_folder_is_withdrawn(tmp_path: Path) -> None:
    folder, told = checkpoint(tmp_path / "ckpt"), []
    with Store.open(tmp_path / "one", on_lost=lambda record, reason: told.append(reason)) as one:
        record = sent(one, folder)
        assert one.prepare("models", folder, "ckpt/").read is False
        (folder / "a.bin").write_bytes(content(3 * MIB + 1234, 99))
        with pytest.raises(StoreError, match="changed"):
            read_all(one, record)
        assert told
        again = sent(one, folder, 2)
        assert len(read_all(one, again)) == again.size


def test_previous_version_stays_readable_when_files_are_overwritten(tmp_path: Path) -> None:
    folder = checkpoint(tmp_path / "ckpt")
    with Store.open(tmp_path / "one") as one:
        records = []
        for sequence in (1, 2, 3):
            (folder / "a.bin").write_bytes(content(3 * MIB, seed=sequence))
            records.append(sent(one, folder, sequence))
            one.keep_copies()
            for older in records[:-1]:
                one.drop(older, superseded=True)
        # The previous version is kept, so deltas can be sent from the third version on.
        with pytest.raises(StoreError):
            one.read_chunk(records[0].root, 0)
        assert bytes(one.read_chunk(records[1].root, 0)) == content(3 * MIB, seed=2)[:MIB]
        assert len(list((tmp_path / "one/published").iterdir())) == 2
        one._holdings.copies.forget_all_previous(0)
        [base_of_next_save] = (tmp_path / "one/published").iterdir()
    with Store.open(tmp_path / "one") as one:
        assert list((tmp_path / "one/published").iterdir()) == [base_of_next_save]
        assert one.restored.holdings == (records[2],)


def test_invalid_folder_entries_are_refused_by_name(tmp_path: Path) -> None:
    outside = tmp_path / "outside.bin"
    outside.write_bytes(b"secret")
    with Store.open(tmp_path / "one") as one:
        for name, make, reason in (
            ("out", lambda path: path.symlink_to("../outside.bin"), "leads out of the folder"),
            ("absolute", lambda path: path.symlink_to(outside), "leads out of the folder"),
            ("nowhere", lambda path: path.symlink_to("missing"), "is a broken symlink"),
            ("pipe", os.mkfifo, "not a regular file, folder or symlink"),
        ):
            folder = write(tmp_path / f"with {name.strip()}", {"config.json": b"{}"})
            make(folder / name)
            with pytest.raises(ArtifactRefused, match=reason) as refused:
                one.prepare("models", folder, "ckpt/")
            assert name in str(refused.value) or repr(name)[1:-1] in str(refused.value)
        (tmp_path / "void").mkdir()
        with pytest.raises(ArtifactRefused, match="no file in it"):
            one.prepare("models", tmp_path / "void", "ckpt/")
        with pytest.raises(ArtifactRefused, match="publish each file"):
            one.prepare("games", folder, "ckpt/")


def test_an_index_that_names_a_missing_shard_is_refused_with_its_name(tmp_path: Path) -> None:
    shards = {"a": "model-00001-of-00002.safetensors", "b": "model-00002-of-00002.safetensors"}
    index = json.dumps({"metadata": {}, "weight_map": shards}).encode()
    whole = (2).to_bytes(8, "little") + b"{}"
    files = {"model.safetensors.index.json": index, shards["a"]: whole}
    with Store.open(tmp_path / "one") as one:
        folder = write(tmp_path / "ckpt", files)
        with pytest.raises(ArtifactRefused, match=r"'model-00002-of-00002\.safetensors', which is missing"):
            one.prepare("models", folder, "ckpt/")
        write(folder, {shards["b"]: whole + b"?"})
        with pytest.raises(ArtifactRefused, match=r"model-00002.* is not a complete checkpoint"):
            one.prepare("models", folder, "ckpt/")
        write(folder, {shards["b"]: whole})
        assert one.prepare("models", folder, "ckpt/").warnings == ()
        write(folder, {"__0_0.distcp": b"x"})
        with pytest.raises(ArtifactRefused, match=r"no \.metadata"):
            one.prepare("models", folder, "ckpt/")


def test_on_nfs_an_unread_copy_stays_only_if_its_checkpoint_is_deleted(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.storage.files.stored_files.hides_open_files", lambda _: True)
    with Store.open(tmp_path / "data") as store:
        records = []
        for step in (1, 2):
            (folder := tmp_path / f"step-{step}").mkdir()
            (folder / "a.bin").write_bytes(content(MIB, seed=step))
            records.append(sent(store, folder, step))
            store.keep_copies()
            shutil.rmtree(tmp_path / "step-1", ignore_errors=True)
        with monkeypatch.context() as later:
            later.setattr("ringgossip.storage.published.private_copies.UNREAD_SECONDS", 0)
            store._tidy()
        assert len(list((tmp_path / "data/published").iterdir())) == 1
        for step, record in enumerate(records, 1):
            assert bytes(store.read_chunk(record.root, 0)) == content(MIB, seed=step)
        store.drop(records[0])
        assert not any((tmp_path / "data/published").iterdir())
