"""Download order and bandwidth shares follow the drain urgency of the sources, on full peers.

The bottleneck is the reader's `receive_bytes_per_second`; every source has spare bandwidth.
"""

from random import Random
from typing import Any

import pytest

from ringgossip.config.settings import Bandwidth
from ringgossip.content.record import ArtifactKey
from ringgossip.events import ArtifactCompleted
from ringgossip.protocol.core import AcceptBody, Emit
from ringgossip.protocol.policy.weights import drain_urgency
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation import World
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from tests.helpers.release_cases import seed_cases

LINE = 1e6  # the reader's limit, in bytes per second
CHUNK = 65536


def thin_reader(seed: int = 1, slots: int | None = None, **reader: Any) -> World:
    """Return a world with a rate-limited reader, an ephemeral source and a persistent source."""
    rules = RuleSettings(
        want=("games", "models"), copies=0, bandwidth=Bandwidth(receive_bytes_per_second=LINE)
    )
    # Disable write-through: urgent offers would go first regardless of weight.
    giver = RuleSettings(want=(), copies=0, strategy="hybrid")
    world = World(
        [
            PeerSpec("reader", up=10e6, down=20e6, rules=rules, max_concurrent=slots, **reader),
            PeerSpec("spot", ephemeral=True, up=10e6, down=20e6, rules=giver),
            PeerSpec("stays", up=10e6, down=20e6, rules=giver),
        ],
        seed=seed,
        carrier="pieces",
        seeds=(0,),
    )
    world.start()
    world.run(5.0)
    return world


def urgencies(world: World, quality: float | None = None) -> dict[str, float]:
    """Return the drain urgency that the reader assigns to each source."""
    core = world.nodes[0].core
    assert core is not None
    found = {}
    for record in core.machines.catalog.records():
        chosen = core.machines.rules.weights.least_urgent_holder(
            record, core.machines.placement.sources(record), world.now
        )
        assert chosen is not None
        found[chosen[0].name] = chosen[1].value
    return found


class Taken:
    """Records the bytes that the reader receives from each source, and the order of completion."""

    def __init__(self, world: World) -> None:
        self.bytes: dict[str, int] = {}
        self.whole: list[ArtifactKey] = []
        self.longest: dict[str, float] = {}
        self._last: dict[str, float] = {}
        self._world = world
        self._names = {node.certificate.peer_id: node.name for node in world.nodes}
        world.checks.watch(AcceptBody, self._accepted)
        world.checks.watch(Emit, self._on_event)

    def _accepted(self, node: Node, effect: AcceptBody) -> None:
        if node.index == 0:
            name, now = self._names[effect.peer], self._world.now
            self.bytes[name] = self.bytes.get(name, 0) + effect.length
            self.longest[name] = max(self.longest.get(name, 0.0), now - self._last.get(name, now))
            self._last[name] = now

    def _on_event(self, node: Node, effect: Emit) -> None:
        if node.index == 0 and isinstance(effect.event, ArtifactCompleted):
            self.whole.append(ArtifactKey.parse(effect.event.artifact))


def test_sources_share_the_receive_limit_by_drain_urgency() -> None:
    world = thin_reader()
    for peer in (1, 2):
        world.publish(peer, "games", "games.db", size=40_000_000, chunk_size=CHUNK)
    world.run(2.0)
    weights = urgencies(world)
    assert weights["spot"] == weights["stays"] + 30
    taken = Taken(world)
    world.run(20.0)
    ratio = weights["spot"] / weights["stays"]
    assert taken.bytes["spot"] / taken.bytes["stays"] == pytest.approx(ratio, rel=0.05)
    assert sum(taken.bytes.values()) > 0.95 * 20.0 * LINE, "and the line is full"
    # The lighter source waits no longer than its share implies, plus one chunk.
    assert taken.longest["stays"] <= (ratio + 2) * CHUNK / LINE + 0.3


@pytest.mark.release
def test_ephemeral_sources_files_arrive_first_in_proportion_to_weight() -> None:
    shares = []
    for seed in range(16):
        world = thin_reader(seed, slots=1)
        names = [(peer, number) for peer in (1, 2) for number in range(30)]
        Random(seed).shuffle(names)  # no order of publication favours either
        taken = Taken(world)
        for peer, number in names:
            world.publish(peer, "games", f"{number}.db", size=150_000, chunk_size=CHUNK)
        assert world.run_until(lambda taken=taken: len(taken.whole) >= 30, 30.5) is not None  # type: ignore[misc]
        shares.append(sum(key.origin == "spot" for key in taken.whole[:30]) / 30)
    # Half of the files are drawn by weight without replacement (Wallenius' distribution), and one slot in
    # nine goes to the oldest entry regardless of source. The weights are those at the time of queueing,
    # before anything was downloaded from either source.
    reader = world.nodes[0].core
    assert reader is not None
    sources = [reader.machines.rules.candidate(node.certificate.peer_id) for node in world.nodes[1:3]]
    weight = {source.name: drain_urgency(source).value for source in sources if source is not None}
    ratio = weight["spot"] / weight["stays"]
    drawn = next(share / 1000 for share in range(500, 1000) if 1 - share / 1000 < (share / 1000) ** ratio)
    assert sum(shares) / len(shares) == pytest.approx(8 / 9 * drawn + 1 / 18, abs=0.05)


@pytest.mark.parametrize("seed", seed_cases(3, in_gate=1))
def test_model_is_not_delayed_by_games_from_other_sources(seed: int) -> None:
    def seconds(games: bool) -> float:
        world = thin_reader(seed)
        if games:
            world.publish(1, "games", "games.db", size=40_000_000, chunk_size=CHUNK)
        world.run(4.0)
        taken, began = Taken(world), world.now
        world.publish(2, "models", "best.pth", size=3_000_000, chunk_size=4 * CHUNK)
        done = world.run_until(lambda: any(key.kind == "models" for key in taken.whole), 30.0)
        assert done is not None
        return world.now - began

    # Allow for game chunks that were already requested, and one chunk of rate-limit debt.
    assert seconds(games=True) - seconds(games=False) <= 0.5 + (4 * CHUNK) / LINE
