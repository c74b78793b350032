"""What a program adds to a story: whom peers tell news, promises of its own, and measures of its own.

    story = read_story(Path("spread.yaml")).using(partners=neighbours, measures={"news": count_news})
    run_story(story, seed=1)

Where stories run in other processes, these must be functions of a module. A fault of one's own is a
class, as `Fault` says.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from ringgossip.errors import UsageError
from ringgossip.simulation.stories.promises import ALWAYS, EVENTUALLY, MEASURES, OPTIONAL
from ringgossip.simulation.world import Partners, World

Problems = Callable[[World], Sequence[str]]
"""What keeps a promise from being kept now, a line each; nothing if it is."""

Measure = Callable[[World], Callable[[], float]]
"""Is given the world at its beginning, to watch it, and returns what computes the value at the end."""


@dataclass(frozen=True, slots=True)
class Hooks:
    """Everything that a program adds; `eventually` says too how many seconds after the faults it may take."""

    partners: Partners | None = None
    always: Mapping[str, Problems] = field(default_factory=dict)
    eventually: Mapping[str, tuple[Problems, float]] = field(default_factory=dict)
    measures: Mapping[str, Measure] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for name in (*self.always, *self.eventually, *self.measures):
            if name in ALWAYS | OPTIONAL | EVENTUALLY | MEASURES:
                raise UsageError(f"there is a promise or measure {name!r} already: give yours another name")


def sentence_of(function: Callable[..., object]) -> str:
    """Return the first line of what a function says of itself."""
    return (function.__doc__ or "").strip().partition("\n")[0].rstrip(".")
