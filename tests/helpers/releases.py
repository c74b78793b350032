"""Interpreters that have a released version of ringgossip installed, for mixed-version tests.

`.ci/run` installs them and sets the variables. Start an old peer with `node.start(python=...)`.
The gate installs only those in `ADMITTED`, so a test of another one takes its version from `cases`.
"""

import os
from collections.abc import Iterable

import pytest

VARIABLES = {
    "0.1.0": "RINGGOSSIP_RELEASED",
    "0.2.0": "RINGGOSSIP_RELEASED_0_2",
    "0.3.0": "RINGGOSSIP_RELEASED_0_3",
    "0.4.0": "RINGGOSSIP_RELEASED_0_4",
    "0.5.0": "RINGGOSSIP_RELEASED_0_5",
    "0.6.0": "RINGGOSSIP_RELEASED_0_6",
    "0.7.0": "RINGGOSSIP_RELEASED_0_7",
    "0.8.0": "RINGGOSSIP_RELEASED_0_8",
    "0.9.0": "RINGGOSSIP_RELEASED_0_9",
    "0.10.0": "RINGGOSSIP_RELEASED_0_10",
    "0.11.0": "RINGGOSSIP_RELEASED_0_11",
    "0.12.0": "RINGGOSSIP_RELEASED_0_12",
}
# Only their peers share a cluster with ours.
ADMITTED = ["0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0", "0.12.0"]
NEWEST = ADMITTED[-1]


def cases(versions: Iterable[str]) -> list[object]:
    """Return parameters for a test. All but the newest release are marked `release`."""
    return [
        pytest.param(version, marks=() if version == NEWEST else pytest.mark.release) for version in versions
    ]


each_release = pytest.mark.parametrize("version", cases(VARIABLES))


def python_of(version: str) -> str:
    """Return the interpreter of this release; skip the test if there is none."""
    variable = VARIABLES[version]
    return os.environ.get(variable) or pytest.skip(f"{variable} names no Python with ringgossip {version}")
