"""Converting a host of a cluster file to a node.yaml; both files give the same configuration."""

import re
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config import PeerConfig, load_config
from ringgossip.config.hosts_file import node_yaml, read_hosts_file, rules_for
from ringgossip.config.proxy import Proxy
from ringgossip.config.settings import SshHost
from ringgossip.errors import ConfigError
from ringgossip.folders.sharing.selection import selection_of
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from tests.helpers.facts import Saying

CLUSTER = """\
auto_sync:
  strategy: auto
  interval_seconds: 45
  max_concurrent_syncs: 8
  bandwidth_limit_mbps: 80
  host_bandwidth_overrides:
    vast-thin-*: 5
    vast-*: 40
  exclude_hosts: [proxy-1]
  min_games_to_sync: 25
sync_routing:
  max_disk_usage_percent: 75
  replication_target: 2
  excluded_hosts:
    - {name: vultr-1, receive_models: true}
  priority_hosts: [runpod-h100]
  allowed_external_storage:
    - {host: mac-1, path: /Volumes/Big, receive_games: true, receive_npz: true}
hosts:
  runpod-h100: {tailscale_ip: 100.64.0.1, ssh_host: 203.0.113.5, role: gpu_training, bandwidth_mbps: 200}
  vast-thin-1: {ssh_host: ssh5.vast.ai, role: gpu_selfplay, is_ephemeral: true, nat_blocked: true}
  mac-1: {tailscale_ip: 100.64.0.9, role: coordinator, use_external_storage: true}
  mac-2: {role: coordinator, use_external_storage: true, nat_blocked: true}
  lambda-1: {tailscale_ip: 100.64.0.11, role: nn_training, storage_type: nfs, socks5_port: 1056}
  lambda-2: {tailscale_ip: 100.64.0.12, storage_type: nfs}
  vultr-1: {tailscale_ip: 100.64.0.13, status: offline}
  proxy-1: {ssh_host: 198.51.100.7, role: proxy}
  deaf-1: {skip_sync_receive: true, nat_blocked: true}
  hetzner-1: {nat_blocked: true}
"""
NODES = ["runpod-h100", "vast-thin-1", "mac-1", "mac-2", "lambda-1", "lambda-2", "vultr-1", "proxy-1",
         "deaf-1", "hetzner-1"]  # fmt: skip


def run_from(
    tmp_path: Path, node: str, text: str = CLUSTER, environment: dict[str, str] | None = None
) -> PeerConfig:
    """Load the cluster file directly, as `peer --config distributed_hosts.yaml --node NODE` does."""
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text(text)
    around = {"RINGGOSSIP_CLUSTER": "ringrift"} | (environment or {})
    return load_config(path, around, node=node, data="/d", credentials="/c")


def imported(tmp_path: Path, node: str, text: str = CLUSTER) -> str:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text(text)
    return node_yaml(rules_for(read_hosts_file(path), node), "ringrift", "/d", "/c")


@pytest.mark.parametrize("node", NODES)
def test_imported_node_yaml_equals_the_cluster_file_config(tmp_path: Path, node: str) -> None:
    printed = tmp_path / "node.yaml"
    printed.write_text(imported(tmp_path, node))
    assert load_config(printed, {}) == run_from(tmp_path, node)


@pytest.mark.parametrize(
    ("node", "facts"),
    [
        ("runpod-h100", {"role": "training", "ephemeral": False, "state": "ready", "provider": "runpod"}),
        ("vast-thin-1", {"role": "selfplay", "ephemeral": True, "advertise": ()}),
        ("mac-1", {"role": "coordinator", "receive": ("games", "npz")}),
        ("mac-2", {"role": "coordinator", "receive": None}),
        ("lambda-1", {"storage_group": "nfs-lambda", "proxy": Proxy.parse("socks5://127.0.0.1:1056")}),
        ("lambda-2", {"role": "selfplay", "storage_group": "nfs-lambda", "proxy": None}),
        ("vultr-1", {"state": "offline"}),
        ("deaf-1", {"receive": ()}),
        ("proxy-1", {"role": "proxy"}),
    ],
)
def test_a_host_is_what_the_file_says(tmp_path: Path, node: str, facts: dict[str, Any]) -> None:
    config = run_from(tmp_path, node)
    assert {key: getattr(config, key) for key in facts} == facts


def test_cluster_wide_rules_apply_to_every_node(tmp_path: Path) -> None:
    without_models = tuple(kind for kind in KINDS if kind != "models")
    for node in NODES:
        config = run_from(tmp_path, node)
        assert config.exclude == (("vultr-1", without_models), ("proxy-1", tuple(KINDS)))
        assert (config.copies, config.min_games_to_sync, config.interval_seconds) == (2, 25, 45)
        assert config.priority_nodes == ("runpod-h100",)
        assert (config.disk.stop_percent, config.disk.resume_percent, config.disk.floor_percent) == (
            75,
            60,
            15,
        )


def test_seeds_are_the_ready_hosts_that_can_be_reached_tailscale_first(tmp_path: Path) -> None:
    hosts = [str(seed) for seed in run_from(tmp_path, "lambda-1").seeds]
    assert hosts == [
        "100.64.0.1:7946",
        "203.0.113.5:7946",
        "100.64.0.9:7946",
        "100.64.0.12:7946",
        "198.51.100.7:7946",
    ]


def test_host_advertises_its_addresses_from_the_file(tmp_path: Path) -> None:
    assert run_from(tmp_path, "runpod-h100").advertise == (
        Address("100.64.0.1", 7946),
        Address("203.0.113.5", 7946),
    )


@pytest.mark.parametrize(
    ("node", "rate", "origin"),
    [
        ("runpod-h100", 200e6, "distributed_hosts.yaml:20"),  # the host's own limit
        ("vast-thin-1", 5e6, "distributed_hosts.yaml:6"),  # the first glob
        ("hetzner-1", 25e6, "it is the limit of its provider"),
        ("lambda-1", 80e6, "distributed_hosts.yaml:5"),
    ],
)
def test_total_bandwidth_limit_equals_the_per_peer_limit_for_this_host(
    tmp_path: Path, node: str, rate: float, origin: str
) -> None:
    config = run_from(tmp_path, node)
    assert config.bandwidth.send_bytes_per_second == config.bandwidth.receive_bytes_per_second == rate
    if "yaml" in origin:
        assert config.origin("bandwidth.send_bytes_per_second") == origin
    assert config.bandwidth.globs == (("vast-thin-*", 5e6), ("vast-*", 40e6))
    assert config.bandwidth.hosts == (("runpod-h100", 200e6),)
    assert dict(config.bandwidth.providers)["hetzner"] == 25e6


def test_every_value_says_which_line_it_comes_from(tmp_path: Path) -> None:
    config = run_from(tmp_path, "lambda-1")
    assert config.origin("interval_seconds") == "distributed_hosts.yaml:3"
    assert config.origin("role") == "distributed_hosts.yaml:24"
    assert config.origin("disk.floor_percent") == "the default of distributed_hosts.yaml"
    assert config.origin("gossip_interval_seconds") == "default"
    assert config.origin("data") == "the command line"


def test_the_file_wins_over_the_environment_and_that_over_the_files_defaults(tmp_path: Path) -> None:
    environment = {
        "RINGRIFT_DATA_SYNC_INTERVAL": "7",
        "RINGRIFT_SYNC_TIMEOUT": "8",
        "RINGGOSSIP_SEEDS": "a:1",
    }
    config = run_from(tmp_path, "lambda-1", environment=environment)
    assert (config.interval_seconds, config.sync_timeout_seconds) == (45, 8)
    assert config.origin("sync_timeout_seconds") == "environment RINGRIFT_SYNC_TIMEOUT"


def test_disabled_auto_sync_leaves_only_explicit_requests(tmp_path: Path) -> None:
    config = run_from(tmp_path, "a", "auto_sync: {enabled: false}\nhosts: {a: {role: training}}\n")
    assert (config.want, config.copies) == ((), 0)


def test_notice_says_that_exclusion_overrides_external_storage(tmp_path: Path) -> None:
    text = (
        "auto_sync: {exclude_hosts: [m]}\n"
        "sync_routing: {allowed_external_storage: [{host: m, receive_games: true}]}\n"
        "hosts: {m: {is_coordinator: true}}\n"
    )
    assert "m is excluded from games" in imported(tmp_path, "m", text)


def test_disabled_external_storage_is_ignored(tmp_path: Path) -> None:
    text = (
        "sync_routing: {allowed_external_storage: [{host: m, receive_games: true}]}\n"
        "hosts: {m: {is_coordinator: true, use_external_storage: false}}\n"
    )
    assert run_from(tmp_path, "m", text).receive is None


def test_ignored_keys_are_listed_in_the_yaml_and_in_notices(tmp_path: Path) -> None:
    text = "hosts:\n  a: {data_server_port: 8770}\nvoters: [a]\n"
    assert imported(tmp_path, "a", text).splitlines()[-2:] == [
        Saying("# notice: line 2: hosts.a.data_server_port: ... `chunks:`"),
        Saying("# notice: line 3: voters:"),
    ]
    config = run_from(tmp_path, "a", text)
    assert config.notices[1] == "distributed_hosts.yaml: line 3: voters: means nothing here"


def folders_of(tmp_path: Path, node: str, text: str = CLUSTER) -> PeerConfig:
    """Load the imported file with its suggestions uncommented, which is what --folders prints."""
    head, _, rest = imported(tmp_path, node, text).partition("--folders:\n")
    uncommented = head.rpartition("\n")[0] + "\n" + re.sub(r"(?m)^# (?!notice)", "", rest)
    found = rules_for(read_hosts_file(tmp_path / "distributed_hosts.yaml"), node)
    assert not rest or uncommented == node_yaml(found, "ringrift", "/d", "/c", folders=True)
    (tmp_path / "node.yaml").write_text(uncommented if rest else head)
    return load_config(tmp_path / "node.yaml", {})


@pytest.mark.parametrize(
    ("node", "shared", "delivered"),
    [
        ("runpod-h100", "games models npz", "games models npz"),
        ("vast-thin-1", "games", "models"),
        ("mac-1", "games models npz", "games npz"),
        ("mac-2", "games models npz", ""),
        ("deaf-1", "games", ""),
        ("proxy-1", "", ""),
    ],
)
def test_suggested_folders_follow_role_and_routing(tmp_path: Path, node: str, shared, delivered) -> None:
    config = folders_of(tmp_path, node)
    assert {share.kind for share in config.share} == set(shared.split())
    assert {rule.kind for rule in config.deliver} == set(delivered.split())


@pytest.mark.parametrize(
    ("keys", "shares_candidates"),
    [
        ("role: gpu_selfplay, training_enabled: true", True),
        ("role: gpu_selfplay, training_enabled: false", False),
        ("role: gpu_training, training_enabled: false", True),  # It may still promote a model.
    ],
)
def test_host_that_trains_shares_its_candidates(tmp_path: Path, keys: str, shares_candidates: bool) -> None:
    config = folders_of(tmp_path, "a", f"hosts:\n  a: {{{keys}}}\n")
    assert any(share.kind == "models" and share.mirror for share in config.share) == shares_candidates


@pytest.mark.parametrize(
    ("keys", "games", "models"),
    [
        ("ringrift_path: /w/service/", "/w/service/data/games", "/w/service/models"),
        ("ringrift_path: /w/RingRift", "/w/RingRift/ai-service/data/games", "/w/RingRift/ai-service/models"),
        ("ringrift_path: /w, storage_paths: {games: /big/g}", "/big/g", "/w/models"),
        ("ringrift_path: null", "~/ringrift/ai-service/data/games", "~/ringrift/ai-service/models"),
    ],
)
def test_suggested_folders_come_from_the_hosts_paths(tmp_path: Path, keys: str, games, models) -> None:
    config = folders_of(tmp_path, "a", f"hosts:\n  a: {{role: training, {keys}}}\n")
    games, models = Path(games).expanduser(), Path(models).expanduser()
    assert config.share[0].folder == games
    assert [rule.folder for rule in config.deliver[:2]] == [games / "synced", models]


@pytest.mark.parametrize(("name", "is_shared"), [("tmpk3_9xq0a.npz", False), ("tmp_hex8.npz", True)])
def test_exporters_temporary_array_is_not_shared(tmp_path: Path, name: str, is_shared: bool) -> None:
    [arrays] = (share for share in folders_of(tmp_path, "lambda-1").share if share.kind == "npz")
    assert selection_of(arrays).selects(name) == is_shared


def test_peer_run_from_the_hosts_file_says_that_it_publishes_nothing(tmp_path: Path) -> None:
    def notices(node: str, **environment: str) -> list[str]:
        found = run_from(tmp_path, node, environment=environment).notices
        return [notice for notice in found if "has no `share:`" in notice]

    [notice] = notices("lambda-1")
    assert "--node lambda-1 --folders" in notice
    assert notices("lambda-1", RINGGOSSIP_SHARE="[{kind: games, folder: /g}]") == notices("proxy-1") == []


def test_ssh_logins_of_other_hosts_are_imported(tmp_path: Path) -> None:
    text = (
        "hosts:\n"
        "  a: {ssh_host: a.example}\n"
        "  b: {ssh_host: root@ssh5.example, ssh_port: '31022', ssh_key: /keys/id, nat_blocked: true}\n"
        "  c: {ssh_host: c.example, ssh_user: ubuntu, nat_blocked: true}\n"
        "  d: {ssh_host: d.example, status: retired}\n"
        "  e: {ssh_port: 22, nat_blocked: true}\n"
    )
    b = SshHost(node="b", host="ssh5.example", port=31022, user="root", key=Path("/keys/id"))
    c = SshHost(node="c", host="c.example", user="ubuntu")
    config = run_from(tmp_path, "a", text)
    assert config.ssh == (b, c)
    # No other host is directly reachable, so the ssh hosts become the seeds.
    assert [seed.host for seed in config.seeds] == ["ssh5.example", "c.example"]
    assert [seed.host for seed in run_from(tmp_path, "c", text).seeds] == ["a.example"]


def test_a_host_that_is_not_there_is_one_clear_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as refusal:
        run_from(tmp_path, "lamda-1")
    assert str(refusal.value) == (Saying("distributed_hosts.yaml: hosts: ... 'lamda-1' ... 'lambda-1'"))


@pytest.mark.parametrize(
    ("given", "missing"),
    [
        ({}, "--node NAME (or set RINGGOSSIP_NODE)"),
        ({"node": "lambda-1"}, "--data DIR (or set RINGGOSSIP_DATA)"),
        ({"node": "lambda-1", "data": "/d"}, "--credentials DIR (or set RINGGOSSIP_CREDENTIALS)"),
    ],
)
def test_missing_node_data_or_credentials_option_is_named(
    tmp_path: Path, given: dict[str, str], missing: str
) -> None:
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text(CLUSTER)
    with pytest.raises(ConfigError) as refusal:
        load_config(path, {}, **given)  # type: ignore[arg-type]
    assert str(refusal.value) == Saying(f"{path}: ... pass {missing}")


def test_a_bad_variable_is_named_as_such(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^environment RINGGOSSIP_PATIENCE: patience: must be a number"):
        run_from(tmp_path, "lambda-1", environment={"RINGGOSSIP_PATIENCE": "long"})


def test_the_command_line_wins_over_a_node_yaml(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("cluster: c\nnode: a\ndata: /x\n")
    config = load_config(path, {}, data="/y")
    assert (config.data, config.origin("data")) == (Path("/y"), "the command line")


CONSOLIDATION = """\
consolidation: {enabled: true, min_disk_free_gb: 50, max_games_per_batch: 100, max_cpu_percent: 30}
hosts:
  trainer: {role: nn_training_primary}
  player: {role: gpu_selfplay}
  helper: {role: gpu_selfplay, consolidation_enabled: true}
  resting: {role: gpu_training, consolidation_enabled: false}
"""


@pytest.mark.parametrize(
    ("node", "said", "collects"),
    [
        ("trainer", "", True),
        ("player", "", False),
        ("helper", "", True),
        ("resting", "", False),
        ("player", "eligible_roles: [gpu_selfplay], ", True),
        ("trainer", "excluded_nodes: [trainer], ", False),
    ],
)
def test_training_nodes_collect_games_if_the_file_wants_it(
    tmp_path: Path, node: str, said: str, collects: bool
) -> None:
    text = CONSOLIDATION.replace("{enabled: true, ", f"{{enabled: true, {said}")
    config = run_from(tmp_path, node, text)
    assert config.collect.enabled is collects
    assert (config.collect.min_free_bytes, config.collect.games_at_once) == (50 * 10**9, 100)
    assert ["not needed" in notice for notice in config.notices] == [True, False]
    assert "has no `share:`" in config.notices[1]
    assert not run_from(
        tmp_path, node, text.replace("enabled: true, ", "enabled: false, ", 1)
    ).collect.enabled
    assert f"enabled: {str(collects).lower()}" in imported(tmp_path, node, text)
