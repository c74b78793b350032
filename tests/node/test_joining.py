"""How a joining machine combines its token, the environment and node.yaml."""

import json
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from ringgossip.cli.app import app
from ringgossip.config import environment, load_config
from ringgossip.config.environment import token_in_environment
from ringgossip.errors import ConfigError, UsageError
from ringgossip.identity.authority import create_cluster
from ringgossip.identity.tokens import make_token
from ringgossip.node.joining import Joining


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
    with pytest.raises(
        UsageError, match="is the configuration of gpu-1, and a token brings a name of its own"
    ):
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
    assert str(config.listen) == "0.0.0.0:7946"
    said = CliRunner().invoke(app, ["config", "--data", "here", "--json"])
    assert json.loads(said.stdout)["config"]["node"] == config.node
    assert token[20:40] not in said.stdout


def test_children_do_not_inherit_the_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "_taken", "")
    monkeypatch.setenv("RINGGOSSIP_JOIN", " a token\n")
    assert token_in_environment() == "a token"
    assert "RINGGOSSIP_JOIN" not in os.environ
    assert token_in_environment() == "a token", "for the next peer of this process"
