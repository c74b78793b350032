"""Measure how soon blocked members are detected, and how many healthy ones are declared dead.

A blocked member can neither send nor receive; its messages are delivered after the block. It also stalls at
its next send: the current probe ends late and unanswered, and timeouts that expired meanwhile fire before any
queued message is handled.

The threshold experiment blocks some members once, simultaneously, and times their detection. The interval
experiment blocks them repeatedly, and counts false positives: members that are declared dead but were never
blocked.

Source: Dadgar, Phillips, Currey 2018, "Lifeguard: local health awareness for
more accurate failure detection", section V.
"""

from collections.abc import Mapping
from typing import Any

from ringgossip.events import PeerLost
from ringgossip.protocol.core import NEVER
from ringgossip.protocol.settings import GossipSettings, MembershipSettings, ProtocolSettings
from ringgossip.simulation.members import MembersWorld
from ringgossip.simulation.net.network import Wall
from ringgossip.simulation.truth.running import Sample
from ringgossip.simulation.truth.swim import world_of

_WARM_UP = 3.3
_WALL = "blocked"
_AFTER = 5.0  # seconds to deliver the messages delayed by the last block


def published(alpha: float, beta: float, health: bool) -> ProtocolSettings:
    """Return settings that mimic memberlist as the paper measured it, with or without Lifeguard."""
    membership = MembershipSettings(
        stalled_after=NEVER,
        suspicion_alpha=alpha,
        suspicion_beta=beta,
        buddy=health,
        # As in memberlist: sync member lists at a fixed interval, and accept death reports unchecked.
        list_settle=30.0,
        list_gap=30.0,
        doubt_deaths=False,
        worst_health=8 if health else 0,
    )
    return ProtocolSettings(membership, GossipSettings(forward=False))


class Blocking:
    """Blocks the first `count` members of a world, all at the same time."""

    def __init__(self, world: MembersWorld, count: int) -> None:
        self._world = world
        self.blocked = range(count)
        self.healthy = range(count, len(world.nodes))

    def block(self, seconds: float) -> None:
        """Block the members for `seconds`, advancing virtual time."""
        world = self._world
        some, everybody = frozenset(self.blocked), frozenset(range(len(world.nodes)))
        world.network.raise_wall(Wall(_WALL, some, everybody, hold=True))
        world.network.raise_wall(Wall(_WALL, everybody, some, hold=True))
        # Each member reaches its next probe within one interval, and stalls on sending that ping.
        running = min(seconds, world.settings.membership.probe_interval)
        world.run(running)
        for index in self.blocked:
            world.nodes[index].pause()
        world.run(seconds - running)
        for index in self.blocked:
            world.nodes[index].resume()
        world.network.drop_wall(_WALL)

    def lost(self, at: range, whom: range) -> list[tuple[float, int]]:
        """Return (time, member) for each time that an observer in `at` declared one of `whom` dead."""
        nodes = self._world.nodes
        number = {nodes[index].name: index for index in whom}
        return [
            (when, number[event.name])
            for index in at
            for when, event in nodes[index].events
            if isinstance(event, PeerLost) and event.name in number
        ]


def _threshold(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Block some members once. Time the first detection of each, and full dissemination."""
    world = world_of(setup["n"], seed, published(setup["alpha"], setup["beta"], setup["health"]))
    blocking = Blocking(world, setup["blocked"])
    world.run(_WARM_UP)
    began = world.now
    seconds = setup["seconds"]
    blocking.block(seconds)
    # If a member is never detected, the whole duration of the block counts as its detection time.
    first = dict.fromkeys(blocking.blocked, seconds)
    last = dict.fromkeys(blocking.blocked, 0.0)
    heard = dict.fromkeys(blocking.blocked, 0)
    for when, whom in blocking.lost(blocking.healthy, blocking.blocked):
        first[whom] = min(first[whom], when - began)
        last[whom] = max(last[whom], when - began)
        heard[whom] += 1
    everybody = len(blocking.healthy)
    full = [last[whom] if heard[whom] >= everybody else seconds for whom in blocking.blocked]
    return {
        "first detection": list(first.values()),
        "full dissemination": full,
    }


def _false_positives(settings: ProtocolSettings, setup: Mapping[str, Any], seed: str) -> float:
    cells = setup["cells"]
    count, seconds, pause = cells[int(seed.rpartition("/")[2]) % len(cells)]
    world = world_of(setup["n"], seed, settings)
    blocking = Blocking(world, count)
    world.run(_WARM_UP)
    began = world.now
    while world.now - began < setup["lasting"]:
        blocking.block(seconds)
        world.run(pause)
    world.run(_AFTER)
    return float(len(blocking.lost(range(setup["n"]), blocking.healthy)))


def _interval(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Count false positives for one cell of the parameter grid."""
    swim = _false_positives(published(5, 1, False), setup, seed)
    lifeguard = _false_positives(published(5, setup["beta"], setup["health"]), setup, seed)
    ours = _false_positives(ProtocolSettings(), setup, seed)
    return {
        "Lifeguard's share of SWIM's": [lifeguard, swim],
        "ours, of SWIM's": [ours, swim],
        "SWIM's, a run": swim,
    }


def run(setup: Mapping[str, Any], seed: str) -> dict[str, Sample]:
    """Run one experiment once."""
    return (_threshold if setup["measure"] == "threshold" else _interval)(setup, seed)
