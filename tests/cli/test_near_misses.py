"""Commands cope with near misses: a host for a node, a broken or misnamed file, root for the peer's user."""

import json
import os
import re
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from ringgossip.cli import last_start, main, retire
from ringgossip.config.environment import configured_data, existing_config
from ringgossip.errors import ConfigError
from ringgossip.identity.authority import create_cluster, enroll
from tests.helpers.manual import REPOSITORY


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_node_yml_is_reported_once(caplog):
    Path("node.yml").touch()
    assert [existing_config(), existing_config()] == [None, None]
    assert caplog.text.count("node.yml") == 1


@pytest.mark.parametrize(("line", "data"), [("data: b  # large", "b"), ("# data: b", None)])
def test_syntax_error_in_another_key_does_not_hide_the_peer(line, data, tmp_path):
    Path("node.yaml").write_text(f"share: [{{\n{line}\n")
    assert configured_data() == (data and tmp_path / data)


@pytest.mark.parametrize("text", ["data: [b", "{node: a, data: b", "data:\n  b\nshare: [", "data b\nnode: a"])
def test_unclear_data_key_is_not_guessed(text):
    Path("node.yaml").write_text(text)
    with pytest.raises(ConfigError):
        configured_data()


def test_help_names_the_pages_that_mention_a_word(capsys):
    assert main(["help", "polkit"]) == 2
    assert "monitor-and-run-as-a-service" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("command", "ended"),
    [
        ("retire authority --node gone", "node-aaaaaaaaaaaa"),
        ("retire authority --node living", None),
        ("revoke authority living", "node-bbbbbbbbbbbb"),
        ("revoke authority rebuilt", None),
        ("revoke authority enrolled", "enrolled"),
    ],
)
def test_host_name_ends_a_node_only_if_it_is_unambiguous(command, ended, monkeypatch, capsys):
    create_cluster(Path("authority"), "ringrift")
    enroll(Path("authority"), "enrolled")
    hosts = {"a": "gone", "b": "living", "c": "rebuilt", "d": "rebuilt", "e": "enrolled"}
    members = [
        {"name": f"node-{letter * 12}", "host": host, "state": "dead" if host == "gone" else "alive"}
        for letter, host in hosts.items()
    ]
    client = SimpleNamespace(members=lambda: members, artifacts=lambda origin: [])
    monkeypatch.setattr(retire, "local_client", lambda _: nullcontext(client))
    code = main([*command.split(), "-o", "order", "--json"])
    assert (None if code else json.loads(capsys.readouterr().out)["node"]) == ended


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_root_gives_secrets_to_the_owner_of_the_authority_and_no_other_user():
    create_cluster(Path("a/authority"), "ringrift")
    for path in (Path("a"), *Path("a").rglob("*")):
        os.chown(path, 1234, 1234)
    Path("other").mkdir()
    os.chown("other", 4321, 4321)
    assert main(["enroll", "a", "--node", "b"]) == 0
    for file in ("a/join.b.token", "other/token"):
        assert main(["token", "a", "--seeds", "127.0.0.1:1", "-o", file]) == 0
    assert {path.stat().st_uid for path in Path("a").rglob("*")} == {1234}
    assert Path("other/token").stat().st_uid == 0


def test_unit_for_another_user_repeats_that_users_last_run(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("pwd.getpwnam", lambda _: SimpleNamespace(pw_dir=str(tmp_path)))
    data = tmp_path / ".local/share/ringgossip"
    data.mkdir(parents=True)
    last_start.record(data, ["ringgossip", "peer", "--share", "games=/g"])
    assert main(["export", "systemd", "--user", "u"]) == 0
    assert " peer --share games=/g\n" in capsys.readouterr().out


@pytest.mark.release
def test_faults_in_the_simulators_guide_fit_its_hosts_file(capsys):
    guide = (REPOSITORY / "ringgossip/docs/guides/simulate-faults.md").read_text()
    Path("hosts.yaml").write_text(re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL)[0])
    faults = re.findall(r"\| `'(.*?)'`", guide)
    assert faults
    for fault in faults:
        assert main(["simulate", "hosts.yaml", "--seed", "1", "--if", fault]) == 0, capsys.readouterr()
