"""A cluster that began with `start` and `join` gets a node.yaml and a service, and grows old."""

import json
import shlex
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

import ringgossip
from ringgossip.cli import last_start, main, members
from ringgossip.config import load_config
from ringgossip.errors import PeerGone
from ringgossip.identity.authority import DAY, create_cluster, enroll
from ringgossip.identity.tokens import join, make_token
from ringgossip.node.joining import Joining
from ringgossip.node.monitoring.health import Watch
from ringgossip.node.monitoring.membership_problems import membership_problems
from ringgossip.protocol.core import NEVER
from ringgossip.service.host import open_peer

AUTHORITY = Path("a/authority")
SEEDS = ("127.0.0.1:1",)


@pytest.fixture(autouse=True)
def started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Create the data folders that `start --data a` and `join --data b` leave."""
    monkeypatch.chdir(tmp_path)
    create_cluster(AUTHORITY, "ringrift")
    enroll(AUTHORITY, "first", Path("a/credentials"))
    token = make_token(AUTHORITY, seeds=SEEDS)
    Path("a/join.token").write_text(token.text())
    join(token, Path("b/credentials"))


@pytest.mark.parametrize(("data", "token"), [("a", ""), ("b", ""), ("b", "@a/join.token")])
@pytest.mark.parametrize("keys", ["", "data", "cluster node data", "cluster node data credentials"])
def test_node_yaml_may_repeat_or_omit_what_the_data_folder_knows(
    data: str, token: str, keys: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("config.loading", "node.joining"):
        monkeypatch.setattr(f"ringgossip.{module}.default_data", lambda: tmp_path / data)
    before = load_config(None)
    Path("node.yaml").write_text(json.dumps({key: str(getattr(before, key)) for key in keys.split()}))
    assert Joining(token, starts=False).load(load_config) == before


@pytest.mark.parametrize("file", ["node.yaml", "named.yaml"])
def test_connect_finds_the_data_folder_in_the_file(file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    Path(file).write_text("data: b")
    if file != "node.yaml":
        monkeypatch.setenv("RINGGOSSIP_CONFIG", file)
    with pytest.raises(PeerGone, match=str(Path("b").absolute())):
        ringgossip.connect()


def test_first_machine_keeps_its_advertised_address_until_it_gets_another() -> None:
    last_start.record(Path("a"), ["ringgossip", "start", "--advertise", "127.0.0.1:7001"])
    assert load_config(None, data="a").advertise[0].port == 7001
    assert load_config(None, data="a", flags={"advertise": "127.0.0.1:7002"}).advertise[0].port == 7002


def test_unit_repeats_the_flags_of_the_last_run(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    flags = ["--data", f"{tmp_path}/a", "--share", "models=/srv/my models"]
    last_start.record(Path("a"), ["ringgossip", "start", *flags])

    def unit(*words: str) -> dict[str, str]:
        assert main(["export", "systemd", *words]) == 0
        return dict(line.partition("=")[::2] for line in capsys.readouterr().out.splitlines())

    plain = unit("--data", "a")
    assert shlex.split(plain["ExecStart"])[1:] == ["peer", *flags]
    assert plain["WorkingDirectory"] == f"-{tmp_path}"
    Path("node.yaml").write_text("data: a")
    assert shlex.split(unit()["ExecStart"])[1:] == ["peer", *flags, "--config", f"{tmp_path}/node.yaml"]


@pytest.mark.parametrize(
    ("life", "day", "expected"),
    [(30, 22, []), (30, 24, ["warning"]), (30, 29.5, ["error"]), (7, 1, []), (7, 6.5, ["error"])],
)
def test_token_is_reported_a_week_ahead_unless_it_is_short(
    life: int, day: float, expected: list[str]
) -> None:
    certificate = join(make_token(AUTHORITY, validity=life * DAY, seeds=SEEDS), Path("c"))
    query = SimpleNamespace(
        usurper=lambda: None, token_nodes=lambda: [(certificate, NEVER)], lease_of=lambda _: 0
    )
    found = membership_problems(SimpleNamespace(query=query), time.time() + day * DAY, 0.0)
    assert [one.severity for one in found] == expected


def test_members_shows_a_drained_node_and_no_default_role() -> None:
    one = {
        "name": "a",
        "state": "alive",
        "role": "selfplay",
        "addresses": [],
        "breakers": {},
        "abilities": [],
    }
    assert members._table([one | {"abilities": ["leaving"]}]).split()[3:6] == ["a", "alive,", "leaving"]
    assert "selfplay" in members._table([one, one | {"role": "training"}])


@pytest.mark.trio
async def test_idle_time_does_not_count_as_waiting_for_an_artifact() -> None:
    async with open_peer(load_config(None, data="a", flags={"listen": "127.0.0.1:0"})) as peer:
        idle_until = trio.current_time()
        assert Watch(peer._engine).facts().last_completed >= idle_until


@pytest.mark.parametrize("line", ["extend a @a/join.token --expires 30d", "retire a --node first"])
def test_order_goes_to_the_default_data_folder(
    line: str, capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ringgossip.config.environment.used_data", lambda: tmp_path / "b")
    assert main([*line.split(), "-o", "order"]) == 0
    assert main([line.split()[0], "order"]) == 1
    assert f"no peer runs on {tmp_path / 'b'}" in capsys.readouterr().err
