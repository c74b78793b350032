"""Interpreters that have a released version of ringgossip installed, for mixed-version tests.

`.ci/run` installs them and sets the variables. Start an old peer with `node.start(python=...)`.
"""

import os

import pytest

VARIABLES = {
    "0.1.0": "RINGGOSSIP_RELEASED",
    "0.2.0": "RINGGOSSIP_RELEASED_0_2",
    "0.3.0": "RINGGOSSIP_RELEASED_0_3",
    "0.4.0": "RINGGOSSIP_RELEASED_0_4",
    "0.5.0": "RINGGOSSIP_RELEASED_0_5",
}
NEWEST = list(VARIABLES)[-1]
# These know nothing of expiry, version history, read rights, filters, JSON Lines, sidecars or buckets.
EARLY = ("0.1.0", "0.2.0")

# A released peer can be neither forked nor told to wait less, so only the newest release is not `slow`.
_CASES = {
    version: pytest.param(version, marks=[] if version == NEWEST else [pytest.mark.slow])
    for version in VARIABLES
}

each_release = pytest.mark.parametrize("version", list(_CASES.values()))
each_early_release = pytest.mark.parametrize("version", [_CASES[version] for version in EARLY])


def python_of(version: str) -> str:
    """Return the interpreter of this release; skip the test if there is none."""
    variable = VARIABLES[version]
    return os.environ.get(variable) or pytest.skip(f"{variable} names no Python with ringgossip {version}")
