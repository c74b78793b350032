"""Simulate a story with gossip partners, a fault, a promise and a measure of your own."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import click

from ringgossip.simulation import Fault, World, read_story, run_story
from ringgossip.wire.messages import News


def neighbours(me: str, others: Sequence[str], count: int, random: object) -> list[str]:
    """Choose gossip partners: the next two peers in a ring, whatever `count` is."""
    ring = sorted([me, *others])
    after = ring.index(me) + 1
    return [name for name in (ring + ring)[after : after + 2] if name != me]


@dataclass(frozen=True, slots=True)
class Drowsy(Fault):  # in a story: drowsy: {at: 3, peer: 1}
    peer: int
    seconds: float | None = 5.0

    def begin(self, world: World) -> Callable[[], None]:
        world.nodes[self.peer].pause()
        return world.nodes[self.peer].resume  # what ends it


def everywhere(world: World) -> list[str]:
    """Every member has every file"""
    files = [publication.record for publication in world.publications.values() if publication.record]
    members = [node for node in world.nodes if node.running]
    return [
        f"{node.name} lacks {file.name}"
        for node in members
        for file in files
        if not node.disk.holds(file.key, file.sequence)
    ]


def messages_of_news(world: World) -> Callable[[], int]:
    sent: list[str] = []
    world.checks.watch(News, lambda node, send: sent.append(node.name))
    return lambda: len(sent)  # at the end


@click.command(help=__doc__)
@click.argument("path", type=click.Path(exists=True, path_type=Path))
def main(path: Path) -> None:
    story = read_story(path).using(
        partners=neighbours,
        eventually={"everywhere": (everywhere, 30)},  # within 30 seconds after the faults end
        measures={"messages_of_news": messages_of_news},
    )
    run = run_story(story, seed=1, plan=[Drowsy(at=3, peer=1)])
    print(run.passed, run.measures["messages_of_news"], run.measures["record_seconds_all"])


if __name__ == "__main__":
    main()
