"""The same seed gives the same run under every hash seed and on every supported Python.

After a change that is meant to alter runs, re-pin the hashes: `python tests/helpers/replay.py --write`.
"""

import json
import os
import subprocess
import sys

import pytest

from tests.helpers import replay

# Other Python versions with the dependencies installed, as set up by `.ci/run release`.
OTHERS = [path for path in os.environ.get("RINGGOSSIP_OTHER_PYTHONS", "").split(os.pathsep) if path]


def told_by(python: str, hash_seed: int) -> dict[str, str]:
    said = subprocess.run(
        [python, replay.__file__],
        env={**os.environ, "PYTHONHASHSEED": str(hash_seed), "PYTHONPATH": str(replay.REPOSITORY)},
        capture_output=True,
        text=True,
    )
    assert said.returncode == 0, said.stderr
    hashes: dict[str, str] = json.loads(said.stdout)
    return hashes


@pytest.mark.slow
def test_runs_match_pinned_hashes_under_another_hash_seed() -> None:
    pinned = json.loads(replay.PINNED.read_text())
    assert told_by(sys.executable, 4711) == pinned, "meant so? then: python tests/helpers/replay.py --write"


@pytest.mark.release
@pytest.mark.skipif(not OTHERS, reason="RINGGOSSIP_OTHER_PYTHONS names no other Python")
@pytest.mark.parametrize("python", OTHERS)
def test_runs_are_the_same_on_other_pythons(python: str) -> None:
    assert told_by(python, 42) == json.loads(replay.PINNED.read_text())
