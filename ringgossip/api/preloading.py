"""Load at a client's first use all of our modules that it may need later.

A training run outlasts `pip install --upgrade`. A module that it imported afterwards would be of the new
release, and could need names that the modules in memory lack. Functions still import these modules
themselves, so that importing the client, and each of our commands, stays quick.
"""

from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Final

# `tests/released/test_upgraded_package.py` fails if one is missing.
_MODULES: Final = (
    "ringgossip._base.locations",
    "ringgossip._base.log",
    "ringgossip.client",
    "ringgossip.games.collecting.reading",
    "ringgossip.config.environment",
    "ringgossip.config.yaml_nodes",
    "ringgossip.events",
    "ringgossip.filters",
    "ringgossip.identity.member",
)


@cache
def preload() -> None:
    """Import those modules, once."""
    for module in _MODULES:
        # A program that has dropped its privileges may be unable to import, and most calls need none of them.
        with suppress(ImportError, OSError):
            import_module(module)
