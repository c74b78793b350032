"""Readers of a delivered database share no journals across versions, and make no version dearer."""

import errno
import os
import shutil
import sqlite3
import warnings
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from ringgossip.live.updates import in_place
from ringgossip.runtime.store import Store
from ringgossip.storage.files.folders import copy_with_times
from ringgossip.storage.holdings import links
from ringgossip.storage.incoming import receiving, spares
from tests.helpers.four_versions import DATA, download, follow, replica, version
from tests.helpers.stores import MIB, read_all

pytestmark = [pytest.mark.linux, pytest.mark.slow]
COUNT = "SELECT count(*) - 1099 FROM games"  # equals the sequence
WRITE = "UPDATE games SET moves = zeroblob(3000) WHERE rowid = 900"


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    monkeypatch.setattr(spares, "clone", lambda *_: False)
    monkeypatch.setattr(in_place, "_READER_SECONDS", 0.0)
    monkeypatch.setattr(links, "_GRACE_SECONDS", 1e9)
    with Store.open(tmp_path / "data", min_free_bytes=0) as opened:
        follow(opened, sequences=[1])
        yield opened


@pytest.fixture
def link(store: Store) -> Path:
    return store.link_target(version(1))


@pytest.fixture(params=["spare", "in place"])
def method(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "in place":
        monkeypatch.setattr(receiving, "IN_PLACE_FROM", 0)
    return request.param


def ask(path: Path, *statements: str) -> object:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        return [database.execute(statement).fetchone() for statement in (*statements, COUNT)][-1][0]


def arrive(store: Store, sequence: int) -> None:
    store.finalise(download(store, sequence))
    store.drop(version(sequence - 1), superseded=True)


def test_open_reader_keeps_its_name_and_meets_no_later_journal(store: Store, link: Path, monkeypatch) -> None:
    monkeypatch.setattr(links, "_GRACE_SECONDS", 0.0)
    name = link.resolve()
    with closing(sqlite3.connect(link)) as old:
        follow(store, sequences=[2, 3, 4])
        with closing(sqlite3.connect(link, isolation_level=None)) as new:
            new.executescript("PRAGMA journal_mode=WAL; DELETE FROM games")
            assert old.execute(COUNT).fetchone() == (1,)
            assert list(name.parent.iterdir()) == [name] and name.read_bytes() == DATA[1]


def test_names_block_no_spare_and_no_update_in_place(store: Store, link: Path, method: str) -> None:
    first = os.open(link, os.O_PATH)  # It keeps the inode's number from being reused.
    follow(store, sequences=[2, 3])
    assert os.path.samestat(os.fstat(first), link.stat()) and link.samefile(replica(store.data))
    os.close(first)


def test_name_stays_a_whole_file_while_its_spare_is_overwritten(store: Store, link: Path) -> None:
    name = link.resolve()
    follow(store, sequences=[2])
    download(store, 3)
    assert not name.is_symlink() and name.read_bytes() == DATA[2]


def test_path_that_was_resolved_once_follows_and_names_are_reused(store: Store, link: Path, monkeypatch):
    monkeypatch.setattr(links, "_GRACE_SECONDS", 0.0)
    name = link.resolve()
    for sequence in 2, 3, 4:
        follow(store, sequences=[sequence])
        store.release_reserve_if_short()
        assert ask(name) == sequence
    assert len(list(link.parent.glob("*/selfplay.db"))) == 2


def test_name_whose_readers_are_unknown_is_never_reused(store: Store, link: Path, monkeypatch) -> None:
    monkeypatch.setattr(links, "_GRACE_SECONDS", 0.0)
    monkeypatch.setattr(links, "has_opener", lambda _: None)
    name = link.resolve()
    follow(store, sequences=[2, 3])
    assert not name.parent.exists() and ask(link) == 3


@pytest.mark.parametrize("grace", [0.0, 1e9])
def test_names_cause_no_hashing_after_a_restart(store: Store, link: Path, monkeypatch, grace: float) -> None:
    monkeypatch.setattr(links, "_GRACE_SECONDS", grace)
    follow(store, sequences=[2])
    assert store._spares.release_names(version(2).key, at_once=True)
    store.close()
    with Store.open(store.data) as again:
        assert again._spares.idle()[0].hashed and again._holdings.table.version(version(2)).hashed
        follow(again, sequences=[3])
    assert ask(link) == 3


def test_only_the_first_switch_to_wal_mode_changes_the_file(store: Store, link: Path, method: str) -> None:
    ask(link, "PRAGMA journal_mode=WAL")
    for sequence in 2, 3, 4:
        arrive(store, sequence)
        assert ask(link, "PRAGMA journal_mode=WAL") == sequence
        assert store.is_intact(version(sequence)) and store.unsure() == (0, 0)
        assert read_all(store, version(sequence)) == DATA[sequence]
    assert not store.scrub_next(100 * MIB).damaged and not store.written_databases()


def test_write_that_leaves_the_header_of_a_mere_switch_is_found(store: Store, link: Path, tmp_path: Path):
    switched = shutil.copy(link, tmp_path / "switched.db")
    ask(switched, "PRAGMA journal_mode=WAL")
    ask(link, "PRAGMA journal_mode=WAL", WRITE)
    assert link.read_bytes()[:MIB] == switched.read_bytes()[:MIB] and link.stat().st_size == len(DATA[1])
    assert not store.verify(version(1), 100 * MIB)


def ask_as_another_account(store: Store, path: Path) -> int:
    """Like `ask`; returns 0 if that fails."""
    if os.geteuid():
        pytest.skip("only root can become another account")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if not child:
        try:
            os.chroot(store.data)  # pytest's folders above it are private.
            os.setuid(65534)
            os._exit(ask("/" / path.relative_to(store.data)))
        finally:
            os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_another_account_reads_a_replica_in_wal_mode(store: Store, link: Path, method: str) -> None:
    ask(link, "PRAGMA journal_mode=WAL")
    arrive(store, 2)
    assert ask_as_another_account(store, link) == ask_as_another_account(store, replica(store.data)) == 2


def test_another_account_reads_after_the_last_reader_deleted_the_journals(store: Store, link: Path) -> None:
    for path in link, replica(store.data):
        ask(path, "PRAGMA journal_mode=WAL")
        store.sweep_next(10)
        assert ask_as_another_account(store, link) == ask_as_another_account(store, replica(store.data)) == 1


def test_another_account_reads_while_each_small_version_is_switched(store: Store, link: Path, monkeypatch):
    monkeypatch.setattr(links, "WAL_FROM", 2**40)
    ask(link, "PRAGMA journal_mode=WAL")
    store.sweep_next(10)
    for sequence in 2, 3:
        arrive(store, sequence)
        assert ask_as_another_account(store, replica(store.data)) == sequence
        ask(link, "PRAGMA journal_mode=WAL")
        assert ask_as_another_account(store, replica(store.data)) == sequence


def test_write_in_wal_mode_reaches_no_later_version(store: Store, link: Path) -> None:
    for sequence in 2, 3, 4:
        ask(link, "PRAGMA journal_mode=WAL", WRITE)
        arrive(store, sequence)
        assert link.read_bytes()[20:] == DATA[sequence][20:]


def test_write_of_a_reader_is_no_disk_error(store: Store, link: Path, monkeypatch) -> None:
    errors: list[str] = []
    monkeypatch.setattr(store._holdings.copies, "on_problem", errors.append)
    ask(link, WRITE)
    assert not store.verify(version(1), 100 * MIB)
    assert store.written_databases() and not errors


def test_copies_of_a_writing_reader_do_not_pile_up(store: Store, link: Path) -> None:
    ask(link, WRITE)
    for sequence in 2, 3, 4:
        store.finalise(download(store, sequence))
        ask(link, WRITE)
        assert not store.verify(version(sequence), 100 * MIB) and ask(link) == sequence
        assert not store.verify(version(sequence - 1), 100 * MIB)
    assert len(list(store.data.glob("damaged/*"))) == 1 and store.written_databases() == [version(1).key]


def test_earlier_damaged_copy_makes_room_for_the_next_repair(store: Store, link: Path, monkeypatch) -> None:
    def free(data: Path) -> int:
        return (1 if any(data.glob("damaged/*")) else 6) * MIB

    monkeypatch.setattr("ringgossip.storage.layout.free_bytes", free)
    for sequence in 2, 3:
        ask(link, WRITE)
        assert not store.verify(version(sequence - 1), 100 * MIB)
        follow(store, sequences=[sequence])


def test_names_go_with_the_replica(store: Store, link: Path) -> None:
    store.drop(version(1), evicted=True)
    assert not list(store.data.glob("linked/*"))
    with pytest.raises(sqlite3.OperationalError, match="unable to open"):
        ask(link)


def test_copy_of_the_data_folder_gets_its_hard_links_back(store: Store, link: Path, tmp_path: Path) -> None:
    store.close()
    copy = shutil.copytree(store.data, tmp_path / "copy", symlinks=True)
    Store.open(copy).close()
    assert (copy / link.relative_to(store.data)).samefile(replica(copy))


def test_without_hard_links_the_link_leads_to_the_replica(store: Store, monkeypatch, caplog) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    monkeypatch.setattr(os, "link", refuse)
    link = store.link_target(version(1))
    follow(store, sequences=[2])
    assert link.resolve() == replica(store.data) and caplog.text.count("no link can be made") == 1


def test_setgid_bit_is_inherited_and_never_passed(store: Store, tmp_path: Path, monkeypatch) -> None:
    """systemd's `RestrictSUIDSGID` refuses every call whose mode has that bit."""

    def restricted(call):
        def checked(path, mode=0o777, **more):
            if mode & 0o6000:
                raise PermissionError(errno.EPERM, "Operation not permitted")
            return call(path, mode, **more)

        return checked

    (store.data / "replicas").chmod(0o2775)
    for name in ("mkdir", "chmod"):
        monkeypatch.setattr(os, name, restricted(getattr(os, name)))
    assert store.link_target(version(1)).is_relative_to(store.data / "linked")
    copy_with_times(store.data / "replicas", tmp_path / "copy")
    copied = tmp_path / "copy" / replica(store.data).relative_to(store.data / "replicas")
    assert copied.stat().st_mtime_ns == replica(store.data).stat().st_mtime_ns
