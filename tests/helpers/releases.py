"""Interpreters that have a released version of ringgossip installed, for mixed-version tests.

`.ci/run` installs them and sets the variables. Start an old peer with `node.start(python=...)`.
"""

import os

import pytest

VARIABLES = {
    "0.1.0": "RINGGOSSIP_RELEASED",
    "0.2.0": "RINGGOSSIP_RELEASED_0_2",
    "0.3.0": "RINGGOSSIP_RELEASED_0_3",
}
# These know nothing of expiry, version history, read rights, filters, JSON Lines, sidecars or buckets.
EARLY = ("0.1.0", "0.2.0")

each_release = pytest.mark.parametrize("version", VARIABLES)
each_early_release = pytest.mark.parametrize("version", EARLY)


def python_of(version: str) -> str:
    """Return the interpreter of this release; skip the test if there is none."""
    variable = VARIABLES[version]
    return os.environ.get(variable) or pytest.skip(f"{variable} names no Python with ringgossip {version}")
