"""Run drawn stories as one sweep, group their failures, and shrink a failing story."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import yaml

from ringgossip.errors import ConfigError
from ringgossip.simulation.debugging import Budget, fewer
from ringgossip.simulation.explore.drawing import Data, draw
from ringgossip.simulation.oracle import GUARANTEES
from ringgossip.simulation.stories.schema import story_of
from ringgossip.simulation.stories.story import Hooks, Story
from ringgossip.simulation.sweep import Outcome, run_seed

_STEPS = ("workload", "faults")
_NEEDED = ("at", "by", "peer", "peers", "kind", "name", "origin", "size", "games", "every", "until", "files")


def drawn(seed: int) -> Story:
    """Return the story of a seed."""
    return story_of(draw(seed))


EXPLORATION = Story("explore", hooks=Hooks(draw=drawn))
"""The story to give to a sweep: each seed runs its own drawn story."""


def fault_of(outcome: Outcome) -> str:
    """Return what failures with the same cause have in common; empty for a seed that passed."""
    if outcome.failure == "crash":
        locations = re.findall(r"\(in \S+\)", outcome.detail)
        return " ".join(("crash:", outcome.detail.partition(":")[0], *locations[-1:]))
    if outcome.failure in GUARANTEES:
        return f"{outcome.failure}: {outcome.detail.split(': ')[1]}"
    return outcome.failure


def shrink_story(
    seed: int, budget: Budget, tried: Callable[[Data], None] = lambda story: None
) -> tuple[Data, Outcome]:
    """Return the simplest story found that fails like the seed's own, and its outcome with that seed.

    `tried` is called after each run, with the simplest story so far.
    """
    best = draw(seed)
    outcome = run_seed(story_of(best), seed)

    def fails(story: Data) -> bool:
        nonlocal best, outcome
        if budget.spent():
            return False
        try:
            candidate = story_of(story)
            budget.used += 1
            result = run_seed(candidate, seed)
        except ConfigError:  # For example, a step names a peer that was left out.
            return False
        except KeyboardInterrupt:
            budget.interrupted = True
            return False
        if fault_of(result) == fault_of(outcome):
            best, outcome = story, result
        tried(best)
        return best is story

    if not outcome.passed:
        simplest(best, fails)
    return best, outcome


def simplest(story: Data, fails: Callable[[Data], bool]) -> Data:
    """Return a failing story without the steps, peers and keys that it does not need to fail."""

    def adopt(candidate: Data) -> bool:
        nonlocal story
        if fails(candidate):
            story = candidate
        return story is candidate

    def fails_with(steps: Sequence[tuple[str, Data]]) -> bool:
        return adopt(story | {block: [step for where, step in steps if where == block] for block in _STEPS})

    before = None
    while story is not before:
        before = story
        fewer([(block, step) for block in _STEPS for step in story[block]], fails_with)
        for path in reversed(list(_optional(story))):
            adopt(_without(story, path))
    return story


def _optional(story: Data) -> Iterator[tuple[Any, ...]]:
    """Yield the paths of what may be left out. Removing a later one keeps the earlier paths valid."""
    for number, peer in enumerate(story["peers"]):
        for key in [key for key in peer if key != "name"]:
            if key == "retention":
                for index, rule in enumerate(peer[key]):
                    terms = (term for term in rule if term not in ("kind", "match"))
                    yield from (("peers", number, key, index, term) for term in terms)
                    yield "peers", number, key, index
            yield "peers", number, key
        yield "peers", number
    for block in _STEPS:
        for number, step in enumerate(story[block]):
            [(word, keys)] = step.items()
            yield from ((block, number, word, key) for key in keys if key not in (*_NEEDED, "seconds"))


def _without(story: Data, path: tuple[Any, ...]) -> Data:
    """Return a copy that lacks the value at `path`. A path into something that is gone removes nothing."""
    copy = inner = _unshared(story)
    try:
        for step in path[:-1]:
            inner = inner[step]
        del inner[path[-1]]
    except LookupError:
        return story
    return dict(copy)


def _unshared(value: Any) -> Any:
    """Return a deep copy in which no two parts are the same object."""
    if isinstance(value, dict):
        return {key: _unshared(each) for key, each in value.items()}
    return [_unshared(each) for each in value] if isinstance(value, list) else value


def story_text(story: Data) -> str:
    """Return a story as YAML, with one line for each peer, task and fault."""

    def line(value: Any) -> str:
        text = yaml.safe_dump([_unshared(value)], default_flow_style=True, sort_keys=False, width=10**6)
        return text.strip()[1:-1]

    lines = []
    for key, value in story.items():
        if isinstance(value, list):
            lines += [f"{key}:", *(f"  - {line(entry)}" for entry in value)] if value else []
        else:
            lines.append(f"{key}: {line(value)}")
    return "\n".join(lines) + "\n"
