"""The interpreter that has the last release of ringgossip installed.

`.ci/run` installs it and sets the variable. Start a peer of that release with `node.start(python=...)`.
"""

import os

import pytest

NEWEST = "0.13.0"
VARIABLES = {NEWEST: "RINGGOSSIP_RELEASED_0_13"}


def python_of(version: str) -> str:
    """Return the interpreter of this release; skip the test if there is none."""
    variable = VARIABLES[version]
    return os.environ.get(variable) or pytest.skip(f"{variable} names no Python with ringgossip {version}")


def bucket_rules(module: str) -> str:
    """Return a statement's start that names a module of the bucket's rules, here and in the last release."""
    return (
        "import importlib, importlib.util; "
        "is_new = importlib.util.find_spec('ringgossip.bucket.rules'); "
        "package = 'ringgossip.bucket.rules' if is_new else 'ringgossip.protocol.bucket'; "
        f"importlib.import_module(package + '.{module}')"
    )
