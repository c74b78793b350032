"""Show why a promise broke or when it came true: the last events of the peers and artifacts that it names.

The seed is run twice: first to see what broke, then to keep what led there.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass

from ringgossip.config.checks import did_you_mean
from ringgossip.errors import UsageError
from ringgossip.simulation.checks.convergence import MAKES_TRUE
from ringgossip.simulation.debugging.trace import Concerning
from ringgossip.simulation.kernel import TraceLine
from ringgossip.simulation.stories.promises import EVENT_NAMES
from ringgossip.simulation.stories.running import Progress, Promise, Run, run_story
from ringgossip.simulation.stories.story import Story

MOST = 25

# What a measure counts, by the event that tells of it.
_COUNTS = {
    "suspicions": "PeerSuspected", "false_suspicions": "PeerSuspected",
    "false_deaths": "PeerLost", "deaths_across_walls": "PeerLost",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Explanation:
    """A promise, whom and what it names, and the last events that concern them."""

    promise: Promise
    about: tuple[str, ...]
    events: list[TraceLine]


def explain(story: Story, seed: int, name: str, progress: Progress | None = None) -> Explanation:
    """Explain one promise of one seed; raises `UsageError` if the story has none of this name."""
    run = run_story(story, seed, progress=progress)
    known = {each.name: each for each in run.promises}
    if name not in known:
        close = did_you_mean(name, known) or f"; it has {', '.join(known)}"
        raise UsageError(f"{story.name} promises no {name!r}{close}")
    promise = known[name]
    peers, artifacts, words = _named(run, promise, story.names)
    if promise.passed is not False and not (peers or artifacts or words):
        return Explanation(promise, (), [])
    until = float("inf") if promise.seconds is None else story.safety + promise.seconds
    trace = Concerning(peers, artifacts, words, story.names, until, MOST)
    run_story(story, seed, trace=trace, progress=progress)
    return Explanation(promise, (*peers, *artifacts, *words), trace.lines())


def _named(run: Run, promise: Promise, names: Sequence[str]) -> tuple[list[str], list[str], list[str]]:
    """Return the peers, the artifacts and the events that a promise is about."""
    if promise.kind == "eventually" and promise.passed:
        return [], [], [event.__name__ for event, told in MAKES_TRUE.items() if promise.name in told]
    if promise.name in EVENT_NAMES or promise.name in _COUNTS:
        return [], [], [_COUNTS.get(promise.name, promise.name)]
    detail = promise.detail.partition("; faults then: ")[0]
    if promise.kind == "limit" and run.outcome is not None:
        detail = run.outcome.slowest
    # The names in the sentence that says what broke.
    said = dict.fromkeys(word.strip(".:") for word in re.findall(r"[\w./:-]+", detail))
    files = {copy.artifact for copy in (*run.history.records, *run.history.copies)}
    return [word for word in said if word in names], [word for word in said if word in files], []
