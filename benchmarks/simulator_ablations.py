#!/usr/bin/env python3
"""Measure in the simulator what each optimisation of the protocol gains, by switching it off.

All figures are virtual, so they are the same on any machine and under any load.

    python benchmarks/simulator_ablations.py            means of 3 seeds; of 24 for the failure detector
    python benchmarks/simulator_ablations.py --quick    few peers and one seed: a self-check
"""

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from statistics import mean
from typing import NamedTuple
from unittest.mock import patch

from _report import table

from ringgossip.content.record import ArtifactKey
from ringgossip.protocol.download.request_scheduler import RequestScheduler
from ringgossip.protocol.lag import Lag
from ringgossip.protocol.policy.members import Members
from ringgossip.protocol.policy.rules import Rules
from ringgossip.protocol.settings import RuleSettings
from ringgossip.protocol.upload.concurrency import ConcurrencyLimit
from ringgossip.protocol.upload.referrals import Referrals
from ringgossip.simulation import PeerSpec, Weather, World, read_story, run_story
from ringgossip.simulation.net.network import Constant

_MB = 1_000_000
_STORIES = Path(__file__).parent.parent / "simulations"
Figures = dict[str, float]


@contextmanager
def without_zones() -> Iterator[None]:
    nowhere = patch.multiple(Members, is_in_our_zone=lambda *_: False, is_in_other_zone=lambda *_: False)
    with nowhere, patch.object(Rules, "zone", ""):
        yield


class Mechanism(NamedTuple):
    """An optimisation, the run that shows it, and a patch that switches it off."""

    name: str
    run: Callable[[int], Figures]  # takes a seed
    off: AbstractContextManager[object]
    seeds: int = 3


def spread(uplinks: Sequence[float], size: int, delay: float, service: float, seed: int) -> Figures:
    """Send one model from the first peer to all others, whose CPUs take `service` seconds per input."""
    rules = RuleSettings(want=("models",))
    specs = [PeerSpec(f"n{index}", rules=rules, up=up * _MB) for index, up in enumerate(uplinks)]
    world = World(specs, seed=seed, weather=Weather(latency=Constant(delay)))
    world.start()
    world.run(15.0)
    for node in world.nodes:
        node.service = service
    world.publish(0, "models", "m.pth", size=size)
    key = ArtifactKey("models", "n0", "m.pth")
    seconds = world.run_until(lambda: all(node.disk.holds(key, 1) for node in world.nodes), 600.0, step=0.05)
    if seconds is None or (publisher := world.nodes[0].core) is None:
        raise SystemExit(f"seed {seed}: the model did not reach all peers")
    return {"s to the last copy": seconds, "copies sent": publisher.counters["chunk_bytes_sent"] / size}


def story(name: str, seed: int) -> Figures:
    """Run an included story, and return its measures."""
    return run_story(read_story(_STORIES / f"{name}.yaml"), seed).measures


def zones(seed: int) -> Figures:
    """Send 100 MB to three continents."""
    measures = story("three_zones", seed)
    crossing = measures["bytes_between_zones"] / (100 * _MB)
    return {"s to the last copy": measures["copy_seconds_last"], "copies between zones": crossing}


def suspicions(seed: int) -> Figures:
    """Count how often busy members are taken for dead."""
    measures = story("slow_nodes", seed)
    return {name.replace("_", " "): measures[name] for name in ("false_suspicions", "false_deaths")}


def mechanisms(quick: bool) -> list[Mechanism]:
    """Return the rows of the table."""
    uplinks, size = [50, 25, 10, 2.5] * (1 if quick else 9), (10 if quick else 100) * _MB
    large, small = (partial(spread, uplinks, one, 0.02, 0.0) for one in (size, 8 * _MB))
    busy = partial(spread, [100] * (3 if quick else 10), size, 0.0001, 0.005)
    zero = property(lambda _: 0.0, lambda _, value: None)

    return [
        Mechanism("hedged requests", large, patch.object(RequestScheduler, "_hedge", lambda *_: [])),
        Mechanism("upload limit", large, patch.object(ConcurrencyLimit, "allows", lambda *_: True)),
        Mechanism("referrals", small, patch.object(Referrals, "refer", lambda *_: ([], []))),
        Mechanism("zones", zones, without_zones()),
        Mechanism("batching under lag", busy, patch.object(Lag, "slack", zero)),
        Mechanism("longer probes under lag", suspicions, patch.object(Lag, "allowance", zero), seeds=24),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    rows = []
    for mechanism in mechanisms(options.quick):
        print(f"  {mechanism.name}", file=sys.stderr)
        seeds = range(1, 2 if options.quick else mechanism.seeds + 1)
        on = list(map(mechanism.run, seeds))
        with mechanism.off:
            off = list(map(mechanism.run, seeds))
        for figure in on[0]:
            means = (f"{mean(run[figure] for run in runs):.2f}" for runs in (on, off))
            rows.append([f"{mechanism.name}: {figure}", *means])
    print(table(["mechanism", "with", "without"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
