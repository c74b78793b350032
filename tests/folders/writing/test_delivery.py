"""Putting versions into a user's folder: crashes, other programs, full disks and hostile names."""

import errno
import io
import os
import shutil
import sqlite3
import zipfile
from collections.abc import Callable, Mapping
from contextlib import closing, nullcontext
from dataclasses import replace
from itertools import count
from pathlib import Path
from stat import S_ISDIR

import pytest

from ringgossip.content.chunks import hash_stream
from ringgossip.content.manifest import Manifest
from ringgossip.content.record import FILE_EPOCH, VersionAttributes
from ringgossip.content.sidecars import pack, unpack
from ringgossip.errors import ArtifactRefused, StoreError
from ringgossip.folders.writing import batch, contents, delivery, labels, ownership, swapping
from ringgossip.folders.writing.ledger import Ledger
from ringgossip.folders.writing.order import (
    Blocked,
    LocalCopy,
    Order,
    OverUsersFile,
    SourceChanged,
    Unsettled,
    is_independent,
)
from ringgossip.storage.files import group_sync
from ringgossip.storage.files.appending import Chunks
from ringgossip.storage.files.staging import Staging
from ringgossip.storage.holdings.links import current_path
from tests.storage.delivery_site import AUTHOR, CHUNK, Files, Site, killed_at


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_folder", [False, True])
@pytest.mark.usefixtures("staging")
@pytest.mark.slow
def test_kill_at_any_step_leaves_a_consistent_folder_that_is_still_ours(tmp_path: Path, is_folder: bool):
    def version(site: Site, text: bytes) -> tuple[Order, dict[str, bytes]]:
        if is_folder:
            return site.order({"a": text, "b/c": text}), {"m.pth/a": text, "m.pth/b/c": text}
        return site.order(text, {".sha": text}), {"m.pth": text, "m.pth.sha": text}

    seen = set()
    for step in count():
        site = Site(tmp_path / str(step))
        site.fulfil(version(site, b"1")[0])
        site.files.ledger.close()
        second = version(site, b"2")[0]
        died = killed_at(step, lambda site=site, order=second: (site.start(), site.fulfil(order)))
        visible = {name: data for name, data in site.tree().items() if not name.startswith(".ringgossip-")}
        assert len(set(visible.values())) == 1, "one version, and no sidecar of another"
        assert len(visible) == 2 or list(visible) == ["m.pth"]
        assert [path.name for path in site.folder.glob("*.pth")] == ["m.pth"]
        seen.add(tuple(sorted(visible.items())))
        site.start()
        assert site.tree() == visible, "the restart removes temporary files"
        third, expected = version(site, b"3")
        assert site.fulfil(third) and site.tree() == expected
        site.files.ledger.close()
        if not died:
            break
    assert len(seen) == (2 if is_folder else 4)


def test_touched_or_restored_file_is_still_ours_and_a_modified_one_is_not(site: Site) -> None:
    path = site.folder / "m.pth"
    site.deliver(b"one")
    path.unlink()
    path.write_bytes(b"one")
    assert site.files.changed(["m.pth"]) == ["m.pth"] and not site.deliver(b"one")
    assert site.files.changed(["m.pth"]) == [] and site.deliver(b"two")
    before = path.stat()
    while path.stat().st_ctime_ns == before.st_ctime_ns:
        path.write_bytes(b"own")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    with pytest.raises(Blocked, match="it was modified after its delivery"):
        site.deliver(b"three")
    with pytest.raises(Blocked, match="the next version replaces it"):
        site.deliver(b"two", replace=True)
    assert not site.files.remove("m.pth") and site.tree() == {"m.pth": b"own"}


@pytest.mark.parametrize("when", ["copy_file", "swap_in"])
def test_file_that_another_program_writes_during_a_delivery_survives(site: Site, monkeypatch, when: str):
    site.deliver(b"one")
    module = delivery if when == "copy_file" else batch
    real = getattr(module, when)
    monkeypatch.setattr(
        module,
        when,
        lambda *args, **keys: (real(*args, **keys), (site.folder / "m.pth").write_text("mine"))[0],
    )
    with pytest.raises(Unsettled) if when == "copy_file" else nullcontext():
        site.deliver(b"two")
    assert site.tree() == {"m.pth": b"mine"} and not site.files.owns("m.pth")


@pytest.mark.linux
@pytest.mark.parametrize("old", [None, b"one", {"a": b"one"}])
@pytest.mark.parametrize("has_exchange", [True, False])
def test_file_written_after_the_last_check_survives(site: Site, monkeypatch, old, has_exchange: bool):
    name = "m.pth/a" if isinstance(old, dict) else "m.pth"
    if old is not None:
        site.deliver(old)
    before = site.tree()
    if not has_exchange:
        monkeypatch.setattr(swapping, "exchange", lambda *_: False)
    monkeypatch.setattr(
        batch.sqlite_files, "remove_journals", lambda _: (site.folder / name).write_bytes(b"mine")
    )
    with pytest.raises(Unsettled):
        site.deliver(b"two")
    assert site.tree() == before | {name: b"mine"} and not site.files.owns("m.pth")


def test_file_written_while_its_removal_hashes_it_survives(site: Site, monkeypatch) -> None:
    path, real = site.folder / "m.pth", ownership.has_content
    site.deliver(b"one")
    os.utime(path, (1, 1))
    monkeypatch.setattr(ownership, "has_content", lambda *args: (real(*args), path.write_bytes(b"mine"))[0])
    assert not site.files.remove("m.pth") and site.tree() == {"m.pth": b"mine"}


def test_commit_to_a_delivered_database_during_the_next_copy_survives(site: Site, monkeypatch) -> None:
    log, real = site.folder / "m.pth-wal", delivery.copy_file
    site.deliver(b"one", kind="games")
    monkeypatch.setattr(delivery, "copy_file", lambda *args: (real(*args), log.write_bytes(b"commit"))[0])
    with pytest.raises(Unsettled):
        site.deliver(b"two", kind="games")
    assert site.tree() == {"m.pth": b"one", "m.pth-wal": b"commit"}


def test_users_sidecar_holds_back_its_model_and_replace_keeps_backups(site: Site) -> None:
    site.deliver(b"one")
    (site.folder / "m.pth.sha").write_bytes(b"mine")
    with pytest.raises(Blocked, match=r"its sidecar m\.pth\.sha was not put there"):
        site.deliver(b"two", {".sha": b"2"})
    assert site.tree() == {"m.pth": b"one", "m.pth.sha": b"mine"}
    (site.folder / "m.pth").write_bytes(b"my model")
    with pytest.raises(Unsettled):
        site.deliver(b"two", {".sha": b"2"}, replace=True, grace=3600)
    published = site.source("m", b"my model").record
    site.deliver(b"two", {".sha": b"2"}, replace=True, grace=3600, published=published)
    assert sorted(site.tree().values()) == [b"2", b"mine", b"my model", b"two"]
    assert sorted(path.name for path in site.folder.glob("m.*")) == ["m.pth", "m.pth.sha"]


def test_identical_file_of_the_user_is_no_conflict_and_stays_theirs(site: Site) -> None:
    site.folder.mkdir()
    (site.folder / "m.pth").write_bytes(b"one")
    assert not site.deliver(b"one")
    with pytest.raises(Blocked, match="was not put there"):
        site.deliver(b"two", grace=60.0)  # a shared folder
    assert not site.files.remove("m.pth") and site.tree() == {"m.pth": b"one"}


def test_copied_model_becomes_a_backup_when_the_next_version_arrives(site: Site) -> None:
    site.folder.mkdir()
    (site.folder / "m.pth").write_bytes(b"one")
    assert not site.deliver(b"one")
    assert site.deliver(b"two")
    assert site.tree() == {"m.pth": b"two", ".ringgossip-backup.m.pth.superseded": b"one"}


def test_second_backup_leaves_the_first_alone(site: Site) -> None:
    site.folder.mkdir()
    (site.folder / ".ringgossip-backup.m.pth.superseded").write_bytes(b"first")
    (site.folder / "m.pth").write_bytes(b"one")
    assert not site.deliver(b"one")
    assert site.deliver(b"two")
    assert sorted(site.tree().values()) == [b"first", b"one", b"two"]


def test_copied_model_stays_once_the_user_has_changed_it(site: Site) -> None:
    site.folder.mkdir()
    (site.folder / "m.pth").write_bytes(b"one")
    assert not site.deliver(b"one")
    (site.folder / "m.pth").write_bytes(b"tuned")
    with pytest.raises(Blocked, match="was not put there"):
        site.deliver(b"two")


@pytest.mark.parametrize("target", ["replica", "database", "living replica", "other file"])
def test_copied_link_is_replaced_only_if_it_leads_to_a_lost_replica(site: Site, target: str) -> None:
    order = site.order(b"one", link=True)
    key, old = order.source.record.key, site.top / "old"
    targets = {"database": current_path(old, key), "other file": old / "m.pth"}
    path = targets.get(target, old / "replicas" / key.text)
    if target == "living replica":
        path.mkdir(parents=True)
    site.folder.mkdir()
    (site.folder / "m.pth").symlink_to(path)
    if target in ("replica", "database"):
        assert site.fulfil(order) and (site.folder / "m.pth").read_bytes() == b"one"
    else:
        with pytest.raises(Blocked):
            site.fulfil(order)


def test_link_that_is_newer_than_a_restored_ledger_is_ours(site: Site) -> None:
    order = site.order(b"one", link=True)
    site.fulfil(order)
    (site.folder / "m.pth").unlink()
    (site.folder / "m.pth").symlink_to(current_path(site.top / "old", order.source.record.key))
    assert site.fulfil(order) and (site.folder / "m.pth").read_bytes() == b"one"


def test_names_cannot_leave_the_folder_or_take_over_a_subfolder(site: Site) -> None:
    outside = site.top / "outside"
    outside.mkdir()
    (outside / "x").write_bytes(b"safe")
    (site.folder / "runs").mkdir(parents=True)
    (site.folder / "link").symlink_to(outside)
    (site.folder / "file").symlink_to(outside / "x")
    site.deliver({"a": b"1"}, path="whole")
    for path in ("link/x", "link/new/x", "../outside/x", "/x", "runs", "whole/b", ".ringgossip-1.tmp"):
        with pytest.raises(Blocked):
            site.deliver(b"evil", path=path, replace=True)
    site.deliver(b"evil", path="file", replace=True)
    assert [(path.name, path.read_bytes()) for path in outside.iterdir()] == [("x", b"safe")]


@pytest.mark.parametrize("member", ["/../x", "x", ".a/b", "."])
def test_bundle_names_only_suffixes(member: str) -> None:
    with pytest.raises(ArtifactRefused, match="is not a sidecar"):
        unpack(pack({member: b""}))


def test_compressed_bundle_is_refused() -> None:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(".bomb", bytes(10**6))
    with pytest.raises(ArtifactRefused):
        unpack(packed.getvalue())


def test_full_disk_and_damaged_source_leave_the_old_version(site: Site, monkeypatch) -> None:
    site.deliver(b"one", {".sha": b"1"})
    order = site.order(b"two", {".sha": b"2"})
    with monkeypatch.context() as patch, pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
        patch.setattr(contents, "clone", lambda *_: False)
        patch.setattr(contents, "free_bytes", lambda _: 2)
        site.fulfil(order)
    order.source.path.write_bytes(b"bad")
    with pytest.raises(SourceChanged):
        site.fulfil(order)
    assert site.tree() == {"m.pth": b"one", "m.pth.sha": b"1"}


@pytest.mark.parametrize("has_exchange", [True, False])
def test_additions_to_a_folder_outlive_its_update_and_its_removal(
    site: Site, monkeypatch, has_exchange
) -> None:
    if not has_exchange:
        monkeypatch.setattr(swapping, "exchange", lambda *_: False)
    site.deliver({"a": b"1", "sub/b": b"1"})
    (site.folder / "m.pth/sub/notes").write_bytes(b"mine")
    mine = {"m.pth/sub/notes": b"mine"}
    assert site.deliver({"a": b"2"}) and site.tree() == mine | {"m.pth/a": b"2"}
    assert site.files.remove("m.pth") and not site.files.remove("m.pth") and site.tree() == mine
    assert site.files.owns("m.pth"), "or a share would publish the notes as a checkpoint"
    assert site.deliver({"a": b"3"}) and site.tree() == mine | {"m.pth/a": b"3"}


def test_addition_whose_name_the_next_version_needs_becomes_a_backup(site: Site) -> None:
    site.deliver({"a": b"1"})
    (site.folder / "m.pth/notes").write_bytes(b"mine")
    site.deliver({"notes": b"theirs"})
    assert site.tree()["m.pth/notes"] == b"theirs"
    assert [one.read_bytes() for one in site.folder.glob(".ringgossip-backup.m.pth.notes.*")] == [b"mine"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("removes", [False, True])
def test_addition_survives_a_kill_at_any_step(tmp_path: Path, removes: bool) -> None:
    for step in count():
        site = Site(tmp_path / str(step))
        site.deliver({"a": b"1"})
        (site.folder / "m.pth/notes").write_bytes(b"mine")
        site.files.ledger.close()

        def work(site: Site = site, order: Order = site.order({"a": b"2"})) -> bool:  # noqa: B008
            site.start()
            return site.files.remove("m.pth") if removes else site.fulfil(order)

        died = killed_at(step, work)
        site.start()
        assert site.deliver({"a": b"3"}) and site.tree() == {"m.pth/a": b"3", "m.pth/notes": b"mine"}
        site.files.ledger.close()
        if not died:
            break


@pytest.mark.parametrize("is_modified", [False, True])
def test_partly_deleted_folder_is_ours_unless_it_was_modified_too(site: Site, is_modified: bool) -> None:
    order = site.order({"a": b"1", "b": b"1"})
    for file in order.source.path.iterdir():
        os.utime(file, (1, 1))
    site.fulfil(order)
    (site.folder / "m.pth/a").unlink()
    if is_modified:
        (site.folder / "m.pth/b").write_bytes(b"2")
    assert not site.files.is_whole("m.pth")
    site.files.remove("m.pth")
    assert site.tree() == ({"m.pth/b": b"2"} if is_modified else {})


def test_folder_of_an_old_ledger_is_owned_file_by_file_after_its_next_check(site: Site) -> None:
    site.fulfil(order := site.order({"a": b"1"}))
    entry = site.files.ledger.entries["m.pth"]
    site.files.ledger.put("m.pth", entry._replace(contents=(entry.contents[0]._replace(files=None),)))
    (site.folder / "m.pth/notes").write_bytes(b"mine")
    assert not site.fulfil(order) and site.files.remove("m.pth") and site.tree() == {"m.pth/notes": b"mine"}


@pytest.mark.parametrize("moved", ["folder", pytest.param("data", marks=pytest.mark.linux)])
def test_deliveries_stay_ours_with_another_path_or_data_folder(site: Site, moved: str) -> None:
    site.deliver(b"one")
    site.files.ledger.close()
    if moved == "folder":
        site.folder = site.folder.rename(site.top / "larger")
    elif os.listxattr(site.folder):
        site.top /= "new"
        (site.top / "data").mkdir(parents=True)
    else:
        pytest.skip("no extended attributes here")
    site.start()
    site.files.adopt(())
    assert site.files.ledger.entries["m.pth"].sequence == (1 if moved == "folder" else 0)
    assert site.deliver(b"two") and site.tree() == {"m.pth": b"two"}


def lose_data_folder(site: Site) -> None:
    if not hasattr(os, "listxattr") or not os.listxattr(site.folder):
        pytest.skip("no extended attributes here")
    replace_data_folder(site)


def replace_data_folder(site: Site) -> None:
    site.files.ledger.close()
    shutil.rmtree(site.top / "data")
    (site.top / "data").mkdir()
    site.start()
    site.files.adopt(())


def test_file_and_sidecar_stay_ours_without_the_data_folder(site: Site, staging: str) -> None:
    site.deliver(b"one", {".sha256": b"1"}, path="run/m.pth")
    lose_data_folder(site)
    assert site.deliver(b"two", {".sha256": b"2"}, path="run/m.pth")
    assert site.tree() == {"run/m.pth": b"two", "run/m.pth.sha256": b"2"}


def test_folder_stays_ours_without_the_data_folder_and_keeps_additions(site: Site) -> None:
    site.deliver({"a": b"one"})
    (site.folder / "m.pth/notes").write_bytes(b"mine")
    lose_data_folder(site)
    assert site.deliver({"b": b"two"}) and site.tree() == {"m.pth/b": b"two", "m.pth/notes": b"mine"}


def test_folder_whose_listing_fits_no_label_stays_ours(site: Site) -> None:
    site.deliver({f"{7**number:x}"[:200]: b"1" for number in range(300, 360)})
    lose_data_folder(site)
    assert site.files.ledger.entries["m.pth"].contents[0].files is None
    assert site.deliver({"b": b"two"}) and site.tree() == {"m.pth/b": b"two"}


@pytest.mark.parametrize("is_database", [False, True])
def test_link_stays_ours_without_the_data_folder(site: Site, is_database: bool) -> None:
    order = site.order(b"one", path="m", link=True)
    replica = site.top / "data/replicas" / order.source.record.key.text
    if is_database:
        replica = current_path(site.top / "data", order.source.record.key)
    replica.parent.mkdir(parents=True)
    site.fulfil(replace(order, source=replace(order.source, path=order.source.path.rename(replica))))
    lose_data_folder(site)
    assert site.deliver(b"two", path="m") and site.tree() == {"m": b"two"}


@pytest.mark.parametrize("change", ["modified", "renamed", "from another folder"])
def test_label_does_not_make_a_users_file_ours(site: Site, change: str) -> None:
    site.deliver(b"one", path="m.pth" if change == "modified" else "other.pth")
    file = site.folder / "m.pth"
    if change == "modified":
        before = file.stat()
        file.write_bytes(b"own")
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    elif change == "renamed":
        (site.folder / "other.pth").rename(file)
    else:
        other = Site(site.top / "other")
        with closing(other.files.ledger):
            other.deliver(b"one")
        shutil.copy2(other.folder / "m.pth", file)
    lose_data_folder(site)
    with pytest.raises(Blocked):
        site.deliver(b"two")


def deliver_as_0_5(site: Site, data: Files) -> None:
    site.attrs = VersionAttributes(modified_ns=1_700_000_000_123_456_789)
    site.deliver(data, {".sha256": b"1"})
    if not hasattr(os, "listxattr") or not os.listxattr(site.folder):
        pytest.skip("no extended attributes here")
    for path, entry in list(site.files.ledger.entries.items()):
        os.removexattr(site.folder / path, labels._XATTR)
        site.files.ledger.put(path, entry._replace(signature=contents.signature_at(site.folder / path)))


@pytest.mark.parametrize("data", [b"one", {"a": b"one"}])
def test_upgrade_labels_the_deliveries_of_0_5(site: Site, data: Files) -> None:
    deliver_as_0_5(site, data)
    site.files.adopt(())
    assert site.files.changed(["m.pth"]) == []
    lose_data_folder(site)
    assert site.deliver(b"two", {".sha256": b"2"}) and site.tree() == {"m.pth": b"two", "m.pth.sha256": b"2"}


@pytest.mark.parametrize("data", [b"one", {"a": b"one"}])
def test_current_version_from_0_5_stays_ours_without_the_data_folder(site: Site, data: Files) -> None:
    deliver_as_0_5(site, data)
    lose_data_folder(site)
    assert not site.deliver(data, {".sha256": b"1"})
    lose_data_folder(site)
    assert site.deliver(b"two", {".sha256": b"2"}) and site.tree() == {"m.pth": b"two", "m.pth.sha256": b"2"}


@pytest.mark.parametrize("doubt", ["another mtime", "a shared folder"])
def test_unlabelled_file_that_may_be_the_users_copy_stays_theirs(site: Site, doubt: str) -> None:
    deliver_as_0_5(site, b"one")
    if doubt == "another mtime":
        (site.folder / "m.pth").touch()
    lose_data_folder(site)
    site.deliver(b"one", grace=float(doubt == "a shared folder"))
    assert not site.files.owns("m.pth")


@pytest.mark.parametrize("is_modified", [False, True])
def test_unchanged_model_stays_ours_without_extended_attributes(site: Site, monkeypatch, is_modified) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOTSUP, os.strerror(errno.ENOTSUP))

    for call in ("getxattr", "setxattr"):
        monkeypatch.setattr(os, call, refuse, raising=False)
    site.deliver(b"old", {".sha256": b"0"})
    site.deliver(b"one", {".sha256": b"1"})
    if is_modified:
        (site.folder / "m.pth").write_bytes(b"own")
    for _ in range(2):
        replace_data_folder(site)
    with pytest.raises(Blocked) if is_modified else nullcontext():
        site.deliver(b"two", {".sha256": b"2"})
    assert site.tree()["m.pth"] == (b"own" if is_modified else b"two")


def test_copy_of_a_database_survives_readers_but_not_writers(site: Site) -> None:
    def database(rows: int) -> bytes:
        with closing(sqlite3.connect(":memory:")) as one:
            one.execute(f"CREATE TABLE games AS SELECT {rows} AS id")
            one.execute(f"VACUUM INTO '{site.top}/{rows}.db'")
        return (site.top / f"{rows}.db").read_bytes()

    site.deliver(database(1), kind="games")
    with closing(sqlite3.connect(site.folder / "m.pth")) as reader:
        reader.execute("PRAGMA journal_mode=WAL")
        assert reader.execute("SELECT id FROM games").fetchall() == [(1,)]
        assert site.deliver(database(2), kind="games") and list(site.tree()) == ["m.pth"]
    with closing(sqlite3.connect(site.folder / "m.pth", isolation_level=None)) as writer:
        writer.execute("PRAGMA journal_mode=WAL")
        writer.execute("INSERT INTO games VALUES (7)")
        with pytest.raises(Blocked, match="modified"):
            site.deliver(database(3), kind="games")


def test_link_and_copy_replace_each_other_and_a_dangling_link_is_noticed(site: Site) -> None:
    order = site.order(b"one", link=True)
    site.fulfil(order)
    assert (site.folder / "m.pth").readlink() == order.source.path
    assert site.fulfil(replace(order, link=False)) and not (site.folder / "m.pth").is_symlink()
    site.fulfil(order)
    order.source.path.unlink()
    assert site.files.changed(["m.pth"]) == ["m.pth"] and site.files.remove("m.pth")


def test_damaged_ledger_makes_earlier_deliveries_the_users(site: Site) -> None:
    site.deliver(b"one")
    site.files.ledger.close()
    next((site.top / "data/delivered").glob("*.db")).write_bytes(b"garbage" * 1000)
    site.start()
    with pytest.raises(Blocked):
        site.deliver(b"two")


def test_no_final_name_is_visible_while_a_folder_is_copied_and_hashed(site: Site, staging: str, monkeypatch):
    seen, real = [], delivery.has_unnamed
    monkeypatch.setattr(delivery, "has_unnamed", lambda *args: (seen.extend(site.tree()), real(*args))[1])
    assert site.deliver({"model.bin.gz": b"1", "deep/log.txt": b"2"})
    assert len(seen) == (0 if staging == "in data" else 2) and all(name.endswith(".tmp") for name in seen)
    assert site.tree() == {"m.pth/model.bin.gz": b"1", "m.pth/deep/log.txt": b"2"}


def test_folder_that_hands_down_its_group_stages_inside(site: Site) -> None:
    site.folder.mkdir()
    site.folder.chmod(0o2775)
    site.deliver({"a": b"1"})
    assert site.files._staging.lane(0).new.parent == site.folder


@pytest.mark.parametrize("published", [{}, {"__pycache__/old.pyc": b"x"}])
def test_bytecode_does_not_make_a_folder_the_users(site: Site, published: dict[str, bytes]) -> None:
    site.deliver({"net.py": b"1", **published})
    (site.folder / "m.pth/__pycache__").mkdir(exist_ok=True)
    (site.folder / "m.pth/__pycache__/net.cpython-311.pyc").write_bytes(b"compiled")
    assert site.deliver({"net.py": b"2"}) and site.tree() == {"m.pth/net.py": b"2"}
    (site.folder / "m.pth/__pycache__").mkdir()
    (site.folder / "m.pth/__pycache__/notes.txt").write_bytes(b"mine")
    assert site.files.remove("m.pth") and site.tree() == {"m.pth/__pycache__/notes.txt": b"mine"}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_inbox_knows_after_a_kill_at_any_step_whether_it_delivered(tmp_path: Path) -> None:
    for step in count():
        site = Site(tmp_path / str(step))
        site.files.ledger.close()
        order, path = site.order(b"1", once=True), site.folder / "m.pth"
        died = killed_at(step, lambda site=site, order=order: (site.start(), site.fulfil(order)))
        was_placed = path.exists()
        path.unlink(missing_ok=True)
        site.start()
        assert site.files.note_taken("m.pth") == was_placed
        site.files.ledger.close()
        if not died:
            break
    assert was_placed


@pytest.mark.parametrize(
    ("model", "other", "sidecars"),
    [("a.pth", "a.pth", None), ("a.pth", "a", {".pth": b"x"}), ("a", "a/b", None), ("a/b", "a", None)],
)
def test_model_takes_its_path_from_another_kind(site: Site, model: str, other: str, sidecars) -> None:
    def order(path: str, kind: str, more: Mapping[str, bytes] | None = None) -> Order:
        bundle = more and site.source(f"{path}.sidecars", pack(more), kind)
        return Order(
            path, site.source(path, kind.encode(), kind), bundle, users_file=OverUsersFile(replace=True)
        )

    loser = order(other, "npz", sidecars)
    assert site.fulfil(loser) and site.fulfil(order(model, "models"))
    assert list(site.files.ousted) == [loser.source.record.key]
    with pytest.raises(Blocked, match=r"models/.* is delivered under that name"):
        site.fulfil(loser)
    assert site.tree()[model] == b"models"


def log(site: Site, data: bytes, epoch: str = "1") -> Order:
    path = site.source("log", data).path
    manifest = Manifest(len(data), CHUNK, hash_stream(io.BytesIO(data), len(data), CHUNK))
    record = AUTHOR.record(
        manifest, kind="files", name="log", sequence=int(path.name), metadata={FILE_EPOCH: epoch}
    )
    chunks = Chunks(manifest, lambda index: memoryview(path.read_bytes())[index * CHUNK :][:CHUNK])
    return Order("log", LocalCopy(record, path, chunks=chunks))


@pytest.mark.parametrize(
    ("first", "second", "epoch", "in_place"),
    [(b"", b"a", "1", True), (b"a" * CHUNK, b"a" * 3 * CHUNK, "1", True), (b"a", b"ab", "1", True),
     (b"a", b"ab", "2", False), (b"a", b"bb", "1", False), (b"ab", b"", "1", False)],
    ids=range(6),
)  # fmt: skip
def test_log_is_appended_to_only_if_the_next_version_continues_it(site: Site, first, second, epoch, in_place):
    site.fulfil(log(site, first))
    with (site.folder / "log").open("rb") as reader:
        assert site.fulfil(log(site, second, epoch))
        assert reader.read() == (second if in_place else first)
    assert site.tree() == {"log": second} and site.files.owns("log")


@pytest.mark.parametrize("written", [b"", b"mine"])
def test_interrupted_append_is_resumed_unless_a_program_has_written(site: Site, written: bytes) -> None:
    whole, path = os.urandom(3 * CHUNK), site.folder / "log"
    site.fulfil(log(site, whole[:10]))
    damaged = log(site, whole)
    damaged.source.path.write_bytes(whole[:CHUNK] + bytes(2 * CHUNK))
    with pytest.raises(StoreError):
        site.fulfil(damaged)
    site.files.ledger.close()
    site.start()
    assert path.read_bytes() == whole[:CHUNK] and site.files.owns("log")
    with path.open("ab") as file:
        file.write(written)
    with pytest.raises(Blocked, match="modified") if written else nullcontext():
        site.fulfil(log(site, whole + b"more"))
    assert path.read_bytes() == (whole[:CHUNK] + written if written else whole + b"more")
    assert site.files.owns("log") != bool(written)


# --- batches ------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_local", [pytest.param(True, marks=pytest.mark.linux), False])
def test_batch_is_synced_then_committed_once_then_placed_then_synced(site: Site, is_local: bool, monkeypatch):
    steps: list[str] = []

    def note(owner: object, name: str, step: Callable[..., str]) -> None:
        real = getattr(owner, name)
        monkeypatch.setattr(
            owner, name, lambda *args, **keys: (steps.append(step(*args)), real(*args, **keys))[1]
        )

    monkeypatch.setattr(group_sync, "is_local", lambda _: is_local)
    note(group_sync, "sync_file", lambda fd: "sync folder" if S_ISDIR(os.fstat(fd).st_mode) else "sync copy")
    note(group_sync, "sync_file_system", lambda _: "sync all")
    note(site.files.ledger, "_write", lambda _, rows, durable: f"commit {len(rows)} {durable}")
    note(batch, "swap_in", lambda *_: "place")
    orders = [site.order(b"%d" % number, path=f"run/{number}.pth") for number in range(64)]
    assert site.files.deliver_all(orders) == [True] * 64
    syncs = ["sync all"] if is_local else ["sync copy"] * 64
    # Both the new folder `run` and its parent have a new entry.
    ending = [*["place"] * 64, "sync folder", "sync folder", "commit 64 False"]
    assert steps[-len(syncs) - 1 - len(ending) :] == [*syncs, "commit 64 True", *ending]
    assert site.tree() == {f"run/{number}.pth": b"%d" % number for number in range(64)}


def test_failures_in_a_batch_affect_only_their_own_paths(site: Site, monkeypatch) -> None:
    def sync(fd: int) -> None:
        if os.fstat(fd).st_size == len("unsynced"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    monkeypatch.setattr(group_sync, "sync_file", sync)
    orders = [site.order(name.encode(), path=name) for name in ("damaged", "unsynced", "blocked", "good")]
    orders[0].source.path.write_bytes(b"DAMAGED")
    site.folder.mkdir()
    (site.folder / "blocked").write_bytes(b"mine")
    assert list(map(type, site.files.deliver_all(orders))) == [SourceChanged, OSError, Blocked, bool]
    assert site.tree() == {"blocked": b"mine", "good": b"good"}
    assert list(site.files.ledger.entries) == ["good"] and site.files._staging.used() == []


def test_nothing_of_a_batch_is_placed_if_its_commit_fails(site: Site) -> None:
    orders = [site.order(b"1", path=name) for name in "ab"]
    site.files.ledger._database.execute("PRAGMA query_only=ON")
    assert list(map(type, site.files.deliver_all(orders))) == [StoreError] * 2
    assert site.tree() == site.files.ledger.entries == {}
    site.files.ledger._database.execute("PRAGMA query_only=OFF")
    assert site.files.deliver_all(orders) == [True, True]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.usefixtures("staging")
def test_batch_that_is_killed_at_any_step_reaches_an_inbox_exactly_once(tmp_path: Path) -> None:
    for step in count():
        site = Site(tmp_path / str(step))
        orders = [site.order(name.encode(), path=name, once=True) for name in "ab"]
        site.files.ledger.close()
        died = killed_at(step, lambda site=site, batch=orders: (site.start(), site.files.deliver_all(batch)))
        taken = [name for name in "ab" if (site.folder / name).exists()]
        for name in taken:
            assert (site.folder / name).read_text() == name
            (site.folder / name).unlink()
        site.start()
        assert [name for name in "ab" if site.files.note_taken(name)] == taken
        assert all(site.files.deliver_all([one for one in orders if one.path not in taken]))
        assert site.tree() == {name: name.encode() for name in "ab" if name not in taken}
        site.files.ledger.close()
        if not died:
            break


@pytest.mark.parametrize("other", ["run", "run/m.pth", "run/m.pth.sha", "run/m.pth/inner"])
def test_paths_that_may_collide_share_no_batch(other: str) -> None:
    assert not is_independent("run/m.pth", ["x", other]) and is_independent("run/m.pth", ["x", "run/n.pth"])


def test_large_file_is_read_once_and_a_flipped_bit_stops_it(site: Site, monkeypatch) -> None:
    data, read, real = os.urandom(9 << 20), [], contents.read_at
    monkeypatch.setattr(contents, "clone", lambda *_: False)
    monkeypatch.setattr(contents, "read_at", lambda *args: (read.append(count := real(*args)), count)[1])
    assert site.deliver(data) and sum(read) == len(data)
    order = site.order(data[::-1])
    order.source.path.write_bytes(data[:0:-1] + bytes([data[0] ^ 1]))
    with pytest.raises(SourceChanged):
        site.fulfil(order)
    assert site.tree() == {"m.pth": data}


def test_append_that_begins_inside_a_chunk_writes_the_following_chunks_whole(site: Site) -> None:
    whole = os.urandom(3 * CHUNK)
    site.fulfil(log(site, whole[:10]))
    assert site.fulfil(log(site, whole)) and site.tree() == {"log": whole}


def test_interrupted_append_is_not_resumed_after_a_program_changed_earlier_bytes(site: Site) -> None:
    whole = b"a" * 3 * CHUNK
    site.fulfil(log(site, whole[:10]))
    damaged = log(site, whole)
    damaged.source.path.write_bytes(whole[:CHUNK] + bytes(2 * CHUNK))
    with pytest.raises(StoreError):
        site.fulfil(damaged)
    with (site.folder / "log").open("r+b") as file:
        file.write(b"mine")
    with pytest.raises(Blocked, match="modified"):
        site.fulfil(log(site, whole))
    assert site.tree() == {"log": b"mine" + whole[4:CHUNK]}


def test_hard_link_of_the_user_is_not_appended_to(site: Site) -> None:
    site.fulfil(log(site, b"a"))
    os.link(site.folder / "log", site.folder / "backup")
    assert site.fulfil(log(site, b"ab")) and site.tree() == {"log": b"ab", "backup": b"a"}


def test_log_in_an_inbox_is_not_appended_to(site: Site) -> None:
    site.fulfil(replace(log(site, b"a"), once=True))
    with (site.folder / "log").open("rb") as reader:
        assert site.fulfil(replace(log(site, b"ab"), once=True)) and reader.read() == b"a"


def test_inbox_remembers_every_content_that_was_taken(site: Site) -> None:
    orders = [site.order(data, once=True) for data in (b"1", b"2")]
    for order in orders:
        site.fulfil(order)
        (site.folder / "m.pth").unlink()
        assert site.files.note_taken("m.pth")
    assert site.files.ledger.entries["m.pth"].taken == tuple(one.source.record.root.hex() for one in orders)


def test_staging_moves_inside_when_a_remade_folder_is_on_another_mount(tmp_path: Path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    staging = Staging(tmp_path / "out", tmp_path / "ledger.db", "node")
    staging.prepare()
    assert staging.lane(0).new.parent == tmp_path
    (tmp_path / "out").rename(tmp_path / "moved")
    monkeypatch.setattr(Path, "rename", refuse)
    staging.prepare()
    assert staging.lane(0).new.parent == tmp_path / "out"


def test_rule_keeps_its_start_across_restarts_until_it_is_removed(tmp_path: Path) -> None:
    def start(now: float, *rules: str) -> dict[str, float]:
        with closing(Ledger(tmp_path / "ledger.db")) as ledger:
            return ledger.apply_rules(rules, now)

    assert start(1.0, "a") == {"a": 1.0}
    assert start(2.0, "a", "b") == {"a": 1.0, "b": 2.0}
    assert start(3.0, "b") == {"b": 2.0}
    assert start(4.0, "a", "b") == {"a": 4.0, "b": 2.0}


@pytest.mark.linux
def test_empty_file_that_a_reader_created_blocks_a_database_only_while_it_is_open(site: Site) -> None:
    site.folder.mkdir()
    order = site.order(b"one", kind="games", link=True)
    with closing(sqlite3.connect(site.folder / "m.pth")), pytest.raises(Blocked):
        site.fulfil(order)
    with pytest.raises(Blocked):  # Without a header it is no database.
        site.fulfil(replace(order, source=replace(order.source, header=b"")))
    assert site.fulfil(order) and site.tree() == {"m.pth": b"one"}


# --- other programs, in the middle of a step ------------------------------------------------------


def after(monkeypatch, owner: object, name: str, act: Callable[[], object]) -> None:
    """Let another program act right after each call of a function."""
    real = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args, **keys: (real(*args, **keys), act())[0])


@pytest.mark.linux
def test_writes_on_both_sides_of_an_exchange_survive(site: Site, monkeypatch) -> None:
    site.deliver({"a": b"one"})
    writes = iter([b"first", b"second"])
    real = swapping.exchange

    def write_then_exchange(target: Path, staged: Path) -> bool:
        (target / "a").write_bytes(next(writes))
        return real(target, staged)

    monkeypatch.setattr(swapping, "exchange", write_then_exchange)
    monkeypatch.setattr(swapping, "displace", lambda *_: pytest.fail("the user's folder left its path again"))
    with pytest.raises(Unsettled):
        site.deliver({"a": b"two"})
    assert site.tree()["m.pth/a"] == b"first" and b"second" in site.tree().values()


def test_sidecar_stays_with_a_file_that_is_written_during_the_copy(site: Site, monkeypatch) -> None:
    site.deliver(b"one", {".sha": b"1"})
    after(monkeypatch, delivery, "copy_file", lambda: (site.folder / "m.pth").write_bytes(b"mine"))
    with pytest.raises(Unsettled):
        site.deliver(b"two", {".sha": b"2"})
    assert site.tree() == {"m.pth": b"mine", "m.pth.sha": b"1"}


def test_commit_to_a_database_during_its_removal_survives(site: Site, monkeypatch) -> None:
    site.deliver(b"one", kind="games")
    after(monkeypatch, Staging, "choose", lambda: (site.folder / "m.pth-wal").write_bytes(b"commit"))
    assert not site.files.remove("m.pth") and site.tree() == {"m.pth": b"one", "m.pth-wal": b"commit"}


def test_log_that_is_rewritten_just_before_an_append_is_left_alone(site: Site, monkeypatch) -> None:
    site.fulfil(log(site, b"a"))
    after(monkeypatch, site.files.ledger, "put", lambda: (site.folder / "log").write_bytes(b"mine"))
    with pytest.raises(Unsettled):
        site.fulfil(log(site, b"ab"))
    assert site.tree() == {"log": b"mine"}


# --- whose path it is -----------------------------------------------------------------------------


def test_removal_follows_no_symlink_out_of_the_folder(site: Site) -> None:
    site.deliver(b"one", path="run/m.pth")
    (site.folder / "run").symlink_to((site.folder / "run").rename(site.top / "archive"))
    assert not site.files.remove("run/m.pth") and (site.top / "archive/m.pth").exists()


def test_path_below_what_has_become_a_file_is_forgotten(site: Site) -> None:
    site.deliver(b"one", path="run/m.pth")
    shutil.rmtree(site.folder / "run")
    (site.folder / "run").write_bytes(b"mine")
    assert not site.files.remove("run/m.pth") and not site.files.ledger.entries


def test_users_file_that_stands_in_for_a_version_is_whole(site: Site) -> None:
    site.folder.mkdir()
    (site.folder / "m.pth").write_bytes(b"one")
    assert not site.deliver(b"one") and site.files.is_whole("m.pth")


def test_another_name_gets_neither_the_path_nor_its_entry(site: Site) -> None:
    site.deliver(b"one")
    other = site.source("other", b"two")
    with pytest.raises(Blocked, match="is delivered under that name"):
        site.fulfil(Order("m.pth", other))
    site.files.leave("m.pth", other.record, once=False)
    assert site.files.owns("m.pth") and site.tree() == {"m.pth": b"one"}


def test_model_takes_the_path_of_a_subfolder_with_sidecars(site: Site) -> None:
    site.deliver(b"one", {".sha": b"1"}, path="run/m", kind="npz")
    assert site.deliver(b"model", path="run") and site.tree() == {"run": b"model"}


def test_superseded_file_of_the_user_gives_way_with_its_sidecar(site: Site) -> None:
    site.folder.mkdir()
    (site.folder / "m.pth").write_bytes(b"mine")
    (site.folder / "m.pth.sha").write_bytes(b"my sum")
    site.deliver(b"two", {".sha": b"2"}, published=site.source("m", b"mine").record, supersedes=True)
    assert sorted(site.tree().values()) == [b"2", b"mine", b"my sum", b"two"]


def test_log_is_not_replaced_by_its_beginning_from_another_author(site: Site) -> None:
    site.fulfil(log(site, b"ab"))
    entry = site.files.ledger.entries["log"]
    site.files.ledger.put("log", entry._replace(key=entry.key._replace(origin="another")))
    with pytest.raises(Unsettled, match="already has these lines"):
        site.fulfil(log(site, b"a"))
    assert site.tree() == {"log": b"ab"}


def test_log_that_may_not_be_written_is_replaced(site: Site, monkeypatch) -> None:
    def refuse_appends(path: Path, flags: int, *more: int, real: Callable[..., int] = os.open) -> int:
        if flags & os.O_APPEND:
            raise PermissionError
        return real(path, flags, *more)

    site.fulfil(log(site, b"a"))
    with monkeypatch.context() as patch:
        patch.setattr(os, "open", refuse_appends)
        assert site.fulfil(log(site, b"ab")) and site.tree() == {"log": b"ab"}


# --- inboxes and mirrors --------------------------------------------------------------------------


def test_file_that_is_still_in_the_inbox_is_not_taken(site: Site) -> None:
    site.deliver(b"one", once=True)
    assert not site.files.note_taken("m.pth") and site.files.owns("m.pth")


def test_file_that_is_taken_after_the_decision_is_neither_delivered_nor_swept(site: Site) -> None:
    site.fulfil(order := site.order(b"one", once=True))
    (site.folder / "m.pth").unlink()
    with pytest.raises(Unsettled):
        site.fulfil(order)
    assert site.tree() == {} and site.files.changed(["m.pth"]) == []


def test_sidecar_that_was_taken_from_the_inbox_is_not_delivered_again(site: Site) -> None:
    site.fulfil(order := site.order(b"one", {".sha": b"1"}, once=True))
    (site.folder / "m.pth.sha").unlink()
    assert not site.fulfil(order) and site.tree() == {"m.pth": b"one"}


def test_replaced_folder_is_no_deletion_from_a_mirror(site: Site) -> None:
    site.deliver(b"one", mirrored=True)
    site.folder.rename(site.top / "unmounted")
    site.folder.mkdir()
    assert not site.files.note_deleted("m.pth", mirrored=True)


def test_file_that_returns_to_a_mirror_is_updated_at_once(site: Site) -> None:
    site.deliver(b"one", mirrored=True)
    away = (site.folder / "m.pth").rename(site.top / "away")
    assert site.files.note_deleted("m.pth", mirrored=True)
    away.rename(site.folder / "m.pth")
    assert site.deliver(b"two", mirrored=True)


# --- sources and sidecars -------------------------------------------------------------------------


@pytest.mark.parametrize(("data", "link"), [(b"two", True), ({"a": b"two"}, False)])
def test_source_that_is_gone_leaves_the_old_version(site: Site, data: Files, link: bool) -> None:
    site.deliver(b"one")
    order = site.order(data, link=link)
    order.source.path.rename(site.top / "gone")
    with pytest.raises(SourceChanged):
        site.fulfil(order)
    assert site.tree() == {"m.pth": b"one"}


def test_log_without_a_file_of_its_own_is_delivered_from_its_chunks(site: Site) -> None:
    order = log(site, b"ab")
    assert site.fulfil(replace(order, source=replace(order.source, path=site.top)))
    assert site.tree() == {"log": b"ab"}


def test_modified_bundle_is_not_delivered(site: Site) -> None:
    order = site.order(b"one", {".sha": b"1"})
    order.bundle.path.write_bytes(pack({".sha": b"2"}))
    with pytest.raises(SourceChanged):
        site.fulfil(order)


def test_oversized_bundle_is_refused(site: Site, monkeypatch) -> None:
    monkeypatch.setattr("ringgossip.folders.writing.sidecars.MAX_BUNDLE_BYTES", 10)
    with pytest.raises(ArtifactRefused, match="too large"):
        site.deliver(b"one", {".sha": b"1"})


def test_sidecars_outlive_the_replica_of_their_bundle(site: Site) -> None:
    site.deliver(b"one", {".sha": b"1"})
    assert not site.deliver(b"one") and site.tree() == {"m.pth": b"one", "m.pth.sha": b"1"}


def test_sidecar_does_not_replace_an_artifact(site: Site) -> None:
    site.deliver(b"artifact", path="m.pth.json")
    assert site.deliver(b"one", {".json": b"1"}) and site.tree()["m.pth.json"] == b"artifact"


def test_identical_sidecar_of_the_user_stays_theirs(site: Site) -> None:
    site.deliver(b"one")
    (site.folder / "m.pth.sha").write_bytes(b"1")
    assert not site.deliver(b"one", {".sha": b"1"}) and not site.files.owns("m.pth.sha")


# --- folders of a container's image ---------------------------------------------------------------


def bake_into_image(top: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Refuse to rename the folders that are at and below `top` now, as overlayfs does."""
    baked = {folder for folder in (top, *top.rglob("*")) if folder.is_dir()}
    rename, rmdir, exchange = Path.rename, Path.rmdir, swapping.exchange

    def refusing_rename(path: Path, target: Path) -> Path:
        if path in baked:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        return rename(path, target)

    monkeypatch.setattr(Path, "rename", refusing_rename)
    monkeypatch.setattr(Path, "rmdir", lambda path: (rmdir(path), baked.discard(path)))
    monkeypatch.setattr(swapping, "exchange", lambda one, other: one not in baked and exchange(one, other))


def test_users_folder_from_an_image_moves_to_a_backup(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    (site.folder / "step/deep").mkdir(parents=True)
    (site.folder / "step/deep/w").write_bytes(b"old")
    bake_into_image(site.folder / "step", monkeypatch)
    assert site.deliver({"w": b"new"}, path="step", replace=True)
    [backup] = site.folder.glob(f"{swapping.BACKUP}*")
    assert site.tree() == {"step/w": b"new", f"{backup.name}/deep/w": b"old"}


def test_delivered_folder_from_an_image_is_replaced_at_the_retry(site: Site, monkeypatch) -> None:
    site.deliver({"deep/w": b"old"}, path="step")
    (site.folder / "step/eval.json").write_bytes(b"mine")
    bake_into_image(site.folder / "step", monkeypatch)
    order = site.order({"w": b"new"}, path="step")
    with pytest.raises((Blocked, Unsettled, StoreError, OSError)):
        site.fulfil(order)
    assert site.tree() == {"step/deep/w": b"old", "step/eval.json": b"mine"}
    assert site.fulfil(order)
    assert site.tree() == {"step/w": b"new", "step/eval.json": b"mine"}
