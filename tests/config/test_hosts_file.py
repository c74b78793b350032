"""Reading an existing cluster file (`distributed_hosts.yaml`): every key, with its line number."""

from pathlib import Path

import pytest

from ringgossip.config.hosts_file.reading import (
    AUTO_SYNC,
    HOST,
    HOST_SILENT,
    SYNC_ROUTING,
    is_hosts_file,
    read_hosts_file,
)
from ringgossip.config.hosts_file.rules import ClusterRules, ExternalStorage
from ringgossip.errors import ConfigError
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from ringgossip.strategies import strategy_words
from tests.helpers.facts import Saying

# A typical cluster file.
REFERENCE = """\
auto_sync:
  enabled: true
  interval_seconds: 60
  gossip_interval_seconds: 15
  max_concurrent_syncs: 12
  bandwidth_limit_mbps: 100
  host_bandwidth_overrides:
    runpod-*: 100
    nebius-*: 100

sync_routing:
  priority_hosts:
    - runpod-h100
    - nebius-h100-1
"""


def read(tmp_path: Path, text: str) -> ClusterRules:
    path = tmp_path / "hosts.yaml"
    path.write_text(text)
    return read_hosts_file(path)


def notices(rules: ClusterRules) -> list[str]:
    return [str(notice) for notice in rules.notices]


def test_example_file_is_read(tmp_path: Path) -> None:
    rules = read(tmp_path, REFERENCE)
    assert (rules.interval_seconds, rules.gossip_interval_seconds) == (60, 15)
    assert rules.bandwidth_overrides == (("runpod-*", 100e6), ("nebius-*", 100e6))
    assert rules.priority_hosts == ("runpod-h100", "nebius-h100-1")
    assert rules.lines["bandwidth_overrides"] == 7


def test_numbers_in_quotes_are_numbers(tmp_path: Path) -> None:
    text = "auto_sync: {interval_seconds: '30', enabled: 'no'}\nhosts: {vast-1: {bandwidth_mbps: '50'}}\n"
    rules = read(tmp_path, text)
    assert (rules.interval_seconds, rules.enabled, rules.hosts["vast-1"].bandwidth) == (30, False, 50e6)


def test_capital_letters_do_not_matter(tmp_path: Path) -> None:
    rules = read(tmp_path, "auto_sync: {strategy: AUTO}\nhosts: {a: {role: Training, status: Ready}}\n")
    host = rules.hosts["a"]
    assert (rules.strategy, host.role, host.state, notices(rules)) == ("auto", "training", "ready", [])


def test_omitted_keys_get_their_defaults(tmp_path: Path) -> None:
    rules = read(tmp_path, "hosts:\n")
    assert (rules.enabled, rules.strategy, rules.max_concurrent_syncs) == (True, "auto", 12)
    assert (rules.interval_seconds, rules.gossip_interval_seconds, rules.bandwidth_limit) == (60, 15, 100e6)
    assert (rules.min_games_to_sync, rules.skip_shared_disks, rules.replication_target) == (10, True, 3)
    percents = (rules.max_disk_usage_percent, rules.target_disk_usage_percent, rules.min_free_disk_percent)
    assert percents == (70, 60, 15)


KEYS = {
    "auto_sync": "enabled strategy interval_seconds gossip_interval_seconds max_concurrent_syncs "
    "skip_nfs_sync bandwidth_limit_mbps host_bandwidth_overrides exclude_hosts min_games_to_sync",
    "sync_routing": "max_disk_usage_percent target target_disk_usage_percent min_free_disk_percent "
    "replication_target excluded_hosts priority_hosts allowed_external_storage",
    "hosts": "ssh_host ssh_port ssh_user ssh_key tailscale_ip role status bandwidth_mbps is_ephemeral "
    "storage_type nat_blocked is_container socks5_port selfplay_enabled training_enabled p2p_enabled "
    "skip_sync_receive is_coordinator use_external_storage storage_paths data_server_port "
    "needs_userspace_tailscale consolidation_enabled ringrift_path",
}


def test_every_key_that_is_in_use_is_known() -> None:
    assert set(AUTO_SYNC) == set(KEYS["auto_sync"].split())
    assert set(SYNC_ROUTING) == set(KEYS["sync_routing"].split())
    assert set(HOST) | set(HOST_SILENT) == set(KEYS["hosts"].split())


@pytest.mark.parametrize(
    ("word", "role"),
    [
        ("gpu_training_primary", "training"),
        ("training", "training"),
        ("coordinator", "coordinator"),
        ("gpu_selfplay", "selfplay"),
        ("cpu_selfplay", "selfplay"),
        ("backbone", "backbone"),
        ("proxy", "proxy"),
    ],
)
def test_host_roles_map_to_node_roles(tmp_path: Path, word: str, role: str) -> None:
    rules = read(tmp_path, f"hosts:\n  a: {{role: {word}}}\n")
    assert (rules.hosts["a"].role, rules.notices) == (role, ())


def test_host_entry_gives_addresses_and_capabilities(tmp_path: Path) -> None:
    text = (
        "hosts:\n"
        "  gpu-1: {tailscale_ip: 100.64.0.1, ssh_host: root@box.example, bandwidth_mbps: 25, "
        "is_ephemeral: yes}\n"
        "  gpu-2: {ssh_host: 'fd00::2', nat_blocked: true, skip_sync_receive: true, status: offline}\n"
        "  gpu-3: {is_coordinator: true, role: gpu_selfplay, p2p_enabled: false}\n"
        "  gpu-4:\n"
    )
    hosts = read(tmp_path, text).hosts
    one, two, three, four = hosts.values()
    assert one.addresses == (Address("100.64.0.1", 7946), Address("box.example", 7946))
    assert (one.bandwidth, one.ephemeral, one.reachable, one.receives) == (25e6, True, True, True)
    assert two.addresses == (Address("fd00::2", 7946),)
    assert (two.reachable, two.receives, two.state) == (False, False, "offline")
    assert (three.role, three.reachable) == ("coordinator", False)
    assert (four.role, four.state, four.provider) == ("selfplay", "ready", "gpu")


@pytest.mark.parametrize(
    ("keys", "port"),
    [
        ("needs_userspace_tailscale: true, socks5_port: 1056", 1056),
        ("needs_userspace_tailscale: true", 1055),
        ("socks5_port: 1056", 1056),
        ("needs_userspace_tailscale: false, socks5_port: 1056", None),
        ("ssh_host: a.example", None),
    ],
)
def test_a_host_may_have_a_proxy_into_its_private_network(tmp_path: Path, keys: str, port: int) -> None:
    assert read(tmp_path, f"hosts: {{a: {{{keys}}}}}").hosts["a"].proxy_port == port


def test_excluded_host_receives_only_the_allowed_kinds(tmp_path: Path) -> None:
    text = (
        "auto_sync: {exclude_hosts: [c]}\n"
        "sync_routing:\n"
        "  excluded_hosts:\n"
        "    - a\n"
        "    - {name: b, receive_models: true, receive_npz: false}\n"
        "    - {name: c, receive_games: true}\n"
        "hosts: {a: , b: , c: }\n"
    )
    assert read(tmp_path, text).excluded == {
        "a": tuple(KINDS),
        "b": tuple(kind for kind in KINDS if kind != "models"),
        "c": tuple(KINDS),  # `exclude_hosts` takes precedence
    }


def test_external_storage_names_kinds(tmp_path: Path) -> None:
    text = "sync_routing:\n  allowed_external_storage: [{host: mac, path: /Volumes/B, receive_games: true}]\n"
    rules = read(tmp_path, text)
    assert rules.external_storage == (ExternalStorage("mac", ("games",)),)
    assert notices(rules)[0].startswith(
        "line 2: sync_routing.allowed_external_storage[0].path: means nothing"
    )


NFS = (
    "hosts:\n"
    "  lambda-1: {storage_type: nfs, storage_paths: {games: /nfs/games}}\n"
    "  lambda-2: {storage_type: NFS, storage_paths: {games: /nfs/games}}\n"
    "  lambda-3: {storage_type: nfs, storage_paths: {games: /other}}\n"
    "  vast-1: {storage_type: nfs, storage_paths: {games: /nfs/games}}\n"
    "  lambda-4: {storage_type: local}\n"
)


def test_hosts_share_a_disk_if_provider_type_and_paths_say_so(tmp_path: Path) -> None:
    rules = read(tmp_path, NFS)
    groups = {name: rules.storage_group(name) for name in rules.hosts}
    assert groups["lambda-1"] == groups["lambda-2"] is not None
    assert len({groups["lambda-1"], groups["lambda-3"], groups["vast-1"]}) == 3
    assert groups["lambda-4"] is None


def test_skip_nfs_sync_false_disables_storage_groups(tmp_path: Path) -> None:
    rules = read(tmp_path, NFS + "auto_sync: {skip_nfs_sync: false}\n")
    assert rules.storage_group("lambda-1") is None


@pytest.mark.parametrize(
    ("text", "notice"),
    [
        ("elo: {k: 32}", "line 2: elo: means nothing here"),
        ("auto_snyc: {}", "line 2: auto_snyc: ... 'auto_sync'"),
        (
            "auto_sync: {interval_secs: 3}",
            "line 2: auto_sync.interval_secs: ... 'interval_seconds'",
        ),
        (
            "hosts: {a: {data_server_port: 1, colour: red}, b: {data_server_port: 2}}",
            "line 2: hosts.*.data_server_port: ... `chunks:` ... 2 hosts",
        ),
        ("hosts: {a: {colour: red}}", "line 2: hosts.a.colour: means nothing here"),
        (
            "sync_routing: {excluded_hosts: [b, {name: a, recieve_games: true}]}\nhosts: {a: {}}",
            "line 2: sync_routing.excluded_hosts[1].recieve_games: ... 'receive_games'",
        ),
        ("hosts: {a: {rol: x}}", "line 2: hosts.a.rol: ... 'role'"),
        (
            "hosts: {a: {role: juggler}}",
            "line 2: hosts.a.role: 'juggler' ... selfplay",
        ),
        (
            "hosts: {a: {status: active}}",
            "line 2: hosts.a.status: 'active' ... ready, offline ... receives nothing",
        ),
        (
            "hosts: {a: {storage_type: tape}}",
            "line 2: hosts.a.storage_type: 'tape' ... not to share",
        ),
        (
            "sync_routing: {priority_hosts: [b]}",
            "line 2: sync_routing.priority_hosts: 'b' ... not a host",
        ),
    ],
)
def test_unknown_key_or_value_is_a_notice_not_an_error(tmp_path: Path, text: str, notice: str) -> None:
    assert Saying(notice) in notices(read(tmp_path, f"# users' file\n{text}\n"))


def test_host_with_an_invalid_node_name_is_skipped(tmp_path: Path) -> None:
    rules = read(tmp_path, "auto_sync: {exclude_hosts: ['../a']}\nhosts: {'../a': {}, b: {}}\n")
    assert (list(rules.hosts), rules.excluded) == (["b"], {})
    assert any("left out: '../a'" in notice for notice in notices(rules))


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("auto_sync: {interval_seconds: often}",
         "1:31: auto_sync.interval_seconds: ... 0.1 to 2.592e+06 ... 'often'"),
        ("auto_sync: {enabled: 1}", "1:22: auto_sync.enabled: must be true or false, not 1"),
        ("auto_sync: {strategy: push}",
         f"1:23: auto_sync.strategy: 'push' is none of {', '.join(strategy_words())}"),
        ("auto_sync: {host_bandwidth_overrides: {a-*: -1}}",
         "1:39: auto_sync.host_bandwidth_overrides: ... 0.001 to 1e+06 ... -1"),
        ("auto_sync: [1]", "1:12: auto_sync: ... block"),
        ("hosts: {a: {bandwidth_mbps: fast}}",
         "1:29: hosts.a.bandwidth_mbps: ... 0.001 to 1e+06 ... 'fast'"),
        ("hosts: {a: 3}", "1:12: hosts.a: ... block"),
        ("hosts: {a: {}, a: {}}", "1:16: hosts.a: ... second time ... line 1"),
        ("sync_routing: {excluded_hosts: [{receive_games: true}]}",
         "1:32: sync_routing.excluded_hosts: each entry needs a `name`"),
        ("sync_routing: {excluded_hosts: [{name: a, receive_games: maybe}]}",
         "1:32: sync_routing.excluded_hosts: ... true or false ... 'maybe'"),
        ("sync_routing: {max_disk_usage_percent: 50}",
         "1:15: sync_routing: ... 60 % ... 50 %"),
    ],
)  # fmt: skip
def test_invalid_value_is_reported_with_its_position(tmp_path: Path, text: str, complaint: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        read(tmp_path, text)
    assert str(refusal.value) == Saying(f"{tmp_path}/hosts.yaml:{complaint}")


def test_all_invalid_values_are_reported_at_once(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as refusal:
        read(tmp_path, "auto_sync: {enabled: 1, strategy: x}\nhosts: {a: {role: 7}}\n")
    assert len(str(refusal.value).splitlines()) == 3


@pytest.mark.parametrize(
    ("value", "is_one"),
    [({"hosts": {}}, True), ({"auto_sync": {}}, True), ({"node": "a", "hosts": 1}, False), ({}, False),
     ({"cluster": "c", "consolidation": {}}, False),
     (None, False), ([], False)],
)  # fmt: skip
def test_cluster_file_is_distinguished_from_node_yaml(value: object, is_one: bool) -> None:
    assert is_hosts_file(value) is is_one
