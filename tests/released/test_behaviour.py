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
INDEX = "a/tree.ringgossip/a/0/index"
# The changelog's break: `artifacts` lists a tree instead of its files. `wait` prints the folder for it.
WITH_TREE = {
    "data set": {
        "1 listed": ["a/train/_SUCCESS", "a/train/part-0.bin", "a/train/part-1.bin", INDEX],
        "2 listed": ["a/train/_SUCCESS", "a/train/part-0.bin", "a/train/part-2.bin", INDEX],
        "wait": ["train/_SUCCESS", "train/part-0.bin", "train/part-2.bin", "."],
    },
    "truncated": {
        "1 listed": [INDEX],
        "2 listed": [INDEX],
        "3 listed": ["a/index.json", INDEX],
        "wait": ["index.json", "."],
    },
}


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("name", SETUPS)
def test_reader_sees_what_was_recorded(name: str, tmp_path: Path) -> None:
    if name == "fetch" and not shutil.which("rsync"):
        pytest.skip("rsync is not installed")
    assert play(name, tmp_path) == RECORDED[name] | WITH_TREE.get(name, {})


@pytest.mark.parametrize(
    ("block", "rule"), [("share", ShareFolder), ("deliver", DeliverRule), ("retention", RetentionRule)]
)
def test_setups_use_every_released_key(block: str, rule: type) -> None:
    used = {key for setup in SETUPS.values() for entry in setup.get(block, ()) for key in entry}
    keys = {field.name.removesuffix("_") for field in fields(rule)}
    assert keys - used - {"kind", "folder"} == set()
