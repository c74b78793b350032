"""A machine is restarted without its flags, or with another data folder."""

import os
import pwd
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from ringgossip.cli import data_disk, doctor, earlier_cluster, last_start, main, other_user, start
from ringgossip.config import ShareFolder, load_config
from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import join, make_token
from ringgossip.service.host import open_peer
from tests.helpers.peer_configs import config as config
from tests.helpers.waiting import until_async

pytestmark = pytest.mark.usefixtures("publishes_at_once")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    monkeypatch.setattr(start, "run", lambda *_: 0)
    monkeypatch.setattr(start, "load_config_apart", load_config)
    (tmp_path / "shared").mkdir()
    return tmp_path / "shared"


# --- a run without folders ------------------------------------------------------------------------


async def unpublished(peer) -> list[str]:
    return [Path(path).name for path in (await peer.drain(0.01)).unpublished]


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("a.jsonl", {"kind": "games"}),
        ("a.onnx", {"kind": "models"}),
        ("a.onnx", {"kind": "models", "as_": "latest.onnx"}),
        ("step-1/a.onnx", {"kind": "models", "match": "step-?", "folders": True}),
    ],
)
@pytest.mark.trio
async def test_dropped_folder_is_reported_only_while_it_has_unsent_data(config, folder, name, keys):
    file = folder / name
    file.parent.mkdir(exist_ok=True)
    file.write_text("{}\n")
    (folder / "private").write_text("x")
    share = ShareFolder(folder=folder, settle_seconds=0, exclude=("private",), **keys)
    async with open_peer(config("alice", share=(share,))) as peer:
        await until_async(peer.artifacts)
    async with open_peer(config("alice")) as peer:
        assert await unpublished(peer) == []
    file.write_text("{}\n{}\n")
    async with open_peer(config("alice")) as peer:
        await until_async(lambda: any(name in warning for warning in peer.status()["warnings"]))
        assert await unpublished(peer) == [file.name]


@pytest.mark.slow
@pytest.mark.trio
async def test_commit_to_the_wal_of_a_dropped_folder_fails_a_drain(config, folder):
    with closing(sqlite3.connect(folder / "a.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table games(id); insert into games values(1)")
        async with open_peer(config("alice", share=(ShareFolder(kind="games", folder=folder),))) as peer:
            await until_async(peer.artifacts)
        async with open_peer(config("alice")) as peer:
            assert await unpublished(peer) == []
            database.execute("insert into games values(2)")
            assert await unpublished(peer) == ["a.db"]


@pytest.mark.trio
async def test_shared_folder_fails_a_drain_once_it_has_vanished(config, folder):
    games = folder / "games"
    async with open_peer(config("alice", share=(ShareFolder(kind="games", folder=games),))) as peer:
        assert not (await peer.drain(60)).unpublished
        games.mkdir()
        assert not (await peer.drain(60)).unpublished
        folder.rename("moved")
        assert list((await peer.drain(60)).unpublished) == [str(games)]
        assert any("new path" in warning for warning in peer.status()["warnings"])
        games.mkdir(parents=True)
        assert not (await peer.drain(60)).unpublished


@pytest.mark.slow
@pytest.mark.trio
async def test_file_among_games_fails_no_drain_if_another_entry_sends_it(config, folder):
    for name in ("a.pgn", "b.txt"):
        (folder / name).write_text("1. e4\n")
    games = ShareFolder(kind="games", folder=folder)
    files = ShareFolder(kind="files", folder=folder, match="*.pgn", settle_seconds=0)
    async with open_peer(config("alice", share=(games, files))) as peer:
        await until_async(peer.artifacts)
        assert list((await peer.drain(60)).unpublished) == [str(folder / "b.txt")]


@pytest.fixture
def joined(folder) -> list[str]:
    """The command with which the data folder `b` last ran, as 0.5.0 recorded it."""
    create_cluster(Path("authority"), "ringrift")
    join(make_token(Path("authority"), seeds=("127.0.0.1:1",)), Path("b/credentials"))
    words = ["ringgossip", "peer", "--data", "b", "--share", f"games={folder}"]
    last_start.record(Path("b"), words)
    return words


@pytest.mark.parametrize(
    ("keys", "expected"),
    [("{}", ["a.jsonl"]), ("share: []", []), ("deliver: [{kind: models, folder: m}]", ["a.jsonl"])],
)
@pytest.mark.trio
async def test_only_the_key_share_forgets_the_earlier_folders(joined, folder, keys, expected):
    (folder / "a.jsonl").write_text("{}\n")
    Path("node.yaml").write_text(keys)
    for file in ("node.yaml", None):
        async with open_peer(load_config(file, data="b")) as peer:
            assert await unpublished(peer) == expected


@pytest.mark.parametrize(("keys", "expected"), [("{}", ["a.jsonl"]), ("share: []", [])])
@pytest.mark.trio
async def test_folder_of_games_is_remembered_beside_a_new_one(joined, folder, keys, expected):
    (folder / "a.jsonl").write_text("{}\n")
    Path("node.yaml").write_text(keys)
    flags = {"share": [ShareFolder(kind="games", folder=folder.with_name("elsewhere"))]}
    for _ in range(2):
        async with open_peer(load_config("node.yaml", data="b", flags=flags)) as peer:
            assert [name for name in await unpublished(peer) if name != "elsewhere"] == expected


def codes(peer) -> set[str]:
    return {found["code"] for found in peer.status()["problems"]}


@pytest.mark.trio
async def test_dropped_delivery_is_reported_once_it_misses_a_file(config, folder):
    trainer = config("alice")
    trainer.data.mkdir(parents=True, exist_ok=True)
    last_start.record(trainer.data, ["ringgossip", "start", "--deliver", "games=in"])
    (folder / "a.jsonl").write_text("{}\n")
    async with open_peer(trainer) as alice:
        assert "delivery_incomplete" not in codes(alice)
        async with open_peer(config("bob", alice.address, share=(ShareFolder(kind="games", folder=folder),))):
            await until_async(lambda: "delivery_incomplete" in codes(alice))


@pytest.mark.trio
async def test_new_cluster_is_reported_until_a_machine_joins(config):
    async with open_peer(config("alice")) as alice:
        alice.monitor.first_contact.warn_while_alone("this is a new cluster")
        assert "new_cluster" in codes(alice)
        async with open_peer(config("bob", alice.address)):
            await until_async(lambda: "new_cluster" not in codes(alice))


def test_run_without_folders_keeps_them_in_the_recorded_command(joined):
    assert last_start.with_earlier_folders(joined[:4], load_config(None, data="b")) == joined


@pytest.mark.parametrize("command", ["config show", "doctor", "status", "start"])
def test_command_names_the_folders_of_flags(joined, folder, command, capsys):
    main([*command.split(), "--data", "b"])
    assert str(folder) in "".join(capsys.readouterr())


def test_flags_that_the_running_peer_lacks_are_not_shown(joined):
    assert last_start.with_last_flags(load_config(None, data="b"), {"folders": []}).share == ()


# --- a second cluster -----------------------------------------------------------------------------

START = ["start", "--share", "models=shared"]


@pytest.fixture(params=["attribute", "last command"])
def started(request, folder, monkeypatch) -> None:
    """What a run of `start` on the data folder `small` leaves; node.yaml now names another."""
    assert main([*START, "--data", "small"]) == 0
    if request.param == "attribute":
        share = ShareFolder(kind="models", folder=folder)
        earlier_cluster.mark_folders(load_config(None, data="small", flags={"share": [share]}))
        if not hasattr(os, "listxattr") or not os.listxattr(folder):
            pytest.skip("this file system has no extended attributes")
    else:
        monkeypatch.setenv("RINGGOSSIP_DATA", "small")
        Path("small/join.token").touch()
        last_start.record(Path("small"), ["ringgossip", "start", "--share", f"models={folder}"])
    Path("node.yaml").write_text("data: large")


def test_start_refuses_a_changed_data_key_until_the_folder_is_moved(started):
    assert main(START) == 2
    assert not Path("large").exists()
    Path("small").rename("large")
    assert main(START) == 0


def test_data_flag_founds_a_second_cluster_with_a_warning(started, capsys):
    assert main([*START, "--data", "large"]) == 0
    assert "small" in capsys.readouterr().err


def test_other_folders_may_have_a_cluster_of_their_own(started, capsys):
    assert main(["start", "--share", "models=other"]) == 0
    assert not capsys.readouterr().err


@pytest.mark.parametrize("started", ["attribute"], indirect=True)
def test_start_warns_if_the_data_folder_of_its_cluster_is_lost(started, capsys):
    shutil.rmtree("small")
    assert main(START) == 0
    assert "help back-up-keys-and-recover" in capsys.readouterr().err


# --- the data folder's disk -----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data_is_on", "free", "warns"), [("overlay", 10**9, True), ("ext4", 10**9, False), ("ext4", 1000, True)]
)
def test_doctor_names_the_data_flag_for_an_unsuitable_disk(
    joined, folder, monkeypatch, data_is_on, free, warns
):
    (folder / "a.db").write_bytes(bytes(100_000))
    monkeypatch.setattr(data_disk, "mount_of", lambda path: path)
    monkeypatch.setattr(data_disk, "disk_use", lambda _: SimpleNamespace(free=free))
    for module in (data_disk, doctor):
        monkeypatch.setattr(module, "file_system_of", lambda path: "xfs" if path == folder else data_is_on)
    [found] = doctor.check_data(last_start.with_last_flags(load_config(None, data="b"), None))
    assert (f"--data {folder}/" in found.do) == warns


# --- another working folder, or another user ------------------------------------------------------


@pytest.mark.trio
async def test_dropped_folder_of_models_counts_only_with_what_is_written_later(config, folder):
    (other := folder.with_name("other")).mkdir()
    async with open_peer(config("alice", share=(ShareFolder(kind="models", folder=folder),))):
        pass
    for name, written_at in (("old.onnx", 1e9), ("new.onnx", 4e9)):
        (folder / name).write_text("x")
        os.utime(folder / name, (written_at, written_at))
    for _ in range(2):
        async with open_peer(config("alice", share=(ShareFolder(kind="models", folder=other),))) as peer:
            assert [name for name in await unpublished(peer) if name != "other"] == ["new.onnx"]


def test_node_yaml_counts_as_dropped_only_while_it_exists(joined):
    last_start.record(Path("b"), [*joined, "--config", "earlier.yaml"])
    assert not last_start.dropped_config(joined, Path("b"))
    Path("earlier.yaml").touch()
    assert last_start.dropped_config(joined, Path("b")) == "earlier.yaml"


@pytest.mark.parametrize(
    ("flags", "data", "is_user"),
    [
        ("--share games=shared", "b", True),
        ("", "b", True),
        ("--data b", "b", True),
        ("--share games=other", None, False),
        ("--share games=shared --data second", "second", False),
    ],
)
def test_sudo_continues_the_node_of_its_user_as_that_user(joined, monkeypatch, flags, data, is_user):
    uid, became, ran = os.geteuid() or 1234, [], []
    os.chown("b/last_command", uid, -1)
    monkeypatch.setenv("SUDO_USER", "you")
    monkeypatch.setenv("SUDO_UID", str(uid))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(other_user, "local_data", lambda _: None)
    monkeypatch.setattr(other_user, "user_data", lambda _: Path("b"))
    monkeypatch.setattr(other_user, "become_sudo_user", lambda: became.append("you"))
    monkeypatch.setattr("ringgossip.cli.join.run", lambda joining, *_: ran.append(joining._data))
    assert main(["join", "@token", *flags.split()]) == 0
    assert (ran, bool(became)) == ([data], is_user)


@pytest.mark.linux
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_peer_that_gave_up_root_can_still_read_its_own_process():
    nobody = pwd.getpwnam("nobody")
    code = (
        "import os; from ringgossip.cli.other_user import become_sudo_user; become_sudo_user();"
        "open('/proc/self/environ').close(); print(*os.getresuid(), os.getgid(), 0 in os.getgroups())"
    )
    around = {"SUDO_USER": "nobody", "SUDO_UID": str(nobody.pw_uid), "PYTHONPATH": os.pathsep.join(sys.path)}
    printed = subprocess.check_output([sys.executable, "-c", code], env=os.environ | around, text=True)
    assert printed.split() == [*[str(nobody.pw_uid)] * 3, str(nobody.pw_gid), "False"]


def test_user_is_refused_the_folders_of_roots_node(joined, monkeypatch, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    monkeypatch.setattr(other_user, "local_data", lambda _: None)
    monkeypatch.setattr(other_user, "ROOT_DATA", Path("b"))
    assert main(["join", "@token", "--share", "games=shared"]) == 2
    assert "as root" in capsys.readouterr().err
