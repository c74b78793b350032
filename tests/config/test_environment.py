"""Configuration from environment variables alone."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from ringgossip._base.locations import default_data
from ringgossip.config import load_config
from ringgossip.errors import ConfigError
from ringgossip.identity import Address

VAST = {"PUBLIC_IPADDR": "203.0.113.7", "VAST_TCP_PORT_7946": "40123"}


def test_credentials_and_seeds_are_enough(nodes: Any) -> None:
    said = {"RINGGOSSIP_CREDENTIALS": str(nodes.alice), "RINGGOSSIP_SEEDS": "10.0.0.1:7946"}
    config = load_config(None, said)
    assert (config.cluster, config.node, config.data) == ("ringrift", "alice", default_data())
    assert (config.listen, config.seeds) == (Address("::", 7946), (Address("10.0.0.1", 7946),))
    assert [config.origin(key) for key in ("node", "cluster", "data", "seeds")] == [
        "the certificate",
        "the certificate",
        "default",
        "environment RINGGOSSIP_SEEDS",
    ]


def test_default_credentials_folder_is_used(
    nodes: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("ringgossip.config.loading.USUAL_CREDENTIALS", nodes.bob)
    config = load_config(None, {"RINGGOSSIP_DATA": str(tmp_path)})
    assert (config.node, config.credentials, config.data) == ("bob", nodes.bob, tmp_path)
    assert config.origin("credentials") == "default"


def test_node_yaml_beside_default_credentials_requires_config_flag(
    monkeypatch: pytest.MonkeyPatch, nodes: Any, tmp_path: Path
) -> None:
    shutil.copytree(nodes.bob, tmp_path / "etc")
    (tmp_path / "etc" / "node.yaml").write_text("data: /elsewhere\n")
    monkeypatch.setattr("ringgossip.config.loading.USUAL_CREDENTIALS", tmp_path / "etc")
    with pytest.raises(ConfigError, match="--config FILE"):
        load_config(None, {})


def test_explicit_node_name_overrides_the_certificate(nodes: Any) -> None:
    config = load_config(None, {"RINGGOSSIP_CREDENTIALS": str(nodes.alice), "RINGGOSSIP_NODE": "carol"})
    assert (config.node, config.origin("node")) == ("carol", "environment RINGGOSSIP_NODE")


def test_without_credentials_all_required_variables_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="set RINGGOSSIP_CLUSTER, RINGGOSSIP_NODE, RINGGOSSIP_DATA"):
        load_config(None, {"RINGGOSSIP_CREDENTIALS": str(tmp_path)})


def test_rented_container_advertises_its_mapped_address(nodes: Any) -> None:
    said = {"RINGGOSSIP_CREDENTIALS": str(nodes.alice), **VAST}
    config = load_config(None, said)
    assert config.advertise == (Address("203.0.113.7", 40123),)
    assert config.origin("advertise") == "environment PUBLIC_IPADDR"
    assert load_config(None, said | {"RINGGOSSIP_LISTEN": "0.0.0.0:7950"}).advertise == ()
    told = load_config(None, said | {"RINGGOSSIP_ADVERTISE": "10.0.0.5:7946"})
    assert told.advertise == (Address("10.0.0.5", 7946),)


def test_user_without_a_home_has_a_default_data_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "XDG_DATA_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("os.geteuid", lambda: 54321)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert default_data() == Path("/.local/share/ringgossip")


def test_commands_of_a_user_find_the_start_scripts_node(tmp_path: Path, monkeypatch: Any) -> None:
    user = os.geteuid() or 1500
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    for data in (tmp_path / ".ringgossip", tmp_path / "ringgossip"):  # The usual folder takes precedence.
        data.mkdir()
        (data / "index.db").touch()
        os.chown(data / "index.db", user, -1)
        assert default_data() == data
