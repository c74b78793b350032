"""Simulated clusters: many peers with the protocol code of production, in one process and in virtual time.

`kernel` keeps time and chance; `network`, `bandwidth`, `links` and `disk` are what
a peer uses; `notary` replaces cryptography by something cheap that is still checked;
`node` drives one `PeerCore`; `faults` are what goes wrong; `checks` are what must hold
all the same; `world` puts it together.

In a test of your own (README in simulations/ has an example):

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
    """Load a public name when it is first used, so that importing the package costs nothing."""
    if name not in _FROM:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_FROM[name]}"), name)
