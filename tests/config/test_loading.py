"""Loading the configuration from a file, the environment and the defaults."""

import pickle
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

from ringgossip.config import PeerConfig, load_config
from ringgossip.config.loading import load_config_apart
from ringgossip.config.proxy import Proxy
from ringgossip.errors import ConfigError
from ringgossip.identity import Address
from ringgossip.kinds import KINDS
from tests.helpers.facts import Saying

# A typical node.yaml.
EXAMPLE = """\
cluster: ringrift
node: vast-12345
role: selfplay                 # selfplay | training | coordinator
ephemeral: true
provider: vast                 # else the name's prefix
storage_group: null            # peers with the same value share a disk (NFS)
data: /data/ringgossip
credentials: /etc/ringgossip   # what `enroll` wrote
listen: 0.0.0.0:7946
advertise: ["203.0.113.7:40123"]
seeds: ["a.example:7946"]
strategy: auto                 # hybrid | ephemeral | broadcast | auto
share:                         # folders whose finished files are published
  - {kind: models, folder: /srv/models, match: "*.pth"}
status: 127.0.0.1:8790         # null: none
chunks: null                   # 0.0.0.0:8770: serve chunks over HTTPS too
bandwidth: {send_bytes_per_second: null, receive_bytes_per_second: null}   # null: no limit
want: null                     # [games, models, npz]: overrides the role's row
"""

SMALL = "cluster: ringrift\nnode: gpu-1\ndata: /d\ncredentials: /c\n"


def load(tmp_path: Path, text: str, environment: Mapping[str, str] | None = None) -> PeerConfig:
    path = tmp_path / "node.yaml"
    path.write_text(text, encoding="utf-8")
    return load_config(path, environment or {})


def test_example_file_is_accepted(tmp_path: Path) -> None:
    config = load(tmp_path, EXAMPLE)
    assert (config.cluster, config.node, config.role, config.ephemeral) == (
        "ringrift",
        "vast-12345",
        "selfplay",
        True,
    )
    assert config.listen == Address("0.0.0.0", 7946)
    assert config.advertise == (Address("203.0.113.7", 40123),)
    assert config.seeds == (Address("a.example", 7946),)
    assert config.status == Address("127.0.0.1", 8790)
    assert config.chunks is None
    assert config.want is None
    assert config.bandwidth.send_bytes_per_second is None
    [share] = config.share
    assert (share.kind, share.folder, share.match) == ("models", Path("/srv/models"), "*.pth")


def test_omitted_keys_use_defaults_and_report_that_origin(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL)
    assert config.memory.in_flight_bytes == 64 * 1024 * 1024
    assert config.origin("memory.in_flight_bytes") == "default"
    assert config.origin("listen") == "default"
    assert config.origin("node") == "node.yaml:2"


def test_the_provider_is_the_prefix_of_the_name_unless_it_is_written(tmp_path: Path) -> None:
    assert load(tmp_path, SMALL).provider == "gpu"
    assert load(tmp_path, SMALL + "provider: lambda\n").provider == "lambda"


def test_yaml_wins_over_the_environment_and_that_over_the_default(tmp_path: Path) -> None:
    environment = {"RINGGOSSIP_DATA": "/elsewhere", "RINGRIFT_DATA_SYNC_INTERVAL": "120"}
    config = load(tmp_path, SMALL, environment)
    assert (config.data, config.origin("data")) == (Path("/d"), "node.yaml:3")
    assert config.interval_seconds == 120
    assert config.origin("interval_seconds") == "environment RINGRIFT_DATA_SYNC_INTERVAL"
    config = load(tmp_path, SMALL + "interval_seconds: 30\n", environment)
    assert (config.interval_seconds, config.origin("interval_seconds")) == (30, "node.yaml:5")


def test_ringgossip_prefix_overrides_ringrift_prefix(tmp_path: Path) -> None:
    environment = {"RINGRIFT_NODE_ID": "theirs", "RINGGOSSIP_NODE_ID": "ours"}
    config = load(tmp_path, "cluster: c\ndata: /d\n", environment)
    assert (config.node, config.origin("node")) == ("ours", "environment RINGGOSSIP_NODE_ID")


def test_advertised_addresses_can_come_from_the_environment(tmp_path: Path) -> None:
    environment = {
        "RINGGOSSIP_ADVERTISE": "203.0.113.7:40123, [2001:db8::1]:7",
        "RINGGOSSIP_EPHEMERAL": "yes",
    }
    config = load(tmp_path, SMALL, environment)
    assert config.advertise == (Address("203.0.113.7", 40123), Address("2001:db8::1", 7))
    assert config.ephemeral is True


@pytest.mark.parametrize(
    ("variable", "said"),
    [
        ("RINGGOSSIP_SEED", "sets nothing; did you mean RINGGOSSIP_SEEDS?"),
        ("RINGRIFT_DATA_SYNC_INTERVALL", "sets nothing; did you mean RINGRIFT_DATA_SYNC_INTERVAL?"),
    ],
)
def test_a_misspelt_variable_is_named_and_is_no_error(tmp_path: Path, variable: str, said: str) -> None:
    assert load(tmp_path, SMALL, {variable: "1"}).notices == (f"environment {variable}: {said}",)


@pytest.mark.parametrize("variable", ["RINGRIFT_AI_MODEL", "RINGGOSSIP_CONFIG", "RINGGOSSIP_NODE_ID", "SEED"])
def test_unrelated_or_known_variable_gives_no_notice(tmp_path: Path, variable: str) -> None:
    assert load(tmp_path, SMALL, {variable: "1"}).notices == ()


ALONE = {
    "RINGGOSSIP_CLUSTER": "ringrift",
    "RINGGOSSIP_NODE": "12345",
    "RINGGOSSIP_DATA": "/d",
    "RINGGOSSIP_CREDENTIALS": "/c",
}


@pytest.mark.parametrize("variable", ["RINGGOSSIP_PROXY", "ALL_PROXY", "all_proxy"])
def test_proxy_comes_from_the_file_or_the_environment(tmp_path: Path, variable: str) -> None:
    around = {variable: "socks5h://anna:p%40ss@127.0.0.1:1055"}
    config = load(tmp_path, SMALL, around)
    assert config.proxy == Proxy(Address("127.0.0.1", 1055), "anna", "p@ss")
    assert config.origin("proxy") == f"environment {variable}"
    assert "p@ss" not in f"{config.proxy} {config!r}"
    assert load(tmp_path, SMALL + "proxy: socks5://[::1]\n", around).proxy == Proxy(Address("::1", 1080))
    assert load(tmp_path, SMALL + "proxy: null\n", around).proxy is None


@pytest.mark.parametrize(
    ("no_proxy", "host", "served"),
    [
        ("", "gpu-1", True),
        ("*", "10.0.0.1", False),
        ("localhost, Lab.example", "gpu-1.lab.example", False),
        (".lab.example", "lab.example", False),
        ("lab.example", "otherlab.example", True),
        ("10.0.0.0/8", "10.1.2.3", False),
        ("10.0.0.0/8,0.0.1", "110.0.0.1", True),
        ("gpu-1:7946", "gpu-1", False),
        ("10.0.0.1:80", "10.0.0.1", True),
        ("[::1]:7946", "::1", False),
        ("fd00::/8", "fd00::7", False),
    ],
)
def test_no_proxy_limits_a_proxy_from_all_proxy(
    tmp_path: Path, no_proxy: str, host: str, served: bool
) -> None:
    for variable, expected in (("ALL_PROXY", served), ("RINGGOSSIP_PROXY", True)):
        proxy = load(tmp_path, SMALL, {variable: "socks5://127.0.0.1:1", "NO_PROXY": no_proxy}).proxy
        assert proxy is not None and proxy.serves(Address(host, 7946)) == expected


@pytest.mark.parametrize(
    ("text", "around", "drains"),
    [
        ("", {}, False),
        ("ephemeral: true\n", {}, True),
        ("termination: {file: /run/going}\n", {}, True),
        ("drain_seconds: 8\n", {}, True),
        ("", {"RINGGOSSIP_DRAIN_SECONDS": "45"}, True),
    ],
)
def test_which_peers_drain_when_stopped(
    tmp_path: Path, text: str, around: dict[str, str], drains: bool
) -> None:
    assert load(tmp_path, SMALL + text, around).drains_on_stop == drains


def test_all_proxy_that_is_not_socks5_is_ignored(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL, {"ALL_PROXY": "http://anna:secret@127.0.0.1:3128"})
    assert config.proxy is None
    assert config.notices == (Saying("environment ALL_PROXY: ... SOCKS5 ... ignored"),)


@pytest.mark.parametrize(
    "text", ["127.0.0.1:1055", "http://127.0.0.1:1055", "socks5://", "socks5://a:99999", "socks5://a:1/x"]
)
def test_invalid_proxy_gives_one_line_with_an_example(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(tmp_path, SMALL + f"proxy: {text}\n")
    [line] = str(caught.value).splitlines()
    assert "node.yaml:5:8: proxy: " in line and "write socks5://HOST:PORT" in line


def test_the_environment_alone_is_enough() -> None:
    config = load_config(None, ALONE | {"RINGGOSSIP_SEEDS": "a:1,b:2", "RINGGOSSIP_COPIES": "3"})
    assert (config.node, config.data, config.credentials) == ("12345", Path("/d"), Path("/c"))
    assert (config.seeds, config.copies) == ((Address("a", 1), Address("b", 2)), 3)
    assert config.origin("node") == "environment RINGGOSSIP_NODE"


def test_without_a_file_every_missing_variable_is_named() -> None:
    with pytest.raises(
        ConfigError, match=r"no file node\.yaml.*_JOIN.* set RINGGOSSIP_NODE, RINGGOSSIP_CREDENTIALS\Z"
    ):
        load_config(None, {"RINGGOSSIP_CLUSTER": "c"}, data="/d")


def test_variable_can_hold_a_yaml_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    share = "[{kind: models, folder: out, match: '*.pth', metadata: {folder: out}}]"
    blocks = {"RINGGOSSIP_SHARE": share, "RINGGOSSIP_DISK": "{stop_percent: 90}"}
    config = load_config(None, ALONE | blocks)
    assert (config.share[0].folder, config.share[0].metadata) == (tmp_path / "out", {"folder": "out"})
    assert config.disk.stop_percent == 90


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("[{kind: models}]", "share[0].folder: is missing"),
        ("[{kind: a, kind: b}]", "1:12: [0].kind: ... second time ... line 1"),
        ("[{kind: models", "1:15: ... not valid YAML ... '<stream end>'"),
    ],
)
def test_a_mistake_in_a_variable_names_the_variable(text: str, said: str) -> None:
    with pytest.raises(ConfigError) as refusal:
        load_config(None, ALONE | {"RINGGOSSIP_SHARE": text})
    assert str(refusal.value).startswith("environment RINGGOSSIP_SHARE:") and str(refusal.value) == Saying(
        said
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_encoding_is_detected_from_the_byte_order_mark(tmp_path: Path, encoding: str) -> None:
    text = SMALL + "provider: Zoë\r\n"
    path = tmp_path / "node.yaml"
    path.write_bytes(("\ufeff" * (encoding == "utf-16-be") + text).encode(encoding))
    assert load_config(path, {}).provider == "Zoë"


def test_quoted_number_is_converted_unless_the_field_is_text(tmp_path: Path) -> None:
    text = """copies: '3'
interval_seconds: "1e2"
ephemeral: 'yes'
copies_per_kind: {models: '5'}
disk: {stop_percent: '80', min_free_bytes: '20', floor_bytes: '0'}
memory: {in_flight_bytes: '16777216'}
provider: '100'
share: [{kind: models, folder: /s, metadata: {num_players: '2', quality: '0.5', board_type: '8'}}]
"""
    config = load(tmp_path, SMALL + text)
    assert (config.copies, config.interval_seconds, config.ephemeral) == (3, 100.0, True)
    assert config.copies_per_kind == (("models", 5),)
    disk = config.disk
    assert (disk.stop_percent, disk.min_free_bytes, disk.floor_bytes) == (80, 20, 0)
    assert (config.memory.in_flight_bytes, config.provider) == (16777216, "100")
    assert config.share[0].metadata == {"num_players": 2, "quality": 0.5, "board_type": "8"}


def test_paths_expand_tilde_and_variables(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    config = load(tmp_path, "cluster: c\nnode: a\ndata: $HOME/d\n", {"RINGGOSSIP_CREDENTIALS": "~/c"})
    assert (config.data, config.credentials) == (tmp_path / "home/d", tmp_path / "home/c")


def test_an_empty_variable_sets_nothing(tmp_path: Path) -> None:
    assert load(tmp_path, SMALL, {"RINGGOSSIP_PATIENCE": " "}).patience == 15.0


def test_a_null_in_the_file_switches_off_what_the_environment_switched_on(tmp_path: Path) -> None:
    environment = {"RINGGOSSIP_STATUS": "127.0.0.1:1"}
    assert load(tmp_path, SMALL, environment).status == Address("127.0.0.1", 1)
    config = load(tmp_path, SMALL + "status: null\n", environment)
    assert (config.status, config.origin("status")) == (None, "node.yaml:5")


def test_enum_values_are_case_insensitive(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL + "role: Training\nstate: READY\nstrategy: Auto\nwant: [Models]\n")
    assert (config.role, config.state, config.strategy, config.want) == (
        "training",
        "ready",
        "auto",
        ("models",),
    )


def test_one_entry_needs_no_list(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL + "seeds: a, b:1\nshare: {kind: npz, folder: /s}\n")
    assert config.seeds == (Address("a", 7946), Address("b", 1))
    assert [share.folder for share in config.share] == [Path("/s")]


def test_an_emptied_list_means_the_default(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL + "seeds:\n#  - a:1\n")
    assert (config.seeds, config.origin("seeds")) == ((), "default")


def test_relative_paths_are_relative_to_the_file(tmp_path: Path) -> None:
    text = "cluster: c\nnode: a\ndata: store\nshare: [{kind: model, folder: ../m, match: '*.pth'}]\n"
    config = load(tmp_path, text)
    assert config.data == tmp_path / "store"
    assert config.share[0].folder == tmp_path / "../m"
    assert config.credentials == tmp_path


def test_a_relative_path_of_the_environment_is_relative_to_the_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    monkeypatch.chdir(elsewhere)
    config = load(tmp_path, "cluster: c\nnode: a\n", {"RINGGOSSIP_DATA": "store"})
    assert config.data == elsewhere / "store"


def test_kind_aliases_are_normalised(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL + "want: [game, checkpoint, model]\nreceive: all\n")
    assert config.want == ("games", "models")
    assert config.receive == tuple(KINDS)


def test_sizes_are_bytes_and_may_carry_a_unit(tmp_path: Path) -> None:
    text = SMALL + "memory: {in_flight_bytes: 16 MiB}\nbandwidth: {send_bytes_per_second: 1e6}\n"
    config = load(tmp_path, text)
    assert config.memory.in_flight_bytes == 16 * 1024 * 1024
    assert config.bandwidth.send_bytes_per_second == 1_000_000
    assert config.origin("bandwidth.send_bytes_per_second") == "node.yaml:6"
    assert config.origin("bandwidth.receive_bytes_per_second") == "default"


def test_listen_accepts_port_zero(tmp_path: Path) -> None:
    assert load(tmp_path, SMALL + "listen: 127.0.0.1:0\n").listen == Address("127.0.0.1", 0)


def test_metadata_of_a_shared_folder_keeps_its_types(tmp_path: Path) -> None:
    text = (
        SMALL
        + "share:\n- kind: games\n  folder: g\n  metadata: {board_type: hex8, num_players: 2, quality: 0.5}\n"
    )
    [share] = load(tmp_path, text).share
    assert share.metadata == {"board_type": "hex8", "num_players": 2, "quality": 0.5}


RULES = """\
state: setup
copies: 3
copies_per_kind: {models: 5}
exclude: {coordinator-2: all, gpu-3: [game]}
priority_nodes: [gpu-9]
disk: {stop_percent: 80, min_free_bytes: 20 GB}
keep: [{kind: model, newest: 4, bytes: 2 GiB}]
bandwidth: {globs: {vast-1*: 5 MB/s, vast-*: 50 MB/s}, providers: {hetzner: 25e6}}
budget: {send_bytes_per_day: 1 GB}
termination: {file: going.down, every_seconds: 1}
"""


def test_termination_needs_only_a_provider(tmp_path: Path) -> None:
    told = load(tmp_path, SMALL + "termination: {provider: aws}\n").termination
    assert (told.provider, told.endpoint, told.every_seconds) == ("aws", None, 5)


def test_placement_rules_are_read_from_the_file(tmp_path: Path) -> None:
    config = load(tmp_path, SMALL + RULES)
    assert config.state == "setup"
    assert (config.copies_of("models"), config.copies_of("games")) == (5, 3)
    assert config.exclude == (("coordinator-2", tuple(KINDS)), ("gpu-3", ("games",)))
    assert config.priority_nodes == ("gpu-9",)
    assert (config.disk.stop_percent, config.disk.resume_percent) == (80, 60)
    assert config.disk.min_free_bytes == 20 * 10**9
    [keep] = config.keep
    assert (keep.kind, keep.newest, keep.bytes, keep.seconds) == ("models", 4, 2 * 2**30, None)
    assert config.bandwidth.globs == (("vast-1*", 5e6), ("vast-*", 50e6))  # in file order
    assert config.bandwidth.providers == (("hetzner", 25e6),)
    assert config.budget.send_bytes_per_day == 10**9
    assert config.termination.file == tmp_path / "going.down"
    assert config.origin("disk.stop_percent") == "node.yaml:10"
    assert config.origin("disk.floor_bytes") == "default"
    assert pickle.loads(pickle.dumps(config)) == config


@pytest.mark.parametrize("prefix", ["RINGRIFT_", "RINGGOSSIP_"])
@pytest.mark.parametrize(
    ("variable", "text", "key", "value"),
    [
        ("DATA_SYNC_INTERVAL", "120", "interval_seconds", 120),
        ("FAST_SYNC_INTERVAL", "20", "ephemeral_interval_seconds", 20),
        ("SYNC_TIMEOUT", "100", "sync_timeout_seconds", 100),
        ("MIN_SYNC_INTERVAL", "3.5", "min_interval_seconds", 3.5),
        ("AUTO_SYNC_MAX_CONCURRENT", "6", "max_concurrent_syncs", 6),
        ("SYNC_BATCH_SIZE", "5", "batch_size", 5),
        ("SYNC_PARALLEL", "2", "parallel", 2),
        ("NODE_ID", "gpu-2", "node", "gpu-2"),
    ],
)
def test_sync_variables_are_read_under_both_prefixes(
    tmp_path: Path, prefix: str, variable: str, text: str, key: str, value: object
) -> None:
    without = "\n".join(line for line in SMALL.splitlines() if not line.startswith(key))
    config = load(tmp_path, without, {prefix + variable: text})
    assert getattr(config, key) == value
    assert config.origin(key) == f"environment {prefix}{variable}"


def test_config_can_be_pickled(tmp_path: Path) -> None:
    config = load(tmp_path, EXAMPLE)
    assert pickle.loads(pickle.dumps(config)) == config


def test_a_program_can_make_the_settings_without_a_file() -> None:
    config = PeerConfig(cluster="c", node="gpu-7", data=Path("/d"), credentials=Path("/c"))
    assert config.provider == "gpu"
    assert config.origin("node") == "the program"


@pytest.mark.parametrize(
    ("changes", "complaint"),
    [
        ({"node": "../etc"}, "not a node name"),
        ({"cluster": "a b"}, "not a cluster name"),
        ({"role": "trainer"}, "role: 'trainer'"),
        ({"strategy": "push"}, "strategy: 'push'"),
        ({"patience": 61.0}, "patience"),
        ({"want": ("gams",)}, "'gams' is not a kind"),
        ({"copies": -1}, "copies: .* 0, not -1"),
        ({"drain_seconds": "8 moons"}, "drain_seconds: must be a number of seconds"),
        ({"parallel": None}, "parallel: .*whole number.*None"),
        ({"keep": [{"kind": "npz", "newest": 0}]}, r"keep\[0\].newest: must be greater"),
    ],
)
def test_invalid_peer_config_raises_at_construction(changes: dict[str, object], complaint: str) -> None:
    good: dict[str, object] = {"cluster": "c", "node": "a", "data": Path("/d"), "credentials": Path("/c")}
    with pytest.raises(ValueError, match=complaint):
        PeerConfig(**{**good, **changes})  # type: ignore[arg-type]


def test_a_missing_file_is_one_clear_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"nothing\.yaml: .*No such file or directory\Z"):
        load_config(tmp_path / "nothing.yaml", {})


def test_settings_need_neither_pyyaml_nor_pydantic() -> None:
    code = "import sys, ringgossip.config; sys.exit(bool({'yaml', 'pydantic'} & set(sys.modules)))"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=30).returncode == 0


GOOD = """cluster: ringrift
node: vast-1
data: data
credentials: credentials
seeds: ["a.example:7946"]
share:
  - {kind: models, folder: /srv/models, match: "*.pth"}
bandwidth: {send_bytes_per_second: 5000000}
"""


def test_loading_in_a_subprocess_gives_the_same_config(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(GOOD)
    assert load_config_apart(path, node="vast-2") == load_config(path, node="vast-2")


def test_loading_in_a_subprocess_gives_the_same_error(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(GOOD + "rolle: training\n")
    with pytest.raises(ConfigError) as apart:
        load_config_apart(path)
    with pytest.raises(ConfigError) as here:
        load_config(path)
    assert str(apart.value) == str(here.value)
    assert capfd.readouterr() == ("", "")


def test_loading_in_a_subprocess_imports_no_parser_here(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(GOOD)
    program = (
        "import sys; from pathlib import Path; from ringgossip.config.loading import load_config_apart;"
        f"load_config_apart(Path({str(path)!r})); print(sorted({{'pydantic', 'yaml'}} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize(
    ("said", "enabled", "free"),
    [("true", True, 2 * 2**30), ("false", False, 2 * 2**30), ("{min_free_bytes: 5 GB}", True, 5 * 10**9)],
)
def test_collect_is_a_switch_or_a_block(tmp_path: Path, said: str, enabled: bool, free: int) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(f"cluster: c\nnode: n\ndata: d\ncollect: {said}\n")
    found = load_config(path, {})
    assert (found.collect.enabled, found.collect.min_free_bytes) == (enabled, free)


@pytest.mark.parametrize(
    ("text", "collects", "told"),
    [
        ("role: training\nconsolidation: {enabled: true}", True, ""),
        ("role: training\nconsolidation: {enabled: false}", False, ""),
        ("role: training\nconsolidation:", False, ""),
        ("role: training\nconsolidation: {min_disk_free_gb: 9}", False, ""),
        ("consolidation: {enabled: true}", False, "selfplay do not collect"),
        ("consolidation: {enabled: true, eligible_roles: [selfplay]}", True, ""),
        ("role: training\nconsolidation: {enabled: true, excluded_nodes: [gpu-1]}", False, ""),
        ("collect: true\nconsolidation: {enabled: true}", True, ""),
        ("collect: {games_at_once: 7}\nconsolidation: {enabled: true}", True, ""),
        ("role: training\ncollect: false\nconsolidation: {enabled: true}", False, ""),
        ("role: training\nconsolidation: {enabled: true, max_cpu_percent: 9}", True, "not needed"),
        ("role: training\nconsolidation: {enabled: true, max_game: 9}", True, "means nothing here"),
    ],
)
def test_consolidation_block_works_in_node_yaml(tmp_path: Path, text: str, collects: bool, told: str) -> None:
    config = load(tmp_path, f"{SMALL}{text}\n")
    assert config.collect.enabled is collects
    assert len(config.notices) == bool(told)
    assert all(told in notice and notice.startswith("node.yaml: line ") for notice in config.notices)


def test_collect_keys_override_consolidation_keys(tmp_path: Path) -> None:
    text = f"""{SMALL}role: training
consolidation:
  enabled: true
  min_disk_free_gb: 50
  max_games_per_batch: 100
"""
    config = load(tmp_path, text)
    assert (config.collect.min_free_bytes, config.collect.games_at_once) == (50 * 10**9, 100)
    assert config.origin("collect.min_free_bytes") == "node.yaml:8"
    config = load(tmp_path, f"{text}collect: {{games_at_once: 7}}\n")
    assert (config.collect.min_free_bytes, config.collect.games_at_once) == (50 * 10**9, 7)
    assert config.origin("collect.games_at_once") == "node.yaml:10"
    # The role and the node name may come from the environment.
    text = text.replace("node: gpu-1\n", "").replace("role: training\n", "")
    around = {"RINGGOSSIP_NODE": "gpu-1", "RINGGOSSIP_ROLE": "training"}
    assert load(tmp_path, text, around).collect.enabled
    with pytest.raises(ConfigError) as refusal:
        load(tmp_path, f"{SMALL}consolidation: {{enabled: true, min_disk_free_gb: much}}\nrole: 7\n")
    positions = [
        line.partition("node.yaml:")[2].partition(" ")[0] for line in str(refusal.value).splitlines()
    ]
    assert positions == ["5:50:", "6:7:"]


def test_https_has_a_variable_under_both_names() -> None:
    assert load_config(None, ALONE | {"RINGGOSSIP_CHUNKS": "a:1"}).chunks == Address("a", 1)
    config = load_config(None, ALONE | {"RINGGOSSIP_CHUNKS": "a:1", "RINGGOSSIP_HTTPS": "b"})
    assert (config.chunks, config.notices) == (Address("b", 8770), ())


def test_https_is_an_alias_of_chunks(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("cluster: c\nnode: n\ndata: d\nhttps: 0.0.0.0:443\n")
    config = load_config(path, {"RINGGOSSIP_CHUNKS": "0.0.0.0:8770"})
    assert (str(config.chunks), config.origin("chunks")) == ("0.0.0.0:443", "node.yaml:4")
    path.write_text(path.read_text() + "chunks: 0.0.0.0:8770\n")
    with pytest.raises(ConfigError, match="old name of `https:`"):
        load_config(path, {})
