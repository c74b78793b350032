"""Which checkpoint a path belongs to, and which series of checkpoints.

A series consists of the paths that differ only in their step, as `ckpt100.pt` and `ckpt200.pt` do. Other
numbers are part of the name: `hex8_2p-8.pt` and `hex8_4p-9.pt` are two models, and `run-1/step-5/` and
`run-2/step-5/` two runs. The path alone decides, so that all nodes agree, whatever saves each has seen.

The step is in one component of the path:

1. the first with a number that is *labelled* as a step, as in `epoch=3` or `global_step500`; or else
2. the last with a *bare* number, id or score, as in `model_100.pt` or `best-0.25/`.

Numbers below that component count the files of one checkpoint, such as its ranks.
"""

import re
from functools import lru_cache
from itertools import filterfalse
from typing import Final, NamedTuple

from ringgossip.content.order import VARYING, pattern_of

_STEP_LABEL: Final = re.compile(
    r"(?<![a-z])(step|epoch|ep|iter|iteration|checkpoint|ckpt|episode|update|gen|generation|round)[-_=]?$",
    re.IGNORECASE,
)
_OTHER_LABEL: Final = re.compile(
    r"(?<![a-z])(run|exp|experiment|seed|trial|job|fold|rank|shard|part|states?|of)[-_=]?$", re.IGNORECASE
)
_SHARD_SUFFIX: Final = re.compile(r"-of-\d|(_\d+)?\.distcp$")
_LONG_NUMBER: Final = 6  # digits, as in a date or a time of day


class Numbering(NamedTuple):
    """What the numbers in a path say. The comments show `run-1/step-5/rank0.pt`."""

    series: str  # `run-1/step-*/rank*.pt`; without a step, the path itself
    checkpoint: str  # `run-1/step-5/`: the folder or file that has the step; without one, the path itself
    step: tuple[str, ...] = ()  # ("5",); empty if the path has none
    is_labelled: bool = False  # A word such as `step` confirms that it is one.


@lru_cache(maxsize=8192)
def numbering_of(name: str) -> Numbering:
    """Return the series, checkpoint and step of an artifact's name."""
    components = re.findall(r"[^/]+/?", name)
    for index, component in enumerate(components):
        if numbers := _labelled_step(component):
            return _numbering(components, index, numbers)._replace(is_labelled=True)
    for index in reversed(range(len(components))):
        if numbers := list(filter(_is_bare, VARYING.finditer(components[index]))):
            return _numbering(components, index, numbers)
    return Numbering(series=name, checkpoint=name)


def series_of(name: str) -> str:
    """Return what a file has in common with its counterparts in the other checkpoints of its series."""
    return numbering_of(name).series


def possible_series(name: str) -> str:
    """Return the series that a path would have if a number inside a word were its step, as in `net5.pt`.

    The path cannot show that, since `square8.pt` looks the same. The caller needs further evidence.
    """
    numbering = numbering_of(name)
    components = re.findall(r"[^/]+/?", name)
    for index in reversed(range(0 if numbering.step else len(components))):
        if numbers := list(filterfalse(_is_of_run_or_shard, VARYING.finditer(components[index]))):
            return _numbering(components, index, numbers).series
    return numbering.series


def _labelled_step(component: str) -> list[re.Match[str]]:
    """Return the numbers that make up a labelled step; none if the component has no such step.

    `board_8-epoch=3-loss=0.25-20270105` has a name number first. What follows the epoch changes with it.
    """
    numbers = list(VARYING.finditer(component))
    first = next(filter(_is_labelled, numbers), None)
    if first is None:
        return []
    step = []
    for number in numbers:
        is_short_counter = number[0].isdigit() and len(number[0]) < _LONG_NUMBER
        is_of_name = is_short_counter and number.start() < first.start()
        if _is_labelled(number) or (_is_bare(number) and not is_of_name):
            step.append(number)
    return step


def _is_labelled(number: re.Match[str]) -> bool:
    return _STEP_LABEL.search(number.string[: number.start()]) is not None


def _is_of_run_or_shard(number: re.Match[str]) -> bool:
    is_labelled = _OTHER_LABEL.search(number.string[: number.start()])
    return bool(is_labelled or _SHARD_SUFFIX.match(number.string, number.end()))


def _is_bare(number: re.Match[str]) -> bool:
    """Return whether a number is neither part of a word, as in `2p`, nor that of a run, rank or shard."""
    if _is_of_run_or_shard(number):
        return False
    if not number[0].isdigit() or len(number[0]) >= _LONG_NUMBER:
        return True  # an id, a score or a time
    before = number.string[: number.start()]
    after = number.string[number.end() :]
    return not (before[-1:].isalpha() or after[:1].isalpha())


def _numbering(components: list[str], index: int, step: list[re.Match[str]]) -> Numbering:
    masked = components[index]
    for number in reversed(step):
        masked = f"{masked[: number.start()]}*{masked[number.end() :]}"
    above = "".join(components[:index])
    below = "".join(components[index + 1 :])
    return Numbering(
        series=above + masked + pattern_of(below),
        checkpoint=above + components[index],
        step=tuple(number[0] for number in step),
    )
