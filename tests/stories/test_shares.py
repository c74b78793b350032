"""Sharing a slow uplink, on full peers: checkpoints go first, the rest by weight, and no peer starves."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest

from ringgossip.config.settings import Bandwidth
from ringgossip.events import ArtifactCompleted
from ringgossip.protocol.core import AcceptBody, Emit, SendChunk
from ringgossip.protocol.requests.answers import SyncRequest
from ringgossip.protocol.settings import RuleSettings
from ringgossip.simulation import World, read_story
from ringgossip.simulation.node import Node
from ringgossip.simulation.specs import PeerSpec
from ringgossip.simulation.stories.lifecycle_tasks import Users
from ringgossip.simulation.stories.story import Publish, Story
from ringgossip.simulation.stories.workload import Requests, schedule
from tests.helpers.cores import give_input
from tests.helpers.release_cases import seed_cases

pytestmark = pytest.mark.slow

FOLDER = Path(__file__).parents[2] / "simulations"
UPLINK = 1e6  # the holder's uplink, in bytes per second
GAMES_CHUNK = 65536
MODEL_CHUNK = 262144
ROUND_TRIP = 0.02
AHEAD = 0.02  # seconds of data that may be granted while a chunk is still being sent


def thin_holder(*readers: PeerSpec) -> World:
    """Return a world with a holder on a slow uplink, and `readers`."""
    holder = PeerSpec("holder", "training", up=UPLINK, down=20e6, rules=RuleSettings(copies=0))
    world = World([holder, *readers], seed=1, carrier="pieces", seeds=(0,))
    world.start()
    world.run(3.0)
    return world


def reader(name: str, **more: Any) -> PeerSpec:
    """Return a peer that downloads games and uploads almost nothing."""
    limit = Bandwidth(send_bytes_per_second=1000.0)
    rules = RuleSettings(want=("games",), copies=0, bandwidth=limit)
    return PeerSpec(name, up=10e6, down=20e6, rules=rules, **more)


class Given:
    """Records the bytes that the holder sends to each peer, and each peer's longest gap between chunks."""

    def __init__(self, world: World) -> None:
        self.bytes: dict[str, int] = {}
        self.longest: dict[str, float] = {}
        self._world = world
        self.last: dict[str, float] = {}
        self._names = {node.certificate.peer_id: node.name for node in world.nodes}
        world.checks.watch(SendChunk, self._sends)

    def _sends(self, node: Node, effect: SendChunk) -> None:
        if node.name == "holder":
            name, now = self._names[effect.peer], self._world.now
            self.bytes[name] = self.bytes.get(name, 0) + effect.length
            self.longest[name] = max(self.longest.get(name, 0.0), now - self.last.get(name, now))
            self.last[name] = now


@dataclass
class Arrivals:
    """Seconds from a model's publication until each chunk starts to arrive, and until it is complete."""

    chunks: list[float] = field(default_factory=list)
    whole: float = 0.0


def arrivals(story: Story, seed: int) -> Arrivals:
    """Run a story until the player has its model."""
    world = World(
        story.specs, seed=seed, weather=story.weather_there(), carrier=story.carrier, seeds=story.seeds
    )
    found = Arrivals()
    player = next(node for node in world.nodes if node.name == "player-0")

    def since() -> float:
        [model] = [each for each in world.publications.values() if each.key.kind == "models"]
        return world.now - model.asked_at

    def accepted(node: Node, effect: AcceptBody) -> None:
        if node is player:
            found.chunks.append(since())

    def told(node: Node, effect: Emit) -> None:
        if node is player and isinstance(effect.event, ArtifactCompleted):
            found.whole = since()

    world.checks.watch(AcceptBody, accepted)
    world.checks.watch(Emit, told)
    world.start()
    schedule(story, world, Requests(world), Users(story, world))
    while not found.whole and world.now < 60.0:
        world.run(0.5)
    return found


@pytest.mark.parametrize("seed", seed_cases(4, in_gate=1))
def test_games_delay_model_chunks_by_at_most_one_chunk_time(seed: int) -> None:
    story = read_story(FOLDER / "critical_models.yaml")
    models = tuple(task for task in story.tasks if isinstance(task, Publish) and task.kind == "models")
    alone = arrivals(replace(story, tasks=models), seed)
    beside = arrivals(story, seed)
    # Two game chunks equal half a chunk of this model, or an eighth of one in production.
    allowed = 2 * GAMES_CHUNK / UPLINK + AHEAD + ROUND_TRIP
    assert allowed < MODEL_CHUNK / UPLINK
    late = [there - here for here, there in zip(alone.chunks, beside.chunks, strict=True)]
    assert max(late) <= allowed
    assert beside.whole - alone.whole <= allowed


def test_training_node_gets_its_weighted_share_of_the_uplink() -> None:
    world = thin_holder(*(reader(f"reader-{index}") for index in range(3)))
    world.train(1, True)
    world.run(2.0)
    given = Given(world)
    world.publish(0, "games", "selfplay.db", size=40_000_000)
    world.run(20.0)
    core = world.nodes[0].core
    assert core is not None
    weights = {
        node.name: core.machines.rules.weights.partner_weight(node.certificate.peer_id)
        for node in world.nodes[1:]
    }
    assert weights["reader-0"] > 1.5 * weights["reader-1"] == 1.5 * weights["reader-2"]
    for name in ("reader-1", "reader-2"):
        shares = given.bytes["reader-0"] / given.bytes[name]
        assert shares == pytest.approx(weights["reader-0"] / weights[name], rel=0.05)
    assert sum(given.bytes.values()) > 0.95 * 20.0 * UPLINK, "and the uplink is full"


def test_critical_request_gets_twice_the_share_of_normal() -> None:
    world = thin_holder(*(reader(f"reader-{index}") for index in range(2)))
    world.publish(0, "games", "selfplay.db", size=40_000_000)
    world.run(1.0)
    core = world.nodes[1].core
    assert core is not None
    urgent = SyncRequest(data_type="games", targets=("reader-0",), priority="critical")
    give_input(world.nodes[1], core.sync, ticket=1, asked=urgent)
    world.run(6.0)  # until earlier requests have been served
    given = Given(world)
    world.run(20.0)
    assert given.bytes["reader-0"] / given.bytes["reader-1"] == pytest.approx(2.0, rel=0.05)


def test_games_do_not_starve_behind_continuous_models() -> None:
    player = PeerSpec("player", up=10e6, down=20e6, rules=RuleSettings(want=("models",), copies=0))
    readers = [reader(f"reader-{index}") for index in range(4)]
    world = thin_holder(*readers, player)
    given = Given(world)
    world.publish(0, "games", "selfplay.db", size=40_000_000)
    world.run(2.0)
    for number in range(4):
        world.publish(0, "models", f"best-{number}.pth", size=30_000_000, chunk_size=MODEL_CHUNK)
    world.run(2.0)
    before = given.bytes["player"]
    world.run(60.0)
    # Waiting readers take turns. Between two turns, at least a second passes and eight times as many model
    # bytes are sent.
    turn = max(1.0, (9 * GAMES_CHUNK + MODEL_CHUNK) / UPLINK)
    for one in readers:
        assert world.now - given.last[one.name] <= 5.0 + len(readers) * turn
        assert given.longest[one.name] <= 5.0 + len(readers) * turn
    assert given.bytes["player"] - before >= 8 / 9 * 0.98 * UPLINK * 60.0
