"""A user's program that extends the simulator, and registers a strategy and a kind."""

import dataclasses
from pathlib import Path

from ringgossip.kinds import Kind, register_kind
from ringgossip.simulation import Fault, World, read_story, run_story
from ringgossip.strategies import Plan, register_strategy
from ringgossip.wire.messages import News


@dataclasses.dataclass(frozen=True, slots=True)
class Drowsy(Fault):
    peer: int
    seconds: float | None = 1.0

    def begin(self, world):
        world.nodes[self.peer].pause()
        return world.nodes[self.peer].resume


def everywhere(world):
    files = [each.record for each in world.publications.values() if each.record]
    return [
        f"{node.name} lacks {file.name}"
        for node in world.nodes
        for file in files
        if node.running and not node.disk.holds(file.key, file.sequence)
    ]


def news(world):
    sent = []
    world.checks.watch(News, lambda node, send: sent.append(node.name))
    assert callable(world.checks.watch_event)
    return lambda: len(sent)


story = read_story(Path(__file__).with_name("spread.yaml"), {"network.loss": 0.0})
story = story.using(
    partners=lambda me, others, count, random: sorted(others)[:2],
    eventually={"everywhere": (everywhere, 30)},
    always={},
    measures={"news": news},
)
run = run_story(story, seed=1, plan=[Drowsy(at=3, peer=1)])
assert run.passed in (True, False) and {"news", "record_seconds_all"} <= set(run.measures)
world = World(4, seed=1, no_false_death=True)
world.plan([])
world.start()
world.run(1.5)
world.publish(0, "models", "best.pth", size=400_000)
assert world.settle(within=240.0) is not None, world.problems()
register_strategy(Plan("careful", fanout=1, interval=20.0, copies=4))
register_kind(
    Kind(
        "replays",
        aliases=("replay",),
        files=("replay", "replays"),
        chunk_size=2**20,
        rank=1,
        essential=False,
        wanted_by=("training",),
        strategy="careful",
        ephemeral_strategy="ephemeral",
        live=False,
    )
)
