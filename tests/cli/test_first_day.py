"""The first day needs no shell trick or YAML: `token`, `stop`, orders without a folder, and folder flags."""

import fcntl
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest
import trio

from ringgossip._base.locations import token_copy
from ringgossip.cli import last_start, main
from ringgossip.cli.authority import authority_and_subject
from ringgossip.cli.peer_options import folder_flags
from ringgossip.client import Client
from ringgossip.config import PeerConfig, load_config
from ringgossip.errors import OperationFailed
from ringgossip.identity.authority import DAY, create_cluster, enroll, retire
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.files import pem_of
from ringgossip.identity.tokens import Token, join, make_token, read_token
from ringgossip.node.token_keeper import TokenKeeper
from ringgossip.service.attachments import Attachments
from ringgossip.service.host import open_peer
from tests.helpers.waiting import TIMEOUT, until

Captured = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")
    monkeypatch.setenv("RINGGOSSIP_DATA", str(tmp_path / "a"))
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)


@contextmanager
def running(*words: str) -> Iterator[subprocess.Popen[bytes]]:
    said = Path(f"{words[0]}.out")
    with said.open("w") as out:
        process = subprocess.Popen([sys.executable, "-m", "ringgossip", *words], stdout=out, stderr=out)
    try:
        until(lambda: "ready: " in said.read_text() or process.poll() is not None)
        assert process.poll() is None, said.read_text()
        yield process
    finally:
        process.kill()
        process.wait()


def answer(line: str, capsys: Captured, code: int = 0) -> dict:
    capsys.readouterr()
    assert main([*line.split(), "--json"]) == code
    return json.loads(capsys.readouterr().out)


# --- the local peer's authority, and `stop` -------------------------------------------------------


@pytest.mark.slow
def test_orders_need_no_folder_and_stop_names_what_no_other_node_has(capsys: Captured) -> None:
    with running("start", "--share", "games=g", "--exclude", "scratch*") as process:
        assert main(["token"]) == 0
        assert capsys.readouterr().out == Path("a/join.token").read_text()
        made = answer("token --may all -o trainer.token", capsys)
        assert token_copy(Path("a"), made["name"]).read_text() == Path("trainer.token").read_text()
        assert not token_copy(Path("a"), answer("token --expires 1d", capsys)["name"]).exists()
        assert answer("enroll --node gpu-1", capsys)["folder"] == str(
            Path("a/authority/nodes/gpu-1").absolute()
        )
        for line in ("extend @trainer.token --expires 60d", "revoke @trainer.token", "retire --node gpu-1"):
            assert answer(line, capsys)["handed"]
        assert answer("rotate-keys", capsys) == {"waits_for": []}
        for name in ("played.jsonl", "scratch.jsonl"):
            Path("g", name).write_text('{"winner": 1}\n')
        until(Client("a").artifacts)
        report = answer("stop", capsys, code=1)
        assert report["left_behind"] == [f"games/{report['node']}/played.jsonl"]
        assert process.wait(TIMEOUT) == 0
    assert main(["stop"]) == 1
    assert "no peer runs" in capsys.readouterr().err


@pytest.mark.slow
def test_second_start_advises_stop_which_frees_the_data_folder(capsys: Captured) -> None:
    with running("start"):
        listen = str(Client("a").address)
        assert main(["start", "--listen", listen]) == 1
        assert "already runs: `ringgossip stop`" in capsys.readouterr().err
        assert main(["stop"]) == 0
        with Path("a/lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    assert "Nothing stayed behind" in capsys.readouterr().out


def first_node() -> PeerConfig:
    create_cluster(Path("a/authority"), "ours")
    enroll(Path("a/authority"), "first", Path("a/credentials"))
    return load_config(None)


@pytest.mark.trio
async def test_stop_leaves_an_embedded_peer_to_its_program(capsys: Captured, monkeypatch) -> None:
    signalled = []
    monkeypatch.setattr(os, "kill", lambda *arguments: signalled.append(arguments))
    programs = Attachments()
    programs.attach("trainer")
    async with open_peer(first_node(), attachments=programs):
        assert await trio.to_thread.run_sync(main, ["stop"]) == 1
    assert "embedded" in capsys.readouterr().err
    assert not signalled and not programs.all_detached.is_set()


@pytest.mark.trio
async def test_copy_of_a_token_is_deleted_once_it_is_revoked() -> None:
    config = first_node()
    assert main(["token", "--seeds", "127.0.0.1:1", "-o", "spot.token"]) == 0
    name = read_token(Path("spot.token").read_text()).grant.token
    async with open_peer(config) as peer:
        assert token_copy(config.data, name).read_text() == Path("spot.token").read_text()
        peer.retire(retire(Path("a/authority"), name)[0])
        TokenKeeper(peer, Credentials.load(config.credentials).certificate).check()
    assert not token_copy(config.data, name).exists()


def test_default_token_from_a_machine_without_a_peer_promises_no_extension(capsys: Captured) -> None:
    create_cluster(Path("authority"), "ours")
    assert main(["token", "--data", ".", "--seeds", "127.0.0.1:1", "-o", "new.token"]) == 0
    assert read_token(Path("new.token").read_text()).grant.is_renewed
    assert "No peer has run" in capsys.readouterr().err


def first_token() -> Token:
    token = make_token(Path("a/authority"), "own-*", validity=None, seeds=("127.0.0.1:1",), reads=("models",))
    Path("a/join.token").write_text(token.text())
    return token


@pytest.mark.trio
@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("words", [["token"], ["token", "-o", "next.token"]])
async def test_revoked_token_is_replaced_once(words: list[str], is_running: bool, capsys: Captured) -> None:
    config, old = first_node(), first_token()

    async def hand_out() -> Token:
        assert await trio.to_thread.run_sync(main, words) == 0
        return read_token(capsys.readouterr().out or Path("next.token").read_text())

    async with AsyncExitStack() as stack:
        peer = await stack.enter_async_context(open_peer(config))
        assert (await hand_out()).grant == old.grant
        peer.retire(retire(Path("a/authority"), old.grant.token)[0])
        if not is_running:
            await stack.aclose()
        new = await hand_out()
        assert (await hand_out()).grant == new.grant != old.grant
    assert (new.names, new.grant.may, new.grant.reads) == (old.names, old.grant.may, old.grant.reads)
    assert new.grant.is_renewed and read_token(Path("a/join.token").read_text()).grant == new.grant


@pytest.mark.trio
async def test_revoked_token_is_withheld_if_the_authority_is_elsewhere(capsys: Captured) -> None:
    config, old = first_node(), first_token()
    async with open_peer(config) as peer:
        peer.retire(retire(Path("a/authority"), old.grant.token)[0])
    Path("a/authority").rename("laptop")
    assert main(["token", "-o", "next.token"]) == 1
    assert "revoked" in capsys.readouterr().err and not Path("next.token").exists()


def restore_keys() -> PeerConfig:
    """Replace the data folder by what the guide's backup has of it."""
    Path("a").rename("lost")
    for folder in ("authority", "credentials"):
        shutil.copytree(Path("lost", folder), Path("a", folder))
    shutil.copy("lost/join.token", "a")
    return load_config(None)


@pytest.mark.trio
@pytest.mark.parametrize("is_running", [True, False])
async def test_restored_machine_replaces_a_token_that_was_revoked_before_the_backup(is_running: bool) -> None:
    config, old = first_node(), first_token()
    async with open_peer(config) as peer:
        peer.retire(retire(Path("a/authority"), old.grant.token)[0])
        shutil.copytree("a/authority", "at-once")
    shutil.rmtree("a/authority")
    Path("at-once").rename("a/authority")
    config = restore_keys()
    async with AsyncExitStack() as stack:
        peer = await stack.enter_async_context(open_peer(config)) if is_running else None
        assert await trio.to_thread.run_sync(main, ["token", "-o", "next.token"]) == 0
        new = read_token(Path("next.token").read_text())
        assert new.grant != old.grant
        assert peer is None or str(peer.address) in new.seeds


@pytest.mark.trio
async def test_revocation_that_only_the_index_has_gets_into_the_next_backup() -> None:
    config, old = first_node(), first_token()
    order = retire(Path("a/authority"), old.grant.token)[0]
    Path("a/authority").rename("laptop")
    async with open_peer(config) as peer:
        peer.retire(order)
    Path("laptop").rename("a/authority")
    async with open_peer(config):
        pass
    async with open_peer(restore_keys()) as peer:
        assert peer.orders().is_revoked(old.grant.token)


@pytest.mark.trio
async def test_damaged_and_foreign_revocations_do_not_hide_the_others() -> None:
    config, old = first_node(), first_token()
    create_cluster(Path("other"), "ours")
    enroll(Path("other"), "first")
    foreign = pem_of(retire(Path("other"), "first")[0])
    ours = pem_of(retire(Path("a/authority"), old.grant.token)[0])
    Path("a/authority/revocations.pem").write_bytes(foreign[:99] + b"\xff\n" + pem_of(b"?") + foreign + ours)
    async with open_peer(config) as peer:
        assert peer.orders().is_revoked(old.grant.token)
        assert not peer.orders().is_revoked("first")


@pytest.mark.trio
async def test_order_that_no_peer_was_given_is_not_applied() -> None:
    config, old = first_node(), first_token()
    assert main(["revoke", "@a/join.token", "-o", "-"]) == 0
    async with open_peer(config) as peer:
        assert not peer.orders().is_revoked(old.grant.token)


@pytest.mark.trio
async def test_expired_token_is_withheld_until_its_peer_extends_it(set_date_ahead, capsys: Captured) -> None:
    config, old = first_node(), first_token()
    set_date_ahead(40 * DAY)
    assert main(["token", "--data", "a"]) == 1
    assert not capsys.readouterr().out
    async with open_peer(config):
        assert await trio.to_thread.run_sync(main, ["token", "-o", "next.token"]) == 0
    assert main(["token"]) == 0
    assert read_token(capsys.readouterr().out).grant == old.grant


@pytest.mark.parametrize(
    "line", ["token", "token --may all", "enroll --node b", "revoke b", "retire --node b", "rotate-keys"]
)
def test_command_on_a_machine_without_the_authority_says_where_to_run_it(line: str, capsys: Captured) -> None:
    Path("a").mkdir()
    assert main(line.split()) != 0
    assert "run this on the machine" in capsys.readouterr().err


def test_single_argument_is_the_subject_unless_it_is_an_authority() -> None:
    first_node()
    Path("gpu-1").mkdir()
    assert authority_and_subject("gpu-1", None) == (None, "gpu-1")
    assert authority_and_subject("elsewhere", "gpu-1") == (Path("elsewhere"), "gpu-1")
    for folder in ("a", "a/authority"):
        assert authority_and_subject(folder, None) == (Path(folder), None)
        assert main(["revoke", folder]) == 2


# --- advice that the next command accepts ---------------------------------------------------------


def test_settings_of_a_machine_that_has_not_joined_are_checked_as_join_reads_them(capsys: Captured) -> None:
    Path("node.yaml").write_text("bandwidth: {send_bytes_per_second: 50 MB/s}")
    assert answer("config check", capsys)["valid"]
    shown = answer("config show", capsys)["config"]
    assert (shown["node"], shown["bandwidth.send_bytes_per_second"]) == (None, 50_000_000)
    assert "ringgossip join" in answer("doctor", capsys, code=1)["checks"][0]["do"]
    Path("node.yaml").write_text("bandwith: 1")
    assert main(["config", "check"]) == 2
    [mistake] = capsys.readouterr().err.splitlines()
    assert "bandwith" in mistake


@pytest.mark.parametrize(("text", "is_noted"), [("\n", True), ("{}", False)])
def test_config_check_notes_an_empty_file(capsys: Captured, text: str, is_noted: bool) -> None:
    Path("node.yaml").write_text(text)
    assert ("is empty" in str(answer("config check", capsys)["notices"])) == is_noted


@pytest.mark.trio
async def test_taken_status_port_fails_before_the_peer_opens() -> None:
    data = first_node().data
    with socket.create_server(("127.0.0.1", 0)) as taken:
        config = load_config(None, flags={"status": f"127.0.0.1:{taken.getsockname()[1]}"})
        with pytest.raises(OperationFailed, match="status: cannot listen"):
            async with open_peer(config):
                pass
    assert not (data / "index.db").exists()


@pytest.mark.trio
@pytest.mark.parametrize(("deliver", "is_swapped"), [("games=g", True), ("models=m", False)])
async def test_player_that_shares_models_is_asked_whether_it_meant_deliver(deliver, is_swapped) -> None:
    create_cluster(Path("authority"), "ours")
    join(make_token(Path("authority"), seeds=("127.0.0.1:1",)), Path("a/credentials"))
    Path("m").mkdir()
    async with open_peer(load_config(None, flags=folder_flags(["models=m"], [deliver]))) as peer:
        [remedy] = [each["remedy"] for each in peer.status()["problems"] if "permitted" in each["code"]]
    assert ("use --deliver" in remedy) == is_swapped
    assert "`ringgossip token --may games,npz,models`" in remedy


# --- --exclude, --skip, --replace and --by-node ---------------------------------------------------

KEYS = {"exclude": ["wandb"], "skip": ["optimizer.pt"], "replace": True, "by_node": True}


def test_flags_set_their_keys_for_each_folder_of_the_command() -> None:
    first_node()
    config = load_config(None, flags=folder_flags(["npz=n"], ["models=d", "npz=e"], ["models=m"], **KEYS))
    assert [share.exclude for share in config.share] == [("wandb",)] * 2
    assert [(rule.replace, rule.is_by_node) for rule in config.deliver] == [(True, True)] * 2
    assert [rule.exclude for rule in config.deliver] == [("optimizer.pt",)] * 2


def test_flags_add_to_the_entry_for_their_folder_and_to_no_other() -> None:
    first_node()
    Path("node.yaml").write_text(
        "share: [{kind: npz, folder: n, exclude: [old]}, {kind: npz, folder: other}]\n"
        "deliver: [{kind: models, folder: d, once: true}, {kind: models, folder: e}]"
    )
    config = load_config("node.yaml", flags=folder_flags(["npz=n"], ["models=d"], **KEYS))
    assert [share.exclude for share in config.share] == [("old", "wandb"), ()]
    rules = [(rule.once, rule.replace, rule.is_by_node) for rule in config.deliver]
    assert rules == [(True, True, True), (False, False, False)]
    assert [rule.exclude for rule in config.deliver] == [("optimizer.pt",), ()]


@pytest.mark.parametrize(
    "line",
    [
        "--deliver games=g --exclude x",
        "--share games=g --replace",
        "--by-node",
        "--share games=g --exclude=",
        "--share games=g --skip x",
        "--deliver games=g --skip=",
    ],
)
def test_flag_without_a_folder_that_it_applies_to_is_refused(line: str, capsys: Captured) -> None:
    assert main(["start", *line.split()]) == 2
    assert capsys.readouterr().err.startswith("error: --") and not Path("a").exists()


def test_flags_of_a_queue_set_its_keys_and_are_recorded() -> None:
    data = first_node().data
    flags = folder_flags([], [], outbox=["rollouts=out"], inbox=["scores=in"])
    config = load_config(None, flags=flags)
    assert [share.outbox for share in config.share] == [True]
    assert [(rule.once, rule.is_by_node) for rule in config.deliver] == [(True, True)]
    last_start.record(data, last_start.command_of("start", {"config_path": None}, flags, data))
    recalled = last_start.with_last_flags(load_config(None), None)
    assert (recalled.share, recalled.deliver) == (config.share, config.deliver)


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("--outbox games=g", "a name of your own"),
        ("--outbox r=a --outbox r=b", "two outboxes"),
        ("--outbox r=a --share files=a/logs", "overlaps"),
        ("--outbox r=a --inbox r=a", "overlaps"),
    ],
)
def test_outbox_that_would_delete_other_files_is_refused(line: str, cause: str, capsys: Captured) -> None:
    assert main(["start", *line.split()]) == 2
    assert cause in capsys.readouterr().err


def test_recorded_command_has_the_flags_and_a_run_without_them_is_warned() -> None:
    data = first_node().data
    flags = folder_flags(["npz=n"], ["models=d"], **KEYS)
    last_start.record(data, last_start.command_of("start", {"config_path": None}, flags, data))
    config = load_config(None, flags=flags)
    recalled = last_start.with_last_flags(load_config(None), None)
    assert (recalled.share, recalled.deliver) == (config.share, config.deliver)
    assert last_start.dropped_flags(config) == []
    plain = load_config(None, flags=folder_flags(["npz=n"], ["models=d"]))
    assert last_start.dropped_flags(plain) == [
        "--exclude",
        "wandb",
        "--skip",
        "optimizer.pt",
        "--replace",
        "--by-node",
    ]
