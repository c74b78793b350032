"""Run a short story from YAML text, with the cheap settings of the search."""

from dataclasses import dataclass
from typing import Any

import yaml

from ringgossip.content.record import Record
from ringgossip.simulation.explore.drawing import SETTINGS
from ringgossip.simulation.node import Node
from ringgossip.simulation.stories.lifecycle_tasks import Users
from ringgossip.simulation.stories.running import Run, Runner
from ringgossip.simulation.stories.schema import story_of
from ringgossip.simulation.stories.story import Story
from ringgossip.simulation.users.chores import Chores
from ringgossip.simulation.users.user import User
from ringgossip.simulation.world import World


@dataclass
class Ending:
    """A story that has run, and the state that it left."""

    run: Run
    world: World
    users: Users

    def node(self, name: str) -> Node:
        return self.world.checks.node_named(name)

    def user(self, name: str) -> User:
        return self.users.users[self.node(name).index]

    def chores(self, name: str) -> Chores:
        return self.users.chores[self.node(name).index]

    def held(self, name: str) -> list[str]:
        """Return the versions on a node's disk, as `origin/name@sequence`."""
        return sorted(map(short, (one.record for one in self.node(name).disk.holdings.values())))

    def listed(self, name: str) -> list[str]:
        """Return the versions that `artifacts` lists on a node."""
        core = self.node(name).core
        assert core is not None
        return sorted(map(short, core.query.listed()))

    def answers(self, name: str, command: str) -> list[Any]:
        return [one.answer for one in self.user(name).results if one.command == command]


def short(record: Record) -> str:
    return f"{record.origin}/{record.name}@{record.sequence}"


def short_story(text: str) -> Story:
    usual = {"seeds": "all", "settings": SETTINGS, "copies": 2, "safety": 40, "network": {"latency": 0.02}}
    return story_of(
        usual | {"promises": {"eventually": {"guarantees": 120, "L1": 120}}} | yaml.safe_load(text)
    )


def play(text: str, seed: int = 1, *, wrong_groupings: int = 0) -> Ending:
    """Run a story, and require that every guarantee holds, and that a mirror guesses no worse than stated."""
    story = short_story(text)
    runner = Runner(story, seed, story.plan())
    run = runner.play()
    assert run.passed, run.crash or [each.detail for each in run.promises if each.broken]
    assert run.measures.get("wrong_groupings", 0) <= wrong_groupings, "a save was grouped wrongly"
    return Ending(run, runner.world, runner.users)
