"""Settings give the folders that they gave with each release, or `releases.md` says why not."""

import json
import shutil
from dataclasses import fields
from pathlib import Path

import pytest
import yaml

from ringgossip.config.settings import DeliverRule, RetentionRule, ShareFolder
from tests.helpers.releases import ADMITTED
from tests.released.behaviour.playing import SETUPS, Seen, play, setups_of

HERE = Path(__file__).parent
RECORDED = {version: json.loads((HERE / version / "behaviour.json").read_text()) for version in ADMITTED}
CORRECTIONS = yaml.safe_load((HERE / "behaviour/corrections.yaml").read_text())
CORRECTED = json.loads((HERE / "behaviour/corrected.json").read_text())  # where no release was right
UNRELEASED_KEYS = {"deliver": {"second_paths"}}  # Each gets a setup once a release can record it.


def corrected_since(version: str) -> set[str]:
    return {name for names in CORRECTIONS.get(version, {}).values() for name in names}


def expected(name: str) -> Seen:
    right = (RECORDED[version].get(name) for version in RECORDED if name not in corrected_since(version))
    return next(filter(None, right), None) or CORRECTED[name]


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("name", SETUPS)
def test_reader_sees_what_was_recorded(name: str, tmp_path: Path) -> None:
    if name == "fetch" and not shutil.which("rsync"):
        pytest.skip("rsync is not installed")
    assert play(name, tmp_path) == expected(name)


@pytest.mark.parametrize("version", RECORDED)
def test_each_difference_from_a_release_is_a_listed_correction(version: str) -> None:
    differing = {name for name in setups_of(version) if RECORDED[version][name] != expected(name)}
    assert differing == corrected_since(version)


@pytest.mark.parametrize("version", CORRECTIONS)
def test_each_correction_has_its_row_on_the_page_of_releases(version: str) -> None:
    guide = (HERE.parents[1] / "ringgossip/docs/reference/releases.md").read_text()
    above, _, below = guide.partition(f"### From {version}")
    to_read = above + below.partition("### From")[0]
    assert below and [row for row in CORRECTIONS[version] if f"\n| {row}" not in to_read] == []


@pytest.mark.parametrize(
    ("block", "rule"), [("share", ShareFolder), ("deliver", DeliverRule), ("retention", RetentionRule)]
)
def test_setups_use_every_released_key(block: str, rule: type) -> None:
    used = {key for setup in SETUPS.values() for entry in setup.get(block, ()) for key in entry}
    keys = {field.name.removesuffix("_") for field in fields(rule)}
    assert keys - used - {"kind", "folder"} == UNRELEASED_KEYS.get(block, set())
