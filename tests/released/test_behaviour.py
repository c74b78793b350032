"""Settings give the folders that they gave with the last release."""

import json
import shutil
from dataclasses import fields
from pathlib import Path

import pytest

from ringgossip.config.settings import DeliverRule, RetentionRule, ShareFolder
from tests.released.behaviour.playing import SETUPS, play
from tests.released.surface import RELEASE

RECORDED = json.loads((RELEASE / "behaviour.json").read_text())
WITH_TREE = ("data set", "truncated")


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("name", SETUPS)
def test_reader_sees_what_was_recorded(name: str, tmp_path: Path) -> None:
    if name == "fetch" and not shutil.which("rsync"):
        pytest.skip("rsync is not installed")
    seen, recorded = play(name, tmp_path), RECORDED[name]
    if name in WITH_TREE:
        assert not any("exit code" in line for line in seen["wait"] if "tree.ringgossip" in line)
        seen, recorded = _without_records(seen), _without_records(recorded)
    assert seen == recorded


def _without_records(seen: dict) -> dict:
    """`artifacts` lists a tree instead of its files, and `wait --all` prints those first."""
    kept = {key: value for key, value in seen.items() if not key.endswith("listed") and key != "wait"}
    return kept | {"wait --all": sorted(seen["wait --all"])}


@pytest.mark.parametrize(
    ("block", "rule"), [("share", ShareFolder), ("deliver", DeliverRule), ("retention", RetentionRule)]
)
def test_setups_use_every_released_key(block: str, rule: type) -> None:
    used = {key for setup in SETUPS.values() for entry in setup.get(block, ()) for key in entry}
    keys = {field.name.removesuffix("_") for field in fields(rule)}
    assert keys - used - {"kind", "folder"} == set()
