"""Deterministic cluster simulation: many peers run the production protocol code in virtual time.

`kernel.py` provides the event loop and seeded randomness, `net/` and `disk.py` model the network and storage,
and `signer.py` replaces cryptography with cheap signatures that are still verified. `node.py` drives one
`PeerCore`, `users/` gives it files and commands, and `world.py` combines them in one process.

`stories/` reads scenarios, `faults/` injects failures, and `explore/` is the random search. `checks/` and
`oracle/` verify the promises; the oracle imports nothing from `protocol/`. `report/` renders HTML, and
`truth/` repeats published experiments.

To use it in your own tests (the README in simulations/ has an example):

    from ringgossip.simulation import Weather, World, fault_plans, read_story, run_story
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ringgossip.simulation.checked_world import World
    from ringgossip.simulation.faults import Fault
    from ringgossip.simulation.faults.plans import fault_plans
    from ringgossip.simulation.net.network import Weather
    from ringgossip.simulation.specs import PeerSpec
    from ringgossip.simulation.stories.running import Run, run_story
    from ringgossip.simulation.stories.schema import read_story
    from ringgossip.simulation.stories.story import Hooks

__all__ = ["Fault", "Hooks", "PeerSpec", "Run", "Weather", "World", "fault_plans", "read_story", "run_story"]

_FROM = {
    "Fault": "faults",
    "Hooks": "stories.story",
    "PeerSpec": "specs",
    "Run": "stories.running",
    "Weather": "net.network",
    "World": "checked_world",
    "fault_plans": "faults.plans",
    "read_story": "stories.schema",
    "run_story": "stories.running",
}


def __getattr__(name: str) -> Any:
    """Import a public name on first use, so that importing the package is cheap."""
    if name not in _FROM:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_FROM[name]}"), name)
