"""How a joining machine combines its token, the environment and node.yaml."""

import json
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from ringgossip.cli.app import app
from ringgossip.cli.peer_options import folder_flags
from ringgossip.config import ShareFolder, environment, load_config
from ringgossip.config.environment import token_in_environment
from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity.authority import create_cluster, extend_token, retire
from ringgossip.identity.certificate import Grant
from ringgossip.identity.credentials import Credentials
from ringgossip.identity.tokens import Token, make_token
from ringgossip.node.joining import Joining
from ringgossip.node.shares import flush_all
from ringgossip.service.host import open_peer
from tests.helpers.waiting import TIMEOUT, until_async


@pytest.fixture(scope="module")
def token(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("cluster") / "authority"
    create_cluster(folder, "ringrift")
    return make_token(folder, "spot-*", seeds=("127.0.0.1:7999",), ephemeral=True).text()


@pytest.fixture(autouse=True)
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RINGGOSSIP_LISTEN", "127.0.0.1:0")


def test_a_token_alone_is_enough(token: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RINGGOSSIP_DATA", "here")
    config = Joining(token, None, None).load(load_config)
    assert config.node.startswith("spot-")
    assert (config.cluster, config.ephemeral, list(map(str, config.seeds))) == (
        "ringrift",
        True,
        ["127.0.0.1:7999"],
    )
    assert (config.data, config.credentials) == (tmp_path / "here", tmp_path / "here" / "credentials")
    assert Joining(token, None, str(tmp_path / "here")).load(load_config).node == config.node


def test_file_and_environment_win_over_the_token(
    token: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RINGGOSSIP_SEEDS", "127.0.0.1:7001")
    monkeypatch.setenv("RINGRIFT_NODE_ID", "a-name-for-other-programs")
    (tmp_path / "node.yaml").write_text("data: there\nephemeral: false\nrole: training\n")
    (tmp_path / "token").write_text(token)
    config = Joining("@token", None, None).load(load_config)
    assert config.node.startswith("spot-")
    assert (config.data, config.role, config.ephemeral) == (tmp_path / "there", "training", False)
    assert list(map(str, config.seeds)) == ["127.0.0.1:7001"]


def test_the_configuration_of_an_enrolled_node_is_not_overruled(token: str, tmp_path: Path) -> None:
    (tmp_path / "node.yaml").write_text("cluster: ringrift\nnode: gpu-1\ndata: there\n")
    with pytest.raises(UsageError, match=r"configuration of gpu-1.*token"):
        Joining(token, None, None).load(load_config)
    assert not (tmp_path / "there").exists()


def test_joined_node_restarts_without_the_token(
    token: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match="there is no file node"):
        Joining("", None, "here").load(load_config)
    first = Joining(token, None, "here").load(load_config)
    again = Joining("", None, "here").load(load_config)
    assert (again.node, again.seeds, again.ephemeral) == (first.node, first.seeds, True)
    assert (again.cluster, again.credentials) == ("ringrift", tmp_path / "here" / "credentials")
    # This also works with a node.yaml that names no node, and errors in that file are still reported.
    (tmp_path / "node.yaml").write_text("data: here\nrole: training\n")
    assert Joining("").load(load_config).node == first.node
    (tmp_path / "node.yaml").write_text("data: here\nrole: trainer\n")
    with pytest.raises(ConfigError, match="role"):
        Joining("").load(load_config)
    assert token not in "".join(path.read_text() for path in (tmp_path / "here/credentials").iterdir())


def test_showing_the_config_binds_no_port(
    token: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RINGGOSSIP_LISTEN")
    monkeypatch.setattr("ringgossip.node.joining.open_ports", None)
    config = Joining(token, None, "here", starts=False).load(load_config)
    assert str(config.listen) == "[::]:7946"
    said = CliRunner().invoke(app, ["config", "--data", "here", "--json"])
    assert json.loads(said.stdout)["config"]["node"] == config.node
    assert token[20:40] not in said.stdout


def test_children_do_not_inherit_the_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "_taken", "")
    monkeypatch.setenv("RINGGOSSIP_JOIN", " a token\n")
    assert token_in_environment() == "a token"
    assert "RINGGOSSIP_JOIN" not in os.environ
    assert token_in_environment() == "a token", "for the next peer of this process"


def test_flags_add_folders_and_override_addresses(token: str, tmp_path: Path) -> None:
    (tmp_path / "node.yaml").write_text("{data: d, listen: 127.0.0.1:1, share: {kind: npz, folder: n}}")
    flags = folder_flags(["model=m", "npz=n"], ["games=./g"]) | {"listen": "127.0.0.1:2"}
    config = Joining(token).load(partial(load_config, flags=flags))
    assert [(one.kind, one.folder) for one in (*config.share, *config.deliver)] == [
        ("npz", tmp_path / "n"),
        ("models", tmp_path / "m"),
        ("games", tmp_path / "g"),
    ]
    assert config.listen.port == 2


# --- the token file ---------------------------------------------------------------------------


@pytest.fixture
def tokens(set_date_ahead: Callable[[float], None]) -> dict[str, Token]:
    """Tokens by name, each newer than the one before. A node has joined with `first`."""
    create_cluster(Path("ours"), "ringrift")
    create_cluster(Path("theirs"), "ringrift")
    made = {}
    for name, validity in (("first", 1000), ("ended", 1), ("newer", 1000), ("foreign", 1000)):
        authority = Path("theirs" if name == "foreign" else "ours")
        made[name] = make_token(authority, validity=validity, seeds=("127.0.0.1:1",))
        set_date_ahead(5)
    assert restart(made["first"].text()) == made["first"].grant
    return made


def restart(content: str | None) -> Grant | None:
    """Load the configuration with this in the token file, and return the token that the node then has."""
    Path("token").unlink() if content is None else Path("token").write_text(content)
    config = Joining("@token", None, "here").load(load_config)
    return Credentials.load(config.credentials).certificate.grant


def test_joined_node_restarts_whatever_is_in_its_token_file(tokens: dict[str, Token]) -> None:
    first = tokens["first"]
    for content in (None, "", first.text()[:100], tokens["ended"].text(), tokens["foreign"].text()):
        assert restart(content) == first.grant
    assert restart(tokens["newer"].text()) == tokens["newer"].grant
    with pytest.raises(UsageError, match="cannot be read"):
        Joining("@absent", None, "new").load(load_config)


@pytest.mark.trio
async def test_orders_decide_which_token_is_taken(
    tokens: dict[str, Token], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("ringgossip.node.joining.TOKEN_FILE_INTERVAL", 0.001)
    first, ended, newer = (tokens[name] for name in ("first", "ended", "newer"))
    joining = Joining("@token", None, "here")
    async with open_peer(joining.load(load_config)) as peer:
        peer.retire(retire(Path("ours"), newer.grant.token)[0])
        assert restart(newer.text()) == first.grant, "another program leaves the choice to the running peer"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(joining.new_token, peer.orders)
            await until_async(lambda: f"{newer.grant.token} was revoked" in caplog.text)
            nursery.cancel_scope.cancel()
    assert restart(newer.text()) == first.grant, "the order is known after a restart"
    async with open_peer(joining.load(load_config)) as peer:
        peer.extend(extend_token(Path("ours"), ended.grant.token, 1000).packed)
        Path("token").write_text(ended.text())
        assert await joining.new_token(peer.orders) == ended.grant.token
        # An older token replaces one that turns out to be revoked.
        peer.retire(retire(Path("ours"), ended.grant.token)[0])
        Path("token").write_text(first.text())
        assert await joining.new_token(peer.orders) == first.grant.token


@pytest.mark.trio
async def test_shared_files_are_published_again_when_the_previous_token_is_revoked(
    set_date_ahead: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    create_cluster(Path("ours"), "ringrift")
    monkeypatch.setattr("ringgossip.folders.sharing.watcher.POLL_INTERVAL", 0.02)
    monkeypatch.setattr("ringgossip.protocol.catalog.authorship.ALONE", 0.1)
    Path("g").mkdir()
    Path("g/a.jsonl").write_text('{"game_id": "1"}\n')
    Path("g/a.txt").write_text("notes")
    shares = [ShareFolder(kind="games", folder=Path("g").absolute(), match="*.jsonl", settle_seconds=0)]
    shares.append(replace(shares[0], kind="files", match="*.txt"))
    old = make_token(Path("ours"), seeds=("127.0.0.1:1",), may=None)
    set_date_ahead(30)
    new = make_token(Path("ours"), seeds=("127.0.0.1:1",), may=None)
    for token in (old, new):
        Path("token").write_text(token.text())
        config = Joining("@token", None, "other").load(load_config)
        async with open_peer(replace(config, share=tuple(shares), min_interval_seconds=0)) as peer:
            folders = await until_async(peer.monitor._shares.folders)
            assert await flush_all(folders, trio.current_time() + TIMEOUT) == []
            await until_async(lambda: len(peer.artifacts()) == 2)
            if token is new:
                peer.retire(retire(Path("ours"), old.grant.token)[0])
                assert peer.artifacts() == []
                await until_async(lambda: len(peer.artifacts()) == 2)


@pytest.mark.trio
async def test_delivery_without_the_right_to_read_is_a_problem(caplog: pytest.LogCaptureFixture) -> None:
    create_cluster(Path("ours"), "ringrift")
    token = make_token(Path("ours"), seeds=("127.0.0.1:1",), reads=("npz",))
    flags = folder_flags([], ["models=m", "npz=n"])
    config = Joining(token.text(), None, "here").load(partial(load_config, flags=flags))
    async with open_peer(config) as peer:
        [found] = peer.status()["problems"]
        assert (found["code"], peer.status()["status"]) == ("deliver_not_permitted", "degraded")
        assert "--reads npz,models" in found["remedy"] and found["text"] in caplog.text
        peer.reload(replace(config, deliver=config.deliver[1:]))
        assert not peer.status()["problems"]
