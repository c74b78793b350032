"""`config import` turns `sync_routing.s3` into `bucket:`."""

from pathlib import Path

import pytest
import yaml

from ringgossip.config import PeerConfig, load_config
from ringgossip.config.bucket import Bucket
from ringgossip.config.hosts_file import node_yaml, read_hosts_file, rules_for

ALL = ("games", "models", "npz")
URL = "s3://their-bucket/consolidated/ringgossip"
S3 = {
    "enabled": True,
    "bucket": "their-bucket",
    "region": "eu-west-1",
    "prefix": "consolidated",
    "push_enabled_hosts": ["gpu-1"],
    **dict.fromkeys(("pull_games", "pull_training_npz", "pull_models"), True),
    **dict.fromkeys(("primary_for_games", "primary_for_models", "primary_for_npz"), True),
    "sync_interval": 120,
}


def hosts_file(tmp_path: Path, s3: object) -> Path:
    routing = {"allowed_external_storage": [{"host": "mac", "receive_games": True}], "s3": s3}
    hosts = {"gpu-1": {"role": "training"}, "gpu-2": {}, "mac": {"role": "coordinator"}}
    path = tmp_path / "distributed_hosts.yaml"
    path.write_text(yaml.safe_dump({"sync_routing": routing, "hosts": hosts}))
    return path


def imported(tmp_path: Path, node: str, s3: object) -> tuple[PeerConfig, list[str]]:
    rules = rules_for(read_hosts_file(hosts_file(tmp_path, s3)), node)
    (printed := tmp_path / "node.yaml").write_text(node_yaml(rules, "ringrift", "/d", "/c"))
    return load_config(printed, {}), [f"{notice.key}: {notice.text}" for notice in rules.notices]


def test_listed_hosts_write_and_the_others_read(tmp_path: Path) -> None:
    writer, notices = imported(tmp_path, "gpu-1", S3)
    assert writer.bucket == Bucket(url=URL, region="eu-west-1", kinds=ALL, interval_seconds=120)
    assert notices == []
    reader, _ = imported(tmp_path, "gpu-2", S3 | {"pull_training_npz": False})
    assert reader.bucket == Bucket(url=URL, region="eu-west-1", kinds=("games", "models"), write=False)


def test_missing_keys_have_the_sync_daemons_defaults(tmp_path: Path) -> None:
    config, _ = imported(tmp_path, "gpu-2", {"bucket": "their-bucket"})
    assert config.bucket == Bucket(url=URL, region="us-east-1", kinds=ALL, interval_seconds=300)


@pytest.mark.parametrize(("prefix", "folder"), [("", ""), ("/a/b/", "a/b/")])
def test_objects_get_a_folder_below_the_prefix(tmp_path: Path, prefix: str, folder: str) -> None:
    bucket = imported(tmp_path, "gpu-1", S3 | {"prefix": prefix})[0].bucket
    assert bucket is not None and bucket.url == f"s3://their-bucket/{folder}ringgossip"


def test_kind_that_is_not_primary_is_not_uploaded(tmp_path: Path) -> None:
    config, [notice] = imported(tmp_path, "gpu-1", S3 | {"primary_for_games": False})
    assert config.bucket is not None and config.bucket.kinds == ("models", "npz")
    assert "pull_* and primary_for_* differ" in notice


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"push_enabled_hosts": ["mac"]}, "models, npz of other hosts"),
        ({"push_enabled_hosts": ["gone"]}, "no ready host is in push_enabled_hosts"),
        ({"regoin": "x"}, "sync_routing.s3.regoin: means nothing here; did you mean 'region'?"),
    ],
)
def test_notice_names_what_will_not_work(tmp_path: Path, change: dict[str, object], words: str) -> None:
    assert words in imported(tmp_path, "gpu-1", S3 | change)[1][-1]


@pytest.mark.parametrize(
    "s3", [True, {}, S3 | {"bucket": "${S3_BUCKET}"}, S3 | {"prefix": "../up"}, S3 | {"sync_interval": "5m"}]
)
def test_invalid_block_is_left_out_with_a_notice(tmp_path: Path, s3: object) -> None:
    config, [notice] = imported(tmp_path, "gpu-1", s3)
    assert config.bucket is None and "the bucket is left out: " in notice


def test_disabled_block_gives_no_bucket_and_no_notice(tmp_path: Path) -> None:
    config, notices = imported(tmp_path, "gpu-1", S3 | {"enabled": False})
    assert (config.bucket, notices) == (None, [])


def test_peer_that_runs_from_the_hosts_file_starts_no_uploads(tmp_path: Path) -> None:
    path = hosts_file(tmp_path, S3)
    config = load_config(path, {"RINGGOSSIP_CLUSTER": "ringrift"}, node="gpu-1", data="/d", credentials="/c")
    assert config.bucket is None and "not use the bucket" in config.notices[-1]
